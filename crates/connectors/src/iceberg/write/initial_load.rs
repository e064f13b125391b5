//! Omits the equality deletes of keys that the table does not have, as long as a job mostly adds new keys.
//! It serves the jobs that do not [resolve](super::resolve) their deletes to positions.
//!
//! An upsert deletes its key first, so a load would otherwise leave as many deletes as rows. A writer cannot
//! know that a key is new, because other jobs may commit before it. So the committer decides, from the parent
//! snapshot of its commit. It uses column bounds where possible, and otherwise an index of the data files'
//! keys.
//!
//! Invariant: a delete is omitted only if no live data file that it applies to has its key. The index is a
//! cache, and may also contain keys that the table no longer has.

use std::collections::HashSet;

use arrow::array::{ArrayRef, BooleanArray};
use arrow::compute::filter;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::spill::memory::StateMemory;
use xxhash_rust::xxh3::xxh3_64;

use super::file::{Layout, OpenFile};
use super::listing::{FileListing, may_share_keys};
use crate::iceberg::format::manifest::{Content, ContentFile, ManifestEntry};
use crate::iceberg::key_map::{KeyMap, NO_SEQUENCE};
use crate::iceberg::random_uuid;
use crate::iceberg::read::{DataFileReader, KeyColumns};
use crate::iceberg::table::Table;

const MAX_INDEX_BYTES: usize = 128 << 20;
/// A commit may index this many rows, plus [`INDEXED_ROWS_PER_KEY`] for each of its keys. That bounds the
/// commit's latency.
const INDEXED_ROWS_PER_COMMIT: i64 = 2_000_000;
const INDEXED_ROWS_PER_KEY: i64 = 8;
/// The initial load ends when a commit would have to index more than this many rows per key.
const MAX_UNINDEXED_ROWS_PER_KEY: i64 = 1_000;
/// The initial load ends when the fraction of a commit's keys that already exist in the table exceeds
/// `1 / KEYS_PER_UPDATE`.
const KEYS_PER_UPDATE: i64 = 10;
/// The initial load ends when a commit would compare the bounds of more than this many pairs of files.
const MAX_FILE_PAIRS: usize = 10_000_000;

#[derive(Default)]
pub(super) struct InitialLoad {
    has_ended: bool,
    listing: FileListing,
    index: Option<KeyIndex>,
}

/// The hashes of all keys in some data files.
struct KeyIndex {
    key: KeyColumns,
    hashes: KeyMap,
    files: HashSet<String>,
    indexed_row_count: i64,
}

impl InitialLoad {
    /// Returns a commit's files, with equality delete files omitted or replaced by smaller ones. Returns
    /// `None` if the commit must keep all its files.
    pub(super) fn prune(
        &mut self,
        table: &Table,
        branch: &str,
        files: &[ContentFile],
    ) -> Option<Vec<ContentFile>> {
        if self.has_ended {
            return None;
        }

        let pruned = self.try_prune(table, branch, files).unwrap_or_else(|error| {
            tracing::info!("committing all equality deletes, because their keys cannot be checked: {error}");
            self.index = None;
            self.has_ended = !error.is_recoverable();
            None
        });
        if self.has_ended {
            *self = Self { has_ended: true, ..Self::default() };
        }
        pruned
    }

    fn try_prune(
        &mut self,
        table: &Table,
        branch: &str,
        files: &[ContentFile],
    ) -> OperatorResult<Option<Vec<ContentFile>>> {
        let (deletes, other_files): (Vec<_>, Vec<_>) =
            files.iter().partition(|file| file.content == Content::EqualityDeletes);
        let Some(first) = deletes.first() else { return Ok(None) };
        let key_count: i64 = deletes.iter().map(|file| file.records).sum();

        self.listing.key_ids.extend(&first.equality_ids);
        self.listing.refresh(table, branch)?;
        let mut data: Vec<&ManifestEntry> =
            self.listing.entries().filter(|entry| entry.file.content == Content::Data).collect();
        if data.len() * deletes.len() > MAX_FILE_PAIRS
            || deletes.iter().any(|file| file.equality_ids != first.equality_ids)
        {
            self.has_ended = true;
            return Ok(None);
        }

        // Compacted files are indexed again, so rebuild the index once it is much larger than the table.
        let key = KeyColumns::of(table, first)?;
        let max_rows = row_count(&data).saturating_mul(4).max(INDEXED_ROWS_PER_COMMIT);
        self.index.take_if(|index| index.key.columns != key.columns || index.indexed_row_count > max_rows);
        let index = self.index.get_or_insert_with(|| KeyIndex::new(key));

        let overlaps =
            |entry: &ManifestEntry, file: &ContentFile| may_share_keys(&table.metadata, &entry.file, file);
        data.retain(|entry| deletes.iter().any(|file| overlaps(entry, file)));
        let unindexed: Vec<&ManifestEntry> =
            data.iter().copied().filter(|entry| !index.files.contains(&entry.file.path)).collect();
        if row_count(&unindexed) > INDEXED_ROWS_PER_COMMIT.max(key_count * MAX_UNINDEXED_ROWS_PER_KEY) {
            self.has_ended = true;
            return Ok(None);
        }

        let row_limit = index.indexed_row_count + INDEXED_ROWS_PER_COMMIT + key_count * INDEXED_ROWS_PER_KEY;
        for entry in unindexed {
            if index.indexed_row_count > row_limit {
                return Ok(None);
            }
            index.index_file(table, entry)?;
        }

        let mut pruned_deletes = Vec::new();
        let mut update_count = 0;
        for file in deletes.into_iter().filter(|file| data.iter().any(|entry| overlaps(entry, file))) {
            let pruned_file = index.copy_indexed_keys(table, file)?;
            update_count += pruned_file.rows as i64;
            if update_count * KEYS_PER_UPDATE > key_count {
                self.has_ended = true;
                return Ok(None);
            }
            if pruned_file.rows > 0 {
                pruned_deletes.push((file, pruned_file));
            }
        }

        let mut pruned: Vec<ContentFile> = other_files.into_iter().cloned().collect();
        for (file, pruned_file) in pruned_deletes {
            pruned.push(ContentFile {
                spec: file.spec,
                partition: file.partition.clone(),
                ..pruned_file.close(&table.storage)?
            });
        }
        Ok(Some(pruned))
    }
}

fn row_count(entries: &[&ManifestEntry]) -> i64 {
    entries.iter().map(|entry| entry.file.records).fold(0, i64::saturating_add)
}

impl KeyIndex {
    fn new(key: KeyColumns) -> Self {
        Self {
            key,
            hashes: KeyMap::new(StateMemory::of_process(), MAX_INDEX_BYTES),
            files: HashSet::new(),
            indexed_row_count: 0,
        }
    }

    fn hash_keys(&self, columns: &[ArrayRef]) -> OperatorResult<Vec<[u8; 8]>> {
        interrupt::check()?;
        let keys = self.key.converter.convert_columns(columns)?;
        Ok(keys.iter().map(|key| xxh3_64(key.data()).to_le_bytes()).collect())
    }

    fn index_file(&mut self, table: &Table, data: &ManifestEntry) -> OperatorResult<()> {
        let mut reader = DataFileReader::of_entry(table, data, &self.key.columns)?;
        while let Some(chunk) = reader.next()? {
            let hashes = self.hash_keys(&chunk.columns)?;
            self.hashes.insert(&hashes, 0)?;
            self.indexed_row_count += chunk.rows as i64;
        }
        self.files.insert(data.file.path.clone());
        Ok(())
    }

    /// Copies the indexed keys of an equality delete file to a new file, which is not stored yet.
    fn copy_indexed_keys(&self, table: &Table, deletes: &ContentFile) -> OperatorResult<OpenFile> {
        let columns = self.key.columns.iter().map(|(_, column)| column.clone()).collect();
        let layout = Layout::new(table, Content::EqualityDeletes, columns, "")?;
        let directory = deletes.path.rsplit_once('/').map_or("", |(directory, _)| directory);
        let mut pruned_file = OpenFile::new(&layout, format!("{directory}/{:032x}.parquet", random_uuid()?));

        let mut reader = DataFileReader::open_whole(table, &deletes.path, &self.key.columns)?;
        while let Some(chunk) = reader.next()? {
            let sequences = self.hashes.get(&self.hash_keys(&chunk.columns)?)?;
            let is_indexed: BooleanArray =
                sequences.iter().map(|sequence| Some(*sequence != NO_SEQUENCE)).collect();
            if is_indexed.true_count() > 0 {
                let columns = chunk.columns.iter().map(|column| filter(column, &is_indexed));
                pruned_file.write(&layout.batch(&columns.collect::<Result<Vec<_>, _>>()?)?)?;
            }
        }
        Ok(pruned_file)
    }
}
