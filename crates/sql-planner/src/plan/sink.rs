//! The plan of an INSERT, or of a SELECT whose rows go to a client.

use std::sync::Arc;

use arrow::array::ArrayRef;
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::collect::CollectSink;
use streamkeeper_dataflow::api::results::Results;
use streamkeeper_sql_parser::parser::OnConflict;

use super::{Node, Plan, Table};

/// The path of the pseudo table that receives the rows of a query.
pub const RESULT_TABLE: [&str; 3] = ["default_catalog", "default_database", "collect"];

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
    /// The columns that the `PARTITION` clause sets, with their values as text.
    pub static_partition: Vec<(String, String)>,
    /// A single-row array for each partition column, if the `PARTITION` clause sets all of them to constants.
    pub partition_values: Option<Vec<ArrayRef>>,
    /// Physical columns that the INSERT does not name.
    pub unnamed: Vec<usize>,
    /// The destination that receives the rows instead of the table's connector.
    pub collect: Option<ResultDestination>,
}

impl SinkPlan {
    /// Whether the rows are returned, printed or discarded, instead of being written to a declared table.
    pub fn is_query(&self) -> bool {
        self.collect.is_some() || self.table.path == RESULT_TABLE
    }

    /// Whether the rows go to a program's stream.
    pub fn is_stream(&self) -> bool {
        matches!(self.collect, Some(ResultDestination::Stream { .. }))
    }

    /// The option to add to an INSERT OVERWRITE that reads its own table, so that it cannot discard a
    /// concurrent write. `None` if the table sets that option itself.
    pub fn isolation_option(&self) -> Option<(String, String)> {
        let (option, value) = self.table.capabilities().serializable_option?;
        if !self.overwrites || self.table.options.contains_key(option) {
            return None;
        }

        let name = self.table.external_name()?;
        let reads_own_table = self.plan.nodes_with_lookups().into_iter().any(|plan| match &plan.node {
            Node::Scan { table, .. } => {
                table.external_name().is_some_and(|read| read.eq_ignore_ascii_case(name))
            }
            _ => false,
        });
        reads_own_table.then(|| (option.to_owned(), value.to_owned()))
    }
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
    /// A program's stream, in the same job.
    Stream { accepts_updates: bool },
}
