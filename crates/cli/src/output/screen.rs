//! Terminal output: escapes control characters, and redraws a live display in place.
//!
//! Invariant: the output of [`print_message`] and of the log stays readable while a live display is drawn.

use std::io::{IsTerminal, Write};

use parking_lot::Mutex;
use streamkeeper_diagnostics::WarningKind;
pub(crate) use streamkeeper_text::visible;
use unicode_width::UnicodeWidthChar;

use super::messages::{self, Message};

/// The height of the live display that is currently on the terminal. It is global, because the process has
/// only one terminal.
static LIVE_DISPLAY_LINES: Mutex<usize> = Mutex::new(0);

/// Prints a message on standard error.
pub(crate) fn print_message(text: &str) {
    if messages::is_json() {
        return Message::Log { level: "INFO", message: text, is_note: false }.emit();
    }
    // Ignore a failed write: there is nowhere left to report it.
    let _ = writeln!(StderrWriter, "{}", visible(text));
}

/// Prints a warning on standard error. The kind states why it is safe to continue, and is not shown.
pub(crate) fn print_warning(_kind: WarningKind, text: &str) {
    print_message(&format!("warning: {text}"));
}

/// Prints a session's notes about a statement on standard error.
pub(crate) fn print_notes(notes: &[String]) {
    for note in notes {
        if messages::is_json() {
            Message::Log { level: "INFO", message: note, is_note: true }.emit();
        } else {
            print_message(note);
        }
    }
}

/// A writer to standard error that first erases the live display.
pub(crate) struct StderrWriter;

impl Write for StderrWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    fn write_all(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        let mut lines = LIVE_DISPLAY_LINES.lock();
        let mut err = std::io::stderr().lock();
        if *lines > 0 && err.is_terminal() {
            err.write_all(erase_sequence(std::mem::take(&mut *lines)).as_bytes())?;
        }

        // Escape carriage returns, which the logger leaves alone, so that untrusted text cannot overwrite its
        // log line.
        for (index, part) in bytes.split(|byte| *byte == b'\r').enumerate() {
            err.write_all(if index > 0 { br"\r" } else { &[] })?;
            err.write_all(part)?;
        }
        Ok(())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        std::io::stderr().flush()
    }
}

/// Replaces the live display with as much of `text` as fits in `size`, the terminal's columns and rows.
pub(crate) fn draw(text: &str, size: (usize, usize)) {
    let mut lines = LIVE_DISPLAY_LINES.lock();
    let (shown, count) = fit_to_terminal(text, size);
    write_stdout(&(erase_sequence(*lines) + &shown));
    *lines = count;
}

/// Erases the live display.
pub(crate) fn erase() {
    write_stdout(&erase_sequence(std::mem::take(&mut *LIVE_DISPLAY_LINES.lock())));
}

/// Clears the cursor's line, where the terminal echoes `^C`.
pub(crate) fn clear_line() {
    write_stdout("\r\x1b[K");
}

fn write_stdout(text: &str) {
    let mut out = std::io::stdout().lock();
    // Ignore write errors. A closed terminal is detected when the next input is read.
    let _ = out.write_all(text.as_bytes()).and_then(|()| out.flush());
}

/// The escape sequence that erases the last `lines` lines.
fn erase_sequence(lines: usize) -> String {
    if lines == 0 { String::new() } else { format!("\x1b[{lines}A\r\x1b[J") }
}

/// Returns the lines that fit, and their number. Long lines are truncated so that the terminal does not wrap
/// them.
fn fit_to_terminal(text: &str, (columns, rows): (usize, usize)) -> (String, usize) {
    let mut out = String::new();
    let mut count = 0;
    for line in visible(text).lines().take(rows.saturating_sub(1)) {
        let mut remaining_width = columns;
        for character in line.chars() {
            match remaining_width.checked_sub(character.width().unwrap_or(0)) {
                Some(left) => remaining_width = left,
                None => break,
            }
            out.push(character);
        }
        out.push('\n');
        count += 1;
    }
    (out, count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn live_display_fits_the_terminal_and_can_be_erased() {
        assert_eq!(fit_to_terminal("abcdef\n日本語\nc", (3, 3)), ("abc\n日\n".into(), 2));
        assert_eq!(fit_to_terminal("", (80, 24)), (String::new(), 0));
        assert_eq!([erase_sequence(0), erase_sequence(2)], ["", "\x1b[2A\r\x1b[J"]);
    }
}
