//! Translates the comparison of a column with a constant into SQL for the database. Does no I/O.
//!
//! Invariant: the database returns every row that matches the filter. It may return more, because the query
//! evaluates the filter again. So a condition is pushed down only if the column's database type is known to
//! order values in the same way, and ranges are widened slightly, because the value read may have fewer
//! digits than the value stored.

use std::fmt;

use arrow::array::Array;
use serde::{Deserialize, Serialize};
use streamkeeper_formats::cells::{Column, TypedArray};
use streamkeeper_types::comparison::Comparison;
use streamkeeper_types::filter::Filter;
use streamkeeper_types::schema::Field;
use streamkeeper_types::text::number::write_decimal_plain;
use streamkeeper_types::text::time::{TimestampFormat, from_epoch, write_date, write_timestamp};

/// The range of epoch days in which timestamps are written and read unchanged.
/// [`InfinityMode`](streamkeeper_formats::infinity::InfinityMode) decides how timestamps outside it are read.
const EXACT_DAY_RANGE: std::ops::Range<i64> = -719_161..2_932_896;
/// Like [`EXACT_DAY_RANGE`], for a column of 64-bit nanosecond timestamps.
const EXACT_NANOSECOND_DAY_RANGE: std::ops::Range<i64> = -106_000..106_000;

/// A constant that a column is compared with. Key values are stored in checkpoints in this form.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) enum Constant {
    Integer(i64),
    /// A decimal as text, and the smallest increment at its scale, such as `12.50` and `0.01`.
    Decimal(String, String),
    Double(f64),
    Boolean(bool),
    /// A date such as `2024-02-29`.
    Date(String),
    /// A timestamp without a time zone, such as `2024-02-29 10:00:00.5`.
    Timestamp(String),
    /// A timestamp in UTC, formatted like `Timestamp`.
    Instant(String),
    Text(String),
}

/// A comparison of a column with a constant.
#[derive(Debug, Clone)]
pub(super) struct Condition {
    pub(super) column: String,
    pub(super) comparison: Comparison,
    pub(super) constant: Constant,
}

/// SQL expressions for a column, and for the lower and upper bound of the values that may equal a constant.
pub(super) struct SqlBounds {
    /// The column expression to compare.
    pub(super) column: String,
    /// The lowest stored value that may be read as the constant.
    pub(super) low: String,
    /// The highest stored value that may be read as the constant.
    pub(super) high: String,
}

impl SqlBounds {
    pub(super) fn exact(column: String, value: impl Into<String>) -> Self {
        let value = value.into();
        Self { column, low: value.clone(), high: value }
    }

    /// The condition that the column equals the constant.
    pub(super) fn equality_sql(self) -> String {
        let Self { column, low, high } = self;
        if low == high { format!("{column} = {low}") } else { format!("{column} BETWEEN {low} AND {high}") }
    }
}

/// The formatted condition is stored in checkpoints, so the format must not change.
impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let comparison = match self.comparison {
            Comparison::Equal => "=",
            Comparison::Less => "<",
            Comparison::LessOrEqual => "<=",
            Comparison::Greater => ">",
            Comparison::GreaterOrEqual => ">=",
        };
        write!(f, "{} {comparison} ", self.column)?;
        match &self.constant {
            Constant::Integer(value) => write!(f, "{value}"),
            Constant::Double(value) => write!(f, "{value}"),
            Constant::Boolean(value) => write!(f, "{value}"),
            Constant::Decimal(value, _)
            | Constant::Date(value)
            | Constant::Timestamp(value)
            | Constant::Instant(value)
            | Constant::Text(value) => f.write_str(value),
        }
    }
}

impl Condition {
    /// Converts a filter to a condition, or returns `None` if it cannot be pushed down.
    pub(super) fn of(filter: &Filter, columns: &[Field]) -> Option<Self> {
        let constant = Constant::of(filter.value.as_ref())?;
        // Push down only equality for strings, because their order depends on the collation.
        if matches!(constant, Constant::Text(_)) && filter.comparison != Comparison::Equal {
            return None;
        }
        let column = columns.get(filter.column)?.name.clone();
        Some(Self { column, comparison: filter.comparison, constant })
    }

    /// Formats the condition as SQL, using these [`SqlBounds`].
    pub(super) fn sql(&self, bounds: SqlBounds) -> String {
        match self.comparison {
            Comparison::Equal => bounds.equality_sql(),
            Comparison::Less | Comparison::LessOrEqual => format!("{} <= {}", bounds.column, bounds.high),
            Comparison::Greater | Comparison::GreaterOrEqual => {
                format!("{} >= {}", bounds.column, bounds.low)
            }
        }
    }
}

impl Constant {
    /// Converts a single-element array to a constant. Returns `None` if the database might compare the value
    /// differently.
    pub(super) fn of(value: &dyn Array) -> Option<Self> {
        if value.len() != 1 {
            return None;
        }
        let column = Column::new(value).ok()?;
        if column.is_null(0) {
            return None;
        }

        let text = |write: &dyn Fn(&mut Vec<u8>)| {
            let mut text = Vec::new();
            write(&mut text);
            String::from_utf8(text).ok()
        };
        Some(match &column.cells {
            TypedArray::TinyInt(c) => Self::Integer(i64::from(c.value(0))),
            TypedArray::SmallInt(c) => Self::Integer(i64::from(c.value(0))),
            TypedArray::Int(c) => Self::Integer(i64::from(c.value(0))),
            TypedArray::BigInt(c) => Self::Integer(c.value(0)),
            TypedArray::Decimal(c, scale) => Self::Decimal(
                text(&|out| write_decimal_plain(c.value(0), *scale, out))?,
                text(&|out| write_decimal_plain(1, *scale, out))?,
            ),
            TypedArray::Double(c) if c.value(0).is_finite() => Self::Double(c.value(0)),
            TypedArray::Boolean(c) => Self::Boolean(c.value(0)),
            TypedArray::Date(c) if EXACT_DAY_RANGE.contains(&i64::from(c.value(0))) => {
                Self::Date(text(&|out| write_date(i64::from(c.value(0)), out))?)
            }
            TypedArray::Timestamp(values, per_second, is_instant) => {
                let value = values[0];
                let per_second = *per_second;
                let exact_range =
                    if per_second > 1_000_000 { EXACT_NANOSECOND_DAY_RANGE } else { EXACT_DAY_RANGE };
                if !exact_range.contains(&from_epoch(value, per_second).0) {
                    return None;
                }
                let text = text(&|out| write_timestamp(value, per_second, TimestampFormat::Sql, false, out))?;
                if *is_instant { Self::Instant(text) } else { Self::Timestamp(text) }
            }
            TypedArray::Text(c) if !c.value(0).contains('\0') => Self::Text(c.value(0).to_owned()),
            _ => return None,
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::sync::Arc;

    use arrow::array::{
        ArrayRef, BooleanArray, Date32Array, Decimal128Array, Float64Array, Int32Array, StringArray,
        TimestampMillisecondArray,
    };
    use streamkeeper_types::schema::DataType;

    use super::super::dialect::Dialect;
    use super::super::stored::StoredTable;
    use super::*;
    use crate::db::values::StoredType;

    /// The SQL that is pushed down for `c = value` and `c < value`, if `c` has this database type.
    pub(in super::super) fn pushed_down_sql(
        dialect: &dyn Dialect,
        data_type: &str,
        value: ArrayRef,
    ) -> [String; 2] {
        let columns = [Field::new("c", DataType::string())];
        [Comparison::Equal, Comparison::Less].map(|comparison| {
            let filter = Filter { column: 0, comparison, value: value.clone() };
            let stored = StoredTable::of(&[("c", data_type)], |_| StoredType::Other);
            let condition = Condition::of(&filter, &columns);
            let sql = condition.and_then(|condition| {
                Some(condition.sql(dialect.bounds_for(&stored, &stored.columns[0], &condition.constant)?))
            });
            sql.unwrap_or_default()
        })
    }

    pub(in super::super) fn values() -> [ArrayRef; 7] {
        [
            Arc::new(Int32Array::from(vec![17])),
            Arc::new(
                Decimal128Array::from(vec![-1250])
                    .with_precision_and_scale(10, 2)
                    .expect("a valid precision and scale"),
            ),
            Arc::new(Float64Array::from(vec![0.5])),
            Arc::new(BooleanArray::from(vec![true])),
            Arc::new(Date32Array::from(vec![19_782])),
            Arc::new(TimestampMillisecondArray::from(vec![1_500])),
            Arc::new(StringArray::from(vec!["it's"])),
        ]
    }

    #[test]
    fn constants_that_do_not_round_trip_are_not_pushed_down() {
        let columns = [Field::new("c", DataType::string())];
        let is_pushed_down = |value: ArrayRef| {
            Condition::of(&Filter { column: 0, comparison: Comparison::Equal, value }, &columns).is_some()
        };
        assert!(is_pushed_down(Arc::new(Date32Array::from(vec![2_932_895]))));
        assert!(
            !is_pushed_down(Arc::new(Date32Array::from(vec![2_932_896]))),
            "infinity is read as this day"
        );
        assert!(!is_pushed_down(Arc::new(Float64Array::from(vec![f64::NAN]))));
        assert!(!is_pushed_down(Arc::new(StringArray::from(vec!["\0"]))));
        assert!(!is_pushed_down(Arc::new(Int32Array::from(vec![None]))));
    }
}
