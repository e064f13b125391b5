//! Lists the checkpoints of a chain, and stores their completion markers.
//!
//! The marker `chk-N/_completed` records that the cluster's checkpoint pointer in ZooKeeper has named
//! checkpoint N. The cluster defines the marker's content. Runs without a cluster write no markers, and
//! neither did earlier releases.

use std::collections::{BTreeMap, BTreeSet};

use object_store::ObjectStoreExt;
use object_store::path::Path;
use streamkeeper_files::disk::list_objects;
use streamkeeper_files::explain;

use super::storage::{CheckpointStorage, MANIFEST_FILE};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;

const COMPLETION_MARKER_FILE: &str = "_completed";

/// The contents of a chain's directory.
#[derive(Debug, Default)]
pub struct ChainListing {
    /// The checkpoints that have a manifest.
    pub manifests: BTreeSet<CheckpointId>,
    /// The checkpoints that have a completion marker.
    pub marked: BTreeSet<CheckpointId>,
    pub(super) files: BTreeMap<Path, ListedFile>,
}

/// A file in a chain's directory.
#[derive(Debug)]
pub(super) struct ListedFile {
    /// The checkpoint whose directory holds the file.
    pub(super) checkpoint: Option<CheckpointId>,
    pub(super) bytes: u64,
}

impl CheckpointStorage {
    /// Lists all files of the chain.
    ///
    /// # Errors
    /// When the storage fails. A missing directory is empty.
    pub fn list(&self) -> Result<ChainListing, Error> {
        let chain_directory = self.path("");
        let objects = self.block_on(list_objects(&*self.store, &chain_directory));
        let objects = objects.map_err(|error| self.read_error("", explain(&error)))?;

        let mut listing = ChainListing::default();
        for object in objects {
            let checkpoint = checkpoint_of(&chain_directory, &object.location);
            match object.location.filename() {
                Some(MANIFEST_FILE) => listing.manifests.extend(checkpoint),
                Some(COMPLETION_MARKER_FILE) => listing.marked.extend(checkpoint),
                _ => {}
            }
            listing.files.insert(object.location, ListedFile { checkpoint, bytes: object.size });
        }
        Ok(listing)
    }

    /// Writes a checkpoint's completion marker. The checkpoint pointer in ZooKeeper must already name the
    /// checkpoint.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn write_marker(&self, checkpoint: CheckpointId, content: Vec<u8>) -> Result<(), Error> {
        let path = self.path(&self.object_name(checkpoint, COMPLETION_MARKER_FILE));
        let written = self.block_on(self.store.put(&path, content.into()));
        written.map(drop).map_err(|error| Error::CheckpointWrite {
            checkpoint,
            location: self.location.clone(),
            reason: explain(&error),
        })
    }

    /// Reads a checkpoint's completion marker; `None` if it has none.
    ///
    /// # Errors
    /// When the storage fails.
    pub fn read_marker(&self, checkpoint: CheckpointId) -> Result<Option<Vec<u8>>, Error> {
        self.get(&self.object_name(checkpoint, COMPLETION_MARKER_FILE))
    }
}

/// Parses the checkpoint id N from a path `<chain>/chk-N/<file>`.
fn checkpoint_of(chain_directory: &Path, file: &Path) -> Option<CheckpointId> {
    let parts: Vec<_> = file.prefix_match(chain_directory)?.collect();
    let [directory, _] = parts.as_slice() else { return None };
    directory.as_ref().strip_prefix("chk-")?.parse().ok()
}
