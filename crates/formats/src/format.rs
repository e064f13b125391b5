//! The list of all formats, and how a table's options select and configure one.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_text::Charset;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{Field, MetadataColumn, TypeKind};
use streamkeeper_types::text::notation::Notation;

use crate::codec::{Decoder, Encoder};
use crate::declared::OptionSpec;
use crate::file::content::Content;
use crate::ipc::{IpcEncoder, IpcForm};
use crate::options::Options;
use crate::parquet::{ParquetEncoder, ParquetOptions};
use crate::{avro, csv, json, log, parquet, protobuf, raw};

/// A format with its options.
#[derive(Debug, Clone)]
pub enum Format {
    Csv(csv::CsvOptions),
    Json(json::JsonOptions),
    Raw(raw::RawOptions),
    Changes(json::ChangeOptions),
    Log(log::LogOptions),
    /// An Avro format, with its name.
    Avro(&'static str, avro::AvroOptions),
    Protobuf(protobuf::ProtobufOptions),
}

/// A format's name, options and factory. New formats are registered in `FORMATS`.
pub struct NamedFormat {
    pub name: &'static str,
    /// The format's options, named without the `<format>.` prefix.
    pub options: &'static [&'static [OptionSpec]],
    create: fn(&'static str, &Options<'_>) -> Result<Format, ConnectorError>,
}

/// All formats, by name.
pub fn all_formats() -> impl Iterator<Item = &'static NamedFormat> + Clone {
    FORMATS.iter()
}

/// Sorted by name.
const FORMATS: &[NamedFormat] = &[
    log_format("apache"),
    NamedFormat { name: "arrow", options: &[], create: |name, _| Err(files_only_error(name)) },
    avro_format("avro", &[avro::OPTIONS]),
    avro_format("avro-confluent", &[avro::CONFLUENT_OPTIONS]),
    changelog_format("canal-json", &[json::CANAL_OPTIONS, json::OPTIONS]),
    NamedFormat {
        name: "csv",
        options: &[csv::OPTIONS],
        create: |_, options| Ok(Format::Csv(csv::CsvOptions::from_options(options)?)),
    },
    avro_format(avro::DEBEZIUM_NAME, &[avro::CONFLUENT_OPTIONS]),
    changelog_format("debezium-json", &[json::DEBEZIUM_OPTIONS, json::OPTIONS]),
    NamedFormat {
        name: "json",
        options: &[json::OPTIONS],
        create: |name, options| Ok(Format::Json(json::JsonOptions::from_options(options, name)?)),
    },
    changelog_format("maxwell-json", &[json::OPTIONS]),
    log_format("nginx"),
    changelog_format("ogg-json", &[json::OPTIONS]),
    NamedFormat {
        name: "parquet",
        options: &[parquet::OPTIONS],
        // This format needs random access and is not record-oriented: see `FileFormat`.
        create: |name, _| Err(files_only_error(name)),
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
    log_format("syslog"),
];

fn files_only_error(name: &str) -> ConnectorError {
    ConnectorError::invalid(format!("the {name} format is only supported by the connector 'filesystem'"))
}

const fn avro_format(name: &'static str, options: &'static [&'static [OptionSpec]]) -> NamedFormat {
    let create =
        |name, options: &Options<'_>| Ok(Format::Avro(name, avro::AvroOptions::from_options(name, options)?));
    NamedFormat { name, options, create }
}

const fn log_format(name: &'static str) -> NamedFormat {
    let create = |name, options: &Options<'_>| Ok(Format::Log(log::LogOptions::from_options(name, options)?));
    NamedFormat { name, options: &[log::OPTIONS], create }
}

const fn changelog_format(name: &'static str, options: &'static [&'static [OptionSpec]]) -> NamedFormat {
    let create =
        |name, options: &Options<'_>| Ok(Format::Changes(json::ChangeOptions::from_options(name, options)?));
    NamedFormat { name, options, create }
}

impl Format {
    /// Creates the format that the option `format` names. Consumes all options that are prefixed with the
    /// format's name.
    pub fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        let name = options.required("format")?;
        let format = all_formats().find(|format| format.name == name).ok_or_else(|| {
            let names: Vec<&str> = all_formats().map(|format| format.name).collect();
            let hint = streamkeeper_text::did_you_mean(name, names.iter().copied()).unwrap_or_default();
            ConnectorError::invalid(format!(
                "Could not find any format that matches '{name}'.{hint} Available formats are: {}. For \
                 another one, add Flink's JARs of the format and of its connector with ADD JAR",
                names.join(", ")
            ))
        })?;
        options.declare(&format!("{name}."), format.options);
        (format.create)(format.name, options)
    }

    /// Configures the format for inferred types: a value that cannot be stored losslessly is malformed. With
    /// `cuts_times`, a time may still be truncated to its column's precision.
    pub fn exact(mut self, cuts_times: bool) -> Self {
        match &mut self {
            Self::Csv(options) => (options.exact, options.cuts_times) = (true, cuts_times),
            Self::Json(options) => (options.exact, options.cuts_times) = (true, cuts_times),
            Self::Raw(options) => options.exact = true,
            Self::Changes(_) | Self::Avro(..) | Self::Protobuf(_) | Self::Log(_) => {}
        }
        self
    }

    /// The format's name.
    pub fn name(&self) -> &'static str {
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

    /// Rejects columns whose types the format cannot represent.
    pub fn check(&self, columns: &[Field]) -> Result<(), ConnectorError> {
        match self {
            Self::Csv(_) => csv::check(columns),
            Self::Json(_) | Self::Changes(_) => json::check(columns),
            Self::Raw(options) => raw::check(options, columns),
            Self::Log(options) => log::check(*options, columns),
            Self::Avro(_, options) => options.check(columns),
            Self::Protobuf(options) => options.check(columns),
        }
    }

    /// Rejects columns that pass [`Format::check`], but cannot be written.
    pub fn check_sink(&self, columns: &[Field]) -> Result<(), ConnectorError> {
        match self {
            Self::Avro(_, options) => options.check_sink(columns),
            _ => Ok(()),
        }
    }

    /// Whether records are change events, so that batches have row kinds.
    pub fn is_changelog(&self) -> bool {
        match self {
            Self::Changes(_) => true,
            Self::Avro(_, options) => options.has_envelope,
            _ => false,
        }
    }

    /// The columns of the format's registered schema, and the names of the fields that have no SQL type. `None`
    /// if the format has no schema registry.
    pub(crate) fn registered_columns(&self) -> Option<OperatorResult<(Vec<Field>, Vec<String>)>> {
        match self {
            Self::Avro(_, options) => options.registered_columns(),
            _ => None,
        }
    }

    /// Creates a decoder of records with these columns, which outputs those in `projection`.
    pub fn decoder(&self, columns: &[Field], projection: &[usize]) -> Box<dyn Decoder> {
        match self {
            Self::Csv(options) => Box::new(csv::CsvDecoder::new(options.clone(), columns, projection)),
            Self::Json(options) => Box::new(json::JsonDecoder::new(options.clone(), columns, projection)),
            Self::Raw(_) => Box::new(raw::RawDecoder::new(columns, projection)),
            Self::Log(options) => Box::new(log::LogDecoder::new(*options, columns, projection)),
            Self::Avro(_, options) => Box::new(avro::AvroDecoder::new(options.clone(), columns, projection)),
            Self::Protobuf(options) => Box::new(protobuf::ProtobufDecoder::new(options, columns, projection)),
            Self::Changes(options) => {
                Box::new(json::ChangeDecoder::new(options.clone(), columns, projection))
            }
        }
    }

    /// An encoder of rows with these columns.
    pub fn encoder(&self, columns: &[Field]) -> Box<dyn Encoder> {
        match self {
            Self::Csv(options) => Box::new(csv::CsvEncoder::new(options.clone(), columns)),
            Self::Json(options) => Box::new(json::JsonEncoder::new(options.clone(), columns)),
            Self::Raw(options) => Box::new(raw::RawEncoder::new(options.clone())),
            Self::Avro(_, options) => Box::new(avro::AvroEncoder::new(options.clone(), columns)),
            Self::Protobuf(options) => Box::new(protobuf::ProtobufEncoder::new(options, columns)),
            Self::Changes(options) => Box::new(json::ChangeEncoder::new(options.clone(), columns)),
            // Unreachable in practice: `check_written` rejects writing to a log format.
            Self::Log(_) => Box::new(json::JsonEncoder::new(json::JsonOptions::default(), columns)),
        }
    }

    /// Rejects formats and options that can only be read.
    pub fn check_written(&self) -> Result<(), ConnectorError> {
        let what = match self {
            Self::Log(options) => format!("the format '{}'", options.name),
            Self::Csv(options) if options.by_name || options.sheet.is_some() => {
                "a table with 'csv.columns-by-name' or 'csv.sheet'".to_owned()
            }
            Self::Csv(options)
                if options.written != Notation::default() || !options.other_decimal.is_empty() =>
            {
                "a table with 'csv.decimal-separator' or 'csv.date-order'".to_owned()
            }
            Self::Csv(options) if options.missing_values.is_some() => {
                "a table with 'csv.missing-values'".to_owned()
            }
            Self::Json(options) if options.multi_line => "a table with 'json.multi-line'".to_owned(),
            _ if self.charset() != Charset::UTF_8 => format!("a table with '{}.charset'", self.name()),
            _ => return Ok(()),
        };
        Err(ConnectorError::invalid(format!("{what} is read-only: declare another table to write to")))
    }

    /// Adds a metadata column after the physical columns, and returns its index among the metadata columns.
    pub fn add_metadata(&mut self, column: &MetadataColumn, key: &str) -> Result<usize, ConnectorError> {
        let index = match self {
            Self::Changes(options) => options.add_metadata(key, &column.name),
            _ => Err("none"),
        };
        index.map_err(|keys| {
            ConnectorError::invalid(format!(
                "Invalid metadata key '{}' in column '{}': the metadata keys of format '{}' are: {keys}",
                column.key,
                column.name,
                self.name()
            ))
        })
    }

    /// Whether `ignore-parse-errors` is set.
    pub fn ignores_parse_errors(&self) -> bool {
        match self {
            Self::Csv(options) => options.ignore_parse_errors,
            Self::Json(options) => options.ignore_parse_errors,
            Self::Changes(options) => options.ignores_parse_errors(),
            Self::Log(options) => options.ignores_parse_errors(),
            Self::Protobuf(options) => options.ignores_parse_errors,
            Self::Raw(_) | Self::Avro(..) => false,
        }
    }

    /// Rejects the dead-letter `option` if the format handles malformed records itself.
    pub fn check_dead_letters(&self, option: &str) -> Result<(), ConnectorError> {
        if !self.ignores_parse_errors() {
            return Ok(());
        }
        let name = self.name();
        Err(ConnectorError::invalid(format!(
            "'{name}.ignore-parse-errors' = 'true' cannot be combined with '{option}': remove one of them"
        )))
    }

    /// The bytes, such as a CSV quote, that can put a line end inside a record. In a file that contains one
    /// of them, a line end is not always a record boundary.
    pub fn hides_line_ends(&self) -> [Option<u8>; 2] {
        match self {
            Self::Csv(options) => [options.quote, options.escape],
            // A multi-line record can contain line ends, and every record has a `{`.
            Self::Json(options) if options.multi_line => [Some(b'{'), None],
            Self::Json(_)
            | Self::Raw(_)
            | Self::Changes(_)
            | Self::Avro(..)
            | Self::Protobuf(_)
            | Self::Log(_) => [None; 2],
        }
    }

    /// The declared charset of the input.
    pub(crate) fn charset(&self) -> Charset {
        match self {
            Self::Csv(options) => options.charset,
            Self::Json(options) => options.charset,
            Self::Changes(options) => options.json.charset,
            Self::Raw(options) => options.charset,
            Self::Log(options) => options.charset,
            Self::Avro(..) | Self::Protobuf(_) => Charset::UTF_8,
        }
    }

    /// The option that declares the charset. `None` for a source that is not a table.
    pub fn charset_option(&self) -> Option<String> {
        match self {
            Self::Raw(options) if !options.is_of_table => None,
            _ => Some(format!("{}.charset", self.name())),
        }
    }

    /// How the format reads a file with these columns.
    pub fn content(&self, columns: &[Field]) -> Content {
        let is_binary =
            |column: &Field| matches!(column.data_type.kind, TypeKind::Binary(_) | TypeKind::Varbinary(_));
        match self {
            Self::Raw(_) if columns.iter().any(is_binary) => Content::Bytes,
            Self::Avro(..) | Self::Protobuf(_) => Content::Bytes,
            Self::Csv(options) => options.sheet.map_or(Content::Text(options.charset), Content::Sheet),
            Self::Raw(options) if options.exact => Content::Lines(options.charset),
            Self::Log(options) => Content::Lines(options.charset),
            _ => Content::Text(self.charset()),
        }
    }
}

/// A file format: record-oriented or columnar.
#[derive(Debug, Clone)]
#[expect(clippy::large_enum_variant, reason = "there is one per table")]
pub enum FileFormat {
    Records(Format),
    Parquet(ParquetOptions),
    Arrow,
    /// Avro object container files.
    Avro,
}

impl FileFormat {
    /// Creates the file format that the option `format` names, like [`Format::from_options`].
    pub fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        match options.required("format")? {
            "parquet" => {
                options.declare("parquet.", &[parquet::OPTIONS]);
                Ok(Self::Parquet(ParquetOptions::from_options(options)?))
            }
            "arrow" => Ok(Self::Arrow),
            "avro" => Format::from_options(options).map(|_| Self::Avro),
            _ => Ok(Self::Records(Format::from_options(options)?)),
        }
    }

    /// Configures the format for inferred types, like [`Format::exact`].
    pub fn exact(self, cuts_times: bool) -> Self {
        match self {
            Self::Records(format) => Self::Records(format.exact(cuts_times)),
            Self::Parquet(mut options) => {
                options.reports_truncation = !cuts_times;
                Self::Parquet(options)
            }
            Self::Arrow | Self::Avro => self,
        }
    }

    /// The format's name.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Records(format) => format.name(),
            Self::Parquet(_) => "parquet",
            Self::Arrow => "arrow",
            Self::Avro => "avro",
        }
    }

    /// Adds a metadata column, like [`Format::add_metadata`].
    pub fn add_metadata(&mut self, column: &MetadataColumn, key: &str) -> Result<usize, ConnectorError> {
        match self {
            Self::Records(format) => format.add_metadata(column, key),
            Self::Parquet(_) | Self::Arrow | Self::Avro => Err(ConnectorError::invalid(format!(
                "Invalid metadata key '{}' in column '{}': {} files have no per-row metadata",
                column.key,
                column.name,
                self.name()
            ))),
        }
    }

    /// Rejects columns whose types the format cannot represent, like [`Format::check`].
    pub fn check(&self, columns: &[Field]) -> Result<(), ConnectorError> {
        match self {
            Self::Records(format) => format.check(columns),
            Self::Parquet(_) => parquet::check(columns),
            Self::Arrow | Self::Avro => Ok(()),
        }
    }

    /// Rejects formats and options that can only be read.
    pub fn check_written(&self) -> Result<(), ConnectorError> {
        match self {
            Self::Records(format) => format.check_written(),
            Self::Parquet(_) | Self::Arrow | Self::Avro => Ok(()),
        }
    }

    /// An encoder of files with these columns.
    pub fn encoder(&self, columns: &[Field]) -> FileEncoder {
        match self {
            Self::Records(format) => FileEncoder::Records(format.encoder(columns)),
            Self::Parquet(options) => {
                FileEncoder::Parquet(Box::new(ParquetEncoder::new(options.clone(), columns)))
            }
            Self::Avro => FileEncoder::Records(avro::AvroCodec::default().file_encoder(columns)),
            Self::Arrow => FileEncoder::Arrow(Box::new(IpcEncoder::new(IpcForm::File, columns))),
        }
    }
}

/// Writes rows as files, one after the other.
pub enum FileEncoder {
    Records(Box<dyn Encoder>),
    Parquet(Box<ParquetEncoder>),
    Arrow(Box<IpcEncoder>),
}

impl FileEncoder {
    /// Encodes a batch, and appends the output that is complete so far.
    ///
    /// # Errors
    /// When the format cannot represent a value.
    pub fn encode(&mut self, batch: &RecordBatch, out: &mut Vec<u8>) -> OperatorResult<()> {
        match self {
            Self::Records(encoder) => encoder.encode(batch, out),
            Self::Parquet(encoder) => encoder.encode(batch, out),
            Self::Arrow(encoder) => encoder.encode(batch, out),
        }
    }

    /// The memory of rows that are encoded but not appended to the output yet, in bytes.
    pub fn buffered_bytes(&self) -> usize {
        match self {
            Self::Arrow(_) => 0,
            Self::Records(encoder) => encoder.buffered_bytes(),
            Self::Parquet(encoder) => encoder.buffered_bytes(),
        }
    }

    /// Appends the rest of the file. The next rows start a new file.
    ///
    /// # Errors
    /// As for [`FileEncoder::encode`].
    pub fn end_file(&mut self, out: &mut Vec<u8>) -> OperatorResult<()> {
        match self {
            Self::Records(encoder) => encoder.end_file(out),
            Self::Parquet(encoder) => encoder.end_file(out),
            Self::Arrow(encoder) => encoder.end_file(out),
        }
    }
}

/// Whether the named format is a changelog format, with updates and deletes.
pub fn is_change_log(name: &str) -> bool {
    json::CHANGE_LOGS.contains(&name) || name == avro::DEBEZIUM_NAME
}
