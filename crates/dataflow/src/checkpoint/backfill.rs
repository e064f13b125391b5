//! Grafts the state of a backfill's shadow job onto a checkpoint of the job that it upgrades.
//!
//! Invariant: both versions can restore the result. The old one ignores the grafted state, and the new one
//! ignores that of its retired operators.

use std::collections::{BTreeMap, BTreeSet};

use super::inherit::state_mapping;
use super::location::CheckpointLocation;
use super::plan::{manifest_entry, recorded};
use super::storage::CheckpointStorage;
use crate::api::source::{ENUMERATOR, SourceProgress};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::data::element::BarrierKind;
use crate::graph::JobGraph;
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::{Manifest, StoredPlan, VERSION};
use crate::snapshot::plan::PlanInfo;
use crate::snapshot::predecessors::{Version, find_predecessors};
use crate::snapshot::sink_progress::ProgressByGeneration;
use crate::snapshot::sink_results::{SinkResult, respell_sinks};
use crate::snapshot::state::items;
use crate::snapshot::table_identity::KnownSinks;
use crate::task::{BACKLOG, SPLITS, decode_split};

/// The key in [`Manifest::names`] that lists the grafted operators.
const GRAFTED_KEY: &str = "$grafted";

/// Reads the progress with which each source of `graph` would resume from a checkpoint.
///
/// # Errors
/// When the checkpoint cannot be read.
pub fn source_progress(
    graph: &JobGraph,
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
) -> Result<Vec<SourceProgress>, Error> {
    let Some(info) = graph.plan_info() else { return Ok(Vec::new()) };
    let (manifest, stored) = stored_progress(storage, checkpoint)?;
    let mapping = state_mapping(graph, &manifest);

    let mut sources = Vec::new();
    for (uid, progress) in stored {
        if let Some(table) = info.source_tables.get(mapping.get(&uid).unwrap_or(&uid)) {
            sources.push(SourceProgress { table: Some(table.clone()), ..progress });
        }
    }
    Ok(sources)
}

/// Reads a checkpoint's manifest, and the progress of each of its operators by uid, without table names. Only the
/// progress of a source has any content.
///
/// # Errors
/// When the checkpoint cannot be read.
pub fn stored_progress(
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
) -> Result<(Manifest, BTreeMap<String, SourceProgress>), Error> {
    let restored =
        storage.read_where(checkpoint, |entry| entry.name == SPLITS.0 || entry.name == ENUMERATOR.0)?;

    let mut sources = BTreeMap::new();
    for uid in &restored.manifest.operators {
        let splits: Result<Vec<_>, _> =
            items(&restored.segments, uid, SPLITS.0).iter().map(|bytes| decode_split(bytes)).collect();
        let splits = splits.map_err(|error| Error::CheckpointRead {
            location: storage.path_of(checkpoint),
            reason: error.to_string(),
        })?;
        let enumerator = items(&restored.segments, uid, ENUMERATOR.0).pop();
        sources.insert(uid.clone(), SourceProgress { table: None, enumerator, splits });
    }
    Ok((restored.manifest, sources))
}

/// Whether all sources had caught up with their input at this checkpoint of a shadow job.
pub fn is_caught_up(manifest: &Manifest) -> bool {
    manifest.states.iter().all(|state| state.name != BACKLOG.0)
}

pub(crate) fn grafted_operators(manifest: &Manifest) -> BTreeSet<String> {
    let listed = manifest.names.get(GRAFTED_KEY).map_or("", String::as_str);
    listed.split_whitespace().map(str::to_owned).collect()
}

/// The generations of the version that wrote a checkpoint.
pub fn recorded_generations(manifest: &Manifest) -> Generations {
    recorded(manifest).map(|record| Generations::of(&record)).unwrap_or_default()
}

/// The operators of a checkpoint whose state belongs to another version of the job, unless `graph` has them too.
pub(super) fn superseded_operators(graph: &JobGraph, manifest: &Manifest) -> BTreeSet<String> {
    let mut operators = grafted_operators(manifest);
    if let Some(info) = graph.plan_info() {
        // The list applies only to checkpoints from before the upgrade that wrote it.
        let generations = Generations::of(&info.record);
        if generations != recorded_generations(manifest) {
            operators.extend(generations.retired_operators);
        }
    }
    operators
}

/// Whether `graph` has a backfill whose result was not in the sinks at this checkpoint.
pub fn has_unpublished_backfill(graph: &JobGraph, manifest: &Manifest) -> bool {
    let backfill = graph.plan_info().and_then(|info| Generations::of(&info.record).backfill);
    backfill.is_some_and(|backfill| !recorded_generations(manifest).contains(&backfill.generation))
}

/// The operators that start as in a new job, although `graph` restores a checkpoint.
pub(crate) fn fresh_operators(graph: &JobGraph, manifest: &Manifest) -> BTreeSet<String> {
    let Some(info) = graph.plan_info() else { return BTreeSet::new() };
    let mut fresh = BTreeSet::new();
    if has_unpublished_backfill(graph, manifest) {
        fresh.clone_from(&info.backfill_operators);
    }
    for sink in resnapshotted_sinks(&info.results, manifest) {
        fresh.extend(sink.operators.iter().cloned());
    }
    &fresh - &grafted_operators(manifest)
}

/// The sinks whose tables request another snapshot than at this checkpoint.
pub fn resnapshotted_sinks<'a>(sinks: &'a [SinkResult], manifest: &Manifest) -> Vec<&'a SinkResult> {
    let mut sinks = Vec::from_iter(sinks.iter().filter(|sink| sink.snapshot_id.is_some()));
    if !sinks.is_empty()
        && let Some(stored) = StoredPlan::from_manifest(manifest)
    {
        let taken = BTreeSet::from_iter(stored.results.into_iter().map(|sink| sink.snapshot_id));
        sinks.retain(|sink| !taken.contains(&sink.snapshot_id));
    }
    sinks
}

/// The names of the sinks that do not continue their result in a checkpoint: they have another query, or read their
/// input again.
pub(super) fn rewritten_sinks(info: &PlanInfo, manifest: &Manifest) -> BTreeSet<String> {
    let mut sinks = resnapshotted_sinks(&info.results, manifest);
    match StoredPlan::from_manifest(manifest) {
        Some(mut stored) if !stored.results.is_empty() => {
            respell_sinks(&mut stored.results, &info.results);
            let previous = Version { sinks: &stored.results, known: &KnownSinks::new() };
            let (predecessors, _) =
                find_predecessors(Some(previous), &info.results, &vec![None; info.results.len()]);
            for (sink, old) in info.results.iter().zip(predecessors) {
                if !old.is_some_and(|old| old.has_same_rows(sink)) {
                    sinks.push(sink);
                }
            }
        }
        _ => sinks.extend(sinks_with_new_operators(&info.results, manifest)),
    }

    let generations = Generations::of(&info.record);
    if let Some(backfill) = &generations.backfill
        && !recorded_generations(manifest).contains(&backfill.generation)
    {
        sinks.extend(
            info.results.iter().filter(|sink| generations.of_sink(&sink.name) == backfill.generation),
        );
    }
    sinks.into_iter().map(|sink| sink.name.clone()).collect()
}

/// Adds the state that `graph` needs from the `shadow` checkpoint to `checkpoint`, in place of any earlier graft.
///
/// # Errors
/// When a checkpoint cannot be read or written, or the shadow job ran another plan.
pub fn graft(
    graph: &JobGraph,
    storage: &CheckpointStorage,
    checkpoint: CheckpointId,
    shadow: &CheckpointLocation,
) -> Result<(), Error> {
    let mut manifest = storage.manifest(checkpoint)?;
    let Some(info) = graph.plan_info() else { return Ok(()) };
    if !has_unpublished_backfill(graph, &manifest) {
        return Ok(());
    }

    let mut staged =
        CheckpointStorage::directory(&shadow.directory, &shadow.chain_id)?.manifest(shadow.checkpoint)?;
    if !info.backfill_stages.iter().all(|uid| staged.operators.contains(uid)) {
        let reason = "it was not written by the backfill of this version".to_owned();
        return Err(Error::CheckpointRead { location: shadow.path().display().to_string(), reason });
    }

    let mut progress = ProgressByGeneration::of(&manifest);
    progress.graft(ProgressByGeneration::of(&staged));
    progress.record_in(&mut manifest);

    retain_operators(&mut staged, |uid| info.backfill_operators.contains(uid));
    staged.states.retain(|state| state.name != BACKLOG.0);
    // A stage has yet to emit its rows, even if its input has ended.
    staged.finished.retain(|uid| !info.backfill_stages.contains(uid));
    storage.import_files(&mut staged, shadow, checkpoint, &format!("grafted-{}", shadow.chain_id))?;

    let earlier = grafted_operators(&manifest);
    retain_operators(&mut manifest, |uid| !earlier.contains(uid));
    manifest.names.insert(GRAFTED_KEY.to_owned(), staged.operators.join(" "));
    manifest.names.extend(staged.names);
    manifest.meanings.extend(staged.meanings);
    manifest.operators.extend(staged.operators);
    manifest.finished.extend(staged.finished);
    manifest.states.extend(staged.states);
    manifest.v = manifest.v.max(staged.v);
    storage.write_manifest(&manifest).map(drop)
}

fn retain_operators(manifest: &mut Manifest, is_retained: impl Fn(&String) -> bool) {
    manifest.operators.retain(&is_retained);
    manifest.finished.retain(&is_retained);
    manifest.states.retain(|state| is_retained(&state.uid));
    manifest.names.retain(|uid, _| is_retained(uid));
    manifest.meanings.retain(|uid, _| is_retained(uid));
}

/// Maps uids of `old` to those under which `new` would restore their state. Unchanged uids are omitted.
pub fn inheriting_operators(old: &JobGraph, new: &JobGraph) -> BTreeMap<String, String> {
    state_mapping(new, &next_manifest(old))
}

/// Describes the operators of the next checkpoint that a running job takes, without their state.
pub fn next_manifest(old: &JobGraph) -> Manifest {
    Manifest {
        v: VERSION,
        chain_id: String::new(),
        job: String::new(),
        checkpoint: 0,
        kind: BarrierKind::Checkpoint,
        timestamp_ms: 0,
        max_parallelism: old.max_parallelism,
        config: Default::default(),
        origin: None,
        writer: None,
        operators: old.vertices.iter().flat_map(|vertex| vertex.operators.clone()).collect(),
        names: manifest_entry(old).into_iter().collect(),
        meanings: old.meanings.clone(),
        finished: Vec::new(),
        states: Vec::new(),
    }
}

/// The uids in a checkpoint of `graph` whose state none of its `needed` operators restores.
pub fn unneeded_operators(
    graph: &JobGraph,
    needed: &BTreeSet<String>,
    manifest: &Manifest,
) -> BTreeSet<String> {
    let mapping = state_mapping(graph, manifest);
    let is_unneeded = |uid: &&String| !needed.contains(mapping.get(*uid).unwrap_or(uid));
    manifest.operators.iter().filter(is_unneeded).cloned().collect()
}

/// The checkpoints of 0.2.0 and earlier do not describe their sinks, so only the uids show a change.
pub fn sinks_with_new_operators<'a>(sinks: &'a [SinkResult], manifest: &Manifest) -> Vec<&'a SinkResult> {
    let stored = BTreeSet::from_iter(manifest.operators.iter().cloned());
    sinks.iter().filter(|sink| !sink.is_append_only && !sink.operators.is_subset(&stored)).collect()
}
