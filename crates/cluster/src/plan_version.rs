//! Chooses the plan version of a SQL job, and stores it in the job's spec, from which all processes plan.
//!
//! Invariant: a job with state keeps the version of that state, unless `table.plan.version` moves it to a later
//! one. A job without state gets the newest version.

use std::path::Path;

use serde::Deserialize;
use serde_json::{Value, json};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::checkpoint::plan::choose;
use streamkeeper_dataflow::config::{FROM_NOW, RECOVERY_PATH, REREAD, START_OVER};
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::choose_plan;
use streamkeeper_dataflow::snapshot::generations::Generations;
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_dataflow::snapshot::plan::{
    LAST_UNRECORDED_VERSION, LATEST_VERSION, OldPlanVersion, PlanInfo, PlanRecord, READERS, UNCHECKED_EVENTS,
};
use streamkeeper_dataflow::snapshot::table_identity::{KnownSink, KnownSinks};

use crate::planner::PLAN_VERSION;
use crate::process_planner::ProcessPlanner;

/// The configuration key with which the user moves a job to a later version.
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

/// What the decision to start the spec's version has found. An entry that cannot be read counts as unknown.
pub(crate) fn known_sinks(spec: &JobSpec) -> KnownSinks {
    let read = |(name, known): (&String, &Value)| Some((name.clone(), KnownSink::deserialize(known).ok()?));
    spec.details.known_sinks.iter().filter_map(read).collect()
}

/// Stores the outcome of the decision to start the spec's version, in place of the user's choice, which must not
/// apply to a later start.
pub(crate) fn store_decision(spec: &mut JobSpec, known: &KnownSinks) {
    spec.details.known_sinks = known.iter().map(|(name, known)| (name.clone(), json!(known))).collect();
    spec.configuration.remove(FROM_NOW);
    spec.configuration.remove(REREAD);
    spec.configuration.remove(START_OVER);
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

/// The newest plan version that a process supports, read from the details in its znode.
pub(crate) fn max_supported_version(details: &Value) -> u32 {
    let advertised = details[PLAN_VERSION].as_u64();
    advertised.map_or(LAST_UNRECORDED_VERSION, |version| u32::try_from(version).unwrap_or(u32::MAX))
}

/// Stores the plan of a submitted job, before its state is known. `pinned` is the spec's [pinned] plan.
pub(crate) fn store_initial(spec: &mut JobSpec, pinned: Option<PlanRecord>) {
    let record = match pinned {
        Some(record) if spec.configuration.contains_key(RECOVERY_PATH) => record,
        // A shadow job computes state for the job that it upgrades.
        Some(record) if Generations::of(&record).is_shadow() => record,
        // The generations name the job's replication slots, so it retains them.
        Some(record) => {
            let mut moved = record.moved_to(LATEST_VERSION).unwrap_or(record);
            // A job without state reads all events, so it can deduplicate them.
            moved.decisions.remove(UNCHECKED_EVENTS);
            moved
        }
        None if is_versioned(spec) => PlanRecord::default(),
        None => return,
    };
    store(spec, &record);
}

/// The plan of a job whose state has `state_plan`, after the move that its configuration asks for. An invalid
/// value is ignored here, because planning reports it.
fn requested(spec: &JobSpec, state_plan: &PlanRecord) -> Result<PlanRecord, OldPlanVersion> {
    match spec.configuration.get(CONFIG_KEY).and_then(|version| version.trim().parse().ok()) {
        Some(version) => state_plan.moved_to(version),
        None => Ok(state_plan.clone()),
    }
}

/// Stores the [requested] plan in a spec.
pub(crate) fn inherit(spec: &mut JobSpec, state_plan: &PlanRecord) -> Result<(), OldPlanVersion> {
    let inherited = requested(spec, state_plan)?;
    if plan_record(spec) != inherited {
        store(spec, &inherited);
    }
    Ok(())
}

/// The plan of the checkpoint or savepoint at `path`. `None` if the restore will report that it is unreadable.
pub(crate) fn plan_at_path(
    planner: &ProcessPlanner,
    spec: &JobSpec,
    path: &Path,
) -> Result<Option<PlanRecord>, String> {
    choose_plan(path, |version| graph_at_version(planner, spec, version)).map_err(|error| error.to_string())
}

/// The plan of a running job whose spec stores no version, given its latest checkpoint.
pub(crate) fn infer_unversioned_plan(
    planner: &ProcessPlanner,
    spec: &JobSpec,
    manifest: &Manifest,
) -> PlanRecord {
    choose(manifest, UNVERSIONED_SPEC_VERSION, |version| graph_at_version(planner, spec, version))
}

/// Rejects a graph that would convert database values otherwise than the job's state and sinks hold them.
pub(crate) fn check_database_values(info: &PlanInfo, state_plan: Option<&PlanRecord>) -> Result<(), String> {
    let state_version = state_plan.map_or(LAST_UNRECORDED_VERSION, |plan| plan.version);
    if !info.converts_database_values || state_version >= info.record.version {
        return Ok(());
    }
    Err(format!(
        "the job's state has the database values of plan version {state_version}, but the program was planned \
         with version {}: start all its processes with --set {CONFIG_KEY}={state_version}",
        info.record.version
    ))
}

fn graph_at_version(planner: &ProcessPlanner, spec: &JobSpec, version: u32) -> Option<JobGraph> {
    let mut trial = spec.clone();
    store(&mut trial, &PlanRecord::of_version(version));
    // A version that rejects the job cannot have written its state.
    planner.plan(&trial).ok().map(|plan| plan.graph)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn program_with_a_database_table_must_be_planned_with_the_version_of_its_state() {
        let check = |converts_database_values, state_version| {
            let info = PlanInfo { converts_database_values, ..PlanInfo::default() };
            check_database_values(&info, Some(&PlanRecord::of_version(state_version)))
        };
        assert!(check(true, 4).is_err_and(|error| error.ends_with("--set table.plan.version=4")));
        assert_eq!(check(true, LATEST_VERSION), Ok(()));
        assert_eq!(check(false, 4), Ok(()));
    }
}
