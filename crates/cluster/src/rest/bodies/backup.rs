//! The bodies of `/v1/streamkeeper/backup` and `/v1/streamkeeper/restore`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A request to continue a backup.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupRequest {
    pub directory: PathBuf,
    /// The savepoints that earlier responses have asked for, by job id.
    #[serde(default)]
    pub savepoints: BTreeMap<String, TakenSavepoint>,
}

/// A savepoint that the client has taken for a [`PendingSavepoint`].
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TakenSavepoint {
    pub version: i32,
    /// The pending savepoint's `attempts`. Without them, the backup does not wait for the savepoint's commit.
    #[serde(default)]
    pub attempts: Option<u64>,
    /// The last component of the savepoint's path.
    pub name: String,
}

/// A running job of which the client must take a savepoint.
#[derive(Serialize, Deserialize)]
pub struct PendingSavepoint {
    pub jobid: String,
    pub name: String,
    /// The version of the job's spec. If it changes, the job needs another savepoint.
    pub version: i32,
    /// A number that grows whenever a task of the job restarts.
    pub attempts: u64,
    pub directory: PathBuf,
    /// Whether the job has its savepoint, and needs a checkpoint that commits the savepoint's output.
    pub needs_checkpoint: bool,
}

/// The response to a backup request.
#[derive(Default, Serialize, Deserialize)]
pub struct BackupProgress {
    /// The backup is complete if there are none.
    pub pending: Vec<PendingSavepoint>,
    pub objects: usize,
    pub jobs: usize,
    pub needs_key: bool,
    pub warnings: Vec<String>,
}

/// A request to continue a restore.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RestoreRequest {
    pub directory: PathBuf,
    /// The ids in the backup of the jobs that earlier responses have reported, and whether each was restored.
    #[serde(default)]
    pub handled: BTreeMap<String, bool>,
    /// Whether a job that would be refused may compute its result again, even if that loses rows.
    #[serde(default)]
    pub reread: bool,
    /// Whether a job that would be refused may keep the rows in its sinks.
    #[serde(default)]
    pub from_now: bool,
    /// Whether append-only sinks may get the rows again that were written after the backup.
    #[serde(default)]
    pub allow_repeated_rows: bool,
    /// Whether a job may continue without the saved output that its sink can no longer commit.
    #[serde(default)]
    pub allow_non_restored_state: bool,
    /// How long the client has waited for the jobs to run, since the last response that had `jobs`.
    #[serde(default)]
    pub waited_ms: u64,
}

/// The response to a [`RestoreRequest`].
#[derive(Default, Serialize, Deserialize)]
pub struct RestoreProgress {
    pub jobs: Vec<RestoredJob>,
    pub warnings: Vec<String>,
    /// The restored jobs that do not run. Only the last response has them.
    pub not_running: Vec<RestoredJob>,
    /// Whether each job has been handled, and runs or is known not to.
    pub is_done: bool,
}

/// How a job was restored.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RestoreOutcome {
    /// It continues from its savepoint.
    Resumed,
    /// It starts without state: it had none, or it takes a new snapshot.
    Recomputed,
    /// A table serves its saved rows, and reads no input.
    Suspended,
    /// An earlier attempt has restored it.
    Earlier,
    /// It had ended, and `rerun` resumes it.
    Ended,
    /// It is restored, but does not run yet.
    Waiting,
    /// It is not restored, or has failed since.
    Failed,
}

/// The outcome of the restore of one job.
#[derive(Serialize, Deserialize)]
pub struct RestoredJob {
    /// The job's id in the backup.
    pub saved_id: String,
    pub jobid: Option<String>,
    pub name: String,
    pub outcome: RestoreOutcome,
    /// Why the job does not continue from its savepoint, or does not run.
    pub reason: Option<String>,
    pub warnings: Vec<String>,
}
