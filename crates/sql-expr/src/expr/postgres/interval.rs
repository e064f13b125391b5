//! PostgreSQL's `interval`: months, days and microseconds, which are independent of each other.
//!
//! Flink has no such type, so an interval is stored as a ROW. The first field is the total length, assuming
//! 30-day months, by which PostgreSQL orders intervals. Materialized views store this ROW, so its fields must
//! not change.

use std::fmt;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int32Array, Int64Array, StructArray};
use arrow::buffer::NullBuffer;
use arrow::datatypes::{DataType as ArrowType, Int32Type, Int64Type};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use super::kernel::{DAY, HOUR, Input, MINUTE, Output, Result, SECOND, fail, out_of_range};
use super::output::write_time;
use super::table::{INTERVAL, Overload, ResultTypeRule, overload};
use super::types::PgType;
use crate::expr::{
    EvalError, ScalarExpr, call, literal_interval_day_time, literal_interval_year_month, literal_string,
};

pub(super) const LENGTH_FIELD: &str = "$length";
const FIELDS: [(&str, TypeKind); 4] = [
    (LENGTH_FIELD, TypeKind::BigInt),
    ("$months", TypeKind::Int),
    ("$days", TypeKind::Int),
    ("$micros", TypeKind::BigInt),
];

const BIGINT: ResultTypeRule = ResultTypeRule::Type(PgType::BigInt);

pub(super) const TABLE: &[Overload] = &[
    overload("+.interval", "VV", INTERVAL, strict!(|a, x: Interval, y: Interval| x.plus(y)?)),
    overload("-.interval", "VV", INTERVAL, strict!(|a, x: Interval, y: Interval| x.plus(y.negated()?)?)),
    overload("-.negative_interval", "V", INTERVAL, strict!(|a, x: Interval| x.negated()?)),
    overload("*.interval", "VD", INTERVAL, strict!(|a, x: Interval, by: f64| x.scaled(|part| part * by)?)),
    overload("/.interval", "VD", INTERVAL, strict!(|a, x: Interval, by: f64| x.divided(by)?)),
    overload("justify_hours", "V", INTERVAL, strict!(|a, x: Interval| x.justified_hours()?)),
    overload("justify_days", "V", INTERVAL, strict!(|a, x: Interval| x.justified_days()?)),
    overload("justify_interval", "V", INTERVAL, strict!(|a, x: Interval| x.justified()?)),
    overload(
        "make_interval",
        "IIIIIID",
        INTERVAL,
        strict!(|a,
                 years: i64,
                 months: i64,
                 weeks: i64,
                 days: i64,
                 hours: i64,
                 minutes: i64,
                 seconds: f64| {
            let [years, months, weeks, days, hours, minutes] =
                [years, months, weeks, days, hours, minutes].map(i128::from);
            let time = hours * i128::from(HOUR)
                + minutes * i128::from(MINUTE)
                + i128::from(round_to_i64(seconds * 1e6)?);
            Interval::new(years * 12 + months, weeks * 7 + days, time)?
        }),
    )
    .defaults(&["0"; 7]),
    overload("$months", "V", BIGINT, strict!(|a, x: Interval| i64::from(x.months))),
    overload("$days", "V", BIGINT, strict!(|a, x: Interval| i64::from(x.days))),
    overload("$micros", "V", BIGINT, strict!(|a, x: Interval| x.micros)),
    overload(
        "$interval",
        "III",
        INTERVAL,
        strict!(|a, months: i64, days: i64, micros: i64| Interval::new(months, days, micros)?),
    ),
];

/// A value of PostgreSQL's type `interval`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Interval {
    /// Calendar months.
    pub months: i32,
    /// Calendar days, which need not have 24 hours.
    pub days: i32,
    /// Elapsed time.
    pub micros: i64,
}

pub(super) fn interval_kind() -> TypeKind {
    TypeKind::Row(FIELDS.into_iter().map(|(name, kind)| Field::new(name, kind.into())).collect())
}

/// Whether a type is the ROW that holds PostgreSQL's `interval`.
pub fn is_interval(kind: &TypeKind) -> bool {
    let is_same = |(field, (name, kind)): (&Field, (&str, TypeKind))| {
        field.name == name && field.data_type.kind == kind
    };
    matches!(kind, TypeKind::Row(fields) if fields.len() == FIELDS.len() && fields.iter().zip(FIELDS).all(is_same))
}

/// An expression for the length of an `interval`. Intervals are compared by their length. Returns `None` if
/// `value` has another type.
pub fn interval_length(value: &ScalarExpr) -> Option<ScalarExpr> {
    if !is_interval(&value.data_type().kind) {
        return None;
    }
    call("FIELD", vec![value.clone(), literal_string(LENGTH_FIELD)]).ok()
}

/// Decodes a column of intervals. [`is_interval`] must be true for the column's type.
pub fn intervals(array: &ArrayRef) -> Vec<Option<Interval>> {
    let rows = array.as_struct();
    let months = rows.column(1).as_primitive::<Int32Type>();
    let days = rows.column(2).as_primitive::<Int32Type>();
    let micros = rows.column(3).as_primitive::<Int64Type>();
    let value =
        |row| Interval { months: months.value(row), days: days.value(row), micros: micros.value(row) };
    (0..rows.len()).map(|row| rows.is_valid(row).then(|| value(row))).collect()
}

fn interval_out_of_range() -> EvalError {
    out_of_range(PgType::Interval)
}

/// Rounds to the nearest integer.
pub(super) fn round_to_i64(value: f64) -> Result<i64> {
    if value.abs() < 9.2e18 { Ok(value.round_ties_even() as i64) } else { Err(interval_out_of_range()) }
}

impl Interval {
    pub(super) fn new(
        months: impl Into<i128>,
        days: impl Into<i128>,
        micros: impl Into<i128>,
    ) -> Result<Self> {
        match (months.into().try_into(), days.into().try_into(), micros.into().try_into()) {
            (Ok(months), Ok(days), Ok(micros)) => Ok(Self { months, days, micros }),
            _ => Err(interval_out_of_range()),
        }
    }

    /// Converts microseconds to an interval, counting each 24 hours as a day.
    pub(super) fn of_micros(micros: i128) -> Result<Self> {
        Self::new(0, micros / i128::from(DAY), micros % i128::from(DAY))
    }

    fn parts(self) -> [i128; 3] {
        [self.months.into(), self.days.into(), self.micros.into()]
    }

    /// The length in microseconds, assuming months of 30 days and days of 24 hours.
    pub(super) fn length(self) -> i128 {
        let [months, days, micros] = self.parts();
        (months * 30 + days) * i128::from(DAY) + micros
    }

    pub(super) fn plus(self, other: Self) -> Result<Self> {
        let a = self.parts();
        let b = other.parts();
        Self::new(a[0] + b[0], a[1] + b[1], a[2] + b[2])
    }

    pub(super) fn negated(self) -> Result<Self> {
        let [months, days, micros] = self.parts();
        Self::new(-months, -days, -micros)
    }

    fn divided(self, by: f64) -> Result<Self> {
        if by == 0.0 {
            fail(SqlState::DivisionByZero.error("division by zero"))
        } else {
            self.scaled(|part| part / by)
        }
    }

    /// Applies `scale` to the months, days and microseconds. Fractions cascade to smaller units, but nothing
    /// is carried upward.
    pub(super) fn scaled(self, scale: impl Fn(f64) -> f64) -> Result<Self> {
        let round_to_6_places = |value: f64| (value * 1e6).round_ties_even() / 1e6;
        let months = scale(self.months.into());
        let days = scale(self.days.into());
        let month_days = round_to_6_places(months.fract() * 30.0);
        let seconds = round_to_6_places((days.fract() + month_days - month_days.trunc()) * 86_400.0);
        let carried = (seconds / 86_400.0).trunc();
        let micros = scale(self.micros as f64) + (seconds - carried * 86_400.0) * 1e6;
        Self::new(
            round_to_i64(months.trunc())?,
            round_to_i64(days.trunc() + carried + month_days.trunc())?,
            round_to_i64(micros)?,
        )
    }

    fn justified_hours(self) -> Result<Self> {
        let time = Self::of_micros(Self { months: 0, ..self }.length())?;
        Ok(Self { months: self.months, ..time })
    }

    fn justified_days(self) -> Result<Self> {
        let days = i64::from(self.months) * 30 + i64::from(self.days);
        Self::new(days / 30, days % 30, self.micros)
    }

    fn justified(self) -> Result<Self> {
        Self::of_micros(self.length())?.justified_days()
    }

    /// Converts the interval to a literal of one of Flink's interval types, if that is lossless.
    pub(super) fn flink_literal(self) -> Option<ScalarExpr> {
        if self.months != 0 {
            return (self.days == 0 && self.micros == 0).then(|| literal_interval_year_month(self.months));
        }
        let is_exact = self.micros % 1000 == 0 && self.justified_hours() == Ok(self);
        is_exact.then(|| literal_interval_day_time((self.length() / 1000) as i64))
    }
}

/// Formats the interval in PostgreSQL's default `IntervalStyle`.
impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        let mut follows_negative = false;
        for (count, unit) in [(self.months / 12, "year"), (self.months % 12, "mon"), (self.days, "day")] {
            if count != 0 {
                let sign = if follows_negative && count > 0 { "+" } else { "" };
                write!(f, "{separator}{sign}{count} {unit}{}", if count == 1 { "" } else { "s" })?;
                (separator, follows_negative) = (" ", count < 0);
            }
        }
        if self.micros == 0 && !separator.is_empty() {
            return Ok(());
        }
        let sign = match self.micros {
            ..0 => "-",
            _ if follows_negative => "+",
            _ => "",
        };
        write!(f, "{separator}{sign}")?;
        write_time(f, self.micros.unsigned_abs())
    }
}

impl Input<'_> for Interval {
    fn read(array: &ArrayRef) -> Result<Vec<Option<Self>>> {
        let convert: fn(i64) -> Result<Self> = match array.data_type() {
            ArrowType::Struct(_) => return Ok(intervals(array)),
            ArrowType::Int32 => |months| Self::new(months, 0, 0),
            _ => |millis| Self::of_micros(i128::from(millis) * i128::from(SECOND / 1000)),
        };
        i64::read(array)?.into_iter().map(|value| value.map(convert).transpose()).collect()
    }
}

impl Output for Interval {
    fn finish(values: Vec<Option<Self>>, to: &DataType) -> Result<ArrayRef> {
        let ArrowType::Struct(fields) = to.to_arrow() else {
            let narrow = |value: Self| match to.kind {
                TypeKind::IntervalYearMonth if value.days == 0 && value.micros == 0 => {
                    Ok(value.months.into())
                }
                TypeKind::IntervalDayTime if value.months == 0 => Ok((value.length() / 1000) as i64),
                _ => fail(format!("the interval \"{value}\" does not fit the type {}", to.kind)),
            };
            let values = values.into_iter().map(|value| value.map(narrow).transpose());
            return i64::finish(values.collect::<Result<_>>()?, to);
        };
        let values_or_zero = || values.iter().map(|value| value.unwrap_or_default());
        let lengths =
            values_or_zero().map(|value| i64::try_from(value.length()).map_err(|_| interval_out_of_range()));
        let columns: Vec<ArrayRef> = vec![
            Arc::new(Int64Array::from(lengths.collect::<Result<Vec<_>>>()?)),
            Arc::new(Int32Array::from_iter_values(values_or_zero().map(|value| value.months))),
            Arc::new(Int32Array::from_iter_values(values_or_zero().map(|value| value.days))),
            Arc::new(Int64Array::from_iter_values(values_or_zero().map(|value| value.micros))),
        ];
        let nulls: NullBuffer = values.iter().map(Option::is_some).collect();
        Ok(Arc::new(StructArray::try_new(fields, columns, Some(nulls))?))
    }
}
