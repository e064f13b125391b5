//! Reads and appends to the undo log of one subtask.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::path::Path as FilePath;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::thread::ThreadId;
use std::time::Duration;

use arrow::array::RecordBatch;
use bytes::Bytes;
use object_store::ObjectStoreExt;
use object_store::path::Path;
use parking_lot::Mutex;
use streamkeeper_diagnostics::{WarningKind, warn};
use streamkeeper_files::{disk, explain};

use super::segment::{KeyGroups, SegmentName, Writer, decode_records, name_hash};
use super::shared_writer::{NewSegment, SharedWriter, StagedRecord};
use super::{LOG_DIRECTORY, Segment, child, group_segments};
use crate::api::interrupt;
use crate::base::error::{Error, OperatorError, OperatorResult};
use crate::base::ids::CheckpointId;
use crate::base::notice;
use crate::base::random::random;
use crate::base::time::{Clock, SystemClock, Timestamp};
use crate::checkpoint::inherit::state_mapping;
use crate::checkpoint::storage::CheckpointStorage;
use crate::graph::JobGraph;
use crate::snapshot::generations::Generations;
use crate::snapshot::plan::PlanInfo;
use crate::snapshot::sink_results::SinkResult;
use crate::snapshot::undo_log::{LogPosition, UndoLog, UndoLogScope, UndoLogStore};

/// The directory of the initial segments, beside the checkpoint chains.
const INITIAL_DIRECTORY: &str = "_undo";

/// Any job that starts without state deletes initial segments of this age. Their job ended without a checkpoint, and was not rerun.
const INITIAL_RETENTION_MS: i64 = 7 * 24 * 3_600_000;

const RETRY_DELAY: Duration = Duration::from_millis(250);

/// An append is retried for ten minutes, like a checkpoint by default: a restart would need the storage too.
const MAX_APPEND_ATTEMPTS: u32 = 2400;

/// Whether a run that ended before its first checkpoint in `directory` has left a log for the sink.
pub fn has_initial_log(directory: &FilePath, plan: &PlanInfo, sink: &SinkResult) -> Result<bool, Error> {
    let storage = CheckpointStorage::unchecked(directory, INITIAL_DIRECTORY)?;
    let continued = Generations::of(&plan.record).undo_targets;
    for target in &sink.undo_targets {
        let name = format!("{:x}", name_hash(continued.get(target).unwrap_or(target)));
        if !storage.list_segments(&storage.path(&name))?.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The undo logs of the tasks that restore one checkpoint.
pub struct StoredUndoLogs {
    storage: Arc<CheckpointStorage>,
    restored: Option<CheckpointId>,
    graph: Option<Arc<JobGraph>>,
    /// Maps the changed uids of `graph` to those of the restored checkpoint.
    restored_uids: OnceLock<BTreeMap<String, String>>,
    tasks: Mutex<HashMap<ThreadId, Weak<TaskLogs>>>,
    /// The writer of each operator, by its uid.
    writers: Mutex<HashMap<String, Arc<SharedWriter>>>,
}

/// What the logs of one task share, so that many sinks need neither many threads nor many listings.
struct TaskLogs {
    storage: CheckpointStorage,
    /// The segments of the chain, from the first restore of a log until the task's first append.
    listing: Mutex<Option<Vec<Segment>>>,
    /// Whether a log has looked for the abandoned segments of other jobs.
    has_swept: AtomicBool,
}

impl StoredUndoLogs {
    /// With a `graph`, an operator inherits the log of the operator whose state it inherits.
    pub fn new(
        storage: Arc<CheckpointStorage>,
        restored: Option<CheckpointId>,
        graph: Option<Arc<JobGraph>>,
    ) -> Self {
        let restored_uids = OnceLock::new();
        Self { storage, restored, graph, restored_uids, tasks: Mutex::default(), writers: Mutex::default() }
    }

    fn of_current_task(&self) -> Result<Arc<TaskLogs>, Error> {
        let mut tasks = self.tasks.lock();
        let entry = tasks.entry(std::thread::current().id()).or_default();
        if let Some(task) = entry.upgrade() {
            return Ok(task);
        }

        let storage = self.storage.with_own_runtime()?;
        let task =
            Arc::new(TaskLogs { storage, listing: Mutex::default(), has_swept: AtomicBool::new(false) });
        *entry = Arc::downgrade(&task);
        Ok(task)
    }

    /// An operator's uid in the restored checkpoint.
    fn restored_uid<'a>(&'a self, uid: &'a str) -> Result<&'a str, Error> {
        let (Some(graph), Some(checkpoint)) = (&self.graph, self.restored) else { return Ok(uid) };
        let mapping = match self.restored_uids.get() {
            Some(mapping) => mapping,
            None => {
                let manifest = self.storage.manifest(checkpoint)?;
                let inverse = state_mapping(graph, &manifest).into_iter().map(|(old, new)| (new, old));
                self.restored_uids.get_or_init(|| inverse.collect())
            }
        };
        Ok(mapping.get(uid).map_or(uid, String::as_str))
    }
}

impl fmt::Debug for StoredUndoLogs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredUndoLogs").field("restored", &self.restored).finish_non_exhaustive()
    }
}

impl UndoLogStore for StoredUndoLogs {
    fn open(&self, scope: UndoLogScope) -> OperatorResult<Box<dyn UndoLog>> {
        let writer = Writer {
            restored: self.restored.unwrap_or(0),
            id: random(),
            operator: name_hash(&scope.uid),
            restored_operator: name_hash(self.restored_uid(&scope.uid).map_err(OperatorError::recoverable)?),
            max_parallelism: scope.max_parallelism.into(),
            target: Some(name_hash(&scope.target)),
        };
        let mut writers = self.writers.lock();
        let shared =
            Arc::clone(writers.entry(scope.uid).or_insert_with(|| Arc::new(SharedWriter::new(writer))));
        drop(writers);

        let initial_name = format!("{INITIAL_DIRECTORY}/{:x}", name_hash(&scope.target));
        Ok(Box::new(SubtaskLog {
            task: self.of_current_task().map_err(OperatorError::recoverable)?,
            directory: self.storage.path(LOG_DIRECTORY),
            initial_directory: child(&self.storage.root, initial_name),
            shared,
            clock: scope.clock,
            key_groups: KeyGroups { first: scope.key_groups.start.into(), end: scope.key_groups.end.into() },
            barrier: writer.restored,
            is_fresh_start: self.restored.is_none(),
            has_completed_checkpoint: false,
        }))
    }
}

struct SubtaskLog {
    task: Arc<TaskLogs>,
    directory: Path,
    initial_directory: Path,
    shared: Arc<SharedWriter>,
    clock: Arc<dyn Clock>,
    key_groups: KeyGroups,
    /// The last barrier that this subtask has passed, or else the restored checkpoint.
    barrier: CheckpointId,
    is_fresh_start: bool,
    /// Whether a checkpoint has completed during this attempt.
    has_completed_checkpoint: bool,
}

impl SubtaskLog {
    fn may_have_own_keys(&self, name: &SegmentName) -> bool {
        name.may_have_keys(self.key_groups, self.shared.writer.max_parallelism)
    }

    fn is_own(&self, name: &SegmentName) -> bool {
        let own = &self.shared.writer;
        let other = &name.writer;
        // The initial segments are selected by their directory, because a changed option changes the uid.
        let is_same_operator = self.is_fresh_start
            || other.operator == own.operator
            || (other.is_identified_by_target() && other.target == own.target)
            || [other.operator, other.restored_operator].contains(&own.restored_operator);
        is_same_operator && self.may_have_own_keys(name)
    }

    /// This log's segments that follow the restored checkpoint.
    fn segments_to_undo(&self) -> Result<Vec<Segment>, Error> {
        let is_needed = |segment: &Segment| {
            segment.name.barrier >= self.shared.writer.restored && self.is_own(&segment.name)
        };
        if self.is_fresh_start {
            return Ok(self
                .task
                .storage
                .list_segments(&self.initial_directory)?
                .into_iter()
                .filter(is_needed)
                .collect());
        }

        let mut listing = self.task.listing.lock();
        if listing.is_none() {
            *listing = Some(self.task.storage.list_segments(&self.directory)?);
        }
        Ok(listing.iter().flatten().copied().filter(is_needed).collect())
    }

    fn write_segment(&self, segment: NewSegment) -> OperatorResult<()> {
        let contents = Bytes::from(segment.contents);
        // While the first checkpoint is pending, the next attempt may or may not restore it.
        if self.is_fresh_start && !segment.follows_completed_checkpoint {
            self.put(&child(&self.initial_directory, segment.name), &contents)?;
        }
        if !self.is_fresh_start || segment.name.barrier > 0 {
            self.put(&child(&self.directory, segment.name), &contents)?;
        }
        Ok(())
    }

    fn put(&self, path: &Path, segment: &Bytes) -> OperatorResult<()> {
        let CheckpointStorage { runtime, store, location, .. } = &self.task.storage;
        let mut attempts = 0;
        while let Err(error) = runtime.block_on(store.put(path, segment.clone().into())) {
            attempts += 1;
            let message = format!("cannot write the undo log of a sink to {location}: {}", explain(&error));
            if attempts == MAX_APPEND_ATTEMPTS {
                return Err(OperatorError::recoverable(message));
            }
            // A single failure can be a race with the removal of the empty directory.
            if attempts == 2 {
                notice::warn(
                    WarningKind::Retry,
                    format_args!("{message}; the sink waits until the checkpoint storage is writable"),
                );
            }
            interrupt::sleep(RETRY_DELAY)?;
        }
        Ok(())
    }

    async fn delete_initial_segments(&self) -> object_store::Result<()> {
        let store = &*self.task.storage.store;
        // The first subtask of a new job also looks for the abandoned segments of other jobs.
        let directory = match self.key_groups.first {
            0 if self.is_fresh_start && !self.task.has_swept.swap(true, Ordering::Relaxed) => {
                child(&self.task.storage.root, INITIAL_DIRECTORY)
            }
            _ => self.initial_directory.clone(),
        };
        let expired_before = SystemClock.now_ms() - INITIAL_RETENTION_MS;

        let mut paths = Vec::new();
        for object in disk::list_objects(store, &directory).await? {
            let Some(name) = object.location.filename().and_then(SegmentName::parse) else { continue };
            let is_own =
                object.location.prefix_matches(&self.initial_directory) && self.may_have_own_keys(&name);
            if is_own || object.last_modified.timestamp_millis() < expired_before {
                paths.push(object.location);
            }
        }
        disk::delete_objects(store, paths).await
    }
}

impl UndoLog for SubtaskLog {
    fn read_backwards(&self, visit: &mut dyn FnMut(&[u8]) -> OperatorResult<()>) -> OperatorResult<()> {
        let directory = if self.is_fresh_start { &self.initial_directory } else { &self.directory };
        let segments = self.segments_to_undo().map_err(OperatorError::recoverable)?;

        for group in group_segments(segments).iter().rev() {
            interrupt::check()?;
            let contents = self.task.storage.read_segments(directory, group);
            for (name, bytes) in group.iter().zip(contents.map_err(OperatorError::recoverable)?).rev() {
                let Some(records) = decode_records(&bytes) else {
                    return Err(OperatorError::fatal(format!(
                        "the undo log segment {directory}/{name} in the checkpoint directory is corrupt. To continue, \
                         delete {directory}; the sink can then retain stale rows"
                    )));
                };
                records.into_iter().rev().try_for_each(&mut *visit)?;
            }
        }
        Ok(())
    }

    fn stage(&mut self, inverses: RecordBatch, waiting_rows: usize) -> LogPosition {
        *self.task.listing.lock() = None;
        let Self { barrier, key_groups, .. } = *self;
        self.shared.stage(StagedRecord { barrier, key_groups, inverses, waiting_rows })
    }

    fn pause_left_ms(&self) -> Timestamp {
        self.shared.pause_left_ms(&*self.clock)
    }

    fn sync(&mut self, position: LogPosition) -> OperatorResult<LogPosition> {
        self.shared.sync(position, &*self.clock, |segment| self.write_segment(segment))
    }

    fn on_barrier(&mut self, checkpoint: CheckpointId) {
        self.barrier = checkpoint;
    }

    fn on_checkpoint_complete(&mut self) {
        if std::mem::replace(&mut self.has_completed_checkpoint, true) {
            return;
        }
        self.shared.on_checkpoint_complete();
        // A restored attempt deletes them too, because its predecessor may have crashed before it could.
        if let Err(error) = self.task.storage.runtime.block_on(self.delete_initial_segments()) {
            warn!(Growth, "cannot delete the undo log {}: {}", self.initial_directory, explain(&error));
        }
    }
}
