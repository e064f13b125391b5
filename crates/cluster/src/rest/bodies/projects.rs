//! The bodies of `/v1/streamkeeper/projects`. Only the client knows the fields of a project's record `R`.

use serde::{Deserialize, Serialize};
use streamkeeper_coordination::catalog::Change;

use crate::projects::{Comparison, DesiredObject};

#[derive(Serialize, Deserialize)]
pub struct ProjectList<R> {
    pub projects: Vec<StoredProject<R>>,
}

#[derive(Serialize, Deserialize)]
pub struct StoredProject<R> {
    pub name: String,
    pub version: i32,
    pub record: R,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RecordWrite<R> {
    pub record: R,
    /// The version that the stored record must have; `None` if there must be none.
    pub version: Option<i32>,
}

#[derive(Serialize, Deserialize)]
pub struct RecordVersion {
    pub version: i32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CompareRequest {
    pub objects: Vec<DesiredObject>,
}

#[derive(Serialize, Deserialize)]
pub struct Comparisons {
    pub comparisons: Vec<Comparison>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PreviewRequest {
    pub changes: Vec<Change>,
    pub replaced_jobs: Vec<String>,
}
