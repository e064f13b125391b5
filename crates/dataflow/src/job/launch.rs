//! From a graph and a configuration to a running job: where its checkpoints are, and which one it goes on from.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{JobConfig, JobHandle, new_lineage, start};
use crate::checkpoint::coordinator::CoordinatorConfig;
use crate::checkpoint::import::import;
use crate::checkpoint::location::{Found, find};
use crate::checkpoint::storage::{CheckpointStorage, CheckpointStore, MANIFEST, Restored};
use crate::config::JobSettings;
use crate::element::CheckpointId;
use crate::error::Error;
use crate::graph::JobGraph;
use crate::live_config::ConfigSnapshot;

/// Bytes that wait between two subtasks.
const CHANNEL_CAPACITY_BYTES: usize = 1 << 20;

/// Starts a job: afresh, or from what `from` names (see [`find`]). After a crash that is a checkpoint of the same run, which goes on under
/// its lineage; with a savepoint, or a checkpoint of a cluster's job, another run begins. Checkpoints are
/// kept in `settings.checkpoint_directory`, or in memory. `config` is what its rows are computed under, [`JobHandle::reconfigure`]
/// changes it.
///
/// # Errors
/// When the graph is invalid, or there is no such checkpoint, or it does not fit; nothing was started then.
pub fn launch(
    graph: JobGraph,
    name: &str,
    settings: &JobSettings,
    from: Option<&Path>,
    config: Arc<ConfigSnapshot>,
) -> Result<JobHandle, Error> {
    let (storage, lineage, restore) = match from {
        Some(path) => match find(path)? {
            Found::Checkpoint(location) if location.is_of_a_run() => {
                let storage = CheckpointStorage::directory(&location.directory, &location.lineage)?;
                storage.take_over()?;
                let restored = whole(&storage, location.checkpoint)?;
                if names_checkpoint(path) && !settings.claim {
                    keep(&storage, location.checkpoint)?;
                }
                tracing::info!(
                    checkpoint = location.checkpoint,
                    lineage = location.lineage,
                    "resuming from a checkpoint"
                );
                (storage, location.lineage, Some(restored))
            }
            Found::Checkpoint(location) if settings.claim => {
                return Err(Error::InvalidJob(format!(
                    "checkpoint {} cannot be claimed here, since only its cluster knows whether its job has ended; start without --claim",
                    location.path().display()
                )));
            }
            _ => {
                let (storage, lineage) = fresh(settings)?;
                let checkpoint = import(&storage, &lineage, path, settings.claim)?;
                let restored = whole(&storage, checkpoint)?;
                tracing::info!(path = %path.display(), lineage, "beginning with a savepoint, or a checkpoint of a cluster's job");
                (storage, lineage, Some(restored))
            }
        },
        None => {
            let (storage, lineage) = fresh(settings)?;
            (storage, lineage, None)
        }
    };
    let directory = settings.checkpoint_directory.as_ref().filter(|_| from.is_none() && storage.is_durable());
    let checkpoints = directory.map(|directory| directory.join(&lineage));
    let mut job = start(graph, job_config(name, lineage, settings, config), storage, restore)?;
    job.checkpoints = checkpoints;
    Ok(job)
}

/// Whether a path is that of one checkpoint, not of a directory in which the latest is meant.
fn names_checkpoint(path: &Path) -> bool {
    let directory = if path.ends_with(MANIFEST) { path.parent() } else { Some(path) };
    let name = directory.and_then(Path::file_name).and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with("chk-"))
}

/// What somebody has named is theirs: the run that goes on from it does not delete it.
fn keep(storage: &CheckpointStorage, checkpoint: CheckpointId) -> Result<(), Error> {
    let failed = |reason| Error::CheckpointWrite { checkpoint, location: "pointer".into(), reason };
    let Some(mut pointer) = storage.load().map_err(failed)? else { return Ok(()) };
    if pointer.kept.contains(&checkpoint) {
        return Ok(());
    }
    pointer.kept.push(checkpoint);
    storage.publish(&pointer).map_err(failed)
}

/// What a checkpoint consists of, if it is all there. The tasks read its state.
fn whole(storage: &CheckpointStorage, checkpoint: CheckpointId) -> Result<Restored, Error> {
    let manifest = storage.manifest(checkpoint)?;
    storage.verify(&manifest)?;
    Ok(Restored { manifest, segments: Arc::default() })
}

/// A lineage of its own, and where its checkpoints are.
fn fresh(settings: &JobSettings) -> Result<(CheckpointStorage, String), Error> {
    let lineage = new_lineage();
    let storage = match &settings.checkpoint_directory {
        Some(directory) => CheckpointStorage::directory(directory, &lineage)?,
        None => CheckpointStorage::in_memory(&lineage)?,
    };
    Ok((storage, lineage))
}

/// How a job with these settings is run.
pub fn job_config(
    name: &str,
    lineage: String,
    settings: &JobSettings,
    config: Arc<ConfigSnapshot>,
) -> JobConfig {
    let ms = |duration: Duration| i64::try_from(duration.as_millis()).unwrap_or(i64::MAX);
    JobConfig {
        name: name.to_owned(),
        lineage,
        checkpointing: CoordinatorConfig {
            interval_ms: settings.checkpoint_interval.map(ms),
            timeout_ms: ms(settings.checkpoint_timeout),
            min_pause_ms: ms(settings.min_pause),
            tolerable_failures: settings.tolerable_failures,
        },
        num_retained: settings.num_retained,
        incremental: settings.incremental,
        restart: settings.restart.clone(),
        channel_capacity_bytes: CHANNEL_CAPACITY_BYTES,
        buffer_timeout: settings.buffer_timeout,
        cancellation: settings.cancellation,
        config,
        allow_non_restored_state: settings.allow_non_restored_state,
    }
}
