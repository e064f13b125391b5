//! Keyed state that the reader thread maintains for one table, and that the task checkpoints with its progress.
//!
//! The thread runs ahead of the task. Its writes are therefore *staged* with the event that carries their progress,
//! and the task commits them when it emits that event.
//!
//! Invariants: the committed entries match the task's progress, and the staged ones the progress from which the
//! thread would retry. All keys are in key group 0, which belongs to the subtask that reads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::backend::byte_state::ByteState;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_dataflow::spill::runs::{KeyRange, OwnedKey, RunReader, WriteBatch};

/// The name and fingerprint of the state.
const STATE: (&str, &str) = ("source-rows", "source rows v1");
const SCAN_PAGE_BYTES: usize = 16 << 10;
const DELETE_PAGE_BYTES: usize = 1 << 20;

#[derive(Default)]
struct Writes {
    /// `None` deletes its key.
    entries: BTreeMap<OwnedKey, Option<Vec<u8>>>,
    /// The ranges that are deleted after `entries` are applied.
    discarded: Vec<KeyRange>,
    bytes: usize,
}

/// A shared handle to a table's state.
#[derive(Clone)]
pub(crate) struct TableStore {
    /// Its lock is taken first, and covers the move of staged writes.
    committed: Arc<Mutex<ByteState>>,
    staged: Arc<Mutex<VecDeque<Arc<Writes>>>>,
}

impl TableStore {
    pub(super) fn open(context: &OperatorContext) -> OperatorResult<Self> {
        let committed = ByteState::open(context, STATE.0, STATE.1)?;
        Ok(Self { committed: Arc::new(Mutex::new(committed)), staged: Arc::default() })
    }

    /// A handle without the staged writes of earlier threads, whose last events may have been dropped.
    pub(super) fn for_new_thread(&self) -> Self {
        Self { committed: Arc::clone(&self.committed), staged: Arc::default() }
    }

    /// Commits the oldest staged writes.
    pub(super) fn commit(&self) -> OperatorResult<()> {
        let committed = &mut *self.committed.lock();
        let writes = self.staged.lock().pop_front().expect("an event lists only stores with staged writes");
        let mut batch = WriteBatch::default();
        for (key, value) in &writes.entries {
            match value {
                Some(value) => batch.put(key.as_key(), value, Timestamp::MAX),
                None => batch.delete(key.as_key()),
            }
        }
        committed.write(batch, interrupt::check)?;
        writes.discarded.iter().try_for_each(|range| delete_range(committed, range.clone()))
    }

    pub(super) fn snapshot(&self) -> Option<SnapshotFn> {
        self.committed.lock().snapshot()
    }

    /// The committed entries, and the staged writes from the oldest.
    fn view(&self) -> (RunReader, VecDeque<Arc<Writes>>) {
        let committed = self.committed.lock();
        (committed.reader(), self.staged.lock().clone())
    }
}

fn delete_range(state: &mut ByteState, mut range: KeyRange) -> OperatorResult<()> {
    let reader = state.reader();
    while !range.is_empty() {
        let mut batch = WriteBatch::default();
        reader.scan(&mut range, DELETE_PAGE_BYTES, |entry| {
            batch.delete(entry.key);
            Ok(())
        })?;
        state.write(batch, interrupt::check)?;
    }
    Ok(())
}

/// One attempt's access to a store. It reads its own writes, and loses those that it does not stage.
pub(crate) struct StoreWriter {
    store: TableStore,
    open: Writes,
}

impl StoreWriter {
    pub(crate) fn new(store: TableStore) -> Self {
        Self { store, open: Writes::default() }
    }

    /// Sets a key's value, or deletes the key.
    pub(crate) fn set(&mut self, key: OwnedKey, value: Option<Vec<u8>>) {
        self.open.bytes +=
            size_of::<(OwnedKey, Vec<u8>)>() + key.suffix.len() + value.as_ref().map_or(0, Vec::len);
        self.open.entries.insert(key, value);
    }

    /// Frees a range of keys that will not be read again.
    pub(crate) fn discard(&mut self, range: KeyRange) {
        self.open.bytes += size_of::<KeyRange>();
        self.open.discarded.push(range);
    }

    pub(crate) fn unstaged_bytes(&self) -> usize {
        self.open.bytes
    }

    /// Stages the writes, if there are any. The next event must then list the returned store.
    pub(crate) fn stage(&mut self) -> Option<TableStore> {
        if self.open.bytes == 0 {
            return None;
        }
        self.store.staged.lock().push_back(Arc::new(std::mem::take(&mut self.open)));
        Some(self.store.clone())
    }

    /// The values of distinct keys.
    pub(crate) fn get(&self, keys: &[OwnedKey]) -> OperatorResult<Vec<Option<Vec<u8>>>> {
        let (committed, staged) = self.store.view();
        let mut values = vec![None; keys.len()];
        committed.get(&Vec::from_iter(keys.iter().map(OwnedKey::as_key)), |index, entry| {
            values[index] = Some(entry.value.to_vec());
            Ok(())
        })?;

        for writes in staged.iter().map(Arc::as_ref).chain([&self.open]) {
            for (key, value) in keys.iter().zip(&mut values) {
                if let Some(written) = writes.entries.get(key) {
                    value.clone_from(written);
                }
            }
        }
        Ok(values)
    }

    /// Returns up to `limit` keys from the start of `range`, and advances the range. There may be none although the
    /// range has more.
    pub(crate) fn next_keys(&self, range: &mut KeyRange, limit: usize) -> OperatorResult<Vec<OwnedKey>> {
        let (committed, staged) = self.store.view();
        let start = range.start.clone();
        let mut is_live_by_key = BTreeMap::new();
        committed.scan(range, SCAN_PAGE_BYTES, |entry| {
            is_live_by_key.insert(OwnedKey::from(entry.key), true);
            Ok(())
        })?;
        for writes in staged.iter().map(Arc::as_ref).chain([&self.open]) {
            let written = writes.entries.range(&start..&range.start).take(limit + 1);
            is_live_by_key.extend(written.map(|(key, value)| (key.clone(), value.is_some())));
        }

        if let Some(next) = is_live_by_key.keys().nth(limit) {
            range.start = next.clone();
        }
        Ok(is_live_by_key
            .into_iter()
            .take(limit)
            .filter(|(_, is_live)| *is_live)
            .map(|(key, _)| key)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_thread_sees_only_committed_writes() {
        let store = TableStore::open(&OperatorContext::detached("scan", 0, 1)).unwrap();
        let mut ended = StoreWriter::new(store.for_new_thread());
        ended.set(OwnedKey::default(), Some(vec![1]));
        ended.stage().unwrap().commit().unwrap();
        ended.set(OwnedKey::default(), Some(vec![2]));
        assert!(ended.stage().is_some());

        let next = StoreWriter::new(store.for_new_thread());
        assert_eq!(next.get(&[OwnedKey::default()]).unwrap(), [Some(vec![1])]);
    }
}
