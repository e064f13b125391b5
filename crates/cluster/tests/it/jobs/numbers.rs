//! A test job with known output: it counts a sequence of numbers by key, and writes to a transactional sink.
//! Its source reads only as many numbers as the test allows.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use streamkeeper_cluster::{JobPlan, PlanError, Planner};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::api::results::Results;
use streamkeeper_dataflow::api::sink::{Committable, Committer, Sink, SinkWriter, node};
use streamkeeper_dataflow::api::source::{Assignment, Poll, Source, SourceReader, Split, SplitEnumerator};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::data::key_group::{KeySelector, hash_i64, key_group};
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

type Pairs = Records<(i64, i64)>;
type Rows = Vec<(i64, i64)>;

const SPLITS: u64 = 9;
const NUMBERS_PER_SPLIT: u64 = 2_000;
const BATCH_ROWS: u64 = 50;
const KEYS: i64 = 11;

/// The total count of numbers that the source emits.
pub(crate) const TOTAL_NUMBERS: u64 = SPLITS * NUMBERS_PER_SPLIT;

/// The state that a test shares with the job's tasks in all processes.
#[derive(Clone, Default)]
pub(crate) struct Numbers {
    /// How many numbers may still be read.
    pub(crate) allowed: Arc<AtomicU64>,
    /// How many numbers have been read.
    pub(crate) read: Arc<AtomicU64>,
    committed: Arc<Mutex<BTreeMap<String, Rows>>>,
    /// Holding this lock blocks the sink's writers.
    pub(crate) sink_lock: Arc<Mutex<()>>,
    /// If it is set, planning fails with this error.
    pub(crate) plan_error: Arc<Mutex<Option<PlanError>>>,
}

impl Numbers {
    /// Allows the sources to read `count` more numbers.
    pub(crate) fn allow(&self, count: u64) {
        self.allowed.fetch_add(count, Ordering::SeqCst);
    }

    /// Asserts that each number was committed exactly once, and that the per-key counts are correct.
    pub(crate) fn assert_exactly_once(&self) {
        let committed = self.committed.lock().unwrap();
        let mut rows: Rows = committed.values().flatten().copied().collect();
        rows.sort_unstable();
        let numbers: Vec<i64> = rows.iter().map(|(number, _)| *number).collect();
        assert_eq!(numbers, (0..TOTAL_NUMBERS as i64).collect::<Vec<_>>(), "each number exactly once");
        let mut counts: HashMap<i64, Vec<i64>> = HashMap::new();
        for (number, count) in rows {
            counts.entry(number % KEYS).or_default().push(count);
        }
        for (key, mut counts) in counts {
            counts.sort_unstable();
            assert_eq!(counts, (1..=counts.len() as i64).collect::<Vec<_>>(), "counts of key {key}");
        }
    }

    /// How many rows are committed.
    pub(crate) fn committed(&self) -> usize {
        self.committed.lock().unwrap().values().map(Vec::len).sum()
    }

    /// Builds the job graph. `version` is the job's name, which selects a variant of the job.
    fn graph(&self, version: &str, parallelism: usize) -> JobGraph {
        let mut graph = JobGraph::new(128);
        let numbers =
            graph.add_source("numbers", "numbers", parallelism, Arc::new(self.clone()), None, vec![]);

        let fails = version == "fails";
        let count = OperatorNode::new(
            if version == "unlike" { "another" } else { "count" },
            "count",
            Arc::new(move || {
                Box::new(CountPerKey { fails, ..CountPerKey::default() }) as Box<dyn Operator<_, _>>
            }),
        );
        let input = Input { from: numbers, exchange: Exchange::Hash(Arc::new(ByKey)), index: 0 };
        let counted = graph.add_operator(parallelism, vec![input], count, vec![]);

        if version == "query" {
            let results = Results::default();
            graph.results = Some(results.clone());
            let sink = node("sink", "sink", Arc::new(results) as Arc<dyn Sink<Pairs>>);
            let input = Input { from: counted, exchange: Exchange::Rebalance, index: 0 };
            graph.add_operator(1, vec![input], sink, vec![]);
            return graph;
        }

        // Give each job named `version…` its own sink uid, so that its sink does not inherit the state of
        // other versions.
        let uid = if version.starts_with("version") { version } else { "sink" };
        let sink = node(uid, "sink", Arc::new(self.clone()) as Arc<dyn Sink<Pairs>>);
        let input = Input { from: counted, exchange: Exchange::Rebalance, index: 0 };
        graph.add_operator(parallelism, vec![input], sink, vec![]);
        graph
    }
}

/// The job's name selects the behaviour: `query` has a client that fetches its rows, `wrong` cannot be
/// planned, `fails` fails at startup, and `unlike` has incompatible state. Any other name is the normal job,
/// with its spec's parallelism.
impl Planner for Numbers {
    fn plan(&self, spec: &JobSpec) -> Result<JobPlan, PlanError> {
        if let Some(error) = &*self.plan_error.lock().unwrap() {
            return Err(error.clone());
        }
        if spec.name == "wrong" {
            return Err("there is no such table".into());
        }
        let mut config = Config::default();
        for (key, value) in &spec.configuration {
            config.set(key, value)?;
        }
        let graph = self.graph(&spec.name, spec.parallelism as usize);
        Ok(JobPlan::new(spec.name.clone(), graph, config.job()))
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

impl Source<Pairs> for Numbers {
    fn enumerator(
        &self,
        _parallelism: usize,
        restored: Option<&[u8]>,
    ) -> OperatorResult<Box<dyn SplitEnumerator>> {
        if let Some(bytes) = restored {
            return Ok(Box::new(RangeEnumerator(
                serde_json::from_slice(bytes).map_err(OperatorError::fatal)?,
            )));
        }
        let split = |n: u64| Split {
            id: format!("split-{n}"),
            payload: [(n * NUMBERS_PER_SPLIT).to_le_bytes(), ((n + 1) * NUMBERS_PER_SPLIT).to_le_bytes()]
                .concat(),
            watermark: Timestamp::MIN,
        };
        Ok(Box::new(RangeEnumerator((0..SPLITS).map(split).collect())))
    }

    fn reader(&self, _context: &OperatorContext) -> OperatorResult<Box<dyn SourceReader<Pairs>>> {
        Ok(Box::new(Reader { splits: Vec::new(), numbers: self.clone() }))
    }
}

struct Reader {
    /// Each split's id, next number and end.
    splits: Vec<(String, u64, u64)>,
    numbers: Numbers,
}

impl SourceReader<Pairs> for Reader {
    fn add_split(&mut self, split: Split) -> OperatorResult<()> {
        let number = |at: usize| u64::from_le_bytes(split.payload[at..at + 8].try_into().unwrap());
        self.splits.push((split.id.clone(), number(0), number(8)));
        Ok(())
    }

    fn poll(&mut self, now_ms: Timestamp) -> OperatorResult<Poll<Pairs>> {
        let Some((id, next, end)) = self.splits.last_mut() else { return Ok(Poll::NeedSplit) };
        if next == end {
            return Ok(Poll::SplitEnd(self.splits.pop().unwrap().0));
        }
        let until = (*next + BATCH_ROWS).min(*end);
        let take = |allowed: u64| allowed.checked_sub(until - *next);
        if self.numbers.allowed.try_update(Ordering::SeqCst, Ordering::SeqCst, take).is_err() {
            return Ok(Poll::WaitUntil(now_ms + 5));
        }
        self.numbers.read.fetch_add(until - *next, Ordering::SeqCst);
        let numbers = *next as i64..until as i64;
        *next = until;
        let batch = Records::new(numbers.clone().map(|n| (n % KEYS, n)).collect(), numbers.collect());
        Ok(Poll::Batch { split: id.clone(), batch })
    }

    fn snapshot(&mut self) -> OperatorResult<Vec<Split>> {
        let split = |(id, next, end): &(String, u64, u64)| Split {
            id: id.clone(),
            payload: [next.to_le_bytes(), end.to_le_bytes()].concat(),
            watermark: Timestamp::MIN,
        };
        Ok(self.splits.iter().map(split).collect())
    }
}

struct ByKey;

impl KeySelector<Pairs> for ByKey {
    fn hash(&self, batch: &Pairs, hashes: &mut Vec<u64>) -> Result<(), OperatorError> {
        hashes.clear();
        hashes.extend(batch.values.iter().map(|(key, _)| hash_i64(*key)));
        Ok(())
    }
}

/// Counts per key and emits `(number, count)`.
#[derive(Default)]
struct CountPerKey {
    counts: HashMap<i64, i64>,
    max_parallelism: u16,
    fails: bool,
}

impl Operator<Pairs, Pairs> for CountPerKey {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.max_parallelism = context.max_parallelism;
        if self.fails {
            return Err(OperatorError::recoverable("this version fails"));
        }
        for frame in context.restored.keyed("counts", "i64 to i64")? {
            let (_, bytes) = &frame?;
            let (key, count): (i64, i64) = serde_json::from_slice(bytes).map_err(OperatorError::fatal)?;
            assert!(self.counts.insert(key, count).is_none(), "key {key} was restored twice");
        }
        Ok(())
    }

    fn on_batch(&mut self, _input: usize, batch: Pairs, out: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        let counted = batch.values.iter().map(|(key, number)| {
            let count = self.counts.entry(*key).or_default();
            *count += 1;
            (*number, *count)
        });
        let values = counted.collect();
        out.emit(Records::new(values, batch.timestamps))
    }

    fn snapshot(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        let counts = self.counts.clone();
        let max = self.max_parallelism;
        Ok(Some(Box::new(move |writer| {
            for (key, count) in counts {
                let bytes = serde_json::to_vec(&(key, count)).map_err(OperatorError::fatal)?;
                writer.keyed("counts", "i64 to i64", key_group(hash_i64(key), max), bytes);
            }
            Ok(())
        })))
    }
}

/// Commits are idempotent.
impl Committer for Numbers {
    fn commit(&self, committables: &[Committable]) -> OperatorResult<()> {
        for committable in committables {
            let (id, rows): (String, Rows) =
                serde_json::from_slice(committable).map_err(OperatorError::fatal)?;
            self.committed.lock().unwrap().insert(id, rows);
        }
        Ok(())
    }

    fn recover(
        &self,
        _chain_id: &str,
        _attempt: Option<u32>,
        committables: &[Committable],
    ) -> OperatorResult<()> {
        self.commit(committables)
    }
}

impl Sink<Pairs> for Numbers {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<Pairs>>> {
        Ok(Box::new(Writer {
            subtask: context.subtask,
            attempt: context.attempt,
            rows: Vec::new(),
            sink_lock: self.sink_lock.clone(),
        }))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        Some(Arc::new(self.clone()))
    }
}

struct Writer {
    subtask: usize,
    attempt: u32,
    rows: Rows,
    sink_lock: Arc<Mutex<()>>,
}

impl SinkWriter<Pairs> for Writer {
    fn write(&mut self, batch: Pairs) -> OperatorResult<()> {
        drop(self.sink_lock.lock().unwrap());
        self.rows.extend(batch.values);
        Ok(())
    }

    fn prepare_commit(&mut self, checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        if self.rows.is_empty() {
            return Ok(Vec::new());
        }
        let id = format!("{checkpoint}-{}-{}", self.subtask, self.attempt);
        Ok(vec![serde_json::to_vec(&(id, std::mem::take(&mut self.rows))).map_err(OperatorError::fatal)?])
    }
}

/// Builds a spec of the numbers job, with frequent checkpoints and fast restarts.
pub(crate) fn spec(name: &str, parallelism: u32) -> JobSpec {
    let configuration = [
        ("execution.checkpointing.interval", "20 ms"),
        ("restart-strategy.type", "fixed-delay"),
        ("restart-strategy.fixed-delay.attempts", "1000000"),
        ("restart-strategy.fixed-delay.delay", "10 ms"),
    ];
    JobSpec {
        name: name.into(),
        parallelism,
        configuration: configuration.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect(),
        ..JobSpec::default()
    }
}

/// The timeout for expected events.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(40);
