//! User-defined metrics, for any function. They appear with the task's metrics in the REST API, in the web
//! UI, and at `/metrics` for Prometheus.
//!
//! ```
//! use streamkeeper_datastream::StreamExecutionEnvironment;
//! use streamkeeper_datastream::metrics::Counter;
//!
//! let env = StreamExecutionEnvironment::new();
//! let long = Counter::new("longWords");
//! env.from_collection(["to", "be", "continued"].map(String::from))
//!     .inspect(move |word| long.add(u64::from(word.len() > 5)))
//!     .discard();
//! let job = env.execute_async("words")?;
//! let tasks = job.vertices();
//! job.wait().expect("it finishes");
//! assert_eq!(tasks[0].subtasks[0].own.snapshot(), [("longWords".to_owned(), 1.0)]);
//! # Ok::<(), streamkeeper_datastream::Error>(())
//! ```
//!
//! A metric is scoped to the subtask that runs the function. Functions of one task that use the same name
//! share a metric. Updates inside the calls of an [`AsyncFunction`](crate::AsyncFunction) happen on other
//! threads, and are not reported.

use std::cell::RefCell;
use std::fmt;
use std::sync::{Arc, OnceLock};

use streamkeeper_dataflow::monitoring::metrics::{self, TaskMetrics};
use streamkeeper_dataflow::monitoring::user_metrics;

thread_local! {
    /// The metrics of the task that runs on this thread.
    static TASK_METRICS: RefCell<Option<Arc<TaskMetrics>>> = const { RefCell::new(None) };
}

/// Attributes this thread's subsequent metric updates to `task`.
pub(crate) fn set_current_task(task: &Arc<TaskMetrics>) {
    TASK_METRICS.set(Some(task.clone()));
}

macro_rules! metric {
    ($(#[$doc:meta])* $name:ident: $inner:ty, $getter:ident) => {
        $(#[$doc])*
        pub struct $name {
            name: Arc<str>,
            /// The subtask's metric, looked up on first use. A clone looks it up again, because it may belong
            /// to another subtask.
            resolved: OnceLock<Arc<$inner>>,
        }

        impl $name {
            /// Creates a metric with the given name.
            pub fn new(name: &str) -> Self {
                Self { name: name.into(), resolved: OnceLock::new() }
            }

            #[inline]
            fn resolve(&self) -> &$inner {
                self.resolved.get_or_init(|| {
                    TASK_METRICS.with_borrow(|task| task.as_ref().map(|task| task.own.$getter(&self.name))).unwrap_or_default()
                })
            }
        }

        impl Clone for $name {
            fn clone(&self) -> Self {
                Self { name: self.name.clone(), resolved: OnceLock::new() }
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({})", stringify!($name), self.name)
            }
        }
    };
}

metric! {
    /// A metric that counts upwards.
    Counter: metrics::Counter, counter
}

impl Counter {
    /// Increments the counter by 1.
    #[inline]
    pub fn inc(&self) {
        self.add(1);
    }

    /// Increments the counter by `n`.
    #[inline]
    pub fn add(&self, n: u64) {
        self.resolve().add(n);
    }

    /// Returns this subtask's count.
    pub fn get(&self) -> u64 {
        self.resolve().get()
    }
}

metric! {
    /// A metric that reports the last value set.
    Gauge: user_metrics::Level, level
}

impl Gauge {
    /// Sets the gauge's value.
    #[inline]
    pub fn set(&self, value: f64) {
        self.resolve().set(value);
    }

    /// Returns the value last set in this subtask.
    pub fn get(&self) -> f64 {
        self.resolve().get()
    }
}

metric! {
    /// A metric for a distribution of values. It reports their count, and the median, `p95`, `p99` and
    /// maximum of the latest 1,024.
    Histogram: user_metrics::Histogram, histogram
}

impl Histogram {
    /// Records a value in the histogram.
    #[inline]
    pub fn update(&self, value: f64) {
        self.resolve().update(value);
    }

    /// Returns the quantile `q` (0 to 1) of this subtask's recent values, or `None` if there are none.
    pub fn quantile(&self, q: f64) -> Option<f64> {
        self.resolve().quantile(q)
    }
}
