//! The simulated job: a source with a range of numbers per split, and a transactional sink.
//!
//! The [`CommitLedger`] checks two invariants: everything committed is in a completed checkpoint, and no number is
//! committed twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter, node};
use streamkeeper_dataflow::api::source::{
    Assignment, Source, SourceProgress, SourceReader, Split, SplitEnumerator,
};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::{Config, RECOVERY_PATH};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::planner::{JobInputs, JobPlan, PlanError, Planner};

const SPLITS: u64 = 24;
const PER_SPLIT: u64 = 8;

/// The total count of numbers that the source emits.
pub(super) const TOTAL_NUMBERS: u64 = SPLITS * PER_SPLIT;

/// The uids of the source (vertex 0) and the sink (vertex 1).
pub(super) const SOURCE: &str = "numbers";
pub(super) const SINK: &str = "sink";

type Numbers = Records<u64>;

/// The unread part of a split.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct NumberRange {
    pub(super) next: u64,
    pub(super) end: u64,
}

impl NumberRange {
    pub(super) fn from_split(split: &Split) -> Self {
        serde_json::from_slice(&split.payload).expect("a range")
    }

    pub(super) fn split(&self, id: &str) -> Split {
        let payload = serde_json::to_vec(self).expect("JSON");
        Split { id: id.into(), payload, watermark: i64::MIN }
    }
}

/// The numbers that a sink subtask wrote between two barriers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Transaction {
    pub(super) id: String,
    pub(super) job: JobId,
    pub(super) subtask: usize,
    pub(super) attempt: u32,
    pub(super) numbers: Vec<u64>,
}

/// The sink's committed transactions, and those that it is allowed to commit.
#[derive(Default)]
pub(super) struct CommitLedger {
    /// Transactions in completed checkpoints.
    pub(super) durable: BTreeMap<String, Transaction>,
    /// Committed transactions.
    pub(super) committed: BTreeSet<String>,
    /// The committed numbers of each job.
    pub(super) numbers: BTreeSet<(JobId, u64)>,
    /// The number of upcoming sink task starts that fail because the sink is unreachable.
    pub(super) failing_sink_starts: usize,
    /// The sink rejects the credentials of job versions before this one.
    pub(super) first_authorized_version: u32,
    /// The tasks of job versions before this one hang, and pass no barrier.
    pub(super) first_responsive_version: u32,
    /// The versions whose shadow job's last checkpoint was deleted, so that it cannot be grafted.
    pub(super) unstaged_versions: BTreeSet<u32>,
    /// How many numbers the sources have emitted, including repetitions.
    pub(super) emitted_count: u64,
    pub(super) is_verbose: bool,
}

impl CommitLedger {
    pub(super) fn trace(&self, message: impl FnOnce() -> String) {
        if self.is_verbose {
            println!("      {}", message());
        }
    }
}

/// The job, and the ledger that all simulated processes share.
#[derive(Clone)]
pub(super) struct SimulatedJob {
    pub(super) ledger: Arc<Mutex<CommitLedger>>,
    pub(super) parallelism: usize,
    /// The configuration key and value that make the job elastic, if it is.
    pub(super) scheduler: Option<(&'static str, &'static str)>,
    /// Whether JobManagers trust ZooKeeper's checkpoint pointer without comparing it with the storage. Tests
    /// set this to show what the comparison prevents.
    pub(super) trusts_pointer: bool,
    /// Whether the scenario cancels and fails jobs.
    pub(super) may_end: bool,
    /// The version of the job whose credentials the sink presents.
    pub(super) version: u32,
}

/// The number of the upgrade that has installed a spec.
pub(super) fn version_of(spec: &JobSpec) -> u32 {
    spec.details
        .unknown
        .get("version")
        .and_then(|version| version.as_u64())
        .map_or(0, |version| version as u32)
}

impl SimulatedJob {
    fn graph(&self, parallelism: usize) -> JobGraph {
        let mut graph = JobGraph::new(8);
        let from = graph.add_source(SOURCE, SOURCE, parallelism, Arc::new(self.clone()), None, vec![]);
        let sink = node(SINK, SINK, Arc::new(self.clone()) as Arc<dyn Sink<Numbers>>);
        let input = Input { from, exchange: Exchange::Rebalance, index: 0 };
        graph.add_operator(parallelism, vec![input], sink, vec![]);
        graph
    }

    /// The job's spec, with its configuration.
    pub(super) fn spec(&self) -> JobSpec {
        let entries = [
            ("execution.checkpointing.interval", "40 ms"),
            ("execution.checkpointing.timeout", "3 s"),
            ("execution.checkpointing.tolerable-failed-checkpoints", "1000000"),
            ("execution.checkpointing.num-retained", "2"),
            ("restart-strategy.type", "fixed-delay"),
            ("restart-strategy.fixed-delay.attempts", "1000000"),
            ("restart-strategy.fixed-delay.delay", "10 ms"),
            ("jobmanager.adaptive-scheduler.submission.resource-stabilization-timeout", "100 ms"),
            ("jobmanager.adaptive-scheduler.executing.cooldown-after-rescaling", "100 ms"),
        ];
        let entries = entries.into_iter().chain(self.scheduler);
        let configuration = entries.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        JobSpec { name: "numbers".into(), configuration, ..JobSpec::default() }
    }
}

impl Planner for SimulatedJob {
    fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
        let mut config = Config::default();
        // A job cannot import the checkpoint of another simulated storage, so it starts without state.
        for (key, value) in spec.configuration.iter().filter(|(key, _)| *key != RECOVERY_PATH) {
            config.set(key, value)?;
        }
        let mut settings = config.job();
        settings.buffer_timeout = Duration::ZERO;
        let job = Self { version: version_of(spec), ..self.clone() };
        let graph =
            job.graph(if spec.parallelism > 0 { spec.parallelism as usize } else { self.parallelism });
        Ok(JobPlan { inputs: Some(Arc::new(job)), ..JobPlan::new(spec.name.clone(), graph, settings) })
    }
}

impl JobInputs for SimulatedJob {
    /// A takeover calls this just before its graft, so it fails where the graft would.
    fn gaps(&self, _: &[SourceProgress]) -> Result<BTreeMap<String, String>, PlanError> {
        if self.ledger.lock().unstaged_versions.contains(&self.version) {
            return Err("the checkpoint of the shadow job no longer exists".into());
        }
        Ok(BTreeMap::new())
    }
}

struct RangeEnumerator(Vec<Split>);

impl SplitEnumerator for RangeEnumerator {
    fn next_split(&mut self, _subtask: usize) -> Assignment {
        self.0.pop().map_or(Assignment::NoMoreSplits, Assignment::Split)
    }

    fn add_splits_back(&mut self, splits: Vec<Split>) {
        self.0.extend(splits);
    }

    fn snapshot(&self) -> OperatorResult<Vec<u8>> {
        serde_json::to_vec(&self.0).map_err(OperatorError::fatal)
    }
}

/// The error for creating a reader or writer, which never happens because the simulation models the tasks.
fn no_real_tasks_error<T>() -> OperatorResult<T> {
    Err(OperatorError::fatal("a simulation has no tasks"))
}

impl Source<Numbers> for SimulatedJob {
    fn enumerator(&self, _: usize, restored: Option<&[u8]>) -> OperatorResult<Box<dyn SplitEnumerator>> {
        if let Some(bytes) = restored {
            return Ok(Box::new(RangeEnumerator(
                serde_json::from_slice(bytes).map_err(OperatorError::fatal)?,
            )));
        }
        let range = |n: u64| NumberRange { next: n * PER_SPLIT, end: (n + 1) * PER_SPLIT };
        let splits = (0..SPLITS).map(|n| range(n).split(&format!("split-{n}"))).collect();
        Ok(Box::new(RangeEnumerator(splits)))
    }

    fn reader(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Numbers>>> {
        no_real_tasks_error()
    }
}

impl Sink<Numbers> for SimulatedJob {
    fn writer(&self, _: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<Numbers>>> {
        no_real_tasks_error()
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        Some(Arc::new(self.clone()))
    }
}

impl Committer for SimulatedJob {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        let mut ledger = self.ledger.lock();
        if self.version < ledger.first_authorized_version {
            return Err(OperatorError::recoverable("the password is wrong"));
        }
        for committable in committables {
            let transaction: Transaction =
                serde_json::from_slice(committable).map_err(OperatorError::fatal)?;
            let durable = ledger.durable.get(&transaction.id);
            assert_eq!(durable, Some(&transaction), "it is committed, but in no completed checkpoint");
            if ledger.committed.insert(transaction.id.clone()) {
                ledger.trace(|| format!("committed {}: {:?}", transaction.id, transaction.numbers));
                for number in transaction.numbers {
                    assert!(ledger.numbers.insert((transaction.job, number)), "{number} is committed twice");
                }
            }
        }
        Ok(())
    }

    fn recover(&self, _: &str, _: Option<u32>, committables: &[Committable]) -> OperatorResult<()> {
        let mut ledger = self.ledger.lock();
        if ledger.failing_sink_starts > 0 {
            ledger.failing_sink_starts -= 1;
            return Err(OperatorError::recoverable("the sink is away"));
        }
        drop(ledger);
        self.commit(committables)
    }
}
