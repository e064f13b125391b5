//! RPC protocol versions: which ones this build supports, and which version introduced each message.
//!
//! Invariant: a peer never receives a message that is newer than the version of its connection. Postcard is
//! not self-describing, so the encoding of a released message never changes: a new version only appends enum
//! variants.

use serde_json::Value;
use streamkeeper_dataflow::plan::LATEST_VERSION;

use super::message::{Command, FromLeader, FromTaskManager};
use crate::plan_version::max_supported_version;

/// The RPC protocol version of this build.
pub const PROTOCOL: u32 = 11;

/// The oldest protocol version that this build supports. The release that speaks this version accepts no
/// other.
pub(crate) const MIN_PROTOCOL: u32 = 8;

/// The protocol version that a process advertises. Releases before protocol version 9 advertise none.
fn advertised_protocol(description: &Value) -> Option<u64> {
    description["protocol"].as_u64()
}

/// Whether a TaskManager with these details in its znode runs the previous release.
pub(crate) fn is_previous_release(details: &Value) -> bool {
    let has_older_protocol = advertised_protocol(details).is_none_or(|protocol| protocol < PROTOCOL.into());
    details["version"].is_string() && (has_older_protocol || max_supported_version(details) < LATEST_VERSION)
}

/// Names the release of a process, from the `version`, `protocol` and `plan_version` that it reports.
pub fn describe_release(description: &Value) -> Option<String> {
    let version = description["version"].as_str()?;
    Some(match advertised_protocol(description) {
        Some(protocol) => {
            format!(
                "{version} (RPC protocol {protocol}, plan version {})",
                max_supported_version(description)
            )
        }
        None => format!("{version} (RPC protocol 8 or earlier)"),
    })
}

/// A message of an established connection.
pub(crate) trait Message: serde::Serialize {
    /// The protocol version that introduced this message.
    fn min_protocol(&self) -> u32;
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
            | Command::FetchResults(..) => 8,
            Command::Release => 9,
            Command::ProbeStorage(_)
            | Command::StorageShared(_)
            | Command::Survey
            | Command::ProbePeer(_)
            | Command::KeepMasterSnapshot(..) => 10,
        }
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
            | Self::Results(..) => 8,
            Self::Blocked(..) | Self::Idle(..) | Self::Leaving => 9,
            Self::StorageProbed(..) | Self::Unreachable(_) | Self::MasterSnapshot(..) => 10,
        }
    }
}
