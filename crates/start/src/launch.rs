//! Launches a job from a graph and a configuration: selects its checkpoint storage and the checkpoint to
//! restore.

use std::path::Path;
use std::sync::Arc;

use streamkeeper_dataflow::base::error::Error;
use streamkeeper_dataflow::base::random::new_chain_id;
use streamkeeper_dataflow::base::time::{Clock, SystemClock};
use streamkeeper_dataflow::checkpoint::flink::FlinkRestore;
use streamkeeper_dataflow::checkpoint::import::import;
use streamkeeper_dataflow::checkpoint::liveness::is_alive_elsewhere;
use streamkeeper_dataflow::checkpoint::location::{CheckpointLocation, RestoreSource, find, has_pointer};
use streamkeeper_dataflow::checkpoint::resume::{ResumeOutcome, ResumePoint};
use streamkeeper_dataflow::checkpoint::storage::{CheckpointStorage, MANIFEST_FILE, RestoredCheckpoint};
use streamkeeper_dataflow::checkpoint::undo_log::{find_stale_sinks, find_stale_sinks_on_resume};
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{JobHandle, check_not_drained, job_config, open, start};
use streamkeeper_dataflow::snapshot::event_time::EventTimeReset;
use streamkeeper_diagnostics::{OptIn, warn};

use super::local_decision::LocalStart;
use crate::decision::Decision;
use crate::sink_change::notices;

/// Maximum number of attempts to import a live run's latest checkpoint.
const MAX_FORK_ATTEMPTS: usize = 5;

/// Where a job starts.
struct StartingPoint {
    storage: CheckpointStorage,
    chain_id: String,
    restore: Option<RestoredCheckpoint>,
    decision: Decision,
}

/// Starts a job without state, or from the checkpoint or savepoint at `from` (see [`find`]). The newest
/// checkpoint of a run that has ended or crashed is resumed in that run's checkpoint chain.
/// Anything else begins a new chain: a savepoint, a checkpoint of a cluster's job, an older
/// checkpoint, or that of a live run with other sinks. A new chain is stored in
/// `settings.checkpoint_directory`, or in memory. `config` is the initial live configuration, which
/// [`JobHandle::reconfigure`] changes.
///
/// # Errors
/// When the graph is invalid, the checkpoint is missing or incompatible, or the start is refused. No task is
/// started then.
pub fn launch(
    graph: JobGraph,
    name: &str,
    settings: &JobSettings,
    from: Option<&Path>,
    config: Arc<ConfigSnapshot>,
) -> Result<JobHandle, Error> {
    launch_with_reset(graph, name, settings, from, config, None)
}

/// Like [`launch`], with an optional reset of the restored event time.
///
/// # Errors
/// As [`launch`].
pub fn launch_with_reset(
    mut graph: JobGraph,
    name: &str,
    settings: &JobSettings,
    from: Option<&Path>,
    config: Arc<ConfigSnapshot>,
    reset: Option<EventTimeReset>,
) -> Result<JobHandle, Error> {
    if let Some(flink) = from.map(FlinkRestore::open).transpose()?.flatten() {
        let (storage, chain_id) = create_chain(settings)?;
        let job = job_config(name, chain_id, settings, config);
        let manifest = storage.manifest(flink.import(&storage, &graph, &job)?)?;
        return start(graph, job, storage, Some(RestoredCheckpoint { manifest, segments: Arc::default() }));
    }

    let local = LocalStart { graph: &graph, settings };
    let StartingPoint { storage, chain_id, restore, decision } = match from {
        Some(path) => match find(path)? {
            RestoreSource::Checkpoint(location)
                if has_pointer(&location.directory.join(&location.chain_id))? =>
            {
                resume_or_fork(path, location, &local)?
            }
            RestoreSource::Checkpoint(location) if settings.claim => {
                return Err(Error::InvalidJob(format!(
                    "checkpoint {} cannot be claimed outside its cluster, because only the cluster \
                     knows whether its job has ended; start without --claim",
                    location.path().display()
                )));
            }
            _ => {
                if reset.is_none() {
                    check_not_drained(path)?;
                }
                let imported = import_into_new_chain(path, &local)?;
                tracing::info!(path = %path.display(), chain_id = imported.chain_id, "starting from a savepoint or a cluster job's checkpoint");
                imported
            }
        },
        None => {
            let decision = local.without_state()?;
            let (storage, chain_id) = create_chain(settings)?;
            StartingPoint { storage, chain_id, restore: None, decision }
        }
    };
    graph.set_known_sinks(decision.known);

    if let (Some(reset), Some(RestoredCheckpoint { manifest, .. })) = (reset, &restore) {
        if let Some(warning) =
            storage.event_time_warning(manifest.checkpoint, Some(reset), SystemClock.now_ms())?
        {
            warn!(Chosen(OptIn::ResetEventTime), "{warning}");
        }
        storage.reset_event_time(manifest.checkpoint, reset)?;
    }

    let checkpoints = if from.is_none() && storage.is_durable() {
        settings.checkpoint_directory.as_ref().map(|directory| directory.join(&chain_id))
    } else {
        None
    };
    let mut job = start(graph, job_config(name, chain_id, settings, config), storage, restore)?;
    job.describe_start(checkpoints, notices(&decision.changes));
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
    local: &LocalStart<'_>,
) -> Result<StartingPoint, Error> {
    let settings = local.settings;
    let storage = CheckpointStorage::directory(&location.directory, &location.chain_id)?;
    let resume = match is_specific_checkpoint(path) {
        true => ResumePoint::Named { checkpoint: location.checkpoint, keep: !settings.claim },
        false => ResumePoint::Latest,
    };
    let reason = match storage.claim(resume)? {
        ResumeOutcome::Owned(manifest) => {
            let find_stale = |plan: &_| find_stale_sinks_on_resume(plan, &storage, &manifest);
            let decision = local.with_state(&manifest, false, find_stale)?;
            let chain_id = location.chain_id;
            tracing::info!(checkpoint = manifest.checkpoint, chain_id, "resuming from a checkpoint");
            let restore = Some(RestoredCheckpoint { manifest: *manifest, segments: Arc::default() });
            return Ok(StartingPoint { storage, chain_id, restore, decision });
        }
        ResumeOutcome::Fork(reason) => reason,
    };
    if settings.claim && storage.has_live_owner()? {
        return Err(Error::InvalidJob(format!(
            "checkpoint {} cannot be claimed: its run is still alive, and may need it; start without --claim",
            location.path().display()
        )));
    }

    let mut fork = import_into_new_chain(path, local);
    if matches!(resume, ResumePoint::Latest) {
        // Retry after a read error, because the live run may replace its latest checkpoint during the import.
        for _ in 1..MAX_FORK_ATTEMPTS {
            if matches!(fork, Err(Error::CheckpointRead { .. })) {
                fork = import_into_new_chain(&location.directory.join(&location.chain_id), local);
            }
        }
    }
    let fork = fork?;
    let fork_directory =
        settings.checkpoint_directory.as_ref().map(|directory| directory.join(&fork.chain_id));
    warn!(
        Chosen(OptIn::FromCheckpoint),
        "this run is a fork of {}, because {reason}. It writes the rows after that checkpoint again, and stores its own checkpoints in {}",
        path.display(),
        fork_directory.map_or_else(|| "memory".into(), |directory| directory.display().to_string())
    );
    Ok(fork)
}

/// Begins a new chain with the savepoint or checkpoint that `path` names. The tasks read its state.
fn import_into_new_chain(path: &Path, local: &LocalStart<'_>) -> Result<StartingPoint, Error> {
    let settings = local.settings;
    let (_, source) = open(path)?;
    let find_stale =
        |plan: &_| find_stale_sinks(plan, path, &source, settings.checkpoint_directory.as_deref());
    let has_sinks =
        local.graph.plan_info().is_none_or(|plan| plan.results.iter().any(|sink| sink.is_external));
    let is_alive = has_sinks && is_alive_elsewhere(path, &source)?;
    let decision = local.with_state(&source, is_alive, find_stale)?;

    let (storage, chain_id) = create_chain(settings)?;
    let manifest = storage.manifest(import(&storage, &chain_id, path, settings.claim)?)?;
    storage.verify(&manifest)?;
    let restore = Some(RestoredCheckpoint { manifest, segments: Arc::default() });
    Ok(StartingPoint { storage, chain_id, restore, decision })
}

/// Creates a new chain and its checkpoint storage.
fn create_chain(settings: &JobSettings) -> Result<(CheckpointStorage, String), Error> {
    let chain_id = new_chain_id();
    let storage = match &settings.checkpoint_directory {
        Some(directory) => CheckpointStorage::directory(directory, &chain_id)?,
        None => CheckpointStorage::in_memory(&chain_id)?,
    };
    Ok((storage, chain_id))
}
