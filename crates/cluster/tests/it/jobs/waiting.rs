//! Jobs that a leader temporarily cannot recover, and documents that were edited in a ZooKeeper shell.

use std::sync::atomic::Ordering;
use std::time::Duration;

use streamkeeper_cluster::{JobManager, JobManagerHandle};
use streamkeeper_cluster_common::journal::{ClusterEvent, EventFilter, Kind};
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_coordination::layout::{JobPart, Layout};
use streamkeeper_zookeeper::block_on;

use super::numbers::{TOTAL_NUMBERS, spec};
use super::{
    JOB, TestCluster, finish, is_leader, job, placement, wait_for, wait_for_checkpoint, wait_for_state,
    wait_for_tasks,
};

type Placement = Vec<Vec<(u32, String)>>;

/// Starts a leader and a job, and waits for a checkpoint. Returns the leader and the tasks' placement.
fn start_job(cluster: &TestCluster) -> (JobManager, Placement) {
    let manager = cluster.job_manager("first");
    wait_for("a leader", || is_leader(&manager.handle()));
    cluster.numbers.allow(TOTAL_NUMBERS / 3);
    manager.handle().submit(JOB, spec("numbers", 4)).unwrap();
    let before = placement(&wait_for_tasks(&manager.handle()));
    wait_for_checkpoint(&manager.handle());
    (manager, before)
}

fn wait_for_problem(handle: &JobManagerHandle, problem: &str) {
    let reported =
        || job(handle).is_some_and(|job| job.problems.iter().any(|reported| reported.contains(problem)));
    wait_for(&format!("it says that {problem}"), reported);
}

fn wait_for_source_progress(cluster: &TestCluster) {
    let read = cluster.numbers.read.load(Ordering::SeqCst);
    cluster.numbers.allow(TOTAL_NUMBERS / 6);
    wait_for("the sources to keep reading", || cluster.numbers.read.load(Ordering::SeqCst) > read);
}

/// Asserts that the job keeps all its tasks, and finishes correctly.
fn assert_finishes_without_restart(cluster: &TestCluster, handle: &JobManagerHandle, before: &Placement) {
    wait_for_checkpoint(handle);
    let running = wait_for_tasks(handle);
    assert_eq!((&placement(&running), running.problems), (before, vec![]), "no task should restart");
    assert_eq!(finish(cluster, handle).restarts, 0);
}

/// Counts the invalid-document events that match `predicate`.
fn count_rejected_documents(handle: &JobManagerHandle, predicate: impl Fn(&ClusterEvent) -> bool) -> usize {
    let events = handle.journal().select(&EventFilter::default());
    events.iter().filter(|event| event.kind == Kind::JobDocumentRefused && predicate(event)).count()
}

/// Overwrites a job's document, as a ZooKeeper shell would. Returns the previous content.
fn overwrite_document(manager: &JobManager, part: JobPart, text: &[u8]) -> Vec<u8> {
    let path = Layout::default().job_document(&JOB.to_string(), part);
    block_on(async {
        let (before, _) = manager.zookeeper().get(&path).await.unwrap();
        manager.zookeeper().set(&path, text, None).await.unwrap();
        before
    })
}

#[test]
fn transient_planning_failure_restarts_no_running_task() {
    let cluster = TestCluster::start();
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let (first, before) = start_job(&cluster);
    *cluster.numbers.plan_error.lock().unwrap() = Some("there is no such table".into());
    first.stop();
    let manager = cluster.job_manager("second");
    let handle = manager.handle();
    wait_for_problem(&handle, "there is no such table");
    assert_eq!(job(&handle).unwrap().state, JobState::Running);
    wait_for_source_progress(&cluster);
    *cluster.numbers.plan_error.lock().unwrap() = None;
    assert_finishes_without_restart(&cluster, &handle, &before);
}

#[test]
fn a_job_that_cannot_be_planned_can_be_canceled() {
    let cluster = TestCluster::start();
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let (first, _) = start_job(&cluster);

    *cluster.numbers.plan_error.lock().unwrap() = Some("there is no such table".into());
    first.stop();
    let manager = cluster.job_manager("second");
    let handle = manager.handle();
    wait_for_problem(&handle, "there is no such table");

    handle.cancel(JOB).unwrap();
    wait_for_state(&handle, JobState::Canceled);

    let read = || cluster.numbers.read.load(Ordering::SeqCst);
    wait_for("the job's tasks to stop", || {
        let before = read();
        cluster.numbers.allow(50);
        std::thread::sleep(Duration::from_millis(100));
        read() == before
    });
}

#[test]
fn job_resumes_from_temporarily_unavailable_checkpoints() {
    let cluster = TestCluster::start();
    let [lost, _other] = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let (manager, _) = start_job(&cluster);

    let checkpoints = cluster.directory.path().join("checkpoints");
    let moved_checkpoints = cluster.directory.path().join("away");
    std::fs::rename(&checkpoints, &moved_checkpoints).unwrap();
    // A file at this path prevents the directory from being recreated.
    std::fs::write(&checkpoints, "").unwrap();

    // Stop a TaskManager to force a restore. Without a failover, the job would never read its checkpoints.
    drop(lost);
    let _replacement = cluster.task_manager("c", 2);
    wait_for_problem(&manager.handle(), "/checkpoints/0707");

    std::fs::remove_file(&checkpoints).unwrap();
    std::fs::rename(&moved_checkpoints, &checkpoints).unwrap();
    assert!(finish(&cluster, &manager.handle()).restarts > 0);
}

#[test]
fn externally_modified_spec_is_restored() {
    let cluster = TestCluster::start();
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let (manager, before) = start_job(&cluster);
    let handle = manager.handle();
    let other = br#"{"v":1,"name":"other","kind":"sql"}"#;
    for (n, text) in [b"broken".as_slice(), other].into_iter().enumerate() {
        let original_spec = overwrite_document(&manager, JobPart::Spec, text);
        wait_for("the rejected spec to be journaled", || {
            count_rejected_documents(&handle, |event| event.subject == "spec") == n + 1
        });
        assert_eq!(
            overwrite_document(&manager, JobPart::Spec, &original_spec),
            original_spec,
            "the spec should have been restored"
        );
    }
    assert_finishes_without_restart(&cluster, &handle, &before);
}

#[test]
fn tasks_keep_running_after_a_failover_with_a_corrupt_spec() {
    let cluster = TestCluster::start();
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let (first, before) = start_job(&cluster);

    // Corrupt the spec while there is no leader, so that no process can restore the original.
    let shell = first.zookeeper().clone();
    drop(first);
    let path = Layout::default().job_document(&JOB.to_string(), JobPart::Spec);
    let (original_spec, _) = block_on(shell.get(&path)).unwrap();
    block_on(shell.set(&path, "broken", None)).unwrap();
    block_on(shell.close());

    let manager = cluster.job_manager("second");
    let handle = manager.handle();
    wait_for_problem(&handle, "`spec` in ZooKeeper is not valid");
    assert_eq!(job(&handle).unwrap().state, JobState::Running);
    wait_for_source_progress(&cluster);

    overwrite_document(&manager, JobPart::Spec, &original_spec);
    assert_finishes_without_restart(&cluster, &handle, &before);
}

#[test]
fn malformed_desired_document_is_reported() {
    let cluster = TestCluster::start();
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];
    let (manager, before) = start_job(&cluster);
    let handle = manager.handle();
    let valid = overwrite_document(&manager, JobPart::Desired, br#"{"v":1,"state":"cancelled"}"#);
    wait_for_problem(&handle, "`desired` in ZooKeeper is not valid: unknown variant `cancelled`");
    wait_for_checkpoint(&handle);
    assert_eq!(count_rejected_documents(&handle, |event| event.reason.contains("`cancelled`")), 1, "once");
    overwrite_document(&manager, JobPart::Desired, &valid);
    assert_finishes_without_restart(&cluster, &handle, &before);
}
