//! Measures the idle time of a job's busiest task in this process. A job whose busiest task is never idle is
//! still catching up with its input.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::metrics::{TaskActivity, TaskMetrics};

/// The running tasks, by their job's checkpoint chain and a serial number.
static TASKS: Mutex<BTreeMap<(String, u64), Arc<TaskLoad>>> = Mutex::new(BTreeMap::new());

struct TaskLoad {
    metrics: Arc<TaskMetrics>,
    is_fetching: AtomicBool,
}

/// Makes a task visible to the [`IdleTimeMeter`]s of its job until it is dropped.
pub(crate) struct MeteredTask {
    key: (String, u64),
    load: Arc<TaskLoad>,
}

impl MeteredTask {
    pub(crate) fn register(chain_id: &str, metrics: Arc<TaskMetrics>) -> Self {
        static NEXT_SERIAL: AtomicU64 = AtomicU64::new(0);
        let key = (chain_id.to_owned(), NEXT_SERIAL.fetch_add(1, Ordering::Relaxed));
        let load = Arc::new(TaskLoad { metrics, is_fetching: AtomicBool::new(false) });
        TASKS.lock().insert(key.clone(), Arc::clone(&load));
        Self { key, load }
    }

    /// Sets whether a source waits for records that are known to exist. Such a wait is not idle time.
    pub(crate) fn set_fetching(&self, is_fetching: bool) {
        self.load.is_fetching.store(is_fetching, Ordering::Relaxed);
    }
}

impl Drop for MeteredTask {
    fn drop(&mut self) {
        TASKS.lock().remove(&self.key);
    }
}

/// Samples the idle time of a job's tasks in this process.
#[derive(Debug, Default)]
pub(crate) struct IdleTimeMeter {
    chain_id: String,
    /// The total idle time of each task at the previous sample.
    totals: BTreeMap<u64, Duration>,
}

impl IdleTimeMeter {
    /// Creates a meter for the job whose run is identified by `chain_id`.
    pub(crate) fn new(chain_id: &str) -> Self {
        Self { chain_id: chain_id.to_owned(), totals: BTreeMap::new() }
    }

    /// The minimum idle time of any task since the previous sample. `None` if the job has no tasks.
    pub(crate) fn sample(&mut self) -> Option<Duration> {
        let previous = std::mem::take(&mut self.totals);
        let job_keys = (self.chain_id.clone(), 0)..=(self.chain_id.clone(), u64::MAX);
        let tasks = TASKS.lock();
        let idle_times = tasks.range(job_keys).map(|((_, serial), task)| {
            let total = task.metrics.time.on(TaskActivity::Idle);
            self.totals.insert(*serial, total);
            match previous.get(serial) {
                Some(before) if !task.is_fetching.load(Ordering::Relaxed) => total.saturating_sub(*before),
                _ => Duration::ZERO,
            }
        });
        idle_times.min()
    }
}
