//! Changes of existing jobs.
//!
//! - `upgrades`: validates and stores upgrade requests; `backfill`: upgrades that read their input again
//! - `rerun`: resumes an ended job; `remedies`: the options with which a refused start passes
//! - `projects`: compares a project with the cluster, for `apply`
//! - `slot_releases`: drops unused replication slots until that succeeds; `intents`: such stored work, with its
//!   `intent_cache`

pub(crate) mod backfill;
pub(super) mod intent_cache;
pub(super) mod intents;
pub(super) mod projects;
pub(super) mod remedies;
pub(super) mod rerun;
pub(super) mod slot_releases;
pub(super) mod upgrades;
