//! The format of a backup: `backup.json`, the savepoints in `jobs`, and the chunks of the jobs' files in `files`.
//!
//! Invariants: the manifest is written last, so a directory without one is incomplete. It names savepoints relative to
//! the directory, which can be moved. It contains no secret in clear text.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use streamkeeper_cluster_common::error::Error;
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::{disk, private};
use streamkeeper_queryable::TableName;

use crate::planner::ReplicationSlot;
use crate::sealed;

pub(super) const VERSION: u32 = 1;
const MANIFEST_FILE: &str = "backup.json";

pub(super) fn backup_error(directory: &Path, reason: impl ToString) -> Error {
    Error::Backup { directory: directory.to_owned(), reason: reason.to_string() }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) version: u32,
    /// A random id, by which a cluster recognizes the backup that it is restoring.
    pub(super) id: String,
    pub(super) created_ms: i64,
    /// The changes that create the catalog: first the databases, then their objects.
    pub(super) catalog: Vec<Change>,
    /// In the order of the restore: plain tables, materialized tables, and the users' jobs.
    pub(super) jobs: Vec<SavedJob>,
    /// The configuration documents and projects, by their path below the cluster's root.
    pub(super) znodes: BTreeMap<String, SavedText>,
    /// The lines of the users file, which has only password hashes.
    pub(super) users: String,
    /// The slots of the shared readers. A restored cluster starts other readers, so it drops them.
    pub(super) reader_slots: Vec<ReplicationSlot>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct SavedJob {
    pub(super) id: String,
    pub(super) spec: JobSpec,
    /// The table whose rows the job holds.
    pub(super) table: Option<TableName>,
    /// The name of its savepoint in `jobs`. `None` if the job has no state yet.
    pub(super) savepoint: Option<String>,
}

impl SavedJob {
    pub(super) fn savepoint_path(&self, directory: &Path) -> Option<PathBuf> {
        self.savepoint.as_ref().map(|name| savepoints_directory(directory).join(name))
    }
}

/// The data of a znode.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum SavedText {
    Text(String),
    /// The encrypted parts of a text that may contain a secret.
    Sealed(Vec<String>),
}

impl SavedText {
    pub(super) fn new(path: &str, data: Vec<u8>) -> Result<Self, String> {
        let text = String::from_utf8(data).map_err(|_| format!("the znode {path} is not text"))?;
        // The URL of an alert receiver can be as sensitive as a password.
        let is_alerts = path.split('/').nth(1) == Some("alerts");
        if is_alerts || sealed::redact_document(text.clone()) != text {
            return sealed::seal_text(&text).map(Self::Sealed).map_err(|reason| format!("{path}: {reason}"));
        }
        Ok(Self::Text(text))
    }

    /// `None` if this process lacks the key.
    pub(super) fn open(&self) -> Option<String> {
        match self {
            Self::Text(text) => Some(text.clone()),
            Self::Sealed(parts) => sealed::open_text(parts),
        }
    }
}

impl Manifest {
    pub(super) fn read(directory: &Path) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Version {
            version: u32,
        }

        let text = disk::read(&directory.join(MANIFEST_FILE)).map_err(|error| match error.kind() {
            ErrorKind::NotFound => format!("it is incomplete, or not a backup: {MANIFEST_FILE} is missing"),
            _ => format!("cannot read {MANIFEST_FILE}: {error}"),
        })?;
        let corrupt = |error| format!("{MANIFEST_FILE} is corrupt: {error}");
        let Version { version } = serde_json::from_slice(&text).map_err(corrupt)?;
        if version != VERSION {
            return Err(format!("it has version {version}, and this release reads version {VERSION}"));
        }
        serde_json::from_slice(&text).map_err(corrupt)
    }

    pub(super) fn write(&self, directory: &Path) -> io::Result<()> {
        write_file(directory, MANIFEST_FILE, serde_json::to_vec_pretty(self)?)
    }

    /// Whether a restore needs the key that has encrypted the secrets.
    pub(super) fn needs_key(&self) -> bool {
        let has_ciphertext = serde_json::to_string(self)
            .is_ok_and(|text| text.contains(streamkeeper_diagnostics::secret::CIPHERTEXT_PREFIX));
        has_ciphertext || self.znodes.values().any(|text| matches!(text, SavedText::Sealed(_)))
    }
}

pub(super) fn savepoints_directory(directory: &Path) -> PathBuf {
    directory.join("jobs")
}

pub(super) fn chunks_directory(directory: &Path) -> PathBuf {
    directory.join("files")
}

/// Writes a file durably and atomically. Only its owner can read a local one.
pub(super) fn write_file(directory: &Path, name: &str, content: Vec<u8>) -> io::Result<()> {
    let path = directory.join(name);
    if is_remote(directory) {
        return disk::write_object(&path, content, true).map(drop);
    }
    private::create_dir_all(directory)?;
    private::write(&path, &content)
}
