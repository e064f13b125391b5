//! A task's mailbox: commands from the JobManager, which the task handles between two elements.
//!
//! Invariant: mail is handled in the order in which it was sent. A split assigned after a checkpoint was
//! triggered is therefore in the enumerator's snapshot or in the reader's, never in both.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;

use crate::api::interrupt::control::TaskControl;
use crate::api::source::Assignment;
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::data::element::Barrier;
use crate::processing::pacing::Position;
use crate::task::Reassignment;

/// A command to a task.
#[derive(Debug)]
pub(crate) enum Mail {
    /// To a source: snapshot and send this barrier.
    Trigger(Barrier),
    /// To a task that reads channels: this barrier was triggered, and will arrive on the channels.
    Announce(Barrier),
    /// To a task in a region with a [fence](crate::graph::fence): its new position, or `None` if it is
    /// lifted.
    MoveFence(Option<Position>),
    /// To a source: the response to its split request.
    Assign(Assignment),
    /// To a source with watermark alignment: the maximum allowed watermark.
    LimitWatermark(Timestamp),
    /// The checkpoint is durable.
    CheckpointComplete(CheckpointId),
    /// This checkpoint and all earlier ones are aborted: stop waiting for their barriers.
    Aborted(CheckpointId),
    /// To a source: pause or resume reading.
    Pause(bool),
    /// To a task that is paused for a rescale: resume.
    Resume,
    /// To a task that is paused for a rescale: continue as another subtask.
    Reassign(Box<Reassignment>),
    /// The job has ended: exit.
    Exit,
}

/// A task's mailbox.
#[derive(Debug, Default)]
pub(crate) struct Mailbox {
    mail: Mutex<VecDeque<Mail>>,
    pub(crate) control: Arc<TaskControl>,
}

impl Mailbox {
    pub(crate) fn send(&self, mail: Mail) {
        self.mail.lock().push_back(mail);
        self.control.signal().notify();
    }

    /// Takes the next command. A cancelled task gets none, because a checkpoint that completes later must be
    /// committed by another attempt.
    pub(crate) fn take(&self) -> Option<Mail> {
        let mut mail = self.mail.lock();
        if self.control.is_cancelled() { None } else { mail.pop_front() }
    }
}
