//! Launches a job from a graph and a configuration: selects its checkpoint storage and the checkpoint to
//! restore.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::{JobConfig, JobHandle, open, start};
use crate::base::error::Error;
use crate::base::random::new_lineage;
use crate::base::time::{Clock, SystemClock};
use crate::checkpoint::coordinator::CoordinatorConfig;
use crate::checkpoint::flink::FlinkRestore;
use crate::checkpoint::import::import;
use crate::checkpoint::location::{CheckpointLocation, RestoreSource, find, has_pointer};
use crate::checkpoint::storage::{CheckpointStorage, MANIFEST_FILE, RestoredCheckpoint};
use crate::checkpoint::takeover::{ResumePoint, Takeover};
use crate::checkpoint::undo_log::{StaleSink, find_stale_sinks, find_stale_sinks_on_resume};
use crate::config::{JobSettings, StaleSinkPolicy};
use crate::data::live_config::ConfigSnapshot;
use crate::graph::JobGraph;
use crate::snapshot::event_time::EventTimeReset;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::plan::PlanInfo;

/// Capacity of a channel between two subtasks.
const CHANNEL_CAPACITY_BYTES: usize = 1 << 20;

/// Maximum number of attempts to import a live run's latest checkpoint.
const MAX_FORK_ATTEMPTS: usize = 5;

/// A job's storage, its lineage, and the checkpoint that it restores.
type StartingPoint = (CheckpointStorage, String, Option<RestoredCheckpoint>);

/// Starts a job without state, or from the checkpoint or savepoint at `from` (see [`find`]). The newest
/// checkpoint of a run that has ended or crashed is resumed in that run's lineage (its sequence of
/// checkpoints). Anything else begins a new lineage: a savepoint, a checkpoint of a cluster's job or of a
/// live run, or an older checkpoint. A new lineage is stored in `settings.checkpoint_directory`, or in
/// memory. `config` is the initial live configuration, which [`JobHandle::reconfigure`] changes.
///
/// # Errors
/// When the graph is invalid, or the checkpoint is missing or incompatible. No task is started then.
pub fn launch(
    graph: JobGraph,
    name: &str,
    settings: &JobSettings,
    from: Option<&Path>,
    config: Arc<ConfigSnapshot>,
) -> Result<JobHandle, Error> {
    // `JobSettings` cannot hold the policy, so the caller could not override a rejection.
    launch_with_reset(graph, name, settings, from, config, None, StaleSinkPolicy::Warn)
}

/// Like [`launch`], with an optional reset of the restored event time, and a policy for stale sinks.
///
/// # Errors
/// As [`launch`].
pub fn launch_with_reset(
    graph: JobGraph,
    name: &str,
    settings: &JobSettings,
    from: Option<&Path>,
    config: Arc<ConfigSnapshot>,
    reset: Option<EventTimeReset>,
    policy: StaleSinkPolicy,
) -> Result<JobHandle, Error> {
    if let Some(flink) = from.map(FlinkRestore::open).transpose()?.flatten() {
        let (storage, lineage) = create_lineage(settings)?;
        let job = job_config(name, lineage, settings, config);
        let manifest = storage.manifest(flink.import(&storage, &graph, &job)?)?;
        return start(graph, job, storage, Some(RestoredCheckpoint { manifest, segments: Arc::default() }));
    }

    let checked_import = |path: &Path| {
        let directory = settings.checkpoint_directory.as_deref();
        check_stale_sinks(&graph, policy, |plan| find_stale_sinks(plan, path, &open(path)?.1, directory))?;
        import_into_new_lineage(path, settings)
    };
    let check_resume = |storage: &CheckpointStorage, latest: &Manifest| {
        // An inaccessible history must not prevent a recovery. The master reads it again, and warns.
        check_stale_sinks(&graph, policy, |plan| {
            Ok(find_stale_sinks_on_resume(plan, storage, latest).unwrap_or_default())
        })
    };
    let (storage, lineage, restore) = match from {
        Some(path) => match find(path)? {
            RestoreSource::Checkpoint(location)
                if has_pointer(&location.directory.join(&location.lineage))? =>
            {
                resume_or_fork(path, location, settings, check_resume, checked_import)?
            }
            RestoreSource::Checkpoint(location) if settings.claim => {
                return Err(Error::InvalidJob(format!(
                    "checkpoint {} cannot be claimed outside its cluster, because only the cluster \
                     knows whether its job has ended; start without --claim",
                    location.path().display()
                )));
            }
            _ => {
                let imported = checked_import(path)?;
                tracing::info!(path = %path.display(), lineage = imported.1, "starting from a savepoint or a cluster job's checkpoint");
                imported
            }
        },
        None => {
            let (storage, lineage) = create_lineage(settings)?;
            (storage, lineage, None)
        }
    };

    if let (Some(reset), Some(RestoredCheckpoint { manifest, .. })) = (reset, &restore) {
        if let Some(warning) =
            storage.event_time_warning(manifest.checkpoint, Some(reset), SystemClock.now_ms())?
        {
            tracing::warn!("{warning}");
        }
        storage.reset_event_time(manifest.checkpoint, reset)?;
    }

    let checkpoints = if from.is_none() && storage.is_durable() {
        settings.checkpoint_directory.as_ref().map(|directory| directory.join(&lineage))
    } else {
        None
    };
    let mut job = start(graph, job_config(name, lineage, settings, config), storage, restore)?;
    job.checkpoints = checkpoints;
    Ok(job)
}

/// Whether `path` names a specific checkpoint, rather than a directory that resolves to its latest
/// checkpoint.
fn is_specific_checkpoint(path: &Path) -> bool {
    let directory = if path.ends_with(MANIFEST_FILE) { path.parent() } else { Some(path) };
    let name = directory.and_then(Path::file_name).and_then(|name| name.to_str());
    name.is_some_and(|name| name.starts_with("chk-"))
}

/// Resumes the run that `path` names, at `location`, or forks it.
fn resume_or_fork(
    path: &Path,
    location: CheckpointLocation,
    settings: &JobSettings,
    check_resume: impl Fn(&CheckpointStorage, &Manifest) -> Result<(), Error>,
    checked_import: impl Fn(&Path) -> Result<StartingPoint, Error>,
) -> Result<StartingPoint, Error> {
    let storage = CheckpointStorage::directory(&location.directory, &location.lineage)?;
    let resume = match is_specific_checkpoint(path) {
        true => ResumePoint::Named { checkpoint: location.checkpoint, keep: !settings.claim },
        false => ResumePoint::Latest,
    };
    let reason = match storage.take_over(resume)? {
        Takeover::Owned(manifest) => {
            check_resume(&storage, &manifest)?;
            let checkpoint = manifest.checkpoint;
            let lineage = location.lineage;
            tracing::info!(checkpoint, lineage, "resuming from a checkpoint");
            return Ok((
                storage,
                lineage,
                Some(RestoredCheckpoint { manifest: *manifest, segments: Arc::default() }),
            ));
        }
        Takeover::Fork(reason) => reason,
    };
    if settings.claim && storage.has_live_owner()? {
        return Err(Error::InvalidJob(format!(
            "checkpoint {} cannot be claimed: its run is still alive, and may need it; start without --claim",
            location.path().display()
        )));
    }

    let mut fork = checked_import(path);
    if matches!(resume, ResumePoint::Latest) {
        // Retry after a read error, because the live run may replace its latest checkpoint during the import.
        for _ in 1..MAX_FORK_ATTEMPTS {
            if matches!(fork, Err(Error::CheckpointRead { .. })) {
                fork = checked_import(&location.directory.join(&location.lineage));
            }
        }
    }
    let fork = fork?;
    let fork_directory = settings.checkpoint_directory.as_ref().map(|directory| directory.join(&fork.1));
    tracing::warn!(
        "this run is a fork of {}, because {reason}. It writes the rows after that checkpoint again, and stores its own checkpoints in {}",
        path.display(),
        fork_directory.map_or_else(|| "memory".into(), |directory| directory.display().to_string())
    );
    Ok(fork)
}

/// Rejects a restore that can leave stale rows, unless the policy accepts them. Only a cluster can backfill.
fn check_stale_sinks(
    graph: &JobGraph,
    policy: StaleSinkPolicy,
    find_stale: impl FnOnce(&PlanInfo) -> Result<Vec<StaleSink>, Error>,
) -> Result<(), Error> {
    let Some(plan) = graph.plan_info() else { return Ok(()) };
    if policy == StaleSinkPolicy::Warn || !plan.results.iter().any(|sink| sink.is_upserted) {
        return Ok(());
    }

    let mut stale = find_stale(plan)?;
    stale.retain(|sink| !policy.accepts(sink));
    if stale.is_empty() {
        return Ok(());
    }
    Err(Error::InvalidJob(StaleSinkPolicy::rejection(&stale, ". A cluster can backfill the sink")))
}

/// Begins a new lineage with the savepoint or checkpoint that `path` names. The tasks read its state.
fn import_into_new_lineage(path: &Path, settings: &JobSettings) -> Result<StartingPoint, Error> {
    let (storage, lineage) = create_lineage(settings)?;
    let manifest = storage.manifest(import(&storage, &lineage, path, settings.claim)?)?;
    storage.verify(&manifest)?;
    Ok((storage, lineage, Some(RestoredCheckpoint { manifest, segments: Arc::default() })))
}

/// Creates a new lineage and its checkpoint storage.
fn create_lineage(settings: &JobSettings) -> Result<(CheckpointStorage, String), Error> {
    let lineage = new_lineage();
    let storage = match &settings.checkpoint_directory {
        Some(directory) => CheckpointStorage::directory(directory, &lineage)?,
        None => CheckpointStorage::in_memory(&lineage)?,
    };
    Ok((storage, lineage))
}

/// Builds a job's execution configuration from its settings.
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
