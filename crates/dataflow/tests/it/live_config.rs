//! Live configuration changes. Each row sees the same revision before and after a shuffle. Committed
//! revisions never decrease under failures, and a restore starts with the checkpoint's revision.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::api::sink::{Sink, node};
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::{location::locate, storage::CheckpointStorage};
use streamkeeper_dataflow::data::batch::Records;
use streamkeeper_dataflow::data::live_config::{ConfigDocument, ConfigSnapshot};
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::job::{JobHandle, JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use crate::exactly_once::{
    ByKey, CollectSink, Committed, FAST_RESTART, Numbers, Pairs, ROWS_PER_SPLIT, SPLITS, config, wait,
};

fn revision(revision: u64) -> Arc<ConfigSnapshot> {
    let document = ConfigDocument { revision, data: serde_json::json!({"threshold": revision * 10}) };
    Arc::new(ConfigSnapshot::from_iter([("rules".to_owned(), document)]))
}

/// Decides whether to inject a failure. Called for each batch downstream of the shuffle.
type Fuse = Arc<dyn Fn() -> bool + Send + Sync>;

fn disarmed_fuse() -> Fuse {
    Arc::new(|| false)
}

/// Tags each number with the active revision, which must be the same before and after the shuffle. Buffers
/// one batch, at most until the next barrier.
struct RevisionTagger {
    is_first: bool,
    buffered: Option<Pairs>,
    revision: i64,
    fails: Fuse,
}

impl Operator<Pairs, Pairs> for RevisionTagger {
    fn open(&mut self, _context: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_config(&mut self, config: &Arc<ConfigSnapshot>) -> OperatorResult<()> {
        self.revision = config.revision("rules").unwrap_or(0) as i64;
        Ok(())
    }

    fn on_batch(&mut self, _input: usize, batch: Pairs, out: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        if (self.fails)() {
            return Err(OperatorError::recoverable("the fuse is blown"));
        }
        match self.buffered.replace(batch) {
            Some(batch) => self.stamp(batch, out),
            None => Ok(()),
        }
    }

    fn flush(&mut self, out: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        match self.buffered.take() {
            Some(batch) => self.stamp(batch, out),
            None => Ok(()),
        }
    }

    fn finish(&mut self, out: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        self.flush(out)
    }
}

impl RevisionTagger {
    fn stamp(&mut self, batch: Pairs, out: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        let stamp = |(a, b): &(i64, i64)| {
            if self.is_first {
                return Ok((*b, self.revision));
            }
            match *b == self.revision {
                true => Ok((*a, *b)),
                false => Err(OperatorError::fatal(format!("row {a}: revision {b}, then {}", self.revision))),
            }
        };
        let values = batch.values.iter().map(stamp).collect::<OperatorResult<_>>()?;
        out.emit(Records::new(values, batch.timestamps))
    }
}

fn graph(parallelism: (usize, usize), pause: Duration, fuse: &Fuse, committed: &Committed) -> JobGraph {
    let mut graph = JobGraph::new(128);
    let stamp = |name: &str, is_first: bool| {
        let fuse = if is_first { disarmed_fuse() } else { fuse.clone() };
        let make = move || {
            Box::new(RevisionTagger { is_first, buffered: None, revision: -1, fails: fuse.clone() })
                as Box<dyn Operator<Pairs, Pairs>>
        };
        OperatorNode::new(name, name, Arc::new(make))
    };

    let source = Arc::new(Numbers { pause, work: Arc::default() });
    let numbers =
        graph.add_source("numbers", "numbers", parallelism.0, source, None, vec![stamp("first", true)]);
    let input = Input { from: numbers, exchange: Exchange::Hash(Arc::new(ByKey)), index: 0 };
    let second = graph.add_operator(parallelism.1, vec![input], stamp("second", false), vec![]);

    let sink = node("sink", "sink", Arc::new(CollectSink(committed.clone())) as Arc<dyn Sink<Pairs>>);
    graph.add_operator(
        1,
        vec![Input { from: second, exchange: Exchange::Rebalance, index: 0 }],
        sink,
        vec![],
    );
    graph
}

/// Asserts that each number is committed once and revisions never decrease. Returns the revisions in
/// checkpoint order.
fn assert_committed_revisions(committed: &Committed) -> Vec<u64> {
    let committed = committed.0.lock().expect("not poisoned");
    let mut by_checkpoint: BTreeMap<u64, BTreeSet<i64>> = BTreeMap::new();
    let mut numbers = Vec::new();
    for (id, rows) in committed.iter() {
        let checkpoint = id.split('-').next().and_then(|n| n.parse().ok()).expect("<checkpoint>-…");
        by_checkpoint.entry(checkpoint).or_default().extend(rows.iter().map(|(_, revision)| *revision));
        numbers.extend(rows.iter().map(|(number, _)| *number));
    }
    numbers.sort_unstable();
    assert_eq!(
        numbers,
        (0..(SPLITS * ROWS_PER_SPLIT) as i64).collect::<Vec<_>>(),
        "each number exactly once"
    );
    let revisions: Vec<u64> = by_checkpoint.values().flatten().map(|revision| *revision as u64).collect();
    assert!(revisions.is_sorted(), "{by_checkpoint:?}");
    revisions
}

/// Changes the configuration until the job ends.
fn run_with_config_changes(
    job: JobHandle,
    from: u64,
) -> (Result<JobStatus, streamkeeper_dataflow::Error>, u64) {
    let job_config = job.reconfigurer();
    let stop = Arc::new(AtomicBool::new(false));
    let stopped = stop.clone();
    let changes = std::thread::spawn(move || {
        for n in from.. {
            if stopped.load(Ordering::Relaxed) {
                return;
            }
            // Sometimes deliver a stale revision.
            job_config
                .reconfigure(revision(if n % 5 == 0 { n / 2 } else { n }))
                .expect("the configuration is small");
            std::thread::sleep(Duration::from_millis(2));
        }
    });

    let outcome = wait(job);
    stop.store(true, Ordering::Relaxed);
    changes.join().expect("no panic");
    outcome
}

#[test]
fn each_row_sees_one_revision_despite_failures() {
    for (parallelism, fuse) in [((1, 1), u64::MAX), ((2, 3), 60), ((3, 2), 200)] {
        let committed = Committed::default();
        let chain_id = new_chain_id();
        let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");
        let config =
            streamkeeper_dataflow::job::JobConfig { config: revision(1), ..config(&chain_id, FAST_RESTART) };
        let remaining_batches = AtomicU64::new(fuse);
        let fails_once: Fuse = Arc::new(move || remaining_batches.fetch_sub(1, Ordering::SeqCst) == 1);
        let graph = graph(parallelism, Duration::from_millis(3), &fails_once, &committed);
        let (status, restarts) =
            run_with_config_changes(start(graph, config, storage, None).expect("the job starts"), 2);
        assert_eq!(status.expect("the job restarts"), JobStatus::Finished);
        assert_eq!(restarts, u64::from(fuse < u64::MAX));
        let revisions: BTreeSet<u64> = assert_committed_revisions(&committed).into_iter().collect();
        assert!(revisions.len() > 3, "several revisions were applied: {revisions:?}");
    }
}

#[test]
fn config_change_applies_without_a_checkpoint_interval() {
    let committed = Committed::default();
    let chain_id = new_chain_id();
    let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");
    let mut config = config(&chain_id, RestartStrategy::None);
    config.checkpointing.interval_ms = None;
    let graph = graph((1, 2), Duration::from_millis(1), &disarmed_fuse(), &committed);
    let job = start(graph, config, storage, None).expect("the job starts");
    job.reconfigure(revision(7)).expect("the configuration is small");
    assert_eq!(wait(job).0.expect("the job does not fail"), JobStatus::Finished);
    assert!(assert_committed_revisions(&committed).contains(&7));
}

fn run_in(
    directory: &Path,
    resume: bool,
    config_at_start: Arc<ConfigSnapshot>,
    fuse: &Fuse,
    committed: &Committed,
) -> Result<JobStatus, streamkeeper_dataflow::Error> {
    let (chain_id, restore) = if resume {
        let location = locate(directory)?;
        let storage = CheckpointStorage::directory(directory, &location.chain_id)?;
        (location.chain_id, Some(storage.read(location.checkpoint)?))
    } else {
        (new_chain_id(), None)
    };
    if let Some(restored) = &restore {
        assert_eq!(restored.manifest.config.revision("rules"), Some(5), "the checkpoint names its revision");
    }

    let storage = CheckpointStorage::directory(directory, &chain_id)?;
    let mut config = config(&chain_id, RestartStrategy::None);
    config.config = config_at_start;
    start(graph((2, 2), Duration::from_millis(3), fuse, committed), config, storage, restore)?.wait()
}

#[test]
fn restore_never_goes_back_before_the_checkpointed_revision() {
    for (at_restore, last) in [(3, 5), (9, 9)] {
        let directory = tempfile::tempdir().expect("temp dir");
        let committed = Committed::default();
        let seen = committed.clone();
        let once_committed: Fuse = Arc::new(move || !seen.0.lock().expect("not poisoned").is_empty());
        run_in(directory.path(), false, revision(5), &once_committed, &committed)
            .expect_err("the injected failure");
        let resumed = run_in(directory.path(), true, revision(at_restore), &disarmed_fuse(), &committed);
        assert_eq!(resumed.expect("the job does not fail"), JobStatus::Finished);
        let revisions = assert_committed_revisions(&committed);
        assert_eq!(revisions.last(), Some(&last));
        assert!(revisions.iter().all(|revision| *revision == 5 || *revision == last), "{revisions:?}");
    }
}
