//! The ZooKeeper source and sink.
//!
//! The source reads a znode, its children or a subtree as a changelog: first the current state, then each
//! change. It sets watches before reading, and reads again after each reconnect, so the latest state always
//! arrives; rapid changes may be coalesced. The sink maintains one znode per row, and writes each
//! checkpoint's changes exactly once.
//!
//! - `znode`: a znode's data and stat, and the watch mode
//! - `mirror`: diffs reads into changes, without I/O
//! - `follow`: watches and reads on the ZooKeeper I/O thread
//! - `subscription`: receives those reads on the task's thread
//! - `source`: the source for typed records and, through `rows`, for tables and lookup joins
//! - `sink`, `commit`: buffer a checkpoint's changes, and write them exactly once
//! - `contents`: lists and deletes a table's znodes
//! - `options`: table options

mod commit;
mod contents;
mod follow;
mod mirror;
mod options;
mod rows;
mod sink;
mod source;
mod subscription;
mod znode;

pub use options::session_of_table;
pub(crate) use options::{CAPABILITIES, CONNECTOR, QUORUM};
pub use source::ZooKeeperSource;
pub use znode::ZNode;

use streamkeeper_dataflow::config::ZOOKEEPER_QUORUM;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_zookeeper::Options;

/// Fails if no quorum is configured. This is checked at run time, because a client that plans a job does not
/// know the cluster's quorum.
fn require_quorum(session: &Options) -> OperatorResult<()> {
    if session.quorum.is_empty() {
        return Err(OperatorError::fatal(format!(
            "no ZooKeeper is configured: set the table's '{QUORUM}', or {ZOOKEEPER_QUORUM}, to host:port,host:port"
        )));
    }
    Ok(())
}
