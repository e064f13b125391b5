//! The event types of the journal. Performs no I/O.

use std::fmt;

use serde::{Deserialize, Serialize};
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_diagnostics::secret::hidden;
use streamkeeper_text::one_line;

/// An event's texts are truncated to this length.
const MAX_TEXT_BYTES: usize = 2_048;

/// The kind of a journal event. It is serialized under the name that [`Kind::name`] returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// The JobManager started.
    JobmanagerStarted,
    /// The JobManager was asked to stop.
    JobmanagerStopped,
    /// The JobManager became the leader.
    LeadershipGranted,
    /// The JobManager lost its leadership.
    LeadershipLost,
    /// A standby found the leader's process dead, and deposes it.
    LeaderDead,
    /// The leader cannot reach ZooKeeper.
    ZookeeperSuspended,
    /// The leader can reach ZooKeeper again.
    ZookeeperResumed,
    /// A TaskManager registered.
    TaskmanagerRegistered,
    /// A TaskManager reconnected.
    TaskmanagerReturned,
    /// A TaskManager's connection broke. It may still reconnect.
    TaskmanagerDisconnected,
    /// A TaskManager was declared lost.
    TaskmanagerLost,
    /// A job was submitted.
    JobSubmitted,
    /// A leader recovered an existing job, possibly one of its own.
    #[serde(rename = "job-taken-over")]
    JobAdopted,
    /// A job's document is ignored, because it is invalid or must not be changed.
    JobDocumentRefused,
    /// All tasks of a job run.
    JobRunning,
    /// A job's tasks are restarting.
    JobRestarting,
    /// A job is waiting for slots.
    JobWaiting,
    /// A job is being cancelled.
    JobCancelling,
    /// A job was rescaled.
    JobRescaled,
    /// A job could not be rescaled.
    JobRescaleFailed,
    /// A job was upgraded to a new version.
    JobUpgraded,
    /// An upgrade did not start, so the job keeps its version.
    JobUpgradeFailed,
    /// A job's new version failed, and the previous one was restored.
    JobRolledBack,
    /// A job finished.
    JobFinished,
    /// A job was canceled.
    JobCanceled,
    /// A job failed.
    JobFailed,
    /// A task failed.
    TaskFailed,
    /// The slots that are assigned to a job changed.
    AssignmentChanged,
    /// A job reported a warning, and keeps running.
    JobWarning,
    /// Rows of a job are lost.
    RowsLost,
    /// A checkpoint was aborted.
    CheckpointFailed,
    /// A savepoint is complete.
    SavepointCompleted,
    /// An asynchronous operation failed.
    OperationFailed,
    /// A revision of a configuration document took effect for a job.
    ConfigInForce,
    /// A revision of a configuration document is invalid, and is ignored.
    ConfigRefused,
    /// A table, view or database was created, altered or dropped.
    CatalogChanged,
    /// A catalog object is invalid, and is ignored.
    CatalogRefused,
    /// A client's mutating request succeeded.
    Request,
    /// A client's mutating request was rejected.
    RequestRefused,
    /// An alert started firing.
    AlertFiring,
    /// An alert resolved.
    AlertResolved,
    /// The journal file is corrupt.
    JournalDamaged,
    /// Events are missing from the journal file.
    JournalIncomplete,
    /// An event kind from a later release.
    #[serde(other)]
    Unknown,
}

impl Kind {
    /// The kind's name, in kebab case.
    pub fn name(self) -> String {
        match serde_json::to_value(self) {
            Ok(serde_json::Value::String(name)) => name,
            _ => "unknown".into(),
        }
    }

    /// Whether the event reports a failure from which the cluster does not recover by itself.
    fn is_error(self) -> bool {
        matches!(self, Self::JobFailed | Self::RowsLost)
    }

    /// Whether the event needs an operator's attention, without being an error.
    fn is_warning(self) -> bool {
        matches!(
            self,
            Self::LeadershipLost
                | Self::LeaderDead
                | Self::ZookeeperSuspended
                | Self::TaskmanagerDisconnected
                | Self::TaskmanagerLost
                | Self::JobRestarting
                | Self::JobWaiting
                | Self::JobDocumentRefused
                | Self::JobRescaleFailed
                | Self::JobUpgradeFailed
                | Self::JobRolledBack
                | Self::TaskFailed
                | Self::JobWarning
                | Self::CheckpointFailed
                | Self::OperationFailed
                | Self::ConfigRefused
                | Self::CatalogRefused
                | Self::RequestRefused
                | Self::AlertFiring
                | Self::JournalDamaged
                | Self::JournalIncomplete
        )
    }
}

/// An event in the journal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterEvent {
    /// The sequence number, which increases within one journal.
    pub seq: u64,
    /// The event's time, in milliseconds since 1970, by the JobManager's clock.
    pub time_ms: i64,
    /// The JobManager's leader epoch; 0 if it was not the leader.
    pub epoch: u64,
    /// The JobManager that recorded the event.
    pub jobmanager: String,
    /// The kind of event.
    pub kind: Kind,
    /// The initiator: `leader`, `client HOST:PORT`, `taskmanager ID` or `zookeeper`; empty if there is none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub actor: String,
    /// The job's id, as 32 hexadecimal digits; empty if the event concerns no job.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub job: String,
    /// The affected object.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// The cause or details.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
}

impl ClusterEvent {
    /// Serializes the event as a line of the journal file, including the newline.
    pub(super) fn to_json_line(&self) -> String {
        // Serialization cannot fail: every field is representable in JSON.
        one_line(&serde_json::to_string(self).unwrap_or_default()).into_owned() + "\n"
    }

    /// Writes the event to the process's log.
    pub(super) fn log(&self) {
        let Self { epoch, kind, subject, reason, .. } = self;
        let actor = non_empty(&self.actor);
        let job = non_empty(&self.job);
        let event = kind.name();
        let details =
            [subject.as_str(), reason].iter().filter(|text| !text.is_empty()).copied().collect::<Vec<_>>();
        let details = details.join(": ");
        if kind.is_error() {
            tracing::error!(target: "streamkeeper::events", job, epoch, actor, "{event} {details}");
        } else if kind.is_warning() {
            relay_warning!(target: "streamkeeper::events", job, epoch, actor, "{event} {details}");
        } else {
            tracing::info!(target: "streamkeeper::events", job, epoch, actor, "{event} {details}");
        }
    }
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}

/// An event that has not been recorded yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JournalEntry {
    kind: Kind,
    actor: String,
    job: String,
    subject: String,
    reason: String,
}

impl JournalEntry {
    /// Creates an entry of this kind, with all other fields empty.
    pub fn new(kind: Kind) -> Self {
        let empty = String::new;
        Self { kind, actor: empty(), job: empty(), subject: empty(), reason: empty() }
    }

    /// Sets the initiator.
    #[must_use]
    pub fn actor(self, actor: impl fmt::Display) -> Self {
        Self { actor: cut(actor.to_string(), MAX_TEXT_BYTES), ..self }
    }

    /// Sets the job's id.
    #[must_use]
    pub fn job(self, job: impl fmt::Display) -> Self {
        Self { job: cut(job.to_string(), MAX_TEXT_BYTES), ..self }
    }

    /// Sets the affected object.
    #[must_use]
    pub fn subject(self, subject: impl fmt::Display) -> Self {
        Self { subject: cut(hidden(&subject.to_string()).into_owned(), MAX_TEXT_BYTES), ..self }
    }

    /// Sets the cause or details.
    #[must_use]
    pub fn reason(self, reason: impl fmt::Display) -> Self {
        Self { reason: cut(hidden(&reason.to_string()).into_owned(), MAX_TEXT_BYTES), ..self }
    }

    pub(super) fn into_event(self, seq: u64, time_ms: i64, epoch: u64, jobmanager: &str) -> ClusterEvent {
        let Self { kind, actor, job, subject, reason } = self;
        ClusterEvent {
            seq,
            time_ms,
            epoch,
            jobmanager: jobmanager.to_owned(),
            kind,
            actor,
            job,
            subject,
            reason,
        }
    }
}

/// Truncates a text to at most `max_bytes`, and marks a truncation with `…`.
pub fn cut(mut text: String, max_bytes: usize) -> String {
    if text.len() > max_bytes {
        let end = (0..=max_bytes - 3).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
        text.truncate(end);
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_round_trips_as_one_json_line() {
        let new = JournalEntry::new(Kind::TaskFailed)
            .job("ab")
            .actor("taskmanager t")
            .subject("map (1)")
            .reason("a\nb");
        let event = new.into_event(7, 1_000, 2, "jm");
        let line = event.to_json_line();
        assert_eq!(
            line,
            "{\"seq\":7,\"time_ms\":1000,\"epoch\":2,\"jobmanager\":\"jm\",\"kind\":\"task-failed\",\"actor\":\"taskmanager t\",\
             \"job\":\"ab\",\"subject\":\"map (1)\",\"reason\":\"a\\nb\"}\n"
        );
        assert_eq!(serde_json::from_str::<ClusterEvent>(&line).expect("readable"), event);
        let unknown_kind_line = line.replace("task-failed", "task-painted");
        assert_eq!(
            serde_json::from_str::<ClusterEvent>(&unknown_kind_line).expect("readable").kind,
            Kind::Unknown
        );
    }

    #[test]
    fn texts_are_truncated_at_character_boundaries() {
        let cut = cut("ä".repeat(MAX_TEXT_BYTES), MAX_TEXT_BYTES);
        assert!(cut.len() <= MAX_TEXT_BYTES && cut.ends_with("ä…"), "{}", cut.len());
    }
}
