//! A task that hangs in a call cannot be stopped: its job ends without it, and it is listed until the call
//! returns.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Sink, node};
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::executor::cancellation::{CancellationConfig, left_behind};
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::job::{JobConfig, JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::transport::exchange::Exchange;

use crate::exactly_once::{CollectSink, Committed, Pairs, config};

/// A source that signals when it starts to hang, and blocks until it is released.
#[derive(Clone)]
struct HangingSource {
    hangs: mpsc::Sender<()>,
    is_released: Arc<AtomicBool>,
}

impl Source<Pairs> for HangingSource {
    fn enumerator(&self, _: usize, _: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(Box::new(SingleSplitEnumerator(true)))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Pairs>>> {
        Ok(Box::new(self.clone()))
    }
}

struct SingleSplitEnumerator(bool);

impl SplitEnumerator for SingleSplitEnumerator {
    fn next_split(&mut self, _: usize) -> Assignment {
        let split = Split { id: "a".into(), payload: Vec::new(), watermark: Timestamp::MIN };
        if std::mem::take(&mut self.0) { Assignment::Split(split) } else { Assignment::NoMoreSplits }
    }

    fn add_splits_back(&mut self, _: Vec<Split>) {}

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        Ok(Vec::new())
    }
}

impl SourceReader<Pairs> for HangingSource {
    fn add_split(&mut self, _: Split) -> OperatorResult<()> {
        Ok(())
    }

    fn poll(&mut self, _: Timestamp) -> OperatorResult<Poll<Pairs>> {
        let _ = self.hangs.send(());
        while !self.is_released.load(Ordering::SeqCst) {
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(Poll::NeedSplit)
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(Vec::new())
    }
}

#[test]
fn hanging_task_does_not_block_the_end_of_the_job() {
    let (hangs, hung) = mpsc::channel();
    let is_released = Arc::new(AtomicBool::new(false));
    let source = Arc::new(HangingSource { hangs, is_released: is_released.clone() });

    let mut graph = JobGraph::new(128);
    let stuck = graph.add_source("stuck", "stuck", 1, source, None, vec![]);
    let sink = Arc::new(CollectSink(Committed::default())) as Arc<dyn Sink<Pairs>>;
    let input = Input { from: stuck, exchange: Exchange::Rebalance, index: 0 };
    graph.add_operator(1, vec![input], node("sink", "sink", sink), vec![]);

    let chain_id = new_chain_id();
    let cancellation =
        CancellationConfig { timeout: Some(Duration::from_millis(20)), ..CancellationConfig::default() };
    let config = JobConfig { cancellation, ..config(&chain_id, RestartStrategy::None) };
    let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");
    let job = start(graph, config, storage, None).expect("the job starts");

    hung.recv().expect("the reader is polled");
    job.cancel();
    assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Canceled);
    let is_listed = || left_behind().iter().any(|task| task.task == "stuck (subtask 0)");
    assert!(is_listed());

    is_released.store(true, Ordering::SeqCst);
    while is_listed() {
        std::thread::sleep(Duration::from_millis(1));
    }
}
