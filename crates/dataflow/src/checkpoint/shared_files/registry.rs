//! Records where checkpoint storage holds each live file of a process. It does no I/O.
//!
//! Invariant: once a checkpoint is [sealed](FileRegistry::seal), every registered object is listed or reserved by
//! that checkpoint, or is in the directory of a later one.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use streamkeeper_files::path::is_absolute;

use crate::base::ids::CheckpointId;
use crate::base::shared_file::{SharedFile, WeakFile};

/// State smaller than this is packed anew by each checkpoint, which then refers to no earlier object.
const MIN_SHARED_STATE_BYTES: u64 = 1 << 20;

/// The position and checksum of a file in checkpoint storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Extent {
    pub(super) object: String,
    pub(super) offset: u64,
    pub(super) crc32: u32,
}

impl Extent {
    /// Whether the object belongs to a savepoint, on which no new checkpoint may depend.
    pub(super) fn is_external(&self) -> bool {
        is_absolute(Path::new(&self.object))
    }
}

/// A small file within a state object.
#[derive(Debug, Clone)]
pub(super) struct PackedFile {
    pub(super) extent: Extent,
    pub(super) object_bytes: u64,
}

/// A file with an object of its own.
#[derive(Debug)]
struct LargeFile {
    file: WeakFile,
    stored: Option<Extent>,
    /// The object that a thread is writing.
    upload: Option<String>,
    /// Whether a manifest may refer to the file. Only the job master deletes it then.
    is_listed: bool,
}

impl LargeFile {
    /// Prepares for the deletion of the file's object. Returns false if a store still reads it.
    fn withdraw(&self) -> bool {
        self.file.upgrade().is_none_or(|file| file.withdraw_stored())
    }
}

/// The next step towards storing a large file.
pub(super) enum UploadStep {
    Done(Extent),
    /// Another thread is uploading the file.
    Wait,
    /// The caller writes `object`, by copying `source` if possible, and calls [`FileRegistry::finish_upload`].
    Write {
        object: String,
        source: Option<Extent>,
    },
}

/// The stored files of one job in this process, by [`SharedFile::id`].
#[derive(Debug, Default)]
pub(super) struct FileRegistry {
    /// The newest checkpoint that can complete without a further acknowledgement from this process.
    last_sealed: CheckpointId,
    large: BTreeMap<u64, LargeFile>,
    /// The packed files of each checkpoint that is, or may become, the latest completed one.
    packed: BTreeMap<CheckpointId, BTreeMap<u64, PackedFile>>,
}

impl FileRegistry {
    /// Directs further uploads to the directories after that of `checkpoint`.
    pub(super) fn advance_past(&mut self, checkpoint: CheckpointId) {
        self.last_sealed = self.last_sealed.max(checkpoint);
    }

    pub(super) fn add_restored(&mut self, file: &SharedFile, extent: Extent) {
        let restored =
            LargeFile { file: file.downgrade(), stored: Some(extent), upload: None, is_listed: true };
        self.large.insert(file.id(), restored);
    }

    pub(super) fn add_packed(&mut self, checkpoint: CheckpointId, file: &SharedFile, packed: PackedFile) {
        self.packed.entry(checkpoint).or_default().insert(file.id(), packed);
    }

    pub(super) fn extent_of(&self, file: &SharedFile) -> Option<Extent> {
        self.large.get(&file.id())?.stored.clone()
    }

    /// Decides how a large file gets into the checkpoint chain. `file_name` names its object if it needs a
    /// new one.
    pub(super) fn begin_upload(&mut self, file: &SharedFile, file_name: &str, is_listed: bool) -> UploadStep {
        let unknown = || LargeFile { file: file.downgrade(), stored: None, upload: None, is_listed };
        let large = self.large.entry(file.id()).or_insert_with(unknown);
        large.is_listed |= is_listed;

        match &large.stored {
            _ if large.upload.is_some() => UploadStep::Wait,
            Some(extent) if !extent.is_external() => UploadStep::Done(extent.clone()),
            source => {
                let object = format!("chk-{}/{file_name}", self.last_sealed + 1);
                large.upload = Some(object.clone());
                UploadStep::Write { object, source: source.clone() }
            }
        }
    }

    /// Ends the upload of `object`, with its extent if it succeeded. Returns false if the file was unregistered
    /// meanwhile, so that the object is garbage.
    pub(super) fn finish_upload(&mut self, file: &SharedFile, object: &str, stored: Option<Extent>) -> bool {
        let Some(large) = self.large.get_mut(&file.id()) else { return false };
        if large.upload.take_if(|upload| upload == object).is_none() {
            return false;
        }
        if stored.is_some() {
            large.stored = stored;
        }
        true
    }

    /// Makes the next checkpoint upload a file again.
    pub(super) fn mark_lost(&mut self, file: &SharedFile) {
        if let Some(large) = self.large.get_mut(&file.id()) {
            large.withdraw();
            large.stored = None;
        }
    }

    /// The packed files that a checkpoint of the distinct `files` can inherit from `base`, the latest completed
    /// checkpoint. An object is inherited only while half of it is live, which bounds the retained garbage.
    pub(super) fn inherit_packed(
        &mut self,
        base: CheckpointId,
        files: &[SharedFile],
    ) -> BTreeMap<u64, PackedFile> {
        // One checkpoint is in flight at a time, so all others are superseded or aborted.
        self.packed.retain(|checkpoint, _| *checkpoint == base);
        let Some(packed) = self.packed.get(&base) else { return BTreeMap::new() };
        if files.iter().map(SharedFile::size).sum::<u64>() < MIN_SHARED_STATE_BYTES {
            return BTreeMap::new();
        }

        let mut inherited = BTreeMap::new();
        let mut live_bytes: BTreeMap<&str, u64> = BTreeMap::new();
        for file in files {
            if let Some(packed) = packed.get(&file.id()) {
                *live_bytes.entry(&packed.extent.object).or_default() += file.size();
                inherited.insert(file.id(), packed.clone());
            }
        }
        inherited.retain(|_, packed| 2 * live_bytes[packed.extent.object.as_str()] >= packed.object_bytes);
        inherited
    }

    /// Closes the directory of a checkpoint that refers to the `listed` objects. Returns the other objects that it
    /// must reserve: those that a later checkpoint may list, and those that a store still reads.
    pub(super) fn seal(&mut self, checkpoint: CheckpointId, listed: &BTreeSet<&str>) -> BTreeSet<String> {
        // The writer of an aborted checkpoint can be overtaken, and its list is then outdated.
        let is_newest = checkpoint > self.last_sealed;
        self.advance_past(checkpoint);

        let mut reserved = BTreeSet::new();
        self.large.retain(|_, large| {
            let stored = large.stored.as_ref().map(|extent| &extent.object);
            let Some(object) = large.upload.as_ref().or(stored) else { return false };
            if listed.contains(object.as_str()) {
                return true;
            }
            if is_newest && large.is_listed && large.withdraw() {
                return false;
            }
            reserved.insert(object.clone());
            true
        });
        reserved
    }

    /// Unregisters the dropped files. Returns their objects that no manifest refers to.
    pub(super) fn remove_dropped(&mut self) -> Vec<String> {
        self.remove_where(|large| !large.file.is_alive())
    }

    /// Unregisters all files. Returns their objects that no manifest refers to.
    pub(super) fn clear(&mut self) -> Vec<String> {
        self.packed.clear();
        self.remove_where(|_| true)
    }

    fn remove_where(&mut self, is_removed: impl Fn(&LargeFile) -> bool) -> Vec<String> {
        let mut unlisted = Vec::new();
        self.large.retain(|_, large| {
            if !is_removed(large) {
                return true;
            }
            if large.withdraw() && !large.is_listed {
                unlisted.extend(large.stored.take().map(|extent| extent.object));
            }
            false
        });
        unlisted
    }
}
