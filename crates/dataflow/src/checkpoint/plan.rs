//! Lets a checkpoint choose the plan of the job that restores it.
//!
//! A manifest records its job's plan. Manifests of earlier releases do not, so the job is planned with each
//! released plan version until one plan matches the checkpoint's state.
//!
//! Invariant: no stateful operator starts empty in the middle of a restored changelog without being reported.

use std::collections::{BTreeMap, BTreeSet};

use super::inherit::{StateCompatibility, state_mapping};
use crate::api::sink::COMMITTABLES;
use crate::base::ids::VertexId;
use crate::graph::JobGraph;
use crate::snapshot::manifest::{Manifest, PLAN_KEY, StoredPlan};
use crate::snapshot::plan::{CONTINUED_CHANGELOG, ChangelogConsumer, LAST_UNRECORDED_VERSION, PlanRecord};

/// The entry of [`Manifest::names`] that records the plan of a graph with SQL operators.
pub(crate) fn manifest_entry(graph: &JobGraph) -> Option<(String, String)> {
    let info = graph.plan_info()?.clone();
    let stored = StoredPlan {
        record: info.record,
        sinks: info.sinks,
        sink_state: info.sink_state,
        results: info.results,
        tables: info.tables,
        known_sinks: info.known_sinks,
        canonical_states: info.canonical_states,
    };
    Some((PLAN_KEY.to_owned(), serde_json::to_string(&stored).ok()?))
}

/// The plan that a checkpoint was written with, if its manifest records one.
pub fn recorded(manifest: &Manifest) -> Option<PlanRecord> {
    StoredPlan::from_manifest(manifest).map(|stored| stored.record)
}

/// Chooses the plan with which a job restores a checkpoint. `plan` builds the job's graph at a plan version,
/// without side effects.
///
/// If the manifest records no plan, this chooses the newest released version up to `newest` that loses no
/// state and adds no empty stateful operator, or else the version with the fewest mismatches.
pub fn choose(manifest: &Manifest, newest: u32, mut plan: impl FnMut(u32) -> Option<JobGraph>) -> PlanRecord {
    if let Some(StoredPlan { mut record, tables, .. }) = StoredPlan::from_manifest(manifest) {
        tables.store(&mut record);
        return record;
    }

    let newest = newest.min(LAST_UNRECORDED_VERSION);
    let mut closest = newest;
    let mut least_mismatch = (usize::MAX, usize::MAX);
    for version in (0..=newest).rev() {
        let Some(graph) = plan(version) else { continue };
        let compatibility = StateCompatibility::of(&graph, manifest);
        let mismatch = (compatibility.lost.len() + compatibility.partial.len(), compatibility.fresh.len());
        if mismatch < least_mismatch {
            closest = version;
            least_mismatch = mismatch;
        }
        if mismatch == (0, 0) {
            break;
        }
    }
    PlanRecord::of_version(closest)
}

/// Chooses the plan of a job that restores only source offsets, given its graph as a new job. It gets the newest
/// version, without the operators that would start empty in the middle of a source's changelog.
pub(crate) fn choose_plan_for_offset_restore(graph: Option<JobGraph>) -> PlanRecord {
    let has_empty_consumer = graph.is_some_and(|graph| {
        let sources = graph.vertices.iter().filter(|vertex| vertex.is_source());
        !empty_consumers(&graph, &sources.map(|vertex| &vertex.uid).collect()).is_empty()
    });

    let mut record = PlanRecord::default();
    if has_empty_consumer {
        record.decisions.insert(CONTINUED_CHANGELOG.to_owned(), true.to_string());
    }
    record
}

/// The uids in a manifest whose state only served a sink that was removed from the graph. That state can be
/// dropped without losing data, unless it has output that may not be committed yet.
pub(super) fn obsolete_state(graph: &JobGraph, manifest: &Manifest) -> BTreeSet<String> {
    let (Some(info), Some(stored)) = (graph.plan_info(), StoredPlan::from_manifest(manifest)) else {
        return BTreeSet::new();
    };
    let committables = manifest.states.iter().filter(|state| state.name == COMMITTABLES.0);
    let with_pending_output = BTreeSet::from_iter(committables.map(|state| &state.uid));

    let removed = stored.sink_state.into_iter().filter(|(_, sink)| !info.sinks.contains(sink));
    removed.map(|(uid, _)| uid).filter(|uid| !with_pending_output.contains(uid)).collect()
}

/// Describes the operators that would start without state although their input changelog is restored.
#[derive(Debug, Default)]
pub struct EmptyOperators {
    /// The operators that the planner added, and whose downstream sink or state already holds rows of the
    /// changelog. Also those of an append-only sink, and the `incomplete` ones.
    pub(crate) harmful: Vec<String>,
    /// The other operators. The user has let their keyed sinks [continue](crate::snapshot::start).
    pub tolerated: Vec<String>,
    /// The operators of the query whose results would be wrong, such as aggregations and joins, by uid.
    pub incomplete: BTreeMap<String, String>,
}

impl EmptyOperators {
    /// Finds them in the graph of a job that restores `manifest`.
    pub fn of(graph: &JobGraph, manifest: &Manifest) -> Self {
        let mut found = Self::default();
        let Some(info) = graph.plan_info() else { return found };
        let state_mapping = state_mapping(graph, manifest);
        let restored = manifest.operators.iter().chain(state_mapping.values()).collect();
        let stored = StoredPlan::from_manifest(manifest);

        for consumer in empty_consumers(graph, &restored) {
            let has_rows_downstream = match (info.sink_state.get(consumer.uid), &stored) {
                (Some(sink), Some(stored)) => stored.sinks.contains(sink),
                _ => feeds_restored_rows(graph, manifest, &restored, &consumer),
            };
            let description = graph.meanings[consumer.uid].what.clone();
            let is_implicit = info.changelog_consumers[consumer.uid] == ChangelogConsumer::Implicit;
            let mut appending_sinks = info.results.iter().filter(|sink| sink.is_append_only);
            let is_incomplete =
                !is_implicit && consumer.misses_changes && !info.sink_state.contains_key(consumer.uid);
            if is_incomplete {
                found.incomplete.insert(consumer.uid.clone(), description.clone());
            }
            if is_incomplete
                || (has_rows_downstream && is_implicit)
                || appending_sinks.any(|sink| sink.operators.contains(consumer.uid))
            {
                found.harmful.push(description);
            } else {
                found.tolerated.push(description);
            }
        }
        found
    }
}

/// An operator and its position in a graph.
struct OperatorPosition<'a> {
    uid: &'a String,
    vertex: VertexId,
    index: usize,
    /// Whether a continued input is a changelog. A join may instead continue an insert-only input, and read its
    /// changelog from the start.
    misses_changes: bool,
}

/// Finds the operators that consume a changelog but have no restored state, although their input continues
/// the changelog of a `restored` operator.
fn empty_consumers<'a>(graph: &'a JobGraph, restored: &BTreeSet<&String>) -> Vec<OperatorPosition<'a>> {
    let Some(info) = graph.plan_info() else { return Vec::new() };
    let mut found = Vec::new();
    let mut output_continues: Vec<bool> = Vec::new();
    for (id, vertex) in graph.vertices.iter().enumerate() {
        let mut continues = if vertex.is_source() {
            restored.contains(&vertex.uid)
        } else {
            vertex.inputs().iter().any(|edge| output_continues[edge.from])
        };
        let continues_changelog = vertex.inputs().iter().any(|edge| {
            let producer = graph.vertices[edge.from].operators.last();
            output_continues[edge.from]
                && producer.is_none_or(|uid| !info.insert_only_operators.contains(uid))
        });
        for (index, uid) in vertex.operators.iter().enumerate() {
            if !graph.meanings.contains_key(uid) {
                continue;
            }
            let is_empty = continues && !restored.contains(uid) && info.changelog_consumers.contains_key(uid);
            let misses_changes = is_empty && (index > 0 || continues_changelog);
            if is_empty {
                found.push(OperatorPosition { uid, vertex: id, index, misses_changes });
            }
            // An operator that misses changes passes that gap on. Any other one without state starts a new changelog.
            continues = restored.contains(uid) || misses_changes;
        }
        output_continues.push(continues);
    }
    found
}

/// Whether an operator has restored state downstream, or a sink to which the checkpointed job has written.
fn feeds_restored_rows(
    graph: &JobGraph,
    manifest: &Manifest,
    restored: &BTreeSet<&String>,
    from: &OperatorPosition<'_>,
) -> bool {
    let old_chain_ends: BTreeSet<&str> =
        manifest.names.values().filter_map(|task| task.rsplit(" -> ").next()).collect();
    let mut downstream = BTreeSet::new();
    for (id, vertex) in graph.vertices.iter().enumerate() {
        let operators = if id == from.vertex {
            &vertex.operators[from.index..]
        } else if vertex.inputs().iter().any(|edge| downstream.contains(&edge.from)) {
            &vertex.operators[..]
        } else {
            continue;
        };
        downstream.insert(id);

        let is_old_sink = vertex.is_sink()
            && vertex.chain.last().is_some_and(|sink| old_chain_ends.contains(sink.name.as_str()));
        if is_old_sink || operators.iter().any(|uid| restored.contains(uid)) {
            return true;
        }
    }
    false
}
