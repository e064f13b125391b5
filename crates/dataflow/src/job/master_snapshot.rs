//! The job master's own part of a checkpoint, which is all that a new master needs to adopt running tasks.
//!
//! Running tasks hold their state, but the unassigned splits and the configuration are only in the
//! checkpoint. If its storage is lost, a new master could not take the checkpoint that replaces it. So the
//! master also keeps this part in its [`Handover`](super::handover::Handover), and sends it to the workers,
//! which return it to the next leader.
//!
//! Invariant: only the snapshot of a [confirmed](crate::checkpoint::storage::CheckpointStore::confirm)
//! checkpoint is shared, so a master that receives one may let the sinks commit.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::workers::Adoption;
use crate::api::source::ENUMERATOR;
use crate::base::ids::CheckpointId;
use crate::checkpoint::storage::RestoredCheckpoint;
use crate::data::live_config::ConfigSnapshot;
use crate::graph::JobGraph;
use crate::processing::pacing::stored::has_in_flight;
use crate::snapshot::state::items;

/// Maximum size of the enumerator state in a snapshot that is sent to the workers. Each worker receives the
/// snapshot with each checkpoint.
const MAX_SENT_BYTES: usize = 256 << 10;

/// The job master's part of a completed checkpoint.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct MasterSnapshot {
    pub(super) checkpoint: CheckpointId,
    /// The [fingerprint](JobGraph::fingerprint) of the plan whose uids name the enumerators.
    pub(super) fingerprint: u64,
    pub(super) ends_job: bool,
    pub(super) has_in_flight: bool,
    #[serde(with = "crate::data::live_config::as_text")]
    pub(super) config: Arc<ConfigSnapshot>,
    /// The state of each enumerator, by the uid of its vertex.
    pub(super) enumerators: BTreeMap<String, Vec<u8>>,
}

impl MasterSnapshot {
    /// Extracts the snapshot from a checkpoint that was read for `graph`.
    pub(super) fn from_checkpoint(graph: &JobGraph, restored: &RestoredCheckpoint) -> Self {
        let mut enumerators = BTreeMap::new();
        for vertex in &graph.vertices {
            if let Some(state) = items(&restored.segments, &vertex.uid, ENUMERATOR.0).into_iter().next() {
                enumerators.insert(vertex.uid.clone(), state);
            }
        }

        let manifest = &restored.manifest;
        Self {
            checkpoint: manifest.checkpoint,
            fingerprint: graph.fingerprint(),
            ends_job: manifest.kind.ends_job(),
            has_in_flight: has_in_flight(manifest),
            config: manifest.config.clone().into(),
            enumerators,
        }
    }

    /// Whether the snapshot is small enough to be sent to the workers.
    pub(super) fn is_sendable(&self) -> bool {
        self.enumerators.values().map(Vec::len).sum::<usize>() <= MAX_SENT_BYTES
    }

    /// Whether a master can adopt the job from this snapshot, without reading the `latest` checkpoint. This
    /// is possible only if no task needs a restore.
    pub(super) fn suffices_for(&self, graph: &JobGraph, latest: CheckpointId, adoption: &Adoption) -> bool {
        let vertices: Vec<_> = (0..graph.vertices.len()).collect();
        self.checkpoint == latest
            && self.fingerprint == graph.fingerprint()
            && adoption.runs_as_assigned(graph, &vertices)
    }
}
