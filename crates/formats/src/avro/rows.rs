//! Buffers the decoded rows of Avro messages or files.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int8Array, RecordBatch, RecordBatchOptions};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Schema, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use super::input::Input;
use super::reader::{RecordReader, rounding_warning};
use crate::codec::{ParseWarning, ParseWarnings, SUBMILLISECOND_TIME_REASON};
use crate::column::Column;

pub(super) struct RowBuffer {
    /// The distinct output columns, against which readers are resolved.
    pub(super) fields: Vec<Field>,
    columns: Vec<Column>,
    /// For each output column, its index in `columns`.
    projection: Vec<usize>,
    schema: SchemaRef,
    kinds: Vec<i8>,
    is_changelog: bool,
    pub(super) parse_warnings: ParseWarnings,
}

impl RowBuffer {
    /// Creates a buffer of batches with the columns `output`, and with row kinds for a changelog.
    pub(super) fn new(output: &[Field], is_changelog: bool) -> Self {
        let mut fields: Vec<Field> = Vec::new();
        let mut projection = Vec::new();
        for column in output {
            let known = fields.iter().position(|field| field.name == column.name);
            projection.push(known.unwrap_or(fields.len()));
            if known.is_none() {
                fields.push(column.clone());
            }
        }

        let mut arrow_fields = to_arrow_schema(output).fields().to_vec();
        if is_changelog {
            arrow_fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));
        }
        Self {
            columns: fields.iter().map(|field| Column::new(&field.data_type)).collect(),
            fields,
            projection,
            schema: Arc::new(Schema::new(arrow_fields)),
            kinds: Vec::new(),
            is_changelog,
            parse_warnings: ParseWarnings::default(),
        }
    }

    /// Appends a row. After an error, the caller must [truncate](Self::truncate) the buffer.
    #[inline]
    pub(super) fn push(
        &mut self,
        kind: i8,
        reader: &RecordReader,
        input: &mut Input<'_>,
    ) -> Result<(), String> {
        if let Some(column) = reader.read(input, &mut self.columns)? {
            let is_finer_time =
                |field: &Field| field.name == column && matches!(field.data_type.kind, TypeKind::Time(4..));
            if self.fields.iter().any(is_finer_time) {
                return Err(format!("column `{column}`: {SUBMILLISECOND_TIME_REASON}"));
            }
            self.parse_warnings.add(ParseWarning::Precision, 0, 0, || rounding_warning(column));
        }
        self.kinds.push(kind);
        Ok(())
    }

    pub(super) fn len(&self) -> usize {
        self.kinds.len()
    }

    pub(super) fn truncate(&mut self, rows: usize) {
        self.kinds.truncate(rows);
        self.columns.iter_mut().for_each(|column| column.truncate(rows));
    }

    pub(super) fn num_bytes(&self) -> usize {
        self.columns.iter().map(Column::num_bytes).sum()
    }

    pub(super) fn finish(&mut self) -> OperatorResult<RecordBatch> {
        let arrays = self.columns.iter_mut().map(Column::finish).collect::<Result<Vec<_>, _>>()?;
        let mut output: Vec<ArrayRef> = self.projection.iter().map(|at| arrays[*at].clone()).collect();

        let kinds = std::mem::take(&mut self.kinds);
        let options = RecordBatchOptions::new().with_row_count(Some(kinds.len()));
        if self.is_changelog {
            output.push(Arc::new(Int8Array::from(kinds)));
        }
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), output, &options)?)
    }
}
