//! The plan of an INSERT, or of a SELECT whose rows go to a client.

use std::sync::Arc;

use sqlparser::tokenizer::Span;
use streamkeeper_connectors::collect::CollectSink;
use streamkeeper_dataflow::results::Results;

use super::{Plan, Table};
use crate::parser::OnConflict;

/// One INSERT: rows of `plan` into `table`. The plan's columns are the table's physical columns.
#[derive(Debug, Clone)]
pub struct SinkPlan {
    pub table: Arc<Table>,
    pub plan: Plan,
    /// The query's types allow a NULL for a NOT NULL column.
    pub may_be_null: bool,
    /// Where the INSERT stands in the text.
    pub span: Span,
    /// What is done with several rows of one primary key.
    pub on_conflict: Option<OnConflict>,
    /// Its rows take the place of those that are there.
    pub overwrites: bool,
    /// Physical columns that the INSERT does not name.
    pub unnamed: Vec<usize>,
    /// Takes the rows in place of the table's connector.
    pub collect: Option<ResultDestination>,
}

/// The destination of the rows of a SELECT.
#[derive(Debug, Clone)]
pub enum ResultDestination {
    /// Somebody in this process, from all subtasks.
    Consumer(CollectSink),
    /// The same, for whom changes are of no use where there are final rows.
    Reader(CollectSink),
    /// A client that fetches them from the process in which the sink's only subtask runs.
    Client(Results),
}
