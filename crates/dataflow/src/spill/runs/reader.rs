//! Point-in-time views of a store, for reads and for checkpoints.

use std::sync::Arc;

use super::buffer::{LazyBatch, SealedBuffer};
use super::key::{Entry, Key, KeyRange};
use super::maintenance::SharedStore;
use super::run::{Run, files_of};
use super::{listing, lookup, scan};
use crate::base::error::OperatorResult;
use crate::base::shared_file::ListedFile;
use crate::base::time::Timestamp;

/// The entries of a store at one point in time. It stays valid after the store is changed or dropped.
#[derive(Clone)]
pub struct RunReader {
    store: Arc<SharedStore>,
    runs: Vec<Run>,
    sealed: Vec<Arc<SealedBuffer>>,
    open: Vec<Arc<LazyBatch>>,
    expired_until: Timestamp,
    content_version: u64,
}

impl RunReader {
    pub(super) fn new(store: &Arc<SharedStore>, open: &[Arc<LazyBatch>]) -> Self {
        let tree = &store.lock().tree;
        Self {
            store: store.clone(),
            runs: tree.runs.clone(),
            sealed: tree.sealed.iter().cloned().collect(),
            open: open.to_vec(),
            expired_until: tree.expired_until,
            content_version: tree.content_version,
        }
    }

    fn on_read(&self) {
        let mut state = self.store.lock();
        state.head_start.on_lookup_start();
        state.tree.is_write_only = false;
    }

    /// The runs and the buffered batches, from the oldest.
    fn all_runs(&self) -> OperatorResult<Vec<Run>> {
        let mut runs = self.runs.clone();
        for buffer in &self.sealed {
            runs.extend(buffer.runs(&self.store.resources)?);
        }
        for batch in &self.open {
            runs.push(batch.sorted(&self.store.resources)?);
        }
        Ok(runs)
    }

    /// Passes the entry of each existing key to `each`, in any order, with the key's first index in `keys`.
    ///
    /// # Errors
    /// When a file is unreadable or corrupt, or `each` fails.
    pub fn get(
        &self,
        keys: &[Key<'_>],
        mut each: impl FnMut(usize, Entry<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        if keys.is_empty() {
            return Ok(());
        }
        self.on_read();
        lookup::get(&self.all_runs()?, keys, &mut |index, entry| {
            if entry.is_live_at(self.expired_until) { each(index, entry) } else { Ok(()) }
        })?;
        self.store.lock().head_start.on_lookup_end();
        Ok(())
    }

    /// Passes the entries in about the first `page_bytes` of `range` to `each`, in key order, and advances
    /// the range. A page can be empty before the range is.
    ///
    /// # Errors
    /// As [`RunReader::get`].
    pub fn scan(
        &self,
        range: &mut KeyRange,
        page_bytes: usize,
        mut each: impl FnMut(Entry<'_>) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.on_read();
        scan::read_page(&self.all_runs()?, range, page_bytes, &mut |entry| {
            if entry.is_live_at(self.expired_until) { each(entry) } else { Ok(()) }
        })?;
        self.store.lock().head_start.on_lookup_end();
        Ok(())
    }

    /// Makes local copies of the remote files, so that their checkpoint can be deleted.
    ///
    /// # Errors
    /// When a file is unreadable or corrupt.
    pub fn download(&self) -> OperatorResult<()> {
        files_of(&self.runs).filter(|file| file.is_remote()).try_for_each(|file| file.download())
    }
}

/// The content of a store at a barrier.
pub struct RunSnapshot(pub(super) RunReader);

impl RunSnapshot {
    /// Flushes the writes before the barrier, and lists all files. Call it off the task's thread.
    ///
    /// # Errors
    /// When a deferred write or background work has failed.
    pub fn files(self) -> OperatorResult<Vec<ListedFile>> {
        let RunReader { store, mut runs, sealed, open, content_version, .. } = self.0;
        debug_assert!(open.is_empty(), "a snapshot seals the write buffer");
        files_of(&runs).for_each(|file| file.release_if_stored());
        for buffer in &sealed {
            let flushed = store.flush(buffer);
            runs.push(flushed.inspect_err(|error| store.lock().failure = Some(error.clone()))?);
        }

        store.lock().tree.request_sampling_if_changed();
        store.merge_if_small();

        // The current runs have less garbage, but are equivalent only if nothing has changed since the barrier.
        let state = store.lock();
        if let Some(error) = &state.failure {
            return Err(error.clone());
        }
        let is_unchanged = state.tree.content_version == content_version;
        let files = listing::list(if is_unchanged { &state.tree.runs } else { &runs });
        drop(state);

        store.schedule_upkeep();
        Ok(files)
    }
}
