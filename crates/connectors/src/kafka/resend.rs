//! Sends the records of a checkpoint's aborted transaction again. They are still in the topic's log, where only
//! `read_uncommitted` consumers see them.
//!
//! A broker rejects the commit of a transaction that has timed out, but also the repeated commit of one whose
//! id was reused or has expired. Only the transaction's marker in the log distinguishes these cases.
//!
//! Invariant: the records are committed once, however often a restore repeats this. Each copy of a transaction
//! has the same transactional id, and thus the same producer id, whose commit marker a later attempt finds.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::{ControlFlow, Range};
use std::time::{Duration, Instant};

use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::base::{fault, notice};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{WarningKind, warn};
use streamkeeper_kafka::TopicPartition;
use streamkeeper_kafka::producer::Producer;
use streamkeeper_kafka::records::{Batch, Marker, ProducerId, batches};
use streamkeeper_kafka::settings::Settings;

use super::contents::TopicContents;
use super::pending::PendingTransaction;
use super::{ids, to_operator_error};

const MARKER_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The offsets to read, by partition.
type Offsets = BTreeMap<TopicPartition, Range<i64>>;

/// A transaction that can no longer be committed.
pub(super) struct EndedTransaction<'a> {
    pending: &'a PendingTransaction,
    settings: &'a Settings,
    topic: &'a str,
    contents: TopicContents,
}

/// What the log holds of a transaction.
struct Remains {
    record_count: u64,
    marker: Option<Marker>,
    /// A partition that has records of the transaction.
    partition: Option<TopicPartition>,
}

impl<'a> EndedTransaction<'a> {
    pub(super) fn new(pending: &'a PendingTransaction, settings: &'a Settings, sink_topic: &'a str) -> Self {
        let topic = pending.location.as_ref().map_or(sink_topic, |location| &location.topic);
        let contents = TopicContents::new(settings.clone(), topic.to_owned());
        Self { pending, settings, topic, contents }
    }

    /// Ensures that the records are committed. Returns whether the transaction was aborted, so that they now
    /// follow the records of later transactions.
    pub(super) fn resend_if_aborted(&self, has_id_expired: bool) -> OperatorResult<bool> {
        self.try_resend(has_id_expired).map_err(|error| match error.is_recoverable() {
            true => error,
            false => OperatorError::fatal(format!(
                "cannot commit the {} rows of checkpoint {} to topic '{}': their transaction has timed out, or was \
                 committed long ago, and {error}. To continue without them, restore with --allow-non-restored-state",
                self.pending.rows, self.pending.checkpoint, self.topic
            )),
        })
    }

    fn try_resend(&self, has_id_expired: bool) -> OperatorResult<bool> {
        if self.pending.rows == 0 {
            return Ok(false);
        }
        let remains = self.inspect()?;
        if remains.marker == Some(Marker::Commit) {
            return Ok(false);
        }
        let partition = match remains.partition {
            Some(partition) if remains.record_count == self.pending.rows => partition,
            _ => return Err(OperatorError::fatal("retention or compaction has deleted its records")),
        };
        // The id of a copy expires after that of the original.
        if has_id_expired {
            return Err(OperatorError::fatal("the broker no longer knows whether they were sent again"));
        }

        let mut producer = Producer::open(self.settings.clone(), self.topic).map_err(to_operator_error)?;
        producer.begin(ids::copy_id(&self.pending.id, self.pending.producer_id().epoch));
        // This fences an earlier attempt, and waits until its transaction has ended.
        let copier = producer.identify().map_err(to_operator_error)?;
        if copier.epoch > 0 && self.has_commit_of(copier, &partition)? {
            return Ok(true);
        }

        if let Err(error) = self.copy_records(&mut producer) {
            if let Err(abort_error) = producer.abort() {
                warn!(Speed, "cannot abort the copy of transaction '{}': {abort_error}", self.pending.id);
            }
            return Err(error);
        }
        fault::point("after-resend");
        notice::warn(
            WarningKind::Retry,
            format_args!(
                "a transaction on topic '{}' has timed out, so its records were sent again",
                self.topic
            ),
        );
        Ok(true)
    }

    fn retry_error(&self, reason: impl Display) -> OperatorError {
        OperatorError::recoverable(format!(
            "cannot send the aborted transaction of checkpoint {} to topic '{}' again: {reason}",
            self.pending.checkpoint, self.topic
        ))
    }

    /// The retained offsets from the transaction's start. Without a stored location, that is the whole topic.
    fn offsets(&self) -> OperatorResult<Offsets> {
        let mut offsets = self.contents.retained_offsets()?;
        if let Some(location) = &self.pending.location {
            offsets.retain(|partition, range| {
                let Some(start) = location.start_offsets.get(&partition.partition) else { return false };
                range.start = range.start.max(*start);
                !range.is_empty()
            });
        }
        Ok(offsets)
    }

    /// Visits the batches of a producer id. A break skips the rest of that partition.
    fn for_each_batch(
        &self,
        offsets: Offsets,
        producer_id: i64,
        mut visit: impl FnMut(&TopicPartition, &Batch<'_>) -> OperatorResult<ControlFlow<()>>,
    ) -> OperatorResult<()> {
        self.contents.fetch(offsets, false, |fetched| {
            for batch in batches(&fetched.records) {
                let batch = batch.map_err(to_operator_error)?;
                if batch.producer().id == producer_id && visit(&fetched.partition, &batch)?.is_break() {
                    return Ok(ControlFlow::Break(()));
                }
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    /// Visits the transaction's record batches, and returns its marker.
    fn read(
        &self,
        mut visit: impl FnMut(&TopicPartition, &Batch<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<Option<Marker>> {
        let writer = self.pending.producer_id();
        let mut found = None;
        self.for_each_batch(self.offsets()?, writer.id, |partition, batch| {
            let epoch = batch.producer().epoch;
            if epoch < writer.epoch {
                return Ok(ControlFlow::Continue(()));
            }
            if epoch == writer.epoch && !batch.is_control() {
                return visit(partition, batch).map(ControlFlow::Continue);
            }

            // A timeout raises the epoch. A commit with a higher epoch ends a later transaction of the same id.
            match batch.marker().map_err(to_operator_error)? {
                Some(Marker::Commit) if epoch == writer.epoch => found = Some(Marker::Commit),
                Some(Marker::Abort) => found = found.or(Some(Marker::Abort)),
                _ => {}
            }
            Ok(ControlFlow::Break(()))
        })?;
        Ok(found)
    }

    /// Reads the transaction. Waits for its marker, which the broker writes in the background.
    fn inspect(&self) -> OperatorResult<Remains> {
        let deadline = Instant::now() + self.settings.patience;
        loop {
            let mut record_count = 0;
            let mut first_partition = None;
            let marker = self.read(|partition, batch| {
                record_count += u64::from(batch.count().unsigned_abs());
                first_partition.get_or_insert_with(|| partition.clone());
                Ok(())
            })?;

            if marker.is_some() || record_count != self.pending.rows {
                return Ok(Remains { record_count, marker, partition: first_partition });
            }
            if Instant::now() > deadline {
                return Err(self.retry_error("the broker is still ending it"));
            }
            interrupt::sleep(MARKER_POLL_INTERVAL)?;
        }
    }

    /// Whether a producer has committed a transaction to this partition.
    fn has_commit_of(&self, producer: ProducerId, partition: &TopicPartition) -> OperatorResult<bool> {
        let mut offsets = self.offsets()?;
        offsets.retain(|other, _| other == partition);

        let mut has_commit = false;
        self.for_each_batch(offsets, producer.id, |_, batch| {
            has_commit = batch.marker().map_err(to_operator_error)? == Some(Marker::Commit);
            Ok(if has_commit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        Ok(has_commit)
    }

    /// Writes the records to their partitions, and commits them.
    fn copy_records(&self, producer: &mut Producer) -> OperatorResult<()> {
        let mut copied_count = 0;
        self.read(|partition, batch| {
            let number = partition.partition as usize;
            if number >= producer.partitions() {
                return Err(self.retry_error(format_args!("{partition} is not known yet")));
            }
            let payload = batch.payload().map_err(to_operator_error)?;
            for record in batch.records(&payload) {
                let record = record.map_err(to_operator_error)?;
                let headers = record.headers().map_err(to_operator_error)?;
                producer
                    .push(number, record.timestamp, (record.key, record.value), &headers)
                    .map_err(to_operator_error)?;
                copied_count += 1;
            }
            Ok(())
        })?;

        if copied_count != self.pending.rows {
            return Err(self.retry_error("records were deleted meanwhile"));
        }
        producer.commit().map_err(to_operator_error)
    }
}
