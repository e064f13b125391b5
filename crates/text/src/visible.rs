//! Escapes control characters in untrusted text, for terminals and logs.
//!
//! Invariant: the output has no control characters except the allowed line ends and tabs. JSON input remains
//! equivalent JSON.

use std::borrow::Cow;
use std::io::{self, Write};

/// A text whose control characters can be seen: `\u001b`. Ends of lines and tabs stay.
pub fn visible(text: &str) -> Cow<'_, str> {
    escaped(text, |c| c.is_control() && !matches!(c, '\n' | '\t'))
}

/// The same in one line.
pub fn one_line(text: &str) -> Cow<'_, str> {
    escaped(text, char::is_control)
}

/// A writer that escapes control characters, so that a terminal does not interpret untrusted text.
pub struct Visible<W>(pub W);

impl<W: Write> Write for Visible<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write_all(visible(&String::from_utf8_lossy(bytes)).as_bytes()).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn escaped(text: &str, is_unseen: impl Fn(char) -> bool) -> Cow<'_, str> {
    if !text.contains(&is_unseen) {
        return Cow::Borrowed(text);
    }
    let mut out = String::with_capacity(text.len() + 16);
    for character in text.chars() {
        match character {
            _ if !is_unseen(character) => out.push(character),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            // All of them have four digits at most.
            _ => out.push_str(&format!("\\u{:04x}", u32::from(character))),
        }
    }
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_data_do_not_command_the_terminal() {
        assert_eq!(visible("ü\ta\n"), "ü\ta\n");
        assert_eq!(visible("\x1b]0;x\x07\r\u{9b}2J\n"), "\\u001b]0;x\\u0007\\r\\u009b2J\n");
        assert_eq!(one_line("a\tb\n\x7f"), "a\\tb\\n\\u007f");
    }
}
