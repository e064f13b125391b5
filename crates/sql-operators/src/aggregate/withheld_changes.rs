//! The changes on which an [aggregate UDF](super::tolerant_udf) has failed, and their stored form.
//!
//! They share the state column of their group's accumulator, so that the policy for bad rows does not change the
//! state's layout. Such a value is [`MAGIC`], followed by an Arrow IPC stream with one row for each change. The
//! first row also has the accumulator.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BinaryArray, Int8Array, RecordBatch, StringArray, UInt32Array};
use arrow::compute::{concat, take};
use arrow::datatypes::Int8Type;
use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

/// It is long enough that no serialized accumulator starts with it by chance.
const MAGIC: &[u8] = b"\xff\xfe\x00streamkeeper-withheld-1";

#[derive(Clone)]
pub(super) struct WithheldChange {
    /// One ROW of arguments.
    pub(super) args: ArrayRef,
    /// 1 accumulates the row, and -1 retracts it.
    pub(super) step: i8,
    pub(super) message: String,
}

impl WithheldChange {
    /// Copies the first row of `args`, which would otherwise retain its whole batch.
    pub(super) fn new(args: &ArrayRef, step: i8, error: &dyn std::fmt::Display) -> OperatorResult<Self> {
        Ok(Self { args: take(args, &UInt32Array::from(vec![0]), None)?, step, message: error.to_string() })
    }

    pub(super) fn num_bytes(&self) -> usize {
        size_of::<Self>() + self.args.get_array_memory_size() + self.message.len()
    }
}

pub(super) fn is_encoded(state: &[u8]) -> bool {
    state.starts_with(MAGIC)
}

pub(super) fn encode(mut accumulator: Option<&[u8]>, changes: &[WithheldChange]) -> OperatorResult<Vec<u8>> {
    let columns: [(&str, ArrayRef); 4] = [
        ("accumulator", Arc::new(BinaryArray::from_iter(changes.iter().map(|_| accumulator.take())))),
        ("args", concat(&Vec::from_iter(changes.iter().map(|change| change.args.as_ref())))?),
        ("step", Arc::new(Int8Array::from_iter_values(changes.iter().map(|change| change.step)))),
        ("message", Arc::new(StringArray::from_iter_values(changes.iter().map(|change| &change.message)))),
    ];
    let rows = RecordBatch::try_from_iter(columns)?;

    let mut writer = StreamWriter::try_new(MAGIC.to_vec(), rows.schema_ref())?;
    writer.write(&rows)?;
    Ok(writer.into_inner()?)
}

/// Returns the accumulator, as a column of one row, and the changes.
pub(super) fn decode(state: &[u8]) -> OperatorResult<(ArrayRef, Vec<WithheldChange>)> {
    let corrupt =
        || OperatorError::fatal("corrupt aggregate state: the failed rows of a UDF cannot be decoded");
    let rows = StreamReader::try_new(&state[MAGIC.len()..], None)?.next().ok_or_else(corrupt)??;
    let ([accumulator, args, steps, messages], 1..) = (rows.columns(), rows.num_rows()) else {
        return Err(corrupt());
    };
    let steps = steps.as_primitive_opt::<Int8Type>().ok_or_else(corrupt)?;
    let messages = messages.as_string_opt::<i32>().ok_or_else(corrupt)?;

    let change = |row| WithheldChange::new(&args.slice(row, 1), steps.value(row), &messages.value(row));
    Ok((accumulator.slice(0, 1), (0..rows.num_rows()).map(change).collect::<OperatorResult<_>>()?))
}
