//! Writes one Parquet file in memory, and computes the statistics for its manifest entry.
//!
//! Invariant: every value of a column lies within the recorded bounds.

use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch};
use arrow::compute::concat_batches;
use arrow::datatypes::SchemaRef;
use parquet::arrow::ArrowWriter;
use parquet::arrow::arrow_writer::ArrowWriterOptions;
use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::metadata::ParquetMetaData;
use parquet::file::properties::WriterProperties;
use parquet::file::statistics::Statistics;
use parquet::schema::types::SchemaDescriptor;
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_formats::parquet::without_useless_dictionaries;

use super::super::format::literal::{Literal, of_bound};
use super::super::format::manifest::{Content, ContentFile};
use super::super::format::metrics::MetricsConfig;
use super::super::format::schema::{Column, Schema, Type};
use super::super::storage::Storage;
use super::super::table::Table;
use super::storage_types::{WriteDefaults, field, parquet_schema, to_storage_type};

/// Buffered rows are encoded when they reach this size. Until then, their batches are concatenated whenever
/// enough have accumulated.
const MAX_BUFFERED_BYTES: usize = 2 << 20;
const MAX_BUFFERED_BATCHES: usize = 16;

/// The schema and writer properties shared by files of one kind.
pub(super) struct Layout {
    content: Content,
    pub(super) schema: Schema,
    pub(super) arrow: SchemaRef,
    parquet: SchemaDescriptor,
    properties: WriterProperties,
    metrics: MetricsConfig,
}

/// A Parquet file that is being written in memory.
pub(super) struct OpenFile {
    layout: Arc<Layout>,
    pub(super) location: Arc<str>,
    /// The first rows, buffered until a writer is worthwhile: even an empty writer takes hundreds of
    /// kilobytes, and there may be thousands of partitions.
    buffered: Vec<RecordBatch>,
    buffered_bytes: usize,
    writer: Option<Box<ArrowWriter<Vec<u8>>>>,
    pub(super) rows: u64,
}

fn parquet_error(error: ParquetError) -> OperatorError {
    OperatorError::fatal(format!("cannot write rows as Parquet: {error}"))
}

impl Layout {
    pub(super) fn new(
        table: &Table,
        content: Content,
        columns: Vec<Column>,
        codec: &str,
    ) -> OperatorResult<Arc<Self>> {
        // Readers need the untruncated path to find the data file that position deletes apply to.
        let metrics = if content == Content::PositionDeletes {
            MetricsConfig::full()
        } else {
            MetricsConfig::of(&table.metadata)
        };
        for property in &metrics.invalid_properties {
            notice::warn(
                WarningKind::NoEffect,
                format_args!(
                    "Iceberg table `{}`: '{property}' is ignored: it must be none, counts, truncate(N) or full",
                    table.name
                ),
            );
        }

        let compression = match codec.to_ascii_lowercase().as_str() {
            "uncompressed" => Compression::UNCOMPRESSED,
            "gzip" => Compression::GZIP(parquet::basic::GzipLevel::default()),
            "zstd" => Compression::ZSTD(parquet::basic::ZstdLevel::default()),
            "lz4" => Compression::LZ4_RAW,
            _ => Compression::SNAPPY,
        };
        let mut properties = WriterProperties::builder()
            .set_created_by(concat!("streamkeeper version ", env!("CARGO_PKG_VERSION")).to_owned())
            .set_compression(compression)
            .set_statistics_truncate_length(metrics.statistics_bytes());
        if content == Content::PositionDeletes {
            // Positions are distinct, so a dictionary would only cost time.
            properties = properties.set_column_dictionary_enabled("pos".into(), false);
        }

        let fields = columns.iter().map(field).collect::<Result<Vec<_>, _>>()?;
        let schema = Schema { id: 0, columns, identifiers: Vec::new() };
        let arrow = Arc::new(arrow::datatypes::Schema::new(fields));
        let parquet = parquet_schema(&arrow, &schema).map_err(parquet_error)?;
        Ok(Arc::new(Self { content, schema, arrow, parquet, properties: properties.build(), metrics }))
    }

    /// Converts columns to a batch of the file's types.
    pub(super) fn batch(&self, arrays: &[ArrayRef]) -> OperatorResult<RecordBatch> {
        let columns = arrays.iter().zip(&self.schema.columns).zip(self.arrow.fields());
        let columns = columns
            .map(|((array, column), field)| to_storage_type(array, column, field, &WriteDefaults::default()));
        Ok(RecordBatch::try_new(self.arrow.clone(), columns.collect::<Result<_, _>>()?)?)
    }
}

impl OpenFile {
    pub(super) fn new(layout: &Arc<Layout>, location: String) -> Self {
        Self {
            layout: layout.clone(),
            location: location.into(),
            buffered: Vec::new(),
            buffered_bytes: 0,
            writer: None,
            rows: 0,
        }
    }

    pub(super) fn write(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        self.rows += batch.num_rows() as u64;
        if let Some(writer) = &mut self.writer {
            return writer.write(batch).map_err(parquet_error);
        }
        self.buffered.push(batch.clone());
        self.buffered_bytes += batch.get_array_memory_size();
        if self.buffered_bytes > MAX_BUFFERED_BYTES {
            self.writer = Some(Box::new(self.start_writer()?));
        } else if self.buffered.len() >= MAX_BUFFERED_BATCHES {
            let concatenated = concat_batches(&self.layout.arrow, &self.buffered)?;
            (self.buffered_bytes, self.buffered) = (concatenated.get_array_memory_size(), vec![concatenated]);
        }
        Ok(())
    }

    /// Creates the Parquet writer, and writes the buffered rows to it.
    fn start_writer(&mut self) -> OperatorResult<ArrowWriter<Vec<u8>>> {
        let names = self.layout.parquet.root_schema().get_fields().iter().map(|field| field.name());
        let options = ArrowWriterOptions::new()
            .with_properties(without_useless_dictionaries(&self.layout.properties, names, &self.buffered))
            .with_parquet_schema(self.layout.parquet.clone())
            .with_skip_arrow_metadata(true);
        let writer = ArrowWriter::try_new_with_options(Vec::new(), self.layout.arrow.clone(), options);
        let mut writer = writer.map_err(parquet_error)?;
        self.buffered.drain(..).try_for_each(|batch| writer.write(&batch)).map_err(parquet_error)?;
        Ok(writer)
    }

    /// The estimated file size in bytes.
    pub(super) fn file_bytes(&self) -> usize {
        self.writer
            .as_ref()
            .map_or(self.buffered_bytes, |writer| writer.bytes_written() + writer.in_progress_size())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.writer
            .as_ref()
            .map_or(self.buffered_bytes, |writer| writer.bytes_written() + writer.memory_size())
    }

    /// Finishes and stores the file. The caller must set the partition of the returned entry.
    pub(super) fn close(mut self, storage: &Storage) -> OperatorResult<ContentFile> {
        let mut writer = match self.writer.take() {
            Some(writer) => *writer,
            None => self.start_writer()?,
        };
        let footer = writer.finish().map_err(parquet_error)?;
        let bytes = std::mem::take(writer.inner_mut());
        let Layout { content, schema, .. } = &*self.layout;
        let keys = if *content == Content::EqualityDeletes {
            schema.columns.iter().map(|column| column.id).collect()
        } else {
            Vec::new()
        };

        let row_group_offsets = footer
            .row_groups()
            .iter()
            .filter_map(|group| Some(group.columns().first()?.byte_range().0 as i64));
        let mut file = ContentFile {
            content: *content,
            path: self.location.to_string(),
            format: "PARQUET".to_owned(),
            records: self.rows as i64,
            bytes: bytes.len() as i64,
            split_offsets: row_group_offsets.collect(),
            equality_ids: keys,
            ..ContentFile::default()
        };
        add_metrics(&mut file, &footer, schema);
        self.layout.metrics.apply(&mut file, schema);
        storage.write(&self.location, bytes)?;
        Ok(file)
    }
}

/// Adds the statistics of all non-repeated columns to a file's entry.
fn add_metrics(file: &mut ContentFile, footer: &ParquetMetaData, schema: &Schema) {
    for (leaf, descriptor) in footer.file_metadata().schema_descr().columns().iter().enumerate() {
        let info = descriptor.self_type().get_basic_info();
        if !info.has_id() || descriptor.max_rep_level() != 0 {
            continue;
        }
        let Some(Column { id, data_type, .. }) = schema.find(info.id()) else { continue };

        let chunks = || footer.row_groups().iter().map(|group| group.column(leaf));
        file.sizes.push((*id, chunks().map(|chunk| chunk.compressed_size()).sum()));
        file.values.push((*id, chunks().map(|chunk| chunk.num_values()).sum()));
        let nulls: Option<u64> = chunks().map(|chunk| chunk.statistics()?.null_count_opt()).sum();
        file.nulls.extend(nulls.map(|nulls| (*id, nulls as i64)));
        let with_values = chunks().filter(|chunk| {
            chunk.statistics().and_then(Statistics::null_count_opt) != Some(chunk.num_values().unsigned_abs())
        });
        let ranges: Option<Vec<_>> =
            with_values.map(|chunk| value_range(chunk.statistics()?, data_type)).collect();
        let (lows, highs): (Vec<_>, Vec<_>) = ranges.unwrap_or_default().into_iter().unzip();
        file.lower.extend(lows.iter().min().map(|low| (*id, low.to_bound(data_type))));
        file.upper.extend(highs.iter().max().map(|high| (*id, high.to_bound(data_type))));
    }
}

/// The smallest and the largest value of a column in a row group.
fn value_range<'a>(statistics: &'a Statistics, data_type: &Type) -> Option<(Literal<'a>, Literal<'a>)> {
    let value = |bytes: Option<&'a [u8]>| match (statistics, data_type) {
        // Short decimals are stored as integers.
        (Statistics::Int32(_) | Statistics::Int64(_), Type::Decimal(..)) => {
            match of_bound(bytes?, &Type::Long)? {
                Literal::Long(value) => Some(Literal::Decimal(value.into())),
                _ => None,
            }
        }
        _ => of_bound(bytes?, data_type),
    };
    value(statistics.min_bytes_opt()).zip(value(statistics.max_bytes_opt()))
}
