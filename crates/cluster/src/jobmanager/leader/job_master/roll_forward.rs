//! Compares a job's documents with its checkpoint storage, which is ahead after ZooKeeper was restored from a backup.
//!
//! Invariant: a job resumes from its newest [marked](super::marker) checkpoint, or waits and reports why. Only the
//! in-memory documents change here. ZooKeeper catches up with the next placement and checkpoint, and until then each
//! master derives the same result.

use std::path::Path;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::jobs::CheckpointPointer;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::listing::ChainListing;
use streamkeeper_dataflow::checkpoint::storage::CheckpointStorage;

use super::LeaderContext;
use super::checkpoints::ExistingTasks;
use super::marker::CompletionMarker;
use crate::chain_owner::ChainOwner;
use crate::checkpoint_location::JobCheckpointLocation;
use crate::jobmanager::documents::{AssignmentDetails, RecoveredJob};

/// How many attempt numbers are skipped, to cover any restarts that happened after the newest checkpoint.
/// Sinks abort only the pending output of lower attempts.
const SKIPPED_ATTEMPTS: u32 = 1_000;

/// Advances a placed job's in-memory documents to its newest checkpoint that has a completion marker. Returns
/// whether the documents were outdated.
///
/// # Errors
/// If the storage is unreadable, or the job cannot safely resume.
pub(super) fn roll_forward_placed_job(
    context: &LeaderContext,
    job: JobId,
    recovered: &mut RecoveredJob,
    tasks: ExistingTasks,
) -> Result<bool, String> {
    let Some(mut details) = recovered.details.clone() else { return Ok(false) };
    if tasks == ExistingTasks::None && has_own_copy(context, job, recovered, &details) {
        details.directory.clone_from(&context.checkpoint_directory);
    }
    roll_forward(context, job, recovered, details, tasks)
}

/// Like [`roll_forward_placed_job`], but for a job without an assignment. The job may have been placed after
/// the ZooKeeper backup was taken, so its checkpoints are searched for in `directory`.
///
/// # Errors
/// If the storage is unreadable, or the job cannot safely resume.
pub(super) fn roll_forward_unplaced_job(
    context: &LeaderContext,
    job: JobId,
    recovered: &mut RecoveredJob,
    directory: &Path,
    vertex_count: usize,
) -> Result<bool, String> {
    let owner = context.owner(job, recovered.spec.submitted_ms);
    for chain_id in [owner.job.clone(), owner.alternative_chain_id()] {
        let location = JobCheckpointLocation { directory: directory.to_owned(), chain_id };
        if ChainOwner::read(&location)
            .ok()
            .flatten()
            .is_some_and(|found| found.is_submission(&owner.job, owner.submitted_ms))
        {
            let details = AssignmentDetails {
                attempts: (0..vertex_count).map(|vertex| (vertex, 0)).collect(),
                directory: location.directory,
                chain_id: location.chain_id,
                ..AssignmentDetails::default()
            };
            return roll_forward(context, job, recovered, details, ExistingTasks::None);
        }
    }
    Ok(false)
}

/// Whether the cluster's own checkpoint directory holds an up-to-date copy of the job's checkpoint chain.
fn has_own_copy(
    context: &LeaderContext,
    job: JobId,
    recovered: &RecoveredJob,
    details: &AssignmentDetails,
) -> bool {
    let directory = context.checkpoint_directory.clone();
    let location = JobCheckpointLocation { directory, chain_id: details.chain_id.clone() };
    if location.directory == details.directory || !location.may_exist() {
        return false;
    }

    let Ok(listing) = location.storage().and_then(|storage| storage.list()) else {
        return false;
    };
    let is_of_job = match ChainOwner::read(&location).ok().flatten() {
        Some(owner) => owner.is_submission(&job.to_string(), recovered.spec.submitted_ms),
        None => !listing.manifests.is_empty(),
    };
    is_of_job && listing.manifests.last().copied() >= recovered.resume_checkpoint()
}

fn roll_forward(
    context: &LeaderContext,
    job: JobId,
    recovered: &mut RecoveredJob,
    mut details: AssignmentDetails,
    tasks: ExistingTasks,
) -> Result<bool, String> {
    let location =
        JobCheckpointLocation { directory: details.directory.clone(), chain_id: details.chain_id.clone() };
    let chain_path = location.directory.join(&location.chain_id);
    let submitted_ms = recovered.spec.submitted_ms;

    // Skip a chain that is missing or belongs to another job, because the caller reports that.
    if !location.may_exist() {
        return Ok(false);
    }
    match ChainOwner::read(&location).ok().flatten() {
        Some(owner) if !owner.is_submission(&job.to_string(), submitted_ms) => return Ok(false),
        Some(owner) if owner.has_ended => {
            return Err(format!(
                "the job ended after ZooKeeper's data was backed up; cancel it. Its checkpoints stay in {}",
                chain_path.display()
            ));
        }
        _ => {}
    }

    let storage = location.storage().map_err(|error| error.to_string())?;
    let listing = storage.list().map_err(|error| error.to_string())?;
    let Some(marker) =
        CompletionMarker::read_if_newer(recovered.resume_checkpoint(), submitted_ms, &storage, &listing)?
    else {
        confirm_pointer(recovered, &details, &storage, &listing, tasks)?;
        return Ok(false);
    };
    if !marker.is_of_version(&recovered.spec) {
        return Err(format!(
            "the job was upgraded after ZooKeeper's data was backed up; cancel it, and submit its current \
             version with --from-savepoint {}",
            chain_path.display()
        ));
    }

    let known =
        recovered.resume_checkpoint().map_or_else(|| "no checkpoint".into(), |id| format!("checkpoint {id}"));
    let warning = JournalEntry::new(Kind::JobWarning).job(job).actor("leader").subject(&recovered.spec.name);
    context.record(warning.reason(format!(
        "ZooKeeper names {known}, as after a restore from a backup; the job resumes from the newer {}",
        storage.path_of(marker.checkpoint())
    )));

    for attempt in details.attempts.values_mut() {
        *attempt = (*attempt).max(marker.attempt.saturating_add(SKIPPED_ATTEMPTS));
    }
    let pointer = CheckpointPointer {
        chain_id: location.chain_id,
        directory: location.directory.display().to_string(),
        retained: marker.retained,
        kept: marker.kept,
    };
    recovered.documents.checkpoint = Some(Versioned { value: pointer, version: 0 });
    recovered.details = Some(details);
    Ok(true)
}

/// Writes the completion marker of the latest checkpoint in ZooKeeper's checkpoint pointer, before the new
/// master commits that checkpoint. The marker is missing if the previous leader died just after writing the
/// pointer, could not write the marker, or ran an earlier release.
///
/// # Errors
/// If an earlier release seems to have completed later checkpoints, or the marker cannot be written.
fn confirm_pointer(
    recovered: &RecoveredJob,
    details: &AssignmentDetails,
    storage: &CheckpointStorage,
    listing: &ChainListing,
    tasks: ExistingTasks,
) -> Result<(), String> {
    let pointer = recovered.pointer();
    let Some(known) = pointer.latest().filter(|known| !listing.marked.contains(known)) else { return Ok(()) };
    let exists = listing.manifests.contains(&known);

    // A crashed leader leaves at most one manifest newer than the checkpoint pointer, and has not deleted the
    // manifest that the pointer references.
    let newer: Vec<_> = listing.manifests.iter().copied().filter(|id| *id > known).collect();
    if let Some(&newest) = newer.last()
        && tasks != ExistingTasks::Running
        && (!exists || newer.len() > 1)
    {
        let path = storage.path_of(newest);
        return Err(format!(
            "ZooKeeper names checkpoint {known}, but there are newer ones without a completion marker. If \
             ZooKeeper was restored from a backup, cancel the job, and resubmit it with --from-savepoint {path}; \
             otherwise delete the checkpoints after {known}"
        ));
    }

    if exists {
        let spec = recovered.previous_version().map_or(&recovered.spec, |previous| &previous.spec);
        CompletionMarker::new(spec, details.highest_attempt(), &pointer).write(storage)?;
    }
    Ok(())
}
