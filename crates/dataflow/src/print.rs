//! Writes the output of jobs to standard output, and optionally to a listener. A server uses the listener to
//! store the output in a file for later display.

use std::cell::RefCell;
use std::io::{self, IsTerminal, Write};
use std::sync::OnceLock;

use streamkeeper_text::Visible;

type PrintListener = Box<dyn Fn(&str, &[u8]) + Send + Sync>;

static PRINT_LISTENER: OnceLock<PrintListener> = OnceLock::new();

thread_local! {
    static JOB: RefCell<String> = const { RefCell::new(String::new()) };
}

/// Has everything that is printed from now on copied, in the order in which it is printed, with the id of the job that prints it; empty: no
/// job does. Only the first call counts.
pub fn copy_to(copy: impl Fn(&str, &[u8]) + Send + Sync + 'static) {
    let _ = PRINT_LISTENER.set(Box::new(copy));
}

/// What this thread prints from now on is this job's.
pub(crate) fn is_of(job: &str) {
    JOB.with_borrow_mut(|known| job.clone_into(known));
}

/// Prints whole lines, with one call under the stream's lock, so that lines of different subtasks never mix.
///
/// # Errors
/// What standard output says.
pub fn print(lines: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    if let Some(copy) = PRINT_LISTENER.get() {
        JOB.with_borrow(|job| copy(job, lines));
    }
    // A terminal would obey what others have written.
    let written = if out.is_terminal() { Visible(&mut out).write_all(lines) } else { out.write_all(lines) };
    written.and_then(|()| out.flush())
}
