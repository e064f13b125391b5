//! Gives an unbounded job the default checkpoint interval when it is submitted or upgraded.
//!
//! Invariant: the interval is written into the spec. Processes of every release therefore plan the same graph,
//! and a spec that an earlier release stored keeps its graph.

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::{CHECKPOINT_INTERVAL, DEFAULT_CHECKPOINT_INTERVAL};
use streamkeeper_dataflow::data::key_group::MAX_MAX_PARALLELISM;
use streamkeeper_dataflow::job::max_parallelism;

use crate::planner::Planner;
use crate::spec_details::duration_setting;

/// Whether a spec leaves its checkpoint interval to the cluster.
pub(super) fn is_unset(spec: &JobSpec) -> bool {
    !spec.configuration.contains_key(CHECKPOINT_INTERVAL)
}

/// Sets the default interval, unless the job is bounded, is a query, or has an interval already.
pub(super) fn apply(planner: &dyn Planner, spec: &mut JobSpec) {
    let interval = duration_setting(spec, DEFAULT_CHECKPOINT_INTERVAL);
    if !is_unset(spec) || interval.is_zero() || spec.role().is_query() {
        return;
    }
    let interval = format!("{} ms", interval.as_millis());

    // Plan with the interval, because some jobs are valid only with checkpoints. The number of key groups is not
    // derived yet, and must not limit the parallelism.
    let mut probe = spec.clone();
    probe.configuration.insert(CHECKPOINT_INTERVAL.to_owned(), interval.clone());
    probe
        .configuration
        .entry(max_parallelism::KEY.to_owned())
        .or_insert_with(|| MAX_MAX_PARALLELISM.to_string());

    let graph = planner.plan(&probe).ok().map(|plan| plan.graph);
    if graph.as_ref().is_some_and(|graph| graph.needs_early_checkpoints() && graph.results.is_none()) {
        // The same value under both keys shows that the user has not chosen the interval.
        spec.configuration.insert(DEFAULT_CHECKPOINT_INTERVAL.to_owned(), interval.clone());
        spec.configuration.insert(CHECKPOINT_INTERVAL.to_owned(), interval);
        return;
    }

    // A job that commits its output at checkpoints has a shorter implied interval. The caller reports a planning
    // error, unless that was transient, so the job then gets the interval too.
    let is_exempt = graph
        .is_some_and(|graph| !graph.is_unbounded() || graph.results.is_some() || graph.needs_checkpoints());
    if !is_exempt {
        spec.configuration.insert(CHECKPOINT_INTERVAL.to_owned(), interval);
    }
}
