//! The `csv` format. Like Flink's, it follows Jackson's implementation of RFC 4180.
//!
//! A field is quoted if its first byte is the quote character; a quote inside an unquoted field is literal. A
//! record ends with `\n`, `\r\n` or `\r`. A record with fewer or more fields than columns is an error.
//!
//! Unlike in Flink, and as in PostgreSQL, an empty field is NULL, and `""` is the empty string.
mod canonical;
mod decode;
mod encode;
mod header;
mod hints;
mod missing;
mod notes;
mod records;
mod scan;
mod separators;
mod sums;
mod units;
mod values;

use streamkeeper_text::Charset;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, TypeKind};
use streamkeeper_types::text::notation::{DateOrder, Notation};
use streamkeeper_types::text::number::trim;

use crate::declared::{OptionSpec, fixed, flag, text};
use crate::file::workbook::SheetName;
use crate::infinity::InfinityMode;
use crate::options::Options;
pub(crate) use decode::CsvDecoder;
pub use encode::CsvEncoder;
pub(crate) use header::{
    MAX_HEADER_SEARCH_RECORDS, column_names, count_titles, matches_column_names, positions_by_name,
};
pub(crate) use missing::is_missing_marker;
pub(crate) use notes::{Coverage, Footer, TAIL_BYTES, find_footer};
pub(crate) use records::Records;
pub(crate) use scan::QuotingError;
pub use scan::end_of_records;
pub(crate) use units::is_row_of_units;
pub(crate) use values::type_name;

pub(crate) const OPTIONS: &[OptionSpec] = &[
    text("field-delimiter", "`,`", ""),
    text("quote-character", "`\"`", ""),
    flag("disable-quote-character", "false", "treats quotes as ordinary characters"),
    text("escape-character", "none", ""),
    text("null-literal", "an empty field", "text that means NULL"),
    text("array-element-delimiter", "`;`", ""),
    flag("allow-comments", "false", "skip lines that start with `#`, and empty lines"),
    flag(
        "ignore-first-line",
        "false",
        "skip the header, the first record of each file. For `filesystem` only",
    ),
    flag(
        "columns-by-name",
        "false",
        "matches columns by the names in each file's header, wherever it is. Columns that a file or \
         line lacks are NULL. Lines above the header, empty lines, a units line below the header, \
         and totals and notes at the end are skipped. Columns called `column0`, `column1`, … need no \
         header. For `filesystem` only; not in Flink",
    ),
    flag(
        "skip-footer",
        "true",
        "with `csv.columns-by-name`: skips notes, and totals that add up, at the end of a file; not in Flink",
    ),
    text(
        "missing-values",
        "none",
        "texts that mean NULL, as blank fields then do, in columns that are not strings: `NA;n/a`; not \
         in Flink",
    ),
    flag("unwrap-formulas", "false", "reads `=\"007\"` as `007`; not in Flink"),
    flag("trim-blanks", "false", "trims whitespace around a value, and before a quote; not in Flink"),
    text(
        "decimal-separator",
        "none",
        "`,` or `.`: numbers may then have thousands separators and currency symbols, as in \
         `1.234,50 €`; not in Flink",
    ),
    text(
        "decimal-separator.except",
        "none",
        "columns that use the other decimal separator, separated by `;`; not in Flink",
    ),
    text(
        "date-order",
        "none",
        "`DMY`, `MDY` or `YMD`: dates and times are then accepted in any common form, such as \
         `31.12.2025`, `12/31/25 1:30 PM` or `2025-12-31T10:00:00+01:00`; not in Flink",
    ),
    text(
        "charset",
        "`UTF-8`",
        "[charset](#charsets) of the input, such as `windows-1252` or `GBK`; not in Flink",
    ),
    text(
        "sheet",
        "the first with a table",
        "the sheet of a workbook (`.xlsx`, `.xls`, `.ods`) to read as CSV; not in Flink",
    ),
    flag("ignore-parse-errors", "false", ""),
    flag("write-bigdecimal-in-scientific-notation", "true", ""),
    fixed("allow-trailing-comma", "true"),
    fixed("empty-string-as-null", "false"),
    fixed("fail-on-missing-columns", "true"),
    fixed("ignore-trailing-unmappable", "false"),
    fixed("trim-spaces", "false"),
];

/// The option that lists the columns whose decimal separator differs from the table's.
pub(crate) const OTHER_DECIMAL_OPTION: &str = "csv.decimal-separator.except";
/// The option that lists the markers of missing values.
pub(crate) const MISSING_VALUES_OPTION: &str = "csv.missing-values";

/// Flink's `csv.*` options.
#[derive(Debug, Clone)]
pub struct CsvOptions {
    pub delimiter: u8,
    pub quote: Option<u8>,
    pub escape: Option<u8>,
    pub allow_comments: bool,
    /// Whether the first line of each file is skipped.
    pub ignore_first_line: bool,
    /// Whether the user has declared the first line a row, even if it looks like a header.
    pub has_no_header: bool,
    pub ignore_parse_errors: bool,
    pub null_literal: Option<Vec<u8>>,
    pub array_delimiter: Vec<u8>,
    /// Whether decimals may be written in scientific notation.
    pub scientific: bool,
    /// Doubles are written in human-readable form, avoiding exponents.
    pub plain_doubles: bool,
    /// Columns are found by the names in each file's header.
    pub by_name: bool,
    /// Whether totals and notes at the end of a file are skipped. Applies only with `by_name`.
    pub skips_footer: bool,
    /// The markers that mean NULL in columns that are not strings. If they are set, a blank field means NULL
    /// too.
    pub missing_values: Option<Vec<String>>,
    /// Whether whitespace around values is trimmed.
    pub trims: bool,
    /// How numbers and dates are written.
    pub written: Notation,
    /// The columns whose decimal separator differs from the table's.
    pub other_decimal: Vec<String>,
    /// Whether `="007"` is the quoted value `007`.
    pub unwraps_formulas: bool,
    /// The charset of the input.
    pub charset: Charset,
    /// The workbook sheet to read; `None` selects the first that contains a table.
    pub sheet: Option<SheetName>,
    /// The types were inferred: a value that cannot be stored losslessly is malformed, and empty lines are
    /// skipped.
    pub exact: bool,
    /// Despite `exact`, a time may be truncated to its column's precision.
    pub cuts_times: bool,
    /// How to handle times outside a column's range. It is set only for rows from a database.
    pub infinity: Option<InfinityMode>,
}

impl Default for CsvOptions {
    fn default() -> Self {
        Self {
            delimiter: b',',
            quote: Some(b'"'),
            escape: None,
            allow_comments: false,
            ignore_first_line: false,
            has_no_header: false,
            ignore_parse_errors: false,
            null_literal: None,
            array_delimiter: b";".to_vec(),
            scientific: true,
            plain_doubles: false,
            by_name: false,
            skips_footer: true,
            missing_values: None,
            trims: false,
            written: Notation::default(),
            other_decimal: Vec::new(),
            unwraps_formulas: false,
            charset: Charset::UTF_8,
            sheet: None,
            exact: false,
            cuts_times: false,
            infinity: None,
        }
    }
}

impl CsvOptions {
    /// The text that means NULL in a column. A NOT NULL column has none by default.
    #[inline]
    pub(crate) fn null_text(&self, is_nullable: bool) -> Option<&[u8]> {
        self.null_literal.as_deref().or(is_nullable.then_some(&[]))
    }

    /// Whether `csv.missing-values` makes this field NULL in a column that is not a string.
    pub(crate) fn is_missing_value(&self, field: &[u8]) -> bool {
        self.missing_values.as_ref().is_some_and(|markers| {
            let field = trim(field);
            field.is_empty() || markers.iter().any(|marker| marker.as_bytes() == field)
        })
    }

    /// How the numbers and dates of a column are written.
    pub(crate) fn notation_of(&self, column: &str) -> Notation {
        if self.other_decimal.iter().any(|name| name == column) {
            self.written.with_other_decimal()
        } else {
            self.written
        }
    }

    pub(crate) fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        let disabled = options.bool("csv.disable-quote-character", false)?;
        if disabled && options.get("csv.quote-character").is_some() {
            return Err(ConnectorError::invalid(
                "Format cannot define a quote character and disabled quote character at the same time: drop \
                 'csv.quote-character' or 'csv.disable-quote-character'.",
            ));
        }
        let quote = options.character("csv.quote-character", Some(b'"'))?;

        let array_delimiter = options.get("csv.array-element-delimiter").unwrap_or(";").as_bytes().to_vec();
        if array_delimiter.is_empty() {
            return Err(options.invalid("csv.array-element-delimiter", "", "at least one character"));
        }

        let is_filesystem = options.is_of("filesystem");
        let sheet = match options.get("csv.sheet") {
            Some(name) if is_filesystem => Some(
                SheetName::new(name)
                    .ok_or_else(|| options.invalid("csv.sheet", name, "the name of a sheet"))?,
            ),
            _ => None,
        };

        Ok(Self {
            delimiter: options.character("csv.field-delimiter", Some(b','))?.unwrap_or(b','),
            quote: if disabled { None } else { quote },
            escape: options.character("csv.escape-character", None)?,
            allow_comments: options.bool("csv.allow-comments", false)?,
            ignore_first_line: is_filesystem && options.bool("csv.ignore-first-line", false)?,
            has_no_header: is_filesystem && !options.bool("csv.ignore-first-line", true)?,
            ignore_parse_errors: options.bool("csv.ignore-parse-errors", false)?,
            null_literal: options.get("csv.null-literal").map(|text| text.as_bytes().to_vec()),
            array_delimiter,
            scientific: options.bool("csv.write-bigdecimal-in-scientific-notation", true)?,
            plain_doubles: false,
            by_name: is_filesystem && options.bool("csv.columns-by-name", false)?,
            skips_footer: options.bool("csv.skip-footer", true)?,
            missing_values: options
                .get(MISSING_VALUES_OPTION)
                .map(|markers| markers.split(';').map(|marker| marker.trim().to_owned()).collect()),
            trims: options.bool("csv.trim-blanks", false)?,
            written: parse_notation(options)?,
            other_decimal: options
                .get(OTHER_DECIMAL_OPTION)
                .into_iter()
                .flat_map(|names| names.split(';'))
                .map(str::to_owned)
                .collect(),
            unwraps_formulas: options.bool("csv.unwrap-formulas", false)?,
            charset: crate::charset::parse(options, "csv")?,
            sheet,
            exact: false,
            cuts_times: false,
            infinity: None,
        })
    }
}

/// Parses the options for the number and date notation.
fn parse_notation(options: &Options<'_>) -> Result<Notation, ConnectorError> {
    let decimal = match options.get("csv.decimal-separator") {
        None => None,
        Some(text @ ("," | ".")) => text.bytes().next(),
        Some(other) => return Err(options.invalid("csv.decimal-separator", other, "',' or '.'")),
    };
    let dates = options.get("csv.date-order").map(|text| {
        let known = DateOrder::ALL.iter().find(|(name, _)| name.eq_ignore_ascii_case(text));
        known
            .map(|(_, order)| *order)
            .ok_or_else(|| options.invalid("csv.date-order", text, "one of YMD, DMY, MDY"))
    });
    Ok(Notation { decimal, dates: dates.transpose()? })
}

/// Rejects columns whose types CSV cannot represent.
pub(crate) fn check(columns: &[Field]) -> Result<(), ConnectorError> {
    for column in columns {
        let nested = match &column.data_type.kind {
            TypeKind::Array(item) => is_nested(&item.kind),
            TypeKind::Row(fields) => fields.iter().any(|field| is_nested(&field.data_type.kind)),
            other => is_nested(other),
        };
        if nested {
            return Err(ConnectorError::invalid(format!(
                "column `{}`: the csv format does not support type {}; use the json format for nested values",
                column.name, column.data_type
            )));
        }
    }
    Ok(())
}

fn is_nested(kind: &TypeKind) -> bool {
    use TypeKind as T;
    matches!(kind, T::Array(_) | T::Map(..) | T::Multiset(_) | T::Row(_) | T::Null)
}

#[cfg(test)]
mod round_trip_tests;
#[cfg(test)]
mod tests;
