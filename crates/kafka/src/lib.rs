//! A Kafka client for a stream processor. It returns whole record batches, so that their values can be
//! decoded into columns. A transaction can be committed by another process, as an exactly-once sink requires.
//!
//! - [`settings`]: the standard Kafka client properties
//! - [`client`]: leader lookup, and requests to brokers
//! - [`consumer`]: reads partitions, with one thread per broker
//! - [`producer`]: writes records, optionally in transactions
//! - [`records`]: the record batch format
//! - [`error`]: errors, based on the broker error codes in `codes`
//! - `messages` and `wire`: requests and responses; `connection`: one broker, with `tls`, `sasl`, `oauth`
//!   and `msk`
//! - `unresponsive`: the brokers that have recently timed out
//!
//! Each connection negotiates the versions of its requests (`api`). All calls block, with timeouts.

mod api;
pub mod client;
mod codes;
pub mod compression;
mod connection;
pub mod consumer;
pub mod error;
mod gssapi;
pub mod messages;
#[cfg(test)]
mod mock;
pub mod msk;
mod oauth;
pub mod producer;
pub mod records;
mod sasl;
pub mod settings;
mod tls;
mod unresponsive;
mod wire;

pub use error::{Code, Error, Remedy};

/// The unique id that brokers since 2.8 assign to each topic. It distinguishes a recreated topic from its
/// predecessor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TopicId(pub u128);

/// A partition of a topic.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TopicPartition {
    /// The topic's name.
    pub topic: String,
    /// The partition's number, from 0.
    pub partition: i32,
}

impl TopicPartition {
    /// Identifies a partition by its topic and number.
    pub fn new(topic: impl Into<String>, partition: i32) -> Self {
        Self { topic: topic.into(), partition }
    }
}

impl std::fmt::Display for TopicPartition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "partition {} of topic '{}'", self.partition, self.topic)
    }
}
