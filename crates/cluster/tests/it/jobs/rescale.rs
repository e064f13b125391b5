//! Rescales a running job across leader changes. Each number must be committed once.

use std::time::Duration;

use super::*;

fn wait_for_parallelism(handle: &JobManagerHandle, parallelism: u32) -> JobView {
    wait_for(&format!("parallelism {parallelism}"), || {
        job(handle).is_some_and(|job| {
            let highest = job.vertices.iter().map(|vertex| vertex.subtasks.len()).max();
            let mut subtasks = job.vertices.iter().flat_map(|vertex| &vertex.subtasks);
            (job.parallelism, highest) == (parallelism, Some(parallelism as usize))
                && subtasks.all(|subtask| {
                    matches!(subtask.state, ExecutionState::Running | ExecutionState::Finished)
                })
        })
    });
    job(handle).unwrap()
}

#[test]
fn job_scales_up_and_down_and_waits_for_slots() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let handle = manager.handle();
    let _first = cluster.task_manager("a", 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 10);
    wait_for("a leader", || is_leader(&handle));
    handle.submit(JOB, spec("numbers", 1)).unwrap();
    wait_for_tasks(&handle);
    handle.rescale(JOB, 2).unwrap();
    let rescaled = wait_for_parallelism(&handle, 2);
    assert!(
        placement(&rescaled).iter().flatten().all(|(attempt, _)| *attempt == 1),
        "the same job should keep running"
    );
    assert!(rescaled.history.last_restored.is_some());

    handle.rescale(JOB, 4).unwrap();
    wait_for_checkpoint(&handle);
    assert_eq!((job(&handle).unwrap().parallelism, job(&handle).unwrap().wanted_parallelism), (2, 4));
    let _second = cluster.task_manager("b", 2);
    wait_for_parallelism(&handle, 4);
    cluster.numbers.allow(TOTAL_NUMBERS / 10);
    handle.rescale(JOB, 1).unwrap();
    wait_for_parallelism(&handle, 1);
    wait_for("free slots", || {
        handle.view().unwrap().task_managers.iter().map(|t| t.free_slots).sum::<usize>() == 3
    });

    let ended = finish(&cluster, &handle);
    assert_eq!((ended.error, ended.parallelism), (None, 1));
    assert!(handle.rescale(JOB, 2).unwrap_err().to_string().contains("has ended"));
}

#[test]
fn job_without_enough_slots_can_scale_down_to_the_available_ones() {
    let cluster = TestCluster::start();
    let manager = cluster.job_manager("jm");
    let handle = manager.handle();
    let _first = cluster.task_manager("a", 2);
    let second = cluster.task_manager("b", 2);
    cluster.numbers.allow(TOTAL_NUMBERS / 10);
    wait_for("four slots", || {
        handle.view().unwrap().task_managers.iter().filter(|t| t.connected).count() == 2
    });

    handle.submit(JOB, spec("numbers", 4)).unwrap();
    wait_for_tasks(&handle);
    wait_for_checkpoint(&handle);

    drop(second);
    wait_for_state(&handle, JobState::Restarting);

    handle.rescale(JOB, 2).unwrap();
    wait_for_parallelism(&handle, 2);
    finish(&cluster, &handle);
}

#[test]
fn requested_rescale_survives_leader_changes() {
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
    first.submit(JOB, spec("numbers", 2)).unwrap();
    wait_for_tasks(&first);

    for (round, parallelism) in [3, 1, 4, 2, 4, 3, 1, 2].into_iter().enumerate() {
        cluster.numbers.allow(TOTAL_NUMBERS / 40);
        let leader_index = leader(&managers);
        managers[1 - leader_index].handle().rescale(JOB, parallelism).unwrap();
        // In most rounds, stop the leader at a varying point of the rescale.
        if round % 4 != 3 {
            std::thread::sleep(Duration::from_millis(round as u64 * 9));
            managers.remove(leader_index).stop();
            managers.push(cluster.job_manager(&format!("jm-{}", round + 2)));
        }
        wait_for_parallelism(&managers[leader(&managers)].handle(), parallelism);
    }

    finish(&cluster, &managers[leader(&managers)].handle());
}
