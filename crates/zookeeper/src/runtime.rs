//! The single thread that runs all ZooKeeper I/O of a process. It is started on first use.
//!
//! Blocking code must not run on it.

use std::future::Future;
use std::pin::Pin;
use std::sync::OnceLock;

use tokio::runtime::{Builder, Runtime};
use tokio::task::AbortHandle;

use crate::error::Error;

/// Returns the I/O runtime. Fails only if the system cannot start another thread.
pub(crate) fn runtime() -> Result<&'static Runtime, Error> {
    static RUNTIME: OnceLock<Result<Runtime, String>> = OnceLock::new();
    let build_result = RUNTIME.get_or_init(|| {
        Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("zookeeper-io")
            .enable_all()
            .build()
            .map_err(|error| error.to_string())
    });
    build_result.as_ref().map_err(|reason| Error::Runtime { reason: reason.clone() })
}

/// Runs `task` on the I/O thread until it completes or the returned guard is dropped. It must not block.
pub fn spawn(task: impl Future<Output = ()> + Send + 'static) -> Result<SpawnedTask, Error> {
    // Tokio instantiates its whole task machinery for each type of future.
    let task: Pin<Box<dyn Future<Output = ()> + Send>> = Box::pin(task);
    Ok(SpawnedTask(runtime()?.spawn(task).abort_handle()))
}

/// A task on the I/O thread, which is aborted when this is dropped.
#[derive(Debug)]
pub struct SpawnedTask(AbortHandle);

impl Drop for SpawnedTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Blocks the current thread until `future` completes, so that this crate can be used without a tokio
/// runtime.
///
/// # Panics
/// If called on a tokio runtime thread, which must await the future instead.
pub fn block_on<F: Future>(future: F) -> F::Output {
    match runtime() {
        Ok(runtime) => runtime.block_on(future),
        // Without the I/O runtime every operation fails immediately, so plain polling is enough.
        Err(_) => poll_without_runtime(future),
    }
}

fn poll_without_runtime<F: Future>(future: F) -> F::Output {
    let mut future = std::pin::pin!(future);
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    loop {
        if let std::task::Poll::Ready(output) = future.as_mut().poll(&mut context) {
            return output;
        }
        std::thread::yield_now();
    }
}
