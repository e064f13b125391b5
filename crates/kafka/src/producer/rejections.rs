//! Skips the records that a broker rejects. A broker rejects whole batches, so the producer bisects them.

use super::Producer;
use super::queue::Isolation;
use crate::records::advance_sequence;
use crate::{Code, Error};

/// The errors that a single record causes.
const RECORD_ERRORS: [Code; 4] =
    [Code::INVALID_RECORD, Code::INVALID_TIMESTAMP, Code::MESSAGE_TOO_LARGE, Code::RECORD_LIST_TOO_LARGE];

/// Identifies a record among those of its producer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordId {
    partition: usize,
    index: u64,
}

pub(super) struct RejectedRecord {
    id: RecordId,
    action: String,
    code: Code,
}

impl Producer {
    /// Makes the producer continue after a rejected record. The caller must [take](Self::take_rejected) them.
    pub fn skip_rejected_records(&mut self) {
        self.rejected.get_or_insert_default();
    }

    /// Takes the skipped records with their errors. Those of one partition are in order.
    pub fn take_rejected(&mut self) -> Vec<(RecordId, Error)> {
        let records = self.rejected.iter_mut().flat_map(std::mem::take);
        records.map(|RejectedRecord { id, action, code }| (id, Error::rejected(action, code))).collect()
    }

    /// The id of the record that was just pushed to `partition`.
    #[inline]
    pub fn last_record(&self, partition: usize) -> RecordId {
        RecordId { partition, index: self.partitions[partition].pushed_records - 1 }
    }

    /// Whether a record was acknowledged or skipped.
    #[inline]
    pub fn has_settled(&self, record: RecordId) -> bool {
        record.index < self.partitions[record.partition].queue.settled_records()
    }

    /// Handles the rejection of a partition's oldest batch, which `records` describes.
    pub(super) fn on_rejected_batch(
        &mut self,
        number: usize,
        records: &str,
        code: Code,
    ) -> Result<(), Error> {
        let action = format!("write {records} to {}", self.topic_partition(number));
        let error = Error::rejected(action.clone(), code);
        let Some(rejected) = &mut self.rejected else { return Err(error) };
        if !RECORD_ERRORS.contains(&code) {
            return Err(error);
        }

        let partition = &mut self.partitions[number];
        match partition.queue.isolate_rejected_record()? {
            Isolation::Resend => {}
            Isolation::Skipped(index) => {
                partition.sequence = advance_sequence(partition.sequence, -1);
                rejected.push(RejectedRecord { id: RecordId { partition: number, index }, action, code });
            }
            // The error is transient, because a new producer can skip the record.
            Isolation::InDoubt => {
                let action = format!("skip a rejected record ({error}) after an interrupted write");
                return Err(Error::rejected(action, Code::NETWORK_EXCEPTION));
            }
        }
        Ok(())
    }
}
