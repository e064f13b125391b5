//! The TaskManager's ZooKeeper watches: the current leader, and the connection state. Also keeps the
//! TaskManager's own znode registered.

use std::sync::mpsc::Sender;
use std::time::Duration;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::membership::{Registration, TaskManagerDocument};
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{SpawnedTask, State, spawn};
use tokio::sync::watch;

use super::link;
use super::main_thread::Event;

/// Delay before a watch is re-established.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The name of the operation, for diagnostics when it is blocked.
const OPERATION: &str = "watch the leader";

/// The running watches. Dropping this stops them.
pub(super) struct TaskManagerWatches(#[expect(dead_code, reason = "ends with this")] [SpawnedTask; 2]);

/// Starts both watches. Registers the TaskManager with the latest `document` once the cluster's znodes exist.
pub(super) fn follow(
    cluster: &Cluster,
    mut document: watch::Receiver<TaskManagerDocument>,
    events: Sender<Event>,
) -> Result<TaskManagerWatches> {
    let mut status = cluster.zookeeper().watch_status();
    let status_events = events.clone();
    let session = spawn(async move {
        loop {
            let is_connected = status.borrow_and_update().state == State::Connected;
            let event = Event::Link(link::Event::ZooKeeper(is_connected));
            if status_events.send(event).is_err() || status.changed().await.is_err() {
                return;
            }
        }
    })?;

    let cluster = cluster.clone();
    let leader = spawn(async move {
        let mut registration: Option<Registration> = None;
        loop {
            cluster.made().await;
            if registration.is_none() {
                let current_document = document.borrow_and_update().clone();
                match cluster.register_task_manager(&current_document) {
                    Ok(registered) => registration = Some(registered),
                    Err(error) => tracing::error!("cannot register the TaskManager: {error}"),
                }
            }

            let mut leader_watch = match cluster.watch_leader().await {
                Ok(leader_watch) => leader_watch,
                Err(error) => {
                    tokio::time::sleep(cluster.has_failed(OPERATION, &error)).await;
                    continue;
                }
            };
            cluster.has_succeeded(OPERATION);

            let mut snapshot = leader_watch.now();
            loop {
                if let Some(leader) = snapshot.as_ref() {
                    let epoch = leader.epoch;
                    let address = leader.rpc_address.clone();
                    if events.send(Event::Link(link::Event::Leader { epoch, address })).is_err() {
                        return;
                    }
                }
                let changed = tokio::select! {
                    changed = leader_watch.changed() => changed,
                    Ok(()) = document.changed() => {
                        let details = document.borrow_and_update().details.clone();
                        if let Some(registration) = &registration {
                            registration.describe(details);
                        }
                        continue;
                    }
                };
                match changed {
                    Ok(latest) => snapshot = latest,
                    Err(error) => {
                        warn!(Retry, "{error}; re-establishing the watch");
                        break;
                    }
                }
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    })?;

    Ok(TaskManagerWatches([session, leader]))
}
