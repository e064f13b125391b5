//! Warnings about a process's configuration, which it publishes for the web UI and `streamkeeper doctor`.

use serde::{Deserialize, Serialize};
use streamkeeper_diagnostics::WarningKind;

/// What a [`ProcessWarning`] is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ProcessRisk {
    /// The process has no key to encrypt the passwords in SQL.
    NoSecretKey,
    /// Other users of the machine can read the process's data.
    OpenDirectories,
    /// A port or a znode is unprotected. A risk that only a later release knows is read as this one.
    #[serde(other)]
    Exposure,
}

impl ProcessRisk {
    /// A warning about this risk. Like the kind of a log warning, `_kind` is only declared.
    pub fn warning(self, _kind: WarningKind, text: String) -> ProcessWarning {
        ProcessWarning { risk: self, text }
    }
}

/// A warning about a process's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessWarning {
    /// What the warning is about.
    #[serde(rename = "kind")]
    pub risk: ProcessRisk,
    /// The human-readable cause and remedy, on one line.
    pub text: String,
}
