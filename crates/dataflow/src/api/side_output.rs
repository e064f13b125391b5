//! Side outputs: an operator emits batches of other types beside its output, each kind under a tag.
//!
//! Invariant: a batch that was emitted to a side output reaches its channels before any later watermark,
//! barrier or end marker.

use std::any::Any;
use std::cell::RefCell;
use std::rc::Rc;

use super::bad_rows::monitor::ErrorMonitor;

/// The side outputs of one subtask that have a consumer.
#[derive(Clone, Default)]
pub struct SideOutputs {
    queues: Rc<RefCell<Vec<Queue>>>,
    /// Whether every requested tag counts as connected.
    accepts_any_tag: bool,
    /// Receives the bad rows of the subtask's operators.
    pub(super) errors: ErrorMonitor,
}

/// A tag, and the batches (`RefCell<Vec<B>>`) that were emitted under it.
type Queue = (String, Rc<dyn Any>);

impl SideOutputs {
    pub(crate) fn new(errors: ErrorMonitor) -> Self {
        Self { errors, ..Self::default() }
    }

    /// Creates side outputs in which every tag is connected. Test harnesses read them with
    /// [`SideOutput::take`].
    pub fn all() -> Self {
        Self { accepts_any_tag: true, ..Self::default() }
    }

    /// The side output `tag` for batches `B`, or `None` if it has no consumer.
    pub fn get<B: 'static>(&self, tag: &str) -> Option<SideOutput<B>> {
        let found = self.queues.borrow().iter().find(|(name, _)| name == tag).map(|(_, queue)| queue.clone());
        match found {
            Some(queue) => queue.downcast::<RefCell<Vec<B>>>().ok().map(SideOutput),
            None if self.accepts_any_tag => Some(self.add(tag)),
            None => None,
        }
    }

    /// Adds a side output.
    pub fn add<B: 'static>(&self, tag: &str) -> SideOutput<B> {
        let queue = Rc::new(RefCell::new(Vec::new()));
        self.queues.borrow_mut().push((tag.to_owned(), queue.clone()));
        SideOutput(queue)
    }
}

/// The buffer of one side output tag. Its batches are sent after the current operator call returns.
pub struct SideOutput<B>(Rc<RefCell<Vec<B>>>);

impl<B> SideOutput<B> {
    /// Emits a batch.
    pub fn emit(&self, batch: B) {
        self.0.borrow_mut().push(batch);
    }

    /// Takes the emitted batches.
    pub fn take(&self) -> Vec<B> {
        self.0.take()
    }
}
