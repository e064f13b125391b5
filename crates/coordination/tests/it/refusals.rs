//! Tests of requests that ZooKeeper rejects, temporarily or until an administrator intervenes.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_coordination::election::Election;
use streamkeeper_coordination::jobs::{CheckpointPointer, JobSpec, JobStore, PointerUpdate};
use streamkeeper_coordination::layout::Layout;
use streamkeeper_coordination::{Cluster, Error};
use streamkeeper_keeper::server::{AnyDisk, Keeper, ServerOptions, StorageOptions};
use streamkeeper_keeper_database::storage::sim::SimDisk;
use streamkeeper_zookeeper::{Access, CreateMode, Options, ZooKeeper, block_on};

use crate::{candidate, cluster, join_election, server, wait_for_leadership};

#[test]
fn full_disk_is_transient_and_does_not_revoke_leadership() {
    let directory = tempfile::tempdir().unwrap();
    let disk = SimDisk::new();
    let storage =
        StorageOptions { disk: AnyDisk(Arc::new(disk.clone())), ..StorageOptions::new(directory.path()) };
    let keeper = Keeper::start(ServerOptions { storage: Some(storage), ..ServerOptions::default() }).unwrap();
    let address = keeper.client_address().unwrap();
    block_on(async {
        let jobs = JobStore::new(cluster(address).await);
        jobs.submit("j1", &JobSpec::default()).await.unwrap();
        let (_cluster, mut election) = join_election(address, "jm").await;
        let leadership = wait_for_leadership(&mut election).await;

        disk.set_room(Some(0));
        let pointer = |retained| CheckpointPointer { retained, ..CheckpointPointer::default() };
        let rejected = leadership.complete_checkpoint("j1", &pointer(vec![1])).await.unwrap_err();
        assert!(matches!(&rejected, Error::ZooKeeper(error) if error.is_transient()), "{rejected}");
        let rejected = jobs.submit("j2", &JobSpec::default()).await.unwrap_err();
        assert!(rejected.to_string().contains("its disk is full"), "{rejected}");

        disk.set_room(None);
        let moved = loop {
            match leadership.complete_checkpoint("j1", &pointer(vec![1])).await {
                Err(Error::ZooKeeper(error)) if error.is_transient() => {
                    tokio::time::sleep(Duration::from_millis(20)).await;
                }
                moved => break moved.unwrap(),
            }
        };
        assert_eq!((moved, leadership.is_revoked()), (PointerUpdate::Written, false));
    });
}

#[test]
fn missing_chroot_is_created() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let zookeeper = ZooKeeper::connect(Options::new(format!("{address}/no/such/root"))).await.unwrap();
        let cluster = Cluster::at(zookeeper, Layout::default());
        cluster.made().await;
        let mut election = Election::start(cluster, candidate("jm")).unwrap();
        assert_eq!(wait_for_leadership(&mut election).await.epoch(), 1);
    });
}

#[test]
fn permission_error_is_reported_until_it_is_fixed() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    let credentials = Some(("ann".to_owned(), "secret".to_owned()));
    block_on(async {
        let owner =
            Options { digest: credentials, access: Access::Creator, ..Options::new(address.to_string()) };
        let owner = ZooKeeper::connect(owner).await.unwrap();
        let layout = Layout::default();
        let parent = layout.base().rsplit_once('/').unwrap().0;
        owner.create(parent, "", CreateMode::Persistent).await.unwrap();

        let stranger = ZooKeeper::connect(Options::new(address.to_string())).await.unwrap();
        let stranger = Cluster::at(stranger, layout.clone());
        let opening = tokio::spawn({
            let stranger = stranger.clone();
            async move { stranger.made().await }
        });
        let message = loop {
            match stranger.trouble() {
                Some(message) => break message,
                None => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        };
        assert!(message.contains("not permitted by the znode's ACL"), "{message}");

        // Delete the protected znode, so that the waiting client can create its own.
        owner.delete(parent, None).await.unwrap();
        opening.await.unwrap();
        assert_eq!(stranger.trouble(), None);
    });
}
