//! Row keys: the canonical hash that determines the key group, and [`GroupTable`], which assigns ids to
//! distinct keys.
//!
//! Invariant: a row's hash is the one that `dataflow::key_group` specifies for its key columns, in order,
//! regardless of their Arrow types.

mod byte_keys;
mod group_table;
mod index;
mod interner;
mod packed;
mod repeats;
mod skew;
mod sort_key;

use std::ops::Range;
use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch, StructArray};
use arrow::datatypes::{DataType as ArrowType, Decimal128Type, Float32Type, Float64Type};
use streamkeeper_dataflow::data::key_group::{self, KeySelector};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_sql_expr::integer_columns::widen;

pub use self::group_table::GroupTable;
pub(crate) use self::group_table::NO_GROUP;
pub(crate) use self::index::Index;
pub(crate) use self::skew::may_have_wide_keys;
pub(crate) use self::sort_key::EncodedSortKey;

/// Hashes rows by their key columns, as `dataflow::key_group` specifies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HashKeys {
    /// Indices of the key columns.
    pub columns: Vec<usize>,
}

impl HashKeys {
    /// Hashes by `columns`, in this order.
    pub fn new(columns: impl Into<Vec<usize>>) -> Self {
        Self { columns: columns.into() }
    }
}

impl KeySelector<RecordBatch> for HashKeys {
    fn hash(&self, batch: &RecordBatch, hashes: &mut Vec<u64>) -> OperatorResult<()> {
        hash_columns(&key_columns(batch, &self.columns)?, batch.num_rows(), hashes)
    }
}

/// The columns of `batch` at `indices`.
///
/// # Errors
/// When the batch has fewer columns.
pub(crate) fn key_columns(batch: &RecordBatch, indices: &[usize]) -> OperatorResult<Vec<ArrayRef>> {
    let column = |index: &usize| {
        batch.columns().get(*index).cloned().ok_or_else(|| {
            OperatorError::fatal(format!(
                "key column {index} is not in a batch of {} columns",
                batch.num_columns()
            ))
        })
    };
    indices.iter().map(column).collect()
}

/// Fills `hashes` with the canonical hash of each row of `columns`.
///
/// # Errors
/// When a column is of a type that cannot be a key.
pub(crate) fn hash_columns(columns: &[ArrayRef], rows: usize, hashes: &mut Vec<u64>) -> OperatorResult<()> {
    hashes.clear();
    hashes.resize(rows, 0);
    for column in columns {
        hash_column(column, hashes)?;
    }
    Ok(())
}

fn hash_column(column: &ArrayRef, hashes: &mut [u64]) -> OperatorResult<()> {
    if let Some(values) = widen(column) {
        fold_with(column, hashes, |row| key_group::hash_i64(values[row]));
        return Ok(());
    }

    match column.data_type() {
        ArrowType::Utf8 => {
            let values = column.as_string::<i32>();
            fold_with(column, hashes, |row| key_group::hash_bytes(values.value(row).as_bytes()));
        }
        ArrowType::Binary => {
            let values = column.as_binary::<i32>();
            fold_with(column, hashes, |row| key_group::hash_bytes(values.value(row)));
        }
        ArrowType::Decimal128(..) => {
            let values = column.as_primitive::<Decimal128Type>().values();
            fold_with(column, hashes, |row| key_group::hash_i128(values[row]));
        }
        ArrowType::Float32 => {
            let values = column.as_primitive::<Float32Type>().values();
            fold_with(column, hashes, |row| key_group::hash_f64(f64::from(values[row])));
        }
        ArrowType::Float64 => {
            let values = column.as_primitive::<Float64Type>().values();
            fold_with(column, hashes, |row| key_group::hash_f64(values[row]));
        }
        ArrowType::List(_) => {
            let lists = column.as_list::<i32>();
            let (element_hashes, range_of) = hash_elements(lists.values(), lists.value_offsets())?;
            fold_with(column, hashes, |row| key_group::hash_array(&element_hashes[range_of(row)]));
        }
        ArrowType::Struct(_) => {
            let fields = hash_fields(column.as_struct())?;
            fold_with(column, hashes, |row| key_group::hash_row(fields[row]));
        }
        ArrowType::Map(..) => {
            let maps = column.as_map();
            let entries: ArrayRef = Arc::new(maps.entries().clone());
            let (element_hashes, range_of) = hash_elements(&entries, maps.value_offsets())?;
            fold_with(column, hashes, |row| key_group::hash_map(&element_hashes[range_of(row)]));
        }
        ArrowType::Null => hashes.iter_mut().for_each(|hash| *hash = key_group::fold(*hash, 0)),
        other => {
            return Err(OperatorError::fatal(format!("a column of Arrow type {other} cannot be a key")));
        }
    }
    Ok(())
}

fn hash_fields(rows: &StructArray) -> OperatorResult<Vec<u64>> {
    let mut hashes = vec![0; rows.len()];
    rows.columns().iter().try_for_each(|field| hash_column(field, &mut hashes))?;
    Ok(hashes)
}

/// Hashes the elements that `offsets` spans. Also returns a function that maps a row to the range of its
/// elements' hashes.
fn hash_elements<'a>(
    elements: &ArrayRef,
    offsets: &'a [i32],
) -> OperatorResult<(Vec<u64>, impl Fn(usize) -> Range<usize> + 'a)> {
    let first = offsets[0] as usize;
    let elements = elements.slice(first, offsets[offsets.len() - 1] as usize - first);
    let mut hashes = vec![0; elements.len()];
    hash_column(&elements, &mut hashes)?;
    Ok((hashes, move |row| offsets[row] as usize - first..offsets[row + 1] as usize - first))
}

fn fold_with(column: &ArrayRef, hashes: &mut [u64], hash: impl Fn(usize) -> u64) {
    match column.nulls().filter(|nulls| nulls.null_count() > 0) {
        None => {
            for (row, row_hash) in hashes.iter_mut().enumerate() {
                *row_hash = key_group::fold(*row_hash, hash(row));
            }
        }
        Some(nulls) => {
            for (row, row_hash) in hashes.iter_mut().enumerate() {
                *row_hash = key_group::fold(*row_hash, if nulls.is_null(row) { 0 } else { hash(row) });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{
        Float64Array, Int32Array, Int32Builder, Int64Array, ListArray, MapBuilder, StringArray, StringBuilder,
    };
    use arrow::datatypes::{Field, Int32Type};

    use super::*;

    /// Sample key columns. The first three rows are distinct, and the last two repeat the first two.
    pub(super) fn sample_key_columns() -> Vec<Vec<ArrayRef>> {
        let ints: ArrayRef = Arc::new(Int32Array::from(vec![Some(7), None, Some(-1), Some(7), None]));
        let longs: ArrayRef = Arc::new(Int64Array::from(vec![Some(1), Some(2), None, Some(1), Some(2)]));
        let text: ArrayRef = Arc::new(StringArray::from(vec![Some("a"), None, Some(""), Some("a"), None]));
        let floats: ArrayRef =
            Arc::new(Float64Array::from(vec![Some(0.5), None, Some(1.0), Some(0.5), None]));
        let mut tables =
            vec![vec![ints.clone()], vec![ints.clone(), longs], vec![text.clone()], vec![text, floats]];
        tables.extend(nested_columns().map(|column| vec![column]));
        tables.push(nested_columns().into_iter().chain([ints]).collect());
        tables
    }

    /// An ARRAY, a ROW and a MAP; the last two rows of the MAP have their entries in another order.
    fn nested_columns() -> [ArrayRef; 3] {
        let numbers = [Some(vec![Some(1), None]), None, Some(vec![]), Some(vec![Some(1), None]), None];
        let lists: ArrayRef = Arc::new(ListArray::from_iter_primitive::<Int32Type, _, _>(numbers));

        let a = Field::new("a", lists.data_type().clone(), true);
        let b = Field::new("b", ArrowType::Utf8, true);
        let text: ArrayRef = Arc::new(StringArray::from(vec![None, Some("x"), Some("x"), None, Some("x")]));
        let rows: ArrayRef = Arc::new(StructArray::new(vec![a, b].into(), vec![lists.clone(), text], None));

        let mut maps = MapBuilder::new(None, StringBuilder::new(), Int32Builder::new());
        for entries in [
            vec![("x", 1), ("y", 2)],
            vec![("x", 2), ("y", 1)],
            vec![],
            vec![("y", 2), ("x", 1)],
            vec![("y", 1), ("x", 2)],
        ] {
            for (key, value) in entries {
                maps.keys().append_value(key);
                maps.values().append_value(value);
            }
            maps.append(true).unwrap();
        }
        [lists, rows, Arc::new(maps.finish())]
    }

    #[test]
    fn hashes_match_the_key_group_specification() {
        let keys = sample_key_columns();
        let mut hashes = Vec::new();
        hash_columns(&keys[0], 5, &mut hashes).unwrap();
        assert_eq!(hashes[..3], [key_group::hash_i64(7), 0, key_group::hash_i64(-1)]);

        hash_columns(&keys[3], 5, &mut hashes).unwrap();
        let expected = key_group::fold(key_group::hash_bytes(b"a"), key_group::hash_f64(0.5));
        assert_eq!(hashes[0], expected);

        let [lists, rows, maps] = nested_columns();
        let list = key_group::hash_array(&[key_group::hash_i64(1), 0]);
        hash_columns(&[lists], 5, &mut hashes).unwrap();
        assert_eq!(hashes, [list, 0, key_group::hash_array(&[]), list, 0]);

        hash_columns(&[rows.slice(2, 3)], 3, &mut hashes).unwrap();
        assert_eq!(hashes[1], key_group::hash_row(key_group::fold(list, 0)));

        let entry = |key: &str, value| {
            let fields = key_group::fold(key_group::hash_bytes(key.as_bytes()), key_group::hash_i64(value));
            key_group::hash_row(fields)
        };
        hash_columns(&[maps.slice(3, 2)], 2, &mut hashes).unwrap();
        assert_eq!(hashes[0], key_group::hash_map(&[entry("x", 1), entry("y", 2)]));

        let span: ArrayRef = Arc::new(arrow::array::IntervalYearMonthArray::from(vec![1]));
        assert!(hash_columns(&[span], 1, &mut hashes).unwrap_err().to_string().contains("cannot be a key"));
    }
}
