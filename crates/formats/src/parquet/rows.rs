//! Reads the rows of a Parquet file from any position, one row group at a time.
//!
//! Invariant: a position counts all rows of the file, including those that a predicate has dropped, so it stays
//! valid if the predicate changes.

use std::collections::{BTreeSet, VecDeque};
use std::path::Path;
use std::sync::Arc;

use arrow::array::{RecordBatch, RecordBatchOptions};
use arrow::datatypes::{SchemaRef, TimeUnit};
use parquet::arrow::arrow_reader::ParquetRecordBatchReader;
use parquet::arrow::{ProjectionMask, parquet_to_arrow_field_levels};
use parquet::errors::ParquetError;
use streamkeeper_dataflow::api::bad_rows::BadRows;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::predicate::Predicate;
use streamkeeper_types::pushdown::Pushdown;
use streamkeeper_types::schema::{Field, TypeKind, to_arrow_schema};

use super::coerce::to_stored_type;
use super::file::{FileRowGroup, ParquetFile, ParquetScanConfig, catch_panic, operator_error};
use super::int96;
use super::projection::{ColumnSource, FileProjection};
use super::row_group::{FilteredBatch, ReadError, RowGroupReader};
use super::skip::matching_row_groups;
use super::types::columns_of;
use crate::codec::{BATCH_ROWS, SCAN_ADVICE};
use crate::misfits::Misfits;
use crate::widening::limit_precision;

/// Reads the rows of a file from a given position.
pub struct ParquetRows {
    file: ParquetFile,
    scan: Arc<ParquetScanConfig>,
    /// The pushed-down predicate and nested projection. Boxed, because the reader identifies the predicate's
    /// domains by their addresses.
    pushdown: Box<Pushdown>,
    schema: SchemaRef,
    projection: FileProjection,
    /// The columns that the `parquet` crate decodes, because `FlatColumn` turned out not to support them.
    decoded_columns: BTreeSet<usize>,
    /// The position of each row group's first row, followed by the file's row count.
    group_starts: Vec<u64>,
    /// The unfinished row groups that may have matching rows.
    remaining_groups: VecDeque<usize>,
    /// The reader of the first of `remaining_groups`, once it is opened.
    reader: Option<RowGroupReader>,
    /// Rows that were read but not yet returned.
    pending_rows: Option<RecordBatch>,
    misfits: Misfits,
    position: u64,
    /// The position after the last row group to read.
    end_position: u64,
}

impl ParquetRows {
    /// Opens a range of row groups. `groups` holds the first index and the exclusive end (`None` for the end
    /// of the file). Skips the rows before `position`, counted from the start of the file.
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
        groups: (usize, Option<usize>),
        position: Option<u64>,
    ) -> OperatorResult<Self> {
        let pushdown = Predicate::of_filters(&scan.filters, &scan.columns).into();
        Self::with_pushdown(file, scan, pushdown, groups, position)
    }

    /// Like [`Self::of`], with `pushdown` in place of the scan's filters.
    pub fn with_pushdown(
        file: ParquetFile,
        scan: Arc<ParquetScanConfig>,
        mut pushdown: Pushdown,
        (first, end): (usize, Option<usize>),
        position: Option<u64>,
    ) -> OperatorResult<Self> {
        let group_count = file.metadata.num_row_groups();
        let mut group_starts = vec![0u64];
        for group in 0..group_count {
            group_starts.push(group_starts[group].saturating_add(file.group_row_count(group)));
        }

        let position = position.unwrap_or(0).max(group_starts[first.min(group_count)]);
        if position > group_starts[group_count] {
            return Err(OperatorError::fatal(format!(
                "{} has fewer than the {position} rows that had been read when the checkpoint was \
                 taken: it was replaced; start without the checkpoint to read it again",
                file.path().display()
            )));
        }

        let projection = FileProjection::new(&file, &scan.columns, &pushdown, &BTreeSet::new())?;
        pushdown.predicate =
            pushdown.predicate.rewrite(&|column, domain| match projection.sources.get(column) {
                None => Predicate::TRUE,
                Some(ColumnSource::Missing) => Predicate::constant(domain.has_null()),
                Some(_) => Predicate::Column(column, domain.clone()),
            });
        let next_group = group_starts.partition_point(|start| *start <= position) - 1;
        let end = end.map_or(group_count, |end| end.min(group_count));
        Ok(Self {
            remaining_groups: matching_row_groups(&file, next_group..end, &scan.columns, &pushdown.predicate)
                .into(),
            schema: to_arrow_schema(&scan.columns),
            pushdown: Box::new(pushdown),
            projection,
            decoded_columns: BTreeSet::new(),
            end_position: group_starts[end].max(position),
            group_starts,
            reader: None,
            pending_rows: None,
            misfits: Misfits::default(),
            position,
            file,
            scan,
        })
    }

    /// Sends the rows with a value that does not fit to the job's dead-letter table, if it has one.
    pub fn reporting_to(mut self, bad_rows: &BadRows) -> Self {
        self.misfits = Misfits::new(bad_rows);
        self
    }

    /// The columns of the file's schema. An INT96 column declares no precision, so it is listed with
    /// millisecond precision.
    pub fn stored_columns(&self) -> Vec<Field> {
        let schema = self.file.schema();
        // This cannot fail: the schema was already converted when the file was opened.
        let (mut columns, _) = columns_of(schema).unwrap_or_default();
        columns.retain(|column| column.data_type.kind != TypeKind::Null);
        for leaf in int96::leaf_indices(schema) {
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

    /// Reads at most `max_rows` rows. Returns `None` at the end. A batch is empty if the predicate has
    /// dropped all its rows.
    ///
    /// # Errors
    /// When the file is corrupt, or a value does not fit its column.
    pub fn next(&mut self, max_rows: usize) -> OperatorResult<Option<RecordBatch>> {
        loop {
            if let Some(batch) = self.pending_rows.take() {
                let row_count = batch.num_rows().min(max_rows);
                self.position += row_count as u64;
                if row_count == batch.num_rows() {
                    return Ok(Some(batch));
                }
                self.pending_rows = Some(batch.slice(row_count, batch.num_rows() - row_count));
                return Ok(Some(batch.slice(0, row_count)));
            }
            let Some(&group) = self.remaining_groups.front() else {
                self.position = self.end_position;
                return Ok(None);
            };
            if self.reader.is_none() {
                self.check_int96(group)?;
            }

            let read = catch_panic(|| Ok(self.read_batch(group, max_rows)));
            match read.unwrap_or_else(|error| Err(ReadError::File(error))) {
                Ok(Some(batch)) => {
                    let path = self.file.path();
                    self.misfits.report(
                        path,
                        self.position,
                        &self.scan.columns,
                        &batch.misfits,
                        to_stored_type,
                    )?;
                    let options = RecordBatchOptions::new().with_row_count(Some(batch.row_count));
                    let rows =
                        RecordBatch::try_new_with_options(self.schema.clone(), batch.columns, &options)?;
                    if batch.row_count < batch.read_count {
                        self.position += batch.read_count as u64;
                        return Ok(Some(rows));
                    }
                    self.pending_rows = Some(rows);
                }
                Ok(None) => {
                    self.reader = None;
                    self.remaining_groups.pop_front();
                }
                Err(ReadError::Unsupported(column)) => self.switch_to_decoder(column)?,
                Err(ReadError::File(error)) => return Err(self.corrupt_column_error(group, &error)),
                Err(ReadError::Conversion(error)) => return Err(error),
            }
        }
    }

    fn read_batch(&mut self, group: usize, max_rows: usize) -> Result<Option<FilteredBatch>, ReadError> {
        let reader = match &mut self.reader {
            Some(reader) => reader,
            None => {
                self.position = self.position.max(self.group_starts[group]);
                let skipped = (self.position - self.group_starts[group]) as usize;
                let group = FileRowGroup { file: &self.file, index: group };
                self.reader.insert(RowGroupReader::open(&group, &self.scan, &self.projection, skipped)?)
            }
        };
        // A read cannot resume within a filtered batch, so rows are filtered only if the whole batch can be
        // returned.
        let filters_rows = self.pushdown.filters_rows && reader.batch_rows <= max_rows;
        let all_rows = Predicate::TRUE;
        let predicate = if filters_rows { &self.pushdown.predicate } else { &all_rows };
        reader.next(&self.file, &self.scan, &self.projection, predicate, &mut self.misfits)
    }

    /// Lets the `parquet` crate decode a column from the current position on.
    fn switch_to_decoder(&mut self, column: usize) -> OperatorResult<()> {
        self.decoded_columns.insert(column);
        self.projection =
            FileProjection::new(&self.file, &self.scan.columns, &self.pushdown, &self.decoded_columns)?;
        self.reader = None;
        Ok(())
    }

    /// Rejects INT96 values that would overflow in their time unit, or that an inferred type would truncate.
    fn check_int96(&self, group: usize) -> OperatorResult<()> {
        let is_inferred = self.scan.options.reports_truncation;
        for &(leaf, unit) in &self.projection.int96_units {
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
                    self.file.path().display()
                )));
            }
            if range.is_truncated_by(unit) {
                return Err(OperatorError::fatal(format!(
                    "{}, column `{name}`: a timestamp has more digits than the inferred type holds; declare \
                     it as TIMESTAMP(6) to truncate them",
                    self.file.path().display()
                )));
            }
        }
        Ok(())
    }

    /// Builds the error for an unreadable row group. Finds the corrupt column by reading each column alone.
    fn corrupt_column_error(&self, group: usize, error: &ParquetError) -> OperatorError {
        let path = self.file.path();
        if let ParquetError::External(_) = error
            && let transient @ OperatorError { .. } = operator_error(path, error)
            && transient.is_recoverable()
        {
            return transient;
        }

        let chunks = FileRowGroup { file: &self.file, index: group };
        let is_corrupt = |leaves: &[usize]| {
            let read = catch_panic(|| {
                let schema = self.file.schema();
                let mask = ProjectionMask::leaves(schema, leaves.iter().copied());
                let levels = parquet_to_arrow_field_levels(schema, mask, None)?;
                ParquetRecordBatchReader::try_new_with_row_groups(&levels, &chunks, BATCH_ROWS, None)?
                    .try_for_each(|batch| batch.map(drop))?;
                Ok(())
            });
            read.is_err()
        };

        let mut columns = self.scan.columns.iter().zip(&self.projection.leaves);
        let column = columns.find(|(_, leaves)| !leaves.is_empty() && is_corrupt(leaves));
        let column = column.map(|(column, _)| format!(", column `{}`", column.name)).unwrap_or_default();
        OperatorError::fatal(format!("{}{column}: row group {group} cannot be read: {error}", path.display()))
    }
}
