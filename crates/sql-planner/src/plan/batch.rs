//! Adapts a plan to batch mode, in which all input is read before any result is emitted, and only final
//! results are emitted.
//!
//! A streaming plan converges to the same rows. Where a downstream operator needs final rows, a
//! [`Node::Sort`] without sort keys buffers them. A hash join emits only final rows by itself.

use std::sync::Arc;

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::literal_int;
use streamkeeper_sql_expr::spec::{Bound, Frame};

use super::changelog::is_changelog;
use super::features::{Feature, PlanFeatures};
use super::join::is_append_join;
use super::{Column, JoinAlgorithm, Node, Plan, PlanRef};

/// Rewrites the plan to emit only final rows.
pub fn finalize(plan: Plan, features: PlanFeatures) -> Plan {
    settled(plan.rewrite_up(&mut |plan| finalize_node(plan, features)))
}

fn finalize_node(plan: Plan, features: PlanFeatures) -> Plan {
    if features.has(Feature::BatchHashJoin) && is_regular_join(&plan) {
        return into_hash_join(if has_changelog_input(&plan) { plan.map_inputs(&mut settled) } else { plan });
    }

    if let Some(top_n) = final_top_n(&plan, features) {
        return top_n;
    }

    let needs_final_rows = matches!(
        plan.node,
        Node::WindowTvf { .. }
            | Node::WindowAggregate { .. }
            | Node::WindowRank { .. }
            | Node::Match { .. }
            | Node::Over { .. }
            | Node::RowNumber { .. }
            | Node::LookupJoin { .. }
            | Node::Predict { .. }
            | Node::Deduplicate { first: true, .. }
            | Node::Aggregate { .. }
    );
    let plan = if needs_final_rows { plan.map_inputs(&mut settled) } else { plan };
    let Plan { node, schema } = plan;
    match node {
        // A bounded RANK or DENSE_RANK, which the optimizer has not converted to a Top-N.
        Node::RowNumber { input, function, partition, order } => {
            let rows = function == AggregateFunction::RowNumber;
            let frame = Frame { rows, start: Bound::Unbounded, end: Bound::Offset(0) };
            let calls = vec![streamkeeper_sql_expr::spec::number_call(function)];
            with_buffer(Plan {
                node: Node::Over {
                    input,
                    partition,
                    order,
                    frame,
                    frame_scale: 0,
                    extended_frame: None,
                    calls,
                },
                schema,
            })
        }
        node @ (Node::Over { .. } | Node::Aggregate { .. }) => with_buffer(Plan { node, schema }),
        node => Plan { node, schema },
    }
}

/// Makes a Top-N rank only the final rows of its input, and emit its result once. Returns `None` for other nodes,
/// and if the result depends on the order of the input's changes.
fn final_top_n(plan: &Plan, features: PlanFeatures) -> Option<Plan> {
    let Node::Rank { input, order, newest_first, .. } = &plan.node else { return None };
    let ranks_changes_by_arrival = (order.is_empty() || *newest_first) && is_changelog(input);
    if !features.has(Feature::FinalTopN) || ranks_changes_by_arrival {
        return None;
    }
    Some(settled(plan.clone().map_inputs(&mut settled)))
}

/// Switches each scan of a change-following source to a one-time snapshot, if its connector supports that.
/// Lookup joins are not affected.
pub fn scan_snapshots(plan: Plan) -> Plan {
    plan.rewrite_up(&mut scan_snapshot)
}

fn scan_snapshot(mut plan: Plan) -> Plan {
    if let Node::Scan { table, .. } = &mut plan.node
        && let Some((option, value)) = table.capabilities().snapshot_option
    {
        Arc::make_mut(table).options.entry(option.to_owned()).or_insert_with(|| value.to_owned());
    }
    plan
}

/// Sets `limit` on each ORDER BY that has neither LIMIT nor OFFSET (`table.exec.sort.default-limit`).
pub fn limit_sorts(plan: Plan, limit: u64) -> Plan {
    plan.rewrite_up(&mut |node| limit_sort(node, limit))
}

fn limit_sort(mut plan: Plan, limit: u64) -> Plan {
    if let Node::Sort { order, offset: 0, fetch: fetch @ None, .. } = &mut plan.node
        && !order.is_empty()
    {
        *fetch = Some(limit);
    }
    plan
}

/// Rewrites a plan over bounded input to emit only its final rows. Top-Ns, and aggregations of insert-only input,
/// emit each result once. Regular joins become hash joins if their inputs are insert-only and they have no state
/// TTL.
pub fn final_rows(plan: Plan, features: PlanFeatures) -> Plan {
    settled(plan.rewrite_up(&mut |plan| emit_results_once(plan, features)))
}

fn emit_results_once(plan: Plan, features: PlanFeatures) -> Plan {
    if !plan.schema.iter().any(Column::is_time)
        && let Some(top_n) = final_top_n(&plan, features)
    {
        return top_n;
    }
    if features.has(Feature::BatchHashJoin)
        && matches!(plan.node, Node::Join { ttl: [None, None], .. })
        && is_regular_join(&plan)
        && !has_changelog_input(&plan)
    {
        return into_hash_join(plan);
    }

    let aggregates_inserts = matches!(&plan.node, Node::Aggregate { input, .. } if !is_changelog(input));
    if aggregates_inserts { settled(plan) } else { plan }
}

fn is_regular_join(plan: &Plan) -> bool {
    matches!(plan.node, Node::Join { .. }) && !is_append_join(plan)
}

fn has_changelog_input(plan: &Plan) -> bool {
    plan.inputs().into_iter().any(is_changelog)
}

/// Converts a regular join of bounded, insert-only inputs to a hash join.
pub fn into_hash_join(mut plan: Plan) -> Plan {
    if let Node::Join { algorithm, .. } = &mut plan.node {
        *algorithm = JoinAlgorithm::Hash;
    }
    plan
}

/// Buffers a changelog, so that only its final rows are emitted. An insert-only plan is unchanged.
pub fn settled(plan: Plan) -> Plan {
    if is_changelog(&plan) { with_buffer(plan) } else { plan }
}

/// Buffers the rows of a plan until its input ends.
pub fn with_buffer(plan: Plan) -> Plan {
    if plan.schema.is_empty() {
        // Rows without columns cannot be buffered, so add a constant column and remove it afterwards.
        let row = plan.calc(None, vec![literal_int(1)], vec!["$row".to_owned()]);
        return with_buffer(row).calc(None, Vec::new(), Vec::new());
    }
    let schema = plan.schema.clone();
    Plan { node: Node::Sort { input: PlanRef::new(plan), order: Vec::new(), offset: 0, fetch: None }, schema }
}
