//! The bodies of the routes for checkpoints and savepoints. All but [`NeededCheckpointList`] are Flink's.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::gc::NeededCheckpoints;

#[derive(Serialize, Deserialize)]
pub struct CheckpointList {
    #[serde(flatten, skip_deserializing)]
    pub(crate) flink_fields: Value,
    /// The recent checkpoints, newest first.
    pub history: Vec<CheckpointStatistics>,
}

#[derive(Serialize, Deserialize)]
pub struct CheckpointStatistics {
    pub id: u64,
    pub status: CheckpointStatus,
    pub is_savepoint: bool,
    pub state_size: u64,
    /// The size of an unaligned checkpoint's in-flight rows.
    pub persisted_data: i64,
    pub num_subtasks: usize,
    pub num_acknowledged_subtasks: usize,
    #[serde(flatten, skip_deserializing)]
    pub(crate) flink_fields: Value,
}

#[derive(PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum CheckpointStatus {
    InProgress,
    Completed,
    Failed,
}

/// The checkpoints that `streamkeeper gc` must keep, by checkpoint chain.
#[derive(Serialize, Deserialize)]
pub struct NeededCheckpointList {
    pub needed: Vec<NeededCheckpoints>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct SavepointRequest {
    pub target_directory: Option<String>,
    pub cancel_job: bool,
    #[serde(rename = "formatType", alias = "format-type")]
    pub format_type: SavepointFormat,
    #[serde(rename = "triggerId", alias = "trigger-id")]
    pub trigger_id: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StopRequest {
    pub target_directory: Option<String>,
    pub drain: bool,
    pub format_type: SavepointFormat,
    pub trigger_id: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CheckpointRequest {
    pub checkpoint_type: CheckpointType,
    pub trigger_id: Option<String>,
}

/// Flink's checkpoint types. All of them are handled alike here, as a full checkpoint.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum CheckpointType {
    #[default]
    Configured,
    Full,
    Incremental,
}

/// Flink's savepoint formats. Both are handled alike here.
#[derive(Default, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum SavepointFormat {
    #[default]
    Canonical,
    Native,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct DisposalRequest {
    pub savepoint_path: String,
}

/// The response to a request that starts an asynchronous operation.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct TriggerResponse {
    pub request_id: String,
}

#[derive(Serialize, Deserialize)]
pub struct OperationStatus {
    /// `None` while the operation is in progress.
    pub operation: Option<OperationResult>,
    #[serde(flatten, skip_deserializing)]
    pub(crate) flink_fields: Value,
}

/// The result of a savepoint, a checkpoint or a disposal. At most one field is set.
#[derive(Default, Serialize, Deserialize)]
pub struct OperationResult {
    /// The savepoint's URI. It is empty if a job without any checkpoint was stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub location: Option<String>,
    #[serde(rename = "checkpointId", skip_serializing_if = "Option::is_none")]
    pub checkpoint_id: Option<u64>,
    #[serde(rename = "failure-cause", skip_serializing_if = "Option::is_none")]
    pub failure_cause: Option<FailureCause>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct FailureCause {
    pub class: String,
    pub stack_trace: String,
    pub serialized_throwable: String,
}
