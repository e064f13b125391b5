//! Tests of TaskManager registration.

use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::membership::TaskManagerDocument;
use streamkeeper_zookeeper::block_on;

use crate::{cluster, server};

fn document(id: &str) -> TaskManagerDocument {
    TaskManagerDocument {
        id: id.into(),
        rpc_address: "127.0.0.1:1".into(),
        data_address: "127.0.0.1:2".into(),
        slots: 2,
        ..TaskManagerDocument::default()
    }
}

async fn owning_session(cluster: &Cluster, id: &str) -> Option<i64> {
    cluster.sync().await.unwrap();
    let found = cluster.zookeeper().exists(&cluster.layout().task_manager(id)).await.unwrap();
    found.map(|stat| stat.ephemeral_owner)
}

#[test]
fn watcher_sees_task_managers_join_and_leave() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let mut members = cluster(address).await.watch_task_managers().await.unwrap();
        let first = cluster(address).await;
        let second = cluster(address).await;
        let mut a = first.register_task_manager(&document("tm-a")).unwrap();
        a.registered().await.unwrap();
        let _b = second.register_task_manager(&document("tm-b")).unwrap();
        let both = members.wait_for(|members| members.len() == 2).await.unwrap();
        assert_eq!(both.get("tm-b"), Some(&document("tm-b")));

        a.leave().await.unwrap();
        let one = members.wait_for(|members| members.len() == 1).await.unwrap();
        assert_eq!(one.iter().map(|(id, _)| id).collect::<Vec<_>>(), ["tm-b"]);
        second.zookeeper().close().await;
        members.wait_for(|members| members.is_empty()).await.unwrap();
        assert!(first.register_task_manager(&document("a/b")).is_err());
    });
}

#[test]
fn duplicate_task_manager_id_does_not_replace_existing_registration() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let first = cluster(address).await;
        let second = cluster(address).await;
        let mut registration = first.register_task_manager(&document("tm-a")).unwrap();
        registration.registered().await.unwrap();

        let other = TaskManagerDocument { data_address: "127.0.0.1:3".into(), ..document("tm-a") };
        let mut late = second.register_task_manager(&other).unwrap();
        let mut members = second.watch_task_managers().await.unwrap();
        assert_eq!(members.now().get("tm-a"), Some(&document("tm-a")));

        // The second process registers only after the first has left.
        registration.leave().await.unwrap();
        late.registered().await.unwrap();
        members.wait_for(|members| members.get("tm-a") == Some(&other)).await.unwrap();
    });
}

#[test]
fn registration_is_recreated_after_session_expiry() {
    let keeper = server(None, None);
    let address = keeper.client_address().unwrap();
    block_on(async {
        let observer = cluster(address).await;
        let member = cluster(address).await;
        let mut registration = member.register_task_manager(&document("tm-a")).unwrap();
        registration.registered().await.unwrap();

        let before = owning_session(&observer, "tm-a").await;
        member.zookeeper().expire_session().await.unwrap();
        let after = loop {
            match owning_session(&observer, "tm-a").await {
                Some(owner) if Some(owner) != before => break owner,
                _ => tokio::task::yield_now().await,
            }
        };
        assert_eq!(after, member.zookeeper().status().session_id);

        // The registration is also recreated after an external deletion.
        observer.zookeeper().delete(&observer.layout().task_manager("tm-a"), None).await.unwrap();
        while owning_session(&observer, "tm-a").await.is_none() {
            tokio::task::yield_now().await;
        }
    });
}
