//! Uploads large files, ahead of a checkpoint in the background, or on the thread that writes the checkpoint.
//!
//! Invariant: one thread at a time uploads a file, and never holds the lock during a request.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::Arc;

use streamkeeper_diagnostics::warn;
use streamkeeper_files::explain;

use super::SharedFiles;
use super::registry::{Extent, UploadStep};
use crate::base::shared_file::{SharedFile, UploadQueue, WeakFile};
use crate::checkpoint::chunked_upload::ChunkedUpload;
use crate::checkpoint::local_copy::page_checksums;
use crate::checkpoint::storage::{CheckpointStorage, new_shared_file_name};
use crate::checkpoint::stored_file::{MIN_LARGE_FILE_BYTES, StoredFile};

/// Maximum number of background uploads of a job in one process.
const MAX_UPLOAD_THREADS: usize = 2;

/// The size of the pieces in which a file is read for its upload: whole pages of its local copy.
const READ_CHUNK_BYTES: u64 = 1 << 20;

/// The queue of background uploads. Its stores bound it, by backpressure on their pending uploads.
#[derive(Debug, Default)]
pub(super) struct BackgroundUploads {
    /// Whether the job's checkpoints list files.
    pub(super) is_enabled: bool,
    pub(super) thread_count: usize,
    /// The waiting files.
    queue: VecDeque<WeakFile>,
}

impl UploadQueue for Arc<SharedFiles> {
    fn push(&self, file: &SharedFile) {
        let mut state = self.state.lock();
        let uploads = &mut state.uploads;
        if !uploads.is_enabled || file.size() < MIN_LARGE_FILE_BYTES {
            return;
        }
        file.set_upload_pending(true);
        uploads.queue.push_back(file.downgrade());
        if uploads.thread_count == MAX_UPLOAD_THREADS {
            return;
        }
        uploads.thread_count += 1;
        drop(state);

        let files = self.clone();
        let thread = std::thread::Builder::new().name("state-upload".into());
        if !self.has_threads || thread.spawn(move || files.drain_queue()).is_err() {
            self.drain_queue();
        }
    }

    fn staging_directory(&self) -> Option<PathBuf> {
        // Only an upload makes the copy for local recovery.
        self.storage.upgrade().filter(|storage| storage.local.is_none())?.staging_directory()
    }
}

impl SharedFiles {
    fn drain_queue(&self) {
        let mut state = self.state.lock();
        while let Some(file) = state.uploads.queue.pop_front() {
            let is_enabled = state.uploads.is_enabled;
            drop(state);

            if let Some(file) = file.upgrade() {
                if is_enabled && let Err(reason) = self.upload_ahead(&file) {
                    warn!(Retry, "cannot upload a state file; the next checkpoint retries: {reason}");
                }
                file.set_upload_pending(false);
            }

            state = self.state.lock();
        }
        state.uploads.thread_count -= 1;
        self.upload_ended.notify_all();
    }

    fn upload_ahead(&self, file: &SharedFile) -> Result<(), String> {
        // Use a handle of its own, so that an upload does not prolong the lease of an ended run.
        let storage = match self.storage.upgrade() {
            Some(storage) => storage.with_own_runtime().map_err(|error| error.to_string())?,
            None => return Ok(()),
        };
        let dropped = self.state.lock().registry.remove_dropped();
        storage.delete_unlisted(&dropped);
        self.store(&storage, file, false).map(drop)
    }

    /// Puts a large file into the checkpoint chain, unless it is there. Returns `None` if the file was
    /// unregistered during its upload.
    pub(super) fn store(
        &self,
        storage: &CheckpointStorage,
        file: &SharedFile,
        is_listed: bool,
    ) -> Result<Option<Extent>, String> {
        let reader = self.reader(storage)?;
        let file_name = new_shared_file_name(&self.writer);
        let mut state = self.state.lock();
        let (object, source) = loop {
            if !is_listed && !state.uploads.is_enabled {
                return Ok(None);
            }
            match state.registry.begin_upload(file, &file_name, is_listed) {
                UploadStep::Done(extent) => return Ok(Some(extent)),
                UploadStep::Write { object, source } => break (object, source),
                UploadStep::Wait => self.upload_ended.wait(&mut state),
            }
        };
        drop(state);

        let written = storage.write_file(file, source.as_ref(), &object);
        let mut state = self.state.lock();
        let is_registered = state.registry.finish_upload(file, &object, written.clone().ok());
        if is_registered && written.is_ok() {
            // A savepoint that has served the reads may be deleted after the next checkpoint.
            file.set_stored(Arc::new(StoredFile::new(reader, object.clone(), file.size())));
        }
        drop(state);
        self.upload_ended.notify_all();

        let extent = written?;
        if !is_registered {
            storage.delete_unlisted(&[object]);
        }
        Ok(is_registered.then_some(extent))
    }

    /// The handle through which uploaded files are read.
    fn reader(&self, storage: &CheckpointStorage) -> Result<Arc<CheckpointStorage>, String> {
        match &mut self.state.lock().reader {
            Some(reader) => Ok(reader.clone()),
            none => Ok(none
                .insert(Arc::new(storage.with_own_runtime().map_err(|error| error.to_string())?))
                .clone()),
        }
    }
}

impl CheckpointStorage {
    /// Writes a file as `object`. `source` is a stored copy with an absolute path, which may save the upload.
    pub(super) fn write_file(
        &self,
        file: &SharedFile,
        source: Option<&Extent>,
        object: &str,
    ) -> Result<Extent, String> {
        let crc32 = match source {
            Some(source) if self.copies_intact(&source.object, object, file.size()) => source.crc32,
            _ => match self.link_file(file, object) {
                Some(crc32) => crc32,
                None => self.upload_file(file, object)?,
            },
        };
        Ok(Extent { object: object.to_owned(), offset: 0, crc32 })
    }

    /// Publishes a staged file, and returns its checksum. After `None`, an upload succeeds or reports the cause.
    fn link_file(&self, file: &SharedFile, object: &str) -> Option<u32> {
        file.content().link(&self.file_system_path(object)?).ok()
    }

    fn copies_intact(&self, from: &str, object: &str, size: u64) -> bool {
        self.copy_within_store(from, object)
            && self.object_size(object).is_ok_and(|found| found == Some(size))
    }

    /// Uploads a file, and returns its checksum.
    fn upload_file(&self, file: &SharedFile, object: &str) -> Result<u32, String> {
        let mut upload = ChunkedUpload::new(self, object);
        let mut local_copy = self.local.as_ref().and_then(|local| local.writer(object));
        let mut checksum = crc32fast::Hasher::new();
        let mut local_checksums = Vec::new();
        for offset in (0..file.size()).step_by(READ_CHUNK_BYTES as usize) {
            let mut chunk = vec![0; READ_CHUNK_BYTES.min(file.size() - offset) as usize];
            if let Err(error) = file.read_at(offset, &mut chunk) {
                self.block_on(upload.abort());
                return Err(format!("cannot read {}: {error}", file.name()));
            }

            checksum.update(&chunk);
            if local_copy.is_some() {
                local_checksums.extend(page_checksums(&chunk));
            }
            local_copy = local_copy.and_then(|copy| copy.append(&chunk));
            self.block_on(upload.put(chunk.into())).map_err(|error| explain(&error))?;
        }

        if let Some(copy) = local_copy {
            copy.append(&local_checksums);
        }
        self.block_on(upload.finish()).map_err(|error| explain(&error))?;
        Ok(checksum.finalize())
    }

    /// Deletes objects that no checkpoint has listed. After a failure, the job master's sweep finds them.
    pub(super) fn delete_unlisted(&self, objects: &[String]) {
        if objects.is_empty() {
            return;
        }
        if let Some(local) = &self.local {
            objects.iter().for_each(|object| local.remove_object(object));
        }
        self.delete_all(objects.iter().map(|object| self.path(object)).collect());
    }
}
