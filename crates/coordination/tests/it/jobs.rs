//! Jobs from submission to result.

use std::collections::BTreeMap;

use serde_json::json;
use streamkeeper_coordination::Error;
use streamkeeper_coordination::jobs::{
    Assignment, DesiredState, JobResult, JobSpec, JobState, JobStatus, JobStore, JobUpdate, RegionAssignment,
    SubmitOutcome,
};
use streamkeeper_coordination::layout::JobPart;
use streamkeeper_zookeeper::{State, block_on};

use crate::{cluster, join_election, server, wait_for_leadership};

fn spec(name: &str) -> JobSpec {
    JobSpec { name: name.into(), statements: vec!["SELECT 1".into()], ..JobSpec::default() }
}

fn result(state: JobState, ended_ms: u64) -> JobResult {
    JobResult { state, name: "etl".into(), ended_ms, ..JobResult::default() }
}

#[test]
fn job_submission_is_idempotent() {
    let keeper = server(None, None);
    let jobs = JobStore::new(block_on(cluster(keeper.client_address().unwrap())));
    block_on(async {
        let first = JobSpec { submitted_ms: 1, ..spec("etl") };
        assert_eq!(jobs.submit("j1", &first).await.unwrap(), SubmitOutcome::New);
        let again = JobSpec { submitted_ms: 2, ..spec("etl") };
        assert_eq!(jobs.submit("j1", &again).await.unwrap(), SubmitOutcome::AlreadyThere);
        let other = jobs.submit("j1", &spec("other")).await.unwrap_err();
        assert!(matches!(&other, Error::JobExists { job } if job == "j1"), "{other}");
        assert_eq!(jobs.get("j1").await.unwrap().spec.unwrap().value, first);

        let name = jobs.submit("a/b", &spec("etl")).await.unwrap_err();
        assert!(matches!(name, Error::InvalidName { .. }), "{name}");
        let large = JobSpec { statements: vec!["x".repeat(5 << 20)], ..spec("large") };
        let error = jobs.submit("j2", &large).await.unwrap_err().to_string();
        assert!(error.contains("jobs/j2/spec") && error.contains("the limit is 4194304"), "{error}");
        assert!(matches!(jobs.get("j2").await.unwrap_err(), Error::NoJob { .. }));
        assert!(matches!(jobs.cancel("j2").await.unwrap_err(), Error::NoJob { .. }));

        let list: Vec<String> = (0..100_000u64).map(|n| (n * 7_919_003 % 999_999_937).to_string()).collect();
        let ordinary = JobSpec { statements: vec![list.join(", ")], ..spec("large") };
        assert_eq!(jobs.submit("j3", &ordinary).await.unwrap(), SubmitOutcome::New);
        assert_eq!(jobs.get("j3").await.unwrap().spec.unwrap().value, ordinary);
    });
}

#[test]
fn submission_with_lost_response_creates_one_job() {
    let keeper = server(None, None);
    let proxy = crate::proxy::Proxy::new(keeper.client_address().unwrap());
    let jobs = JobStore::new(block_on(cluster(proxy.address)));
    block_on(async {
        for n in 0..20 {
            let id = format!("j{n}");
            proxy.drop_next_response();
            // Retry, because the submission fails if the connection is lost before the request is sent.
            while let Err(error) = jobs.submit(&id, &spec("etl")).await {
                assert!(matches!(error, Error::ZooKeeper(_) | Error::Unresolved { .. }), "{error}");
            }
            assert_eq!(jobs.submit(&id, &spec("etl")).await.unwrap(), SubmitOutcome::AlreadyThere);
        }
        assert_eq!(jobs.list().await.unwrap().live().count(), 20);
    });
}

#[test]
fn watcher_sees_job_run_and_end() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let (_leading, mut election) = join_election(address, "jm-a").await;
        let leader = wait_for_leadership(&mut election).await;
        let client = cluster(address).await;
        let jobs = JobStore::new(client.clone());
        let mut view = client.watch_jobs().await.unwrap();
        assert_eq!(view.now().jobs().count(), 0);
        for id in ["j1", "j2"] {
            jobs.submit(id, &spec(id)).await.unwrap();
        }

        let region = RegionAssignment {
            generation: 1,
            subtasks: BTreeMap::from([("source".to_owned(), vec!["tm-1".to_owned(), "tm-2".to_owned()])]),
            ..RegionAssignment::default()
        };
        let assignment = Assignment { regions: vec![region], ..Assignment::default() };
        let running = JobStatus { state: JobState::Running, ..JobStatus::default() };
        let update = |id: &str| JobUpdate::new(id).assignment(assignment.clone()).status(running.clone());
        leader.update_jobs(&[update("j2"), update("j1")]).await.unwrap();
        let state = |view: &streamkeeper_coordination::jobs::JobsView, id: &str| {
            view.job(id).and_then(|job| job.status.as_ref()).map(|status| status.value.state)
        };
        let now = view
            .wait_for(|view| ["j1", "j2"].iter().all(|id| state(view, id) == Some(JobState::Running)))
            .await
            .unwrap();
        assert_eq!(now.job("j1").unwrap().assignment.as_ref().unwrap().value, assignment);

        let desired_before_cancel = now.job("j1").unwrap().desired.clone();
        jobs.cancel("j1").await.unwrap();
        jobs.cancel("j1").await.unwrap();
        let stale_update = JobUpdate { desired: desired_before_cancel, ..update("j1") };
        let error = leader.update_jobs(&[stale_update]).await.unwrap_err();
        assert!(matches!(error, Error::Changed { .. }), "{error}");
        view.wait_for(|view| {
            let desired = view.job("j1").and_then(|job| job.desired.as_ref());
            desired.is_some_and(|desired| desired.value.state == DesiredState::Canceled)
        })
        .await
        .unwrap();

        let early = leader.end_job("j1", &result(JobState::Running, 1)).await.unwrap_err();
        assert!(matches!(early, Error::InvalidDocument { .. }), "{early}");
        let end = result(JobState::Canceled, 5);
        leader.end_job("j1", &end).await.unwrap();
        leader.end_job("j1", &end).await.unwrap();
        let now = view
            .wait_for(|view| view.job("j1").is_some_and(|job| job.result.is_some() && job.spec.is_none()))
            .await
            .unwrap();
        assert_eq!(now.live().map(|(id, _)| id).collect::<Vec<_>>(), ["j2"]);
        let (children, _) = client.zookeeper().children(&client.layout().job("j1")).await.unwrap();
        assert_eq!(children, ["result"], "nothing else is kept");

        // An ended job is never run again.
        let error = jobs.submit("j1", &spec("j1")).await.unwrap_err();
        assert!(matches!(&error, Error::JobEnded { result, .. } if **result == end), "{error}");
        assert!(matches!(jobs.cancel("j1").await.unwrap_err(), Error::JobEnded { .. }));
        let other = leader.end_job("j1", &result(JobState::Failed, 6)).await.unwrap_err();
        assert!(matches!(other, Error::JobEnded { .. }), "{other}");
        let late = leader.update_jobs(&[update("j1")]).await.unwrap_err();
        assert!(matches!(late, Error::NoJob { .. }), "{late}");
    });
}

#[test]
fn ending_a_job_evicts_the_oldest_results() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let (cluster, mut election) = join_election(address, "jm-a").await;
        let leader = wait_for_leadership(&mut election).await;
        let jobs = JobStore::new(cluster.clone());
        let view = cluster.watch_jobs().await.unwrap();
        for n in [3, 1, 2, 5, 4_u64] {
            let id = format!("j{n}");
            jobs.submit(&id, &spec(&id)).await.unwrap();
            leader.end_job_keeping(&id, &result(JobState::Finished, n), 3).await.unwrap();
        }
        let retained =
            view.clone().wait_for(|view| view.job("j4").is_some() && view.jobs().count() == 3).await.unwrap();
        assert_eq!(retained.jobs().map(|(id, _)| id).collect::<Vec<_>>(), ["j3", "j4", "j5"]);

        // The next leader reloads the results. A result with an unexpected child znode cannot be evicted, but
        // that must not prevent a job from ending.
        let extra_child = format!("{}/note", cluster.layout().job("j3"));
        let zookeeper = cluster.zookeeper();
        zookeeper.create(&extra_child, "", streamkeeper_zookeeper::CreateMode::Persistent).await.unwrap();
        let (_other, mut next) = join_election(address, "jm-b").await;
        next.depose("jm-a");
        let next = wait_for_leadership(&mut next).await;
        jobs.submit("j6", &spec("j6")).await.unwrap();
        next.end_job_keeping("j6", &result(JobState::Failed, 6), 3).await.unwrap();

        zookeeper.delete(&extra_child, None).await.unwrap();
        jobs.submit("j7", &spec("j7")).await.unwrap();
        next.end_job_keeping("j7", &result(JobState::Failed, 7), 3).await.unwrap();
        let retained =
            view.clone().wait_for(|view| view.job("j7").is_some() && view.jobs().count() == 3).await.unwrap();
        assert_eq!(retained.jobs().map(|(id, _)| id).collect::<Vec<_>>(), ["j5", "j6", "j7"]);
    });
}

/// An invalid external edit is reported, the previous content stays in effect, and the leader's next write
/// repairs the znode.
#[test]
fn external_edit_is_ignored_reported_and_overwritten() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let (cluster, mut election) = join_election(address, "jm-a").await;
        let leader = wait_for_leadership(&mut election).await;
        JobStore::new(cluster.clone()).submit("j1", &spec("etl")).await.unwrap();
        let running = JobStatus { state: JobState::Running, ..JobStatus::default() };
        let update = JobUpdate::new("j1").status(running.clone());
        leader.update_jobs(std::slice::from_ref(&update)).await.unwrap();

        let mut view = cluster.watch_jobs().await.unwrap();
        let path = cluster.layout().job_document("j1", JobPart::Status);
        cluster.zookeeper().set(&path, "broken", None).await.unwrap();
        let now = view.wait_for(|view| !view.job("j1").unwrap().problems.is_empty()).await.unwrap();
        assert_eq!(now.job("j1").unwrap().status.as_ref().unwrap().value, running);

        leader.update_jobs(&[update]).await.unwrap();
        let now = view.wait_for(|view| view.job("j1").unwrap().problems.is_empty()).await.unwrap();
        assert_eq!(now.job("j1").unwrap().status.as_ref().unwrap().version, 3);
    });
}

/// Only the leader may change a spec, so it reverts external edits and deletions.
#[test]
fn externally_modified_spec_is_restored() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let (cluster, mut election) = join_election(address, "jm-a").await;
        let leader = wait_for_leadership(&mut election).await;
        let jobs = JobStore::new(cluster.clone());
        jobs.submit("j1", &spec("etl")).await.unwrap();
        let in_force = || async { jobs.get("j1").await.unwrap().spec.map(|spec| spec.value) };
        assert!(
            !leader.put_back_spec("j1", &spec("etl")).await.unwrap(),
            "an unmodified spec should not be restored"
        );

        let path = cluster.layout().job_document("j1", JobPart::Spec);
        for text in ["broken", r#"{"v":1,"name":"other","kind":"sql"}"#] {
            cluster.zookeeper().set(&path, text, None).await.unwrap();
            assert!(leader.put_back_spec("j1", &spec("etl")).await.unwrap());
            assert_eq!(in_force().await, Some(spec("etl")));
        }

        cluster.zookeeper().delete(&path, None).await.unwrap();
        assert!(leader.put_back_spec("j1", &spec("etl")).await.unwrap());
        // A later upgrade is written normally.
        leader.update_jobs(&[JobUpdate::new("j1").spec(spec("next"))]).await.unwrap();
        assert_eq!(in_force().await, Some(spec("next")));

        leader.end_job("j1", &result(JobState::Canceled, 1)).await.unwrap();
        let ended = leader.put_back_spec("j1", &spec("next")).await.unwrap_err();
        assert!(matches!(ended, Error::NoJob { .. }), "{ended}");
    });
}

/// Updates that exceed the request size limit are split into several transactions.
#[test]
fn many_large_assignments_can_be_written_in_one_update() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let (cluster, mut election) = join_election(address, "jm-a").await;
        let leader = wait_for_leadership(&mut election).await;
        let jobs = JobStore::new(cluster.clone());
        let ids: Vec<String> = (0..20).map(|n| format!("j{n}")).collect();
        let mut updates = Vec::new();
        for id in &ids {
            jobs.submit(id, &spec(id)).await.unwrap();
            let details = json!("x".repeat(100_000));
            updates
                .push(JobUpdate::new(id.clone()).assignment(Assignment { details, ..Assignment::default() }));
        }
        leader.update_jobs(&updates).await.unwrap();
        for id in &ids {
            assert_eq!(jobs.get(id).await.unwrap().assignment.unwrap().version, 1);
        }
    });
}

#[test]
fn watcher_converges_across_server_restart() {
    let directory = tempfile::tempdir().unwrap();
    let keeper = server(None, Some(directory.path()));
    let address = keeper.client_address().unwrap();
    let jobs = JobStore::new(block_on(cluster(address)));
    block_on(jobs.submit("j1", &spec("etl"))).unwrap();
    let mut view = block_on(block_on(cluster(address)).watch_jobs()).unwrap();

    keeper.stop().unwrap();
    let keeper = server(Some(address), Some(directory.path()));

    block_on(async {
        // Write through a new session, which the restart has not interrupted.
        let late = JobStore::new(cluster(address).await);
        late.cancel("j1").await.unwrap();
        late.submit("j2", &spec("late")).await.unwrap();
        view.wait_for(|view| {
            let canceled = view.job("j1").and_then(|job| job.desired.as_ref());
            canceled.is_some_and(|d| d.value.state == DesiredState::Canceled) && view.job("j2").is_some()
        })
        .await
        .unwrap();
    });

    keeper.stop().unwrap();
}

#[test]
fn watcher_sees_changes_made_while_disconnected() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    let proxy = crate::proxy::Proxy::new(address);
    block_on(async {
        let direct = cluster(address).await;
        let jobs = JobStore::new(direct.clone());
        jobs.submit("gone", &spec("gone")).await.unwrap();
        jobs.submit("stays", &spec("stays")).await.unwrap();
        let proxied = cluster(proxy.address).await;
        let mut view = proxied.watch_jobs().await.unwrap();
        assert_eq!(view.now().live().count(), 2);

        let mut status = proxied.zookeeper().watch_status();
        proxy.refuse(true);
        proxy.drop_next_response();
        // Trigger a response for the proxy to drop.
        tokio::spawn(async move { while proxied.sync().await.is_ok() {} });
        status.wait_for(|status| status.state == State::Suspended).await.unwrap();

        for part in JobPart::LIVE {
            let path = direct.layout().job_document("gone", part);
            direct.zookeeper().delete(&path, None).await.unwrap();
        }
        direct.zookeeper().delete(&direct.layout().job("gone"), None).await.unwrap();
        jobs.submit("new", &spec("new")).await.unwrap();

        proxy.refuse(false);
        let seen = view.changed().await.unwrap();
        assert_eq!(seen.jobs().map(|(id, _)| id).collect::<Vec<_>>(), ["new", "stays"]);
    });
}

#[test]
fn watcher_misses_no_change_under_rapid_writes_and_reconnects() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    let proxy = crate::proxy::Proxy::new(address);
    let writer = std::thread::spawn(move || {
        let jobs = JobStore::new(block_on(cluster(address)));
        for n in 0..200 {
            block_on(jobs.submit(&format!("j{n}"), &spec("etl"))).unwrap();
            if n % 2 == 0 {
                block_on(jobs.cancel(&format!("j{n}"))).unwrap();
            }
        }
    });

    let mut view = block_on(block_on(cluster(proxy.address)).watch_jobs()).unwrap();
    while !writer.is_finished() {
        proxy.drop_next_response();
        std::thread::yield_now();
    }
    writer.join().unwrap();

    block_on(view.wait_for(|view| {
        let canceled = |job: &streamkeeper_coordination::jobs::Job| {
            job.desired.as_ref().is_some_and(|desired| desired.value.state == DesiredState::Canceled)
        };
        view.live().count() == 200 && view.jobs().filter(|(_, job)| canceled(job)).count() == 100
    }))
    .unwrap();
}
