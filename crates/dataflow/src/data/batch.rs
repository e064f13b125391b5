//! Batches, the unit of data that flows between operators. A batch is moved, never shared, and is sliced or
//! gathered as a whole.

use arrow::buffer::Buffer;

use super::codec::{self, Codec};
use crate::base::error::OperatorError;
use crate::base::time::Timestamp;

/// Sources and operators end a batch at this size in bytes, regardless of its row count. A single row may be
/// larger.
pub const MAX_BATCH_BYTES: usize = 8 << 20;

/// The input of one operator call, with its size in rows and bytes.
pub trait Rows: 'static {
    /// Number of records.
    fn num_rows(&self) -> usize;

    /// Approximate size in memory, in bytes; channels are bounded by it.
    fn num_bytes(&self) -> usize;

    /// Concatenates small batches of one input, in order, if they are cheaper to process together.
    ///
    /// # Errors
    /// When the rows do not fit one batch.
    fn coalesce(batches: Vec<Self>) -> Result<Vec<Self>, OperatorError>
    where
        Self: Sized,
    {
        Ok(batches)
    }
}

/// Encodes the batches of one channel for another process. Shared metadata (the Arrow schema) is written only
/// once, so frames must be decoded in order, with none missing.
pub trait BatchCodec<B>: Default + Send {
    /// Appends a batch to a frame. The frame's parts share the batch's memory where possible.
    ///
    /// # Errors
    /// When a value has no encoding.
    fn encode(&mut self, batch: B, frame: &mut Vec<Buffer>) -> Result<(), OperatorError>;

    /// Decodes a frame, without copying where possible.
    ///
    /// # Errors
    /// When `frame` is corrupt or has another type, or an earlier frame is missing.
    fn decode(&mut self, frame: Buffer) -> Result<B, OperatorError>;
}

/// A group of records that move together. Typed records ([`Records`]) and Arrow's `RecordBatch` are batches.
pub trait Batch: Rows + Clone + Send {
    /// The codec for sending batches to another process.
    type Codec: BatchCodec<Self>;

    /// Whether the batch is sent without waiting to be coalesced, even if it has no rows.
    fn is_urgent(&self) -> bool {
        false
    }

    /// Returns the rows `offset .. offset + length`.
    fn slice(&self, offset: usize, length: usize) -> Self;

    /// Removes and returns the first `rows` rows, plus any following rows that must stay in the same batch.
    /// If that would leave no rows, returns `None` and removes nothing.
    fn split_front(&mut self, rows: usize) -> Option<Self> {
        split_by_slicing(self, rows)
    }

    /// Divides a large batch into chunks of `rows` rows. This is for batch types whose [`Batch::split_front`]
    /// has to move all remaining rows.
    fn into_chunks(self, rows: usize) -> Vec<Self> {
        let _ = rows;
        vec![self]
    }

    /// Concatenates `batches`, which must not be empty, in order.
    ///
    /// # Errors
    /// When the rows do not fit one batch.
    fn concat(batches: Vec<Self>) -> Result<Self, OperatorError>;

    /// Partitions the rows in order: row `i` goes to part `targets[i]` (`< parts`). Empty parts are `None`.
    fn partition(self, targets: &[u32], parts: usize) -> Vec<Option<Self>>;

    /// Gathers `rows`, given as (batch index, row index), into one batch. `rows` must not be empty.
    ///
    /// # Errors
    /// When the rows do not fit one batch.
    fn gather(batches: &[&Self], rows: &[(usize, usize)]) -> Result<Self, OperatorError> {
        Self::concat(rows.iter().map(|(batch, row)| batches[*batch].slice(*row, 1)).collect())
    }

    /// Appends the batch in a self-contained form that [`Batch::decode`] reads.
    ///
    /// # Errors
    /// When a value has no encoding.
    fn encode(&self, into: &mut Vec<u8>) -> Result<(), OperatorError>;

    /// Decodes the output of [`Batch::encode`].
    ///
    /// # Errors
    /// When `bytes` are corrupt or encode another type.
    fn decode(bytes: &[u8]) -> Result<Self, OperatorError>;
}

/// Implements [`Batch::split_front`] for exactly `rows` rows.
pub(crate) fn split_by_slicing<B: Batch>(batch: &mut B, rows: usize) -> Option<B> {
    let remaining = batch.num_rows().checked_sub(rows).filter(|remaining| *remaining > 0)?;
    let front = batch.slice(0, rows);
    *batch = batch.slice(rows, remaining);
    Some(front)
}

/// Typed records with their event times (one each).
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Records<T> {
    /// The records.
    pub values: Vec<T>,
    /// `timestamps[i]` is the event time of `values[i]`.
    pub timestamps: Vec<Timestamp>,
}

impl<T> Records<T> {
    /// Creates a batch from records and their event times.
    ///
    /// # Panics
    /// When the lengths differ.
    pub fn new(values: Vec<T>, timestamps: Vec<Timestamp>) -> Self {
        assert_eq!(values.len(), timestamps.len(), "one event time per record");
        Self { values, timestamps }
    }
}

impl<T: 'static> Rows for Records<T> {
    fn num_rows(&self) -> usize {
        self.values.len()
    }

    fn num_bytes(&self) -> usize {
        self.values.len() * (size_of::<T>() + size_of::<Timestamp>())
    }
}

/// A batch or record from one of the two differently typed inputs of an operator.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum Either<A, B> {
    /// A value from the first input.
    First(A),
    /// A value from the second input.
    Second(B),
}

impl<A: Rows, B: Rows> Rows for Either<A, B> {
    fn num_rows(&self) -> usize {
        match self {
            Self::First(batch) => batch.num_rows(),
            Self::Second(batch) => batch.num_rows(),
        }
    }

    fn num_bytes(&self) -> usize {
        match self {
            Self::First(batch) => batch.num_bytes(),
            Self::Second(batch) => batch.num_bytes(),
        }
    }
}

impl<T> Batch for Records<T>
where
    T: Clone + Send + 'static + serde::Serialize + serde::de::DeserializeOwned,
{
    type Codec = RecordsCodec;

    fn slice(&self, offset: usize, length: usize) -> Self {
        Self {
            values: self.values[offset..offset + length].to_vec(),
            timestamps: self.timestamps[offset..offset + length].to_vec(),
        }
    }

    fn split_front(&mut self, rows: usize) -> Option<Self> {
        if rows >= self.values.len() {
            return None;
        }
        Some(Self {
            values: self.values.drain(..rows).collect(),
            timestamps: self.timestamps.drain(..rows).collect(),
        })
    }

    fn into_chunks(self, rows: usize) -> Vec<Self> {
        let mut values = self.values.into_iter();
        let chunk = |timestamps: &[Timestamp]| Self {
            values: values.by_ref().take(timestamps.len()).collect(),
            timestamps: timestamps.to_vec(),
        };
        self.timestamps.chunks(rows).map(chunk).collect()
    }

    fn concat(batches: Vec<Self>) -> Result<Self, OperatorError> {
        let mut batches = batches.into_iter();
        let mut all = batches
            .next()
            .ok_or_else(|| OperatorError::fatal("cannot concatenate an empty list of batches"))?;
        for batch in batches {
            all.values.extend(batch.values);
            all.timestamps.extend(batch.timestamps);
        }
        Ok(all)
    }

    fn partition(self, targets: &[u32], parts: usize) -> Vec<Option<Self>> {
        debug_assert_eq!(targets.len(), self.values.len());
        let mut rows = vec![0usize; parts];
        targets.iter().for_each(|target| rows[*target as usize] += 1);
        let mut out: Vec<Self> = rows
            .iter()
            .map(|rows| Self { values: Vec::with_capacity(*rows), timestamps: Vec::with_capacity(*rows) })
            .collect();
        for ((value, timestamp), target) in self.values.into_iter().zip(self.timestamps).zip(targets) {
            let part = &mut out[*target as usize];
            part.values.push(value);
            part.timestamps.push(timestamp);
        }
        out.into_iter().map(|part| (!part.values.is_empty()).then_some(part)).collect()
    }

    fn encode(&self, into: &mut Vec<u8>) -> Result<(), OperatorError> {
        Codec::of::<Self>()
            .encode(self, into)
            .map_err(|e| OperatorError::fatal(format!("cannot encode a batch of records: {e}")))
    }

    fn decode(bytes: &[u8]) -> Result<Self, OperatorError> {
        let (records, _) = codec::decode::<Self>(bytes)
            .map_err(|e| OperatorError::fatal(format!("cannot decode a batch of records: {e}")))?;
        if records.values.len() != records.timestamps.len() {
            return Err(OperatorError::fatal(
                "a decoded batch has different numbers of values and timestamps",
            ));
        }
        Ok(records)
    }
}

/// The codec for typed records. It is stateless: each batch is encoded independently.
#[derive(Default)]
pub struct RecordsCodec;

impl<T> BatchCodec<Records<T>> for RecordsCodec
where
    Records<T>: Batch,
{
    fn encode(&mut self, batch: Records<T>, frame: &mut Vec<Buffer>) -> Result<(), OperatorError> {
        let mut bytes = Vec::new();
        batch.encode(&mut bytes)?;
        frame.push(Buffer::from_vec(bytes));
        Ok(())
    }

    fn decode(&mut self, frame: Buffer) -> Result<Records<T>, OperatorError> {
        Records::decode(&frame)
    }
}
