//! The state of a rolling aggregation: one value stored directly with each key, without slots.

use std::borrow::Borrow;
use std::hash::BuildHasher;
use std::ops::Range;

use foldhash::fast::RandomState;
use hashbrown::HashTable;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::codec::Codec;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::spill::memory::table_bytes;
use streamkeeper_dataflow::state::{SnapshotFn, StateKind};

use super::spill::{
    Changes, CheckpointWriter, EarliestTimers, KeyedRestore, MemoryUsage, NEVER_EXPIRES, Sample, SpillBatch,
    Spillable, Spiller, StateColumn, decode, heap_bytes,
};
use super::{Layout, Schema};
use crate::Data;
use crate::key::{Key, KeyHash, KeySelector};

/// The name of the state in checkpoints.
const STATE_NAME: &str = "value";

/// Values by key, for the key groups that one subtask owns.
pub(crate) struct Values<K, V> {
    resident: InMemory<K, V>,
    spiller: Spiller,
    key_groups: Range<u16>,
}

struct InMemory<K, V> {
    entries: HashTable<(K, V)>,
    hasher: RandomState,
    /// The changed keys, with their buckets as slots.
    changes: Changes,
}

impl<K: Key, V: Data> Values<K, V> {
    /// Opens the state, and restores the values in the checkpoint. After in-place rescaling, `before` is the
    /// previous state, whose values in the retained key groups are reused.
    pub(crate) fn open(before: Option<Self>, context: &OperatorContext) -> OperatorResult<Self> {
        let mut values = before.unwrap_or_else(|| Self {
            resident: InMemory {
                entries: HashTable::new(),
                hasher: RandomState::default(),
                changes: Changes::default(),
            },
            spiller: Spiller::new(context),
            key_groups: context.kept.clone(),
        });
        if let Some(kept) = context.keeps_of(&values.key_groups) {
            values.spiller.disk.retain(&mut values.resident, kept.groups())?;
        }

        values.key_groups = context.key_groups.clone();
        values.restore(&KeyedRestore::new(context))?;
        Ok(values)
    }

    fn restore(&mut self, restore: &KeyedRestore) -> OperatorResult<()> {
        let Self { resident, spiller, .. } = self;
        let decoder =
            Self::layout().decoder(&restore.restored, (STATE_NAME, StateKind::Keyed), Schema::tuple::<2>)?;
        if restore.can_adopt::<(K, V)>(STATE_NAME, &decoder)? {
            return restore.adopt(&mut spiller.disk, resident, 0, STATE_NAME, decoder.stored_layout());
        }
        for frame in restore.frames(STATE_NAME, decoder.stored_layout())? {
            let entries = decoder.read_list::<(K, V)>(STATE_NAME, &frame?.1)?;
            spiller.restore_entries(
                resident,
                entries,
                |(key, _)| key.key_hash(),
                |resident, entry| {
                    resident.insert(entry);
                    Ok(())
                },
            )?;
        }
        Ok(())
    }

    /// Returns the layout that describes the key and value types in a checkpoint.
    fn layout() -> Layout {
        Layout::default().literal("fold by ").of::<K>().literal(": ").of::<V>()
    }

    /// Reloads the spilled keys of a batch, and reserves memory for their values.
    pub(crate) fn prepare<T, S>(&mut self, records: &[T], selector: &S) -> OperatorResult<()>
    where
        S: KeySelector<T, Key = K>,
        K: Borrow<S::Borrowed>,
    {
        self.spiller.prepare(
            &mut self.resident,
            records.iter().map(|record| selector.with(record, KeyHash::key_hash)),
        )
    }

    /// Returns the stored key and the value for a key of a [prepared](Self::prepare) batch. `make` creates a
    /// missing value.
    #[inline]
    pub(crate) fn entry<Q>(&mut self, key: &Q, make: impl FnOnce() -> V) -> (&K, &mut V)
    where
        K: Borrow<Q>,
        Q: ?Sized + KeyHash + ToOwned<Owned = K>,
    {
        self.resident.reserve_one();
        let InMemory { entries, hasher, changes } = &mut self.resident;
        let found = entries.entry(
            hasher.hash_one(key),
            |(stored, _)| stored.borrow() == key,
            |(stored, _)| hasher.hash_one(stored.borrow()),
        );
        let entry = found.or_insert_with(|| (key.to_owned(), make()));
        changes.note(entry.bucket_index(), || key.key_hash());
        let (key, value) = entry.into_mut();
        (key, value)
    }

    /// Captures all in-memory and spilled values for a checkpoint.
    pub(crate) fn snapshot(&mut self) -> OperatorResult<SnapshotFn> {
        self.spiller.relieve(&mut self.resident)?;
        Ok(self.spiller.disk.snapshot(
            &mut self.resident,
            vec![CheckpointWriter::new(STATE_NAME, Self::layout())],
            None,
        ))
    }
}

impl<K: Key, V> InMemory<K, V> {
    /// Makes room for another key. Only this moves keys to other buckets.
    #[inline]
    fn reserve_one(&mut self) {
        if self.entries.len() == self.entries.capacity() {
            let hasher = &self.hasher;
            self.entries.reserve(1, |(key, _)| hasher.hash_one(key));
            self.changes.free_all_slots();
        }
    }

    /// Inserts a key, which must be new.
    fn insert(&mut self, entry: (K, V)) {
        self.reserve_one();
        let hasher = &self.hasher;
        self.entries.insert_unique(hasher.hash_one(&entry.0), entry, |(key, _)| hasher.hash_one(key));
    }
}

impl<K: Key, V: Data> MemoryUsage for InMemory<K, V> {
    fn key_count(&self) -> usize {
        self.entries.len()
    }

    fn memory_bytes(&self, additional: usize) -> usize {
        table_bytes(self.entries.allocation_size(), self.entries.capacity(), self.entries.len() + additional)
            + self.changes.memory_bytes()
    }

    fn heap_bytes(&self, sample: Sample) -> usize {
        sample.sum(self.entries.num_buckets(), |bucket| self.entries.get_bucket(bucket).map_or(0, heap_bytes))
    }
}

impl<K: Key, V: Data> Spillable for InMemory<K, V> {
    fn changes(&mut self) -> &mut Changes {
        &mut self.changes
    }

    fn write(&self, batch: &mut SpillBatch<'_>) -> OperatorResult<()> {
        let column = StateColumn { number: 0, name: STATE_NAME, codec: Codec::of::<(K, V)>() };
        self.entries.iter().try_for_each(|entry| match batch.select(entry.0.key_hash()) {
            Some(address) => batch.push(&column, address, NEVER_EXPIRES, entry),
            None => Ok(()),
        })
    }

    fn retain(&mut self, keep: &dyn Fn(u64) -> bool) {
        self.entries.retain(|(key, _)| keep(key.key_hash()));
        // Rebuild the table, because removing entries does not free its memory.
        let compacted = HashTable::with_capacity(self.entries.len());
        std::mem::replace(&mut self.entries, compacted).into_iter().for_each(|entry| self.insert(entry));
    }

    fn read(&mut self, _: usize, entry: &[u8]) -> OperatorResult<EarliestTimers> {
        self.insert(decode(entry)?);
        Ok(EarliestTimers::default())
    }
}
