//! Tests of leader election against the embedded keeper.

use streamkeeper_coordination::election::{ElectionEvent, ElectionState};
use streamkeeper_coordination::jobs::{JobSpec, JobStatus, JobStore, JobUpdate};
use streamkeeper_coordination::layout::Layout;
use streamkeeper_coordination::{Cluster, Error};
use streamkeeper_zookeeper::block_on;

use crate::proxy::Proxy;
use crate::{candidate, cluster, connect, join_election, server, wait_for_leadership};

/// Submits a job whose documents the leaders can write.
async fn submit(cluster: &Cluster) {
    JobStore::new(cluster.clone()).submit("j1", &JobSpec::default()).await.unwrap();
}

fn status_update() -> [JobUpdate; 1] {
    [JobUpdate::new("j1").status(JobStatus::default())]
}

#[test]
fn standby_is_elected_and_is_published_when_leader_session_ends() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let mut leader_watch = cluster(address).await.watch_leader().await.unwrap();
        assert_eq!(*leader_watch.now(), None);
        let (first, mut a) = join_election(address, "jm-a").await;
        let old = wait_for_leadership(&mut a).await;
        assert_eq!((old.epoch(), old.document().rpc_address.as_str()), (1, "jm-a:6123"));
        let (_second, mut b) = join_election(address, "jm-b").await;
        submit(&first).await;
        old.update_jobs(&status_update()).await.unwrap();

        first.zookeeper().close().await;
        let new = wait_for_leadership(&mut b).await;
        assert_eq!(new.epoch(), 2);
        let published =
            leader_watch.wait_for(|leader| leader.as_ref().is_some_and(|l| l.epoch == 2)).await.unwrap();
        assert_eq!(published.as_ref().as_ref().map(|leader| leader.rest_address.as_str()), Some("jm-b:8081"));
        assert_eq!(a.next().await.unwrap(), ElectionEvent::Revoked);
        assert!(matches!(a.next().await, Err(Error::WatchEnded { .. })));
        new.update_jobs(&status_update()).await.unwrap();
    });
}

/// Waits until at least `candidates` latch nodes exist.
async fn wait_for_candidates(cluster: &Cluster, candidates: usize) {
    while cluster.zookeeper().children(&cluster.layout().latches()).await.unwrap().0.len() < candidates {
        tokio::task::yield_now().await;
    }
}

#[test]
fn session_expiry_revokes_leadership_and_candidate_rejoins() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let (first, mut a) = join_election(address, "jm-a").await;
        let old = wait_for_leadership(&mut a).await;
        submit(&first).await;
        let (second, mut b) = join_election(address, "jm-b").await;
        wait_for_candidates(&second, 2).await;

        first.zookeeper().expire_session().await.unwrap();
        let new = wait_for_leadership(&mut b).await;
        old.revoked().await;
        let error = old.update_jobs(&status_update()).await.unwrap_err();
        assert!(matches!(error, Error::Deposed { epoch: 1, .. }), "{error}");
        new.update_jobs(&status_update()).await.unwrap();

        // The former leader has rejoined, and is next in line.
        wait_for_candidates(&second, 2).await;
        second.zookeeper().expire_session().await.unwrap();
        assert_eq!(wait_for_leadership(&mut a).await.epoch(), 3);
    });
}

/// A deposed leader is fenced even if it is alive and has not noticed the failover.
#[test]
fn deposed_leader_is_fenced() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let (first, mut a) = join_election(address, "jm-a").await;
        let old = wait_for_leadership(&mut a).await;
        submit(&first).await;
        let (_second, mut b) = join_election(address, "jm-b").await;
        wait_for_candidates(&first, 2).await;

        let (_third, mut c) = join_election(address, "jm-c").await;
        c.depose("somebody else");
        c.depose("jm-a");
        let new = wait_for_leadership(&mut c).await;
        assert_eq!(new.document().leader, "jm-c");
        let error = old.update_jobs(&status_update()).await.unwrap_err();
        assert!(matches!(error, Error::Deposed { epoch: 1, .. }), "{error}");
        old.revoked().await;
        new.update_jobs(&status_update()).await.unwrap();

        // B has a lower latch node than C, but waits until C resigns.
        assert_eq!(b.state(), ElectionState::Standby);
        c.resign().await.unwrap();
        assert!(new.is_revoked());
        assert_eq!(wait_for_leadership(&mut b).await.epoch(), 3);
    });
}

#[test]
fn server_restart_only_suspends_leadership() {
    let directory = tempfile::tempdir().unwrap();
    let keeper = server(None, Some(directory.path()));
    let address = keeper.client_address().unwrap();
    let (first, mut a) = block_on(join_election(address, "jm-a"));
    let leadership = block_on(wait_for_leadership(&mut a));
    block_on(submit(&first));
    let (_second, b) = block_on(join_election(address, "jm-b"));

    keeper.stop().unwrap();
    assert_eq!(block_on(a.next()).unwrap(), ElectionEvent::Suspended);
    assert_eq!(a.state(), ElectionState::Suspended(leadership.clone()));

    let _keeper = server(Some(address), Some(directory.path()));
    // A write waits for the connection.
    block_on(leadership.update_jobs(&status_update())).unwrap();
    assert_eq!(block_on(a.next()).unwrap(), ElectionEvent::Resumed);
    assert_eq!((a.state(), b.state()), (ElectionState::Leading(leadership), ElectionState::Standby));
}

/// The candidate becomes the leader with exactly one latch node, no matter which response is lost.
#[test]
fn lost_response_leaves_no_duplicate_latch_node() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    let observer = block_on(cluster(address));
    let proxy = Proxy::new(address);
    block_on(async {
        for round in 1..=12 {
            let cluster = Cluster::open(connect(proxy.address).await, Layout::default()).await.unwrap();
            let mut election =
                streamkeeper_coordination::election::Election::start(cluster.clone(), candidate("jm-a"))
                    .unwrap();
            for _ in 0..round % 6 {
                tokio::task::yield_now().await;
            }
            proxy.drop_next_response();
            let leadership = wait_for_leadership(&mut election).await;
            while !proxy.has_dropped_response() {
                observer.sync().await.unwrap();
                // Trigger a response for the proxy to drop.
                cluster.sync().await.ok();
            }

            observer.sync().await.unwrap();
            let (latches, _) = observer.zookeeper().children(&observer.layout().latches()).await.unwrap();
            assert_eq!(latches, std::slice::from_ref(&leadership.document().latch), "round {round}");
            cluster.zookeeper().close().await;
        }
    });
}

#[test]
fn corrupt_epoch_znode_is_replaced_with_a_higher_epoch() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let (first, mut a) = join_election(address, "jm-a").await;
        let old = wait_for_leadership(&mut a).await;
        submit(&first).await;
        first.zookeeper().set(&first.layout().epoch(), "me", None).await.unwrap();
        let new = wait_for_leadership(&mut a).await;
        assert!(old.is_revoked() && new.epoch() > old.epoch());
        new.update_jobs(&status_update()).await.unwrap();
    });
}
