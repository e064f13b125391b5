//! RPC protocol versions: which ones this build supports, and which version introduced each message.
//!
//! Invariant: a peer never receives a message that is newer than the version of its connection. Postcard is
//! not self-describing, so the encoding of a released message never changes: a new version only appends enum
//! variants.

use serde_json::Value;
use streamkeeper_dataflow::executor::order::Report;
use streamkeeper_dataflow::snapshot::plan::LATEST_VERSION;

use super::message::{Command, FromLeader, FromTaskManager};
use crate::plan_version::max_supported_version;

/// The RPC protocol version of this build.
pub const PROTOCOL: u32 = 13;

/// The oldest protocol version that this build supports.
pub(crate) const MIN_PROTOCOL: u32 = 13;

/// Whether a TaskManager with these details in its znode runs the previous release.
pub(crate) fn is_previous_release(details: &Value) -> bool {
    let Some(protocol) = details["protocol"].as_u64() else { return false };
    protocol < PROTOCOL.into() || max_supported_version(details) < LATEST_VERSION
}

/// Names the release of a process, from the `version`, `protocol` and `plan_version` that it reports.
pub fn describe_release(description: &Value) -> Option<String> {
    let version = description["version"].as_str()?;
    let protocol = description["protocol"].as_u64()?;
    Some(format!("{version} (RPC protocol {protocol}, plan version {})", max_supported_version(description)))
}

/// A message of an established connection.
pub(crate) trait Message: serde::Serialize + Sized {
    /// The protocol version that introduced this message.
    fn min_protocol(&self) -> u32;

    /// The message to send if this one is too large, so that the other jobs on the connection are unaffected.
    /// `None` if only a new connection can make up for its loss.
    fn substitute(&self, _reason: &str) -> Option<Self> {
        None
    }
}

// The matches have no wildcard, so a new variant does not compile until it declares its version.

impl Message for FromLeader {
    fn min_protocol(&self) -> u32 {
        match self.command {
            Command::Heartbeat
            | Command::Open(_)
            | Command::Order(..)
            | Command::Close(_)
            | Command::TakeInventory(..)
            | Command::ReadLog(..)
            | Command::FetchResults(..)
            | Command::Release
            | Command::ProbeStorage(..)
            | Command::ProbeEndpoints(..)
            | Command::AbandonConnections(_)
            | Command::RequestHandover
            | Command::StorageShared(_)
            | Command::Survey
            | Command::ProbePeer(_)
            | Command::GrantLease(_)
            | Command::ConfirmLeader(_)
            | Command::KeepMasterSnapshot(..) => 13,
        }
    }

    fn substitute(&self, _: &str) -> Option<Self> {
        let is_optional = matches!(self.command, Command::KeepMasterSnapshot(..));
        is_optional.then_some(Self { epoch: self.epoch, command: Command::Heartbeat })
    }
}

impl Message for FromTaskManager {
    fn min_protocol(&self) -> u32 {
        match self {
            Self::Heartbeat
            | Self::Register(_)
            | Self::Report(..)
            | Self::Inventory(..)
            | Self::Process(..)
            | Self::Tasks(_)
            | Self::Log(..)
            | Self::Results(..)
            | Self::Blocked(..)
            | Self::Idle(..)
            | Self::Leaving
            | Self::StorageProbed(..)
            | Self::SuspectEndpoints(_)
            | Self::EndpointsProbed(..)
            | Self::Unreachable(_)
            | Self::RequestLease(_)
            | Self::Stopped
            | Self::LeaderConfirmed(_)
            | Self::MasterSnapshot(..) => 13,
        }
    }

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
