//! A Kafka consumer that fetches partitions on background threads.
//!
//! - `control`: the control thread, which resolves partition leaders and start offsets
//! - `fetch`: one fetcher thread per leader
//! - `truncation`: validates positions by leader epoch
//!
//! Invariants: a partition's records arrive in order and exactly once, and those of a recreated topic arrive
//! after the event that reports the recreation. If the caller is slow, only a few responses are prefetched.
//! An unavailable partition does not block the others. All threads exit soon after the [`Consumer`] is
//! dropped.

mod control;
mod fetch;
#[cfg(test)]
mod tests;
mod truncation;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::client::{Client, CommittedOffset};
pub use crate::client::{EARLIEST, LATEST};
pub use crate::messages::ResponseSlice;
use crate::settings::Settings;
use crate::{Error, TopicId, TopicPartition};

/// Maximum number of prefetched responses.
const EVENT_QUEUE_CAPACITY: usize = 8;

/// While fetching waits for a slow caller, the end offsets are listed at this interval instead.
const END_OFFSETS_INTERVAL: Duration = Duration::from_secs(1);

/// An event from the consumer's background threads.
#[derive(Debug)]
pub enum Event {
    /// There are records.
    Fetched(FetchedBatches),
    /// The partitions that there are now, each with an offset to begin at.
    Partitions(Vec<(TopicPartition, i64)>),
    /// The topic of a partition whose topic was not known.
    Identified(TopicPartition, TopicId),
    /// A partition that was to be read behind its last record had no leader before. That is where it ends now.
    Begun(TopicPartition, i64),
    /// The topic was deleted, and there is another one of its name, which is read from its first record on.
    Anew {
        /// Which one.
        partition: TopicPartition,
        /// Of the new topic.
        topic_id: TopicId,
        /// Where the old one's records ended, as far as is known.
        end: Option<i64>,
    },
    /// The partition is not there any more; what else there is is read on.
    Gone(TopicPartition),
    /// The position was reset, as `auto.offset.reset` allows: records were deleted before they were read, or
    /// the log was truncated.
    Skipped {
        /// Which one.
        partition: TopicPartition,
        /// Of the next record that was to be read.
        from: i64,
        /// Of the next one now.
        to: i64,
    },
    /// Something is waited for, since so long that somebody should know.
    Waits(String),
    /// It does not go on.
    Failed(Error),
}

/// Record batches of one partition.
#[derive(Debug)]
pub struct FetchedBatches {
    /// Which one.
    pub partition: TopicPartition,
    /// Of the first record that was asked for: those before it were read, or are deleted.
    pub offset: i64,
    /// For [`batches`](crate::records::batches). The first may begin before that.
    pub records: ResponseSlice,
    /// For [`CommittedOffset`](crate::records::ReadCommittedFilter).
    pub aborted: Vec<(i64, i64)>,
}

/// A callback that discovers the existing partitions, each with its start offset.
pub type Discover = Box<dyn Fn(&mut Client) -> Result<Vec<(TopicPartition, i64)>, Error> + Send>;

/// Consumes a set of partitions.
pub struct Consumer {
    shared: Arc<Shared>,
    events: Receiver<Event>,
}

struct Shared {
    settings: Settings,
    state: Mutex<State>,
    /// There is something for the thread that finds leaders.
    changed: Condvar,
    events: SyncSender<Event>,
    wake: Box<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct State {
    partitions: BTreeMap<TopicPartition, Position>,
    addresses: BTreeMap<i32, String>,
    /// Brokers that have a thread.
    fetching: BTreeSet<i32>,
    commit: Vec<(TopicPartition, CommittedOffset)>,
    /// How often records have come.
    fetches: u64,
    /// What was last in the way of reading something.
    trouble: Option<Error>,
    /// A topic was made anew, maybe with more partitions.
    is_anew: bool,
    /// When end offsets were last fetched or requested.
    ends_at: Option<Instant>,
    /// The control thread is to list the end offsets.
    wants_ends: bool,
    closed: bool,
}

/// Whether a topic or only a partition no longer exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MissingResource {
    Topic,
    /// The topic has fewer partitions.
    Partition,
}

/// The fetch position and state of a partition.
#[derive(Debug, Clone)]
struct Position {
    /// Or [`EARLIEST`] or [`LATEST`], until it has a leader.
    next: i64,
    topic_id: Option<TopicId>,
    leader: Option<i32>,
    /// The epoch of that leader. Any other leader rejects a fetch that names it.
    current_epoch: Option<i32>,
    /// A leader epoch whose log reached `next`: usually that of the last fetched batch.
    epoch: Option<i32>,
    /// The leader does not have the next record any more, or not yet.
    is_skipped: bool,
    missing: Option<MissingResource>,
    /// Since when no broker answers for it.
    waits_since: Option<Instant>,
    /// When to look for its leader, if it has none.
    seek_at: Instant,
    /// Where its records end, as the last answer said, maybe before it was added.
    end: Option<i64>,
    /// The end offset that was last listed. It only serves to measure the backlog.
    listed_end: i64,
    /// Behind the last record that was handed over.
    told: i64,
    /// At which of all fetches it had records last.
    fetch: u64,
    /// How much to ask for.
    max_bytes: i32,
}

impl Position {
    fn new(next: i64, topic_id: Option<TopicId>, max_bytes: i32) -> Self {
        let now = Instant::now();
        Self {
            next,
            topic_id,
            leader: None,
            current_epoch: None,
            epoch: None,
            is_skipped: false,
            missing: None,
            waits_since: Some(now),
            seek_at: now,
            end: None,
            listed_end: 0,
            told: i64::MIN,
            fetch: 0,
            max_bytes,
        }
    }

    /// Continues at an offset that the leader has named.
    fn reset_to(&mut self, offset: i64) {
        self.next = offset;
        self.epoch = self.current_epoch;
        self.is_skipped = false;
        // After a truncation, the records up to the previous position no longer exist.
        self.told = self.told.min(offset);
        self.listed_end = 0;
    }

    /// Its leader has to be found again.
    fn release(&mut self) {
        self.leader = None;
        self.waits_since.get_or_insert_with(Instant::now);
    }

    fn has_waited(&self) -> Duration {
        self.waits_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.shared.state().closed = true;
        self.shared.changed.notify_all();
    }
}

impl Consumer {
    /// Begins with no partitions. `wake` is called whenever there is an event. `discover` is asked for partitions now and then.
    ///
    /// # Errors
    /// When there can be no thread.
    pub fn start(
        settings: Settings,
        discover: Option<(Duration, Discover)>,
        wake: impl Fn() + Send + Sync + 'static,
    ) -> std::io::Result<Self> {
        let (events, received) = sync_channel(EVENT_QUEUE_CAPACITY);
        let shared = Arc::new(Shared {
            settings,
            state: Mutex::default(),
            changed: Condvar::new(),
            events,
            wake: Box::new(wake),
        });
        let of_thread = shared.clone();
        std::thread::Builder::new()
            .name("kafka".into())
            .spawn(move || control::steer(&of_thread, discover.as_ref()))?;
        Ok(Self { shared, events: received })
    }

    /// Reads a partition from an offset on, [`EARLIEST`] and [`LATEST`] included.
    pub fn add(&self, partition: TopicPartition, offset: i64) {
        self.go_on(partition, offset, None, None);
    }

    /// Reads a partition of this very topic on, whose records ended there when they were last read.
    pub fn go_on(&self, partition: TopicPartition, offset: i64, topic_id: Option<TopicId>, end: Option<i64>) {
        self.resume(partition, offset, topic_id, end, None);
    }

    /// Like [`go_on`](Self::go_on), and detects whether the log was truncated since the leader epoch `epoch`.
    #[doc(hidden)]
    pub fn resume(
        &self,
        partition: TopicPartition,
        offset: i64,
        topic_id: Option<TopicId>,
        end: Option<i64>,
        epoch: Option<i32>,
    ) {
        let position = Position::new(offset, topic_id, self.shared.settings.partition_max_bytes);
        self.shared.state().partitions.insert(partition, Position { end, epoch, ..position });
        self.shared.changed.notify_all();
    }

    /// Reads it no more.
    pub fn remove(&self, partition: &TopicPartition) {
        self.shared.state().partitions.remove(partition);
    }

    /// Whether there are records of a partition behind those before the offset `read`. While no broker says that there are none, there may be
    /// some.
    pub fn has_unread(&self, partition: &TopicPartition, read: i64) -> bool {
        let state = self.shared.state();
        let has_unread = |position: &Position| {
            let is_read = position.end.is_some_and(|end| position.next >= end);
            read < position.told || position.waits_since.is_some() || !is_read
        };
        state.partitions.get(partition).is_some_and(has_unread)
    }

    /// Where the records of a partition end, as the last answer said.
    pub fn end(&self, partition: &TopicPartition) -> Option<i64> {
        self.shared.state().partitions.get(partition).and_then(|position| position.end)
    }

    /// The leader epoch to [resume](Self::resume) with at `offset`, if nothing was fetched beyond it.
    #[doc(hidden)]
    pub fn epoch_at(&self, partition: &TopicPartition, offset: i64) -> Option<i32> {
        self.shared.state().partitions.get(partition).filter(|position| position.next == offset)?.epoch
    }

    /// The total lag of partitions, each given with the offset that the caller reads next.
    #[doc(hidden)]
    pub fn lag<'a>(&self, offsets: impl Iterator<Item = (&'a TopicPartition, i64)>) -> u64 {
        let mut state = self.shared.state();
        let (mut lag, mut has_prefetched) = (0, false);
        for (partition, read) in offsets {
            let Some(position) = state.partitions.get(partition) else { continue };
            // Until its first record, the caller may know only `EARLIEST` or `LATEST`.
            let read = if read < 0 { position.next } else { read };
            let is_prefetched = read < position.told;
            has_prefetched |= is_prefetched;
            // An idle reader's offset stays before trailing transaction markers, which are no backlog.
            let read = if is_prefetched { read } else { read.max(position.next) };
            if read >= 0 {
                lag += (position.end.unwrap_or(0).max(position.listed_end) - read).max(0).unsigned_abs();
            }
        }
        if has_prefetched && state.ends_at.is_some_and(|at| at.elapsed() >= END_OFFSETS_INTERVAL) {
            (state.ends_at, state.wants_ends) = (Some(Instant::now()), true);
            self.shared.changed.notify_all();
        }
        lag
    }

    /// Commits offsets for the group of the settings, soon, if they allow it; but for those of topics that are gone. A failure is logged:
    /// nothing depends on them.
    pub fn commit(&self, mut offsets: Vec<(TopicPartition, CommittedOffset)>) {
        let settings = &self.shared.settings;
        if settings.group.is_some() && settings.commits_offsets {
            let mut state = self.shared.state();
            offsets.retain(|(place, committed)| {
                state.partitions.get(place).is_some_and(|position| position.topic_id == committed.topic_id)
            });
            state.commit = offsets;
            drop(state);
            self.shared.changed.notify_all();
        }
    }

    /// The next event, if there is one.
    pub fn event(&self) -> Option<Event> {
        match self.events.try_recv() {
            Ok(event) => Some(event),
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => {
                Some(Event::Failed(Error::Malformed("the Kafka consumer threads have exited".into())))
            }
        }
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// False when nobody listens any more.
    fn tell(&self, event: Event) -> bool {
        // While it waits for room, the reader must know that there is something.
        (self.wake)();
        let told = self.events.send(event).is_ok();
        (self.wake)();
        told
    }
}

#[deprecated(note = "renamed to `FetchedBatches`")]
#[doc(hidden)]
pub use self::FetchedBatches as Fetched;
#[deprecated(note = "renamed to `ResponseSlice`")]
#[doc(hidden)]
pub use self::ResponseSlice as Part;
