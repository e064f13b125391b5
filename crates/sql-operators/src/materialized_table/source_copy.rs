//! The copies of CDC tables that a shared reader's job serves to materialized tables. Each copy is one shard.
//!
//! Invariant: a version of a copy lists no input if and only if it is a committed state of the source database.

use std::sync::{Arc, OnceLock};

use streamkeeper_connector_api::sharing::ReaderObserver;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::graph::serving::JobProgress;
use streamkeeper_queryable::{Request, Shard, ShardError, ShardResponse, TableName};

use super::inputs::FollowedTables;

/// What the reader of a database reports about one copy. The reader and the copy run in the same process.
pub struct SourceCopy {
    /// The shard number under which the copy is served.
    pub(super) number: usize,
    pub(super) inputs: Arc<FollowedTables>,
    /// Why the copy no longer follows its table.
    failure: OnceLock<String>,
}

impl SourceCopy {
    pub fn new(number: usize, source: TableName) -> Self {
        let inputs = Arc::<FollowedTables>::default();
        inputs.add(source);
        Self { number, inputs, failure: OnceLock::new() }
    }
}

/// The copy of each table of a reader.
pub struct SourceCopies(pub Vec<Arc<SourceCopy>>);

impl ReaderObserver for SourceCopies {
    fn on_suspension(&self, table: usize, cause: &str) {
        self.0[table].failure.get_or_init(|| cause.to_owned());
    }

    fn on_barrier(&self, checkpoint: CheckpointId, is_consistent: bool) {
        for copy in &self.0 {
            let is_committed_state = is_consistent && copy.failure.get().is_none();
            copy.inputs.record(0, checkpoint, is_committed_state.then(Vec::new));
        }
    }
}

/// Serves a copy until it fails, and then the cause.
pub(super) struct CopyShard {
    pub(super) copy: Arc<SourceCopy>,
    pub(super) rows: Arc<dyn Shard>,
}

impl Shard for CopyShard {
    fn ask(&self, request: &Request<'_>) -> Result<Box<dyn ShardResponse>, ShardError> {
        match self.copy.failure.get() {
            Some(cause) => Err(ShardError::Gone(cause.clone().into())),
            None => self.rows.ask(request),
        }
    }

    fn on_progress(&self, progress: JobProgress) {
        self.rows.on_progress(progress);
    }
}
