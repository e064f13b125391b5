//! Checkpointing: scheduling ([`coordinator`], pure), [`storage`], and
//! user-owned [`savepoint`]s, with their [`disposal`]. [`location`] resolves a restore path, [`import`] starts a job from it, and
//! [`inherit`] maps state to the operators of a changed job. `flink` imports the Kafka offsets in Flink's
//! savepoints. `plan` lets a checkpoint choose the plan of a SQL job. `export` turns a checkpoint into a
//! savepoint, and `event_time` lowers its watermarks. A `preparation` precedes a barrier with many changes.
//!
//! A checkpoint chain has one owner. A run without a cluster holds a `lease`, is
//! fenced by the `pointer`, and is succeeded through `resume`. `liveness` watches a cluster's job from
//! outside. `references` checks the files that a checkpoint refers to. `deletion` removes those that none needs, and the `cleaner` runs it in the background.
//! `local_copy` caches a process's state on its own disk. `concurrent` overlaps requests to an object store.
//! `shared_files` uploads the files of state stores, and `stored_file` reads them back by range.
//! `undo_log` stores the records that revert a sink to a checkpoint.
//!
//! A checkpoint becomes durable in this order, each step before the next: state, manifest, pointer, sink
//! commits. A manifest alone does not make it complete. A cluster's pointer is in ZooKeeper, so the cluster also
//! writes a completion marker (`listing`) between the pointer and the commits.

pub mod backfill;
mod chunked_upload;
pub(crate) mod cleaner;
mod concurrent;
pub mod coordinator;
mod coordinator_events;
mod deletion;
pub mod disposal;
pub mod event_time;
pub mod export;
pub mod flink;
pub mod import;
pub mod inherit;
mod lease;
pub mod listing;
pub mod liveness;
mod local_copy;
pub mod location;
pub mod plan;
mod pointer;
mod preparation;
pub(crate) mod references;
pub mod requests;
pub mod resume;
pub mod savepoint;
pub(crate) mod shared_files;
mod state_object;
pub mod storage;
mod stored_file;
pub mod undo_log;
