//! Limits the number of concurrent queries. Further queries wait in a FIFO queue.

use std::collections::VecDeque;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use crate::error::{Result, error};
use crate::lock;

/// How long a query may wait for a permit, and how often the server checks meanwhile whether the client is
/// still waiting.
const QUEUE_TIMEOUT_AND_POLL: (Duration, Duration) = (Duration::from_secs(60), Duration::from_millis(200));

#[derive(Default)]
struct Queue {
    running: usize,
    waiting: VecDeque<Arc<Condvar>>,
}

pub(crate) struct QueryLimiter {
    most: usize,
    queue: Mutex<Queue>,
}

/// Permission to run one query, released on drop.
pub(crate) struct QueryPermit(Arc<QueryLimiter>);

impl QueryLimiter {
    pub(crate) fn new(most: usize) -> Self {
        Self { most, queue: Mutex::default() }
    }

    /// Whether somebody waits.
    pub(crate) fn are_wanted(&self) -> bool {
        !lock(&self.queue).waiting.is_empty()
    }

    /// Waits for one, until `check` fails.
    pub(crate) fn take(self: &Arc<Self>, check: &dyn Fn() -> Result<()>) -> Result<QueryPermit> {
        let (turn, began, mut queue) = (Arc::new(Condvar::new()), Instant::now(), lock(&self.queue));
        queue.waiting.push_back(turn.clone());
        let taken = loop {
            if queue.running < self.most
                && queue.waiting.front().is_some_and(|first| Arc::ptr_eq(first, &turn))
            {
                queue.running += 1;
                break Ok(());
            }
            if began.elapsed() > QUEUE_TIMEOUT_AND_POLL.0 {
                let (most, seconds) = (self.most, QUEUE_TIMEOUT_AND_POLL.0.as_secs());
                break Err(error(
                    "53400",
                    format!(
                        "too many queries: sql.postgres.max-queries is {most}, and this query timed \
                         out after {seconds} s in the queue"
                    ),
                ));
            }
            if let Err(error) = check() {
                break Err(error);
            }
            queue =
                turn.wait_timeout(queue, QUEUE_TIMEOUT_AND_POLL.1).unwrap_or_else(PoisonError::into_inner).0;
        };
        queue.waiting.retain(|other| !Arc::ptr_eq(other, &turn));
        queue.waiting.front().into_iter().for_each(|next| next.notify_one());
        taken.map(|()| QueryPermit(self.clone()))
    }
}

impl Drop for QueryPermit {
    fn drop(&mut self) {
        let mut queue = lock(&self.0.queue);
        queue.running -= 1;
        queue.waiting.front().into_iter().for_each(|next| next.notify_one());
    }
}
