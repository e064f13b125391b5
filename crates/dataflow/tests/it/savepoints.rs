//! A job stops with a savepoint and resumes elsewhere at another parallelism, committing each number exactly
//! once. A savepoint without a stop does not affect the job.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::Duration;

use streamkeeper_dataflow::Error;
use streamkeeper_dataflow::api::sink::node;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::checkpoint::disposal::dispose;
use streamkeeper_dataflow::checkpoint::import::import;
use streamkeeper_dataflow::checkpoint::savepoint::{is_savepoint, read, read_state};
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::graph::{Input, JobGraph};
use streamkeeper_dataflow::job::trigger::{Reply, Trigger};
use streamkeeper_dataflow::job::{JobHandle, JobStatus, start};
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_dataflow::transport::exchange::Exchange;

use crate::exactly_once::{CollectSink, Committed, FAST_RESTART, Setup, check, config, graph, wait};

/// Creates a directory whose name has characters that are special in URLs, globs and shells.
fn temp_dir() -> tempfile::TempDir {
    tempfile::Builder::new().prefix("Prüfung #1 [50%20] {a}~?*").tempdir().expect("temp dir")
}

fn setup(parallelism: (usize, usize, usize)) -> Setup {
    let pause = Duration::from_millis(3);
    let restart = RestartStrategy::None;
    Setup { parallelism, fuse: u64::MAX, panics: false, pause, restart }
}

/// Starts a job with in-memory storage and no periodic checkpoints.
fn start_in_memory_job(setup: &Setup, committed: &Committed) -> JobHandle {
    let chain_id = new_chain_id();
    let mut config = config(&chain_id, setup.restart.clone());
    config.checkpointing.interval_ms = None;
    let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");
    start(graph(setup, committed), config, storage, None).expect("the job starts")
}

/// Starts a job from a savepoint.
fn restore_job(graph: JobGraph, savepoint: &Path, claim: bool, allow: bool) -> Result<JobHandle, Error> {
    let chain_id = new_chain_id();
    let storage = CheckpointStorage::in_memory(&chain_id)?;
    let checkpoint = import(&storage, &chain_id, savepoint, claim)?;
    let restored = storage.read(checkpoint)?;
    let mut config = config(&chain_id, RestartStrategy::None);
    (config.allow_non_restored_state, config.num_retained) = (allow, 1);
    start(graph, config, storage, Some(restored))
}

fn trigger_and_wait(job: &JobHandle, trigger: Trigger) -> Result<CheckpointId, String> {
    let (sender, receiver) = mpsc::channel();
    job.trigger(trigger, Reply::new(move |answer| drop(sender.send(answer.map_err(String::from)))));
    receiver.recv().expect("each request gets a response")
}

fn committed_row_count(committed: &Committed) -> usize {
    committed.0.lock().expect("not poisoned").values().map(Vec::len).sum()
}

/// Waits until the sink has received rows.
fn wait_for_rows(job: &JobHandle) {
    let arrived =
        || job.vertices().last().map_or(0, |sink| sink.subtasks.iter().map(|m| m.num_records_in.get()).sum());
    while arrived() == 0_u64 {
        std::thread::sleep(Duration::from_millis(1));
    }
}

fn stop_trigger(savepoint: PathBuf, drain: bool) -> Trigger {
    Trigger::Stop { savepoint, drain }
}

#[test]
fn job_stopped_with_savepoint_resumes_elsewhere_at_another_parallelism() {
    for drain in [false, true] {
        let directory = temp_dir();
        let committed = Committed::default();
        let job = start_in_memory_job(&setup((2, 3, 2)), &committed);
        wait_for_rows(&job);
        let savepoint = directory.path().join("savepoint-1");
        let checkpoint =
            trigger_and_wait(&job, stop_trigger(savepoint.clone(), drain)).expect("the savepoint completes");
        let before = committed_row_count(&committed);
        assert!(checkpoint == 1 && before > 0, "the output is committed before `stop` returns");
        assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Finished);
        assert_eq!(committed_row_count(&committed), before, "no rows are committed after the stop");
        let moved = directory.path().join("moved");
        std::fs::rename(&savepoint, &moved).expect("the directory is renamed");
        let manifest = read(&moved).expect("the data is readable");
        assert!(manifest.states.iter().all(|state| state.name != "$committables"));
        let written = std::fs::metadata(moved.join("_metadata"))
            .and_then(|file| file.modified())
            .expect("the file exists");
        let written = written.duration_since(std::time::UNIX_EPOCH).expect("after 1970").as_millis();
        assert!(written.abs_diff(manifest.timestamp_ms as u128) < 3_600_000, "{}", manifest.timestamp_ms);
        let job =
            restore_job(graph(&setup((1, 2, 3)), &committed), &moved, false, false).expect("the job starts");
        assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Finished);
        check(&committed);
        assert!(is_savepoint(&moved), "an unclaimed savepoint is retained");
    }
}

#[test]
fn savepoint_commits_nothing_until_a_job_restores_it() {
    let directory = temp_dir();
    let committed = Committed::default();
    let job = start_in_memory_job(&setup((2, 2, 2)), &committed);
    wait_for_rows(&job);
    let savepoint = directory.path().join("s");
    trigger_and_wait(&job, Trigger::Savepoint(savepoint.clone())).expect("the savepoint completes");
    assert_eq!(committed_row_count(&committed), 0);
    job.cancel();
    assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Canceled);
    let job =
        restore_job(graph(&setup((3, 1, 1)), &committed), &savepoint, true, false).expect("the job starts");
    assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Finished);
    check(&committed);
    assert!(!savepoint.exists(), "a claimed savepoint is deleted once it is unused");
}

/// Reads all files under a directory, recursively.
fn read_all_files(directory: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = std::fs::read_dir(directory)
        .expect("the directory is readable")
        .map(|entry| entry.expect("a directory entry").path());
    paths
        .flat_map(|path| match path.is_dir() {
            true => read_all_files(&path),
            false => BTreeMap::from([(path.clone(), std::fs::read(path).expect("the data is readable"))]),
        })
        .collect()
}

#[test]
fn restored_checkpoint_is_unchanged_unless_claimed() {
    let directory = temp_dir();
    let import_into_new_chain = |checkpoint: &Path, claim| {
        let chain_id = new_chain_id();
        let storage =
            CheckpointStorage::directory(directory.path(), &chain_id).expect("the directory is created");
        let imported = import(&storage, &chain_id, checkpoint, claim).expect("the import succeeds");
        (chain_id, storage, imported)
    };
    for end in ["stays", "goes at once", "is claimed"] {
        let committed = Committed::default();
        let chain_id = new_chain_id();
        let mut manual_config = config(&chain_id, RestartStrategy::None);
        manual_config.checkpointing.interval_ms = None;
        let storage =
            CheckpointStorage::directory(directory.path(), &chain_id).expect("the directory is created");
        let job = start(graph(&setup((2, 3, 2)), &committed), manual_config, storage, None)
            .expect("the job starts");
        wait_for_rows(&job);
        let id = trigger_and_wait(&job, Trigger::Checkpoint).expect("the checkpoint completes");
        job.cancel();
        job.wait().expect("the job does not fail");
        let original = directory.path().join(&chain_id);
        let checkpoint = original.join(format!("chk-{id}"));
        let before = read_all_files(&original);

        let (chain_id, storage, imported) = import_into_new_chain(&checkpoint, end == "is claimed");
        assert_eq!((imported, read_all_files(&original)), (id, before.clone()));
        if end == "goes at once" {
            std::fs::remove_dir_all(&original).expect("the directory is removed");
            let again = import(&storage, &chain_id, &checkpoint, false);
            assert_eq!(again.expect("the import is done"), id, "a new leader may repeat the import");
        }
        let restored = storage.read(imported).expect("the data is readable");
        let mut config = config(&chain_id, RestartStrategy::None);
        config.num_retained = 1;
        let job = start(graph(&setup((1, 2, 3)), &committed), config, storage, Some(restored));
        assert_eq!(
            job.expect("the state is compatible").wait().expect("the job does not fail"),
            JobStatus::Finished
        );
        check(&committed);
        match end {
            "stays" => assert_eq!(read_all_files(&original), before),
            _ => assert!(!checkpoint.exists(), "{end}"),
        }
    }
}

#[test]
fn failure_after_a_savepoint_commits_no_duplicates() {
    let directory = temp_dir();
    for fuse in [20, 45, 80] {
        let committed = Committed::default();
        let mut setup = setup((2, 3, 2));
        (setup.fuse, setup.restart) = (fuse, FAST_RESTART);
        let chain_id = new_chain_id();
        let storage = CheckpointStorage::in_memory(&chain_id).expect("in-memory storage");
        let config = config(&chain_id, FAST_RESTART);
        let job = start(graph(&setup, &committed), config, storage, None).expect("the job starts");
        let mut taken = 0;
        for n in 0.. {
            match trigger_and_wait(&job, Trigger::Savepoint(directory.path().join(format!("{fuse}-{n}")))) {
                Ok(_) => taken += 1,
                Err(reason) if reason.contains("has ended") || reason.contains("has finished") => break,
                Err(_) => {}
            }
        }
        let (status, restarts) = wait(job);
        assert_eq!((status.expect("the job restarts"), restarts), (JobStatus::Finished, 1));
        check(&committed);
        assert!(taken > 0, "a savepoint completes before or after the failure");
    }
    for entry in std::fs::read_dir(directory.path()).expect("the directory is readable") {
        let path = entry.expect("a directory entry").path();
        assert!(!is_savepoint(&path) || read_state(&path).is_ok(), "{}", path.display());
    }
}

#[test]
fn state_of_removed_operators_is_rejected_unless_allowed() {
    let directory = temp_dir();
    let job = start_in_memory_job(&setup((1, 2, 1)), &Committed::default());
    wait_for_rows(&job);
    let savepoint = directory.path().join("s");
    trigger_and_wait(&job, stop_trigger(savepoint.clone(), false)).expect("the savepoint completes");

    let committed = Committed::default();
    let changed = || {
        let whole = graph(&setup((1, 1, 1)), &committed);
        let mut graph = JobGraph::new(whole.max_parallelism);
        let source = std::sync::Arc::new(crate::exactly_once::Numbers {
            pause: Duration::ZERO,
            work: Default::default(),
        });
        let from = graph.add_source("numbers", "numbers", 1, source, None, vec![]);
        let sink = node("sink", "sink", std::sync::Arc::new(CollectSink(committed.clone())) as _);
        graph.add_operator(1, vec![Input { from, exchange: Exchange::Rebalance, index: 0 }], sink, vec![]);
        graph
    };

    let error =
        restore_job(changed(), &savepoint, false, false).err().expect("the call is rejected").to_string();
    assert!(
        error.contains("count in `count` (`counts`)") && error.contains("--allow-non-restored-state"),
        "{error}"
    );

    let job = restore_job(changed(), &savepoint, false, true).expect("non-restored state is allowed");
    assert_eq!(job.wait().expect("the job does not fail"), JobStatus::Finished);
    assert!(committed_row_count(&committed) > 0);
}

#[test]
fn dispose_deletes_only_savepoints_and_only_their_files() {
    let directory = temp_dir();
    let savepoint = directory.path().join("s");
    let error = dispose(&savepoint).expect_err("no savepoint exists").to_string();
    assert!(error.contains("not a savepoint"), "{error}");

    let job = start_in_memory_job(&setup((1, 1, 1)), &Committed::default());
    trigger_and_wait(&job, Trigger::Savepoint(savepoint.clone())).expect("the savepoint completes");
    std::fs::write(savepoint.join("notes.txt"), "mine").expect("the write succeeds");
    dispose(&savepoint).expect("a savepoint");
    let left: Vec<_> = std::fs::read_dir(&savepoint).expect("the directory is readable").collect();
    assert_eq!(left.len(), 1);

    let checkpoint = directory.path().join("chk-7");
    trigger_and_wait(&job, Trigger::Savepoint(checkpoint.clone())).expect("the savepoint completes");
    let error = dispose(&checkpoint).expect_err("a checkpoint is not a savepoint").to_string();
    assert!(error.contains("a checkpoint") && checkpoint.join("_metadata").is_file(), "{error}");

    job.cancel();
    assert_eq!(trigger_and_wait(&job, Trigger::Checkpoint).map_err(|e| e.contains("has ended")), Err(true));
}
