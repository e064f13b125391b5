//! The state of a rolling aggregation: one value stored directly with each key, without slots.

use std::borrow::Borrow;
use std::ops::Range;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::data::codec::Codec;
use streamkeeper_dataflow::snapshot::state::{SnapshotFn, StateKind};

use super::spill::{
    Changes, CheckpointWriter, Division, EarliestTimers, InlineKeys, KeyTable, KeyedRestore, MemoryUsage,
    NEVER_EXPIRES, Probe, Sample, Selection, SpillBatch, Spillable, Spiller, StateColumn, decode, heap_bytes,
    read_ahead, share_of,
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
    segments: Vec<Segment<K, V>>,
}

struct Segment<K, V> {
    entries: KeyTable<(K, V)>,
    /// The changed keys, with their buckets as slots.
    changes: Changes,
}

impl<K: Key, V: Data> Values<K, V> {
    /// Opens the state, and restores the values in the checkpoint. After in-place rescaling, `before` is the
    /// previous state, whose values in the retained key groups are reused.
    pub(crate) fn open(before: Option<Self>, context: &OperatorContext) -> OperatorResult<Self> {
        let mut values = before.unwrap_or_else(|| Self {
            resident: InMemory { segments: vec![Segment::new(KeyTable::default())] },
            spiller: Spiller::new(context),
            key_groups: context.kept.clone(),
        });
        if let Some(kept) = context.keeps_of(&values.key_groups) {
            values.spiller.disk.retain(&mut values.resident, kept.groups())?;
        }

        values.spiller.reassign(context);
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

    /// Loads the entries of the next few records into the CPU caches.
    pub(crate) fn read_ahead<T, S: KeySelector<T, Key = K>>(&self, records: &[T], selector: &S)
    where
        K: Borrow<S::Borrowed>,
    {
        let hashes = records.iter().map(|record| selector.with(record, KeyHash::key_hash));
        let segments = &self.resident.segments;
        read_ahead(hashes, segments.len(), |segment| &segments[segment].entries);
    }

    /// Returns the stored key and the value for a key of a [prepared](Self::prepare) batch. `make` creates a
    /// missing value.
    #[inline]
    pub(crate) fn entry<Q>(&mut self, key: &Q, make: impl FnOnce() -> V) -> (&K, &mut V)
    where
        K: Borrow<Q>,
        Q: ?Sized + KeyHash + ToOwned<Owned = K>,
    {
        let mut probe = Probe::new(key);
        let Segment { entries, changes } = self.resident.segment_with_room(&mut probe);
        let (bucket, (key, value)) =
            entries.find_or_insert(&mut probe, &InlineKeys, || (key.to_owned(), make()));
        changes.note(bucket, || probe.key_hash());
        (key, value)
    }

    /// The time at which [`Self::continue_maintenance`] has work, if it has any.
    pub(crate) fn next_maintenance(&self) -> Option<Timestamp> {
        self.spiller.next_maintenance()
    }

    /// Takes a step of the maintenance that must go on without input.
    pub(crate) fn continue_maintenance(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        self.spiller.continue_maintenance(&mut self.resident, now_ms)
    }

    /// Captures all in-memory and spilled values for a checkpoint.
    pub(crate) fn snapshot(&mut self) -> OperatorResult<SnapshotFn> {
        self.spiller.snapshot(
            &mut self.resident,
            vec![CheckpointWriter::new(STATE_NAME, Self::layout())],
            None,
        )
    }
}

impl<K, V> Segment<K, V> {
    fn new(entries: KeyTable<(K, V)>) -> Self {
        Self { entries, changes: Changes::default() }
    }
}

impl<K: Key, V> InMemory<K, V> {
    /// Returns the segment of a key, after making room for it.
    #[inline]
    fn segment_with_room<Q: ?Sized + KeyHash>(&mut self, probe: &mut Probe<'_, Q>) -> &mut Segment<K, V> {
        let number = probe.segment(self.segments.len());
        let segment = &mut self.segments[number];
        if segment.entries.reserve(1, &InlineKeys) {
            segment.changes.free_all_slots();
        }
        segment
    }

    /// Inserts a key, which must be new.
    fn insert(&mut self, entry: (K, V)) {
        self.segment_with_room(&mut Probe::new(&entry.0)).entries.add(entry, &InlineKeys);
    }
}

impl<K: Key, V: Data> MemoryUsage for InMemory<K, V> {
    fn key_count(&self) -> usize {
        self.segments.iter().map(|segment| segment.entries.len()).sum()
    }

    fn memory_bytes(&self, additional: usize) -> usize {
        let additional = share_of(additional, self.segments.len());
        let bytes = |segment: &Segment<K, V>| {
            segment.entries.memory_bytes(additional) + segment.changes.memory_bytes()
        };
        self.segments.iter().map(bytes).sum()
    }

    fn heap_bytes(&self, sample: Sample) -> usize {
        let bucket_counts = self.segments.iter().map(|segment| segment.entries.bucket_count());
        sample.sum_over_parts(bucket_counts, |segment, bucket| {
            self.segments[segment].entries.get(bucket).map_or(0, heap_bytes)
        })
    }
}

impl<K: Key, V: Data> Spillable for InMemory<K, V> {
    fn segment_count(&self) -> usize {
        self.segments.len()
    }

    fn segment_len(&self, segment: usize) -> usize {
        self.segments[segment].entries.len()
    }

    fn changes(&mut self, segment: usize) -> &mut Changes {
        &mut self.segments[segment].changes
    }

    fn write(&self, segment: usize, selection: &Selection<'_>, batch: &mut SpillBatch) -> OperatorResult<()> {
        let column = StateColumn { number: 0, name: STATE_NAME, codec: Codec::of::<(K, V)>() };
        self.segments[segment].entries.for_each_selected(selection, &InlineKeys, |entry, address| {
            batch.push(&column, address, NEVER_EXPIRES, entry)
        })
    }

    fn divide(&mut self, segment: usize, division: &Division<'_>) {
        // Both parts get new tables, because removing entries does not free memory.
        let mut old = std::mem::take(&mut self.segments[segment].entries);
        let moves =
            division.of_slots((0..old.bucket_count()).map(|bucket| Some(old.get(bucket)?.0.key_hash())));
        let mut staying = old.derive(moves.staying.len(), division.is_split);
        let mut moving = old.derive(moves.moving.len(), division.is_split);
        for bucket in 0..old.bucket_count() {
            let Some(entry) = old.remove(bucket) else { continue };
            if moves.staying.get(bucket as u32).is_some() {
                staying.add(entry, &InlineKeys);
            } else if division.is_split {
                moving.add(entry, &InlineKeys);
            }
        }

        self.segments[segment] = Segment::new(staying);
        if division.is_split {
            self.segments.push(Segment::new(moving));
        }
    }

    fn read(&mut self, _: usize, entry: &[u8]) -> OperatorResult<EarliestTimers> {
        self.insert(decode(entry)?);
        Ok(EarliestTimers::default())
    }
}
