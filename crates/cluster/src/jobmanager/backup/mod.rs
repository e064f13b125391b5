//! Backs up a cluster to a directory, and restores it on an empty cluster.
//!
//! A request does a bounded part of the work, so a client repeats it until it is complete. The client remembers the
//! progress of a backup, and ZooKeeper has that of a restore, so both survive a change of the leader.
//!
//! - `manifest`: the stored format; `error`: why a backup or a restore fails
//! - `save`: writes a backup; `savepoints`: those of running jobs; `plain_tables`: those of all plain tables at one
//!   moment
//! - `ended_jobs`: saves and restores the jobs that `rerun` can resume; `znodes`: the znodes of `zookeeper` tables
//! - `restore`: checks a backup, and restores the catalog; `restore_jobs`: starts each job; `readiness`: waits until
//!   the jobs run

mod ended_jobs;
mod error;
mod manifest;
mod plain_tables;
mod readiness;
mod restore;
mod restore_jobs;
mod save;
mod savepoints;
mod znodes;

pub(crate) use self::restore::RestoreTarget;

/// The version of the stored format. Version 2 has added ended jobs and the tables' znodes.
const VERSION: u32 = 2;
const MANIFEST_FILE: &str = "backup.json";
