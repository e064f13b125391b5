//! Async I/O, as in Flink: concurrent requests to an external system that do not block the task.
//!
//! Futures run on a thread pool that all operators of the process share. The operator starts them, and
//! collects their results between inputs. In-flight records are checkpointed and requested again after a
//! restore, so a call should be idempotent. After rescaling, later records of a key may overtake a record
//! that was in flight.
//!
//! - [`function`]: the user's function
//! - [`retry`]: retry strategies
//! - [`queue`]: the order of results
//! - [`operator`]: the operator
mod function;
mod operator;
mod queue;
mod retry;
pub(crate) mod runtime;

use std::future::Future;
use std::time::Duration;

use crate::Data;
use crate::error::Result;
use crate::stream::DataStream;
use crate::task_input::FromPorts;

use crate::pipeline::{Pipeline, Then};
pub use function::{AsyncFn, AsyncFunction};
pub use operator::AsyncWait;
pub(crate) use operator::STATE_NAME;
pub use queue::OutputMode;
pub use retry::AsyncRetryStrategy;

/// The output stream of an async operator, which starts a new task.
pub type AsyncStream<T, F, O> = DataStream<O, Then<FromPorts<T>, AsyncWait<F, O>>>;

/// Applies an [`AsyncFunction`] to a stream, like Flink's `AsyncDataStream`.
///
/// - `timeout`: the time limit for a record, including retries, after which [`AsyncFunction::timeout`] is
///   called. Zero disables it.
/// - `capacity`: the maximum number of in-flight records per subtask, at least 1. At the limit the operator
///   applies backpressure.
///
/// ```
/// use std::time::Duration;
/// use streamkeeper_datastream::{
///     AsyncDataStream, AsyncFunction, AsyncRetryStrategy, Result, StreamExecutionEnvironment,
/// };
///
/// /// Asks a service for the length of a word.
/// #[derive(Clone)]
/// struct Length;
///
/// impl AsyncFunction<String> for Length {
///     type Out = (String, usize);
///
///     async fn async_invoke(&self, word: String) -> Result<Vec<Self::Out>> {
///         let length = word.len();
///         Ok(vec![(word, length)])
///     }
/// }
///
/// let env = StreamExecutionEnvironment::new();
/// let words = env.from_collection(["to", "be"].map(String::from));
/// let retry = AsyncRetryStrategy::fixed_delay(3, Duration::from_millis(100));
/// let lengths = AsyncDataStream::ordered_wait_with_retry(words, Length, Duration::from_secs(10), 100, retry).collect();
/// env.execute("lengths")?;
/// assert_eq!(lengths.take(), [("to".to_owned(), 2), ("be".to_owned(), 2)]);
/// # Ok::<(), streamkeeper_datastream::Error>(())
/// ```
pub struct AsyncDataStream;

impl AsyncDataStream {
    /// Applies an async function, and emits results as they complete. Results never cross a watermark.
    pub fn unordered_wait<T, P, F>(
        stream: DataStream<T, P>,
        function: F,
        timeout: Duration,
        capacity: usize,
    ) -> AsyncStream<T, F, F::Out>
    where
        T: Data,
        P: Pipeline<Out = T>,
        F: AsyncFunction<T>,
    {
        let retry = AsyncRetryStrategy::no_retry();
        Self::unordered_wait_with_retry(stream, function, timeout, capacity, retry)
    }

    /// Applies an async function, and emits results in input order.
    pub fn ordered_wait<T, P, F>(
        stream: DataStream<T, P>,
        function: F,
        timeout: Duration,
        capacity: usize,
    ) -> AsyncStream<T, F, F::Out>
    where
        T: Data,
        P: Pipeline<Out = T>,
        F: AsyncFunction<T>,
    {
        let retry = AsyncRetryStrategy::no_retry();
        Self::ordered_wait_with_retry(stream, function, timeout, capacity, retry)
    }

    /// Applies an async function with retries, and emits results as they complete. Results never cross a
    /// watermark.
    pub fn unordered_wait_with_retry<T, P, F>(
        stream: DataStream<T, P>,
        function: F,
        timeout: Duration,
        capacity: usize,
        retry: AsyncRetryStrategy<F::Out>,
    ) -> AsyncStream<T, F, F::Out>
    where
        T: Data,
        P: Pipeline<Out = T>,
        F: AsyncFunction<T>,
    {
        stream.async_wait(AsyncWait::new(function, OutputMode::Unordered, timeout, capacity, retry))
    }

    /// Applies an async function with retries, and emits results in input order.
    pub fn ordered_wait_with_retry<T, P, F>(
        stream: DataStream<T, P>,
        function: F,
        timeout: Duration,
        capacity: usize,
        retry: AsyncRetryStrategy<F::Out>,
    ) -> AsyncStream<T, F, F::Out>
    where
        T: Data,
        P: Pipeline<Out = T>,
        F: AsyncFunction<T>,
    {
        stream.async_wait(AsyncWait::new(function, OutputMode::Ordered, timeout, capacity, retry))
    }
}

impl<T: Data, P: Pipeline<Out = T>> DataStream<T, P> {
    /// Starts a new task with the async operator, because only a task's first operator can pause its input.
    fn async_wait<F: AsyncFunction<T>>(self, stage: AsyncWait<F, F::Out>) -> AsyncStream<T, F, F::Out> {
        if stage.capacity == 0 {
            self.topology.reject("the capacity of an async operator must be at least 1, but it is 0".into());
        }
        self.shared().then("async wait operator", stage)
    }

    /// Calls an async closure for each record, and emits results as they complete. Results never cross a
    /// watermark. [`AsyncDataStream`] explains `timeout` and `capacity`, and accepts functions that hold a
    /// client or handle timeouts.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let env = StreamExecutionEnvironment::new();
    /// let doubled = env
    ///     .from_collection([1, 2])
    ///     .unordered_wait(|n| async move { Ok([n, n * 2]) }, Duration::from_secs(1), 10)
    ///     .collect();
    /// env.execute("double")?;
    /// let mut doubled = doubled.take();
    /// doubled.sort();
    /// assert_eq!(doubled, [1, 2, 2, 4]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn unordered_wait<O, V, Fut, F>(
        self,
        function: F,
        timeout: Duration,
        capacity: usize,
    ) -> AsyncStream<T, AsyncFn<F>, O>
    where
        O: Data,
        V: IntoIterator<Item = O>,
        Fut: Future<Output = Result<V>> + Send,
        F: Fn(T) -> Fut + Clone + Send + Sync + 'static,
    {
        AsyncDataStream::unordered_wait(self, AsyncFn(function), timeout, capacity)
    }

    /// Calls an async closure for each record, and emits results in input order. [`AsyncDataStream`] explains
    /// `timeout` and `capacity`.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # use streamkeeper_datastream::StreamExecutionEnvironment;
    /// let env = StreamExecutionEnvironment::new();
    /// let doubled = env
    ///     .from_collection([1, 2, 3])
    ///     .ordered_wait(|n| async move { Ok(Some(n * 2)) }, Duration::from_secs(1), 10)
    ///     .collect();
    /// env.execute("double")?;
    /// assert_eq!(doubled.take(), [2, 4, 6]);
    /// # Ok::<(), streamkeeper_datastream::Error>(())
    /// ```
    pub fn ordered_wait<O, V, Fut, F>(
        self,
        function: F,
        timeout: Duration,
        capacity: usize,
    ) -> AsyncStream<T, AsyncFn<F>, O>
    where
        O: Data,
        V: IntoIterator<Item = O>,
        Fut: Future<Output = Result<V>> + Send,
        F: Fn(T) -> Fut + Clone + Send + Sync + 'static,
    {
        AsyncDataStream::ordered_wait(self, AsyncFn(function), timeout, capacity)
    }
}
