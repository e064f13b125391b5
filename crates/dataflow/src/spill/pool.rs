//! The threads that all stores of a job share. An idle job has none.
//!
//! Jobs share no threads, because a step can block on its job's checkpoint storage.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::num::NonZeroUsize;
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::base::concurrent::map_concurrently;
use crate::base::error::OperatorResult;

const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The number of requests that one read sends to checkpoint storage at a time.
const MAX_CONCURRENT_REQUESTS: usize = 32;

/// Large requests are limited to about this many bytes in flight, but not below [`MIN_CONCURRENT_REQUESTS`].
/// Later requests then reuse the buffers of earlier ones, whereas fresh memory costs more CPU than the transfer.
const MAX_BYTES_IN_FLIGHT: u64 = 1 << 20;
const MIN_CONCURRENT_REQUESTS: usize = 6;

/// A pool has up to one thread per core. Small machines get more, because the threads also wait for I/O.
pub(super) static MAX_THREADS: LazyLock<usize> =
    LazyLock::new(|| thread::available_parallelism().map_or(1, NonZeroUsize::get).max(4));

/// Takes one bounded step, and returns whether there is more to do. It must not panic.
type Work = Box<dyn FnMut() -> bool + Send>;

/// The thread pools of one job.
#[derive(Debug)]
pub(super) struct Pools {
    pub(super) flush: Arc<Pool>,
    pub(super) merge: Arc<Pool>,
    pub(super) download: Arc<Pool>,
}

impl Pools {
    pub(super) fn new() -> Self {
        Self {
            flush: Pool::new("state-flush"),
            merge: Pool::new("state-merge"),
            download: Pool::new("state-download"),
        }
    }
}

/// A thread pool that runs the steps of its work items round-robin.
pub(super) struct Pool {
    thread_name: &'static str,
    queue: Mutex<Queue>,
    has_work: Condvar,
}

struct Queue {
    work: VecDeque<Work>,
    thread_count: usize,
    idle_count: usize,
}

impl Pool {
    fn new(thread_name: &'static str) -> Arc<Self> {
        let queue = Queue { work: VecDeque::new(), thread_count: 0, idle_count: 0 };
        Arc::new(Self { thread_name, queue: Mutex::new(queue), has_work: Condvar::new() })
    }

    /// Fails if the pool has no thread, and cannot start one.
    pub(super) fn submit(self: &Arc<Self>, work: Work) -> io::Result<()> {
        let mut queue = self.queue.lock();
        if queue.idle_count <= queue.work.len() && queue.thread_count < *MAX_THREADS {
            let pool = Arc::clone(self);
            match thread::Builder::new().name(self.thread_name.into()).spawn(move || pool.run()) {
                Ok(_) => queue.thread_count += 1,
                Err(error) if queue.thread_count == 0 => return Err(error),
                Err(error) => tracing::debug!("cannot start another {} thread: {error}", self.thread_name),
            }
        }
        queue.work.push_back(work);
        self.has_work.notify_one();
        Ok(())
    }

    fn run(&self) {
        while let Some(mut work) = self.next_work() {
            if work() {
                self.queue.lock().work.push_back(work);
            }
        }
    }

    /// Waits for work. After `None`, the thread no longer counts, and must exit.
    fn next_work(&self) -> Option<Work> {
        let mut queue = self.queue.lock();
        queue.idle_count += 1;
        self.has_work.wait_while_for(&mut queue, |queue| queue.work.is_empty(), IDLE_TIMEOUT);
        queue.idle_count -= 1;
        if queue.work.is_empty() {
            queue.thread_count -= 1;
        }
        queue.work.pop_front()
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("thread_name", &self.thread_name).finish_non_exhaustive()
    }
}

/// Runs blocking requests concurrently, and returns their results in order. None starts after a failure.
pub(super) fn fetch_all<T: Sync, R: Send>(
    requests: &[T],
    fetch: impl Fn(&T) -> OperatorResult<R> + Sync,
) -> OperatorResult<Vec<R>> {
    map_concurrently("state-fetch", MAX_CONCURRENT_REQUESTS, requests, fetch)
}

/// Like [`fetch_all`], for requests that drop their responses, which have `total_bytes` in all.
pub(super) fn fetch_and_drop<T: Sync>(
    requests: &[T],
    total_bytes: u64,
    fetch: impl Fn(&T) -> OperatorResult<()> + Sync,
) -> OperatorResult<()> {
    let concurrency = (MAX_BYTES_IN_FLIGHT * requests.len() as u64 / total_bytes.max(1)) as usize;
    let concurrency = concurrency.clamp(MIN_CONCURRENT_REQUESTS, MAX_CONCURRENT_REQUESTS);
    map_concurrently("state-fetch", concurrency, requests, fetch).map(drop)
}
