//! The CDC changelog formats of Debezium, Canal, Maxwell and Oracle GoldenGate, with one JSON record per
//! change.
//!
//! Invariant: the rows of a record are decoded atomically and in order; an update's before image comes first.

mod envelope;
mod groups;
mod halves;

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int8Array, RecordBatch, RecordBatchOptions};
use arrow::datatypes::{DataType as ArrowType, Field as ArrowField, Int8Type, Schema, SchemaRef};
use regex::Regex;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::ConnectorError;
use streamkeeper_types::row_kind::ROW_KIND_COLUMN;
use streamkeeper_types::schema::Field;

use self::groups::RecordGroup;
use super::JsonOptions;
use super::connect::{ConnectColumnTypes, ConnectType};
use super::dialect::{Dialect, IMAGE_DEPTH};
use super::fast::{FastPath, ObjectCursor, StopPosition};
use super::layout::{Layout, SlotId};
use super::object_writer::{ObjectWriter, PaddedText};
use super::origin::{ChangelogMetadataColumn, keys};
use super::parser::Parser;
use super::template::{TemplateDecoder, padded_document};
use crate::codec::{Decoder, Encoder, ParseWarning, ParseWarnings, RecordError, RowEvent, projected_schema};
use crate::column::Column;
use crate::declared::{OptionSpec, flag, text};
use crate::options::Options;
use crate::unmatched::FieldNames;

/// The names of the changelog formats.
pub(crate) const NAMES: [&str; 4] = ["canal-json", "debezium-json", "maxwell-json", "ogg-json"];

pub(crate) const CANAL_OPTIONS: &[OptionSpec] = &[
    text(
        "database.include",
        "all",
        "a regular expression that matches whole names; other databases are skipped",
    ),
    text("table.include", "all", "the same for tables"),
];
pub(crate) const DEBEZIUM_OPTIONS: &[OptionSpec] =
    &[flag("schema-include", "false", "each record includes its Kafka Connect schema")];

/// The options of a changelog format: `canal-json`, `debezium-json`, `maxwell-json` or `ogg-json`.
#[derive(Debug, Clone)]
pub struct ChangeOptions {
    dialect: Dialect,
    pub(crate) json: JsonOptions,
    /// The metadata columns, which follow the physical columns.
    metadata_columns: Vec<ChangelogMetadataColumn>,
}

impl ChangeOptions {
    pub(crate) fn from_options(name: &str, options: &Options<'_>) -> Result<Self, ConnectorError> {
        let pattern = |option: &str| {
            let option = format!("canal-json.{option}.include");
            let Some(text) = options.get(&option) else { return Ok(None) };
            let pattern = Regex::new(&format!("^(?:{text})$"));
            pattern.map(Some).map_err(|_| options.invalid(&option, text, "a regular expression"))
        };
        let dialect = match name {
            "canal-json" => Dialect::Canal { database: pattern("database")?, table: pattern("table")? },
            "maxwell-json" => Dialect::Maxwell,
            "ogg-json" => Dialect::Ogg,
            _ => Dialect::Debezium { with_schema: options.bool("debezium-json.schema-include", false)? },
        };
        let json = JsonOptions::from_options(options, name)?;
        let accepts_iso_times = matches!(dialect, Dialect::Debezium { .. });
        Ok(Self { dialect, json: JsonOptions { accepts_iso_times, ..json }, metadata_columns: Vec::new() })
    }

    /// Adds a metadata column, and returns its index among the metadata columns. The error lists the
    /// supported keys.
    pub(crate) fn add_metadata(&mut self, key: &str, name: &str) -> Result<usize, &'static str> {
        let column =
            ChangelogMetadataColumn::new(&self.dialect, key, name).ok_or_else(|| keys(&self.dialect))?;
        self.metadata_columns.push(column);
        Ok(self.metadata_columns.len() - 1)
    }

    pub fn name(&self) -> &'static str {
        match self.dialect {
            Dialect::Canal { .. } => "canal-json",
            Dialect::Debezium { .. } => "debezium-json",
            Dialect::Maxwell => "maxwell-json",
            Dialect::Ogg => "ogg-json",
        }
    }

    pub(crate) fn ignores_parse_errors(&self) -> bool {
        self.json.ignore_parse_errors
    }

    /// The names of the fields with the before image, the after image and the change type.
    fn envelope_field_names(&self) -> [&'static str; 3] {
        match self.dialect {
            Dialect::Canal { .. } | Dialect::Maxwell => ["old", "data", "type"],
            Dialect::Debezium { .. } => ["before", "after", "op"],
            Dialect::Ogg => ["before", "after", "op_type"],
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    Insert,
    Update,
    Delete,
    /// A record that changes no row.
    Ignored,
    /// A statement that removes all rows of a table without listing them.
    Truncate,
}

impl Change {
    #[inline]
    fn from_name(dialect: &Dialect, name: &[u8]) -> Option<Self> {
        Some(match (dialect, name) {
            (Dialect::Debezium { .. }, b"c" | b"r")
            | (Dialect::Canal { .. }, b"INSERT")
            | (Dialect::Maxwell, b"insert" | b"bootstrap-insert")
            | (Dialect::Ogg, b"I") => Self::Insert,
            (Dialect::Debezium { .. }, b"u")
            | (Dialect::Canal { .. }, b"UPDATE")
            | (Dialect::Maxwell, b"update")
            | (Dialect::Ogg, b"U") => Self::Update,
            (Dialect::Debezium { .. }, b"d")
            | (Dialect::Canal { .. }, b"DELETE")
            | (Dialect::Maxwell, b"delete")
            | (Dialect::Ogg, b"D") => Self::Delete,
            (Dialect::Canal { .. }, b"TRUNCATE" | b"ERASE")
            | (Dialect::Maxwell, b"table-drop" | b"database-drop")
            | (Dialect::Ogg, b"T") => Self::Truncate,
            (Dialect::Canal { .. }, b"CREATE" | b"ALTER" | b"RENAME" | b"CINDEX" | b"DINDEX" | b"QUERY")
            | (Dialect::Canal { .. }, b"GTID" | b"XACOMMIT" | b"XAROLLBACK" | b"MHEARTBEAT")
            | (Dialect::Maxwell, b"bootstrap-start" | b"bootstrap-complete")
            | (Dialect::Maxwell, b"table-create" | b"table-alter" | b"database-create" | b"database-alter") => {
                Self::Ignored
            }
            _ => return None,
        })
    }
}

/// The offsets of a record's parts, and its change type.
#[derive(Default)]
struct RecordOffsets {
    before: Option<usize>,
    after: Option<usize>,
    change: Option<Change>,
    /// The change type, if the dialect has no such type.
    unknown_change: Option<String>,
    /// Whether Canal has marked the record as DDL.
    is_ddl: bool,
    payload: Option<usize>,
    /// The start and end offsets of the schema.
    schema: Option<(usize, usize)>,
    /// Whether Canal's database or table filter excludes the record.
    is_other_table: bool,
}

/// Decodes one changelog record per line.
pub(crate) struct ChangeDecoder {
    options: ChangeOptions,
    names: Vec<String>,
    /// The builders of the physical columns, followed by those of the metadata columns.
    columns: Vec<Column>,
    /// The metadata columns that are read.
    metadata_columns: Vec<ChangelogMetadataColumn>,
    /// The offset of each metadata value in the current record.
    metadata_offsets: Vec<Option<usize>>,
    connect_types: ConnectColumnTypes,
    /// For each output column, its index in `columns`.
    projection: Vec<usize>,
    schema: SchemaRef,
    kinds: Vec<i8>,
    /// The current record's rows: the row kind, the offset of the changed fields' old values, and the row's
    /// offset.
    rows: Vec<(i8, Option<usize>, usize)>,
    skipped: u64,
    scratch: Vec<u8>,
    padding_buffer: Vec<u8>,
    layout: Layout,
    /// Whether the input consists of documents. A document is decoded as lines only after it has failed to
    /// match the template.
    reads_documents: bool,
    /// The template fast path, or `None` if it is disabled.
    template_decoder: Option<TemplateDecoder>,
    group: RecordGroup,
    parse_warnings: ParseWarnings,
}

impl ChangeDecoder {
    /// Creates a decoder that outputs the columns in `projection`, in that order, and the row kind.
    pub(crate) fn new(options: ChangeOptions, columns: &[Field], projection: &[usize]) -> Self {
        let mut read_columns = projection.to_vec();
        read_columns.sort_unstable();
        read_columns.dedup();
        let metadata_columns = &options.metadata_columns;
        let all: Vec<Field> =
            columns.iter().chain(metadata_columns.iter().map(|column| &column.field)).cloned().collect();
        let mut fields = projected_schema(&all, projection).fields().to_vec();
        fields.push(Arc::new(ArrowField::new(ROW_KIND_COLUMN, ArrowType::Int8, false)));

        let metadata_columns: Vec<ChangelogMetadataColumn> = read_columns
            .iter()
            .filter_map(|i| metadata_columns.get(i.checked_sub(columns.len())?).cloned())
            .collect();
        let values: Vec<Column> = read_columns.iter().map(|i| Column::new(&all[*i].data_type)).collect();
        let data_count = read_columns.len() - metadata_columns.len();
        let connect_types = match options.dialect {
            Dialect::Debezium { .. } => values[..data_count].iter().map(ConnectType::default_for).collect(),
            _ => vec![None; data_count],
        };

        let names: Vec<String> =
            read_columns[..data_count].iter().map(|i| columns[*i].name.clone()).collect();
        Self {
            template_decoder: envelope::new_template_decoder(&options, &names, &values),
            group: RecordGroup::default(),
            reads_documents: false,
            names,
            columns: values,
            metadata_offsets: vec![None; metadata_columns.len()],
            metadata_columns,
            connect_types: ConnectColumnTypes::new(connect_types),
            options,
            projection: projection.iter().filter_map(|i| read_columns.binary_search(i).ok()).collect(),
            schema: Arc::new(Schema::new(fields)),
            kinds: Vec::new(),
            rows: Vec::new(),
            skipped: 0,
            scratch: Vec::new(),
            padding_buffer: Vec::new(),
            layout: Layout::default(),
            parse_warnings: ParseWarnings::default(),
        }
    }

    /// Appends the rows of all records on the line `bytes[at..end]`. A line has several if files without a
    /// final line break were concatenated.
    fn decode_line(&mut self, bytes: &[u8], mut at: usize, end: usize) -> Result<(), RecordError> {
        if bytes[at..end].trim_ascii().is_empty() {
            return Ok(());
        }

        loop {
            let rows = self.kinds.len();
            let record_end = match self.decode_record(bytes, at, end) {
                Ok(record_end) => record_end,
                Err(reason) => {
                    self.take_back(rows);
                    if !self.options.json.ignore_parse_errors {
                        return Err(RecordError { offset: at, end, reason });
                    }
                    let reason = || reason + "; the record is skipped";
                    self.parse_warnings.add(ParseWarning::Ignored, at, end, reason);
                    self.skipped += 1;
                    return Ok(());
                }
            };

            let is_separator = |byte: &&u8| byte.is_ascii_whitespace() || **byte == b',';
            at = record_end + bytes[record_end..end].iter().take_while(is_separator).count();
            match &bytes[at..end] {
                [] => return Ok(()),
                [b'{', ..] => {}
                rest => {
                    let reason = super::advice::trailing_text_reason(rest);
                    if !self.options.json.ignore_parse_errors {
                        return Err(RecordError { offset: at, end, reason });
                    }
                    self.parse_warnings.add(ParseWarning::Rest, at, end, || reason + "; it is skipped");
                    self.skipped += 1;
                    return Ok(());
                }
            }
        }
    }

    /// Appends the rows of the first record in `bytes[from..to]`, and returns the offset of its end.
    fn decode_record(&mut self, bytes: &[u8], from: usize, to: usize) -> Result<usize, String> {
        let line = &bytes[from..to];
        let mut parser = Parser {
            bytes: line,
            fast_path: FastPath::new(
                &self.options.json,
                &bytes[from..],
                line.len(),
                &mut self.padding_buffer,
            ),
            at: 0,
            options: &self.options.json,
            scratch: &mut self.scratch,
            skipped: &mut self.skipped,
            is_line_complete: true,
            is_truncated: false,
            parse_warnings: &mut self.parse_warnings,
            line_offset: from,
        };

        let in_envelope = matches!(self.options.dialect, Dialect::Debezium { with_schema: true });
        self.metadata_offsets.fill(None);
        let mut on_field = |name: &[u8], at: Option<usize>, in_envelope: bool| {
            for (column, offset) in self.metadata_columns.iter().zip(&mut self.metadata_offsets) {
                if column.is_in_field(name, in_envelope) {
                    *offset = at;
                }
            }
        };

        let mut record =
            parser.scan_record(&self.options, &mut |name, at| on_field(name, at, in_envelope))?;
        let record_end = from + parser.at;
        let (rows, metadata) = self.columns.split_at_mut(self.names.len());
        if in_envelope {
            let name = &self.options.json.name;
            parser.at = record
                .payload
                .ok_or_else(|| format!("the record has no `payload`: is '{name}.schema-include' right?"))?;
            if let Some((start, end)) = record.schema {
                self.connect_types.read(&line[start..end], &self.names, rows)?;
            }
            record = parser.scan_record(&self.options, &mut |name, at| on_field(name, at, false))?;
        }

        let [before_name, after_name, change_name] = self.options.envelope_field_names();
        let change = match record.change {
            _ if record.is_other_table => return Ok(record_end),
            Some(Change::Ignored) => return Ok(record_end),
            Some(Change::Truncate) => {
                return Err(
                    "the event truncates or drops a table, and lists no rows to retract: read a new \
                            snapshot, starting after this event"
                        .to_owned(),
                );
            }
            Some(change) => change,
            None if record.is_ddl => return Ok(record_end),
            None if record.payload.is_some() => {
                let name = &self.options.json.name;
                return Err(format!("the record has a schema: set '{name}.schema-include' = 'true'"));
            }
            None => {
                return Err(match record.unknown_change {
                    Some(text) => format!("unknown `{change_name}` value '{text}'"),
                    None => format!("the record has no `{change_name}`"),
                });
            }
        };

        let missing = |name: &str| match name {
            "before" => "`before` is null: in PostgreSQL, the table needs REPLICA IDENTITY FULL".to_owned(),
            name => format!("`{name}` is null"),
        };
        let after = || record.after.ok_or_else(|| missing(after_name));
        let before = || record.before.ok_or_else(|| missing(before_name));
        self.rows.clear();
        // Canal and Maxwell store the new row, and separately the old values of its changed fields.
        if let Dialect::Canal { .. } | Dialect::Maxwell = self.options.dialect {
            let changed = record.before.map_or(Ok(Vec::new()), |at| parser.element_offsets(at))?;
            for (i, row) in parser.element_offsets(after()?)?.into_iter().enumerate() {
                match change {
                    Change::Insert => self.rows.push((0, None, row)),
                    Change::Delete => self.rows.push((3, None, row)),
                    _ => self.rows.extend([(1, changed.get(i).copied(), row), (2, None, row)]),
                }
            }
        } else {
            match change {
                Change::Insert => self.rows.push((0, None, after()?)),
                Change::Delete => self.rows.push((3, None, before()?)),
                _ => self.rows.extend([(1, None, before()?), (2, None, after()?)]),
            }
        }

        for (kind, changed, at) in &self.rows {
            let row = self.kinds.len();
            parser.push_merged_row(
                rows,
                &self.names,
                &self.connect_types.columns,
                &mut self.layout,
                row,
                [*changed, Some(*at)],
            )?;
            for ((metadata_column, offset), column) in
                self.metadata_columns.iter().zip(&self.metadata_offsets).zip(&mut *metadata)
            {
                parser.push_metadata(metadata_column, *offset, column, row)?;
            }
            self.kinds.push(*kind);
        }
        Ok(record_end)
    }
}

impl Parser<'_> {
    /// Scans a record for the offsets of its parts. `on_field` receives the offset of each field's value, or
    /// `None` if it is null.
    fn scan_record(
        &mut self,
        options: &ChangeOptions,
        on_field: &mut dyn FnMut(&[u8], Option<usize>),
    ) -> Result<RecordOffsets, String> {
        let [before, after, change] = options.envelope_field_names();
        let mut record = RecordOffsets::default();
        let mut has_more = self.enter_container(b'{', 1)?;
        while has_more {
            let name = self.read_name()?;
            let field_names = [before, after, change, "payload", "database", "table", "schema", "isDdl"];
            let first = self.peek();
            let at = (first != Some(b'n')).then_some(self.at);
            let name = self.text(&name);
            let found = field_names.iter().position(|field| field.as_bytes() == name);
            if !options.metadata_columns.is_empty() {
                on_field(name, at);
            }

            match (found, first) {
                (Some(2), Some(b'"')) => {
                    let text = self.read_string()?;
                    let text = String::from_utf8_lossy(self.text(&text));
                    record.change = Change::from_name(&options.dialect, text.as_bytes());
                    if record.change.is_none() {
                        record.unknown_change = Some(text.into_owned());
                    }
                }
                (Some(index @ (4 | 5)), Some(b'"')) => {
                    let text = self.read_string()?;
                    if let Dialect::Canal { database, table } = &options.dialect
                        && let Some(pattern) = if index == 4 { database } else { table }
                    {
                        record.is_other_table |=
                            !pattern.is_match(&String::from_utf8_lossy(self.text(&text)));
                    }
                }
                _ => {
                    match found {
                        Some(0) => record.before = at,
                        Some(1) => record.after = at,
                        Some(3) => record.payload = at,
                        Some(7) => record.is_ddl = first == Some(b't'),
                        _ => {}
                    }
                    self.skip(2)?;
                    if found == Some(6) {
                        record.schema = at.map(|at| (at, self.at));
                    }
                }
            }
            has_more = self.has_next(b'}')?;
        }
        Ok(record)
    }

    /// The offsets of an array's elements, or the value's own offset if it is not an array.
    fn element_offsets(&mut self, at: usize) -> Result<Vec<usize>, String> {
        self.at = at;
        if self.peek() != Some(b'[') {
            return Ok(vec![at]);
        }
        let mut elements = Vec::new();
        let mut has_more = self.enter_container(b'[', 2)?;
        while has_more {
            self.peek();
            elements.push(self.at);
            self.skip(3)?;
            has_more = self.has_next(b']')?;
        }
        Ok(elements)
    }

    /// Appends a row merged from the objects at these offsets. Fields of earlier objects take precedence.
    fn push_merged_row(
        &mut self,
        columns: &mut [Column],
        names: &[String],
        connect_types: &[Option<ConnectType>],
        layout: &mut Layout,
        row: usize,
        objects: [Option<usize>; 2],
    ) -> Result<(), String> {
        for at in objects.into_iter().flatten() {
            self.at = at;
            let mut has_more = self.enter_container(b'{', IMAGE_DEPTH)?;
            // Start the missing count at the maximum, so that it never reaches zero and every field is read.
            let mut cursor = ObjectCursor { previous_slot: SlotId::START, missing_count: usize::MAX };
            while has_more {
                let is_plain = |index: usize| connect_types[index].is_none();
                let stop;
                (stop, self.at) =
                    self.fast_path.push_fields(self.at, layout, &mut cursor, columns, is_plain, row);
                let found = match stop {
                    StopPosition::End => break,
                    StopPosition::Complete => continue,
                    StopPosition::Separator => {
                        has_more = self.has_next(b'}')?;
                        continue;
                    }
                    StopPosition::Value(column) => column,
                    StopPosition::Name => {
                        self.read_column_name(names, 0, Some(layout), &mut cursor, false)?.1
                    }
                };
                match found.filter(|index| columns[*index].len() == row) {
                    Some(index) => {
                        let column = &mut columns[index];
                        let name = &names[index];
                        match connect_types[index] {
                            None => {
                                self.push_field_with_layout(column, name, Some(layout.nested(index)), row, 4)?
                            }
                            Some(logical_type) => self.push_logical_field(column, name, row, logical_type)?,
                        }
                    }
                    None => self.skip(4)?,
                }
                has_more = self.has_next(b'}')?;
            }
        }

        for column in columns.iter_mut().filter(|column| column.len() == row) {
            column.push_null();
        }
        Ok(())
    }
}

impl Decoder for ChangeDecoder {
    fn decode(
        &mut self,
        bytes: &[u8],
        eof: bool,
        stop_at: usize,
        max_rows: usize,
    ) -> Result<usize, RecordError> {
        let mut at = 0;
        let wants_more = |at: usize, rows: usize| rows < max_rows && at < stop_at && at < bytes.len();
        while wants_more(at, self.kinds.len()) {
            if !self.reads_documents {
                at = self.decode_regular_lines(bytes, at, wants_more);
                if !wants_more(at, self.kinds.len()) {
                    break;
                }
            }

            let end = match memchr::memchr(b'\n', &bytes[at..]) {
                Some(length) => at + length,
                None if eof => bytes.len(),
                None => break,
            };
            self.decode_line(bytes, at, end)?;
            at = (end + 1).min(bytes.len());
        }
        Ok(at)
    }

    fn decode_regular_document(&mut self, document: &[u8]) -> bool {
        self.reads_documents = true;
        if self.template_decoder.is_none() {
            return false;
        }
        let mut padded = std::mem::take(&mut self.padding_buffer);
        let is_decoded = padded_document(document, &mut padded).is_some_and(|(bytes, length)| {
            self.decode_regular_records((bytes, 0), |end| (end == length).then_some(end), |_, _| false).at > 0
        });
        self.padding_buffer = padded;
        is_decoded
    }

    fn invalid_text_column(&self, first_row: usize) -> Option<&str> {
        let index = self.columns.iter().position(|column| column.has_invalid_text(first_row))?;
        let mut names =
            self.names.iter().chain(self.metadata_columns.iter().map(|column| &column.field.name));
        names.nth(index).map(String::as_str)
    }

    fn split_event(&self, event: &[u8]) -> Option<Vec<RowEvent>> {
        self.options.split_event(event)
    }

    fn add_field_names(&self, input: &[u8], names: &mut FieldNames) {
        let [before, after, _] = self.options.envelope_field_names();
        names.add_json(input, |record| {
            let event = record.get("payload").unwrap_or(record);
            if event[after].is_null() { &event[before] } else { &event[after] }
        });
    }

    fn rows(&self) -> usize {
        self.kinds.len()
    }

    fn take_back(&mut self, rows: usize) {
        self.kinds.truncate(rows);
        self.columns.iter_mut().for_each(|column| column.truncate(rows));
    }

    fn num_bytes(&self) -> usize {
        self.columns.iter().map(Column::num_bytes).sum()
    }

    fn finish(&mut self) -> OperatorResult<RecordBatch> {
        let mut arrays: Vec<ArrayRef> = Vec::with_capacity(self.columns.len());
        let names = self.names.iter().chain(self.metadata_columns.iter().map(|column| &column.field.name));
        for (column, name) in self.columns.iter_mut().zip(names) {
            let array = column.finish();
            arrays.push(array.map_err(|e| OperatorError::fatal(format!("column `{name}`: {e}")))?);
        }
        let mut projected: Vec<ArrayRef> = self.projection.iter().map(|i| arrays[*i].clone()).collect();
        let options = RecordBatchOptions::new().with_row_count(Some(self.kinds.len()));
        projected.push(Arc::new(Int8Array::from(std::mem::take(&mut self.kinds))));
        Ok(RecordBatch::try_new_with_options(self.schema.clone(), projected, &options)?)
    }

    fn take_doubts(&mut self) -> Vec<(ParseWarning, RecordError)> {
        std::mem::take(&mut self.parse_warnings.pending)
    }

    fn take_skipped(&mut self) -> u64 {
        std::mem::take(&mut self.skipped)
    }
}

/// Encodes changes as Flink does: an update is a deletion and an insertion.
pub(crate) struct ChangeEncoder {
    options: ChangeOptions,
    keys: Vec<PaddedText>,
}

impl ChangeEncoder {
    pub(crate) fn new(options: ChangeOptions, columns: &[Field]) -> Self {
        Self { options, keys: PaddedText::keys(columns) }
    }
}

impl Encoder for ChangeEncoder {
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()> {
        let kinds = batch.column_by_name(ROW_KIND_COLUMN).map(|kinds| kinds.as_primitive::<Int8Type>());
        let mut writer = ObjectWriter::new(&self.options.json, &self.keys, batch.columns())?;
        for row in 0..batch.num_rows() {
            let is_addition = kinds.is_none_or(|kinds| matches!(kinds.value(row), 0 | 2));
            let (prefix, suffix): (&str, &str) = match (&self.options.dialect, is_addition) {
                (Dialect::Debezium { .. }, true) => (r#"{"before":null,"after":"#, r#","op":"c"}"#),
                (Dialect::Debezium { .. }, false) => (r#"{"before":"#, r#","after":null,"op":"d"}"#),
                (Dialect::Ogg, true) => (r#"{"before":null,"after":"#, r#","op_type":"I"}"#),
                (Dialect::Ogg, false) => (r#"{"before":"#, r#","after":null,"op_type":"D"}"#),
                (Dialect::Canal { .. }, true) => (r#"{"data":["#, r#"],"type":"INSERT"}"#),
                (Dialect::Canal { .. }, false) => (r#"{"data":["#, r#"],"type":"DELETE"}"#),
                (Dialect::Maxwell, true) => (r#"{"data":"#, r#","type":"insert"}"#),
                (Dialect::Maxwell, false) => (r#"{"data":"#, r#","type":"delete"}"#),
            };
            out.extend_from_slice(prefix.as_bytes());
            writer.write(row, out)?;
            out.extend_from_slice(suffix.as_bytes());
            ends.push(out.len());
            out.push(b'\n');
        }
        Ok(())
    }
}
