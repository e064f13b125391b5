//! Rewrites the updating subquery of a `[NOT] EXISTS` with one inequality to compute only its minimum or
//! maximum (its *extreme*).
//!
//! A join must count all matches of a row if they can be retracted, which takes quadratic time. But some value
//! exceeds a bound exactly if the largest one does:
//!
//! ```text
//! EXISTS (SELECT 1 FROM b WHERE b.k = a.k AND b.v > a.v)
//! EXISTS (SELECT 1 FROM (SELECT k, MAX(v) AS v FROM b GROUP BY k) b WHERE b.k = a.k AND b.v > a.v)
//! ```
//!
//! When the extreme changes, the join's range index finds the rows between its old and its new value.
//!
//! Invariant: a rewritten join has the same rows, and each of its left rows has at most one match per group.

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::call;

use super::changelog::is_changelog;
use super::join_indexes::{BoundedValue, streaming_ranges};
use super::retractions::RetractionAnalysis;
use super::subquery_summaries::{SubqueryJoin, aggregate};
use super::{Node, Plan};

const EXTREME_COLUMN: &str = "$extreme";

/// Reduces the subquery of each eligible semi or anti join to its minimum or maximum.
pub fn rewrite(plan: Plan, analysis: RetractionAnalysis) -> Plan {
    plan.rewrite_up(&mut |plan| with_extreme(&plan, analysis).unwrap_or(plan))
}

/// Whether the node is a join that [`rewrite`] has created. Such a join must process an update of the minimum
/// or maximum as one change, or it would retract and re-emit all its rows.
pub fn compares_with_extreme(plan: &Plan) -> bool {
    let Node::Join { right, .. } = &plan.node else { return false };
    matches!(&right.node, Node::Aggregate { calls, .. } if calls.iter().any(|call| call.name == EXTREME_COLUMN))
}

fn with_extreme(plan: &Plan, analysis: RetractionAnalysis) -> Option<Plan> {
    let join = SubqueryJoin::of(plan, analysis).filter(|join| is_changelog(join.right))?;
    let [_, ranges] = streaming_ranges(plan);
    let [BoundedValue { value, bounds, .. }] = ranges.as_slice() else { return None };

    let bound = bounds.first()?;
    let (function, operator) = match (bound.is_upper, bound.is_strict) {
        (true, true) => (AggregateFunction::Min, "<"),
        (true, false) => (AggregateFunction::Min, "<="),
        (false, true) => (AggregateFunction::Max, ">"),
        (false, false) => (AggregateFunction::Max, ">="),
    };

    // Filter out NaN, which satisfies no comparison, so that it does not become the extreme and hide the
    // other values.
    let mut filter = None;
    if value.data_type().to_arrow().is_floating() {
        filter = Some(call(">=", vec![value.clone(), value.clone()]).ok()?);
    }
    let extremes = aggregate(join.grouped_values(value, EXTREME_COLUMN, filter), &[function]);
    join.with_summary(extremes, |extreme| call(operator, vec![extreme, bound.limit.clone()]).ok())
}
