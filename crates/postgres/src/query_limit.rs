//! Admission control: limits how many statements are planned, how many queries run, and how many
//! subscriptions are open at once. Further statements wait in a FIFO queue.
//!
//! Invariant: an administrator can get one permit beyond each limit, ahead of the queue, so that an
//! overloaded server can still be inspected.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

use crate::error::{Result, error};
use crate::interrupt::Interrupt;

/// How long a statement may wait for a permit.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(60);

/// The queue timeout for subscriptions. It is just long enough for a closed subscription to release its
/// permit.
const SUBSCRIPTION_QUEUE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a queued statement checks whether it was cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of statements that are parsed and planned at once. Each may build a large tree, on a thread
/// with a large stack.
const MAX_PLANNERS: usize = 4;

/// The limits that all connections of a server share.
pub(crate) struct Admission {
    pub(crate) planners: Arc<QueryLimiter>,
    pub(crate) queries: Arc<QueryLimiter>,
    /// The limiter for subscriptions. Subscriptions are unbounded, so they must not use up the permits for
    /// queries.
    pub(crate) subscriptions: Arc<QueryLimiter>,
}

impl Admission {
    pub(crate) fn new(max_queries: usize) -> Self {
        let limiter = |max, timeout, message| {
            Arc::new(QueryLimiter {
                max_running: max,
                timeout,
                timeout_message: message,
                queue: Mutex::default(),
            })
        };
        let limit = format!("sql.postgres.max-queries is {max_queries}");
        let waited = format!("timed out after {} s in the queue", QUEUE_TIMEOUT.as_secs());
        Self {
            planners: limiter(
                MAX_PLANNERS,
                QUEUE_TIMEOUT,
                format!("too many statements are being planned, and this one {waited}; retry"),
            ),
            queries: limiter(
                max_queries,
                QUEUE_TIMEOUT,
                format!("too many queries: {limit}, and this query {waited}"),
            ),
            subscriptions: limiter(
                max_queries,
                SUBSCRIPTION_QUEUE_TIMEOUT,
                format!("too many subscriptions: {limit}; close one, or raise the limit"),
            ),
        }
    }
}

#[derive(Default)]
struct Queue {
    running: usize,
    waiting: VecDeque<Arc<Condvar>>,
}

pub(crate) struct QueryLimiter {
    max_running: usize,
    timeout: Duration,
    /// The error message for a queue timeout.
    timeout_message: String,
    queue: Mutex<Queue>,
}

/// Permission to run one statement, released on drop.
pub(crate) struct QueryPermit(Arc<QueryLimiter>);

impl QueryLimiter {
    pub(crate) fn has_waiters(&self) -> bool {
        !self.queue.lock().waiting.is_empty()
    }

    /// Waits for a permit, until the statement is interrupted or the queue's timeout has passed.
    pub(crate) fn acquire(self: &Arc<Self>, interrupt: &Interrupt) -> Result<QueryPermit> {
        let wakeup = Arc::new(Condvar::new());
        let started_at = Instant::now();
        let has_reserve = interrupt.may_use_admin_reserve();

        let mut queue = self.queue.lock();
        queue.waiting.push_back(wakeup.clone());

        let admission = loop {
            let is_first = queue.waiting.front().is_some_and(|first| Arc::ptr_eq(first, &wakeup));
            if (is_first || has_reserve) && queue.running < self.max_running + usize::from(has_reserve) {
                queue.running += 1;
                break Ok(());
            }
            if started_at.elapsed() >= self.timeout {
                break Err(error("53400", &self.timeout_message));
            }
            if let Err(error) = interrupt.check() {
                break Err(error);
            }
            wakeup.wait_for(&mut queue, POLL_INTERVAL);
        };

        queue.waiting.retain(|other| !Arc::ptr_eq(other, &wakeup));
        // Wake the next waiting query, which may now be able to run.
        if let Some(next) = queue.waiting.front() {
            next.notify_one();
        }
        admission.map(|()| QueryPermit(self.clone()))
    }
}

impl Drop for QueryPermit {
    fn drop(&mut self) {
        let mut queue = self.0.queue.lock();
        queue.running -= 1;
        if let Some(next) = queue.waiting.front() {
            next.notify_one();
        }
    }
}
