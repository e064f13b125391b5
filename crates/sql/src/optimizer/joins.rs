//! Applies the join rules that a state TTL rules out: [star joins](star_join), [`exists_extremes`] and
//! [`subquery_summaries`].

use streamkeeper_dataflow::snapshot::plan::PlanRecord;
use streamkeeper_sql_planner::optimizer::Optimizer;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::star_join::{self, CHAINS_DECISION};
use streamkeeper_sql_planner::plan::subquery_summaries;
use streamkeeper_sql_planner::plan::{Plan, exists_extremes};

use crate::analysis::needs::count_uses;
use crate::planner_config::PlannerConfig;

/// Adds [`CHAINS_DECISION`] to the plan record of a new job that has joins and a TTL, so that its join chains
/// are not rewritten. Changing the TTL later then does not change the job's operators.
pub(super) fn decide_on_chains(record: &mut PlanRecord, sinks: &[SinkPlan], config: &PlannerConfig) {
    let is_new_job_with_joins = config.plan_record.decisions.is_empty() && !record.decisions.is_empty();
    if is_new_job_with_joins && sinks.iter().any(|sink| config.ttl_options(&sink.plan).has_upstream_ttl) {
        record.decisions.insert(CHAINS_DECISION.to_owned(), String::new());
    }
}

/// Whether the job had joins and a state TTL when it was first planned.
pub(super) fn has_started_with_ttl(config: &PlannerConfig) -> bool {
    config.plan_record.decisions.contains_key(CHAINS_DECISION)
}

/// Rewrites join chains as star joins. This must be the last rewrite: a later one could give the consumers of
/// a fact input different copies of it.
pub(super) fn rewrite_chains(sinks: &mut [SinkPlan], config: &PlannerConfig) {
    if !config.features.has(Feature::StarJoins) || has_started_with_ttl(config) {
        return;
    }

    let uses = count_uses(sinks.iter().map(|sink| &sink.plan));
    let is_shared = |plan: &Plan| uses.get(&digest(plan)).is_some_and(|uses| *uses > 1);
    star_join::rewrite(sinks.iter_mut().map(|sink| &mut sink.plan), &is_shared, config.retraction_analysis());
}

/// Applies [`exists_extremes`] and [`subquery_summaries`], unless the job started with a state TTL. With a TTL,
/// their aggregations would not retract an expired value.
pub(super) fn summarize_subqueries(
    sinks: &mut [SinkPlan],
    config: &PlannerConfig,
    optimizer: &mut Optimizer<'_>,
) {
    if has_started_with_ttl(config) {
        return;
    }

    let analysis = config.retraction_analysis();
    let mut has_few_matches = |join: &Plan| optimizer.tests_all_pairs(join, 1);
    for sink in sinks {
        if config.features.has(Feature::ExistsExtremes) {
            sink.plan.replace(|plan| exists_extremes::rewrite(plan, analysis));
        }
        if config.features.has(Feature::SubquerySummaries) {
            sink.plan.replace(|plan| subquery_summaries::rewrite(plan, analysis, &mut has_few_matches));
        }
    }
}
