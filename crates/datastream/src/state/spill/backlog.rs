//! Decides when an operator writes changed keys ahead of a barrier, which would otherwise copy all of them.

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::spill::backlog::WriteBacklog;

/// A step writes at least this many keys per record of a batch, so that it outruns the input.
const WRITTEN_KEYS_PER_RECORD: usize = 2;

/// An operator's part in the preparation of checkpoints.
pub(crate) struct Backlog {
    /// `None` once a key could not be serialized.
    backlog: Option<WriteBacklog>,
    /// It does not shrink before the barrier, because a preparation allows only a number of steps.
    step_keys: usize,
}

impl Backlog {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self { backlog: Some(context.write_backlog()), step_keys: 1 }
    }

    /// Reports the backlog before a batch. Returns the number of keys to write, if a checkpoint is being prepared.
    pub(crate) fn due_keys(
        &mut self,
        changed_keys: usize,
        min_step_keys: usize,
        record_count: usize,
    ) -> Option<usize> {
        self.step_keys = self.step_keys.max(min_step_keys).max(WRITTEN_KEYS_PER_RECORD * record_count);
        self.backlog.as_mut()?.should_write(changed_keys / self.step_keys).then_some(self.step_keys)
    }

    /// Leaves all writes to the barriers, after a key could not be serialized. The barrier reports that.
    pub(crate) fn give_up(&mut self) {
        self.backlog = None;
    }

    /// Whether a checkpoint waits for further steps, even without input.
    pub(crate) fn is_awaited(&self) -> bool {
        self.backlog.as_ref().is_some_and(WriteBacklog::is_awaited)
    }

    pub(crate) fn on_barrier(&mut self) {
        self.step_keys = 1;
        self.backlog.iter_mut().for_each(WriteBacklog::on_barrier);
    }
}
