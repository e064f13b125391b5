//! Captures the [errors of a subquery](crate::plan::subquery_errors), and joins its failed rows with the outer
//! rows.

use std::cell::LazyCell;

use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_expr::expr::error_values::{checked, first_error};
use streamkeeper_sql_expr::expr::{ScalarExpr, literal_boolean};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;

use super::Binder;
use super::aggregate::any_value;
use super::subquery::{aggregate_per_outer_row, left_join};
use crate::plan::correlated::{DecorrelatedPlan, join, on_joined_row};
use crate::plan::legacy::PlanChange;
use crate::plan::subquery_errors::{
    CaptureContext, CapturedPlan, Consumer, SubqueryUse, UncheckedPlan, capture_errors, has_fallible_results,
    require_inner_results, require_results, with_strict_results,
};
use crate::plan::{Plan, column};

fn sums_integers(plan: &Plan) -> bool {
    plan.nodes().iter().flat_map(|plan| plan.aggregate_calls().0).any(|call| call.sums_integers())
}

impl Binder<'_> {
    pub(super) fn has_lazy_errors(&self) -> bool {
        self.names.settings().features.includes(PlanChange::LazySubqueryErrors)
    }

    fn capture(&self, left: &Plan, subquery: Plan, usage: SubqueryUse, width: usize) -> CapturedPlan {
        let is_bounded = LazyCell::new(|| self.names.is_bounded(left) && self.names.is_bounded(&subquery));
        // An unbounded job must be able to add a dead-letter table without changing its plan.
        let requires_results = (has_fallible_results(&subquery) || sums_integers(&subquery))
            && (self.names.has_dead_letters() || (self.has_lazy_errors() && !*is_bounded));
        let marked = match usage {
            _ if !requires_results => subquery.clone(),
            SubqueryUse::AllRows { is_monotonic: true } => require_inner_results(subquery.clone()),
            _ => require_results(subquery.clone()),
        };

        let mut captured = if self.has_lazy_errors() {
            let context = CaptureContext {
                is_bounded: &|| *is_bounded,
                // A PostgreSQL query must not fail for an unused row, so dead letters change its plan.
                raises_row_errors: &|| self.names.has_dead_letters() || (!self.is_postgres && !*is_bounded),
                warn: &|text| self.ctx.warn(WarningKind::NoEffect, text),
            };
            capture_errors(&marked, usage, width, &left.schema, context)
        } else {
            UncheckedPlan::plain(marked).into()
        };
        if requires_results {
            let join_checks_pairs = self.has_lazy_errors() && usage == SubqueryUse::SemiJoin;
            captured.rows.plan = with_strict_results(captured.rows.plan, join_checks_pairs);
        }
        captured
    }

    /// Captures the errors of a subquery whose first `width` columns yield a value for each row of `left`. Also
    /// returns the error value of its failed rows, which reads the columns that this appends to `left`.
    pub(super) fn unchecked_value(
        &self,
        left: &mut Plan,
        subquery: Plan,
        consumer: Consumer,
        width: usize,
        span: Span,
    ) -> Result<(UncheckedPlan, Option<ScalarExpr>), SqlError> {
        let captured = self.capture(left, subquery, SubqueryUse::Value(consumer), width);

        let mut errors = Vec::new();
        for failed in captured.failed {
            if let Some(error) = failed.outer_error() {
                errors.push(on_joined_row(&error, 0));
                continue;
            }

            let DecorrelatedPlan { plan, on, .. } =
                self.decorrelate_all_rows(left, failed.into_subquery(), true, span)?;
            let any_error = any_value(column(&plan.schema, 0));
            let (plan, on) = aggregate_per_outer_row(plan, &on, &[any_error], span)?;
            let (joined, _, right_start) = left_join(left.clone(), plan, &on);
            errors.push(column(&joined.schema, right_start));
            *left = joined;
        }
        Ok((captured.rows, first_error(errors)))
    }

    /// Captures the errors of a subquery that every row of `left` uses. Makes `left` fail on a row that meets one
    /// of the subquery's failed rows.
    pub(super) fn unchecked_rows(
        &self,
        left: &mut Plan,
        subquery: Plan,
        usage: SubqueryUse,
        width: usize,
        span: Span,
    ) -> Result<UncheckedPlan, SqlError> {
        let captured = self.capture(left, subquery, usage, width);
        for failed in captured.failed {
            let DecorrelatedPlan { plan, mut on, .. } =
                self.decorrelate_all_rows(left, failed.into_subquery(), false, span)?;
            on.push(checked(Some(column(&plan.schema, 0)), literal_boolean(false)));

            let assertion = on.iter().map(|part| on_joined_row(part, left.schema.len())).collect();
            left.replace(|left| join(left, plan, JoinKind::Anti, assertion, [None; 2]));
        }
        Ok(captured.rows)
    }
}
