//! Writes a subtask's rows to the files of their partitions. The files written between two reports to the
//! committer are a *round*.
//!
//! A deleted key goes to an equality delete file, which applies to the rows of earlier snapshots. A row
//! written in the same round is deleted by position. The committer [resolves](super::resolve) both kinds.
//!
//! Invariant: a round leaves at most one row per key in a partition.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, AsArray, BinaryArray, Int64Array, RecordBatch, StringArray, UInt32Array,
};
use arrow::compute::take_record_batch;
use arrow::datatypes::Int8Type;
use arrow::error::ArrowError;
use arrow::row::{RowConverter, Rows, SortField};
use serde::{Deserialize, Serialize};
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_dataflow::api::operator::{Operator, OperatorContext, Output};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::codec::BATCH_ROWS;
use streamkeeper_types::map_entries::reject_null_keys;

use super::super::format::literal::{Literal, Partition};
use super::super::format::manifest::{Content, ContentFile};
use super::super::format::schema::{Column, Type, position_columns};
use super::super::random_uuid;
use super::super::table::Table;
use super::columns::{partition_sources, require_table_key, values_at, written_columns};
use super::file::{Layout, OpenFile};
use super::storage_types::{WriteDefaults, to_storage_type};
use super::{IcebergWriteTarget, check_format, is_upsert};

/// Maximum file size. A file is buffered in memory until it is closed.
pub(super) const MAX_FILE_BYTES: usize = 128 << 20;
/// Maximum total size of all open files. Above it, the largest are closed.
const MAX_OPEN_BYTES: usize = 256 << 20;
/// A round ends early when its keys reach this size, including a fixed overhead per key, or when it has too
/// many partitions or files.
const MAX_KEY_BYTES: usize = 256 << 20;
const KEY_OVERHEAD_BYTES: usize = 56;
const MAX_FILES: usize = 10_000;

/// Row kinds.
const INSERT: i8 = 0;
const UPDATE_AFTER: i8 = 2;

/// The files that one subtask reports to the committer. It is stored in checkpoints, so the field order must
/// not change.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct WriteRound {
    pub(super) subtask: usize,
    /// The UUID of the table.
    pub(super) table: String,
    pub(super) files: Vec<ContentFile>,
}

pub(super) struct Writer {
    target: Arc<IcebergWriteTarget>,
    open_writer: Option<OpenTableWriter>,
    screen: RowScreen,
}

pub(super) struct OpenTableWriter {
    shared: SharedWriterState,
    changelog: bool,
    partitions: HashMap<Partition, PartitionWriter>,
}

/// Writer state shared by all partitions.
struct SharedWriterState {
    table: Arc<Table>,
    subtask: usize,
    rows: Arc<Layout>,
    /// Whether the input provides each column of `rows`, at the same index. The others get their defaults.
    is_provided: Vec<bool>,
    defaults: WriteDefaults,
    keys: Option<EqualityKeyConfig>,
    /// For each partition field, the index path to its source column through structs, and that column's type.
    sources: Vec<(Vec<usize>, Type)>,
    file_bytes: usize,
    /// The files closed in the current round.
    closed_files: Vec<ContentFile>,
    key_bytes: usize,
}

struct EqualityKeyConfig {
    columns: Vec<usize>,
    converter: RowConverter,
    equality: Arc<Layout>,
    positions: Arc<Layout>,
    /// Whether a new row replaces the row with the same key from an earlier round.
    upserts: bool,
}

/// The open files and tracked keys of one partition.
#[derive(Default)]
struct PartitionWriter {
    rows: Option<OpenFile>,
    equality: Option<OpenFile>,
    /// The keys that the current round has written or deleted.
    keys: HashMap<Box<[u8]>, KeyState>,
    /// The file and position of each row that was both written and deleted in this round.
    deleted_positions: Vec<(Arc<str>, u64)>,
}

#[derive(Default)]
struct KeyState {
    /// The file and position of the key's current row.
    row: Option<(Arc<str>, u64)>,
    /// Whether this round has written an equality delete for the key.
    is_deleted: bool,
}

impl Writer {
    pub(super) fn new(target: Arc<IcebergWriteTarget>, screen: RowScreen) -> Self {
        Self { target, open_writer: None, screen }
    }

    fn table_writer(&mut self) -> OperatorResult<&mut OpenTableWriter> {
        self.open_writer
            .as_mut()
            .ok_or_else(|| OperatorError::fatal("the writer was used before it was opened"))
    }
}

impl Operator<RecordBatch, RecordBatch> for Writer {
    fn open(&mut self, context: &OperatorContext) -> OperatorResult<()> {
        let shared = SharedWriterState::new(&self.target, context.subtask)?;
        self.screen = self.screen.reporting_to(context.bad_rows());
        self.open_writer =
            Some(OpenTableWriter { shared, changelog: self.target.changelog, partitions: HashMap::new() });
        Ok(())
    }

    fn on_batch(
        &mut self,
        _: usize,
        batch: RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let screen = self.screen.clone();
        let open = self.table_writer()?;
        screen.write(&batch, &mut |rows| open.write(rows))?;
        open.enforce_memory_limit()?;
        let is_full = open.shared.key_bytes > MAX_KEY_BYTES
            || open.shared.closed_files.len() + open.partitions.len() > MAX_FILES;
        if is_full { self.flush(out) } else { Ok(()) }
    }

    fn flush(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let open = self.table_writer()?;
        open.close_files()?;
        let files = open.take_closed();
        if files.is_empty() {
            return Ok(());
        }
        let shared = &open.shared;
        let round = WriteRound { subtask: shared.subtask, table: shared.table.metadata.uuid.clone(), files };
        let round = postcard::to_vec(&round).map_err(OperatorError::fatal)?;
        out.emit(RecordBatch::try_from_iter([(
            "round",
            Arc::new(BinaryArray::from_vec(vec![&round])) as ArrayRef,
        )])?)
    }

    fn finish(&mut self, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        self.flush(out)
    }
}

impl OpenTableWriter {
    /// A writer of these columns, which tracks no keys and rolls files only to bound its memory.
    pub(super) fn for_compaction(
        table: Arc<Table>,
        columns: Vec<Column>,
        codec: &str,
    ) -> OperatorResult<Self> {
        let shared = SharedWriterState {
            sources: partition_sources(&table, &columns)?,
            is_provided: vec![true; columns.len()],
            defaults: WriteDefaults::default(),
            rows: Layout::new(&table, Content::Data, columns, codec)?,
            table,
            subtask: 0,
            keys: None,
            file_bytes: usize::MAX,
            closed_files: Vec::new(),
            key_bytes: 0,
        };
        Ok(Self { shared, changelog: false, partitions: HashMap::new() })
    }

    /// The layout of data files.
    pub(super) fn layout(&self) -> &Layout {
        &self.shared.rows
    }

    /// Closes the files of all partitions, which ends the current write round.
    pub(super) fn close_files(&mut self) -> OperatorResult<()> {
        self.shared.key_bytes = 0;
        self.partitions
            .drain()
            .try_for_each(|(partition, files)| files.finish_round(&mut self.shared, &partition))
    }

    pub(super) fn take_closed(&mut self) -> Vec<ContentFile> {
        std::mem::take(&mut self.shared.closed_files)
    }

    /// Writes rows that have the [layout](Self::layout). `on_rows` receives each file's path, the position of
    /// its first new row, and the indices of its new rows in the batch.
    pub(super) fn copy(
        &mut self,
        batch: &RecordBatch,
        mut on_rows: impl FnMut(&Arc<str>, u64, &[u32]),
    ) -> OperatorResult<()> {
        for (partition, rows) in self.shared.partitions(batch)? {
            let files = self.partitions.entry(partition.clone()).or_default();
            let file = match &mut files.rows {
                Some(file) => file,
                none => none.insert(self.shared.open_file(&partition, &self.shared.rows)?),
            };
            on_rows(&file.location, file.rows, &rows);
            files.add(&mut self.shared, &partition, batch, rows)?;
        }
        Ok(())
    }

    fn write(&mut self, input: &RecordBatch) -> OperatorResult<()> {
        let shared = &mut self.shared;
        let layout = shared.rows.clone();
        let columns = layout.schema.columns.iter().zip(layout.arrow.fields()).enumerate();
        let columns = columns.map(|(index, (column, field))| {
            if !shared.is_provided[index] {
                return Ok(shared.defaults.array(column, field, input.num_rows())?);
            }

            let array = input.column(index);
            reject_null_keys(array, "Iceberg").map_err(OperatorError::fatal)?;
            let stored =
                to_storage_type(array, column, field, &shared.defaults).and_then(|array| {
                    match column.required && array.null_count() > 0 {
                        true => Err(ArrowError::InvalidArgumentError(
                            "the column is required, but a value is NULL".to_owned(),
                        )),
                        false => Ok(array),
                    }
                });
            stored.map_err(|error| shared.table.fatal_error(format!("column `{}`: {error}", column.name)))
        });
        let columns = columns.collect::<OperatorResult<_>>().map_err(OperatorError::of_bad_row)?;
        let batch = RecordBatch::try_new(layout.arrow.clone(), columns)?;
        let kinds = if self.changelog {
            input.columns().last().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>())
        } else {
            None
        };

        let keys = match &shared.keys {
            Some(keys) => Some(keys.converter.convert_columns(batch.project(&keys.columns)?.columns())?),
            None => None,
        };
        for (partition, rows) in shared.partitions(&batch)? {
            let files = self.partitions.entry(partition.clone()).or_default();
            match &keys {
                None => files.add(shared, &partition, &batch, rows)?,
                Some(keys) => {
                    let changes = rows
                        .into_iter()
                        .map(|row| (row, kinds.map_or(INSERT, |kinds| kinds.value(row as usize))));
                    files.write_changes(shared, &partition, (&batch, keys), changes)?;
                }
            }
        }
        Ok(())
    }

    /// Closes the largest open files if together they exceed the memory limit.
    pub(super) fn enforce_memory_limit(&mut self) -> OperatorResult<()> {
        let memory = |file: &Option<OpenFile>| file.as_ref().map_or(0, OpenFile::memory_bytes);
        let mut total: usize =
            self.partitions.values().map(|files| memory(&files.rows) + memory(&files.equality)).sum();
        if total <= MAX_OPEN_BYTES {
            return Ok(());
        }
        let open_files = self.partitions.iter_mut();
        let mut open_files: Vec<_> = open_files
            .flat_map(|(partition, files)| [(partition, &mut files.rows), (partition, &mut files.equality)])
            .collect();
        open_files.sort_by_cached_key(|(_, file)| memory(file));
        while total > MAX_OPEN_BYTES * 3 / 4
            && let Some((partition, file)) = open_files.pop()
        {
            total -= memory(file);
            self.shared.close_file(partition, file.take())?;
        }
        Ok(())
    }
}

impl PartitionWriter {
    fn add(
        &mut self,
        shared: &mut SharedWriterState,
        partition: &Partition,
        batch: &RecordBatch,
        rows: Vec<u32>,
    ) -> OperatorResult<()> {
        let layout = shared.rows.clone();
        shared.write((partition, &layout), &mut self.rows, batch, rows)
    }

    fn write_changes(
        &mut self,
        shared: &mut SharedWriterState,
        partition: &Partition,
        (batch, keys): (&RecordBatch, &Rows),
        changes: impl Iterator<Item = (u32, i8)>,
    ) -> OperatorResult<()> {
        let Some(EqualityKeyConfig { columns, equality, upserts, .. }) = &shared.keys else { return Ok(()) };
        let file = match self.rows.take() {
            Some(file) => file,
            None => shared.open_file(partition, &shared.rows)?,
        };

        let mut added = Vec::new();
        let mut deleted = Vec::new();
        for (row, kind) in changes {
            let bytes = keys.row(row as usize).data();
            let key = match self.keys.get_mut(bytes) {
                Some(key) => key,
                None => {
                    shared.key_bytes += bytes.len() + KEY_OVERHEAD_BYTES;
                    self.keys.entry(bytes.into()).or_default()
                }
            };

            let adds = matches!(kind, INSERT | UPDATE_AFTER);
            let position = adds.then(|| (file.location.clone(), file.rows + added.len() as u64));
            let previous_position = std::mem::replace(&mut key.row, position);
            if !key.is_deleted && (*upserts || kind != INSERT && previous_position.is_none()) {
                key.is_deleted = true;
                deleted.push(row);
            }

            shared.key_bytes += previous_position.as_ref().map_or(0, size_of_val);
            self.deleted_positions.extend(previous_position);
            added.extend(adds.then_some(row));
        }
        self.rows = Some(file);

        let keys = batch.project(columns)?;
        let equality = equality.clone();
        shared.write((partition, &equality), &mut self.equality, &keys, deleted)?;
        self.add(shared, partition, batch, added)
    }

    fn finish_round(mut self, shared: &mut SharedWriterState, partition: &Partition) -> OperatorResult<()> {
        shared.close_file(partition, self.rows)?;
        shared.close_file(partition, self.equality)?;
        let Some(layout) = shared.keys.as_ref().map(|keys| keys.positions.clone()) else { return Ok(()) };
        self.deleted_positions.sort_unstable();
        let mut file = None;
        for deleted_positions in self.deleted_positions.chunks(BATCH_ROWS) {
            let paths = StringArray::from_iter_values(deleted_positions.iter().map(|(path, _)| path));
            let positions =
                Int64Array::from_iter_values(deleted_positions.iter().map(|(_, position)| *position as i64));
            let batch =
                RecordBatch::try_new(layout.arrow.clone(), vec![Arc::new(paths), Arc::new(positions)])?;
            shared.write(
                (partition, &layout),
                &mut file,
                &batch,
                (0..deleted_positions.len() as u32).collect(),
            )?;
        }
        shared.close_file(partition, file)
    }
}

pub(super) fn data_directory(table: &Table) -> String {
    match table.metadata.property("write.data.path") {
        Some(path) => path.trim_end_matches('/').to_owned(),
        None => format!("{}/data", table.metadata.location),
    }
}

impl SharedWriterState {
    fn new(target: &IcebergWriteTarget, subtask: usize) -> OperatorResult<Self> {
        let table = Arc::new(target.open()?);
        let metadata = &table.metadata;
        let declared = &target.declared;

        let mut options = metadata.properties.clone();
        options.extend(declared.options.clone());
        let option = |names: [&str; 2]| names.into_iter().find_map(|name| options.get(name));
        check_format(&options).map_err(|reason| table.fatal_error(reason))?;

        let (columns, is_provided) = written_columns(&table, target)?;
        let mut defaults = WriteDefaults::default();
        defaults.add(&table, &columns)?;

        let sources = partition_sources(&table, &columns)?;
        let codec =
            option(["compression-codec", "write.parquet.compression-codec"]).map_or("", String::as_str);
        let key: Vec<usize> = (0..declared.columns.len())
            .filter(|at| declared.primary_key.contains(&columns[*at].name))
            .collect();

        let upserts = is_upsert(&options) && !target.overwrites;
        if upserts && key.is_empty() {
            return Err(table.fatal_error("upserts are enabled, which needs a PRIMARY KEY"));
        }
        if upserts || target.changelog {
            require_table_key(&table, &key.iter().map(|at| columns[*at].id).collect::<Vec<i32>>())?;
        }

        let is_outside_key = |path: &[usize]| upserts && path.first().is_some_and(|at| !key.contains(at));
        if let Some((path, _)) = sources.iter().find(|(path, _)| is_outside_key(path)) {
            let name = &columns[path[0]].name;
            return Err(table.fatal_error(format!(
                "for upserts the PRIMARY KEY must include the partition column `{name}`"
            )));
        }
        if target.overwrites {
            super::snapshot::check_overwritable(&table, &target.branch, metadata.spec.id)?;
        }

        let mut keys = None;
        if !key.is_empty() {
            let equality = Layout::new(
                &table,
                Content::EqualityDeletes,
                key.iter().map(|at| columns[*at].clone()).collect(),
                codec,
            )?;
            let types = equality.arrow.fields().iter().map(|field| SortField::new(field.data_type().clone()));
            let converter = RowConverter::new(types.collect())?;
            let positions = Layout::new(&table, Content::PositionDeletes, position_columns(), codec)?;
            keys = Some(EqualityKeyConfig { columns: key, converter, equality, positions, upserts });
        }

        let file_bytes = option(["target-file-size-bytes", "write.target-file-size-bytes"])
            .and_then(|size| size.parse().ok());
        let file_bytes = file_bytes.unwrap_or(MAX_FILE_BYTES).min(MAX_FILE_BYTES);
        let rows = Layout::new(&table, Content::Data, columns, codec)?;
        Ok(Self {
            table,
            subtask,
            rows,
            is_provided,
            defaults,
            keys,
            sources,
            file_bytes,
            closed_files: Vec::new(),
            key_bytes: 0,
        })
    }

    /// The rows of each partition of a batch, in their order.
    fn partitions(&self, batch: &RecordBatch) -> OperatorResult<Vec<(Partition, Vec<u32>)>> {
        let fields = &self.table.metadata.spec.fields;
        let rows = batch.num_rows();
        if fields.is_empty() {
            return Ok(vec![(Partition::new(), (0..rows as u32).collect())]);
        }

        let values: Vec<_> = self.sources.iter().map(|(path, _)| values_at(batch, path)).collect();
        let mut partition_values = vec![Literal::Null; rows * fields.len()];
        for (at, ((field, (_, data_type)), values)) in
            fields.iter().zip(&self.sources).zip(&values).enumerate()
        {
            let transform_error = || {
                self.table.fatal_error(format!(
                    "cannot compute a row's partition field `{}` with the transform {}",
                    field.name,
                    field.transform.name()
                ))
            };
            for (row, value) in values.as_ref().ok_or_else(transform_error)?.iter().enumerate() {
                partition_values[row * fields.len() + at] =
                    field.transform.apply(value, data_type).ok_or_else(transform_error)?;
            }
        }

        let mut groups: HashMap<&[Literal<'_>], Vec<u32>> = HashMap::new();
        (0..)
            .zip(partition_values.chunks(fields.len()))
            .for_each(|(row, partition)| groups.entry(partition).or_default().push(row));
        Ok(groups
            .into_iter()
            .map(|(partition, rows)| (partition.iter().map(Literal::owned).collect(), rows))
            .collect())
    }

    fn open_file(&self, partition: &Partition, layout: &Arc<Layout>) -> OperatorResult<OpenFile> {
        let metadata = &self.table.metadata;
        let mut location = data_directory(&self.table);
        // Replace special characters instead of percent-encoding them, because readers disagree on what `%`
        // means in a path.
        let sanitize = |text: &str| -> String {
            text.chars()
                .take(64)
                .map(|c| if c.is_ascii_alphanumeric() || "-.".contains(c) { c } else { '_' })
                .collect()
        };
        for ((field, value), (_, data_type)) in metadata.spec.fields.iter().zip(partition).zip(&self.sources)
        {
            location = format!(
                "{location}/{}={}",
                sanitize(&field.name),
                sanitize(&field.transform.shown(value, data_type))
            );
        }
        Ok(OpenFile::new(layout, format!("{location}/{:05}-{:032x}.parquet", self.subtask, random_uuid()?)))
    }

    /// Writes the selected rows of a batch to a file, opening and rolling it as needed.
    fn write(
        &mut self,
        (partition, layout): (&Partition, &Arc<Layout>),
        file: &mut Option<OpenFile>,
        batch: &RecordBatch,
        rows: Vec<u32>,
    ) -> OperatorResult<()> {
        if rows.is_empty() {
            return Ok(());
        }
        let open = match file {
            Some(open) => open,
            None => file.insert(self.open_file(partition, layout)?),
        };
        match rows.len() == batch.num_rows() {
            true => open.write(batch)?,
            false => open.write(&take_record_batch(batch, &UInt32Array::from(rows))?)?,
        }
        if open.file_bytes() >= self.file_bytes { self.close_file(partition, file.take()) } else { Ok(()) }
    }

    fn close_file(&mut self, partition: &Partition, file: Option<OpenFile>) -> OperatorResult<()> {
        if let Some(file) = file.filter(|file| file.rows > 0) {
            let file = file.close(&self.table.storage)?;
            self.closed_files.push(ContentFile {
                spec: self.table.metadata.spec.id,
                partition: partition.clone(),
                ..file
            });
        }
        Ok(())
    }
}
