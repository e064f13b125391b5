//! The messages between the planner JAR and this process. `Connection.java` implements the other side.
//!
//! A frame is a big-endian 32-bit length and that many bytes. The first frame of a connection is the access
//! token. Then each request is a frame of JSON, and its response is a frame of JSON and a frame of binary
//! data. A failed request has the fields `error` and `kind`.
//!
//! The JAR ships with the binary, so the protocol has no versions.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::Deserialize;
use serde_json::{Value, json};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};

use crate::SavepointKind;

/// A request that the Flink program sends to this process.
#[derive(Debug, Deserialize)]
#[serde(tag = "op", rename_all = "lowercase")]
pub(crate) enum Request {
    /// Returns the configuration that the program starts with.
    Configuration,
    /// Opens a session with an empty catalog.
    Open,
    /// Closes a session. Its jobs keep running.
    Close { session: u64 },
    /// Replaces the settings that the program has made through Flink's API.
    Configure { session: u64, settings: BTreeMap<String, String> },
    /// Classifies a statement as a query, an insert or another statement.
    Parse { session: u64, sql: String },
    /// Returns the columns of a query, as DESCRIBE does for a view.
    Describe { session: u64, sql: String },
    /// Returns the result types of a query and whether it updates rows, without running it.
    Plan { session: u64, sql: String },
    /// Executes a statement, and submits its job if it has one.
    Execute { session: u64, sql: String },
    /// Returns the kind and options of a table or view, or null.
    Table { session: u64, path: [String; 3] },
    /// Returns the next batch of a query, if one is ready.
    Fetch { job: String },
    /// Returns the state of a job.
    Status { job: String },
    /// Cancels a job. For a query, also discards its buffered rows.
    Cancel { job: String },
    /// Takes a savepoint.
    Savepoint { job: String, directory: Option<PathBuf>, kind: SavepointKind },
}

/// The response to a request.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) json: Value,
    /// The encoded columns of a fetched batch. It is empty for other responses.
    pub(crate) data: Vec<u8>,
}

impl From<Value> for Response {
    fn from(json: Value) -> Self {
        Self { json, data: Vec::new() }
    }
}

/// The error of a failed request. `kind` selects the exception class that the program throws.
#[derive(Debug)]
pub(crate) struct RequestError {
    kind: &'static str,
    message: String,
}

impl RequestError {
    /// The error for a rejected SQL statement `text`.
    pub(crate) fn sql(error: &SqlError, text: &str) -> Self {
        let kind = if error.kind == ErrorKind::Parse { "parse" } else { "validation" };
        Self { kind, message: error.render(text, None) }
    }
}

impl From<String> for RequestError {
    fn from(message: String) -> Self {
        Self { kind: "execution", message }
    }
}

impl From<RequestError> for Response {
    fn from(error: RequestError) -> Self {
        json!({ "error": error.message, "kind": error.kind }).into()
    }
}
