//! Clusters that share a checkpoint directory, and checkpoints whose files are lost.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_cluster::gc::{self, GcOptions};
use streamkeeper_cluster::{JobManager, JobManagerHandle};
use streamkeeper_cluster_common::error::Error;
use streamkeeper_coordination::jobs::{JobSpec, JobState};
use streamkeeper_dataflow::base::job_id::JobId;

use super::numbers::{TOTAL_NUMBERS, spec};
use super::{JOB, TestCluster, finish, is_leader, job, wait_for, wait_for_state, wait_for_tasks};

/// A job that takes a checkpoint only when it is rescaled or ends.
fn spec_without_periodic_checkpoints(key_values: &[(&str, &str)]) -> JobSpec {
    let mut spec = spec("numbers", 1);
    let all = [("execution.checkpointing.interval", "1 h")].iter().chain(key_values);
    spec.configuration.extend(all.map(|(key, value)| ((*key).to_owned(), (*value).to_owned())));
    spec
}

/// Starts a leader with the checkpoint directory `shared`.
fn start_leader(cluster: &TestCluster, shared: &Path) -> JobManager {
    let mut options = cluster.job_manager_options("jm");
    options.checkpoint_directory = shared.to_owned();
    let manager = JobManager::start(options, Arc::new(cluster.numbers.clone())).unwrap();
    wait_for("a leader", || is_leader(&manager.handle()));
    manager
}

/// Runs a job at parallelism 2 that has completed one checkpoint. Returns the checkpoint's directory.
fn run_checkpointed_job(cluster: &TestCluster, handle: &JobManagerHandle) -> PathBuf {
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    let no_retention = ("execution.checkpointing.retention-after-cancel", "0 s");
    handle.submit(JOB, spec_without_periodic_checkpoints(&[no_retention])).unwrap();
    wait_for_tasks(handle);
    handle.rescale(JOB, 2).unwrap();
    wait_for("the rescale", || job(handle).is_some_and(|job| job.parallelism == 2));
    wait_for("its checkpoint", || job(handle).is_some_and(|job| !job.checkpoints.is_empty()));
    let job = wait_for_tasks(handle);
    job.checkpoint_path(job.checkpoints[0]).into()
}

fn collect_garbage(handle: &JobManagerHandle, shared: &Path) {
    let options = GcOptions { directories: vec![shared.to_owned()], ..GcOptions::default() };
    assert!(gc::remove(&gc::find(handle.cluster(), &options).unwrap()).is_empty());
}

#[test]
fn clusters_sharing_a_job_id_do_not_delete_each_others_checkpoints() {
    for staging_ends_first in [false, true] {
        let shared = tempfile::tempdir().unwrap();
        let production = TestCluster::start();
        let staging = TestCluster::start();
        let managers = [start_leader(&production, shared.path()), start_leader(&staging, shared.path())];
        let [ours, theirs] = managers.each_ref().map(JobManager::handle);
        let worker = production.task_manager("a", 2);
        let _other = staging.task_manager("b", 2);
        let run_and_cancel = || {
            let checkpoint = run_checkpointed_job(&staging, &theirs);
            theirs.cancel(JOB).unwrap();
            wait_for_state(&theirs, JobState::Canceled);
            wait_for("the checkpoint chain to be deleted", || !checkpoint.parent().unwrap().exists());
        };
        if staging_ends_first {
            run_and_cancel();
        }
        let checkpoint = run_checkpointed_job(&production, &ours);
        assert!(checkpoint.starts_with(shared.path().join(JOB.to_string())));
        if !staging_ends_first {
            run_and_cancel();
        }
        collect_garbage(&theirs, shared.path());

        let path = checkpoint.display().to_string();
        let claiming = spec_without_periodic_checkpoints(&[
            ("execution.state-recovery.path", &path),
            ("execution.state-recovery.claim-mode", "CLAIM"),
        ]);
        let refused = theirs.submit(JobId([8; 16]), claiming).unwrap_err();
        assert!(
            matches!(&refused, Error::InvalidJob { reason, .. } if reason.message.contains("has not ended")),
            "{refused}"
        );

        drop(worker);
        let _worker = production.task_manager("c", 2);
        assert!(finish(&production, &ours).restarts > 0);
    }
}

#[test]
fn job_with_missing_checkpoint_files_does_not_run_until_they_are_restored() {
    let cluster = TestCluster::start();
    let shared = tempfile::tempdir().unwrap();
    let mut manager = start_leader(&cluster, shared.path());
    let worker = cluster.task_manager("a", 2);
    let checkpoint = run_checkpointed_job(&cluster, &manager.handle());

    let moved_file = shared.path().join("away");
    let files = std::fs::read_dir(&checkpoint).unwrap().map(|entry| entry.unwrap().path());
    let state = files
        .filter(|file| file.file_name().unwrap().to_string_lossy().starts_with("state-a"))
        .min()
        .unwrap();
    std::fs::rename(&state, &moved_file).unwrap();

    drop(worker);
    let _worker = cluster.task_manager("b", 2);

    for is_new_leader in [false, true] {
        if is_new_leader {
            drop(manager);
            manager = start_leader(&cluster, shared.path());
        }
        let handle = manager.handle();
        let names_file = |problem: &String| problem.contains("the file is missing");
        wait_for("the missing file to be reported", || {
            job(&handle).is_some_and(|job| job.problems.iter().any(names_file))
        });
        assert_eq!(job(&handle).unwrap().state, JobState::Restarting, "new leader: {is_new_leader}");
    }

    std::fs::rename(&moved_file, &state).unwrap();
    finish(&cluster, &manager.handle());
}
