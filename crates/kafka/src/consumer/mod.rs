//! A Kafka consumer that fetches partitions on background threads.
//!
//! - `control`: the control thread, which resolves partition leaders and start offsets
//! - `fetch`: one fetcher thread per leader, with its reused `buffers`
//! - `truncation`: validates positions by leader epoch
//!
//! Invariants: a partition's records arrive in order and exactly once, and those of a recreated topic arrive
//! after the event that reports the recreation. If the caller is slow, only a few responses are prefetched.
//! An unavailable partition does not block the others. All threads exit soon after the [`Consumer`] is
//! dropped.

mod buffers;
mod control;
mod fetch;
#[cfg(test)]
mod tests;
mod truncation;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, sync_channel};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use streamkeeper_net::endpoints::inherit_job;

pub use self::buffers::ResponseSlice;
use crate::client::Client;
use crate::messages::CommittedOffset;
use crate::settings::Settings;
use crate::{Error, TopicId, TopicPartition};

/// Maximum number of queued lists of events. Each fetch response is one list.
const EVENT_QUEUE_CAPACITY: usize = 8;

/// How often the end offsets are listed while a slow caller blocks the fetches that would report them.
const END_OFFSETS_INTERVAL: Duration = Duration::from_secs(1);

/// An event from the consumer's background threads.
#[derive(Debug)]
pub enum Event {
    /// Records were fetched.
    Fetched(FetchedBatches),
    /// The result of partition discovery: all current partitions, each with its start offset.
    Partitions(Vec<(TopicPartition, i64)>),
    /// The topic id was resolved for a partition that was added without one.
    Identified(TopicPartition, TopicId),
    /// The start position `LATEST` was resolved to this offset, once the partition had a leader.
    Begun(TopicPartition, i64),
    /// The topic was deleted and recreated. The new topic is read from its first record.
    Anew {
        /// The affected partition.
        partition: TopicPartition,
        /// The id of the new topic.
        topic_id: TopicId,
        /// The last known end offset in the old topic.
        end: Option<i64>,
    },
    /// The partition no longer exists. Reading continues with the other partitions.
    Gone(TopicPartition),
    /// The position was reset, as `auto.offset.reset` allows: records were deleted before they were read, or
    /// the log was truncated.
    Skipped {
        /// The affected partition.
        partition: TopicPartition,
        /// The position before the reset.
        from: i64,
        /// The position after the reset.
        to: i64,
    },
    /// The reason for a wait that has lasted long enough to report to the user.
    Waits(String),
    /// The consumer has failed and cannot continue.
    Failed(Error),
}

/// Record batches of one partition.
#[derive(Debug)]
pub struct FetchedBatches {
    /// The partition that the batches belong to.
    pub partition: TopicPartition,
    /// The requested offset. Earlier records were already read or are deleted.
    pub offset: i64,
    /// The encoded [`batches`](crate::records::batches). The first one may start before `offset`.
    pub records: ResponseSlice,
    /// The producer id and first offset of each aborted transaction, for
    /// [`ReadCommittedFilter`](crate::records::ReadCommittedFilter).
    pub aborted: Vec<(i64, i64)>,
}

/// A callback that discovers the existing partitions, each with its start offset.
pub type Discover = Box<dyn Fn(&mut Client) -> Result<Vec<(TopicPartition, i64)>, Error> + Send>;

/// Consumes a set of partitions.
pub struct Consumer {
    shared: Arc<Shared>,
    events: Receiver<Vec<Event>>,
    /// The rest of the list that was received last.
    received_events: RefCell<std::vec::IntoIter<Event>>,
}

struct Shared {
    settings: Settings,
    state: Mutex<State>,
    /// Wakes the control thread, and the fetchers that wait for their next turn.
    changed: Condvar,
    events: SyncSender<Vec<Event>>,
    wake: Box<dyn Fn() + Send + Sync>,
}

#[derive(Default)]
struct State {
    partitions: BTreeMap<TopicPartition, Position>,
    addresses: BTreeMap<i32, String>,
    /// The brokers that have a fetcher thread.
    active_fetchers: BTreeSet<i32>,
    /// When each broker's outstanding fetch was sent.
    fetches_sent_at: BTreeMap<i32, Instant>,
    offsets_to_commit: Vec<(TopicPartition, CommittedOffset)>,
    /// A counter that advances for each partition in a fetch response. It orders partitions by when they were
    /// last served.
    fetch_count: u64,
    /// The latest error that made a partition unavailable.
    last_error: Option<Error>,
    /// Whether a topic was recreated, possibly with more partitions.
    topic_was_recreated: bool,
    /// When end offsets were last fetched or requested.
    end_offsets_updated_at: Option<Instant>,
    /// Whether the control thread should list the end offsets.
    needs_end_offsets: bool,
    closed: bool,
}

/// Whether a topic or only a partition no longer exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum MissingResource {
    Topic,
    /// The topic exists, but no longer has this partition.
    Partition,
}

/// The fetch position and state of a partition.
#[derive(Debug, Clone)]
struct Position {
    /// The next offset to fetch. It can be `EARLIEST` or `LATEST` until the leader is resolved.
    next: i64,
    topic_id: Option<TopicId>,
    leader: Option<i32>,
    /// The epoch of the current leader. A leader with another epoch rejects the fetch.
    current_epoch: Option<i32>,
    /// A leader epoch whose log contained the records before `next`. It is used to detect log truncation, and
    /// is usually the epoch of the last fetched batch.
    epoch: Option<i32>,
    /// Whether the leader has reported `next` as out of range.
    is_out_of_range: bool,
    missing: Option<MissingResource>,
    /// When the partition became unavailable. A successful fetch clears it.
    unavailable_since: Option<Instant>,
    /// When to look up the leader, if it is unknown.
    next_lookup_at: Instant,
    /// The end offset from the last fetch. Before the first fetch, it is the end offset that the caller
    /// supplied.
    end: Option<i64>,
    /// The end offset from the last `ListOffsets` request. It only serves to measure the lag.
    listed_end_offset: i64,
    /// The offset after the last record that was queued for the caller.
    delivered_offset: i64,
    /// The value of [`State::fetch_count`] when this partition last returned records.
    last_fetch: u64,
    /// The partition's size limit in a fetch request.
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
            is_out_of_range: false,
            missing: None,
            unavailable_since: Some(now),
            next_lookup_at: now,
            end: None,
            listed_end_offset: 0,
            delivered_offset: i64::MIN,
            last_fetch: 0,
            max_bytes,
        }
    }

    /// Resets the position to an offset that the leader has returned.
    fn reset_to(&mut self, offset: i64) {
        self.next = offset;
        self.epoch = self.current_epoch;
        self.is_out_of_range = false;
        // Lower the delivered offset too, because a truncation has removed the records after `offset`.
        self.delivered_offset = self.delivered_offset.min(offset);
        self.listed_end_offset = 0;
    }

    /// Marks the partition for a new leader lookup.
    fn invalidate_leader(&mut self) {
        self.leader = None;
        self.unavailable_since.get_or_insert_with(Instant::now);
    }

    /// Whether the last fetch has reached the partition's end.
    fn has_caught_up(&self) -> bool {
        self.unavailable_since.is_none() && self.end.is_some_and(|end| self.next >= end)
    }

    fn unavailable_time(&self) -> Duration {
        self.unavailable_since.map_or(Duration::ZERO, |since| since.elapsed())
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.shared.state.lock().closed = true;
        self.shared.changed.notify_all();
    }
}

impl Consumer {
    /// Starts a consumer without partitions. It calls `wake` after queueing events, and `discover` at the
    /// given interval.
    ///
    /// # Errors
    /// If the control thread cannot be spawned.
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
        let thread_state = shared.clone();
        std::thread::Builder::new()
            .name("kafka".into())
            .spawn(inherit_job(move || control::run_control_loop(&thread_state, discover.as_ref())))?;
        Ok(Self { shared, events: received, received_events: RefCell::default() })
    }

    /// Starts reading a partition at an offset, which may be [`EARLIEST`] or [`LATEST`].
    pub fn add(&self, partition: TopicPartition, offset: i64) {
        self.go_on(partition, offset, None, None);
    }

    /// Resumes reading a partition, given the topic id and the end offset from when it was last read.
    pub(crate) fn go_on(
        &self,
        partition: TopicPartition,
        offset: i64,
        topic_id: Option<TopicId>,
        end: Option<i64>,
    ) {
        self.resume(partition, offset, topic_id, end, None);
    }

    /// Like [`go_on`](Self::go_on), and detects whether the log was truncated since the leader epoch `epoch`.
    pub fn resume(
        &self,
        partition: TopicPartition,
        offset: i64,
        topic_id: Option<TopicId>,
        end: Option<i64>,
        epoch: Option<i32>,
    ) {
        let position = Position::new(offset, topic_id, self.shared.settings.partition_max_bytes);
        self.shared.state.lock().partitions.insert(partition, Position { end, epoch, ..position });
        self.shared.changed.notify_all();
    }

    /// Stops reading a partition.
    pub fn remove(&self, partition: &TopicPartition) {
        self.shared.state.lock().partitions.remove(partition);
    }

    /// Whether a partition may have records at or after the offset `read`. This is true until a broker
    /// confirms that it has none.
    pub fn has_unread(&self, partition: &TopicPartition, read: i64) -> bool {
        let state = self.shared.state.lock();
        let has_unread = |position: &Position| read < position.delivered_offset || !position.has_caught_up();
        state.partitions.get(partition).is_some_and(has_unread)
    }

    /// Whether any partition has not been fetched since it was assigned, or since its leader was lost.
    pub fn has_unavailable_partitions(&self) -> bool {
        self.shared.state.lock().partitions.values().any(|position| position.unavailable_since.is_some())
    }

    /// Returns a function that measures the longest current wait: for a partition's leader, or for an overdue fetch
    /// response. The function returns zero once the consumer is dropped.
    pub fn wait_probe(&self) -> impl Fn() -> Duration + Send + Sync + use<> {
        let shared = Arc::downgrade(&self.shared);
        move || {
            let Some(shared) = shared.upgrade() else { return Duration::ZERO };
            let state = shared.state.lock();
            let overdue =
                |sent_at: &Instant| sent_at.elapsed().saturating_sub(shared.settings.fetch_max_wait);
            let fetches = state.fetches_sent_at.values().map(overdue);
            let longest = state.partitions.values().map(Position::unavailable_time).chain(fetches).max();
            longest.filter(|_| !state.closed).unwrap_or_default()
        }
    }

    /// The partition's end offset, according to the last fetch.
    pub fn end(&self, partition: &TopicPartition) -> Option<i64> {
        self.shared.state.lock().partitions.get(partition).and_then(|position| position.end)
    }

    /// The leader epoch to [resume](Self::resume) with at `offset`, if nothing was fetched beyond it.
    pub fn epoch_at(&self, partition: &TopicPartition, offset: i64) -> Option<i32> {
        self.shared.state.lock().partitions.get(partition).filter(|position| position.next == offset)?.epoch
    }

    /// The total lag of partitions, each given with the offset that the caller reads next.
    pub fn lag<'a>(&self, offsets: impl Iterator<Item = (&'a TopicPartition, i64)>) -> u64 {
        let mut state = self.shared.state.lock();
        let mut lag = 0;
        let mut has_prefetched = false;
        for (partition, read) in offsets {
            let Some(position) = state.partitions.get(partition) else { continue };
            // Until the partition's first record, the caller's offset may be the placeholder `EARLIEST` or
            // `LATEST`.
            let read = if read < 0 { position.next } else { read };
            let is_prefetched = read < position.delivered_offset;
            has_prefetched |= is_prefetched;
            // An idle reader's offset stays before trailing transaction markers, which must not count as lag.
            let read = if is_prefetched { read } else { read.max(position.next) };
            if read >= 0 {
                lag +=
                    (position.end.unwrap_or(0).max(position.listed_end_offset) - read).max(0).unsigned_abs();
            }
        }
        if has_prefetched
            && state.end_offsets_updated_at.is_some_and(|at| at.elapsed() >= END_OFFSETS_INTERVAL)
        {
            (state.end_offsets_updated_at, state.needs_end_offsets) = (Some(Instant::now()), true);
            self.shared.changed.notify_all();
        }
        lag
    }

    /// Commits offsets for the configured group asynchronously, if commits are enabled. Skips deleted topics.
    /// A failure is only reported, because the job does not depend on committed offsets.
    pub fn commit(&self, mut offsets: Vec<(TopicPartition, CommittedOffset)>) {
        let settings = &self.shared.settings;
        if settings.group.is_some() && settings.commits_offsets {
            let mut state = self.shared.state.lock();
            offsets.retain(|(topic_partition, committed)| {
                state
                    .partitions
                    .get(topic_partition)
                    .is_some_and(|position| position.topic_id == committed.topic_id)
            });
            state.offsets_to_commit = offsets;
            drop(state);
            self.shared.changed.notify_all();
        }
    }

    /// The next event, if there is one.
    pub fn event(&self) -> Option<Event> {
        let mut received = self.received_events.borrow_mut();
        if let Some(event) = received.next() {
            return Some(event);
        }
        match self.events.try_recv() {
            Ok(events) => {
                *received = events.into_iter();
                received.next()
            }
            Err(TryRecvError::Empty) => None,
            Err(TryRecvError::Disconnected) => {
                Some(Event::Failed(Error::Malformed("the Kafka consumer threads have exited".into())))
            }
        }
    }
}

impl Shared {
    /// Queues an event. Returns false if the consumer was dropped.
    fn send_event(&self, event: Event) -> bool {
        self.send_events(vec![event])
    }

    /// Queues events together, so that the caller wakes once and finds them all.
    fn send_events(&self, events: Vec<Event>) -> bool {
        debug_assert!(!events.is_empty(), "an empty list would hide the lists after it");
        let is_sent = self.events.send(events).is_ok();
        (self.wake)();
        is_sent
    }
}
