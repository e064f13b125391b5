//! The `kafka` and `upsert-kafka` connectors.
//!
//! - `options`: the connectors' definitions; `client_settings`, `source_options`, `sink_options`: parse a
//!   table's options; `columns`: maps columns to a record's key and value
//! - `splits`: topic partitions and their assignment to readers; `flink`: offsets from Flink's savepoints
//! - `reader`: the source reader; `rows`: decodes records into batches; `metadata`: metadata columns;
//!   `dead_letters`: the dead letter topic; `unacknowledged`: the rows that a broker can still reject
//! - `sink`: writes rows as records; `encoding`: their keys and values; `partitioner`: their partitions;
//!   `upsert_buffer`: the last change of each key
//! - `commit`: exactly-once transactions; `ids`: transactional ids; `stale_transactions`: fences replaced writers;
//!   `pending`: the committable; `resend`: repeats a transaction that has timed out;
//!   `withheld`: the records that wait for a resnapshot outside a transaction
//! - `contents`: deletes the keys of an `upsert-kafka` table; `retractions`: the rows of a changelog topic
//! - `admin`: creates and claims topics; `inference`: the columns of a table that declares none
//! - `typed`: the source and sink of the typed API
//!
//! The protocol is implemented in the crate `streamkeeper-kafka`.

mod admin;
mod client_settings;
mod columns;
mod commit;
mod contents;
mod dead_letters;
mod encoding;
mod flink;
mod ids;
mod inference;
mod metadata;
mod options;
mod partitioner;
mod pending;
mod reader;
mod resend;
mod retractions;
mod rows;
mod sink;
mod sink_options;
mod source_options;
mod splits;
mod stale_transactions;
mod typed;
mod unacknowledged;
mod upsert_buffer;
mod withheld;

pub use admin::{TopicAdmin, TopicClaim};
pub use options::KEY_PARTITIONS_OPTION;
pub(crate) use options::{CAPABILITIES, CONNECTOR, UPSERT_CAPABILITIES, UPSERT_CONNECTOR};
pub use typed::{KafkaSink, KafkaSource};

use streamkeeper_dataflow::OperatorError;
use streamkeeper_kafka::{Error, Remedy};

/// Converts a client error. The client has already retried transient errors, so only a restart can still
/// help.
fn to_operator_error(error: Error) -> OperatorError {
    OperatorError::service(&error, error.remedy() != Remedy::Correct)
}
