//! Plans a SELECT once, for many executions with different parameter values, and runs it without a job.
//!
//! Invariant: an execution returns the same rows as the job of the query with its values as literals. Where that is
//! not certain, it returns no result, and the caller runs that job. The job also reports errors of expressions, and
//! runs what is too large for a thread that cannot be cancelled.

use std::borrow::Cow;
use std::cell::Cell;
use std::sync::{Arc, Weak};
use std::time::Duration;

use arrow::array::{Array, RecordBatch};
use arrow::compute::concat_batches;
use sqlparser::ast::Query;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::batch::Rows as _;
use streamkeeper_queryable::TableName;
use streamkeeper_sql_expr::expr::budget::with_small_budget;
use streamkeeper_sql_expr::expr::parameter::{Parameters, set_arguments};
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, clock, literal_null};
use streamkeeper_sql_operators::materialized_table::{IndexRead, Reader};
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::plan::fields;
use streamkeeper_types::schema::Field;

use super::arguments::Arguments;
use super::keys::Keys;
use super::query::{Access, DirectQuery, Source, TableRead};
use super::reuse::{are_reusable, expressions_of};
use crate::local_tables::LocalTables;
use crate::session::Session;

/// How long the expressions of a read may take. It bounds the delay of a cancellation.
const EVALUATION_TIMEOUT: Duration = Duration::from_millis(250);

/// The maximum size of several rows. A job streams a larger result, and counts against the limit on queries.
const MAX_RESULT_BYTES: usize = 4 << 20;

/// The approximate size of a compiled expression node, and of a table's column.
const NODE_BYTES: usize = 512;

/// The plan of a small read of one table, for arguments of certain types. The caller must discard it when a table
/// or a setting changes.
pub struct PreparedRead {
    query: DirectQuery,
    /// The reader of the table's committed rows in the cluster.
    reader: Reader,
    fields: Vec<Field>,
    /// Identifies the session.
    local_tables: Weak<LocalTables>,
    memory_bytes: usize,
}

impl Session {
    /// Plans a query whose parameters have the types of `arguments`. Returns `None` if it needs a job, or is invalid.
    pub fn prepare_read(&mut self, query: &Query, arguments: &Arguments) -> Option<PreparedRead> {
        self.take_warnings();
        let parameters = Parameters::with_arguments(arguments.types());
        let prepared = bounded(|| self.in_batch_mode(|session| session.compile_read(query, &parameters)));

        // A query with warnings is planned for each execution, which reports them.
        let has_warnings = !self.take_warnings().is_empty();
        let has_literal_time = parameters.has_read_clock() || self.lookups.lock().statement_time.is_some();
        if has_warnings || has_literal_time { None } else { prepared.ok()? }
    }

    fn compile_read(&self, query: &Query, parameters: &Parameters) -> Option<PreparedRead> {
        self.reset_statement_state();
        let ctx = EvalContext { parameters: Some(parameters.clone()), ..self.context() };
        let mut names = self.resolver(&ctx);
        names.has_dead_letters = false;
        let bound = Binder::new(&names, &ctx).client_query(query).ok()?;
        let plan = self.optimized(self.with_client_types(query, bound).ok()?);

        let exprs = expressions_of(&plan);
        if !are_reusable(exprs.clone()) || !exprs.iter().copied().all(is_stable) {
            return None;
        }

        // In streaming mode, expressions read the clock when they are evaluated. Each execution freezes it.
        let query = DirectQuery::compile(&plan, &EvalContext { streaming: true, ..ctx.clone() })?;
        let Source::Table(TableRead { table, shape, columns, .. }) = &query.source else { return None };
        let name = TableName { database: table.path[1].clone(), name: table.path[2].clone() };
        let reader = Reader::new(name, shape, columns).reporting_to(self.stale_reads());
        Some(PreparedRead {
            reader: if table.storage().is_some() { reader.of_plain_table(None) } else { reader },
            fields: fields(&plan.schema),
            local_tables: Arc::downgrade(&self.plain.rows.local),
            memory_bytes: exprs.into_iter().map(memory_bytes).sum::<usize>()
                + NODE_BYTES * table.columns.len(),
            query,
        })
    }
}

/// Whether an expression depends only on its row, the arguments and the start of the transaction.
fn is_stable(expr: &ScalarExpr) -> bool {
    let without_clock = expr.rewrite(&|node| {
        if clock::is_current_time(&node) { literal_null(node.data_type().clone()) } else { node }
    });
    without_clock.is_deterministic()
}

fn memory_bytes(expr: &ScalarExpr) -> usize {
    match expr {
        ScalarExpr::Literal { value, .. } => NODE_BYTES + value.get_array_memory_size(),
        _ => NODE_BYTES + expr.children().iter().map(memory_bytes).sum::<usize>(),
    }
}

/// Evaluates expressions. Returns `None` if that fails, or takes too much time or memory.
fn try_evaluate<T>(evaluate: impl FnOnce() -> OperatorResult<T>) -> Option<T> {
    with_small_budget(EVALUATION_TIMEOUT, evaluate)?.ok()
}

impl PreparedRead {
    /// The result columns.
    pub fn fields(&self) -> &[Field] {
        &self.fields
    }

    /// The table that the query reads.
    pub fn table(&self) -> &TableName {
        self.reader.name()
    }

    /// The approximate size of the plan.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Whether this session has made the plan. Another session may not have the same objects or permissions.
    pub fn belongs_to(&self, session: &Session) -> bool {
        std::ptr::eq(self.local_tables.as_ptr(), Arc::as_ptr(&session.plain.rows.local))
    }

    /// Runs the query in the session's transaction, with arguments of the types that it was planned for. Returns
    /// `None` if this execution needs a job. `should_continue` is polled while the table is unavailable.
    ///
    /// # Errors
    /// When the table cannot be read.
    pub fn run(
        &self,
        arguments: &Arguments,
        session: &Session,
        should_continue: &(dyn Fn() -> bool + Sync),
    ) -> OperatorResult<Option<Vec<RecordBatch>>> {
        let Source::Table(read) = &self.query.source else { return Ok(None) };
        let rows = &session.plain.rows;
        let mut reader = Cow::Borrowed(&self.reader);
        if rows.may_affect(&read.table) {
            let Ok(adapted) = rows.adapt(self.reader.clone(), &read.table, &read.shape) else {
                return Ok(None);
            };
            reader = Cow::Owned(adapted);
        }
        let _arguments = set_arguments(arguments.values());
        let _transaction_time = session.transaction_start_ms.map_or_else(clock::hold, clock::freeze_at);

        let batches = match &read.access {
            Access::Keys(_) => match try_evaluate(|| read.keys()) {
                Some(Keys::None) => Some(Vec::new()),
                Some(Keys::Some(keys)) => Some(reader.look_up(keys, should_continue)?),
                Some(Keys::TooMany) | None => None,
            },
            Access::Index(index) => {
                match try_evaluate(|| Ok(index.choose(&read.table, &read.columns, arguments))).flatten() {
                    Some(range) => self.read_index(&reader, &range, should_continue)?,
                    None => None,
                }
            }
        };
        Ok(batches.and_then(|batches| self.result_of(batches)))
    }

    fn read_index(
        &self,
        reader: &Reader,
        range: &IndexRead,
        should_continue: &(dyn Fn() -> bool + Sync),
    ) -> OperatorResult<Option<Vec<RecordBatch>>> {
        // If the filter fails, end the read, and discard its rows.
        let has_failed = Cell::new(false);
        let count_matches = |rows: &RecordBatch| {
            try_evaluate(|| self.query.count_matches(rows)).unwrap_or_else(|| {
                has_failed.set(true);
                rows.num_rows()
            })
        };
        Ok(reader.read_index(range, &count_matches, should_continue)?.filter(|_| !has_failed.get()))
    }

    fn result_of(&self, batches: Vec<RecordBatch>) -> Option<Vec<RecordBatch>> {
        let rows = match &batches[..] {
            [] => return Some(batches),
            [rows] => rows.clone(),
            [first, ..] => concat_batches(first.schema_ref(), &batches).ok()?,
        };

        let result = try_evaluate(|| self.query.apply(rows))?;
        let is_large =
            result.as_ref().is_some_and(|rows| rows.num_rows() > 1 && rows.num_bytes() > MAX_RESULT_BYTES);
        if is_large { None } else { Some(Vec::from_iter(result)) }
    }
}
