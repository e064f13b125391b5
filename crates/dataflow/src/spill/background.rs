//! Work on a background thread, whose result is collected later.

use std::io;
use std::sync::mpsc::{Receiver, sync_channel};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// The pending result of a background thread. The thread is detached, because a joinable thread would keep
/// its stack until the result is collected, which an idle window pane may not do for a long time.
#[derive(Debug)]
pub(super) struct BackgroundWork<T> {
    /// Never locked: the mutex only keeps the public types that contain this one `Sync`.
    result: Mutex<Receiver<T>>,
    thread_liveness: Weak<()>,
}

/// Starts `work` on a new thread.
pub(super) fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<BackgroundWork<T>> {
    let (sender, result) = sync_channel(1);
    let token = Arc::new(());
    let running = Arc::downgrade(&token);
    std::thread::Builder::new().name("merge".into()).spawn(move || {
        let _running = token;
        // The receiver is gone if the work was abandoned.
        let _ = sender.send(work());
    })?;
    Ok(BackgroundWork { result: Mutex::new(result), thread_liveness: running })
}

impl<T> BackgroundWork<T> {
    /// Whether [`BackgroundWork::wait`] returns at once.
    pub(super) fn is_finished(&self) -> bool {
        self.thread_liveness.strong_count() == 0
    }

    /// Waits for the result. Fails if the thread panicked.
    pub(super) fn wait(self) -> io::Result<T> {
        let result = self.result.into_inner();
        result.recv().map_err(|_| io::Error::other("the merge thread panicked"))
    }
}
