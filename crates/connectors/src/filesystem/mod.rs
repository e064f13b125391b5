//! `filesystem`: files as a table.
//!
//! - [`table`]: a table's options, and what they make
//! - [`known`]: which of them a job knows, when the table has moved
//! - [`source`]: the splits of those files, and who reads which
//! - [`reader`]: who reads splits; [`records`]: a split's bytes, decoded
//! - [`ahead`]: a large file, decoded by all cores
//! - [`dead_letters`]: records that cannot be read
//! - [`facts`]: columns that a file's name and directories tell
//! - [`watch`]: files that come while the table is read, in [`shares`]; [`tail`]: lines that are added to them
//! - [`version`]: whether a file is still the one that was read
//! - [`sink`]: rows into files that appear when, and only when, their checkpoint is durable
//! - [`writer`]: the files of one directory; [`pending`]: closed files that wait for a checkpoint; [`sync`]: their `fsync`
//! - [`partitioned`]: rows into a directory for each partition
//! - [`complete`]: which partitions are complete, by [`partition_time`]
//! - [`commit`]: how they appear, and what is known when they are gone
//! - [`uploads`]: the same in S3
//! - [`lines`]: lines of text as typed records
//!
//! Listing, opening and decompressing files is in `streamkeeper_formats::file`.
mod ahead;
mod commit;
mod complete;
mod dead_letters;
pub(crate) mod facts;
mod known;
pub(crate) mod lines;
mod partition_time;
pub(crate) mod partitioned;
mod pending;
pub(crate) mod reader;
mod records;
mod shares;
pub(crate) mod sink;
pub(crate) mod source;
mod sync;
mod table;
mod tail;
mod uploads;
mod version;
mod watch;
mod writer;

pub(crate) use table::CONNECTOR;

#[cfg(test)]
mod tests;
