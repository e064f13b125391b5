//! Makes a streaming job on bounded input emit only final rows, where no consumer needs the earlier ones.

use std::collections::HashMap;

use streamkeeper_connector_api::table::ChangelogSupport;
use streamkeeper_sql_planner::plan::batch::{final_rows, into_hash_join, settled};
use streamkeeper_sql_planner::plan::changelog::{self, is_changelog};
use streamkeeper_sql_planner::plan::dag::Rewrites;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::join::is_assertion;
use streamkeeper_sql_planner::plan::sink::{ResultDestination, SinkPlan};
use streamkeeper_sql_planner::plan::volatile::is_shared_volatile;
use streamkeeper_sql_planner::plan::{Node, Plan, PlanRef};

use crate::analysis::demand::{Demand, demand_of_client, is_regular_join};
use crate::analysis::needs::{Needs, propagate_needs};
use crate::analysis::tables::{descriptor, has_bounded_input, reads_only_files, sink_accepts, tables};
use crate::planner_config::PlannerConfig;

/// Whether the sink receives only the final rows of a bounded, updating query. This applies to insert-only
/// sinks. It also applies to a displayed SELECT whose only inputs are files that are queried by path.
pub(super) fn receives_final_rows(sink: &SinkPlan, config: &PlannerConfig) -> bool {
    if sink.on_conflict.is_some() || !changelog::is_changelog(&sink.plan) {
        return false;
    }
    match &sink.collect {
        Some(ResultDestination::Reader(_)) => {
            return reads_only_files(&sink.plan)
                && has_bounded_input(&sink.plan, &config.base_dir) == Ok(true);
        }
        Some(ResultDestination::Consumer(_) | ResultDestination::Client(_)) => return false,
        Some(ResultDestination::Stream { .. }) | None => {}
    }
    is_insert_only(sink, config) && has_bounded_input(&sink.plan, &config.base_dir) == Ok(true)
}

/// Rewrites the query of a sink that [receives only final rows](receives_final_rows).
pub(super) fn only_final_rows(plan: Plan, has_other_sinks: bool, config: &PlannerConfig) -> Plan {
    // Adapting a volatile subplan to only one of its sinks would evaluate it twice.
    if has_other_sinks && plan.nodes().into_iter().any(is_shared_volatile) {
        return settled(plan);
    }

    let mut features = config.features;
    if !config.state_ttl.is_zero() {
        features = features.without(Feature::BatchHashJoin).without(Feature::FinalTopN);
    }
    final_rows(plan, features)
}

/// Whether the sink rejects updates. An invalid table is reported later, when its sink is planned.
pub(super) fn is_insert_only(sink: &SinkPlan, config: &PlannerConfig) -> bool {
    if let Some(destination) = &sink.collect {
        return matches!(destination, ResultDestination::Stream { accepts_updates: false });
    }
    matches!(
        sink_accepts(&sink.table, &descriptor(&sink.table, &config.base_dir)),
        Ok(ChangelogSupport::InsertOnly)
    )
}

/// Makes the aggregations and joins of a streaming job emit each result once, if only their final rows are needed.
pub(super) fn emit_final_results_once(sinks: &mut [SinkPlan], config: &PlannerConfig) {
    // Skip the rewrite under a TTL: rows that a delayed result must join could expire before the input ends.
    if !config.features.has(Feature::FinalAggregation)
        || config.mini_batch == Some(false)
        || sinks.iter().any(|sink| config.ttl_options(&sink.plan).has_upstream_ttl)
    {
        return;
    }

    let roots = sinks
        .iter()
        .map(|sink| (&sink.plan, Needs { demand: demand_of_client(sink, config), ..Needs::default() }));
    let needs = propagate_needs(roots);
    if sinks.iter().flat_map(|sink| sink.plan.nodes()).any(|plan| needs_only_final_rows(plan, &needs, config))
    {
        let mut rewrites = Rewrites::default();
        for sink in sinks {
            sink.plan.replace(|plan| with_final_forms(plan, &needs, config, &mut rewrites));
        }
    }
}

/// Turns each [assertion](is_assertion) without keys into a hash join, where its inputs allow that. A streaming
/// join would store all left rows in one subtask.
pub(super) fn with_hashed_assertions(plan: Plan, config: &PlannerConfig) -> Plan {
    let can_be_hashed = |plan: &Plan| {
        let Node::Join { left, right, kind, condition, .. } = &plan.node else { return false };
        condition.len() == 1
            && is_assertion(*kind, condition)
            && can_wait_for_end(left, config)
            && can_wait_for_end(right, config)
    };
    if !config.features.has(Feature::BatchHashJoin) || !plan.nodes().into_iter().any(can_be_hashed) {
        return plan;
    }
    plan.rewrite_up(&mut |plan| if can_be_hashed(&plan) { into_hash_join(plan) } else { plan })
}

/// Whether the node is an aggregation, a join or a Top-N whose consumers need only its final rows.
fn needs_only_final_rows(plan: &Plan, needs: &HashMap<String, Needs>, config: &PlannerConfig) -> bool {
    let is_top_n = matches!(plan.node, Node::Rank { .. }) && config.features.has(Feature::FinalTopN);
    (is_top_n || matches!(plan.node, Node::Aggregate { .. } | Node::Join { .. }))
        && needs.get(&digest(plan)).is_some_and(|needs| needs.demand == Demand::FinalRows)
}

fn with_final_forms(
    plan: Plan,
    needs: &HashMap<String, Needs>,
    config: &PlannerConfig,
    rewrites: &mut Rewrites<PlanRef>,
) -> Plan {
    let has_final_form = match &plan.node {
        // Exclude an aggregation without keys: in batch form it would emit a row for empty input, unlike in
        // streaming form.
        Node::Aggregate { keys, .. } => !keys.is_empty(),
        Node::Join { .. } => config.features.has(Feature::BatchHashJoin) && is_regular_join(&plan),
        Node::Rank { .. } => true,
        _ => false,
    };
    let is_final = has_final_form && needs_only_final_rows(&plan, needs, config);

    let plan = plan.map_input_refs(&mut |input| {
        rewrites.of(input, |input, rewrites| PlanRef::new(with_final_forms(input, needs, config, rewrites)))
    });
    if is_final && plan.inputs().into_iter().all(|input| can_wait_for_end(input, config)) {
        return if matches!(plan.node, Node::Join { .. }) { into_hash_join(plan) } else { settled(plan) };
    }
    match buffered_input(&plan) {
        // Remove this second buffer, because the input is already buffered until its end.
        Some(input) if buffered_input(input).is_some() => {
            Plan { node: input.node.clone(), schema: plan.schema.clone() }
        }
        _ => plan,
    }
}

/// The input of `plan`, if `plan` does nothing but buffer that input until it ends.
fn buffered_input(plan: &Plan) -> Option<&Plan> {
    match &plan.node {
        Node::Sort { input, order, offset: 0, fetch: None } if order.is_empty() => Some(input),
        _ => None,
    }
}

/// Whether an operator can wait for the end of `input`, without holding back a watermark.
fn can_wait_for_end(input: &Plan, config: &PlannerConfig) -> bool {
    !is_changelog(input)
        && tables(input).iter().all(|table| table.watermark.is_none())
        && has_bounded_input(input, &config.base_dir) == Ok(true)
}
