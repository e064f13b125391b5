//! Buffers change events into record batches with the table's physical and metadata columns.

use std::sync::Arc;

use arrow::array::{
    ArrayRef, BinaryArray, Int8Array, RecordBatch, RecordBatchOptions, StringArray, TimestampMillisecondArray,
};
use arrow::compute::cast;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema, SchemaRef};
use streamkeeper_connector_api::table::{ScanRequest, TableDescriptor, UNCHANGED_COLUMN};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::data::key_group::hash_bytes;
use streamkeeper_formats::codec::{BATCH_ROWS, shorten};
use streamkeeper_formats::column::Column;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::row_kind::{DELETE, ROW_KIND_COLUMN};
use streamkeeper_types::schema::{DataType, Field, TypeKind, to_arrow_schema};

use super::bad_rows::{Failures, attach_failures};
use super::checksum::ChecksumBuilder;
use crate::db::values::{Fit, ReadRules, ReadWarning, remedy};

/// A metadata column of a CDC table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Metadata {
    Table,
    Schema,
    Database,
    Time,
    Kind,
}

impl Metadata {
    fn from_key(key: &str) -> Option<Self> {
        Some(match key {
            "table_name" => Self::Table,
            "schema_name" => Self::Schema,
            "database_name" => Self::Database,
            "op_ts" => Self::Time,
            "row_kind" => Self::Kind,
            _ => return None,
        })
    }
}

/// The type of a metadata column.
pub(crate) fn metadata_type(key: &str) -> Option<DataType> {
    let kind = match Metadata::from_key(key)? {
        Metadata::Time => TypeKind::TimestampLtz(3),
        _ => DataType::string().kind,
    };
    Some(DataType::from(kind).not_null())
}

/// The physical and metadata columns to read from each change.
#[derive(Debug, Clone)]
pub(crate) struct CdcProjection {
    /// The projected physical columns, followed by any extra columns that the connector needs.
    pub(crate) columns: Vec<Field>,
    metadata: Vec<(Metadata, Field)>,
    /// The source of each output column, as an index into the concatenation of `columns` and `metadata`.
    pub(super) output: Vec<usize>,
    /// The output columns that belong to the primary key.
    pub(super) key: Vec<usize>,
    /// The database name of all rows. `None` for a server without schemas (MySQL), where each row's schema
    /// name is its database name.
    database: Option<String>,
    /// Whether the output has a row-kind column.
    pub(crate) has_kinds: bool,
    /// Whether the output has [`UNCHANGED_COLUMN`]. The consumer must then know each key's previous row.
    pub(crate) marks_unchanged: bool,
    pub(crate) rules: ReadRules,
    /// The SQL table's name, for messages.
    table: String,
}

impl CdcProjection {
    pub(crate) fn new(
        table: &TableDescriptor,
        request: &ScanRequest,
        database: Option<&str>,
        has_kinds: bool,
    ) -> Result<Self, ConnectorError> {
        let mut columns = Vec::new();
        let mut metadata = Vec::new();
        let mut positions = Vec::new();
        for index in &request.projection {
            match index.checked_sub(table.columns.len()) {
                None => {
                    positions.push((false, columns.len()));
                    columns.push(table.columns[*index].clone());
                }
                Some(number) => {
                    let column = &table.metadata_columns[number];
                    let kind = Metadata::from_key(&column.key).ok_or_else(|| {
                        let key = &column.key;
                        let name = &table.name;
                        ConnectorError::invalid(format!("unknown metadata key '{key}' (table `{name}`)"))
                    })?;
                    positions.push((true, metadata.len()));
                    metadata.push((kind, Field::new(&column.name, column.data_type.clone())));
                }
            }
        }

        let output_index =
            |(is_metadata, at): (bool, usize)| if is_metadata { columns.len() + at } else { at };
        let output = positions.into_iter().map(output_index).collect();
        let database = database.map(str::to_owned);
        let marks_unchanged = false;
        let rules = ReadRules::STRICT;
        let key = (0..request.projection.len())
            .filter(|at| table.primary_key.contains(&request.projection[*at]))
            .collect();
        Ok(Self {
            columns,
            metadata,
            output,
            key,
            database,
            has_kinds,
            marks_unchanged,
            rules,
            table: table.name.clone(),
        })
    }

    /// A projection that only counts rows.
    pub(crate) fn without_columns(&self) -> Self {
        Self {
            columns: Vec::new(),
            metadata: Vec::new(),
            output: Vec::new(),
            key: Vec::new(),
            ..self.clone()
        }
    }

    /// The share of a value in the id of its row's key. It is 0 unless the column is in the key of an upsert.
    #[inline(always)]
    pub(crate) fn key_hash(&self, column: usize, text: &[u8]) -> u64 {
        if !self.marks_unchanged {
            return 0;
        }
        let position = self.key.iter().position(|key| self.output[*key] == column);
        position.map_or(0, |position| hash_bytes(text).rotate_left(position as u32))
    }
}

/// Builds record batches from change events.
pub(crate) struct ChangeBatchBuilder {
    pub(crate) projection: Arc<CdcProjection>,
    pub(crate) columns: Vec<Column>,
    kinds: Vec<i8>,
    /// The time of each change, in epoch milliseconds.
    commit_times: Vec<i64>,
    /// Each row's table, as an index into `table_names`.
    table_indices: Vec<u32>,
    table_names: Vec<(String, String)>,
    /// The rows with values omitted as unchanged, each with a bitmap of those output columns.
    unchanged_masks: Vec<(usize, Vec<u8>)>,
    failures: Failures,
    /// The XOR of the current row's [key hashes](CdcProjection::key_hash).
    pub(crate) key_id: u64,
    /// The key ids of the bad upserts.
    bad_keys: Vec<u64>,
    /// The checksum of a snapshot's rows, if the connector needs it.
    pub(crate) checksum: Option<ChecksumBuilder>,
    warnings: Vec<ReadWarning>,
    schema: SchemaRef,
}

impl ChangeBatchBuilder {
    pub(crate) fn new(projection: Arc<CdcProjection>) -> Self {
        let fields = projection.output.iter().map(|at| match at.checked_sub(projection.columns.len()) {
            None => projection.columns[*at].clone(),
            Some(at) => projection.metadata[at].1.clone(),
        });
        let mut fields: Vec<_> =
            to_arrow_schema(&fields.collect::<Vec<_>>()).fields().iter().cloned().collect();
        if projection.has_kinds {
            fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
        }
        if projection.marks_unchanged {
            fields.push(Arc::new(ArrowField::new(UNCHANGED_COLUMN, ArrowType::Binary, true)));
        }

        Self {
            columns: projection.columns.iter().map(|column| Column::new(&column.data_type)).collect(),
            kinds: Vec::new(),
            commit_times: Vec::new(),
            table_indices: Vec::new(),
            table_names: Vec::new(),
            unchanged_masks: Vec::new(),
            failures: Failures::new(),
            key_id: 0,
            bad_keys: Vec::new(),
            checksum: None,
            warnings: projection
                .columns
                .iter()
                .map(|column| ReadWarning::new(&projection.table, column))
                .collect(),
            schema: Arc::new(Schema::new(fields)),
            projection,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.kinds.len()
    }

    /// The number of buffered rows of one kind.
    pub(crate) fn count_of_kind(&self, kind: i8) -> usize {
        self.kinds.iter().filter(|it| **it == kind).count()
    }

    /// Whether the batch has reached its row or size limit.
    pub(crate) fn is_full(&self) -> bool {
        self.len() >= BATCH_ROWS
            || self.columns.iter().map(Column::num_bytes).sum::<usize>() >= MAX_BATCH_BYTES
    }

    /// The builder and field of a column, for appending a value before [`ChangeBatchBuilder::end_row`].
    pub(crate) fn column(&mut self, column: usize) -> (&mut Column, &Field) {
        (&mut self.columns[column], &self.projection.columns[column])
    }

    /// Records the outcome of converting `text` for a column.
    #[inline(always)]
    pub(crate) fn check_value(&mut self, column: usize, text: &[u8], fit: Option<Fit>) {
        let CdcProjection { rules, columns, .. } = &*self.projection;
        match fit.filter(|fit| rules.permits(*fit, &columns[column].data_type.kind)) {
            Some(fit) => self.warnings[column].observe(fit),
            None => self.reject_value(column, text, remedy(&columns[column].data_type.kind, text)),
        }
    }

    /// Makes the current row a [bad row](super::bad_rows), because `text` does not fit its column.
    #[cold]
    pub(crate) fn reject_value(&mut self, column: usize, text: &[u8], remedy: &str) {
        let row = self.len();
        self.columns[column].truncate(row);
        self.columns[column].push_null();

        let failure = self.failures.entry(row).or_default();
        if failure.texts.is_empty() {
            let Field { name, data_type } = &self.projection.columns[column];
            failure.reason = format!(
                "column `{name}` of type {data_type}: cannot convert the value {}; {remedy}",
                shorten(text)
            );
        }
        failure.texts.insert(column, String::from_utf8_lossy(text).into_owned());
    }

    /// Names the current row in its error, if it is bad and has no name yet.
    #[inline]
    pub(crate) fn name_bad_row(&mut self, name: impl FnOnce() -> String) {
        if let Some(failure) = self.failures.get_mut(&self.kinds.len()) {
            failure.context.get_or_insert_with(name);
        }
    }

    /// Marks a column of the current row as unchanged. If `has_value` is set, the appended value is a
    /// fallback for a key whose previous row is unknown.
    pub(crate) fn mark_unchanged(&mut self, column: usize, has_value: bool) {
        let row = self.kinds.len();
        if self.unchanged_masks.last().is_none_or(|(last, _)| *last != row) {
            let mut bitmap = vec![0; self.projection.output.len().div_ceil(8)];
            bitmap.extend(has_value.then_some(1));
            self.unchanged_masks.push((row, bitmap));
        }
        let Some((_, bitmap)) = self.unchanged_masks.last_mut() else { return };
        for (at, _) in self.projection.output.iter().enumerate().filter(|(_, index)| **index == column) {
            bitmap[at / 8] |= 1 << (at % 8);
        }
    }

    /// Finishes the current row, whose values have all been appended, and records its kind and metadata.
    pub(crate) fn end_row(&mut self, kind: i8, time: i64, (schema, table): (&str, &str)) {
        self.name_bad_row(|| format!("table {schema}.{table}"));
        let key_id = std::mem::take(&mut self.key_id);
        if self.projection.marks_unchanged && kind != DELETE && self.failures.contains_key(&self.len()) {
            self.bad_keys.push(key_id);
        }
        if let Some(checksum) = &mut self.checksum {
            checksum.end_row(kind == DELETE);
        }

        self.kinds.push(kind);
        if self.projection.metadata.is_empty() {
            return;
        }
        self.commit_times.push(time);
        // Search from the end, because consecutive rows usually belong to the same table.
        let is_same = |(known_schema, name): &(String, String)| known_schema == schema && name == table;
        let table_index = self.table_names.iter().rposition(is_same).unwrap_or_else(|| {
            self.table_names.push((schema.to_owned(), table.to_owned()));
            self.table_names.len() - 1
        });
        self.table_indices.push(table_index as u32);
    }

    pub(crate) fn take_bad_keys(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.bad_keys)
    }

    /// Takes the buffered rows as a batch, for [`CdcProjection::withhold_bad_rows`].
    pub(crate) fn finish(&mut self) -> OperatorResult<RecordBatch> {
        let kinds = std::mem::take(&mut self.kinds);
        let columns = self.columns.iter_mut().map(Column::finish).collect::<Result<Vec<_>, _>>()?;
        let metadata_arrays = self
            .projection
            .metadata
            .iter()
            .map(|(metadata, field)| self.metadata_array(*metadata, field, &kinds));
        let all = columns.into_iter().map(Ok).chain(metadata_arrays).collect::<OperatorResult<Vec<_>>>()?;
        (self.commit_times, self.table_indices) = (Vec::new(), Vec::new());

        let mut output: Vec<ArrayRef> = self.projection.output.iter().map(|at| all[*at].clone()).collect();
        let options = RecordBatchOptions::new().with_row_count(Some(kinds.len()));
        let count = kinds.len();
        if self.projection.has_kinds {
            output.push(Arc::new(Int8Array::from(kinds)));
        }
        if self.projection.marks_unchanged {
            let mut marked = std::mem::take(&mut self.unchanged_masks).into_iter().peekable();
            let marks = (0..count).map(|row| marked.next_if(|(at, _)| *at == row).map(|(_, marks)| marks));
            output.push(Arc::new(marks.collect::<BinaryArray>()));
        }
        let batch = RecordBatch::try_new_with_options(self.schema.clone(), output, &options)?;
        attach_failures(batch, &std::mem::take(&mut self.failures))
    }

    fn metadata_array(&self, metadata: Metadata, field: &Field, kinds: &[i8]) -> OperatorResult<ArrayRef> {
        let names = || self.table_indices.iter().map(|number| &self.table_names[*number as usize]);
        let array: ArrayRef = match metadata {
            Metadata::Table => Arc::new(StringArray::from_iter_values(names().map(|(_, table)| table))),
            Metadata::Schema => Arc::new(StringArray::from_iter_values(names().map(|(schema, _)| schema))),
            Metadata::Database => {
                let databases =
                    names().map(|(schema, _)| self.projection.database.as_ref().unwrap_or(schema));
                Arc::new(StringArray::from_iter_values(databases))
            }
            Metadata::Time => {
                Arc::new(TimestampMillisecondArray::from(self.commit_times.clone()).with_timezone("UTC"))
            }
            Metadata::Kind => {
                let text = |kind: &i8| ["+I", "-U", "+U", "-D"][*kind as usize];
                Arc::new(StringArray::from_iter_values(kinds.iter().map(text)))
            }
        };
        Ok(cast(&array, &field.data_type.to_arrow())?)
    }
}
