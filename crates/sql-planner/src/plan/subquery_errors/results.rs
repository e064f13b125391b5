//! Captures the errors of aggregate functions, and of the expressions on their results.
//!
//! The policy for bad rows may drop a table's row inside a subquery, which then has the result of the valid rows.
//! It must not drop an aggregated row: the subquery would be NULL or empty although its table has rows. Such results
//! are marked as [required](OnFailure::FailJob), and the capture [forwards](OnFailure::Forward) those that it reaches.

use std::collections::{BTreeSet, HashSet};

use streamkeeper_sql_expr::expr::error_values::{can_raise, is_aggregate_udf};
use streamkeeper_sql_expr::expr::failed_results::{OnFailure, ResultFailure, valid_result};
use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts};
use streamkeeper_sql_expr::spec::{AggregateCall, JoinKind};

use crate::plan::dag::Rewrites;
use crate::plan::{Node, Plan, PlanRef, all_columns, column, is_same_expr};

/// Whether the plan aggregates, and anything in it can fail.
pub(crate) fn has_fallible_results(plan: &Plan) -> bool {
    let nodes = plan.nodes();
    let calls = Vec::from_iter(nodes.iter().flat_map(|plan| plan.aggregate_calls().0));
    let mut expressions = nodes.iter().flat_map(|plan| plan.node.expressions());
    !calls.is_empty() && (calls.iter().any(|call| call.failure().is_some()) || expressions.any(can_raise))
}

/// Marks all aggregates of a subquery as required.
pub(crate) fn require_results(subquery: Plan) -> Plan {
    subquery.rewrite_up(&mut |mut plan| {
        plan.aggregate_calls_mut().iter_mut().for_each(AggregateCall::require_result);
        plan
    })
}

/// Like [`require_results`], for a subquery whose missing rows only remove outer rows, as in `WHERE x IN (…)`.
/// Its topmost aggregates may then drop their rows, which needs no further join.
pub(crate) fn require_inner_results(subquery: Plan) -> Plan {
    fn rewrite(plan: Plan, rewrites: &mut Rewrites<PlanRef>) -> Plan {
        match plan.node {
            Node::Calc { .. }
            | Node::Union { .. }
            | Node::Join { kind: JoinKind::Inner | JoinKind::Semi, .. } => {
                plan.map_input_refs(&mut |input| {
                    rewrites.of(input, |input, rewrites| PlanRef::new(rewrite(input, rewrites)))
                })
            }
            _ => plan.map_inputs(&mut require_results),
        }
    }
    rewrite(subquery, &mut Rewrites::default())
}

/// Whether the rows of a plan derive from a required or forwarded result.
pub(super) fn has_required_rows(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct HasRequiredRows(bool);

    let of_input = |input: &PlanRef| input.property(|input| HasRequiredRows(has_required_rows(input))).0;
    plan.aggregate_calls().0.iter().any(|call| call.on_failure != OnFailure::DropRow)
        || plan.input_refs().into_iter().any(of_input)
}

/// Whether an error is still raised on a required row before that row meets the outer rows.
pub(super) fn drops_required_rows(subquery: &Plan) -> bool {
    let required = subquery.nodes().into_iter().filter(|plan| has_required_rows(plan));
    let mut parts = required.flat_map(|plan| plan.node.expressions()).flat_map(conjuncts);
    parts.any(|part| can_raise(&part) && !part.reads_outer())
}

/// The conjuncts and outputs that can raise an error on a required row. Omits the outputs that the projection
/// or aggregation above does not read, because the optimizer prunes them.
fn raising_expressions(subquery: &Plan) -> Vec<ScalarExpr> {
    let every_column = |plan: &Plan| BTreeSet::from_iter(0..plan.schema.len());
    let mut evaluated: Vec<&ScalarExpr> = Vec::new();
    let mut visited = HashSet::new();
    let mut pending = vec![(subquery, every_column(subquery))];
    while let Some((plan, read)) = pending.pop() {
        if !has_required_rows(plan) || !visited.insert((std::ptr::from_ref(plan), read.clone())) {
            continue;
        }

        match &plan.node {
            Node::Calc { input, filter, projection } => {
                let expressions = read.iter().map(|at| &projection[*at]).chain(filter);
                pending.push((&**input, expressions.clone().flat_map(ScalarExpr::columns).collect()));
                evaluated.extend(expressions);
            }
            Node::Aggregate { input, keys, calls, .. } => {
                let arguments = calls.iter().flat_map(|call| call.args.iter().chain(&call.filter));
                pending.push((&**input, arguments.chain(keys).copied().collect()));
            }
            node => {
                pending.extend(plan.inputs().into_iter().map(|input| (input, every_column(input))));
                evaluated.extend(node.expressions());
            }
        }
    }
    evaluated.into_iter().flat_map(conjuncts).filter(can_raise).collect()
}

/// Makes the required aggregates [strict](AggregateCall::is_strict) if an expression can still fail on their
/// rows. With `join_checks_pairs`, the join with the outer rows handles the errors of correlated expressions.
pub(crate) fn with_strict_results(subquery: Plan, join_checks_pairs: bool) -> Plan {
    if raising_expressions(&subquery).iter().all(|part| join_checks_pairs && part.reads_outer()) {
        return subquery;
    }
    subquery.rewrite_up(&mut |mut plan| {
        plan.aggregate_calls_mut().iter_mut().for_each(AggregateCall::make_strict);
        plan
    })
}

/// Whether the call is required, and has failed results of its own type.
pub(super) fn can_forward(call: &AggregateCall) -> bool {
    call.on_failure == OnFailure::FailJob
        && matches!(call.failure(), Some(ResultFailure::Overflow | ResultFailure::DuplicateKey))
}

/// Moves the errors of a node's required aggregates into a projection above it, where they can be captured.
pub(super) fn with_forwarded_failures(plan: &Plan) -> Option<Plan> {
    let (calls, first) = plan.aggregate_calls();
    if !calls.iter().any(can_forward) {
        return None;
    }

    let mut input = plan.clone();
    let mut projection = all_columns(&plan.schema);
    for (output, call) in projection[first..].iter_mut().zip(input.aggregate_calls_mut()) {
        if can_forward(call) {
            call.forward_failures();
            *output = valid_result(output.clone(), output.data_type().clone());
        }
    }
    let node = Node::Calc { input: PlanRef::new(input), filter: None, projection };
    Some(Plan { node, schema: plan.schema.clone() })
}

/// The calls of aggregate UDFs in a node's expressions.
pub(super) fn aggregate_udf_calls(plan: &Plan) -> Vec<ScalarExpr> {
    let mut calls = Vec::new();
    let mut pending = plan.node.expressions();
    while let Some(expr) = pending.pop() {
        if is_aggregate_udf(expr) {
            calls.push(expr.clone());
        } else {
            pending.extend(expr.children());
        }
    }
    calls
}

/// Computes the aggregate UDFs of a Calc as the columns of another, unless it does nothing else. They then stay
/// directly above their aggregation, where the optimizer gives them accumulators.
pub(super) fn with_aggregate_udf_columns(plan: &Plan) -> Option<Plan> {
    let Node::Calc { input, filter, projection } = &plan.node else { return None };
    let calls = aggregate_udf_calls(plan);
    let is_plain = |output: &ScalarExpr| is_aggregate_udf(output) || output.children().is_empty();
    if calls.is_empty() || (filter.is_none() && projection.iter().all(is_plain)) {
        return None;
    }

    let (input, positions) = Plan::clone(input).with_columns(&calls);
    let read_column = |node| match calls.iter().position(|call| is_same_expr(call, &node)) {
        Some(at) => column(&input.schema, positions[at]),
        None => node,
    };
    let filter = filter.as_ref().map(|filter| filter.rewrite(&read_column));
    let projection = projection.iter().map(|output| output.rewrite(&read_column)).collect();
    Some(Plan {
        node: Node::Calc { input: PlanRef::new(input), filter, projection },
        schema: plan.schema.clone(),
    })
}
