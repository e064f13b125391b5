//! Streamkeeper's data formats: decoders from bytes to Arrow batches, and encoders back.
//!
//! | kind | formats |
//! |---|---|
//! | text | `csv`, `json`, `raw`; the logs `apache`, `nginx` and `syslog` |
//! | change data capture | `debezium-json`, `debezium-avro-confluent`, `canal-json`, `maxwell-json`, `ogg-json` |
//! | binary records | `avro`, `avro-confluent`, `protobuf` |
//! | self-describing files | `parquet`, `arrow`, `avro` |
//! | workbooks | `.xlsx`, `.xls` and `.ods`, read as `csv`; `.xlsx` can be written |
//!
//! Formats that Flink also has follow its options and semantics. A decoder appends directly to Arrow builders,
//! and only for the projected columns.
//!
//! - [`encode`], [`decode`]: convert in-memory batches to text or files, and JSON lines to batches
//! - [`infer`]: infers the format and the schema of files
//! - [`options`], [`declared`], [`warnings`]: parse, declare and validate the options of a `WITH` clause
//!
//! `codec` has the `Decoder` and `Encoder` traits, `format` lists all formats, and
//! `file` reads compressed files, archives and pipes. To add a
//! format, implement the traits in a new module and list it in `format::FORMATS`.
//!
//! # Cargo features
//!
//! `xlsx` (on by default) reads and writes workbooks.

pub mod avro;
pub mod cells;
pub mod charset;
pub mod codec;
pub mod column;
pub mod csv;
pub mod declared;
pub mod decode;
#[cfg(test)]
mod differential;
pub mod documents;
pub mod encode;
pub mod fast_paths;
pub mod file;
pub mod format;
pub mod infer;
pub mod infinity;
pub mod ipc;
pub mod json;
mod log;
mod misfits;
pub mod options;
pub mod parquet;
pub mod print;
mod protobuf;
pub mod raw;
mod scalars;
mod simd;
mod units;
pub mod unmatched;
mod value_types;
pub mod warnings;
pub mod widening;
#[cfg(feature = "xlsx")]
mod workbook;
