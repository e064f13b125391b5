//! Handles SIGINT and SIGTERM in a process that runs jobs locally. The jobs are cancelled first, so that no
//! open transaction, upload or hidden file is left to block other jobs or readers. A second signal terminates
//! the process immediately.
//!
//! Invariant: the process finally terminates by the signal, because shells and service managers distinguish
//! that from a failure.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::{Duration, Instant};

use signal_hook::low_level::emulate_default_handler;
use streamkeeper_dataflow::job::running::{before_jobs, cancel_all};
use streamkeeper_diagnostics::warn;

use crate::signals;

/// How long jobs may take to stop.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(60);

/// How long the program may take to print its last output and exit, once the jobs have stopped.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The signal that was received, or 0 if none.
static RECEIVED_SIGNAL: AtomicI32 = AtomicI32::new(0);

/// Makes termination signals cancel this process's jobs, once the first job starts. The program's own signal
/// handlers are preserved.
pub fn cancel_jobs_on_signal() {
    before_jobs(|| {
        if let Err(error) = signals::on_end_if_unseen(cancel_jobs_and_exit) {
            warn!(
                Growth,
                "cannot install signal handlers, so jobs will not be cancelled when this process is \
             terminated: {error}"
            );
        }
    });
}

/// Returns a flag that a termination signal sets, so that the program can cancel its work on a cluster first.
/// While the flag is set, a signal terminates the process.
///
/// # Errors
/// When the signal handler cannot be installed.
pub fn defer_signal() -> std::io::Result<Arc<AtomicBool>> {
    let flag = Arc::new(AtomicBool::new(false));
    let handler_flag = flag.clone();
    signals::on_end_if_unseen(move |signal| {
        RECEIVED_SIGNAL.store(signal, Ordering::Relaxed);
        if handler_flag.swap(true, Ordering::Relaxed) {
            exit_with_signal(signal);
        }
    })?;
    Ok(flag)
}

/// Whether a termination signal has been received.
pub fn is_interrupted() -> bool {
    RECEIVED_SIGNAL.load(Ordering::Relaxed) != 0
}

/// Terminates the process with the signal that interrupted it, if any. Call this after the final output.
pub fn end_if_interrupted() {
    match RECEIVED_SIGNAL.load(Ordering::Relaxed) {
        0 => {}
        signal => exit_with_signal(signal),
    }
}

/// Interrupts this process, like Ctrl-C, when standard input closes. The parent process holds the pipe open,
/// so the pipe also closes if the parent is killed.
///
/// # Errors
/// When the watcher thread cannot be spawned.
pub fn when_stdin_closes() -> std::io::Result<()> {
    let wait = || {
        // Treat a read error like EOF: the parent is gone.
        let ended = std::io::copy(&mut std::io::stdin().lock(), &mut std::io::sink());
        tracing::debug!(?ended, "standard input is closed");
        if rustix::process::kill_process(rustix::process::getpid(), rustix::process::Signal::INT).is_err() {
            std::process::exit(128 + signal_hook::consts::SIGINT);
        }
    };
    std::thread::Builder::new().name("stdin".into()).spawn(wait).map(drop)
}

fn exit_with_signal(signal: i32) {
    // `emulate_default_handler` returns only if it fails to terminate the process.
    let refused = emulate_default_handler(signal);
    tracing::debug!(?refused, "the signal did not terminate the process");
    std::process::exit(128 + signal);
}

fn cancel_jobs_and_exit(signal: i32) {
    if RECEIVED_SIGNAL.swap(signal, Ordering::Relaxed) != 0 || cancel_all() == 0 {
        exit_with_signal(signal);
    }

    let wait = move || {
        let deadline = Instant::now() + CANCEL_TIMEOUT;
        while cancel_all() > 0 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(50));
        }
        std::thread::sleep(EXIT_GRACE_PERIOD);
        exit_with_signal(signal);
    };
    if std::thread::Builder::new().name("interrupted".into()).spawn(wait).is_err() {
        exit_with_signal(signal);
    }
}
