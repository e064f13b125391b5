//! Runs a small read of one table from its cached plan, without a job.
//!
//! Invariant: a plan is used only with the tables and the session state that it was made for. It takes the time and
//! the uncommitted writes from the current transaction.

use std::sync::Arc;

use streamkeeper_sql::session::Arguments;
use streamkeeper_sql_parser::parser::parse_query;
use streamkeeper_sql_parser::planning::bounded;

use super::{Session, column_types};
use crate::error::{Result, of_coded, of_sql};
use crate::read_cache::{PlanVariant, Read, ReadPlan};
use crate::rows::Rows;
use crate::statement::Statement;
use crate::values::type_of;

impl Session {
    /// Returns the result of a query, or `None` if this execution needs a job. The job also reports any error in
    /// the statement or in the values.
    pub(super) fn read_without_job(
        &mut self,
        statement: &Statement,
        read: &Read,
        parameters: &[Option<String>],
    ) -> Result<Option<Rows>> {
        // A table of the transaction's own DDL may have to be started first.
        if self.engine.staged_ddl().is_some() {
            return Ok(None);
        }

        let tables = self.engine.tables()?;
        self.reads.clear_if_outdated(&tables, self.generation);
        let Some((plan, arguments)) = self.cached_plan(statement, read, parameters)? else {
            return Ok(None);
        };
        let ReadPlan { read, stale_notice } = &*plan;

        let result_types = read.fields().iter().map(|field| type_of(&field.data_type.kind));
        if !result_types.eq(column_types(statement.columns.as_deref())) {
            return Ok(None);
        }
        // The session of a demoted user has been replaced.
        if !read.belongs_to(self.engine.session()) {
            self.reads.clear();
            return Ok(None);
        }

        let interrupt = &self.client.interrupt;
        let found = read.run(&arguments, self.engine.session(), &|| interrupt.check().is_ok());
        let found =
            found.map_err(|failure| interrupt.check().err().unwrap_or_else(|| of_coded("55000", failure)))?;
        Ok(found.map(|batches| {
            let mut rows = Rows::from_batches(read.fields().to_vec(), batches);
            rows.notices.extend(stale_notice.clone());
            rows.notices.extend(self.engine.session().stale_reads().take());
            rows
        }))
    }

    /// Returns the plan for an execution's values, which is made on first use, and the parsed values.
    fn cached_plan(
        &mut self,
        statement: &Statement,
        Read { key, literals }: &Read,
        parameters: &[Option<String>],
    ) -> Result<Option<(Arc<ReadPlan>, Arguments)>> {
        let mut cached = self.reads.get(key);
        if cached.is_none() {
            // The cache has been cleared since the statement was prepared.
            self.prepare(&statement.text, if literals.is_empty() { &key.declared_types } else { &[] })?;
            cached = self.reads.get(key);
        }

        // The statement may have been bound before a change of its table, which gives its parameters other types.
        let has_same_types = |types: &[_]| !literals.is_empty() || statement.parameters == types;
        let Some(cached) = cached.filter(|cached| has_same_types(&cached.template.parameters)) else {
            return Ok(None);
        };
        let values = if literals.is_empty() { parameters } else { &literals[..] };
        let Some(arguments) = Arguments::parse(&cached.parameter_kinds, values, self.zone) else {
            return Ok(None);
        };
        if let Some(plan) = cached.plan(arguments.types(), values) {
            return Ok(plan.clone().map(|plan| (plan, arguments)));
        }

        let row_counts = cached.row_counts(values).cloned().collect();
        let variant = PlanVariant { types: arguments.types().to_vec(), row_counts };
        let text =
            cached.template.substitute_selected(values, |at| cached.row_count_parameters.contains(&at))?;
        let _planner = self.shared.admission.planners.acquire(&self.client.interrupt)?;
        let mut planned = Ok(None);
        self.engine.with_tables(&mut |session| {
            planned = bounded(|| session.prepare_read(&*parse_query(&text).ok()?, &arguments));
        })?;

        let tables = self.engine.tables()?;
        let plan = planned.map_err(|cause| of_sql(&cause))?.map(|read| {
            let stale_notice = tables.objects().stale_notice(read.table());
            Arc::new(ReadPlan { read, stale_notice })
        });
        self.reads.insert_plan(key, variant, plan.clone());
        Ok(plan.map(|plan| (plan, arguments)))
    }
}
