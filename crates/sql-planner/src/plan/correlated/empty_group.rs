//! The row that an aggregation without keys emits for empty input.
//!
//! A decorrelated aggregation is grouped by the outer row's values, so it has no row for an outer row without
//! matches. The consumer either substitutes this row, shows that it has no effect, or requires the plan to
//! emit it, which needs the domain.

use std::time::Duration;

use streamkeeper_types::schema::TypeKind;

use super::is_correlated;
use super::joins::join;
use crate::expr::{
    EvalContext, ScalarExpr, and_all, call, conjuncts, fold, literal_bigint, literal_boolean, literal_null,
};
use crate::plan::spec::{AggregateCall, AggregateFunction, JoinKind};
use crate::plan::{Column, Node, Plan, PlanRef, all_columns};

/// The result for empty input of projections and filters on an aggregation without keys.
pub struct EmptyGroup {
    /// The row's values; all NULL if an uncorrelated filter rejects it.
    pub row: Vec<ScalarExpr>,
    /// The filters, applied to that row.
    conditions: Vec<ScalarExpr>,
}

impl EmptyGroup {
    /// `None` if the plan has no rows for empty input.
    pub fn of(plan: &Plan) -> Option<Self> {
        match &plan.node {
            Node::Aggregate { keys, calls, .. } if keys.is_empty() => {
                Some(Self { row: calls.iter().map(empty_input_result).collect(), conditions: Vec::new() })
            }
            Node::Calc { input, filter, projection } => {
                let Self { row, mut conditions } = Self::of(input)?;
                let filters: Vec<ScalarExpr> = filter.iter().flat_map(conjuncts).collect();
                conditions.extend(filters.iter().map(|condition| condition.inline_columns(&row)));
                let own = filters.iter().filter(|condition| !is_correlated(condition));
                let own: Vec<ScalarExpr> = own.map(|condition| condition.inline_columns(&row)).collect();
                let passes = (!own.is_empty()).then(|| and_all(own));
                let value = |expr: &ScalarExpr| {
                    let value = expr.inline_columns(&row);
                    let Some(passes) = &passes else { return value };
                    let null = literal_null(value.data_type().clone().with_nullable(true));
                    call("CASE", vec![passes.clone(), value.clone(), null]).unwrap_or(value)
                };
                Some(Self { row: projection.iter().map(value).collect(), conditions })
            }
            _ => None,
        }
    }

    /// Whether the plan has exactly one row for every input.
    pub(crate) fn is_unfiltered(&self) -> bool {
        self.conditions.is_empty()
    }

    /// Whether a left join can substitute [`Self::row`] for a missing row. After a filter, a missing row may
    /// also be a rejected one, whose values are NULL.
    pub(crate) fn can_substitute(&self, ctx: &EvalContext) -> bool {
        self.is_unfiltered() || self.row.iter().all(|value| is_null_literal(&fold(value, ctx)))
    }

    /// Whether any value of the row is NULL, so that it equals no other row.
    pub(crate) fn has_null(&self, ctx: &EvalContext) -> bool {
        self.row.iter().any(|value| is_null_literal(&fold(value, ctx)))
    }

    /// Whether the row can pass the plan's own filters.
    pub(crate) fn may_exist(&self, ctx: &EvalContext) -> bool {
        !self.conditions.iter().any(|condition| is_never_true(condition, ctx))
    }

    /// Whether the row can satisfy the conditions of a join, in which its columns start at `offset`.
    pub(super) fn may_match(&self, conditions: &[ScalarExpr], offset: usize, ctx: &EvalContext) -> bool {
        let inlined = |expr: ScalarExpr| match &expr {
            ScalarExpr::Column { index, .. } => {
                index.checked_sub(offset).and_then(|at| self.row.get(at)).cloned().unwrap_or(expr)
            }
            _ => expr,
        };
        !conditions.iter().any(|condition| is_never_true(&condition.rewrite(&inlined), ctx))
    }
}

/// Makes each aggregation without keys emit its row also while its input is empty. A streaming aggregation,
/// as in Flink, has no row then.
pub fn with_empty_group_rows(plan: Plan) -> Plan {
    plan.rewrite_up(&mut with_empty_group_row)
}

fn with_empty_group_row(plan: Plan) -> Plan {
    let Node::Aggregate { keys, calls, .. } = &plan.node else { return plan };
    // The join of a scalar subquery supplies its NULL.
    let has_default = |call: &AggregateCall| match call.function {
        AggregateFunction::Count => true,
        AggregateFunction::SingleValue => false,
        _ => call.data_type.nullable,
    };
    if !keys.is_empty() || calls.is_empty() || !calls.iter().all(has_default) {
        return plan;
    }

    let defaults: Vec<_> = calls.iter().map(empty_input_result).collect();
    let schema = plan.schema.clone();
    let value = literal_boolean(true);
    let one_row = Plan {
        schema: vec![Column::new("$row", value.data_type().clone())],
        node: Node::Values { rows: vec![vec![value]] },
    };
    let kind = JoinKind::Left;
    let no_ttl = [Some(Duration::ZERO); 2];
    let joined = join(one_row, plan, kind, Vec::new(), no_ttl);
    let or_default = |(result, default): (ScalarExpr, ScalarExpr)| match is_null_literal(&default) {
        true => result,
        false => call("COALESCE", vec![result, default]).expect("a count and 0 are both BIGINT"),
    };
    let results = all_columns(&joined.schema).into_iter().skip(1);
    let projection = results.zip(defaults).map(or_default).collect();
    Plan { node: Node::Calc { input: PlanRef::new(joined), filter: None, projection }, schema }
}

/// The result of an aggregate function for no rows.
pub(super) fn empty_input_result(call: &AggregateCall) -> ScalarExpr {
    match call.function {
        AggregateFunction::Count => literal_bigint(0),
        _ => literal_null(call.data_type.clone().with_nullable(true)),
    }
}

fn is_never_true(condition: &ScalarExpr, ctx: &EvalContext) -> bool {
    match fold(condition, ctx) {
        ScalarExpr::Call { function: "=" | "<>" | "<" | "<=" | ">" | ">=", args, .. } => {
            args.iter().any(is_null_literal)
        }
        folded => is_null_literal(&folded) || folded == literal_boolean(false),
    }
}

/// Whether an expression is the constant NULL.
pub fn is_null_literal(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::Literal { value, .. } if value.is_null(0))
        || expr.data_type().kind == TypeKind::Null
}
