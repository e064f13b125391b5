//! Schema inference: derives the format, options and columns of undeclared files from a sample.
//!
//! - `csv`, `json`, `log`: text formats; `self_described`: Parquet, Arrow and Avro files; `partitions`:
//!   partition directories; `blanks`: invisible whitespace; `scan`: the input beyond the sample
//! - `invalid_text`: samples that are not in the expected charset
//! - `changes`: JSON change events; `messages`: the keys and values of topics
//!
//! Invariant: the result is an ordinary `filesystem` table. A later record that does not match its columns is
//! an error, never a different value.

mod blanks;
mod changes;
mod csv;
mod invalid_text;
mod json;
mod log;
mod messages;
mod partitions;
mod scan;
mod self_described;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use streamkeeper_diagnostics::WarningKind;
use streamkeeper_text::Charset;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

pub use self::messages::{MessageSchema, infer_messages};
use self::scan::ScanSource;
pub use self::scan::scan_size;
use crate::csv::{CsvOptions, TAIL_BYTES};
use crate::file::content::Content;
use crate::file::files::{self, InputFile};
use crate::file::input::{PIPE_SAMPLE_BYTES, first_bytes, last_bytes};
use crate::file::workbook;
use crate::options::Options;
use crate::warnings::Warnings;

/// The sample size of the first file.
const FIRST_SAMPLE_BYTES: usize = PIPE_SAMPLE_BYTES;
/// The sample size of each further file.
const FURTHER_SAMPLE_BYTES: usize = 64 << 10;
/// The number of files sampled. The readers report any other file that does not match.
const MAX_SAMPLED_FILES: usize = 64;
/// The number of files sampled if the input is scanned. All samples are in memory at once.
const MAX_SCANNED_FILES: usize = 1_024;
/// Maximum number of columns listed in the human-readable summary.
const MAX_SUMMARY_COLUMNS: usize = 12;

/// The result of schema inference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InferredTable {
    /// The options of a table of the `filesystem` connector.
    pub options: Vec<(String, String)>,
    /// The columns, with the partition columns last.
    pub columns: Vec<Field>,
    /// The number of partition columns.
    pub partitions: usize,
    /// A human-readable line that describes the format and the columns.
    pub summary: String,
}

/// The first bytes of a file.
#[derive(Default)]
struct Sample {
    name: String,
    path: PathBuf,
    bytes: Vec<u8>,
    /// Whether the sample is the whole file.
    is_whole_file: bool,
    /// The last bytes of a longer file, if they can be read by seeking.
    tail: Vec<u8>,
    /// The file, if its remainder can be scanned.
    source: Option<ScanSource>,
}

impl Sample {
    fn of_lines(lines: &[Vec<u8>]) -> Self {
        Self {
            name: "the sample".to_owned(),
            bytes: lines.join(&b'\n'),
            is_whole_file: true,
            ..Self::default()
        }
    }
}

/// The table options that the user has already specified.
#[derive(Default)]
struct UserOptions {
    options: BTreeMap<String, String>,
    /// The parsed CSV options, if any was specified.
    csv: Option<CsvOptions>,
    /// The `charset` option of any format.
    charset: Option<Charset>,
    /// `source.inference.scan-size`, in bytes.
    scan_size: Option<u64>,
}

impl UserOptions {
    fn new(options: &BTreeMap<String, String>) -> Result<Self, ConnectorError> {
        let is_csv = options.keys().any(|name| name.starts_with("csv."));
        let parser = Options::new("files", "filesystem", options);
        let csv = is_csv.then(|| CsvOptions::from_options(&parser)).transpose()?;
        let format = options.keys().find_map(|name| name.strip_suffix(".charset"));
        let charset = format.map(|format| crate::charset::parse(&parser, format)).transpose()?;
        Ok(Self { options: options.clone(), csv, charset, scan_size: scan_size(&parser)? })
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.options.get(name).map(String::as_str)
    }

    fn has(&self, name: &str) -> bool {
        self.options.contains_key(name)
    }

    fn content(&self) -> Content {
        let sheet = self.csv.as_ref().and_then(|csv| csv.sheet);
        sheet.map_or(Content::Text(self.charset.unwrap_or(Charset::UTF_8)), Content::Sheet)
    }
}

/// The format, options and columns inferred from text.
struct InferredFormat {
    /// The format's human-readable name.
    format: String,
    options: Vec<(&'static str, String)>,
    columns: Vec<Field>,
    /// Hints that are added to the summary.
    remarks: Vec<String>,
    /// Warnings about inference decisions that skip or reinterpret data.
    warnings: Vec<String>,
}

/// Infers the table for `path`: a file, directory or glob, relative to `base_dir`. Options set in
/// `user_options` are not inferred. Warnings are added to `warnings`.
///
/// # Errors
/// When the file is missing or unreadable, or has no supported format.
pub fn infer_table(
    path: &str,
    base_dir: &Path,
    user_options: &BTreeMap<String, String>,
    warnings: &Warnings,
) -> Result<InferredTable, ConnectorError> {
    // By convention, `-` means standard input.
    let path = if path == "-" { "/dev/stdin" } else { path };
    let user_options = UserOptions::new(user_options)?;
    let location = files::local_path(path, base_dir)?;
    let files = files::list(&location)?;

    let inferred = match self_described::SelfDescribingFormat::detect(&files) {
        Some(kind) => self_described::infer(kind, &files, user_options.scan_size),
        None => {
            let scan_budget = scan::budget_bytes(&files, user_options.scan_size);
            let samples = read_samples(&files, base_dir, &user_options, scan_budget > 0)?;
            let inferred = infer(&samples, &user_options, scan_budget);
            invalid_text::check(path, &samples, &user_options, inferred.as_ref().ok())?;
            inferred
        }
    };
    let mut inferred = inferred.map_err(|reason| {
        ConnectorError::invalid(format!(
            "The columns of '{path}' cannot be inferred: {reason}. Declare them with CREATE TABLE"
        ))
    })?;

    // These name text that holds no value, or that is not converted. Input with two plausible readings is an error.
    for warning in &inferred.warnings {
        warnings.add(WarningKind::NoEffect, format!("'{path}': {warning}"));
    }
    let partitions = inferred.add_partitions(&files, &location);
    if let Some(first) = files.first().filter(|file| workbook::is_workbook(&file.path)) {
        inferred.describe_sheet(&first.path, &user_options);
    }

    let mut options =
        vec![("connector".to_owned(), "filesystem".to_owned()), ("path".to_owned(), path.to_owned())];
    options.extend(inferred.options.into_iter().map(|(key, value)| (key.to_owned(), value)));
    options.extend(user_options.options.clone().into_iter().filter(|(key, _)| key.ends_with(".charset")));

    let mut descriptions: Vec<String> = inferred
        .columns
        .iter()
        .take(MAX_SUMMARY_COLUMNS)
        .map(|c| format!("{} {}", c.name, c.data_type))
        .collect();
    if inferred.columns.len() > MAX_SUMMARY_COLUMNS {
        descriptions.push(format!("and {} more", inferred.columns.len() - MAX_SUMMARY_COLUMNS));
    }
    let mut summary = format!("'{path}' is {}: {}", inferred.format, descriptions.join(", "));
    for remark in &inferred.remarks {
        summary = format!("{summary}. {remark}");
    }
    Ok(InferredTable { options, columns: inferred.columns, partitions, summary })
}

impl InferredFormat {
    /// Appends the partition columns from directory names, and returns their number. A file's own column
    /// takes precedence over one of the same name.
    fn add_partitions(&mut self, files: &[InputFile], location: &Path) -> usize {
        let (mut partitions, null) = partitions::find_partition_columns(files, location);
        partitions.retain(|partition| self.columns.iter().all(|column| column.name != partition.name));
        if !partitions.is_empty() {
            self.options.extend(null.map(|null| ("partition.default-name", null.to_owned())));
        }
        let count = partitions.len();
        self.columns.append(&mut partitions);
        count
    }

    /// Adds the name of the workbook's sheet to the summary, with a hint about its other sheets.
    fn describe_sheet(&mut self, path: &Path, user_options: &UserOptions) {
        // Ignore errors: read errors were already reported, and a text file with a workbook extension has no
        // sheets.
        let Ok(sheet) = workbook::sheet(path, user_options.csv.as_ref().and_then(|csv| csv.sheet)) else {
            return;
        };
        let rest = self.format.strip_prefix("csv").unwrap_or_default();
        self.format = format!("the sheet '{}'{rest}", sheet.name);
        if !sheet.others.is_empty() {
            let others = sheet.others.join("', '");
            self.remarks.push(format!("/*+ OPTIONS('csv.sheet' = '…') */ reads another sheet: '{others}'"));
        }
    }
}

/// Samples the first non-empty files.
fn read_samples(
    files: &[InputFile],
    base_dir: &Path,
    user_options: &UserOptions,
    is_scanned: bool,
) -> Result<Vec<Sample>, ConnectorError> {
    let mut samples = Vec::new();
    let content = user_options.content();
    let charset = user_options.charset.unwrap_or(Charset::UTF_8);

    for file in files {
        let name = file.path.strip_prefix(base_dir).unwrap_or(&file.path).display().to_string();
        let max_bytes = if samples.is_empty() { FIRST_SAMPLE_BYTES } else { FURTHER_SAMPLE_BYTES };
        let failed = |error: streamkeeper_dataflow::OperatorError| ConnectorError::invalid(error.to_string());
        let (bytes, whole) = first_bytes(&file.path, max_bytes, content).map_err(failed)?;
        let tail = if whole { Vec::new() } else { last_bytes(file, TAIL_BYTES, charset) };

        if !bytes.is_empty() {
            // A pipe, whose length is reported as 0, cannot be read again for a scan.
            let can_scan = is_scanned && !whole && file.length > 0;
            let source = can_scan.then(|| ScanSource { path: file.path.clone(), content });
            samples.push(Sample { name, path: file.path.clone(), bytes, is_whole_file: whole, tail, source });
        }
        if samples.len() == if is_scanned { MAX_SCANNED_FILES } else { MAX_SAMPLED_FILES } {
            break;
        }
    }
    Ok(samples)
}

/// How a text is laid out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Layout {
    /// CSV, with the delimiter if the file name implies one.
    Csv(Option<u8>),
    Json,
    Lines,
}

fn infer(samples: &[Sample], user_options: &UserOptions, scan_budget: u64) -> Result<InferredFormat, String> {
    let Some(first) = samples.first() else { return Err("it is empty".into()) };
    let layout = match user_options.value("format") {
        Some("csv") => Layout::Csv(None),
        Some("json") => Layout::Json,
        Some("raw") => Layout::Lines,
        Some(name @ ("nginx" | "apache" | "syslog")) => {
            return Ok(InferredFormat {
                format: format!("a log of {name}"),
                options: vec![("format", name.to_owned())],
                columns: crate::log::columns(name),
                remarks: Vec::new(),
                warnings: Vec::new(),
            });
        }
        Some("canal-json" | "debezium-json" | "maxwell-json" | "ogg-json") => {
            let events = samples.iter().flat_map(|sample| sample.bytes.split(|byte| *byte == b'\n'));
            return changes::infer(&Options::new("files", "filesystem", &user_options.options), events);
        }
        Some(other) => return Err(format!("columns cannot be inferred for format '{other}'")),
        None if user_options.csv.is_some() => match detect_layout(first) {
            Ok(csv @ Layout::Csv(_)) => csv,
            _ => Layout::Csv(None),
        },
        None => detect_layout(first)?,
    };
    for other in &samples[1..] {
        if user_options.has("format") {
            break;
        }
        let found = self::detect_layout(other)?;
        if found != layout && (found == Layout::Json || layout == Layout::Json) {
            return Err(format!(
                "{} and {} are of different formats; select one format with a pattern, such as \
                 'logs/*.json'",
                first.name, other.name
            ));
        }
    }
    let with_space_hint = |mut inferred: InferredFormat| {
        inferred.remarks.extend(blanks::non_breaking_space_hint(samples));
        inferred
    };
    match layout {
        Layout::Csv(delimiter) => {
            csv::infer(samples, delimiter, user_options, scan_budget).map(with_space_hint)
        }
        Layout::Json => json::infer(samples, scan_budget).map(with_space_hint),
        Layout::Lines => Ok(InferredFormat {
            format: "text, a row for each line".to_owned(),
            remarks: log::log_format_hint(first).into_iter().collect(),
            warnings: Vec::new(),
            options: vec![("format", "raw".to_owned())],
            columns: vec![Field::new("line", streamkeeper_types::schema::DataType::string())],
        }),
    }
}

/// Detects the layout from the file name, or else from the content.
fn detect_layout(sample: &Sample) -> Result<Layout, String> {
    let name = sample.name.to_ascii_lowercase();
    let name = [".gz", ".gzip", ".zst", ".zstd", ".bz2", ".zip"]
        .iter()
        .find_map(|end| name.strip_suffix(end))
        .unwrap_or(&name);
    if sample.bytes.contains(&0) {
        return Err(format!("{} is not a text file", sample.name));
    }
    let first_byte = sample.bytes.iter().find(|byte| !byte.is_ascii_whitespace());
    Ok(match name.rsplit_once('.').map_or("", |(_, extension)| extension) {
        "csv" | "xlsx" | "xlsm" | "xlsb" | "xls" | "ods" => Layout::Csv(None),
        "tsv" | "tab" => Layout::Csv(Some(b'\t')),
        "json" | "jsonl" | "ndjson" => Layout::Json,
        _ if matches!(first_byte, Some(b'{' | b'['))
            && json::infer(std::slice::from_ref(sample), 0).is_ok() =>
        {
            Layout::Json
        }
        _ if !log::is_log(sample) && csv::layout::is_csv(sample) => Layout::Csv(None),
        _ => Layout::Lines,
    })
}

#[cfg(test)]
mod tests;
