//! The key of a materialized table, and the values of that key which a filter selects.

use arrow::array::{Array, ArrayRef, UInt32Array};
use arrow::compute::{concat, take};
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_planner::catalog::materialized::{KEY, key_positions};
use streamkeeper_sql_planner::plan::Table;

use super::pushdown::InListPredicate;
use super::tables::descriptor;

/// Maximum number of keys that are read by lookup. With more keys, the whole table is scanned.
pub(crate) const MAX_LOOKUP_KEYS: usize = 1 << 16;

pub(crate) fn shape(table: &Table) -> Shape {
    let key = match table.options.get(KEY) {
        Some(key) if table.primary_key.is_empty() => {
            key_positions(key, table.physical.len()).unwrap_or_default()
        }
        _ => descriptor(table, std::path::Path::new("")).primary_key,
    };
    Shape { columns: table.physical.clone(), key }
}

/// Whether a materialized table has a declared or derived key.
pub(crate) fn has_key(table: &Table) -> bool {
    !shape(table).key.is_empty()
}

/// Enumerates the keys that satisfy the IN-list predicates. Returns `None` if the whole table must be
/// scanned.
pub(crate) fn enumerate_keys(shape: &Shape, in_lists: &[InListPredicate]) -> Option<Vec<ArrayRef>> {
    let values_of = |column: &usize| {
        in_lists.iter().find(|in_list| in_list.column == *column).map(|in_list| &in_list.values)
    };
    let lists: Vec<_> = shape.key.iter().map(values_of).collect::<Option<_>>()?;
    let count = lists.iter().try_fold(1, |count: usize, values| {
        Some(count * values.len()).filter(|count| *count <= MAX_LOOKUP_KEYS)
    })?;

    let mut run_length = count;
    let column = |values: &Vec<ArrayRef>| {
        let candidates = concat(&values.iter().map(AsRef::as_ref).collect::<Vec<&dyn Array>>()).ok()?;
        run_length /= values.len();
        take(
            &candidates,
            &UInt32Array::from_iter_values((0..count).map(|key| (key / run_length % values.len()) as u32)),
            None,
        )
        .ok()
    };
    lists.into_iter().map(column).collect::<Option<Vec<_>>>().filter(|keys| !keys.is_empty())
}

/// The option that marks a table reference as read by key. Each reference gets a different value, so that the
/// references are not merged into one scan.
pub(crate) const KEY_READ: &str = "scan.key-read";
