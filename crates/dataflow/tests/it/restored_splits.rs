//! A reader that restores several splits emits the watermark of the slowest one.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::job::{JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::transport::exchange::Exchange;

use crate::exactly_once::{config, wait};

pub(crate) type Times = Records<u64>;

/// A source whose splits have been read up to these event times. Each split has one more record.
struct RestoredSource(&'static [Timestamp]);

pub(crate) struct Splits(pub(crate) Vec<Split>);

impl SplitEnumerator for Splits {
    fn next_split(&mut self, _: usize) -> Assignment {
        self.0.pop().map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.0.extend(splits);
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        Ok(Vec::new())
    }
}

impl Source<Times> for RestoredSource {
    fn enumerator(&self, _: usize, _: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        let split =
            |watermark: Timestamp| Split { id: watermark.to_string(), payload: Vec::new(), watermark };
        Ok(Box::new(Splits(self.0.iter().copied().map(split).collect())))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Times>>> {
        Ok(Box::new(AllSplitsReader {
            splits: Vec::new(),
            expected_splits: self.0.len(),
            has_all_splits: false,
            read: None,
        }))
    }
}

/// A reader that returns no records until it has received all its splits.
struct AllSplitsReader {
    splits: Vec<Split>,
    expected_splits: usize,
    has_all_splits: bool,
    read: Option<String>,
}

impl SourceReader<Times> for AllSplitsReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.splits.push(split);
        self.has_all_splits = self.splits.len() == self.expected_splits;
        Ok(())
    }

    fn poll(&mut self, _: Timestamp) -> OperatorResult<Poll<Times>> {
        if let Some(split) = self.read.take() {
            return Ok(Poll::SplitEnd(split));
        }
        let Some(split) = self.splits.pop_if(|_| self.has_all_splits) else { return Ok(Poll::NeedSplit) };
        self.read = Some(split.id.clone());
        Ok(Poll::Batch { split: split.id, batch: Records::new(vec![0], vec![split.watermark + 1]) })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(self.splits.clone())
    }
}

/// Records each record's timestamp and the watermark that precedes it.
struct WatermarkRecorder(Timestamp, Arc<Mutex<Vec<(Timestamp, Timestamp)>>>);

impl Operator<Times, Times> for WatermarkRecorder {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(&mut self, _: usize, batch: Times, _: &mut dyn Output<Times>) -> OperatorResult<()> {
        self.1.lock().expect("not poisoned").extend(batch.timestamps.iter().map(|time| (*time, self.0)));
        Ok(())
    }

    fn on_watermark(&mut self, watermark: Timestamp, _: &mut dyn Output<Times>) -> OperatorResult<Timestamp> {
        self.0 = watermark;
        Ok(watermark)
    }
}

pub(crate) fn recorder(seen: &Arc<Mutex<Vec<(Timestamp, Timestamp)>>>) -> OperatorNode<Times, Times> {
    let seen = seen.clone();
    let recorder =
        move || Box::new(WatermarkRecorder(Timestamp::MIN, seen.clone())) as Box<dyn Operator<Times, Times>>;
    OperatorNode::new("note", "note", Arc::new(recorder))
}

pub(crate) fn run(graph: JobGraph) {
    let chain_id = new_chain_id();
    let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");
    let config = config(&chain_id, RestartStrategy::None);
    assert!(matches!(
        wait(start(graph, config, storage, None).expect("the job starts")).0,
        Ok(JobStatus::Finished)
    ));
}

#[test]
fn records_of_a_lagging_split_are_not_late() {
    let seen = Arc::default();
    let mut graph = JobGraph::new(1);
    graph.add_source("begun", "begun", 1, Arc::new(RestoredSource(&[0, 100])), None, vec![recorder(&seen)]);
    run(graph);
    assert_eq!(*seen.lock().expect("not poisoned"), [(1, 0), (101, 100)]);
}

/// An operator that delays the final watermark, unless its subtask has records.
struct DelayFinalWatermark {
    has_records: bool,
}

impl Operator<Times, Times> for DelayFinalWatermark {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(&mut self, _: usize, batch: Times, out: &mut dyn Output<Times>) -> OperatorResult<()> {
        self.has_records = true;
        out.emit(batch)
    }

    fn on_watermark(&mut self, watermark: Timestamp, _: &mut dyn Output<Times>) -> OperatorResult<Timestamp> {
        if watermark == Timestamp::MAX && !self.has_records {
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(watermark)
    }
}

#[test]
fn reader_without_splits_does_not_block_watermarks_even_if_forwarding_is_slow() {
    let seen = Arc::default();
    let mut graph = JobGraph::new(2);
    let from = graph.add_source("begun", "begun", 2, Arc::new(RestoredSource(&[100])), None, vec![]);
    let slow = || Box::new(DelayFinalWatermark { has_records: false }) as Box<dyn Operator<Times, Times>>;
    let slow = OperatorNode::new("slow", "slow", Arc::new(slow));
    let from =
        graph.add_operator(2, vec![Input { from, exchange: Exchange::Forward, index: 0 }], slow, vec![]);
    graph.add_operator(
        1,
        vec![Input { from, exchange: Exchange::Rebalance, index: 0 }],
        recorder(&seen),
        vec![],
    );

    run(graph);
    assert_eq!(*seen.lock().expect("not poisoned"), [(101, 100)]);
}

/// A source whose second reader starts late.
struct LateReaderSource(RestoredSource);

impl Source<Times> for LateReaderSource {
    fn enumerator(&self, readers: usize, from: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        self.0.enumerator(readers, from)
    }

    fn reader(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Times>>> {
        let reader =
            AllSplitsReader { splits: Vec::new(), expected_splits: 1, has_all_splits: false, read: None };
        Ok(Box::new(LateReader { reader, starts_late: context.subtask == 1 }))
    }
}

struct LateReader {
    reader: AllSplitsReader,
    starts_late: bool,
}

impl SourceReader<Times> for LateReader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        self.reader.add_split(split)
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Times>> {
        if std::mem::take(&mut self.starts_late) {
            std::thread::sleep(Duration::from_millis(100));
            // Simulate an empty split. A checkpoint has begun meanwhile, so its barrier is next.
            return Ok(Poll::SplitEnd("empty".into()));
        }
        self.reader.poll(now_ms)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        self.reader.snapshot()
    }
}

#[test]
fn reader_watermark_reaches_consumers_before_the_first_barrier() {
    for (splits, first) in [(&[100][..], (101, 100)), (&[100, 50], (51, 50))] {
        let seen = Arc::default();
        let mut graph = JobGraph::new(2);
        let from = graph.add_source(
            "begun",
            "begun",
            2,
            Arc::new(LateReaderSource(RestoredSource(splits))),
            None,
            vec![],
        );
        let inputs = vec![Input { from, exchange: Exchange::Rebalance, index: 0 }];
        graph.add_operator(1, inputs, recorder(&seen), vec![]);
        run(graph);
        let mut seen = std::mem::take(&mut *seen.lock().expect("not poisoned"));
        seen.sort_unstable();
        assert_eq!((seen.len(), seen[0]), (splits.len(), first));
    }
}
