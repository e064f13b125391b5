//! A model of planning: the versions of a job, the replication slots that they read, and how they fail.

use std::collections::{BTreeMap, BTreeSet};

use serde::Deserialize;
use serde_json::json;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::OperatorError;
use streamkeeper_dataflow::snapshot::generations::Backfill;

use crate::jobmanager::simulation::job::version_of;
use crate::plan_version::{generations, store_generations};
use crate::planner::ReplicationSlot;

/// The name and the target of the job's only sink.
pub(super) const TARGET: &str = "sink";

/// What is wrong with a version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, Deserialize)]
pub(super) enum Defect {
    /// Its shadow job keeps restarting.
    RestartsInShadow,
    /// It fails for good, except in a shadow job.
    FailsAtSink,
    /// The gate objects to its result.
    DeletesRows,
    /// Its shadow job never reaches the job's watermark.
    LagsBehind,
}

pub(super) fn defect_of(spec: &JobSpec) -> Option<Defect> {
    Defect::deserialize(spec.details.unknown.get("defect")?).ok()
}

/// The error with which the tasks of a version start, if any.
pub(crate) fn start_failure(spec: &JobSpec) -> Option<OperatorError> {
    match (defect_of(spec)?, generations(spec).is_shadow()) {
        (Defect::RestartsInShadow, true) => Some(OperatorError::recoverable("the source is away")),
        (Defect::FailsAtSink, false) => Some(OperatorError::fatal("the sink rejects a row")),
        _ => None,
    }
}

pub(super) fn slots_of(spec: &JobSpec) -> Vec<ReplicationSlot> {
    let names = spec.details.unknown.get("slots").and_then(|names| Vec::<String>::deserialize(names).ok());
    let slot = |name| ReplicationSlot {
        name,
        place: "db".into(),
        is_exclusive: true,
        is_derived: false,
        options: BTreeMap::new(),
    };
    names.into_iter().flatten().map(slot).collect()
}

/// The version `number`, which follows `current` and reads these slots.
fn next_version(current: &JobSpec, number: u32, slots: &[String], defect: Option<Defect>) -> JobSpec {
    let mut spec = JobSpec { statements: vec![format!("version {number}")], ..current.clone() };
    let entries = [
        ("version", json!(number)),
        ("compared_with", json!(version_of(current))),
        ("slots", json!(slots)),
        ("defect", json!(defect)),
    ];
    spec.details.unknown.extend(entries.map(|(key, value)| (key.to_owned(), value)));
    spec
}

/// A version that reads two slots of its own from the beginning.
pub(super) fn rereading_version(current: &JobSpec, number: u32, defect: Option<Defect>) -> JobSpec {
    next_version(current, number, &[format!("{number}a"), format!("{number}b")], defect)
}

/// A version that replaces the sink's contents, through a backfill.
pub(super) fn backfilled_version(current: &JobSpec, number: u32, defect: Option<Defect>) -> JobSpec {
    let mut spec = rereading_version(current, number, defect);
    let mut generations = generations(&spec);
    let generation = number.to_string();
    generations.sinks.insert(TARGET.to_owned(), generation.clone());
    let replaced_sinks = BTreeSet::from([TARGET.to_owned()]);
    generations.backfill = Some(Backfill { generation, is_shadow: false, replaced_sinks });
    store_generations(&mut spec, &generations);
    spec
}

/// A version that continues the sink, and reads only the first of the current slots.
pub(super) fn reduced_version(current: &JobSpec, number: u32, defect: Option<Defect>) -> JobSpec {
    let slots = Vec::from_iter(slots_of(current).into_iter().take(1).map(|slot| slot.name));
    next_version(current, number, &slots, defect)
}
