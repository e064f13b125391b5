//! Infers the schema of CSV files, whether machine-generated or saved by hand.
//!
//! - `layout`: the delimiter and the lines around the data; `header`: the header record; `spelling`: number
//!   and date notation
//!
//! Invariant: a file whose header is its first line, and whose values use the format's standard notation,
//! needs only Flink's options.

mod header;
pub(super) mod layout;
mod spelling;

use std::ops::Range;
use std::path::Path;

use layout::{count_notes, filled, usual};
use streamkeeper_types::schema::{DataType, Field};
use streamkeeper_types::text::notation::Notation;
use streamkeeper_types::text::number::trim;
use streamkeeper_types::text::time::TimestampFormat;

use super::{InferredFormat, Sample, UserOptions, blanks};
use crate::csv::{CsvOptions, OTHER_DECIMAL, Records, column_names, count_titles, names_columns};
use crate::file::workbook::is_workbook;
use crate::value_types::{TypeCandidates, ValueContext};

/// The number of records per file that are sampled for types.
const RECORDS: usize = 100_000;
/// The number of leading records searched for a header.
const HEADER_RECORDS: usize = 100;

/// The records of a file, and which of them are rows.
struct File<'a> {
    sample: &'a Sample,
    records: Records,
    /// The names that its header gives.
    names: Option<Vec<String>>,
    rows: Range<usize>,
    /// How many lines above the header were passed over.
    above: usize,
    notes: usize,
    /// A row below the header says in which units the columns are.
    has_units: bool,
    /// There is something that is no row, or a row that lacks fields.
    is_uneven: bool,
}

impl<'a> File<'a> {
    fn read(sample: &'a Sample, options: &CsvOptions) -> Self {
        let hint = layout::told(&sample.bytes).map_or(0, |(_, length)| length);
        let records = Records::read(options, &sample.bytes[hint..], sample.whole, RECORDS);
        let rows = 0..records.len();
        Self {
            sample,
            records,
            names: None,
            rows,
            above: usize::from(hint > 0),
            notes: 0,
            has_units: false,
            is_uneven: false,
        }
    }

    fn widths(&self) -> impl Iterator<Item = usize> {
        self.rows.clone().take(1_000).map(|at| filled(&self.records, at))
    }

    /// Leaves out what ends the file without being a row.
    fn leave_out_notes(&mut self, options: &CsvOptions, width: usize) {
        self.notes = count_notes(options, self.sample, width);
        if self.sample.whole {
            self.rows.end = self.rows.end.saturating_sub(self.notes).max(self.rows.start);
        }
    }

    /// Leaves out what stands above the rows of a file without a header.
    fn leave_out_titles(&mut self, width: usize) {
        let (titles, _) = count_titles(self.rows.clone().map(|at| self.records.get(at)), width);
        self.above += titles;
        self.rows.start += titles;
        self.is_uneven = self.above > 0 || self.notes > 0;
    }

    /// Takes the record `at` for the header. A last column without a name is one if it has values; if not, there is but a delimiter at the
    /// end of each line.
    fn set_header(&mut self, at: usize) {
        let named = self.records.get(at).len();
        let widest = self.rows.clone().map(|at| filled(&self.records, at)).max().unwrap_or(1);
        let width = widest.min(named).max(usual(self.widths()));
        let mut header: Vec<&[u8]> = self.records.get(at).collect();
        while header.len() > width && trim(header[header.len() - 1]).is_empty() {
            header.pop();
        }
        header.resize(header.len().max(width), b"");
        self.names = Some(column_names(header.into_iter()));
        self.above += at;
        self.rows.start = at + 1;
        self.has_units = header::begins_with_units(&self.records, &self.rows);
        self.rows.start += usize::from(self.has_units);
    }

    /// The fields of a column.
    fn each(&self, column: usize, take: &mut dyn FnMut(&[u8]) -> bool) -> bool {
        spelling::each(&self.records, self.rows.clone(), column, take)
    }
}

/// What the columns of the rows of one file have in common, by their places.
fn seen(files: &[File<'_>], places: &[Vec<Option<usize>>], written: &[Notation]) -> Vec<TypeCandidates> {
    let (mut columns, mut plain) = (vec![TypeCandidates::default(); written.len()], Vec::new());
    for (file, places) in files.iter().zip(places) {
        for at in file.rows.clone() {
            for (field, place) in file.records.get(at).zip(places).filter(|(field, _)| !field.is_empty()) {
                let Some(place) = *place else { continue };
                match written[place] == Notation::default() {
                    true => columns[place].add(field, ValueContext::Csv),
                    false if trim(field).is_empty() => {}
                    false => columns[place].add_written(field, written[place], &mut plain),
                }
            }
        }
    }
    columns
}

/// What the texts say; `delimiter`: known by the file's name.
pub(super) fn infer(
    samples: &[Sample],
    delimiter: Option<u8>,
    given: &UserOptions,
) -> Result<InferredFormat, String> {
    let delimiter = given
        .csv
        .as_ref()
        .filter(|_| given.has("csv.field-delimiter"))
        .map(|csv| csv.delimiter)
        .or(delimiter);
    let delimiter = delimiter.or_else(|| samples.iter().find_map(layout::delimiter)).unwrap_or(b',');
    let mut options = CsvOptions { delimiter, ..given.csv.clone().unwrap_or_default() };
    let mut files: Vec<File<'_>> = samples.iter().map(|sample| File::read(sample, &options)).collect();
    if !options.trims && files.first().is_some_and(|file| layout::has_blanks(&file.records)) {
        options.trims = true;
        files = samples.iter().map(|sample| File::read(sample, &options)).collect();
    }
    if files.iter().all(|file| file.records.len() == 0) {
        let reason = files.iter().find_map(|file| file.records.malformed.clone());
        return Err(reason.unwrap_or_else(|| "its first record is longer than the sample".into()));
    }
    files.retain(|file| file.widths().any(|width| width > 0));
    let Some(first) = files.first() else { return Err("there are only empty lines in it".into()) };
    let width = usual(first.widths()).max(1);
    for file in &mut files {
        file.leave_out_notes(&options, width);
    }
    let names = names(&mut files, given)?;
    if names.is_none() {
        files.iter_mut().for_each(|file| file.leave_out_titles(width));
    }
    let mut width = names.as_ref().map_or_else(|| files[0].widths().max().unwrap_or(1), Vec::len);
    if names.is_none() {
        let fields =
            |file: &File<'_>| file.rows.clone().take(1_000).map(|at| file.records.get(at).len()).max();
        width = width.max(files.iter().filter_map(fields).min().unwrap_or(1));
    }
    // Where each field of a file goes.
    let place = |name: &String| names.as_ref()?.iter().position(|known| known == name);
    let places: Vec<Vec<Option<usize>>> = files
        .iter()
        .map(|file| match &file.names {
            Some(own) => own.iter().map(place).collect(),
            None => (0..width).map(Some).collect(),
        })
        .collect();
    let column_names = names.clone().unwrap_or_else(|| column_names((0..width).map(|_| &b""[..])));
    let plain = seen(&files, &places, &vec![Notation::default(); width]);
    let values = |column: usize, take: &mut dyn FnMut(&[u8]) -> bool| {
        for (file, places) in files.iter().zip(&places) {
            let own = places.iter().position(|place| *place == Some(column));
            if !own.is_none_or(|own| file.each(own, take)) {
                return;
            }
        }
    };
    // What a sheet's text has between its fields is ours.
    let is_sheet = samples.iter().any(|sample| is_workbook(Path::new(&sample.name)));
    let mut spelling = spelling::find(&column_names, &plain, Some(delimiter).filter(|_| !is_sheet), values);
    spelling.prefer(options.written);
    options.written = spelling.written;
    if given.has(OTHER_DECIMAL) {
        spelling.remarks.retain(|remark| !remark.contains(OTHER_DECIMAL));
    } else {
        options.other_decimal = spelling.others();
    }
    let written: Vec<Notation> = column_names.iter().map(|name| options.written_in(name)).collect();
    let is_plain = written.iter().all(|written| *written == Notation::default());
    let columns = if is_plain { plain } else { seen(&files, &places, &written) };
    let mut padded = None;
    for at in (0..width).filter(|at| !options.trims && !columns[*at].is_typed()) {
        values(at, &mut |value| {
            padded = padded.take().or_else(|| blanks::around(&column_names[at], value));
            padded.is_none()
        });
    }
    spelling.remarks.extend(padded);
    let fields = column_names.into_iter().zip(&columns);
    let fields: Vec<Field> =
        fields.map(|(name, seen)| Field::new(name, seen.data_type(TimestampFormat::Sql))).collect();
    Ok(told(&files, &options, names.is_some(), fields, spelling))
}

/// The names of all columns; `None`: the files have no header.
fn names(files: &mut [File<'_>], given: &UserOptions) -> Result<Option<Vec<String>>, String> {
    let first = &files[0];
    let header = match given.value("csv.ignore-first-line") {
        Some(text) => text.eq_ignore_ascii_case("true").then_some(first.rows.start),
        None => header::find(&first.records, &first.rows, usual(first.widths())),
    };
    let Some(header) = header else { return Ok(None) };
    files[0].set_header(header);
    let mut names = files[0].names.clone().unwrap_or_default();
    for at in 1..files.len() {
        let columns: Vec<Field> =
            names.iter().map(|name| Field::new(name.clone(), DataType::string())).collect();
        let file = &files[at];
        let own = file.rows.clone().take(HEADER_RECORDS).find(|at| {
            let record: Vec<Vec<u8>> = file.records.get(*at).map(<[u8]>::to_vec).collect();
            names_columns(&column_names(record.iter().map(Vec::as_slice)), &record, &columns)
        });
        let Some(own) = own else {
            return Err(format!(
                "{} begins with column names, and {} does not begin with the same: read them \
                 separately, or select matching files with a pattern",
                files[0].sample.name, file.sample.name
            ));
        };
        files[at].set_header(own);
        for name in files[at].names.iter().flatten() {
            if !names.contains(name) {
                names.push(name.clone());
            }
        }
    }
    let width = |file: &File<'_>| file.names.as_ref().map_or(0, Vec::len);
    for file in files.iter_mut() {
        let (width, row) = (width(file), file.rows.start - usize::from(file.has_units));
        let is_uneven = |at: usize| {
            let fields = file.records.get(at).len();
            fields < width || fields > width + 1 || (fields > 1 && filled(&file.records, at) == 0)
        };
        let header = file.records.get(row - 1).len();
        file.is_uneven = file.above > 0
            || file.notes > 0
            || file.has_units
            || header < width
            || file.rows.clone().any(is_uneven);
    }
    Ok(Some(names))
}

/// The table with its options, and what a person should know of it.
fn told(
    files: &[File<'_>],
    csv: &CsvOptions,
    has_header: bool,
    columns: Vec<Field>,
    spelling: spelling::Spelling,
) -> InferredFormat {
    let mut options = vec![("format", "csv".to_owned()), ("csv.null-literal", String::new())];
    if csv.delimiter != b',' {
        let text =
            if csv.delimiter == b'\t' { "\\t".to_owned() } else { char::from(csv.delimiter).to_string() };
        options.push(("csv.field-delimiter", text));
    }
    if csv.trims {
        options.push(("csv.trim-blanks", "true".to_owned()));
    }
    let mut format =
        if has_header { "csv with a header line" } else { "csv without a header line" }.to_owned();
    if has_header {
        let names = files.iter().map(|file| &file.names);
        let differ =
            names.clone().any(|names| *names != files[0].names) || files.len() == super::MAX_SAMPLED_FILES;
        let option = if differ || files.iter().any(|file| file.is_uneven) {
            "csv.columns-by-name"
        } else {
            "csv.ignore-first-line"
        };
        options.push((option, "true".to_owned()));
    } else if files.iter().any(|file| file.is_uneven) {
        options.push(("csv.columns-by-name", "true".to_owned()));
    }
    let mut details = Vec::new();
    if let Some(decimal) = spelling.written.decimal {
        options.push(("csv.decimal-separator", char::from(decimal).to_string()));
        details.push(format!("numbers as {}", if decimal == b',' { "1.234,50" } else { "1,234.50" }));
    }
    if !csv.other_decimal.is_empty() {
        options.push((OTHER_DECIMAL, csv.other_decimal.join(";")));
        details.push(format!("with the other decimal separator in {}", csv.other_decimal.join(" and ")));
    }
    if let Some(order) = spelling.written.dates {
        options.push(("csv.date-order", order.name().to_owned()));
        details.push(format!("dates as {}", order.name()));
    }
    let lines = |count: usize| if count == 1 { "1 line".to_owned() } else { format!("{count} lines") };
    let count = |count: fn(&File<'_>) -> usize| files.iter().map(count).sum::<usize>();
    let top = if has_header { "above the header" } else { "above the rows" };
    match (count(|file| file.above), count(|file| file.notes)) {
        (0, 0) => {}
        (above, 0) => details.push(format!("without {} {top}", lines(above))),
        (0, below) => details.push(format!("without {} at the end", lines(below))),
        (above, below) => {
            details.push(format!("without {} {top} and {below} at the end", lines(above)));
        }
    }
    if files.iter().any(|file| file.has_units) {
        details.push("without the line of units".to_owned());
    }
    if !details.is_empty() {
        format = format!("{format} ({})", details.join(", "));
    }
    InferredFormat { options, columns, format, remarks: spelling.remarks }
}
