//! Materialized tables in a cluster: an object of the catalog names the job whose subtasks have the rows.
//!
//! - `documents`: how the two name each other in ZooKeeper, pure
//! - `directory`: from a table's name to its shards
//! - `remote`: a shard in another process; `serve`: that process's side; `wire`: what they say, on the port of the exchange
//!
//! What becomes of the job when the catalog changes is in `jobmanager/tables.rs`.

pub(crate) mod directory;
mod documents;
mod remote;
pub(crate) mod serve;
pub(crate) mod wire;

pub use self::documents::{Marker, Order, Wish, job_of};
pub(crate) use self::documents::{name_job, take_order};
