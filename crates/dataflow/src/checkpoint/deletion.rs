//! Deletes checkpoints, and the state that was written for aborted ones.
//!
//! Invariant: a file remains while a retained checkpoint lists or reserves it. If a retained manifest is
//! unreadable, nothing is deleted.

use std::collections::BTreeSet;
use std::ops::Range;

use object_store::ObjectStoreExt;
use object_store::path::Path;
use parking_lot::Mutex;
use streamkeeper_diagnostics::warn;
use streamkeeper_files::disk::delete_objects;
use streamkeeper_files::explain;

use super::storage::{CheckpointStorage, OWNER_FILE, shared_file_name};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::snapshot::manifest::Manifest;

impl CheckpointStorage {
    /// Deletes `checkpoints`, except the files that `others` refer to. If `with_claimed` is set, the
    /// savepoints that the deleted checkpoints have claimed are deleted too.
    pub(crate) fn delete_but_for(
        &self,
        checkpoints: &[CheckpointId],
        others: impl Iterator<Item = CheckpointId>,
        with_claimed: bool,
    ) {
        if checkpoints.is_empty() {
            return;
        }
        self.sweep(checkpoints, &Vec::from_iter(others), 0..0, with_claimed);
    }

    /// Like [`Self::delete_but_for`], for a checkpoint chain in which no job runs. It also deletes all files
    /// that no completed checkpoint has listed.
    pub fn delete_after_end(&self, expired: &[CheckpointId], retained: &[CheckpointId], with_claimed: bool) {
        self.sweep(expired, retained, 0..CheckpointId::MAX, with_claimed);
    }

    /// Deletes the `expired` checkpoints, and whatever aborted checkpoints and killed processes have left in the
    /// directories of the `closed` ones. The `retained` checkpoints stay whole.
    pub(super) fn sweep(
        &self,
        expired: &[CheckpointId],
        retained: &[CheckpointId],
        closed: Range<CheckpointId>,
        with_claimed: bool,
    ) {
        if let Err(error) = self.delete_unreferenced(expired, retained, closed, with_claimed) {
            warn!(Growth, "cannot delete old checkpoints; `gc` will find them: {error}");
        }
    }

    /// The numbers of all `chk-N` directories of the chain, including those without a manifest.
    pub(super) fn checkpoint_ids(&self) -> Result<BTreeSet<CheckpointId>, Error> {
        let found = self.block_on(self.store.list_with_delimiter(Some(&self.path(""))));
        let found = found.map_err(|error| self.read_error("", explain(&error)))?;
        let id = |path: &Path| path.filename()?.strip_prefix("chk-")?.parse().ok();
        Ok(found.common_prefixes.iter().filter_map(id).collect())
    }

    /// Deletes a checkpoint of a terminated job, except the files that the job's other checkpoints reference.
    pub(super) fn delete_one(&self, checkpoint: CheckpointId) -> Result<(), Error> {
        let mut others = self.list()?.manifests;
        others.remove(&checkpoint);
        self.delete_but_for(&[checkpoint], others.iter().copied(), false);
        if others.is_empty() {
            self.delete_object(&self.path(OWNER_FILE));
        }
        Ok(())
    }

    /// Deletes checkpoints with one listing, one read of each manifest, and one bulk deletion.
    fn delete_unreferenced(
        &self,
        checkpoints: &[CheckpointId],
        others: &[CheckpointId],
        closed: Range<CheckpointId>,
        with_claimed: bool,
    ) -> Result<(), Error> {
        let listing = self.list()?;
        let expired: BTreeSet<CheckpointId> = checkpoints.iter().copied().collect();

        // Skip retained checkpoints whose manifest is missing. The newest checkpoint is never skipped,
        // because another master may have replaced it with a checkpoint that inherits its files.
        let newest = others.iter().chain(checkpoints).max();
        let mut retained = others.to_vec();
        retained.retain(|other| listing.manifests.contains(other) || Some(other) == newest);
        let still_referenced = Mutex::new(BTreeSet::new());
        self.request_all(&retained, |other| {
            let files = self.own_files(&self.manifest(*other)?);
            still_referenced.lock().extend(files);
            Ok::<_, Error>(())
        })?;

        let inherited = Mutex::new(BTreeSet::new());
        let with_manifest: Vec<CheckpointId> = expired.intersection(&listing.manifests).copied().collect();
        let origins = self.request_all(&with_manifest, |checkpoint| {
            let Ok(manifest) = self.manifest(*checkpoint) else { return Ok(None) };
            inherited.lock().extend(self.own_files(&manifest));
            Ok::<_, Error>(manifest.origin)
        })?;
        for origin in origins.into_iter().flatten().filter(|origin| with_claimed && origin.claimed) {
            if let Err(error) = super::import::dispose(&origin) {
                warn!(Growth, "cannot delete {}, which was claimed: {error}", origin.path.display());
            }
        }

        let still_referenced = still_referenced.lock();
        let inherited = inherited.lock();
        let mut unreferenced = super::undo_log::expired_segments(&listing, checkpoints, others);
        for (path, file) in listing.files {
            let Some(directory) = file.checkpoint else { continue };
            // Delete an inherited file only if the checkpoint that wrote it is gone. Otherwise the file is
            // deleted with that checkpoint.
            let is_released = inherited.contains(&path) && !listing.manifests.contains(&directory);
            let is_abandoned = closed.contains(&directory) && !others.contains(&directory);
            let target = path
                .filename()
                .and_then(shared_file_name)
                .map(|name| self.path(&self.object_name(directory, name)));
            let is_protected = still_referenced.contains(&path)
                || target.is_some_and(|target| still_referenced.contains(&target));
            if (expired.contains(&directory) || is_released || is_abandoned) && !is_protected {
                unreferenced.push(path);
            }
        }
        self.delete_all(unreferenced);
        Ok(())
    }

    /// The files in this chain that a manifest protects. Files with absolute paths have another owner.
    fn own_files(&self, manifest: &Manifest) -> Vec<Path> {
        let names = manifest.protected_objects();
        names.into_iter().filter(|name| name.starts_with("chk-")).map(|name| self.path(name)).collect()
    }

    pub(super) fn delete_all(&self, paths: Vec<Path>) {
        if let Err(error) = self.block_on(delete_objects(&*self.store, paths)) {
            warn!(Growth, "cannot delete files of old checkpoints in {}: {}", self.location, explain(&error));
        }
    }

    fn delete_where(&self, checkpoint: CheckpointId, is_selected: impl Fn(&Path) -> bool) {
        let objects = self.block_on(async {
            let prefix = self.path(&format!("chk-{checkpoint}"));
            self.store.list_with_delimiter(Some(&prefix)).await
        });
        match objects {
            Ok(found) => {
                let objects = found.objects.iter().map(|object| &object.location);
                objects.filter(|path| is_selected(path)).for_each(|path| self.delete_object(path));
            }
            Err(e) => {
                warn!(Growth, checkpoint, "cannot list the old checkpoint's objects: {}", explain(&e))
            }
        }
    }

    /// Deletes the state that `writer` wrote for an aborted checkpoint.
    pub(crate) fn delete_state(&self, checkpoint: CheckpointId, writer: &str) {
        let name = self.state_object_name(checkpoint, writer);
        if let Some(local) = &self.local {
            local.on_checkpoint_aborted(checkpoint, &name);
        }
        let object = self.path(&name);
        if self.durable {
            return self.delete_object(&object);
        }
        let is_part = |path: &Path| {
            let number = path.as_ref().strip_prefix(object.as_ref()).and_then(|rest| rest.strip_prefix('-'));
            number.is_some_and(|number| number.bytes().all(|digit| digit.is_ascii_digit()))
        };
        self.delete_where(checkpoint, is_part);
    }

    pub(super) fn delete_object(&self, path: &Path) {
        match self.block_on(self.store.delete(path)) {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
            Err(e) => warn!(Growth, "cannot delete {path} of an old checkpoint: {}", explain(&e)),
        }
    }
}
