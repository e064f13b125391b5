//! The access times of keys with a [TTL](super::ttl), as full snapshots and legacy deltas store them.
//!
//! Each TTL has its own keyed state, so the operator's rows are stored in the same way with and without a
//! TTL. An entry is the key's hash ([`place`]) and its access time, 8 bytes each, big endian. Keys with the
//! same hash all get the latest of their times, so none expires early. The access time is stored instead of
//! the expiry time, so that a changed TTL also applies to restored keys.

use arrow::array::ArrayRef;
use streamkeeper_dataflow::backend::store::CapturedState;
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::snapshot::state::{RestoredState, StateWriter};
use streamkeeper_dataflow::spill::{key_group_of, place};
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::cold::{SpilledKeys, keys_per_chunk};
use super::state_names::{ACCESS_TIMES_FINGERPRINT, access_times_name};
use super::ttl::Ttls;
use super::{KeyedLogic, TieredState};
use crate::keys::hash_columns;

const ENTRY_BYTES: usize = 16;
const MAX_FRAME_BYTES: usize = 1 << 20;
/// Frames are passed to the checkpoint storage once they add up to this size.
const MAX_BUFFERED_BYTES: usize = 4 << 20;

/// The sort position of each row.
fn spill_keys(keys: &[ArrayRef], rows: usize, max_parallelism: u16) -> OperatorResult<Vec<u64>> {
    let mut hashes = Vec::new();
    hash_columns(keys, rows, &mut hashes)?;
    hashes.iter_mut().for_each(|hash| *hash = place(*hash, max_parallelism));
    Ok(hashes)
}

/// Captures the access times of all keys, in memory and spilled.
pub(super) fn capture(
    tiers: &TieredState<impl KeyedLogic>,
    spilled: Option<SpilledKeys>,
) -> OperatorResult<Option<CapturedState>> {
    let ttls = &tiers.access.ttls;
    if !ttls.is_enabled() {
        return Ok(None);
    }

    let ids = tiers.state.table().ids();
    let mut in_memory: Vec<_> =
        ttls.enabled_ttls().map(|(index, _)| (index, Vec::with_capacity(ids.len()))).collect();
    for ids in ids.chunks(keys_per_chunk(&tiers.state)) {
        let spill_keys =
            spill_keys(&tiers.state.table().key_columns(ids)?, ids.len(), tiers.max_parallelism)?;
        for (index, entries) in &mut in_memory {
            entries.extend(
                spill_keys.iter().zip(ids).map(|(spill_key, id)| (*spill_key, ttls.access_time(*index, *id))),
            );
        }
    }

    let mut encoders: Vec<_> = ttls
        .enabled_ttls()
        .map(|(index, _)| Encoder::new(access_times_name(tiers.states[index].name)))
        .collect();

    Ok(Some(Box::new(move |writer, _| {
        if !writer.takes_keyed() {
            return Ok(());
        }
        for ((_, mut entries), encoder) in in_memory.into_iter().zip(&mut encoders) {
            entries.sort_unstable();
            entries.into_iter().try_for_each(|(spill_key, time)| encoder.push(writer, spill_key, time))?;
        }
        if let Some(spilled) = spilled {
            spilled.read(|decoded| {
                for (key, times) in decoded.keys.iter().zip(decoded.access_times.chunks(encoders.len())) {
                    for (encoder, time) in encoders.iter_mut().zip(times) {
                        encoder.push(writer, key.position, *time)?;
                    }
                }
                Ok(())
            })?;
        }
        encoders.iter_mut().try_for_each(|encoder| encoder.flush(writer))
    })))
}

/// Writes the entries of one TTL as frames, each of one key group.
struct Encoder {
    name: String,
    frame: Vec<u8>,
    last_entry: Option<(u64, Timestamp)>,
    buffered_bytes: usize,
}

impl Encoder {
    fn new(name: String) -> Self {
        Self { name, frame: Vec::new(), last_entry: None, buffered_bytes: 0 }
    }

    fn push(&mut self, writer: &mut StateWriter<'_>, spill_key: u64, time: Timestamp) -> OperatorResult<()> {
        let starts_key_group =
            self.last_entry.is_some_and(|(last, _)| key_group_of(last) != key_group_of(spill_key));
        if starts_key_group || self.frame.len() >= MAX_FRAME_BYTES {
            self.flush(writer)?;
        }
        self.frame.extend_from_slice(&spill_key.to_be_bytes());
        self.frame.extend_from_slice(&time.to_be_bytes());
        self.last_entry = Some((spill_key, time));
        Ok(())
    }

    fn flush(&mut self, writer: &mut StateWriter<'_>) -> OperatorResult<()> {
        let Some((last, _)) = self.last_entry.take() else { return Ok(()) };
        self.buffered_bytes += self.frame.len();
        // Report a row count of 0, because access times are metadata and not rows of state.
        writer.keyed_rows(&self.name, ACCESS_TIMES_FINGERPRINT, key_group_of(last), 0, self.frame.clone());
        self.frame.clear();
        if self.buffered_bytes >= MAX_BUFFERED_BYTES {
            self.buffered_bytes = 0;
            writer.complete(&self.name)?;
        }
        Ok(())
    }
}

/// The restored access times for a range of key groups.
pub(super) struct AccessTimes {
    /// For each TTL, the access time by spill key.
    times: Vec<hashbrown::HashMap<u64, Timestamp, foldhash::fast::RandomState>>,
    max_parallelism: u16,
}

impl AccessTimes {
    /// Reads the access times for each enabled TTL. A checkpoint has none if it was taken without a TTL, or
    /// by an older release.
    pub(super) fn read(
        tiers: &TieredState<impl KeyedLogic>,
        restored: &RestoredState,
    ) -> OperatorResult<Self> {
        let mut read = Self { times: Vec::new(), max_parallelism: tiers.max_parallelism };
        for (index, _) in tiers.access.ttls.enabled_ttls() {
            read.times.resize_with(index + 1, Default::default);
            let name = access_times_name(tiers.states[index].name);
            for frame in restored.keyed(&name, ACCESS_TIMES_FINGERPRINT)? {
                let (_, bytes) = frame?;
                let (entries, []) = bytes.as_chunks::<ENTRY_BYTES>() else {
                    return Err(OperatorError::fatal(format!(
                        "cannot restore state `{name}`: it is corrupt, a frame of {} bytes ends within an entry; \
                         restore another checkpoint",
                        bytes.len()
                    )));
                };
                for entry in entries.iter().map(|entry| u128::from_be_bytes(*entry)) {
                    let spill_key = (entry >> 64) as u64;
                    let time = entry as Timestamp;
                    let latest = read.times[index].entry(spill_key).or_insert(time);
                    *latest = time.max(*latest);
                }
            }
        }
        Ok(read)
    }

    /// Replaces the times of the keys that `later` has.
    pub(super) fn replace_with(&mut self, later: Self) {
        for (times, later) in self.times.iter_mut().zip(later.times) {
            times.extend(later);
        }
    }

    /// Sets the access times of keys whose rows were restored into `state`. `ids` are the ids of the `keys`.
    pub(super) fn apply(
        &self,
        ttls: &mut Ttls,
        state: usize,
        keys: &[ArrayRef],
        ids: &[u32],
    ) -> OperatorResult<()> {
        let Some(index) = ttls.index_of(state) else { return Ok(()) };
        let spill_keys = spill_keys(keys, ids.len(), self.max_parallelism)?;
        let times = spill_keys.iter().map(|spill_key| self.times[index].get(spill_key).copied());
        ttls.restore(index, ids.iter().copied().zip(times));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spill_key_of_a_hash_is_stable_because_checkpoints_store_it() {
        assert_eq!(place(0x0123_4567_89ab_cdef, 128), 0x0067_4567_89ab_cdef);
    }
}
