//! Withholds an exactly-once sink's records while the job's first barrier waits for a resnapshot.
//!
//! The broker aborts a transaction after `transaction.timeout.ms`, and a snapshot can take longer. The records
//! therefore wait on the local disk, and their transaction begins at the barrier.
//!
//! Invariant: a process withholds no more of a job's records than it can send well within that timeout. The
//! transactions of the job's other sinks are open meanwhile, and would lose their rows.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize, Serializer};
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_kafka::producer::Producer;

use crate::spool::Spool;

/// The records are spilled in chunks of this size, which is small because a job can have a thousand sinks.
const CHUNK_BYTES: usize = 32 << 10;

/// A sink with less than this part (1/n) of a budget is not released because of other sinks.
const MIN_SHARE_DIVISOR: u64 = 1024;

/// What a sink withholds. Each kind has its own budget, so that a large replacement cannot displace changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Contents {
    /// Changes, which must be committed with a checkpoint.
    Changes,
    /// The replacement of a topic's rows. It can be committed in parts, because a restart repeats all of it.
    Replacement,
}

impl Contents {
    /// The budget for each second of the transaction timeout.
    fn bytes_per_second(self) -> u64 {
        match self {
            Self::Changes => 16 << 20,
            Self::Replacement => 2 << 20,
        }
    }
}

/// Bytes that are serialized as a whole, instead of one by one.
#[derive(Clone, Copy, Deserialize)]
struct Bytes<'a>(&'a [u8]);

impl Serialize for Bytes<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self.0)
    }
}

#[derive(Serialize, Deserialize)]
pub(super) struct WithheldRecord<'a> {
    partition: usize,
    timestamp: i64,
    #[serde(borrow)]
    key: Option<Bytes<'a>>,
    value: Option<Bytes<'a>>,
    headers: Cow<'a, [Header<'a>]>,
}

type Header<'a> = (&'a str, Option<&'a [u8]>);

impl<'a> WithheldRecord<'a> {
    pub(super) fn new(
        partition: usize,
        timestamp: i64,
        (key, value): (Option<&'a [u8]>, Option<&'a [u8]>),
        headers: &'a [Header<'a>],
    ) -> Self {
        Self { partition, timestamp, key: key.map(Bytes), value: value.map(Bytes), headers: headers.into() }
    }

    pub(super) fn push_to(&self, producer: &mut Producer) -> Result<(), streamkeeper_kafka::Error> {
        let payload = (self.key.map(|key| key.0), self.value.map(|value| value.0));
        producer.push(self.partition, self.timestamp, payload, &self.headers)
    }
}

/// What the sinks of one attempt of a job withhold in this process.
#[derive(Default)]
struct JobTotals {
    change_bytes: AtomicU64,
    replacement_bytes: AtomicU64,
    /// When the first of the sinks got the barrier.
    barrier_at: OnceLock<Instant>,
}

impl JobTotals {
    fn of(context: &OperatorContext) -> Arc<Self> {
        static JOBS: Mutex<BTreeMap<(String, u32), Weak<JobTotals>>> = Mutex::new(BTreeMap::new());

        let mut jobs = JOBS.lock();
        jobs.retain(|_, totals| totals.strong_count() > 0);

        let entry = jobs.entry((context.lineage.clone(), context.attempt)).or_default();
        let totals = entry.upgrade().unwrap_or_default();
        *entry = Arc::downgrade(&totals);
        totals
    }

    fn bytes(&self, contents: Contents) -> &AtomicU64 {
        match contents {
            Contents::Changes => &self.change_bytes,
            Contents::Replacement => &self.replacement_bytes,
        }
    }
}

/// The withheld records of one sink writer, in order.
pub(super) struct WithheldRecords {
    pub(super) contents: Contents,
    transaction_timeout: Duration,
    totals: Arc<JobTotals>,
    chunks: Spool,
    /// The records that follow `chunks`.
    last_chunk: Vec<u8>,
    is_full: bool,
}

impl WithheldRecords {
    pub(super) fn new(context: &OperatorContext, contents: Contents, transaction_timeout: Duration) -> Self {
        Self {
            contents,
            transaction_timeout,
            totals: JobTotals::of(context),
            chunks: Spool::with_memory_limit(Arc::clone(&context.memory), 0),
            last_chunk: Vec::new(),
            is_full: false,
        }
    }

    pub(super) fn push(&mut self, record: &WithheldRecord<'_>) -> OperatorResult<()> {
        postcard::to_extend(record, &mut self.last_chunk).map_err(OperatorError::fatal)?;
        if self.last_chunk.len() >= CHUNK_BYTES {
            self.spill_chunk();
        }
        Ok(())
    }

    fn spill_chunk(&mut self) {
        let bytes_before = self.chunks.len();
        if let Err(error) = self.chunks.push(&self.last_chunk) {
            notice::warn(
                WarningKind::Speed,
                format_args!("Kafka records are sent before their checkpoint: {error}"),
            );
            self.is_full = true;
        }
        self.last_chunk.clear();

        let added = self.chunks.len() - bytes_before;
        let total = self.totals.bytes(self.contents).fetch_add(added, Ordering::Relaxed) + added;
        let budget = self.transaction_timeout.as_secs().saturating_mul(self.contents.bytes_per_second());
        self.is_full |= total > budget && self.chunks.len() > budget / MIN_SHARE_DIVISOR;
    }

    /// Whether the records must be sent now, because the job's budget or the disk is exhausted.
    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// The time by which all of the job's sinks must have sent their records, for a barrier that arrives now.
    pub(super) fn barrier_deadline(&self) -> Instant {
        *self.totals.barrier_at.get_or_init(Instant::now) + self.transaction_timeout / 2
    }

    /// Removes all records, and passes each to `send`.
    pub(super) fn drain(
        &mut self,
        mut send: impl FnMut(WithheldRecord<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        while self.chunks.has_next() {
            interrupt::check()?;
            decode_chunk(self.chunks.next()?, &mut send)?;
        }
        decode_chunk(&self.last_chunk, &mut send)?;

        self.clear();
        Ok(())
    }

    fn clear(&mut self) {
        self.totals.bytes(self.contents).fetch_sub(self.chunks.len(), Ordering::Relaxed);
        self.chunks.clear();
        self.last_chunk.clear();
        self.is_full = false;
    }
}

impl Drop for WithheldRecords {
    fn drop(&mut self) {
        self.clear();
    }
}

fn decode_chunk(
    mut chunk: &[u8],
    send: &mut impl FnMut(WithheldRecord<'_>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    while !chunk.is_empty() {
        let (record, rest) = postcard::take_from_bytes(chunk).map_err(|error| {
            OperatorError::recoverable(format!("a spilled Kafka record is corrupt: {error}"))
        })?;
        send(record)?;
        chunk = rest;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn push_until_full(records: &mut WithheldRecords, max_count: usize) -> usize {
        let value = [7; 1000];
        let mut count = 0;
        while count < max_count && !records.is_full() {
            let key = count.to_le_bytes();
            let payload = (Some(&key[..]), (!count.is_multiple_of(5)).then_some(&value[..]));
            let headers = [("a", None), ("b", Some(&key[..]))];
            records.push(&WithheldRecord::new(count % 3, -1, payload, &headers)).unwrap();
            count += 1;
        }
        count
    }

    #[test]
    fn sinks_share_a_budget_and_return_their_records_in_order() {
        let context = OperatorContext::detached("sink", 0, 1);
        let new = |contents| WithheldRecords::new(&context, contents, Duration::from_secs(1));
        let mut first = new(Contents::Replacement);
        let mut second = new(Contents::Replacement);

        assert_eq!(push_until_full(&mut first, 2000), 2000);
        let count = push_until_full(&mut second, 2000);
        assert!((400..700).contains(&count), "both have 2 MiB together, but the second took {count} records");
        assert_eq!(push_until_full(&mut new(Contents::Changes), 2000), 2000);

        let mut next = 0_usize;
        let check = |record: WithheldRecord<'_>| {
            let key = next.to_le_bytes();
            assert_eq!(record.key.unwrap().0, key);
            assert_eq!((record.partition, record.timestamp), (next % 3, -1));
            assert_eq!(record.value.is_none(), next.is_multiple_of(5));
            assert_eq!(*record.headers, [("a", None), ("b", Some(&key[..]))]);
            next += 1;
            Ok(())
        };
        second.drain(check).unwrap();
        assert_eq!(next, count);

        drop(first);
        assert_eq!(push_until_full(&mut second, 2000), 2000);
    }
}
