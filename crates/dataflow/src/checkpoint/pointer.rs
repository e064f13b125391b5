//! The checkpoint pointer, which lists the completed checkpoints of a chain. A run without a
//! cluster stores it next to the checkpoints, where it also fences former owners.
//!
//! Invariant: the pointer file identifies the owner of the chain, and only that owner writes or restores
//! checkpoints. In S3 the file is replaced by compare-and-swap, and the names of state files contain their
//! writer. In a local directory the owner's [lock](super::lease) excludes other writers.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt, PutMode, PutOptions, PutPayload, UpdateVersion};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use streamkeeper_files::{disk, explain};

use super::lease::{self, Lease};
use super::storage::CheckpointStorage;
use crate::base::error::{Error, PointerError};
use crate::base::fault;
use crate::base::ids::CheckpointId;
use crate::snapshot::manifest::VERSION;

pub(super) const POINTER_FILE: &str = "_latest";

/// The completed checkpoints of a chain, oldest first.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pointer {
    /// The format version, which is 1.
    pub v: u32,
    /// The retained completed checkpoints, in ascending order.
    pub retained: Vec<CheckpointId>,
    /// Completed checkpoints that are exempt from the retention limit, so that lost rows can be replayed from
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept: Vec<CheckpointId>,
}

/// Stores the pointer to the latest checkpoint. A checkpoint is complete once `publish` succeeds.
pub trait CheckpointStore: Send + Sync {
    /// Reads the [`Pointer`]. Returns `None` if no checkpoint was ever completed.
    ///
    /// # Errors
    /// When the pointer cannot be read. An unreadable pointer must not be treated as a missing one.
    fn load(&self) -> Result<Option<Pointer>, PointerError>;

    /// Durably replaces the stored [`Pointer`].
    ///
    /// # Errors
    /// When the write fails or its outcome is unknown.
    fn publish(&self, pointer: &Pointer) -> Result<(), PointerError>;

    /// Records the published [`Pointer`] next to the checkpoints, if it is stored elsewhere. Until this
    /// succeeds, a rollback of the pointer would go unnoticed, so no output of its checkpoint may be
    /// committed.
    ///
    /// # Errors
    /// When the write fails. The call can be repeated.
    fn confirm(&self) -> Result<(), PointerError> {
        Ok(())
    }
}

/// The content of the pointer file.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PointerFile {
    #[serde(flatten)]
    pub(super) pointer: Pointer,
    /// The owner's [`Ownership::writer`]. Earlier releases wrote it only in S3.
    #[serde(default)]
    pub(super) writer: String,
    /// The owner's [process](lease::current_process_identity).
    #[serde(default)]
    pub(super) process: String,
    /// The highest id of an unfinished checkpoint that a new owner has deleted.
    #[serde(default)]
    pub(super) last_id: CheckpointId,
    /// The version of the object that was read.
    #[serde(skip)]
    pub(super) version: Option<UpdateVersion>,
}

impl PointerFile {
    pub(super) fn latest(&self) -> Option<CheckpointId> {
        self.pointer.retained.last().copied()
    }
}

/// Tracks whether a storage owns its chain. Ownership starts when it acquires the chain, or with the first
/// pointer that the storage writes.
pub(super) struct Ownership {
    /// A random id that distinguishes this storage from all others.
    pub(super) writer: String,
    state: Mutex<OwnershipState>,
    is_fenced: AtomicBool,
}

#[derive(Default)]
struct OwnershipState {
    lease: Option<Lease>,
    /// The version of the pointer file that this storage wrote last, or `None` if the storage is not the
    /// owner.
    version: Option<UpdateVersion>,
    /// The value to write as [`PointerFile::last_id`].
    last_id: CheckpointId,
}

impl Default for Ownership {
    fn default() -> Self {
        let writer = format!("{:016x}", crate::base::random::random());
        Self { writer, state: Mutex::default(), is_fenced: AtomicBool::new(false) }
    }
}

impl Ownership {
    fn state(&self) -> MutexGuard<'_, OwnershipState> {
        self.state.lock()
    }

    /// Releases the lease, so that other processes can acquire the chain.
    pub(super) fn drop_lease(&self) {
        self.state().lease = None;
    }

    /// Records that another process owns the chain, and returns the error message.
    fn fence(&self) -> String {
        self.is_fenced.store(true, Ordering::Relaxed);
        FENCED_MESSAGE.into()
    }
}

const FENCED_MESSAGE: &str =
    "another process has resumed this run and owns its checkpoints; this process is fenced";

/// Extracts the cause of a read error, without its checkpoint context.
fn read_error_cause(error: Error) -> String {
    match error {
        Error::CheckpointRead { reason, .. } => reason,
        other => other.to_string(),
    }
}

impl CheckpointStorage {
    /// Whether this storage has acquired the chain or written its pointer.
    pub(crate) fn is_owner(&self) -> bool {
        self.ownership.state().version.is_some()
    }

    /// The error that ends the job, once this storage has noticed that another process acquired the chain.
    pub(crate) fn fencing_error(&self) -> Option<Error> {
        let error = || Error::CheckpointDirectory {
            location: self.location.clone(),
            reason: io::Error::other(FENCED_MESSAGE),
        };
        self.ownership.is_fenced.load(Ordering::Relaxed).then(error)
    }

    /// Checks that the object store supports the conditional writes that replace the pointer.
    ///
    /// # Errors
    /// When the store rejects or ignores conditional writes.
    pub(crate) fn probe_conditional_writes(&self) -> Result<(), Error> {
        if !self.is_remote || self.is_owner() {
            return Ok(());
        }

        let location = self.location.clone();
        let probe = format!("{location}/_conditional-{}", self.ownership.writer);
        let cause = match disk::enforces_write_conditions(probe.as_ref()) {
            Ok(true) => return Ok(()),
            Ok(false) => {
                "the object store ignores conditional writes, so two runs could commit the same rows".into()
            }
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                format!("a conditional write was rejected: {error}")
            }
            // Only log the error: an outage also fails the first checkpoint, where the restart strategy
            // applies.
            Err(error) => {
                tracing::debug!("cannot probe {location} for conditional writes: {error}");
                return Ok(());
            }
        };
        let message =
            format!("{cause}. Set 'execution.checkpointing.dir' to another store or to a file system");
        Err(Error::CheckpointDirectory {
            location,
            reason: io::Error::new(io::ErrorKind::InvalidInput, message),
        })
    }

    /// Gives up the lease when the job has ended, so that another run can resume the chain.
    pub(crate) fn release(&self) {
        self.ownership.drop_lease();
    }

    /// The highest id of any checkpoint of the chain, complete or not; 0 if there is none.
    ///
    /// # Errors
    /// When the chain cannot be listed.
    pub(crate) fn last_checkpoint_id(&self) -> Result<CheckpointId, Error> {
        let deleted = self.ownership.state().last_id;
        Ok(self.checkpoint_ids()?.into_iter().fold(deleted, CheckpointId::max))
    }

    /// Takes ownership of the chain by rewriting its pointer `file`, which fences the previous owner.
    pub(super) fn become_owner(&self, lease: Lease, file: PointerFile) -> Result<(), String> {
        let PointerFile { pointer, last_id, version, .. } = file;
        *self.ownership.state() = OwnershipState { lease: Some(lease), version, last_id };
        self.write_pointer(&pointer)
    }

    /// Fails if this storage was the owner and another process has acquired the chain. A fenced owner must
    /// not restart either, because it would mistake its successor's pending output for its own.
    pub(super) fn check_fence(&self) -> Result<(), String> {
        if !self.is_owner() {
            return Ok(());
        }
        // Pass the check if the pointer file is missing or corrupt, because no process can acquire the chain
        // from such a file.
        let Some(text) = self.get(POINTER_FILE).map_err(read_error_cause)? else { return Ok(()) };
        match serde_json::from_slice::<PointerFile>(&text) {
            Ok(file) if file.writer != self.ownership.writer => Err(self.ownership.fence()),
            _ => Ok(()),
        }
    }

    /// Writes a manifest, unless this storage is fenced.
    pub(super) fn put_manifest(&self, name: &str, text: String) -> Result<(), String> {
        let path = self.path(name);
        if !(self.is_remote && self.is_owner()) {
            self.check_fence()?;
            return self.put(&path, text.into_bytes()).map(drop);
        }
        // Read the version before checking the fence: a manifest that appears later belongs to the successor.
        let version = self.version_of(&path)?;
        self.check_fence()?;
        self.compare_and_swap(&path, name, text.into_bytes(), version).map(drop)
    }

    /// Reads the pointer file; `None` if there is none.
    pub(super) fn read_pointer(&self) -> Result<Option<PointerFile>, String> {
        let read = self.block_on(async {
            let found = self.store.get(&self.path(POINTER_FILE)).await?;
            let version =
                UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
            Ok((found.bytes().await?, version))
        });
        let location = format!("{}/{POINTER_FILE}", self.location);
        let (text, version) = match read {
            Ok(read) => read,
            Err(object_store::Error::NotFound { .. }) => return Ok(None),
            Err(error) => return Err(format!("cannot read {location}: {}", explain(&error))),
        };
        let file: PointerFile = serde_json::from_slice(&text)
            .map_err(|e| format!("{location} is corrupt ({e}); specify a checkpoint directory instead"))?;
        if file.pointer.v != VERSION {
            return Err(format!("{location} has version {}; this build reads {VERSION}", file.pointer.v));
        }
        Ok(Some(PointerFile { version: Some(version), ..file }))
    }

    fn write_pointer(&self, pointer: &Pointer) -> Result<(), String> {
        let (version, last_id) = {
            let state = self.ownership.state();
            (state.version.clone(), state.last_id)
        };

        let writer = self.ownership.writer.clone();
        let process = lease::current_process_identity();
        let file = PointerFile { pointer: pointer.clone(), writer, process, last_id, version: None };
        let path = self.path(POINTER_FILE);
        let text = serde_json::to_vec(&file).map_err(|e| e.to_string())?;

        let version = match self.is_remote {
            true => self.compare_and_swap(&path, POINTER_FILE, text, version)?,
            false => self.put(&path, text)?,
        };
        self.ownership.state().version = Some(version);
        Ok(())
    }

    /// Makes sure that this storage holds the lease and is not fenced.
    fn hold_lease(&self) -> Result<(), String> {
        if !self.ownership.state().lease.as_ref().is_some_and(Lease::is_visible) {
            let lease = self.try_lease()?.ok_or_else(|| self.ownership.fence())?;
            self.ownership.state().lease = Some(lease);
        }
        // In S3 the conditional write checks the fence, so only a directory needs a separate check.
        if self.is_remote { Ok(()) } else { self.check_fence() }
    }

    fn put(&self, path: &Path, text: Vec<u8>) -> Result<UpdateVersion, String> {
        let put = self.block_on(self.store.put(path, PutPayload::from(text)));
        put.map(UpdateVersion::from).map_err(|error| explain(&error))
    }

    /// Writes an object only if it has this version. With `None`, the object must not exist.
    fn compare_and_swap(
        &self,
        path: &Path,
        name: &str,
        text: Vec<u8>,
        version: Option<UpdateVersion>,
    ) -> Result<UpdateVersion, String> {
        let is_expected = |found: &UpdateVersion| version.as_ref().is_some_and(|v| v.e_tag == found.e_tag);
        let mode = version.clone().map_or(PutMode::Create, PutMode::Update);
        let options = PutOptions { mode, ..PutOptions::default() };
        let put = self.store.put_opts(path, PutPayload::from(text.clone()), options);

        match self.block_on(put) {
            Ok(put) => Ok(put.into()),
            Err(
                error
                @ (object_store::Error::Precondition { .. } | object_store::Error::AlreadyExists { .. }),
            ) => {
                // Read the version before the content: if this storage wrote the content, it also wrote that
                // version.
                let current = self.version_of(path)?;
                match (self.get(name).map_err(read_error_cause)?, current) {
                    // Accept the stored content: an earlier attempt wrote it, but the response was lost.
                    (Some(found), Some(current)) if found == text => Ok(current),
                    // Retry with the current version: this storage's earlier pointer write succeeded,
                    // although its request reported a failure.
                    (Some(found), Some(current)) if self.is_own_pointer(&found) && !is_expected(&current) => {
                        self.compare_and_swap(path, name, text, Some(current))
                    }
                    (None, _) if version.is_some() => self.compare_and_swap(path, name, text, None),
                    (Some(_), Some(current)) if !is_expected(&current) => Err(self.ownership.fence()),
                    // Report an ordinary error: the object is unchanged, so the conflict was not with a
                    // successor.
                    _ => Err(explain(&error)),
                }
            }
            Err(error) => Err(explain(&error)),
        }
    }

    fn is_own_pointer(&self, text: &[u8]) -> bool {
        serde_json::from_slice::<PointerFile>(text).is_ok_and(|file| file.writer == self.ownership.writer)
    }

    pub(super) fn version_of(&self, path: &Path) -> Result<Option<UpdateVersion>, String> {
        match self.block_on(self.store.head(path)) {
            Ok(found) => Ok(Some(UpdateVersion { e_tag: found.e_tag, version: found.version })),
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) => Err(explain(&error)),
        }
    }
}

/// Stores the checkpoint pointer in the file `_latest`, beside the checkpoints.
impl CheckpointStore for CheckpointStorage {
    fn load(&self) -> Result<Option<Pointer>, PointerError> {
        Ok(self.read_pointer()?.map(|file| file.pointer))
    }

    fn publish(&self, pointer: &Pointer) -> Result<(), PointerError> {
        let failed = |reason: String| format!("{}/{POINTER_FILE}: {reason}", self.location);
        if self.is_durable() {
            self.hold_lease().map_err(failed)?;
        }
        self.write_pointer(pointer).map_err(failed)?;
        fault::point("pointer-written");
        Ok(())
    }
}
