//! Outputs the result of a SELECT: its final rows as a table, its changelog as a stream, or a
//! machine-readable format.
//!
//! [`Results`] receives rows from the job's threads, and buffers at most [`Settings::max_rows`] rows that may
//! still be retracted. [`file`] writes to a file, and [`terminal`] to standard output. `chart` renders
//! charts, [`grid`] draws text tables, and `table` builds one from batches; none of these three performs I/O.

mod chart;
pub(crate) mod file;
pub(crate) mod grid;
mod preview;
mod table;
pub(crate) mod terminal;

use std::io::{ErrorKind, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::array::{ArrayRef, RecordBatch, StringArray};
use clap::ValueEnum;
use parking_lot::Mutex;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;
use streamkeeper_formats::encode::{RowEncoder, TextForm};
use streamkeeper_sql::config::{self, MAX_RESULT_ROWS, RESULT_MODE};
use streamkeeper_sql::session::QueryRows;
use streamkeeper_sql_operators::materialized::MaterializedChangelog;
use streamkeeper_sql_parser::parser::Dialect;
use streamkeeper_types::schema::{DataType, Field, to_arrow_schema};
use streamkeeper_types::zone::Zone;

use self::chart::{ChartFormat, ChartWriter};
use self::table::TableWriter;

/// Number of rows that are written at a time once the result is final.
const CHUNK_ROWS: usize = 8192;

/// The width of a text chart when there is no terminal to limit it.
const CHART_WIDTH: usize = 100;

/// The output format of a query's rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// A table with column names. For unbounded input, each change with its row kind.
    Table,
    /// Comma-separated values with a header.
    Csv,
    /// CSV for Excel in decimal-comma locales: semicolons, 1234,5 and a byte order mark.
    ExcelCsv,
    /// One JSON object per line.
    Json,
    /// Each change in the print connector's format: +I[1, a].
    Changelog,
    /// Tab-separated values with a header.
    #[value(skip)]
    Tsv,
    /// A text bar chart.
    Chart,
    /// An SVG chart: a line chart if the result has a time column, and otherwise a bar chart.
    #[value(skip)]
    Svg,
    /// An HTML page that contains the SVG chart.
    #[value(skip)]
    Html,
    /// An Arrow IPC stream. Updating results of unbounded input have their row kind in a column named op.
    Arrow,
    /// An Arrow file, which is also called Feather.
    #[value(skip)]
    ArrowFile,
    /// The chart as a PNG image.
    #[value(skip)]
    Png,
    /// A Parquet file.
    #[value(skip)]
    Parquet,
    /// An Excel workbook.
    #[value(skip)]
    Workbook,
    /// A vertical table with one line per column value.
    #[value(skip)]
    Vertical,
}

impl Format {
    /// The format's row encoding, or `None` if the format renders a table or a chart.
    fn text_form(self) -> Option<TextForm> {
        match self {
            Self::Csv => Some(TextForm::Csv),
            Self::Tsv => Some(TextForm::Tsv),
            Self::ExcelCsv => Some(TextForm::ExcelCsv),
            Self::Arrow => Some(TextForm::Arrow),
            Self::ArrowFile => Some(TextForm::ArrowFile),
            Self::Parquet => Some(TextForm::Parquet),
            Self::Workbook => Some(TextForm::Workbook),
            Self::Json => Some(TextForm::Json),
            Self::Changelog => Some(TextForm::Changelog),
            Self::Table | Self::Vertical | Self::Chart | Self::Svg | Self::Html | Self::Png => None,
        }
    }

    /// Whether a file in this format can hold only one result.
    pub(crate) fn holds_single_result(self) -> bool {
        matches!(
            self,
            Self::Arrow
                | Self::ArrowFile
                | Self::Parquet
                | Self::Workbook
                | Self::Svg
                | Self::Html
                | Self::Png
        )
    }
}

/// How rows are displayed.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    pub(crate) format: Format,
    /// The terminal's width. With `None`, nothing is truncated.
    pub(crate) width: Option<usize>,
    /// Whether to show the changelog, even if the query has a final result.
    pub(crate) shows_changelog: bool,
    /// Maximum number of final rows of an updating query. Exceeding it is an error.
    pub(crate) max_rows: usize,
    /// Maximum number of rows to show. Further rows are only counted.
    pub(crate) max_shown_rows: Option<u64>,
    /// The time zone for TIMESTAMP_LTZ values.
    pub(crate) zone: Zone,
    pub(crate) dialect: Dialect,
    /// Whether the rows go to a file that may be opened in a spreadsheet. An explicit `--format csv` is for programs.
    pub(crate) escapes_formulas: bool,
}

impl Settings {
    /// Reads the settings from the configuration, for a terminal of this width.
    pub(crate) fn new(format: Format, width: Option<usize>, config: &Config) -> Self {
        let mode = config.get(RESULT_MODE).unwrap_or("TABLE").trim();
        if !["TABLE", "CHANGELOG", "TABLEAU"].iter().any(|valid_mode| mode.eq_ignore_ascii_case(valid_mode)) {
            warn!(
                NoEffect,
                "'{RESULT_MODE}' must be TABLE, CHANGELOG or TABLEAU, not '{mode}': showing a table"
            );
        }
        Self {
            format,
            width,
            shows_changelog: format == Format::Changelog || mode.eq_ignore_ascii_case("changelog"),
            max_rows: usize::try_from(config.integer(MAX_RESULT_ROWS)).unwrap_or(usize::MAX),
            max_shown_rows: None,
            zone: config::time_zone(config),
            dialect: config::dialect(config),
            escapes_formulas: false,
        }
    }
}

/// Formats a SHOW or DESCRIBE result like query rows: as machine-readable text, or as a table.
pub(crate) fn format_listing(names: &[String], rows: &[Vec<String>], format: Option<Format>) -> String {
    let value = |cell: &String| Some(cell.clone()).filter(|cell| cell != "<NULL>");
    match format {
        Some(Format::Csv) => {
            let quoted = |cell: String| {
                let is_plain = !cell.is_empty() && !cell.contains([',', '"', '\n', '\r']);
                if is_plain { cell } else { format!("\"{}\"", cell.replace('"', "\"\"")) }
            };
            let line = |cells: &Vec<String>| -> String {
                let cells = cells.iter().map(|cell| value(cell).map(quoted).unwrap_or_default());
                cells.collect::<Vec<_>>().join(",") + "\n"
            };
            std::iter::once(&names.to_vec()).chain(rows).map(line).collect()
        }
        Some(Format::Json) => {
            let object = |row: &Vec<String>| {
                let fields = names.iter().cloned().zip(row.iter().map(|cell| value(cell).into()));
                serde_json::Value::Object(fields.collect()).to_string() + "\n"
            };
            rows.iter().map(object).collect()
        }
        _ => grid::table(names, rows),
    }
}

/// Encodes a SHOW, DESCRIBE or EXPLAIN result as an Arrow IPC stream.
///
/// # Errors
/// When encoding fails.
pub(crate) fn listing_as_arrow(names: &[String], rows: &[Vec<String>]) -> OperatorResult<Vec<u8>> {
    let columns: Vec<Field> = names.iter().map(|name| Field::new(name, DataType::string())).collect();
    let string_column = |index: usize| {
        let cell = |row: &Vec<String>| row.get(index).filter(|cell| *cell != "<NULL>").cloned();
        Arc::new(rows.iter().map(cell).collect::<StringArray>()) as ArrayRef
    };
    let batch =
        RecordBatch::try_new(to_arrow_schema(&columns), (0..names.len()).map(string_column).collect())?;
    let mut encoder = RowEncoder::new(TextForm::Arrow, &columns).map_err(OperatorError::fatal)?;
    let mut out = Vec::new();
    encoder.encode(&batch, &mut out)?;
    encoder.finish(&mut out)?;
    Ok(out)
}

/// Receives a query's rows from the job's threads, and writes them in the chosen [`Format`].
#[derive(Default)]
pub(crate) struct Results {
    output: Mutex<Option<QueryOutput>>,
    /// Whether the output's reader has closed the pipe or has received all the rows that it needs.
    needs_no_more_rows: AtomicBool,
}

impl Results {
    /// Prepares the output. Call this before the job starts.
    ///
    /// # Errors
    /// When the format cannot show these rows.
    pub(crate) fn begin(
        &self,
        query: &QueryRows,
        settings: &Settings,
        out: Box<dyn Write + Send>,
    ) -> Result<(), String> {
        if !query.bounded && super::messages::is_json() {
            super::messages::Message::Unbounded.emit();
        }
        let output = QueryOutput::new(query, settings, out)?;
        self.needs_no_more_rows.store(query.limit == Some(0), Ordering::Relaxed);
        *self.output.lock() = Some(output);
        Ok(())
    }

    /// Whether no more rows are needed, so that the job can be cancelled and still count as successful.
    pub(crate) fn needs_no_more_rows(&self) -> bool {
        self.needs_no_more_rows.load(Ordering::Relaxed)
    }

    /// Completes the output. Call this after the last row.
    ///
    /// # Errors
    /// When the rows cannot be written.
    pub(crate) fn finish(&self) -> OperatorResult<()> {
        let output = self.output.lock().take();
        output.map_or(Ok(()), |mut output| output.finish().or_else(|error| self.handle_error(error)))
    }

    /// Handles an output error. A broken pipe (`| head`) counts as success.
    fn handle_error(&self, error: OutputError) -> OperatorResult<()> {
        match error {
            OutputError::Write(error) if error.kind() == ErrorKind::BrokenPipe => {
                self.needs_no_more_rows.store(true, Ordering::Relaxed);
                Ok(())
            }
            OutputError::Write(error) => Err(OperatorError::fatal(format!("cannot write the rows: {error}"))),
            OutputError::Rows(error) => Err(error),
        }
    }
}

impl RowConsumer for Results {
    fn rows(&self, batch: RecordBatch) -> OperatorResult<()> {
        if self.needs_no_more_rows() {
            return Ok(());
        }
        let mut output = self.output.lock();
        match output.as_mut() {
            Some(output) => {
                output.push_rows(&batch).or_else(|error| self.handle_error(error))?;
                output.remaining_rows = output.remaining_rows.saturating_sub(batch.num_rows() as u64);
                if output.remaining_rows == 0 {
                    self.needs_no_more_rows.store(true, Ordering::Relaxed);
                }
                Ok(())
            }
            None => Err(OperatorError::fatal("rows arrived before the result writer was initialized")),
        }
    }
}

enum OutputError {
    Write(std::io::Error),
    Rows(OperatorError),
}

impl From<std::io::Error> for OutputError {
    fn from(error: std::io::Error) -> Self {
        Self::Write(error)
    }
}

impl From<OperatorError> for OutputError {
    fn from(error: OperatorError) -> Self {
        Self::Rows(error)
    }
}

/// The output state of one query.
struct QueryOutput {
    out: Box<dyn Write + Send>,
    writer: Writer,
    /// The current rows of an updating result, which may still be retracted.
    buffered: Option<MaterializedChangelog>,
    max_rows: usize,
    /// The number of rows left until the query's LIMIT. Starts at `u64::MAX` without a LIMIT.
    remaining_rows: u64,
    /// A reusable buffer for encoded rows.
    text: Vec<u8>,
}

enum Writer {
    Text(RowEncoder),
    Table(TableWriter),
    Chart(ChartWriter),
}

impl QueryOutput {
    fn new(query: &QueryRows, settings: &Settings, mut out: Box<dyn Write + Send>) -> Result<Self, String> {
        let streams_changes = settings.shows_changelog || !query.bounded;
        let form = match settings.format.text_form() {
            Some(TextForm::Arrow) if streams_changes && query.changelog => Some(TextForm::ArrowChanges),
            form => form,
        };
        let can_show_row_kinds =
            matches!(settings.format, Format::Table | Format::Vertical | Format::Changelog | Format::Arrow);
        if query.changelog && !query.bounded && !can_show_row_kinds {
            return Err(
                "this query updates earlier rows and its input is unbounded, so there are no final rows \
             to show or to write; use --format changelog, or a window"
                    .to_owned(),
            );
        }

        let buffered = (query.changelog && !(streams_changes && can_show_row_kinds))
            .then(|| MaterializedChangelog::new(&query.columns));
        let mut text = Vec::new();
        let chart_format = match settings.format {
            Format::Chart => Some(ChartFormat::Characters(settings.width.unwrap_or(CHART_WIDTH))),
            Format::Svg => Some(ChartFormat::Svg),
            Format::Html => Some(ChartFormat::Html),
            Format::Png => Some(ChartFormat::Png),
            _ => None,
        };

        let writer = match (form, chart_format) {
            (_, Some(kind)) => Writer::Chart(ChartWriter::new(kind, &query.columns, settings.zone)?),
            (Some(form), None) => {
                let create = if settings.escapes_formulas { RowEncoder::for_file } else { RowEncoder::new };
                let mut encoder = create(form, &query.columns).map_err(|e| e.to_string())?;
                encoder.begin(&mut text).map_err(|e| e.to_string())?;
                Writer::Text(encoder)
            }
            (None, None) => {
                let table = TableWriter::new(&query.columns, settings.zone, settings.width, streams_changes)
                    .in_dialect(settings.dialect);
                let table = table.with_max_rows(if streams_changes { None } else { settings.max_shown_rows });
                Writer::Table(if settings.format == Format::Vertical { table.vertical() } else { table })
            }
        };

        // Flush, because a program may be waiting for the header. A closed pipe is detected on the first row.
        let _ = out.write_all(&text).and_then(|()| out.flush());
        let buffered = buffered.transpose().map_err(|e| e.to_string())?;
        Ok(Self {
            out,
            writer,
            buffered,
            max_rows: settings.max_rows,
            remaining_rows: query.limit.unwrap_or(u64::MAX),
            text,
        })
    }

    fn push_rows(&mut self, batch: &RecordBatch) -> Result<(), OutputError> {
        let Some(buffered) = &mut self.buffered else { return self.write(batch) };
        buffered.apply(batch)?;
        if buffered.len() > self.max_rows {
            let message = format!(
                "the result has more than {} rows, which must be buffered until the input ends; add \
                 a LIMIT, write them to a table with INSERT INTO … ORDER BY, or raise \
                 {MAX_RESULT_ROWS}",
                self.max_rows
            );
            return Err(OperatorError::fatal(message).into());
        }
        Ok(())
    }

    fn write(&mut self, batch: &RecordBatch) -> Result<(), OutputError> {
        match &mut self.writer {
            Writer::Text(encoder) => {
                self.text.clear();
                encoder.encode(batch, &mut self.text)?;
                self.out.write_all(&self.text)?;
            }
            Writer::Table(table) => self.out.write_all(table.render_rows(batch).as_bytes())?,
            Writer::Chart(chart) => chart.add_rows(batch),
        }
        Ok(self.out.flush()?)
    }

    fn finish(&mut self) -> Result<(), OutputError> {
        if let Some(buffered) = self.buffered.take() {
            for rows in buffered.in_order().chunks(CHUNK_ROWS) {
                self.write(&buffered.gather(rows)?)?;
            }
        }
        match &mut self.writer {
            Writer::Table(table) => self.out.write_all(table.finish().as_bytes())?,
            Writer::Chart(chart) => self.out.write_all(&chart.finish().map_err(OperatorError::fatal)?)?,
            Writer::Text(encoder) => {
                self.text.clear();
                encoder.finish(&mut self.text)?;
                self.out.write_all(&self.text)?;
            }
        }
        Ok(self.out.flush()?)
    }
}

#[cfg(test)]
mod tests;
