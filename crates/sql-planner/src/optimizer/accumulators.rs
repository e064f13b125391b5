//! Optimizer rule that switches user-defined aggregate functions to their own accumulators in unbounded
//! aggregations.
//!
//! An aggregate UDF is bound as `f(ARRAY_AGG(ROW(x)))`, which is correct wherever ARRAY_AGG is. Without a
//! window, however, each group would retain all its rows and rescan them for every new row. Such an
//! aggregation therefore calls the UDF directly if it has accumulators.

use std::cell::RefCell;
use std::sync::Arc;

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::error_values::{attempted, calls_udf};
use streamkeeper_sql_expr::expr::failed_results::{ResultFailure, valid_result};
use streamkeeper_sql_expr::expr::{ScalarExpr, cast};
use streamkeeper_sql_expr::spec::AggregateCall;
use streamkeeper_sql_expr::udf::python::ACCUMULATOR_LAYOUT as PYTHON_LAYOUT;
use streamkeeper_sql_expr::udf::{UserFunction, row_of_group};

use crate::plan::changelog::is_changelog;
use crate::plan::features::PlanFeatures;
use crate::plan::legacy::PlanChange;
use crate::plan::{Column, Node, Plan, column, is_same_expr};

/// Applies the rule to one node. Column pruning later removes the ARRAY_AGG calls that become unused.
pub(super) fn use_accumulators(mut plan: Plan, features: PlanFeatures) -> Plan {
    if let Node::Calc { input, filter, projection } = &mut plan.node
        && matches!(input.node, Node::Aggregate { .. })
        && projection.iter().chain(&*filter).any(calls_udf)
    {
        // The aggregation, and the UDF calls that have been moved into it with their result columns.
        let rewrite_state = RefCell::new((&mut **input, Vec::<(ScalarExpr, ScalarExpr)>::new()));
        for expr in projection.iter_mut().chain(filter).filter(|expr| calls_udf(expr)) {
            let is_attempt = attempted(expr).is_some();
            *expr = expr.rewrite(&|expr| {
                let (aggregation, moved_calls) = &mut *rewrite_state.borrow_mut();
                if let Some((_, column)) = moved_calls.iter().find(|(call, _)| is_same_expr(call, &expr)) {
                    return column.clone();
                }
                let ScalarExpr::User { function, args, .. } = &expr else { return expr };
                if !has_accumulators(function, features) {
                    return expr;
                }
                let Some(column) = add_udf_call(aggregation, function, args, is_attempt) else { return expr };
                moved_calls.push((expr, column.clone()));
                column
            });
        }
    }
    plan
}

fn has_accumulators(function: &UserFunction, features: PlanFeatures) -> bool {
    function.evaluation.accumulation().is_some_and(|accumulation| {
        accumulation.layout() != PYTHON_LAYOUT || features.includes(PlanChange::PythonAccumulators)
    })
}

/// Adds the UDF call to `aggregation`, and returns its result column. Returns `None` if the call cannot use
/// accumulators. An attempt must see the errors of the call, so they are forwarded to it.
fn add_udf_call(
    aggregation: &mut Plan,
    function: &Arc<UserFunction>,
    args: &[ScalarExpr],
    is_attempt: bool,
) -> Option<ScalarExpr> {
    let Node::Aggregate { input, keys, calls, .. } = &mut aggregation.node else { return None };
    let [argument] = args else { return None };
    let group = if let ScalarExpr::Cast { input, .. } = argument { input } else { argument };
    let ScalarExpr::Column { index, .. } = group else { return None };
    let array_agg = calls.get(index.checked_sub(keys.len())?)?.clone();
    let supports_input = function.evaluation.accumulation()?.retracts() || !is_changelog(input);
    if array_agg.function != AggregateFunction::ArrayAgg || !supports_input {
        return None;
    }

    let mut row = column(&input.schema, *array_agg.args.first()?);
    if group != argument {
        row = cast(row, row_of_group(argument.data_type())?.clone(), false).ok()?;
    }
    let mut args = Vec::new();
    input.replace(|input| {
        let wider;
        (wider, args) = input.with_columns(std::slice::from_ref(&row));
        wider
    });
    let mut call = AggregateCall {
        args,
        arg_types: vec![row.data_type().clone()],
        data_type: function.signature.as_ref()?.result.clone(),
        of_user: Some(Arc::clone(function)),
        ..array_agg
    };
    let result_type = call.data_type.clone();
    let mut column_type = result_type.clone();
    if is_attempt {
        call.forward_failures();
        column_type = ResultFailure::Exception.column_type(&result_type);
    }

    aggregation.schema.push(Column::new(call.name.clone(), column_type));
    calls.push(call);
    let result = column(&aggregation.schema, aggregation.schema.len() - 1);
    Some(if is_attempt { valid_result(result, result_type) } else { result })
}
