//! Writes rows as a Parquet file. Rows are buffered by column and written one row group at a time.
//!
//! The most common column types have [specialized "flat" writers](super::write), and the `parquet` crate
//! writes the others. The crate cannot write INT96, Flink's default type for timestamps. But INT96 is stored
//! like a fixed 12-byte value, so the crate encodes such columns as that type, and they are relabelled as
//! INT96 when they are appended to the file.

use std::io;
use std::sync::Arc;

use arrow::array::RecordBatch;
use arrow::datatypes::{Field as ArrowField, Schema, SchemaRef};
use parquet::arrow::arrow_writer::{ArrowColumnWriter, ArrowRowGroupWriterFactory, compute_leaves};
use parquet::errors::{ParquetError, Result};
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::file::properties::{EnabledStatistics, WriterProperties};
use parquet::file::writer::SerializedFileWriter;
use parquet::schema::types::{ColumnDescriptor, SchemaDescriptor, TypePtr};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::map_entries::reject_null_keys;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::ParquetOptions;
use super::dictionary::without_useless_dictionaries;
use super::local::LocalClock;
use super::stored::{stored_type, to_stored_array};
use super::types::{Timestamps, file_schema};
use super::write::{FlatColumnWriter, OutputBlocks, PageCompressor};

/// Writes files of rows with the same columns, one after the other.
pub struct ParquetEncoder {
    options: ParquetOptions,
    columns: Vec<Field>,
    file: Option<OpenFile>,
    output: OutputBlocks,
    /// Whether the caller fetches the output with [`ParquetEncoder::next_block`].
    emits_blocks: bool,
    has_flat_writers: bool,
}

struct OpenFile {
    writer: SerializedFileWriter<OutputBlocks>,
    /// The compressor of the flat writers. `None` if the `parquet` crate writes all columns.
    compressor: Option<PageCompressor>,
    /// The file's schema as the column writers see it, without INT96.
    writer_type: TypePtr,
    schema: SchemaRef,
    file_type: SchemaDescriptor,
    /// The writers of the current row group; empty before its first row.
    columns: Vec<ColumnWriter>,
    row_group_rows: usize,
    timestamps: Timestamps,
}

/// The writer of one leaf column.
enum ColumnWriter {
    Flat(Box<FlatColumnWriter>),
    General(Box<ArrowColumnWriter>),
}

impl ColumnWriter {
    fn memory_bytes(&self) -> usize {
        match self {
            Self::Flat(writer) => writer.memory_bytes(),
            Self::General(writer) => writer.memory_size(),
        }
    }

    fn estimated_bytes(&self) -> usize {
        match self {
            Self::Flat(writer) => writer.estimated_bytes(),
            Self::General(writer) => writer.get_estimated_total_bytes(),
        }
    }
}

fn column_mismatch() -> ParquetError {
    ParquetError::General("the batch has other columns than the schema".into())
}

fn operator_error(error: &ParquetError) -> OperatorError {
    OperatorError::fatal(format!("cannot write rows as Parquet: {error}"))
}

impl ParquetEncoder {
    pub(crate) fn new(options: ParquetOptions, columns: &[Field]) -> Self {
        Self {
            options,
            columns: columns.to_vec(),
            file: None,
            output: OutputBlocks::default(),
            emits_blocks: false,
            has_flat_writers: true,
        }
    }

    /// Lets the `parquet` crate write all columns, as a reference for tests.
    #[cfg(test)]
    pub(super) fn without_flat_writers(self) -> Self {
        Self { has_flat_writers: false, ..self }
    }

    /// Limits the output of each call to one block of 512 KiB, so that a row group is not in memory twice.
    /// The caller must fetch the remaining blocks with [`ParquetEncoder::next_block`].
    pub fn emit_blocks(&mut self) {
        self.emits_blocks = true;
    }

    /// Appends the next block of output to `out`. Returns false if there is none.
    pub fn next_block(&mut self, out: &mut Vec<u8>) -> bool {
        self.output.take_block(out)
    }

    fn emit(&mut self, out: &mut Vec<u8>) {
        if self.emits_blocks {
            self.next_block(out);
        } else {
            self.output.take_all(out);
        }
    }

    fn open_file(&mut self) -> OperatorResult<OpenFile> {
        // Discard any bytes that remain from a file whose write failed.
        self.output = OutputBlocks::default();
        let mut file = OpenFile::new(&self.options, &self.columns, self.output.clone())
            .map_err(|e| operator_error(&e))?;
        if self.has_flat_writers {
            file.compressor =
                PageCompressor::new(self.options.compression).map_err(|e| operator_error(&e))?;
        }
        Ok(file)
    }

    /// Adds rows to the current file, starting one if necessary, and appends the completed output to `out`.
    ///
    /// # Errors
    /// When a file cannot hold a value.
    pub(crate) fn encode(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> OperatorResult<()> {
        let mut file = match self.file.take() {
            Some(file) => file,
            None => self.open_file()?,
        };
        file.add(batch, &self.options).map_err(|e| operator_error(&e))?;
        self.emit(out);
        self.file = Some(file);
        Ok(())
    }

    /// The memory of the unfinished row group, in bytes.
    pub(crate) fn buffered_bytes(&self) -> usize {
        let Some(file) = &self.file else { return 0 };
        let scratch_bytes = file.compressor.as_ref().map_or(0, PageCompressor::memory_bytes);
        scratch_bytes + file.columns.iter().map(ColumnWriter::memory_bytes).sum::<usize>()
    }

    /// Begins a file, which may stay without rows.
    ///
    /// # Errors
    /// When a file cannot have these columns.
    pub(crate) fn begin_file(&mut self) -> OperatorResult<()> {
        self.file = Some(self.open_file()?);
        Ok(())
    }

    /// Appends the rest of the file to `out`. The next row starts a new file.
    ///
    /// # Errors
    /// When a value could not be written.
    pub(crate) fn end_file(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        let Some(mut file) = self.file.take() else { return Ok(()) };
        file.end_row_group().and_then(|()| file.writer.finish().map(drop)).map_err(|e| operator_error(&e))?;
        self.emit(out);
        Ok(())
    }
}

impl OpenFile {
    fn new(options: &ParquetOptions, columns: &[Field], output: OutputBlocks) -> Result<Self> {
        let int64 =
            options.int64.map(|unit| Timestamps::Int64(if options.keeps_nanos { None } else { Some(unit) }));
        let timestamps = int64.unwrap_or(Timestamps::Int96);
        let writer_timestamps = int64.unwrap_or(Timestamps::Bytes);
        let fields = to_arrow_schema(columns).fields.clone();
        let stored = |field: &Arc<ArrowField>| {
            ArrowField::new(field.name(), stored_type(field.data_type(), timestamps), true)
        };
        let schema = Arc::new(Schema::new(fields.iter().map(stored).collect::<Vec<_>>()));
        let file_type = file_schema(columns, timestamps)?;
        let descriptor = SchemaDescriptor::new(file_type.clone());
        let properties = Arc::new(properties(options, &descriptor));
        let writer = SerializedFileWriter::new(output, file_type, properties)?;
        let writer_type = file_schema(columns, writer_timestamps)?;
        Ok(Self {
            writer,
            compressor: None,
            writer_type,
            schema,
            file_type: descriptor,
            columns: Vec::new(),
            row_group_rows: 0,
            timestamps,
        })
    }

    /// Creates the column writers of a row group that begins with `batch`.
    fn start_row_group(&mut self, batch: &RecordBatch) -> Result<()> {
        let names = self.schema.fields().iter().map(|field| field.name().as_str());
        let properties =
            without_useless_dictionaries(self.writer.properties(), names, std::slice::from_ref(batch));
        // This writer writes nothing: it only supplies the schema and the properties to the factory.
        let template = SerializedFileWriter::new(io::sink(), self.writer_type.clone(), Arc::new(properties))?;
        let factory = ArrowRowGroupWriterFactory::try_new(&template, self.schema.clone())?;
        let writers = factory.create_column_writers(self.writer.flushed_row_groups().len())?;

        self.columns.clear();
        for (leaf, general) in writers.into_iter().enumerate() {
            let root = self.schema.field(self.file_type.get_column_root_idx(leaf));
            let writer = match FlatColumnWriter::new(
                self.file_type.column(leaf),
                root.data_type(),
                template.properties(),
            ) {
                Some(flat) if self.compressor.is_some() => ColumnWriter::Flat(Box::new(flat)),
                _ => ColumnWriter::General(Box::new(general)),
            };
            self.columns.push(writer);
        }
        Ok(())
    }

    fn add(&mut self, batch: &RecordBatch, options: &ParquetOptions) -> Result<()> {
        if self.row_group_rows == 0 {
            self.start_row_group(batch)?;
        }

        let mut clock = (!options.utc).then(LocalClock::to_instants);
        let mut writers = self.columns.iter_mut().peekable();
        for (field, column) in self.schema.fields().iter().zip(batch.columns()) {
            reject_null_keys(column, "Parquet").map_err(ParquetError::General)?;
            let column = to_stored_array(column, self.timestamps, &mut clock)?;
            if let (Some(ColumnWriter::Flat(writer)), Some(compressor)) =
                (writers.peek_mut(), &mut self.compressor)
            {
                writer.write(&column, compressor)?;
                writers.next();
                continue;
            }
            for leaf in compute_leaves(field, &column)? {
                let Some(ColumnWriter::General(writer)) = writers.next() else {
                    return Err(column_mismatch());
                };
                writer.write(&leaf)?;
            }
        }
        self.row_group_rows += batch.num_rows();
        if self.estimated_bytes() >= options.block_bytes { self.end_row_group() } else { Ok(()) }
    }

    /// The encoded size of the current row group.
    fn estimated_bytes(&self) -> usize {
        self.columns.iter().map(ColumnWriter::estimated_bytes).sum()
    }

    fn end_row_group(&mut self) -> Result<()> {
        if std::mem::take(&mut self.row_group_rows) == 0 {
            return Ok(());
        }

        let mut row_group = self.writer.next_row_group()?;
        for (leaf, column) in std::mem::take(&mut self.columns).into_iter().enumerate() {
            let mut chunk = match (column, &mut self.compressor) {
                (ColumnWriter::General(writer), _) => writer.close()?,
                (ColumnWriter::Flat(writer), Some(compressor)) => {
                    writer.append_to(compressor, &mut row_group)?;
                    continue;
                }
                (ColumnWriter::Flat(_), None) => return Err(column_mismatch()),
            };
            let descriptor = self.file_type.column(leaf);
            if chunk.close().metadata.column_descr() != descriptor.as_ref() {
                let close = chunk.close_mut();
                close.metadata = with_descriptor(&close.metadata, descriptor)?;
            }
            chunk.append_to_row_group(&mut row_group)?;
        }
        row_group.close()?;
        Ok(())
    }
}

/// Copies a column chunk's metadata with another column descriptor.
fn with_descriptor(
    chunk: &ColumnChunkMetaData,
    descriptor: Arc<ColumnDescriptor>,
) -> Result<ColumnChunkMetaData> {
    let mut builder = ColumnChunkMetaData::builder(descriptor)
        .set_compression_codec(chunk.compression_codec())
        .set_encodings_mask(*chunk.encodings_mask())
        .set_total_compressed_size(chunk.compressed_size())
        .set_total_uncompressed_size(chunk.uncompressed_size())
        .set_num_values(chunk.num_values())
        .set_data_page_offset(chunk.data_page_offset())
        .set_dictionary_page_offset(chunk.dictionary_page_offset())
        .set_repetition_level_histogram(chunk.repetition_level_histogram().cloned())
        .set_definition_level_histogram(chunk.definition_level_histogram().cloned());
    if let Some(statistics) = chunk.page_encoding_stats() {
        builder = builder.set_page_encoding_stats(statistics.clone());
    }
    builder.build()
}

fn properties(options: &ParquetOptions, schema: &SchemaDescriptor) -> WriterProperties {
    let mut properties = WriterProperties::builder()
        .set_created_by(concat!("streamkeeper version ", env!("CARGO_PKG_VERSION")).to_owned())
        .set_compression(options.compression)
        .set_data_page_size_limit(options.page_bytes)
        .set_dictionary_enabled(options.dictionary)
        .set_max_row_group_row_count(None);
    // Disable statistics for INT96: it has no defined sort order, and byte order would be wrong.
    for column in schema.columns() {
        if column.physical_type() == parquet::basic::Type::INT96 {
            properties =
                properties.set_column_statistics_enabled(column.path().clone(), EnabledStatistics::None);
        }
    }
    properties.build()
}
