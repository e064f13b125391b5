//! The plan of an INSERT, or of a SELECT whose rows go to a client.

use std::sync::Arc;

use sqlparser::tokenizer::Span;
use streamkeeper_connectors::collect::CollectSink;
use streamkeeper_dataflow::results::Results;

use super::{Plan, Table};
use crate::parser::OnConflict;

/// A planned INSERT of the rows of `plan` into `table`. The plan's columns are the table's physical columns.
#[derive(Debug, Clone)]
pub struct SinkPlan {
    pub table: Arc<Table>,
    pub plan: Plan,
    /// Whether the query's types allow a NULL for a NOT NULL column.
    pub may_be_null: bool,
    /// The source location of the INSERT.
    pub span: Span,
    /// How to handle several rows with the same primary key.
    pub on_conflict: Option<OnConflict>,
    /// Whether this is an INSERT OVERWRITE.
    pub overwrites: bool,
    /// Physical columns that the INSERT does not name.
    pub unnamed: Vec<usize>,
    /// The destination that receives the rows instead of the table's connector.
    pub collect: Option<ResultDestination>,
}

/// The destination of the rows of a SELECT.
#[derive(Debug, Clone)]
pub enum ResultDestination {
    /// A consumer in this process, which receives the rows of all subtasks.
    Consumer(CollectSink),
    /// Like `Consumer`, but the consumer needs only the final rows of a query that has a final result.
    Reader(CollectSink),
    /// A client that fetches the rows from the process that runs the sink's only subtask.
    Client(Results),
}
