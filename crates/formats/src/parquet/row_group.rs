//! Reads the batches of one row group, and drops the rows that fail the pushed-down predicate before the other
//! columns are materialized.
//!
//! Invariant: all columns advance by the same rows, whichever reader decodes them.

use arrow::array::{ArrayRef, BooleanArray, new_null_array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::filter;
use parquet::arrow::arrow_reader::{ParquetRecordBatchReader, RowSelection, RowSelector};
use parquet::errors::ParquetError;
use streamkeeper_dataflow::OperatorError;
use streamkeeper_dataflow::data::batch::MAX_BATCH_BYTES;
use streamkeeper_types::predicate::Predicate;

use super::coerce::coerce;
use super::file::{FileRowGroup, ParquetFile, ParquetScanConfig};
use super::flat::{FlatColumn, FlatError};
use super::local::LocalClock;
use super::projection::{ColumnSource, FileProjection};
use crate::codec::BATCH_ROWS;
use crate::misfits::Misfits;

pub(super) enum ReadError {
    /// [`FlatColumn`] cannot read the scan's column with this index.
    Unsupported(usize),
    File(ParquetError),
    Conversion(OperatorError),
}

impl ReadError {
    fn for_column(column: usize) -> impl Fn(FlatError) -> Self {
        move |error| match error {
            FlatError::Unsupported => Self::Unsupported(column),
            FlatError::File(error) => Self::File(error),
        }
    }
}

impl<E: Into<ParquetError>> From<E> for ReadError {
    fn from(error: E) -> Self {
        Self::File(error.into())
    }
}

/// The rows of a batch that pass the predicate.
pub(super) struct FilteredBatch {
    pub(super) columns: Vec<ArrayRef>,
    /// The columns of the rows with a value that does not fit. Empty if there are none.
    pub(super) misfits: Vec<ArrayRef>,
    pub(super) row_count: usize,
    /// The number of rows that were read, including those that were dropped.
    pub(super) read_count: usize,
}

pub(super) struct RowGroupReader {
    /// The maximum number of rows in a batch.
    pub(super) batch_rows: usize,
    remaining_rows: usize,
    decoder: Option<ParquetRecordBatchReader>,
    columns: Vec<ColumnReader>,
}

enum ColumnReader {
    Flat(Box<FlatColumn>),
    /// The values of the current batch, which the `parquet` crate has decoded.
    Decoded(ArrayRef),
}

impl RowGroupReader {
    /// Opens a row group after its first `skipped` rows.
    pub(super) fn open(
        group: &FileRowGroup<'_>,
        scan: &ParquetScanConfig,
        projection: &FileProjection,
        skipped: usize,
    ) -> Result<Self, ReadError> {
        let batch_rows = batch_rows(group, projection);
        let remaining_rows = group.file.group_row_count(group.index) as usize - skipped;
        let selection = if skipped > 0 {
            Some(RowSelection::from(vec![RowSelector::skip(skipped), RowSelector::select(remaining_rows)]))
        } else {
            None
        };
        let open =
            |levels| ParquetRecordBatchReader::try_new_with_row_groups(levels, group, batch_rows, selection);
        let decoder = projection.levels.as_ref().map(open).transpose()?;

        let mut columns = Vec::new();
        for (index, (source, field)) in projection.sources.iter().zip(&scan.columns).enumerate() {
            let ColumnSource::Flat { leaf, plain_type } = source else {
                columns.push(ColumnReader::Decoded(new_null_array(&field.data_type.to_arrow(), 0)));
                continue;
            };
            let is_optional = group.file.schema().column(*leaf).max_def_level() > 0;
            let mut column = FlatColumn::new(
                group.pages(*leaf)?,
                plain_type.clone(),
                field.data_type.clone(),
                is_optional,
            );
            for start in (0..skipped).step_by(batch_rows) {
                column.advance(batch_rows.min(skipped - start)).map_err(ReadError::for_column(index))?;
            }
            columns.push(ColumnReader::Flat(Box::new(column)));
        }
        Ok(Self { batch_rows, remaining_rows, decoder, columns })
    }

    /// Reads and filters the next batch. Returns `None` at the end. `predicate` must be TRUE, or the same
    /// object in every call, because its domains are identified by their addresses.
    pub(super) fn next(
        &mut self,
        file: &ParquetFile,
        scan: &ParquetScanConfig,
        projection: &FileProjection,
        predicate: &Predicate,
        misfits: &mut Misfits,
    ) -> Result<Option<FilteredBatch>, ReadError> {
        if self.remaining_rows == 0 {
            return Ok(None);
        }

        let read_count = self.advance(file, scan, projection, misfits)?;
        let mut is_selected = self.evaluate(predicate, read_count)?;
        let mut misfit_columns = Vec::new();
        if let Some(fits) = misfits.fitting_rows(read_count) {
            is_selected = &is_selected & &fits;
            misfit_columns = self.gather(!&fits, read_count - fits.count_set_bits())?;
        }
        let row_count = is_selected.count_set_bits();
        let columns = self.gather(is_selected, row_count)?;
        Ok(Some(FilteredBatch { columns, misfits: misfit_columns, row_count, read_count }))
    }

    /// Materializes the `row_count` selected rows of the current batch.
    fn gather(&self, is_selected: BooleanBuffer, row_count: usize) -> Result<Vec<ArrayRef>, ReadError> {
        let rows = if row_count < is_selected.len() {
            let mut rows = Vec::with_capacity(row_count);
            rows.extend(is_selected.set_indices_u32());
            Some(rows)
        } else {
            None
        };

        let is_selected = BooleanArray::new(is_selected, None);
        let mut columns = Vec::with_capacity(self.columns.len());
        for (index, column) in self.columns.iter().enumerate() {
            columns.push(match column {
                ColumnReader::Flat(column) => {
                    column.gather(rows.as_deref()).map_err(ReadError::for_column(index))?
                }
                ColumnReader::Decoded(values) if rows.is_none() => values.clone(),
                ColumnReader::Decoded(values) => filter(values, &is_selected)?,
            });
        }
        Ok(columns)
    }

    /// Moves all columns to the next batch, and returns its number of rows.
    fn advance(
        &mut self,
        file: &ParquetFile,
        scan: &ParquetScanConfig,
        projection: &FileProjection,
        misfits: &mut Misfits,
    ) -> Result<usize, ReadError> {
        let row_count = self.batch_rows.min(self.remaining_rows);
        self.remaining_rows -= row_count;
        let decoded = match self.decoder.as_mut().map(|decoder| decoder.next().transpose()).transpose()? {
            None => Vec::new(),
            Some(Some(batch)) if batch.num_rows() == row_count => batch.columns().to_vec(),
            Some(_) => {
                return Err(ParquetError::General("its columns differ from its row count".to_owned()).into());
            }
        };

        for (index, (column, field)) in self.columns.iter_mut().zip(&scan.columns).enumerate() {
            match (column, &projection.sources[index]) {
                (ColumnReader::Flat(column), _) => {
                    column.advance(row_count).map_err(ReadError::for_column(index))?
                }
                (ColumnReader::Decoded(values), ColumnSource::Decoded { index: position, is_int96 }) => {
                    let mut clock = (*is_int96 && !scan.options.utc).then(LocalClock::to_local);
                    let converted = misfits.convert(index, &decoded[*position], |stored| {
                        coerce(stored, &field.data_type, &mut clock)
                            .map_err(|error| file.conversion_error(field, error))
                    });
                    *values = converted.map_err(ReadError::Conversion)?;
                }
                (ColumnReader::Decoded(values), _) => *values = new_null_array(values.data_type(), row_count),
            }
        }
        Ok(row_count)
    }

    /// Evaluates a predicate on the current batch. Skips the remaining operands once the result of every row
    /// is known.
    fn evaluate(&mut self, predicate: &Predicate, row_count: usize) -> Result<BooleanBuffer, ReadError> {
        match predicate {
            Predicate::Column(index, domain) => match &mut self.columns[*index] {
                ColumnReader::Decoded(values) => Ok(domain.contains_each(values)),
                ColumnReader::Flat(column) => {
                    let domain_id = std::ptr::from_ref(domain).addr();
                    column.contains_each(domain_id, domain).map_err(ReadError::for_column(*index))
                }
            },
            Predicate::And(operands) => {
                let mut result = BooleanBuffer::new_set(row_count);
                for operand in operands {
                    if result.count_set_bits() > 0 {
                        result = &result & &self.evaluate(operand, row_count)?;
                    }
                }
                Ok(result)
            }
            Predicate::Or(operands) => {
                let mut result = BooleanBuffer::new_unset(row_count);
                for operand in operands {
                    if result.count_set_bits() < row_count {
                        result = &result | &self.evaluate(operand, row_count)?;
                    }
                }
                Ok(result)
            }
        }
    }
}

/// The number of rows that fit into a batch, estimated from the sizes of the column chunks.
fn batch_rows(group: &FileRowGroup<'_>, projection: &FileProjection) -> usize {
    let metadata = group.file.metadata.row_group(group.index);
    let chunks = projection.leaves.iter().flatten().map(|leaf| metadata.column(*leaf));
    let bytes = chunks
        // Count the unencoded size too: a dictionary stores a repeated value once, a batch once per row.
        .map(|chunk| chunk.uncompressed_size().max(chunk.unencoded_byte_array_data_bytes().unwrap_or(0)))
        .fold(0, i64::saturating_add);
    let row_bytes = usize::try_from(bytes / metadata.num_rows().max(1)).unwrap_or(0).max(1);
    (MAX_BATCH_BYTES / row_bytes).clamp(1, BATCH_ROWS)
}
