//! A job closes its external transactions, however it ends.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter, node};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::job::{JobHandle, JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::exactly_once::{Numbers, Pairs, config};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Open,
    Committed,
    Aborted,
}

/// A mock external system. It records the state of each transaction, and the task attempt that began it.
#[derive(Default)]
struct Service {
    transactions: BTreeMap<String, (u32, State)>,
    /// The number of requests still to reject after the job ends.
    remaining_failures: u32,
}

#[derive(Clone, Default)]
struct Transactions(Arc<Mutex<Service>>);

impl Transactions {
    fn service(&self) -> MutexGuard<'_, Service> {
        self.0.lock()
    }

    fn count(&self, state: State) -> usize {
        self.service().transactions.values().filter(|(_, actual)| *actual == state).count()
    }
}

impl Committer for Transactions {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        let mut service = self.service();
        for id in committables {
            let id = String::from_utf8(id.clone()).map_err(OperatorError::fatal)?;
            let (_, state) = service.transactions.get_mut(&id).expect("the transaction exists");
            assert_ne!(*state, State::Aborted, "{id} is in a complete checkpoint");
            *state = State::Committed;
        }
        Ok(())
    }

    fn recover(&self, _: &str, attempt: Option<u32>, committables: &[Committable]) -> OperatorResult<()> {
        let remaining_failures = std::mem::take(&mut self.service().remaining_failures);
        if remaining_failures > 0 {
            self.service().remaining_failures = remaining_failures - 1;
            return Err(OperatorError::recoverable("the service is away"));
        }
        self.commit(committables)?;
        for (writer_attempt, state) in self.service().transactions.values_mut() {
            if *state == State::Open && attempt.is_none_or(|attempt| *writer_attempt < attempt) {
                *state = State::Aborted;
            }
        }
        Ok(())
    }
}

struct Writer {
    service: Transactions,
    attempt: u32,
    open_transactions: Vec<String>,
    fails: bool,
}

struct TransactionalSink {
    service: Transactions,
    fails: bool,
}

impl Sink<Pairs> for TransactionalSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<Pairs>>> {
        let service = self.service.clone();
        let fails = self.fails;
        Ok(Box::new(Writer { service, attempt: context.attempt, open_transactions: Vec::new(), fails }))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        Some(Arc::new(self.service.clone()))
    }
}

impl SinkWriter<Pairs> for Writer {
    fn write(&mut self, _: Pairs) -> OperatorResult<()> {
        if self.fails && self.service.count(State::Committed) > 2 {
            return Err(OperatorError::fatal("a row that nobody takes"));
        }
        if self.open_transactions.is_empty() {
            let mut service = self.service.service();
            let id = format!("{}-{}", self.attempt, service.transactions.len());
            service.transactions.insert(id.clone(), (self.attempt, State::Open));
            self.open_transactions.push(id);
        }
        Ok(())
    }

    fn prepare_commit(&mut self, _: CheckpointId) -> OperatorResult<Vec<Committable>> {
        Ok(std::mem::take(&mut self.open_transactions).into_iter().map(String::into_bytes).collect())
    }
}

fn run(service: &Transactions, fails: bool) -> JobHandle {
    let mut graph = JobGraph::new(128);
    let source = Arc::new(Numbers { pause: Duration::from_millis(1), work: Arc::default() });
    let numbers = graph.add_source("numbers", "numbers", 1, source, None, vec![]);
    let sink = node(
        "sink",
        "sink",
        Arc::new(TransactionalSink { service: service.clone(), fails }) as Arc<dyn Sink<Pairs>>,
    );
    graph.add_operator(
        1,
        vec![Input { from: numbers, exchange: Exchange::Rebalance, index: 0 }],
        sink,
        vec![],
    );
    let chain_id = new_chain_id();
    let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");
    start(graph, config(&chain_id, RestartStrategy::None), storage, None).expect("the job starts")
}

#[test]
fn cancelled_or_failed_job_leaves_no_open_transaction() {
    for fails in [false, true] {
        let service = Transactions::default();
        let job = run(&service, fails);
        while !fails && service.count(State::Committed) < 3 {
            std::thread::sleep(Duration::from_millis(1));
        }
        service.service().remaining_failures = 2;
        if !fails {
            job.cancel();
        }
        let ended = job.wait();
        assert_eq!((ended.is_err(), ended.ok()), (fails, (!fails).then_some(JobStatus::Canceled)));
        assert_eq!(service.count(State::Open), 0, "fails: {fails}");
        assert!(service.count(State::Committed) >= 3);
    }
}
