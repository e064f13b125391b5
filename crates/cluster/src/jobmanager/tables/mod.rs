//! The jobs of materialized and plain tables.
//!
//! - `catalog_changes`: applies a statement; `starts`: decides what it does to the jobs; `notices`: reports on them
//! - `plain`: writes to plain tables; `swap`: replaces their rows; `flush`: waits for the tables derived from them
//! - `plain_locks`: locks the plain tables that a statement drops
//! - `supervisor`: swaps and restores the jobs; `sources`: releases the replication slots of retired ones
//! - `status`: the status of each table; `outages`: marks the tables whose jobs or sources are down
//! - `shared_readers`: the jobs that read a database once for all its materialized tables

pub(super) mod catalog_changes;
pub(super) mod flush;
pub(super) mod notices;
pub(super) mod outages;
pub(super) mod plain;
mod plain_locks;
pub(super) mod shared_readers;
pub(super) mod sources;
pub(super) mod starts;
pub(super) mod status;
pub(super) mod supervisor;
pub(super) mod swap;
