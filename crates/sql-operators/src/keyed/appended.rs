//! Checkpoints for operators that only buffer their input, such as sorts and window joins.
//!
//! Such a buffer is not organized by key, and grows until it is emitted. Its checkpoint is a *base*, which has
//! the rows at one barrier, and a *log* of the rows that arrived later. Both are
//! [runs](streamkeeper_dataflow::spill::runs) whose entries are the frames of a full snapshot, by key group and
//! sequence number. Rows that a watermark has released (caused to be emitted) need no tombstones: the restored
//! watermark identifies them. A new base is written once they are the majority.
//!
//! Invariant: adding the log to the base, and dropping the rows that the watermark has released, yields the
//! current state. The operator must call [`AppendedRows::force_full_checkpoint`] after any other change.
//!
//! - [`adoption`]: restores that continue the base and the log; [`summary`]: what they need to know

mod adoption;
mod summary;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use arrow::array::RecordBatch;
use parking_lot::Mutex;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::store::{CapturedState, ChunkReader, captured_parts, watermarks};
use streamkeeper_dataflow::base::shared_file::{ListedFile, Uploader};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::{Batch, Rows};
use streamkeeper_dataflow::data::key_group::KeySelector;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateKind, StateWriter};
use streamkeeper_dataflow::spill::key_group_of;
use streamkeeper_dataflow::spill::memory::{MemoryShare, StateMemory};
use streamkeeper_dataflow::spill::runs::{Key, KeyRange, RunSnapshot, RunStore, WriteBatch};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use self::summary::Summary;
use super::runs::PORTION_BYTES;
use crate::keys::HashKeys;
use crate::parts::{coalescing_reader, in_memory_reader};

/// The suffixes that turn the name of a state into those of its base and its log.
const APPENDED_SUFFIXES: [&str; 2] = ["#base", "#log"];

/// The buffers of a log take about this fraction (1/n) of the operator's memory.
const MEMORY_DIVISOR: usize = 16;

/// The range of sizes at which logged rows are written. Each write has a frame per key group.
const WRITE_BYTES: (usize, usize) = (256 << 10, 4 << 20);

/// A new base is written if the base and the log would hold more than this multiple of the buffered rows.
const MAX_STORED_FACTOR: usize = 2;

/// The memory of an array apart from its values.
const ARRAY_OVERHEAD_BYTES: usize = 128;

/// Assigns buffered rows to key groups.
#[derive(Clone)]
pub(crate) enum Placement {
    ByKey(HashKeys),
    KeyGroup(u16),
}

impl KeySelector<RecordBatch> for Placement {
    fn hash(&self, batch: &RecordBatch, hashes: &mut Vec<u64>) -> OperatorResult<()> {
        match self {
            Self::ByKey(keys) => keys.hash(batch, hashes),
            Self::KeyGroup(key_group) => {
                hashes.clear();
                hashes.resize(batch.num_rows(), u64::from(*key_group) << 32);
                Ok(())
            }
        }
    }
}

/// Describes the state that holds the rows of one input.
#[derive(Clone)]
pub(crate) struct BufferedState {
    pub(crate) name: &'static str,
    pub(crate) fingerprint: String,
    pub(crate) placement: Placement,
}

impl BufferedState {
    pub(crate) fn by_key(name: &'static str, fingerprint: String, keys: &[usize]) -> Self {
        Self { name, fingerprint, placement: Placement::ByKey(HashKeys::new(keys)) }
    }

    fn capture_frames(&self, rows: ChunkReader<RecordBatch>) -> CapturedState {
        captured_parts(self.name, self.fingerprint.clone(), self.placement.clone(), rows)
    }

    /// Encodes the rows of the write with this `sequence` number.
    fn encode(
        &self,
        rows: Vec<RecordBatch>,
        sequence: u64,
        max_parallelism: u16,
    ) -> OperatorResult<WriteBatch> {
        let mut writer = StateWriter::default();
        self.capture_frames(coalescing_reader(vec![in_memory_reader(rows)]))(&mut writer, max_parallelism)?;

        let mut batch = WriteBatch::default();
        let frames = writer.into_segments().into_iter().flat_map(|segment| segment.frames);
        for (number, (key_group, frame)) in (0u32..).zip(frames) {
            let position = u64::from(key_group) << 48 | sequence;
            batch.reserve(1, size_of_val(&number) + frame.len())?;
            batch.put(Key { position, suffix: &number.to_be_bytes() }, &frame, Timestamp::MAX);
        }
        Ok(batch)
    }
}

/// The rows of an input at one barrier. The first checkpoint that needs them writes them, on its own thread.
struct Base {
    state: BufferedState,
    unwritten: Mutex<Option<(ChunkReader<RecordBatch>, RunStore)>>,
    files: OnceLock<OperatorResult<Vec<ListedFile>>>,
}

impl Base {
    fn write(&self, max_parallelism: u16) -> OperatorResult<Vec<ListedFile>> {
        let unwritten = self.unwritten.lock().take();
        let (rows, mut runs) =
            unwritten.ok_or_else(|| OperatorError::recoverable("writing buffered rows has panicked"))?;

        let mut sequence = 0;
        let mut row_count = 0;
        coalescing_reader(vec![rows])(&mut |rows| {
            sequence += 1;
            row_count += rows.num_rows() as u64;
            runs.write(self.state.encode(vec![rows], sequence, max_parallelism)?);
            runs.wait_for_room(interrupt::check)
        })?;
        Ok(with_row_count(runs.snapshot().files()?, row_count))
    }
}

/// Divides `row_count` among the files, whose own counts are those of frames.
fn with_row_count(mut files: Vec<ListedFile>, mut row_count: u64) -> Vec<ListedFile> {
    let mut frame_count: u64 = files.iter().map(|file| file.rows).sum();
    for file in &mut files {
        let rows = u128::from(row_count) * u128::from(file.rows) / u128::from(frame_count.max(1));
        frame_count -= std::mem::replace(&mut file.rows, rows as u64);
        row_count -= file.rows;
    }
    files
}

/// What a log needs of its [`OperatorContext`], which is not `Send`.
struct LogContext {
    memory: Arc<StateMemory>,
    uploader: Uploader,
    max_parallelism: u16,
}

impl LogContext {
    fn new(context: &OperatorContext) -> Self {
        Self {
            memory: Arc::clone(&context.memory),
            uploader: context.restored.uploader(),
            max_parallelism: context.max_parallelism,
        }
    }

    fn new_store(&self, uploader: Uploader, memory_share: usize) -> RunStore {
        let mut runs = RunStore::new(Arc::clone(&self.memory), uploader);
        runs.set_memory_share(memory_share);
        runs
    }
}

/// The base and the log of one input.
struct InputLog {
    base: Arc<Base>,
    /// Downloads and verifies an adopted base until its replay.
    deferred_base: Option<RunStore>,
    runs: RunStore,
    unwritten: Vec<RecordBatch>,
    unwritten_bytes: usize,
    sequence: u64,
    row_count: u64,
    max_parallelism: u16,
}

impl InputLog {
    fn new(context: &LogContext, base: Arc<Base>, memory_share: usize) -> Self {
        Self {
            base,
            deferred_base: None,
            runs: context.new_store(context.uploader.clone(), memory_share),
            unwritten: Vec::new(),
            unwritten_bytes: 0,
            sequence: 0,
            row_count: 0,
            max_parallelism: context.max_parallelism,
        }
    }

    fn write(&mut self) {
        if self.unwritten.is_empty() {
            return;
        }
        self.sequence += 1;
        let Self { sequence, max_parallelism, .. } = *self;
        let state = self.base.state.clone();
        let rows = std::mem::take(&mut self.unwritten);
        let bytes = std::mem::take(&mut self.unwritten_bytes);
        self.runs.write_deferred(bytes, move || state.encode(rows, sequence, max_parallelism));
    }

    fn memory_bytes(&self) -> usize {
        self.unwritten_bytes
            + self.runs.memory_bytes()
            + self.deferred_base.as_ref().map_or(0, RunStore::memory_bytes)
    }

    fn capture(&mut self, first_window_end: Option<i64>) -> CapturedState {
        self.write();
        let base = Arc::clone(&self.base);
        let log = self.runs.snapshot();
        let deferred_base = self.deferred_base.as_mut().map(RunStore::snapshot);
        let row_count = self.row_count;
        let summary = Summary { sequence: self.sequence, first_window_end };
        Box::new(move |writer, max_parallelism| {
            if !writer.takes_keyed() {
                return Ok(());
            }
            // Fail if the download has found a corrupt file.
            deferred_base.map(RunSnapshot::files).transpose()?;

            let base_files = base.files.get_or_init(|| base.write(max_parallelism)).clone()?;
            let log_files = with_row_count(log.files()?, row_count);
            for (name, files) in stored_names(base.state.name).iter().zip([base_files, log_files]) {
                for mut file in files {
                    summary.append_to(&mut file);
                    writer.file(name, &base.state.fingerprint, file);
                }
            }
            Ok(())
        })
    }
}

/// The names under which the base and the log of a state are stored.
fn stored_names(state: &str) -> [String; 2] {
    APPENDED_SUFFIXES.map(|suffix| format!("{state}{suffix}"))
}

/// Passes each frame of a base or a log to `each`, with its key group.
fn read_frames(
    runs: &RunStore,
    mut each: impl FnMut(u16, &[u8]) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let mut range = KeyRange::all();
    while !range.is_empty() {
        interrupt::check()?;
        runs.scan(&mut range, PORTION_BYTES, |entry| each(key_group_of(entry.key.position), entry.value))?;
    }
    Ok(())
}

struct Log {
    inputs: Vec<InputLog>,
    /// The size of the rows in the bases and the logs.
    stored_bytes: usize,
    share: MemoryShare,
    write_bytes: usize,
}

impl Log {
    fn new(inputs: Vec<InputLog>, stored_bytes: usize, parent_share: &MemoryShare) -> Self {
        let write_bytes = (parent_share.part() / MEMORY_DIVISOR).clamp(WRITE_BYTES.0, WRITE_BYTES.1);
        Self { inputs, stored_bytes, share: parent_share.beside(), write_bytes }
    }

    fn charge(&mut self) {
        // The result is ignored: the operator's buffers spill to make room.
        self.share.is_too_large(self.inputs.iter().map(InputLog::memory_bytes).sum());
    }
}

/// The stored form of the rows that an operator has buffered.
#[derive(Default)]
pub struct AppendedRows {
    context: Option<LogContext>,
    /// Whether the next snapshot may list runs. If not, the operator must replay its deferred rows first.
    pub(crate) may_list_runs: bool,
    /// `None` while the next checkpoint writes all rows, so that nothing is logged.
    log: Option<Log>,
    /// The end of the operator's first open window, which checkpoints store. No deferred row is emitted
    /// earlier.
    pub(crate) first_window_end: Option<i64>,
    /// The size of the adopted files, while their rows are deferred.
    adopted_bytes: Option<usize>,
}

impl AppendedRows {
    /// Called when the subtask starts, and when it is reassigned.
    pub(crate) fn open(&mut self, context: &OperatorContext) {
        assert!(!self.is_deferred(), "deferred rows are replayed before their log ends");
        *self = Self { context: Some(LogContext::new(context)), ..Self::default() };
    }

    /// Logs rows that were added to the buffer of an input.
    pub(crate) fn push(&mut self, input: usize, rows: &RecordBatch) -> OperatorResult<()> {
        let Some(log) = &mut self.log else { return Ok(()) };
        let input = &mut log.inputs[input];
        input.unwritten.push(rows.clone());
        input.unwritten_bytes += rows.num_bytes() + rows.num_columns() * ARRAY_OVERHEAD_BYTES;
        input.row_count += rows.num_rows() as u64;
        log.stored_bytes += rows.num_bytes();

        if input.unwritten_bytes >= log.write_bytes {
            input.write();
            input.runs.flush();
            input.runs.wait_for_room(interrupt::check)?;
        }
        log.charge();
        Ok(())
    }

    /// Whether [`AppendedRows::push`] has any effect until the next checkpoint.
    pub(crate) fn is_logging(&self) -> bool {
        self.log.is_some()
    }

    /// Ends the log if the operator, which now buffers `state_bytes`, has dropped most of its rows. An operator
    /// that drops rows quickly thus does not pay for logging them.
    pub(crate) fn on_buffered_size(&mut self, state_bytes: usize) {
        if !self.is_deferred() {
            self.log.take_if(|log| log.stored_bytes > MAX_STORED_FACTOR * state_bytes);
        }
    }

    pub(crate) fn force_full_checkpoint(&mut self) {
        assert!(!self.is_deferred(), "deferred rows are replayed before their log ends");
        self.log = None;
    }

    /// Captures the rows for a checkpoint. `all_rows` returns the state and the buffered rows of each input, and
    /// `state_bytes` is their size. The log's memory is charged to the same account as `parent_share`.
    pub(crate) fn capture(
        &mut self,
        parent_share: &MemoryShare,
        state_bytes: usize,
        all_rows: impl FnOnce() -> OperatorResult<Vec<(BufferedState, ChunkReader<RecordBatch>)>>,
    ) -> OperatorResult<Vec<CapturedState>> {
        self.on_buffered_size(state_bytes);
        self.log.take_if(|log| log.inputs.iter().any(|input| matches!(input.base.files.get(), Some(Err(_)))));
        let (Some(context), true) = (&self.context, std::mem::take(&mut self.may_list_runs)) else {
            self.force_full_checkpoint();
            return Ok(all_rows()?.into_iter().map(|(state, rows)| state.capture_frames(rows)).collect());
        };

        let log = match &mut self.log {
            Some(log) => log,
            none => {
                let memory_share = parent_share.part();
                let inputs = all_rows()?.into_iter().map(|(state, rows)| {
                    let unwritten =
                        Mutex::new(Some((rows, context.new_store(Uploader::default(), memory_share))));
                    InputLog::new(
                        context,
                        Arc::new(Base { state, unwritten, files: OnceLock::new() }),
                        memory_share,
                    )
                });
                none.insert(Log::new(inputs.collect(), state_bytes, parent_share))
            }
        };
        log.charge();
        Ok(log.inputs.iter_mut().map(|input| input.capture(self.first_window_end)).collect())
    }

    /// Whether a stored state is a log.
    pub fn is_log(stored_name: &str) -> bool {
        stored_name.ends_with(APPENDED_SUFFIXES[1])
    }

    /// The fingerprint under which a state was stored, in any form.
    pub fn written_as<'a>(restored: &'a RestoredState, name: &str) -> Option<&'a str> {
        let mut layers = std::iter::once(restored).chain(restored.legacy_deltas());
        let in_runs = stored_names(name).iter().find_map(|name| restored.written_as(name, StateKind::Keyed));
        in_runs.or_else(|| layers.find_map(|layer| layer.written_as(name, StateKind::Keyed)))
    }

    /// Passes the rows of a state to `add`, those of each key group in the order in which they arrived. Each batch
    /// comes with the watermark of its key group, and the operator must drop the rows that it has released.
    ///
    /// # Errors
    /// When the state has another fingerprint or is corrupt, or when `add` fails.
    pub fn restore(
        restored: &RestoredState,
        name: &str,
        fingerprint: &str,
        mut add: impl FnMut(RecordBatch, Timestamp) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        // A full snapshot contains no released rows. Runs and the deltas of release 0.2.0 do.
        let has_released_rows = restored.has_files() || restored.legacy_deltas().next().is_some();
        let watermarks = if has_released_rows { watermarks(restored)? } else { BTreeMap::new() };
        let mut add_frame = |key_group: u16, frame: &[u8]| {
            add(RecordBatch::decode(frame)?, watermarks.get(&key_group).copied().unwrap_or(MIN_WATERMARK))
        };

        for layer in std::iter::once(restored).chain(restored.legacy_deltas()) {
            for frame in layer.keyed(name, fingerprint)? {
                let (key_group, bytes) = frame?;
                add_frame(key_group, &bytes)?;
            }
        }

        for name in stored_names(name) {
            let files = restored.files(&name, fingerprint)?;
            if files.is_empty() {
                continue;
            }
            let mut runs = RunStore::new(StateMemory::of_process(), Uploader::default());
            runs.restore(files)?;
            read_frames(&runs, &mut add_frame)?;
        }
        Ok(())
    }
}
