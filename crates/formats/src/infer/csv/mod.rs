//! Infers the schema of CSV files, whether machine-generated or saved by hand.
//!
//! - `layout`: the delimiter and the lines around the data; `header`: the header record; `spelling`: number
//!   and date notation; `quoting`: non-standard quotes; `columns`: types and missing values
//! - `preamble`: the notes above a table
//! - `remainder`: the records after the sample; `report`: the resulting options and warnings
//!
//! Invariant: a file whose header is its first line, and whose values use the format's standard notation,
//! needs only Flink's options.

mod columns;
mod header;
pub(super) mod layout;
mod preamble;
mod quoting;
mod remainder;
mod report;
mod spelling;

use std::ops::Range;
use std::path::Path;

use columns::{ColumnSummary, StrayWords};
use layout::most_frequent;
use remainder::{Remainder, Scanner};
use spelling::InferredNotation;
use streamkeeper_types::schema::{DataType, Field};
use streamkeeper_types::text::notation::Notation;
use streamkeeper_types::text::number::trim;

use super::{InferredFormat, Sample, UserOptions, blanks};
use crate::csv::{
    Coverage, CsvOptions, Footer, MAX_HEADER_SEARCH_RECORDS, OTHER_DECIMAL_OPTION, Records, TAIL_BYTES,
    column_names, count_titles, find_footer, matches_column_names, positions_by_name,
};
use crate::file::workbook::is_workbook;

/// Maximum number of scans. A scan is repeated only if it has changed the quoting or the notation.
const MAX_SCANS: usize = 3;

/// The records of a sampled file, and which of them are data rows.
struct SampledFile<'a> {
    sample: &'a Sample,
    /// The records of the sample, followed by those that a scan has collected.
    records: Records,
    /// The length of a first line `sep=;`, which is not among the records.
    sep_line_bytes: usize,
    /// The offset after the last complete record of the sample.
    sampled_bytes: usize,
    /// The last records of a file that is longer than its sample.
    tail: Vec<u8>,
    /// The column names from the header.
    names: Option<Vec<String>>,
    rows: Range<usize>,
    /// The number of lines skipped above the header.
    lines_above_header: usize,
    /// The number of leading records that are notes above a wider table.
    preamble_records: usize,
    footer: Footer,
    /// A row of units follows the header.
    has_units: bool,
    /// The file has a line that is not a row, or a row with missing fields.
    is_uneven: bool,
}

impl<'a> SampledFile<'a> {
    fn read(sample: &'a Sample, remainder: &Remainder, options: &CsvOptions) -> Self {
        let sep_line_length = layout::parse_sep_line(&sample.bytes).map_or(0, |(_, length)| length);
        let mut records =
            Records::read(options, &sample.bytes[sep_line_length..], sample.is_whole_file, usize::MAX);
        let sampled_bytes = sep_line_length + records.offset(records.len());
        records.append(options, &remainder.records, true, usize::MAX);
        let rows = 0..records.len();
        Self {
            sample,
            sep_line_bytes: sep_line_length,
            sampled_bytes,
            tail: if sample.tail.is_empty() { remainder.tail.clone() } else { sample.tail.clone() },
            preamble_records: preamble::length(&records),
            records,
            names: None,
            rows,
            lines_above_header: usize::from(sep_line_length > 0),
            footer: Footer::default(),
            has_units: false,
            is_uneven: false,
        }
    }

    /// The widths of the first 1,000 rows below the preamble, without trailing empty fields.
    fn widths(&self) -> impl Iterator<Item = usize> {
        (self.rows.start.max(self.preamble_records)..self.rows.end)
            .take(1_000)
            .map(|at| self.records.filled_width(at))
    }

    /// Removes the footer from the rows. Totals can only be verified once the first row is known.
    fn skip_footer(&mut self, options: &CsvOptions, width: usize, is_first_row_known: bool) {
        let mut tail = self.tail.as_slice();
        let mut coverage = Coverage::LastRows;
        let count = self.records.len();
        if self.sample.is_whole_file {
            let text = &self.sample.bytes[self.sep_line_bytes..];
            let is_in_tail = |at: &usize| text.len() - self.records.offset(*at) <= TAIL_BYTES;
            let first = (self.rows.start..count).find(is_in_tail).unwrap_or(count);
            tail = &text[self.records.offset(first)..];
            if first == self.rows.start {
                coverage = Coverage::AllRows;
            }
        }
        self.footer =
            find_footer(options, tail, width, if is_first_row_known { coverage } else { Coverage::Unknown });
        if self.sample.is_whole_file {
            self.rows.end = count.saturating_sub(self.footer.records).max(self.rows.start);
        }
    }

    /// Whether the file has lines other than a header and complete rows. Flink's CSV options cannot read such
    /// a file.
    fn has_uneven_lines(&self) -> bool {
        if self.lines_above_header > 0 || self.footer.records > 0 || self.has_units {
            return true;
        }
        let Some(width) = self.names.as_ref().map(Vec::len) else { return false };
        let is_uneven = |at: usize| {
            let fields = self.records.get(at).len();
            fields < width || fields > width + 1 || (fields > 1 && self.records.filled_width(at) == 0)
        };
        self.records.get(self.rows.start - 1).len() < width || self.rows.clone().any(is_uneven)
    }

    /// Skips the title lines of a headerless file.
    fn skip_titles(&mut self, width: usize) {
        let (titles, _) = count_titles(self.rows.clone().map(|at| self.records.get(at)), width);
        self.lines_above_header += titles;
        self.rows.start += titles;
    }

    /// Uses the record `at` as the header. An unnamed last column counts only if it has values; otherwise the
    /// lines just have a trailing delimiter.
    fn set_header(&mut self, at: usize) {
        let named = self.records.get(at).len();
        let widest = self.rows.clone().map(|at| self.records.filled_width(at)).max().unwrap_or(1);
        let width = widest.min(named).max(most_frequent(self.widths()));
        let mut header: Vec<&[u8]> = self.records.get(at).collect();
        while header.len() > width && trim(header[header.len() - 1]).is_empty() {
            header.pop();
        }
        header.resize(header.len().max(width), b"");
        self.names = Some(column_names(header.into_iter()));
        self.lines_above_header += at;
        self.rows.start = at + 1;
        self.has_units = header::begins_with_units(&self.records, &self.rows);
        self.rows.start += usize::from(self.has_units);
    }
}

/// The sampled files of a table, with their fields mapped to its columns.
struct SampledTable<'a> {
    options: CsvOptions,
    files: Vec<SampledFile<'a>>,
    has_header: bool,
    names: Vec<String>,
    /// For each file, the column of each of its fields.
    positions: Vec<Vec<Option<usize>>>,
}

impl<'a> SampledTable<'a> {
    /// Finds the quoting, the headers and the rows of the files.
    fn read(
        samples: &'a [Sample],
        remainders: &[Remainder],
        mut options: CsvOptions,
        user_options: &UserOptions,
    ) -> Result<Self, String> {
        let read = |options: &CsvOptions| -> Vec<SampledFile<'a>> {
            samples
                .iter()
                .zip(remainders)
                .map(|(sample, rest)| SampledFile::read(sample, rest, options))
                .collect()
        };
        let mut files = read(&options);
        if !options.trims
            && files.first().is_some_and(|file| layout::has_space_after_delimiter(&file.records))
        {
            options.trims = true;
            files = read(&options);
        }

        let quoting = ["csv.quote-character", "csv.disable-quote-character", "csv.escape-character"];
        if !quoting.iter().any(|option| user_options.has(option))
            && let Some(detected) = quoting::detect(&options, &files, read)
        {
            options = detected;
            files = read(&options);
        }

        if files.iter().all(|file| file.records.len() == 0) {
            let reason = files.iter().find_map(|file| file.records.malformed).map(|error| error.to_string());
            return Err(reason.unwrap_or_else(|| "its first record is longer than the sample".into()));
        }
        files.retain(|file| file.widths().any(|width| width > 0));
        let Some(first) = files.first() else { return Err("there are only empty lines in it".into()) };

        let width = most_frequent(first.widths()).max(1);
        files.iter_mut().for_each(|file| file.skip_footer(&options, width, false));
        let header = find_headers(&mut files, user_options)?;
        for file in &mut files {
            if header.is_none() {
                file.skip_titles(width);
            }
            file.skip_footer(&options, file.names.as_ref().map_or(width, Vec::len), true);
            file.is_uneven = file.has_uneven_lines();
        }

        let has_header = header.is_some();
        let names = header.unwrap_or_else(|| numbered_columns(&files));
        let positions = positions_by_name(&names);
        let position = |name: &String| positions.get(name).copied();
        let positions = files
            .iter()
            .map(|file| match &file.names {
                Some(file_names) => file_names.iter().map(position).collect(),
                None => (0..names.len()).map(Some).collect(),
            })
            .collect();
        Ok(Self { options, files, has_header, names, positions })
    }

    /// Passes the values of a column to `take`, until it returns false. Missing values are skipped.
    fn for_each_value(&self, column: usize, take: &mut dyn FnMut(&[u8]) -> bool) {
        for (file, positions) in self.files.iter().zip(&self.positions) {
            // Most files have their columns in the table's order, which saves the search.
            let mut candidates = (column..positions.len()).chain(0..column.min(positions.len()));
            let Some(own) = candidates.find(|at| positions[*at] == Some(column)) else { continue };
            let fields = file.rows.clone().filter_map(|at| file.records.field(at, own));
            if !fields.filter(|field| columns::is_value(field, &self.options)).all(&mut *take) {
                return;
            }
        }
    }

    /// Summarizes each column's fields in its notation.
    fn summarize_columns(&self, notations: &[Notation]) -> Vec<ColumnSummary> {
        let mut columns = vec![ColumnSummary::default(); notations.len()];
        let mut plain = Vec::new();
        for (file, positions) in self.files.iter().zip(&self.positions) {
            for (field, position) in file.rows.clone().flat_map(|at| file.records.get(at).zip(positions)) {
                if let Some(column) = *position {
                    columns[column].add(field, notations[column], &self.options, &mut plain);
                }
            }
        }
        columns
    }

    /// Infers the notation of numbers and dates, stores it in the options, and summarizes the columns in it.
    fn with_types(mut self, user_options: &UserOptions) -> TypedTable<'a> {
        let plain = self.summarize_columns(&vec![Notation::default(); self.names.len()]);
        let types: Vec<_> = plain.iter().map(|column| column.types.clone()).collect();

        // Ignore a sheet's delimiter: its author did not choose it, so it is no evidence of a locale.
        let is_sheet = self.files.iter().any(|file| is_workbook(Path::new(&file.sample.name)));
        let delimiter = if is_sheet { None } else { Some(self.options.delimiter) };
        let mut spelling = spelling::infer_notation(&self.names, &types, delimiter, |at, take| {
            self.for_each_value(at, take)
        });
        spelling.apply_user_options(self.options.written);
        self.options.written = spelling.notation;
        if user_options.has(OTHER_DECIMAL_OPTION) {
            spelling.drop_remarks(spelling::ResolvingOption::OtherDecimal);
        } else {
            self.options.other_decimal = spelling.other_decimal_columns();
        }

        let notations: Vec<Notation> = self.names.iter().map(|name| self.options.notation_of(name)).collect();
        let is_plain = notations.iter().all(|notation| *notation == Notation::default());
        let columns = if is_plain { plain } else { self.summarize_columns(&notations) };
        TypedTable { sampled: self, spelling, notations, columns }
    }
}

/// A table with the notation and the summary of each column.
struct TypedTable<'a> {
    sampled: SampledTable<'a>,
    spelling: InferredNotation,
    notations: Vec<Notation>,
    columns: Vec<ColumnSummary>,
}

impl TypedTable<'_> {
    /// Scans the part of each file that follows its sample. Returns whether the inference must be repeated
    /// with `remainders`.
    fn scan(&self, samples: &[Sample], remainders: &mut [Remainder], budget: u64) -> bool {
        let SampledTable { options, files, positions, .. } = &self.sampled;
        let columns = self.columns.clone();
        let mut scanner = Scanner {
            options,
            notations: &self.notations,
            columns,
            budget_bytes: budget,
            has_layout_change: false,
        };
        for (sample, remainder) in samples.iter().zip(remainders) {
            let Some(at) = files.iter().position(|file| std::ptr::eq(file.sample, sample)) else { continue };
            let found = scanner.scan(&files[at], &positions[at]);
            remainder.records.extend(found.records);
            remainder.tail = found.tail;
        }
        let has_changed = |(before, after): (&ColumnSummary, &ColumnSummary)| {
            before.data_type() != after.data_type() || before.markers != after.markers
        };
        scanner.has_layout_change || self.columns.iter().zip(&scanner.columns).any(has_changed)
    }

    /// Whether a scan would split and parse the fields in the same way for both tables.
    fn parses_like(&self, other: &Self) -> bool {
        let quoting = |table: &Self| (table.sampled.options.quote, table.sampled.options.escape);
        quoting(self) == quoting(other) && self.notations == other.notations
    }

    /// The indices of the columns without a narrower type than STRING.
    fn string_columns(&self) -> impl Iterator<Item = usize> {
        (0..self.columns.len()).filter(|at| !self.columns[*at].types.is_typed())
    }

    /// A hint about the first string with surrounding whitespace.
    fn padding_remark(&self) -> Option<String> {
        if self.sampled.options.trims {
            return None;
        }
        self.string_columns().find_map(|at| {
            let mut remark = None;
            self.sampled.for_each_value(at, &mut |value| {
                remark = blanks::padding_hint(&self.sampled.names[at], value);
                remark.is_none()
            });
            remark
        })
    }

    /// Warnings about the columns that are inferred as STRING only because of a few non-numeric values.
    fn stray_word_warnings(&self) -> impl Iterator<Item = String> {
        self.string_columns().filter_map(|at| {
            if self.sampled.options.missing_values.is_some() {
                return None;
            }

            let mut words = StrayWords::default();
            let mut plain = Vec::new();
            self.sampled.for_each_value(at, &mut |value| words.add(value, self.notations[at], &mut plain));
            words.warning(&self.sampled.names[at])
        })
    }
}

/// Infers the table from the samples, and from up to `scan_budget` further bytes of their files. `delimiter`
/// is the delimiter that the file extension implies.
pub(super) fn infer(
    samples: &[Sample],
    delimiter: Option<u8>,
    user_options: &UserOptions,
    scan_budget: u64,
) -> Result<InferredFormat, String> {
    let delimiter = match &user_options.csv {
        Some(csv) if user_options.has("csv.field-delimiter") => Some(csv.delimiter),
        _ => delimiter,
    };
    let delimiter = delimiter.or_else(|| samples.iter().find_map(layout::detect_delimiter)).unwrap_or(b',');
    let mut options = CsvOptions { delimiter, exact: true, ..user_options.csv.clone().unwrap_or_default() };
    if !user_options.has("csv.unwrap-formulas") {
        let has_formulas = samples.iter().all(|sample| sample.bytes.starts_with(b"=\""));
        options.unwraps_formulas = has_formulas;
    }

    let analyze = |remainders: &[Remainder]| {
        SampledTable::read(samples, remainders, options.clone(), user_options)
            .map(|table| table.with_types(user_options))
    };

    let mut remainders = vec![Remainder::default(); samples.len()];
    let mut table = analyze(&remainders)?;
    for _ in 0..MAX_SCANS {
        if !table.scan(samples, &mut remainders, scan_budget) {
            break;
        }
        let scanned = std::mem::replace(&mut table, analyze(&remainders)?);
        if table.parses_like(&scanned) {
            break;
        }
    }

    match report::ambiguity(&table, user_options) {
        Some(reason) => Err(reason),
        None => Ok(report::inferred_format(&table, user_options)),
    }
}

/// The column names of files without a header: `column0`, `column1`, ….
fn numbered_columns(files: &[SampledFile<'_>]) -> Vec<String> {
    let fields =
        |file: &SampledFile<'_>| file.rows.clone().take(1_000).map(|at| file.records.get(at).len()).max();
    let width = files[0].widths().max().unwrap_or(1).max(files.iter().filter_map(fields).min().unwrap_or(1));
    column_names((0..width).map(|_| &b""[..]))
}

/// Sets each file's header, and returns the names of all columns, or `None` if the files have no header.
fn find_headers(
    files: &mut [SampledFile<'_>],
    user_options: &UserOptions,
) -> Result<Option<Vec<String>>, String> {
    let first = &files[0];
    let header = match user_options.value("csv.ignore-first-line") {
        Some(text) => text.eq_ignore_ascii_case("true").then_some(first.rows.start),
        None if first.preamble_records > 0 => Some(first.preamble_records),
        None => header::find(&first.records, &first.rows, most_frequent(first.widths())),
    };
    let Some(header) = header else { return Ok(None) };
    files[0].set_header(header);

    let mut names = files[0].names.clone().unwrap_or_default();
    for at in 1..files.len() {
        let columns: Vec<Field> =
            names.iter().map(|name| Field::new(name.clone(), DataType::string())).collect();
        let file = &files[at];
        let header_row = file.rows.clone().take(MAX_HEADER_SEARCH_RECORDS).find(|at| {
            let record: Vec<Vec<u8>> = file.records.get(*at).map(<[u8]>::to_vec).collect();
            matches_column_names(&column_names(record.iter().map(Vec::as_slice)), &record, &columns)
        });
        let Some(header_row) = header_row else {
            return Err(format!(
                "{} begins with column names, and {} does not begin with the same: read them \
                 separately, or select matching files with a pattern",
                files[0].sample.name, file.sample.name
            ));
        };
        files[at].set_header(header_row);
        let known = positions_by_name(columns.iter().map(|column| &column.name));
        names.extend(files[at].names.iter().flatten().filter(|name| !known.contains_key(name)).cloned());
    }
    Ok(Some(names))
}
