//! The ZooKeeper source and sink.
//!
//! The source reads a znode, its children or a subtree as a changelog: first the current state, then each
//! change. It sets watches before reading, and reads again after each reconnect, so the latest state always
//! arrives; rapid changes may be coalesced. The sink maintains one znode per row, and writes each
//! checkpoint's changes exactly once.
//!
//! - `znode`: a znode's data and stat, and the watch mode
//! - `mirror`: diffs reads into changes; pure
//! - `follow`: watches and reads on the ZooKeeper I/O thread
//! - `subscription`: the task side of that
//! - `source`: the source for typed records and, through `rows`, for tables and lookup joins
//! - `sink`, `commit`: buffer a checkpoint's changes, and write them exactly once
//! - `options`: table options

mod commit;
mod follow;
mod mirror;
mod options;
mod rows;
mod sink;
mod source;
mod subscription;
mod znode;

pub(crate) use options::CONNECTOR;
pub use source::ZooKeeperSource;
pub use znode::ZNode;
