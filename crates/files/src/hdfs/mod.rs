//! HDFS as an object store: files appear atomically, and directories are implicit.
//!
//! - `connection`: the client, with its settings, its runtime and retries
//! - `staging`: atomic and conditional writes, by rename
//! - `store`: the [`ObjectStore`](object_store::ObjectStore) interface
//! - `uploads`: files that any process can commit later

mod connection;
mod staging;
mod store;
mod uploads;

pub(crate) use store::HdfsStore;
