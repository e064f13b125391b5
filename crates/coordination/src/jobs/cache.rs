//! What a leader remembers of a job's documents between its writes.

use std::collections::BTreeMap;

use super::document::CheckpointPointer;
use crate::document::Versioned;
use crate::layout::JobPart;

/// The cached znode versions and checkpoint pointer of a job.
#[derive(Debug, Default)]
pub(crate) struct JobCache {
    pub(super) versions: BTreeMap<JobPart, i32>,
    pub(super) checkpoint: Option<Versioned<CheckpointPointer>>,
}
