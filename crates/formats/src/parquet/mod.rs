//! The `parquet` file format.
//!
//! - [`types`]: maps SQL types to Parquet types and back
//! - [`file`]: reads a file's footer and pages; [`projection`]: selects the leaf columns to read
//! - [`rows`]: reads a file from a position; [`row_group`]: reads and filters the batches of one row group
//! - [`flat`]: late materialization of primitive columns, from [`rle`] indices and [`plain`] values
//! - [`chunk`]: reads a column chunk; [`brotli`]: decompresses Brotli pages
//! - [`coerce`]: converts decoded columns to the table's types
//! - [`encode`]: writes a file; [`stored`]: converts columns to their storage types
//! - [`write`]: the writers of top-level integer, timestamp and string columns
//! - [`dictionary`]: decides which columns get a dictionary
//! - [`statistics`]: the footer's bounds and counts; [`skip`]: row group pruning
//! - [`int96`]: the unit and range of INT96 timestamps; [`local`]: their time zone

mod brotli;
mod chunk;
mod coerce;
mod dictionary;
mod encode;
mod file;
mod flat;
mod int96;
mod local;
mod plain;
mod projection;
mod rle;
mod row_group;
mod rows;
mod skip;
mod statistics;
mod stored;
mod types;
mod write;

use arrow::datatypes::TimeUnit;
use parquet::basic::Compression;
use streamkeeper_text::nearest;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, TypeKind};

use crate::declared::{OptionSpec, choice, flag, ignored, text};
use crate::options::Options;
pub use coerce::held;
pub(crate) use coerce::to_stored_type;
pub use dictionary::without_useless_dictionaries;
pub(crate) use encode::ParquetEncoder;
pub use file::{ParquetFile, ParquetScanConfig};
pub use rows::ParquetRows;
pub use statistics::ChunkStatistics;
pub(crate) use types::{columns_of, sql_type};

pub(crate) const OPTIONS: &[OptionSpec] = &[
    choice(
        "compression",
        &["SNAPPY", "GZIP", "LZ4", "LZ4_RAW", "ZSTD", "UNCOMPRESSED"],
        "the codec for writing. BROTLI can also be read",
    ),
    flag(
        "write.int64.timestamp",
        "true",
        "writes timestamps as INT64, which every reader supports, instead of Hive's INT96",
    ),
    choice(
        "timestamp.time.unit",
        &["micros", "millis", "nanos"],
        "the unit of INT64 timestamps. If unset, a precision above 6 gets `nanos`",
    ),
    flag("utc-timezone", "true", "INT96 timestamps are in UTC instead of the machine's time zone"),
    text("block.size", "128 MB", "row group size"),
    text("page.size", "1 MB", "page size"),
    flag("enable.dictionary", "true", "enables dictionary encoding"),
    ignored("*"),
];

/// The options of the format, whose names begin with `parquet.`.
#[derive(Debug, Clone)]
pub struct ParquetOptions {
    compression: Compression,
    /// A row group is closed at this size.
    block_bytes: usize,
    page_bytes: usize,
    dictionary: bool,
    /// Whether INT96 timestamps are in UTC rather than in this machine's time zone.
    utc: bool,
    /// How timestamps are written: as INT64 in this unit, or as INT96.
    int64: Option<TimeUnit>,
    /// Whether columns with nanosecond precision are written in nanoseconds, and the others in microseconds.
    keeps_nanos: bool,
    /// Whether to warn if an INT96 value has a higher precision than its column, whose type was inferred.
    pub(crate) reports_truncation: bool,
}

impl Default for ParquetOptions {
    fn default() -> Self {
        Self {
            compression: Compression::SNAPPY,
            block_bytes: 128 << 20,
            page_bytes: 1 << 20,
            dictionary: true,
            utc: true,
            int64: Some(TimeUnit::Microsecond),
            keeps_nanos: true,
            reports_truncation: false,
        }
    }
}

impl ParquetOptions {
    pub(crate) fn from_options(options: &Options<'_>) -> Result<Self, ConnectorError> {
        let options = options.within("parquet.");
        let defaults = Self::default();
        let unit = match options.get("timestamp.time.unit").map(str::to_ascii_lowercase).as_deref() {
            None | Some("micros") => TimeUnit::Microsecond,
            Some("millis") => TimeUnit::Millisecond,
            Some("nanos") => TimeUnit::Nanosecond,
            Some(other) => {
                return Err(options.invalid("timestamp.time.unit", other, "nanos, micros or millis"));
            }
        };
        let parsed = Self {
            compression: compression(&options)?,
            block_bytes: positive_size_option(&options, "block.size", defaults.block_bytes)?,
            page_bytes: positive_size_option(&options, "page.size", defaults.page_bytes)?,
            dictionary: options.bool("enable.dictionary", true)?,
            utc: options.bool("utc-timezone", true)?,
            int64: options.bool("write.int64.timestamp", true)?.then_some(unit),
            keeps_nanos: options.get("timestamp.time.unit").is_none(),
            ..defaults
        };
        // Accept the remaining settings of Hadoop's writer, which affect only a file's layout. Encryption and
        // misspelled options are the exceptions.
        for (name, _) in options.rest() {
            if name.starts_with("crypto.") || name.starts_with("encryption.") {
                options.refuse(&format!("parquet.{name}"), "encryption is not implemented")?;
            }
            let declared = OPTIONS.iter().map(|option| option.name);
            if let Some(similar) =
                nearest(&name, declared, MAX_TYPO_DISTANCE).filter(|similar| *similar != name)
            {
                options.refuse(&format!("parquet.{name}"), &format!("did you mean 'parquet.{similar}'?"))?;
            }
        }
        Ok(parsed)
    }
}

/// An unknown option within this edit distance of a supported one is a misspelling.
const MAX_TYPO_DISTANCE: usize = 2;

fn positive_size_option(options: &Options<'_>, name: &str, default: usize) -> Result<usize, ConnectorError> {
    let size = options.memory_size(name, default as u64)?;
    match usize::try_from(size) {
        Ok(size @ 1..) => Ok(size),
        _ => Err(options.invalid(name, &size.to_string(), "a size greater than 0")),
    }
}

fn compression(options: &Options<'_>) -> Result<Compression, ConnectorError> {
    let Some(name) = options.get("compression") else { return Ok(Compression::SNAPPY) };
    Ok(match name.to_ascii_uppercase().as_str() {
        "UNCOMPRESSED" => Compression::UNCOMPRESSED,
        "SNAPPY" => Compression::SNAPPY,
        "GZIP" => Compression::GZIP(parquet::basic::GzipLevel::default()),
        "LZ4" => Compression::LZ4,
        "LZ4_RAW" => Compression::LZ4_RAW,
        "ZSTD" => Compression::ZSTD(parquet::basic::ZstdLevel::default()),
        "BROTLI" | "LZO" => {
            return Err(options.invalid(
                "compression",
                name,
                "supported for writing: use UNCOMPRESSED, SNAPPY, GZIP, LZ4, LZ4_RAW or ZSTD",
            ));
        }
        _ => {
            return Err(options.invalid(
                "compression",
                name,
                "UNCOMPRESSED, SNAPPY, GZIP, LZ4, LZ4_RAW or ZSTD",
            ));
        }
    })
}

/// Rejects columns whose types Parquet cannot represent.
pub(crate) fn check(columns: &[Field]) -> Result<(), ConnectorError> {
    match columns.iter().find(|column| !is_supported(&column.data_type)) {
        None => Ok(()),
        Some(column) => Err(ConnectorError::invalid(format!(
            "column `{}`: the parquet format does not support type {}",
            column.name, column.data_type
        ))),
    }
}

fn is_supported(data_type: &DataType) -> bool {
    match &data_type.kind {
        TypeKind::Null
        | TypeKind::Variant
        | TypeKind::Bitmap
        | TypeKind::IntervalYearMonth
        | TypeKind::IntervalDayTime => false,
        TypeKind::Array(item) | TypeKind::Multiset(item) => is_supported(item),
        TypeKind::Map(key, value) => is_supported(key) && is_supported(value),
        TypeKind::Row(fields) => {
            !fields.is_empty() && fields.iter().all(|field| is_supported(&field.data_type))
        }
        _ => true,
    }
}

#[cfg(test)]
mod corruption_tests;
#[cfg(test)]
mod flat_tests;
#[cfg(test)]
mod tests;
