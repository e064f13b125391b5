//! Registers streams as tables and converts queries to streams, so that SQL and the DataStream API can build
//! one job graph.
//!
//! Invariant: a registered stream refers to a vertex of one graph, and every statement that reads it is
//! planned into that graph.

use std::collections::BTreeSet;

use arrow::array::RecordBatch;
use sqlparser::ast::{Expr, Ident, ObjectName, Query, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_dataflow::graph::{JobGraph, Port};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{Insert, Statement, Watermark, plain_call};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::record::to_record;
use streamkeeper_sql_planner::catalog::{CatalogTable, Column, ColumnSource, UniqueKey};
use streamkeeper_sql_planner::plan::sink::ResultDestination;
use streamkeeper_sql_planner::plan::table::StreamInput;
use streamkeeper_sql_planner::plan::{Plan, changelog, fields};
use streamkeeper_types::schema::Field;

use super::queries::result_sink;
use super::statement_plan::StatementPlan;
use super::{Result, Session};
use crate::optimizer::Purpose;

/// A stream to be registered as a table.
#[derive(Debug, Clone)]
pub struct StreamTable {
    /// The columns of the stream's batches. A changelog has the row kind after them.
    pub columns: Vec<Field>,
    /// The event-time column to which the stream's watermarks apply: a TIMESTAMP(3) or TIMESTAMP_LTZ(3).
    pub rowtime: Option<usize>,
    /// The primary key columns. Empty if there is no key.
    pub primary_key: Vec<usize>,
    /// Whether the rows have row kinds. Each `+U` must follow its `-U`.
    pub changelog: bool,
    /// The port that emits the stream's batches.
    pub port: Port<RecordBatch>,
    /// The uid of the operator that emits the batches.
    pub uid: String,
}

/// The input port and operator uid of a stream that is registered as a table.
#[derive(Debug)]
pub(super) struct RegisteredStream {
    pub(super) input: StreamInput,
    pub(super) uid: String,
}

/// A query whose names and types are known.
#[derive(Debug, Clone)]
pub struct BoundQuery {
    query: Box<Query>,
    plan: Plan,
}

impl BoundQuery {
    /// The result columns.
    pub fn columns(&self) -> Vec<Field> {
        fields(&self.plan.schema)
    }

    /// Whether the query updates or deletes rows that it has emitted.
    pub fn is_changelog(&self) -> bool {
        changelog::is_changelog(&self.plan)
    }
}

/// The output stream of a query.
#[derive(Debug, Clone)]
pub struct QueryStream {
    /// The port that emits the batches. A changelog has the row kind after the columns.
    pub port: Port<RecordBatch>,
    /// The columns.
    pub columns: Vec<Field>,
    /// The event-time column to which the watermarks apply.
    pub rowtime: Option<usize>,
    /// Whether the batches have a row kind column.
    pub changelog: bool,
    /// Uid of the last operator.
    pub uid: String,
}

impl Session {
    /// Registers a stream as a temporary table of the current database. `name` is used literally: dots and
    /// quotes are not parsed.
    ///
    /// # Errors
    /// When the name is taken, or the table is not valid.
    pub fn create_temporary_table(&mut self, name: &str, table: StreamTable) -> Result<()> {
        let column = |at: usize| {
            let column_name = table.columns.get(at).map(|field| field.name.clone());
            column_name.ok_or_else(|| {
                SqlError::new(ErrorKind::Validation, format!("The stream `{name}` has no column {at}"))
            })
        };
        let columns = table.columns.iter().map(|field| Column {
            name: field.name.clone(),
            data_type: Some(field.data_type.clone()),
            source: ColumnSource::Physical,
            comment: None,
        });
        let watermark = match table.rowtime {
            None => None,
            Some(at) => Some(Watermark { column: vec![Ident::new(column(at)?)], expr: source_watermark() }),
        };
        let key: Vec<String> = table.primary_key.iter().map(|at| column(*at)).collect::<Result<_>>()?;
        let primary_key =
            (!key.is_empty()).then(|| UniqueKey { name: format!("PK_{}", key.join("_")), columns: key });

        let catalog_table = CatalogTable {
            columns: columns.collect(),
            watermark,
            primary_key,
            stream: Some(self.streams.len()),
            ..CatalogTable::default()
        };
        self.catalog.add_temporary_table(name, catalog_table)?;
        let input = StreamInput { port: table.port, changelog: table.changelog };
        self.streams.push(RegisteredStream { input, uid: table.uid });
        Ok(())
    }

    /// Removes a temporary table or view of the current database; false when there is none.
    pub fn drop_temporary(&mut self, name: &str) -> bool {
        self.catalog.drop_temporary(name)
    }

    /// Registers a query as a temporary view of the current database.
    ///
    /// # Errors
    /// When the name is taken.
    pub fn create_temporary_view(&mut self, name: &str, query: &BoundQuery) -> Result<()> {
        self.catalog.add_temporary_view(name, query.query.clone(), query.columns())
    }

    /// Binds a query: resolves its names and derives its types.
    ///
    /// # Errors
    /// When the query is invalid or unsupported. The error has the source location.
    pub fn query(&self, query: &Query) -> Result<BoundQuery> {
        self.reset_statement_state();
        let plan = bounded(|| self.bind_query(query))??;
        Ok(BoundQuery { query: Box::new(query.clone()), plan })
    }

    /// Adds a query to a graph. If `record` is set, the result is cast to these columns by Flink's rules for
    /// INSERT. `updates` allows the query to update and delete rows.
    ///
    /// # Errors
    /// When the columns do not match, the query updates rows without `updates`, or it has two rowtime
    /// attributes. The graph is then unchanged. Also when the query cannot be executed, in which case the
    /// graph must be discarded.
    pub fn add_query(
        &self,
        query: &BoundQuery,
        record: Option<&[Field]>,
        updates: bool,
        graph: &mut JobGraph,
    ) -> Result<QueryStream> {
        let add = |graph: &mut JobGraph| {
            if self.features().missing_changes().next().is_none() {
                return self.add_bound_query(query, record, updates, graph);
            }
            // Bind again: the query was bound before the restored state determined the plan version.
            let rebound = BoundQuery { query: query.query.clone(), plan: self.bind_query(&query.query)? };
            self.add_bound_query(&rebound, record, updates, graph)
        };
        self.add_to_graph(graph, add)
    }

    /// Calls `add` with the plan version of the state that the job restores.
    fn add_to_graph<T: Send>(
        &self,
        graph: &mut JobGraph,
        add: impl Fn(&mut JobGraph) -> Result<T> + Sync,
    ) -> Result<T> {
        bounded(|| {
            self.choose_plan(graph, &add)?;
            let added = add(graph)?;
            self.warn_of_old_plan(graph);
            Ok(added)
        })?
    }

    fn add_bound_query(
        &self,
        query: &BoundQuery,
        record: Option<&[Field]>,
        updates: bool,
        graph: &mut JobGraph,
    ) -> Result<QueryStream> {
        let span = query.query.span();
        let plan = match record {
            Some(record) => to_record(query.plan.clone(), record, span)?,
            None => query.plan.clone(),
        };
        let columns = fields(&plan.schema);
        let sink = result_sink(plan, span, Some(ResultDestination::Stream { accepts_updates: updates }));
        let plan = self.plan_for_graph(vec![sink], graph, Purpose::Embedded)?;
        reject_config_calls(&plan.physical.config_documents, span)?;
        let rowtime = rowtime_column(&plan, span)?;

        let port = plan.physical.instantiate(graph)?[0];
        let uid = plan.physical.outputs[0].uid.clone();
        Ok(QueryStream { port, columns, rowtime, changelog: plan.is_changelog(), uid })
    }

    /// Adds an INSERT or a statement set to a graph. Returns false for any other statement.
    ///
    /// # Errors
    /// As for [`Session::execute`]. The graph must then be discarded.
    pub fn add_inserts(&mut self, statement: &Statement, graph: &mut JobGraph) -> Result<bool> {
        let inserts: &[Insert] = match statement {
            _ if self.writes_plain_table(statement) => return Ok(false),
            Statement::Insert(insert) => std::slice::from_ref(&**insert),
            Statement::StatementSet(inserts) => inserts,
            Statement::Execute(statement) => return self.add_inserts(statement, graph),
            _ => return Ok(false),
        };
        self.add_to_graph(graph, |graph| {
            let plan = self.plan_for_graph(self.bind(inserts)?, graph, Purpose::Embedded)?;
            reject_config_calls(&plan.physical.config_documents, Span::empty())?;
            plan.physical.instantiate(graph)
        })?;
        Ok(true)
    }
}

/// The column from which the records of a query's stream take their event time.
fn rowtime_column(plan: &StatementPlan, span: Span) -> Result<Option<usize>> {
    let schema = &plan.bound[0].plan.schema;
    let is_lost = |at: usize| plan.optimized.lost_times.get(at) == Some(&true);
    let mut rowtimes: Vec<usize> = (0..schema.len()).filter(|at| schema[*at].rowtime).collect();
    // Older plan versions also count lost attributes, as the processes of their releases do.
    if !plan.optimized.is_legacy_stream {
        rowtimes.retain(|at| !is_lost(*at));
    }

    if let [first, second, ..] = rowtimes[..] {
        let message = format!(
            "The query has two rowtime attributes, '{}' and '{}', but a stream record has only one event time; \
             cast all but one to TIMESTAMP",
            schema[first].name, schema[second].name
        );
        return Err(SqlError::validation(message, span));
    }
    Ok(rowtimes.first().copied().filter(|at| !is_lost(*at)))
}

/// Rejects CONFIG calls, because nothing watches the configuration documents for a graph that a program
/// builds.
fn reject_config_calls(documents: &BTreeSet<String>, span: Span) -> Result<()> {
    match documents.first() {
        None => Ok(()),
        Some(name) => Err(SqlError::unsupported(
            format!("CONFIG (for document '{name}') in SQL that is embedded in a program"),
            span,
        )),
    }
}

/// Builds the call `SOURCE_WATERMARK()`, which makes a table use its stream's watermarks.
fn source_watermark() -> Expr {
    Expr::Function(plain_call(ObjectName::from(vec![Ident::new("SOURCE_WATERMARK")]), Vec::new()))
}
