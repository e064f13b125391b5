//! Encodes rows as an Arrow IPC file or stream.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, RecordBatch, RecordBatchOptions, StringArray};
use arrow::compute::cast;
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Schema, SchemaRef, TimeUnit};
use arrow::ipc::writer::{FileWriter, StreamWriter};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::map_entries::reject_null_keys;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::{Field, TypeKind};

use crate::print::spelled;

/// The Arrow IPC variant to write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IpcForm {
    /// The file format, whose footer allows random access to batches.
    File,
    /// The streaming format, which can be read while it is written.
    Stream,
    /// A stream with the row kind in a first column `op`. The schema metadata identifies that column, because
    /// a query's column may have the same name.
    Changes,
}

/// The schema metadata key that names the row kind column.
const ROW_KIND_METADATA_KEY: &str = "streamkeeper.changes";
const CHANGES_COLUMN: &str = "op";

enum Writer {
    File(FileWriter<Vec<u8>>),
    Stream(StreamWriter<Vec<u8>>),
}

/// Writes rows as files or streams, one after the other.
pub struct IpcEncoder {
    form: IpcForm,
    kinds: Vec<TypeKind>,
    schema: SchemaRef,
    /// The writer of the current file.
    writer: Option<Writer>,
}

impl IpcEncoder {
    pub(crate) fn new(form: IpcForm, columns: &[Field]) -> Self {
        let mut fields: Vec<ArrowField> =
            columns.iter().map(|column| ArrowField::new(&column.name, file_type(column), true)).collect();
        let mut metadata = std::collections::HashMap::new();
        if form == IpcForm::Changes {
            fields.insert(0, ArrowField::new(CHANGES_COLUMN, ArrowType::Utf8, false));
            metadata.insert(ROW_KIND_METADATA_KEY.to_owned(), CHANGES_COLUMN.to_owned());
        }
        Self {
            form,
            kinds: columns.iter().map(|column| column.data_type.kind.clone()).collect(),
            schema: Arc::new(Schema::new_with_metadata(fields, metadata)),
            writer: None,
        }
    }

    /// Appends the header.
    ///
    /// # Errors
    /// When a column has a type that cannot be written.
    pub(crate) fn begin(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        if self.writer.is_none() {
            self.writer = Some(match self.form {
                IpcForm::File => Writer::File(FileWriter::try_new(Vec::new(), &self.schema)?),
                IpcForm::Stream | IpcForm::Changes => {
                    Writer::Stream(StreamWriter::try_new(Vec::new(), &self.schema)?)
                }
            });
        }
        self.drain_into(out);
        Ok(())
    }

    /// Appends all rows of a batch.
    ///
    /// # Errors
    /// When a value cannot be written.
    pub(crate) fn encode(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> OperatorResult<()> {
        self.begin(out)?;
        let batch = self.coerce(batch)?;
        match &mut self.writer {
            Some(Writer::File(writer)) => writer.write(&batch)?,
            Some(Writer::Stream(writer)) => writer.write(&batch)?,
            None => {}
        }
        self.drain_into(out);
        Ok(())
    }

    /// Appends the trailer. The next rows start a new file.
    ///
    /// # Errors
    /// As for [`IpcEncoder::begin`].
    pub(crate) fn end_file(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        self.begin(out)?;
        match &mut self.writer {
            Some(Writer::File(writer)) => writer.finish()?,
            Some(Writer::Stream(writer)) => writer.finish()?,
            None => {}
        }
        self.drain_into(out);
        self.writer = None;
        Ok(())
    }

    fn drain_into(&mut self, out: &mut Vec<u8>) {
        match &mut self.writer {
            Some(Writer::File(writer)) => out.append(writer.get_mut()),
            Some(Writer::Stream(writer)) => out.append(writer.get_mut()),
            None => {}
        }
    }

    /// Converts a batch to the output schema, and prepends the row kinds for [`IpcForm::Changes`].
    fn coerce(&self, batch: &RecordBatch) -> OperatorResult<RecordBatch> {
        let rows = batch.num_rows();
        // Arrow has a type for day-time intervals, so they are not converted to strings.
        let spelled_kinds = self.kinds.iter().map(|kind| match kind {
            TypeKind::IntervalDayTime => TypeKind::BigInt,
            other => other.clone(),
        });
        let kinds = batch.column_by_name(ROW_KIND_COLUMN).cloned();
        let batch = spelled(batch.clone(), &spelled_kinds.collect::<Vec<_>>())?;
        let mut arrays: Vec<ArrayRef> = batch.columns().iter().take(self.kinds.len()).cloned().collect();
        for (array, kind) in arrays.iter_mut().zip(&self.kinds) {
            reject_null_keys(array, "Arrow").map_err(OperatorError::fatal)?;
            if *kind == TypeKind::IntervalDayTime {
                *array = cast(array, &ArrowType::Duration(TimeUnit::Millisecond))?;
            }
        }

        if self.form == IpcForm::Changes {
            let kinds = kinds.as_ref().and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
            let kind = |row| kinds.map_or(0, |kinds| kinds.value(row)) as usize;
            let kinds = (0..rows).map(|row| ["+I", "-U", "+U", "-D"].get(kind(row)).copied());
            arrays.insert(0, Arc::new(kinds.collect::<StringArray>()));
        }
        let options = RecordBatchOptions::new().with_row_count(Some(rows));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), arrays, &options)?)
    }
}

/// The type of a column in a file.
fn file_type(column: &Field) -> ArrowType {
    match column.data_type.kind {
        TypeKind::IntervalDayTime => ArrowType::Duration(TimeUnit::Millisecond),
        TypeKind::IntervalYearMonth | TypeKind::Bitmap => ArrowType::Utf8,
        _ => column.data_type.to_arrow(),
    }
}
