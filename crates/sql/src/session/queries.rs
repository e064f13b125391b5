//! Plans jobs for SELECT, whose rows go to the caller, and for EXPLAIN ANALYZE, whose rows are discarded.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use sqlparser::ast::{Query, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_dataflow::processing::pacing::PacingPlan;
use streamkeeper_sql_expr::expr::parameter::Parameters;
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr};
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_sql_operators::materialized_table::ResumableSubscriber;
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::Statement;
use streamkeeper_sql_parser::planning::bounded;
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::sink::{RESULT_TABLE, ResultDestination, SinkPlan};
use streamkeeper_sql_planner::plan::table::{Table, TableColumn};
use streamkeeper_sql_planner::plan::{Node, Plan, fields};
use streamkeeper_types::schema::{DataType, Field};

use super::direct::query::reads_one_table;
use super::statement_plan::StatementPlan;
use super::{PlannedJob, QueryRows, Result, ResultSortKey, Session, StatementResult};
use crate::analysis::over::is_better_in_batch_mode;
use crate::analysis::tables::{reads_only_files, reads_only_table_snapshots};
use crate::config::{self, RUNTIME_MODE};
use crate::optimizer::Purpose;

/// The result of [`Session::describe_query`].
#[derive(Debug, Default)]
pub struct QueryDescription {
    /// The result columns.
    pub fields: Vec<Field>,
    /// The inferred types of the parameters, by their index.
    pub parameter_types: BTreeMap<usize, DataType>,
    /// Whether [`Session::prepare_read`] may find a plan for the query.
    pub may_run_directly: bool,
}

impl PlannedJob {
    /// The LIMIT of a query that only filters and projects a changelog source, such as a CDC table. At any
    /// time, the current rows of such a query are a valid sample of the table.
    pub fn changelog_sample(&self) -> Option<u64> {
        self.changelog_sample
    }

    /// Makes the job start at the subscriber's version of its table, and report each version that its rows reach.
    /// Returns `false` unless the query only filters and projects the changelog of one plain or materialized table.
    pub fn make_resumable(&mut self, subscriber: Arc<dyn ResumableSubscriber>) -> bool {
        let Some(input) = &self.resumable_input else { return false };
        input.set_subscriber(subscriber);
        // The report of a version would overtake the rows in an operator's queue.
        self.graph.set_pacing(PacingPlan::default());
        true
    }
}

/// Computes [`PlannedJob::changelog_sample`] for a plan. `limit` is the LIMIT that was found above `plan`.
fn changelog_sample(plan: &Plan, limit: Option<u64>) -> Option<u64> {
    match &plan.node {
        Node::Scan { table, .. } if table.is_changelog() => limit,
        Node::Calc { input, .. } => changelog_sample(input, limit),
        Node::Sort { input, order, offset: 0, fetch: Some(fetch) } if order.is_empty() => {
            changelog_sample(input, Some(limit.map_or(*fetch, |limit| limit.min(*fetch))))
        }
        _ => None,
    }
}

/// The keys by which a bound plan sorts its rows.
fn result_order(plan: &Plan) -> Vec<ResultSortKey> {
    match &plan.node {
        Node::Sort { input, order, .. } if order.is_empty() => result_order(input),
        Node::Sort { order, .. } => {
            let to_result_key = |&SortKey { column, descending, nulls_first }: &SortKey| ResultSortKey {
                column: Some(column),
                descending,
                nulls_first,
            };
            order.iter().map(to_result_key).collect()
        }
        Node::Calc { input, projection, .. } => {
            let output_column = |input_column: usize| {
                projection.iter().position(
                    |expr| matches!(expr, ScalarExpr::Column { index, .. } if *index == input_column),
                )
            };
            let project =
                |key: ResultSortKey| ResultSortKey { column: key.column.and_then(output_column), ..key };
            result_order(input).into_iter().map(project).collect()
        }
        _ => Vec::new(),
    }
}

/// The sink that sends a query's rows to `collect`, or else prints them.
pub(super) fn result_sink(plan: Plan, span: Span, collect: Option<ResultDestination>) -> SinkPlan {
    // All result columns are nullable, so that a NULL is shown even if the source declares NOT NULL.
    let mut physical = fields(&plan.schema);
    physical.iter_mut().for_each(|column| column.data_type.nullable = true);
    let columns = physical
        .iter()
        .enumerate()
        .map(|(index, field)| TableColumn {
            field: field.clone(),
            value: ScalarExpr::Column { index, name: field.name.clone(), data_type: field.data_type.clone() },
            is_physical: true,
        })
        .collect();

    let table = Table {
        path: RESULT_TABLE.map(str::to_owned),
        former_name: None,
        columns,
        physical,
        metadata: Vec::new(),
        watermark: None,
        primary_key: Vec::new(),
        indexes: Vec::new(),
        partition_keys: Vec::new(),
        options: BTreeMap::from([("connector".to_owned(), "print".to_owned())]),
        inferred: false,
        may_be_absent: false,
        stream: None,
        jar: None,
        provider: streamkeeper_connectors::resolution::resolve("print"),
    };
    SinkPlan {
        table: Arc::new(table),
        plan,
        may_be_null: false,
        span,
        on_conflict: None,
        overwrites: false,
        static_partition: Vec::new(),
        partition_values: None,
        unnamed: Vec::new(),
        collect,
    }
}

impl Session {
    /// Sets whether queries read materialized tables as changelogs or as snapshots.
    pub fn follow_tables(&mut self, reads_changelogs: bool) {
        self.follows_tables = reads_changelogs;
    }

    pub(super) fn query_job(&mut self, query: &Query) -> Result<PlannedJob> {
        let plan = self.plan_select(&|session| session.bind_result_sink(query))?;
        let mut job = self.job_of(&plan, "collect")?;

        let sink = &plan.bound[0];
        let limit = sink.plan.ends_after();
        let changelog = plan.is_changelog();
        let bounded = plan.physical.unbounded_tables.is_empty() || limit.is_some();
        job.query = Some(QueryRows { columns: sink.table.physical.clone(), changelog, bounded, limit });
        job.changelog_sample = if changelog { changelog_sample(&sink.plan, None) } else { None };
        job.order = result_order(&sink.plan);
        job.resumable_input = plan.physical.resumable_input();
        Ok(job)
    }

    /// Plans a SELECT in the runtime mode that suits its tables. Binding depends on the mode, so `bind` is called
    /// once for each mode that is considered.
    pub(super) fn plan_select(&mut self, bind: &dyn Fn(&Self) -> Result<SinkPlan>) -> Result<StatementPlan> {
        self.choose_job_plan(|| Ok(vec![bind(self)?]))?;
        if config::is_batch(&self.config) {
            return self.plan(vec![bind(self)?], Purpose::Select);
        }

        let batch_sink = OnceCell::new();
        let plan_batch_if = |session: &mut Self, suits_batch_mode: fn(&Plan) -> bool| {
            session.in_batch_mode(|session| {
                let sink = batch_sink.get_or_init(|| bind(session)).as_ref().ok()?;
                suits_batch_mode(&sink.plan).then(|| session.plan(vec![sink.clone()], Purpose::Select))
            })
        };

        if (self.catalog.may_have_plain() || self.catalog.has_materialized())
            && let Some(plan) = plan_batch_if(self, reads_only_table_snapshots)
        {
            return plan;
        }
        if !matches!(self.collect, Some(ResultDestination::Reader(_))) {
            return self.plan(vec![bind(self)?], Purpose::Select);
        }

        // A displayed query of files by path falls back to batch mode, which supports more queries.
        let sink = bind(self);
        if sink.as_ref().is_ok_and(|sink| self.windows_need_batch_mode(&sink.plan))
            && let Some(Ok(plan)) = plan_batch_if(self, reads_only_files)
        {
            return Ok(plan);
        }
        let streaming = sink.and_then(|sink| self.plan(vec![sink], Purpose::Select));
        if streaming.is_err()
            && let Some(Ok(plan)) = plan_batch_if(self, reads_only_files)
        {
            return Ok(plan);
        }
        streaming
    }

    /// Whether a query of files has OVER windows that its plan version evaluates well only in batch mode.
    fn windows_need_batch_mode(&self, plan: &Plan) -> bool {
        !self.features().includes(PlanChange::BoundedWindows)
            && reads_only_files(plan)
            && self.optimized(plan.clone()).nodes().into_iter().any(is_better_in_batch_mode)
    }

    pub(super) fn in_batch_mode<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let original_config = self.config.clone();
        self.config.set(RUNTIME_MODE, "batch").expect("it is a runtime mode");
        let result = work(self);
        self.config = original_config;
        result
    }

    /// Returns the columns of a query, and the types inferred for its [parameters](streamkeeper_sql_expr::expr::parameter).
    ///
    /// # Errors
    /// When the query is invalid.
    pub fn describe_query(&mut self, query: &Query) -> Result<QueryDescription> {
        bounded(|| {
            self.reset_statement_state();
            let parameters = Parameters::default();
            let ctx = EvalContext { parameters: Some(parameters.clone()), ..self.context() };
            let plan =
                self.with_client_types(query, Binder::new(&self.resolver(&ctx), &ctx).client_query(query)?)?;
            Ok(QueryDescription {
                fields: fields(&plan.schema),
                parameter_types: parameters.types(),
                may_run_directly: reads_one_table(&plan),
            })
        })?
    }

    /// Binds a query to a sink that sends its rows to the session's consumer, or else prints them.
    pub(super) fn bind_result_sink(&self, query: &Query) -> Result<SinkPlan> {
        let ctx = self.context();
        let mut names = self.resolver(&ctx);
        // A query that writes no table has no dead letters.
        names.has_dead_letters = false;
        let plan = self.with_client_types(query, Binder::new(&names, &ctx).client_query(query)?)?;
        Ok(result_sink(plan, query.span(), self.collect.clone()))
    }

    /// Plans EXPLAIN ANALYZE: a job that runs a query and discards its rows. An INSERT writes nothing.
    pub(super) fn analyze(&mut self, statement: &Statement) -> Result<StatementResult> {
        let query = match statement {
            Statement::Query(query) => query,
            Statement::Insert(insert) => &insert.source,
            Statement::Execute(statement) => return self.analyze(statement),
            _ => {
                let message = "EXPLAIN ANALYZE requires a single SELECT or INSERT; an INSERT is run without \
                     writing its rows";
                return Err(SqlError::new(ErrorKind::Validation, message));
            }
        };
        let sink = self.bind_result_sink(query)?;
        let options = BTreeMap::from([("connector".to_owned(), "blackhole".to_owned())]);
        let provider = streamkeeper_connectors::resolution::resolve("blackhole");
        let table = Table { options, provider, ..(*sink.table).clone() };
        let sink = SinkPlan { table: Arc::new(table), collect: None, ..sink };
        let job = self.job_for_sinks(vec![sink], "explain analyze")?;
        Ok(StatementResult::Job(Box::new(PlannedJob { analyzes: true, ..job })))
    }
}
