//! Restores buffered rows without reading or rewriting them.
//!
//! The restored base and log remain the operator's checkpoint. The rows are *deferred*: new rows are only
//! logged, and the operator *replays* all of them into its buffer before it emits any.
//!
//! Invariants: while rows are deferred, the operator's buffer has none, and the log does not end. All adopted
//! key groups have the same watermark, because the operator's one watermark must identify their released
//! rows.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use arrow::array::RecordBatch;
use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::watermarks;
use streamkeeper_dataflow::base::shared_file::{ListedFile, Uploader};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::{Batch, Rows};
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateKind};
use streamkeeper_dataflow::spill::memory::MemoryShare;

use super::summary::Summary;
use super::{
    AppendedRows, Base, BufferedState, InputLog, Log, LogContext, MAX_STORED_FACTOR, read_frames,
    stored_names, with_row_count,
};

/// Smaller files are read at once and rewritten, unless they exceed a fraction (1/n) of the memory.
const MIN_ADOPTED_BYTES: usize = 1 << 20;
const ADOPTED_MEMORY_DIVISOR: usize = 16;

/// The files of one input.
#[derive(Default)]
struct InputFiles {
    base: Vec<ListedFile>,
    log: Vec<ListedFile>,
    summary: Summary,
}

impl InputFiles {
    /// Returns `None` if the state also has frames, or a file lacks its summary.
    fn restored(restored: &RestoredState, state: &BufferedState) -> OperatorResult<Option<Self>> {
        if restored.written_as(state.name, StateKind::Keyed).is_some()
            || restored.legacy_deltas().next().is_some()
        {
            return Ok(None);
        }

        let mut files = Self::default();
        for (name, list) in stored_names(state.name).iter().zip([&mut files.base, &mut files.log]) {
            *list = restored.files(name, &state.fingerprint)?.to_vec();
            for file in list {
                let Some(summary) = Summary::take_from(file) else { return Ok(None) };
                files.summary.merge(summary);
            }
        }
        Ok(Some(files))
    }

    /// Adds the files of the key groups that a reassigned subtask retains. Returns false if they are not
    /// written.
    fn add_retained(
        &mut self,
        input: &mut InputLog,
        kept: &Range<u16>,
        first_window_end: Option<i64>,
    ) -> OperatorResult<bool> {
        let Some(Ok(base)) = input.base.files.get() else { return Ok(false) };
        self.base.extend(base.iter().filter_map(|file| clipped(file, kept)));

        input.write();
        let log = with_row_count(input.runs.snapshot().files()?, input.row_count);
        self.log.extend(log.iter().filter_map(|file| clipped(file, kept)));
        self.summary.merge(Summary { sequence: input.sequence, first_window_end });
        Ok(true)
    }

    fn into_log(
        self,
        context: &LogContext,
        state: BufferedState,
        memory_share: usize,
    ) -> OperatorResult<InputLog> {
        let mut deferred_base = context.new_store(Uploader::default(), memory_share);
        deferred_base.restore(&self.base)?;

        let base = Base { state, unwritten: Mutex::new(None), files: Ok(self.base).into() };
        let mut input = InputLog::new(context, Arc::new(base), memory_share);
        input.runs.restore(&self.log)?;
        input.deferred_base = Some(deferred_base);
        input.sequence = self.summary.sequence;
        input.row_count = self.log.iter().map(|file| file.rows).sum();
        Ok(input)
    }
}

fn clipped(file: &ListedFile, kept: &Range<u16>) -> Option<ListedFile> {
    let key_groups = file.key_groups.start.max(kept.start)..file.key_groups.end.min(kept.end);
    if key_groups.is_empty() {
        return None;
    }
    let rows = file.rows * key_groups.len() as u64 / file.key_groups.len() as u64;
    Some(ListedFile { key_groups, rows, ..file.clone() })
}

/// Whether all key groups resume at one watermark, which has released their rows.
fn has_one_watermark(context: &OperatorContext, retained: Timestamp) -> OperatorResult<bool> {
    let mut distinct = BTreeSet::new();
    if !context.kept.is_empty() {
        distinct.insert(retained);
    }
    for stored in watermarks(&context.restored)?.into_values() {
        distinct.extend([stored, context.restored.resumed_watermark(stored)]);
    }
    Ok(distinct.len() <= 1)
}

/// The deferred rows, while the operator reads them. Nothing is logged meanwhile.
#[must_use]
pub(crate) struct Replay(Log);

impl Replay {
    /// Passes the rows of an input to `add`, which must drop those that the operator's watermark has
    /// released.
    pub(crate) fn read(
        &mut self,
        input: usize,
        mut add: impl FnMut(RecordBatch) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let input = &mut self.0.inputs[input];
        input.write();
        let base = input.deferred_base.take();
        for runs in base.iter().chain([&input.runs]) {
            read_frames(runs, |_, frame| {
                let rows = RecordBatch::decode(frame)?;
                self.0.stored_bytes += rows.num_bytes();
                add(rows)
            })?;
        }
        Ok(())
    }
}

impl AppendedRows {
    /// Tries to defer the restored rows of each input, and those that a reassigned subtask retains at
    /// `watermark`. If so, the operator must empty its buffer. Otherwise nothing has changed.
    pub(crate) fn adopt(
        &mut self,
        context: &OperatorContext,
        states: Vec<BufferedState>,
        parent_share: &MemoryShare,
        watermark: Timestamp,
    ) -> OperatorResult<bool> {
        let Some(files) = self.adoptable_files(context, &states)? else { return Ok(false) };
        let listed = files.iter().flat_map(|input| input.base.iter().chain(&input.log));
        let bytes: usize = listed.map(|listed| listed.file.size() as usize).sum();
        let is_small = bytes <= MIN_ADOPTED_BYTES.min(parent_share.memory().limit() / ADOPTED_MEMORY_DIVISOR);
        if is_small || !has_one_watermark(context, watermark)? {
            return Ok(false);
        }

        let first_window_end = files.iter().filter_map(|input| input.summary.first_window_end).min();
        let context = LogContext::new(context);
        let inputs = files
            .into_iter()
            .zip(states)
            .map(|(files, state)| files.into_log(&context, state, parent_share.part()));
        let log = Log::new(inputs.collect::<OperatorResult<_>>()?, bytes, parent_share);
        *self = Self {
            context: Some(context),
            may_list_runs: false,
            first_window_end,
            log: Some(log),
            adopted_bytes: Some(bytes),
        };
        Ok(true)
    }

    fn adoptable_files(
        &mut self,
        context: &OperatorContext,
        states: &[BufferedState],
    ) -> OperatorResult<Option<Vec<InputFiles>>> {
        let mut inputs = Vec::new();
        for (input, state) in states.iter().enumerate() {
            let Some(mut files) = InputFiles::restored(&context.restored, state)? else { return Ok(None) };
            if !context.kept.is_empty() {
                let Some(log) = &mut self.log else { return Ok(None) };
                if !files.add_retained(&mut log.inputs[input], &context.kept, self.first_window_end)? {
                    return Ok(None);
                }
            }
            inputs.push(files);
        }
        Ok(Some(inputs))
    }

    /// Whether new rows must only be logged, and not buffered.
    pub(crate) fn is_deferred(&self) -> bool {
        self.adopted_bytes.is_some()
    }

    /// Whether so many rows were deferred that an operator which prunes its buffer should replay them.
    pub(crate) fn is_pruning_due(&self) -> bool {
        let (Some(log), Some(adopted_bytes)) = (&self.log, self.adopted_bytes) else { return false };
        log.stored_bytes > MAX_STORED_FACTOR * adopted_bytes
    }

    /// Returns the deferred rows, if there are any. The operator reads each input, and calls
    /// [`Self::end_replay`].
    pub(crate) fn begin_replay(&mut self) -> Option<Replay> {
        self.adopted_bytes.take()?;
        self.log.take().map(|log| Replay(Log { stored_bytes: 0, ..log }))
    }

    pub(crate) fn end_replay(&mut self, Replay(log): Replay) {
        debug_assert!(log.inputs.iter().all(|input| input.deferred_base.is_none()), "each input is replayed");
        self.log = Some(log);
    }
}
