//! The common interface of keyed state stores, independent of their content and storage.
//!
//! An operator accesses its store for many keys at a time, through the store's own API. The life cycle of the
//! state is the same for all stores, and is implemented here: [`KeyedShare`] restores it, redistributes it by
//! key group, and writes it to checkpoints.
//!
//! Invariants: the rows of a key are restored in their order. The watermark is written for every key group of
//! the subtask, so that it reaches every subtask that inherits a key group.

mod frames;

use std::collections::BTreeMap;
use std::ops::Range;

use self::frames::FrameWriter;
pub use self::frames::RowSelection;
use crate::api::operator::OperatorContext;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::time::{MIN_WATERMARK, Timestamp};
use crate::data::batch::Batch;
use crate::data::key_group::{KeptKeyGroups, KeySelector, key_group};
use crate::snapshot::entry::StateKind;
use crate::snapshot::state::{RestoredState, SnapshotFn, StateWriter};

/// The name of the state that holds the watermark of each key group.
pub const WATERMARK_STATE: &str = "watermark";
/// The two type names of the watermark state that a restore accepts. Snapshots write the first.
const WATERMARK_TYPES: [&str; 2] = ["i64", "BIGINT"];

/// A store of keyed state: an operator, or its stateful part.
pub trait KeyedStore {
    /// The key groups that the store owns.
    fn share(&mut self) -> &mut KeyedShare;

    /// Loads restored state for keys that the store does not have. No row counts as late, because the
    /// watermark is restored afterwards.
    ///
    /// # Errors
    /// When the state was written for another layout, or is corrupt.
    fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()>;

    /// Drops all keys outside the `kept` key groups. Called only when the operator is reassigned.
    ///
    /// # Errors
    /// When a key cannot be read.
    fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
        Err(OperatorError::fatal(format!("this state cannot be restricted to the key groups {kept:?}")))
    }

    /// Captures the state for a checkpoint. It runs on the task's thread, so slow work belongs in the
    /// returned closures.
    ///
    /// # Errors
    /// When a value cannot be read.
    fn capture(&mut self) -> OperatorResult<Vec<CapturedState>>;

    /// The watermark that the store has processed, or `None` if it does not use event time.
    fn watermark(&mut self) -> Option<&mut Timestamp> {
        None
    }

    /// Whether the store uses a key's [`KeyedShare::restored_watermark`] when that is ahead of the store's
    /// own watermark.
    fn uses_restored_watermarks(&self) -> bool {
        false
    }
}

/// Writes one captured state to a checkpoint by key group, given the number of key groups. It runs on another
/// thread.
pub type CapturedState = Box<dyn FnOnce(&mut StateWriter, u16) -> OperatorResult<()> + Send>;

/// Captures the state `name` as the batches that `rows` produces, assigned to key groups by `keys`.
/// `fingerprint` describes their types, and a restore with another one is rejected.
pub fn captured<B: Batch>(
    name: &'static str,
    fingerprint: String,
    keys: impl KeySelector<B> + 'static,
    rows: impl FnOnce() -> OperatorResult<Vec<B>> + Send + 'static,
) -> CapturedState {
    captured_picked(name, fingerprint, keys, || Ok(rows()?.into_iter().map(RowSelection::from).collect()))
}

/// Like [`captured`], for a selection of each batch's rows.
pub fn captured_picked<B: Batch>(
    name: &'static str,
    fingerprint: String,
    keys: impl KeySelector<B> + 'static,
    rows: impl FnOnce() -> OperatorResult<Vec<RowSelection<B>>> + Send + 'static,
) -> CapturedState {
    Box::new(move |writer, max_parallelism| {
        if !writer.takes_keyed() {
            return Ok(());
        }
        FrameWriter::new(name, fingerprint).write_sorted(writer, rows()?, &keys, max_parallelism)
    })
}

/// Reads rows on another thread and yields them in chunks, since they may not fit into memory together.
pub type ChunkReader<B> =
    Box<dyn FnOnce(&mut dyn FnMut(B) -> OperatorResult<()>) -> OperatorResult<()> + Send>;

/// Like [`captured`], for rows that are read in chunks.
pub fn captured_parts<B: Batch>(
    name: &'static str,
    fingerprint: String,
    keys: impl KeySelector<B> + 'static,
    parts: ChunkReader<B>,
) -> CapturedState {
    Box::new(move |writer, max_parallelism| {
        if !writer.takes_keyed() {
            return Ok(());
        }
        let mut frames = FrameWriter::new(name, fingerprint);
        parts(&mut |rows| frames.write_sorted(writer, vec![rows.into()], &keys, max_parallelism))
    })
}

/// The key groups of an operator's state that one subtask owns.
#[derive(Debug, Clone)]
pub struct KeyedShare {
    max_parallelism: u16,
    key_groups: Range<u16>,
    /// The restored watermarks that are ahead of the store's, by key group. In an unaligned checkpoint, the
    /// previous owners can be at different watermarks.
    watermarks_ahead: BTreeMap<u16, Timestamp>,
}

impl Default for KeyedShare {
    fn default() -> Self {
        Self { max_parallelism: 1, key_groups: 0..1, watermarks_ahead: BTreeMap::new() }
    }
}

impl KeyedShare {
    /// The number of key groups of the job.
    pub fn max_parallelism(&self) -> u16 {
        self.max_parallelism
    }

    /// Whether the subtask owns the keys with this hash.
    pub fn owns(&self, hash: u64) -> bool {
        self.key_groups.contains(&key_group(hash, self.max_parallelism))
    }

    /// Whether some key groups may be ahead of the store's watermark.
    #[inline]
    pub fn has_watermarks_ahead(&self) -> bool {
        !self.watermarks_ahead.is_empty()
    }

    /// The watermark that the previous owner of a key had processed, if it may be ahead of the store's.
    pub fn restored_watermark(&self, hash: u64) -> Option<Timestamp> {
        self.watermarks_ahead.get(&key_group(hash, self.max_parallelism)).copied()
    }

    fn watermark_of_group(&self, group: u16, store_watermark: Timestamp) -> Timestamp {
        self.watermarks_ahead.get(&group).map_or(store_watermark, |ahead| store_watermark.max(*ahead))
    }

    /// Fills an empty store with the subtask's share of the checkpoint.
    ///
    /// # Errors
    /// When the store cannot restore its state.
    pub fn open(store: &mut dyn KeyedStore, context: &OperatorContext) -> OperatorResult<()> {
        Self::adopt(store, context, None)
    }

    /// Reassigns the store to another subtask: see [`crate::api::operator::Operator::reassign`].
    ///
    /// # Errors
    /// When the store cannot drop or restore key groups.
    pub fn reassign(store: &mut dyn KeyedStore, context: &OperatorContext) -> OperatorResult<()> {
        if let Some(kept) = context.keeps_of(&store.share().key_groups) {
            store.retain(&kept)?;
        }
        let watermark = store.watermark().map(|watermark| *watermark);
        let retained_watermark = if context.kept.is_empty() { None } else { watermark };
        Self::adopt(store, context, retained_watermark)
    }

    fn adopt(
        store: &mut dyn KeyedStore,
        context: &OperatorContext,
        retained_watermark: Option<Timestamp>,
    ) -> OperatorResult<()> {
        let share = Self {
            max_parallelism: context.max_parallelism,
            key_groups: context.key_groups.clone(),
            watermarks_ahead: BTreeMap::new(),
        };
        let previous = std::mem::replace(store.share(), share);
        if let Some(watermark) = store.watermark() {
            *watermark = MIN_WATERMARK;
        }
        store.restore(&context.restored)?;

        let Some(watermark) = store.watermark() else { return Ok(()) };
        let mut by_group = watermarks(&context.restored)?;
        for stored in by_group.values_mut() {
            *stored = context.restored.resumed_watermark(*stored);
        }
        if let Some(retained_watermark) = retained_watermark {
            by_group.extend(
                context
                    .kept
                    .clone()
                    .map(|group| (group, previous.watermark_of_group(group, retained_watermark))),
            );
        }
        let minimum = by_group.values().copied().min().unwrap_or(MIN_WATERMARK);
        *watermark = minimum;

        if store.uses_restored_watermarks() {
            by_group.retain(|_, watermark| *watermark > minimum);
            store.share().watermarks_ahead = by_group;
        }
        Ok(())
    }

    /// Captures the state for a checkpoint.
    ///
    /// # Errors
    /// When the store cannot capture its state.
    pub fn snapshot(store: &mut dyn KeyedStore) -> OperatorResult<Option<SnapshotFn>> {
        let states = store.capture()?;
        let watermark = store.watermark().copied();
        store.share().watermarks_ahead.retain(|_, ahead| Some(*ahead) > watermark);
        let share = store.share().clone();
        Ok(Some(Box::new(move |writer| {
            states.into_iter().try_for_each(|write| write(writer, share.max_parallelism))?;
            if let Some(watermark) = watermark {
                for group in share.key_groups.clone() {
                    let bytes = share.watermark_of_group(group, watermark).to_le_bytes().to_vec();
                    writer.keyed_rows(WATERMARK_STATE, WATERMARK_TYPES[0], group, 0, bytes);
                }
            }
            Ok(())
        })))
    }
}

/// The watermark of each restored key group.
///
/// # Errors
/// When the checkpoint is corrupt.
pub fn watermarks(restored: &RestoredState) -> OperatorResult<BTreeMap<u16, Timestamp>> {
    // For each key group, the latest delta wins.
    let mut by_group = BTreeMap::new();
    for layer in std::iter::once(restored).chain(restored.legacy_deltas()) {
        let written = layer.written_as(WATERMARK_STATE, StateKind::Keyed);
        let type_name = WATERMARK_TYPES.into_iter().find(|type_name| Some(*type_name) == written);
        for frame in layer.keyed(WATERMARK_STATE, type_name.unwrap_or(WATERMARK_TYPES[0]))? {
            let (group, bytes) = frame?;
            let bytes = <[u8; 8]>::try_from(bytes.as_ref())
                .map_err(|_| OperatorError::fatal("corrupt watermark in the checkpoint: expected 8 bytes"))?;
            by_group.insert(group, Timestamp::from_le_bytes(bytes));
        }
    }
    Ok(by_group)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::batch::Records;
    use crate::data::key_group::{hash_i64, range_of};

    /// The last values of each key.
    #[derive(Default)]
    struct Lists {
        share: KeyedShare,
        by_key: BTreeMap<i64, Vec<i64>>,
        watermark: Timestamp,
    }

    struct ByKey;

    impl KeySelector<Records<(i64, i64)>> for ByKey {
        fn hash(&self, batch: &Records<(i64, i64)>, hashes: &mut Vec<u64>) -> OperatorResult<()> {
            hashes.clear();
            hashes.extend(batch.values.iter().map(|(key, _)| hash_i64(*key)));
            Ok(())
        }
    }

    impl KeyedStore for Lists {
        fn share(&mut self) -> &mut KeyedShare {
            &mut self.share
        }

        fn restore(&mut self, restored: &RestoredState) -> OperatorResult<()> {
            for batch in restored.rows::<Records<(i64, i64)>>("lists", "v1")? {
                for (key, value) in batch?.values {
                    self.by_key.entry(key).or_default().push(value);
                }
            }
            Ok(())
        }

        fn retain(&mut self, kept: &KeptKeyGroups) -> OperatorResult<()> {
            self.by_key.retain(|key, _| kept.keeps(hash_i64(*key)));
            Ok(())
        }

        fn capture(&mut self) -> OperatorResult<Vec<CapturedState>> {
            let all = self.by_key.iter().flat_map(|(key, values)| values.iter().map(|value| (*key, *value)));
            let all: Vec<_> = all.collect();
            let rows = move || {
                let times = vec![0; all.len()];
                Ok(vec![Records::new(all, times)])
            };
            Ok(vec![captured("lists", "v1".into(), ByKey, rows)])
        }

        fn watermark(&mut self) -> Option<&mut Timestamp> {
            Some(&mut self.watermark)
        }
    }

    fn context(
        segments: &[crate::snapshot::state::StateSegment],
        subtask: usize,
        parallelism: usize,
    ) -> OperatorContext {
        let mut context = OperatorContext::detached("op", subtask, parallelism);
        let owned = range_of(subtask, parallelism, context.max_parallelism);
        context.restored =
            RestoredState::share(segments, subtask, parallelism, |group| owned.contains(&group))
                .expect("the fingerprints match");
        context
    }

    #[test]
    fn state_is_redistributed_by_key_group_with_the_minimum_watermark() {
        let mut store = Lists::default();
        KeyedShare::open(&mut store, &context(&[], 0, 1)).expect("the operator opens");
        assert_eq!(store.watermark, MIN_WATERMARK);

        for key in 0..500 {
            store.by_key.insert(key, vec![key, 1, 2]);
        }
        store.watermark = 70;

        let mut writer = StateWriter::new("op");
        let write =
            KeyedShare::snapshot(&mut store).expect("the values are serializable").expect("there is state");
        write(&mut writer).expect("the values are serializable");
        let segments = writer.into_segments();

        let mut seen = 0;
        let parallelism = 3;
        for subtask in 0..parallelism {
            let mut part = Lists::default();
            KeyedShare::open(&mut part, &context(&segments, subtask, parallelism))
                .expect("the operator opens");
            assert_eq!(part.watermark, 70);
            assert!(part.by_key.iter().all(|(key, values)| *values == [*key, 1, 2]));
            seen += part.by_key.len();
        }
        assert_eq!(seen, 500);

        // Reassigned as the second of two subtasks, the store retains its state in that half of the key
        // groups.
        let mut next = context(&[], 1, 2);
        next.kept = next.key_groups.clone();
        KeyedShare::reassign(&mut store, &next).expect("the subtask is reassigned");
        assert_eq!(store.watermark, 70);
        assert!((100..400).contains(&store.by_key.len()));
    }
}
