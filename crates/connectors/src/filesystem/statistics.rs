//! Estimates the contents of a table from its file sizes and a sample: the footers of a few Parquet files, or
//! the first lines of a few text files.
//!
//! Invariant: only regular files are opened, because a pipe can be read only once.

use std::io::Read;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::statistics::TableStatistics;
use streamkeeper_connector_api::table::TableDescriptor;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::file::content::Content;
use streamkeeper_formats::file::files::{self, InputFile};
use streamkeeper_formats::file::input::{self, Compression};
use streamkeeper_formats::file::workbook::is_workbook;
use streamkeeper_formats::file::zip;
use streamkeeper_formats::format::{FileFormat, Format};
use streamkeeper_formats::options::Options;
use streamkeeper_formats::parquet::{ParquetFile, ParquetRows, ParquetScanConfig};
use streamkeeper_types::ConnectorError;

use super::table::{file_selection, stored_columns};
use crate::statistics::{column_statistics, sample_indices};

const MAX_SAMPLED_FILES: usize = 4;
/// Maximum number of row groups per file whose statistics are converted.
const MAX_SAMPLED_ROW_GROUPS: usize = 64;
/// The number of bytes that are sampled from a text file.
const SAMPLE_BYTES: u64 = 32 << 10;
const MAX_SAMPLED_ROWS: usize = 2048;
/// The number of bytes from which the rows of a [`sample`] are decoded.
const DECODED_BYTES: u64 = 128 << 10;
/// The assumed ratio of uncompressed to compressed size of a text file.
const COMPRESSION_RATIO: f64 = 5.0;
/// The assumed size of a value in a file that is not sampled.
const ESTIMATED_VALUE_BYTES: f64 = 8.0;

pub(crate) fn statistics(
    table: &TableDescriptor,
    options: &Options<'_>,
) -> OperatorResult<Option<TableStatistics>> {
    let Some((format, mut files)) = bounded_files(table, options).map_err(OperatorError::fatal)? else {
        return Ok(None);
    };
    if files.iter().any(is_pipe) {
        return Ok(None);
    }
    files.retain(|file| file.length > 0);
    if files.is_empty() {
        return Ok(Some(TableStatistics { row_count: 0.0, columns: Vec::new() }));
    }

    let sample: Vec<&InputFile> =
        sample_indices(files.len(), MAX_SAMPLED_FILES).into_iter().map(|index| &files[index]).collect();
    let total_bytes: f64 = files.iter().map(|file| file.length as f64).sum();
    let scale = total_bytes / sample.iter().map(|file| file.length as f64).sum::<f64>();
    let content = match &format {
        FileFormat::Parquet(_) => return parquet_statistics(table, &sample, scale).map(Some),
        FileFormat::Records(format) => format.content(&table.columns),
        FileFormat::Arrow | FileFormat::Avro => Content::Bytes,
    };

    let mut sampled_rows = 0.0;
    for file in sample {
        // Estimate a workbook's rows from its size, because opening it would parse the whole file.
        sampled_rows += if content == Content::Bytes || is_workbook(&file.path) {
            file.length as f64 / (ESTIMATED_VALUE_BYTES * table.columns.len().max(1) as f64)
        } else {
            estimate_line_count(file, content)?
        };
    }
    Ok(Some(TableStatistics { row_count: (sampled_rows * scale).ceil(), columns: Vec::new() }))
}

/// Reads the first rows of the table's largest file.
pub(crate) fn sample(
    table: &TableDescriptor,
    columns: &[usize],
    options: &Options<'_>,
) -> OperatorResult<Option<RecordBatch>> {
    let stored = stored_columns(table);
    let projection: Option<Vec<usize>> =
        columns.iter().map(|column| stored.binary_search(column).ok()).collect();
    let Some(projection) = projection else { return Ok(None) };
    let fields = |columns: &[usize]| Vec::from_iter(columns.iter().map(|at| table.columns[*at].clone()));

    let Some((format, files)) = bounded_files(table, options).map_err(OperatorError::fatal)? else {
        return Ok(None);
    };
    let largest = files.iter().max_by_key(|file| file.length);
    let Some(file) = largest.filter(|file| !is_pipe(file) && !is_workbook(&file.path)) else {
        return Ok(None);
    };

    let stored = fields(&stored);
    format.check(&stored).map_err(OperatorError::fatal)?;
    match format {
        FileFormat::Parquet(options) => {
            let scan = ParquetScanConfig { columns: fields(columns), options, filters: Vec::new() };
            ParquetRows::open(&file.path, Arc::new(scan), (0, Some(1)), None)?.next(MAX_SAMPLED_ROWS)
        }
        FileFormat::Records(format @ (Format::Csv(_) | Format::Json(_) | Format::Changes(_))) => {
            let text = read_start(file, format.content(&stored), DECODED_BYTES)?;
            let is_whole_file = (text.len() as u64) < DECODED_BYTES;

            let mut decoder = format.decoder(&stored, &projection);
            decoder.start_file();
            let decoded = decoder.decode(&text, is_whole_file, text.len(), MAX_SAMPLED_ROWS);
            decoded.map_err(|error| OperatorError::fatal(error.reason))?;
            decoder.finish().map(Some)
        }
        _ => Ok(None),
    }
}

/// Reads the first bytes of a file's text.
fn read_start(file: &InputFile, content: Content, max_bytes: u64) -> OperatorResult<Vec<u8>> {
    let mut text = Vec::new();
    let read = input::open(&file.path, 0, content)?.text.take(max_bytes).read_to_end(&mut text);
    read.map_err(|error| OperatorError::io(format!("cannot read {}", file.path.display()), &error))?;
    Ok(text)
}

/// The format and the files of a table, or `None` if it is monitored.
fn bounded_files(
    table: &TableDescriptor,
    options: &Options<'_>,
) -> Result<Option<(FileFormat, Vec<InputFile>)>, ConnectorError> {
    let selection = file_selection(options, false)?;
    if selection.interval.is_some() {
        return Ok(None);
    }
    let path = files::local_path(options.required("path")?, &table.base_dir)?;
    Ok(Some((FileFormat::from_options(options)?, selection.list(&path)?)))
}

/// Whether a listed file is a pipe or a device. Standard input counts as one even if it is redirected from a
/// file, because on some systems all readers share its offset.
fn is_pipe(file: &InputFile) -> bool {
    let is_special =
        || std::fs::metadata(zip::stored_at(&file.path)).is_ok_and(|metadata| !metadata.is_file());
    ["/dev/stdin", "/dev/fd"].iter().any(|device| file.path.starts_with(device)) || is_special()
}

/// Estimates a table's statistics from the Parquet footers in `sample`. The table is `scale` times as large
/// as the sample.
fn parquet_statistics(
    table: &TableDescriptor,
    sample: &[&InputFile],
    scale: f64,
) -> OperatorResult<TableStatistics> {
    let mut sampled_rows = 0.0;
    let mut chunks_by_column = vec![Vec::new(); table.columns.len()];
    for file in sample {
        let file = ParquetFile::open(&file.path)?;
        sampled_rows += file.row_count() as f64;
        let groups = sample_indices(file.row_group_bytes().count(), MAX_SAMPLED_ROW_GROUPS);
        for (chunks, column) in chunks_by_column.iter_mut().zip(&table.columns) {
            chunks.extend(file.statistics(column, &groups));
        }
    }

    let row_count = (sampled_rows * scale).round();
    let columns = chunks_by_column.iter().map(|chunks| column_statistics(chunks, row_count)).collect();
    Ok(TableStatistics { row_count, columns })
}

/// Estimates the number of lines in a text file from the length of its first lines.
fn estimate_line_count(file: &InputFile, content: Content) -> OperatorResult<f64> {
    let text = read_start(file, content, SAMPLE_BYTES)?;
    let line_count = memchr::memchr_iter(b'\n', &text).count().max(1) as f64;
    if (text.len() as u64) < SAMPLE_BYTES {
        return Ok(line_count);
    }

    let is_compressed = Compression::of(&file.path)? != Compression::None;
    let text_bytes = file.length as f64 * if is_compressed { COMPRESSION_RATIO } else { 1.0 };
    Ok(line_count * (text_bytes / SAMPLE_BYTES as f64).max(1.0))
}
