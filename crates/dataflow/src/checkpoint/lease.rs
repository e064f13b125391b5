//! Signals that the process that owns a run's checkpoint chain is alive. The lease only
//! decides whether a resuming run acquires the chain or forks it. Safety comes from fencing through the
//! [checkpoint pointer](super::pointer).
//!
//! In a directory the owner holds a file lock, which the operating system releases when the process exits. S3
//! has no locks, so the owner responds to probes: another process creates a probe object, and the owner
//! deletes it. No clocks are compared.

use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path as FilePath, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt};
use streamkeeper_diagnostics::warn;
use streamkeeper_files::private;

/// The lock file, in the directory of the chain.
pub(super) const LOCK_FILE: &str = "_lock";

/// How often an owner in S3 polls for a probe.
const PROBE_POLL_INTERVAL: Duration = Duration::from_millis(if cfg!(test) { 5 } else { 1_000 });

/// A liveness signal: until it is dropped, other processes can see that the chain's owner is alive.
pub(super) enum Lease {
    Lock {
        file: File,
        path: PathBuf,
    },
    /// A thread responds to liveness probes. It ends when the sender is dropped.
    Responder {
        _stop: mpsc::Sender<()>,
    },
}

impl Lease {
    /// Locks the file at `path`, which is created if it is missing. Returns `None` if another owner holds the lock.
    pub(super) fn lock(path: PathBuf) -> io::Result<Option<Self>> {
        private::create_dir_all(private::directory(&path))?;
        let file = File::options().write(true).create(true).truncate(false).open(&path)?;
        match file.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => return Ok(None),
            Err(TryLockError::Error(error)) => warn!(
                Retry,
                "cannot lock {}: {error}; a run that resumes from these checkpoints will fence this one instead of forking",
                path.display()
            ),
        }
        Ok(Some(Self::Lock { file, path }))
    }

    /// Starts a thread that responds to liveness probes by deleting the object `probe` whenever it appears.
    pub(super) fn spawn_probe_responder(store: Arc<dyn ObjectStore>, probe: Path) -> io::Result<Self> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build()?;
        let (stop, stopped) = mpsc::channel();
        let respond = move || {
            while stopped.recv_timeout(PROBE_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let responded = runtime.block_on(async {
                    store.head(&probe).await?;
                    store.delete(&probe).await
                });
                match responded {
                    Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                    // Only log the error, because failing checkpoints already report an S3 outage.
                    Err(error) => tracing::debug!("cannot poll {probe}: {error}"),
                }
            }
        };
        std::thread::Builder::new().name("checkpoint-lease".into()).spawn(respond)?;
        Ok(Self::Responder { _stop: stop })
    }

    /// Whether other processes can still see the lease. An external cleanup may have deleted the lock file.
    pub(super) fn is_visible(&self) -> bool {
        match self {
            Self::Lock { path, .. } => path.exists(),
            Self::Responder { .. } => true,
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Self::Lock { file, .. } = self {
            // Unlock explicitly, because a child process shares the lock between fork and exec. If unlocking
            // fails, closing the file releases the lock.
            let _ = file.unlock();
        }
    }
}

/// The name of the probe object for the owner `writer`. Each owner has its own probe, so that a fenced owner
/// cannot respond in place of its successor.
pub(super) fn probe_name(writer: &str) -> String {
    format!("_probe-{writer}")
}

/// Identifies this process across hosts: boot id, PID namespace and PID. Empty where there is no `/proc`.
pub(super) fn current_process_identity() -> String {
    static SCOPE: std::sync::LazyLock<Option<String>> = std::sync::LazyLock::new(pid_scope);
    SCOPE.as_ref().map(|scope| format!("{scope}/{}", std::process::id())).unwrap_or_default()
}

/// Whether a process is known to have exited. It is known only on the host where the process ran.
pub(super) fn has_exited(process: &str) -> bool {
    let Some((scope, pid)) = process.rsplit_once('/') else { return false };
    pid_scope().is_some_and(|own| own == scope)
        && FilePath::new("/proc").join(pid).try_exists().is_ok_and(|exists| !exists)
}

fn pid_scope() -> Option<String> {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = std::fs::read_link("/proc/self/ns/pid").ok()?;
    Some(format!("{}/{}", boot.trim(), namespace.display()))
}
