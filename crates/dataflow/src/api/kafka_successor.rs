//! The interface through which a source inherits the Kafka offsets in a Flink savepoint.

use streamkeeper_flink_savepoint::PartitionOffset;

use crate::base::error::OperatorResult;

/// A source that can continue at the offsets of one of Flink's Kafka sources.
pub trait KafkaSuccessor {
    /// Whether the source subscribes to `topic`.
    fn reads(&self, topic: &str) -> bool;

    /// Builds the enumerator state that starts reading at these offsets. It must not contact the brokers.
    ///
    /// # Errors
    /// If the source cannot start at these offsets.
    fn enumerator_state(&self, offsets: &[PartitionOffset]) -> OperatorResult<Vec<u8>>;
}
