//! HDFS as an object store: files appear atomically, and directories are implicit.
//!
//! - `connection`: the client, with Hadoop's configuration, Kerberos, timeouts and retries
//! - `error`: which errors are transient, and their messages
//! - `staging`: atomic and conditional writes, by rename
//! - `store`: the [`ObjectStore`](object_store::ObjectStore) interface
//! - `uploads`: files that any process can commit later

mod connection;
mod error;
mod staging;
mod store;
mod uploads;

pub(crate) use store::HdfsStore;
