//! Checks that the files a checkpoint refers to exist and are long enough.

use std::collections::BTreeMap;

use super::storage::CheckpointStorage;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::snapshot::entry::StateEntry;

/// In S3, more files than this are checked with one listing instead of one request each.
const MAX_HEAD_REQUESTS: usize = 4;

/// The result of checking the files that state entries refer to.
#[derive(Debug)]
pub(crate) enum ReferenceCheck {
    /// All files are intact.
    Intact,
    /// A file is missing or truncated.
    Broken(Error),
}

impl ReferenceCheck {
    /// Converts a broken reference into an error.
    ///
    /// # Errors
    /// When a file is missing or truncated.
    pub(crate) fn into_result(self) -> Result<(), Error> {
        match self {
            Self::Intact => Ok(()),
            Self::Broken(error) => Err(error),
        }
    }
}

impl CheckpointStorage {
    /// Checks that a restart could restore a checkpoint. The state in an object store is not read, because the
    /// store verifies its own checksums.
    ///
    /// # Errors
    /// When the checkpoint is missing, corrupt or unreachable.
    pub fn check_readable(&self, checkpoint: CheckpointId) -> Result<(), Error> {
        let manifest = self.manifest(checkpoint)?;
        if self.is_remote {
            return self.check_references(&manifest.states)?.into_result();
        }
        self.verify_where(&manifest, |_| true)
    }

    /// Checks the files that `entries` refer to, without reading them.
    ///
    /// # Errors
    /// When the storage fails. A missing file is [`ReferenceCheck::Broken`].
    pub(crate) fn check_references<'a>(
        &self,
        entries: impl IntoIterator<Item = &'a StateEntry>,
    ) -> Result<ReferenceCheck, Error> {
        let mut ends: BTreeMap<&str, u64> = BTreeMap::new();
        for entry in entries {
            let end = ends.entry(&entry.object).or_default();
            *end = (*end).max(entry.offset.saturating_add(entry.length));
        }
        let mut listed = BTreeMap::new();
        if self.is_remote && ends.len() > MAX_HEAD_REQUESTS {
            listed = self.list()?.files;
        }
        // Request the size of each file that the listing lacks, such as a savepoint's files.
        let objects: Vec<&str> = ends.keys().copied().collect();
        let sizes = self.request_all(&objects, |object| match listed.get(&self.path(object)) {
            Some(file) => Ok(Some(file.bytes)),
            None => self.object_size(object),
        })?;

        for ((object, end), size) in ends.into_iter().zip(sizes) {
            let reason = match size {
                Some(size) if size >= end => continue,
                Some(size) => {
                    format!("the file is truncated: it has {size} bytes, but the manifest expects {end}")
                }
                None => "the file is missing, but the manifest refers to it".into(),
            };
            return Ok(ReferenceCheck::Broken(self.read_error(object, reason)));
        }
        Ok(ReferenceCheck::Intact)
    }
}
