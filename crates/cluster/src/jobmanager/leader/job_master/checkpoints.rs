//! Locates a job's checkpoints: at the path in its documents, unless they were moved.
//!
//! A data directory can be moved or copied, and its documents then still contain the old checkpoint path.
//! Invariant: if the cluster's own checkpoint directory holds what a job needs, the cluster neither writes
//! nor deletes anything at the old path, where the original may still be in use.
//!
//! A job [claims](crate::chain_owner) its checkpoint chain before it writes there. The
//! chain is named after the job's id, unless another cluster's job owns that name.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use streamkeeper_cluster_common::error::Error as ClusterError;
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::Error as RuntimeError;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::flink::FlinkRestore;
use streamkeeper_dataflow::checkpoint::import::import;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;
use streamkeeper_dataflow::config::JobSettings;
use streamkeeper_dataflow::data::live_config::ConfigSnapshot;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{check_adoptable_from, check_state_files, job_config};

use super::LeaderContext;
use crate::chain_owner::ChainOwner;
use crate::checkpoint_location::JobCheckpointLocation;
use crate::jobmanager::documents::{AssignmentDetails, RecoveredJob};
use crate::jobmanager::leader::job::backoff::StartError;
use crate::tables::plain;

/// Whether TaskManagers have running or exited tasks of a job that is being started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExistingTasks {
    None,
    /// All of the job's tasks have exited.
    Exited,
    Running,
}

/// The checkpoint location and storage of a job that is being started.
pub(super) struct JobCheckpoints {
    pub(super) location: JobCheckpointLocation,
    pub(super) storage: Arc<CheckpointStorage>,
    /// The checkpoint that the job was first started from.
    pub(super) restored: Option<CheckpointId>,
}

impl JobCheckpoints {
    /// Opens the storage, and checks that the latest checkpoint is compatible with the graph. Unless tasks
    /// are running, also checks that its state files exist.
    pub(super) fn open(
        context: &LeaderContext,
        job: JobId,
        recovered: &RecoveredJob,
        graph: &JobGraph,
        settings: &JobSettings,
        config: &Arc<ConfigSnapshot>,
        tasks: ExistingTasks,
    ) -> Result<Self, StartError> {
        let owner = context.owner(job, recovered.spec.submitted_ms);
        let configured = || directory_for_new_job(context, settings);
        let checkpoints = match &recovered.details {
            None => {
                let mut new = Self::claim(context, job, &owner, configured()?, &owner.job)?;
                if let Some(path) = &settings.recovery_path {
                    let chain_id = new.location.chain_id.clone();
                    new.restored = Some(match FlinkRestore::open(path)? {
                        Some(flink) => {
                            let job = job_config(&recovered.spec.name, chain_id, settings, config.clone());
                            flink.import(&new.storage, graph, &job)?
                        }
                        None => import(&new.storage, &chain_id, path, settings.claim)?,
                    });
                }
                new
            }
            // The old directory holds no checkpoint, so the job can switch to the configured directory.
            Some(details)
                if recovered.resume_checkpoint().is_none()
                    && tasks == ExistingTasks::None
                    && configured()? != details.directory =>
            {
                Self::claim(context, job, &owner, configured()?, &details.chain_id)?
            }
            Some(details) => {
                let location = JobCheckpointLocation {
                    directory: details.directory.clone(),
                    chain_id: details.chain_id.clone(),
                };
                context.directories.acquire(job, &location.directory).map_err(directory_start_error)?;
                let storage = location.storage()?;
                check_owner(&owner, &location, false)?;
                Self { location, storage, restored: details.restored }
            }
        };

        if let Some(checkpoint) = recovered.completed_checkpoint().or(checkpoints.restored) {
            let storage = &checkpoints.storage;
            let allow_non_restored_state = settings.allow_non_restored_state;
            check_adoptable_from(graph, storage, checkpoint, allow_non_restored_state)
                .map_err(|e| e.to_string())?;
            // Skip the check for running tasks: they hold their state, and their next checkpoint replaces
            // lost files.
            if tasks != ExistingTasks::Running {
                check_state_files(graph, storage, checkpoint).map_err(|e| e.to_string())?;
            }
        }
        Ok(checkpoints)
    }

    /// Opens the storage of a placed job whose latest checkpoint is unreadable.
    pub(super) fn open_unchecked(
        context: &LeaderContext,
        job: JobId,
        recovered: &RecoveredJob,
        details: &AssignmentDetails,
    ) -> Result<Self, StartError> {
        let location = JobCheckpointLocation {
            directory: details.directory.clone(),
            chain_id: details.chain_id.clone(),
        };
        // The running tasks do not need the storage yet, and the periodic check reports that it is missing.
        let _ = context.directories.acquire(job, &location.directory);
        check_owner(&context.owner(job, recovered.spec.submitted_ms), &location, true)?;
        let storage = location.unchecked_storage()?;
        Ok(Self { location, storage, restored: details.restored })
    }

    /// Claims an unused chain in `directory`: the `preferred` one if it is free.
    fn claim(
        context: &LeaderContext,
        job: JobId,
        owner: &ChainOwner,
        directory: PathBuf,
        preferred: &str,
    ) -> Result<Self, StartError> {
        context.directories.acquire(job, &directory).map_err(directory_start_error)?;
        let taken = directory.join(preferred);
        for chain_id in [preferred.to_owned(), owner.alternative_chain_id()] {
            let path = directory.join(&chain_id).display().to_string();
            let location = JobCheckpointLocation { directory: directory.clone(), chain_id };
            let storage = location.storage()?;
            let failed = |reason| RuntimeError::CheckpointDirectory { location: path.clone(), reason };
            if !owner.claim_new(&location).map_err(failed)? {
                continue;
            }
            if location.chain_id != preferred {
                let reason = format!(
                    "{} belongs to another job with the same id, so this job's checkpoints are in {path}",
                    taken.display()
                );
                context.record(
                    JournalEntry::new(Kind::JobWarning).job(&owner.job).actor("leader").reason(reason),
                );
            }
            return Ok(Self { location, storage, restored: None });
        }
        Err(StartError::Fatal(format!(
            "checkpoint directory {} belongs to another job with the same id; submit the job with another id",
            taken.display()
        )))
    }
}

/// Classifies a failure to verify a checkpoint directory. A job waits for a missing disk, and for ZooKeeper.
fn directory_start_error(error: ClusterError) -> StartError {
    match error {
        ClusterError::Gc { directory, reason } => {
            RuntimeError::CheckpointDirectory { location: directory.display().to_string(), reason }.into()
        }
        other => StartError::Recoverable(other.to_string()),
    }
}

/// Makes sure that no other job has claimed the chain that a job's documents name. A job whose tasks still
/// run passed this check when they started, so it survives an outage of the storage.
fn check_owner(
    owner: &ChainOwner,
    location: &JobCheckpointLocation,
    is_running: bool,
) -> Result<(), StartError> {
    let path = location.directory.join(&location.chain_id);
    match owner.claim_existing(location) {
        Ok(None) => Ok(()),
        Ok(Some(other)) => Err(StartError::Recoverable(format!(
            "checkpoint directory {} belongs to another job with the same id, of the cluster at {}; put this job's checkpoints back \
             there, or cancel it and submit it with another id",
            path.display(),
            other.cluster
        ))),
        Err(_) if is_running => Ok(()),
        Err(error) => {
            Err(StartError::Recoverable(format!("cannot verify the owner of {}: {error}", path.display())))
        }
    }
}

/// Locates the checkpoint to resume from, and updates the directory in `recovered`.
///
/// # Errors
/// If the checkpoint is not found.
pub(super) fn locate_resume_checkpoint(
    context: &LeaderContext,
    job: JobId,
    recovered: &mut RecoveredJob,
    has_tasks: bool,
) -> Result<(), StartError> {
    let checkpoint = recovered.resume_checkpoint();
    if let (Some(details), Some(checkpoint)) = (&mut recovered.details, checkpoint) {
        let cluster_directory = &context.checkpoint_directory;
        let stored = JobCheckpointLocation {
            directory: details.directory.clone(),
            chain_id: details.chain_id.clone(),
        };
        // Existing tasks keep writing to their original directory.
        let location =
            if has_tasks { stored } else { current_location(cluster_directory, stored, checkpoint) };
        let acquired = context.directories.acquire(job, &location.directory);
        let remedy = match &acquired {
            Err(ClusterError::Gc { reason, .. }) => reason.to_string(),
            _ => remedy_for_loss(&recovered.spec),
        };
        check_exists(cluster_directory, &location, checkpoint, &remedy)?;
        acquired.map_err(directory_start_error)?;
        details.directory = location.directory;
    }
    Ok(())
}

/// The checkpoint directory for a job that has no checkpoints yet.
pub(super) fn directory_for_new_job(
    context: &LeaderContext,
    settings: &JobSettings,
) -> Result<PathBuf, String> {
    let directory = settings.checkpoint_directory.as_ref().unwrap_or(&context.checkpoint_directory);
    streamkeeper_files::path::absolute(directory).map_err(|e| format!("{}: {e}", directory.display()))
}

/// Locates a checkpoint of a job without tasks. A copy in `cluster_directory` is preferred to the location in
/// the job's documents.
pub(super) fn current_location(
    cluster_directory: &Path,
    stored: JobCheckpointLocation,
    checkpoint: CheckpointId,
) -> JobCheckpointLocation {
    let own_location = JobCheckpointLocation {
        directory: cluster_directory.to_path_buf(),
        chain_id: stored.chain_id.clone(),
    };
    let belongs_to_other_job = || match (ChainOwner::read(&own_location), ChainOwner::read(&stored)) {
        (Ok(Some(theirs)), Ok(Some(ours))) => !theirs.is_submission(&ours.job, ours.submitted_ms),
        _ => false,
    };
    if own_location != stored && own_location.has_checkpoint(checkpoint) && !belongs_to_other_job() {
        own_location
    } else {
        stored
    }
}

/// How the user continues if a job's checkpoint cannot be restored.
fn remedy_for_loss(spec: &JobSpec) -> String {
    match plain::table_of(spec) {
        Some(table) => {
            format!("restore it there, or give up the rows of `{table}` with DROP TABLE, and create it again")
        }
        None => "restore it there, or cancel the job and resubmit it".to_owned(),
    }
}

/// Checks that a complete checkpoint exists.
///
/// # Errors
/// If it is missing. The message lists the searched paths and the remedy.
pub(super) fn check_exists(
    cluster_directory: &Path,
    location: &JobCheckpointLocation,
    checkpoint: CheckpointId,
    remedy: &str,
) -> Result<(), String> {
    if location.has_checkpoint(checkpoint) {
        return Ok(());
    }

    let checkpoint_path =
        |directory: &Path| directory.join(&location.chain_id).join(format!("chk-{checkpoint}"));
    if let Err(error) =
        streamkeeper_files::disk::try_is_file(&checkpoint_path(&location.directory).join("_metadata"))
    {
        return Err(format!(
            "cannot access checkpoint {}: {error}",
            checkpoint_path(&location.directory).display()
        ));
    }

    let also = match cluster_directory == location.directory {
        true => String::new(),
        false => format!(", nor in {}", checkpoint_path(cluster_directory).display()),
    };
    Err(format!(
        "the job must resume from checkpoint {checkpoint}, which is not in {}{also}; {remedy}",
        checkpoint_path(&location.directory).display()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moved_or_copied_checkpoint_is_used_at_its_new_location() {
        let root = tempfile::tempdir().expect("a directory");
        let location =
            |name: &str| JobCheckpointLocation { directory: root.path().join(name), chain_id: "l".into() };
        let complete = |name: &str| {
            let checkpoint: PathBuf = location(name).directory.join("l/chk-6");
            std::fs::create_dir_all(&checkpoint).expect("created");
            std::fs::write(checkpoint.join("_metadata"), "").expect("written");
        };
        let cluster_directory = root.path().join("new");
        let stored = location("old");

        let reason = check_exists(&cluster_directory, &stored, 6, "")
            .expect_err("the checkpoint exists in neither directory");
        assert!(reason.contains("old/l/chk-6, nor in") && reason.contains("new/l/chk-6;"), "{reason}");

        complete("old");
        assert_eq!(
            current_location(&cluster_directory, stored.clone(), 6),
            stored,
            "a job may have a directory of its own"
        );
        assert_eq!(check_exists(&cluster_directory, &stored, 6, ""), Ok(()));

        complete("new");
        assert_eq!(
            current_location(&cluster_directory, stored.clone(), 6),
            location("new"),
            "a copy leaves the original alone"
        );
        assert_eq!(current_location(&cluster_directory, stored.clone(), 7), stored, "an old copy");

        for (name, submitted_ms) in [("old", 1), ("new", 2)] {
            ChainOwner::new("l", submitted_ms, String::new())
                .claim_existing(&location(name))
                .expect("writable");
        }
        assert_eq!(
            current_location(&cluster_directory, stored.clone(), 6),
            stored,
            "another job with the same id"
        );
    }
}
