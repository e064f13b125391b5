//! Turns the errors inside a subquery into columns, before the subquery is decorrelated.
//!
//! The rewrite descends from the subquery's root. It stops at a node that has no rule, and at a stateful node
//! below the correlation, which the rest of the job may share. Errors further down are raised at once.

use streamkeeper_types::schema::DataType;

use super::postpone::without_checks;
use super::unchecked::{UncheckedPlan, error_column};
use crate::expr::error_values::{as_check, checked, error_of, first_error, is_capturable, true_on_error};
use crate::expr::{ScalarExpr, and_all, conjuncts, literal_null};
use crate::plan::correlated::{is_correlated, is_correlated_plan};
use crate::plan::spec::{AggregateCall, AggregateFunction, JoinKind, SortKey};
use crate::plan::volatile::is_volatile;
use crate::plan::{Column, Node, Plan, PlanRef, Schema, all_columns};
use crate::udf::UdfKind;

/// How the rows of a subquery, or of a part of it, reach the outer query.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Consumer {
    /// They are joined with the outer rows.
    Join,
    /// They are first aggregated or limited for each outer row.
    Grouping,
}

/// Rewrites a subquery to emit its errors. A subquery that cannot fail is unchanged.
pub(crate) fn capture_errors(subquery: Plan, consumer: Consumer) -> UncheckedPlan {
    let has_correlation = is_correlated_plan(&subquery);
    let captured = capture(subquery.clone(), consumer, has_correlation);
    if captured.has_errors() { captured } else { UncheckedPlan::plain(subquery) }
}

/// `has_correlation` is whether the whole subquery is correlated.
fn capture(plan: Plan, consumer: Consumer, has_correlation: bool) -> UncheckedPlan {
    let is_correlated = is_correlated_plan(&plan);
    // Other consumers of a volatile node must find it unchanged.
    if !is_correlated && is_volatile(&plan) {
        return without_checks(plan);
    }

    let is_grouping = matches!(plan.node, Node::Aggregate { .. } | Node::Sort { fetch: Some(_), .. });
    let consumer = if is_grouping { Consumer::Grouping } else { consumer };
    let capture_input = |input: &PlanRef| capture(Plan::clone(input), consumer, has_correlation);
    match &plan.node {
        // The projection of a scan declares the table's time attributes.
        Node::Calc { input, .. } if matches!(input.node, Node::Scan { .. }) => without_checks(plan),
        Node::Calc { input, filter, projection }
            if !projection.iter().chain(filter).any(calls_aggregate_udf) =>
        {
            capture_calc(capture_input(input), filter.as_ref(), projection, plan.schema, consumer)
        }
        _ if has_correlation && !is_correlated => without_checks(plan),
        Node::Aggregate { input, .. } => {
            let input = capture_input(input);
            capture_aggregate(plan, input)
        }
        Node::Sort { input, order, offset: 0, .. } => {
            let input = with_row_error_of(capture_input(input), order.iter().map(|key| key.column).collect());
            capture_sort(plan, input)
        }
        Node::Join { left, right, kind, .. } if !matches!(kind, JoinKind::Right | JoinKind::Full) => {
            let inputs = vec![capture_input(left), without_checks(Plan::clone(right))];
            UncheckedPlan::forward(plan, inputs)
        }
        Node::Union { inputs } => capture_union(inputs.iter().map(capture_input).collect(), &plan.schema),
        _ => without_checks(plan),
    }
}

/// The optimizer recognizes an aggregate UDF only if its argument is an unchecked column.
fn calls_aggregate_udf(expr: &ScalarExpr) -> bool {
    matches!(expr, ScalarExpr::User { function, .. } if function.shape == UdfKind::Aggregate)
        || expr.children().iter().any(calls_aggregate_udf)
}

/// A row on which the filter fails passes it, and gets a row error.
fn capture_calc(
    input: UncheckedPlan,
    filter: Option<&ScalarExpr>,
    projection: &[ScalarExpr],
    schema: Schema,
    consumer: Consumer,
) -> UncheckedPlan {
    let mut conditions = Vec::new();
    let mut captured = Vec::new();
    for written in filter.into_iter().flat_map(conjuncts) {
        let condition = input.with_checks(&written);
        if is_capturable(&condition) && !is_join_condition(&written, &input.plan, consumer) {
            captured.push(condition.clone());
            conditions.push(true_on_error(condition));
        } else {
            conditions.push(condition);
        }
    }

    let mut row_errors = Vec::from_iter(input.error_in([]));
    if !captured.is_empty() {
        row_errors.push(error_of(and_all(captured)));
    }

    let outputs: Vec<_> = projection.iter().map(|output| as_check(input.with_checks(output))).collect();
    let filter = filter.map(|_| and_all(conditions));
    UncheckedPlan::calc(input.plan, filter, &outputs, first_error(row_errors), schema)
}

/// Whether a condition belongs to a join: that with the outer query, or one inside the subquery. Capturing its
/// errors would hide a key from the join.
fn is_join_condition(condition: &ScalarExpr, mut input: &Plan, consumer: Consumer) -> bool {
    if condition.reads_outer() {
        // The join with the outer rows evaluates the condition only for those. Below a grouping, it is
        // evaluated for the whole domain.
        let may_have_key =
            matches!(condition, ScalarExpr::Call { function: "=" | "IS NOT DISTINCT FROM" | "OR", .. });
        return may_have_key || consumer == Consumer::Join || !is_correlated(condition);
    }

    while let Node::Calc { input: below, .. } = &input.node {
        input = below;
    }
    matches!(input.node, Node::Join { .. }) && condition.columns().len() > 1
}

/// Turns the errors of `keys`, by which a node groups or sorts, into row errors.
fn with_row_error_of(mut input: UncheckedPlan, keys: Vec<usize>) -> UncheckedPlan {
    if keys.iter().all(|key| input.errors[*key].is_none()) {
        return input;
    }

    let row_error = Vec::from_iter(input.error_in(keys));
    let (plan, positions) = input.plan.with_columns(&row_error);
    input.plan = plan;
    input.row_error = Some(positions[0]);
    input
}

/// Each result fails with the least error of the values that it aggregates.
fn capture_aggregate(plan: Plan, input: UncheckedPlan) -> UncheckedPlan {
    let Plan { node: Node::Aggregate { mut keys, mut calls, ttl, .. }, mut schema } = plan else {
        unreachable!("the caller has matched an aggregation")
    };
    let input = with_row_error_of(input, keys.clone());
    let group_error = if keys.is_empty() { None } else { input.error_in([]) };
    let call_errors: Vec<_> =
        calls.iter().map(|call| input.error_in(call.args.iter().copied().chain(call.filter))).collect();
    let failing_keys: Vec<bool> = keys.iter().map(|key| input.errors[*key].is_some()).collect();

    let mut rows = input.plan;
    let mut aggregate_error = |error: ScalarExpr| {
        let (extended, positions) = rows.clone().with_columns(&[error]);
        rows = extended;
        let output = error_column(schema.len());
        // DISTINCT groups by the error, because an aggregate would make its result an updating one.
        if calls.is_empty() {
            keys.extend(positions);
        } else {
            calls.push(least_error(positions[0], output.name.clone()));
        }
        schema.push(output);
        schema.len() - 1
    };

    let row_error = group_error.map(&mut aggregate_error);
    let mut errors: Vec<_> =
        failing_keys.iter().map(|can_fail| if *can_fail { row_error } else { None }).collect();
    errors.extend(call_errors.into_iter().map(|error| error.map(&mut aggregate_error)));

    let node = Node::Aggregate { input: PlanRef::new(rows), keys, calls, ttl };
    UncheckedPlan { plan: Plan { node, schema }, errors, row_error }
}

fn least_error(position: usize, name: String) -> AggregateCall {
    AggregateCall {
        function: AggregateFunction::Min,
        args: vec![position],
        arg_types: vec![DataType::string()],
        distinct: false,
        filter: None,
        data_type: DataType::string(),
        name,
        origin: String::new(),
        of_user: None,
    }
}

/// Failed rows sort first, so that the limit does not hide them. An order by arrival or time is left as it
/// is: it is known for failed rows too, and operators rely on it.
fn capture_sort(mut plan: Plan, rows: UncheckedPlan) -> UncheckedPlan {
    let Node::Sort { input, order, .. } = &mut plan.node else {
        unreachable!("the caller has matched a sort")
    };
    let is_in_time_order = match order.as_slice() {
        [] => true,
        [only] => plan.schema[only.column].is_time(),
        _ => false,
    };
    if let Some(column) = rows.row_error
        && !is_in_time_order
    {
        order.insert(0, SortKey { column, descending: false, nulls_first: false });
    }

    plan.schema.extend_from_slice(&rows.plan.schema[rows.width()..]);
    *input = PlanRef::new(rows.plan);
    UncheckedPlan { plan, ..rows }
}

/// Gives all inputs of a union the same error columns.
fn capture_union(inputs: Vec<UncheckedPlan>, schema: &[Column]) -> UncheckedPlan {
    let no_error = || literal_null(DataType::string());
    let mut aligned = Vec::new();
    for input in &inputs {
        let own_schema = input.plan.schema[..schema.len()].to_vec();
        let mut outputs: Vec<_> =
            all_columns(&own_schema).iter().map(|value| input.with_checks(value)).collect();
        for (at, output) in outputs.iter_mut().enumerate() {
            if input.errors[at].is_none() && inputs.iter().any(|other| other.errors[at].is_some()) {
                *output = checked(Some(no_error()), output.clone());
            }
        }

        let mut row_error = input.error_in([]);
        if inputs.iter().any(|other| other.row_error.is_some()) {
            row_error.get_or_insert_with(no_error);
        }
        aligned.push(UncheckedPlan::calc(input.plan.clone(), None, &outputs, row_error, own_schema));
    }

    let first = aligned[0].clone();
    let schema = [schema, &first.plan.schema[schema.len()..]].concat();
    UncheckedPlan {
        plan: Plan::union(aligned.into_iter().map(|input| input.plan).collect(), schema),
        ..first
    }
}
