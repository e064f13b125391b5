//! Chooses the plan version of a SQL job, and stores it in the job's spec, from which all processes plan.
//!
//! Invariant: unless `table.plan.version` is set, a job with state keeps the version of that state, and a new job
//! gets the newest version that every process of the cluster supports.

use std::path::Path;

use serde_json::Value;
use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::Cluster;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::checkpoint::plan::choose;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::choose_plan;
use streamkeeper_dataflow::snapshot::generations::Generations;
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_dataflow::snapshot::plan::{LAST_UNRECORDED_VERSION, LATEST_VERSION, PlanRecord, READERS};
use streamkeeper_zookeeper::block_on;

use crate::planner::{PLAN_VERSION, Planner};

/// The configuration key with which the user chooses a version.
pub(crate) const CONFIG_KEY: &str = "table.plan.version";

/// The plan version of a spec that stores no version, unless the job's state needs an older one.
const UNVERSIONED_SPEC_VERSION: u32 = 1;

/// The plan version and the planner's decisions that a job's spec stores.
pub fn plan_record(spec: &JobSpec) -> PlanRecord {
    let mut record = PlanRecord::of_version(spec.details.plan_version.unwrap_or(UNVERSIONED_SPEC_VERSION));
    record.decisions.clone_from(&spec.details.plan_decisions);
    record
}

pub(crate) fn store(spec: &mut JobSpec, record: &PlanRecord) {
    spec.details.plan_version = Some(record.version);
    spec.details.plan_decisions.clone_from(&record.decisions);
}

/// Stores the plan version and the planner's decisions in the spec, so that other processes build the same
/// graph.
pub(crate) fn store_planned(spec: &mut JobSpec, graph: &JobGraph) {
    if let Some(info) = graph.plan_info()
        && is_versioned(spec)
    {
        store(spec, &info.record);
    }
}

/// Lets a job that starts without state make its own decisions.
pub(crate) fn clear_decisions(spec: &mut JobSpec) {
    spec.details.plan_decisions.clear();
}

pub(crate) fn generations(spec: &JobSpec) -> Generations {
    Generations::of(&plan_record(spec))
}

pub(crate) fn store_generations(spec: &mut JobSpec, generations: &Generations) {
    let mut record = plan_record(spec);
    generations.store(&mut record);
    if record != plan_record(spec) {
        store(spec, &record);
    }
}

/// The plan of a spec whose generations an upgrade has assigned. No other plan may replace it.
pub(crate) fn pinned(spec: &JobSpec) -> Option<PlanRecord> {
    (generations(spec) != Generations::default()).then(|| plan_record(spec))
}

/// Whether the job may read other replication slots than its tables name.
pub(crate) fn chooses_slots(spec: &JobSpec) -> bool {
    pinned(spec).is_some() || plan_record(spec).decisions.contains_key(READERS)
}

/// Whether the spec stores a plan version. Specs of compiled programs and of early releases do not.
pub(crate) fn is_versioned(spec: &JobSpec) -> bool {
    spec.details.plan_version.is_some()
}

/// Whether the cluster may choose the spec's plan version. The spec must already have the defaults that
/// [`Planner::resolve`] fills in.
pub(crate) fn leaves_version_to_cluster(spec: &JobSpec) -> bool {
    is_versioned(spec) && !spec.configuration.contains_key(CONFIG_KEY)
}

/// The newest plan version that a process supports, read from the details in its znode.
pub(crate) fn max_supported_version(details: &Value) -> u32 {
    let advertised = details[PLAN_VERSION].as_u64();
    advertised.map_or(LAST_UNRECORDED_VERSION, |version| u32::try_from(version).unwrap_or(u32::MAX))
}

/// Gives a job that is being submitted the newest version that all JobManagers and TaskManagers support.
pub(crate) fn limit_to_cluster(spec: &mut JobSpec, cluster: &Cluster) -> Result<()> {
    if leaves_version_to_cluster(spec) {
        let members = block_on(cluster.member_details())?;
        let version = members.iter().map(max_supported_version).fold(LATEST_VERSION, u32::min);
        store(spec, &PlanRecord::of_version(version));
    }
    Ok(())
}

/// Copies the plan of the restored state into a spec. If the user has set a version, the plan moves to that
/// version. Returns whether the spec changed.
pub(crate) fn inherit(spec: &mut JobSpec, state_plan: &PlanRecord) -> bool {
    let spec_plan = plan_record(spec);
    let version = if leaves_version_to_cluster(spec) { state_plan.version } else { spec_plan.version };
    let inherited = state_plan.moved_to(version);

    let changes = spec_plan != inherited;
    if changes {
        store(spec, &inherited);
    }
    changes
}

/// Copies the plan of the checkpoint or savepoint at `path` into a spec, by the rules of [`inherit`].
pub(crate) fn inherit_from_path(
    planner: &dyn Planner,
    spec: &mut JobSpec,
    path: &Path,
) -> std::result::Result<bool, String> {
    if pinned(spec).is_some() {
        return Ok(false);
    }
    let Some(newest) = spec.details.plan_version else { return Ok(false) };
    let chosen = choose_plan(path, newest, |version| graph_at_version(planner, spec, version));
    Ok(chosen.map_err(|error| error.to_string())?.is_some_and(|record| inherit(spec, &record)))
}

/// The plan of a running job whose spec stores no version, given its latest checkpoint.
pub(crate) fn infer_unversioned_plan(
    planner: &dyn Planner,
    spec: &JobSpec,
    manifest: &Manifest,
) -> PlanRecord {
    choose(manifest, UNVERSIONED_SPEC_VERSION, |version| graph_at_version(planner, spec, version))
}

fn graph_at_version(planner: &dyn Planner, spec: &JobSpec, version: u32) -> Option<JobGraph> {
    let mut trial = spec.clone();
    store(&mut trial, &PlanRecord::of_version(version));
    planner.plan(&trial).ok().map(|plan| plan.graph)
}
