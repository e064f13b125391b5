//! The summary of a shard in a checkpoint, with which a restore of its runs needs to read no row.
//!
//! Each key group has a copy, so that it reaches every subtask that inherits rows. A copy is four `i64`, little
//! endian: the start and the end of the shard's key groups, its epoch, and the sum of its counts.

use std::ops::Range;

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::snapshot::state::StateWriter;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

const STATE: &str = "table-summary";
const FINGERPRINT: &str = "key groups, epoch and count v1";

pub(super) struct Summary {
    /// No restored row has a later epoch.
    pub(super) epoch: i32,
    /// The sum of the restored counts. It is unknown if a rescale has divided a shard.
    pub(super) total_count: Option<i64>,
}

impl Summary {
    pub(super) fn write(writer: &mut StateWriter<'_>, key_groups: Range<u16>, epoch: i32, total_count: i64) {
        let numbers = [key_groups.start.into(), key_groups.end.into(), epoch.into(), total_count];
        for key_group in key_groups {
            writer.keyed_rows(STATE, FINGERPRINT, key_group, 0, numbers.map(i64::to_le_bytes).concat());
        }
    }

    pub(super) fn read(context: &OperatorContext) -> OperatorResult<Self> {
        let mut latest_epoch = 0;
        let mut total_count = 0;
        let mut counted_groups = 0;
        for frame in context.restored.keyed(STATE, FINGERPRINT)? {
            let (key_group, bytes) = frame?;
            let numbers: Vec<i64> = bytes.as_chunks().0.iter().copied().map(i64::from_le_bytes).collect();
            let [start, end, epoch, count] = numbers[..] else {
                return Err(OperatorError::fatal(format!(
                    "cannot restore state `{STATE}`: it is corrupt; restore another checkpoint"
                )));
            };

            latest_epoch = latest_epoch.max(epoch as i32);
            if start == i64::from(key_group) && end <= i64::from(context.key_groups.end) {
                total_count += count;
                counted_groups += end - start;
            }
        }

        let is_complete = counted_groups == context.key_groups.len() as i64;
        Ok(Self { epoch: latest_epoch, total_count: is_complete.then_some(total_count) })
    }
}
