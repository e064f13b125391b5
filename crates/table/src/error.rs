//! The error type of jobs that combine streams and SQL.

use streamkeeper_sql_parser::error::SqlError;

/// An invalid SQL statement, or an invalid or failed job.
///
/// `Debug` prints the same message as `Display`, because Rust uses `Debug` for an error that `main` returns.
#[derive(thiserror::Error)]
pub enum Error {
    /// A SQL statement is invalid, or its result does not match the requested record type.
    #[error("{message}")]
    Sql {
        /// The error message, with its location in the SQL text.
        message: String,
        /// The underlying error, without the SQL text.
        source: SqlError,
    },
    /// The stream is invalid, or the job failed.
    #[error(transparent)]
    Stream(#[from] streamkeeper_datastream::Error),
}

impl Error {
    pub(crate) fn sql(source: SqlError) -> Self {
        Self::Sql { message: source.to_string(), source }
    }

    pub(crate) fn sql_in(text: &str, source: SqlError) -> Self {
        Self::Sql { message: source.render(text, None), source }
    }
}

impl std::fmt::Debug for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(self, f)
    }
}
