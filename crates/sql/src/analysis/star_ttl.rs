//! Decides which state of a [star join](streamkeeper_sql_planner::plan::star_join) may expire.
//!
//! A job keeps its star joins if it gets a state TTL later. A multi-way join cannot look up the matches of an
//! expired row, so the retraction of that row has NULL in their place.
//!
//! Invariant: the rows of a multi-way join expire only if no consumer reads those columns of a retraction.

use std::collections::HashSet;

use streamkeeper_diagnostics::WarningKind;
use streamkeeper_sql_expr::expr::{ScalarExpr, operands};
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::delivery::{Delivery, SinkKind};
use crate::planner_config::PlannerConfig;

const RETAINED_ROWS_WARNING: &str = "the rows of a star join do not expire, because this job started without a \
    state TTL and needs their joined columns to retract them: to apply the TTL, start the job without state";

/// The digests of the nodes of star joins whose state must not expire.
pub(crate) fn nodes_exempt_from_ttl(
    sinks: &[(SinkPlan, Delivery)],
    config: &PlannerConfig,
    is_used_once: &dyn Fn(&Plan) -> bool,
) -> HashSet<String> {
    let mut exempt = HashSet::new();
    for (sink, delivery) in sinks {
        let may_expire = multi_join_retracted_by_key(sink, delivery, is_used_once).map(digest);
        for plan in sink.plan.nodes() {
            let Node::MultiJoin { inputs, ttl, .. } = &plan.node else { continue };
            if !config.ttl(*ttl).is_zero() {
                if may_expire == Some(digest(plan)) {
                    continue;
                }
                config.warnings.add(WarningKind::Growth, RETAINED_ROWS_WARNING);
                exempt.insert(digest(plan));
            }

            // Exempt the operators between the fact input and the key-only joins. They store the foreign
            // keys, which must not expire before the fact rows do.
            let fact = digest(&inputs[0]);
            let upstream = std::iter::successors(Some(&*inputs[1]), |plan| plan.inputs().first().copied());
            exempt.extend(upstream.map(digest).take_while(|node| *node != fact));
        }
    }
    exempt
}

/// Finds the multi-way join whose only consumer is this sink. Returns `None` unless the sink can apply a
/// retraction from the fact columns alone.
fn multi_join_retracted_by_key<'p>(
    sink: &'p SinkPlan,
    delivery: &Delivery,
    is_used_once: &dyn Fn(&Plan) -> bool,
) -> Option<&'p Plan> {
    let is_keyed = matches!(delivery.kind, SinkKind::Upsert | SinkKind::Table) && !delivery.key.is_empty();
    if !is_keyed || delivery.materializer.is_some() {
        return None;
    }

    let mut plan = &sink.plan;
    let mut needed = [delivery.key.as_slice(), &sink.table.partition_keys].concat();
    needed.extend((0..plan.schema.len()).filter(|column| !plan.schema[*column].data_type.nullable));
    while let Node::Calc { input, filter, projection } = &plan.node
        && is_used_once(plan)
    {
        let is_directly_above_join = matches!(input.node, Node::MultiJoin { .. });
        let conditions = filter.iter().flat_map(|filter| operands("AND", filter));
        let conditions = conditions.filter(|condition| !(is_directly_above_join && passes_null(condition)));
        let read = needed.iter().map(|column| &projection[*column]).chain(conditions);
        needed = read.flat_map(ScalarExpr::columns).collect();
        plan = input;
    }

    let Node::MultiJoin { inputs, .. } = &plan.node else { return None };
    let reads_only_fact = needed.iter().all(|column| *column < inputs[0].schema.len());
    (reads_only_fact && is_used_once(plan)).then_some(plan)
}

/// Whether a condition has the form `column IS NOT FALSE`, and so accepts NULL. A star join uses this form to
/// test for the match of an inner join.
fn passes_null(condition: &ScalarExpr) -> bool {
    matches!(condition, ScalarExpr::Call { function: "IS NOT FALSE", args, .. }
        if matches!(args.as_slice(), [ScalarExpr::Column { .. }]))
}
