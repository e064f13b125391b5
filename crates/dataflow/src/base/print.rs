//! Writes the output of jobs to standard output, and optionally to a listener. A server uses the listener to
//! store the output in a file for later display.

use std::cell::RefCell;
use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

use streamkeeper_text::Visible;

type PrintListener = Box<dyn Fn(&str, &[u8]) + Send + Sync>;

static PRINT_LISTENER: OnceLock<PrintListener> = OnceLock::new();

thread_local! {
    static CURRENT_JOB: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Registers a listener that receives all further output in order, with the id of the printing job (empty if
/// there is none). Only the first call has an effect.
pub fn copy_to(copy: impl Fn(&str, &[u8]) + Send + Sync + 'static) {
    let _ = PRINT_LISTENER.set(Box::new(copy));
}

/// Attributes this thread's further output to a job.
pub(crate) fn set_thread_job(job: &str) {
    CURRENT_JOB.with_borrow_mut(|current_job| job.clone_into(current_job));
}

/// Prints whole lines, with one call under the stream's lock, so that lines of different subtasks never mix.
///
/// # Errors
/// When writing to standard output fails.
pub fn print(lines: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if let Some(listener) = PRINT_LISTENER.get() {
        CURRENT_JOB.with_borrow(|job| listener(job, lines));
    }
    // Escape control characters on a terminal, which would otherwise interpret them.
    let written = if out.is_terminal() { Visible(&mut out).write_all(lines) } else { out.write_all(lines) };
    written.and_then(|()| out.flush())
}
