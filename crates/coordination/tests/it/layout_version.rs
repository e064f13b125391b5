//! Processes with different layout versions never share a cluster.

use serde_json::{Value, json};
use streamkeeper_coordination::layout::Layout;
use streamkeeper_coordination::{Cluster, Error};
use streamkeeper_zookeeper::{CreateMode, block_on};

use super::{cluster, connect, server};

async fn set_layout_version(cluster: &Cluster, version: u32) {
    let meta = json!({ "v": version, "created_ms": 7, "created_by": "a test" }).to_string();
    cluster.zookeeper().set(&cluster.layout().meta(), meta.into_bytes(), None).await.unwrap();
}

async fn stored_metadata(cluster: &Cluster) -> Value {
    cluster.sync().await.unwrap();
    serde_json::from_slice(&cluster.zookeeper().get(&cluster.layout().meta()).await.unwrap().0).unwrap()
}

#[test]
fn older_cluster_is_upgraded_only_after_its_processes_have_left() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let old = cluster(address).await;
        for parent in [old.layout().latches(), old.layout().task_managers()] {
            set_layout_version(&old, 2).await;
            let member = format!("{parent}/old");
            old.zookeeper().create(&member, Vec::new(), CreateMode::Ephemeral).await.unwrap();
            let opened = Cluster::open(connect(address).await, Layout::default()).await;
            assert!(matches!(opened, Err(Error::OlderProcessesRunning { count: 1 })), "{opened:?}");
            assert_eq!(stored_metadata(&old).await["v"], 2);

            old.zookeeper().delete(&member, None).await.unwrap();
            tokio::join!(cluster(address), cluster(address));
            assert_eq!(
                stored_metadata(&old).await,
                json!({ "v": 3, "created_ms": 7, "created_by": "a test" })
            );
        }
    });
}

#[test]
fn cluster_of_a_later_release_is_not_opened() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        set_layout_version(&cluster(address).await, 4).await;
        let error = Cluster::open(connect(address).await, Layout::default()).await.unwrap_err();
        assert!(error.to_string().contains("run the later release"), "{error}");
    });
}
