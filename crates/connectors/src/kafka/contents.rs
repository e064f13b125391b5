//! Truncates an `upsert-kafka` table, or replaces its rows in a resnapshot, by writing tombstones.
//!
//! The topic is read to find its keys. A resnapshot removes each key that it writes from that set, and deletes the
//! remaining keys at its first barrier. So consumers see no delete for a row that still exists.
//!
//! Invariant: every key with a value in the topic gets a new value or a tombstone. Keys that exceed the set's
//! memory limit get their tombstones before the first new row. A topic that has lost records is rejected.

use std::collections::{BTreeMap, HashSet};
use std::ops::{ControlFlow, Range};
use std::time::Duration;

use streamkeeper_connector_api::contents::TableContents;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::base::time::{Clock, SystemClock, Timestamp};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_kafka::TopicPartition;
use streamkeeper_kafka::client::{Client, OffsetQuery, TopicStatus};
use streamkeeper_kafka::consumer::{Consumer, Event, FetchedBatches};
use streamkeeper_kafka::producer::Producer;
use streamkeeper_kafka::records::{ReadCommittedFilter, Record, batches, next_offset};
use streamkeeper_kafka::settings::{Reset, Settings};

use super::to_operator_error;

const MAX_KEY_BYTES: usize = 256 << 20;
/// The memory overhead of each key in [`StaleKeys`].
const KEY_OVERHEAD_BYTES: usize = 48;
const POLL_INTERVAL: Duration = Duration::from_millis(2);
const BRIEF_RETRY_TIMEOUT: Duration = Duration::from_secs(2);

/// Shortens the retries of a client for which a user waits.
pub(super) fn with_brief_retries(mut settings: Settings) -> Settings {
    settings.patience = settings.patience.min(BRIEF_RETRY_TIMEOUT);
    settings
}

/// The keys to delete, by partition.
#[derive(Default)]
pub(super) struct StaleKeys {
    by_partition: BTreeMap<usize, HashSet<Box<[u8]>>>,
    added_bytes: usize,
}

impl StaleKeys {
    pub(super) fn add(&mut self, partition: usize, key: &[u8]) {
        let keys = self.by_partition.entry(partition).or_default();
        if !keys.contains(key) {
            keys.insert(key.into());
            self.added_bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
    }

    pub(super) fn remove(&mut self, partition: usize, key: &[u8]) {
        if let Some(keys) = self.by_partition.get_mut(&partition) {
            keys.remove(key);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.added_bytes >= MAX_KEY_BYTES
    }

    /// Empties the set by writing a tombstone for each key.
    pub(super) fn write_tombstones(&mut self, producer: &mut Producer, now: Timestamp) -> OperatorResult<()> {
        for (partition, keys) in std::mem::take(self).by_partition {
            if partition >= producer.partitions() {
                return Err(OperatorError::recoverable(
                    "the topic got new partitions while its keys were read",
                ));
            }
            for key in keys {
                producer.push(partition, now, (Some(&key), None), &[]).map_err(to_operator_error)?;
            }
        }
        Ok(())
    }
}

pub(super) struct TopicContents {
    settings: Settings,
    topic: String,
}

impl TopicContents {
    pub(super) fn new(mut settings: Settings, topic: String) -> Self {
        // Read uncommitted, because an open transaction would hide all later records. A tombstone for an
        // aborted record is harmless.
        settings.read_committed = false;
        settings.reset = Some(Reset::Earliest);
        Self { settings, topic }
    }

    fn new_client(&self) -> Client {
        Client::new(self.settings.clone()).on_wait(|reason| notice::warn(WarningKind::Retry, reason))
    }

    /// The offsets of the retained records, for each partition that has any.
    pub(super) fn retained_offsets(&self) -> OperatorResult<BTreeMap<TopicPartition, Range<i64>>> {
        let mut offsets = self.offsets()?;
        offsets.retain(|_, offsets| !offsets.is_empty());
        Ok(offsets)
    }

    /// Fails if retention or a user has deleted records, whose rows the topic's consumers may still have.
    pub(super) fn check_complete(&self) -> OperatorResult<()> {
        match self.offsets()?.into_iter().find(|(_, offsets)| offsets.start > 0) {
            None => Ok(()),
            Some((partition, offsets)) => Err(OperatorError::fatal(format!(
                "cannot replace the rows of topic '{}': {partition} has no records before offset {}, so their rows \
                 cannot be retracted. Delete the topic or choose a new one, and restart its consumers with empty state",
                self.topic, offsets.start
            ))),
        }
    }

    /// The start and the end offset of each partition.
    pub(super) fn offsets(&self) -> OperatorResult<BTreeMap<TopicPartition, Range<i64>>> {
        let mut client = self.new_client();
        let partitions = client.partitions(std::slice::from_ref(&self.topic)).map_err(to_operator_error)?;
        let partitions = Vec::from_iter(partitions.into_iter().map(|partition| partition.place));
        let starts = BTreeMap::from_iter(
            client.offsets(&partitions, OffsetQuery::Earliest).map_err(to_operator_error)?,
        );

        let mut offsets = BTreeMap::new();
        for (partition, end) in client.offsets(&partitions, OffsetQuery::Latest).map_err(to_operator_error)? {
            let start = starts.get(&partition).copied().unwrap_or(0);
            offsets.insert(partition, start..end);
        }
        Ok(offsets)
    }

    /// Visits the partition and the key of each record that has a value. The caller may append tombstones.
    /// Fails if the topic has lost records, because their keys would get none.
    pub(super) fn for_each_key(
        &self,
        mut visit: impl FnMut(usize, &[u8]) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.check_complete()?;
        self.for_each_record(self.retained_offsets()?, false, |partition, key, _| visit(partition, key))?;
        // Records can also expire while they are read.
        self.check_complete()
    }

    /// Visits the partition, key and value of the `unread` records that have both. With `read_committed`, it
    /// waits for the transactions among them, and skips the aborted ones.
    pub(super) fn for_each_record(
        &self,
        unread: BTreeMap<TopicPartition, Range<i64>>,
        read_committed: bool,
        mut visit: impl FnMut(usize, &[u8], &[u8]) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.read(unread, read_committed, |partition, record| match record {
            Record { key: Some(key), value: Some(value), .. } => visit(partition, key, value),
            _ => Ok(()),
        })
    }

    /// Visits the `unread` records, and others from the same responses.
    pub(super) fn read(
        &self,
        unread: BTreeMap<TopicPartition, Range<i64>>,
        read_committed: bool,
        mut visit: impl FnMut(usize, Record<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.fetch(unread, read_committed, |fetched| {
            let number = fetched.partition.partition as usize;
            let committed = ReadCommittedFilter::new(fetched.aborted.clone());
            visit_batches(&fetched.records[..], committed, |record| visit(number, record))?;
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Visits the responses that hold the `unread` records. A break skips the rest of that partition.
    pub(super) fn fetch(
        &self,
        mut unread: BTreeMap<TopicPartition, Range<i64>>,
        read_committed: bool,
        mut visit: impl FnMut(&FetchedBatches) -> OperatorResult<ControlFlow<()>>,
    ) -> OperatorResult<()> {
        let mut settings = self.settings.clone();
        settings.read_committed = read_committed;
        let consumer = Consumer::start(settings, None, || {})
            .map_err(|error| OperatorError::io("cannot start a thread", &error))?;
        unread.iter().for_each(|(partition, offsets)| consumer.add(partition.clone(), offsets.start));

        while !unread.is_empty() {
            interrupt::check()?;
            let (partition, next_offset) = match consumer.event() {
                Some(Event::Fetched(fetched)) if !unread.contains_key(&fetched.partition) => continue,
                Some(Event::Fetched(fetched)) => {
                    let next_offset = match visit(&fetched)? {
                        ControlFlow::Continue(()) => next_offset(&fetched.records).unwrap_or(0),
                        ControlFlow::Break(()) => i64::MAX,
                    };
                    (fetched.partition, next_offset.max(fetched.offset))
                }
                Some(Event::Skipped { partition, from, to }) if to > from => (partition, to),
                Some(
                    Event::Skipped { partition, .. } | Event::Anew { partition, .. } | Event::Gone(partition),
                ) => {
                    return Err(OperatorError::recoverable(format!(
                        "{partition} was truncated or deleted while it was read"
                    )));
                }
                Some(Event::Failed(error)) => return Err(to_operator_error(error)),
                Some(Event::Waits(reason)) => {
                    notice::warn(WarningKind::Retry, reason);
                    continue;
                }
                Some(Event::Partitions(_) | Event::Identified(..) | Event::Begun(..)) => continue,
                None => {
                    interrupt::sleep(POLL_INTERVAL)?;
                    continue;
                }
            };

            if unread.get(&partition).is_some_and(|offsets| next_offset >= offsets.end) {
                consumer.remove(&partition);
                unread.remove(&partition);
            }
        }
        Ok(())
    }
}

/// Visits the records of a response.
fn visit_batches(
    bytes: &[u8],
    mut committed: ReadCommittedFilter,
    mut visit: impl FnMut(Record<'_>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    for batch in batches(bytes) {
        let batch = batch.map_err(to_operator_error)?;
        if !committed.shows(&batch).map_err(to_operator_error)? {
            continue;
        }

        let payload = batch.payload().map_err(to_operator_error)?;
        for record in batch.records(&payload) {
            visit(record.map_err(to_operator_error)?)?;
        }
    }
    Ok(())
}

impl TableContents for TopicContents {
    /// Whether the topic has records, even if tombstones cover all their keys.
    fn has_rows(&self) -> OperatorResult<bool> {
        let contents = Self::new(with_brief_retries(self.settings.clone()), self.topic.clone());
        let status = contents.new_client().find_topic(&self.topic).map_err(to_operator_error)?;
        Ok(status != TopicStatus::Missing && !contents.retained_offsets()?.is_empty())
    }

    fn truncate(&self) -> OperatorResult<()> {
        let mut producer = Producer::of(self.new_client(), &self.topic).map_err(to_operator_error)?;
        let mut stale = StaleKeys::default();
        self.for_each_key(|partition, key| {
            stale.add(partition, key);
            if stale.is_full() {
                stale.write_tombstones(&mut producer, SystemClock.now_ms())?;
            }
            Ok(())
        })?;
        stale.write_tombstones(&mut producer, SystemClock.now_ms())?;
        producer.flush().map_err(to_operator_error)
    }
}
