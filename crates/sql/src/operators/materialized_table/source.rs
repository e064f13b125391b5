//! A source with parallelism 1 that reads a materialized table. Background threads wait for the shards, so
//! the task never blocks.
//!
//! Invariant: the source has no offset to resume from. After any interruption, a changelog reader rereads the
//! whole table, and [`follow`](super::follow) computes the differences. A snapshot read cannot be repeated.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::Duration;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::channel::Signal;
use streamkeeper_dataflow::notice::{self, Notices};
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::queryable::{ShardChunk, ShardError, directory};
use streamkeeper_dataflow::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::follow::{SNAPSHOT_BEGIN, SNAPSHOT_END, mark};
use super::reader::{Reader, read_all};
use crate::operators::one_split::one_split;

/// Maximum number of batches that are queued for the task.
const MAX_QUEUED_BATCHES: usize = 4;

/// Delay before an unavailable table is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Fallback polling interval. Normally the reader threads wake the task.
const POLL_INTERVAL_MS: Timestamp = 1_000;

/// What the source reads: all rows, specific keys, or the changelog.
#[derive(Debug, Clone)]
pub(crate) enum ReadMode {
    /// Its rows at one moment.
    All,
    /// Those of some keys.
    Keys(Vec<ArrayRef>),
    /// Its rows with their counts, which have this schema, and what becomes of them.
    Changes(SchemaRef),
}

/// A source that reads a materialized table.
#[derive(Debug, Clone)]
pub(crate) struct TableSource {
    pub(crate) reader: Reader,
    pub(crate) reads: ReadMode,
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
        Ok(Box::new(TableReader { source: self.clone(), task: context.waker.clone(), reading: None }))
    }

    fn is_bounded(&self) -> bool {
        !matches!(self.reads, ReadMode::Changes(_))
    }
}

/// A batch of rows, or the end of the input.
type Message = OperatorResult<Option<RecordBatch>>;

/// The reader threads' end of the channel to the task.
struct BatchSender {
    to: SyncSender<Message>,
    task: Arc<Signal>,
    is_over: Arc<AtomicBool>,
}

impl BatchSender {
    fn goes_on(&self) -> bool {
        !self.is_over.load(Ordering::Relaxed)
    }

    /// False: nobody takes any more.
    fn give(&self, message: Message) -> bool {
        let is_taken = self.to.send(message).is_ok();
        self.task.notify();
        is_taken
    }

    fn run(&self, TableSource { reader, reads }: TableSource) {
        let (goes_on, give) = (|| self.goes_on(), |rows| self.give(Ok(Some(rows))));
        let ended = match reads {
            ReadMode::All => reader.scan(&goes_on, &give),
            ReadMode::Keys(keys) => {
                reader.look_up(keys, &goes_on).map(|found| _ = found.into_iter().all(give))
            }
            ReadMode::Changes(schema) => self.follow(&reader, &schema),
        };
        self.give(ended.map(|()| None));
    }

    fn follow(&self, reader: &Reader, schema: &SchemaRef) -> OperatorResult<()> {
        let (begin, whole) = (mark(schema, SNAPSHOT_BEGIN)?, mark(schema, SNAPSHOT_END)?);
        while self.goes_on() {
            let (location, answers) = match reader.follow(&|| self.goes_on()) {
                Ok(found) => found,
                Err(trouble @ ShardError::Unfit(_)) => return Err(reader.failure(&trouble)),
                Err(trouble) => {
                    if self.goes_on() {
                        notice::warn(format_args!(
                            "{}. The job waits until the table is available",
                            reader.failure(&trouble)
                        ));
                    }
                    std::thread::sleep(RETRY_DELAY);
                    continue;
                }
            };
            let has_all: Vec<AtomicBool> = answers.iter().map(|_| AtomicBool::new(false)).collect();
            let missing = AtomicUsize::new(answers.len());
            self.give(Ok(Some(begin.clone())));
            let followed = read_all(answers, &|shard, piece| match piece {
                ShardChunk::Rows(rows) => Ok(self.give(Ok(Some(rows)))),
                ShardChunk::Whole => {
                    if !has_all[shard].swap(true, Ordering::Relaxed)
                        && missing.fetch_sub(1, Ordering::AcqRel) == 1
                    {
                        self.give(Ok(Some(whole.clone())));
                    }
                    // A TaskManager that is cut off from its leader would go on answering.
                    Ok(self.goes_on() && Arc::ptr_eq(&directory()?.find(reader.name(), false)?, &location))
                }
            });
            if let Err(trouble) = followed {
                tracing::info!("{}; reading it again", reader.failure(&trouble));
            }
        }
        Ok(())
    }
}

struct ActiveRead {
    /// With a payload once rows of one moment were given.
    split: Split,
    from: Receiver<Message>,
    is_over: Arc<AtomicBool>,
}

impl Drop for ActiveRead {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::Relaxed);
    }
}

struct TableReader {
    source: TableSource,
    task: Arc<Signal>,
    reading: Option<ActiveRead>,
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
        let ((to, from), is_over) = (sync_channel(MAX_QUEUED_BATCHES), Arc::<AtomicBool>::default());
        let feed = BatchSender { to, task: self.task.clone(), is_over: is_over.clone() };
        let (source, notices) = (self.source.clone(), Notices::current());
        let read = move || {
            notices.enter();
            feed.run(source);
        };
        let thread = std::thread::Builder::new().name("table-reader".into()).spawn(read);
        thread.map_err(|error| OperatorError::io("a thread that reads the table", &error))?;
        self.reading = Some(ActiveRead { split, from, is_over });
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        let Some(reading) = &mut self.reading else { return Ok(Poll::NeedSplit) };
        let split = reading.split.id.clone();
        match reading.from.try_recv() {
            Ok(Ok(Some(batch))) => {
                reading.split.payload.resize(usize::from(self.source.is_bounded()), 1);
                Ok(Poll::Batch { split, batch })
            }
            Ok(Ok(None)) => {
                self.reading = None;
                Ok(Poll::SplitEnd(split))
            }
            Ok(Err(error)) => Err(error),
            Err(TryRecvError::Empty) => Ok(Poll::WaitUntil(now_ms + POLL_INTERVAL_MS)),
            Err(TryRecvError::Disconnected) => {
                Err(OperatorError::recoverable("the thread that reads the table has panicked"))
            }
        }
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(self.reading.iter().map(|reading| reading.split.clone()).collect())
    }
}
