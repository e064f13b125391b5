//! Applies the policy for bad rows to aggregate functions: a result row on which one fails is a bad row.

use streamkeeper_dataflow::api::bad_rows::ErrorTimeout;
use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::failed_results::{OnFailure, ResultFailure, TOLERANT_ORIGIN_PREFIX};
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_sql_operators::result_screen::ResultScreenSpec;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::{Node, Plan, fields};
use streamkeeper_types::schema::Field;

use super::Lowering;
use crate::physical::node::PhysicalNode;

impl Lowering<'_> {
    /// The output columns whose errors are bad rows.
    fn fallible_columns(&self, plan: &Plan) -> Vec<(usize, ResultFailure)> {
        let (calls, first) = plan.aggregate_calls();
        // Without its row, a scalar subquery is NULL. That is harmless only in a comparison, which is the one use
        // of SINGLE_VALUE without keys that can fail in a plan with lazy errors.
        let is_compared = first == 0 && self.config.features.includes(PlanChange::LazySubqueryErrors);
        if !is_compared && calls.iter().any(|call| call.function == AggregateFunction::SingleValue) {
            return Vec::new();
        }

        let screened = (first..).zip(calls).filter(|(_, call)| call.on_failure != OnFailure::Forward);
        // An integer sum needs no screen if its error fails the job at once.
        let is_tolerant = self.may_wait(plan) || self.config.may_have_skipped_rows();
        let failure = |call: &AggregateCall| match call.sums_integers() {
            true => is_tolerant.then_some(ResultFailure::IntegerOverflow),
            false => call.failure(),
        };
        screened.filter_map(|(column, call)| Some((column, failure(call)?))).collect()
    }

    /// How long a failed result may wait for the next change of its row.
    fn result_timeout(&self, plan: &Plan) -> Option<ErrorTimeout> {
        // With dead letters, waiting also spares a growing group a letter for each of its rows.
        let is_useful =
            plan.inputs().into_iter().any(is_changelog) || self.config.dead_letter_table.is_some();
        if is_useful && is_changelog(plan) && !self.usage.of(plan).needs.reads_history {
            self.job_error_timeout()
        } else {
            None
        }
    }

    /// Whether a failed result can be corrected before its error is final.
    fn may_wait(&self, plan: &Plan) -> bool {
        // The correction of a row can arrive until its window closes.
        let awaits_retractions = plan.inputs().into_iter().any(is_changelog) && !is_changelog(plan);
        self.result_timeout(plan).is_some() || awaits_retractions
    }

    /// The columns that have failed results in place of errors. There are none if an error fails the job at once,
    /// so that no checkpoint preserves its cause.
    fn tolerant_columns(&self, plan: &Plan) -> Vec<(usize, ResultFailure)> {
        let may_wait = self.may_wait(plan);
        let mut columns = self.fallible_columns(plan);
        if !self.config.may_have_skipped_rows() {
            // The operator itself defers the error of SINGLE_VALUE, and retains a value meanwhile.
            columns.retain(|(_, failure)| may_wait && *failure != ResultFailure::SeveralRows);
        }
        columns
    }

    /// Makes the operator of `plan` emit failed results, if the job can continue after one. Its node must then be
    /// [screened](Self::screen_results).
    pub(super) fn tolerate_failed_results(
        &self,
        plan: &Plan,
        calls: &mut [AggregateCall],
        output: &mut [Field],
    ) {
        let (planned, first) = plan.aggregate_calls();
        for (call, planned) in calls.iter_mut().zip(planned) {
            if planned.on_failure == OnFailure::Forward {
                call.origin.insert_str(0, TOLERANT_ORIGIN_PREFIX);
            }
        }
        for (column, failure) in self.tolerant_columns(plan) {
            calls[column - first].origin.insert_str(0, TOLERANT_ORIGIN_PREFIX);
            output[column].data_type = failure.column_type(&output[column].data_type);
        }
    }

    /// Turns the failed results of the node that emits the rows of `plan` into bad rows.
    pub(super) fn screen_results(
        &mut self,
        plan: &Plan,
        mut node: PhysicalNode,
        has_update_before: bool,
    ) -> PhysicalNode {
        let mut fallible_columns = self.fallible_columns(plan);
        if fallible_columns.is_empty() {
            return node;
        }

        let (calls, first) = plan.aggregate_calls();
        let identity = Vec::from_iter((0..first).chain(first + calls.len()..plan.schema.len()));
        self.trace_rows(&node.uid, plan, identity.iter().copied(), &[]);

        let tolerant_columns = self.tolerant_columns(plan);
        // The stored rows of a job that had a dead-letter table can still have the other failed results.
        fallible_columns.retain(|column| tolerant_columns.contains(column) || !column.1.wraps_values());
        if !tolerant_columns.is_empty() {
            node.error_timeout = self.result_timeout(plan);
        }
        node.result_screen = Some(ResultScreenSpec {
            output: fields(&plan.schema),
            fallible_columns,
            identity,
            is_keyed: !has_update_before || matches!(plan.node, Node::Aggregate { .. }),
            has_update_before,
            is_required: calls.iter().any(|call| call.on_failure == OnFailure::FailJob),
        });
        node
    }

    /// Lets the errors of a local phase name their remedy. It emits no results.
    pub(super) fn screen_partial_results(&self, plan: &Plan, node: &mut PhysicalNode) {
        if !self.fallible_columns(plan).is_empty() && self.tolerant_columns(plan).is_empty() {
            node.result_screen = Some(ResultScreenSpec::default());
        }
    }
}
