//! Restores the input queue of one subtask from the stored queues of all subtasks.
//!
//! Rows that arrived through a hash exchange go to the owner of their key. Any other queue goes to one
//! subtask as a whole, unless the parallelism has changed and the order of its rows does not matter.
//!
//! Invariant: no row becomes late. Queues are merged in watermark order, and no replayed watermark exceeds
//! the minimum over the stored queues, since a subtask may inherit the input of any other subtask.

use std::sync::Arc;

use super::queue::{InputQueue, QueuedRows};
use super::stored::{IN_FLIGHT_UID, Label, StoredQueue};
use crate::api::operator::OperatorContext;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::time::{MAX_WATERMARK, MIN_WATERMARK, Timestamp};
use crate::data::batch::Batch;
use crate::data::key_group::{KeySelector, key_group};

/// Which rows of a stored batch a subtask restores.
#[derive(Clone, Copy)]
pub(crate) enum Share {
    All,
    OwnKeys,
    /// An equal share of the rows.
    Even,
}

type DecodeShare<I> = Arc<dyn Fn(&[u8], Share, &OperatorContext) -> OperatorResult<Option<I>> + Send + Sync>;

/// Decodes the stored batches of one operator input.
#[derive(Clone)]
pub(crate) struct InputDecoder<I> {
    input: usize,
    is_keyed: bool,
    decode: DecodeShare<I>,
}

impl<I: 'static> InputDecoder<I> {
    /// Creates the decoder for an edge of batches `X`, given the key selector of its hash exchange.
    pub(crate) fn new<X: Batch>(
        input: usize,
        keys: Option<Arc<dyn KeySelector<X>>>,
        convert: fn(X) -> I,
    ) -> Self {
        let is_keyed = keys.is_some();
        let decode: DecodeShare<I> = Arc::new(move |bytes, share, context| {
            let batch = X::decode(bytes)?;
            let is_own: Vec<u32> = match (share, &keys) {
                (Share::OwnKeys, Some(keys)) => {
                    let mut hashes = Vec::new();
                    keys.hash(&batch, &mut hashes)?;
                    let groups = hashes.into_iter().map(|hash| key_group(hash, context.max_parallelism));
                    groups.map(|group| context.key_groups.contains(&group).into()).collect()
                }
                (Share::Even, _) => (0..batch.num_rows())
                    .map(|row| (row % context.parallelism == context.subtask).into())
                    .collect(),
                _ => return Ok(Some(convert(batch))),
            };
            Ok(batch.partition(&is_own, 2).pop().flatten().map(convert))
        });
        Self { input, is_keyed, decode }
    }
}

impl<B: Batch> InputDecoder<B> {
    /// Creates the decoder for the input from the previous operator of a chain.
    pub(crate) fn chained() -> Self {
        Self::new(0, None, |batch| batch)
    }
}

/// Fills an empty queue with this subtask's share of the queues that were stored under `stored_uid`.
pub(crate) fn restore<I: QueuedRows>(
    queue: &mut InputQueue<I>,
    context: &OperatorContext,
    stored_uid: &str,
    decoders: &[InputDecoder<I>],
    is_order_insensitive: bool,
) -> OperatorResult<()> {
    let corrupt = || {
        OperatorError::fatal(format!(
            "cannot restore the in-flight rows of `{}`: they are corrupt, or the operator's inputs have changed; \
             restore from a savepoint",
            context.name
        ))
    };

    let mut stored = Vec::new();
    let mut stored_parallelism = 0;
    for segment in context.segments.iter().filter(|s| s.uid == IN_FLIGHT_UID && s.name == stored_uid) {
        stored_parallelism = Label::decode(&segment.fingerprint).ok_or_else(corrupt)?.parallelism;
        for (_, bytes) in &segment.frames {
            stored.push(StoredQueue::decode(bytes).ok_or_else(corrupt)?);
        }
    }

    let max_watermark = context.restored.resumed_watermark(combined_watermark(&stored, stored_parallelism));
    let mut batches: Vec<_> =
        stored.iter().flat_map(|queue| queue.batches.iter().map(|batch| (queue.subtask, batch))).collect();
    batches.sort_by_key(|(subtask, batch)| (batch.watermark, *subtask));

    for (subtask, batch) in batches {
        // The edges of a union share one input, whose rows count as keyed only if all of these edges are
        // keyed.
        let input_decoders = decoders.iter().filter(|decoder| decoder.input == batch.input);
        let decoder = input_decoders.min_by_key(|decoder| decoder.is_keyed).ok_or_else(corrupt)?;
        let share = if decoder.is_keyed {
            Share::OwnKeys
        } else if is_order_insensitive && stored_parallelism != context.parallelism {
            Share::Even
        } else if subtask % context.parallelism == context.subtask {
            Share::All
        } else {
            continue;
        };

        if let Some(rows) = (decoder.decode)(&batch.rows, share, context)? {
            queue.push_watermark(batch.watermark.min(max_watermark));
            queue.push_batch(batch.input, rows);
        }
    }
    queue.push_watermark(max_watermark);
    queue.reserve_after_restore();
    Ok(())
}

/// The minimum watermark of the active subtasks, or of all if none is active. A subtask that has stored no
/// queue had no watermark.
fn combined_watermark(queues: &[StoredQueue], parallelism: usize) -> Timestamp {
    if queues.len() < parallelism {
        return MIN_WATERMARK;
    }
    let is_inactive = |queue: &StoredQueue| queue.is_idle || queue.watermark == MAX_WATERMARK;
    let slowest = queues.iter().min_by_key(|queue| (is_inactive(queue), queue.watermark));
    slowest.map_or(MIN_WATERMARK, |queue| queue.watermark)
}
