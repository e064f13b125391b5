//! Implements [`Batch`] for Arrow's `RecordBatch`.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, RecordBatch, RecordBatchOptions, UInt32Array};
use arrow::compute::{concat_batches, take_record_batch};
use arrow::datatypes::{Int8Type, Schema, SchemaRef};
use arrow::ipc::CompressionType;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::{IpcWriteOptions, StreamWriter};

use super::arrow_codec;
use super::batch::{Batch, Rows, split_by_slicing};
pub use super::interleave::interleave_scattered;
use crate::base::error::OperatorError;

/// The name of a changelog's last column, the row kind. Odd values (UPDATE_BEFORE, DELETE) are retractions.
const ROW_KIND_COLUMN: &str = "$row_kind";

/// Maximum number of rows by which a slice is extended, so that it includes both halves of each update.
const MAX_UPDATE_LOOKAHEAD: usize = 512;

/// The key in a schema's metadata that makes [`Batch::encode`] compress its batches.
const COMPRESSED_KEY: &str = "compressed";

/// Marks a state's schema, so that checkpoints compress the state's rows with LZ4.
pub fn compressed_in_checkpoints(schema: &Schema) -> SchemaRef {
    let mut schema = schema.clone();
    schema.metadata.insert(COMPRESSED_KEY.to_owned(), String::new());
    Arc::new(schema)
}

impl Rows for RecordBatch {
    fn num_rows(&self) -> usize {
        RecordBatch::num_rows(self)
    }

    fn num_bytes(&self) -> usize {
        // Count only each slice's own bytes against a channel's capacity. `get_array_memory_size` would count
        // a shared buffer in full for every slice.
        self.columns().iter().map(slice_bytes).sum()
    }

    fn coalesce(batches: Vec<Self>) -> Result<Vec<Self>, OperatorError> {
        // Concatenate only consecutive batches with equal schemas, because the branches of a union may differ
        // in names, nullability or the row-kind column.
        let concat = |batches: &[Self]| match batches {
            [only] => Ok(only.clone()),
            _ => Ok(concat_batches(batches[0].schema_ref(), batches)?),
        };
        batches.chunk_by(|a, b| a.schema_ref() == b.schema_ref()).map(concat).collect()
    }
}

impl Batch for RecordBatch {
    type Codec = arrow_codec::ArrowCodec;

    fn slice(&self, offset: usize, length: usize) -> Self {
        RecordBatch::slice(self, offset, length)
    }

    fn split_front(&mut self, rows: usize) -> Option<Self> {
        let kinds =
            self.column_by_name(ROW_KIND_COLUMN).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
        let rows = kinds.map_or(rows, |kinds| next_update_boundary(kinds.values(), rows));
        split_by_slicing(self, rows)
    }

    fn concat(batches: Vec<Self>) -> Result<Self, OperatorError> {
        if let [only] = batches.as_slice() {
            return Ok(only.clone());
        }
        let first = batches
            .first()
            .ok_or_else(|| OperatorError::fatal("cannot concatenate an empty list of batches"))?;
        Ok(concat_batches(&first.schema(), &batches)?)
    }

    fn partition(self, targets: &[u32], parts: usize) -> Vec<Option<Self>> {
        debug_assert_eq!(targets.len(), RecordBatch::num_rows(&self));
        if let Some((first, rest)) = targets.split_first()
            && rest.iter().all(|target| target == first)
        {
            let mut out: Vec<Option<Self>> = (0..parts).map(|_| None).collect();
            out[*first as usize] = Some(self);
            return out;
        }
        rows_by_partition(targets, parts).into_iter().map(|rows| select_rows(&self, rows)).collect()
    }

    fn gather(batches: &[&Self], rows: &[(usize, usize)]) -> Result<Self, OperatorError> {
        let first = batches
            .first()
            .ok_or_else(|| OperatorError::fatal("cannot gather rows from an empty list of batches"))?;
        let column = |index: usize| {
            let arrays: Vec<&dyn Array> = batches.iter().map(|batch| batch.column(index).as_ref()).collect();
            interleave_scattered(&arrays, rows)
        };
        let columns = (0..first.num_columns()).map(column).collect::<Result<_, _>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(rows.len()));
        Ok(Self::try_new_with_options(first.schema(), columns, &options)?)
    }

    fn encode(&self, into: &mut Vec<u8>) -> Result<(), OperatorError> {
        let schema = self.schema_ref();
        let compression = schema.metadata.contains_key(COMPRESSED_KEY).then_some(CompressionType::LZ4_FRAME);
        let options = IpcWriteOptions::default().try_with_compression(compression)?;

        let mut writer = StreamWriter::try_new_with_options(into, schema, options)?;
        writer.write(self)?;
        Ok(writer.finish()?)
    }

    fn decode(bytes: &[u8]) -> Result<Self, OperatorError> {
        let mut batches = StreamReader::try_new(bytes, None)?;
        match (batches.next().transpose()?, batches.next().transpose()?) {
            (Some(batch), None) => Ok(batch),
            _ => Err(OperatorError::fatal("an encoded batch must hold exactly one record batch")),
        }
    }
}

/// The first offset at or after `rows` that does not separate a run of retractions from the matching
/// additions. A barrier between the halves of an update would make a sink write a delete.
fn next_update_boundary(kinds: &[i8], rows: usize) -> usize {
    if rows >= kinds.len() {
        return rows;
    }
    let is_retraction = |kind: &&i8| **kind % 2 == 1;
    let (front, rest) = kinds.split_at(rows);
    let added = front.iter().rev().take_while(|kind| !is_retraction(kind)).count();
    let retracted = front[..rows - added].iter().rev().take_while(is_retraction).count();

    let rest = &rest[..rest.len().min(MAX_UPDATE_LOOKAHEAD)];
    let further_retractions = if added == 0 { rest.iter().take_while(is_retraction).count() } else { 0 };
    let missing = (retracted + further_retractions).saturating_sub(added);
    match rest[further_retractions..].iter().take(missing).take_while(|kind| !is_retraction(kind)).count() {
        0 => rows,
        further_additions => rows + further_retractions + further_additions,
    }
}

/// The size of a sliced array in bytes. Equals Arrow's `get_slice_memory_size`, but does not allocate for
/// primitive types and strings.
fn slice_bytes(array: &ArrayRef) -> usize {
    let nulls = array.nulls().map_or(0, |nulls| nulls.len().div_ceil(8));
    if let Some(strings) = array.as_string_opt::<i32>() {
        let offsets = strings.value_offsets();
        return nulls + size_of_val(offsets) + (offsets[strings.len()] - offsets[0]) as usize;
    }
    match array.data_type().primitive_width() {
        Some(width) => nulls + width * array.len(),
        None => array.to_data().get_slice_memory_size().unwrap_or(0),
    }
}

/// The row indexes of each partition.
fn rows_by_partition(targets: &[u32], parts: usize) -> Vec<Vec<u32>> {
    let mut counts = vec![0usize; parts];
    for target in targets {
        counts[*target as usize] += 1;
    }
    let mut rows: Vec<Vec<u32>> = counts.iter().map(|count| Vec::with_capacity(*count)).collect();
    for (row, target) in (0u32..).zip(targets) {
        rows[*target as usize].push(row);
    }
    rows
}

fn select_rows(batch: &RecordBatch, rows: Vec<u32>) -> Option<RecordBatch> {
    if rows.is_empty() {
        return None;
    }
    Some(take_record_batch(batch, &UInt32Array::from(rows)).expect("row numbers come from this batch"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slice_ends_after_both_halves_of_an_update() {
        let ends =
            |kinds: &[i8]| (1..kinds.len()).map(|rows| next_update_boundary(kinds, rows)).collect::<Vec<_>>();
        assert_eq!(ends(&[0, 1, 2, 3, 0, 0]), [1, 3, 3, 5, 5]);
        assert_eq!(ends(&[1, 1, 2, 2, 0]), [4, 4, 4, 4], "the rows of a joined update stay together");
        assert_eq!(ends(&[3, 3, 3]), [1, 2], "deletes have no second half");
    }
}
