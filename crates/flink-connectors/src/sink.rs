//! A sink whose writer runs in a JVM. Each subtask has its own JVM. A sink that partitions its rows is
//! *gathered*: it has one subtask, whose JVM runs the partitioning step and all writers. A job's lake tables
//! are gathered, and share a JVM.
//!
//! Flink's committers expect to run next to their writer, so a task commits in its writer's JVM. The job
//! master commits restored committables in a separate JVM.
//!
//! Invariants: at most [`MAX_OPEN_REQUESTS`] batches are in flight to the connector. A checkpoint waits for
//! all of them. The checkpoint ids that a connector sees increase, also across savepoints.

use std::cell::RefCell;
use std::collections::HashMap;
use std::num::NonZeroUsize;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use serde::{Deserialize, Serialize};
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter, restored_state};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::map_entries::reject_null_keys;

use crate::checked_writes::{WriteOutcome, write_checked};
use crate::protocol::{Frame, Payload, tag};
use crate::runtime::SharedJvmKey;
use crate::stored::{decode, encode};
use crate::table::ConnectorSpec;
use crate::worker::Worker;

/// Maximum number of in-flight requests. With more than one, the task prepares the next batch while the
/// connector writes.
const MAX_OPEN_REQUESTS: usize = 4;

/// A connector that takes longer than this per row gets one request at a time. Pipelining would delay
/// barriers, which wait for all open requests. It would also hide the write time by which the task sizes its
/// batches.
const MAX_PIPELINED_ROW_TIME: Duration = Duration::from_micros(50);

/// For how long a restarted job without a dead-letter table checks its writes. A replay repeats a bad row before
/// its correction, and the row must be withheld meanwhile.
const CHECKED_REPLAY_DURATION: Duration = Duration::from_secs(600);

/// A replaced writer gets a higher attempt number, because a connector may name its files by it. The number
/// increases by this step, which the job's own attempts do not reach.
const REPLACEMENT_ATTEMPT_STEP: usize = 1 << 16;

/// The compactions and key index of a lake table get as much heap as a writer, for up to this many tables.
const MAX_TABLE_HEAP_SHARES: usize = 4;

thread_local! {
    /// The writers that run on this thread, by the address of their sink's committer.
    static WRITERS: RefCell<HashMap<*const JarCommitter, Weak<RefCell<Connection>>>> = RefCell::default();
}

/// The stored state of one writer.
#[derive(Serialize, Deserialize)]
struct WriterState {
    subtask: usize,
    /// The checkpoint id that was passed to the connector.
    checkpoint: i64,
    /// The connector's writer state, in the JVM's encoding.
    state: Vec<u8>,
}

/// The stored committables of one writer and checkpoint. A legacy sink function has no committables, but is
/// still notified of the checkpoint.
#[derive(Serialize, Deserialize)]
struct PendingCommit {
    checkpoint: i64,
    /// The committables, each in the connector's own versioned encoding.
    committables: Vec<Vec<u8>>,
}

fn commit_request(commits: &[PendingCommit]) -> Payload {
    Payload::default().list(commits.iter(), |payload, commit| {
        payload.long(commit.checkpoint).list(commit.committables.iter(), Payload::bytes)
    })
}

/// How a sink runs.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SinkSettings {
    /// Whether the connector must be notified of completed checkpoints.
    pub(crate) needs_commits: bool,
    pub(crate) is_gathered: bool,
    /// The `sink.parallelism` of a gathered sink.
    pub(crate) configured_writers: Option<NonZeroUsize>,
    pub(crate) job_parallelism: usize,
    /// The number of the job's sinks that run from JARs.
    pub(crate) hosted_sink_count: usize,
    pub(crate) is_lake_table: bool,
    /// Whether all rows form one commit, which no checkpoint may split.
    pub(crate) commits_only_at_end: bool,
    pub(crate) replaces_contents: bool,
}

impl SinkSettings {
    /// The number of writers in each JVM.
    fn writer_count(self) -> usize {
        if !self.is_gathered {
            return 1;
        }
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        self.configured_writers.map_or(self.job_parallelism.clamp(1, cores), usize::from)
    }
}

pub(crate) struct JarSink {
    committer: Arc<JarCommitter>,
    screen: RowScreen,
    settings: SinkSettings,
}

impl JarSink {
    pub(crate) fn new(spec: ConnectorSpec, settings: SinkSettings, screen: RowScreen) -> Self {
        Self {
            committer: Arc::new(JarCommitter { spec, is_lake_table: settings.is_lake_table }),
            screen,
            settings,
        }
    }
}

impl Sink<RecordBatch> for JarSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        if self.settings.is_gathered && context.parallelism > 1 {
            return Err(OperatorError::fatal("a sink that partitions its rows must have a single subtask"));
        }

        let restored = all_writer_states(context)?;
        let checkpoint = restored.iter().map(|state| state.checkpoint).max().unwrap_or(0);
        let replaces_contents = self.settings.replaces_contents && context.is_fresh_start();
        let task =
            Payload::default().bytes(&context.lineage).count(context.subtask).count(context.parallelism);
        let launcher = WriterLauncher {
            committer: Arc::clone(&self.committer),
            settings: SinkSettings { replaces_contents, ..self.settings },
            waker: context.waker.clone(),
            chain_id: context.lineage.clone(),
            task: task.count(context.max_parallelism.into()),
            restored,
            attempt: context.attempt as usize,
        };
        let bad_rows = context.bad_rows();
        let is_replay = context.attempt > 0 || !context.is_fresh_start();
        let may_skip_rows = bad_rows.has_dead_letters() || (bad_rows.is_tolerant() && is_replay);

        let connection = Rc::new(RefCell::new(launcher.start(checkpoint)?));
        WRITERS.with_borrow_mut(|writers| {
            writers.retain(|_, writer| writer.strong_count() > 0);
            writers.insert(Arc::as_ptr(&self.committer), Rc::downgrade(&connection));
        });
        Ok(Box::new(JarWriter {
            screen: self.screen.reporting_to(bad_rows),
            launcher,
            checks_writes: may_skip_rows && !self.settings.is_lake_table,
            opened_at: Instant::now(),
            connection,
            subtask: context.subtask,
            settings: self.settings,
            checkpoint,
            states: Vec::new(),
            watermark: MIN_WATERMARK,
            has_input_ended: false,
            is_pipelined: false,
        }))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        self.settings.needs_commits.then(|| self.committer.clone() as Arc<dyn Committer>)
    }
}

/// Returns the restored writer states of all subtasks. Each writer needs the checkpoint's id, and a sink
/// function may have union state.
fn all_writer_states(context: &OperatorContext) -> OperatorResult<Vec<WriterState>> {
    // Mark this subtask's own state as restored.
    restored_state(context)?;
    let single_subtask = OperatorContext { subtask: 0, parallelism: 1, ..context.clone() };
    restored_state(&single_subtask.part(&context.uid, &context.name)?)?
        .iter()
        .map(|bytes| decode(bytes))
        .collect()
}

/// Starts the JVM of a subtask's writer, and its replacements.
struct WriterLauncher {
    committer: Arc<JarCommitter>,
    settings: SinkSettings,
    waker: Arc<Signal>,
    chain_id: String,
    /// The fields of the JVM's `TaskContext` that precede the attempt number.
    task: Payload,
    restored: Vec<WriterState>,
    /// The attempt number that the connector sees.
    attempt: usize,
}

impl WriterLauncher {
    fn start(&self, checkpoint: i64) -> OperatorResult<Connection> {
        let Self { committer, settings, waker, chain_id, task, restored, attempt } = self;
        let writer_count = settings.writer_count();
        let connectors = &committer.spec.connectors;
        let worker = if settings.is_lake_table {
            let heap_shares = writer_count + settings.hosted_sink_count.min(MAX_TABLE_HEAP_SHARES);
            let key = SharedJvmKey { chain_id: chain_id.clone(), attempt: *attempt, heap_shares };
            connectors.join_shared(key, waker.clone())?
        } else {
            connectors.start_with_heap(writer_count, waker.clone())?
        };

        let worker = committer.spec.open(worker, tag::OPEN_WRITER, |mut payload| {
            payload.0.extend_from_slice(&task.0);
            payload
                .count(*attempt)
                .long(checkpoint)
                .list(restored.iter(), |out, state| out.count(state.subtask).bytes(&state.state))
                .count(writer_count)
                .flag(settings.replaces_contents)
                .count(settings.hosted_sink_count)
        })?;
        Ok(Connection { worker, open_requests: 1 })
    }

    /// Replaces a writer that has failed. Its process ends first, so that none of its writes can follow.
    fn replace(&mut self, connection: &mut Connection, checkpoint: i64) -> OperatorResult<()> {
        connection.worker.close();
        self.attempt = (self.attempt + REPLACEMENT_ATTEMPT_STEP) % i32::MAX as usize;
        *connection = self.start(checkpoint)?;
        Ok(())
    }
}

/// A writer's JVM. It responds to requests in their order.
struct Connection {
    worker: Worker,
    /// The number of requests whose responses have not been read yet.
    open_requests: usize,
}

impl Connection {
    fn send(&mut self, tag: u8, payload: &Payload) -> OperatorResult<()> {
        self.drain_open_requests_to(MAX_OPEN_REQUESTS - 1)?;
        self.open_requests += 1;
        self.worker.send(tag, payload)
    }

    fn call(&mut self, tag: u8, payload: &Payload) -> OperatorResult<Frame> {
        self.send(tag, payload)?;
        self.drain_open_requests_to(1)?;
        self.open_requests = 0;
        self.worker.await_response()
    }

    fn drain_open_requests_to(&mut self, requests: usize) -> OperatorResult<()> {
        while self.open_requests > requests {
            self.worker.await_response()?;
            self.open_requests -= 1;
        }
        Ok(())
    }
}

struct JarWriter {
    screen: RowScreen,
    launcher: WriterLauncher,
    /// Whether all writes so far were [checked](crate::checked_writes).
    checks_writes: bool,
    opened_at: Instant,
    connection: Rc<RefCell<Connection>>,
    subtask: usize,
    settings: SinkSettings,
    /// The latest checkpoint id that was passed to the connector.
    checkpoint: i64,
    /// The encoded [`WriterState`] of each of the JVM's writers at that checkpoint.
    states: Vec<Vec<u8>>,
    /// The current watermark, which is sent with the next request.
    watermark: Timestamp,
    has_input_ended: bool,
    /// Whether the next write is sent without waiting for its response, because the latest write was fast.
    is_pipelined: bool,
}

fn check_map_keys(batch: &RecordBatch) -> OperatorResult<()> {
    for column in batch.columns() {
        reject_null_keys(column, "the input of a connector JAR")
            .map_err(|error| OperatorError::fatal(error).of_bad_row())?;
    }
    Ok(())
}

impl JarWriter {
    fn send_checked_rows(&mut self, batch: &RecordBatch) -> OperatorResult<WriteOutcome> {
        if let Err(error) = check_map_keys(batch) {
            return Ok(WriteOutcome::Failed(error));
        }

        let mut connection = self.connection.borrow_mut();
        let response =
            connection.call(tag::CHECKED_ROWS, &Payload::default().long(self.watermark).batch(batch))?;
        let mut fields = response.fields();
        let is_writer_intact = fields.flag()?;
        let written_count = fields.count()?;
        if is_writer_intact && written_count >= batch.num_rows() {
            return Ok(WriteOutcome::Written);
        }

        let error =
            OperatorError::recoverable(connection.worker.secrets.redact(&fields.text()?)).of_bad_row();
        if is_writer_intact {
            return Ok(WriteOutcome::Rejected { row: written_count, error });
        }
        self.launcher.replace(&mut connection, self.checkpoint)?;
        Ok(WriteOutcome::Failed(error))
    }

    fn send_rows(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        check_map_keys(batch)?;

        let started = Instant::now();
        let mut connection = self.connection.borrow_mut();
        connection.send(tag::ROWS, &Payload::default().long(self.watermark).batch(batch))?;
        if !self.is_pipelined {
            connection.drain_open_requests_to(0)?;
        }

        // The batches in flight must not grow with the number of tables that share a task and a JVM.
        let is_only_writer = WRITERS.with_borrow(|writers| writers.len() == 1);
        self.is_pipelined =
            is_only_writer && started.elapsed() < MAX_PIPELINED_ROW_TIME.mul_f64(batch.num_rows() as f64);
        Ok(())
    }
}

impl SinkWriter<RecordBatch> for JarWriter {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        let screen = self.screen.clone();
        if self.checks_writes && !screen.bad_rows().has_dead_letters() && !screen.bad_rows().has_pending() {
            self.checks_writes = self.opened_at.elapsed() < CHECKED_REPLAY_DURATION;
        }

        if self.checks_writes {
            return write_checked(&screen, &batch, &mut |rows| self.send_checked_rows(rows));
        }
        screen.write(&batch, &mut |rows| self.send_rows(rows))
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        let checkpoint = i64::try_from(checkpoint).unwrap_or(i64::MAX).max(self.checkpoint.saturating_add(1));
        let request = Payload::default().long(self.watermark).long(checkpoint).flag(self.has_input_ended);
        let response = self.connection.borrow_mut().call(tag::SNAPSHOT, &request)?;
        self.checkpoint = checkpoint;
        self.states.clear();

        // The JVM assigns the commits to its writers by their order, so an empty one is retained too.
        let mut commits = Vec::new();
        let mut fields = response.fields();
        for index in 0..fields.count()? {
            let committables = fields.list(|fields| Ok(fields.bytes()?.to_vec()))?;
            if self.settings.needs_commits {
                commits.push(encode(&PendingCommit { checkpoint, committables })?);
            }

            let state = fields.bytes()?.to_vec();
            self.states.push(encode(&WriterState { subtask: self.subtask + index, checkpoint, state })?);
        }
        Ok(commits)
    }

    fn state(&self) -> Vec<Vec<u8>> {
        self.states.clone()
    }

    fn declines_checkpoint(&self) -> bool {
        self.settings.commits_only_at_end && !self.has_input_ended
    }

    fn on_watermark(&mut self, watermark: Timestamp) {
        self.watermark = watermark;
    }

    fn finish(&mut self) {
        self.has_input_ended = true;
    }

    /// Requests an immediate timer once the JVM has failed, so that the task fails even if no rows arrive.
    fn next_processing_time(&self) -> Option<Timestamp> {
        self.connection.borrow().worker.has_failed().then_some(MIN_WATERMARK)
    }

    fn on_processing_time(&mut self, _: Timestamp) -> OperatorResult<()> {
        let worker = &mut self.connection.borrow_mut().worker;
        // Drain the earlier responses until the error arrives.
        while worker.has_failed() {
            worker.await_response()?;
        }
        Ok(())
    }
}

struct JarCommitter {
    spec: ConnectorSpec,
    is_lake_table: bool,
}

impl JarCommitter {
    fn commit_without_writer(&self, mut commits: Vec<PendingCommit>) -> OperatorResult<()> {
        commits.retain(|commit| !commit.committables.is_empty());
        if commits.is_empty() {
            return Ok(());
        }
        if self.is_lake_table {
            return self.spec.recover(&commit_request(&commits));
        }

        let worker = self.spec.connectors.start_short_lived()?;
        let worker = self.spec.open(worker, tag::OPEN_COMMITTER, |payload| payload)?;
        Connection { worker, open_requests: 1 }.call(tag::COMMIT, &commit_request(&commits)).map(drop)
    }
}

fn decode_all(committables: &[Committable]) -> OperatorResult<Vec<PendingCommit>> {
    committables.iter().map(|bytes| decode(bytes)).collect()
}

impl Committer for JarCommitter {
    /// A sink function may write at once, and listen to checkpoints only to clean up.
    fn hides_uncommitted_rows(&self) -> bool {
        false
    }

    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        let commits = decode_all(committables)?;
        match WRITERS.with_borrow(|writers| writers.get(&std::ptr::from_ref(self)).and_then(Weak::upgrade)) {
            Some(writer) => writer.borrow_mut().call(tag::COMMIT, &commit_request(&commits)).map(drop),
            None => self.commit_without_writer(commits),
        }
    }

    /// Commits the restored committables. As in Flink, the restored writers abort the transactions that
    /// earlier attempts have left open.
    fn recover(&self, _: &str, _: Option<u32>, committables: &[Committable]) -> OperatorResult<()> {
        self.commit_without_writer(decode_all(committables)?)
    }

    /// The transactions of an unknown system are assumed to time out.
    fn expires(&self) -> bool {
        !self.is_lake_table
    }
}
