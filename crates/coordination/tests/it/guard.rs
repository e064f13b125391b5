//! Tests of fenced writes whose response is lost.

use streamkeeper_coordination::election::{Election, ElectionEvent};
use streamkeeper_coordination::jobs::{CheckpointPointer, JobSpec, JobStore, PointerUpdate};
use streamkeeper_coordination::layout::Layout;
use streamkeeper_coordination::{Cluster, Error};
use streamkeeper_zookeeper::{Error as ZkError, Options, ZooKeeper, block_on};

use crate::proxy::Proxy;
use crate::{candidate, cluster, connect, join_election, server, wait_for_leadership};

fn pointer(ids: std::ops::RangeInclusive<u64>) -> CheckpointPointer {
    let retained = ids.collect();
    CheckpointPointer { chain_id: "l".into(), directory: "file:///c".into(), retained, kept: Vec::new() }
}

#[test]
fn lost_response_is_resolved_by_reading_back() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    let proxy = Proxy::new(address);
    block_on(async {
        let leading = Cluster::open(connect(proxy.address).await, Layout::default()).await.unwrap();
        let mut election = Election::start(leading.clone(), candidate("jm-a")).unwrap();
        let leadership = wait_for_leadership(&mut election).await;
        let jobs = JobStore::new(cluster(address).await);
        jobs.submit("j1", &JobSpec::default()).await.unwrap();

        for n in 1..=20 {
            proxy.drop_next_response();
            let moved = leadership.complete_checkpoint("j1", &pointer(1..=n)).await.unwrap();
            assert_eq!(moved, PointerUpdate::Written);
            let stored = jobs.get("j1").await.unwrap().checkpoint.unwrap();
            assert_eq!(stored.value, pointer(1..=n));
            assert_eq!(u64::try_from(stored.version).unwrap(), n, "each was written once");
        }
        assert!(!leadership.is_revoked());
    });
}

/// The leader is disconnected with a write in flight, and then deposed. The reported outcome must match what
/// is stored.
#[test]
fn write_in_flight_during_failover_reports_its_true_outcome() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let jobs = JobStore::new(cluster(address).await);
        jobs.submit("j1", &JobSpec::default()).await.unwrap();
        for n in 1..=10 {
            let proxy = Proxy::new(address);
            let leading = Cluster::open(connect(proxy.address).await, Layout::default()).await.unwrap();
            let old_id = format!("old-{n}");
            let mut election = Election::start(leading, candidate(&old_id)).unwrap();
            let old = wait_for_leadership(&mut election).await;
            let (_cluster, mut next) = join_election(address, &format!("new-{n}")).await;

            let new_pointer = pointer(1..=n);
            proxy.refuse(true);
            proxy.drop_next_response();
            let write = tokio::spawn({
                let old = old.clone();
                let pointer = new_pointer.clone();
                async move { old.complete_checkpoint("j1", &pointer).await }
            });
            while !proxy.has_dropped_response() {
                tokio::task::yield_now().await;
            }

            next.depose(&old_id);
            wait_for_leadership(&mut next).await;
            proxy.refuse(false);

            let reported = write.await.unwrap();
            jobs.list().await.unwrap();
            let written = jobs.get("j1").await.unwrap().checkpoint.unwrap().value == new_pointer;
            match reported {
                Ok(_) => assert!(written, "round {n}"),
                Err(Error::Deposed { .. }) => assert!(!written, "round {n}"),
                Err(error) => panic!("round {n}: {error}"),
            }
            next.resign().await.unwrap();
            election.resign().await.unwrap();
        }
    });
}

/// A disconnected leader is deposed. It sends its write on reconnecting, before it can learn of the failover.
#[test]
fn leader_deposed_while_disconnected_is_fenced() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let proxy = Proxy::new(address);
        let jobs = JobStore::new(cluster(address).await);
        jobs.submit("j1", &JobSpec::default()).await.unwrap();
        let leading = Cluster::open(connect(proxy.address).await, Layout::default()).await.unwrap();
        let mut election = Election::start(leading.clone(), candidate("jm-a")).unwrap();
        let old = wait_for_leadership(&mut election).await;

        proxy.refuse(true);
        proxy.drop_next_response();
        // Trigger a response for the proxy to drop.
        tokio::spawn(async move { while leading.sync().await.is_ok() {} });
        assert_eq!(election.next().await.unwrap(), ElectionEvent::Suspended);

        let (_cluster, mut next) = join_election(address, "jm-b").await;
        next.depose("jm-a");
        let new = wait_for_leadership(&mut next).await;
        assert!(!old.is_revoked(), "a disconnected leader cannot know that it was deposed");

        let write = tokio::spawn({
            let old = old.clone();
            async move { old.complete_checkpoint("j1", &pointer(1..=1)).await }
        });
        proxy.refuse(false);
        let error = write.await.unwrap().unwrap_err();
        assert!(matches!(error, Error::Deposed { epoch: 1, .. }), "{error}");
        assert!(old.is_revoked());
        new.complete_checkpoint("j1", &pointer(1..=2)).await.unwrap();
        assert_eq!(jobs.get("j1").await.unwrap().checkpoint.unwrap().version, 1);
    });
}

#[test]
fn write_without_connection_is_unresolved_if_sent_and_suspended_otherwise() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    let proxy = Proxy::new(address);
    block_on(async {
        let options = Options {
            // Resolving a write takes up to four times this timeout, and the session must outlive that.
            operation_timeout: std::time::Duration::from_secs(1),
            ..connect(address).await.options().clone()
        };
        let options = Options { quorum: proxy.address.to_string(), ..options };
        let zookeeper = ZooKeeper::connect(options).await.unwrap();
        let leading = Cluster::open(zookeeper, Layout::default()).await.unwrap();
        let mut election = Election::start(leading.clone(), candidate("jm-a")).unwrap();
        let leadership = wait_for_leadership(&mut election).await;
        let jobs = JobStore::new(cluster(address).await);
        jobs.submit("j1", &JobSpec::default()).await.unwrap();
        leadership.complete_checkpoint("j1", &pointer(1..=1)).await.unwrap();

        proxy.refuse(true);
        proxy.drop_next_response();
        // The response is dropped, and the client cannot reconnect to read the outcome.
        let unknown = leadership.complete_checkpoint("j1", &pointer(1..=2)).await.unwrap_err();
        assert!(matches!(unknown, Error::Unresolved { .. }), "{unknown}");
        let suspended = leadership.complete_checkpoint("j1", &pointer(1..=2)).await.unwrap_err();
        assert!(matches!(suspended, Error::ZooKeeper(ZkError::Suspended { .. })), "{suspended}");

        proxy.refuse(false);
        leading.zookeeper().connected(std::time::Duration::from_secs(30)).await.unwrap();
        // The unresolved write had been applied.
        let again = leadership.complete_checkpoint("j1", &pointer(1..=2)).await.unwrap();
        assert_eq!(again, PointerUpdate::AlreadyThere);
        leadership.complete_checkpoint("j1", &pointer(1..=3)).await.unwrap();
    });
}

#[test]
fn checkpoint_pointer_never_moves_backwards() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let (cluster, mut election) = join_election(address, "jm-a").await;
        let leadership = wait_for_leadership(&mut election).await;
        let jobs = JobStore::new(cluster.clone());
        jobs.submit("j1", &JobSpec::default()).await.unwrap();
        leadership.complete_checkpoint("j1", &pointer(4..=7)).await.unwrap();
        assert_eq!(
            leadership.complete_checkpoint("j1", &pointer(4..=7)).await.unwrap(),
            PointerUpdate::AlreadyThere
        );
        for lower in [pointer(4..=6), pointer(6..=7)] {
            let error = leadership.complete_checkpoint("j1", &lower).await.unwrap_err();
            assert!(matches!(error, Error::CheckpointGoesBack { latest: 7, .. }), "{error}");
        }

        let mut unordered = pointer(4..=8);
        unordered.retained.swap(0, 1);
        for invalid in [unordered, CheckpointPointer::default()] {
            let error = leadership.complete_checkpoint("j1", &invalid).await.unwrap_err();
            assert!(matches!(error, Error::InvalidDocument { .. }), "{error}");
        }
        let missing = leadership.complete_checkpoint("j2", &pointer(1..=1)).await.unwrap_err();
        assert!(matches!(missing, Error::NoJob { .. }), "{missing}");

        // A pointer that was advanced externally is not moved back either.
        let path = "/streamkeeper/default/jobs/j1/checkpoint";
        cluster.zookeeper().set(path, r#"{"v":1,"retained":[20]}"#, None).await.unwrap();
        let error = leadership.complete_checkpoint("j1", &pointer(4..=8)).await.unwrap_err();
        assert!(matches!(error, Error::CheckpointGoesBack { latest: 20, new: 8, .. }), "{error}");

        // A new leader has no cache, and checks against the stored pointer.
        let (_other, mut next) = join_election(address, "jm-b").await;
        next.depose("jm-a");
        let next = wait_for_leadership(&mut next).await;
        let error = next.complete_checkpoint("j1", &pointer(4..=8)).await.unwrap_err();
        assert!(matches!(error, Error::CheckpointGoesBack { latest: 20, .. }), "{error}");
        let error = leadership.complete_checkpoint("j1", &pointer(4..=21)).await.unwrap_err();
        assert!(matches!(error, Error::Deposed { .. }), "{error}");
    });
}
