//! A bounded table of outstanding requests to TaskManagers (for logs or query results), with the callers that
//! wait for the responses.
//!
//! Invariant: each caller gets one response, or learns that none will come: the sender is dropped when the
//! TaskManager is lost, or after [`MAX_PENDING`] newer requests.

use std::collections::VecDeque;
use std::sync::mpsc::Sender;

use streamkeeper_dataflow::base::ids::WorkerId;

/// Maximum number of outstanding requests.
const MAX_PENDING: usize = 64;

/// Outstanding requests with responses of type `T`.
pub(crate) struct PendingRequests<T> {
    waiting: VecDeque<(u64, WorkerId, Sender<T>)>,
    next_request_id: u64,
}

impl<T> Default for PendingRequests<T> {
    fn default() -> Self {
        Self { waiting: VecDeque::new(), next_request_id: 0 }
    }
}

impl<T> PendingRequests<T> {
    /// Registers a request and returns its number.
    pub(crate) fn begin(&mut self, worker: WorkerId, reply: Sender<T>) -> u64 {
        if self.waiting.len() >= MAX_PENDING {
            self.waiting.pop_front();
        }
        self.next_request_id += 1;
        self.waiting.push_back((self.next_request_id, worker, reply));
        self.next_request_id
    }

    /// Delivers a TaskManager's response to the waiting caller.
    pub(crate) fn on_response(&mut self, worker: &WorkerId, number: u64, reply: T) {
        let index = self
            .waiting
            .iter()
            .position(|(request_number, target, _)| *request_number == number && target == worker);
        if let Some((_, _, reply_sender)) = index.and_then(|index| self.waiting.remove(index)) {
            // Ignore a send error: the caller may have stopped waiting.
            let _ = reply_sender.send(reply);
        }
    }

    /// Drops all outstanding requests to a TaskManager.
    pub(crate) fn drop_requests_to(&mut self, worker: &WorkerId) {
        self.waiting.retain(|(_, target, _)| target != worker);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn request_gets_at_most_one_response_from_its_own_task_manager() {
        let mut requests = PendingRequests::default();
        let mut begin_request = |worker: &str| {
            let (sender, response) = channel();
            (requests.begin(worker.into(), sender), response)
        };

        let (oldest, evicted) = begin_request("a");
        let (first, response) = begin_request("a");
        let (_, dropped) = begin_request("b");
        (2..MAX_PENDING).for_each(|_| drop(begin_request("c")));

        requests.on_response(&"a".into(), oldest, 1);
        requests.on_response(&"b".into(), first, 2);
        requests.on_response(&"a".into(), first, 1);
        requests.drop_requests_to(&"b".into());

        assert_eq!(response.recv(), Ok(1));
        assert!(response.recv().is_err() && dropped.recv().is_err());
        assert!(evicted.recv().is_err(), "the oldest request should be evicted");
    }
}
