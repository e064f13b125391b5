//! Plans jobs for SELECT, whose rows go to the caller, and for EXPLAIN ANALYZE, whose rows are discarded.

use std::collections::BTreeMap;
use std::sync::Arc;

use sqlparser::ast::{Query, Spanned};
use sqlparser::tokenizer::Span;
use streamkeeper_types::schema::{DataType, Field};

use super::{PlannedJob, QueryRows, Result, Session, StatementResult};
use crate::binder::Binder;
use crate::config::{self, RUNTIME_MODE};
use crate::error::{ErrorKind, SqlError};
use crate::expr::parameter::Parameters;
use crate::expr::{EvalContext, ScalarExpr};
use crate::parser::Statement;
use crate::physical::{PlannedSinks, prefers_batch_over, reads_only_files, reads_only_table_snapshots};
use crate::plan::sink::{ResultDestination, SinkPlan};
use crate::plan::table::{Table, TableColumn};
use crate::plan::{Node, Plan, fields};
use crate::planning::bounded;

impl PlannedJob {
    /// The LIMIT of a query that only filters and projects a changelog source, such as a CDC table. At any
    /// time, the current rows of such a query are a valid sample of the table.
    #[doc(hidden)]
    pub fn changelog_sample(&self) -> Option<u64> {
        self.changelog_sample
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
        path: ["default_catalog", "default_database", "collect"].map(str::to_owned),
        columns,
        physical,
        metadata: Vec::new(),
        watermark: None,
        primary_key: Vec::new(),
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
        unnamed: Vec::new(),
        collect,
    }
}

impl Session {
    /// Sets whether queries read materialized tables as changelogs or as snapshots.
    #[doc(hidden)]
    pub fn follow_tables(&mut self, reads_changelogs: bool) {
        self.follows_tables = reads_changelogs;
    }

    pub(super) fn query_job(&mut self, query: &Query) -> Result<PlannedJob> {
        let job = self.in_runtime_mode_of(query, |session| session.plan_select(query));
        job.or_else(|error| self.select_from_files(query).ok_or(error))
    }

    fn plan_select(&mut self, query: &Query) -> Result<PlannedJob> {
        self.choose_job_plan(|| Ok(vec![self.bind_result_sink(query)?]))?;
        let sink = self.bind_result_sink(query)?;
        if reads_only_files(&sink.plan)
            && prefers_batch_over(&self.optimized(sink.plan.clone()))
            && let Some(job) = self.select_from_files(query)
        {
            return Ok(job);
        }

        let columns = sink.table.physical.clone();
        let limit = sink.plan.ends_after();
        let sample = changelog_sample(&sink.plan, None);
        let (mut job, PlannedSinks { bounded, changelog, .. }) =
            self.plan_job_from_sinks(vec![sink], "collect")?;
        job.query = Some(QueryRows { columns, changelog, bounded: bounded || limit.is_some(), limit });
        job.changelog_sample = if changelog { sample } else { None };
        Ok(job)
    }

    /// Plans a displayed SELECT in batch mode if its only inputs are files that are queried by path. Batch
    /// mode supports more queries, such as a rank over all rows.
    pub(super) fn select_from_files(&mut self, query: &Query) -> Option<PlannedJob> {
        if !matches!(self.collect, Some(ResultDestination::Reader(_))) || config::is_batch(&self.config) {
            return None;
        }
        self.in_batch_mode(|session| {
            let reads_files = session.bind_query(query).is_ok_and(|plan| reads_only_files(&plan));
            if reads_files { session.plan_select(query).ok() } else { None }
        })
    }

    pub(super) fn in_batch_mode<T>(&mut self, work: impl FnOnce(&mut Self) -> T) -> T {
        let original_config = self.config.clone();
        self.config.set(RUNTIME_MODE, "batch").expect("it is a runtime mode");
        let result = work(self);
        self.config = original_config;
        result
    }

    /// Calls `work` in the query's runtime mode. A query that reads only snapshots of materialized tables
    /// runs in batch mode.
    pub(super) fn in_runtime_mode_of<T>(&mut self, query: &Query, work: impl FnOnce(&mut Self) -> T) -> T {
        let reads_snapshots = !config::is_batch(&self.config)
            && (self.catalog.has_materialized() || self.catalog.may_have_plain())
            && self.in_batch_mode(|session| {
                session.bind_query(query).is_ok_and(|plan| reads_only_table_snapshots(&plan))
            });
        if reads_snapshots { self.in_batch_mode(work) } else { work(self) }
    }

    /// Returns the columns of a query, and the types inferred for its [parameters](crate::expr::parameter).
    ///
    /// # Errors
    /// When the query is invalid.
    pub fn describe_query(&mut self, query: &Query) -> Result<(Vec<Field>, BTreeMap<usize, DataType>)> {
        bounded(|| {
            self.reset_statement_state();
            let parameters = Parameters::default();
            let ctx = EvalContext { parameters: Some(parameters.clone()), ..self.context() };
            let plan =
                self.with_client_types(query, Binder::new(&self.resolver(&ctx), &ctx).query(query)?)?;
            Ok((fields(&plan.schema), parameters.types()))
        })?
    }

    /// Binds a query to a sink that sends its rows to the session's consumer, or else prints them.
    pub(super) fn bind_result_sink(&self, query: &Query) -> Result<SinkPlan> {
        let plan = self.with_client_types(query, self.bind_query(query)?)?;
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
        let (job, _) = self.plan_job_from_sinks(vec![sink], "explain analyze")?;
        Ok(StatementResult::Job(Box::new(PlannedJob { analyzes: true, ..job })))
    }
}
