//! The directory in which a TaskManager stores local copies of its jobs' checkpointed state.
//!
//! Invariants: only the process's user can access the directory, and only one process uses it at a time. A
//! restarted process with the same `taskmanager.resource-id` gets the same directory. A job's copies are deleted
//! when the job is closed, or after [`ORPHAN_TIMEOUT`] if the job ended while the process was down.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::Duration;

use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;
use streamkeeper_files::path::is_remote;

/// Copies of a job that does not run here are deleted after this long.
pub(super) const ORPHAN_TIMEOUT: Duration = Duration::from_secs(3600);

/// Maximum number of processes on one host that share a `taskmanager.resource-id`.
const MAX_PROCESSES: usize = 1024;

/// The local state of one TaskManager. Its directory is created for the first job that needs it.
pub(super) struct LocalState {
    root: PathBuf,
    name: String,
    /// Whether local recovery is enabled (`execution.state-recovery.from-local`). If `None`, local recovery
    /// applies only to checkpoints in an object store.
    is_enabled: Option<bool>,
    /// The directory and its lock; `None` if it is unusable.
    claimed_directory: OnceLock<Option<(PathBuf, File)>>,
}

impl LocalState {
    pub(super) fn new(root: PathBuf, name: &str, is_enabled: Option<bool>) -> Self {
        let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._-".contains(c) { c } else { '_' };
        Self {
            root,
            name: name.chars().map(sanitize).collect(),
            is_enabled,
            claimed_directory: OnceLock::new(),
        }
    }

    /// The directory for a job's local state copies; `None` if local recovery does not apply to a job with
    /// this checkpoint directory.
    pub(super) fn directory(&self, job: JobId, checkpoints: &Path) -> Option<PathBuf> {
        self.is_enabled.unwrap_or_else(|| is_remote(checkpoints)).then_some(())?;
        let claimed = self.claimed_directory.get_or_init(|| {
            let warn = |error: &io::Error| {
                warn!(
                    Speed,
                    "cannot store local copies of state in {}: {error}; restores read the checkpoint \
                     directory. Set taskmanager.state.local.root-dirs to another directory",
                    self.root.display()
                );
            };
            self.claim().inspect_err(warn).ok()
        });
        claimed.as_ref().map(|(directory, _)| directory.join(job.to_string()))
    }

    /// Creates and locks the first numbered directory for this TaskManager's name that no other process uses.
    fn claim(&self) -> io::Result<(PathBuf, File)> {
        fs::create_dir_all(&self.root)?;
        let user = own_user_id(&self.root)?;
        for number in 0..MAX_PROCESSES {
            let directory = self.root.join(format!("streamkeeper-state-{}-{number}", self.name));
            match DirBuilder::new().mode(0o700).create(&directory) {
                Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
                _ => {}
            }
            // Skip entries that are not this user's directories: the root may be shared, like /var/tmp.
            let metadata = fs::symlink_metadata(&directory)?;
            if !metadata.is_dir() || metadata.uid() != user {
                continue;
            }
            let lock = File::open(&directory)?;
            match lock.try_lock() {
                Ok(()) => return Ok((directory, lock)),
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }
        Err(io::Error::other(format!("{MAX_PROCESSES} processes already use it")))
    }

    /// Deletes the copies of jobs other than `hosted` that have not changed for `timeout`.
    pub(super) fn sweep(&self, hosted: &[JobId], timeout: Duration) {
        let Some(Some((directory, _))) = self.claimed_directory.get() else { return };
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            let job = entry.file_name().to_str().and_then(|name| name.parse::<JobId>().ok());
            let age = entry
                .metadata()
                .and_then(|metadata| metadata.modified())
                .ok()
                .and_then(|at| at.elapsed().ok());
            if job.is_some_and(|job| !hosted.contains(&job)) && age.is_some_and(|age| age >= timeout) {
                discard(&entry.path());
            }
        }
    }
}

/// The id of the user as whom this process creates files in `directory`.
fn own_user_id(directory: &Path) -> io::Result<u32> {
    let path = directory.join(format!(".streamkeeper-{}", JobId::random()));
    let user = File::create_new(&path)?.metadata().map(|metadata| metadata.uid());
    fs::remove_file(path)?;
    user
}

/// Deletes one job's local state copies.
pub(super) fn discard(directory: &Path) {
    if let Err(error) = fs::remove_dir_all(directory)
        && error.kind() != io::ErrorKind::NotFound
    {
        warn!(Growth, "cannot delete the local state in {}: {error}", directory.display());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: JobId = JobId([1; 16]);

    #[test]
    fn local_state_directory_is_reused_after_a_restart_and_never_shared() {
        let root = tempfile::tempdir().expect("a directory");
        let start = || LocalState::new(root.path().into(), "a/b", None);
        let directory = |state: &LocalState| state.directory(JOB, Path::new("s3://b/c")).expect("usable");

        let first = start();
        let second = start();
        assert_eq!(first.directory(JOB, Path::new("/local")), None);
        let before = directory(&first);
        assert_ne!(before, directory(&second));

        drop(first);
        let restarted = start();
        assert_eq!(directory(&restarted), before);

        fs::create_dir(&before).expect("created");
        restarted.sweep(&[JOB], Duration::ZERO);
        restarted.sweep(&[], ORPHAN_TIMEOUT);
        assert!(before.exists());
        restarted.sweep(&[], Duration::ZERO);
        assert!(!before.exists());
    }
}
