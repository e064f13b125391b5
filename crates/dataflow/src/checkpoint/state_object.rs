//! Writes one process's state for a checkpoint as a single object, streaming it while operators are still
//! serializing theirs.
//!
//! With in-memory storage each part is a separate object, because objects are contiguous there and assembling
//! a large one would double its memory use.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use object_store::ObjectStoreExt;
use streamkeeper_files::explain;

use crate::checkpoint::chunked_upload::ChunkedUpload;
use crate::checkpoint::local_copy::CopyWriter;
use crate::checkpoint::storage::CheckpointStorage;
use crate::snapshot::entry::StateEntry;
use crate::snapshot::frames::encode_frames;
use crate::snapshot::parts::split;
use crate::snapshot::state::StateSegment;
use crate::spill::reservation::Reservation;
use crate::sql_state::SqlState;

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
    states: Vec<StateEntry>,
}

impl<'a> StateObject<'a> {
    pub(super) fn new(storage: &'a CheckpointStorage, name: String) -> Self {
        let upload = ChunkedUpload::new(storage, storage.path(&name));
        let local_copy = storage.local.as_ref().and_then(|local| local.writer(&name));
        Self { storage, name, upload, local_copy, bytes: 0, states: Vec::new() }
    }

    pub(super) fn add(&mut self, state: StateSegment) -> Result<(), String> {
        for part in split(state) {
            let bytes = encode_frames(&part)?;
            let length = bytes.len() as u64;
            let crc32 = crc32fast::hash(&bytes);
            let groups = part.frames.iter().map(|(key_group, _)| *key_group);
            let key_groups = (groups.clone().min().unwrap_or(0), groups.max().unwrap_or(0));

            self.check_memory(length)?;
            self.local_copy = self.local_copy.take().and_then(|copy| copy.append(&bytes));
            let (object, offset) = self.put(bytes.into()).map_err(|error| explain(&error))?;
            self.bytes += length;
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
                layer: 0,
                keys: Vec::new(),
            });
        }
        Ok(())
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
        Err(SqlState::OutOfMemory.tag(
            "out of memory: without execution.checkpointing.dir, checkpoints are stored in memory, with all \
             state in them. Set it to a directory",
        ))
    }

    /// Writes a part, and returns its object name and offset.
    fn put(&mut self, part: Bytes) -> object_store::Result<(String, u64)> {
        let storage = self.storage;
        let offset = self.bytes;
        if storage.is_durable() {
            storage.runtime.block_on(self.upload.put(part))?;
            return Ok((self.name.clone(), offset));
        }
        let object = format!("{}-{}", self.name, self.states.len());
        storage.runtime.block_on(storage.store.put(&storage.path(&object), part.into()))?;
        Ok((object, 0))
    }

    /// The number of parts written so far.
    pub(super) fn len(&self) -> usize {
        self.states.len()
    }

    /// Finishes the upload, and returns the entries of the written parts.
    pub(super) fn finish(self) -> Result<Vec<StateEntry>, String> {
        if self.storage.is_durable() {
            self.storage.runtime.block_on(self.upload.finish()).map_err(|error| explain(&error))?;
        }
        Ok(self.states)
    }
}
