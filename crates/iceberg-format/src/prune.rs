//! Prunes manifests and files that cannot match a filter, using partition values and column bounds.
//!
//! Invariant: if any required statistic is unknown, the file is read.

use arrow::datatypes::{DataType, TimeUnit};
use streamkeeper_types::filter::{Comparison, Filter};

use super::literal::{Literal, literals, of_bound};
use super::manifest::{ContentFile, Manifest};
use super::partition::{PartitionSpec, Transform};
use super::schema::{Column, Type};

/// A filter on one column: matching values are not NULL and lie within these bounds.
#[derive(Debug, Clone)]
pub struct ColumnRange {
    column: i32,
    data_type: Type,
    low: Option<Literal<'static>>,
    high: Option<Literal<'static>>,
}

impl ColumnRange {
    /// Derives the range from a filter on this column. Returns `None` if the filter cannot prune.
    pub fn of(filter: &Filter, column: &Column) -> Option<Self> {
        let value = literals(&filter.value)?.first()?.owned();
        // A value in milliseconds covers all microseconds within it.
        let more = match filter.value.data_type() {
            DataType::Timestamp(TimeUnit::Millisecond, _) | DataType::Time32(_) => 999,
            _ => 0,
        };
        let moved = |by: i64| match &value {
            Literal::Long(value) => Some(Literal::Long(value.saturating_add(by))),
            other => Some(other.clone()),
        };
        let (low, high) = match filter.comparison {
            Comparison::Equal => (moved(0), moved(more)),
            Comparison::Less => (None, moved(-1)),
            Comparison::LessOrEqual => (None, moved(more)),
            Comparison::Greater => (moved(more + 1), None),
            Comparison::GreaterOrEqual => (moved(0), None),
        };
        let is_usable =
            !matches!(value, Literal::Null | Literal::Double(_)) && column.data_type != Type::Uuid;
        is_usable.then(|| Self { column: column.id, data_type: column.data_type.clone(), low, high })
    }

    /// Whether `transform` can map a matching value to a result between `min` and `max`.
    fn may_overlap(&self, transform: &Transform, min: Option<Literal<'_>>, max: Option<Literal<'_>>) -> bool {
        let is_point = self.low == self.high;
        match transform {
            Transform::Void | Transform::Other(_) => return true,
            Transform::Bucket(_) if !is_point => return true,
            _ => {}
        }
        let [low, high] = [&self.low, &self.high].map(|bound| {
            let bound = bound.as_ref()?;
            let transformed = transform.apply(bound, &self.data_type)?.owned();
            // Truncation wraps around near the minimum, which makes the bound unusable.
            (!matches!(transform, Transform::Truncate(_)) || transformed <= *bound).then_some(transformed)
        });
        let is_above = |one: Option<Literal<'_>>, other: Option<Literal<'_>>| {
            one.zip(other).is_some_and(|(one, other)| one.owned() > other.owned())
        };
        !is_above(low, max) && !is_above(min, high)
    }

    /// Whether a manifest's files may contain matching rows.
    pub fn may_be_listed(&self, manifest: &Manifest, spec: &PartitionSpec) -> bool {
        let mut fields =
            spec.fields.iter().zip(&manifest.partitions).filter(|(field, _)| field.source == self.column);
        fields.all(|(field, summary)| {
            let transformed = field.transform.result(&self.data_type);
            let [min, max] =
                [&summary.lower, &summary.upper].map(|bound| of_bound(bound.as_ref()?, &transformed));
            self.may_overlap(&field.transform, min, max)
        })
    }

    /// Whether a file may contain matching rows.
    pub fn may_be_in(&self, file: &ContentFile, spec: &PartitionSpec) -> bool {
        let mut fields =
            spec.fields.iter().zip(&file.partition).filter(|(field, _)| field.source == self.column);
        let in_partition = fields.all(|(field, value)| match (&field.transform, value) {
            (Transform::Void | Transform::Other(_), _) => true,
            (_, Literal::Null) => false,
            (transform, value) => self.may_overlap(transform, Some(value.clone()), Some(value.clone())),
        });
        let [min, max] = [&file.lower, &file.upper]
            .map(|bounds| of_bound(&bounds.iter().find(|(id, _)| *id == self.column)?.1, &self.data_type));
        in_partition && self.may_overlap(&Transform::Identity, min, max)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::TimestampMillisecondArray;

    use super::super::partition::PartitionField;
    use super::*;

    #[test]
    fn files_with_matching_rows_are_never_pruned() {
        const HOUR_MS: i64 = 3_600_000;
        let column = Column::new(1, "at", false, Type::Timestamp);
        type Predicate = fn(&i64, &i64) -> bool;
        let comparisons: [(Comparison, Predicate); 5] = [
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
            let mut left_out = 0;
            for (comparison, holds) in comparisons {
                for (asked_ms, stored_ms) in
                    times.iter().flat_map(|asked| times.map(|stored| (*asked, stored)))
                {
                    let value = Arc::new(TimestampMillisecondArray::from(vec![asked_ms]));
                    let range =
                        ColumnRange::of(&Filter { column: 0, comparison, value }, &column).expect("of use");
                    for micros in [0, 999] {
                        let stored = Literal::Long(stored_ms * 1_000 + micros);
                        let partition =
                            vec![transform.apply(&stored, &Type::Timestamp).expect("one").owned()];
                        let is_read =
                            range.may_be_in(&ContentFile { partition, ..ContentFile::default() }, &spec);
                        assert!(
                            is_read || !holds(&stored_ms, &asked_ms),
                            "{transform:?} {comparison:?} {asked_ms}"
                        );
                        left_out += usize::from(!is_read);
                    }
                }
            }
            assert_eq!(left_out > 100, transform != Transform::Bucket(4), "{transform:?}: {left_out}");
        }
    }
}
