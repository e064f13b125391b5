//! Whole-table operations that some connectors support: checking for rows, truncating and replacing.

use std::ops::ControlFlow;
use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::sink::Sink;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;

use crate::connector::TableFactoryFn;
use crate::table::{SinkRequest, TableDescriptor};

/// Receives a batch of rows, and returns whether it needs more.
pub type BatchVisitor<'a> = &'a mut dyn FnMut(RecordBatch) -> OperatorResult<ControlFlow<()>>;

/// Passes rows with a table's physical columns to a visitor.
pub type RowFeed<'a> = &'a mut dyn FnMut(BatchVisitor<'_>) -> OperatorResult<()>;

/// Receives one rejected row with its error, and returns whether it needs more.
pub type RejectionVisitor<'a> = &'a mut dyn FnMut(&RecordBatch, &str) -> ControlFlow<()>;

/// Checks and truncates the contents of a table in an external system.
pub trait TableContents: Send + Sync {
    /// Whether the table has any rows. A missing table has none.
    fn has_rows(&self) -> OperatorResult<bool>;

    /// Deletes all rows.
    fn truncate(&self) -> OperatorResult<()>;

    /// The number of rows. A backfill asks for it if the connector has no source.
    fn count_rows(&self) -> OperatorResult<Option<u64>> {
        Ok(None)
    }

    /// Visits those of the `rows` that the table would reject, without changing it. By default it finds none.
    fn find_rejected_rows(
        &self,
        _table: &TableDescriptor,
        _insert: &SinkRequest,
        _rows: RowFeed<'_>,
        _visit: RejectionVisitor<'_>,
    ) -> OperatorResult<()> {
        Ok(())
    }
}

/// Creates a table's [`TableContents`] from its options, without contacting the external system.
pub type OpenFn = fn(&TableDescriptor, &Options<'_>) -> Result<Box<dyn TableContents>, ConnectorError>;

/// How a connector inspects, truncates and replaces its tables.
#[derive(Debug, Clone, Copy)]
pub struct ContentsSupport {
    /// Opens the table for `TRUNCATE TABLE`, and for the check for stale rows.
    pub open: OpenFn,
    /// Creates a sink for a single subtask. After a start without a checkpoint, the rows before its first
    /// barrier replace the table's contents.
    pub replacing_sink: TableFactoryFn<SinkRequest, (Arc<dyn Sink<RecordBatch>>, String)>,
}
