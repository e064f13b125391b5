//! A checkpoint chain (the checkpoint directory of a run and its restores) is written by one job at a time,
//! and every completed checkpoint can be restored.

use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::Bytes;
use streamkeeper_dataflow::api::node::OperatorNode;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::shared_file::{ListedFile, SharedFile};
use streamkeeper_dataflow::checkpoint::location::locate;
use streamkeeper_dataflow::config::{Config, JobSettings};
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::job::trigger::{Reply, Trigger};
use streamkeeper_dataflow::job::{JobHandle, JobStatus, open};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::transport::exchange::Exchange;
use streamkeeper_dataflow::{Error, OperatorError, OperatorResult};
use streamkeeper_start::launch::launch;

use crate::exactly_once::{Committed, Numbers, Pairs, Setup, check, graph, wait};

const MIB: usize = 1 << 20;

/// A pause between source batches that keeps the job running until the test ends.
const LONG_PAUSE: Duration = Duration::from_millis(100);

/// Checkpoints are taken only on request, and no failure is tolerated.
fn settings(directory: &Path, num_retained: usize) -> JobSettings {
    JobSettings {
        checkpoint_directory: Some(directory.into()),
        checkpoint_interval: None,
        tolerable_failures: 0,
        restart: RestartStrategy::None,
        num_retained,
        ..Config::default().job()
    }
}

fn counting_graph(committed: &Committed, pause: Duration) -> JobGraph {
    let restart = RestartStrategy::None;
    graph(&Setup { parallelism: (1, 2, 1), fuse: u64::MAX, panics: false, pause, restart }, committed)
}

fn run(graph: JobGraph, settings: &JobSettings, from: Option<&Path>) -> Result<JobHandle, Error> {
    launch(graph, "numbers", settings, from, Arc::default())
}

fn checkpoint(job: &JobHandle) -> Result<CheckpointId, String> {
    let (reply, replied) = mpsc::channel();
    job.trigger(
        Trigger::Checkpoint,
        Reply::new(move |outcome| drop(reply.send(outcome.map_err(String::from)))),
    );
    replied.recv().expect("each request gets a response")
}

/// Waits until the background deletion has left only the latest checkpoint, and the files that it refers to.
fn wait_for_deletion(chain_directory: &Path) {
    let (_, manifest) = open(chain_directory).expect("a checkpoint");
    let is_settled = |checkpoint: CheckpointId| {
        let prefix = format!("chk-{checkpoint}/");
        let is_used = |name: &str| manifest.states.iter().any(|state| state.object.starts_with(name));
        let names = ["", "_metadata", "state-0", "state-master"].map(|name| format!("{prefix}{name}"));
        names.iter().all(|name| is_used(name) || !chain_directory.join(name).exists())
    };
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while !(1..manifest.checkpoint).all(is_settled) {
        assert!(std::time::Instant::now() < deadline, "expired checkpoints remain");
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn cancel(job: JobHandle) {
    job.cancel();
    assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Canceled);
}

fn list_files(directory: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(directory)
        .expect("the directory is readable")
        .map(|entry| entry.expect("a directory entry").path());
    let mut files: Vec<_> =
        paths.flat_map(|path| if path.is_dir() { list_files(&path) } else { vec![path] }).collect();
    files.sort();
    files
}

fn assert_restorable(path: &Path) {
    let (storage, manifest) = open(path).expect("a checkpoint");
    storage.verify(&manifest).expect("the checkpoint is intact");
}

#[test]
fn only_the_newest_checkpoint_of_an_ended_run_is_resumed_in_its_chain() {
    // Each case: whether the first run is alive, the second run's restore path, and whether it forks the
    // chain.
    let cases = [
        (true, "chk-2", false),
        (true, "chk-1", false),
        (true, "", false),
        (false, "chk-1", true),
        (false, "chk-2", false),
        (false, "", false),
    ];
    for (is_alive, name, forks) in cases {
        let first = tempfile::tempdir().expect("temp dir");
        let second = tempfile::tempdir().expect("temp dir");
        let committed = Committed::default();
        let job = run(counting_graph(&committed, LONG_PAUSE), &settings(first.path(), 2), None)
            .expect("the job starts");
        assert_eq!([checkpoint(&job), checkpoint(&job)], [Ok(1), Ok(2)]);
        let chain_directory = job.checkpoints().expect("checkpoints are durable").to_owned();
        let mut job = Some(job);
        job.take_if(|_| !is_alive).into_iter().for_each(cancel);

        let before = list_files(&chain_directory);
        let from = chain_directory.join(name);
        let settings = settings(second.path(), 1);
        let claiming = JobSettings { claim: true, ..settings.clone() };
        if is_alive && !name.is_empty() {
            let claim_result = run(counting_graph(&committed, LONG_PAUSE), &claiming, Some(&from)).map(drop);
            assert!(claim_result.is_err_and(|error| error.to_string().contains("cannot be claimed")));
        }
        if let Some(job) = job {
            let refused = run(counting_graph(&committed, LONG_PAUSE), &settings, Some(&from)).map(drop);
            assert!(matches!(refused, Err(Error::StartRefused(_))), "from {name:?}: {refused:?}");
            assert_eq!(list_files(&chain_directory), before, "from {name:?}");
            assert_eq!(checkpoint(&job), Ok(3), "from {name:?}");
            cancel(job);
            assert_restorable(&chain_directory);
            continue;
        }

        // A fork of the older checkpoint commits the same rows again, so it needs a separate sink.
        let sink = if name == "chk-1" { Committed::default() } else { committed.clone() };
        let next =
            run(counting_graph(&sink, Duration::ZERO), &settings, Some(&from)).expect("the job restores");
        assert_eq!(next.wait().expect("the job does not fail"), JobStatus::Finished);
        check(&sink);

        let case = format!("alive: {is_alive}, from {name:?}");
        assert_eq!(
            (list_files(&chain_directory) == before, locate(second.path()).is_ok()),
            (forks, forks),
            "{case}"
        );
        assert_restorable(&chain_directory);
    }
}

#[test]
fn fenced_owner_fails_without_changing_the_checkpoints() {
    let directory = tempfile::tempdir().expect("temp dir");
    let committed = Committed::default();
    let settings = settings(directory.path(), 1);
    let tolerant = JobSettings { tolerable_failures: 1_000, ..settings.clone() };
    let old = run(counting_graph(&committed, LONG_PAUSE), &tolerant, None).expect("the job starts");
    assert_eq!(checkpoint(&old), Ok(1));
    let chain_directory = old.checkpoints().expect("checkpoints are durable").to_owned();
    // Simulate a file server that drops the lock of a frozen client, which had begun checkpoint 7.
    std::fs::remove_file(chain_directory.join("_lock")).expect("the lock file exists");
    std::fs::create_dir(chain_directory.join("chk-7")).expect("the directory is created");
    let new = run(counting_graph(&committed, Duration::ZERO), &settings, Some(&chain_directory))
        .expect("the job restores");
    assert_eq!(new.wait().expect("the job does not fail"), JobStatus::Finished);
    assert_eq!(locate(&chain_directory).expect("a checkpoint").checkpoint, 8);

    let before = list_files(&chain_directory);
    checkpoint(&old).expect_err("the owner is fenced");
    assert!(old.wait().is_err_and(|error| error.to_string().contains("fenced")));
    assert_eq!(list_files(&chain_directory), before);
    check(&committed);
}

/// An operator whose keyed state is a large shared file, and a small one for each snapshot.
struct FileStateOperator {
    files: Vec<SharedFile>,
}

fn file_of(bytes: usize) -> SharedFile {
    SharedFile::new(Arc::new(Bytes::from(vec![0; bytes])))
}

impl Operator<Pairs, Pairs> for FileStateOperator {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        Ok(())
    }

    fn on_batch(&mut self, _: usize, batch: Pairs, out: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        out.emit(batch)
    }

    fn snapshot(&mut self, _: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.files.push(file_of(1_000));
        let files = self.files.clone();
        Ok(Some(Box::new(move |writer| {
            for file in files {
                writer.file(
                    "ballast",
                    "bytes",
                    ListedFile { file, key_groups: 0..1, rows: 1, attributes: Vec::new() },
                );
            }
            Ok(())
        })))
    }
}

/// Builds a graph of a source followed by these operators.
fn chain_of<O: Operator<Pairs, Pairs> + 'static>(operators: Vec<fn() -> O>) -> JobGraph {
    let mut graph = JobGraph::new(128);
    let source = Arc::new(Numbers { pause: LONG_PAUSE / 5, work: Arc::default() });
    let mut from = graph.add_source("numbers", "numbers", 1, source, None, vec![]);
    for (index, make) in operators.into_iter().enumerate() {
        let uid = format!("operator-{index}");
        let node =
            OperatorNode::new(&uid, &uid, Arc::new(move || Box::new(make()) as Box<dyn Operator<_, _>>));
        from = graph.add_operator(
            1,
            vec![Input { from, exchange: Exchange::Rebalance, index: 0 }],
            node,
            vec![],
        );
    }
    graph
}

fn incremental_operator() -> FileStateOperator {
    FileStateOperator { files: vec![file_of(MIB)] }
}

#[test]
fn lost_checkpoint_files_cause_a_full_checkpoint() {
    let damages: [fn(&Path) -> std::io::Result<()>; 5] = [
        |chain_directory| std::fs::remove_dir_all(chain_directory.join("chk-1")),
        |chain_directory| std::fs::remove_file(chain_directory.join("chk-2/state-0")),
        |chain_directory| std::fs::write(chain_directory.join("chk-1/state-0"), "truncated"),
        |chain_directory| {
            let is_large_file = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "run");
            std::fs::write(
                list_files(chain_directory).into_iter().find(is_large_file).expect("a large file"),
                "truncated",
            )
        },
        |chain_directory| std::fs::remove_dir_all(chain_directory),
    ];
    for damage in damages {
        let directory = tempfile::tempdir().expect("temp dir");
        let job = run(chain_of(vec![incremental_operator]), &settings(directory.path(), 1), None)
            .expect("the job starts");
        assert_eq!([1, 2, 3].map(|_| checkpoint(&job)), [Ok(1), Ok(2), Ok(3)]);
        let chain_directory = job.checkpoints().expect("checkpoints are durable").to_owned();
        wait_for_deletion(&chain_directory);
        damage(&chain_directory).expect("checkpoint 3 refers to the file");
        assert_eq!(checkpoint(&job), Ok(5), "checkpoint 4 is aborted, and the request retried");
        assert_restorable(&chain_directory);
        assert_eq!(checkpoint(&job), Ok(6));
        assert!(job.metrics().last_checkpoint_size.get() < 100_000, "checkpoints are incremental again");
        assert_restorable(&chain_directory);
        cancel(job);
    }
}

#[test]
fn job_survives_the_loss_of_its_checkpoint_disk_and_finishes_once_it_is_replaced() {
    let directory = tempfile::tempdir().expect("temp dir");
    let disk = directory.path().join("disk");
    let committed = Committed::default();
    let job =
        run(counting_graph(&committed, LONG_PAUSE / 10), &settings(&disk, 1), None).expect("the job starts");
    checkpoint(&job).expect("the checkpoint completes");

    std::fs::rename(&disk, directory.path().join("lost")).expect("the rename succeeds");
    std::fs::write(&disk, "").expect("the write succeeds");
    checkpoint(&job).expect_err("the disk is lost");
    while job.vertices().iter().any(|vertex| vertex.finished < vertex.subtasks.len()) {
        assert!(!job.is_done());
        std::thread::sleep(Duration::from_millis(10));
    }
    checkpoint(&job).expect_err("the disk is still lost");

    std::fs::remove_file(&disk).expect("the file is removed");
    // Trigger a checkpoint to skip the backoff; a finishing job rejects it.
    let _ = checkpoint(&job);
    assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Finished);
    check(&committed);
}

struct Unrestorable;

impl Operator<Pairs, Pairs> for Unrestorable {
    fn open(&mut self, _: &OperatorContext) -> OperatorResult<()> {
        std::thread::sleep(Duration::from_millis(20));
        Err(OperatorError::recoverable("the state cannot be read"))
    }

    fn on_batch(&mut self, _: usize, _: Pairs, _: &mut dyn Output<Pairs>) -> OperatorResult<()> {
        Ok(())
    }
}

#[test]
fn job_whose_restore_fails_never_reports_the_running_status() {
    let directory = tempfile::tempdir().expect("temp dir");
    let restart = RestartStrategy::FixedDelay { attempts: 3, delay_ms: 1 };
    let settings = JobSettings { restart, ..settings(directory.path(), 1) };
    let job = run(chain_of(vec![incremental_operator]), &settings, None).expect("the job starts");
    checkpoint(&job).expect("the checkpoint completes");
    cancel(job);
    let job = run(chain_of(vec![|| Unrestorable]), &settings, Some(directory.path()))
        .expect("the state is compatible");
    while !job.is_done() {
        assert_ne!(job.status(), JobStatus::Running);
        std::thread::sleep(Duration::from_millis(1));
    }
    let (ended, restarts) = wait(job);
    assert_eq!((ended.is_err(), restarts), (true, 3));
}
