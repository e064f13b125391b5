//! Reads a large [shared file](crate::base::shared_file) by range from checkpoint storage, or from its local copy.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::{fmt, io};

use streamkeeper_files::object::read_into;
use streamkeeper_files::path::is_remote;

use super::storage::CheckpointStorage;
use crate::base::shared_file::FileContent;

/// Files of at least this size have an object of their own, and are restored lazily. Smaller ones are packed, since
/// a request would cost more than their bytes.
pub(super) const MIN_LARGE_FILE_BYTES: u64 = 256 << 10;

/// A file that is a whole object. It holds no file descriptor, because a job can have thousands of files.
pub(super) struct StoredFile {
    storage: Arc<CheckpointStorage>,
    object: String,
    size: u64,
}

impl StoredFile {
    pub(super) fn new(storage: Arc<CheckpointStorage>, object: String, size: u64) -> Self {
        Self { storage, object, size }
    }

    /// Tries to read without a request. After a failure, the request succeeds or reports the cause.
    fn read_from_file_system(&self, offset: u64, into: &mut [u8]) -> bool {
        if self
            .storage
            .local
            .as_ref()
            .is_some_and(|local| local.read_range(&self.object, self.size, offset, into))
        {
            return true;
        }
        let path = self.storage.full_path(&self.object);
        !is_remote(&path) && File::open(path).and_then(|file| file.read_exact_at(into, offset)).is_ok()
    }
}

impl FileContent for StoredFile {
    fn size(&self) -> u64 {
        self.size
    }

    fn read_at(&self, offset: u64, into: &mut [u8]) -> io::Result<()> {
        if into.is_empty() || self.read_from_file_system(offset, into) {
            return Ok(());
        }
        let (store, path) = self.storage.resolve_object(&self.object).map_err(io::Error::other)?;
        self.storage.runtime.block_on(read_into(&*store, &path, offset, into))
    }
}

impl fmt::Debug for StoredFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StoredFile").field("object", &self.object).finish_non_exhaustive()
    }
}
