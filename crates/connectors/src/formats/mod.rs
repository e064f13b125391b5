//! Formats: how rows look as bytes. A decoder appends whole records to columns, an encoder appends rows to bytes.
pub(crate) mod avro;
pub(crate) mod cells;
pub(crate) mod column;
pub(crate) mod csv;
pub(crate) mod documents;
pub(crate) mod infinity;
pub(crate) mod ipc;
pub(crate) mod json;
mod late_charset;
pub(crate) mod log;
pub(crate) mod parquet;
pub(crate) mod protobuf;
pub(crate) mod raw;
mod units;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use arrow::array::RecordBatch;
use arrow::datatypes::SchemaRef;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_text::Charset;

use self::ipc::{IpcEncoder, IpcForm};
pub(crate) use self::json::metadata_type;
use self::parquet::{ParquetEncoder, ParquetOptions};
use crate::declared::Declared;
use crate::error::ConnectorError;
use crate::filesystem::workbook::SheetName;
use crate::options::Options;
use crate::schema::{Field, TypeKind, to_arrow_schema};
use crate::table::MetadataColumn;
use crate::text::written::Written;

/// Rows of a decoded batch, at most.
pub(crate) const BATCH_ROWS: usize = 8192;

/// A record that does not have the form it should have.
#[derive(Debug)]
pub(crate) struct RecordError {
    /// Where the record starts in the bytes that were decoded.
    pub(crate) offset: usize,
    /// Where it ends, as far as could be told.
    pub(crate) end: usize,
    /// What is wrong with it, naming the column where there is one.
    pub(crate) reason: String,
}

/// Why a document has no rows.
#[derive(Debug)]
pub(crate) enum Unreadable {
    /// It is not as its format has it, and stays so.
    Malformed(String),
    /// What is needed to read it could not be had; it may be as it should.
    Unavailable(OperatorError),
}

impl Unreadable {
    /// The failure of whoever reads it. `malformed` says where it is.
    pub(crate) fn failure(self, malformed: impl FnOnce(String) -> OperatorError) -> OperatorError {
        match self {
            Self::Malformed(reason) => malformed(reason),
            Self::Unavailable(error) => error,
        }
    }
}

/// What a format reads of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Content {
    /// Characters. If they are no Unicode, they are in this encoding.
    Text(Charset),
    /// The same, of a file whose lines may end with CR alone.
    Lines(Charset),
    /// The text of this sheet of a workbook.
    Sheet(SheetName),
    /// Bytes as they are.
    Bytes,
}

impl Content {
    /// How its characters are encoded, if it has some.
    pub(crate) fn charset(self) -> Option<Charset> {
        match self {
            Self::Text(charset) | Self::Lines(charset) => Some(charset),
            Self::Sheet(_) => Some(Charset::UTF_8),
            Self::Bytes => None,
        }
    }

    /// The sheet that is meant, if it is a workbook's.
    pub(crate) fn sheet(self) -> Option<SheetName> {
        if let Self::Sheet(name) = self { Some(name) } else { None }
    }
}

/// What is read as in Flink, though it is hardly what was meant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// A first line with the columns' names became a row.
    Header,
    /// A number has more digits than its DECIMAL, and became NULL.
    Overflow,
    /// A text that is neither `true` nor `false` became FALSE.
    Boolean,
    /// A day that its month does not have became one of the next month.
    Day,
    /// Something malformed became NULL or was left out, as asked.
    Ignored,
    /// What followed a record on its line was passed over.
    Rest,
    /// A record could not be read, and was put elsewhere.
    DeadLetter,
    /// A text is no Unicode.
    Charset,
}

/// What a decoder has doubts about, each kind once.
#[derive(Default)]
pub(crate) struct Doubts {
    pub(crate) known: Vec<Doubt>,
    pub(crate) new: Vec<(Doubt, RecordError)>,
}

impl Doubts {
    #[cold]
    pub(crate) fn add(&mut self, doubt: Doubt, offset: usize, end: usize, reason: impl FnOnce() -> String) {
        if !self.known.contains(&doubt) {
            self.known.push(doubt);
            self.new.push((doubt, RecordError { offset, end, reason: reason() }));
        }
    }
}

/// Which [`Doubt`]s were told: each is told once.
#[derive(Debug, Clone, Default)]
pub(crate) struct Told(Arc<AtomicU8>);

impl Told {
    /// Whether this one was not.
    pub(crate) fn is_new(&self, doubt: Doubt) -> bool {
        let bit = 1 << doubt as u8;
        self.0.fetch_or(bit, Ordering::Relaxed) & bit == 0
    }

    /// Tells of a whole file what one of its records has shown.
    pub(crate) fn tell(&self, doubt: Doubt, path: &Path, about: &RecordError) {
        if self.is_new(doubt) {
            tracing::warn!("{}: {}", path.display(), about.reason);
        }
    }
}

/// Reads records from bytes.
pub(crate) trait Decoder: Send {
    /// Gets what is needed to decode a document, which may be to ask a server and to wait for it.
    ///
    /// # Errors
    /// When it cannot be had.
    fn prepare(&mut self, document: &[u8]) -> Result<(), Unreadable> {
        let _ = document;
        Ok(())
    }

    /// Appends the records of `bytes` that are complete and start before `stop_at` (and go on up to the next line
    /// end when a record that ends without one stands there), as long as fewer than `max_rows` rows are collected.
    /// Returns how many bytes they took. `eof`: the last record may lack its line end.
    ///
    /// # Errors
    /// At a malformed record, unless those are skipped; the rows before it stay collected.
    fn decode(
        &mut self,
        bytes: &[u8],
        eof: bool,
        stop_at: usize,
        max_rows: usize,
    ) -> Result<usize, RecordError>;

    /// Rows collected since the last `finish`.
    fn rows(&self) -> usize;

    /// Forgets all but the first `rows` of them.
    fn take_back(&mut self, rows: usize);

    /// Bytes held by the rows collected.
    fn num_bytes(&self) -> usize;

    /// The rows collected, in the order of the projection.
    ///
    /// # Errors
    /// When a string is not UTF-8.
    fn finish(&mut self) -> OperatorResult<RecordBatch>;

    /// Whether what was decoded last ended with `\n`; a split ends only there.
    fn at_line_start(&self) -> bool {
        true
    }

    /// Malformed records that were left out, and malformed fields that became NULL, since the last call.
    fn take_skipped(&mut self) -> u64;

    /// What comes next is the start of a file.
    fn start_file(&mut self) {}

    /// Whether a file's header has to be known also where its rows are read from the middle on.
    fn needs_header(&self) -> bool {
        false
    }

    /// What is decoded from now on ends neither with its file nor with anything else that is no record.
    fn stay_within(&mut self) {}

    /// Takes the header from the beginning of a file.
    ///
    /// # Errors
    /// When there is none.
    fn read_header(&mut self, start: &[u8]) -> Result<(), RecordError> {
        let _ = start;
        Ok(())
    }

    /// Doubts about what was decoded last, each kind once, with the places that they are about.
    fn take_doubts(&mut self) -> Vec<(Doubt, RecordError)> {
        Vec::new()
    }
}

/// Writes rows as bytes.
pub(crate) trait Encoder: Send {
    /// Appends all rows of a batch (without row kinds), a line each, and to `ends` where each of them ends before its line end.
    ///
    /// # Errors
    /// When a value has no text form.
    fn encode_rows(
        &mut self,
        batch: &RecordBatch,
        out: &mut Vec<u8>,
        ends: &mut Vec<usize>,
    ) -> OperatorResult<()>;

    /// The same for a file, where lines are all that counts.
    ///
    /// # Errors
    /// As for [`Encoder::encode_rows`].
    fn encode(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> OperatorResult<()> {
        self.encode_rows(batch, out, &mut Vec::with_capacity(batch.num_rows()))
    }
}

/// A format with its options, as a table names it.
#[derive(Debug, Clone)]
pub(crate) enum Format {
    Csv(csv::CsvOptions),
    Json(json::JsonOptions),
    Raw(raw::RawOptions),
    Changes(json::ChangeOptions),
    Log(log::LogOptions),
    /// By the name of the format.
    Avro(&'static str, avro::AvroOptions),
    Protobuf(protobuf::ProtobufOptions),
}

/// A format as tables name it. To add one, put it into [`FORMATS`].
pub(crate) struct NamedFormat {
    pub(crate) name: &'static str,
    /// By what follows the format's name and a dot.
    pub(crate) options: &'static [&'static [Declared]],
    create: fn(&'static str, &Options<'_>) -> Result<Format, ConnectorError>,
}

/// All formats, by name.
pub(crate) const FORMATS: [NamedFormat; 15] = [
    log("apache"),
    NamedFormat { name: "arrow", options: &[], create: |name, _| Err(only_for_files(name)) },
    NamedFormat {
        name: "avro",
        options: &[avro::OPTIONS],
        create: |name, options| Ok(Format::Avro(name, avro::AvroOptions::from_options(name, options)?)),
    },
    NamedFormat {
        name: "avro-confluent",
        options: &[avro::CONFLUENT_OPTIONS],
        create: |name, options| Ok(Format::Avro(name, avro::AvroOptions::from_options(name, options)?)),
    },
    change_log("canal-json", &[json::CANAL_OPTIONS, json::OPTIONS]),
    NamedFormat {
        name: "csv",
        options: &[csv::OPTIONS],
        create: |_, options| Ok(Format::Csv(csv::CsvOptions::from_options(options)?)),
    },
    change_log("debezium-json", &[json::DEBEZIUM_OPTIONS, json::OPTIONS]),
    NamedFormat {
        name: "json",
        options: &[json::OPTIONS],
        create: |name, options| Ok(Format::Json(json::JsonOptions::from_options(options, name)?)),
    },
    change_log("maxwell-json", &[json::OPTIONS]),
    log("nginx"),
    change_log("ogg-json", &[json::OPTIONS]),
    NamedFormat {
        name: "parquet",
        options: &[parquet::OPTIONS],
        // A file is read at several places, and not as records: see `FileFormat`.
        create: |name, _| Err(only_for_files(name)),
    },
    NamedFormat {
        name: "protobuf",
        options: &[protobuf::OPTIONS],
        create: |_, options| Ok(Format::Protobuf(protobuf::ProtobufOptions::from_options(options)?)),
    },
    NamedFormat {
        name: "raw",
        options: &[raw::OPTIONS],
        create: |_, options| Ok(Format::Raw(raw::RawOptions::from_options(options)?)),
    },
    log("syslog"),
];

fn only_for_files(name: &str) -> ConnectorError {
    ConnectorError::invalid(format!("the {name} format is for files, of the connector 'filesystem'"))
}

const fn log(name: &'static str) -> NamedFormat {
    let create = |name, options: &Options<'_>| Ok(Format::Log(log::LogOptions::from_options(name, options)?));
    NamedFormat { name, options: &[log::OPTIONS], create }
}

const fn change_log(name: &'static str, options: &'static [&'static [Declared]]) -> NamedFormat {
    let create =
        |name, options: &Options<'_>| Ok(Format::Changes(json::ChangeOptions::from_options(name, options)?));
    NamedFormat { name, options, create }
}

impl Format {
    /// The format that the option `format` names; takes all options that begin with its name.
    pub(crate) fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        let name = options.required("format")?;
        let known = FORMATS.iter().find(|known| known.name == name).ok_or_else(|| {
            let names: Vec<&str> = FORMATS.iter().map(|known| known.name).collect();
            ConnectorError::invalid(format!(
                "Could not find any format that matches '{name}'. Available formats are: {}",
                names.join(", ")
            ))
        })?;
        options.declare(&format!("{name}."), known.options);
        (known.create)(known.name, options)
    }

    /// The same for columns whose types were inferred: a value that its type would change is malformed.
    /// `cuts_times`: but for the digits of a time that its column has no place for.
    pub(crate) fn exact(mut self, cuts_times: bool) -> Self {
        match &mut self {
            Self::Csv(options) => (options.exact, options.cuts_times) = (true, cuts_times),
            Self::Json(options) => (options.exact, options.cuts_times) = (true, cuts_times),
            Self::Raw(options) => options.exact = true,
            Self::Changes(_) | Self::Avro(..) | Self::Protobuf(_) | Self::Log(_) => {}
        }
        self
    }

    /// Its name.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Csv(_) => "csv",
            Self::Json(_) => "json",
            Self::Raw(_) => "raw",
            Self::Changes(options) => options.name(),
            Self::Log(options) => options.name,
            Self::Avro(name, _) => name,
            Self::Protobuf(_) => "protobuf",
        }
    }

    /// Refuses columns of types that the format has no form for.
    pub(crate) fn check(&self, columns: &[Field]) -> Result<(), ConnectorError> {
        match self {
            Self::Csv(_) => csv::check(columns),
            Self::Json(_) | Self::Changes(_) => json::check(columns),
            Self::Raw(options) => raw::check(options, columns),
            Self::Log(options) => log::check(*options, columns),
            Self::Avro(..) => avro::check(columns),
            Self::Protobuf(options) => options.check(columns),
        }
    }

    /// A decoder of records with these columns, of which the projection is kept.
    pub(crate) fn decoder(&self, columns: &[Field], projection: &[usize]) -> Box<dyn Decoder> {
        match self {
            Self::Csv(options) => Box::new(csv::CsvDecoder::new(options.clone(), columns, projection)),
            Self::Json(options) => Box::new(json::JsonDecoder::new(options.clone(), columns, projection)),
            Self::Raw(options) => Box::new(raw::RawDecoder::new(options.clone(), columns, projection)),
            Self::Log(options) => Box::new(log::LogDecoder::new(*options, columns, projection)),
            Self::Avro(_, options) => Box::new(avro::AvroDecoder::new(options.clone(), columns, projection)),
            Self::Protobuf(options) => Box::new(protobuf::ProtobufDecoder::new(options, columns, projection)),
            Self::Changes(options) => {
                Box::new(json::ChangeDecoder::new(options.clone(), columns, projection))
            }
        }
    }

    /// An encoder of rows with these columns.
    pub(crate) fn encoder(&self, columns: &[Field]) -> Box<dyn Encoder> {
        match self {
            Self::Csv(options) => Box::new(csv::CsvEncoder::new(options.clone(), columns)),
            Self::Json(options) => Box::new(json::JsonEncoder::new(options.clone(), columns)),
            Self::Raw(options) => Box::new(raw::RawEncoder::new(options.clone())),
            Self::Avro(_, options) => Box::new(avro::AvroEncoder::new(options.clone(), columns)),
            Self::Protobuf(options) => Box::new(protobuf::ProtobufEncoder::new(options, columns)),
            Self::Changes(options) => Box::new(json::ChangeEncoder::new(options.clone(), columns)),
            // Nobody writes a log: see `check_written`.
            Self::Log(_) => Box::new(json::JsonEncoder::new(json::JsonOptions::default(), columns)),
        }
    }

    /// Refuses to write what is only read.
    pub(crate) fn check_written(&self) -> Result<(), ConnectorError> {
        let what = match self {
            Self::Log(options) => format!("the format '{}'", options.name),
            Self::Csv(options)
                if options.by_name || options.charset != Charset::UTF_8 || options.sheet.is_some() =>
            {
                "a table with 'csv.columns-by-name', 'csv.charset' or 'csv.sheet'".to_owned()
            }
            Self::Csv(options)
                if options.written != Written::default() || !options.other_decimal.is_empty() =>
            {
                "a table with 'csv.decimal-separator' or 'csv.date-order'".to_owned()
            }
            Self::Raw(options) if options.charset != Charset::UTF_8 => {
                "a table with 'raw.charset'".to_owned()
            }
            Self::Json(options) if options.multi_line => "a table with 'json.multi-line'".to_owned(),
            _ => return Ok(()),
        };
        Err(ConnectorError::invalid(format!("{what} is for reading: declare another table to write to")))
    }

    /// Lets it give what it knows of a record beside the row, as a column behind the others: that of the number returned.
    pub(crate) fn add_metadata(
        &mut self,
        column: &MetadataColumn,
        key: &str,
    ) -> Result<usize, ConnectorError> {
        let known = match self {
            Self::Changes(options) => options.add_metadata(key, &column.name),
            _ => Err("none"),
        };
        known.map_err(|keys| {
            ConnectorError::invalid(format!(
                "Invalid metadata key '{}' in column '{}': of the metadata of formats, '{}' has {keys}",
                column.key,
                column.name,
                self.name()
            ))
        })
    }

    /// Refuses to put records elsewhere, as `option` says, of which the format itself makes something.
    pub(crate) fn check_dead_letters(&self, option: &str) -> Result<(), ConnectorError> {
        let ignores = match self {
            Self::Csv(options) => options.ignore_parse_errors,
            Self::Json(options) => options.ignore_parse_errors,
            Self::Changes(options) => options.ignores_parse_errors(),
            Self::Log(options) => options.ignores_parse_errors(),
            Self::Protobuf(options) => options.ignores_parse_errors,
            Self::Raw(_) | Self::Avro(..) => false,
        };
        if !ignores {
            return Ok(());
        }
        let name = self.name();
        Err(ConnectorError::invalid(format!(
            "'{name}.ignore-parse-errors' = 'true' leaves nothing for '{option}': remove one of them"
        )))
    }

    /// The bytes that, found in a file, mean that a line end may be part of a value.
    pub(crate) fn hides_line_ends(&self) -> [Option<u8>; 2] {
        match self {
            Self::Csv(options) => [options.quote, options.escape],
            // Any may be within a record.
            Self::Json(options) if options.multi_line => [Some(b'{'), None],
            Self::Json(_)
            | Self::Raw(_)
            | Self::Changes(_)
            | Self::Avro(..)
            | Self::Protobuf(_)
            | Self::Log(_) => [None; 2],
        }
    }

    /// What it reads of a file with these columns.
    pub(crate) fn content(&self, columns: &[Field]) -> Content {
        let is_binary =
            |column: &Field| matches!(column.data_type.kind, TypeKind::Binary(_) | TypeKind::Varbinary(_));
        match self {
            Self::Raw(_) if columns.iter().any(is_binary) => Content::Bytes,
            Self::Avro(..) | Self::Protobuf(_) => Content::Bytes,
            Self::Csv(options) => options.sheet.map_or(Content::Text(options.charset), Content::Sheet),
            Self::Raw(options) if options.exact => Content::Lines(options.charset),
            Self::Raw(options) => Content::Text(options.charset),
            Self::Log(_) => Content::Lines(Charset::UTF_8),
            _ => Content::Text(Charset::UTF_8),
        }
    }
}

/// How a file holds rows: as records one after the other, or by columns.
#[derive(Debug, Clone)]
pub(crate) enum FileFormat {
    Records(Format),
    Parquet(ParquetOptions),
    Arrow,
}

impl FileFormat {
    /// As [`Format::from_options`].
    pub(crate) fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        match options.required("format")? {
            "parquet" => {
                options.declare("parquet.", &[parquet::OPTIONS]);
                Ok(Self::Parquet(ParquetOptions::from_options(options)?))
            }
            "arrow" => Ok(Self::Arrow),
            _ => Ok(Self::Records(Format::from_options(options)?)),
        }
    }

    /// As [`Format::exact`].
    pub(crate) fn exact(self, cuts_times: bool) -> Self {
        match self {
            Self::Records(format) => Self::Records(format.exact(cuts_times)),
            Self::Parquet(_) | Self::Arrow => self,
        }
    }

    /// Its name.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Records(format) => format.name(),
            Self::Parquet(_) => "parquet",
            Self::Arrow => "arrow",
        }
    }

    /// As [`Format::add_metadata`].
    pub(crate) fn add_metadata(
        &mut self,
        column: &MetadataColumn,
        key: &str,
    ) -> Result<usize, ConnectorError> {
        match self {
            Self::Records(format) => format.add_metadata(column, key),
            Self::Parquet(_) | Self::Arrow => Err(ConnectorError::invalid(format!(
                "Invalid metadata key '{}' in column '{}': {} files have no metadata of rows",
                column.key,
                column.name,
                self.name()
            ))),
        }
    }

    /// As [`Format::check`].
    pub(crate) fn check(&self, columns: &[Field]) -> Result<(), ConnectorError> {
        match self {
            Self::Records(format) => format.check(columns),
            Self::Parquet(_) => parquet::check(columns),
            Self::Arrow => Ok(()),
        }
    }

    /// An encoder of files with these columns.
    pub(crate) fn encoder(&self, columns: &[Field]) -> FileEncoder {
        match self {
            Self::Records(format) => FileEncoder::Records(format.encoder(columns)),
            Self::Parquet(options) => {
                FileEncoder::Parquet(Box::new(ParquetEncoder::new(options.clone(), columns)))
            }
            Self::Arrow => FileEncoder::Arrow(Box::new(IpcEncoder::new(IpcForm::File, columns))),
        }
    }
}

/// Writes rows as files, one after the other.
pub(crate) enum FileEncoder {
    Records(Box<dyn Encoder>),
    Parquet(Box<ParquetEncoder>),
    Arrow(Box<IpcEncoder>),
}

impl FileEncoder {
    /// Appends what can be written already of the rows so far.
    ///
    /// # Errors
    /// When a value has no form in the file.
    pub(crate) fn encode(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> OperatorResult<()> {
        match self {
            Self::Records(encoder) => encoder.encode(batch, out),
            Self::Parquet(encoder) => encoder.encode(batch, out),
            Self::Arrow(encoder) => encoder.encode(batch, out),
        }
    }

    /// The memory of rows that are encoded but not appended to the output yet, in bytes.
    pub(crate) fn buffered_bytes(&self) -> usize {
        match self {
            Self::Records(_) | Self::Arrow(_) => 0,
            Self::Parquet(encoder) => encoder.buffered_bytes(),
        }
    }

    /// Appends all that is missing of the file. What comes next is the start of another one.
    ///
    /// # Errors
    /// As for [`FileEncoder::encode`].
    pub(crate) fn end_file(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        match self {
            Self::Records(_) => Ok(()),
            Self::Parquet(encoder) => encoder.end_file(out),
            Self::Arrow(encoder) => encoder.end_file(out),
        }
    }
}

/// Whether rows of the format of that name are updated and deleted.
pub(crate) fn is_change_log(name: &str) -> bool {
    json::CHANGE_LOGS.contains(&name)
}

/// At most 200 bytes of malformed text, readable: what cannot be seen is written as its code.
pub(crate) fn shorten(value: &[u8]) -> String {
    let text = String::from_utf8_lossy(&value[..value.len().min(200)]);
    let is_unseen = |c: char| {
        c != '\t' && c.is_control()
            || matches!(c, '\u{a0}' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{202f}' | '\u{feff}')
    };
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        if is_unseen(c) { shown.extend(c.escape_unicode()) } else { shown.push(c) }
    }
    if value.len() > 200 {
        shown.push('…');
    }
    shown
}

/// The Arrow schema of a projection.
pub(crate) fn projected_schema(columns: &[Field], projection: &[usize]) -> SchemaRef {
    let fields: Vec<Field> = projection.iter().map(|i| columns[*i].clone()).collect();
    to_arrow_schema(&fields)
}
