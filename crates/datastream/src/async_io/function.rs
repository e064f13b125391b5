//! The `AsyncFunction` trait, and its adapter for closures.

use std::future::Future;

use crate::Data;
use crate::error::Result;
use crate::process::TaskInfo;

/// An asynchronous request for each record, such as a lookup in an external service. The calls of a subtask
/// share one function and run concurrently, so mutable data needs a lock or an atomic. Calls run on a small
/// thread pool and must not block.
pub trait AsyncFunction<I>: Clone + Send + Sync + 'static {
    /// The type of the output records.
    type Out: Data;

    /// Called once in each subtask, before the first record, inside a tokio runtime. Create shared clients
    /// here.
    ///
    /// # Errors
    /// Any error fails the task.
    fn open(&mut self, info: &TaskInfo) -> Result {
        let _ = info;
        Ok(())
    }

    /// Performs the request for one record. Implement it as an `async fn`.
    ///
    /// # Errors
    /// An error fails the task, unless the retry strategy retries the call.
    fn async_invoke(&self, value: I) -> impl Future<Output = Result<Vec<Self::Out>>> + Send;

    /// Returns the records to emit when a call has timed out. The call's future has been dropped. Must not
    /// block.
    ///
    /// # Errors
    /// Any error fails the task. The default implementation always fails.
    fn timeout(&self, value: I) -> Result<Vec<Self::Out>> {
        let _ = value;
        Err("Async function call has timed out.".into())
    }
}

/// Adapts a closure that returns a future to an [`AsyncFunction`].
#[derive(Clone)]
pub struct AsyncFn<F>(pub F);

impl<I, O, V, Fut, F> AsyncFunction<I> for AsyncFn<F>
where
    I: Data,
    O: Data,
    V: IntoIterator<Item = O>,
    Fut: Future<Output = Result<V>> + Send,
    F: Fn(I) -> Fut + Clone + Send + Sync + 'static,
{
    type Out = O;

    async fn async_invoke(&self, value: I) -> Result<Vec<O>> {
        Ok((self.0)(value).await?.into_iter().collect())
    }
}
