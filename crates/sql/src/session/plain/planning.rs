//! Plans the statements that write to a plain table.

use std::sync::Arc;
use std::sync::mpsc::sync_channel;

use arrow::array::{Array, RecordBatch};
use arrow::compute::concat;
use sqlparser::ast::{Ident, ObjectName};
use sqlparser::tokenizer::Span;
use streamkeeper_connector_api::collect::CollectSink;
use streamkeeper_dataflow::restart::RestartStrategy;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::parameter::compile_with_arguments;
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::Statement;
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::binder::write::{
    BoundConstraints, BoundWrite, ConflictAction, GeneratedColumn, Returning, postgres_statement,
};
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::plan::sink::ResultDestination;
use streamkeeper_sql_planner::plan::{Node, Plan, Table, fields};
use streamkeeper_types::schema::{Field, to_arrow_schema};

use super::binding::bind_write;
use super::change::{Change, Conflict};
use super::constraints::{CheckedTable, Constraints};
use super::identity::Generator;
use super::input::{BatchSender, Query, Rows};
use super::open_tables::Target;
use super::write::PlannedWrite;
use super::{table_name, to_validation_error};
use crate::analysis::table_keys::shape as table_shape;
use crate::config;
use crate::local_tables::configure_memory;
use crate::optimizer::Purpose;
use crate::session::direct::projection::Projection;
use crate::session::queries::result_sink;
use crate::session::{PlannedJob, Result, Session, StatementResult, tables};

/// Maximum number of batches that are queued between a statement's query job and its table write.
const MAX_QUEUED_BATCHES: usize = 4;

/// The rows of a plan that is a list of literals, and so needs no job. `None` for any other plan.
fn literal_batch(plan: &Plan) -> Option<RecordBatch> {
    let rows = plan.literal_rows()?;
    let column = |at: usize| {
        let values = rows.iter().filter_map(|row| match &row[at] {
            ScalarExpr::Literal { value, .. } => Some(value.as_ref()),
            _ => None,
        });
        concat(&values.collect::<Vec<&dyn Array>>()).ok()
    };
    let columns = (0..plan.schema.len()).map(column).collect::<Option<_>>()?;
    RecordBatch::try_new(to_arrow_schema(&fields(&plan.schema)), columns).ok()
}

impl PlannedJob {
    /// The plan of a FLUSH.
    pub(in crate::session) fn flush() -> Self {
        Self { write: Some(PlannedWrite::FLUSH), ..Self::empty(PlannedWrite::FLUSH.summary()) }
    }
}

impl Session {
    /// Plans a statement if it writes to a plain table.
    pub(in crate::session) fn plan_write(
        &mut self,
        statement: &Statement,
    ) -> Result<Option<StatementResult>> {
        if !self.writes_plain_table(statement) {
            return Ok(None);
        }

        let job = self.in_batch_or_streaming_mode(|session| {
            let ctx = session.context();
            let bound = bind_write(&mut Binder::new(&session.resolver(&ctx), &ctx), statement)?;
            bound.map(|bound| session.write_job(bound)).transpose()
        })?;
        Ok(job.map(|job| StatementResult::Job(Box::new(job))))
    }

    /// Whether a statement may write to a plain table.
    pub(in crate::session) fn writes_plain_table(&self, statement: &Statement) -> bool {
        let name = match statement {
            Statement::Insert(insert) if insert.hints.is_empty() && self.open_statement_set.is_none() => {
                &insert.table
            }
            Statement::Truncate(name) => name,
            Statement::Update { .. } | Statement::Delete { .. } => return true,
            _ => return postgres_statement(statement).is_some(),
        };
        let Ok(path) = self.catalog.path(name) else { return false };
        self.plain_key(&path).is_some() || self.catalog.object(&path).is_some_and(tables::is_declared_plain)
    }

    /// Calls `work` in batch mode, which yields final rows. If that fails, it tries streaming mode, in which a
    /// LIMIT can bound an unbounded source.
    pub(super) fn in_batch_or_streaming_mode<T>(
        &mut self,
        work: impl Fn(&mut Self) -> Result<T>,
    ) -> Result<T> {
        self.in_batch_mode(&work).or_else(|error| {
            let is_unsupported_in_batch = error.state == Some(SqlState::NotSupportedInBatchMode);
            work(self)
                .map_err(|streaming_error| if is_unsupported_in_batch { streaming_error } else { error })
        })
    }

    /// Plans `COPY table (columns) FROM STDIN`. Also returns the columns, whose values the client sends as text.
    ///
    /// # Errors
    /// When the table has a connector, or lacks a column.
    pub fn plan_copy(&mut self, table: &ObjectName, columns: &[Ident]) -> Result<(PlannedWrite, Vec<Field>)> {
        let plan = |session: &mut Self| {
            session.reset_statement_state();
            let ctx = session.context();
            let names = session.resolver(&ctx);
            let mut binder = Binder::new(&names, &ctx);
            let (bound, fields) = binder.plain_copy(binder.postgres_target(table, "COPY FROM")?, columns)?;
            Ok((session.planned_write(&bound, Rows::None)?, fields))
        };
        bounded(|| self.in_batch_mode(plan))?
    }

    fn write_job(&mut self, bound: BoundWrite) -> Result<PlannedJob> {
        let rows = match &bound.query {
            None => Rows::None,
            Some(plan) => match literal_batch(plan) {
                Some(rows) => Rows::Literal(rows),
                None => Rows::Query(Box::new(self.plan_write_query(plan.clone())?)),
            },
        };

        let write = self.planned_write(&bound, rows)?;
        if let Some(key) = write.table().filter(|key| key.1 == Storage::Cluster) {
            self.plain.written.insert(table_name(key));
        }
        let job = PlannedJob::empty(write.summary());
        Ok(PlannedJob { definitions: self.required_definitions(), write: Some(write), ..job })
    }

    fn plan_write_query(&mut self, plan: Plan) -> Result<Query> {
        let limit = plan.ends_after();
        let (sender, batches) = sync_channel(MAX_QUEUED_BATCHES);
        let destination =
            ResultDestination::Consumer(CollectSink::new(Arc::new(BatchSender(sender.clone()))));
        let planned = self.plan(vec![result_sink(plan, Span::empty(), Some(destination))], Purpose::Write)?;
        let job = self.job_of(&planned, "write")?;

        let unsupported =
            |message: &str| Err(to_validation_error(SqlState::FeatureNotSupported.error(message)));
        if planned.is_changelog() || !planned.physical.unbounded_tables.is_empty() && limit.is_none() {
            return unsupported(
                "a table without a connector takes only the final rows of a bounded query: maintain this result \
                 with CREATE MATERIALIZED TABLE, or add a LIMIT",
            );
        }
        if !job.config_documents.is_empty() {
            return unsupported("CONFIG cannot be used in a write to a table without a connector");
        }

        let mut settings = self.config.job();
        settings.checkpoint_interval = None;
        settings.checkpoint_directory = None;
        settings.recovery_path = None;
        settings.restart = RestartStrategy::None;
        Ok(Query { graph: job.graph, settings, limit, sender, batches: batches.into() })
    }

    fn planned_write(&self, bound: &BoundWrite, rows: Rows) -> Result<PlannedWrite> {
        Ok(PlannedWrite::new(self.compile_change(bound, &self.context())?, rows))
    }

    pub(super) fn compile_change(&self, bound: &BoundWrite, ctx: &EvalContext) -> Result<Arc<Change>> {
        let table = &*bound.table;
        if self.is_confined {
            return Err(tables::permission_denied(&table.path[2], Span::empty()));
        }

        let project = |exprs: &Vec<ScalarExpr>| Projection::new(exprs, &table.physical, ctx);
        let on_conflict = match &bound.on_conflict {
            ConflictAction::Fail => Conflict::Fail,
            ConflictAction::Skip => Conflict::Skip,
            ConflictAction::Replace => Conflict::Replace,
            ConflictAction::Update { columns, condition } => Conflict::Update {
                columns: project(columns)?,
                condition: condition
                    .as_ref()
                    .map(|condition| compile_with_arguments(condition, ctx))
                    .transpose()?,
            },
        };

        let scans_table =
            |plan: &&Plan| matches!(&plan.node, Node::Scan { table: read, .. } if read.path == table.path);
        let reads_table = bound.query.iter().any(|query| query.nodes_with_lookups().iter().any(scans_table));

        let generator = |GeneratedColumn { column, identity, condition }: &GeneratedColumn| {
            Ok(Generator {
                column: *column,
                identity: *identity,
                condition: compile_with_arguments(condition, ctx)?,
            })
        };
        let returning = |Returning { fields, values }: &Returning| {
            Projection::new(values, fields, ctx).map(|projection| (fields.clone(), projection))
        };
        let constraints = self.compile_constraints(bound, ctx)?;
        let reads_keys = !constraints.unique_keys.is_empty() || !constraints.incoming.is_empty();
        Ok(Arc::new(Change {
            constraints,
            needs_lock: reads_table || reads_keys || !matches!(on_conflict, Conflict::Fail),
            truncates: bound.truncates,
            may_repeat_rows: bound.may_repeat_rows,
            deleted: bound.deleted.as_ref().map(project).transpose()?,
            inserted: bound.inserted.as_ref().map(project).transpose()?,
            generators: bound.generated.iter().map(generator).collect::<Result<_>>()?,
            on_conflict,
            conflict_keys: bound.conflict_keys.clone(),
            returning: bound.returning.as_ref().map(returning).transpose()?,
        }))
    }

    fn compile_constraints(&self, write: &BoundWrite, ctx: &EvalContext) -> Result<Constraints> {
        let BoundConstraints { tables: bound_tables, unique_keys, outgoing, incoming } =
            Binder::new(&self.resolver(ctx), ctx).constraints(write)?;

        let mut tables = Vec::new();
        for bound in bound_tables {
            let checks = bound
                .checks
                .into_iter()
                .map(|(name, condition)| Ok((name, compile_with_arguments(&condition, ctx)?)));
            tables.push(CheckedTable {
                target: self.write_target(&bound.table)?,
                checks: checks.collect::<Result<_>>()?,
            });
        }
        Ok(Constraints { tables, unique_keys, outgoing, incoming })
    }

    /// The columns of a write's `RETURNING` clause, if it has one.
    ///
    /// # Errors
    /// When the statement is invalid.
    pub fn describe_write(&mut self, statement: &Statement) -> Result<Option<Vec<Field>>> {
        self.reset_statement_state();
        self.in_batch_or_streaming_mode(|session| {
            let ctx = session.context();
            let bound = bind_write(&mut Binder::new(&session.resolver(&ctx), &ctx), statement)?;
            Ok(bound.and_then(|bound| bound.returning).map(|returning| returning.fields))
        })
    }

    fn write_target(&self, table: &Table) -> std::result::Result<Target, SqlError> {
        let storage = table
            .storage()
            .ok_or_else(|| to_validation_error(format!("'{}' has a connector", table.name())))?;
        let key = (table.path.clone(), storage);
        if storage != Storage::Cluster {
            configure_memory(&self.config);
        }
        let shape = table_shape(table);
        let store = self.plain.rows.local.clone();
        let local = store.get(&key, &shape).map_err(to_validation_error)?;
        Ok(Target { key, shape, local, store, max_bytes: config::max_plain_table_bytes(&self.config) })
    }
}
