//! The response of `/v1/streamkeeper/jobs/:jobid`. A client does not parse the fields that only the web UI reads.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::monitoring::hot_key::HotKey;

use super::upgrades::{BackfillStatus, UpgradeReport};

#[derive(Default, Serialize, Deserialize)]
pub struct JobDetails {
    pub jobid: String,
    pub name: String,
    pub state: JobState,
    pub submitted_ms: i64,
    /// 0, like `ended_ms`, until that has happened.
    pub started_ms: i64,
    pub ended_ms: i64,
    pub restarts: u32,
    pub parallelism: u32,
    pub error: Option<String>,
    pub lag_ms: Option<i64>,
    pub latency_budget: Option<String>,
    pub can_rerun: bool,
    /// The savepoint with which the job was stopped.
    pub savepoint: Option<PathBuf>,
    /// The job as which this one was resumed.
    pub successor: Option<String>,
    pub problems: Vec<String>,
    pub is_pipeline: bool,
    pub is_shadow: bool,
    pub table: Option<HeldTable>,
    pub tables: Vec<SourceTable>,
    pub last_failure: Option<LastFailure>,
    pub next_try_ms: Option<i64>,
    pub notices: Vec<JobNotice>,
    pub plan: Option<PlanSummary>,
    pub upgrade: Option<UpgradeReport>,
    pub backfill: Option<BackfillStatus>,
    pub checkpoints: CheckpointSummary,
    pub vertices: Vec<VertexDetails>,
}

/// The materialized or plain table whose rows a job holds.
#[derive(Serialize, Deserialize)]
pub struct HeldTable {
    pub database: String,
    pub name: String,
    pub suspended: bool,
}

/// The progress of a table that a CDC source reads.
#[derive(Serialize, Deserialize)]
pub struct SourceTable {
    pub table: String,
    pub phase: String,
    pub rows: u64,
    pub lag_ms: u64,
    pub position: u64,
}

/// The cause of a job's last restart or failure.
#[derive(Serialize, Deserialize)]
pub struct LastFailure {
    pub at_ms: i64,
    pub message: String,
    pub task: Option<String>,
    pub subtask: Option<usize>,
    pub attempt: Option<u32>,
    pub taskmanager: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct JobNotice {
    pub kind: notice::Kind,
    pub text: String,
    pub times: u64,
    pub rows: u64,
    pub first_ms: i64,
    pub last_ms: i64,
}

#[derive(Serialize, Deserialize)]
pub struct PlanSummary {
    pub version: u32,
    pub withheld_features: Vec<String>,
    pub warning: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub struct CheckpointSummary {
    pub retained: Vec<u64>,
    /// The paths of `retained`, oldest first.
    pub paths: Vec<String>,
    /// The checkpoints that are kept because rows were lost after them.
    pub kept_paths: Vec<String>,
    /// When the checkpoints of an ended job are deleted.
    pub expires_ms: Option<i64>,
    pub completed: u64,
    pub failed: u64,
    pub last_error: Option<String>,
    pub last_id: Option<u64>,
    pub last_duration_ms: Option<i64>,
    pub last_size_bytes: Option<u64>,
    pub in_progress: Option<PendingCheckpoint>,
}

/// A checkpoint in progress, with the subtasks that it waits for.
#[derive(Serialize, Deserialize)]
pub struct PendingCheckpoint {
    pub id: u64,
    pub for_ms: i64,
    pub not_passed: Vec<PendingTask>,
    /// The sources that must first read the rest of a transaction or snapshot.
    pub deferring: Vec<PendingTask>,
    pub not_written: Vec<PendingTask>,
}

#[derive(Serialize, Deserialize)]
pub struct PendingTask {
    pub task: String,
    pub subtasks: Vec<usize>,
}

#[derive(Default, Serialize, Deserialize)]
pub struct VertexDetails {
    pub id: String,
    pub name: String,
    pub title: String,
    pub parallelism: usize,
    pub is_source: bool,
    pub is_unbounded: bool,
    pub is_sink: bool,
    pub is_limited_by_splits: bool,
    pub inputs: Vec<VertexInput>,
    pub operators: Vec<OperatorDetails>,
    pub subtasks: Vec<SubtaskDetails>,
}

#[derive(Serialize, Deserialize)]
pub struct VertexInput {
    /// An index into the job's vertices.
    pub vertex: usize,
    pub exchange: String,
}

#[derive(Serialize, Deserialize)]
pub struct OperatorDetails {
    pub name: String,
    pub does: String,
    pub rows_in: i64,
    pub rows_out: i64,
    pub busy_ms: i64,
    pub busy_percent: Option<f64>,
    pub state_bytes: Option<u64>,
}

#[derive(Default, Serialize, Deserialize)]
pub struct SubtaskDetails {
    pub subtask: usize,
    pub state: String,
    pub attempt: u32,
    pub started_ms: Option<i64>,
    pub taskmanager: String,
    pub metrics: BTreeMap<String, i64>,
    #[serde(skip_deserializing)]
    pub states: Vec<StateChange>,
    #[serde(skip_deserializing)]
    pub rates: BTreeMap<&'static str, f64>,
    #[serde(skip_deserializing)]
    pub doing: Option<ExternalCall>,
    #[serde(skip_deserializing)]
    pub own_metrics: BTreeMap<String, f64>,
    #[serde(skip_deserializing)]
    pub hot_key: Option<HotKey>,
}

#[derive(Serialize)]
pub struct StateChange {
    pub state: &'static str,
    pub since_ms: i64,
}

#[derive(Serialize)]
pub struct ExternalCall {
    pub what: String,
    pub for_ms: u64,
}

impl JobDetails {
    /// Why the job has failed; empty if it has not.
    pub fn error_text(&self) -> &str {
        self.error.as_deref().unwrap_or_default()
    }

    /// The cause of the last restart or failure; empty if there was none.
    pub fn last_failure_text(&self) -> &str {
        self.last_failure.as_ref().map_or("", |failure| &failure.message)
    }

    pub fn subtasks(&self) -> impl Iterator<Item = &SubtaskDetails> {
        self.vertices.iter().flat_map(|vertex| &vertex.subtasks)
    }
}

impl OperatorDetails {
    /// What the operator does, or else its name.
    pub fn description(&self) -> &str {
        if self.does.is_empty() { &self.name } else { &self.does }
    }
}

impl VertexDetails {
    /// The sum of a metric over the subtasks.
    pub fn total(&self, metric: &str) -> i64 {
        self.subtasks.iter().filter_map(|subtask| subtask.metrics.get(metric)).sum()
    }
}
