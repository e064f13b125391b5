//! Row group pruning: skips the row groups that cannot match a predicate, using the statistics in the footer.

use std::collections::BTreeMap;
use std::ops::Range;

use streamkeeper_types::predicate::{Bounds, Predicate};
use streamkeeper_types::schema::Field;

use super::file::ParquetFile;
use super::statistics::ChunkStatistics;

/// Prunes `groups` by their statistics, and returns the row groups that may contain a matching row. The
/// predicate refers to `columns`.
pub(super) fn matching_row_groups(
    file: &ParquetFile,
    groups: Range<usize>,
    columns: &[Field],
    predicate: &Predicate,
) -> Vec<usize> {
    let groups: Vec<usize> = groups.collect();
    let mut bounds_by_column: BTreeMap<usize, Vec<Bounds>> = BTreeMap::new();
    for column in predicate.columns() {
        bounds_by_column
            .insert(column, file.statistics(&columns[column], &groups).iter().map(bounds).collect());
    }

    let may_match = |index: &usize| {
        let bounds_of = |column: usize| bounds_by_column[&column].get(*index).unwrap_or(&Bounds::UNKNOWN);
        predicate.may_match(&|column, domain| domain.may_overlap(bounds_of(column)))
    };
    (0..groups.len()).filter(may_match).map(|index| groups[index]).collect()
}

fn bounds(chunk: &ChunkStatistics) -> Bounds {
    Bounds {
        may_have_null: chunk.null_count != Some(0),
        may_have_value: chunk.null_count != Some(chunk.row_count),
        ..chunk.bounds.as_ref().map_or(Bounds::UNKNOWN, |(min, max)| Bounds::between(min, max))
    }
}
