//! The format of a backup: `backup.json`, the savepoints in `jobs`, and in `files` the chunks of the jobs' files and
//! the tables' znodes.
//!
//! Invariants: the manifest is written last, so a directory without one is incomplete. It names savepoints relative to
//! the directory, which can be moved. It contains no secret in clear text.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::jobs::{JobResult, JobSpec};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::{disk, private};
use streamkeeper_queryable::TableName;

use super::error::{BackupError, BackupResult};
use super::znodes::SavedSubtree;
use super::{MANIFEST_FILE, VERSION};
use crate::job_files::content::digest;
use crate::planner::ReplicationSlot;
use crate::sealed;
use crate::tables::plain;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Manifest {
    pub(super) version: u32,
    /// A random id, by which a cluster recognizes the backup that it is restoring.
    pub(super) id: String,
    pub(super) created_ms: i64,
    /// The changes that create the catalog: first the databases, then their objects.
    pub(super) catalog: Vec<Change>,
    /// In the order of the restore: plain tables, materialized tables, the users' jobs, and their ended jobs.
    pub(super) jobs: Vec<SavedJob>,
    /// The configuration documents and projects, by their path below the cluster's root.
    pub(super) znodes: BTreeMap<String, SavedText>,
    /// The znodes of the tables that use the cluster's ZooKeeper.
    #[serde(default)]
    pub(super) table_znodes: Vec<SavedSubtree>,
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
    /// The result of a user's job that has ended, without its spec and checkpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) result: Option<JobResult>,
}

impl SavedJob {
    pub(super) fn is_plain_table(&self) -> bool {
        plain::table_of(&self.spec).is_some()
    }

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
    pub(super) fn new(path: &str, data: Vec<u8>) -> BackupResult<Self> {
        let fail = |reason: String| BackupError::Znodes { path: path.to_owned(), reason };
        let text = String::from_utf8(data).map_err(|_| fail("the document is not text".to_owned()))?;
        // The URL of an alert receiver can be as sensitive as a password.
        let is_alerts = path.split('/').nth(1) == Some("alerts");
        if is_alerts || sealed::redact_document(text.clone()) != text {
            return sealed::seal_text(&text).map(Self::Sealed).map_err(fail);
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
    pub(super) fn read(directory: &Path) -> BackupResult<Self> {
        #[derive(Deserialize)]
        struct Version {
            version: u32,
        }

        let text = disk::read(&directory.join(MANIFEST_FILE)).map_err(|source| match source.kind() {
            ErrorKind::NotFound => BackupError::NoManifest,
            _ => BackupError::Io { operation: format!("read {MANIFEST_FILE}"), source },
        })?;
        let Version { version } = serde_json::from_slice(&text).map_err(BackupError::corrupt_manifest)?;
        if !(1..=VERSION).contains(&version) {
            return Err(BackupError::UnknownVersion(version));
        }
        serde_json::from_slice(&text).map_err(BackupError::corrupt_manifest)
    }

    pub(super) fn write(&self, directory: &Path) -> BackupResult<()> {
        let write = || write_file(directory, MANIFEST_FILE, serde_json::to_vec_pretty(self)?);
        write().map_err(|source| BackupError::Io { operation: format!("write {MANIFEST_FILE}"), source })
    }

    /// The id under which a user's job is restored. It shows a repeated restore that the job exists, even if it has
    /// no name.
    pub(super) fn restored_id(&self, job: &SavedJob) -> JobId {
        JobId(xxhash_rust::xxh3::xxh3_128(format!("{} {}", self.id, job.id).as_bytes()).to_be_bytes())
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

fn chunks_directory(directory: &Path) -> PathBuf {
    directory.join("files")
}

/// Adds a chunk to the backup in `directory`, and returns its name, which is its digest.
pub(super) fn write_chunk(directory: &Path, content: Vec<u8>) -> BackupResult<String> {
    let name = digest(&content);
    write_file(&chunks_directory(directory), &name, content)
        .map_err(|source| BackupError::Io { operation: format!("write files/{name}"), source })?;
    Ok(name)
}

/// Reads a chunk of the backup in `directory`, and verifies its digest.
pub(super) fn read_chunk(directory: &Path, name: &str) -> BackupResult<Vec<u8>> {
    let content = disk::read(&chunks_directory(directory).join(name))
        .map_err(|error| BackupError::Incomplete(format!("cannot read files/{name}: {error}")))?;
    if digest(&content) != name {
        let reason = "its digest differs from its name".to_owned();
        return Err(BackupError::Corrupt { file: format!("files/{name}"), reason });
    }
    Ok(content)
}

/// Writes a file durably and atomically. Only its owner can read a local one.
fn write_file(directory: &Path, name: &str, content: Vec<u8>) -> io::Result<()> {
    let path = directory.join(name);
    if is_remote(directory) {
        return disk::write_object(&path, content, true).map(drop);
    }
    private::create_dir_all(directory)?;
    private::write(&path, &content)
}
