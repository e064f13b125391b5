//! The documents that are stored in a job's znodes. Timestamps are milliseconds since the Unix epoch.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;

use super::details::{JobDetails, JobRole};

/// The configuration key with which a user names a job.
pub const NAME_KEY: &str = "pipeline.name";

/// Whether a job is a SQL script or a compiled program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum JobKind {
    /// SQL statements.
    #[default]
    Sql,
    /// A compiled program, whose binary every process has.
    Program,
}

/// The definition of a job, stored at `jobs/<job>/spec`. Only an upgrade changes it, and the leader writes
/// that change.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct JobSpec {
    /// The job's human-readable name.
    pub name: String,
    /// Whether the job is a SQL script or a program.
    pub kind: JobKind,
    /// The SQL statements, including the DDL of the tables and views that they use. For a program, its
    /// arguments.
    #[serde(default)]
    pub statements: Vec<String>,
    /// The job's configuration, with Flink's keys.
    #[serde(default)]
    pub configuration: BTreeMap<String, String>,
    /// The number of subtasks per operator. 0 lets the cluster decide.
    #[serde(default)]
    pub parallelism: u32,
    /// The submission time, which [`Self::is_same_as`] ignores.
    #[serde(default)]
    pub submitted_ms: u64,
    /// The job's role, its files and its plan. The store does not interpret them.
    #[serde(default, skip_serializing_if = "JobDetails::is_empty")]
    pub details: JobDetails,
}

impl JobSpec {
    /// What the job does in its cluster.
    pub fn role(&self) -> &JobRole {
        &self.details.role
    }

    /// The name that the user has given to a SQL job or a mirror. It is unique among the live jobs.
    pub fn given_name(&self) -> Option<&str> {
        // A shadow job has its job's configuration, and another name.
        let is_given = self.configuration.get(NAME_KEY) == Some(&self.name);
        (is_given && self.is_user_job()).then_some(&self.name)
    }

    /// Whether the job runs a user's INSERT statements or pipeline.
    pub fn is_user_job(&self) -> bool {
        self.kind == JobKind::Sql && matches!(self.role(), JobRole::Ordinary | JobRole::Pipeline { .. })
    }

    /// Whether `other` describes the same job.
    pub fn is_same_as(&self, other: &Self) -> bool {
        // Ignore the ACL setting, which can change for a cluster without changing its jobs.
        const ACL_KEY: &str = "high-availability.zookeeper.client.acl";
        let normalize = |spec: &Self| {
            let mut spec = Self { submitted_ms: 0, ..spec.clone() };
            spec.configuration.remove(ACL_KEY);
            spec
        };
        normalize(self) == normalize(other)
    }
}

/// The state that users have requested for a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DesiredState {
    /// The job should run.
    #[default]
    Running,
    /// The job should be canceled.
    Canceled,
}

/// The desired state of a job, stored at `jobs/<job>/desired` and written by clients.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Desired {
    /// The requested state.
    pub state: DesiredState,
    /// Additional requests, such as a new parallelism or an upgrade.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub details: Value,
}

/// The intended placement of subtasks on TaskManagers, stored at `jobs/<job>/assignment` by the leader.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Assignment {
    /// The job's pipelined regions.
    #[serde(default)]
    pub regions: Vec<RegionAssignment>,
    /// Additional scheduling state that the leader persists.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub details: Value,
}

/// The subtasks of one pipelined region, which start and fail together.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct RegionAssignment {
    /// The index of the region in the job's graph.
    pub region: u32,
    /// Incremented with each assignment of the region. Receivers accept data from one generation only.
    pub generation: u64,
    /// The attempt number of the region's tasks, from 0.
    pub attempt: u32,
    /// The checkpoint from which the tasks were restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<u64>,
    /// For each vertex, the TaskManager of each subtask, by subtask index.
    pub subtasks: BTreeMap<String, Vec<String>>,
}

/// A job's state, under Flink's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum JobState {
    /// The job is waiting for its first assignment.
    #[default]
    Created,
    /// The job's tasks are starting. The REST client also takes Flink's `RECONCILING` for this.
    #[serde(alias = "RECONCILING")]
    Initializing,
    /// All tasks are running.
    Running,
    /// The job's tasks are stopping after a fatal error.
    Failing,
    /// The job has failed.
    Failed,
    /// The job's tasks are stopping after a cancel request.
    Cancelling,
    /// The job was canceled.
    Canceled,
    /// The job has completed successfully.
    Finished,
    /// Some tasks are restarting.
    Restarting,
    /// The job was stopped with a savepoint.
    Suspended,
}

impl JobState {
    /// Whether the job has ended permanently.
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Failed | Self::Canceled | Self::Finished)
    }
}

impl fmt::Display for JobState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Created => "CREATED",
            Self::Initializing => "INITIALIZING",
            Self::Running => "RUNNING",
            Self::Failing => "FAILING",
            Self::Failed => "FAILED",
            Self::Cancelling => "CANCELLING",
            Self::Canceled => "CANCELED",
            Self::Finished => "FINISHED",
            Self::Restarting => "RESTARTING",
            Self::Suspended => "SUSPENDED",
        })
    }
}

/// The observed state of a job, stored at `jobs/<job>/status`. The leader writes it when the state changes.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct JobStatus {
    /// The job's state.
    pub state: JobState,
    /// When the job entered this state.
    #[serde(default)]
    pub since_ms: u64,
    /// When the job first ran, or 0 if it has not run yet.
    #[serde(default)]
    pub started_ms: u64,
    /// The number of restarts.
    #[serde(default)]
    pub restarts: u32,
    /// The last error.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Additional status information, which the store does not interpret.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub details: Value,
}

/// The checkpoint pointer: the directory and ids of a job's retained checkpoints, stored at
/// `jobs/<job>/checkpoint`. The leader writes it once for each completed checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CheckpointPointer {
    /// Identifies the checkpoint sequence to which the retained checkpoints belong.
    #[serde(default)]
    #[serde(rename = "lineage")]
    pub chain_id: String,
    /// The checkpoint directory.
    #[serde(default)]
    pub directory: String,
    /// The ids of the retained checkpoints, in ascending order. Empty before the first checkpoint.
    #[serde(default)]
    pub retained: Vec<u64>,
    /// Older checkpoints from which lost rows can be recovered. They are pinned regardless of the job's
    /// outcome.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<u64>,
}

impl CheckpointPointer {
    /// The latest checkpoint.
    pub fn latest(&self) -> Option<u64> {
        self.retained.last().copied()
    }
}

/// The final result of a job, stored at `jobs/<job>/result`. It is the only document retained after the job
/// ends.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct JobResult {
    /// A terminal state.
    pub state: JobState,
    /// The job's name, copied from its spec.
    pub name: String,
    /// Whether the job was a SQL script or a program, copied from its spec.
    pub kind: JobKind,
    /// The error that failed the job. [`Self::failure`] adds its code.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The SQLSTATE of `error`, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sqlstate: Option<String>,
    /// When the job was submitted.
    #[serde(default)]
    pub submitted_ms: u64,
    /// When the job first ran, or 0 if it never ran.
    #[serde(default)]
    pub started_ms: u64,
    /// When the job ended.
    #[serde(default)]
    pub ended_ms: u64,
    /// The number of restarts.
    #[serde(default)]
    pub restarts: u32,
    /// The job's parallelism.
    #[serde(default)]
    pub parallelism: u32,
    /// The job's final checkpoint pointer.
    #[serde(default)]
    pub checkpoint: CheckpointPointer,
    /// Additional information, which the store does not interpret.
    #[serde(default, skip_serializing_if = "Value::is_null")]
    pub details: Value,
}

impl JobResult {
    /// The error that failed the job, with its code.
    pub fn failure(&self) -> Option<CodedError> {
        let state = self.sqlstate.as_deref().and_then(SqlState::from_code);
        Some(CodedError { message: self.error.clone()?, state })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::document::{decode, encode};

    #[test]
    fn result_opens_with_and_without_the_code_of_its_error() {
        let mut stored = json!({ "state": "FAILED", "name": "a", "kind": "sql", "error": "no" });
        let failure = |stored: &Value| JobResult::deserialize(stored).expect("a valid result").failure();
        assert_eq!(failure(&stored), Some("no".into()));

        stored["sqlstate"] = "22012".into();
        assert_eq!(failure(&stored), Some(SqlState::DivisionByZero.error("no")));
    }

    #[test]
    fn job_documents_round_trip_as_json() {
        let pointer = CheckpointPointer {
            chain_id: "a1".into(),
            directory: "file:///c".into(),
            retained: vec![4, 5],
            kept: Vec::new(),
        };
        let text = encode("/x", &pointer).expect("valid");
        let shown = String::from_utf8(text.clone()).expect("JSON");
        assert_eq!(shown, r#"{"v":1,"lineage":"a1","directory":"file:///c","retained":[4,5]}"#);
        assert_eq!((decode(&text), pointer.latest()), (Ok(pointer.clone()), Some(5)));

        let status = JobStatus { state: JobState::Running, ..JobStatus::default() };
        let text = encode("/x", &status).expect("valid");
        assert!(text.starts_with(br#"{"v":1,"state":"RUNNING","since_ms":0"#));
        assert_eq!(decode(&text), Ok(status));

        let desired: Desired = decode(br#"{"v":1,"state":"canceled"}"#).expect("the rest is optional");
        assert_eq!(desired.state, DesiredState::Canceled);
        assert!(decode::<Desired>(br#"{"v":1,"state":"paused"}"#).is_err());
    }

    #[test]
    fn job_state_displays_as_its_serialized_name() {
        for state in [JobState::Created, JobState::Cancelling, JobState::Restarting, JobState::Suspended] {
            assert_eq!(json!(state), json!(state.to_string()));
        }
        assert!(JobState::Failed.is_terminal() && !JobState::Suspended.is_terminal());
    }

    #[test]
    fn spec_comparison_ignores_submission_time_and_acl() {
        let spec = JobSpec { name: "etl".into(), submitted_ms: 1, ..JobSpec::default() };
        assert!(spec.is_same_as(&JobSpec { submitted_ms: 2, ..spec.clone() }));
        assert!(!spec.is_same_as(&JobSpec { parallelism: 2, ..spec.clone() }));
        let configured = |key: &str| {
            spec.is_same_as(&JobSpec {
                configuration: [(key.into(), "creator".into())].into(),
                ..spec.clone()
            })
        };
        assert!(configured("high-availability.zookeeper.client.acl") && !configured("pipeline.name"));
    }
}
