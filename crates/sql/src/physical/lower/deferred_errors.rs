//! Decides which operators [defer their errors](streamkeeper_dataflow::api::bad_rows).

use std::collections::BTreeSet;

use streamkeeper_dataflow::api::bad_rows::ErrorTimeout;
use streamkeeper_sql_expr::expr::{ExprRef, ScalarExpr};
use streamkeeper_sql_operators::calc::FailedRowMatch;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::versions::update_key;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::{Lowering, Request};
use crate::analysis::copied_columns::key_only_retractions;
use crate::analysis::demand::is_repeatable;

/// The backlog factor of an [`ErrorTimeout`] in any job other than a refresh job.
const BACKLOG_FACTOR: u32 = 12;

/// The backlog factor of a refresh job. It is higher than [`BACKLOG_FACTOR`], because such a job starts by
/// reading whole tables, and publishes nothing while an error is pending.
const REFRESH_JOB_BACKLOG_FACTOR: u32 = 120;

/// Matches failed rows by the columns that the fallible expressions read. Other columns, such as metadata, may
/// differ in a retraction.
pub(super) fn match_by_retraction<'a>(expressions: impl Iterator<Item = &'a ScalarExpr>) -> FailedRowMatch {
    FailedRowMatch::Retraction { columns: fallible_arguments(expressions) }
}

fn fallible_arguments<'a>(expressions: impl Iterator<Item = &'a ScalarExpr>) -> Vec<usize> {
    let columns: BTreeSet<usize> =
        expressions.filter(|expr| expr.can_fail_or_overflow()).flat_map(ScalarExpr::columns).collect();
    columns.into_iter().collect()
}

/// Whether `plan` can retract a row that has become a dead letter, because a nondeterministic UDF has failed on it.
pub(super) fn retracts_dead_letters(plan: &Plan) -> bool {
    match &plan.node {
        Node::Calc { projection, .. } => !projection.iter().all(is_repeatable),
        Node::Unnest { collection, .. } => !is_repeatable(collection),
        _ => false,
    }
}

impl Lowering<'_> {
    /// How long the operator of `plan` may defer an error. `None` if it must fail at once.
    pub(super) fn error_timeout(&self, plan: &Plan) -> Option<ErrorTimeout> {
        let may_defer = match plan.node {
            // An aggregation may always defer an error, because it withholds no row in the meantime.
            Node::Aggregate { .. } => true,
            Node::Scan { .. }
            | Node::Calc { .. }
            | Node::Join { .. }
            | Node::LookupJoin { .. }
            | Node::TemporalJoin { .. }
            | Node::Unnest { .. } => !(is_changelog(plan) && self.usage.of(plan).needs.reads_history),
            _ => false,
        };
        let reads_changes = match plan.node {
            Node::Scan { .. } | Node::LookupJoin { .. } | Node::TemporalJoin { .. } => is_changelog(plan),
            _ => plan.inputs().into_iter().any(is_changelog),
        };
        if may_defer && reads_changes { self.job_error_timeout() } else { None }
    }

    /// The timeout of all operators that defer errors.
    pub(super) fn job_error_timeout(&self) -> Option<ErrorTimeout> {
        let idle = self.config.deferred_errors_timeout;
        if idle.is_zero() {
            return None;
        }

        let is_refresh_job = self.config.refresh_job.is_some();
        let backlog_factor = if is_refresh_job { REFRESH_JOB_BACKLOG_FACTOR } else { BACKLOG_FACTOR };
        Some(ErrorTimeout { idle, backlog_factor })
    }

    /// Whether the operator of `plan` continues after a change has failed.
    pub(super) fn withholds_changes(&self, plan: &Plan) -> bool {
        self.error_timeout(plan).is_some() || (self.config.dead_letter_table.is_some() && is_changelog(plan))
    }

    /// The columns in which a retraction of `plan` can differ from its row.
    pub(super) fn inexact_columns(&self, plan: &Plan) -> Vec<usize> {
        if !is_changelog(plan) {
            return Vec::new();
        }
        self.config.retraction_analysis().of(plan).inexact_columns()
    }

    /// Whether the layout of the job provides for errors of `expr`.
    pub(super) fn can_fail(&self, expr: &ScalarExpr) -> bool {
        match self.config.features.includes(PlanChange::DeferredOverflows) {
            true => expr.can_fail_or_overflow(),
            false => expr.can_fail(),
        }
    }

    /// Whether a Calc needs UPDATE_BEFORE rows to cancel its deferred errors. This is the case if the failed
    /// rows have no key.
    pub(super) fn errors_need_before(&self, plan: &Plan) -> bool {
        let Node::Calc { input, projection, .. } = &plan.node else { return false };
        projection.iter().any(|expr| self.can_fail(expr))
            && self.withholds_changes(plan)
            && update_key(input).is_none()
    }

    /// How a Calc matches later changes to its failed rows in order to cancel their errors. Returns `None` if
    /// it cannot. `changes` is what the Calc has requested of its input.
    pub(super) fn failed_row_match(
        &self,
        input: &Plan,
        filter: Option<&ScalarExpr>,
        projection: &[ScalarExpr],
        changes: &Request,
    ) -> Result<Option<FailedRowMatch>, SqlError> {
        if !is_changelog(input) {
            return Ok(Some(FailedRowMatch::Never));
        }
        if changes.needs_before && !projection.iter().chain(filter).all(is_repeatable) {
            return self.match_unrepeatable(filter, projection, changes);
        }
        if changes.needs_before {
            let inexact = self.inexact_columns(input);
            let mut columns = fallible_arguments(projection.iter().chain(filter));
            columns.retain(|column| !inexact.contains(column));

            let Some(key_only) = changes.delete_key.as_ref().and_then(|key| key_only_retractions(input, key))
            else {
                return Ok(Some(FailedRowMatch::Retraction { columns }));
            };
            let delete_outputs = self.delete_outputs(projection, &key_only.key)?;
            return Ok(Some(FailedRowMatch::RetractionOrKey { columns, key_only, delete_outputs }));
        }

        let Some(key) = update_key(input) else { return Ok(None) };
        let delete_outputs = self.delete_outputs(projection, &key)?;
        Ok(Some(FailedRowMatch::Upsert { key, delete_outputs }))
    }

    fn match_unrepeatable(
        &self,
        filter: Option<&ScalarExpr>,
        projection: &[ScalarExpr],
        changes: &Request,
    ) -> Result<Option<FailedRowMatch>, SqlError> {
        // The consumers in older plans match a retraction by all its values.
        if !self.config.features.includes(PlanChange::UpsertKeys) {
            return Ok(None);
        }
        if let Some(key) = &changes.delete_key {
            let delete_outputs = self.delete_outputs(projection, key)?;
            return Ok(Some(FailedRowMatch::Unrepeatable { filter: None, delete_outputs }));
        }

        let compile = |expr: &ScalarExpr| is_repeatable(expr).then(|| self.compile(expr)).transpose();
        Ok(Some(FailedRowMatch::Unrepeatable {
            filter: filter.map_or(Ok(None), compile)?,
            delete_outputs: projection.iter().map(compile).collect::<Result<_, _>>()?,
        }))
    }

    /// Compiles the outputs that a delete by the input columns `key` can evaluate.
    fn delete_outputs(
        &self,
        projection: &[ScalarExpr],
        key: &[usize],
    ) -> Result<Vec<Option<ExprRef>>, SqlError> {
        let delete_output = |output: &ScalarExpr| {
            let reads_only_key = output.columns().iter().all(|column| key.contains(column));
            let is_copy = matches!(output, ScalarExpr::Column { .. });
            (is_copy || (reads_only_key && is_repeatable(output))).then(|| self.compile(output)).transpose()
        };
        projection.iter().map(delete_output).collect()
    }
}
