//! A replayable source: each row is a function of its split and position, and some rows are late.

use std::collections::VecDeque;
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{
    Assignment, Poll, Source, SourceReader, Split, SplitEnumerator, WatermarkAlignment, WatermarkCut,
    WatermarkGenerator, WatermarkStrategy,
};
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_test_rounds::mix;

use super::scenario::{IdleTable, POSITION_ADVANCE_MS, SourceSpec};

/// A batch of test rows. Each row holds an id, whether the row was late at its source, and a [sequence
/// number](super::slow_stage::sequence_number).
pub(crate) type Rows = Records<(u64, bool, u32)>;

#[derive(Clone)]
pub(crate) struct Input {
    pub(crate) vertex: usize,
    pub(crate) spec: SourceSpec,
    pub(crate) time_unit_ms: i64,
    pub(crate) earliest_end_ms: i64,
    pub(crate) table: Option<IdleTable>,
}

impl Input {
    /// The ids of all rows.
    pub(crate) fn ids(&self) -> impl Iterator<Item = u64> {
        self.batches().flat_map(|batch| batch.values).map(|(id, ..)| id)
    }

    /// The highest timestamp of any row.
    pub(crate) fn highest_timestamp(&self) -> Timestamp {
        self.batches().flat_map(|batch| batch.timestamps).max().unwrap_or(MIN_WATERMARK)
    }

    fn batches(&self) -> impl Iterator<Item = Rows> {
        let splits = 0..self.spec.splits as u8;
        splits.flat_map(move |split| (0..self.batch_count(split)).map(move |n| self.batch(split, n)))
    }

    fn hash(&self, split: u8, batch: u8, row: usize) -> u64 {
        mix(((self.vertex as u64 + 1) << 48)
            | (u64::from(split) << 40)
            | (u64::from(batch) << 32)
            | row as u64)
    }

    fn batch_count(&self, split: u8) -> u8 {
        let max_batches = self.spec.batches as u64;
        let hash = self.hash(split, u8::MAX, 0);
        (if split % 3 == 2 { hash % (max_batches + 1) } else { max_batches }) as u8
    }

    fn batch(&self, split: u8, batch: u8) -> Rows {
        let start = i64::from(split) * self.spec.event_time_per_split
            + i64::from(batch) * self.spec.event_time_per_batch;
        let ids = (0..self.spec.batch_rows).map(|row| self.hash(split, batch, row));
        let time =
            |id: u64| if id.is_multiple_of(11) { start - 3 * self.spec.event_time_per_batch } else { start };
        Records::new(ids.clone().map(|id| (id, false, 0)).collect(), ids.map(time).collect())
    }

    /// When a batch, or the end of the split, is available if it is first requested at `now_ms`.
    fn available_at(&self, split: u8, batch: u8, now_ms: Timestamp) -> Timestamp {
        let hash = mix(self.hash(split, batch, 0));
        let units = if hash.is_multiple_of(3) { (hash >> 8) % (self.spec.max_silence as u64 + 1) } else { 0 };
        let after_silence = now_ms + units as i64 * self.time_unit_ms;

        if batch == self.batch_count(split) { after_silence.max(self.earliest_end_ms) } else { after_silence }
    }
}

/// Builds a split whose payload is its number and the index of its next batch.
fn split(number: u8, batch: u8) -> Split {
    Split { id: number.to_string(), payload: vec![number, batch], watermark: MIN_WATERMARK }
}

impl Source<Rows> for Input {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let splits = match restored {
            Some(bytes) => postcard::from_bytes(bytes).expect("the snapshot of an enumerator"),
            None => (0..self.spec.splits as u8).map(|number| split(number, 0)).collect(),
        };
        Ok(Box::new(Enumerator(splits)))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Rows>>> {
        Ok(Box::new(Reader { input: self.clone(), splits: VecDeque::new(), has_advanced: false }))
    }

    fn is_bounded(&self) -> bool {
        self.table.is_none()
    }
}

struct Enumerator(VecDeque<Split>);

impl SplitEnumerator for Enumerator {
    fn next_split(&mut self, _: usize) -> Assignment {
        self.0.pop_front().map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        splits.into_iter().rev().for_each(|split| self.0.push_front(split));
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        Ok(postcard::to_vec(&self.0).expect("splits can be encoded"))
    }
}

struct Position {
    split: u8,
    batch: u8,
    /// When the next batch is available; `None` until the reader has asked for it.
    next_batch_at: Option<Timestamp>,
}

/// A source reader that reads its splits round-robin.
struct Reader {
    input: Input,
    splits: VecDeque<Position>,
    /// Whether the positions have advanced without rows.
    has_advanced: bool,
}

impl SourceReader<Rows> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.splits.push_back(Position {
            split: split.payload[0],
            batch: split.payload[1],
            next_batch_at: None,
        });
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Rows>> {
        let input = &self.input;
        let advances = input.table == Some(IdleTable::PositionAdvances);
        self.has_advanced = advances && now_ms >= POSITION_ADVANCE_MS;

        let ready_at = |position: &mut Position| {
            *position.next_batch_at.get_or_insert(input.available_at(position.split, position.batch, now_ms))
        };
        let Some(ready) = self.splits.iter_mut().position(|position| ready_at(position) <= now_ms) else {
            let Some(mut poll_at) = self.splits.iter_mut().map(ready_at).min() else {
                return Ok(Poll::NeedSplit);
            };
            // The positions advance only in a poll, so the reader must not sleep past that time.
            if advances && !self.has_advanced {
                poll_at = poll_at.min(POSITION_ADVANCE_MS);
            }
            return Ok(Poll::WaitUntil(poll_at));
        };
        let Position { split, batch, .. } = self.splits.remove(ready).expect("the index should be valid");
        if batch == input.batch_count(split) {
            return Ok(Poll::SplitEnd(split.to_string()));
        }
        self.splits.push_back(Position { split, batch: batch + 1, next_batch_at: None });
        Ok(Poll::Batch { split: split.to_string(), batch: input.batch(split, batch) })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let mut splits: Vec<_> =
            self.splits.iter().map(|position| split(position.split, position.batch)).collect();
        if self.has_advanced {
            splits.iter_mut().for_each(|split| split.payload.push(1));
        }
        Ok(splits)
    }
}

impl WatermarkStrategy<Rows> for Input {
    fn generator(&self, _: Timestamp) -> Box<dyn WatermarkGenerator<Rows>> {
        Box::new(Watermarks)
    }

    fn idle_timeout(&self) -> Option<Duration> {
        self.spec.idle_timeout.map(|units| Duration::from_millis(units * self.time_unit_ms as u64))
    }

    fn alignment(&self) -> Option<WatermarkAlignment> {
        Some(WatermarkAlignment {
            group: "all".into(),
            max_drift: Duration::from_millis(self.spec.max_drift?),
            update_interval: Duration::from_millis(10),
        })
    }
}

/// A watermark generator that emits the highest timestamp so far. Some batches also get a watermark after
/// their first row.
struct Watermarks;

impl WatermarkGenerator<Rows> for Watermarks {
    fn on_batch(&mut self, batch: &mut Rows) -> OperatorResult<Option<Timestamp>> {
        Ok(batch.timestamps.iter().max().copied())
    }

    fn on_records(
        &mut self,
        batch: &mut Rows,
        cuts: &mut Vec<WatermarkCut>,
    ) -> OperatorResult<Option<Timestamp>> {
        if batch.values.len() > 1 && batch.values[0].0.is_multiple_of(5) {
            cuts.push(WatermarkCut { row: 1, watermark: batch.timestamps[0] - 1 });
        }
        self.on_batch(batch)
    }
}
