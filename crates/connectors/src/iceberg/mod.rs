//! `iceberg`: tables of Apache Iceberg, by the options of its runtime for Flink.
//!
//! - [`mod@format`]: the documents that a table consists of (pure)
//! - [`storage`]: its files, on this machine or in S3; [`table`]: a table as it was when it was loaded
//! - [`catalog`]: who knows a table's newest metadata: a REST server, or a directory
//! - [`statements`]: such a catalog in SQL
//! - [`read`], [`mod@write`]: the source, and the sink
//!
//! Invariant: nothing is read or written while a job is planned.

mod catalog;
mod format;
mod read;
mod statements;
mod storage;
mod table;
mod write;

use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_formats::declared::{Declared, ignored, needless, text};

pub(crate) use self::statements::open_catalog;
use crate::api::connector::{Connector, Lookup, SinkConnector};
use crate::reloaded;

pub(crate) const CONNECTOR: Connector = Connector {
    options: &[catalog::OPTIONS, OPTIONS, read::OPTIONS, write::OPTIONS, reloaded::OPTIONS],
    source: Some(read::table_source),
    lookup: Lookup::Reads,
    sink: Some(SinkConnector {
        writers: Some(write::table_writers),
        accepts: write::accepts,
        keys: write::keys,
        overwrites: true,
        ..SinkConnector::new(write::table_sink)
    }),
    ..Connector::new("iceberg")
};

const OPTIONS: &[Declared] = &[
    text("catalog-database", "that of the table in SQL", "the namespace in the catalog"),
    text("catalog-table", "that of the table in SQL", "the table's name in the catalog"),
    text(
        "schema-id",
        "the current one",
        "the schema in which the names of the columns are looked up. A catalog sets it, so that a job goes on when columns are renamed",
    ),
    text("*", "none", "any other is a property that the table gets when it is made"),
    needless("catalog-name"),
    ignored("write-parallelism"),
];

/// A random UUID.
fn uuid() -> OperatorResult<u128> {
    let mut bytes = [0; 16];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| OperatorError::recoverable("the system gives no random numbers"))?;
    (bytes[6], bytes[8]) = (bytes[6] & 0x0f | 0x40, bytes[8] & 0x3f | 0x80);
    Ok(u128::from_be_bytes(bytes))
}
