//! With a fast source and a slow operator, little data is in flight, so barriers pass quickly.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::job::{JobConfig, JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::transport::exchange::Exchange;

use crate::exactly_once::{Pairs, config};

const ROWS: u64 = 1024;

/// An unbounded source that emits rows as fast as they are consumed, and counts them.
#[derive(Clone)]
struct UnboundedSource(Arc<AtomicU64>);

impl Source<Pairs> for UnboundedSource {
    fn enumerator(&self, _: usize, _: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Ok(Box::new(self.clone()))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Pairs>>> {
        Ok(Box::new(self.clone()))
    }
}

impl SplitEnumerator for UnboundedSource {
    fn next_split(&mut self, _: usize) -> Assignment {
        Assignment::Split(Split { id: "a".into(), payload: Vec::new(), watermark: Timestamp::MIN })
    }

    fn add_splits_back(&mut self, _: Vec<Split>) {}

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        Ok(Vec::new())
    }
}

impl SourceReader<Pairs> for UnboundedSource {
    fn add_split(&mut self, _: Split) -> OperatorResult<()> {
        Ok(())
    }

    fn poll(&mut self, _: Timestamp) -> OperatorResult<Poll<Pairs>> {
        self.0.fetch_add(ROWS, Ordering::SeqCst);
        let batch = Records::new(vec![(0, 0); ROWS as usize], vec![0; ROWS as usize]);
        Ok(Poll::Batch { split: "a".into(), batch })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        Ok(Vec::new())
    }
}

/// A slow operator that reports the number of in-flight rows at each barrier.
struct SlowOperator {
    produced: Arc<AtomicU64>,
    consumed: u64,
    in_flight: mpsc::Sender<u64>,
}

impl Operator<Pairs, Pairs> for SlowOperator {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(&mut self, _: usize, batch: Pairs, _: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        std::thread::sleep(Duration::from_millis(20));
        self.consumed += batch.values.len() as u64;
        Ok(())
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let _ = self.in_flight.send(self.produced.load(Ordering::SeqCst) - self.consumed);
        Ok(None)
    }
}

#[test]
fn rows_ahead_of_a_barrier_are_limited_by_consumer_speed_not_channel_capacity() {
    let produced = Arc::new(AtomicU64::new(0));
    let (in_flight, in_flight_counts) = mpsc::channel();

    let mut graph = JobGraph::new(128);
    let source =
        graph.add_source("source", "source", 1, Arc::new(UnboundedSource(produced.clone())), None, vec![]);
    let slow = OperatorNode::new(
        "slow",
        "slow",
        Arc::new(move || {
            let produced = produced.clone();
            let in_flight = in_flight.clone();
            Box::new(SlowOperator { produced, consumed: 0, in_flight }) as Box<dyn Operator<_, _>>
        }),
    );
    let input = Input { from: source, exchange: Exchange::Rebalance, index: 0 };
    graph.add_operator(1, vec![input], slow, vec![]);

    let chain_id = new_chain_id();
    let config = JobConfig { channel_capacity_bytes: 1 << 20, ..config(&chain_id, RestartStrategy::None) };
    let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");
    let job = start(graph, config, storage, None).expect("the job starts");

    // The channel has room for 42 batches, but the operator processes at most 10 batches in 200 ms.
    let short_backlog = in_flight_counts.iter().take(20).find(|rows| *rows <= 15 * ROWS);
    assert!(short_backlog.is_some());
    let later: Vec<u64> = in_flight_counts.iter().take(3).collect();
    assert!(later.iter().all(|rows| *rows <= 15 * ROWS), "{later:?}");

    job.cancel();
    assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Canceled);
}
