//! Gives an unbounded job the default checkpoint interval when it is submitted or upgraded.
//!
//! Invariant: the interval is written into the spec. Processes of every release therefore plan the same graph,
//! and a spec that an earlier release stored keeps its graph.

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::{CHECKPOINT_INTERVAL, DEFAULT_CHECKPOINT_INTERVAL};
use streamkeeper_dataflow::data::key_group::MAX_MAX_PARALLELISM;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::max_parallelism;

use crate::process_planner::ProcessPlanner;
use crate::spec_details::duration_setting;

/// Whether a spec leaves its checkpoint interval to the cluster.
pub(crate) fn is_unset(spec: &JobSpec) -> bool {
    !spec.configuration.contains_key(CHECKPOINT_INTERVAL)
}

/// The default interval, if it applies to the spec.
fn default_interval(spec: &JobSpec) -> Option<String> {
    let interval = duration_setting(spec, DEFAULT_CHECKPOINT_INTERVAL);
    let applies = is_unset(spec) && !interval.is_zero() && !spec.role().is_query();
    applies.then(|| format!("{} ms", interval.as_millis()))
}

/// The spec with which a job is planned before its defaults are chosen. It has the interval, because some jobs are
/// valid only with checkpoints, and its number of key groups does not limit the parallelism.
pub(crate) fn trial_spec(spec: &JobSpec) -> JobSpec {
    let mut trial = spec.clone();
    if let Some(interval) = default_interval(spec) {
        trial.configuration.insert(DEFAULT_CHECKPOINT_INTERVAL.to_owned(), interval.clone());
        trial.configuration.insert(CHECKPOINT_INTERVAL.to_owned(), interval);
    }
    trial
        .configuration
        .entry(max_parallelism::KEY.to_owned())
        .or_insert_with(|| MAX_MAX_PARALLELISM.to_string());
    trial
}

/// Sets the default interval, unless the job is bounded, is a query, or has an interval already.
///
/// # Errors
/// When the job cannot be planned. The spec then has the interval, like that of most running jobs.
pub(crate) fn apply(planner: &ProcessPlanner, spec: &mut JobSpec) -> Result<()> {
    let Some(interval) = default_interval(spec) else { return Ok(()) };
    if planner.known_plan(spec).is_some_and(|plan| is_exempt(&plan.graph)) {
        return Ok(());
    }
    let trial = trial_spec(spec);
    spec.configuration.insert(CHECKPOINT_INTERVAL.to_owned(), interval.clone());
    let graph = planner.plan(&trial).map_err(|error| Error::invalid_job(spec.name.clone(), error))?.graph;

    if is_exempt(&graph) {
        spec.configuration.remove(CHECKPOINT_INTERVAL);
        planner.discard_draft(&trial);
    } else if graph.needs_early_checkpoints() {
        // The same value under both keys shows that the user has not chosen the interval.
        spec.configuration.insert(DEFAULT_CHECKPOINT_INTERVAL.to_owned(), interval);
    }
    Ok(())
}

/// Whether a job gets no default interval. One that commits its output at checkpoints has a shorter implied interval.
fn is_exempt(graph: &JobGraph) -> bool {
    let has_implied_interval = graph.needs_checkpoints() && !graph.needs_early_checkpoints();
    !graph.is_unbounded() || graph.results.is_some() || has_implied_interval
}
