//! The [pacing](crate::processing::pacing) settings and input queues with which a task is deployed.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::api::operator::OperatorContext;
use crate::base::error::OperatorResult;
use crate::processing::pacing::queue::{InputQueue, QueuedRows};
use crate::processing::pacing::replay::{self, InputDecoder};
use crate::processing::pacing::{PacedOperator, Position};

pub(crate) struct QueueSetup {
    pub(crate) operator: PacedOperator,
    /// The uid under which the restored checkpoint holds the operator's queues.
    pub(crate) stored_uid: Option<String>,
    pub(crate) is_order_insensitive: bool,
}

/// The pacing of one task. By default, it has no queues.
#[derive(Default)]
pub(crate) struct PacingSetup {
    pub(crate) queues: BTreeMap<String, QueueSetup>,
    pub(crate) is_source: bool,
    pub(crate) allows_overtaking: bool,
    /// Whether a barrier stays aligned if the rows before it belong to several cuts.
    pub(crate) preserves_cuts: bool,
    pub(crate) aligns_config_changes: bool,
    pub(crate) aligned_timeout: Duration,
    pub(crate) fence: Option<Position>,
}

impl PacingSetup {
    /// Creates and restores the queue of the operator of `context`, if it is paced.
    pub(super) fn queue<I: QueuedRows>(
        &self,
        context: &OperatorContext,
        decoders: &[InputDecoder<I>],
        aligned_inputs: Vec<usize>,
    ) -> OperatorResult<Option<InputQueue<I>>> {
        let Some(setup) = self.queues.get(&context.uid) else { return Ok(None) };
        let mut queue = InputQueue::new(setup.operator.clone(), context, aligned_inputs);
        if let Some(stored_uid) = &setup.stored_uid {
            replay::restore(&mut queue, context, stored_uid, decoders, setup.is_order_insensitive)?;
        }
        Ok(Some(queue))
    }
}
