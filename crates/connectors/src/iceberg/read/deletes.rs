//! Applies a snapshot's position and equality delete files. A reader holds the deletes of one partition, plus
//! the global deletes.
//!
//! Invariant: a row is deleted if a delete file of its partition lists its position and is not older than the
//! row, or lists its key and is newer.

use std::collections::HashMap;

use arrow::array::{Array, AsArray, BooleanArray};
use arrow::datatypes::Int64Type;
use arrow::row::{RowConverter, SortField};
use roaring::RoaringTreemap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::schema::Field;

use super::super::format::literal::Partition;
use super::super::format::manifest::{Content, ContentFile};
use super::super::format::schema::{Column, position_columns};
use super::super::table::Table;
use super::plan::{FileScanTask, check_readable};
use super::rows::{Chunk, DataFileReader};

/// Maximum memory for the equality-delete keys that a reader holds. Each key also counts a fixed overhead.
const MAX_KEY_BYTES: usize = 2 << 30;
const ENTRY_BYTES: usize = 48;

/// The partition spec and partition to which a delete file applies; `None` for a global delete.
type DeleteScope = Option<(i32, Partition)>;

pub(super) struct Deletes {
    pub(super) snapshot: i64,
    /// Each with its sequence number.
    files: HashMap<DeleteScope, Vec<(i64, ContentFile)>>,
    of_all: LoadedDeletes,
    of_partition: Option<(DeleteScope, LoadedDeletes)>,
}

#[derive(Default)]
struct LoadedDeletes {
    /// By the path of a file of rows and the sequence number of the deletes.
    places: HashMap<String, Vec<(i64, RoaringTreemap)>>,
    keys: Vec<EqualityDeleteSet>,
    bytes: usize,
}

/// Equality deletes on one set of columns: each key with the sequence number of its latest delete.
struct EqualityDeleteSet {
    columns: Vec<(Field, Column)>,
    converter: RowConverter,
    deleted: HashMap<Box<[u8]>, i64>,
    newest: i64,
}

impl Deletes {
    pub(super) fn of(table: &Table, snapshot: i64) -> OperatorResult<Self> {
        let mut files: HashMap<DeleteScope, Vec<_>> = HashMap::new();
        for manifest in table.manifests(table.snapshot(snapshot)?)?.iter().filter(|m| m.has_deletes) {
            let spec = table.metadata.spec_of(manifest.spec).map_err(|why| table.wrong(why))?;
            table.live(manifest, |entry| {
                let ContentFile { content, path, format, partition, equality_ids, key_metadata, .. } =
                    entry.file;
                let scope = (spec.is_partitioned() || content == Content::PositionDeletes)
                    .then_some((spec.id, partition));
                let file = ContentFile {
                    content,
                    path,
                    format,
                    equality_ids,
                    key_metadata,
                    ..ContentFile::default()
                };
                files.entry(scope).or_default().push((entry.sequence, file));
            })?;
        }
        let of_all = LoadedDeletes::of(table, files.get(&None), 0)?;
        Ok(Self { snapshot, files, of_all, of_partition: None })
    }

    /// Goes to the partition of a task.
    pub(super) fn turn_to(&mut self, table: &Table, task: &FileScanTask) -> OperatorResult<()> {
        let is_of_it =
            |(spec, partition): &(i32, Partition)| *spec == task.spec && *partition == task.partition;
        if !self.of_partition.as_ref().is_some_and(|(scope, _)| scope.as_ref().is_some_and(is_of_it)) {
            let scope = Some((task.spec, task.partition.clone()));
            self.of_partition = None;
            let loaded = LoadedDeletes::of(table, self.files.get(&scope), self.of_all.bytes)?;
            self.of_partition = Some((scope, loaded));
        }
        Ok(())
    }

    fn keys(&self, task: &FileScanTask) -> impl Iterator<Item = &EqualityDeleteSet> {
        let of_partition = self.of_partition.iter().flat_map(|(_, loaded)| &loaded.keys);
        self.of_all.keys.iter().chain(of_partition).filter(|keys| keys.newest > task.sequence)
    }

    /// The columns that have to be read of a task's file to tell which rows are gone.
    pub(super) fn columns(&self, task: &FileScanTask) -> Vec<(Field, Column)> {
        self.keys(task).flat_map(|keys| keys.columns.clone()).collect()
    }

    /// Which rows stay, of a chunk that has these columns behind its first `width`.
    pub(super) fn kept(
        &self,
        task: &FileScanTask,
        chunk: &Chunk,
        mut width: usize,
    ) -> OperatorResult<BooleanArray> {
        let mut kept = vec![true; chunk.rows];
        let places =
            self.of_partition.iter().filter_map(|(_, loaded)| loaded.places.get(&task.path)).flatten();
        for (_, places) in places.filter(|(sequence, _)| *sequence >= task.sequence) {
            (chunk.first..).zip(&mut kept).for_each(|(place, kept)| *kept &= !places.contains(place));
        }
        for keys in self.keys(task) {
            let rows = keys.converter.convert_columns(&chunk.columns[width..width + keys.columns.len()])?;
            width += keys.columns.len();
            for (key, kept) in rows.iter().zip(&mut kept) {
                *kept &= keys.deleted.get(key.data()).is_none_or(|sequence| *sequence <= task.sequence);
            }
        }
        Ok(kept.into())
    }
}

impl LoadedDeletes {
    /// `bytes`: what other keys take.
    fn of(table: &Table, files: Option<&Vec<(i64, ContentFile)>>, bytes: usize) -> OperatorResult<Self> {
        let mut loaded = Self { bytes, ..Self::default() };
        for (sequence, file) in files.into_iter().flatten() {
            check_readable(table, file)?;
            match file.content {
                Content::EqualityDeletes => loaded.add_keys(table, file, *sequence)?,
                Content::PositionDeletes | Content::Data => loaded.add_places(table, file, *sequence)?,
            }
        }
        Ok(loaded)
    }

    fn add_places(&mut self, table: &Table, file: &ContentFile, sequence: i64) -> OperatorResult<()> {
        let mut rows = DataFileReader::whole(table, &file.path, &with_fields(table, position_columns())?)?;
        let mut found: HashMap<String, RoaringTreemap> = HashMap::new();
        while let Some(Chunk { columns, .. }) = rows.next()? {
            if columns.iter().any(|column| column.null_count() > 0) {
                return Err(table
                    .wrong(format!("position delete file {} has a NULL file path or position", file.path)));
            }
            let (paths, places) = (columns[0].as_string::<i32>(), columns[1].as_primitive::<Int64Type>());
            for (path, place) in paths.iter().flatten().zip(places.values()) {
                match found.get_mut(path) {
                    Some(known) => drop(known.insert(*place as u64)),
                    None => drop(found.insert(path.to_owned(), RoaringTreemap::from([*place as u64]))),
                }
            }
        }
        found
            .into_iter()
            .for_each(|(path, places)| self.places.entry(path).or_default().push((sequence, places)));
        Ok(())
    }

    fn add_keys(&mut self, table: &Table, file: &ContentFile, sequence: i64) -> OperatorResult<()> {
        let is_same = |keys: &EqualityDeleteSet| {
            keys.columns.iter().map(|(_, column)| &column.id).eq(&file.equality_ids)
        };
        let at = self.keys.iter().position(is_same).unwrap_or(self.keys.len());
        if at == self.keys.len() {
            self.keys.push(EqualityDeleteSet::new(table, file)?);
        }
        let keys = &mut self.keys[at];
        keys.newest = keys.newest.max(sequence);
        let mut rows = DataFileReader::whole(table, &file.path, &keys.columns)?;
        while let Some(chunk) = rows.next()? {
            for key in &keys.converter.convert_columns(&chunk.columns)? {
                if let Some(known) = keys.deleted.get_mut(key.data()) {
                    *known = sequence.max(*known);
                } else {
                    self.bytes += key.data().len() + ENTRY_BYTES;
                    keys.deleted.insert(key.data().into(), sequence);
                }
            }
            if self.bytes > MAX_KEY_BYTES {
                return Err(table.wrong(format!(
                    "the equality deletes of a partition exceed {} GB: compact it (rewrite_data_files)",
                    MAX_KEY_BYTES >> 30
                )));
            }
        }
        Ok(())
    }
}

impl EqualityDeleteSet {
    fn new(table: &Table, file: &ContentFile) -> OperatorResult<Self> {
        let schemas = || [&table.metadata.schema].into_iter().chain(table.metadata.schemas.iter().rev());
        let column =
            |id: &i32| schemas().flat_map(|schema| &schema.columns).find(|column| column.id == *id).cloned();
        let columns: Option<Vec<Column>> = file.equality_ids.iter().map(column).collect();
        let columns = columns.filter(|columns| !columns.is_empty()).ok_or_else(|| {
            table.wrong(format!(
                "{} has equality deletes on nested fields, which is not supported: compact the table \
                 (rewrite_data_files)",
                file.path
            ))
        })?;
        let columns = with_fields(table, columns)?;
        let types = columns.iter().map(|(field, _)| SortField::new(field.data_type.to_arrow()));
        Ok(Self {
            converter: RowConverter::new(types.collect())?,
            columns,
            deleted: HashMap::new(),
            newest: i64::MIN,
        })
    }
}

fn with_fields(table: &Table, columns: Vec<Column>) -> OperatorResult<Vec<(Field, Column)>> {
    columns.into_iter().map(|column| Ok((column.to_sql().map_err(|why| table.wrong(why))?, column))).collect()
}
