//! The error of a command: a message and an exit code.

use std::io::Write;

use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_dataflow::base::refusal::{Refusal, Syntax};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_node::live_config;
use streamkeeper_sql_parser::error::SqlError;

use crate::output::messages::{self, Message, Position};
use crate::output::screen::visible;

/// The prefix of error messages on the terminal. clap uses the same prefix.
const ERROR_PREFIX: &str = "error: ";

/// A command's error message and exit code.
#[derive(Debug)]
pub struct Failure {
    /// The message to print on standard error.
    pub message: String,
    /// The exit code of the process.
    pub code: u8,
    /// The details of the SQL error, if a statement was rejected.
    pub(crate) sql: Option<Box<SqlDetails>>,
    /// The message as data, if a start was refused. The message has the remedies in SQL.
    pub(crate) refusal: Option<Box<Refusal>>,
}

/// The parts of a SQL error that JSON messages report separately.
#[derive(Debug)]
pub(crate) struct SqlDetails {
    message: String,
    state: Option<SqlState>,
    position: Option<Position>,
}

impl From<streamkeeper_cluster_common::error::Error> for Failure {
    fn from(error: streamkeeper_cluster_common::error::Error) -> Self {
        Self::job(error)
    }
}

impl Failure {
    /// A failure whose message is printed without an `error: ` prefix.
    pub(crate) fn new(message: String, code: u8) -> Self {
        Self { message, code, sql: None, refusal: None }
    }

    /// Creates the failure for a failed job, with exit code 1.
    pub fn job(message: impl std::fmt::Display) -> Self {
        Self::new(format!("{ERROR_PREFIX}{message}"), 1)
    }

    /// Creates the failure for a refused start, with exit code 2.
    pub(crate) fn refused(refusal: Refusal) -> Self {
        let failure = Self::usage(&refusal);
        Self { refusal: Some(Box::new(refusal)), ..failure }
    }

    /// Words the remedies of a refused start for a command that has flags for them.
    pub(crate) fn with_flags(self) -> Self {
        match self.refusal {
            Some(refusal) => Self::usage(refusal.describe(Syntax::Flags)),
            None => self,
        }
    }

    /// Converts an error from loading configuration documents.
    pub(crate) fn live_config(error: live_config::Error) -> Self {
        match error {
            live_config::Error::NoZooKeeper | live_config::Error::Login(_) => Self::usage(error),
            live_config::Error::Coordination(error) => Self::coordination(error),
            live_config::Error::TooLarge(_) | live_config::Error::Thread(_) => Self::job(error),
        }
    }

    /// Converts an error from reading or writing a document in ZooKeeper.
    pub(crate) fn coordination(error: CoordinationError) -> Self {
        match error {
            CoordinationError::InvalidName { .. }
            | CoordinationError::InvalidDocument { .. }
            | CoordinationError::InvalidSchema(_)
            | CoordinationError::Secret(_) => Self::usage(error),
            // These errors come from ZooKeeper's state, so they are not usage errors.
            _ => Self::job(error),
        }
    }

    /// Creates a usage error for invalid input or options, with exit code 2.
    pub fn usage(message: impl std::fmt::Display) -> Self {
        Self::new(format!("{ERROR_PREFIX}{message}"), 2)
    }

    /// Creates the failure for a rejected statement of the script `text`, with exit code 2.
    pub(crate) fn sql(error: &SqlError, text: &str, file: Option<&str>) -> Self {
        let position = error.location.as_ref().map(|location| Position {
            file: file.map(str::to_owned),
            line: location.line,
            column: location.column,
        });
        let message = error.told(text).message;
        let details = SqlDetails { message, state: error.state, position };
        Self { sql: Some(Box::new(details)), ..Self::usage(error.render(text, file)) }
    }

    /// The SQLSTATE of a rejected statement.
    pub(crate) fn sql_state(&self) -> Option<SqlState> {
        self.sql.as_ref().and_then(|sql| sql.state)
    }

    /// The message without its `error: ` prefix, for use inside another message.
    pub(crate) fn reason(&self) -> &str {
        self.message.strip_prefix(ERROR_PREFIX).unwrap_or(&self.message)
    }

    /// Writes the error to standard error, as text or as a JSON message.
    pub(crate) fn report(&self) {
        if !messages::is_json() {
            // Ignore a failed write: there is nowhere left to report it.
            let _ = std::io::stderr().write_all(format!("{}\n", visible(&self.message)).as_bytes());
            return;
        }

        let rendered = self.reason();
        let (kind, message, position) = match &self.sql {
            Some(sql) => ("sql", sql.message.as_str(), sql.position.as_ref()),
            None if self.code == 2 => ("usage", rendered, None),
            None => ("job", rendered, None),
        };
        let sqlstate = self.sql_state().map(SqlState::code);
        Message::Error { kind, sqlstate, message: &visible(message), rendered: &visible(rendered), position }
            .emit();
    }
}
