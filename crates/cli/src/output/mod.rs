//! Everything that commands print: results on standard output, progress and messages on standard error.
//!
//! - `results`: a query's rows as tables, files and charts; `chart`: the chart renderer
//! - `progress`: the progress line and a job's summary; [`numbers`]: human-readable counts and sizes
//! - `screen`: redraws a live view without mixing it with log lines
//! - `messages`: standard error as JSON lines

pub mod chart;
pub(crate) mod messages;
pub mod numbers;
pub(crate) mod progress;
pub(crate) mod results;
pub(crate) mod screen;
pub(crate) mod source_tables;

use std::io::Write;

use self::results::listing_as_arrow;
use self::screen::visible;
use crate::Failure;

/// Prints a result, escaping control characters in user data.
pub fn print(text: &str) -> Result<(), Failure> {
    print_verbatim(&visible(text))
}

/// Prints a table of strings as an Arrow IPC stream.
pub(crate) fn print_as_arrow(names: &[String], rows: &[Vec<String>]) -> Result<(), Failure> {
    print_bytes(&listing_as_arrow(names, rows).map_err(Failure::job)?)
}

/// Prints text verbatim, such as result rows.
pub(crate) fn print_verbatim(text: &str) -> Result<(), Failure> {
    print_bytes(text.as_bytes())
}

/// Writes to standard output. A broken pipe (`| head`) is not an error.
fn print_bytes(bytes: &[u8]) -> Result<(), Failure> {
    let mut out = std::io::stdout().lock();
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Err(e) if e.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(Failure::job(format!("cannot write to standard output: {e}")))
        }
        _ => Ok(()),
    }
}
