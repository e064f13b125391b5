//! The `filesystem` connector.
//!
//! - [`table`]: parses table options, and creates the source or sink
//! - [`statistics`](mod@statistics): estimates a table's contents from a few files
//! - [`relocation`]: recognizes files after the table has moved
//! - [`source`]: file splits and their assignment; [`change_order`]: the order of a changelog's files
//! - [`reader`]: reads splits; [`records`]: decodes a split's bytes
//! - [`parallel_decode`]: parallel decoding of a large file
//! - [`dead_letters`]: stores malformed records
//! - [`file_columns`]: metadata and partition columns
//! - [`watch`]: continuous file discovery; [`shares`]: divides it among readers
//! - [`tail`]: lines appended to files; [`rotation`]: logs that are renamed and begun again
//! - [`version`]: detects a replaced file
//! - [`legacy`]: resumes at a position whose charset was not stored
//! - [`sink`]: writes files that become visible exactly when their checkpoint is durable
//! - [`writer`]: the files of one directory; [`pending`]: closed files that wait for a checkpoint; [`sync`]:
//!   their `fsync`
//! - [`partitioned`]: one directory per partition
//! - [`partition_commit`]: partition commit, using [`partition_time`]
//! - [`commit`]: commits files, and verifies that a missing file was committed before
//! - [`uploads`]: writes and commits files on S3; [`upload_markers`]: their commit markers
//! - [`contents`]: truncates a table, and replaces its files
//! - [`deleted_files`]: finds the consumed files that a backfill would lack; [`replay`]: repeats their order
//! - [`lines`]: text lines as typed records
//!
//! Listing, opening and decompressing files is in `streamkeeper_formats::file`.
mod change_order;
mod commit;
mod contents;
mod dead_letters;
mod deleted_files;
mod digest;
pub(crate) mod file_columns;
mod inference;
mod legacy;
pub(crate) mod lines;
mod parallel_decode;
mod partition_commit;
mod partition_time;
pub(crate) mod partitioned;
mod pending;
pub(crate) mod reader;
mod records;
mod relocation;
mod replay;
mod rotation;
mod shares;
pub(crate) mod sink;
pub(crate) mod source;
mod statistics;
mod sync;
mod table;
mod tail;
mod upload_markers;
mod uploads;
mod version;
mod watch;
mod writer;

pub(crate) use table::{CAPABILITIES, CONNECTOR};

#[cfg(test)]
mod tests;
