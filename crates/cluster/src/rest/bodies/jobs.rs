//! The bodies of the routes that list, submit and rescale jobs.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_cluster_common::resumable::Interface;
use streamkeeper_coordination::jobs::{JobSpec, JobState};

/// The jobs of a cluster, as [`JobIdWithStatus`], [`JobOverview`] or [`JobSummary`].
#[derive(Serialize, Deserialize)]
pub struct JobList<T> {
    pub jobs: Vec<T>,
}

/// An entry of Flink's `/jobs`.
#[derive(Serialize, Deserialize)]
pub struct JobIdWithStatus {
    pub id: String,
    pub status: JobState,
}

/// The response of Flink's `/jobs/:jobid/status`.
#[derive(Serialize, Deserialize)]
pub struct JobStatusInfo {
    pub status: JobState,
}

/// An entry of Flink's `/jobs/overview`, or the response of `/jobs/:jobid`.
#[derive(Serialize, Deserialize)]
pub struct JobOverview {
    pub jid: String,
    pub name: String,
    pub state: JobState,
    #[serde(rename = "start-time")]
    pub start_time: i64,
    #[serde(flatten, skip_deserializing)]
    pub(crate) flink_fields: Value,
}

/// The response of Flink's `/jobs/:jobid/exceptions`.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JobExceptions {
    pub exception_history: ExceptionHistory,
}

#[derive(Serialize, Deserialize)]
pub struct ExceptionHistory {
    /// The latest failure comes first.
    pub entries: Vec<ExceptionInfo>,
    pub truncated: bool,
}

#[derive(Serialize, Deserialize)]
pub struct ExceptionInfo {
    pub stacktrace: String,
    #[serde(flatten, skip_deserializing)]
    pub(crate) flink_fields: Value,
}

/// An entry of `/v1/streamkeeper/jobs`.
#[derive(Serialize, Deserialize)]
pub struct JobSummary {
    pub jobid: String,
    pub name: String,
    pub state: JobState,
    pub submitted_ms: u64,
    pub started_ms: u64,
    pub ended_ms: u64,
    pub restarts: u32,
    pub parallelism: u32,
    pub can_rerun: bool,
    pub is_plain_table: bool,
    pub problems: Vec<String>,
    pub is_named: bool,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SubmitJobRequest {
    pub id: Option<String>,
    pub spec: JobSpec,
    #[serde(default)]
    pub dry_run: bool,
    /// The ids of the jobs that a dry run takes as ended.
    #[serde(default)]
    pub replaced_jobs: Vec<String>,
    /// The jobs that the client's script submits after this one.
    #[serde(default)]
    pub later_specs: Vec<JobSpec>,
    #[serde(default)]
    pub interface: Interface,
}

#[derive(Serialize, Deserialize)]
pub struct SubmitResponse {
    pub jobid: String,
    /// Whether the job existed before the request.
    pub already: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

/// The response of `/v1/streamkeeper/jobs/:jobid/sql`.
#[derive(Serialize, Deserialize)]
pub struct JobSql {
    /// `None` unless the job is a SQL job whose spec is still stored.
    pub script: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_pipeline: bool,
    /// The job's replication slots, if its plan has chosen their names.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slots: Option<Vec<SlotLocation>>,
}

#[derive(Serialize, Deserialize)]
pub struct SlotLocation {
    pub name: String,
    pub place: String,
}

/// Flink's resource requirements of a job, by vertex id.
pub type ResourceRequirements = BTreeMap<String, VertexRequirement>;

#[derive(PartialEq, Serialize, Deserialize)]
pub struct VertexRequirement {
    pub parallelism: ParallelismBounds,
}

#[derive(PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ParallelismBounds {
    pub lower_bound: Option<i64>,
    pub upper_bound: i64,
}
