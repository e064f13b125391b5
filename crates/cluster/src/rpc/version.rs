//! The RPC protocol version, and what replaces a message that is too large.
//!
//! Invariant: both ends of a connection have the same version. Only the handshake must keep its encoding, so that
//! processes of different releases can name the mismatch.

use serde_json::Value;
use streamkeeper_dataflow::executor::order::Report;

use super::message::{Command, FromLeader, FromTaskManager};
use crate::plan_version::max_supported_version;

/// The RPC protocol version of this build.
pub const PROTOCOL: u32 = 13;

/// Names the release of a process, from the `version`, `protocol` and `plan_version` that it reports.
pub fn describe_release(description: &Value) -> Option<String> {
    let version = description["version"].as_str()?;
    let protocol = description["protocol"].as_u64()?;
    Some(format!("{version} (RPC protocol {protocol}, plan version {})", max_supported_version(description)))
}

/// A message of an established connection.
pub(crate) trait Message: serde::Serialize + Sized {
    /// The message to send if this one is too large, so that the other jobs on the connection are unaffected.
    /// `None` if only a new connection can make up for its loss.
    fn substitute(&self, _reason: &str) -> Option<Self> {
        None
    }
}

impl Message for FromLeader {
    fn substitute(&self, _: &str) -> Option<Self> {
        let is_optional = matches!(self.command, Command::KeepMasterSnapshot(..));
        is_optional.then_some(Self { epoch: self.epoch, command: Command::Heartbeat })
    }
}

impl Message for FromTaskManager {
    fn substitute(&self, reason: &str) -> Option<Self> {
        match self {
            Self::Report(job, Report::Snapshot { checkpoint, .. }) => {
                let reason = format!(
                    "cannot send the acknowledgement: {reason}; spread the job over more TaskManagers"
                );
                Some(Self::Report(*job, Report::SnapshotFailed { checkpoint: *checkpoint, reason }))
            }
            Self::Report(job, Report::Exited(task, Some(error))) => {
                let reason = format!("cannot send the task's error: {reason}; see the TaskManager's log");
                let shorter = error.map_message(|_| reason);
                Some(Self::Report(*job, Report::Exited(*task, Some(shorter))))
            }
            // The leader works without these, or its request times out.
            Self::Report(_, Report::Notice(_))
            | Self::Tasks(_)
            | Self::Blocked(..)
            | Self::MasterSnapshot(..)
            | Self::Results(..) => Some(Self::Heartbeat),
            _ => None,
        }
    }
}
