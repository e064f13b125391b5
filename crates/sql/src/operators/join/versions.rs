//! The versioned table of a temporal join: the row versions of each key.
//!
//! Invariants: for each key and time there is one version, the last to arrive. The latest version at or
//! before the watermark is retained, with all later ones. Older versions are removed when the key's timer
//! fires, unless rows that were joined with them can still be retracted.
//!
//! A deletion carries the time of the row that it deletes, so it can arrive long after that time. It applies
//! only to rows later than the right input's watermark at its arrival. Earlier rows still see the version,
//! regardless of which input is read faster.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int32Array, Int64Array, RecordBatch, UInt32Array};
use arrow::compute::take_record_batch;
use arrow::datatypes::Int64Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::time::{MIN_WATERMARK, Timestamp};
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use super::row_store::{CapturedChunk, NO_ROW, RowStore, split_extra};
use super::state::fingerprint;
use crate::operators::keyed::KeyedStateDescriptor;
use crate::operators::keys::NO_GROUP;

const ROWS: &str = "versions";
/// Name of the state for versions that carry validity metadata in addition to a row and its time.
const MARKED: &str = "marked-versions";
/// Flag that a checkpoint stores with a row of [`ROWS`].
const DELETED: i32 = 1;
const IS_MARKED: i32 = 2;

/// Determines the left rows for which a version is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct VersionValidity {
    /// For those behind this time only; of versions of one time the later ones follow.
    pub(crate) behind: Timestamp,
    /// From here on another one was valid. Known once that has taken its place.
    until: Timestamp,
    /// So many rows were joined with it and not taken back.
    users: u32,
}

impl VersionValidity {
    /// For rows behind this time.
    pub(crate) fn behind(behind: Timestamp) -> Self {
        Self { behind, until: Timestamp::MAX, users: 0 }
    }

    const NONE: Self = Self { behind: MIN_WATERMARK, until: Timestamp::MAX, users: 0 };
}

#[derive(Debug, Clone, Copy)]
struct Version {
    began: i64,
    marks: VersionValidity,
    slot: u32,
}

impl Version {
    /// The first time for which it can be valid.
    fn start(&self) -> i64 {
        self.began.max(self.marks.behind.saturating_add(1))
    }
}

/// Versions that were read from a checkpoint.
pub(crate) struct RestoredVersions {
    pub(crate) rows: RecordBatch,
    pub(crate) deleted: Vec<bool>,
    pub(crate) marks: Vec<VersionValidity>,
}

/// Versions by key.
pub(crate) struct Versions {
    columns: Vec<Field>,
    keys: Vec<usize>,
    /// Rows that are older than the newest of their key are left out.
    pub(crate) last_rows: bool,
    pub(crate) rows: RowStore,
    /// Ascending, by key.
    by_key: Vec<Vec<Version>>,
    /// The version says that there is nothing, by slot.
    deleted: Vec<bool>,
    /// When those began of the key that is looked at whose last user was taken back.
    unused: Vec<i64>,
}

impl Versions {
    pub(crate) fn new(columns: &[Field], keys: &[usize], last_rows: bool) -> Self {
        Self {
            columns: columns.to_vec(),
            keys: keys.to_vec(),
            last_rows,
            rows: RowStore::new(&to_arrow_schema(columns)),
            by_key: Vec::new(),
            deleted: Vec::new(),
            unused: Vec::new(),
        }
    }

    /// Makes room for keys below `capacity`.
    pub(crate) fn reserve_keys(&mut self, capacity: usize) {
        self.by_key.resize_with(capacity.max(self.by_key.len()), Vec::new);
    }

    /// Takes in versions: for each row its key ([`NO_GROUP`]: none), its time, whether it says that there is nothing any more, and the
    /// rows for which it counts.
    pub(crate) fn add(
        &mut self,
        rows: RecordBatch,
        keys: &[u32],
        times: &[i64],
        deleted: &[bool],
        marks: &[VersionValidity],
    ) -> OperatorResult<()> {
        let known = (0..keys.len()).filter(|row| keys[*row] != NO_GROUP).collect::<Vec<_>>();
        let rows = if known.len() == keys.len() {
            rows
        } else {
            take_record_batch(&rows, &UInt32Array::from_iter_values(known.iter().map(|row| *row as u32)))?
        };
        let slots = self.rows.add(rows)?;
        self.deleted.resize(self.rows.capacity(), false);
        for (row, slot) in known.into_iter().zip(slots) {
            self.deleted[slot as usize] = deleted[row];
            let version = Version { began: times[row], marks: marks[row], slot };
            if let Some(replaced) = self.insert(keys[row], version) {
                self.rows.remove(replaced);
            }
        }
        Ok(())
    }

    /// Makes a version known; the answer is the row that is of no use by that.
    fn insert(&mut self, key: u32, mut version: Version) -> Option<u32> {
        let versions = &mut self.by_key[key as usize];
        let at = versions.partition_point(|other| other.began <= version.began);
        if self.last_rows && at < versions.len() {
            return Some(version.slot);
        }
        if version.marks.behind < version.began {
            version.marks.behind = MIN_WATERMARK;
        }
        if let Some(last) = versions[..at].last_mut().filter(|last| last.began == version.began)
            && last.marks.behind >= version.marks.behind
        {
            return Some(std::mem::replace(&mut last.slot, version.slot));
        }
        if versions.get(at).is_some_and(|newer| newer.start() <= version.start()) {
            return Some(version.slot);
        }
        versions.insert(at, version);
        None
    }

    /// The row that was valid at `time`, or [`NO_ROW`]. `late`: for a row that came behind the watermark all versions count that are there.
    /// `users`: by how many more rows are joined with it than are taken back.
    pub(crate) fn at(&mut self, key: u32, time: i64, late: bool, users: i32) -> u32 {
        let versions = &mut self.by_key[key as usize];
        let began = versions.partition_point(|version| version.began <= time);
        let valid = versions[..began].iter_mut().rfind(|version| late || version.marks.behind < time);
        let Some(version) = valid.filter(|version| time < version.marks.until) else { return NO_ROW };
        version.marks.users = version.marks.users.saturating_add_signed(users);
        if users < 0 && version.marks.users == 0 {
            self.unused.push(version.began);
        }
        if self.deleted[version.slot as usize] { NO_ROW } else { version.slot }
    }

    /// The newest version that counts for all rows behind `watermark`.
    fn newest(versions: &[Version], watermark: Timestamp) -> usize {
        let began = versions.partition_point(|version| version.began <= watermark);
        versions[..began].iter().rposition(|version| version.marks.behind <= watermark).unwrap_or(0)
    }

    /// Takes out the versions of a key that nobody can ask for whose time is behind `watermark`. Their rows go to `gone`, and the caller
    /// removes them. The answer is the watermark at which the next one can go, if no other comes.
    pub(crate) fn expire(
        &mut self,
        key: u32,
        watermark: Timestamp,
        gone: &mut Vec<u32>,
    ) -> Option<Timestamp> {
        let versions = &mut self.by_key[key as usize];
        let newest = Self::newest(versions, watermark);
        let next = versions.get(newest + 1).map(|version| version.began.max(version.marks.behind));
        // Those before have been looked at, and stay for their users.
        let known = versions[..newest].iter().rposition(|version| version.marks.until < Timestamp::MAX);
        let first = known.map_or(0, |known| known + 1);
        let mut end = versions.get(newest).map_or(watermark, Version::start);
        for version in versions[first..newest].iter_mut().rev() {
            version.marks.until = end;
            end = end.min(version.start());
        }
        let unused = versions.extract_if(first..newest, |version| version.marks.users == 0);
        gone.extend(unused.map(|version| version.slot));
        for began in self.unused.drain(..) {
            let mut at = versions.partition_point(|version| version.began < began);
            while let Some(version) = versions.get(at).filter(|version| version.began == began) {
                if version.marks.users == 0 && version.marks.until < Timestamp::MAX {
                    gone.push(versions.remove(at).slot);
                } else {
                    at += 1;
                }
            }
        }
        next
    }

    /// Keeps the versions of keys that stay.
    pub(crate) fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        keys.apply(&mut self.by_key);
        let slots = self.rows.keep(self.by_key.iter_mut().flatten().map(|version| &mut version.slot))?;
        slots.apply(&mut self.deleted);
        Ok(())
    }

    pub(crate) fn count(&self, key: u32) -> usize {
        self.by_key[key as usize].len()
    }

    pub(crate) fn is_empty(&self, key: u32) -> bool {
        self.by_key[key as usize].is_empty()
    }

    /// Whether a key has several versions, not counting superseded ones that are retained only for
    /// retractions.
    pub(crate) fn has_several_current(&self, key: u32) -> bool {
        matches!(&self.by_key[key as usize][..], [.., older, _] if older.marks.until == Timestamp::MAX)
    }

    /// [`MARKED`] versions have more columns.
    fn marked_columns(&self) -> Vec<Field> {
        let more = ["$deleted", "$behind", "$until", "$users"];
        let more = more.into_iter().map(|name| Field::new(name, TypeKind::BigInt.into()));
        self.columns.iter().cloned().chain(more).collect()
    }

    /// What a checkpoint has of the versions: first all, then again those that are marked.
    pub(crate) fn declared(&self) -> [KeyedStateDescriptor; 2] {
        let marked = self.marked_columns();
        let declared = |name, columns: &[Field], schema| KeyedStateDescriptor {
            name,
            fingerprint: fingerprint(columns, &self.keys),
            keys: self.keys.clone(),
            schema,
            layout: None,
        };
        [
            declared(ROWS, &self.columns, RowStore::stored_schema(&to_arrow_schema(&self.columns))),
            declared(MARKED, &marked, to_arrow_schema(&marked)),
        ]
    }

    /// What is to be said of a row of [`ROWS`].
    fn note(&self, version: &Version) -> i32 {
        match version.marks == VersionValidity::NONE {
            true => i32::from(self.deleted[version.slot as usize]) * DELETED,
            false => IS_MARKED,
        }
    }

    /// All [`ROWS`] for a checkpoint.
    pub(crate) fn captured(&self) -> Vec<CapturedChunk> {
        let mut notes = vec![0; self.rows.capacity()];
        for version in self.by_key.iter().flatten() {
            notes[version.slot as usize] = self.note(version);
        }
        self.rows.capture(Some(&|slot| notes[slot as usize]))
    }

    /// The rows of some keys, or of these the marked ones.
    pub(crate) fn rows_of(
        &self,
        marked: bool,
        keys: &[u32],
        owners: &mut Vec<u32>,
    ) -> OperatorResult<Vec<ArrayRef>> {
        let mut versions: Vec<&Version> = Vec::new();
        for (owner, key) in (0u32..).zip(keys) {
            let of_key = self.by_key[*key as usize].iter();
            versions.extend(of_key.filter(|version| !marked || version.marks != VersionValidity::NONE));
            owners.resize(versions.len(), owner);
        }
        let mut columns =
            self.rows.gather(&versions.iter().map(|version| version.slot).collect::<Vec<_>>())?;
        if !marked {
            let notes = versions.iter().map(|version| self.note(version));
            columns.push(Arc::new(Int32Array::from_iter_values(notes)));
            return Ok(columns);
        }
        let numbers: [&dyn Fn(&Version) -> i64; 4] = [
            &|version| i64::from(self.deleted[version.slot as usize]),
            &|version| version.marks.behind,
            &|version| version.marks.until,
            &|version| i64::from(version.marks.users),
        ];
        for number in numbers {
            let values = versions.iter().map(|version| number(version));
            columns.push(Arc::new(Int64Array::from_iter_values(values)));
        }
        Ok(columns)
    }

    /// Rows of a checkpoint, or of these the marked ones, as versions.
    pub(crate) fn stored(&self, marked: bool, rows: &RecordBatch) -> OperatorResult<RestoredVersions> {
        if !marked {
            let (rows, notes) = split_extra(rows)?;
            let kept: Vec<u32> =
                (0u32..).zip(&notes).filter(|(_, note)| **note != IS_MARKED).map(|(row, _)| row).collect();
            let deleted = kept.iter().map(|row| notes[*row as usize] == DELETED).collect();
            let marks = vec![VersionValidity::NONE; kept.len()];
            return Ok(RestoredVersions {
                rows: take_record_batch(&rows, &UInt32Array::from(kept))?,
                deleted,
                marks,
            });
        }
        let width = self.columns.len();
        let numbers = |at: usize| rows.column(width + at).as_primitive::<Int64Type>().values();
        let marks = |row: usize| VersionValidity {
            behind: numbers(1)[row],
            until: numbers(2)[row],
            users: u32::try_from(numbers(3)[row]).unwrap_or(u32::MAX),
        };
        let deleted = numbers(0).iter().map(|deleted| *deleted != 0).collect();
        let marks = (0..rows.num_rows()).map(marks).collect();
        Ok(RestoredVersions { rows: rows.project(&(0..width).collect::<Vec<_>>())?, deleted, marks })
    }

    /// Forgets a key.
    pub(crate) fn forget(&mut self, key: u32) {
        let versions = std::mem::take(&mut self.by_key[key as usize]);
        versions.iter().for_each(|version| self.rows.remove(version.slot));
    }

    /// Begins without versions.
    pub(crate) fn clear(&mut self) {
        self.rows = RowStore::new(&to_arrow_schema(&self.columns));
        (self.by_key, self.deleted, self.unused) = (Vec::new(), Vec::new(), Vec::new());
    }

    /// About how much memory it takes with so many keys.
    pub(crate) fn bytes(&self, keys: usize) -> usize {
        vector_bytes(&self.by_key, keys) + self.rows.bytes() + self.rows.len() * (size_of::<Version>() + 16)
    }
}

#[cfg(test)]
mod tests {
    use arrow::array::ArrayRef;
    use streamkeeper_types::schema::TypeKind;

    use super::*;

    fn versions(last_rows: bool, times: &[i64]) -> Versions {
        let mut versions = Versions::new(&[Field::new("t", TypeKind::BigInt.into())], &[], last_rows);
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
        versions.by_key[0].iter().map(|version| version.began).collect()
    }

    #[test]
    fn the_newest_version_that_is_not_newer_than_the_watermark_stays() {
        let mut versions = versions(false, &[20, 10, 30, 20]);
        assert_eq!((times(&versions), versions.rows.len()), (vec![10, 20, 30], 3));
        for (watermark, left) in
            [(9, vec![10, 20, 30]), (19, vec![10, 20, 30]), (20, vec![20, 30]), (99, vec![30])]
        {
            let mut expired = Vec::new();
            versions.expire(0, watermark, &mut expired);
            expired.into_iter().for_each(|slot| versions.rows.remove(slot));
            assert_eq!(versions.rows.len(), left.len());
            assert_eq!(times(&versions), left, "at {watermark}");
        }
        assert_eq!(versions.at(0, 29, false, 0), NO_ROW);
        assert_ne!(versions.at(0, 30, false, 0), NO_ROW);
    }

    #[test]
    fn of_last_rows_an_older_one_is_not_kept() {
        let versions = versions(true, &[20, 10, 20, 30, 25]);
        assert_eq!((times(&versions), versions.rows.len()), (vec![20, 30], 2));
    }
}
