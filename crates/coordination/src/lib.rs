//! Streamkeeper's cluster metadata in ZooKeeper. This is the only crate that knows znode paths.
//!
//! Its futures must be awaited on a tokio runtime with the time driver enabled, or with
//! `streamkeeper_zookeeper::block_on`.
//!
//! - [`layout`]: znode paths; `name`: valid znode names; [`Cluster`]: a session with one cluster's layout
//! - [`document`]: the format of a znode's content
//! - [`election`]: leader election, epochs and fenced writes
//! - [`membership`]: the registered TaskManagers; `drains`: those that an administrator has drained
//! - [`jobs`]: job definitions, assignments, status and results
//! - `intents`: backfills, and replication slots to drop
//! - [`catalog`]: tables and views; `persistent_map`: the map that its versions share
//! - [`projects`]: the objects that each applied project owns
//! - [`storage`]: the ids of the checkpoint directories
//! - [`alerts`]: active alerts and their pending notifications
//! - [`config`]: configuration documents, which running jobs read
//! - [`tree`]: read-only browsing of the cluster's znodes
//! - `guard`: fencing of a leader's writes, and resolution of lost responses
//! - `follow`: watching a subtree
//! - `blocking_errors`: ZooKeeper errors that require an administrator's intervention

pub mod alerts;
pub mod backup;
mod blocking_errors;
pub mod catalog;
mod cluster;
pub mod config;
pub mod document;
pub mod drains;
pub mod election;
pub mod error;
mod flink_znodes;
mod follow;
mod guard;
pub mod intents;
pub mod jobs;
pub mod layout;
pub mod membership;
mod name;
mod packed;
pub mod persistent_map;
pub mod projects;
pub mod storage;
pub mod tree;

pub use cluster::Cluster;
pub use document::Versioned;
pub use error::{Error, Result};
pub use follow::WatchedSubtree;

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_send(_: impl Send) {}

    fn assert_futures_are_send(
        leadership: &election::Leadership,
        cluster: &Cluster,
        result: &jobs::JobResult,
    ) {
        assert_send(leadership.update_jobs(&[]));
        assert_send(leadership.complete_checkpoint("", &result.checkpoint));
        assert_send(leadership.end_job("", result));
        assert_send(cluster.watch_jobs());
        assert_send(Cluster::open(cluster.zookeeper().clone(), cluster.layout().clone()));
        assert_send(jobs::JobStore::new(cluster.clone()).cancel(""));
    }

    /// A compile-time check that the futures can run on a multi-threaded runtime.
    #[test]
    fn futures_can_be_sent_to_another_thread() {
        let _: fn(&election::Leadership, &Cluster, &jobs::JobResult) = assert_futures_are_send;
    }
}
