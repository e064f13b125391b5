//! Ties the instances of Python and Java UDFs to the task that calls them.
//!
//! A task leases one worker per language at its first call. The worker creates and opens an instance for each
//! call site. When the task's last SQL operator is dropped, the worker closes them and returns to its pool.
//!
//! Invariant: an instance sees the rows of one call site in one attempt of one subtask, in order. A call
//! outside of a task, such as in VALUES, has an instance for that call alone.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::sync::atomic::{AtomicU64, Ordering};

use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::notice;
use streamkeeper_diagnostics::WarningKind;

use super::worker::{Failure, RequestPurpose, Worker, WorkerPool};
use crate::expr::EvalError;

thread_local! {
    static CURRENT: RefCell<Weak<TaskWorkers>> = const { RefCell::new(Weak::new()) };
}

/// Allocates an identifier for a call site, encoded for use in requests.
pub(super) fn new_call_site() -> [u8; 8] {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    NEXT.fetch_add(1, Ordering::Relaxed).to_le_bytes()
}

/// The task information that a UDF can read from its context.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Subtask {
    index: usize,
    parallelism: usize,
    max_parallelism: u16,
    attempt: u32,
}

/// The workers that a task has leased. Each of its SQL operators holds a reference.
pub struct TaskWorkers {
    name: String,
    subtask: Subtask,
    leases: RefCell<Vec<Lease>>,
}

impl TaskWorkers {
    /// Returns the workers of this thread's task. Called when an operator is opened or reassigned.
    pub fn enter(context: &OperatorContext) -> Rc<Self> {
        let OperatorContext { subtask: index, parallelism, max_parallelism, attempt, .. } = *context;
        let subtask = Subtask { index, parallelism, max_parallelism, attempt };
        let current = CURRENT.with_borrow(Weak::upgrade).filter(|current| current.subtask == subtask);
        current.unwrap_or_else(|| {
            let workers = Rc::new(Self { name: context.name.clone(), subtask, leases: RefCell::default() });
            CURRENT.set(Rc::downgrade(&workers));
            workers
        })
    }

    fn detached() -> Rc<Self> {
        let subtask = Subtask { index: 0, parallelism: 1, max_parallelism: 1, attempt: 0 };
        Rc::new(Self { name: "Values".to_owned(), subtask, leases: RefCell::default() })
    }

    fn call(
        &self,
        pool: &WorkerPool,
        start: impl FnOnce() -> Result<Worker, String>,
        tag: u8,
        content: &[&[u8]],
    ) -> Result<Vec<u8>, Failure> {
        let mut leases = self.leases.borrow_mut();
        let at = match leases.iter().position(|lease| lease.pool.is_same_pool(pool)) {
            Some(at) => at,
            None => {
                leases.push(self.lease(pool, start)?);
                leases.len() - 1
            }
        };
        leases[at].request(tag, content)
    }

    fn lease(
        &self,
        pool: &WorkerPool,
        start: impl FnOnce() -> Result<Worker, String>,
    ) -> Result<Lease, Failure> {
        let mut worker = pool.take_idle().map_or_else(start, Ok).map_err(Failure::Worker)?;
        let Subtask { index, parallelism, max_parallelism, attempt } = self.subtask;
        let task = format!("{index}\n{parallelism}\n{max_parallelism}\n{attempt}\n{}", self.name);
        // Send this as a planning request, because the call timeout may be too short for a new worker's
        // startup.
        worker.request(RequestPurpose::Planning, b'T', &[task.as_bytes()])?;
        Ok(Lease { pool: pool.clone(), worker, has_failed: false })
    }
}

impl Drop for TaskWorkers {
    fn drop(&mut self) {
        self.leases.get_mut().drain(..).for_each(Lease::close_and_release);
    }
}

/// Sends a request to the worker that this thread's task has leased from `pool`.
pub(super) fn call(
    pool: &WorkerPool,
    start: impl FnOnce() -> Result<Worker, String>,
    tag: u8,
    content: &[&[u8]],
) -> Result<Vec<u8>, EvalError> {
    if let Some(task) = CURRENT.with_borrow(Weak::upgrade) {
        return Ok(task.call(pool, start, tag, content)?);
    }
    // No restart strategy applies outside of a task.
    TaskWorkers::detached().call(pool, start, tag, content).map_err(|failure| match failure {
        Failure::BadRow(text) => EvalError::new(text),
        Failure::Function(text) | Failure::Worker(text) => EvalError::aborted(text),
    })
}

struct Lease {
    pool: WorkerPool,
    worker: Worker,
    /// Whether a request has failed. If so, the next attempt gets a new process, because this one may be out
    /// of memory or otherwise unusable.
    has_failed: bool,
}

impl Lease {
    fn request(&mut self, tag: u8, content: &[&[u8]]) -> Result<Vec<u8>, Failure> {
        let response = self.worker.request(RequestPurpose::Rows, tag, content);
        self.has_failed |= response.is_err();
        response
    }

    /// Closes the task's UDF instances, and returns the worker to its pool unless a request failed. The
    /// task's output may already be committed, so a failure is only a warning.
    fn close_and_release(mut self) {
        if !self.worker.is_alive() {
            return;
        }
        if let Err(failure) = self.request(b'X', &[]) {
            notice::warn(
                WarningKind::NoEffect,
                format_args!("a UDF failed in close(): {}", EvalError::from(failure)),
            );
        }
        if !self.has_failed {
            self.pool.put_back(self.worker);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operators_of_one_attempt_share_their_workers() {
        let context = OperatorContext::detached("calc", 0, 2);
        let first = TaskWorkers::enter(&context);
        let second = TaskWorkers::enter(&context);
        assert!(Rc::ptr_eq(&first, &second));
        let rescaled = TaskWorkers::enter(&OperatorContext::detached("calc", 0, 3));
        assert!(!Rc::ptr_eq(&first, &rescaled));
    }

    #[test]
    fn each_error_retains_its_own_kind_whatever_was_raised_or_discarded_since() {
        let _task = TaskWorkers::enter(&OperatorContext::detached("calc", 0, 1));
        let lost = call(&WorkerPool::default(), || Err("no process".to_owned()), b'C', &[]).unwrap_err();
        let errors = [
            EvalError::new("division by zero"),
            Failure::BadRow("ValueError".to_owned()).into(),
            lost,
            EvalError::aborted("cancelled"),
        ];

        let failures = errors.map(|error| error.context("f").into_task_failure());
        let kinds = failures.map(|failure| (failure.is_bad_row(), failure.is_recoverable()));
        assert_eq!(kinds, [(true, false), (true, true), (false, true), (false, false)]);
    }
}
