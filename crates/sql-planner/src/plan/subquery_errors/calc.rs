//! Captures the errors of filters and projections.
//!
//! A row on which a filter fails passes it, and gets a row error. That would hide a key from a join, so a row
//! whose correlation key fails is diverted instead.

use streamkeeper_sql_expr::expr::call_site::has_label;
use streamkeeper_sql_expr::expr::error_values::{
    as_check, attempt, attempt_result, calls_udf, can_raise, checked, disabled_attempt, error_of,
    first_error, is_aggregate_udf, is_capturable, is_error, split_checked, true_on_error,
};
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, conjuncts};

use super::capture::{CapturedPlan, Capturer, Consumer, Demand, SubqueryUse};
use super::failed_rows::{FailedRows, correlation_key};
use super::joins::{lacks_join_keys, with_filter_in_join, with_unchecked_operands};
use super::results::has_required_rows;
use super::unchecked::UncheckedPlan;
use crate::plan::correlated::{is_correlated, is_correlated_plan};
use crate::plan::{Column, Node, Plan, all_columns, column};

/// A Calc without its input.
#[derive(Clone, Copy)]
pub(super) struct Calc<'a> {
    pub(super) conditions: &'a [ScalarExpr],
    pub(super) projection: &'a [ScalarExpr],
    pub(super) schema: &'a [Column],
    pub(super) consumer: Consumer,
    /// Whether a condition on several columns may be the key of a join below.
    pub(super) may_have_join_keys: bool,
}

impl Capturer<'_> {
    pub(super) fn capture_calc(&mut self, plan: &Plan, demand: &Demand) -> CapturedPlan {
        let plan = with_filter_in_join(plan.clone());
        let Node::Calc { input, filter, projection } = &plan.node else {
            unreachable!("the caller has matched a Calc")
        };

        let calc = Calc {
            conditions: &Vec::from_iter(filter.iter().flat_map(conjuncts)),
            projection,
            schema: &plan.schema,
            consumer: demand.consumer,
            may_have_join_keys: lacks_join_keys(input),
        };
        let input = self.capture(input, &demand.below(&plan));
        self.apply_calc(input, calc)
    }

    pub(super) fn apply_calc(&mut self, mut input: CapturedPlan, calc: Calc<'_>) -> CapturedPlan {
        let is_safe_key = |condition: &ScalarExpr| {
            correlation_key(condition).is_some() && !can_raise(&input.rows.with_checks(condition))
        };
        let has_safe_key = calc.conditions.iter().any(is_safe_key);
        // A join that has a key evaluates its other conditions only for the rows that match.
        let diverts_keys = calc.consumer == Consumer::Grouping
            || matches!(self.usage, SubqueryUse::Value(_))
            || !has_safe_key;

        for (at, condition) in calc.conditions.iter().enumerate() {
            let part = if !calc.is_join_condition(condition, has_safe_key) {
                Some(condition.clone())
            } else if diverts_keys {
                correlation_key(condition).map(|[inner, _]| inner)
            } else {
                None
            };
            if let Some(part) = part.filter(|part| self.needs_own_column(part, &input.rows.plan)) {
                return self.apply_calc_in_two_steps(input, calc, at, &part);
            }
        }

        input.failed.iter_mut().for_each(|failed| failed.filter(calc.conditions));

        let mut conditions = Vec::new();
        let mut captured = Vec::new();
        for (at, written) in calc.conditions.iter().enumerate() {
            let condition = input.rows.with_checks(written);
            if is_capturable(&condition) && !calc.is_join_condition(written, has_safe_key) {
                captured.push(condition.clone());
                conditions.push(true_on_error(condition));
            } else if diverts_keys && let Some(key) = self.divert_failed_keys(&mut input, calc.conditions, at)
            {
                conditions.push(key);
            } else if (diverts_keys || !is_correlated(written))
                && self.divert_checks(&mut input, calc.conditions, at)
            {
                conditions.push(written.clone());
            } else {
                self.has_join_checks |= has_safe_key && condition != *written;
                conditions.push(condition);
            }
        }

        let mut row_errors = Vec::from_iter(input.rows.error_in([]));
        if !captured.is_empty() {
            row_errors.push(error_of(and_all(captured)));
        }

        input.failed.iter_mut().for_each(|failed| failed.project(calc.projection));
        let filter = (!conditions.is_empty()).then(|| and_all(conditions));
        CapturedPlan { rows: self.project(input.rows, filter, first_error(row_errors), calc), ..input }
    }

    /// Computes `part` of the condition at position `at` as a column, and then filters. Fallible conditions retain
    /// their order.
    fn apply_calc_in_two_steps(
        &mut self,
        input: CapturedPlan,
        calc: Calc<'_>,
        at: usize,
        part: &ScalarExpr,
    ) -> CapturedPlan {
        let width = input.rows.width();
        let mut schema = input.rows.plan.schema[..width].to_vec();
        let mut projection = all_columns(&schema);
        projection.push(part.clone());
        schema.push(Column::new(format!("$condition{width}"), part.data_type().clone()));

        let mut before = calc.conditions[..at].to_vec();
        let read_column = |node| if node == *part { column(&schema, width) } else { node };
        let mut after = vec![calc.conditions[at].rewrite(&read_column)];
        for condition in &calc.conditions[at + 1..] {
            let step = if can_raise(&input.rows.with_checks(condition)) { &mut after } else { &mut before };
            step.push(condition.clone());
        }

        let first = Calc { conditions: &before, projection: &projection, schema: &schema, ..calc };
        let input = self.apply_calc(input, first);
        self.apply_calc(input, Calc { conditions: &after, ..calc })
    }

    /// If the condition at position `at` is a correlation key that can fail, diverts the rows on which it does.
    /// Returns the condition for the other rows.
    fn divert_failed_keys(
        &self,
        input: &mut CapturedPlan,
        conditions: &[ScalarExpr],
        at: usize,
    ) -> Option<ScalarExpr> {
        let condition = input.rows.with_checks(&conditions[at]);
        let [inner, outer] = correlation_key(&condition)?;
        if !self.can_divert(&input.rows.plan) {
            return None;
        }

        let mut others = conditions.to_vec();
        others.remove(at);

        let mut diverted = Vec::new();
        if is_capturable(&inner) {
            let mut failed = FailedRows::take(&mut input.rows, error_of(inner.clone()));
            failed.filter(&others);
            input.failed.push(failed);
            diverted.push(inner);
        }
        if is_capturable(&outer) && matches!(self.usage, SubqueryUse::Value(_)) {
            // The only key is evaluated whichever rows the subquery has, so its error needs no join.
            let has_other_keys = others.iter().any(|other| correlation_key(other).is_some());
            if !has_other_keys && !is_correlated_plan(&input.rows.plan) {
                others.retain(|other| other.columns().is_empty());
            }

            let mut failed = FailedRows::of(&mut input.rows, error_of(outer.clone()));
            failed.filter(&others);
            input.failed.push(failed);
            diverted.push(outer);
        }
        Some(with_unchecked_operands(condition, |operand| diverted.contains(operand)))
    }

    /// Adds failed rows in place of the checks in the condition at position `at`, which a join needs as it is
    /// written. Returns false if that is not possible.
    fn divert_checks(&self, input: &mut CapturedPlan, conditions: &[ScalarExpr], at: usize) -> bool {
        let checked = input.rows.with_checks(&conditions[at]);
        if !is_capturable(&checked) || !self.can_divert(&input.rows.plan) {
            return false;
        }

        // Each column has its own path, so that the test for its error can move below a join.
        for read in conditions[at].columns() {
            let Some(error) = input.rows.errors[read] else { continue };
            let error = column(&input.rows.plan.schema, error);
            let mut failed = FailedRows::of(&mut input.rows, error);
            failed.filter(&[is_error(error_of(conditions[at].clone()))]);
            failed.filter(conditions);
            input.failed.push(failed);
        }
        true
    }

    /// Whether the errors of an expression are captured by an [`attempt`].
    ///
    /// An unbounded job must not store the error of a UDF: it may be transient, and no restart would remove it
    /// from the state. Such a job also avoids the domain join that a correlated attempt may add. Only on required
    /// rows does it have an attempt, which a dead-letter table enables.
    fn needs_attempt(&self, expr: &ScalarExpr, input: &Plan) -> bool {
        if !can_raise(expr) || is_capturable(expr) {
            return false;
        }
        // The value of a check can call a UDF too, as the result of a nested subquery does for empty input.
        has_required_rows(input) || (split_checked(expr).is_none() && self.may_store_errors(expr))
    }

    fn may_store_errors(&self, expr: &ScalarExpr) -> bool {
        (has_label(expr) && !calls_udf(expr) && !expr.reads_outer()) || (self.is_bounded)()
    }

    /// Whether a part of a condition must become a column, so that an [`attempt`] can compute it. A condition on
    /// the clock must remain recognizable as a temporal filter.
    pub(super) fn needs_own_column(&self, expr: &ScalarExpr, input: &Plan) -> bool {
        (has_label(expr) || calls_udf(expr)) && !expr.reads_clock() && self.needs_attempt(expr, input)
    }

    /// Builds the Calc, with an error column for each output that can fail.
    fn project(
        &self,
        input: UncheckedPlan,
        filter: Option<ScalarExpr>,
        row_error: Option<ScalarExpr>,
        calc: Calc<'_>,
    ) -> UncheckedPlan {
        let mut schema = calc.schema.to_vec();
        let mut outputs = Vec::new();
        let mut attempts = Vec::new();
        for (at, written) in calc.projection.iter().enumerate() {
            // The optimizer recognizes an aggregate UDF only if its argument is an unchecked column.
            let output = if is_aggregate_udf(written) {
                checked(input.error_in(written.columns()), written.clone())
            } else {
                input.with_checks(written)
            };
            if schema[at].is_time() {
                // A time attribute must remain recognizable, and its watermark needs the value of every row.
                outputs.push(output);
            } else if is_aggregate_udf(written) || self.needs_attempt(&output, &input.plan) {
                outputs.push(if self.may_store_errors(&output) {
                    attempt(output)
                } else {
                    disabled_attempt(output)
                });
                schema[at].data_type = outputs[at].data_type().clone();
                attempts.push(at);
            } else {
                outputs.push(as_check(output));
            }
        }

        let rows = UncheckedPlan::calc(input.plan, filter, &outputs, row_error, schema.clone());
        if attempts.is_empty() {
            return rows;
        }

        let mut results = Vec::from_iter(all_columns(&schema).iter().map(|value| rows.with_checks(value)));
        for at in attempts {
            results[at] = attempt_result(&results[at], calc.projection[at].data_type().clone());
        }
        let row_error = rows.error_in([]);
        UncheckedPlan::calc(rows.plan, None, &results, row_error, calc.schema.to_vec())
    }
}

impl Calc<'_> {
    /// Whether a condition belongs to a join: that with the outer query, or one inside the subquery.
    /// `has_safe_key` is whether the former has a key that cannot fail.
    fn is_join_condition(&self, condition: &ScalarExpr, has_safe_key: bool) -> bool {
        if !condition.reads_outer() {
            return self.may_have_join_keys && condition.columns().len() > 1;
        }

        let may_be_key = if has_safe_key {
            correlation_key(condition).is_some()
        } else {
            matches!(condition, ScalarExpr::Call { function: "=" | "IS NOT DISTINCT FROM" | "OR", .. })
        };
        // The join with the outer rows evaluates the condition only for those. Below a grouping, it is evaluated
        // for the whole domain.
        may_be_key || self.consumer == Consumer::Join || !is_correlated(condition)
    }
}
