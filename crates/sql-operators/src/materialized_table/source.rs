//! A source with parallelism 1 that reads a materialized table. Background threads wait for the shards, so
//! the task never blocks.
//!
//! Invariant: the source has no offset to resume from. After any interruption, a changelog reader rereads the
//! whole table, and [`follow`](super::follow) computes the differences. A snapshot read cannot be repeated.
//! A changelog reader delays checkpoint barriers until it has emitted a whole version of the table.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::SchemaRef;
use parking_lot::Mutex;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::notice::Notices;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::monitoring::metrics::TaskMetrics;
use streamkeeper_dataflow::transport::channel::Signal;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_queryable::versions::{InputVersions, Provenance, ShardDetails, TableVersion};
use streamkeeper_queryable::{ShardChunk, ShardError, TableLocation};
use streamkeeper_sql_expr::expr::ExprRef;

use super::alignment::{AlignmentEvent, ShardAligner};
use super::first_write::await_shard;
use super::follow::{SNAPSHOT_BEGIN, SNAPSHOT_END, marker_batch};
use super::index_read::IndexRead;
use super::inputs::FollowedTables;
use super::reader::{Reader, ShardResponses, read_all};
use super::resumable::{EMPTY_VERSION, ResumableSubscriber};
use crate::one_split::one_split;

/// Maximum number of batches that are queued for the task.
pub(super) const MAX_QUEUED_BATCHES: usize = 4;

/// Delay before an unavailable table is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// How often a changelog reader checks whether the table has moved.
pub(super) const LOCATION_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// A slow reader can get a mix of versions from a shard. After this many mixes per shard without a whole
/// version, it rereads the table, whose snapshot is always one version.
const MAX_MIXED_VERSIONS: usize = 2;

/// What the source reads: all rows, specific keys, ranges of an index, or the changelog.
#[derive(Debug, Clone)]
pub enum ReadMode {
    /// A snapshot of all rows.
    All,
    /// The rows of these keys.
    Keys(Vec<ArrayRef>),
    /// The rows that an index selects, or all rows if it cannot be used.
    Index {
        read: IndexRead,
        /// The query's filter, if the read has a limit.
        filter: Option<ExprRef>,
    },
    /// A snapshot of the rows with their counts, followed by their changes.
    Changes {
        schema: SchemaRef,
        /// The record of the job's input versions, and this source's index in it.
        followed: (Arc<FollowedTables>, usize),
    },
}

/// A source that reads a materialized table.
#[derive(Debug, Clone)]
pub struct TableSource {
    pub reader: Reader,
    pub reads: ReadMode,
}

impl Source<RecordBatch> for TableSource {
    fn enumerator(
        &self,
        _parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(one_split("table", restored))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        Ok(Box::new(TableReader {
            source: self.clone(),
            task: context.waker.clone(),
            metrics: context.metrics.clone(),
            active_read: None,
            position: Position::Start,
        }))
    }

    fn is_bounded(&self) -> bool {
        !matches!(self.reads, ReadMode::Changes { .. })
    }
}

/// A message from the reader threads to the task.
enum Message {
    Rows(RecordBatch),
    /// A version boundary: the rows sent so far reflect these versions of the table and its inputs, if they
    /// are known.
    Boundary(Option<InputVersions>),
    /// The table cannot be read, and may never return.
    Unavailable,
    End(OperatorResult<()>),
}

/// The reader threads' end of the channel to the task.
struct BatchSender {
    sender: SyncSender<Message>,
    task_waker: TaskWaker,
    metrics: Arc<TaskMetrics>,
    is_stopped: Arc<AtomicBool>,
}

/// Wakes the task. Dropping the waker also wakes the task, which then notices a panic of the reader thread.
pub(super) struct TaskWaker(pub(super) Arc<Signal>);

impl Drop for TaskWaker {
    fn drop(&mut self) {
        self.0.notify();
    }
}

/// Counts the rows that pass a filter. If it fails, none does: the query's own filter then reports the error.
fn count_matches(filter: Option<&ExprRef>, rows: &RecordBatch) -> usize {
    let Some(filter) = filter else { return rows.num_rows() };
    let is_match = filter.eval(rows).and_then(|result| result.into_array(rows.num_rows()));
    is_match.map_or(0, |is_match| is_match.as_boolean_opt().map_or(0, |is_match| is_match.true_count()))
}

/// Whether the table has shards, and all of them have responded with `version`.
fn all_serve(responses: &ShardResponses, version: &TableVersion) -> bool {
    let has_version = |details: &ShardDetails| {
        details.chain_id == version.chain_id
            && details.versions.iter().any(|retained| retained.version == version.version)
    };
    !responses.is_empty() && responses.iter().all(|response| response.details().is_some_and(has_version))
}

impl BatchSender {
    fn should_continue(&self) -> bool {
        !self.is_stopped.load(Ordering::Relaxed)
    }

    /// Sends a message to the task. Returns `false` if the task no longer receives.
    fn send(&self, message: Message) -> bool {
        let is_sent = self.sender.send(message).is_ok();
        self.task_waker.0.notify();
        is_sent
    }

    fn run(&self, TableSource { reader, reads }: TableSource) {
        let should_continue = || self.should_continue();
        let send = |rows| self.send(Message::Rows(rows));
        let result = match reads {
            ReadMode::All => reader.scan(&should_continue, &send),
            ReadMode::Keys(keys) => {
                reader.look_up(keys, &should_continue).map(|found| _ = found.into_iter().all(send))
            }
            ReadMode::Index { read, filter } => reader
                .read_index(&read, &|rows| count_matches(filter.as_ref(), rows), &should_continue)
                .and_then(|found| match found {
                    Some(found) => {
                        found.into_iter().all(send);
                        Ok(())
                    }
                    None => reader.scan(&should_continue, &send),
                }),
            ReadMode::Changes { schema, followed: (tables, _) } => {
                self.follow(&reader, &schema, tables.subscriber())
            }
        };
        self.send(Message::End(result));
    }

    fn follow(
        &self,
        reader: &Reader,
        schema: &SchemaRef,
        subscriber: Option<&dyn ResumableSubscriber>,
    ) -> OperatorResult<()> {
        let begin = marker_batch(schema, SNAPSHOT_BEGIN)?;
        let snapshot_end = marker_batch(schema, SNAPSHOT_END)?;

        let mut start = subscriber.and_then(ResumableSubscriber::start_version);
        if start.take_if(|start| *start == EMPTY_VERSION).is_some() {
            self.send(Message::Rows(begin.clone()));
            self.send_empty_version(reader, &snapshot_end);
        }

        let mut reported_error = None;
        while self.should_continue() {
            let named_version = subscriber.map(|_| start.clone().unwrap_or(EMPTY_VERSION));
            let (location, responses) =
                match reader.follow(named_version.as_ref(), &|| self.should_continue()) {
                    Ok(found) => found,
                    Err(error @ ShardError::Unfit(_)) => return Err(reader.to_operator_error(&error)),
                    Err(error) => {
                        if self.should_continue() && reported_error.as_ref() != Some(&error) {
                            reader.report_stale(format!(
                                "{}. The job waits until the table is available",
                                reader.to_operator_error(&error)
                            ));
                            reported_error = Some(error);
                        }
                        self.send(Message::Unavailable);
                        std::thread::sleep(RETRY_DELAY);
                        continue;
                    }
                };
            reported_error = None;
            self.metrics.confirm_source();
            if let Some((subscriber, start)) = subscriber.zip(start.take())
                && !all_serve(&responses, &start)
            {
                subscriber.on_start_version_lost();
                break;
            }

            self.send(Message::Rows(begin.clone()));
            if responses.is_empty() {
                // A plain table has no shard until its first write.
                self.send_empty_version(reader, &snapshot_end);
                await_shard(reader, &|| self.should_continue());
            } else if let Err(error) = self.read_changes(reader, &location, responses, &snapshot_end) {
                tracing::info!("{}; reading it again", reader.to_operator_error(&error));
            }
            self.metrics.await_source_confirmation("an input table cannot be read");
        }
        Ok(())
    }

    /// Ends a snapshot without rows.
    fn send_empty_version(&self, reader: &Reader, snapshot_end: &RecordBatch) {
        self.send(Message::Rows(snapshot_end.clone()));
        self.send(Message::Boundary(Some(vec![(reader.name().clone(), Some(EMPTY_VERSION))])));
    }

    /// Passes on the rows and version boundaries of all shards, until the table moves or the task ends.
    fn read_changes(
        &self,
        reader: &Reader,
        location: &Arc<TableLocation>,
        responses: ShardResponses,
        snapshot_end: &RecordBatch,
    ) -> Result<(), ShardError> {
        let chain_id =
            responses.first().and_then(|first| first.details()).map(|details| details.chain_id.clone());
        let with_table_version = |(Provenance { version, mut inputs }, chain_id): (Provenance, String)| {
            inputs.push((reader.name().clone(), Some(TableVersion { chain_id, version })));
            inputs
        };
        let max_mixes = MAX_MIXED_VERSIONS * responses.len();
        let mixes = AtomicUsize::new(0);
        let report = |event| {
            mixes.store(0, Ordering::Relaxed);
            self.send(match event {
                AlignmentEvent::SnapshotEnd => Message::Rows(snapshot_end.clone()),
                AlignmentEvent::Boundary(reached) => {
                    Message::Boundary(reached.zip(chain_id.clone()).map(with_table_version))
                }
            });
        };

        let aligner = ShardAligner::new(responses.len());
        let checked_at = Mutex::new(Instant::now());
        // Check the table's location, because a TaskManager that is partitioned from its leader would keep
        // responding.
        let has_moved = || -> Result<bool, ShardError> {
            let mut checked_at = checked_at.lock();
            if checked_at.elapsed() < LOCATION_CHECK_INTERVAL {
                return Ok(false);
            }
            *checked_at = Instant::now();
            Ok(!Arc::ptr_eq(&reader.locate(false)?, location))
        };

        read_all(responses, &|received| match received.chunk {
            // An empty batch would mark a version boundary.
            ShardChunk::Rows(rows) if rows.num_rows() == 0 => Ok(true),
            ShardChunk::Rows(rows) => Ok(self.send(Message::Rows(rows))),
            ShardChunk::Whole if received.reached_version.is_none() => {
                if mixes.fetch_add(1, Ordering::Relaxed) < max_mixes {
                    return Ok(self.should_continue());
                }
                Err(ShardError::Passing("the job has fallen behind its versions".into()))
            }
            ShardChunk::Whole => {
                let should_continue = || self.should_continue() && !(received.has_ended)();
                aligner.on_version(received.shard, received.reached_version, &report, &should_continue);
                Ok(self.should_continue() && !has_moved()?)
            }
        })
    }
}

struct ActiveRead {
    /// The split. Its payload becomes non-empty once a bounded read has emitted rows, so that a restore can
    /// reject it.
    split: Split,
    receiver: Receiver<Message>,
    is_stopped: Arc<AtomicBool>,
}

impl Drop for ActiveRead {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }
}

struct TableReader {
    source: TableSource,
    task: Arc<Signal>,
    metrics: Arc<TaskMetrics>,
    active_read: Option<ActiveRead>,
    position: Position,
}

/// A changelog reader's position relative to the table's version boundaries.
#[derive(PartialEq)]
enum Position {
    Start,
    /// The reader has emitted a part of a version.
    Within,
    /// The table has become unavailable within a version.
    Interrupted,
    Boundary(Option<InputVersions>),
}

impl SourceReader<RecordBatch> for TableReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        if !split.payload.is_empty() {
            return Err(OperatorError::fatal(format!(
                "cannot resume the snapshot read of materialized table `{}`: the snapshot no longer \
                 exists; start the job again from scratch",
                self.source.reader.name()
            )));
        }

        let (sender, receiver) = sync_channel(MAX_QUEUED_BATCHES);
        let is_stopped = Arc::<AtomicBool>::default();
        let batch_sender = BatchSender {
            sender,
            task_waker: TaskWaker(self.task.clone()),
            metrics: self.metrics.clone(),
            is_stopped: is_stopped.clone(),
        };
        let source = self.source.clone();
        let notices = Notices::current();
        let read = move || {
            notices.enter();
            batch_sender.run(source);
        };

        let thread = std::thread::Builder::new().name("table-reader".into()).spawn(read);
        thread.map_err(|error| OperatorError::io("a thread that reads the table", &error))?;
        self.active_read = Some(ActiveRead { split, receiver, is_stopped });
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let Some(read) = &mut self.active_read else { return Ok(Poll::NeedSplit) };
        let split = read.split.id.clone();
        match read.receiver.try_recv() {
            Ok(Message::Rows(batch)) => {
                read.split.payload.resize(usize::from(self.source.is_bounded()), 1);
                if !self.source.is_bounded() {
                    self.position = Position::Within;
                }
                Ok(Poll::Batch { split, batch })
            }
            Ok(Message::Boundary(versions)) => {
                // The table's own version follows those of its inputs.
                if let ReadMode::Changes { followed: (tables, _), .. } = &self.source.reads
                    && let Some(subscriber) = tables.subscriber()
                    && let Some((_, Some(version))) = versions.iter().flatten().last()
                {
                    subscriber.on_version(version.clone())?;
                }

                let before = std::mem::replace(&mut self.position, Position::Boundary(versions));
                match &self.source.reads {
                    // Emit an empty batch, because even a version without changes needs a checkpoint that
                    // refers to it.
                    ReadMode::Changes { schema, .. } if before != self.position => {
                        Ok(Poll::Batch { split, batch: RecordBatch::new_empty(schema.clone()) })
                    }
                    _ => Ok(Poll::WaitUntil(now_ms)),
                }
            }
            Ok(Message::Unavailable) => {
                if self.position == Position::Within {
                    self.position = Position::Interrupted;
                }
                Ok(Poll::WaitUntil(now_ms))
            }
            Ok(Message::End(result)) => {
                self.active_read = None;
                result.map(|()| Poll::SplitEnd(split))
            }
            Err(TryRecvError::Empty) => Ok(Poll::WaitUntil(Timestamp::MAX)),
            Err(TryRecvError::Disconnected) => {
                Err(OperatorError::recoverable("the thread that reads the table has panicked"))
            }
        }
    }

    fn has_unread(&self, _split: &str) -> bool {
        !matches!(self.position, Position::Boundary(_))
    }

    fn is_in_transaction(&self) -> bool {
        self.position == Position::Within
    }

    /// A checkpoint within a version would show half a transaction, and a restore rereads the table anyway.
    fn defers_checkpoint(&mut self) -> bool {
        self.is_in_transaction()
    }

    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        if let ReadMode::Changes { followed: (tables, source), .. } = &self.source.reads {
            let versions = match &self.position {
                Position::Boundary(versions) => versions.clone(),
                Position::Start | Position::Within | Position::Interrupted => None,
            };
            tables.record(*source, checkpoint, versions);
        }
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        // The restored job is at a boundary, where it can wait for the table and still take checkpoints.
        if self.position == Position::Interrupted {
            return Err(OperatorError::recoverable(format!(
                "cannot checkpoint: table `{}` became unavailable after a part of its changes was read. The \
                 job must restart from its last checkpoint, and then waits for the table",
                self.source.reader.name()
            )));
        }
        Ok(self.active_read.iter().map(|reading| reading.split.clone()).collect())
    }
}
