//! Prunes manifests and files that cannot match a predicate, using partition values and column bounds.
//!
//! Each statistic is converted to [`Bounds`] of the column as the query reads it. A partition value becomes
//! the bounds of all source values that the transform maps to that partition.
//!
//! Invariant: if any required statistic is unknown, the file is read.

use arrow::datatypes::{DataType, TimeUnit};
use chrono::NaiveDate;
use streamkeeper_types::predicate::{Bounds, Domain, Predicate, Value};

use super::literal::{Literal, of_bound};
use super::manifest::{ContentFile, Manifest};
use super::partition::{HOUR_MICROS, PartitionSpec, Transform};
use super::schema::{Column, Type};

const DAY_MICROS: i64 = 24 * HOUR_MICROS;
/// Maximum number of values that are hashed to prune a bucket.
const MAX_HASHED_VALUES: usize = 256;

/// Prunes manifests and files by a predicate on the table's columns.
#[derive(Debug, Clone)]
pub struct Pruner {
    predicate: Predicate,
    columns: Vec<ReadColumn>,
}

/// A column, and the SQL type that the query declares for it.
#[derive(Debug, Clone)]
struct ReadColumn {
    column: Column,
    read_type: DataType,
}

/// The bounds of one partition field over a set of files. A bound is `None` if it is unknown.
struct PartitionBounds<'a> {
    min: Option<Literal<'a>>,
    max: Option<Literal<'a>>,
    may_have_null: bool,
    may_have_value: bool,
}

impl Pruner {
    /// Creates a pruner for a predicate on `columns`. Each column comes with the SQL type that the query
    /// declares for it.
    pub fn new(predicate: Predicate, columns: Vec<(Column, DataType)>) -> Self {
        let columns =
            columns.into_iter().map(|(column, read_type)| ReadColumn { column, read_type }).collect();
        Self { predicate, columns }
    }

    /// Whether a manifest's files may contain matching rows.
    pub fn may_be_listed(&self, manifest: &Manifest, spec: &PartitionSpec) -> bool {
        self.predicate.may_match(&|index, domain| {
            let read = &self.columns[index];
            let summaries = spec.fields.iter().zip(&manifest.partitions);
            summaries.filter(|(field, _)| field.source == read.column.id).all(|(field, summary)| {
                let data_type = field.transform.result_type(&read.column.data_type);
                let [min, max] =
                    [&summary.lower, &summary.upper].map(|bound| of_bound(bound.as_ref()?, &data_type));
                let bounds =
                    PartitionBounds { min, max, may_have_null: summary.has_null, may_have_value: true };
                read.may_be_in_partitions(domain, &field.transform, &bounds)
            })
        })
    }

    /// Whether a file may contain matching rows.
    pub fn may_be_in(&self, file: &ContentFile, spec: &PartitionSpec) -> bool {
        self.predicate.may_match(&|index, domain| {
            let read = &self.columns[index];
            let values = spec.fields.iter().zip(&file.partition);
            let may_be_in_partition =
                values.filter(|(field, _)| field.source == read.column.id).all(|(field, value)| {
                    let is_null = *value == Literal::Null;
                    let value = Some(value.clone());
                    let bounds = PartitionBounds {
                        min: value.clone(),
                        max: value,
                        may_have_null: is_null,
                        may_have_value: !is_null,
                    };
                    read.may_be_in_partitions(domain, &field.transform, &bounds)
                });
            may_be_in_partition && domain.may_overlap(&read.file_bounds(file))
        })
    }
}

impl ReadColumn {
    fn file_bounds(&self, file: &ContentFile) -> Bounds {
        let [min, max] = [&file.lower, &file.upper].map(|bounds| {
            let (_, bytes) = bounds.iter().find(|(id, _)| *id == self.column.id)?;
            self.to_query_value(&of_bound(bytes, &self.column.data_type)?)
        });
        let null_count = file.nulls.iter().find(|(id, _)| *id == self.column.id).map(|(_, count)| *count);
        // Ignore the null count of a nested column, because it counts the column's elements.
        let null_count = if self.read_type.is_nested() { None } else { null_count };
        Bounds {
            min,
            max,
            may_have_null: null_count != Some(0),
            may_have_value: null_count != Some(file.records),
        }
    }

    fn may_be_in_partitions(
        &self,
        domain: &Domain,
        transform: &Transform,
        partitions: &PartitionBounds<'_>,
    ) -> bool {
        let PartitionBounds { min, max, may_have_null, may_have_value } = partitions;
        let (min, max) = match transform {
            Transform::Void | Transform::Other(_) => return true,
            Transform::Bucket(_) => {
                return (*may_have_null && domain.has_null())
                    || (*may_have_value && self.may_hash_to(domain, transform, partitions));
            }
            Transform::Identity => (
                min.as_ref().and_then(|min| self.to_query_value(min)),
                max.as_ref().and_then(|max| self.to_query_value(max)),
            ),
            Transform::Truncate(width) => self.truncate_source_bounds(*width, min.as_ref(), max.as_ref()),
            Transform::Year | Transform::Month | Transform::Day | Transform::Hour => {
                let first = min.as_ref().and_then(|min| self.period_start(transform, min, 0));
                let last = max.as_ref().and_then(|max| self.period_start(transform, max, 1)?.checked_sub(1));
                let value = |time: Option<i64>| self.to_query_value(&Literal::Long(time?));
                (value(first), value(last))
            }
        };
        domain.may_overlap(&Bounds {
            min,
            max,
            may_have_null: *may_have_null,
            may_have_value: *may_have_value,
        })
    }

    /// Converts a stored value to the value that the query reads. Returns `None` if that value is unknown, or
    /// if bounds of this type are unreliable.
    fn to_query_value(&self, stored: &Literal<'_>) -> Option<Value> {
        let integer = match (stored, &self.column.data_type, &self.read_type) {
            (Literal::Bytes(bytes), Type::String | Type::Binary | Type::Fixed(_), _) => {
                return Some(Value::Bytes(bytes.to_vec()));
            }
            (Literal::Boolean(value), ..) => (*value).into(),
            (Literal::Decimal(value), ..) => *value,
            (Literal::Long(nanos), stored, DataType::Timestamp(unit, _)) if stored.has_nanoseconds() => {
                let nanos_per_unit = match unit {
                    TimeUnit::Second => 1_000_000_000,
                    TimeUnit::Millisecond => 1_000_000,
                    TimeUnit::Microsecond => 1_000,
                    TimeUnit::Nanosecond => 1,
                };
                nanos.div_euclid(nanos_per_unit).into()
            }
            (
                Literal::Long(micros),
                _,
                DataType::Timestamp(TimeUnit::Millisecond, _) | DataType::Time32(_),
            ) => micros.div_euclid(1_000).into(),
            (Literal::Long(micros), _, DataType::Timestamp(TimeUnit::Nanosecond, _)) => {
                i128::from(*micros) * 1_000
            }
            (Literal::Long(value), ..) => (*value).into(),
            _ => return None,
        };
        Some(Value::Integer(integer))
    }

    /// The stored value that the query reads as `value`. Returns `None` unless exactly one stored value is
    /// read that way.
    fn to_stored_literal<'a>(&self, value: &'a Value) -> Option<Literal<'a>> {
        match (value, &self.column.data_type, &self.read_type) {
            (Value::Bytes(bytes), Type::String | Type::Binary | Type::Fixed(_), _) => {
                Some(Literal::Bytes(bytes.into()))
            }
            (Value::Integer(value), Type::Decimal(..), _) => Some(Literal::Decimal(*value)),
            (Value::Integer(value), Type::Int | Type::Long | Type::Date, _)
            | (
                Value::Integer(value),
                Type::Timestamp | Type::Timestamptz,
                DataType::Timestamp(TimeUnit::Microsecond, _),
            )
            | (Value::Integer(value), Type::Other(_), DataType::Timestamp(TimeUnit::Nanosecond, _)) => {
                Some(Literal::Long(i64::try_from(*value).ok()?))
            }
            _ => None,
        }
    }

    /// Whether a value of the domain may be in one of these buckets.
    fn may_hash_to(&self, domain: &Domain, transform: &Transform, buckets: &PartitionBounds<'_>) -> bool {
        let (Some(Literal::Long(min)), Some(Literal::Long(max))) = (&buckets.min, &buckets.max) else {
            return true;
        };
        let is_in_other_bucket = |value: &Value| {
            let Some(stored) = self.to_stored_literal(value) else { return false };
            matches!(transform.apply(&stored, &self.column.data_type), Some(Literal::Long(bucket)) if bucket < *min || bucket > *max)
        };

        let mut hashed_count = 0;
        for range in domain.ranges() {
            let (Some(start), Some(end)) = range else { return true };
            let mut value = start.clone();
            while value < *end {
                hashed_count += 1;
                if hashed_count > MAX_HASHED_VALUES || !is_in_other_bucket(&value) {
                    return true;
                }
                value = value.successor();
            }
        }
        false
    }

    /// The bounds of the source values whose `truncate` transform is between `min` and `max`.
    fn truncate_source_bounds(
        &self,
        width: i32,
        min: Option<&Literal<'_>>,
        max: Option<&Literal<'_>>,
    ) -> (Option<Value>, Option<Value>) {
        let width = i128::from(width);
        match (min.and_then(|min| self.to_query_value(min)), max.and_then(|max| self.to_query_value(max))) {
            (Some(Value::Integer(min)), Some(Value::Integer(max))) => {
                // Return no bounds near the maximum int or long: truncation wraps the lowest values to there.
                let may_be_wrapped = |limit: i128| min <= limit && max > limit - width;
                if may_be_wrapped(i32::MAX.into()) || may_be_wrapped(i64::MAX.into()) {
                    return (None, None);
                }
                (Some(Value::Integer(min)), Some(Value::Integer(max.saturating_add(width - 1))))
            }
            // Appending 0xff gives an upper bound, because UTF-8 never contains that byte.
            (min @ Some(Value::Bytes(_)), Some(Value::Bytes(max)))
                if self.column.data_type == Type::String =>
            {
                (min, Some(Value::Bytes([max.as_slice(), &[0xff]].concat())))
            }
            (min @ Some(Value::Bytes(_)), _) => (min, None),
            _ => (None, None),
        }
    }

    /// The start of the year, month, day or hour number `period + offset`, in the column's unit.
    fn period_start(&self, transform: &Transform, period: &Literal<'_>, offset: i64) -> Option<i64> {
        let Literal::Long(period) = period else { return None };
        let period = period.checked_add(offset)?;
        let days_before = |months: i64| {
            let year = i32::try_from(1970 + months.div_euclid(12)).ok()?;
            let first_day = NaiveDate::from_ymd_opt(year, months.rem_euclid(12) as u32 + 1, 1)?;
            Some((first_day - NaiveDate::default()).num_days())
        };
        let units_per_micro = if self.column.data_type.has_nanoseconds() { 1_000 } else { 1 };
        let days = match transform {
            Transform::Hour => return period.checked_mul(HOUR_MICROS * units_per_micro),
            Transform::Year => days_before(period.checked_mul(12)?)?,
            Transform::Month => days_before(period)?,
            _ => period,
        };
        if self.column.data_type == Type::Date {
            Some(days)
        } else {
            days.checked_mul(DAY_MICROS * units_per_micro)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::TimestampMillisecondArray;
    use streamkeeper_types::comparison::Comparison;

    use super::super::partition::PartitionField;
    use super::*;

    #[test]
    fn files_with_matching_rows_are_never_pruned() {
        const HOUR_MS: i64 = 3_600_000;
        let column = Column::new(1, "at", false, Type::Timestamp);
        type CompareFn = fn(&i64, &i64) -> bool;
        let comparisons: [(Comparison, CompareFn); 5] = [
            (Comparison::Equal, i64::eq),
            (Comparison::Less, i64::lt),
            (Comparison::LessOrEqual, i64::le),
            (Comparison::Greater, i64::gt),
            (Comparison::GreaterOrEqual, i64::ge),
        ];
        let times = [-HOUR_MS - 1, -HOUR_MS, -1, 0, 1, HOUR_MS - 1, HOUR_MS, 24 * HOUR_MS];
        for transform in [Transform::Identity, Transform::Hour, Transform::Day, Transform::Bucket(4)] {
            let field =
                PartitionField { id: 1000, name: "p".into(), source: 1, transform: transform.clone() };
            let spec = PartitionSpec { id: 0, fields: vec![field] };
            let mut pruned_count = 0;
            for (comparison, holds) in comparisons {
                for (asked_ms, stored_ms) in
                    times.iter().flat_map(|asked| times.map(|stored| (*asked, stored)))
                {
                    let value: arrow::array::ArrayRef =
                        Arc::new(TimestampMillisecondArray::from(vec![asked_ms]));
                    let domain = Domain::compared(comparison, &value).expect("the filter can prune");
                    let range = Pruner::new(
                        Predicate::column(0, domain),
                        vec![(column.clone(), value.data_type().clone())],
                    );
                    for micros in [0, 999] {
                        let stored = Literal::Long(stored_ms * 1_000 + micros);
                        let partition = vec![
                            transform.apply(&stored, &Type::Timestamp).expect("a partition value").owned(),
                        ];
                        let is_read =
                            range.may_be_in(&ContentFile { partition, ..ContentFile::default() }, &spec);
                        assert!(
                            is_read || !holds(&stored_ms, &asked_ms),
                            "{transform:?} {comparison:?} {asked_ms}"
                        );
                        pruned_count += usize::from(!is_read);
                    }
                }
            }
            assert_eq!(
                pruned_count > 100,
                transform != Transform::Bucket(4),
                "{transform:?}: {pruned_count}"
            );
        }
    }
}
