//! The queue of user-requested checkpoints and savepoints that have not been triggered yet. It does no I/O.
//!
//! Invariants: at most [`MAX_REQUESTS`] requests are queued. Each request gets exactly one response: its
//! checkpoint, or the reason for the failure.

use std::collections::VecDeque;

use crate::checkpoint::coordinator::Effect;
use crate::data::element::BarrierKind;

/// Maximum number of queued requests. Further requests are rejected.
pub const MAX_REQUESTS: usize = 16;

/// Identifies a request to the caller that made it.
pub type RequestId = u64;

/// A user's request for a checkpoint, a savepoint, or a stop with a savepoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// Correlates the response with this request.
    pub id: RequestId,
    /// The kind of checkpoint that is requested.
    pub kind: BarrierKind,
    /// The directory of a savepoint.
    pub savepoint: Option<String>,
}

/// The queued requests, in arrival order.
#[derive(Debug, Default)]
pub(super) struct RequestQueue(VecDeque<Request>);

impl RequestQueue {
    /// Enqueues a request. Returns a rejection if the queue is full.
    pub(super) fn add(&mut self, request: Request) -> Option<Effect> {
        if self.0.len() >= MAX_REQUESTS {
            let reason =
                format!("{MAX_REQUESTS} savepoint and checkpoint requests are already queued; retry later");
            return Some(Effect::Answered(request.id, Err(reason.into())));
        }
        self.0.push_back(request);
        None
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn next(&mut self) -> Option<Request> {
        self.0.pop_front()
    }

    /// Like [`Self::next`], but takes only checkpoint and rescale requests. Other requests, which need an
    /// aligned barrier, stay in the queue.
    pub(super) fn next_checkpoint(&mut self) -> Option<Request> {
        let may_overtake =
            |request: &Request| matches!(request.kind, BarrierKind::Checkpoint | BarrierKind::Rescale);
        self.0.remove(self.0.iter().position(may_overtake)?)
    }

    /// Rejects all queued requests.
    pub(super) fn reject_all(&mut self, reason: &str, effects: &mut Vec<Effect>) {
        effects.extend(self.0.drain(..).map(|request| Effect::Answered(request.id, Err(reason.into()))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_queue_is_fifo_and_bounded() {
        let request = |id| Request { id, kind: BarrierKind::Savepoint, savepoint: Some("d".into()) };
        let mut requests = RequestQueue::default();
        let limit = MAX_REQUESTS as u64;
        assert!((0..limit).all(|id| requests.add(request(id)).is_none()));
        assert!(matches!(requests.add(request(limit)), Some(Effect::Answered(id, Err(_))) if id == limit));
        assert_eq!(requests.next(), Some(request(0)));
        let mut effects = Vec::new();
        requests.reject_all("no", &mut effects);
        assert_eq!(effects.len(), MAX_REQUESTS - 1);
        assert_eq!((effects.first(), requests.next()), (Some(&Effect::Answered(1, Err("no".into()))), None));
    }
}
