//! The bodies of the routes that change the version of a job.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::refusal::Refusal;
use streamkeeper_start::sink_change::{SinkAction, SinkChange};

use crate::jobmanager::documents::desired::{UpgradeState, UpgradeStatus};

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct UpgradeJobRequest {
    pub id: Option<String>,
    /// May be omitted with `reread`, which then applies to the current version.
    pub spec: Option<JobSpec>,
    pub parallelism: Option<u32>,
    pub savepoint_directory: Option<String>,
    pub dry_run: bool,
    pub from_now: bool,
    pub reread: Option<Vec<String>>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RerunRequest {
    pub id: Option<String>,
    /// A value of `execution.state-recovery.reset-event-time`.
    pub reset_event_time: Option<String>,
    pub from_now: bool,
    pub reread: bool,
    /// Only checks the rerun of an ended job.
    pub dry_run: bool,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RereadRequest {
    pub id: Option<String>,
    pub tables: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PipelineRequest {
    pub id: Option<String>,
    pub definition: Value,
    /// Only reports whether the job already runs this definition.
    #[serde(default)]
    pub dry_run: bool,
}

/// The response to a request for a job's next version. Each route writes only the fields that it documents.
#[derive(Default, Serialize, Deserialize)]
pub struct VersionResponse {
    /// The id of the request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// The job that runs the version. An ended job is resumed under the id of the request.
    pub jobid: String,
    /// Whether the job already runs the version.
    pub already: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub has_ended: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<StateReport>,
    /// The checkpoint from which an ended job resumes; `Some(None)` is `null`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warnings: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sinks: Option<Vec<SinkChange>>,
    /// Why the upgrade of a dry run would be refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refusal_details: Option<Refusal>,
}

impl VersionResponse {
    pub(crate) fn new(jobid: String, already: bool) -> Self {
        Self { jobid, already, ..Self::default() }
    }

    pub fn warnings(&self) -> &[String] {
        self.warnings.as_deref().unwrap_or_default()
    }

    pub fn sinks(&self) -> &[SinkChange] {
        self.sinks.as_deref().unwrap_or_default()
    }

    pub fn has_backfill(&self) -> bool {
        self.sinks().iter().any(|change| change.action == SinkAction::Backfill)
    }
}

/// What an upgrade does with the state of the operators, by their names.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct StateReport {
    pub kept: Vec<String>,
    pub lost: Vec<String>,
    pub partial: Vec<String>,
    pub fresh: Vec<String>,
}

/// The status of a job's last upgrade. Unlike the stored [`UpgradeStatus`], it has `null` for a missing value.
#[derive(Serialize, Deserialize)]
pub struct UpgradeReport {
    pub id: String,
    pub state: UpgradeState,
    pub savepoint: Option<PathBuf>,
    pub restored: Option<u64>,
    pub reason: Option<String>,
    /// Only the upgrade's own route has this field; `Some(None)` is `null`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backfill: Option<Option<BackfillStatus>>,
}

impl UpgradeReport {
    /// Why the upgrade has failed, or has taken no savepoint; empty otherwise.
    pub fn reason_text(&self) -> &str {
        self.reason.as_deref().unwrap_or_default()
    }
}

/// The progress of a job's latest backfill.
#[derive(Serialize, Deserialize)]
pub struct BackfillStatus {
    /// The status of the upgrade that the user has requested.
    pub upgrade: UpgradeStatus,
    /// Whether that is the job's last upgrade. A rerun in place counts as one too.
    #[serde(skip)]
    pub(crate) is_last_upgrade: bool,
    pub phase: BackfillPhase,
    /// The job that runs the new version once the backfill is complete.
    pub jobid: String,
    pub shadow_jobid: String,
    pub sinks: Vec<SinkChange>,
    /// The rows that the shadow job has read since its last restart.
    pub rows_read: i64,
    /// Why the backfill needs a confirmation.
    pub objections: Vec<String>,
    /// Whether the gate holds the backfill back, so that a confirmation would let it take over.
    pub can_confirm: bool,
    /// A sentence that describes the progress, or why there is none.
    pub message: String,
}

#[derive(PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub enum BackfillPhase {
    Filling,
    /// The backfill needs a confirmation.
    Waiting,
    TakingOver,
    Finishing,
    Done,
    /// A sink may hold rows of two versions.
    Incomplete,
}
