//! Starts a job's checkpoint chain from the Kafka offsets in a Flink savepoint.

use std::collections::BTreeMap;

use streamkeeper_diagnostics::{OptIn, warn};

use super::JobConfig;
use crate::api::source::ENUMERATOR;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::time::{Clock, SystemClock};
use crate::checkpoint::flink::{FlinkRestore, RestorePlan, abbreviated_list};
use crate::checkpoint::plan::manifest_entry;
use crate::checkpoint::storage::CheckpointStorage;
use crate::data::element::BarrierKind;
use crate::graph::JobGraph;
use crate::snapshot::manifest::{Manifest, StateOrigin, VERSION};
use crate::snapshot::state::SnapshotFn;

/// The id of the checkpoint that holds Flink's offsets.
const IMPORTED_CHECKPOINT: CheckpointId = 1;

/// The log target under which users filter these warnings.
const LOG_TARGET: &str = "streamkeeper_dataflow::checkpoint::flink";

impl FlinkRestore {
    /// Writes the first checkpoint of the job's checkpoint chain, and returns its id. Idempotent.
    ///
    /// # Errors
    /// If the job would lose state and does not allow that, or the checkpoint cannot be written.
    pub fn import(
        &self,
        storage: &CheckpointStorage,
        graph: &JobGraph,
        job: &JobConfig,
    ) -> Result<CheckpointId, Error> {
        let RestorePlan { resumed_sources: continued, sources_without_offsets: fresh, lost_states: lost } =
            self.checked_plan(graph, job.allow_non_restored_state)?;
        let location = self.directory.display();
        if !lost.is_empty() {
            warn!(Chosen(OptIn::AllowNonRestoredState),
                target: LOG_TARGET,
                "the job continues without this state in Flink's {location}: {}",
                abbreviated_list(&lost)
            );
        }
        if !fresh.is_empty() {
            warn!(NoEffect,
                target: LOG_TARGET,
                "Flink's {location} has no offsets for these Kafka sources, which start as their \
                 'scan.startup.mode' says: {}",
                abbreviated_list(&fresh)
            );
        }

        let names: BTreeMap<String, String> =
            continued.iter().map(|(vertex, _)| (vertex.uid.clone(), vertex.name.clone())).collect();
        let meanings = graph.meanings.iter().filter(|(uid, _)| names.contains_key(*uid));
        let snapshots = continued.into_iter().map(|(vertex, state)| {
            let write: SnapshotFn = Box::new(move |writer| {
                writer.list(ENUMERATOR.0, ENUMERATOR.1, state);
                Ok(())
            });
            (vertex.uid.clone(), write)
        });

        storage.write_manifest(&Manifest {
            v: VERSION,
            chain_id: job.chain_id.clone(),
            job: job.name.clone(),
            checkpoint: IMPORTED_CHECKPOINT,
            kind: BarrierKind::Checkpoint,
            timestamp_ms: SystemClock.now_ms(),
            max_parallelism: graph.max_parallelism,
            config: (*job.config).clone(),
            origin: Some(StateOrigin { path: self.directory.clone(), claimed: false }),
            writer: None,
            operators: names.keys().cloned().collect(),
            meanings: meanings.map(|(uid, meaning)| (uid.clone(), meaning.clone())).collect(),
            finished: Vec::new(),
            states: storage.write_state(IMPORTED_CHECKPOINT, "flink", snapshots.collect())?,
            names: names.into_iter().chain(manifest_entry(graph)).collect(),
        })?;
        Ok(IMPORTED_CHECKPOINT)
    }
}
