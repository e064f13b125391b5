//! Carries the position deletes that were committed during a compaction pass over to its new files. Otherwise,
//! a table with continuous upserts could never be compacted.
//!
//! Invariants: a row that is deleted at the head is deleted after the pass too. A data file has at most one
//! deletion vector.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use roaring::RoaringTreemap;
use streamkeeper_dataflow::OperatorResult;

use crate::iceberg::format::manifest::ManifestEntry;
use crate::iceberg::read::{PositionsByFile, read_positions};
use crate::iceberg::table::Table;
use crate::iceberg::write::listing::referenced_file;
use crate::iceberg::write::position_deletes::{DeletedRows, write_deletes};
use crate::iceberg::write::snapshot::FileChanges;

/// The rows of one data file that were copied to one new file. They are consecutive there, and in order.
pub(super) struct MovedRows {
    pub(super) old_positions: RoaringTreemap,
    pub(super) first_new_position: u64,
}

/// The rows of one data file, by the path of their new file.
pub(super) type RowMoves = HashMap<Arc<str>, MovedRows>;

/// What a pass has done to a partition's data files, and the position deletes that have arrived since.
#[derive(Default)]
pub(super) struct ConcurrentDeletes {
    /// Where the live rows of each rewritten file are now.
    pub(super) moves: HashMap<String, RowMoves>,
    /// The deleted positions that the pass has read from the data files' own delete files, and relies on.
    pub(super) known_deletes: PositionsByFile,
    /// The later delete files, by entry id.
    files: HashMap<String, (ManifestEntry, PositionsByFile)>,
}

impl ConcurrentDeletes {
    /// Sets the partition's later position deletes, and returns whether they have changed.
    pub(super) fn update(&mut self, table: &Table, entries: &[&ManifestEntry]) -> OperatorResult<bool> {
        let new: Vec<_> = entries.iter().filter(|entry| !self.files.contains_key(&*entry.id())).collect();
        let contents = table.map_concurrently(&new, |entry| read_positions(table, entry))?;
        let has_changed = !new.is_empty() || entries.len() != self.files.len();

        let mut cached = std::mem::take(&mut self.files);
        self.files.extend(entries.iter().filter_map(|entry| cached.remove_entry(&*entry.id())));
        for (&entry, positions) in new.into_iter().zip(contents) {
            self.files.insert(entry.id().into_owned(), (entry.clone(), positions));
        }
        Ok(has_changed)
    }

    /// The data files with a later deletion vector that has all the deletes that the pass relies on. After a
    /// rollback, a vector may lack some.
    pub(super) fn files_with_extended_vectors(&self) -> impl Iterator<Item = &str> {
        let extended = self.vectors().filter(|(_, path, positions)| {
            self.known_deletes.get(*path).is_none_or(|known| known.is_subset(positions))
        });
        extended.map(|(_, path, _)| path)
    }

    /// The entry id, the data file and the positions of each later deletion vector.
    fn vectors(&self) -> impl Iterator<Item = (&String, &str, &RoaringTreemap)> {
        let vectors = self.files.iter().filter(|(_, (entry, _))| entry.vector.is_some());
        vectors.flat_map(|(id, (_, files))| {
            files.iter().map(move |(path, positions)| (id, path.as_str(), positions))
        })
    }

    /// Adds the pass's new files to `changes`, with the later deletes. Returns the paths that it has written.
    pub(super) fn apply(
        &self,
        table: &Table,
        new_files: &[ManifestEntry],
        codec: &str,
        changes: &mut FileChanges,
    ) -> OperatorResult<Vec<String>> {
        for (id, (entry, _)) in &self.files {
            if referenced_file(&entry.file).is_some_and(|path| self.moves.contains_key(path)) {
                changes.removed.insert(id.clone());
            }
        }

        let mut moved_deletes = self.moved_deletes();
        let later_vectors: HashMap<_, _> =
            self.vectors().map(|(id, path, positions)| (path, (id, positions))).collect();
        let mut deletes = Vec::new();
        for entry in new_files {
            let mut data = entry.file.clone();
            match referenced_file(&entry.file).and_then(|path| later_vectors.get_key_value(path)) {
                // The pass and a later commit have both written a vector for a retained file.
                Some((&path, &(id, later))) => {
                    path.clone_into(&mut data.path);
                    deletes
                        .push((data, read_positions(table, entry)?.remove(path).unwrap_or_default() | later));
                    changes.removed.insert(id.clone());
                }
                None => {
                    deletes
                        .extend(moved_deletes.remove(data.path.as_str()).map(|positions| (data, positions)));
                    changes.added.push(entry.clone());
                }
            }
        }

        let deletes = deletes
            .iter_mut()
            .map(|(data, positions)| DeletedRows { data, positions: std::mem::take(positions) });
        let mut paths = Vec::new();
        for written in write_deletes(table, deletes.collect(), codec)? {
            paths.push(written.entry.file.path.clone());
            changes.added.push(written.entry);
        }
        Ok(paths)
    }

    /// The paths of the pass's deletion vectors that [`Self::apply`] has replaced with merged ones.
    pub(super) fn merged_vectors<'a>(&self, new_files: &'a [ManifestEntry]) -> Vec<&'a String> {
        let later: HashSet<&str> = self.vectors().map(|(_, path, _)| path).collect();
        let files = new_files.iter().map(|entry| &entry.file);
        files
            .filter(|file| referenced_file(file).is_some_and(|path| later.contains(path)))
            .map(|file| &file.path)
            .collect()
    }

    /// The new positions of the moved rows that were deleted later, by the path of their new file.
    fn moved_deletes(&self) -> HashMap<&str, RoaringTreemap> {
        let mut moved_deletes: HashMap<&str, RoaringTreemap> = HashMap::new();
        for (path, deleted) in self.files.values().flat_map(|(_, positions)| positions) {
            for (new_path, rows) in self.moves.get(path).into_iter().flatten() {
                let new_position = |old| rows.first_new_position + rows.old_positions.rank(old) - 1;
                moved_deletes
                    .entry(new_path)
                    .or_default()
                    .extend((deleted & &rows.old_positions).iter().map(new_position));
            }
        }
        moved_deletes
    }
}
