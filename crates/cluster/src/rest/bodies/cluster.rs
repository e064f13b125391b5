//! The bodies of the routes about the cluster and its processes.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_cluster_common::journal::ClusterEvent;
use streamkeeper_cluster_common::logs::LogFile;
use streamkeeper_cluster_common::process_warning::ProcessWarning;
use streamkeeper_dataflow::base::refusal::Refusal;

/// The body of each response with an error status.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorResponse {
    pub errors: Vec<String>,
    /// Identifies an error for which a client has a remedy.
    #[serde(skip_serializing)]
    pub code: Option<String>,
    /// The error as data, if a start was refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal_details: Option<Box<Refusal>>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub struct ClusterOverview {
    pub slots_total: i64,
    pub slots_available: i64,
    pub jobs_running: i64,
    #[serde(flatten, skip_deserializing)]
    pub(crate) flink_fields: Value,
}

/// One setting in the response of `/jobmanager/config`.
#[derive(Serialize, Deserialize)]
pub struct ConfigEntry {
    pub key: String,
    pub value: String,
}

/// A JobManager's report on itself, and on the leader that it knows. `doctor` also reads those of other releases.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobManagerStatus {
    pub jobmanager: String,
    pub version: String,
    pub protocol: u32,
    pub plan_version: u32,
    pub zone: Option<String>,
    pub leads: bool,
    pub leader: Option<Leader>,
    pub problem: Option<String>,
    /// The texts of `warnings`, one per line.
    pub warning: Option<String>,
    pub warnings: Vec<ProcessWarning>,
    #[serde(skip_deserializing)]
    pub(crate) user: CurrentUser,
}

#[derive(Serialize, Deserialize)]
pub struct Leader {
    pub id: String,
    pub epoch: u64,
    pub rpc_address: String,
    pub rest_address: String,
}

#[derive(Default, Serialize)]
pub(crate) struct CurrentUser {
    pub(crate) name: Option<String>,
    pub(crate) role: &'static str,
}

#[derive(Serialize, Deserialize)]
pub struct TaskManagerList {
    pub taskmanagers: Vec<TaskManagerInfo>,
}

#[derive(Serialize, Deserialize)]
pub struct TaskManagerInfo {
    pub id: String,
    #[serde(flatten, skip_deserializing)]
    pub(crate) flink_fields: Value,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DrainOptions {
    #[serde(default)]
    pub force: bool,
}

/// The ids of the TaskManagers that a request has drained or undrained.
#[derive(Serialize, Deserialize)]
pub struct DrainResponse {
    pub taskmanagers: Vec<String>,
}

/// The checkpoint directory whose new storage to accept. Without one, all that have changed.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AcceptStorageRequest {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub directory: Option<std::path::PathBuf>,
}

/// The checkpoint directories whose new storage a request has accepted.
#[derive(Serialize, Deserialize)]
pub struct AcceptedStorage {
    pub accepted: Vec<std::path::PathBuf>,
}

#[derive(Serialize, Deserialize)]
pub struct LogList {
    pub logs: Vec<LogFile>,
}

#[derive(Serialize, Deserialize)]
pub struct EventList {
    pub events: Vec<ClusterEvent>,
    /// The JobManagers whose journals are included.
    pub jobmanagers: Vec<String>,
    pub missing: Vec<MissingJournal>,
}

#[derive(Serialize, Deserialize)]
pub struct MissingJournal {
    /// `None` if the other JobManagers cannot be listed.
    pub jobmanager: Option<String>,
    pub reason: String,
}
