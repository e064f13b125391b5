//! The leader's thread pool for blocking work: ZooKeeper, disk and database calls, and planning.
//!
//! Invariant: the work of one job runs in order, and does not wait for the work of other jobs.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;

/// A closure that may block.
type BlockingWork = Box<dyn FnOnce() + Send>;

/// Maximum number of jobs whose work runs concurrently. If that many hang, the others wait.
const MAX_THREADS: usize = 32;

/// Runs each job's work sequentially. Threads exit when they run out of work.
#[derive(Default)]
pub(crate) struct IoExecutor(Arc<Mutex<WorkQueues>>);

#[derive(Default)]
struct WorkQueues {
    /// The queued work by job. Each job in this map has a thread, or is waiting for one.
    jobs: BTreeMap<JobId, VecDeque<BlockingWork>>,
    waiting_jobs: VecDeque<JobId>,
    thread_count: usize,
}

impl WorkQueues {
    /// Dequeues a job's next work item. Removes the job if its queue is empty.
    fn next_work(&mut self, job: JobId) -> Option<BlockingWork> {
        let next = self.jobs.get_mut(&job).and_then(VecDeque::pop_front);
        if next.is_none() {
            self.jobs.remove(&job);
        }
        next
    }

    /// Dequeues the next waiting job. On `None`, the calling thread must exit.
    fn next_job(&mut self) -> Option<JobId> {
        let next = self.waiting_jobs.pop_front();
        self.thread_count -= usize::from(next.is_none());
        next
    }
}

impl IoExecutor {
    /// Queues `work` after the job's earlier work.
    pub(crate) fn run(&self, job: JobId, work: impl FnOnce() + Send + 'static) {
        let queues = &self.0;
        {
            let mut queues = queues.lock();
            match queues.jobs.entry(job) {
                Entry::Occupied(mut queue) => return queue.get_mut().push_back(Box::new(work)),
                Entry::Vacant(queue) => {
                    queue.insert(VecDeque::from([Box::new(work) as BlockingWork]));
                }
            }
            queues.waiting_jobs.push_back(job);
            if queues.thread_count >= MAX_THREADS {
                return;
            }
            queues.thread_count += 1;
        }
        let shared = queues.clone();
        let thread = std::thread::Builder::new().name("jobmanager-io".into()).spawn(move || serve(&shared));
        if let Err(error) = thread {
            warn!(Speed, "cannot start an I/O thread, so the work runs on the calling thread: {error}");
            serve(queues);
        }
    }
}

fn serve(queues: &Mutex<WorkQueues>) {
    loop {
        let Some(job) = queues.lock().next_job() else { return };
        loop {
            let Some(work) = queues.lock().next_work(job) else { break };
            if catch_unwind(AssertUnwindSafe(work)).is_err() {
                tracing::error!(%job, "background work for the job panicked");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    #[test]
    fn blocked_work_of_one_job_does_not_block_other_jobs() {
        let executor = IoExecutor::default();
        let (release, blocked) = mpsc::channel::<()>();
        let (sender, receiver) = mpsc::channel();
        let [stuck, other] = [1, 2].map(|n| JobId([n; 16]));

        executor.run(stuck, move || {
            let _ = blocked.recv();
        });

        let send = |what: &'static str| {
            let sender = sender.clone();
            move || {
                let _ = sender.send(what);
            }
        };
        executor.run(stuck, send("after it"));
        executor.run(other, send("first"));
        executor.run(other, || panic!("at the disco"));
        executor.run(other, send("second"));

        assert_eq!((receiver.recv(), receiver.recv()), (Ok("first"), Ok("second")));
        drop(release);
        assert_eq!(receiver.recv(), Ok("after it"));
    }
}
