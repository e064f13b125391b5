//! Tracks the deleted positions of some data files, from one snapshot to the next.
//!
//! Invariant: while a file has the same number, its deleted positions only grow. If a rollback brings rows
//! back, the file gets a new number, and so is indexed again.

use std::collections::BTreeSet;

use foldhash::{HashMap, HashSet};
use roaring::RoaringTreemap;
use streamkeeper_dataflow::OperatorResult;

use super::key_index::RowLocation;
use crate::iceberg::format::literal::Partition;
use crate::iceberg::format::manifest::{Content, ManifestEntry};
use crate::iceberg::read::{PositionsByFile, read_positions};
use crate::iceberg::table::Table;
use crate::iceberg::write::listing::referenced_file;

pub(super) struct TrackedFile {
    pub(super) entry: ManifestEntry,
    pub(super) deleted: RoaringTreemap,
    /// Whether the key index has all rows of the file that are not in `deleted`.
    pub(super) is_indexed: bool,
}

struct DeleteFile {
    sequence: i64,
    positions: PositionsByFile,
}

#[derive(Default)]
pub(super) struct TrackedFiles {
    pub(super) by_number: HashMap<u64, TrackedFile>,
    numbers: HashMap<String, u64>,
    next_number: u64,
    /// The live position deletes that may apply to tracked files, by entry id.
    delete_files: HashMap<String, DeleteFile>,
    /// The delete files of the latest commit attempt, by entry id. They need not be read back.
    pub(super) written_deletes: HashMap<String, PositionsByFile>,
}

impl TrackedFiles {
    pub(super) fn number(&self, path: &str) -> u64 {
        self.numbers[path]
    }

    pub(super) fn get(&self, path: &str) -> Option<&TrackedFile> {
        self.by_number.get(self.numbers.get(path)?)
    }

    /// The file of a row, unless the row is deleted or the file is no longer live.
    pub(super) fn file_of_live_row(&self, row: RowLocation) -> Option<&TrackedFile> {
        self.by_number.get(&row.file).filter(|file| !file.deleted.contains(row.position))
    }

    /// The number of live rows in indexed files.
    pub(super) fn indexed_rows(&self) -> u64 {
        let indexed = self.by_number.values().filter(|file| file.is_indexed);
        indexed.map(|file| file.entry.file.records.unsigned_abs().saturating_sub(file.deleted.len())).sum()
    }

    /// Moves to the snapshot that has these `live` entries, and starts to track the `needed` data files. An
    /// error changes no tracked file.
    pub(super) fn update(
        &mut self,
        table: &Table,
        live: &[&ManifestEntry],
        needed: &[&ManifestEntry],
    ) -> OperatorResult<()> {
        let is_tracked = |entry: &ManifestEntry| {
            self.get(&entry.file.path).is_some_and(|file| file.entry.sequence == entry.sequence)
        };
        let untracked: Vec<&ManifestEntry> =
            needed.iter().copied().filter(|entry| !is_tracked(entry)).collect();
        let retained: Vec<&ManifestEntry> = live.iter().copied().filter(|entry| is_tracked(entry)).collect();
        let deletes = applicable_deletes(live, &[untracked.as_slice(), &retained].concat());
        let added_deletes = self.read_new_deletes(table, &deletes)?;

        let retained: HashSet<&String> = retained.iter().map(|entry| &entry.file.path).collect();
        self.numbers.retain(|path, _| retained.contains(path));
        self.by_number.retain(|_, file| retained.contains(&file.entry.file.path));

        // The deleted positions of these files are computed from scratch. Those of the others only grow.
        let mut recomputed: HashMap<String, RoaringTreemap> = HashMap::default();
        for entry in untracked {
            self.track(entry.clone(), RoaringTreemap::new());
            recomputed.insert(entry.file.path.clone(), RoaringTreemap::new());
        }
        let live_ids: HashSet<_> = deletes.iter().map(|entry| entry.id()).collect();
        for (_, removed) in self.delete_files.extract_if(|id, _| !live_ids.contains(id.as_str())) {
            recomputed.extend(removed.positions.into_keys().map(|path| (path, RoaringTreemap::new())));
        }

        for (id, deletes) in added_deletes {
            self.add_deletes(id, deletes);
        }
        self.recompute(recomputed);
        Ok(())
    }

    fn track(&mut self, entry: ManifestEntry, deleted: RoaringTreemap) {
        if let Some(previous) = self.numbers.insert(entry.file.path.clone(), self.next_number) {
            self.by_number.remove(&previous);
        }
        self.by_number.insert(self.next_number, TrackedFile { entry, deleted, is_indexed: false });
        self.next_number += 1;
    }

    fn read_new_deletes(
        &mut self,
        table: &Table,
        deletes: &[&ManifestEntry],
    ) -> OperatorResult<Vec<(String, DeleteFile)>> {
        let written = std::mem::take(&mut self.written_deletes);
        let new: Vec<_> =
            deletes.iter().filter(|entry| !self.delete_files.contains_key(&*entry.id())).collect();
        table.map_concurrently(&new, |entry| {
            let id = entry.id().into_owned();
            let positions = match written.get(&id) {
                Some(positions) => positions.clone(),
                None => read_positions(table, entry)?,
            };
            Ok((id, DeleteFile { sequence: entry.sequence, positions }))
        })
    }

    fn get_mut(&mut self, path: &str) -> Option<&mut TrackedFile> {
        self.by_number.get_mut(self.numbers.get(path)?)
    }

    fn add_deletes(&mut self, id: String, deletes: DeleteFile) {
        for (path, positions) in &deletes.positions {
            if let Some(file) = self.get_mut(path)
                && file.entry.sequence <= deletes.sequence
            {
                file.deleted |= positions;
            }
        }
        self.delete_files.insert(id, deletes);
    }

    fn recompute(&mut self, mut recomputed: HashMap<String, RoaringTreemap>) {
        for deletes in self.delete_files.values() {
            let paths: Vec<String> = if recomputed.len() < deletes.positions.len() {
                recomputed.keys().filter(|path| deletes.positions.contains_key(*path)).cloned().collect()
            } else {
                deletes.positions.keys().filter(|path| recomputed.contains_key(*path)).cloned().collect()
            };
            for path in paths {
                let positions = &deletes.positions[&path];
                if self.get(&path).is_some_and(|file| file.entry.sequence <= deletes.sequence) {
                    *recomputed.entry(path).or_default() |= positions;
                }
            }
        }

        for (path, deleted) in recomputed {
            let Some(file) = self.get_mut(&path) else { continue };
            if file.deleted.is_subset(&deleted) {
                file.deleted = deleted;
            } else {
                let entry = file.entry.clone();
                self.track(entry, deleted);
            }
        }
    }
}

/// The position deletes among `live` that may apply to these data files.
fn applicable_deletes<'a>(live: &[&'a ManifestEntry], data: &[&ManifestEntry]) -> Vec<&'a ManifestEntry> {
    let paths: HashSet<&str> = data.iter().map(|entry| entry.file.path.as_str()).collect();
    let partitions: BTreeSet<(i32, &Partition)> =
        data.iter().map(|entry| (entry.file.spec, &entry.file.partition)).collect();
    let deletes = live.iter().copied().filter(|entry| entry.file.content == Content::PositionDeletes);
    let applicable = deletes.filter(|entry| match referenced_file(&entry.file) {
        Some(path) => paths.contains(path),
        None => partitions.contains(&(entry.file.spec, &entry.file.partition)),
    });
    applicable.collect()
}
