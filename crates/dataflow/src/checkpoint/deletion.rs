//! Deletes checkpoints, and the state that was written for aborted ones.
//!
//! Invariant: a file remains while a retained checkpoint refers to it. If a retained manifest is unreadable,
//! nothing is deleted.

use std::collections::BTreeSet;

use object_store::ObjectStoreExt;
use object_store::path::Path;
use streamkeeper_files::explain;

use super::storage::{CheckpointStorage, MANIFEST, OWNER_FILE};
use crate::element::CheckpointId;
use crate::error::Error;

impl CheckpointStorage {
    /// Deletes `checkpoints`, except the files that `others` refer to. With `with_claimed`, it also deletes
    /// the savepoints that they have claimed.
    pub fn delete_but_for(
        &self,
        checkpoints: &[CheckpointId],
        others: impl Iterator<Item = CheckpointId>,
        with_claimed: bool,
    ) {
        if checkpoints.is_empty() {
            return;
        }
        let mut needed = BTreeSet::new();
        for other in others {
            match self.manifest(other) {
                Ok(manifest) => needed.extend(manifest.states.into_iter().map(|state| state.object)),
                // The checkpoint was deleted meanwhile, so it references no files.
                Err(_) if matches!(self.size(&self.object(other, MANIFEST)), Ok(None)) => {}
                Err(error) => {
                    tracing::warn!("cannot delete old checkpoints; `gc` will find them: {error}");
                    return;
                }
            }
        }
        checkpoints.iter().for_each(|checkpoint| self.delete_except(*checkpoint, &needed, with_claimed));
    }

    /// Deletes a checkpoint and the savepoint that it has claimed. Files that other checkpoints share remain.
    #[deprecated(note = "use `delete_but_for`")]
    #[doc(hidden)]
    pub fn delete(&self, checkpoint: CheckpointId) {
        self.delete_unshared(checkpoint, true);
    }

    /// Deletes a checkpoint, but not the savepoint that it has claimed or files that other checkpoints share.
    #[deprecated(note = "use `delete_but_for`")]
    #[doc(hidden)]
    pub fn delete_objects(&self, checkpoint: CheckpointId) {
        self.delete_unshared(checkpoint, false);
    }

    fn delete_unshared(&self, checkpoint: CheckpointId, with_claimed: bool) {
        match self.checkpoint_ids() {
            Ok(all) => {
                let others = all.into_iter().filter(|other| *other != checkpoint);
                self.delete_but_for(&[checkpoint], others, with_claimed);
            }
            Err(error) => tracing::warn!(checkpoint, "cannot delete the checkpoint: {error}"),
        }
    }

    /// The numbers of all `chk-N` directories of the lineage, including those without a manifest.
    pub(super) fn checkpoint_ids(&self) -> Result<BTreeSet<CheckpointId>, Error> {
        let found = self.runtime.block_on(self.store.list_with_delimiter(Some(&self.path(""))));
        let found = found.map_err(|error| self.read_error("", explain(&error)))?;
        let id = |path: &Path| path.filename()?.strip_prefix("chk-")?.parse().ok();
        Ok(found.common_prefixes.iter().filter_map(id).collect())
    }

    /// Deletes a checkpoint of a terminated job, except the files that its other checkpoints reference.
    pub(super) fn delete_one(&self, checkpoint: CheckpointId) -> Result<(), Error> {
        let mut others = Vec::new();
        for other in self.checkpoint_ids()?.into_iter().filter(|id| *id != checkpoint) {
            // A directory without a manifest holds only shared files, and is not a checkpoint.
            others.extend(self.size(&self.object(other, MANIFEST))?.map(|_| other));
        }
        self.delete_but_for(&[checkpoint], others.iter().copied(), false);
        if others.is_empty() {
            self.delete_object(&self.path(OWNER_FILE));
        }
        Ok(())
    }

    fn delete_except(&self, checkpoint: CheckpointId, needed: &BTreeSet<String>, with_claimed: bool) {
        let mut origin = None;
        let mut inherited_files = BTreeSet::new();
        if let Ok(manifest) = self.manifest(checkpoint) {
            // Files with absolute paths have another owner, and are not deleted here.
            let own = self.object(checkpoint, "");
            let objects = manifest.states.into_iter().map(|state| state.object);
            inherited_files = objects
                .filter(|name| name.starts_with("chk-") && !name.starts_with(&own) && !needed.contains(name))
                .collect();
            origin = manifest.origin;
        }

        // Files in the directory of an existing checkpoint are deleted with that checkpoint.
        inherited_files.retain(|name| {
            let directory = name.split_once('/').map_or(name.as_str(), |(directory, _)| directory);
            matches!(self.size(&format!("{directory}/{MANIFEST}")), Ok(None))
        });

        if let Some(origin) = origin.filter(|origin| with_claimed && origin.claimed)
            && let Err(error) = super::import::dispose(&origin)
        {
            tracing::warn!("cannot delete {}, which was claimed: {error}", origin.path.display());
        }

        let needed: BTreeSet<Path> = needed.iter().map(|name| self.path(name)).collect();
        self.delete_where(checkpoint, |path| !needed.contains(path));
        inherited_files.iter().for_each(|name| self.delete_object(&self.path(name)));
    }

    fn delete_where(&self, checkpoint: CheckpointId, is_selected: impl Fn(&Path) -> bool) {
        let objects = self.runtime.block_on(async {
            let prefix = self.path(&format!("chk-{checkpoint}"));
            self.store.list_with_delimiter(Some(&prefix)).await
        });
        match objects {
            Ok(found) => {
                let objects = found.objects.iter().map(|object| &object.location);
                objects.filter(|path| is_selected(path)).for_each(|path| self.delete_object(path));
            }
            Err(e) => tracing::warn!(checkpoint, "cannot list the old checkpoint's objects: {}", explain(&e)),
        }
    }

    /// Deletes the state that `writer` wrote for an aborted checkpoint.
    pub(crate) fn delete_state(&self, checkpoint: CheckpointId, writer: &str) {
        let name = self.state_object(checkpoint, writer);
        if let Some(local) = &self.local {
            local.aborted(checkpoint, &name);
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
        match self.runtime.block_on(self.store.delete(path)) {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
            Err(e) => tracing::warn!("cannot delete {path} of an old checkpoint: {}", explain(&e)),
        }
    }
}
