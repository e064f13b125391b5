//! The format of input queues in a checkpoint.
//!
//! Each queue is one item of list state under the pseudo uid [`IN_FLIGHT_UID`]. The state's name is the
//! operator's uid, and its fingerprint is a [`Label`].

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::plan::PacingPlan;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::time::Timestamp;
use crate::snapshot::entry::StateEntry;
use crate::snapshot::manifest::Manifest;

/// The uid under which input queues are stored.
pub(crate) const IN_FLIGHT_UID: &str = "$in-flight";

/// The kind of content in a stored queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Content {
    Rows,
    /// Rows of a [fenced](crate::graph::fence) task, which may belong to another subtask.
    ReplayedRows,
    /// No rows, but a watermark that the operator has yet to process.
    Timers,
    /// Only the watermark that the operator has processed.
    Watermark,
}

/// Describes a stored queue in the manifest, as JSON.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Label {
    pub(crate) content: Content,
    pub(crate) parallelism: usize,
    pub(crate) input_type: String,
}

impl Label {
    pub(super) fn encode(&self) -> String {
        serde_json::json!(self).to_string()
    }

    pub(crate) fn decode(fingerprint: &str) -> Option<Self> {
        serde_json::from_str(fingerprint).ok()
    }
}

/// The queue of one subtask. It is encoded with `postcard`, followed by the length and bytes of each batch.
#[derive(Serialize, Deserialize)]
pub(super) struct StoredQueue {
    pub(super) subtask: usize,
    pub(super) is_idle: bool,
    pub(super) batches: Vec<StoredBatch>,
    /// The watermark after the last batch.
    pub(super) watermark: Timestamp,
}

#[derive(Serialize, Deserialize)]
pub(super) struct StoredBatch {
    /// The watermark before the batch, which decides whether its rows are late.
    pub(super) watermark: Timestamp,
    pub(super) input: usize,
    #[serde(skip)]
    pub(super) rows: Bytes,
}

impl StoredQueue {
    pub(super) fn encode(self) -> OperatorResult<Vec<u8>> {
        let mut bytes = postcard::to_vec(&self)
            .map_err(|e| OperatorError::fatal(format!("cannot encode in-flight rows: {e}")))?;
        for batch in self.batches {
            bytes.extend_from_slice(&(batch.rows.len() as u64).to_le_bytes());
            bytes.extend_from_slice(&batch.rows);
        }
        Ok(bytes)
    }

    /// Returns `None` if the bytes are corrupt.
    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        let (mut queue, mut rest) = postcard::take_from_bytes::<Self>(bytes).ok()?;
        for batch in &mut queue.batches {
            let (length, tail) = rest.split_first_chunk()?;
            let (rows, tail) = tail.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)?;
            batch.rows = bytes.slice_ref(rows);
            rest = tail;
        }
        Some(queue)
    }
}

/// Removes the queues of the operators that the barrier has not overtaken. If all queues were empty, the
/// result is an ordinary aligned checkpoint.
pub(crate) fn remove_empty_queues(states: &mut Vec<StateEntry>) {
    let operators: Vec<String> = states.iter().filter_map(overtaken_operator).cloned().collect();
    states.retain(|entry| entry.uid != IN_FLIGHT_UID || operators.contains(&entry.name));
}

/// The uid of the operator whose queue `entry` stores, if the barrier has overtaken rows or timers in it.
pub fn overtaken_operator(entry: &StateEntry) -> Option<&String> {
    let has_work =
        entry.uid == IN_FLIGHT_UID && Label::decode(&entry.fingerprint)?.content != Content::Watermark;
    has_work.then_some(&entry.name)
}

/// Whether a checkpoint is unaligned.
pub(crate) fn has_in_flight(manifest: &Manifest) -> bool {
    manifest.states.iter().any(|entry| entry.uid == IN_FLIGHT_UID)
}

/// Finds the operator that restores a stored queue. That is the operator with the queue's uid, or else the
/// only operator with the queue's input type.
pub(crate) fn restoring_operator<'a>(
    plan: &'a PacingPlan,
    manifest: &Manifest,
    entry: &StateEntry,
) -> Option<&'a String> {
    if entry.uid != IN_FLIGHT_UID {
        return None;
    }
    let input_type = Label::decode(&entry.fingerprint)?.input_type;
    if let Some((uid, operator)) = plan.operators.get_key_value(&entry.name) {
        return (operator.input_type == input_type).then_some(uid);
    }
    // An equal input type identifies the operator only if the type is unique and no operator was added or
    // removed.
    let has_same_input_type = |other: &StateEntry| {
        other.uid == IN_FLIGHT_UID && other.name != entry.name && other.fingerprint.contains(&input_type)
    };
    if input_type.is_empty()
        || manifest.states.iter().any(has_same_input_type)
        || plan.planned.len() != manifest.operators.len()
    {
        return None;
    }

    let mut candidates = plan.operators.iter().filter(|(_, operator)| operator.input_type == input_type);
    match (candidates.next(), candidates.next()) {
        (Some((uid, _)), None) => Some(uid),
        _ => None,
    }
}
