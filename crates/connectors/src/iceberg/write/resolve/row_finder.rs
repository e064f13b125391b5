//! Finds the live rows that have the keys of some equality delete files.
//!
//! Only the key columns are read, of the data files whose partition and bounds fit. The first search *scans*
//! them, which is cheapest for a job that commits once. Later searches *index* them, so that each file is read
//! once, and a search costs time in proportion to its keys.
//!
//! Invariant: the result is the same whichever files are indexed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use foldhash::HashMap;
use roaring::RoaringTreemap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_types::comparison::Comparison;
use streamkeeper_types::predicate::{Domain, Predicate};

use super::key_index::{KeyIndex, RowLocation};
use super::tracked_files::TrackedFiles;
use crate::iceberg::format::literal::of_bound;
use crate::iceberg::format::manifest::{Content, ContentFile, ManifestEntry};
use crate::iceberg::format::schema::Type;
use crate::iceberg::read::{DataFileReader, KeyColumns, PositionsByFile, constant_array};
use crate::iceberg::table::Table;
use crate::iceberg::write::listing::{bound, may_share_keys};

/// A search indexes files for this long, and scans the rest. So a large table is indexed over several commits.
const MAX_INDEXING_TIME: Duration = Duration::from_secs(30);
/// The index is cleaned when it has this many rows for each live one.
const MAX_ROWS_PER_LIVE_ROW: u64 = 3;

pub(super) struct RowFinder {
    pub(super) files: TrackedFiles,
    memory: Arc<StateMemory>,
    index: Option<KeyIndex>,
    /// The field ids and types of the indexed keys.
    key_types: Vec<(i32, Type)>,
    /// The path of the first delete file of the latest search. A retry has the same one.
    search_id: String,
    search_count: u64,
    /// The matches of the latest search in the scanned files, including deleted rows. Retries reuse them.
    scanned: PositionsByFile,
}

/// The equality delete files of one search.
struct Search<'a> {
    table: &'a Table,
    key: KeyColumns,
    deletes: &'a [&'a ContentFile],
}

/// Whether equality deletes apply to a data file's partition. Partitions of different specs may overlap.
fn applies_to(deletes: &ContentFile, data: &ContentFile) -> bool {
    deletes.spec != data.spec || deletes.partition == data.partition
}

impl RowFinder {
    pub(super) fn new(memory: Arc<StateMemory>) -> Self {
        Self {
            files: TrackedFiles::default(),
            memory,
            index: None,
            key_types: Vec::new(),
            search_id: String::new(),
            search_count: 0,
            scanned: PositionsByFile::new(),
        }
    }

    /// Returns the rows among the `live` entries that `deletes` apply to, unless they are deleted by position.
    pub(super) fn find(
        &mut self,
        table: &Table,
        live: &[&ManifestEntry],
        deletes: &[&ContentFile],
    ) -> OperatorResult<PositionsByFile> {
        let Some(first) = deletes.first() else { return Ok(PositionsByFile::new()) };
        debug_assert!(deletes.iter().all(|file| file.equality_ids == first.equality_ids));
        let search = Search { table, key: KeyColumns::of(table, first)?, deletes };
        if self.search_id != first.path {
            self.search_id.clone_from(&first.path);
            self.search_count += 1;
            self.scanned.clear();
        }

        let candidates = search.candidates(live);
        self.files.update(table, live, &candidates)?;
        self.drop_obsolete_rows(&search.key);
        if candidates.is_empty() {
            return Ok(PositionsByFile::new());
        }

        let unindexed = self.index_files(&search, candidates)?;
        let mut found = self.look_up(&search)?;
        self.scan(&search, &unindexed)?;
        for path in unindexed.iter().map(|entry| &entry.file.path) {
            let deleted = &self.files.by_number[&self.files.number(path)].deleted;
            found.insert(path.clone(), &self.scanned[path] - deleted);
        }
        found.retain(|_, positions| !positions.is_empty());
        Ok(found)
    }

    /// Spills the index if other state has grown since the last search.
    pub(super) fn enforce_memory_limit(&mut self) -> OperatorResult<()> {
        if self.index.is_none() {
            return Ok(());
        }
        self.with_index(|index, _| index.enforce_memory_limit())
    }

    /// Runs an operation on the index, and drops the index if that fails.
    fn with_index(
        &mut self,
        operation: impl FnOnce(&mut KeyIndex, &TrackedFiles) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let index = self.index.get_or_insert_with(|| KeyIndex::new(self.memory.clone()));
        operation(index, &self.files).inspect_err(|_| self.drop_index())
    }

    fn drop_index(&mut self) {
        self.index = None;
        self.files.by_number.values_mut().for_each(|file| file.is_indexed = false);
    }

    fn drop_obsolete_rows(&mut self, key: &KeyColumns) {
        // Widening a key column changes the encoding of its values.
        let key_types: Vec<_> =
            key.columns.iter().map(|(_, column)| (column.id, column.data_type.clone())).collect();
        if key_types != self.key_types {
            self.key_types = key_types;
            self.drop_index();
        }

        let Some(index) = &mut self.index else { return };
        let max_rows = self.files.indexed_rows().saturating_mul(MAX_ROWS_PER_LIVE_ROW);
        if max_rows == 0 || index.spilled_rows() > max_rows {
            self.drop_index();
        } else if index.memory_rows() > max_rows {
            index.purge(|row| self.files.file_of_live_row(row).is_some());
        }
    }

    /// Adds data files to the index, and returns those that must be scanned instead.
    fn index_files<'a>(
        &mut self,
        search: &Search<'_>,
        candidates: Vec<&'a ManifestEntry>,
    ) -> OperatorResult<Vec<&'a ManifestEntry>> {
        let started = Instant::now();
        let mut unindexed = Vec::new();
        for entry in candidates {
            let number = self.files.number(&entry.file.path);
            if self.files.by_number[&number].is_indexed {
                continue;
            }

            let is_scanned = self.search_count == 1 || self.scanned.contains_key(&entry.file.path);
            if is_scanned || started.elapsed() > MAX_INDEXING_TIME {
                unindexed.push(entry);
            } else {
                self.index_file(search, entry, number)?;
            }
        }
        Ok(unindexed)
    }

    fn index_file(&mut self, search: &Search<'_>, entry: &ManifestEntry, number: u64) -> OperatorResult<()> {
        let reader = DataFileReader::of_entry(search.table, entry, &search.key.columns)?;
        search.for_each_batch(reader, |first_position, keys| {
            self.with_index(|index, files| {
                let deleted = &files.by_number[&number].deleted;
                for (position, key) in (first_position..).zip(keys) {
                    if !deleted.contains(position) {
                        index.insert(key, RowLocation { file: number, position });
                    }
                }
                index.enforce_memory_limit()
            })
        })?;
        self.files.by_number.entry(number).and_modify(|file| file.is_indexed = true);
        Ok(())
    }

    /// Finds the matches in the indexed files. They stay in the index, because the commit may fail.
    fn look_up(&mut self, search: &Search<'_>) -> OperatorResult<PositionsByFile> {
        if self.index.is_none() {
            return Ok(PositionsByFile::new());
        }

        let mut found: HashMap<u64, RoaringTreemap> = HashMap::default();
        for deletes in search.deletes {
            search.for_each_batch(search.open(deletes)?, |_, keys| {
                self.with_index(|index, files| {
                    index.visit(keys, |_, row| {
                        let Some(file) = files.file_of_live_row(row) else { return false };
                        if applies_to(deletes, &file.entry.file) {
                            found.entry(row.file).or_default().insert(row.position);
                        }
                        true
                    })
                })
            })?;
        }

        let path = |number: u64| self.files.by_number[&number].entry.file.path.clone();
        Ok(found.into_iter().map(|(number, positions)| (path(number), positions)).collect())
    }

    /// Adds the matches in these data files to `scanned`.
    fn scan(&mut self, search: &Search<'_>, data: &[&ManifestEntry]) -> OperatorResult<()> {
        let unread: Vec<_> =
            data.iter().filter(|entry| !self.scanned.contains_key(&entry.file.path)).collect();
        if unread.is_empty() {
            return Ok(());
        }

        let mut deleted_keys = KeyIndex::new(self.memory.clone());
        for (file, deletes) in (0..).zip(search.deletes) {
            search.for_each_batch(search.open(deletes)?, |first_position, keys| {
                for (position, key) in (first_position..).zip(keys) {
                    deleted_keys.insert(key, RowLocation { file, position });
                }
                deleted_keys.enforce_memory_limit()
            })?;
        }

        for entry in unread {
            let applicable = search.deletes.iter().filter(|deletes| applies_to(deletes, &entry.file));
            let predicate = Predicate::any(applicable.map(|deletes| search.key_range(deletes)));
            let reader = DataFileReader::pruned(search.table, entry, &search.key.columns, predicate)?;

            let mut positions = RoaringTreemap::new();
            search.for_each_batch(reader, |first_position, keys| {
                deleted_keys.visit(keys, |index, delete| {
                    if applies_to(search.deletes[delete.file as usize], &entry.file) {
                        positions.insert(first_position + index as u64);
                    }
                    true
                })
            })?;
            self.scanned.insert(entry.file.path.clone(), positions);
        }
        Ok(())
    }
}

impl Search<'_> {
    /// The data files whose partition and bounds allow a match.
    fn candidates<'a>(&self, live: &[&'a ManifestEntry]) -> Vec<&'a ManifestEntry> {
        let mut by_partition: HashMap<_, Vec<&ContentFile>> = HashMap::default();
        for deletes in self.deletes {
            by_partition.entry(&deletes.partition).or_default().push(deletes);
        }
        let spec = self.deletes[0].spec;
        let has_one_spec = self.deletes.iter().all(|deletes| deletes.spec == spec);

        let may_match = |data: &ContentFile| {
            let deletes = if has_one_spec && data.spec == spec {
                by_partition.get(&data.partition).map_or(&[][..], Vec::as_slice)
            } else {
                self.deletes
            };
            deletes.iter().any(|deletes| may_share_keys(&self.table.metadata, data, deletes))
        };
        live.iter()
            .copied()
            .filter(|entry| entry.file.content == Content::Data && may_match(&entry.file))
            .collect()
    }

    /// A predicate that all keys of a delete file satisfy.
    fn key_range(&self, deletes: &ContentFile) -> Predicate {
        let mut conditions = Vec::new();
        for (index, (field, column)) in self.key.columns.iter().enumerate() {
            let condition = |comparison, bounds| {
                let value = of_bound(bound(bounds, column.id)?, &column.data_type)?;
                let value = constant_array(&value, column, &field.data_type)
                    .ok()
                    .filter(|value| value.is_valid(0))?;
                Some(Predicate::column(index, Domain::compared(comparison, &value)?))
            };
            if deletes.nulls.contains(&(column.id, 0)) {
                conditions.extend(condition(Comparison::GreaterOrEqual, &deletes.lower));
                conditions.extend(condition(Comparison::LessOrEqual, &deletes.upper));
            }
        }
        Predicate::all(conditions)
    }

    fn open(&self, deletes: &ContentFile) -> OperatorResult<DataFileReader> {
        DataFileReader::open_whole(self.table, &deletes.path, &self.key.columns)
    }

    /// Passes each batch of encoded keys to `on_batch`, after the position of its first row.
    fn for_each_batch(
        &self,
        mut reader: DataFileReader,
        mut on_batch: impl FnMut(u64, &[&[u8]]) -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        while let Some(chunk) = reader.next()? {
            interrupt::check()?;
            let rows = self.key.converter.convert_columns(&chunk.columns)?;
            let keys: Vec<&[u8]> = rows.iter().map(|row| row.data()).collect();
            on_batch(chunk.first, &keys)?;
        }
        Ok(())
    }
}
