//! A source emits every watermark that an operator waits for, and others only at intervals.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{
    Poll, Source, SourceReader, Split, SplitEnumerator, WatermarkGenerator, WatermarkStrategy,
};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::graph::JobGraph;

use crate::restored_splits::{Splits, Times, recorder, run};

const LAST_TIME: Timestamp = 2000;

/// Returns one record per batch, with the times 1 to [`LAST_TIME`]. Before the last record, it runs dry for longer
/// than the interval.
#[derive(Default)]
struct Counter {
    split: Option<Split>,
    time: Timestamp,
    dry_until: Option<Timestamp>,
}

impl Source<Times> for Counter {
    fn enumerator(&self, _: usize, _: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(Box::new(Splits(vec![Split { id: "only".into(), payload: Vec::new(), watermark: 0 }])))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Times>>> {
        Ok(Box::new(Self::default()))
    }
}

impl SourceReader<Times> for Counter {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.split = Some(split);
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Times>> {
        if let Some(split) = self.split.take_if(|_| self.time == LAST_TIME) {
            return Ok(Poll::SplitEnd(split.id));
        }
        let Some(split) = &self.split else { return Ok(Poll::NeedSplit) };
        if self.time == LAST_TIME - 1 {
            let dry_until = *self.dry_until.get_or_insert(now_ms + 250);
            if now_ms < dry_until {
                return Ok(Poll::WaitUntil(dry_until));
            }
        }

        self.time += 1;
        Ok(Poll::Batch { split: split.id.clone(), batch: Records::new(vec![0], vec![self.time]) })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(Vec::from_iter(self.split.clone()))
    }
}

#[derive(Clone)]
struct LatestTime {
    is_waited_for: bool,
    /// Only the multiples of this step are significant.
    step: Timestamp,
}

impl WatermarkStrategy<Times> for LatestTime {
    fn generator(&self, _: Timestamp) -> Box<dyn WatermarkGenerator<Times>> {
        Box::new(self.clone())
    }

    fn is_waited_for(&self) -> bool {
        self.is_waited_for
    }

    fn next_significant_watermark(&self, emitted: Timestamp) -> Timestamp {
        (emitted.max(-1).div_euclid(self.step) + 1) * self.step
    }
}

impl WatermarkGenerator<Times> for LatestTime {
    fn on_batch(&mut self, batch: &mut Times) -> OperatorResult<Option<Timestamp>> {
        Ok(batch.timestamps.last().copied())
    }
}

/// The watermark before each record.
fn watermarks(strategy: LatestTime) -> Vec<Timestamp> {
    let seen = Arc::default();
    let source = Arc::new(Counter::default());
    let mut graph = JobGraph::new(1);
    graph.add_source("times", "times", 1, source, Some(Arc::new(strategy)), vec![recorder(&seen)]);
    run(graph);

    let seen = seen.lock().expect("not poisoned");
    seen.iter().map(|(_, watermark)| *watermark).collect()
}

#[test]
fn awaited_watermark_follows_each_batch() {
    assert_eq!(watermarks(LatestTime { is_waited_for: true, step: 1 }), Vec::from_iter(0..LAST_TIME));
}

#[test]
fn unused_watermark_advances_only_at_intervals() {
    let started = Instant::now();
    let watermarks = watermarks(LatestTime { is_waited_for: false, step: 1 });
    let interval_count = started.elapsed().as_millis() as usize / 200;

    assert_eq!(watermarks.last(), Some(&(LAST_TIME - 1)));
    let distinct = BTreeSet::from_iter(watermarks);
    assert!(distinct.len() <= interval_count + 2, "{distinct:?}");
}

#[test]
fn watermark_within_a_window_advances_only_at_intervals() {
    let step = 300;
    let started = Instant::now();
    let watermarks = watermarks(LatestTime { is_waited_for: true, step });
    let interval_count = started.elapsed().as_millis() as usize / 200;

    for (previous_time, watermark) in (0..).zip(&watermarks) {
        assert_eq!(watermark / step, previous_time / step, "a window's end is never delayed");
    }
    assert_eq!(watermarks.last(), Some(&(LAST_TIME - 1)));
    let distinct = BTreeSet::from_iter(watermarks);
    assert!(distinct.len() <= (LAST_TIME / step) as usize + interval_count + 2, "{distinct:?}");
}
