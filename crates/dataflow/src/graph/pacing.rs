//! Derives the [pacing](crate::processing::pacing) of a job and of its tasks from the job graph.

use std::collections::BTreeMap;
use std::time::Duration;

use super::JobGraph;
use super::fence;
use crate::base::ids::VertexId;
use crate::processing::pacing::stored::{has_in_flight, restoring_operator};
use crate::snapshot::manifest::Manifest;
use crate::task::pacing_setup::{PacingSetup, QueueSetup};

/// The lower bound of the aligned timeout. A checkpoint trigger must reach all processes before any task
/// reads ahead, or sources would refill the channels.
const MIN_ALIGNED_TIMEOUT: Duration = Duration::from_millis(100);

impl PacingSetup {
    pub(crate) fn new(graph: &JobGraph, vertex: VertexId, restored: Option<&Manifest>) -> Self {
        let restored = restored.filter(|manifest| has_in_flight(manifest));
        let is_unbounded = graph.vertices.iter().any(|vertex| vertex.unbounded);
        let Some(plan) = graph.pacing().filter(|plan| plan.is_enabled(is_unbounded) || restored.is_some())
        else {
            return Self::default();
        };

        let mut queues = BTreeMap::new();
        for (index, link) in graph.vertices[vertex].chain.iter().enumerate() {
            let Some(operator) = plan.operators.get(&link.uid).cloned() else { continue };
            let stored = restored.and_then(|manifest| {
                manifest
                    .states
                    .iter()
                    .find(|entry| restoring_operator(plan, manifest, entry) == Some(&link.uid))
            });
            let stored_uid = stored.map(|entry| entry.name.clone());
            let is_order_insensitive =
                stored.is_some() && fence::is_order_insensitive(graph, (vertex, index));
            queues.insert(link.uid.clone(), QueueSetup { operator, stored_uid, is_order_insensitive });
        }
        Self {
            queues,
            is_source: graph.vertices[vertex].is_source(),
            allows_overtaking: plan.allows_overtaking() && !graph.stays,
            preserves_cuts: graph.vertices[vertex].preserves_cuts,
            aligns_config_changes: plan.config_readers > 1,
            aligned_timeout: plan.settings.aligned_timeout.max(MIN_ALIGNED_TIMEOUT),
            fence: restored.and_then(|manifest| fence::position_after_restore(graph, manifest, vertex)),
        }
    }
}

/// How long the barriers of a job wait before they overtake queued rows. `None` if its checkpoints are always
/// aligned.
pub fn aligned_timeout(graph: &JobGraph) -> Option<Duration> {
    let plan = graph.pacing()?;
    let is_unbounded = graph.vertices.iter().any(|vertex| vertex.unbounded);
    let is_unaligned = plan.is_enabled(is_unbounded) && plan.allows_overtaking() && !graph.stays;
    is_unaligned.then_some(plan.settings.aligned_timeout)
}
