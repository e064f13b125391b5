//! The rules for the nodes that merge the error columns of several rows or inputs.

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::error_values::checked;
use streamkeeper_sql_expr::expr::failed_results::OnFailure;
use streamkeeper_sql_expr::expr::{ScalarExpr, literal_null};
use streamkeeper_sql_expr::spec::{AggregateCall, SortKey};
use streamkeeper_types::schema::DataType;

use super::unchecked::{UncheckedPlan, error_column};
use crate::plan::{Column, Node, Plan, PlanRef, all_columns};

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
pub(super) fn capture_aggregate(plan: Plan, input: UncheckedPlan) -> UncheckedPlan {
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
        narrower_origin: None,
        on_failure: OnFailure::DropRow,
        is_strict: false,
        of_user: None,
    }
}

/// Failed rows sort first, so that the limit does not hide them. An order by arrival or time is left as it
/// is: it is known for failed rows too, and operators rely on it.
pub(super) fn capture_sort(mut plan: Plan, rows: UncheckedPlan) -> UncheckedPlan {
    let Node::Sort { input, order, .. } = &mut plan.node else {
        unreachable!("the caller has matched a sort")
    };
    let rows = with_row_error_of(rows, order.iter().map(|key| key.column).collect());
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
pub(super) fn capture_union(inputs: Vec<UncheckedPlan>, schema: &[Column]) -> UncheckedPlan {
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
