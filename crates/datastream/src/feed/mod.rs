//! Sources over the program's own iterators, channels and `Stream`s.
//!
//! A feeder thread pulls records into a [`buffer`], from which the [`reader`] emits them. The input cannot be
//! replayed, so the buffer retains them until a checkpoint completes. Before a stop, a channel is
//! [drained](drain).
//!
//! Invariant: each record has a position, counted from the first. The reader emits each position once per
//! attempt, or fails.

mod buffer;
mod drain;
mod reader;

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::MIN_WATERMARK;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::job::JobHandle;
use streamkeeper_dataflow::job::hooks::AfterStop;
use streamkeeper_dataflow::job::trigger::Reply;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

pub(crate) use self::buffer::Retention;
use self::buffer::{Buffer, Stop};
use self::drain::Feeder;
use self::reader::FeedReader;
use crate::Data;
use crate::source::PendingSplits;

/// How often a feeder that waits for room checks whether the job has ended.
const JOB_END_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The id of the only split.
const SPLIT_ID: &str = "feed";

/// Returns the next record, blocking if necessary, or `None` at the end of the input.
type NextRecordFn<T> = Box<dyn FnMut() -> Option<T> + Send>;

/// A source whose records a feeder thread pulls from a blocking iterator or channel.
pub(crate) struct Feed<T>(Arc<Shared<T>>);

/// The state of a [`Feed`], shared by its feeder thread, its reader and the job's stop hook.
struct Shared<T> {
    /// The input, until the feeder thread takes it.
    next: Mutex<Option<NextRecordFn<T>>>,
    /// Whether the input yields the same records when the program runs again.
    is_replayable: bool,
    buffer: Mutex<Buffer<T>>,
    /// Notified when the buffer has room.
    not_full: Condvar,
    feeder: Arc<Feeder>,
    request_checkpoint: OnceLock<Box<dyn Fn(Reply) + Send + Sync>>,
}

impl<T: Send + 'static> Shared<T> {
    /// Starts the feeder thread, unless an earlier attempt has.
    fn start_feeder(self: &Arc<Self>) -> OperatorResult<()> {
        let next = self.next.lock().take();
        let Some(mut next) = next else { return Ok(()) };
        let guard = FeederGuard(Arc::downgrade(self));
        let feeder = self.feeder.clone();
        let feed = move || {
            feeder.register_thread();
            while let Some(record) = feeder.pull(&mut next) {
                if !Self::add(&guard.0, record) {
                    return feeder.report_unwanted_record();
                }
            }
        };

        let thread = std::thread::Builder::new().name("feed".into()).spawn(feed);
        thread
            .map(drop)
            .map_err(|e| OperatorError::recoverable(format!("cannot start the source's feeder thread: {e}")))
    }
}

impl<T> Shared<T> {
    fn lock(&self) -> MutexGuard<'_, Buffer<T>> {
        self.buffer.lock()
    }

    /// Adds a record once there is room for it. Returns false if the job has ended.
    fn add(this: &Weak<Self>, record: T) -> bool {
        let Some(shared) = this.upgrade() else { return false };
        let mut buffer = shared.lock();
        while buffer.is_full() && buffer.stop != Stop::Done {
            shared.not_full.wait_for(&mut buffer, JOB_END_POLL_INTERVAL);
            if Arc::strong_count(&shared) == 1 {
                return false;
            }
        }
        let is_accepted = buffer.stop != Stop::Done;
        if is_accepted {
            buffer.push(record);
        }
        is_accepted
    }
}

/// Notifies the reader when the feeder thread ends, also by a panic.
struct FeederGuard<T>(Weak<Shared<T>>);

impl<T> Drop for FeederGuard<T> {
    fn drop(&mut self) {
        if let Some(shared) = self.0.upgrade() {
            let mut buffer = shared.lock();
            buffer.ended = Some(std::thread::panicking());
            buffer.wake_reader();
        }
    }
}

impl<T: Data> Feed<T> {
    pub(crate) fn new(next: impl FnMut() -> Option<T> + Send + 'static, is_replayable: bool) -> Self {
        Self(Arc::new(Shared {
            next: Mutex::new(Some(Box::new(next))),
            is_replayable,
            buffer: Mutex::default(),
            not_full: Condvar::new(),
            feeder: Arc::default(),
            request_checkpoint: OnceLock::new(),
        }))
    }

    pub(crate) fn handle(&self) -> FeedHandle {
        let shared: Weak<Shared<T>> = Arc::downgrade(&self.0);
        FeedHandle(shared)
    }
}

impl<T: Data> Source<Records<T>> for Feed<T> {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        self.0.lock().is_deployed = true;
        PendingSplits::open(restored, || {
            vec![Split { id: SPLIT_ID.into(), payload: vec![0; 8], watermark: MIN_WATERMARK }]
        })
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Records<T>>>> {
        Ok(Box::new(FeedReader::new(self.0.clone(), context.waker.clone())))
    }
}

/// A type-erased [`Feed`].
trait AnyFeed: Send + Sync {
    fn set_retention(&self, retention: Retention);

    /// Lets the reader request checkpoints of the job. Returns whether the input has to be drained before a
    /// stop.
    fn connect(&self, job: &JobHandle) -> bool;

    fn drain(self: Arc<Self>, job: &JobHandle, timeout: Duration) -> Result<AfterStop, String>;
}

impl<T: Send + 'static> AnyFeed for Shared<T> {
    fn set_retention(&self, retention: Retention) {
        self.lock().retention = retention;
    }

    fn connect(&self, job: &JobHandle) -> bool {
        self.request_checkpoint.get_or_init(|| Box::new(job.checkpoint_requester()));
        self.lock().wake_reader();
        !self.is_replayable
    }

    fn drain(self: Arc<Self>, job: &JobHandle, timeout: Duration) -> Result<AfterStop, String> {
        drain::drain(self, job, timeout)
    }
}

/// A weak handle through which the environment configures a feed when its job starts.
pub(crate) struct FeedHandle(Weak<dyn AnyFeed>);

impl FeedHandle {
    pub(crate) fn set_retention(&self, retention: Retention) {
        if let Some(feed) = self.0.upgrade() {
            feed.set_retention(retention);
        }
    }

    /// Connects the feed to its local job. Stopping the job fails if it consumes no record for `timeout`
    /// while the feed is being drained.
    pub(crate) fn connect(self, job: &mut JobHandle, timeout: Duration) {
        if self.0.upgrade().is_some_and(|feed| feed.connect(job)) {
            job.before_stop(Box::new(move |job| match self.0.upgrade() {
                Some(feed) => Ok(feed.drain(job, timeout)?),
                None => Ok(Box::new(|_| ())),
            }));
        }
    }
}
