//! Barriers at a source that is paused within a transaction.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::source::{Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::fencing::Writer;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::data::element::{Barrier, BarrierKind};
use streamkeeper_dataflow::executor::order::{Deployment, Order, Report};
use streamkeeper_dataflow::graph::JobGraph;

use crate::exactly_once::{Numbers, Pairs};
use crate::workers::start_single_worker;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A transaction whose end arrives only after a barrier has waited for it.
#[derive(Clone)]
struct Transaction {
    begun: mpsc::Sender<()>,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Phase {
    Unread,
    Begun,
    Awaited,
    Committed,
}

impl Source<Pairs> for Transaction {
    fn enumerator(
        &self,
        parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        Numbers { pause: Duration::ZERO, work: Arc::default() }.enumerator(parallelism, restored)
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Pairs>>> {
        Ok(Box::new(self.clone()))
    }
}

impl SourceReader<Pairs> for Transaction {
    fn add_split(&mut self, _: Split) -> OperatorResult<()> {
        Ok(())
    }

    fn poll(&mut self, _: Timestamp) -> OperatorResult<Poll<Pairs>> {
        match self.phase {
            Phase::Unread => {
                self.phase = Phase::Begun;
                self.begun.send(()).expect("the test is waiting");
            }
            Phase::Awaited => self.phase = Phase::Committed,
            Phase::Begun | Phase::Committed => return Ok(Poll::WaitUntil(Timestamp::MAX)),
        }
        Ok(Poll::Batch { split: String::new(), batch: Records::new(Vec::new(), Vec::new()) })
    }

    fn is_in_transaction(&self) -> bool {
        self.phase != Phase::Committed
    }

    fn defers_checkpoint(&mut self) -> bool {
        if self.phase == Phase::Begun {
            self.phase = Phase::Awaited;
        }
        self.is_in_transaction()
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        assert_eq!(self.phase, Phase::Committed);
        Ok(Vec::new())
    }
}

#[test]
fn paused_source_finishes_its_transaction_for_a_barrier() {
    let (begun, has_begun) = mpsc::channel();
    let source: Arc<dyn Source<Pairs>> = Arc::new(Transaction { begun, phase: Phase::Unread });
    let mut graph = JobGraph::new(128);
    graph.add_source("log", "log", 1, source, None, vec![]);

    let (executor, inbox, worker) = start_single_worker(&Arc::new(graph));
    executor.order(Order::Deploy(Deployment {
        vertices: [(0, 0)].into(),
        writer: Writer::default(),
        oldest_attempt: 0,
        follows_lost_tasks: false,
        slots: vec![worker],
        restore: None,
        config: Arc::default(),
        splits: Vec::new(),
        limits: Vec::new(),
    }));
    has_begun.recv_timeout(TIMEOUT).expect("the source reads");

    executor.pause_sources(true);
    executor.order(Order::Trigger(Barrier {
        checkpoint: 1,
        kind: BarrierKind::Checkpoint,
        config: Arc::default(),
        savepoint: None,
        builds_on: None,
    }));
    while !matches!(inbox.recv_timeout(TIMEOUT).expect("the barrier passes"), Report::Snapshot { .. }) {}
    executor.close();
}
