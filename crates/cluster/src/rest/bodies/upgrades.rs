//! The bodies of the routes that change the version of a job.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use streamkeeper_start::sink_change::SinkChange;

use crate::jobmanager::documents::desired::{UpgradeState, UpgradeStatus};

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
