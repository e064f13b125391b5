//! The bodies of the routes for a query's rows, and for writes to plain tables.

use serde::{Deserialize, Serialize};
use streamkeeper_coordination::jobs::{JobSpec, JobState};

use crate::console::Row;
use crate::tables::plain::WriteSummary;

#[derive(Default, Serialize, Deserialize)]
pub struct QueryResults {
    pub state: JobState,
    pub attempt: Option<u32>,
    /// Arrow batches in Base64.
    pub batches: Vec<String>,
    /// The rows as text, instead of `batches`, for `form=text`.
    #[serde(skip_deserializing)]
    pub(crate) rows: Vec<Row>,
    /// The position of the next batch to request.
    pub next: u64,
    pub ended: bool,
    pub error: Option<String>,
    pub problems: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WriteRequest {
    pub spec: JobSpec,
    /// Whether the write waits for a PUT, which a client can safely repeat.
    #[serde(default)]
    pub deferred: bool,
}

#[derive(Serialize, Deserialize)]
pub struct WriteStatus {
    pub writeid: String,
    /// `None` until the write has committed.
    pub result: Option<WriteSummary>,
}
