//! Upgrades and rolls back a running job across leader changes. Each number must be committed once.

use std::hash::{BuildHasher, RandomState};
use std::time::Duration;

use streamkeeper_cluster::{UpgradeRequest, UpgradeState, UpgradeStatus};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::checkpoint::savepoint;

use super::*;

const IGNORE_UNCLAIMED_STATE_KEY: &str = "execution.state-recovery.ignore-unclaimed-state";

fn upgrade_request(cluster: &TestCluster, id: &str, spec: JobSpec) -> UpgradeRequest {
    let savepoint_directory = cluster.directory.path().join("savepoints");
    UpgradeRequest { id: id.into(), spec, parallelism: 0, savepoint_directory }
}

/// Waits for an upgrade's final status.
fn wait_for_upgrade(handle: &JobManagerHandle, id: &str) -> UpgradeStatus {
    let poll = || job(handle).and_then(|job| job.upgrade).filter(|last| last.id == id && last.has_ended());
    wait_for(&format!("the end of upgrade {id}"), || poll().is_some());
    poll().unwrap()
}

#[test]
fn upgrade_changes_the_version_and_keeps_the_current_parallelism() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let handle = manager.handle();
    let _worker = cluster.task_manager("a", 4);
    cluster.numbers.allow(TOTAL_NUMBERS / 4);
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 1)).unwrap();
    wait_for_tasks(&handle);
    wait_for_checkpoint(&handle);
    handle.rescale(JOB, 2).unwrap();
    wait_for("parallelism 2", || job(&handle).unwrap().parallelism == 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 4);

    assert!(handle.upgrade(JOB, upgrade_request(&cluster, "a", spec("second", 1))).unwrap());
    let done = wait_for_upgrade(&handle, "a");
    assert_eq!((done.state, done.reason), (UpgradeState::Completed, None));
    let savepoint_metadata = savepoint::read(&done.savepoint.unwrap()).unwrap();
    assert_eq!(savepoint_metadata.job, "numbers", "the savepoint is of the old version");
    let running = wait_for_tasks(&handle);
    assert_eq!(
        (running.name.as_str(), running.parallelism, running.id.as_str()),
        ("second", 2, &*JOB.to_string())
    );
    assert!(
        !handle.upgrade(JOB, upgrade_request(&cluster, "b", spec("second", 1))).unwrap(),
        "the job already runs this version"
    );

    let third = UpgradeRequest { parallelism: 3, ..upgrade_request(&cluster, "c", spec("third", 1)) };
    assert!(handle.upgrade(JOB, third).unwrap());
    assert_eq!(wait_for_upgrade(&handle, "c").state, UpgradeState::Completed);
    let running = wait_for_tasks(&handle);
    assert_eq!((running.name.as_str(), running.parallelism, running.wanted_parallelism), ("third", 3, 3));
    let ended = finish(&cluster, &handle);
    assert_eq!((ended.name.as_str(), ended.error), ("third", None));
    let late =
        handle.upgrade(JOB, upgrade_request(&cluster, "d", spec("numbers", 1))).unwrap_err().to_string();
    assert!(late.contains("has ended"), "{late}");
}

#[test]
fn incompatible_upgrade_is_rejected_without_stopping_the_job() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let handle = manager.handle();
    let _worker = cluster.task_manager("a", 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 4);
    wait_for("a leader", || is_leader(&handle));

    let none =
        handle.upgrade(JOB, upgrade_request(&cluster, "x", spec("numbers", 1))).unwrap_err().to_string();
    assert!(none.contains("there is no job"), "{none}");

    handle.submit(JOB, spec("numbers", 2)).unwrap();
    wait_for_tasks(&handle);
    // Wait for a commit, so that the latest checkpoint contains the per-key counts.
    wait_for("something committed", || cluster.numbers.committed() > 0);

    let upgrade_error =
        |spec: JobSpec| handle.upgrade(JOB, upgrade_request(&cluster, "x", spec)).unwrap_err().to_string();
    assert!(upgrade_error(spec("wrong", 2)).contains("there is no such table"));
    let unlike = upgrade_error(spec("unlike", 2));
    assert!(unlike.contains("`counts`") && unlike.contains("--allow-non-restored-state"), "{unlike}");
    let hasher = RandomState::new();
    let incompressible = String::from_iter((0..25_000_u32).map(|n| hasher.hash_one(n).to_string()));
    let large = JobSpec { statements: vec![incompressible], ..spec("second", 2) };
    assert!(upgrade_error(large).contains("at most 196608 compressed bytes"));

    // An unwritable savepoint directory is detected only after the request is accepted.
    let nowhere = UpgradeRequest {
        savepoint_directory: "/proc/nowhere".into(),
        ..upgrade_request(&cluster, "y", spec("second", 2))
    };
    assert!(handle.upgrade(JOB, nowhere).unwrap());
    let done = wait_for_upgrade(&handle, "y");
    assert_eq!(done.state, UpgradeState::Refused);
    assert!(done.reason.as_ref().is_some_and(|reason| reason.contains("/proc/nowhere")), "{done:?}");

    let slots = UpgradeRequest { parallelism: 4, ..upgrade_request(&cluster, "z", spec("second", 2)) };
    assert!(handle.upgrade(JOB, slots).unwrap());
    assert_eq!(
        wait_for_upgrade(&handle, "z").reason.as_deref(),
        Some("the new version needs 4 slots, which are not available")
    );

    let running = wait_for_tasks(&handle);
    assert_eq!(
        (running.name.as_str(), running.restarts, running.parallelism),
        ("numbers", 0, 2),
        "nothing was stopped"
    );

    let mut unlike = spec("unlike", 2);
    unlike.configuration.insert(IGNORE_UNCLAIMED_STATE_KEY.into(), "true".into());
    assert!(handle.upgrade(JOB, upgrade_request(&cluster, "w", unlike)).unwrap());
    assert_eq!(wait_for_upgrade(&handle, "w").state, UpgradeState::Completed);
    cluster.numbers.allow(100 * TOTAL_NUMBERS);
    wait_for_state(&handle, JobState::Finished);
    assert_eq!(
        cluster.numbers.committed(),
        TOTAL_NUMBERS as usize,
        "each number should be committed, although the counts were reset"
    );
}

#[test]
fn failing_version_is_rolled_back() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let handle = manager.handle();
    let _worker = cluster.task_manager("a", 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 4);
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 2)).unwrap();
    wait_for_tasks(&handle);

    // One version keeps restarting, and the other fails permanently.
    let mut once = spec("fails", 2);
    once.configuration.insert("restart-strategy.type".into(), "none".into());
    for (id, failing) in [("often", spec("fails", 2)), ("once", once)] {
        wait_for_checkpoint(&handle);
        cluster.numbers.allow(TOTAL_NUMBERS / 8);
        assert!(handle.upgrade(JOB, upgrade_request(&cluster, id, failing)).unwrap());
        let done = wait_for_upgrade(&handle, id);
        assert_eq!(done.state, UpgradeState::RolledBack);
        assert!(done.reason.is_some_and(|reason| reason.contains("this version fails")));
        assert!(savepoint::is_savepoint(&done.savepoint.unwrap()));
        let running = wait_for_tasks(&handle);
        assert_eq!((running.name.as_str(), running.parallelism), ("numbers", 2));
    }

    finish(&cluster, &handle);
}

#[test]
fn upgrade_is_atomic_across_leader_changes() {
    let cluster = TestCluster::start();
    let mut managers = vec![cluster.job_manager("jm-0"), cluster.job_manager("jm-1")];
    let _workers = [cluster.task_manager("a", 2), cluster.task_manager("b", 2)];

    let leader = |managers: &[JobManager]| {
        let mut found = None;
        wait_for("a leader", || {
            found = managers.iter().position(|manager| is_leader(&manager.handle()));
            found.is_some()
        });
        found.unwrap()
    };

    let first = managers[leader(&managers)].handle();
    first.submit(JOB, spec("version-0", 3)).unwrap();
    wait_for_tasks(&first);

    let mut names = vec!["version-0".to_owned()];
    for round in 1..=8 {
        cluster.numbers.allow(TOTAL_NUMBERS / 40);
        let leader_index = leader(&managers);
        let name = if round % 3 == 0 { "fails".into() } else { format!("version-{round}") };
        let id = format!("upgrade-{round}");
        assert!(
            managers[leader_index]
                .handle()
                .upgrade(JOB, upgrade_request(&cluster, &id, spec(&name, 3)))
                .unwrap()
        );
        // In most rounds, stop the leader at a varying point of the upgrade.
        if round % 4 != 3 {
            std::thread::sleep(Duration::from_millis(round * 13));
            managers.remove(leader_index).stop();
            managers.push(cluster.job_manager(&format!("jm-{}", round + 1)));
        }
        let handle = managers[leader(&managers)].handle();
        let done = wait_for_upgrade(&handle, &id);
        match done.state {
            UpgradeState::Completed => names.push(name),
            UpgradeState::RolledBack => assert_eq!(name, "fails", "{done:?}"),
            other => panic!("{id} is {other:?}: {done:?}"),
        }
        let running = wait_for_tasks(&handle);
        assert_eq!(Some(&running.name), names.last(), "{done:?}");
    }

    assert!(!names.iter().any(|name| name == "fails"));
    finish(&cluster, &managers[leader(&managers)].handle());
}
