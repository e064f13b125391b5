//! Machine-readable standard error: with `STREAMKEEPER_MESSAGES=json`, each message is a JSON object on one
//! line. The Python package reads this format.
//!
//! Invariant: types and fields may be added, but never changed or removed. Readers ignore unknown ones.

use std::io::Write;
use std::sync::LazyLock;

use serde::Serialize;
use streamkeeper_text::one_line;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;

use super::screen::StderrWriter;

/// Whether messages are JSON. The Python package selects this with an environment variable.
pub(crate) fn is_json() -> bool {
    static IS_JSON: LazyLock<bool> =
        LazyLock::new(|| std::env::var("STREAMKEEPER_MESSAGES").is_ok_and(|format| format == "json"));
    *IS_JSON
}

/// One line of standard error.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(crate) enum Message<'a> {
    /// The status line of a running job.
    Progress { message: &'a str },
    /// A log event at level `WARN`.
    Warning { message: &'a str },
    /// Any other log event, or a message such as a job's summary.
    Log {
        level: &'a str,
        message: &'a str,
        /// Whether this is a note about a statement, such as the inferred schema of a file.
        #[serde(rename = "note", skip_serializing_if = "std::ops::Not::not")]
        is_note: bool,
    },
    /// Announces that the next query result on standard output is unbounded.
    Unbounded,
    /// The error that ends the command.
    Error {
        kind: &'a str,
        /// The SQLSTATE of a rejected statement, if it has one.
        #[serde(skip_serializing_if = "Option::is_none")]
        sqlstate: Option<&'a str>,
        message: &'a str,
        /// The human-readable text, without its `error: ` prefix.
        rendered: &'a str,
        #[serde(skip_serializing_if = "Option::is_none")]
        position: Option<&'a Position>,
    },
}

/// A source location in a SQL script. Lines and columns start at 1.
#[derive(Debug, Serialize)]
pub(crate) struct Position {
    /// The script's file name, or `None` for statements from `--execute`.
    pub(crate) file: Option<String>,
    pub(crate) line: u64,
    pub(crate) column: u64,
}

impl Message<'_> {
    /// Writes the line in one call, so that other threads cannot split it.
    pub(crate) fn emit(&self) {
        // Ignore errors: strings and integers always serialize, and a failed write cannot be reported.
        if let Ok(json) = serde_json::to_string(self) {
            let _ = StderrWriter.write_all(format!("{}\n", one_line(&json)).as_bytes());
        }
    }
}

/// Emits each log event as a JSON message with the wrapped level. It relies on `tracing_subscriber` writing
/// each event in one call.
pub(crate) struct JsonLogWriter(pub(crate) Level);

impl<'a> MakeWriter<'a> for JsonLogWriter {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        Self(self.0)
    }

    fn make_writer_for(&'a self, metadata: &Metadata<'_>) -> Self {
        Self(*metadata.level())
    }
}

impl Write for JsonLogWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let text = String::from_utf8_lossy(bytes);
        let message = text.trim();
        if self.0 == Level::WARN {
            Message::Warning { message }.emit();
        } else {
            Message::Log { level: self.0.as_str(), message, is_note: false }.emit();
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
