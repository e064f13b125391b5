//! The file `<directory>/<chain>/_owner`, which reserves a checkpoint chain for one submission of a job. A
//! chain is the subdirectory that holds a job's checkpoints.
//!
//! Job ids are unique only within one cluster's ZooKeeper data, while several clusters may share a checkpoint directory.
//! Invariants: the file is created exclusively, before the first checkpoint, and stays as long as checkpoints do. A cluster
//! writes and deletes nothing in a chain whose file names another submission. Earlier releases wrote no such
//! file.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::checkpoint::storage::OWNER_FILE;
use streamkeeper_diagnostics::warn;
use streamkeeper_files::path::is_remote;
use streamkeeper_files::{disk, private};

use crate::checkpoint_location::JobCheckpointLocation;

/// The submission of a job that owns a chain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChainOwner {
    pub(crate) job: String,
    /// When the job was submitted; 0 if its spec is lost.
    pub(crate) submitted_ms: u64,
    /// The cluster's address in ZooKeeper. It may change while the job runs, so only the first claim compares it.
    pub(crate) cluster: String,
    /// Whether the job has ended, and its checkpoints are retained.
    #[serde(default)]
    pub(crate) has_ended: bool,
    /// When the retained checkpoints may be deleted, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) expires_ms: Option<u64>,
}

impl ChainOwner {
    pub(crate) fn new(job: &str, submitted_ms: u64, cluster: String) -> Self {
        Self { job: job.to_owned(), submitted_ms, cluster, has_ended: false, expires_ms: None }
    }

    /// Reads the owner of a chain; `None` if it has no owner file.
    pub(crate) fn read(location: &JobCheckpointLocation) -> io::Result<Option<Self>> {
        match disk::read(&owner_file(location)) {
            Ok(text) => Ok(Some(serde_json::from_slice(&text).map_err(corrupt_file_error)?)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Whether the owner is the given submission of the given job.
    pub(crate) fn is_submission(&self, job: &str, submitted_ms: u64) -> bool {
        self.job == job && (submitted_ms == 0 || self.submitted_ms == submitted_ms)
    }

    /// The chain that the job uses if another submission owns the chain named after the job id.
    pub(crate) fn alternative_chain_id(&self) -> String {
        format!("{:032x}", xxhash_rust::xxh3::xxh3_128_with_seed(self.job.as_bytes(), self.submitted_ms))
    }

    /// Claims a chain for a job that has no checkpoints yet. Returns `false` if the chain belongs to another
    /// submission, or holds files of an unknown one. Idempotent.
    pub(crate) fn claim_new(&self, location: &JobCheckpointLocation) -> io::Result<bool> {
        let is_empty = match disk::list(&chain_directory(location)) {
            Err(error) if error.kind() == ErrorKind::NotFound => true,
            entries => entries?.is_empty(),
        };
        if is_empty && self.create(location)? {
            return Ok(true);
        }
        match Self::read(location) {
            // The owner file is incomplete: its writer has not finished, or has died.
            Err(error) if error.kind() == ErrorKind::InvalidData => Ok(false),
            found => Ok(found?.as_ref() == Some(self)),
        }
    }

    /// Claims the chain that the job's documents name, if it has no owner file. Returns the current owner
    /// if that is another submission. Fails if it is unknown whether there is one.
    pub(crate) fn claim_existing(&self, location: &JobCheckpointLocation) -> io::Result<Option<Self>> {
        let found = match Self::read(location) {
            // No other submission can claim a chain whose owner file is incomplete.
            Err(error) if error.kind() == ErrorKind::InvalidData => None,
            Ok(None) => match self.create(location) {
                Ok(true) => None,
                Ok(false) => Self::read(location)?,
                // The chain has no owner, and a full disk must not stop the job.
                Err(error) => {
                    warn!(Retry, "cannot write {}: {error}", owner_file(location).display());
                    None
                }
            },
            found => found?,
        };
        Ok(found.filter(|found| !found.is_submission(&self.job, self.submitted_ms)))
    }

    /// Records that the job has ended and left checkpoints in its chain.
    pub(crate) fn mark_ended(&self, location: &JobCheckpointLocation) -> io::Result<()> {
        let text = serde_json::to_vec(&Self { has_ended: true, ..self.clone() })?;
        let path = owner_file(location);
        match is_remote(&path) {
            true => disk::write_object(&path, text, true).map(drop),
            false => private::write(&path, &text),
        }
    }

    /// Writes the owner file unless there is one. Returns whether it did.
    fn create(&self, location: &JobCheckpointLocation) -> io::Result<bool> {
        let path = owner_file(location);
        let text = serde_json::to_vec(self)?;
        if is_remote(&path) {
            return disk::write_object(&path, text, false);
        }
        private::create_dir_all(private::directory(&path))?;
        let mut file = match File::create_new(&path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => return Ok(false),
            file => file?,
        };
        // Remove the file if the write fails, as on a full disk: an empty file would block the chain.
        let written = file.write_all(&text).and_then(|()| file.sync_all());
        written.or_else(|error| std::fs::remove_file(&path).and(Err(error)))?;
        Ok(true)
    }
}

/// Frees a chain whose checkpoints were deleted.
pub(crate) fn release(location: &JobCheckpointLocation) -> io::Result<()> {
    streamkeeper_dataflow::checkpoint::undo_log::discard(&chain_directory(location))?;
    disk::remove_file(&owner_file(location))?;
    // Ignore a failure, as when files are left in the directory. `gc` finds those files later.
    let _ = disk::remove_directory(&chain_directory(location));
    Ok(())
}

fn chain_directory(location: &JobCheckpointLocation) -> PathBuf {
    location.directory.join(&location.chain_id)
}

fn owner_file(location: &JobCheckpointLocation) -> PathBuf {
    chain_directory(location).join(OWNER_FILE)
}

fn corrupt_file_error(error: serde_json::Error) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, format!("{OWNER_FILE} is corrupt: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chain_has_one_owner_until_it_is_released() {
        let root = tempfile::tempdir().expect("a directory");
        let location = JobCheckpointLocation { directory: root.path().join("c"), chain_id: "a1".into() };
        let owner = |submitted_ms, cluster: &str| ChainOwner::new("a1", submitted_ms, cluster.into());
        let claims = |owner: ChainOwner| owner.claim_new(&location).expect("writable");
        let all = [owner(1, "prod"), owner(1, "prod"), owner(2, "prod"), owner(1, "staging")];
        assert_eq!(all.map(claims), [true, true, false, false]);
        assert_eq!(owner(1, "moved").claim_existing(&location).expect("readable"), None);
        assert_eq!(owner(2, "prod").claim_existing(&location).expect("readable"), Some(owner(1, "prod")));
        assert_ne!(owner(1, "prod").alternative_chain_id(), owner(2, "prod").alternative_chain_id());

        owner(1, "prod").mark_ended(&location).expect("writable");
        assert!(!claims(owner(2, "prod")), "retained checkpoints keep the chain");
        release(&location).expect("writable");
        assert!(claims(owner(2, "prod")));
    }

    #[test]
    fn checkpoints_of_an_earlier_release_are_claimed_only_by_their_job() {
        let root = tempfile::tempdir().expect("a directory");
        let location = JobCheckpointLocation { directory: root.path().into(), chain_id: "a1".into() };
        std::fs::create_dir_all(root.path().join("a1/chk-3")).expect("writable");
        let owner = ChainOwner::new("a1", 1, "prod".into());
        assert!(!owner.claim_new(&location).expect("readable"));
        assert_eq!(owner.claim_existing(&location).expect("writable"), None);
        assert_eq!(ChainOwner::read(&location).expect("readable"), Some(owner));
    }
}
