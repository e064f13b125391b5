//! Warns when a CDC job writes its initial snapshot into a table that already has rows.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::contents::TableContents;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committer, Sink, SinkWriter};
use streamkeeper_dataflow::base::notice;

pub(super) struct StaleRowsCheck {
    pub(super) inner: Arc<dyn Sink<RecordBatch>>,
    pub(super) contents: Box<dyn TableContents>,
    pub(super) table: String,
}

#[deny(clippy::missing_trait_methods)]
impl Sink<RecordBatch> for StaleRowsCheck {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        // Check only in the first attempt, because a later attempt would find this job's own rows.
        if context.is_fresh_start() && context.attempt == 0 && context.subtask == 0 {
            match self.contents.has_rows() {
                Ok(true) => notice::warn(format_args!(
                    "Sink '{}' already has rows, and this job starts without state: rows that were deleted at the \
                     source remain, and others may be duplicated. To replace its contents, stop the job and run \
                     the script with --resnapshot",
                    self.table
                )),
                Ok(false) => {}
                // Not an error: the job may lack the permission to read its sink.
                Err(error) => tracing::debug!("cannot check whether '{}' is empty: {error}", self.table),
            }
        }
        self.inner.writer(context)
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        self.inner.committer()
    }
}
