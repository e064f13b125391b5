//! The result queue of async I/O, which decides the output order. It does no I/O.
//!
//! Invariants: no result crosses a watermark, in either direction. In ordered mode no result overtakes
//! another. A record is retained until its result has been emitted.

use std::collections::{BTreeMap, VecDeque};

use streamkeeper_dataflow::base::time::Timestamp;

/// The order in which results are emitted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputMode {
    /// Input order.
    Ordered,
    /// Completion order, between two watermarks.
    Unordered,
}

/// In-flight records, completed results, and the watermarks between them.
pub(super) struct Queue<I, O> {
    mode: OutputMode,
    /// The records by sequence number, which is their arrival order.
    records: BTreeMap<u64, Record<I>>,
    next_sequence_number: u64,
    segments: VecDeque<Segment<O>>,
    /// The sequence number of the first segment.
    first_segment: u64,
}

struct Record<I> {
    value: I,
    timestamp: Timestamp,
    segment: u64,
}

/// Records that may be reordered, and the watermark that follows them.
struct Segment<O> {
    pending: usize,
    completed: VecDeque<(u64, Vec<O>)>,
    watermark: Option<Timestamp>,
}

/// An element that is ready to be emitted.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Ready<O> {
    /// The results of a record, and its event time.
    Results(Vec<O>, Timestamp),
    Watermark(Timestamp),
}

impl<I, O> Queue<I, O> {
    pub(super) fn new(mode: OutputMode) -> Self {
        Self {
            mode,
            records: BTreeMap::new(),
            next_sequence_number: 0,
            segments: VecDeque::new(),
            first_segment: 0,
        }
    }

    /// Adds a record, and returns its sequence number.
    pub(super) fn push(&mut self, value: I, timestamp: Timestamp) -> u64 {
        let is_segment_open = self.segments.back().is_some_and(|last| last.watermark.is_none());
        if !is_segment_open || self.mode == OutputMode::Ordered {
            self.segments.push_back(Segment { pending: 0, completed: VecDeque::new(), watermark: None });
        }
        if let Some(last) = self.segments.back_mut() {
            last.pending += 1;
        }
        let segment = self.first_segment + self.segments.len() as u64 - 1;
        let sequence_number = self.next_sequence_number;
        self.next_sequence_number += 1;
        self.records.insert(sequence_number, Record { value, timestamp, segment });
        sequence_number
    }

    /// Adds a watermark. Returns false if the queue is empty, in which case the caller forwards the
    /// watermark immediately.
    pub(super) fn watermark(&mut self, watermark: Timestamp) -> bool {
        let Some(last) = self.segments.back_mut() else { return false };
        last.watermark = Some(last.watermark.map_or(watermark, |before| before.max(watermark)));
        true
    }

    /// Stores the results of record `sequence_number`.
    pub(super) fn complete(&mut self, sequence_number: u64, results: Vec<O>) {
        let Some(record) = self.records.get(&sequence_number) else { return };
        let segment = &mut self.segments[(record.segment - self.first_segment) as usize];
        segment.pending -= 1;
        segment.completed.push_back((sequence_number, results));
    }

    /// Removes the next element that is ready to be emitted.
    pub(super) fn pop(&mut self) -> Option<Ready<O>> {
        loop {
            let first = self.segments.front_mut()?;
            let ready = match first.completed.pop_front() {
                Some((sequence_number, results)) => self
                    .records
                    .remove(&sequence_number)
                    .map(|record| Ready::Results(results, record.timestamp)),
                None if first.pending > 0 => return None,
                None => first.watermark.take().map(Ready::Watermark),
            };
            if first.pending == 0 && first.completed.is_empty() && first.watermark.is_none() {
                self.segments.pop_front();
                self.first_segment += 1;
            }
            if ready.is_some() {
                return ready;
            }
        }
    }

    /// Returns whether an element is ready to be emitted.
    pub(super) fn is_ready(&self) -> bool {
        self.segments.front().is_some_and(|first| first.pending == 0 || !first.completed.is_empty())
    }

    /// Returns the number of records whose results have not been emitted.
    pub(super) fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns whether the queue has neither records nor watermarks.
    pub(super) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// The record with this sequence number.
    pub(super) fn record(&self, sequence_number: u64) -> Option<&I> {
        self.records.get(&sequence_number).map(|record| &record.value)
    }

    /// All records with their event times, in arrival order.
    pub(super) fn records(&self) -> impl Iterator<Item = (&I, Timestamp)> {
        self.records.values().map(|record| (&record.value, record.timestamp))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Queues records 0 and 1, watermark 10 and record 2, and then completes the records in the order 2, 1,
    /// 0.
    fn run(mode: OutputMode) -> Vec<String> {
        let mut queue = Queue::<&str, u64>::new(mode);
        assert!(!queue.watermark(5), "an empty queue does not hold the watermark");
        queue.push("a", 1);
        queue.push("b", 2);
        assert!(queue.watermark(9) && queue.watermark(10));
        queue.push("c", 11);

        let mut seen = Vec::new();
        for sequence_number in [2, 1, 0] {
            queue.complete(sequence_number, vec![sequence_number]);
            assert_eq!(queue.is_ready(), {
                let before = seen.len();
                while let Some(ready) = queue.pop() {
                    seen.push(match ready {
                        Ready::Results(results, timestamp) => format!("{results:?}@{timestamp}"),
                        Ready::Watermark(watermark) => format!("W{watermark}"),
                    });
                }
                seen.len() > before
            });
            seen.push(format!("{} left", queue.len()));
        }

        assert!(queue.is_empty());
        seen
    }

    #[test]
    fn ordered_results_are_emitted_in_input_order() {
        let expected = ["3 left", "3 left", "[0]@1", "[1]@2", "W10", "[2]@11", "0 left"];
        assert_eq!(run(OutputMode::Ordered), expected);
    }

    #[test]
    fn unordered_results_overtake_each_other_but_not_watermarks() {
        let expected = ["3 left", "[1]@2", "2 left", "[0]@1", "W10", "[2]@11", "0 left"];
        assert_eq!(run(OutputMode::Unordered), expected);
    }
}
