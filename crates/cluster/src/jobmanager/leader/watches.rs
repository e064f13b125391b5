//! The JobManager's ZooKeeper watches: its election status, the leader, the processes, the drains and the
//! jobs. They run in the background, and are re-established when they end.

use std::future::Future;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::time::Duration;

use serde_json::Value;
use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::election::{CandidateInfo, Election};
use streamkeeper_coordination::{Cluster, Result as CoordinationResult, WatchedSubtree};
use streamkeeper_diagnostics::warn;
use streamkeeper_zookeeper::{SpawnedTask, spawn};
use tokio::sync::mpsc;

use super::event::Event;

/// Delay before a watch is re-established.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of queued requests to depose a leader.
const MAX_PENDING_DEPOSALS: usize = 16;

/// The running watches. Dropping this stops them, and withdraws from the election.
pub(crate) struct JobManagerWatches {
    _tasks: Vec<SpawnedTask>,
    depose: mpsc::Sender<String>,
}

impl JobManagerWatches {
    /// Deposes a dead leader.
    pub(crate) fn depose(&self, leader: String) {
        // Drop the request if the queue is full: there is only one leader, so queued requests are mostly
        // duplicates.
        let _ = self.depose.try_send(leader);
    }
}

/// Starts all watches, and joins the leader election.
pub(crate) fn follow(
    cluster: &Cluster,
    candidate: CandidateInfo,
    details: Value,
    events: Sender<Event>,
) -> Result<JobManagerWatches> {
    let (depose, deposed) = mpsc::channel(MAX_PENDING_DEPOSALS);
    let tasks = vec![
        spawn(run_election(cluster.clone(), candidate, details, events.clone(), deposed))?,
        spawn(forward_snapshots(
            "watch the leader",
            cluster.clone(),
            events.clone(),
            |c| async move { c.watch_leader().await },
            |leader| leader.as_ref().clone().map(Event::Leader),
        ))?,
        spawn(forward_snapshots(
            "watch the TaskManagers",
            cluster.clone(),
            events.clone(),
            |c| async move { c.watch_task_managers().await },
            |members| Some(Event::TaskManagers(members)),
        ))?,
        spawn(forward_snapshots(
            "watch the drain requests",
            cluster.clone(),
            events.clone(),
            |c| async move { c.watch_drains().await },
            |drains| Some(Event::Drains(drains)),
        ))?,
        spawn(forward_snapshots(
            "watch the jobs",
            cluster.clone(),
            events,
            |c| async move { c.watch_jobs().await },
            |jobs| Some(Event::Jobs(jobs)),
        ))?,
    ];
    Ok(JobManagerWatches { _tasks: tasks, depose })
}

async fn run_election(
    cluster: Cluster,
    candidate: CandidateInfo,
    details: Value,
    events: Sender<Event>,
    mut deposed: mpsc::Receiver<String>,
) {
    cluster.made().await;
    let mut election = match Election::start_with_details(cluster, candidate, details) {
        Ok(election) => election,
        Err(error) => return tracing::error!("the JobManager cannot join the leader election: {error}"),
    };
    loop {
        tokio::select! {
            event = election.next() => match event {
                Ok(event) => if events.send(Event::Election(event)).is_err() { return },
                Err(error) => return tracing::debug!("{error}"),
            },
            Some(leader) = deposed.recv() => election.depose(&leader),
        }
    }
}

/// Sends an event for each snapshot of `watch`. `operation` names the watch in diagnostics.
async fn forward_snapshots<T, F>(
    operation: &'static str,
    cluster: Cluster,
    events: Sender<Event>,
    watch: impl Fn(Cluster) -> F + Send,
    event: impl Fn(Arc<T>) -> Option<Event> + Send,
) where
    T: Send + Sync,
    F: Future<Output = CoordinationResult<WatchedSubtree<T>>> + Send,
{
    cluster.made().await;

    loop {
        match watch(cluster.clone()).await {
            Ok(mut subtree) => {
                cluster.has_succeeded(operation);
                let mut snapshot = subtree.now();
                loop {
                    if event(snapshot).is_some_and(|event| events.send(event).is_err()) {
                        return;
                    }
                    match subtree.changed().await {
                        Ok(updated) => snapshot = updated,
                        Err(error) => break warn!(Retry, "{error}; re-establishing the watch"),
                    }
                }
            }
            Err(error) => tokio::time::sleep(cluster.has_failed(operation, &error)).await,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
