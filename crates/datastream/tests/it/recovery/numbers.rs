//! The test source. It emits `(key, n)` for each key in *rounds* n = 0, 1, 2, …, up to the last round that
//! the failure plan sets. Each key belongs to one split, so the numbers of a key are in order.

use std::sync::{Arc, Mutex};

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::plan::Plan;

/// A key and a per-key sequence number.
pub(super) type Number = (u64, u64);

pub(super) const SPLITS: u64 = 5;
const KEYS_PER_SPLIT: u64 = 8;
pub(super) const KEYS: u64 = SPLITS * KEYS_PER_SPLIT;
const ROUNDS_PER_BATCH: u64 = 2;

/// Milliseconds of event time between two numbers of a key.
pub(super) const STEP_MS: i64 = 10;

/// The number of splits assigned to each reader. A reader waits for all of its splits before it starts, so
/// that all splits advance together.
type SplitCounts = Arc<Mutex<Vec<u64>>>;

pub(super) struct Numbers {
    plan: Arc<Plan>,
    split_counts: SplitCounts,
}

impl Numbers {
    pub(super) fn new(plan: Arc<Plan>) -> Self {
        Self { plan, split_counts: SplitCounts::default() }
    }
}

/// Split i goes to reader i % parallelism.
struct Enumerator {
    splits: Vec<Split>,
    parallelism: usize,
    split_counts: SplitCounts,
}

fn reader_of(split: &Split, parallelism: usize) -> usize {
    split.id.parse::<usize>().expect("a number") % parallelism
}

impl Enumerator {
    fn publish_split_counts(&self) {
        let mut split_counts = vec![0; self.parallelism];
        self.splits.iter().for_each(|split| split_counts[reader_of(split, self.parallelism)] += 1);
        *self.split_counts.lock().expect("not poisoned") = split_counts;
    }
}

impl SplitEnumerator for Enumerator {
    fn next_split(&mut self, subtask: usize) -> Assignment {
        let found = self.splits.iter().position(|split| reader_of(split, self.parallelism) == subtask);
        found.map_or(Assignment::NoMoreSplits, |position| Assignment::Split(self.splits.remove(position)))
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.splits.extend(splits);
        self.publish_split_counts();
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        postcard::to_vec(&self.splits).map_err(OperatorError::fatal)
    }
}

impl Source<Records<Number>> for Numbers {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let split = |n: u64| Split { id: n.to_string(), payload: vec![0; 8], watermark: MIN_WATERMARK };
        let splits = match restored {
            Some(bytes) => postcard::from_bytes(bytes).map_err(OperatorError::fatal)?,
            None => (0..SPLITS).map(split).collect(),
        };
        let enumerator = Enumerator { splits, parallelism, split_counts: self.split_counts.clone() };
        enumerator.publish_split_counts();
        Ok(Box::new(enumerator))
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Records<Number>>>> {
        Ok(Box::new(Reader {
            subtask: context.subtask,
            splits: Vec::new(),
            received_splits: 0,
            next_split_index: 0,
            next_round_at: 0,
            plan: self.plan.clone(),
            split_counts: self.split_counts.clone(),
        }))
    }
}

struct Reader {
    subtask: usize,
    /// Each split's id and the next round that it will emit.
    splits: Vec<(u64, u64)>,
    /// The number of splits received, including finished ones.
    received_splits: u64,
    /// The index of the split to read next.
    next_split_index: usize,
    /// The time at which the next pass over the splits is due.
    next_round_at: Timestamp,
    plan: Arc<Plan>,
    split_counts: SplitCounts,
}

impl SourceReader<Records<Number>> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let round = u64::from_le_bytes(split.payload.as_slice().try_into().expect("8 bytes"));
        self.splits.push((split.id.parse().expect("a number"), round));
        self.received_splits += 1;
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Records<Number>>> {
        let expected_splits = self.split_counts.lock().expect("not poisoned")[self.subtask];
        if self.received_splits < expected_splits || self.splits.is_empty() {
            return Ok(Poll::NeedSplit);
        }
        if now_ms < self.next_round_at && !self.plan.is_ending() {
            return Ok(Poll::WaitUntil(self.next_round_at));
        }

        self.next_split_index %= self.splits.len();
        let (split, round) = &mut self.splits[self.next_split_index];
        let first = *round;
        while *round < first + ROUNDS_PER_BATCH && !self.plan.is_split_finished(*round) {
            *round += 1;
        }
        let split = *split;
        let rounds = first..*round;
        if rounds.is_empty() {
            self.splits.remove(self.next_split_index);
            return Ok(Poll::SplitEnd(split.to_string()));
        }

        self.next_split_index += 1;
        if self.next_split_index == self.splits.len() {
            self.next_round_at = now_ms + 1;
        }

        let keys = split * KEYS_PER_SPLIT..(split + 1) * KEYS_PER_SPLIT;
        let values: Vec<Number> =
            rounds.flat_map(|round| keys.clone().map(move |key| (key, round))).collect();
        let timestamps = values.iter().map(|(_, round)| *round as i64 * STEP_MS).collect();
        Ok(Poll::Batch { split: split.to_string(), batch: Records::new(values, timestamps) })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let split = |(id, round): &(u64, u64)| Split {
            id: id.to_string(),
            payload: round.to_le_bytes().to_vec(),
            watermark: MIN_WATERMARK,
        };
        Ok(self.splits.iter().map(split).collect())
    }
}
