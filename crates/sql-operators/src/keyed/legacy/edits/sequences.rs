//! Views the rows of a key as sequences of entries, which are edited independently.
//!
//! The first sequence is the rows themselves. Each collection of an accumulator, such as the values of a
//! DISTINCT call, is a further sequence, and the rows hold only the collection's length.
//!
//! Invariant: [`assemble`] is the inverse of [`split`].

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, Int32Array, ListArray, RecordBatch};
use arrow::buffer::{NullBuffer, OffsetBuffer};
use arrow::datatypes::{DataType as ArrowType, FieldRef, Int32Type, Schema, SchemaRef};
use streamkeeper_dataflow::OperatorResult;

use super::corrupt_state_error;
use crate::join::row_store::EXTRA_COLUMN;

/// The columns of a sequence, which have one value per entry.
pub(super) type Sequence = Vec<ArrayRef>;

/// The position and element field of each collection of an accumulator. An ARRAY column of the input does not
/// count as a collection.
fn collection_columns(schema: &Schema) -> impl Iterator<Item = (usize, &FieldRef)> {
    schema.fields().iter().enumerate().filter_map(|(column, field)| match field.data_type() {
        ArrowType::List(element) if field.name().starts_with('$') => Some((column, element)),
        _ => None,
    })
}

/// The column of the first sequence that holds a position or a match count. One change can add the same amount
/// to it in many rows, so a copied range can be shifted.
pub(super) fn number_column(schema: &Schema) -> Option<usize> {
    let (column, field) = schema.column_with_name(EXTRA_COLUMN)?;
    (*field.data_type() == ArrowType::Int32).then_some(column)
}

/// Splits rows into their sequences, without copying values.
pub(super) fn split(rows: &RecordBatch) -> Vec<Sequence> {
    let mut sequences = vec![rows.columns().to_vec()];
    for (column, _) in collection_columns(rows.schema_ref()) {
        let lists = rows.column(column).as_list::<i32>();
        // A NULL list is encoded as the bitwise NOT of its length, because Arrow allows it to have elements.
        let length =
            |row| if lists.is_valid(row) { lists.value_length(row) } else { !lists.value_length(row) };
        sequences[0][column] = Arc::new(Int32Array::from_iter_values((0..lists.len()).map(length)));

        let start = lists.value_offsets()[0] as usize;
        let end = lists.value_offsets()[lists.len()] as usize;
        sequences.push(vec![lists.values().slice(start, end - start)]);
    }
    sequences
}

/// Builds the rows that have these sequences.
pub(super) fn assemble(schema: SchemaRef, sequences: Vec<Sequence>) -> OperatorResult<RecordBatch> {
    let mut sequences = sequences.into_iter();
    let mut columns = sequences.next().unwrap_or_default();
    for ((column, element), values) in collection_columns(&schema).zip(sequences.flatten()) {
        let lengths = columns[column].as_primitive_opt::<Int32Type>();
        let lengths = lengths.ok_or_else(|| corrupt_state_error("a collection has no length"))?.values();
        let nulls: NullBuffer = lengths.iter().map(|length| *length >= 0).collect();
        let lengths = lengths.iter().map(|length| (*length).max(!*length) as usize);
        if lengths.clone().sum::<usize>() != values.len() {
            return Err(corrupt_state_error("the length of a collection differs from its number of values"));
        }

        let offsets = OffsetBuffer::from_lengths(lengths);
        columns[column] = Arc::new(ListArray::try_new(Arc::clone(element), offsets, values, Some(nulls))?);
    }
    Ok(RecordBatch::try_new(schema, columns)?)
}
