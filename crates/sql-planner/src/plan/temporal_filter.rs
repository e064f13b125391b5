//! Turns conditions that compare a row with the current time into temporal filters, which insert or retract
//! the row when the condition's value changes.
//!
//! Invariant: after the rewrite, no result depends on when a row arrived, except for a column that is a
//! function of the clock alone. Any other use of the clock is rejected.

use sqlparser::tokenizer::Span;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::clock_bound::ClockBound;
use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, cast, common_type, compile, conjuncts};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_types::schema::TypeKind;

use super::{Node, Plan, PlanRef, all_columns};

/// The comparison of a column with a bound that grows with the clock.
#[derive(Debug, Clone)]
pub struct TemporalCondition {
    pub column: usize,
    /// An expression of the current time, with the column's type.
    pub bound: ScalarExpr,
    /// `<`, `<=`, `>` or `>=`, with the column on the left.
    pub operator: &'static str,
}

/// The first expression whose value for a row changes with time, if the plan has one.
pub fn time_dependent_expression(plan: &Plan) -> Option<ScalarExpr> {
    plan.nodes_with_lookups().into_iter().find_map(node_time_dependent_expression)
}

fn node_time_dependent_expression(plan: &Plan) -> Option<ScalarExpr> {
    let (conditions, values): (Vec<&ScalarExpr>, &[ScalarExpr]) = match &plan.node {
        Node::Calc { filter, projection, .. } => (filter.iter().collect(), projection),
        Node::Join { condition, .. }
        | Node::TemporalJoin { condition, .. }
        | Node::LookupJoin { condition, .. } => (condition.iter().collect(), &[]),
        _ => return None,
    };
    let values = values.iter().filter(|value| !value.columns().is_empty()).cloned();
    conditions.into_iter().flat_map(conjuncts).chain(values).find(ScalarExpr::reads_clock)
}

/// Replaces each condition on the current time with a temporal filter.
pub fn with_temporal_filters(plan: Plan, ctx: &EvalContext) -> Result<Plan, SqlError> {
    let mut first_error = None;
    let plan = plan.rewrite_up(&mut |node| {
        if first_error.is_some() {
            return node;
        }
        with_temporal_filter(node, ctx).unwrap_or_else(|error| {
            first_error = Some(error);
            Plan::placeholder()
        })
    });
    first_error.map_or(Ok(plan), Err)
}

fn with_temporal_filter(Plan { node, schema }: Plan, ctx: &EvalContext) -> Result<Plan, SqlError> {
    let plan = match node {
        Node::Calc { input, filter: Some(filter), projection } if filter.reads_clock() => {
            let (clock_conditions, others) =
                conjuncts(&filter).into_iter().partition(ScalarExpr::reads_clock);
            let input =
                PlanRef::new(add_temporal_filters(input.into_plan().filter(others), clock_conditions, ctx)?);
            Plan { node: Node::Calc { input, filter: None, projection }, schema }
        }
        Node::Join { left, right, kind: kind @ JoinKind::Inner, condition, ttl, build, algorithm }
            if condition.iter().any(ScalarExpr::reads_clock) =>
        {
            let (clock_conditions, condition) =
                condition.iter().flat_map(conjuncts).partition(ScalarExpr::reads_clock);
            add_temporal_filters(
                Plan { node: Node::Join { left, right, kind, condition, ttl, build, algorithm }, schema },
                clock_conditions,
                ctx,
            )?
        }
        node => Plan { node, schema },
    };
    if plan.node.waits_for().is_some() && has_temporal_filter(&plan) {
        let message =
            "an event-time operation cannot follow a filter on the current time: filter its result instead";
        return Err(SqlError::validation(message, Span::empty()));
    }
    node_time_dependent_expression(&plan).map_or(Ok(plan), |expr| Err(unsupported(&expr)))
}

fn has_temporal_filter(plan: &Plan) -> bool {
    plan.nodes().iter().any(|plan| matches!(plan.node, Node::TemporalFilter { .. }))
}

fn unsupported(expr: &ScalarExpr) -> SqlError {
    let message = SqlState::FeatureNotSupported.error(format!(
        "a materialized view cannot keep `{expr}` up to date. The current time is supported in WHERE, HAVING \
         and the ON of an inner join, in conditions that are joined by AND and compare a timestamp or date of \
         the row with one that only grows with the clock, such as `ts > now() - interval '1 hour'`"
    ));
    SqlError::validation(message, Span::empty())
}

/// Adds a temporal filter to `plan` for each of the `conditions`.
fn add_temporal_filters(
    plan: Plan,
    conditions: Vec<ScalarExpr>,
    ctx: &EvalContext,
) -> Result<Plan, SqlError> {
    let projection = all_columns(&plan.schema);
    let schema = plan.schema.clone();
    let mut plan = plan;
    for condition in &conditions {
        let (value, operators, bound) =
            split_comparison(condition, ctx).ok_or_else(|| unsupported(condition))?;
        let positions;
        (plan, positions) = plan.with_columns(&[value]);
        for &operator in operators {
            let condition = TemporalCondition { column: positions[0], bound: bound.clone(), operator };
            plan = Plan {
                schema: plan.schema.clone(),
                node: Node::TemporalFilter { input: PlanRef::new(plan), condition },
            };
        }
    }
    Ok(Plan { node: Node::Calc { input: PlanRef::new(plan), filter: None, projection }, schema })
}

/// Splits a condition into the row's value, the operators that must all hold, and the bound.
fn split_comparison(
    condition: &ScalarExpr,
    ctx: &EvalContext,
) -> Option<(ScalarExpr, &'static [&'static str], ScalarExpr)> {
    use TypeKind::{BigInt, Date, Int, Timestamp, TimestampLtz};
    let ScalarExpr::Call { function, args, .. } = condition else { return None };
    let [left, right] = args.as_slice() else { return None };

    let is_mirrored = left.reads_clock();
    let (value, bound) = if is_mirrored { (right, left) } else { (left, right) };

    let operators: &[&str] = match (*function, is_mirrored) {
        ("=", _) => &[">=", "<="],
        (">", false) | ("<", true) => &[">"],
        (">=", false) | ("<=", true) => &[">="],
        ("<", false) | (">", true) => &["<"],
        ("<=", false) | (">=", true) => &["<="],
        _ => return None,
    };

    let common = common_type(&[value.data_type().clone(), bound.data_type().clone()])?;
    let is_ordered = matches!(common.kind, Timestamp(_) | TimestampLtz(_) | Date | BigInt | Int);
    if !is_ordered || !value.is_deterministic() || !bound.is_of_clock_alone() {
        return None;
    }

    let to_common_type = |expr: &ScalarExpr| match expr.data_type().kind == common.kind {
        true => Some(expr.clone()),
        false => cast(expr.clone(), common.clone(), false).ok(),
    };
    let value = to_common_type(value)?;
    let bound = to_common_type(bound)?;
    ClockBound(compile(&bound, ctx).ok()?).is_nondecreasing().then_some((value, operators, bound))
}
