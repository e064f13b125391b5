//! The tokio runtime for async calls, created on first use.
//!
//! It is separate from the process's other I/O, so a call that wrongly blocks delays only other calls.

use std::any::Any;
use std::future::{Future, poll_fn};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::OnceLock;
use std::task::Poll;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use tokio::runtime::{Builder, Runtime};
use tokio::task::AbortHandle;

const WORKER_THREADS: usize = 2;

/// Returns the shared runtime. Fails only if its threads cannot be spawned.
pub(crate) fn runtime() -> OperatorResult<&'static Runtime> {
    static RUNTIME: OnceLock<Result<Runtime, String>> = OnceLock::new();
    let result = RUNTIME.get_or_init(|| {
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(WORKER_THREADS).thread_name("async-io").enable_all();
        builder.build().map_err(|error| error.to_string())
    });
    result.as_ref().map_err(|error| {
        OperatorError::recoverable(format!("cannot start the thread pool for async calls: {error}"))
    })
}

/// A running call, which is aborted on drop.
pub(super) struct Call(AbortHandle);

impl Call {
    /// Spawns `call`, and passes its result or panic message to `on_complete`.
    pub(super) fn start<T: 'static>(
        call: impl Future<Output = T> + Send + 'static,
        on_complete: impl FnOnce(Result<T, String>) + Send + 'static,
    ) -> OperatorResult<Self> {
        let task = runtime()?.spawn(async move { on_complete(catch_panic(call).await) });
        Ok(Self(task.abort_handle()))
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns the output of `future`, or its panic message.
async fn catch_panic<F: Future>(future: F) -> Result<F::Output, String> {
    let mut future = pin!(future);
    poll_fn(move |context| match catch_unwind(AssertUnwindSafe(|| future.as_mut().poll(context))) {
        Ok(Poll::Pending) => Poll::Pending,
        Ok(Poll::Ready(output)) => Poll::Ready(Ok(output)),
        Err(panic) => Poll::Ready(Err(panic_message(panic.as_ref()))),
    })
    .await
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    text.or_else(|| panic.downcast_ref::<String>().map(String::as_str)).unwrap_or("no message").to_owned()
}
