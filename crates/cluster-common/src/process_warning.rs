//! Warnings about a process's configuration, which it publishes for the web UI and `streamkeeper doctor`.

use serde::{Deserialize, Serialize};

/// The cause of a [`ProcessWarning`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WarningKind {
    /// The process has no key to encrypt the passwords in SQL.
    NoSecretKey,
    /// Other users of the machine can read the process's data.
    OpenDirectories,
    /// A port or a znode is unprotected. A kind that only a later release knows is read as this one.
    #[serde(other)]
    Exposure,
}

impl WarningKind {
    /// A warning of this kind.
    pub fn warning(self, text: String) -> ProcessWarning {
        ProcessWarning { kind: self, text }
    }
}

/// A warning about a process's configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProcessWarning {
    /// The cause.
    pub kind: WarningKind,
    /// The human-readable cause and remedy, on one line.
    pub text: String,
}
