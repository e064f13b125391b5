//! Applies a snapshot's delete files and deletion vectors. A reader holds the deletes of one partition, plus
//! the global deletes. Their keys spill to local disk.
//!
//! Invariant: a row is deleted if a delete file of its partition lists the row's position and has at least
//! the row's sequence number, or lists its key and has a higher sequence number.

use std::collections::HashMap;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray};
use arrow::datatypes::Int64Type;
use arrow::row::{RowConverter, SortField};
use roaring::RoaringTreemap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_types::schema::Field;

use super::super::format::literal::Partition;
use super::super::format::manifest::{Content, ContentFile, ManifestEntry};
use super::super::format::schema::{Column, position_columns};
use super::super::key_map::KeyMap;
use super::super::puffin::decode_vector;
use super::super::table::Table;
use super::plan::{FileScanTask, check_readable};
use super::rows::{Chunk, DataFileReader, lossless_fields};

/// The keys of equality deletes spill at this size, whatever the memory budget is.
const MAX_KEY_BYTES: usize = 512 << 20;

/// The partition spec and partition to which a delete file applies; `None` for a global delete.
type DeleteScope = Option<(i32, Partition)>;

/// Row positions, by the path of their data file.
pub(in crate::iceberg) type PositionsByFile = HashMap<String, RoaringTreemap>;

pub(super) struct Deletes {
    pub(super) snapshot: i64,
    /// The delete files by scope.
    files: HashMap<DeleteScope, Vec<ManifestEntry>>,
    global: LoadedDeletes,
    current_partition: Option<(DeleteScope, LoadedDeletes)>,
}

/// The position and equality deletes that were read from a set of delete files.
#[derive(Default)]
pub(in crate::iceberg) struct LoadedDeletes {
    /// The position deletes by data file path, each with its sequence number.
    positions: HashMap<String, Vec<(i64, RoaringTreemap)>>,
    keys: Vec<EqualityDeleteSet>,
}

/// Equality deletes on one set of columns: each key with the sequence number of its latest delete.
struct EqualityDeleteSet {
    key: KeyColumns,
    deleted: KeyMap,
    newest_sequence: i64,
}

/// The columns that an equality delete file compares, and their encoding as one key.
pub(in crate::iceberg) struct KeyColumns {
    pub(in crate::iceberg) columns: Vec<(Field, Column)>,
    pub(in crate::iceberg) converter: RowConverter,
}

impl Deletes {
    pub(super) fn for_snapshot(table: &Table, snapshot: i64) -> OperatorResult<Self> {
        let mut files: HashMap<DeleteScope, Vec<_>> = HashMap::new();
        for manifest in table.manifests(table.snapshot(snapshot)?)?.iter().filter(|m| m.has_deletes) {
            let spec = table.metadata.spec_of(manifest.spec).map_err(|reason| table.fatal_error(reason))?;
            table.for_each_live_entry(manifest, |entry| {
                let ContentFile {
                    content,
                    path,
                    format,
                    partition,
                    equality_ids,
                    key_metadata,
                    referenced,
                    ..
                } = entry.file;
                let scope = (spec.is_partitioned() || content == Content::PositionDeletes)
                    .then_some((spec.id, partition));
                let file = ContentFile {
                    content,
                    path,
                    format,
                    equality_ids,
                    key_metadata,
                    referenced,
                    ..ContentFile::default()
                };
                files.entry(scope).or_default().push(ManifestEntry { file, ..entry });
            })?;
        }
        let global = LoadedDeletes::of(table, files.get(&None))?;
        Ok(Self { snapshot, files, global, current_partition: None })
    }

    /// Loads the deletes of a task's partition, unless they are already loaded.
    pub(super) fn load_partition(&mut self, table: &Table, task: &FileScanTask) -> OperatorResult<()> {
        let is_task_partition =
            |(spec, partition): &(i32, Partition)| *spec == task.spec && *partition == task.partition;
        if !self
            .current_partition
            .as_ref()
            .is_some_and(|(scope, _)| scope.as_ref().is_some_and(is_task_partition))
        {
            let scope = Some((task.spec, task.partition.clone()));
            self.current_partition = None;
            let loaded = LoadedDeletes::of(table, self.files.get(&scope))?;
            self.current_partition = Some((scope, loaded));
        }
        Ok(())
    }

    fn keys(&self, task: &FileScanTask) -> impl Iterator<Item = &EqualityDeleteSet> {
        let current_partition = self.current_partition.iter().flat_map(|(_, loaded)| &loaded.keys);
        self.global.keys.iter().chain(current_partition).filter(|keys| keys.newest_sequence > task.sequence)
    }

    /// The key columns that must be read from a task's file to apply the equality deletes.
    pub(super) fn equality_columns(&self, task: &FileScanTask) -> Vec<(Field, Column)> {
        self.keys(task).flat_map(|keys| keys.key.columns.clone()).collect()
    }

    /// Returns which rows of a chunk are not deleted. The key columns must follow its first `width` columns.
    pub(super) fn live_rows(
        &self,
        task: &FileScanTask,
        chunk: &Chunk,
        mut width: usize,
    ) -> OperatorResult<BooleanArray> {
        let mut is_live = vec![true; chunk.rows];
        for positions in
            self.current_partition.iter().flat_map(|(_, loaded)| loaded.positions(&task.path, task.sequence))
        {
            (chunk.first..)
                .zip(&mut is_live)
                .for_each(|(position, is_live)| *is_live &= !positions.contains(position));
        }
        for keys in self.keys(task) {
            let sequences = keys.delete_sequences(&chunk.columns[width..width + keys.key.columns.len()])?;
            width += keys.key.columns.len();
            for (sequence, is_live) in sequences.into_iter().zip(&mut is_live) {
                *is_live &= sequence <= task.sequence;
            }
        }
        Ok(is_live.into())
    }
}

impl LoadedDeletes {
    fn of(table: &Table, files: Option<&Vec<ManifestEntry>>) -> OperatorResult<Self> {
        let mut loaded = Self::default();
        for entry in files.into_iter().flatten() {
            loaded.add(table, entry)?;
        }
        Ok(loaded)
    }

    pub(in crate::iceberg) fn add(&mut self, table: &Table, entry: &ManifestEntry) -> OperatorResult<()> {
        if entry.file.content == Content::EqualityDeletes {
            return self.add_keys(table, &entry.file, entry.sequence);
        }
        for (path, positions) in read_positions(table, entry)? {
            self.positions.entry(path).or_default().push((entry.sequence, positions));
        }
        Ok(())
    }

    fn add_keys(&mut self, table: &Table, file: &ContentFile, sequence: i64) -> OperatorResult<()> {
        check_readable(table, file)?;
        let has_same_columns = |keys: &EqualityDeleteSet| {
            keys.key.columns.iter().map(|(_, column)| &column.id).eq(&file.equality_ids)
        };
        let at = self.keys.iter().position(has_same_columns).unwrap_or(self.keys.len());
        if at == self.keys.len() {
            let deleted = KeyMap::new(StateMemory::of_process(), MAX_KEY_BYTES);
            self.keys.push(EqualityDeleteSet {
                key: KeyColumns::of(table, file)?,
                deleted,
                newest_sequence: sequence,
            });
        }

        let keys = &mut self.keys[at];
        keys.newest_sequence = keys.newest_sequence.max(sequence);
        let mut reader = DataFileReader::open_whole(table, &file.path, &keys.key.columns)?;
        while let Some(chunk) = reader.next()? {
            interrupt::check()?;
            let rows = keys.key.converter.convert_columns(&chunk.columns)?;
            keys.deleted.insert(&Vec::from_iter(&rows), sequence)?;
        }
        Ok(())
    }

    /// The position deletes that apply to the data file with this path and sequence number.
    pub(in crate::iceberg) fn positions<'a>(
        &'a self,
        path: &str,
        sequence: i64,
    ) -> impl Iterator<Item = &'a RoaringTreemap> + use<'a> {
        let files = self.positions.get(path).into_iter().flatten();
        files.filter(move |(deleted_at, _)| *deleted_at >= sequence).map(|(_, positions)| positions)
    }

    /// Reads the keys of a data file, and returns the positions of the rows that equality deletes apply to.
    pub(in crate::iceberg) fn find_deleted_keys(
        &self,
        table: &Table,
        data: &ManifestEntry,
    ) -> OperatorResult<RoaringTreemap> {
        let mut positions = RoaringTreemap::new();
        for keys in self.keys.iter().filter(|keys| keys.newest_sequence > data.sequence) {
            let mut reader = DataFileReader::of_entry(table, data, &keys.key.columns)?;
            while let Some(chunk) = reader.next()? {
                let rows = (chunk.first..).zip(keys.delete_sequences(&chunk.columns)?);
                positions.extend(
                    rows.filter(|(_, sequence)| *sequence > data.sequence).map(|(position, _)| position),
                );
            }
        }
        Ok(positions)
    }
}

/// Reads a position delete file or a deletion vector.
pub(in crate::iceberg) fn read_positions(
    table: &Table,
    entry: &ManifestEntry,
) -> OperatorResult<PositionsByFile> {
    let file = &entry.file;
    check_readable(table, file)?;
    if let Some(blob) = entry.vector {
        let corrupt = |reason: &str| {
            table.fatal_error(format!("the deletion vector {} is corrupt: {reason}", entry.id()))
        };
        let data_file = file.referenced.clone().ok_or_else(|| corrupt("it refers to no data file"))?;
        let positions =
            decode_vector(&table.storage.read_blob(&file.path, blob)?).map_err(|reason| corrupt(&reason))?;
        return Ok(HashMap::from([(data_file, positions)]));
    }

    let mut rows =
        DataFileReader::open_whole(table, &file.path, &lossless_fields(table, position_columns())?)?;
    let mut found: HashMap<String, RoaringTreemap> = HashMap::new();
    while let Some(Chunk { columns, .. }) = rows.next()? {
        if columns.iter().any(|column| column.null_count() > 0) {
            return Err(table.fatal_error(format!(
                "position delete file {} has a NULL file path or position",
                file.path
            )));
        }
        let paths = columns[0].as_string::<i32>();
        let positions = columns[1].as_primitive::<Int64Type>();
        let mut start = 0;
        while start < paths.len() {
            let path = paths.value(start);
            let end = (start..paths.len()).find(|row| paths.value(*row) != path).unwrap_or(paths.len());
            let run = positions.values()[start..end].iter().map(|position| *position as u64);
            let sorted = RoaringTreemap::from_sorted_iter(run.clone());
            *found.entry(path.to_owned()).or_default() |= sorted.unwrap_or_else(|_| run.collect());
            start = end;
        }
    }
    Ok(found)
}

impl EqualityDeleteSet {
    /// The sequence number of the latest delete of each row's key.
    fn delete_sequences(&self, columns: &[ArrayRef]) -> OperatorResult<Vec<i64>> {
        let rows = self.key.converter.convert_columns(columns)?;
        self.deleted.get(&Vec::from_iter(&rows))
    }
}

impl KeyColumns {
    pub(in crate::iceberg) fn of(table: &Table, file: &ContentFile) -> OperatorResult<Self> {
        let schemas = || [&table.metadata.schema].into_iter().chain(table.metadata.schemas.iter().rev());
        let column =
            |id: &i32| schemas().flat_map(|schema| &schema.columns).find(|column| column.id == *id).cloned();
        let columns: Option<Vec<Column>> = file.equality_ids.iter().map(column).collect();
        let columns = columns.filter(|columns| !columns.is_empty()).ok_or_else(|| {
            table.fatal_error(format!(
                "{} has equality deletes on nested fields, which is not supported: compact the table \
                 (rewrite_data_files in Spark)",
                file.path
            ))
        })?;
        let columns = lossless_fields(table, columns)?;
        let types = columns.iter().map(|(field, _)| SortField::new(field.data_type.to_arrow()));
        Ok(Self { converter: RowConverter::new(types.collect())?, columns })
    }
}
