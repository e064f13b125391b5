//! Reads a Parquet file from any row position, one row group at a time, and only the projected columns.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::Arc;

use arrow::array::{ArrayRef, RecordBatch, RecordBatchOptions, new_empty_array, new_null_array};
use arrow::datatypes::{SchemaRef, TimeUnit};
use arrow::error::ArrowError;
use parquet::arrow::arrow_reader::{ParquetRecordBatchReader, RowGroups, RowSelection, RowSelector};
use parquet::arrow::{FieldLevels, ProjectionMask, parquet_to_arrow_field_levels, parquet_to_arrow_schema};
use parquet::basic::Compression;
use parquet::column::page::{PageIterator, PageReader};
use parquet::errors::{ParquetError, Result as FileResult};
use parquet::file::metadata::{FooterTail, ParquetMetaData, ParquetMetaDataReader, RowGroupMetaData};
use parquet::file::serialized_reader::SerializedPageReader;
use parquet::schema::types::SchemaDescriptor;
use streamkeeper_dataflow::batch::MAX_BATCH_BYTES;
use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};
use streamkeeper_types::filter::Filter;
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::ParquetOptions;
use super::brotli::BrotliPageReader;
use super::chunk::Chunk;
use super::coerce::coerce;
use super::int96::{self, Int96Range, UnitHints};
use super::local::LocalClock;
use super::skip::may_match;
use super::types::{INT96_BYTES, columns_of};
use crate::codec::{BATCH_ROWS, SCAN_ADVICE};
use crate::file::ranges::RandomAccessFile;
use crate::widening::limit_precision;

/// The size of a file's trailer: the footer length and `PAR1`.
const TAIL_BYTES: usize = 8;
/// The size of the first read from the end of a file, which covers most footers.
const FOOTER_PREFETCH_BYTES: u64 = 64 << 10;

/// A file whose footer has been read.
pub struct ParquetFile {
    ranges: Arc<RandomAccessFile>,
    pub(super) metadata: Arc<ParquetMetaData>,
}

/// The columns, options and filters with which each file is read.
#[derive(Debug, Clone)]
pub struct ParquetScanConfig {
    pub columns: Vec<Field>,
    pub options: ParquetOptions,
    /// The pushed-down filters, which refer to `columns` by index.
    pub filters: Vec<Filter>,
}

/// Reads the rows of a file from a given position.
pub struct ParquetRows {
    file: ParquetFile,
    scan: Arc<ParquetScanConfig>,
    schema: SchemaRef,
    levels: FieldLevels,
    /// The INT96 leaf columns that are read, with their units.
    int96_units: Vec<(usize, TimeUnit)>,
    /// The location of each requested column, if the file has it.
    locations: Vec<Option<ParquetColumnLocation>>,
    /// The row group to open next, and the one at which to stop.
    next: usize,
    end: usize,
    reader: Option<ParquetRecordBatchReader>,
    /// Rows that were read but not yet returned.
    rest: Option<RecordBatch>,
    position: u64,
}

/// The location of a column in the file and in the decoded batch.
#[derive(Debug, Clone, Copy)]
struct ParquetColumnLocation {
    /// The index in the file's schema.
    root: usize,
    /// The index in the decoded batch.
    read: usize,
    is_int96: bool,
}

/// Runs `read` and converts a panic to an error, because the Parquet reader can panic on a corrupt file.
pub(super) fn catch_panic<T>(read: impl FnOnce() -> FileResult<T>) -> FileResult<T> {
    catch_unwind(AssertUnwindSafe(read))
        .unwrap_or_else(|_| Err(ParquetError::General("it is corrupt".to_owned())))
}

fn operator_error(path: &Path, error: &ParquetError) -> OperatorError {
    if let ParquetError::External(cause) = error
        && let Some(cause) = cause.downcast_ref::<io::Error>()
        && cause.kind() != io::ErrorKind::UnexpectedEof
    {
        return OperatorError::io(format!("cannot read {}", path.display()), cause);
    }
    OperatorError::fatal(format!("{}: the file is corrupt or truncated: {error}", path.display()))
}

impl ParquetFile {
    /// Reads the footer.
    ///
    /// # Errors
    /// When the file cannot be read, or is not a Parquet file.
    pub fn open(path: &Path) -> OperatorResult<Self> {
        let ranges = RandomAccessFile::open(path)
            .map_err(|e| OperatorError::io(format!("cannot read {}", path.display()), &e))?;
        let metadata = catch_panic(|| footer(&ranges)).map_err(|e| operator_error(path, &e))?;
        Ok(Self { ranges: Arc::new(ranges), metadata: Arc::new(metadata) })
    }

    pub fn schema(&self) -> &SchemaDescriptor {
        self.metadata.file_metadata().schema_descr()
    }

    /// The stored size of each row group.
    pub fn row_group_bytes(&self) -> impl Iterator<Item = u64> {
        self.metadata.row_groups().iter().map(|group| group.compressed_size().unsigned_abs())
    }

    pub(super) fn rows(&self, row_group: usize) -> u64 {
        self.metadata.row_group(row_group).num_rows().unsigned_abs()
    }

    /// The names of the columns with INT96 values outside the range of nanoseconds. Stops at the first row
    /// group after `budget` bytes of values, and deducts what it has inspected.
    pub(crate) fn columns_with_distant_dates(&self, budget: &mut u64) -> Vec<String> {
        let mut leaves: Vec<usize> = int96::leaves(self.schema()).collect();
        let mut names = Vec::new();
        for group in 0..self.metadata.num_row_groups() {
            if *budget == 0 {
                break;
            }
            leaves.retain(|leaf| {
                *budget = budget.saturating_sub(self.rows(group).saturating_mul(INT96_BYTES as u64));
                // A corrupt column only fails the queries that read it.
                let is_distant = self.int96_range(group, *leaf).is_ok_and(|range| range.has_distant_date);
                if is_distant {
                    names.push(self.schema().get_column_root(*leaf).name().to_owned());
                }
                !is_distant
            });
        }
        names
    }

    fn int96_range(&self, group: usize, leaf: usize) -> FileResult<Int96Range> {
        catch_panic(|| match (Group { file: self, index: group }).column_chunks(leaf)?.next() {
            Some(pages) => Int96Range::of(self.schema().column(leaf), pages?),
            None => Ok(Int96Range::default()),
        })
    }
}

fn footer(ranges: &RandomAccessFile) -> FileResult<ParquetMetaData> {
    let invalid = |reason: &str| ParquetError::General(reason.to_owned());
    let end = ranges.length.min(FOOTER_PREFETCH_BYTES) as usize;
    let mut bytes = ranges.read(ranges.length - end as u64, end)?;
    let Some((_, tail)) = bytes.split_last_chunk::<TAIL_BYTES>() else {
        return Err(invalid("it is too short for a Parquet file"));
    };
    if !tail.ends_with(b"PAR1") && !tail.ends_with(b"PARE") {
        return Err(invalid("the Parquet footer is missing"));
    }

    let tail = FooterTail::try_from(*tail)?;
    let length = tail.metadata_length();
    if tail.is_encrypted_footer() {
        return Err(invalid("it is encrypted"));
    }
    if (length + TAIL_BYTES) as u64 > ranges.length {
        return Err(invalid("its footer would be longer than the file"));
    }

    if length + TAIL_BYTES > bytes.len() {
        bytes = ranges.read(ranges.length - (length + TAIL_BYTES) as u64, length + TAIL_BYTES)?;
    }
    let footer = &bytes[bytes.len() - length - TAIL_BYTES..bytes.len() - TAIL_BYTES];
    let metadata = ParquetMetaDataReader::decode_metadata(footer)?;
    if metadata.row_groups().iter().any(|group| group.num_rows() < 0) {
        return Err(invalid("a row group has a negative row count"));
    }
    Ok(metadata)
}

impl ParquetRows {
    /// Opens the row groups from `first` up to `end` (`None`: to the last). Skips the rows before `position`,
    /// counted from the start of the file.
    ///
    /// # Errors
    /// When the file is not a Parquet file, or a column's type is incompatible with the table's.
    pub fn open(
        path: &Path,
        scan: Arc<ParquetScanConfig>,
        groups: (usize, Option<usize>),
        position: Option<u64>,
    ) -> OperatorResult<Self> {
        Self::of(ParquetFile::open(path)?, scan, groups, position)
    }

    /// Like [`Self::open`], for a file that is already open.
    pub fn of(
        file: ParquetFile,
        scan: Arc<ParquetScanConfig>,
        (first, end): (usize, Option<usize>),
        position: Option<u64>,
    ) -> OperatorResult<Self> {
        let count = file.metadata.num_row_groups();
        let mut next = first.min(count);
        let mut before: u64 = (0..next).map(|group| file.rows(group)).sum();
        let position = position.unwrap_or(before).max(before);
        while next < count && before + file.rows(next) <= position {
            before += file.rows(next);
            next += 1;
        }
        if next == count && position > before {
            return Err(OperatorError::fatal(format!(
                "{} has fewer than the {position} rows that had been read when the checkpoint was \
                 taken: it was replaced; start without the checkpoint to read it again",
                file.ranges.path.display()
            )));
        }
        let ReadPlan { locations, levels, int96_units } = plan(&file, &scan)?;
        Ok(Self {
            schema: to_arrow_schema(&scan.columns),
            levels,
            int96_units,
            locations,
            next,
            end: end.map_or(count, |end| end.min(count)),
            reader: None,
            rest: None,
            position,
            file,
            scan,
        })
    }

    /// The file's own columns. An INT96 does not declare its precision, and is listed with the lowest.
    pub fn stored_columns(&self) -> Vec<Field> {
        let schema = self.file.schema();
        // The schema was converted before, when the file was opened.
        let (mut columns, _) = columns_of(schema).unwrap_or_default();
        for leaf in int96::leaves(schema) {
            let name = schema.get_column_root(leaf).name();
            for column in columns.iter_mut().filter(|column| column.name == name) {
                limit_precision(&mut column.data_type, 3);
            }
        }
        columns
    }

    /// The position of the next row in the file.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// At most `max_rows` rows; `None` at the end.
    ///
    /// # Errors
    /// When the file is corrupt, or a value does not fit its column.
    pub fn next(&mut self, max_rows: usize) -> OperatorResult<Option<RecordBatch>> {
        loop {
            if let Some(batch) = self.rest.take() {
                let rows = batch.num_rows().min(max_rows);
                if rows < batch.num_rows() {
                    self.rest = Some(batch.slice(rows, batch.num_rows() - rows));
                }
                self.position += rows as u64;
                return Ok(Some(batch.slice(0, rows)));
            }
            if let Some(reader) = &mut self.reader {
                match catch_panic(|| Ok(reader.next().transpose()?)) {
                    Ok(Some(batch)) => self.rest = Some(self.coerce_batch(&batch)?),
                    Ok(None) => self.reader = None,
                    Err(error) => return Err(self.corrupt_column_error(self.next - 1, &error)),
                }
                continue;
            }
            if self.next >= self.end {
                return Ok(None);
            }
            self.open_next()?;
        }
    }

    fn open_next(&mut self) -> OperatorResult<()> {
        let group = self.next;
        let rows = self.file.rows(self.next);
        let first_row: u64 = (0..group).map(|group| self.file.rows(group)).sum();
        self.next += 1;
        let read = self.locations.iter().flatten().map(|location| location.root);
        if !may_match(&self.file.metadata, group, &self.scan, |column| {
            Some(self.locations.get(column)?.as_ref()?.root)
        }) {
            self.position = first_row + rows;
            return Ok(());
        }

        let read: Vec<usize> = read.collect();
        self.check_int96(group)?;
        let metadata = self.file.metadata.row_group(group);
        let schema = self.file.schema();
        let bytes: i64 = (0..metadata.num_columns())
            .filter(|leaf| read.contains(&schema.get_column_root_idx(*leaf)))
            .map(|leaf| metadata.column(leaf))
            // A dictionary stores a repeated value once, but a batch has it in every row.
            .map(|chunk| chunk.uncompressed_size().max(chunk.unencoded_byte_array_data_bytes().unwrap_or(0)))
            .fold(0, i64::saturating_add);
        let row_bytes = usize::try_from(bytes / metadata.num_rows().max(1)).unwrap_or(0).max(1);
        let batch_rows = (MAX_BATCH_BYTES / row_bytes).clamp(1, BATCH_ROWS);

        let skipped = self.position.saturating_sub(first_row) as usize;
        let selection = (skipped > 0).then(|| {
            RowSelection::from(vec![RowSelector::skip(skipped), RowSelector::select(rows as usize - skipped)])
        });
        let chunks = Group { file: &self.file, index: group };
        let reader = catch_panic(|| {
            ParquetRecordBatchReader::try_new_with_row_groups(&self.levels, &chunks, batch_rows, selection)
        });
        self.reader = Some(reader.map_err(|e| self.corrupt_column_error(group, &e))?);
        Ok(())
    }

    /// Rejects INT96 values that would wrap around in their unit, and reports those that it truncates.
    fn check_int96(&self, group: usize) -> OperatorResult<()> {
        let is_inferred = self.scan.options.reports_truncation;
        for &(leaf, unit) in &self.int96_units {
            if unit != TimeUnit::Nanosecond && !is_inferred {
                continue;
            }
            let range =
                self.file.int96_range(group, leaf).map_err(|e| self.corrupt_column_error(group, &e))?;
            let name = self.file.schema().get_column_root(leaf).name();
            if unit == TimeUnit::Nanosecond && range.has_distant_date {
                let remedy = if is_inferred { SCAN_ADVICE } else { "declare it as TIMESTAMP(6)" };
                return Err(OperatorError::fatal(format!(
                    "{}, column `{name}`: a timestamp is outside the years 1678 to 2261, which \
                     TIMESTAMP(9) covers; {remedy}",
                    self.file.ranges.path.display()
                )));
            }
            if range.is_truncated_by(unit) {
                notice::warn(format_args!(
                    "column `{name}`: INT96 timestamps are truncated to the precision of the inferred type \
                     (nanoseconds only cover the years 1678 to 2261)"
                ));
            }
        }
        Ok(())
    }

    /// Converts a decoded batch to the requested columns.
    fn coerce_batch(&self, batch: &RecordBatch) -> OperatorResult<RecordBatch> {
        let column = |(column, location): (&Field, &Option<ParquetColumnLocation>)| match location {
            None => Ok(new_null_array(&column.data_type.to_arrow(), batch.num_rows())),
            Some(location) => {
                coerce_column(&self.file, column, *location, batch.column(location.read), &self.scan)
            }
        };
        let columns = self.scan.columns.iter().zip(&self.locations).map(column);
        let columns = columns.collect::<OperatorResult<Vec<_>>>()?;
        let options = RecordBatchOptions::new().with_row_count(Some(batch.num_rows()));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), columns, &options)?)
    }

    /// Identifies the corrupt column by reading each one separately.
    fn corrupt_column_error(&self, group: usize, error: &ParquetError) -> OperatorError {
        let path = &self.file.ranges.path;
        if let ParquetError::External(_) = error
            && let transient @ OperatorError { .. } = operator_error(path, error)
            && transient.is_recoverable()
        {
            return transient;
        }

        let chunks = Group { file: &self.file, index: group };
        let is_corrupt = |location: &ParquetColumnLocation| {
            let read = catch_panic(|| {
                let schema = self.file.schema();
                let mask = ProjectionMask::roots(schema, [location.root]);
                let levels = parquet_to_arrow_field_levels(schema, mask, None)?;
                ParquetRecordBatchReader::try_new_with_row_groups(&levels, &chunks, BATCH_ROWS, None)?
                    .try_for_each(|batch| batch.map(drop))?;
                Ok(())
            });
            read.is_err()
        };

        let columns = self.scan.columns.iter().zip(&self.locations);
        let mut corrupt_columns = columns.filter(|(_, location)| location.as_ref().is_some_and(is_corrupt));
        let column = corrupt_columns.next().map(|(column, _)| format!(", column `{}`", column.name));
        let column = column.unwrap_or_default();
        OperatorError::fatal(format!("{}{column}: row group {group} cannot be read: {error}", path.display()))
    }
}

fn coerce_column(
    file: &ParquetFile,
    column: &Field,
    location: ParquetColumnLocation,
    values: &ArrayRef,
    scan: &ParquetScanConfig,
) -> OperatorResult<ArrayRef> {
    let mut clock = (location.is_int96 && !scan.options.utc).then(LocalClock::to_local);
    coerce(values, &column.data_type, &mut clock).map_err(|error| {
        let reason = match error {
            ArrowError::CastError(reason) => reason,
            other => other.to_string(),
        };
        OperatorError::fatal(format!("{}, column `{}`: {reason}", file.ranges.path.display(), column.name))
    })
}

/// The locations of the wanted columns, and how to decode them.
struct ReadPlan {
    locations: Vec<Option<ParquetColumnLocation>>,
    levels: FieldLevels,
    int96_units: Vec<(usize, TimeUnit)>,
}

fn plan(file: &ParquetFile, scan: &ParquetScanConfig) -> OperatorResult<ReadPlan> {
    let path = &file.ranges.path;
    let schema = file.schema();
    let roots = schema.root_schema().get_fields();
    let root_of = |column: &Field| roots.iter().position(|field| field.name() == column.name);
    let mut read: Vec<usize> = scan.columns.iter().filter_map(root_of).collect();
    read.sort_unstable();
    read.dedup();

    let int96 = |root: usize| int96::leaves(schema).any(|leaf| schema.get_column_root_idx(leaf) == root);
    let locations: Vec<Option<ParquetColumnLocation>> = scan
        .columns
        .iter()
        .map(|column| {
            let root = root_of(column)?;
            Some(ParquetColumnLocation { root, read: read.binary_search(&root).ok()?, is_int96: int96(root) })
        })
        .collect();
    check_compression(file, &read)?;

    let mut units = UnitHints::new(schema);
    let levels = catch_panic(|| {
        let fields = parquet_to_arrow_schema(schema, None)?.fields;
        let hints = units.fields(&fields, Some(to_arrow_schema(&scan.columns).fields()));
        parquet_to_arrow_field_levels(
            schema,
            ProjectionMask::roots(schema, read.iter().copied()),
            Some(&hints),
        )
    });
    let levels = levels.map_err(|e| operator_error(path, &e))?;

    // Report a type mismatch before the first row, even for an empty file.
    let no_rows = catch_panic(|| {
        let schema = parquet_to_arrow_schema(schema, None)?;
        Ok(locations
            .iter()
            .map(|p| p.map(|p| new_empty_array(schema.field(p.root).data_type())))
            .collect::<Vec<_>>())
    });
    for ((column, location), values) in
        scan.columns.iter().zip(&locations).zip(no_rows.map_err(|e| operator_error(path, &e))?)
    {
        if let (Some(location), Some(values)) = (location, values) {
            coerce_column(file, column, *location, &values, scan)?;
        }
    }
    Ok(ReadPlan { locations, levels, int96_units: units.units })
}

fn check_compression(file: &ParquetFile, read: &[usize]) -> OperatorResult<()> {
    for group in file.metadata.row_groups() {
        for (leaf, column) in group.columns().iter().enumerate() {
            let codec = match column.compression() {
                Compression::LZO => "LZO",
                _ => continue,
            };
            if read.contains(&file.schema().get_column_root_idx(leaf)) {
                return Err(OperatorError::fatal(format!(
                    "{}, column `{}`: it is compressed with {codec}, which is not supported; the \
                     supported codecs are SNAPPY, GZIP, LZ4, LZ4_RAW, ZSTD and BROTLI",
                    file.ranges.path.display(),
                    column.column_path().string(),
                )));
            }
        }
    }
    Ok(())
}

/// A row group, for the `parquet` crate.
struct Group<'a> {
    file: &'a ParquetFile,
    index: usize,
}

impl RowGroups for Group<'_> {
    fn num_rows(&self) -> usize {
        self.file.rows(self.index) as usize
    }

    fn column_chunks(&self, leaf: usize) -> FileResult<Box<dyn PageIterator>> {
        let column = self.file.metadata.row_group(self.index).column(leaf);
        let (start, length) = column.byte_range();
        let chunk = Arc::new(Chunk::new(self.file.ranges.clone(), start.saturating_add(length)));
        let pages: Box<dyn PageReader> = if let Compression::BROTLI(_) = column.compression() {
            let stored = column.clone().into_builder().set_compression(Compression::UNCOMPRESSED).build()?;
            let pages = SerializedPageReader::new(chunk, &stored, self.num_rows(), None)?;
            Box::new(BrotliPageReader { pages, max_bytes: column.uncompressed_size().unsigned_abs() })
        } else {
            Box::new(SerializedPageReader::new(chunk, column, self.num_rows(), None)?)
        };
        Ok(Box::new(OneChunk(Some(pages))))
    }

    fn row_groups(&self) -> Box<dyn Iterator<Item = &RowGroupMetaData> + '_> {
        Box::new(std::iter::once(self.file.metadata.row_group(self.index)))
    }

    fn metadata(&self) -> &ParquetMetaData {
        &self.file.metadata
    }
}

struct OneChunk(Option<Box<dyn PageReader>>);

impl Iterator for OneChunk {
    type Item = FileResult<Box<dyn PageReader>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.take().map(Ok)
    }
}

impl PageIterator for OneChunk {}
