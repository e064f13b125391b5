//! Fixes a job's number of key groups, its maximum parallelism, when the job is submitted.
//!
//! Invariant: the number never changes afterwards. A spec without `pipeline.max-parallelism` has 128 key
//! groups, as in earlier releases, so any other derived number is written into the spec.

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::data::key_group::{DEFAULT_MAX_PARALLELISM, MAX_MAX_PARALLELISM};
use streamkeeper_dataflow::job::max_parallelism::{KEY, derive};
use streamkeeper_diagnostics::CodedError;

use crate::planner::JobPlan;
use crate::process_planner::ProcessPlanner;

/// Plans a job that is being submitted, and derives its number of key groups if it sets none.
///
/// `existing` is the spec that is already stored under the job's id. A repeated submission reuses that
/// spec's number of key groups, so that both specs are equal.
///
/// # Errors
/// Why the job cannot be planned.
pub(crate) fn plan_submission(
    planner: &ProcessPlanner,
    spec: &mut JobSpec,
    existing: Option<&JobSpec>,
) -> Result<JobPlan, CodedError> {
    if spec.configuration.contains_key(KEY) {
        return Ok(planner.plan(spec)?);
    }

    let mut unlimited = spec.clone();
    unlimited.configuration.insert(KEY.to_owned(), MAX_MAX_PARALLELISM.to_string());
    let mut plan = planner.plan(&unlimited)?;
    if plan.graph.max_parallelism != MAX_MAX_PARALLELISM {
        // The job's own statements have overridden the max parallelism, so there is nothing to derive.
        return Ok(plan);
    }

    let restore_from = plan.settings.recovery_path.as_deref();
    let mut key_groups = derive(&plan.graph, restore_from);
    if (key_groups != DEFAULT_MAX_PARALLELISM || restore_from.is_some())
        && let Some(existing) = existing
    {
        let stored = existing.configuration.get(KEY).and_then(|value| value.trim().parse().ok());
        key_groups = stored.unwrap_or(DEFAULT_MAX_PARALLELISM);
    }

    if key_groups != DEFAULT_MAX_PARALLELISM {
        spec.configuration.insert(KEY.to_owned(), key_groups.to_string());
    }
    plan.graph.max_parallelism = key_groups;
    plan.graph.validate().map_err(|error| error.to_string())?;
    Ok(plan)
}

/// Copies the current version's max parallelism to the job's next version, unless `next` sets its own.
pub(crate) fn inherit(mut next: JobSpec, current: Option<&JobSpec>) -> JobSpec {
    if let Some(key_groups) = current.and_then(|current| current.configuration.get(KEY)) {
        next.configuration.entry(KEY.to_owned()).or_insert_with(|| key_groups.clone());
    }
    next
}
