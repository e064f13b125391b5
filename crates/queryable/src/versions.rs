//! The versions that a shard can serve, and the versions of other tables from which each was computed.
//!
//! Invariant: a [`TableVersion`] names the same rows for as long as any shard serves it.

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::graph::serving::JobProgress;

use super::{SERVED_SHARDS, TableName, Version};

/// A version of a table, unique across the jobs that successively refresh the table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableVersion {
    /// The [checkpoint chain id](streamkeeper_dataflow::job::JobConfig::chain_id) of the job that holds the rows.
    #[serde(rename = "lineage")]
    pub chain_id: String,
    /// The version within that job.
    pub version: Version,
}

/// The direct and indirect input tables of a table version, each with the input version that was read. `None`
/// means that the result reflects no single version of that input.
pub type InputVersions = Vec<(TableName, Option<TableVersion>)>;

/// A version of a shard, with the versions of its inputs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Provenance {
    /// The shard's version.
    pub version: Version,
    /// The versions of the input tables. Only the first shard knows them, because it runs next to the job's
    /// table sources.
    pub inputs: InputVersions,
}

/// The details that a shard reports in addition to its header.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardDetails {
    /// The checkpoint chain of the shard's job.
    #[serde(rename = "lineage")]
    pub chain_id: String,
    /// Whether the job's sources in this process had no backlog at the visible version.
    pub is_caught_up: bool,
    /// The versions that the shard can serve, newest first.
    pub versions: Vec<Provenance>,
}

/// Passes a job's progress to its shards in this process.
pub fn report_progress(chain_id: &str, progress: JobProgress) {
    for shard in SERVED_SHARDS.lock().get(chain_id).into_iter().flat_map(|shards| shards.values()) {
        shard.on_progress(progress);
    }
}
