//! Writes the files that replace a partition's small data files and its delete files.
//!
//! Invariant: afterwards the partition needs no equality delete of the snapshot that was read, and each
//! position delete file refers to one live data file.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::BooleanArray;
use arrow::compute::filter_record_batch;
use roaring::RoaringTreemap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::concurrent_deletes::{ConcurrentDeletes, MovedRows, RowMoves};
use super::options::CompactionOptions;
use super::policy::{DataFileStats, delete_merge_count, file_groups};
use crate::iceberg::format::literal::Partition;
use crate::iceberg::format::manifest::{Content, ContentFile, ManifestEntry};
use crate::iceberg::format::schema::{Column, lineage_columns};
use crate::iceberg::read::{DataFileReader, LoadedDeletes, lossless_fields, read_positions};
use crate::iceberg::table::Table;
use crate::iceberg::write::listing::{is_global_delete, may_share_keys, referenced_file};
use crate::iceberg::write::position_deletes::{DeletedRows, uses_vectors, write_deletes};
use crate::iceberg::write::writer::OpenTableWriter;

/// The uncommitted changes to one partition. Dropping it deletes the new files, unless they may be committed.
pub(super) struct PartitionRewrite {
    table: Arc<Table>,
    pub(super) spec: i32,
    pub(super) partition: Partition,
    /// All files that the partition had, by entry id.
    pub(super) inputs: HashMap<String, InputFile>,
    /// The files to remove, by entry id.
    pub(super) removed: HashMap<String, ContentFile>,
    pub(super) added: Vec<ManifestEntry>,
    pub(super) concurrent_deletes: ConcurrentDeletes,
    pub(super) codec: String,
    /// Whether equality deletes have become position deletes.
    pub(super) converts_deletes: bool,
    pub(super) may_be_committed: bool,
}

pub(super) struct InputFile {
    pub(super) first_row_id: Option<i64>,
    /// The only data file that these position deletes refer to.
    pub(super) referenced_file: Option<String>,
}

impl InputFile {
    fn of(entry: &ManifestEntry) -> Self {
        Self {
            first_row_id: entry.first_row_id,
            referenced_file: referenced_file(&entry.file).map(str::to_owned),
        }
    }
}

impl PartitionRewrite {
    fn remove(&mut self, entries: &[&ManifestEntry]) {
        self.removed.extend(entries.iter().map(|entry| (entry.id().into_owned(), entry.file.clone())));
    }
}

impl Drop for PartitionRewrite {
    fn drop(&mut self) {
        if !self.may_be_committed {
            self.table.remove_unused(self.added.iter().map(|entry| &entry.file.path));
        }
    }
}

/// A data file and its deleted rows.
struct DataFile<'a> {
    entry: &'a ManifestEntry,
    /// The position delete files that refer only to this file, smallest first.
    own_deletes: Vec<&'a ManifestEntry>,
    /// The positions of the deleted rows that `own_deletes` does not list yet.
    new_positions: RoaringTreemap,
    has_equality_deletes: bool,
    delete_file_count: usize,
    is_rewritten: bool,
}

/// The state that the partitions of a pass share.
pub(super) struct Rewriter<'a> {
    table: &'a Arc<Table>,
    options: &'a CompactionOptions,
    global_delete_files: Vec<&'a ManifestEntry>,
    global_deletes: LoadedDeletes,
    /// `rewrite-all` applies to the files that were added up to this sequence number.
    first_sequence: i64,
    is_cancelled: &'a AtomicBool,
    rewritten_bytes: i64,
    /// Whether the byte limit has left files for the next pass.
    pub(super) has_skipped_files: bool,
}

pub(super) fn check_cancelled(is_cancelled: &AtomicBool) -> OperatorResult<()> {
    if is_cancelled.load(Ordering::Relaxed) {
        return Err(OperatorError::fatal("the compaction was cancelled"));
    }
    Ok(())
}

fn load_deletes(
    table: &Table,
    entries: &[&ManifestEntry],
    is_cancelled: &AtomicBool,
) -> OperatorResult<LoadedDeletes> {
    let mut deletes = LoadedDeletes::default();
    for entry in entries {
        check_cancelled(is_cancelled)?;
        deletes.add(table, entry)?;
    }
    Ok(deletes)
}

impl<'a> Rewriter<'a> {
    pub(super) fn new(
        table: &'a Arc<Table>,
        options: &'a CompactionOptions,
        global_delete_files: Vec<&'a ManifestEntry>,
        first_sequence: i64,
        is_cancelled: &'a AtomicBool,
    ) -> OperatorResult<Self> {
        let global_deletes = load_deletes(table, &global_delete_files, is_cancelled)?;
        Ok(Self {
            table,
            options,
            global_delete_files,
            global_deletes,
            first_sequence,
            is_cancelled,
            rewritten_bytes: 0,
            has_skipped_files: false,
        })
    }

    /// Compacts a partition, given all its files. There must be at least one.
    pub(super) fn rewrite(
        &mut self,
        mut entries: Vec<&'a ManifestEntry>,
    ) -> OperatorResult<PartitionRewrite> {
        entries.sort_by_key(|entry| (entry.sequence, &entry.file.path));
        let mut rewrite = PartitionRewrite {
            table: self.table.clone(),
            spec: entries[0].file.spec,
            partition: entries[0].file.partition.clone(),
            inputs: entries.iter().map(|entry| (entry.id().into_owned(), InputFile::of(entry))).collect(),
            concurrent_deletes: ConcurrentDeletes::default(),
            codec: self.options.codec.clone(),
            removed: HashMap::new(),
            added: Vec::new(),
            converts_deletes: false,
            may_be_committed: false,
        };
        if rewrite.inputs.len() < entries.len() {
            return Err(self
                .table
                .fatal_error("a file is listed twice: rewrite the table with INSERT OVERWRITE"));
        }

        let mut files = self.resolve_deletes(&entries, &mut rewrite)?;
        let stats: Vec<DataFileStats> = files.iter().map(|file| self.stats(file)).collect();
        for group in file_groups(&stats, self.options) {
            if self.rewritten_bytes >= self.options.max_bytes {
                self.has_skipped_files = true;
                break;
            }

            let mut writer =
                OpenTableWriter::for_compaction(self.table.clone(), self.columns(), &self.options.codec)?;
            for index in group {
                let file = &mut files[index];
                self.copy_live_rows(file, &mut writer, &mut rewrite)?;
                self.rewritten_bytes += file.entry.file.bytes;
                file.is_rewritten = true;
                rewrite.remove(&[file.entry]);
                rewrite.remove(&file.own_deletes);
            }
            let closed = writer.close_files();
            rewrite.added.extend(writer.take_closed().into_iter().map(ManifestEntry::added));
            closed?;
        }

        for file in files.iter().filter(|file| !file.is_rewritten) {
            self.write_position_deletes(file, &mut rewrite)?;
        }
        Ok(rewrite)
    }

    /// Finds the deleted rows of each data file. Removes all delete files except those in a data file's
    /// `own_deletes`.
    fn resolve_deletes(
        &self,
        entries: &[&'a ManifestEntry],
        rewrite: &mut PartitionRewrite,
    ) -> OperatorResult<Vec<DataFile<'a>>> {
        let metadata = &self.table.metadata;
        let mut data = Vec::new();
        let mut shared_delete_files = Vec::new();
        let mut by_data_file: HashMap<&str, Vec<&ManifestEntry>> = HashMap::new();
        for &entry in entries {
            match (entry.file.content, referenced_file(&entry.file)) {
                (Content::Data, _) => data.push(entry),
                (Content::PositionDeletes, Some(path)) => by_data_file.entry(path).or_default().push(entry),
                _ => shared_delete_files.push(entry),
            }
        }

        rewrite.remove(&shared_delete_files);
        shared_delete_files.retain(|entry| !is_global_delete(metadata, &entry.file));
        let shared_deletes = load_deletes(self.table, &shared_delete_files, self.is_cancelled)?;

        let mut files = Vec::new();
        for entry in data {
            let path = entry.file.path.as_str();
            let (mut own_deletes, stale): (Vec<&ManifestEntry>, Vec<&ManifestEntry>) = by_data_file
                .remove(path)
                .into_iter()
                .flatten()
                .partition(|deletes| deletes.sequence >= entry.sequence);
            own_deletes.sort_by_key(|deletes| deletes.file.records);
            rewrite.remove(&stale);

            let mut new_positions = RoaringTreemap::new();
            let mut delete_file_count = own_deletes.len();
            for (delete_files, deletes) in
                [(&self.global_delete_files, &self.global_deletes), (&shared_delete_files, &shared_deletes)]
            {
                let applicable = delete_files.iter().filter(|deletes| {
                    deletes.file.content == Content::EqualityDeletes
                        && deletes.sequence > entry.sequence
                        && may_share_keys(metadata, &entry.file, &deletes.file)
                });
                let count = applicable.count();
                if count > 0 {
                    check_cancelled(self.is_cancelled)?;
                    new_positions |= deletes.find_deleted_keys(self.table, entry)?;
                    delete_file_count += count;
                }
            }
            let has_equality_deletes = !new_positions.is_empty();

            for positions in shared_deletes.positions(path, entry.sequence) {
                new_positions |= positions;
                delete_file_count += 1;
            }
            if !new_positions.is_empty() {
                new_positions -= self.deleted_positions(entry, &own_deletes, rewrite)?;
            }

            files.push(DataFile {
                entry,
                own_deletes,
                new_positions,
                has_equality_deletes,
                delete_file_count,
                is_rewritten: false,
            });
        }

        by_data_file.values().for_each(|dangling| rewrite.remove(dangling));
        Ok(files)
    }

    fn stats(&self, file: &DataFile<'_>) -> DataFileStats {
        let ManifestEntry { file: data, file_sequence, sequence, .. } = file.entry;
        let own_rows: f64 = file.own_deletes.iter().map(|deletes| deletes.file.records as f64).sum();
        let is_old = file_sequence.unwrap_or(*sequence) <= self.first_sequence;
        let has_old_spec = self.options.is_on_demand && data.spec != self.table.metadata.spec.id;
        DataFileStats {
            bytes: data.bytes,
            deleted_ratio: (own_rows + file.new_positions.len() as f64) / data.records.max(1) as f64,
            // Ignore the delete file count of newly written files, so that a procedure call ends even if new
            // deletes keep arriving.
            delete_files: if is_old { file.delete_file_count } else { 0 },
            is_forced: is_old && (self.options.rewrites_all || has_old_spec),
        }
    }

    /// The rows of a data file that these position delete files list.
    fn deleted_positions(
        &self,
        data: &ManifestEntry,
        deletes: &[&ManifestEntry],
        rewrite: &mut PartitionRewrite,
    ) -> OperatorResult<RoaringTreemap> {
        let mut positions = RoaringTreemap::new();
        for entry in deletes {
            positions |= read_positions(self.table, entry)?.remove(&data.file.path).unwrap_or_default();
        }
        *rewrite.concurrent_deletes.known_deletes.entry(data.file.path.clone()).or_default() |= &positions;
        Ok(positions)
    }

    /// The columns of the new files. In format version 3, a row retains its lineage.
    fn columns(&self) -> Vec<Column> {
        let mut columns = self.table.metadata.schema.columns.clone();
        if self.table.metadata.version >= 3 {
            columns.extend(lineage_columns());
        }
        columns
    }

    fn copy_live_rows(
        &self,
        file: &DataFile<'_>,
        writer: &mut OpenTableWriter,
        rewrite: &mut PartitionRewrite,
    ) -> OperatorResult<()> {
        let deleted = self.deleted_positions(file.entry, &file.own_deletes, rewrite)? | &file.new_positions;
        let columns = lossless_fields(self.table, self.columns())?;
        let mut moves = RowMoves::new();
        let mut reader = DataFileReader::of_entry(self.table, file.entry, &columns)?;
        while let Some(chunk) = reader.next()? {
            check_cancelled(self.is_cancelled)?;
            let positions = (chunk.first..).take(chunk.rows);
            let is_live: Vec<bool> = positions.map(|position| !deleted.contains(position)).collect();
            let live_positions: Vec<u64> = (chunk.first..)
                .zip(&is_live)
                .filter(|(_, is_live)| **is_live)
                .map(|(position, _)| position)
                .collect();
            let batch =
                filter_record_batch(&writer.layout().batch(&chunk.columns)?, &BooleanArray::from(is_live))?;

            writer.copy(&batch, |path, first_new_position, rows| {
                let moved = moves.entry(path.clone()).or_insert_with(|| MovedRows {
                    old_positions: RoaringTreemap::new(),
                    first_new_position,
                });
                let old_positions = rows.iter().map(|row| live_positions[*row as usize]);
                moved.old_positions.append(old_positions).expect("rows are copied in order");
            })?;
            writer.enforce_memory_limit()?;
            rewrite.added.extend(writer.take_closed().into_iter().map(ManifestEntry::added));
        }
        rewrite.concurrent_deletes.moves.insert(file.entry.file.path.clone(), moves);
        Ok(())
    }

    fn write_position_deletes(
        &self,
        file: &DataFile<'_>,
        rewrite: &mut PartitionRewrite,
    ) -> OperatorResult<()> {
        let row_counts: Vec<u64> =
            file.own_deletes.iter().map(|entry| entry.file.records.unsigned_abs()).collect();
        let mut merge_count = delete_merge_count(&row_counts, file.new_positions.len());
        if merge_count == 0 && file.new_positions.is_empty() {
            return Ok(());
        }
        if uses_vectors(self.table) {
            merge_count = row_counts.len();
        }

        let merged = &file.own_deletes[..merge_count];
        let positions = self.deleted_positions(file.entry, merged, rewrite)? | &file.new_positions;
        rewrite.remove(merged);

        check_cancelled(self.is_cancelled)?;
        let deletes = vec![DeletedRows { data: &file.entry.file, positions }];
        let written = write_deletes(self.table, deletes, &self.options.codec)?;
        rewrite.converts_deletes |= file.has_equality_deletes;
        rewrite.added.extend(written.into_iter().map(|deletes| deletes.entry));
        Ok(())
    }
}
