//! Computes a row's index name and document id, formatting values as Flink does.

use arrow::array::RecordBatch;
use streamkeeper_connector_api::table::{SinkRequest, TableDescriptor};
use streamkeeper_dataflow::base::time::Timestamp;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::cells::{Column, TypedArray};
use streamkeeper_formats::json::write_string;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::date_format::{Moment, Pattern, Style};
use streamkeeper_types::schema::TypeKind;
use streamkeeper_types::text::number::{write_decimal_plain, write_f32, write_f64, write_i64};
use streamkeeper_types::text::time::{from_epoch, write_date, write_java_time};
use streamkeeper_types::zone::Zone;

use crate::column_types::is_supported;

#[derive(Clone)]
pub(super) struct DocumentTarget {
    /// The prefix and suffix around the dynamic part of the index name.
    index_affixes: (String, String),
    part: DynamicIndexPart,
    zone: Zone,
    document_type: Option<String>,
    keys: Vec<usize>,
    delimiter: String,
    /// The key columns that can contain the delimiter. Empty unless there are several, since an id can
    /// otherwise be split in only one way.
    pub(super) ambiguous_columns: Vec<usize>,
}

#[derive(Clone)]
enum DynamicIndexPart {
    None,
    /// A column's value: the column index, and the maximum number of characters.
    Value(usize, usize),
    /// A date or time column, by index, formatted with a pattern.
    Time(usize, Pattern),
    /// The system time, formatted with a pattern.
    Now(Pattern),
}

/// Whether values of this type can be part of an index name or document id.
fn is_valid_in_name_or_id(kind: &TypeKind) -> bool {
    is_supported(kind) && !matches!(kind, TypeKind::Binary(_) | TypeKind::Varbinary(_))
}

impl DocumentTarget {
    pub(super) fn new(
        table: &TableDescriptor,
        request: &SinkRequest,
        options: &Options<'_>,
    ) -> Result<Self, ConnectorError> {
        let invalid = |reason: String| ConnectorError::invalid(format!("table `{}`: {reason}", table.name));
        if let Some(column) = table
            .primary_key
            .iter()
            .map(|at| &table.columns[*at])
            .find(|column| !is_valid_in_name_or_id(&column.data_type.kind))
        {
            return Err(invalid(format!(
                "column `{}` of type {} cannot be part of a document id",
                column.name, column.data_type
            )));
        }

        let index = options.required("index")?;
        let (prefix, inner, suffix) = match index.split_once('{') {
            None if !index.is_empty() => (index, None, ""),
            found => {
                let parts = found.and_then(|(prefix, rest)| Some((prefix, rest.split_once('}')?)));
                let parts = parts.filter(|(_, (_, suffix))| !suffix.contains('{'));
                let expected = "a name, with at most one {column} or {column|pattern} in it";
                let (prefix, (inner, suffix)) =
                    parts.ok_or_else(|| options.invalid("index", index, expected))?;
                (prefix, Some(inner), suffix)
            }
        };
        let length = options
            .number::<i64>("index.suffix.field.length")?
            .and_then(|length| usize::try_from(length).ok());
        let part = match (inner, options.get("index.suffix.field.name")) {
            (None, None) => Ok(DynamicIndexPart::None),
            (None, Some(name)) => column_index(table, name).map(|at| {
                DynamicIndexPart::Value(at, length.filter(|max_chars| *max_chars > 0).unwrap_or(usize::MAX))
            }),
            (Some(inner), None) => DynamicIndexPart::new(table, inner),
            (Some(_), Some(_)) => {
                Err("a column placeholder in the name cannot be combined with 'index.suffix.field.name'"
                    .to_owned())
            }
        };
        let part = part.map_err(|reason| invalid(format!("index '{index}': {reason}")))?;
        if request.changelog && matches!(part, DynamicIndexPart::Now(_)) {
            return Err(invalid(format!(
                "index '{index}' depends on the system time, so it supports only append-only input: \
                 an update would not find its document"
            )));
        }

        let document_type = match options.is_of("elasticsearch-6") {
            true => Some(options.required("document-type")?.to_owned()),
            false => {
                options.warn_ignored("document-type");
                None
            }
        };

        let delimiter = options.get("document-id.key-delimiter").unwrap_or("_");
        let mut ambiguous_columns = table.primary_key.clone();
        ambiguous_columns.retain(|at| can_contain(&table.columns[*at].data_type.kind, delimiter));
        if ambiguous_columns.len() < 2 {
            ambiguous_columns.clear();
        }
        Ok(Self {
            index_affixes: (prefix.to_owned(), suffix.to_owned()),
            part,
            zone: table.time_zone,
            document_type,
            keys: table.primary_key.clone(),
            delimiter: delimiter.to_owned(),
            ambiguous_columns,
        })
    }

    /// Whether the index name depends on the row.
    pub(super) fn has_index_per_row(&self) -> bool {
        matches!(self.part, DynamicIndexPart::Value(..) | DynamicIndexPart::Time(..))
    }

    pub(super) fn has_ids(&self) -> bool {
        !self.keys.is_empty()
    }

    /// Creates the encoder for a batch's rows. `now_ms` is used by index names that depend on the system
    /// time.
    pub(super) fn encoder_for<'a>(
        &'a self,
        batch: &'a RecordBatch,
        now_ms: Timestamp,
    ) -> OperatorResult<DocumentTargetEncoder<'a>> {
        let column = |at: &usize| Column::new(batch.column(*at).as_ref());
        let part = if let DynamicIndexPart::Value(at, _) | DynamicIndexPart::Time(at, _) = &self.part {
            Some(column(at)?)
        } else {
            None
        };
        let keys = self.keys.iter().map(column).collect::<OperatorResult<_>>()?;
        Ok(DocumentTargetEncoder { target: self, part, keys, now_ms, text: Vec::new(), time: String::new() })
    }
}

/// Whether the text of a key column's value can overlap the delimiter.
fn can_contain(kind: &TypeKind, delimiter: &str) -> bool {
    let is_in_numbers_or_times =
        |character: char| character.is_ascii_alphanumeric() || "+-.:".contains(character);
    matches!(kind, TypeKind::Char(_) | TypeKind::Varchar(_))
        || delimiter.is_empty()
        || delimiter.contains(is_in_numbers_or_times)
}

/// Whether the type has a map that the server merges. The server replaces arrays as a whole.
pub(super) fn has_merged_map(kind: &TypeKind) -> bool {
    match kind {
        TypeKind::Map(..) | TypeKind::Multiset(..) => true,
        TypeKind::Row(fields) => fields.iter().any(|field| has_merged_map(&field.data_type.kind)),
        _ => false,
    }
}

fn column_index(table: &TableDescriptor, name: &str) -> Result<usize, String> {
    match table.columns.iter().position(|column| column.name == name) {
        Some(at) if is_valid_in_name_or_id(&table.columns[at].data_type.kind) => Ok(at),
        Some(at) => Err(format!(
            "column `{name}` of type {} cannot be part of an index name",
            table.columns[at].data_type
        )),
        None => Err(format!("there is no column `{name}`")),
    }
}

impl DynamicIndexPart {
    /// Parses the text between the braces of an index name.
    fn new(table: &TableDescriptor, inner: &str) -> Result<Self, String> {
        let Some((name, pattern)) = inner.split_once('|') else {
            return Ok(Self::Value(column_index(table, inner)?, usize::MAX));
        };
        let is_now =
            ["now()", "current_timestamp"].contains(&name.replace(' ', "").to_ascii_lowercase().as_str());
        let at = (!is_now).then(|| column_index(table, name)).transpose()?;
        let (default_pattern, has_zone) = match at.map(|at| &table.columns[at].data_type.kind) {
            Some(TypeKind::Date) => ("yyyy_MM_dd", false),
            Some(TypeKind::Time(_)) => ("HH_mm_ss", false),
            Some(TypeKind::Timestamp(_)) => ("yyyy_MM_dd_HH_mm_ss", false),
            Some(TypeKind::TimestampLtz(_)) | None => ("yyyy_MM_dd_HH_mm_ssX", true),
            Some(other) => {
                return Err(format!("a pattern requires a date or time column, but `{name}` is {other}"));
            }
        };
        let pattern =
            Pattern::new(if pattern.is_empty() { default_pattern } else { pattern }, Style::Formatter)?;
        if !has_zone && let Some(letter) = pattern.needs_zone() {
            return Err(format!(
                "the pattern letter {letter} needs a time zone, which `{name}` does not have"
            ));
        }

        match at {
            Some(at) => Ok(Self::Time(at, pattern)),
            None => Ok(Self::Now(pattern)),
        }
    }
}

pub(super) struct DocumentTargetEncoder<'a> {
    target: &'a DocumentTarget,
    part: Option<Column<'a>>,
    keys: Vec<Column<'a>>,
    now_ms: Timestamp,
    text: Vec<u8>,
    time: String,
}

impl DocumentTargetEncoder<'_> {
    /// Appends `"_index":"…","_id":"…"`.
    pub(super) fn write(&mut self, row: usize, out: &mut Vec<u8>) -> OperatorResult<()> {
        let DocumentTarget { index_affixes: (prefix, suffix), document_type, delimiter, .. } = self.target;
        self.text.clear();
        self.text.extend_from_slice(prefix.as_bytes());
        self.write_part(row);
        self.text.extend_from_slice(suffix.as_bytes());
        out.extend_from_slice(b"\"_index\":");
        write_string(&self.text, out);
        if let Some(name) = document_type {
            out.extend_from_slice(b",\"_type\":");
            write_string(name.as_bytes(), out);
        }

        if self.keys.is_empty() {
            return Ok(());
        }
        self.text.clear();
        for (at, key) in self.keys.iter().enumerate() {
            if key.is_null(row) {
                return Err(OperatorError::fatal(
                    "cannot build the document id: a PRIMARY KEY column is NULL",
                ));
            }
            self.text.extend_from_slice(if at > 0 { delimiter.as_bytes() } else { b"" });
            write_value(&key.cells, row, &mut self.text);
        }
        out.extend_from_slice(b",\"_id\":");
        write_string(&self.text, out);
        Ok(())
    }

    /// Appends an unambiguous form of the key, if another key can have the id that [`Self::write`] has just written.
    pub(super) fn write_key_if_ambiguous(&self, row: usize, out: &mut Vec<u8>) {
        if self.target.ambiguous_columns.is_empty() {
            return;
        }
        let delimiter = self.target.delimiter.as_bytes();
        let occurrences = (0..=self.text.len()).filter(|at| self.text[*at..].starts_with(delimiter));
        if !delimiter.is_empty() && occurrences.count() < self.keys.len() {
            return;
        }

        for key in &self.keys {
            write_value(&key.cells, row, out);
            // UTF-8 does not use this byte.
            out.push(0xff);
        }
    }

    fn write_part(&mut self, row: usize) {
        let zone = self.target.zone;
        let in_session_zone = |ms: i64| Moment {
            offset_seconds: zone.offset_ms(ms) / 1000,
            ..Moment::of_millis(ms.saturating_add(zone.offset_ms(ms)))
        };
        let (pattern, moment) = match (&self.target.part, &self.part) {
            (_, Some(column)) if column.is_null(row) => {
                return self.text.extend_from_slice(b"null");
            }
            (DynamicIndexPart::Value(_, max_chars), Some(column)) => {
                let begin = self.text.len();
                match &column.cells {
                    // Without a pattern, Flink prints the internal integer representation.
                    TypedArray::Date(c) => write_i64(c.value(row).into(), &mut self.text),
                    TypedArray::Time(c) => write_i64(c.value(row).into(), &mut self.text),
                    cells => write_value(cells, row, &mut self.text),
                }
                let mut characters = (begin..self.text.len()).filter(|at| self.text[*at] & 0xc0 != 0x80);
                let end = characters.nth(*max_chars).unwrap_or(self.text.len());
                return self.text.truncate(end);
            }
            (DynamicIndexPart::Time(_, pattern), Some(column)) => match &column.cells {
                TypedArray::Date(c) => {
                    (pattern, Moment { days: c.value(row).into(), nanos: 0, offset_seconds: 0 })
                }
                TypedArray::Time(c) => (pattern, Moment::of_millis(c.value(row).into())),
                TypedArray::Timestamp(values, per_second, is_instant) => {
                    let ms = values[row].div_euclid(per_second / 1000);
                    (pattern, if *is_instant { in_session_zone(ms) } else { Moment::of_millis(ms) })
                }
                _ => return,
            },
            (DynamicIndexPart::Now(pattern), _) => (pattern, in_session_zone(self.now_ms)),
            _ => return,
        };
        self.time.clear();
        pattern.write(moment, &mut self.time);
        self.text.extend_from_slice(self.time.as_bytes());
    }
}

/// Formats a value like Java's `toString`, so that ids match the documents that Flink has written.
fn write_value(cells: &TypedArray<'_>, row: usize, out: &mut Vec<u8>) {
    match cells {
        TypedArray::Text(c) => out.extend_from_slice(c.value(row).as_bytes()),
        TypedArray::Boolean(c) => out.extend_from_slice(if c.value(row) { b"true" } else { b"false" }),
        TypedArray::TinyInt(c) => write_i64(c.value(row).into(), out),
        TypedArray::SmallInt(c) => write_i64(c.value(row).into(), out),
        TypedArray::Int(c) => write_i64(c.value(row).into(), out),
        TypedArray::BigInt(c) => write_i64(c.value(row), out),
        TypedArray::Float(c) => write_f32(c.value(row), out),
        TypedArray::Double(c) => write_f64(c.value(row), out),
        TypedArray::Decimal(c, scale) => write_decimal_plain(c.value(row), *scale, out),
        TypedArray::Date(c) => write_date(c.value(row).into(), out),
        TypedArray::Time(c) => write_java_time(i64::from(c.value(row)) * 1_000_000, false, out),
        TypedArray::Timestamp(values, per_second, _) => {
            let (days, nanos) = from_epoch(values[row], *per_second);
            write_date(days, out);
            out.push(b'T');
            write_java_time(nanos, false, out);
        }
        // These types are rejected during planning.
        TypedArray::Binary(_)
        | TypedArray::List(..)
        | TypedArray::Map(..)
        | TypedArray::Row(..)
        | TypedArray::Null => {}
    }
}
