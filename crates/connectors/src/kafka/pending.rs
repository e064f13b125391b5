//! The committable of the Kafka sink.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use streamkeeper_dataflow::api::sink::Committable;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_kafka::records::ProducerId;

/// A transaction that is waiting to be committed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PendingTransaction {
    pub(super) checkpoint: CheckpointId,
    pub(super) id: String,
    /// The producer's id and epoch.
    pub(super) producer: (i64, i16),
    pub(super) rows: u64,
    /// Where the records are. It is stored after the other fields, and is absent before release 0.4.0.
    #[serde(skip)]
    pub(super) location: Option<Location>,
}

/// The topic and partitions that hold a transaction's records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Location {
    pub(super) topic: String,
    /// A lower bound of the records' offsets, by partition number.
    pub(super) start_offsets: BTreeMap<i32, i64>,
}

impl PendingTransaction {
    pub(super) fn producer_id(&self) -> ProducerId {
        let (id, epoch) = self.producer;
        ProducerId { id, epoch }
    }

    pub(super) fn encode(&self) -> OperatorResult<Committable> {
        postcard::to_vec(&(self, &self.location))
            .map_err(|e| OperatorError::fatal(format!("cannot serialize a transaction: {e}")))
    }

    pub(super) fn decode_all(committables: &[Committable]) -> OperatorResult<Vec<Self>> {
        let decoded: Result<_, _> = committables.iter().map(|bytes| Self::decode(bytes)).collect();
        decoded.map_err(|e| OperatorError::fatal(format!("a transaction in the checkpoint is corrupt: {e}")))
    }

    fn decode(bytes: &[u8]) -> Result<Self, Box<dyn std::error::Error>> {
        let (mut transaction, rest) = postcard::take_from_bytes::<Self>(bytes)?;
        if !rest.is_empty() {
            transaction.location = postcard::from_bytes(rest)?;
        }
        Ok(transaction)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transaction_is_decoded_with_and_without_its_location() {
        let released = PendingTransaction::decode(b"\x07\x01p\x04\x02\x03").unwrap();
        let expected =
            PendingTransaction { checkpoint: 7, id: "p".into(), producer: (2, 1), rows: 3, location: None };
        assert_eq!(released, expected);

        let location = Location { topic: "t".into(), start_offsets: BTreeMap::from([(1, 40)]) };
        let located = PendingTransaction { location: Some(location), ..expected };
        assert_eq!(PendingTransaction::decode(&located.encode().unwrap()).unwrap(), located);
    }
}
