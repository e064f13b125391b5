//! Buffers the rows of a window until it closes, and spills them when memory is full.
//!
//! Invariant: the rows of a key are returned together, in arrival order. They are not read before the window
//! closes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef;
use arrow::row::{RowConverter, SortField};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::{CapturedState, ChunkReader};
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::data::batch::Rows;
use streamkeeper_dataflow::data::key_group::{KeptKeyGroups, KeySelector};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::spill::{RowBytes, Snapshot, SpilledRows, place};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::join::{fingerprint, retain_rows};
use super::keyed::{AppendedRows, BufferedState, warn_about_spilling};
use super::keys::HashKeys;
use super::parts::{coalescing_reader, in_memory_reader};

/// Number of batches per input that a window buffers before it merges them.
const MAX_UNMERGED_BATCHES: usize = 64;
/// A window may buffer one additional unmerged batch per this many rows.
const ROWS_PER_EXTRA_BATCH: usize = 8192;

/// The approximate size of the rows that are spilled together as one run.
const SPILL_RUN_BYTES: usize = 32 << 20;

/// The approximate number of spilled rows that are decoded at a time when their window closes.
const DECODE_CHUNK_ROWS: usize = 1 << 17;
const DECODE_CHUNK_BYTES: usize = 8 << 20;

/// The approximate size of the spilled rows that a checkpoint decodes at a time.
const CHECKPOINT_CHUNK_BYTES: usize = 1 << 20;

/// Delay before a failed spill is retried. The rows stay in memory meanwhile.
const SPILL_RETRY_DELAY: Duration = streamkeeper_dataflow::spill::RETRY_INTERVAL;

/// Describes one input: the name and fingerprint of its state, its schema, and its key columns.
#[derive(Clone)]
pub(crate) struct Input {
    pub(crate) state: &'static str,
    pub(crate) fingerprint: String,
    pub(crate) schema: SchemaRef,
    pub(crate) keys: Vec<usize>,
    /// The position of the `window_end` column.
    pub(crate) window_end: usize,
}

impl Input {
    /// Describes rows with these `window_start` and `window_end` columns. Without `keys`, they are partitioned
    /// by window.
    pub(crate) fn new(
        state: &'static str,
        columns: &[Field],
        keys: &[usize],
        (window_start, window_end): (usize, usize),
    ) -> Self {
        let keys = if keys.is_empty() { vec![window_start, window_end] } else { keys.to_vec() };
        let fingerprint = fingerprint(columns, &keys);
        Self { state, fingerprint, schema: to_arrow_schema(columns), keys, window_end }
    }

    fn buffered_state(&self) -> BufferedState {
        BufferedState::by_key(self.state, self.fingerprint.clone(), &self.keys)
    }
}

/// The spill format and the memory budget that all windows of an operator share.
pub(crate) struct WindowSpillContext {
    format: Arc<WindowRowFormat>,
    max_parallelism: u16,
    share: MemoryShare,
    /// Whether a window can be processed key by key. If not, its rows count towards the memory budget but are
    /// never spilled.
    can_process_by_key: bool,
}

/// The encoding of a spilled row: the input's index, the row's sequence number, and the row.
struct WindowRowFormat(Vec<(Input, RowConverter)>);

impl WindowSpillContext {
    /// Creates the context for these inputs. Rows can spill only if windows are processed `by_key`.
    pub(crate) fn new(context: &OperatorContext, inputs: Vec<Input>, by_key: bool) -> OperatorResult<Self> {
        let with_converter = |input: Input| {
            let fields = input.schema.fields().iter().map(|field| SortField::new(field.data_type().clone()));
            let converter = RowConverter::new(fields.collect())?;
            Ok((input, converter))
        };
        let inputs = inputs.into_iter().map(with_converter).collect::<OperatorResult<_>>()?;
        let share = MemoryShare::new(context.memory.clone());
        Ok(Self {
            format: Arc::new(WindowRowFormat(inputs)),
            max_parallelism: context.max_parallelism,
            share,
            can_process_by_key: by_key,
        })
    }

    /// The parent memory account of all windows.
    pub(crate) fn share(&self) -> &MemoryShare {
        &self.share
    }

    /// Creates an empty window buffer.
    pub(crate) fn new_window(&self) -> WindowRows {
        let spilled = SpilledRows::new(self.share.memory().directory());
        let disk =
            SpilledWindowRows { share: self.share.beside(), spilled, next_sequence: 0, next_spill_at: None };
        WindowRows {
            batches: self.format.0.iter().map(|_| Vec::new()).collect(),
            bytes: 0,
            rows_after_pruning: 0,
            disk,
        }
    }

    /// Whether the process has exceeded its state memory budget.
    pub(crate) fn is_full(&self) -> bool {
        self.share.memory().used() > self.share.memory().limit()
    }

    pub(crate) fn buffered_states(&self) -> Vec<BufferedState> {
        self.format.0.iter().map(|(input, _)| input.buffered_state()).collect()
    }

    /// Captures the rows of all windows for a checkpoint.
    pub(crate) fn capture_rows<'a>(
        &self,
        windows: impl Iterator<Item = &'a WindowRows> + Clone,
        appended: &mut AppendedRows,
    ) -> OperatorResult<Vec<CapturedState>> {
        let rows_of_input = |(input_index, (input, _)): (usize, &(Input, _))| {
            let mut readers = Vec::new();
            for window in windows.clone() {
                // Spilled rows are older, so they are written first.
                readers.push(
                    self.format.clone().spilled_rows_reader(input_index, window.disk.spilled.snapshot()),
                );
                readers.push(in_memory_reader(window.batches[input_index].clone()));
            }
            (input.buffered_state(), coalescing_reader(readers))
        };
        let state_bytes = windows.clone().map(WindowRows::data_bytes).sum();
        appended.capture(&self.share, state_bytes, || {
            Ok(self.format.0.iter().enumerate().map(rows_of_input).collect())
        })
    }
}

impl WindowRowFormat {
    /// Returns a reader that decodes the spilled rows of one input in chunks, without splitting a key.
    fn spilled_rows_reader(self: Arc<Self>, input: usize, spilled: Snapshot) -> ChunkReader<RecordBatch> {
        Box::new(move |emit| {
            let mut rows = RowBytes::default();
            let mut last_position = 0;
            spilled.read(|position, row| {
                if std::mem::replace(&mut last_position, position) != position
                    && rows.bytes() >= CHECKPOINT_CHUNK_BYTES
                {
                    emit(self.decode(input, &std::mem::take(&mut rows))?)?;
                }
                if let Some((_, row)) = row.split_first().filter(|(index, _)| usize::from(**index) == input) {
                    rows.push(row);
                }
                Ok(())
            })?;
            if rows.is_empty() { Ok(()) } else { emit(self.decode(input, &rows)?) }
        })
    }

    /// Decodes the buffered rows of each input into at most one batch, and clears the buffers.
    fn decode_and_clear(&self, buffered: &mut [RowBytes]) -> OperatorResult<Vec<Vec<RecordBatch>>> {
        let mut by_input = Vec::with_capacity(buffered.len());
        for (input, rows) in buffered.iter_mut().enumerate() {
            by_input.push(if rows.is_empty() { Vec::new() } else { vec![self.decode(input, rows)?] });
            rows.clear();
        }
        Ok(by_input)
    }

    /// Decodes spilled rows, sorted by their sequence numbers.
    fn decode(&self, input: usize, rows: &RowBytes) -> OperatorResult<RecordBatch> {
        let (descriptor, converter) = &self.0[input];
        let mut numbered: Vec<(u64, &[u8])> = Vec::with_capacity(rows.len());
        let parts = rows.iter().filter_map(|row| row.split_first_chunk::<8>());
        numbered.extend(parts.map(|(number, row)| (u64::from_le_bytes(*number), row)));
        numbered.sort_unstable_by_key(|(number, _)| *number);

        let parser = converter.parser();
        let columns = converter.convert_rows(numbered.iter().map(|(_, row)| parser.parse(row)))?;
        Ok(RecordBatch::try_new(descriptor.schema.clone(), columns)?)
    }
}

/// The rows of one window.
pub(crate) struct WindowRows {
    /// The in-memory rows of each input, in arrival order. All spilled rows are older.
    batches: Vec<Vec<RecordBatch>>,
    bytes: usize,
    /// The number of rows that remained when the operator last pruned and [replaced](Self::replace) them.
    pub(crate) rows_after_pruning: usize,
    disk: SpilledWindowRows,
}

struct SpilledWindowRows {
    share: MemoryShare,
    spilled: SpilledRows,
    /// The sequence number of the next spilled row.
    next_sequence: u64,
    next_spill_at: Option<Instant>,
}

/// The error for an operator that has no [`WindowSpillContext`] yet.
pub(crate) fn not_open_error() -> OperatorError {
    OperatorError::fatal("the operator was not opened")
}

/// The total row count of `batches`.
pub(crate) fn total_row_count(batches: &[RecordBatch]) -> usize {
    batches.iter().map(RecordBatch::num_rows).sum()
}

impl WindowRows {
    /// The size of all rows, including the spilled ones.
    pub(crate) fn data_bytes(&self) -> usize {
        self.bytes + self.disk.spilled.disk_bytes() as usize
    }

    /// The in-memory rows of an input.
    pub(crate) fn resident_batches(&self, input: usize) -> &[RecordBatch] {
        &self.batches[input]
    }

    /// Adds rows of an input.
    pub(crate) fn add(
        &mut self,
        spill_context: &WindowSpillContext,
        input: usize,
        batch: RecordBatch,
    ) -> OperatorResult<()> {
        self.bytes += batch.num_bytes();
        let batches = &mut self.batches[input];
        batches.push(batch);
        if batches.len() > MAX_UNMERGED_BATCHES
            && batches.len() > MAX_UNMERGED_BATCHES + total_row_count(batches) / ROWS_PER_EXTRA_BATCH
        {
            let merged = concat_batches(&spill_context.format.0[input].0.schema, batches.iter())?;
            self.replace(input, merged);
        }
        Ok(())
    }

    /// Replaces the in-memory rows of an input.
    pub(crate) fn replace(&mut self, input: usize, rows: RecordBatch) {
        self.batches[input] = vec![rows];
        self.bytes = self.batches.iter().flatten().map(Rows::num_bytes).sum();
    }

    /// Spills all rows if they exceed the memory budget.
    pub(crate) fn make_room(&mut self, spill_context: &WindowSpillContext) -> OperatorResult<()> {
        let disk = &mut self.disk;
        if !spill_context.can_process_by_key {
            // Charge twice the size, because closing the window copies its rows.
            disk.share.is_too_large(2 * self.bytes);
            return disk.share.check_growth(self.bytes);
        }

        let is_backing_off = disk.next_spill_at.is_some_and(|until| Instant::now() < until);
        if !disk.share.is_too_large(self.bytes) || is_backing_off {
            return disk.share.check_growth(0);
        }

        if disk.spilled.is_empty() {
            warn_about_spilling(disk.share.memory());
        }
        if let Err(error) = self.spill(spill_context) {
            if !error.is_recoverable() {
                return Err(error);
            }
            notice::warn_of_failed_spill(&error);
            self.disk.next_spill_at = Some(Instant::now() + SPILL_RETRY_DELAY);
        }
        Ok(())
    }

    fn spill(&mut self, spill_context: &WindowSpillContext) -> OperatorResult<()> {
        let disk = &mut self.disk;
        for (input, (descriptor, converter)) in spill_context.format.0.iter().enumerate() {
            while !self.batches[input].is_empty() {
                let mut entries = Vec::new();
                let mut encoded = Vec::new();
                let mut hashes = Vec::new();
                let mut bytes = 0;
                for batch in &self.batches[input] {
                    if bytes >= SPILL_RUN_BYTES {
                        break;
                    }
                    bytes += batch.num_bytes();
                    HashKeys::new(descriptor.keys.clone()).hash(batch, &mut hashes)?;
                    let batch_index = encoded.len();
                    let rows = hashes.iter().enumerate();
                    entries.extend(
                        rows.map(|(row, hash)| {
                            (place(*hash, spill_context.max_parallelism), batch_index, row)
                        }),
                    );
                    encoded.push(converter.convert_columns(batch.columns())?);
                }

                let first_sequence = disk.next_sequence;
                let mut numbered: Vec<_> =
                    (first_sequence..).zip(entries).map(|(number, row)| (row, number)).collect();
                numbered.sort_unstable();
                // Rows are only scanned, never looked up, so the run needs no Bloom filter.
                disk.spilled.add(0, numbered.len() as u64, 0, |out| {
                    let mut bytes = Vec::new();
                    numbered.iter().try_for_each(|((place, batch, row), number)| {
                        bytes.clear();
                        bytes.push(input as u8);
                        bytes.extend_from_slice(&number.to_le_bytes());
                        bytes.extend_from_slice(encoded[*batch].row(*row).data());
                        out.push(*place, &bytes)
                    })
                })?;

                disk.next_sequence += numbered.len() as u64;
                self.batches[input].drain(..encoded.len());
                self.bytes = self.bytes.saturating_sub(bytes);
                disk.share.is_too_large(self.bytes);
            }
        }
        Ok(())
    }

    /// Passes all rows to `emit`, grouped by input. A key's rows are never split across calls.
    pub(crate) fn close(
        mut self,
        spill_context: &WindowSpillContext,
        mut emit: impl FnMut(&[Vec<RecordBatch>]) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        if self.disk.spilled.is_empty() {
            return emit(&self.batches);
        }

        // If the remaining rows cannot be spilled, all rows are emitted in a single call.
        let is_chunked = match self.spill(spill_context) {
            Err(error) if error.is_recoverable() => false,
            result => result.map(|()| true)?,
        };

        let mut buffered: Vec<RowBytes> = self.batches.iter().map(|_| RowBytes::default()).collect();
        let mut previous_place = None;
        self.disk.spilled.snapshot().read(|place, row| {
            let is_full = || {
                buffered.iter().map(RowBytes::len).sum::<usize>() >= DECODE_CHUNK_ROWS
                    || buffered.iter().map(RowBytes::bytes).sum::<usize>() >= DECODE_CHUNK_BYTES
            };
            if is_chunked && previous_place != Some(place) && is_full() {
                emit(&spill_context.format.decode_and_clear(&mut buffered)?)?;
            }
            previous_place = Some(place);
            if let Some((input, row)) = row.split_first() {
                buffered[usize::from(*input)].push(row);
            }
            Ok(())
        })?;

        let mut part = spill_context.format.decode_and_clear(&mut buffered)?;
        part.iter_mut().zip(self.batches).for_each(|(part, rest)| part.extend(rest));
        emit(&part)
    }

    /// Retains the rows of the given key groups, and returns whether any remain.
    pub(crate) fn retain(
        &mut self,
        spill_context: &WindowSpillContext,
        key_groups: &KeptKeyGroups,
    ) -> OperatorResult<bool> {
        for (batches, (input, _)) in self.batches.iter_mut().zip(&spill_context.format.0) {
            retain_rows(batches, &input.keys, key_groups)?;
        }
        self.bytes = self.batches.iter().flatten().map(Rows::num_bytes).sum();
        self.disk.spilled.retain(key_groups.groups())?;
        Ok(!self.disk.spilled.is_empty() || self.batches.iter().any(|batches| !batches.is_empty()))
    }
}
