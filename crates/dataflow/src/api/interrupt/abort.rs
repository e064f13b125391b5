//! Aborts the blocking calls of a cancelled task, so that a hanging sink does not delay the repair of its job.

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_diagnostics::warn;

/// How long a cancelled task may take to end its calls by itself.
const GRACE_PERIOD: Duration = Duration::from_secs(1);

type Abort = dyn Fn() + Send + Sync;

/// Aborts the calls of one resource. Dropping it unregisters it.
pub struct AbortHook(AssertUnwindSafe<Arc<Abort>>);

impl AbortHook {
    pub(super) fn new(abort: impl Fn() + Send + Sync + 'static) -> Self {
        Self(AssertUnwindSafe(Arc::new(abort)))
    }
}

/// The hooks of one task.
#[derive(Debug, Default)]
pub(super) struct AbortHooks {
    hooks: Mutex<Vec<Weak<Abort>>>,
    has_aborted: Arc<AtomicBool>,
}

impl AbortHooks {
    pub(super) fn add(&self, hook: &AbortHook) {
        let mut hooks = self.hooks.lock();
        hooks.retain(|hook| hook.strong_count() > 0);
        hooks.push(Arc::downgrade(&hook.0));
    }

    pub(super) fn has_aborted(&self) -> bool {
        self.has_aborted.load(Ordering::SeqCst)
    }

    /// Runs the hooks that still exist after the grace period.
    pub(super) fn schedule(&self) {
        let hooks = std::mem::take(&mut *self.hooks.lock());
        if hooks.is_empty() {
            return;
        }

        let has_aborted = self.has_aborted.clone();
        let run = move || {
            std::thread::sleep(GRACE_PERIOD);
            for abort in hooks.iter().filter_map(Weak::upgrade) {
                has_aborted.store(true, Ordering::SeqCst);
                abort();
            }
        };
        if let Err(error) = std::thread::Builder::new().name("task-abort".into()).spawn(run) {
            warn!(Speed, "cannot abort the calls of a cancelled task: {error}");
        }
    }
}
