//! The row that an aggregation without keys emits for empty input.
//!
//! A decorrelated aggregation is grouped by the outer row's values, so it has no row for an outer row without
//! matches. The consumer either substitutes this row, proves that it has no effect, or requires the plan to
//! emit it, which needs the [domain](super::domain).

use std::time::Duration;

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::error_values::without_inlined_attempts;
use streamkeeper_sql_expr::expr::{
    EvalContext, ScalarExpr, and_all, call, conjuncts, fold, literal_bigint, literal_boolean, literal_null,
};
use streamkeeper_sql_expr::spec::{AggregateCall, JoinKind};
use streamkeeper_types::schema::TypeKind;

use super::is_correlated;
use super::joins::join;
use crate::plan::{Column, Node, Plan, PlanRef, all_columns};

/// The row that an aggregation without keys emits for empty input, after the projections and filters above
/// it.
pub(crate) struct EmptyGroup {
    /// The row's values; all NULL if an uncorrelated filter rejects it.
    pub row: Vec<ScalarExpr>,
    /// The filters, applied to that row.
    conditions: Vec<ScalarExpr>,
}

impl EmptyGroup {
    /// Derives the row of `plan`. Returns `None` if the plan emits no row for empty input.
    pub(crate) fn of(plan: &Plan) -> Option<Self> {
        match &plan.node {
            Node::Aggregate { keys, calls, .. } if keys.is_empty() => {
                Some(Self { row: calls.iter().map(empty_input_result).collect(), conditions: Vec::new() })
            }
            Node::Calc { input, filter, projection } => {
                let Self { row, mut conditions } = Self::of(input)?;
                let filters: Vec<ScalarExpr> = filter.iter().flat_map(conjuncts).collect();
                conditions.extend(filters.iter().map(|condition| condition.inline_columns(&row)));
                let uncorrelated = filters.iter().filter(|condition| !is_correlated(condition));
                let uncorrelated: Vec<ScalarExpr> =
                    uncorrelated.map(|condition| condition.inline_columns(&row)).collect();
                let passes = (!uncorrelated.is_empty()).then(|| and_all(uncorrelated));
                let value = |expr: &ScalarExpr| {
                    let value = without_inlined_attempts(&expr.inline_columns(&row));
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

    /// Whether a left join can substitute [`Self::row`] for a missing row. A filter can prevent this: a row
    /// may then also be missing because the filter rejected it, and its values must be NULL.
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

/// Makes each aggregation without keys emit its row even while its input is empty. As in Flink, a streaming
/// aggregation otherwise emits nothing then. Aggregations that [`with_seed_rows`] has rewritten are skipped.
pub fn with_empty_group_rows(plan: Plan) -> Plan {
    plan.rewrite_up(&mut with_empty_group_row)
}

/// Like [`with_empty_group_rows`], but adds a seed row to the aggregation's input, so that the group always
/// exists. All aggregate functions ignore the seed row. Unlike the join-based rewrite, this one never emits
/// the result for empty input during an update.
pub(crate) fn with_seed_rows(plan: Plan) -> Plan {
    plan.rewrite_up(&mut with_seed_row)
}

/// Applies [`with_seed_rows`] to the aggregations that can fail. The join of [`with_empty_group_rows`] would take a
/// failed result for that of empty input.
pub fn with_fallible_seed_rows(plan: Plan) -> Plan {
    plan.rewrite_up(&mut |plan| {
        let can_fail = plan.aggregate_calls().0.iter().any(|call| call.failure().is_some());
        if can_fail { with_seed_row(plan) } else { plan }
    })
}

/// The last input column of an aggregation with a seed row. It is NULL in that row, and otherwise TRUE.
const SEED_COLUMN: &str = "$is_input";

fn with_seed_row(mut plan: Plan) -> Plan {
    if !lacks_empty_group_row(&plan) {
        return plan;
    }
    let Node::Aggregate { input, calls, .. } = &mut plan.node else { return plan };

    let marker = input.schema.len();
    calls.iter_mut().for_each(|call| call.filter = call.filter.or(Some(marker)));
    input.replace(|rows| {
        let projection = all_columns(&rows.schema).into_iter().chain([literal_boolean(true)]).collect();
        let names =
            rows.schema.iter().map(|column| column.name.clone()).chain([SEED_COLUMN.to_owned()]).collect();
        union_with_null_row(rows.calc(None, projection, names))
    });
    plan
}

/// The union of `rows` and one row of NULLs.
fn union_with_null_row(rows: Plan) -> Plan {
    let nullable =
        |column: &Column| Column::new(column.name.clone(), column.data_type.clone().with_nullable(true));
    let schema: Vec<Column> = rows.schema.iter().map(nullable).collect();
    let nulls = schema.iter().map(|column| literal_null(column.data_type.clone())).collect();
    let seed = Plan { node: Node::Values { rows: vec![nulls] }, schema: schema.clone() };
    Plan::union(vec![rows, seed], schema)
}

/// Whether a node is an aggregation without keys that should emit a row for empty input, but does not yet.
fn lacks_empty_group_row(plan: &Plan) -> bool {
    let Node::Aggregate { input, keys, calls, .. } = &plan.node else { return false };
    // SINGLE_VALUE needs no default, because the left join of its scalar subquery supplies the NULL.
    let has_default = |call: &AggregateCall| match call.function {
        AggregateFunction::Count => true,
        AggregateFunction::SingleValue => false,
        _ => call.data_type.nullable,
    };
    let is_seeded = input.schema.last().is_some_and(|column| column.name == SEED_COLUMN);
    keys.is_empty() && !calls.is_empty() && calls.iter().all(has_default) && !is_seeded
}

fn with_empty_group_row(mut plan: Plan) -> Plan {
    let (Node::Aggregate { calls, .. }, true) = (&plan.node, lacks_empty_group_row(&plan)) else {
        return plan;
    };

    let defaults: Vec<_> = calls.iter().map(empty_input_result).collect();
    let schema = plan.schema.clone();
    plan.aggregate_calls_mut().iter_mut().for_each(AggregateCall::require_result);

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
pub(crate) fn is_null_literal(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::Literal { value, .. } if value.is_null(0))
        || expr.data_type().kind == TypeKind::Null
}
