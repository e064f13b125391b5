//! Writes one process's state for a checkpoint as a single object, streaming it while operators are still
//! serializing theirs.
//!
//! With in-memory storage each part is a separate object, because objects are contiguous there and assembling
//! a large one would double its memory use.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use object_store::ObjectStoreExt;
use streamkeeper_files::explain;

use crate::base::shared_file::{ListedFile, SharedFile};
use crate::checkpoint::chunked_upload::ChunkedUpload;
use crate::checkpoint::local_copy::CopyWriter;
use crate::checkpoint::storage::CheckpointStorage;
use crate::snapshot::entry::{EntryContent, StateEntry};
use crate::snapshot::frames::encode_frames;
use crate::snapshot::parts::split;
use crate::snapshot::state::StateSegment;
use crate::spill::reservation::Reservation;

/// The interval, in written bytes, at which an in-memory checkpoint checks the free memory.
const MEMORY_CHECK_BYTES: u64 = 2 << 20;

/// The free memory that an in-memory checkpoint must leave for its next parts and for the running tasks.
const MEMORY_HEADROOM_BYTES: usize = 96 << 20;

pub(super) struct StateObject<'a> {
    storage: &'a CheckpointStorage,
    name: String,
    upload: ChunkedUpload<'a>,
    local_copy: Option<CopyWriter<'a>>,
    bytes: u64,
    part_count: usize,
    states: Vec<StateEntry>,
    /// The listed files, with entries that lack their location.
    files: Vec<(SharedFile, StateEntry)>,
}

impl<'a> StateObject<'a> {
    pub(super) fn new(storage: &'a CheckpointStorage, name: String) -> Self {
        let upload = ChunkedUpload::new(storage, &name);
        let local_copy = storage.local.as_ref().and_then(|local| local.writer(&name));
        Self {
            storage,
            name,
            upload,
            local_copy,
            bytes: 0,
            part_count: 0,
            states: Vec::new(),
            files: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, mut state: StateSegment) -> Result<(), String> {
        for listed in std::mem::take(&mut state.files) {
            let entry = file_entry(&state, &listed);
            self.files.push((listed.file, entry));
        }
        if state.frames.is_empty() {
            return Ok(());
        }

        for part in split(state) {
            let bytes = encode_frames(&part)?;
            let length = bytes.len() as u64;
            let crc32 = crc32fast::hash(&bytes);
            let groups = part.frames.iter().map(|(key_group, _)| *key_group);
            let key_groups = (groups.clone().min().unwrap_or(0), groups.max().unwrap_or(0));

            let (object, offset) = self.append(bytes.into())?;
            self.states.push(StateEntry {
                key_groups,
                object,
                offset,
                length,
                crc32,
                rows: Some(part.rows.values().sum()),
                uid: part.uid,
                name: part.name,
                kind: part.kind,
                fingerprint: part.fingerprint,
                content: EntryContent::Frames,
            });
        }
        Ok(())
    }

    /// Appends bytes, and returns their object name and offset.
    pub(super) fn append(&mut self, bytes: Bytes) -> Result<(String, u64), String> {
        let length = bytes.len() as u64;
        self.check_memory(length)?;
        self.local_copy = self.local_copy.take().and_then(|copy| copy.append(&bytes));
        let location = self.put(bytes).map_err(|error| explain(&error))?;
        self.bytes += length;
        self.part_count += 1;
        Ok(location)
    }

    /// The number of bytes written so far.
    pub(super) fn size(&self) -> u64 {
        self.bytes
    }

    /// The files that the snapshots have listed, each once.
    pub(super) fn distinct_files(&self) -> Vec<SharedFile> {
        let mut files: Vec<SharedFile> = self.files.iter().map(|(file, _)| file.clone()).collect();
        files.sort_by_key(SharedFile::id);
        files.dedup_by_key(|file| file.id());
        files
    }

    /// Takes the listed files in their order, each with an entry that lacks its location.
    pub(super) fn take_files(&mut self) -> Vec<(SharedFile, StateEntry)> {
        std::mem::take(&mut self.files)
    }

    /// Fails before in-memory checkpoints run out of memory, which would abort the process.
    fn check_memory(&self, added_bytes: u64) -> Result<(), String> {
        let written_bytes_before = self.storage.written_bytes.fetch_add(added_bytes, Ordering::Relaxed);
        let is_due = (written_bytes_before + added_bytes) / MEMORY_CHECK_BYTES
            > written_bytes_before / MEMORY_CHECK_BYTES;
        if self.storage.is_durable()
            || !is_due
            || Reservation::new(MEMORY_HEADROOM_BYTES, "a checkpoint").is_ok()
        {
            return Ok(());
        }
        self.storage.is_exhausted.store(true, Ordering::Relaxed);
        Err("out of memory: without execution.checkpointing.dir, checkpoints are stored in memory, with all \
             state in them. Set it to a directory"
            .to_owned())
    }

    /// Writes a part, and returns its object name and offset.
    fn put(&mut self, part: Bytes) -> object_store::Result<(String, u64)> {
        let storage = self.storage;
        let offset = self.bytes;
        if storage.is_durable() {
            storage.block_on(self.upload.put(part))?;
            return Ok((self.name.clone(), offset));
        }
        let object = format!("{}-{}", self.name, self.part_count);
        storage.block_on(storage.store.put(&storage.path(&object), part.into()))?;
        Ok((object, 0))
    }

    /// Finishes the upload, and returns the entries of the written parts.
    pub(super) fn finish(self) -> Result<Vec<StateEntry>, String> {
        if self.storage.is_durable() {
            self.storage.block_on(self.upload.finish()).map_err(|error| explain(&error))?;
        }
        Ok(self.states)
    }
}

fn file_entry(state: &StateSegment, listed: &ListedFile) -> StateEntry {
    StateEntry {
        uid: state.uid.clone(),
        name: state.name.clone(),
        kind: state.kind,
        fingerprint: state.fingerprint.clone(),
        key_groups: (listed.key_groups.start, listed.key_groups.end - 1),
        object: String::new(),
        offset: 0,
        length: listed.file.size(),
        crc32: 0,
        rows: Some(listed.rows),
        content: EntryContent::File { attributes: listed.attributes.clone() },
    }
}
