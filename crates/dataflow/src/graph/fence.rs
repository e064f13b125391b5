//! Preserves the order of restored in-flight rows when later rows of their key may go to another subtask.
//!
//! Take `Aggregate -> Calc -> Sink`, with an update of key K in the Calc's queue. After a rescale, K belongs
//! to another subtask, whose next update of K must not reach the sink first. The queued row cannot follow its
//! key, because it need not contain it. The same happens when a source's split moves to another reader.
//!
//! Such queued rows are *displaced*. Their region starts with a *fence* at the last operator that has
//! displaced rows. The region's sources, and all operators before the fence in topological order, are *held*:
//! they only forward barriers. When a completed checkpoint has no displaced rows at or after the fence, the
//! fence moves back to the previous operator that has some, or is lifted. Until then, the master triggers a
//! checkpoint every second, and savepoints wait.
//!
//! A replayed row can [fail](crate::api::bad_rows), and wait for a correction that the fence holds back. No checkpoint
//! may complete then, so the master inspects the declined checkpoint, and orders all fences to move one step.
//!
//! Invariant: every process derives the same fence from the same manifests and orders.

use std::collections::BTreeSet;

use crate::base::ids::VertexId;
use crate::graph::JobGraph;
use crate::processing::pacing::Position;
use crate::processing::pacing::stored::{Content, IN_FLIGHT_UID, Label, restoring_operator};
use crate::snapshot::entry::StateEntry;
use crate::snapshot::manifest::Manifest;

/// The fence of the region of `vertex` after a restore from `manifest`.
pub(crate) fn position_after_restore(
    graph: &JobGraph,
    manifest: &Manifest,
    vertex: VertexId,
) -> Option<Position> {
    positions_after_restore(graph, manifest, vertex).into_iter().max()
}

/// All positions at which the fence of the region of `vertex` must stop after a restore from `manifest`.
pub(crate) fn positions_after_restore(
    graph: &JobGraph,
    manifest: &Manifest,
    vertex: VertexId,
) -> Vec<Position> {
    operators_with_displaced_rows(graph, manifest, vertex, |vertex, label| match label.content {
        Content::ReplayedRows => true,
        Content::Rows => {
            label.parallelism != graph.vertices[vertex].parallelism
                || depends_on_split_assignment(graph, vertex)
        }
        Content::Timers | Content::Watermark => false,
    })
}

/// The new position of `fence` after the checkpoint of `manifest` has completed, or `None` if it is lifted.
pub(crate) fn position_after_checkpoint(
    graph: &JobGraph,
    manifest: &Manifest,
    fence: Position,
) -> Option<Position> {
    let displaced = operators_with_displaced_rows(graph, manifest, fence.0, |_, label| {
        label.content == Content::ReplayedRows
    });
    Some(displaced.into_iter().max()?.min(fence))
}

/// Whether the `states` of all tasks show that no replayed row is queued at or after any of the `fences`.
pub(crate) fn can_advance(graph: &JobGraph, states: &[StateEntry], fences: &BTreeSet<Position>) -> bool {
    let has_replayed_rows = |entry: &&StateEntry| {
        entry.uid == IN_FLIGHT_UID
            && Label::decode(&entry.fingerprint).is_some_and(|label| label.content == Content::ReplayedRows)
    };
    let queues: Vec<Position> =
        states.iter().filter(has_replayed_rows).filter_map(|entry| position_of(graph, &entry.name)).collect();

    let regions = graph.regions();
    let is_passed =
        |fence: Position| queues.iter().all(|queue| *queue < fence || regions[queue.0] != regions[fence.0]);
    fences.iter().copied().all(is_passed)
}

fn operators_with_displaced_rows(
    graph: &JobGraph,
    manifest: &Manifest,
    in_region_of: VertexId,
    may_have_moved: impl Fn(VertexId, &Label) -> bool,
) -> Vec<Position> {
    let Some(plan) = graph.pacing() else { return Vec::new() };
    let mut regions = None;
    let displaced = manifest.states.iter().filter_map(|entry| {
        let position = position_of(graph, restoring_operator(plan, manifest, entry)?)?;
        let regions = regions.get_or_insert_with(|| graph.regions());
        let is_displaced = regions[position.0] == regions[in_region_of]
            && may_have_moved(position.0, &Label::decode(&entry.fingerprint)?)
            && !keeps_key_affinity(graph, position)
            && !is_order_insensitive(graph, position);
        is_displaced.then_some(position)
    });
    displaced.collect()
}

fn position_of(graph: &JobGraph, uid: &str) -> Option<Position> {
    let mut vertices = graph.vertices.iter().enumerate();
    vertices.find_map(|(id, vertex)| Some((id, vertex.chain.iter().position(|link| link.uid == uid)?)))
}

/// Whether a restored in-flight row always reaches the same subtask as the later rows that must follow it.
fn keeps_key_affinity(graph: &JobGraph, (vertex, index): Position) -> bool {
    let vertex = &graph.vertices[vertex];
    let is_keyed = !vertex.is_source() && vertex.inputs().iter().all(|edge| edge.exchange == "HASH");
    vertex.parallelism == 1 || (index == 0 && is_keyed)
}

/// Whether a row's subtask may depend on the assignment of splits, which every restore can change.
fn depends_on_split_assignment(graph: &JobGraph, vertex: VertexId) -> bool {
    let vertex = &graph.vertices[vertex];
    let mut unkeyed = vertex.inputs().iter().filter(|edge| edge.exchange != "HASH");
    vertex.is_source()
        || unkeyed.any(|edge| edge.exchange != "FORWARD" || depends_on_split_assignment(graph, edge.from))
}

/// Whether no operator from `position` to the sinks depends on the order of its rows.
pub(crate) fn is_order_insensitive(graph: &JobGraph, (first, index): Position) -> bool {
    let Some(plan) = graph.pacing() else { return false };
    let mut operators: Vec<_> = graph.vertices[first].chain[index..].iter().collect();
    let mut downstream = vec![first];
    for (id, vertex) in graph.vertices.iter().enumerate() {
        if vertex.inputs().iter().any(|edge| downstream.contains(&edge.from)) {
            downstream.push(id);
            operators.extend(&vertex.chain);
        }
    }
    operators.iter().all(|operator| plan.order_insensitive.contains(&operator.uid))
}
