//! Decides whether a run without a cluster resumes a checkpoint chain or forks it
//! into a new one, and acquires a resumed chain.
//!
//! Invariants: a chain is resumed only from its newest checkpoint, and only when its owner's
//! [lease](super::lease) is gone. The [checkpoint pointer](super::pointer) names the new owner before that
//! owner writes or deletes anything else.

use std::io;
use std::path::Path;
use std::time::Duration;

use object_store::{ObjectStoreExt, PutPayload};
use streamkeeper_diagnostics::warn;
use streamkeeper_files::explain;

use super::lease::{self, LOCK_FILE, Lease};
use super::pointer::{POINTER_FILE, PointerFile};
use super::storage::CheckpointStorage;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::poll::{poll, poll_until};
use crate::snapshot::manifest::Manifest;

/// How long to wait for the lock. A process that was just killed holds it until its memory is freed.
const LOCK_TIMEOUT: Duration = Duration::from_millis(if cfg!(test) { 50 } else { 3_000 });

/// An owner in S3 that does not respond to a probe within this time counts as dead.
const PROBE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 5 });

const POLL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 5 } else { 100 });

/// The checkpoint that a run is to resume from.
#[derive(Debug, Clone, Copy)]
pub enum ResumePoint {
    /// The latest complete checkpoint.
    Latest,
    /// A checkpoint that the user specified. If `keep` is set, the checkpoint is never deleted.
    Named { checkpoint: CheckpointId, keep: bool },
}

/// The result of [`CheckpointStorage::claim`].
#[derive(Debug)]
pub enum ResumeOutcome {
    /// The storage now owns the chain. Holds the manifest of the verified checkpoint to resume from.
    Owned(Box<Manifest>),
    /// The chain is unchanged, and the run has to fork for this reason.
    Fork(String),
}

impl CheckpointStorage {
    /// Becomes the owner of a run's chain, unless the run has to fork. The former owner completes no
    /// further checkpoint.
    ///
    /// # Errors
    /// When the checkpoint is missing or corrupt, or the pointer cannot be read or replaced.
    pub fn claim(&self, resume: ResumePoint) -> Result<ResumeOutcome, Error> {
        let failed = |reason: String| self.read_error(POINTER_FILE, reason);
        let named = match resume {
            ResumePoint::Latest => None,
            ResumePoint::Named { checkpoint, .. } => Some(checkpoint),
        };
        let superseded = |file: &PointerFile| {
            let latest = file.latest().filter(|latest| named.is_some_and(|named| named < *latest))?;
            Some(ResumeOutcome::Fork(format!("its run has a newer checkpoint, {latest}")))
        };

        let seen = match self.read_pointer() {
            Ok(seen) => seen.ok_or_else(|| failed("the file is missing".into()))?,
            // Fork from the specified checkpoint, which needs no readable pointer file.
            Err(reason) if named.is_some() => return Ok(ResumeOutcome::Fork(reason)),
            Err(reason) => return Err(failed(reason)),
        };
        if let Some(fork) = superseded(&seen) {
            return Ok(fork);
        }

        // Do not wait for the lock if the user specified the checkpoint. A live owner may delete that
        // checkpoint at any moment, so the fork must start at once.
        let timeout = if named.is_some() { Duration::ZERO } else { LOCK_TIMEOUT };
        let alive = || ResumeOutcome::Fork("its run is still alive".into());
        let Some(lease) = self.acquire_lease_from(&seen, timeout).map_err(failed)? else {
            return Ok(alive());
        };
        let former_writer = seen.writer.clone();
        // Read the pointer again, because the owner may have completed another checkpoint just before it
        // exited.
        let mut file = self.read_pointer().map_err(failed)?.unwrap_or(seen);
        if self.is_remote && file.writer != former_writer {
            // Fork, because another process acquired the chain first.
            return Ok(alive());
        }
        if let Some(fork) = superseded(&file) {
            return Ok(fork);
        }

        let checkpoint = named.or(file.latest()).ok_or_else(|| failed("it lists no checkpoint".into()))?;
        let manifest = self.manifest(checkpoint)?;
        self.verify(&manifest)?;

        if file.latest() != Some(checkpoint) {
            // The owner died after writing the manifest but before updating the pointer. Add the checkpoint,
            // because sinks commit only checkpoints that the pointer lists.
            file.pointer.retained.push(checkpoint);
        }
        if matches!(resume, ResumePoint::Named { keep: true, .. }) && !file.pointer.kept.contains(&checkpoint)
        {
            file.pointer.kept.push(checkpoint);
        }

        let needed: Vec<_> = file.pointer.retained.iter().chain(&file.pointer.kept).copied().collect();
        let garbage: Vec<_> = self.checkpoint_ids()?.into_iter().filter(|id| !needed.contains(id)).collect();
        file.last_id = garbage.iter().copied().fold(file.last_id, CheckpointId::max);

        self.become_owner(lease, file).map_err(failed)?;
        self.delete_garbage(&garbage, &needed);
        Ok(ResumeOutcome::Owned(Box::new(manifest)))
    }

    /// Whether a run without a cluster is using this chain. In S3 the check may take a few seconds.
    ///
    /// # Errors
    /// When the pointer cannot be read.
    pub fn has_live_owner(&self) -> Result<bool, Error> {
        let failed = |reason: String| self.read_error(POINTER_FILE, reason);
        let Some(seen) = self.read_pointer().map_err(failed)? else { return Ok(false) };
        Ok(self.acquire_lease_from(&seen, Duration::ZERO).map_err(failed)?.is_none())
    }

    /// Acquires the lease for this storage. Returns `None` if another process holds the lock.
    pub(super) fn try_lease(&self) -> Result<Option<Lease>, String> {
        let probe = || self.path(&lease::probe_name(&self.ownership.writer));
        let lease = match self.file_system_path(LOCK_FILE) {
            Some(path) => Lease::lock(path),
            None => Lease::spawn_probe_responder(self.store.clone(), probe()).map(Some),
        };
        lease.map_err(|error| format!("cannot acquire the lease of {}: {error}", self.location))
    }

    /// Acquires the lease of the owner that wrote the pointer `seen`. Returns `None` if that owner is alive.
    fn acquire_lease_from(
        &self,
        seen: &PointerFile,
        lock_timeout: Duration,
    ) -> Result<Option<Lease>, String> {
        if self.is_remote && !lease::has_exited(&seen.process) && self.owner_responds(seen)? {
            return Ok(None);
        }
        poll(POLL_INTERVAL, lock_timeout, || self.try_lease())
    }

    /// Probes an owner in S3. A new checkpoint counts as a response too, because it shows that the owner is
    /// alive.
    fn owner_responds(&self, seen: &PointerFile) -> Result<bool, String> {
        let probe = self.path(&lease::probe_name(&seen.writer));
        self.block_on(self.store.put(&probe, PutPayload::new())).map_err(|error| explain(&error))?;
        let responded = poll_until(POLL_INTERVAL, PROBE_TIMEOUT, || -> Result<bool, String> {
            let has_advanced = self.read_pointer()?.is_some_and(|now| now.version != seen.version);
            Ok(has_advanced || self.version_of(&probe)?.is_none())
        })?;
        self.delete_object(&probe);
        Ok(responded)
    }

    /// Deletes the checkpoints that the former owner left partly written or partly deleted. Files of the
    /// `needed` checkpoints remain.
    fn delete_garbage(&self, garbage: &[CheckpointId], needed: &[CheckpointId]) {
        for checkpoint in garbage.iter().chain(needed) {
            let Some(directory) = self.file_system_path(&format!("chk-{checkpoint}")) else { break };
            if let Err(error) = remove_partial_files(&directory) {
                warn!(Growth, "cannot delete the unfinished files in {}: {error}", directory.display());
            }
        }
        self.delete_but_for(garbage, needed.iter().copied(), false);
    }
}

/// Removes the files `NAME#N` of unfinished writes, which the object store does not list.
fn remove_partial_files(directory: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().contains('#') {
            std::fs::remove_file(entry.path())?;
        }
    }
    // Ignore the error, which means that the directory has other files.
    let _ = std::fs::remove_dir(directory);
    Ok(())
}

#[cfg(test)]
mod tests;
