//! What ZooKeeper refuses: for a while, or until somebody mends it.

use std::sync::Arc;
use std::time::Duration;

use streamkeeper_coordination::election::Election;
use streamkeeper_coordination::jobs::{CheckpointPointer, JobSpec, JobStore, PointerUpdate};
use streamkeeper_coordination::layout::Layout;
use streamkeeper_coordination::{Cluster, Error};
use streamkeeper_keeper::server::{AnyDisk, Keeper, ServerOptions, StorageOptions};
use streamkeeper_keeper::storage::sim::SimDisk;
use streamkeeper_zookeeper::{Access, CreateMode, Options, ZooKeeper, block_on};

use crate::{candidate, cluster, granted, server, stand};

#[test]
fn a_full_disk_refuses_for_a_while_and_the_leader_stays() {
    let (directory, disk) = (tempfile::tempdir().unwrap(), SimDisk::new());
    let storage =
        StorageOptions { disk: AnyDisk(Arc::new(disk.clone())), ..StorageOptions::new(directory.path()) };
    let keeper = Keeper::start(ServerOptions { storage: Some(storage), ..ServerOptions::default() }).unwrap();
    let address = keeper.client_address().unwrap();
    block_on(async {
        let jobs = JobStore::new(cluster(address).await);
        jobs.submit("j1", &JobSpec::default()).await.unwrap();
        let (_cluster, mut election) = stand(address, "jm").await;
        let leadership = granted(&mut election).await;
        disk.set_room(Some(0));
        let pointer = |retained| CheckpointPointer { retained, ..CheckpointPointer::default() };
        let refused = leadership.complete_checkpoint("j1", &pointer(vec![1])).await.unwrap_err();
        assert!(matches!(&refused, Error::ZooKeeper(error) if error.is_transient()), "{refused}");
        let refused = jobs.submit("j2", &JobSpec::default()).await.unwrap_err();
        assert!(refused.to_string().contains("its disk is full"), "{refused}");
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
fn a_chroot_that_is_missing_is_made() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let zookeeper = ZooKeeper::connect(Options::new(format!("{address}/no/such/root"))).await.unwrap();
        let cluster = Cluster::at(zookeeper, Layout::default());
        cluster.made().await;
        let mut election = Election::start(cluster, candidate("jm")).unwrap();
        assert_eq!(granted(&mut election).await.epoch(), 1);
    });
}

#[test]
fn who_may_not_stand_for_election_says_why_until_it_may() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    let login = Some(("ann".to_owned(), "secret".to_owned()));
    block_on(async {
        let owner = Options { digest: login, access: Access::Creator, ..Options::new(address.to_string()) };
        let owner = ZooKeeper::connect(owner).await.unwrap();
        let layout = Layout::default();
        let above = layout.base().rsplit_once('/').unwrap().0;
        owner.create(above, "", CreateMode::Persistent).await.unwrap();
        let stranger = ZooKeeper::connect(Options::new(address.to_string())).await.unwrap();
        let stranger = Cluster::at(stranger, layout.clone());
        let waits = tokio::spawn({
            let stranger = stranger.clone();
            async move { stranger.made().await }
        });
        let told = loop {
            match stranger.trouble() {
                Some(told) => break told,
                None => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        };
        assert!(told.contains("not permitted by the znode's ACL"), "{told}");
        // Somebody mends it: there is an open one in its place.
        owner.delete(above, None).await.unwrap();
        waits.await.unwrap();
        assert_eq!(stranger.trouble(), None);
    });
}
