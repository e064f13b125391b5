//! The Kafka source and its reader, which consumes the partitions assigned to a subtask.
//!
//! Invariant: a partition's position is the offset of the first record that `poll` has not returned.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::api::kafka_successor::KafkaSuccessor;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::notice::{self, Notices};
use streamkeeper_dataflow::base::tick::Tick;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{KnownFault, OptIn, WarningKind};
use streamkeeper_formats::codec::BATCH_ROWS;
use streamkeeper_kafka::client::{Client, EARLIEST, Partition};
use streamkeeper_kafka::consumer::{Consumer, Event, FetchedBatches};
use streamkeeper_kafka::messages::CommittedOffset as Offset;
use streamkeeper_kafka::records::{ReadCommittedFilter, batches};
use streamkeeper_kafka::settings::{Reset, Settings};
use streamkeeper_kafka::{TopicId, TopicPartition};

use super::flink::FlinkOffsets;
use super::rows::{KafkaBatchBuilder, KafkaProjection};
use super::splits::{Enumerator, OffsetSpec, Payload, Position, Topics, owning_reader, partition_of_split};
use super::to_operator_error;

/// Bounds the delay of a batch's first rows, if most records are invisible.
const MAX_FETCHES_PER_BATCH: usize = 8;

/// How often a reader with unavailable partitions checks whether they have returned.
const OUTAGE_POLL_INTERVAL_MS: i64 = 500;

/// A source that reads topics as a table.
#[derive(Clone)]
pub(super) struct KafkaSource {
    pub(super) settings: Settings,
    pub(super) topics: Topics,
    pub(super) start: OffsetSpec,
    /// The stop offsets, or `None` for an unbounded source.
    pub(super) stop: Option<OffsetSpec>,
    /// The partition discovery interval.
    pub(super) discovery_interval: Option<Duration>,
    pub(super) projection: KafkaProjection,
}

impl Source<RecordBatch> for KafkaSource {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let partitions = match restored {
            Some(stored) => {
                let splits: Vec<Split> = postcard::from_bytes(stored).map_err(|e| {
                    OperatorError::fatal(format!("the Kafka source's checkpoint is corrupt: {e}"))
                })?;
                match splits.first().map(Payload::from_split).transpose()? {
                    Some(Payload::Flink(offsets)) => self.initial_splits(Some(&offsets))?,
                    // Restore the splits as they are, because the readers discover new partitions themselves.
                    _ => splits,
                }
            }
            None => self.initial_splits(None)?,
        };
        let mut enumerator =
            Enumerator::new(parallelism, partitions)?.awaiting_topics(self.discovers_topics());
        enumerator.start_position_id = self.start_position_id();
        Ok(Box::new(enumerator))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<RecordBatch>>> {
        let mut source = self.clone();
        if !self.is_bounded() {
            let latency_budget = context.latency_budget();
            source.settings.new_pace = Some(Arc::new(move || {
                let mut tick = Tick::new(latency_budget);
                // The records wait in the broker's log, which has no limit.
                Box::new(move || tick.pause_after_step(0))
            }));
        }
        Ok(Box::new(Reader {
            source,
            context: context.without_state(),
            has_outage: context.metrics.has_source_outage(),
            rows: KafkaBatchBuilder::new(self.projection.clone(), context.bad_rows()),
            consumer: None,
            share: None,
            reader_count: 1,
            partitions: BTreeMap::new(),
            discovered_splits: VecDeque::new(),
            finished_splits: VecDeque::new(),
            current_fetch: None,
            next_event: None,
            last_recreated_topic: None,
            snapshot_offsets: Vec::new(),
            checkpoints: BTreeMap::new(),
        }))
    }

    fn is_bounded(&self) -> bool {
        self.stop.is_some()
    }

    fn kafka_successor(&self) -> Option<Box<dyn KafkaSuccessor>> {
        Some(Box::new(self.clone()))
    }
}

impl KafkaSource {
    /// Identifies the topics of an unbounded source that may start at their end. Credentials are not part of it.
    fn start_position_id(&self) -> Option<String> {
        let may_start_at_end = match self.start {
            OffsetSpec::Latest => true,
            OffsetSpec::Group => matches!(self.settings.reset, Some(Reset::Latest)),
            OffsetSpec::Earliest | OffsetSpec::Time(_) | OffsetSpec::Offsets(_) => false,
        };
        if !may_start_at_end || self.stop.is_some() {
            return None;
        }

        let topics = match &self.topics {
            Topics::Names(names) => names.join(";"),
            Topics::Pattern(pattern) => format!("/{pattern}/"),
        };
        let group = if self.start == OffsetSpec::Group { self.settings.group.as_deref() } else { None };
        Some(format!("kafka {} {topics} {}", self.settings.bootstrap.join(","), group.unwrap_or_default()))
    }

    /// Where to continue when an offset is out of range. A source that starts at the earliest or at specific
    /// offsets never skips retained records.
    pub(super) fn reset_policy(&self) -> Option<Reset> {
        match self.start {
            OffsetSpec::Earliest | OffsetSpec::Offsets(_) => self.settings.reset.and(Some(Reset::Earliest)),
            _ => self.settings.reset,
        }
    }

    fn discovers_topics(&self) -> bool {
        self.discovery_interval.is_some() && matches!(self.topics, Topics::Pattern(_))
    }

    /// Creates a split for each partition. It starts at the offset imported from Flink, or else at the
    /// startup mode's offset.
    fn initial_splits(&self, flink: Option<&FlinkOffsets>) -> OperatorResult<Vec<Split>> {
        let notices = Notices::current();
        let mut client = Client::new(self.settings.clone())
            .on_wait(move |reason| notices.warn(WarningKind::Retry, reason));
        let mut partitions = self.topics.partitions(&mut client).map_err(to_operator_error)?;
        if let (true, Topics::Pattern(pattern)) = (partitions.is_empty(), &self.topics) {
            let reason = format!("no topic name fully matches {pattern}");
            let Some(interval) = self.discovery_interval else {
                return Err(OperatorError::recoverable(reason));
            };
            notice::warn(
                WarningKind::Retry,
                format_args!(
                    "{reason} yet; checking every {interval:?} ('scan.topic-partition-discovery.interval')"
                ),
            );
            return Ok(Vec::new());
        }

        if self.stop.is_some() && partitions.iter().any(|partition| partition.leader.is_none()) {
            // A bounded read needs the offsets of all partitions, so wait until each has a leader.
            let topics: BTreeSet<String> =
                partitions.iter().map(|partition| partition.place.topic.clone()).collect();
            client.leaders(&topics.into_iter().collect::<Vec<_>>()).map_err(to_operator_error)?;
            partitions = self.topics.partitions(&mut client).map_err(to_operator_error)?;
        }

        let group = (self.settings.group.as_deref(), self.settings.reset);
        let starts = match flink {
            Some(flink) => flink.start_offsets(self, &mut client, &partitions),
            None => self.start.offsets(&mut client, &partitions, group),
        };
        let starts = starts.map_err(to_operator_error)?;
        let stops = match &self.stop {
            None => Vec::new(),
            Some(stop) => stop.offsets(&mut client, &partitions, group).map_err(to_operator_error)?,
        };

        let offset_of = |offsets: &[(TopicPartition, i64)], topic_partition: &TopicPartition| {
            offsets.iter().find(|(candidate, _)| candidate == topic_partition).map(|(_, offset)| *offset)
        };
        let split = |Partition { place: topic_partition, topic_id, .. }: &Partition| {
            let position = Position {
                topic: topic_partition.topic.clone(),
                partition: topic_partition.partition,
                topic_id: topic_id.map(|id| id.0),
                next: offset_of(&starts, topic_partition)?,
                end: None,
                epoch: None,
                stop: offset_of(&stops, topic_partition).map(|configured| {
                    flink.and_then(|flink| flink.stop(topic_partition)).unwrap_or(configured)
                }),
            };
            Some(position.split())
        };

        partitions.iter().filter_map(split).collect()
    }
}

struct Reader {
    source: KafkaSource,
    context: OperatorContext,
    /// Whether this reader or an earlier attempt has published that partitions are unavailable.
    has_outage: bool,
    rows: KafkaBatchBuilder,
    /// The consumer, started on first use.
    consumer: Option<Consumer>,
    /// The id of the assigned share (a split that bundles partitions), and its partition splits that have not
    /// been unpacked yet.
    share: Option<(String, VecDeque<Split>)>,
    /// How many readers have partitions.
    reader_count: usize,
    partitions: BTreeMap<TopicPartition, PartitionReadState>,
    /// The splits of newly discovered partitions.
    discovered_splits: VecDeque<Split>,
    /// Ids of splits that were read to their end.
    finished_splits: VecDeque<String>,
    current_fetch: Option<CurrentFetch>,
    /// An event that was taken from the consumer, but did not continue the previous batch.
    next_event: Option<Event>,
    /// The last recreated topic that a warning has reported.
    last_recreated_topic: Option<TopicId>,
    /// The offsets in the latest state snapshot.
    snapshot_offsets: Vec<(TopicPartition, Offset)>,
    /// The offsets to commit when each pending checkpoint completes.
    checkpoints: BTreeMap<CheckpointId, Vec<(TopicPartition, Offset)>>,
}

/// The read position in an assigned partition.
struct PartitionReadState {
    id: String,
    topic_id: Option<TopicId>,
    /// The next offset to read, or [`EARLIEST`] or [`LATEST`] until the start offset is resolved.
    next: i64,
    stop: Option<i64>,
    /// The leader epoch of the record before `next`.
    epoch: Option<i32>,
}

impl PartitionReadState {
    fn has_ended(&self) -> bool {
        self.stop.is_some_and(|stop| self.next >= stop)
    }
}

/// Fetched records that have not all been returned yet.
struct CurrentFetch {
    fetched: FetchedBatches,
    /// The byte offset of the next batch in the fetched records.
    byte_offset: usize,
    committed: Option<ReadCommittedFilter>,
}

impl Reader {
    fn consumer(&mut self) -> OperatorResult<&Consumer> {
        if self.consumer.is_none() {
            let waker = Arc::clone(&self.context.waker);
            let topics = self.source.topics.clone();
            let discover = self.source.discovery_interval.map(|interval| {
                let discover = move |client: &mut Client| {
                    let partitions = topics.partitions(client)?;
                    Ok(partitions.into_iter().map(|partition| (partition.place, EARLIEST)).collect())
                };
                (interval, Box::new(discover) as _)
            });
            let mut settings = self.source.settings.clone();
            settings.reset = self.source.reset_policy();
            let consumer = Consumer::start(settings, discover, move || waker.notify())
                .map_err(|e| OperatorError::io("cannot start a thread", &e))?;
            self.context
                .metrics
                .probe_source_with("a broker does not respond to fetches", consumer.wait_probe());
            self.consumer = Some(consumer);
        }
        self.consumer.as_ref().ok_or_else(|| OperatorError::fatal("the Kafka consumer has not been started"))
    }

    /// Handles an event from the consumer, such as fetched records or discovered partitions.
    fn on_event(&mut self, event: Event) -> OperatorResult<()> {
        match event {
            Event::Failed(error) => return Err(to_operator_error(error)),
            Event::Fetched(fetched) => {
                let read_committed = self.source.settings.read_committed;
                let committed = read_committed.then(|| ReadCommittedFilter::new(fetched.aborted.clone()));
                if let Some(partition) = self.partitions.get_mut(&fetched.partition) {
                    partition.next = partition.next.max(fetched.offset);
                    self.current_fetch = Some(CurrentFetch { fetched, byte_offset: 0, committed });
                }
            }
            Event::Partitions(discovered) => {
                for (topic_partition, next) in discovered {
                    let TopicPartition { topic, partition } = topic_partition.clone();
                    let split = Position {
                        topic,
                        partition,
                        topic_id: None,
                        next,
                        end: None,
                        stop: None,
                        epoch: None,
                    }
                    .split()?;
                    let is_queued = self.discovered_splits.iter().any(|queued| queued.id == split.id)
                        || self.share.iter().flat_map(|share| &share.1).any(|queued| queued.id == split.id);
                    let is_own = owning_reader(&topic_partition, self.reader_count) == self.context.subtask;
                    if is_own && !is_queued && !self.partitions.contains_key(&topic_partition) {
                        tracing::info!("discovered {topic_partition}; reading it from its first record");
                        self.discovered_splits.push_back(split);
                    }
                }
            }
            Event::Identified(topic_partition, topic_id) => {
                if let Some(partition) = self.partitions.get_mut(&topic_partition) {
                    partition.topic_id = Some(topic_id);
                }
            }
            Event::Begun(topic_partition, offset) => {
                if let Some(partition) =
                    self.partitions.get_mut(&topic_partition).filter(|partition| partition.next < 0)
                {
                    partition.next = offset;
                }
            }
            Event::Anew { partition, topic_id, end } => self.on_topic_recreated(&partition, topic_id, end)?,
            Event::Skipped { partition: topic_partition, from, to } => {
                if let Some(partition) = self.partitions.get_mut(&topic_partition) {
                    partition.next = to;
                    partition.epoch = None;
                }
                let reset = format!("reset to {to} according to 'auto.offset.reset'");
                match u64::try_from(to - from) {
                    Ok(lost) => notice::lost(
                        WarningKind::Fault(KnownFault::OffsetReset),
                        lost,
                        format!("{topic_partition}: offset {from} is out of range; {reset}"),
                    ),
                    Err(_) => notice::warn(
                        WarningKind::Fault(KnownFault::OffsetReset),
                        format!(
                            "{topic_partition}: the log was truncated before offset {from}, or never reached it; {reset}"
                        ),
                    ),
                }
            }
            Event::Gone(topic_partition) => self.on_partition_deleted(&topic_partition)?,
            Event::Waits(reason) => {
                self.context.metrics.set_source_outage(Some(reason.clone()));
                self.has_outage = true;
                self.check_outage();
                notice::warn(WarningKind::Retry, reason);
            }
        }
        Ok(())
    }

    /// Ends a published outage once all partitions can be fetched.
    fn check_outage(&mut self) {
        if self.has_outage && !self.consumer.as_ref().is_some_and(Consumer::has_unavailable_partitions) {
            self.has_outage = false;
            self.context.metrics.set_source_outage(None);
        }
    }

    /// Ends the split of a deleted partition. Discovery finds the partition if it is created again.
    fn on_partition_deleted(&mut self, topic_partition: &TopicPartition) -> OperatorResult<()> {
        let Some(partition) = self.partitions.remove(topic_partition) else { return Ok(()) };
        if partition.stop.is_some() && !partition.has_ended() {
            return Err(OperatorError::fatal(format!(
                "{topic_partition} was deleted before it was read to its stop offset: start the job without state"
            )));
        }

        let kind = match self.source.discovery_interval {
            Some(_) => WarningKind::Retry,
            None => WarningKind::Chosen(OptIn::PartitionDiscovery),
        };
        notice::warn(
            kind,
            format!("{topic_partition} was deleted, and is not read unless it is discovered again"),
        );
        self.finished_splits.push_back(partition.id);
        Ok(())
    }

    /// Restarts a partition from its first record after its topic was deleted and recreated. If unread
    /// records were lost, this requires `auto.offset.reset`.
    fn on_topic_recreated(
        &mut self,
        topic_partition: &TopicPartition,
        topic_id: TopicId,
        end: Option<i64>,
    ) -> OperatorResult<()> {
        let Some(partition) = self.partitions.get_mut(topic_partition) else { return Ok(()) };
        let topic = &topic_partition.topic;
        if partition.stop.is_some() {
            return Err(OperatorError::fatal(format!(
                "topic '{topic}' was deleted and recreated during a bounded read of {topic_partition}, whose \
                 end offset belongs to the old topic: restart the job from scratch"
            )));
        }

        let lost = end.and_then(|end| u64::try_from(end - partition.next.max(0)).ok()).unwrap_or(0);
        if lost > 0 && self.source.settings.reset.is_none() {
            return Err(OperatorError::fatal(format!(
                "topic '{topic}' was deleted and recreated before {lost} records of {topic_partition} were \
                 read. Set 'properties.auto.offset.reset' = 'earliest' to continue with the first \
                 record of the new topic"
            )));
        }
        if lost > 0 {
            notice::lost(
                WarningKind::Fault(KnownFault::OffsetReset),
                lost,
                format!("topic '{topic}' was deleted before {topic_partition} was read to its end"),
            );
        }
        if self.last_recreated_topic != Some(topic_id) {
            self.last_recreated_topic = Some(topic_id);
            notice::warn(
                WarningKind::Retry,
                format!("topic '{topic}' was deleted and recreated: reading it from its first record"),
            );
        }
        (partition.topic_id, partition.next) = (Some(topic_id), EARLIEST);
        partition.epoch = None;
        Ok(())
    }

    fn take_event(&mut self) -> Option<Event> {
        self.next_event.take().or_else(|| self.consumer.as_ref()?.event())
    }

    /// Decodes a batch from the current fetch, and from further fetches of its partition that are already queued.
    /// Returns `None` if they contain no visible rows.
    fn decode(&mut self) -> OperatorResult<Option<Poll<RecordBatch>>> {
        let Some(current) = &self.current_fetch else { return Ok(None) };
        let topic_partition = current.fetched.partition.clone();
        let Some(id) = self.partitions.get(&topic_partition).map(|partition| partition.id.clone()) else {
            self.current_fetch = None;
            return Ok(None);
        };
        self.rows.set_partition(&topic_partition);

        self.decode_current_fetch()?;
        for _ in 1..MAX_FETCHES_PER_BATCH {
            if self.current_fetch.is_some() || self.partitions[&topic_partition].has_ended() {
                break;
            }
            self.next_event = self.take_event();
            let continues = |event: &mut Event| matches!(event, Event::Fetched(next) if next.partition == topic_partition);
            let Some(event) = self.next_event.take_if(continues) else { break };
            self.on_event(event)?;
            self.decode_current_fetch()?;
        }
        self.rows.flush_errors(&self.context.metrics)?;

        let batch = (self.rows.rows() > 0).then(|| self.rows.finish(&topic_partition)).transpose()?;
        if self.partitions[&topic_partition].has_ended() {
            if let Some(consumer) = &self.consumer {
                consumer.remove(&topic_partition);
            }
            self.partitions.remove(&topic_partition);
            self.finished_splits.push_back(id.clone());
            self.current_fetch = None;
        }
        Ok(batch.map(|batch| Poll::Batch { split: id, batch }))
    }

    /// Buffers the rows of the current fetch until it ends, or they fill a batch.
    fn decode_current_fetch(&mut self) -> OperatorResult<()> {
        let Some(current) = &mut self.current_fetch else { return Ok(()) };
        let topic_partition = &current.fetched.partition;
        let Some(partition) = self.partitions.get_mut(topic_partition) else { return Ok(()) };
        while self.rows.rows() < BATCH_ROWS && self.rows.num_bytes() < MAX_BATCH_BYTES {
            let Some(batch) = batches(&current.fetched.records[current.byte_offset..]).next() else {
                self.current_fetch = None;
                break;
            };

            let batch = batch.map_err(to_operator_error)?;
            current.byte_offset += batch.num_bytes();
            let is_visible = match &mut current.committed {
                None => !batch.is_control(),
                Some(committed) => committed.shows(&batch).map_err(to_operator_error)?,
            };
            if is_visible {
                let offsets = partition.next..partition.stop.unwrap_or(i64::MAX);
                self.rows.push_batch(topic_partition, &batch, offsets)?;
            }

            if batch.next_offset() > partition.next {
                partition.next = batch.next_offset();
                partition.epoch = (batch.leader_epoch >= 0).then_some(batch.leader_epoch);
            }
        }
        Ok(())
    }
}

impl SourceReader<RecordBatch> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        match Payload::from_split(&split)? {
            Payload::Share { partitions, readers } => {
                self.reader_count = readers as usize;
                if partitions.is_empty() {
                    // Start the consumer even without partitions, so that it discovers topics.
                    self.consumer()?;
                }
                self.share = Some((split.id, partitions.into()));
            }
            Payload::Position(position) => {
                let topic_partition = position.topic_partition();
                let topic_id = position.topic_id.map(TopicId);
                let Position { next, end, stop, epoch, .. } = position;
                if stop.is_some_and(|stop| next >= stop) {
                    self.finished_splits.push_back(split.id);
                    return Ok(());
                }
                self.consumer()?.resume(topic_partition.clone(), next, topic_id, end, epoch);
                self.partitions.insert(
                    topic_partition,
                    PartitionReadState { id: split.id, topic_id, next, stop, epoch },
                );
            }
            // Ignore these payloads: they were already converted to positions.
            Payload::Partition { .. } | Payload::Flink(_) => {}
        }
        Ok(())
    }

    fn found(&mut self) -> Option<Split> {
        let from_share = self.share.as_mut().and_then(|(_, partitions)| partitions.pop_front());
        from_share.or_else(|| self.discovered_splits.pop_front())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<RecordBatch>> {
        // A share (a split that bundles partitions) ends once each partition has been reported as its own
        // split.
        if let Some((id, _)) = self.share.take_if(|(_, partitions)| partitions.is_empty()) {
            return Ok(Poll::SplitEnd(id));
        }

        self.check_outage();
        loop {
            if !self.discovered_splits.is_empty() {
                return Ok(Poll::WaitUntil(now_ms));
            }
            if let Some(poll) = self.decode()? {
                return Ok(poll);
            }
            if let Some(id) = self.finished_splits.pop_front() {
                return Ok(Poll::SplitEnd(id));
            }
            if self.current_fetch.is_some() {
                continue;
            }
            let awaits_topics = self.consumer.is_some() && self.source.discovers_topics();
            match self.take_event() {
                Some(event) => self.on_event(event)?,
                None if self.partitions.is_empty() && !awaits_topics => return Ok(Poll::NeedSplit),
                // No event announces that a quiet partition is available again.
                None if self.has_outage => return Ok(Poll::WaitUntil(now_ms + OUTAGE_POLL_INTERVAL_MS)),
                None => return Ok(Poll::WaitUntil(Timestamp::MAX)),
            }
        }
    }

    fn has_unread(&self, split: &str) -> bool {
        let has_unread = |consumer: &Consumer| {
            let topic_partition = partition_of_split(split)?;
            Some(consumer.has_unread(&topic_partition, self.partitions.get(&topic_partition)?.next))
        };
        self.consumer.as_ref().and_then(has_unread).unwrap_or(false)
    }

    fn pending_records(&self) -> Option<u64> {
        let offsets = self.partitions.iter().map(|(partition, state)| (partition, state.next));
        Some(self.consumer.as_ref()?.lag(offsets))
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let end = |topic_partition| self.consumer.as_ref().and_then(|consumer| consumer.end(topic_partition));
        let assigned_splits = self.partitions.iter().map(|(topic_partition, partition)| {
            let position = Position {
                topic: topic_partition.topic.clone(),
                partition: topic_partition.partition,
                topic_id: partition.topic_id.map(|id| id.0),
                next: partition.next,
                end: end(topic_partition),
                stop: partition.stop,
                epoch: partition
                    .epoch
                    .or_else(|| self.consumer.as_ref()?.epoch_at(topic_partition, partition.next)),
            };
            position.split()
        });
        let mut splits = assigned_splits.collect::<OperatorResult<Vec<_>>>()?;
        splits.extend(self.share.iter().flat_map(|share| &share.1).chain(&self.discovered_splits).cloned());

        let started = self.partitions.iter().filter(|(_, partition)| partition.next >= 0);
        let offset =
            |partition: &PartitionReadState| Offset { offset: partition.next, topic_id: partition.topic_id };
        self.snapshot_offsets = started
            .map(|(topic_partition, partition)| (topic_partition.clone(), offset(partition)))
            .collect();
        Ok(splits)
    }

    fn on_checkpoint(&mut self, checkpoint: CheckpointId) {
        self.checkpoints.insert(checkpoint, std::mem::take(&mut self.snapshot_offsets));
    }

    fn on_checkpoint_complete(&mut self, checkpoint: CheckpointId) {
        let later = self.checkpoints.split_off(&(checkpoint + 1));
        let completed_offsets = std::mem::replace(&mut self.checkpoints, later).remove(&checkpoint);
        if let (Some(offsets), Some(consumer)) =
            (completed_offsets.filter(|offsets| !offsets.is_empty()), &self.consumer)
        {
            consumer.commit(offsets);
        }
    }
}
