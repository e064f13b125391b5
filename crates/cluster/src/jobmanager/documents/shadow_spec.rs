//! Derives the spec of a backfill's shadow job, and checks that its input is complete.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::api::source::SourceProgress;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::checkpoint::backfill::source_progress;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::{CHECKPOINT_INTERVAL, RECOVERY_PATH, RESET_EVENT_TIME};
use streamkeeper_dataflow::graph::JobGraph;

use crate::plan_version::{generations, store_generations};
use crate::planner::SHADOW_SUFFIX;
use crate::process_planner::ProcessPlanner;

/// The shadow job's checkpoints show whether it has caught up, and the last one must outlive it.
const SHADOW_SETTINGS: [(&str, &str); 3] = [
    (CHECKPOINT_INTERVAL, "1 s"),
    ("execution.checkpointing.min-pause", "500 ms"),
    ("execution.checkpointing.externalized-checkpoint-retention", "RETAIN_ON_CANCELLATION"),
];

/// The spec of the shadow job for a version that has a backfill.
pub(crate) fn shadow_spec(version: &JobSpec, parallelism: u32) -> JobSpec {
    let mut spec = JobSpec { parallelism, submitted_ms: 0, ..version.clone() };
    spec.name += SHADOW_SUFFIX;
    spec.configuration.remove(RECOVERY_PATH);
    spec.configuration.remove(RESET_EVENT_TIME);
    spec.details.resumes = None;
    spec.details.reruns = None;
    spec.configuration.extend(SHADOW_SETTINGS.map(|(key, value)| (key.to_owned(), value.to_owned())));
    if parallelism > 1 {
        // Slots that are free now may be taken or lost, and the job must then continue with fewer.
        spec.configuration.insert("jobmanager.scheduler".to_owned(), "adaptive".to_owned());
    }

    let mut generations = generations(&spec);
    if let Some(backfill) = &mut generations.backfill {
        backfill.is_shadow = true;
    }
    store_generations(&mut spec, &generations);
    spec
}

/// A version of a job that has a backfill.
pub(crate) struct BackfillVersion<'a> {
    pub(crate) planner: &'a ProcessPlanner,
    pub(crate) spec: &'a JobSpec,
    pub(crate) graph: &'a JobGraph,
}

impl BackfillVersion<'_> {
    /// Describes, by table name, each input that lacks rows which the current version has read by its `progress`.
    pub(crate) fn input_gaps(
        &self,
        mut progress: Vec<SourceProgress>,
    ) -> Result<BTreeMap<String, String>, String> {
        let sinks = self.graph.plan_info().into_iter().flat_map(|info| &info.results);
        let inputs = BTreeSet::from_iter(sinks.flat_map(|sink| &sink.inputs));
        for source in &mut progress {
            source.table.take_if(|table| !inputs.contains(&*table));
        }

        let mut gaps = self.planner.input_gaps(&shadow_spec(self.spec, 1), progress)?;
        for (table, gap) in &mut gaps {
            *gap = format!("{table} is no longer complete: {gap}");
        }
        Ok(gaps)
    }

    /// Checks the inputs again, against the last checkpoint of the `current` version. The shadow job may have missed
    /// what was deleted since the request, and the takeover would delete those rows from the sinks.
    pub(crate) fn check_takeover(
        &self,
        current: &JobGraph,
        storage: &CheckpointStorage,
        checkpoint: CheckpointId,
    ) -> Result<(), String> {
        let progress = source_progress(current, storage, checkpoint).map_err(|error| error.to_string())?;
        let Some((_, gap)) = self.input_gaps(progress)?.pop_first() else { return Ok(()) };
        Err(format!("{gap}. Restore that input, or repeat the upgrade to see which options remain"))
    }
}
