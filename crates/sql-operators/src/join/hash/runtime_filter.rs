//! Runtime filters: once a hash join has all its build rows, an operator upstream on its probe input drops
//! the rows whose key no build row has, before they are shuffled, joined or aggregated.
//!
//! The keys are passed in memory, so a filter takes effect only in a process that has all of them: the build input
//! is broadcast, or all subtasks of the join run there. Until then, the filter passes every row.
//!
//! Invariant: a dropped row cannot match, also after a restore. A filter uses keys only once it has passed all
//! barriers that preceded them in their join, so each checkpoint that lacks a dropped row holds the same keys.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use arrow::array::{Array, ArrayRef, BooleanArray, RecordBatch};
use arrow::buffer::BooleanBuffer;
use arrow::compute::filter_record_batch;
use parking_lot::Mutex;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::snapshot::state::SnapshotFn;
use streamkeeper_sql_expr::integer_columns::widen;

use crate::account::{Footprint, SqlOperator};
use crate::keys::hash_columns;

/// The size limit of a filter. If the keys do not fit, every row passes.
const MAX_FILTER_BITS: usize = 1 << 25;

/// The size of a Bloom filter in bits per key. Setting two bits of one word per key then yields about 2 %
/// false positives.
const BLOOM_BITS_PER_KEY: usize = 16;

/// A bitmap is exact and needs no hashing, so it is preferred up to this size.
const MAX_BITMAP_BITS_PER_KEY: usize = 256;

/// Maximum number of consecutive batches that bypass the filter. The actual number grows while most tested
/// rows pass.
const MAX_SKIPPED_BATCHES: usize = 32;

/// One execution attempt of a join and its filters. They are in one failover region, so they restart
/// together.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Attempt {
    chain_id: String,
    number: u32,
}

impl Attempt {
    pub(super) fn from_context(context: &OperatorContext) -> Self {
        Self { chain_id: context.lineage.clone(), number: context.attempt }
    }
}

/// All values that one subtask's build rows have in a key column.
pub(super) struct BuildKeys {
    pub(super) attempt: Attempt,
    /// The last barrier of this attempt before the keys were complete, or 0.
    pub(super) last_barrier: CheckpointId,
    pub(super) values: ArrayRef,
    /// The number of subtasks whose keys make up the whole build input.
    pub(super) part_count: usize,
}

/// Passes the values of a key column from the subtasks of a join to those of its filter.
#[derive(Debug, Default)]
pub struct KeyChannel {
    /// The keys that each subtask has published. The join owns the keys, and is charged for their memory.
    parts: Mutex<BTreeMap<usize, Weak<BuildKeys>>>,
}

impl KeyChannel {
    /// Publishes a subtask's keys. They stay available until the caller drops the returned `Arc`.
    pub(super) fn publish(&self, subtask: usize, keys: BuildKeys) -> Arc<BuildKeys> {
        let keys = Arc::new(keys);
        self.parts.lock().insert(subtask, Arc::downgrade(&keys));
        keys
    }

    /// The keys of the whole build input, if a filter that has passed `last_barrier` can use them.
    fn complete_keys(&self, attempt: &Attempt, last_barrier: CheckpointId) -> Option<Vec<ArrayRef>> {
        let is_usable = |part: &Arc<BuildKeys>| part.attempt == *attempt && part.last_barrier <= last_barrier;
        let parts: Vec<_> = self.parts.lock().values().filter_map(Weak::upgrade).filter(is_usable).collect();
        let parts = parts.get(..parts.first()?.part_count)?;
        Some(parts.iter().map(|part| Arc::clone(&part.values)).collect())
    }
}

/// An approximate set of build keys, which may have false positives but no false negatives.
enum KeySet {
    All,
    /// One bit for each integer from `min` on, and a last bit that is never set.
    Bitmap {
        min: i64,
        words: Vec<u64>,
    },
    /// A Bloom filter. Its number of words is a power of two.
    Bloom {
        words: Vec<u64>,
    },
}

impl KeySet {
    fn new(parts: &[ArrayRef]) -> OperatorResult<Self> {
        let key_count: usize = parts.iter().map(|part| part.len()).sum();
        if key_count > MAX_FILTER_BITS / BLOOM_BITS_PER_KEY {
            return Ok(Self::All);
        }
        if let Some(bitmap) =
            Self::try_bitmap(parts, MAX_FILTER_BITS.min(key_count * MAX_BITMAP_BITS_PER_KEY))
        {
            return Ok(bitmap);
        }

        let mut words = vec![0; (key_count * BLOOM_BITS_PER_KEY / 64).next_power_of_two()];
        for part in parts {
            for hash in hash_keys(part)? {
                let (word, bits) = bloom_bits(hash, words.len());
                words[word] |= bits;
            }
        }
        Ok(Self::Bloom { words })
    }

    /// Returns `None` unless the keys are integers within a range of `max_bits`.
    fn try_bitmap(parts: &[ArrayRef], max_bits: usize) -> Option<Self> {
        let parts = parts.iter().map(widen).collect::<Option<Vec<_>>>()?;
        let keys = || parts.iter().flat_map(|part| part.iter().copied());
        let min = keys().min()?;
        let width = keys().max()?.abs_diff(min);
        if width >= max_bits as u64 {
            return None;
        }

        let mut words = vec![0; (width as usize + 1) / 64 + 1];
        for offset in keys().map(|key| key.abs_diff(min) as usize) {
            words[offset / 64] |= 1 << (offset % 64);
        }
        Some(Self::Bitmap { min, words })
    }

    /// Which of the keys may be in the set. The result for NULL is arbitrary, since NULL never matches.
    fn may_contain(&self, keys: &ArrayRef) -> OperatorResult<BooleanBuffer> {
        if let Self::Bloom { words } = self {
            let hashes = hash_keys(keys)?;
            return Ok(BooleanBuffer::collect_bool(hashes.len(), |row| {
                let (word, bits) = bloom_bits(hashes[row], words.len());
                words[word] & bits == bits
            }));
        }

        let (Self::Bitmap { min, words }, Some(keys)) = (self, widen(keys)) else {
            return Ok(BooleanBuffer::new_set(keys.len()));
        };
        let last_bit = words.len() as u64 * 64 - 1;
        Ok(BooleanBuffer::collect_bool(keys.len(), |row| {
            let offset = (keys[row].wrapping_sub(*min) as u64).min(last_bit) as usize;
            (words[offset / 64] >> (offset % 64)) & 1 == 1
        }))
    }
}

fn hash_keys(keys: &ArrayRef) -> OperatorResult<Vec<u64>> {
    let mut hashes = Vec::new();
    hash_columns(std::slice::from_ref(keys), keys.len(), &mut hashes)?;
    Ok(hashes)
}

/// The index of the Bloom filter word for a hash, and the mask of the bits that the hash sets.
#[inline]
fn bloom_bits(hash: u64, word_count: usize) -> (usize, u64) {
    ((hash >> 12) as usize & (word_count - 1), (1 << (hash % 64)) | (1 << ((hash >> 6) % 64)))
}

/// The operator that drops rows whose value in one column is not among a join's build keys.
pub struct RuntimeFilter {
    /// The channels that can still improve on `keys`. The keys of each include those of the previous one.
    channels: Vec<Arc<KeyChannel>>,
    column: usize,
    attempt: Attempt,
    last_barrier: CheckpointId,
    keys: Option<KeySet>,
    /// The number of batches that still bypass the filter.
    skips_left: usize,
    /// The number of batches that will bypass the filter after the next batch in which most rows pass.
    next_skip_count: usize,
}

impl RuntimeFilter {
    /// Creates a filter of `column` by the keys that a join publishes to `channel`.
    pub fn new(channel: Arc<KeyChannel>, column: usize) -> Self {
        Self {
            channels: vec![channel],
            column,
            attempt: Attempt::default(),
            last_barrier: 0,
            keys: None,
            skips_left: 0,
            next_skip_count: 1,
        }
    }

    /// Adds a channel with a superset of the keys, which the filter uses until it has the exact ones.
    #[must_use]
    pub fn with_superset(mut self, channel: Option<Arc<KeyChannel>>) -> Self {
        self.channels.extend(channel);
        self
    }

    /// Switches to the most selective keys that are available.
    fn receive_keys(&mut self) -> OperatorResult<()> {
        for (index, channel) in self.channels.iter().enumerate() {
            if let Some(parts) = channel.complete_keys(&self.attempt, self.last_barrier) {
                self.keys = Some(KeySet::new(&parts)?);
                self.channels.truncate(index);
                break;
            }
        }
        Ok(())
    }
}

impl SqlOperator for RuntimeFilter {
    fn footprint(&self) -> Footprint<'_> {
        match &self.keys {
            Some(KeySet::Bitmap { words, .. } | KeySet::Bloom { words }) => {
                Footprint::Resident(size_of_val(&words[..]))
            }
            Some(KeySet::All) | None => Footprint::Stateless,
        }
    }
}

impl Operator<RecordBatch, RecordBatch> for RuntimeFilter {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        self.attempt = Attempt::from_context(context);
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.receive_keys()?;
        if self.skips_left > 0 {
            self.skips_left -= 1;
            return out.emit(batch);
        }
        let Some(keys) = &self.keys else { return out.emit(batch) };

        let passes = keys.may_contain(batch.column(self.column))?;
        if passes.count_set_bits() > batch.num_rows() / 2 {
            self.skips_left = self.next_skip_count;
            self.next_skip_count = MAX_SKIPPED_BATCHES.min(2 * self.next_skip_count);
            return out.emit(batch);
        }

        self.next_skip_count = 1;
        out.emit(filter_record_batch(&batch, &BooleanArray::new(passes, None))?)
    }

    fn snapshot(&mut self, checkpoint: CheckpointId) -> OperatorResult<Option<SnapshotFn>> {
        self.last_barrier = checkpoint;
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::{Int64Array, StringArray};

    use super::*;
    use crate::harness::Harness;

    fn int64_column(values: impl Iterator<Item = i64>) -> ArrayRef {
        Arc::new(Int64Array::from_iter_values(values))
    }

    #[test]
    fn key_set_contains_all_its_keys_and_few_others() {
        let columns: [fn(i64) -> ArrayRef; 4] = [
            |first| int64_column((first..2_000).step_by(2)),
            |first| int64_column((first..2_000).step_by(2).map(|key| i64::MAX - key)),
            |first| int64_column((first..2_000).step_by(2).map(|key| (key - 1_000) << 52)),
            |first| {
                Arc::new(StringArray::from_iter_values((first..2_000).step_by(2).map(|key| key.to_string())))
            },
        ];
        for column in columns {
            let keys = column(0);
            let set = KeySet::new(&[keys.slice(0, 300), keys.slice(300, 700)]).unwrap();
            assert_eq!(set.may_contain(&keys).unwrap().count_set_bits(), 1_000);
            assert!(set.may_contain(&column(1)).unwrap().count_set_bits() < 50);
        }
    }

    #[test]
    fn rows_are_dropped_only_once_all_subtasks_of_the_same_attempt_have_published() {
        let channel = Arc::new(KeyChannel::default());
        let mut filter = Harness::open(RuntimeFilter::new(channel.clone(), 0)).unwrap();
        let mut passed = || {
            filter.push(0, RecordBatch::try_from_iter([("k", int64_column(0..10))]).unwrap()).unwrap();
            filter.take().len()
        };
        let publish = |subtask: usize, number| {
            let attempt = Attempt { number, ..Attempt::from_context(&OperatorContext::detached("", 0, 1)) };
            let values = int64_column(std::iter::once(subtask as i64));
            channel.publish(subtask, BuildKeys { attempt, last_barrier: 0, values, part_count: 2 })
        };

        let _first = publish(0, 0);
        assert_eq!(passed(), 10);
        let _keys_of_other_attempt = publish(1, 1);
        assert_eq!(passed(), 10);
        let _second = publish(1, 0);
        assert_eq!(passed(), 2);
    }

    #[test]
    fn superset_is_used_after_the_barriers_of_its_join_and_until_the_exact_keys_arrive() {
        let exact = Arc::new(KeyChannel::default());
        let superset = Arc::new(KeyChannel::default());
        let filter = RuntimeFilter::new(exact.clone(), 0).with_superset(Some(superset.clone()));
        let mut filter = Harness::open(filter).unwrap();
        let passed = |filter: &mut Harness| {
            filter.push(0, RecordBatch::try_from_iter([("k", int64_column(0..10))]).unwrap()).unwrap();
            filter.take().len()
        };
        let keys = |count| BuildKeys {
            attempt: Attempt::from_context(&OperatorContext::detached("", 0, 1)),
            last_barrier: 1,
            values: int64_column(0..count),
            part_count: 1,
        };

        let _superset = superset.publish(0, keys(4));
        assert_eq!(passed(&mut filter), 10, "a restore of checkpoint 1 may read other keys");
        filter.snapshot().unwrap();
        assert_eq!(passed(&mut filter), 4);
        let _exact = exact.publish(0, keys(2));
        assert_eq!([passed(&mut filter), passed(&mut filter)], [2, 2]);
    }
}
