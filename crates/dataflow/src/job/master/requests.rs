//! Tracks users' checkpoint, savepoint and stop requests until they get a response.
//!
//! Invariant: a stop request gets its response after the job has ended and all output of the savepoint is
//! committed.

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::Duration;

use super::{Master, StopReason};
use crate::base::error::{Error, TriggerError};
use crate::base::ids::CheckpointId;
use crate::checkpoint::coordinator::Event;
use crate::checkpoint::requests::{Request, RequestId};
use crate::data::element::BarrierKind;
use crate::job::JobStatus;
use crate::job::trigger::{Reply, Trigger};

/// The user requests that are waiting for a response.
#[derive(Default)]
pub(super) struct PendingRequests {
    last_id: RequestId,
    waiting: BTreeMap<RequestId, (Trigger, Reply)>,
    /// A stop request whose savepoint is complete, and which waits for the job to end.
    completed_stop: Option<(CheckpointId, Reply)>,
}

impl Master {
    pub(super) fn on_trigger(&mut self, trigger: Trigger, reply: Reply) -> Option<StopReason> {
        self.request(trigger.kind(), trigger, reply)
    }

    pub(super) fn on_aligned_checkpoint(&mut self, reply: Reply) -> Option<StopReason> {
        let may_overtake = !self.graph.stays
            && self.graph.pacing().is_some_and(|plan| plan.is_enabled(true) && plan.allows_overtaking());
        let kind = if may_overtake { BarrierKind::Reconfigure } else { BarrierKind::Checkpoint };
        self.request(kind, Trigger::Checkpoint, reply)
    }

    pub(super) fn on_hold(
        &mut self,
        duration: Duration,
        reply: &mpsc::Sender<CheckpointId>,
    ) -> Option<StopReason> {
        let duration_ms = i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
        let next = self.coordinator.hold_until(self.clock.steady_ms().saturating_add(duration_ms));
        // A failed send only means that the caller has stopped waiting.
        let _ = reply.send(next);
        self.step_coordinator(Event::Tick)
    }

    fn request(&mut self, kind: BarrierKind, trigger: Trigger, reply: Reply) -> Option<StopReason> {
        self.requests.last_id += 1;
        let id = self.requests.last_id;
        let savepoint = trigger.savepoint().map(|path| path.display().to_string());
        let request = Request { id, kind, savepoint };
        self.requests.waiting.insert(id, (trigger, reply));
        self.step_coordinator(Event::Requested(request))
    }

    pub(super) fn respond(&mut self, request: RequestId, response: Result<CheckpointId, TriggerError>) {
        match (self.requests.waiting.remove(&request), response) {
            (Some((Trigger::Stop { .. }, reply)), Ok(checkpoint)) => {
                self.requests.completed_stop = Some((checkpoint, reply));
            }
            (Some((_, reply)), response) => reply.send(response),
            (None, _) => {}
        }
    }

    /// Responds to a pending stop request when the master ends. Other requests fail when their replies are
    /// dropped.
    pub(super) fn respond_to_stop(&mut self, result: &Result<JobStatus, Error>) {
        if let Some((checkpoint, reply)) = self.requests.completed_stop.take() {
            match result {
                Ok(JobStatus::Finished) => reply.send(Ok(checkpoint)),
                Err(error) => reply.send(Err(error.to_string().into())),
                Ok(_) => drop(reply),
            }
        }
    }
}
