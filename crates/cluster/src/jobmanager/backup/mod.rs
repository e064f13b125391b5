//! Backs up a cluster to a directory, and restores it on an empty cluster.
//!
//! A request does a bounded part of the work, so a client repeats it until it is complete. The client remembers the
//! progress of a backup, and ZooKeeper has that of a restore, so both survive a change of the leader.
//!
//! - `manifest`: the stored format
//! - `save`: writes a backup; `plain_tables`: takes their savepoints at one moment
//! - `restore`: checks a backup, and restores the catalog; `restore_jobs`: starts each job

mod manifest;
mod plain_tables;
mod restore;
mod restore_jobs;
mod save;
