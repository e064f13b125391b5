//! The versioned table of a temporal join: the row versions of each key.
//!
//! Invariants: for each key and time there is one version, the last to arrive. The latest version at or
//! before the watermark is retained, with all later ones. Older versions are removed when the key's timer
//! fires, unless rows that were joined with them can still be retracted.
//!
//! A deletion carries the time of the row that it deletes, so it can arrive long after that time. It applies
//! only to left rows that are later than the right input's watermark at the deletion's arrival. Earlier left
//! rows still see the deleted version, regardless of which input is read faster.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::Int64Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::read_ahead::{self, from_here, read_ahead_by};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use super::row_store::{CapturedChunk, NO_ROW, RowStore, split_extra};
use crate::keyed::KeyedStateDescriptor;
use crate::keyed::containers::list_by_key;
use crate::keys::NO_GROUP;

const ROWS_STATE: &str = "versions";
/// Name of the state for versions that carry validity metadata in addition to a row and its time.
const MARKED_STATE: &str = "marked-versions";
/// The flag of a deletion in the [`ROWS_STATE`] of a checkpoint.
const DELETED_FLAG: i32 = 1;
/// The flag of a version in [`ROWS_STATE`] that must be restored from [`MARKED_STATE`] instead.
const MARKED_FLAG: i32 = 2;

/// Determines the left rows for which a version is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VersionValidity {
    /// The version applies only to left rows after this time. It also orders versions with equal event times.
    pub(crate) valid_after: Timestamp,
    /// The time from which a newer version applies. It is set once this version is superseded.
    valid_until: Timestamp,
    /// The number of left rows that were joined with the version and not retracted.
    ref_count: u32,
}

impl VersionValidity {
    /// The validity of a version that applies to all left rows after this time.
    pub(crate) fn after(after: Timestamp) -> Self {
        Self { valid_after: after, valid_until: Timestamp::MAX, ref_count: 0 }
    }

    /// The default validity, which needs no metadata in a checkpoint.
    const NONE: Self = Self { valid_after: MIN_WATERMARK, valid_until: Timestamp::MAX, ref_count: 0 };
}

#[derive(Debug, Clone, Copy)]
struct Version {
    event_time: i64,
    validity: VersionValidity,
    slot: u32,
}

impl Version {
    /// The earliest time at which the version can be valid.
    fn start(&self) -> i64 {
        self.event_time.max(self.validity.valid_after.saturating_add(1))
    }
}

/// Versions that were read from a checkpoint.
pub(crate) struct RestoredVersions {
    pub(crate) rows: RecordBatch,
    pub(crate) deleted: Vec<bool>,
    pub(crate) validity: Vec<VersionValidity>,
}

/// The row versions of each key of a temporal join's right input.
pub(crate) struct Versions {
    columns: Vec<Field>,
    keys: Vec<usize>,
    /// Whether a row that is older than the newest version of its key is discarded.
    pub(crate) discards_older_rows: bool,
    pub(crate) rows: RowStore,
    /// By key: its versions in ascending order of time.
    by_key: Vec<Vec<Version>>,
    /// By slot: whether the version is a deletion.
    deleted: Vec<bool>,
    /// The times of the versions that lost their last reference while the current key's timer fires.
    unreferenced_times: Vec<i64>,
}

impl Versions {
    pub(crate) fn new(columns: &[Field], keys: &[usize], discards_older_rows: bool) -> Self {
        Self {
            columns: columns.to_vec(),
            keys: keys.to_vec(),
            discards_older_rows,
            rows: RowStore::new(&to_arrow_schema(columns)),
            by_key: Vec::new(),
            deleted: Vec::new(),
            unreferenced_times: Vec::new(),
        }
    }

    /// Makes room for keys below `capacity`.
    pub(crate) fn reserve_keys(&mut self, capacity: usize) {
        self.by_key.resize_with(capacity.max(self.by_key.len()), Vec::new);
    }

    /// Prefetches the newest version of each key.
    pub(crate) fn prefetch(&self, keys: &[u32]) {
        read_ahead_by(&self.by_key, read_ahead::places(keys), Vec::len);
        read_ahead_by(&self.by_key, read_ahead::places(keys), |versions| versions.last().copied());
    }

    /// Adds versions. Each slice has one entry per row. Rows whose key is [`NO_GROUP`] are skipped.
    pub(crate) fn add(
        &mut self,
        rows: RecordBatch,
        keys: &[u32],
        times: &[i64],
        deleted: &[bool],
        validity: &[VersionValidity],
    ) -> OperatorResult<()> {
        let keyed_rows = (0..keys.len()).filter(|row| keys[*row] != NO_GROUP).collect::<Vec<_>>();
        let rows = if keyed_rows.len() == keys.len() {
            rows
        } else {
            take_record_batch(
                &rows,
                &UInt32Array::from_iter_values(keyed_rows.iter().map(|row| *row as u32)),
            )?
        };

        let slots = self.rows.add(rows)?;
        self.deleted.resize(self.rows.capacity(), false);
        for (row, slot) in keyed_rows.into_iter().zip(slots) {
            if let Some(keys) = from_here(keys, row) {
                self.prefetch(keys);
            }

            self.deleted[slot as usize] = deleted[row];
            let version = Version { event_time: times[row], validity: validity[row], slot };
            if let Some(replaced) = self.insert(keys[row], version) {
                self.rows.remove(replaced);
            }
        }
        Ok(())
    }

    /// Inserts a version. Returns the slot of the row that becomes obsolete, which may be the new one.
    fn insert(&mut self, key: u32, mut version: Version) -> Option<u32> {
        let versions = &mut self.by_key[key as usize];
        let at = versions.partition_point(|other| other.event_time <= version.event_time);
        if self.discards_older_rows && at < versions.len() {
            return Some(version.slot);
        }
        if version.validity.valid_after < version.event_time {
            version.validity.valid_after = MIN_WATERMARK;
        }
        if let Some(last) = versions[..at].last_mut().filter(|last| last.event_time == version.event_time)
            && last.validity.valid_after >= version.validity.valid_after
        {
            return Some(std::mem::replace(&mut last.slot, version.slot));
        }
        if versions.get(at).is_some_and(|newer| newer.start() <= version.start()) {
            return Some(version.slot);
        }
        versions.insert(at, version);
        None
    }

    /// Returns the slot of the version that was valid at `time`, or [`NO_ROW`], and adds `ref_delta` to the
    /// version's reference count. A `late` left row sees all remaining versions, regardless of when they
    /// arrived.
    pub(crate) fn version_at(&mut self, key: u32, time: i64, late: bool, ref_delta: i32) -> u32 {
        let versions = &mut self.by_key[key as usize];
        let end = versions.partition_point(|version| version.event_time <= time);
        let valid = versions[..end].iter_mut().rfind(|version| late || version.validity.valid_after < time);
        let Some(version) = valid.filter(|version| time < version.validity.valid_until) else {
            return NO_ROW;
        };

        version.validity.ref_count = version.validity.ref_count.saturating_add_signed(ref_delta);
        if ref_delta < 0 && version.validity.ref_count == 0 {
            self.unreferenced_times.push(version.event_time);
        }
        if self.deleted[version.slot as usize] { NO_ROW } else { version.slot }
    }

    /// The index of the newest version that applies to all rows after `watermark`.
    fn newest_valid_index(versions: &[Version], watermark: Timestamp) -> usize {
        let end = versions.partition_point(|version| version.event_time <= watermark);
        versions[..end].iter().rposition(|version| version.validity.valid_after <= watermark).unwrap_or(0)
    }

    /// Removes the unreferenced versions of a key that no row after `watermark` can match. Their slots are
    /// appended to `expired`, for the caller to free. Returns the watermark at which the next version expires
    /// if no newer version arrives.
    pub(crate) fn expire(
        &mut self,
        key: u32,
        watermark: Timestamp,
        expired: &mut Vec<u32>,
    ) -> Option<Timestamp> {
        let versions = &mut self.by_key[key as usize];
        let newest = Self::newest_valid_index(versions, watermark);
        let next_expiry =
            versions.get(newest + 1).map(|version| version.event_time.max(version.validity.valid_after));

        // Skip the versions that were already superseded, and are retained only for their references.
        let superseded =
            versions[..newest].iter().rposition(|version| version.validity.valid_until < Timestamp::MAX);
        let first = superseded.map_or(0, |superseded| superseded + 1);
        let mut end = versions.get(newest).map_or(watermark, Version::start);
        for version in versions[first..newest].iter_mut().rev() {
            version.validity.valid_until = end;
            end = end.min(version.start());
        }

        let unreferenced = versions.extract_if(first..newest, |version| version.validity.ref_count == 0);
        expired.extend(unreferenced.map(|version| version.slot));
        for event_time in self.unreferenced_times.drain(..) {
            let mut at = versions.partition_point(|version| version.event_time < event_time);
            while let Some(version) = versions.get(at).filter(|version| version.event_time == event_time) {
                if version.validity.ref_count == 0 && version.validity.valid_until < Timestamp::MAX {
                    expired.push(versions.remove(at).slot);
                } else {
                    at += 1;
                }
            }
        }
        next_expiry
    }

    /// Moves the versions of the remaining keys to their new ids, and drops the others.
    pub(crate) fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.by_key);
        let slots =
            self.rows.retain_slots(self.by_key.iter_mut().flatten().map(|version| &mut version.slot))?;
        slots.apply(&mut self.deleted);
        Ok(())
    }

    pub(crate) fn version_count(&self, key: u32) -> usize {
        self.by_key[key as usize].len()
    }

    pub(crate) fn is_empty(&self, key: u32) -> bool {
        self.by_key[key as usize].is_empty()
    }

    /// Whether a key has several versions, not counting superseded ones that are retained only for
    /// retractions.
    pub(crate) fn has_several_current(&self, key: u32) -> bool {
        matches!(&self.by_key[key as usize][..], [.., older, _] if older.validity.valid_until == Timestamp::MAX)
    }

    /// The columns of [`MARKED_STATE`]: the row, followed by its validity metadata.
    fn marked_columns(&self) -> Vec<Field> {
        let validity_columns = ["$deleted", "$behind", "$until", "$users"];
        let validity_columns =
            validity_columns.into_iter().map(|name| Field::new(name, TypeKind::BigInt.into()));
        self.columns.iter().cloned().chain(validity_columns).collect()
    }

    /// Describes the two checkpointed states. The first has all versions. The second repeats the versions
    /// that have validity metadata.
    pub(crate) fn descriptors(&self) -> [KeyedStateDescriptor; 2] {
        [
            KeyedStateDescriptor::for_numbered_rows(ROWS_STATE, &self.columns, &self.keys),
            KeyedStateDescriptor::for_rows(MARKED_STATE, &self.marked_columns(), &self.keys),
        ]
    }

    /// The flag that is stored with a version in [`ROWS_STATE`].
    fn stored_flag(&self, version: &Version) -> i32 {
        if version.validity == VersionValidity::NONE {
            i32::from(self.deleted[version.slot as usize]) * DELETED_FLAG
        } else {
            MARKED_FLAG
        }
    }

    /// Captures all rows of [`ROWS_STATE`] for a checkpoint.
    pub(crate) fn capture_rows(&self) -> Vec<CapturedChunk> {
        let versions = self.by_key.iter().flatten();
        self.rows.capture_numbered(versions.map(|version| (version.slot, self.stored_flag(version))))
    }

    /// Exports the versions of these keys for [`MARKED_STATE`] if `marked` is set, and otherwise for
    /// [`ROWS_STATE`].
    pub(crate) fn export_rows(
        &self,
        marked: bool,
        keys: &[u32],
        owners: &mut Vec<u32>,
    ) -> OperatorResult<Vec<ArrayRef>> {
        if !marked {
            return self.rows.export_numbered(keys, owners, |key| {
                self.by_key[key as usize].iter().map(|version| (version.slot, self.stored_flag(version)))
            });
        }

        let versions = list_by_key(keys, owners, |key| {
            self.by_key[key as usize].iter().filter(|version| version.validity != VersionValidity::NONE)
        });
        let slots: Vec<u32> = versions.iter().map(|version| version.slot).collect();
        let mut columns = self.rows.gather(&slots)?;

        let numbers: [&dyn Fn(&Version) -> i64; 4] = [
            &|version| i64::from(self.deleted[version.slot as usize]),
            &|version| version.validity.valid_after,
            &|version| version.validity.valid_until,
            &|version| i64::from(version.validity.ref_count),
        ];
        for number in numbers {
            let values = versions.iter().map(|version| number(version));
            columns.push(Arc::new(Int64Array::from_iter_values(values)));
        }
        Ok(columns)
    }

    /// Decodes rows that [`Versions::export_rows`] exported.
    pub(crate) fn decode(&self, marked: bool, rows: &RecordBatch) -> OperatorResult<RestoredVersions> {
        if !marked {
            let (rows, flags) = split_extra(rows)?;
            let unmarked_rows: Vec<u32> =
                (0u32..).zip(&flags).filter(|(_, flag)| **flag != MARKED_FLAG).map(|(row, _)| row).collect();
            let deleted = unmarked_rows.iter().map(|row| flags[*row as usize] == DELETED_FLAG).collect();
            let validity = vec![VersionValidity::NONE; unmarked_rows.len()];
            return Ok(RestoredVersions {
                rows: take_record_batch(&rows, &UInt32Array::from(unmarked_rows))?,
                deleted,
                validity,
            });
        }

        let width = self.columns.len();
        let numbers = |at: usize| rows.column(width + at).as_primitive::<Int64Type>().values();
        let validity = |row: usize| VersionValidity {
            valid_after: numbers(1)[row],
            valid_until: numbers(2)[row],
            ref_count: u32::try_from(numbers(3)[row]).unwrap_or(u32::MAX),
        };
        let deleted = numbers(0).iter().map(|deleted| *deleted != 0).collect();
        let validity = (0..rows.num_rows()).map(validity).collect();
        Ok(RestoredVersions { rows: rows.project(&(0..width).collect::<Vec<_>>())?, deleted, validity })
    }

    /// Removes all versions of a key.
    pub(crate) fn remove_key(&mut self, key: u32) {
        let versions = std::mem::take(&mut self.by_key[key as usize]);
        versions.iter().for_each(|version| self.rows.remove(version.slot));
    }

    /// Removes all versions, and frees their memory.
    pub(crate) fn clear(&mut self) {
        self.rows = RowStore::new(&to_arrow_schema(&self.columns));
        (self.by_key, self.deleted, self.unreferenced_times) = (Vec::new(), Vec::new(), Vec::new());
    }

    /// The approximate memory in bytes, with room for `key_capacity` keys.
    pub(crate) fn memory_bytes(&self, key_capacity: usize) -> usize {
        vector_bytes(&self.by_key, key_capacity)
            + self.rows.memory_bytes()
            + self.rows.len() * (size_of::<Version>() + 16)
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::ArrayRef;
    use streamkeeper_types::schema::TypeKind;

    use super::*;

    fn versions(discards_older_rows: bool, times: &[i64]) -> Versions {
        let mut versions =
            Versions::new(&[Field::new("t", TypeKind::BigInt.into())], &[], discards_older_rows);
        versions.reserve_keys(1);
        let column: ArrayRef = Arc::new(Int64Array::from(times.to_vec()));
        let rows = RecordBatch::try_from_iter([("t", column)]).unwrap();
        let count = times.len();
        versions
            .add(rows, &vec![0; count], times, &vec![false; count], &vec![VersionValidity::NONE; count])
            .unwrap();
        versions
    }

    fn times(versions: &Versions) -> Vec<i64> {
        versions.by_key[0].iter().map(|version| version.event_time).collect()
    }

    #[test]
    fn latest_version_at_or_before_the_watermark_is_retained() {
        let mut versions = versions(false, &[20, 10, 30, 20]);
        assert_eq!((times(&versions), versions.rows.len()), (vec![10, 20, 30], 3));
        for (watermark, remaining_times) in
            [(9, vec![10, 20, 30]), (19, vec![10, 20, 30]), (20, vec![20, 30]), (99, vec![30])]
        {
            let mut expired = Vec::new();
            versions.expire(0, watermark, &mut expired);
            expired.into_iter().for_each(|slot| versions.rows.remove(slot));
            assert_eq!(versions.rows.len(), remaining_times.len());
            assert_eq!(times(&versions), remaining_times, "at {watermark}");
        }
        assert_eq!(versions.version_at(0, 29, false, 0), NO_ROW);
        assert_ne!(versions.version_at(0, 30, false, 0), NO_ROW);
    }

    #[test]
    fn out_of_order_version_is_discarded_when_keeping_last_rows() {
        let versions = versions(true, &[20, 10, 20, 30, 25]);
        assert_eq!((times(&versions), versions.rows.len()), (vec![20, 30], 2));
    }
}
