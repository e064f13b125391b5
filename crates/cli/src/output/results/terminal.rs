//! Writes a query's rows to standard output, which may be a terminal that also shows the job's progress.

use std::io::{IsTerminal, Result, Stdout, Write};

use streamkeeper_dataflow::config::Config;

use super::{Format, Settings};

/// Maximum number of rows that are shown on a terminal when no format was requested.
pub(crate) const MAX_TERMINAL_ROWS: u64 = 200;

/// The display settings for standard output. Returns `None` if it is not a terminal and no format was
/// requested; rows then use the print connector's format.
pub(crate) fn settings(requested: Option<Format>, config: &Config) -> Option<Settings> {
    let is_terminal = std::io::stdout().is_terminal();
    let format = requested.or(is_terminal.then_some(Format::Table))?;
    let size = if is_terminal { terminal_size::terminal_size() } else { None };
    // Ignore a width of 0, which a terminal of unknown size reports.
    let width = size.map(|(width, _)| usize::from(width.0)).filter(|width| *width > 0);
    let max_shown_rows = requested.is_none().then_some(MAX_TERMINAL_ROWS);
    Some(Settings { max_shown_rows, ..Settings::new(format, width, config) })
}

/// A writer to standard output that overwrites the progress line, which is then redrawn below.
pub(crate) fn output() -> Box<dyn Write + Send> {
    let shares_terminal = std::io::stdout().is_terminal() && std::io::stderr().is_terminal();
    if shares_terminal {
        Box::new(ProgressAwareStdout(std::io::stdout()))
    } else {
        Box::new(std::io::stdout())
    }
}

struct ProgressAwareStdout(Stdout);

impl Write for ProgressAwareStdout {
    fn write(&mut self, bytes: &[u8]) -> Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    fn write_all(&mut self, bytes: &[u8]) -> Result<()> {
        if bytes.is_empty() {
            return Ok(());
        }
        let mut out = self.0.lock();
        out.write_all(b"\r\x1b[2K")?;
        out.write_all(bytes)
    }

    fn flush(&mut self) -> Result<()> {
        self.0.flush()
    }
}
