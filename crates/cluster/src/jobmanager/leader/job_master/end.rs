//! Finalizes a job: writes its result, and retains or deletes its checkpoints.
//!
//! Invariant: checkpoints are deleted only after a result that does not reference them is known to be stored.
//! Checkpoints from which lost rows can be recovered are never deleted. Savepoints belong to the user and are
//! kept; so is one that the job claimed, unless one of the job's own checkpoints has superseded it. Nothing
//! is deleted in a checkpoint chain that another job owns. Checkpoints that are newer than the latest one
//! recorded in ZooKeeper are retained.

use std::path::Path;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_cluster_scheduler::scaling::settings::ScalingSettings;
use streamkeeper_coordination::Error as Coordination;
use streamkeeper_coordination::jobs::{CheckpointPointer, Job, JobResult, JobSpec, JobState};
use streamkeeper_coordination::layout::JobPart;
use streamkeeper_dataflow::Error as RuntimeError;
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::backfill::recorded_generations;
use streamkeeper_dataflow::checkpoint::export;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;
use streamkeeper_dataflow::checkpoint::undo_log::prune_archive;
use streamkeeper_dataflow::config::{JobSettings, Retention};
use streamkeeper_dataflow::data::element::BarrierKind;
use streamkeeper_dataflow::job::{JobHandle, JobStatus, open};
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::warn;

use super::marker::CompletionMarker;
use super::{LeaderContext, checkpoints};
use crate::chain_owner::{self, ChainOwner};
use crate::checkpoint_location::JobCheckpointLocation;
use crate::jobmanager::documents::final_takeover::{self, FinalTakeover};
use crate::jobmanager::documents::stop_savepoint::{self, StopSavepoint};
use crate::jobmanager::documents::{
    AssignmentDetails, QUERY_KEY, RecoveredJob, SHADOW_KEY, SharedStatus, desired, expiry, restore_point,
    retained_spec, start_positions, successors, writers,
};
use crate::jobmanager::leader::dispatcher::Event;
use crate::jobmanager::leader::job::backoff::StartError;
use crate::jobmanager::leader::job::phase::Termination;
use crate::jobmanager::leader::store::StoreError;
use crate::jobmanager::view::CheckpointSettingsView;
use crate::plan_version::generations;
use crate::tables::plain;

/// Maximum length of the error text in a job's result.
const MAX_ERROR_BYTES: usize = 32 << 10;

/// Waits for a master, and returns the job's final state and error; `None` if the master was replaced.
///
/// # Errors
/// If the master could not read the latest checkpoint. A new master may succeed.
pub(crate) fn wait_for_outcome(
    master: JobHandle,
    external_failure: Option<String>,
) -> Result<Option<(JobState, Option<CodedError>)>, StartError> {
    Ok(Some(match (external_failure, master.wait()) {
        (_, Ok(JobStatus::Suspended)) => return Ok(None),
        (Some(reason), _) => (JobState::Failed, Some(reason.into())),
        (None, Ok(JobStatus::Finished)) => (JobState::Finished, None),
        (None, Ok(JobStatus::Canceled)) => (JobState::Canceled, None),
        (None, Ok(other)) => {
            (JobState::Failed, Some(format!("the job master exited with the job in state {other:?}").into()))
        }
        (None, Err(error @ RuntimeError::CheckpointRead { .. })) => {
            return Err(StartError::Recoverable(error.to_string()));
        }
        (None, Err(error)) => (JobState::Failed, Some(error.into())),
    }))
}

/// Writes a job's result, notifies the dispatcher, and then deletes the checkpoints that are not retained.
pub(crate) fn end(context: &LeaderContext, mut termination: Termination, status: &SharedStatus) {
    let (event, remaining) = match write_result(context, &mut termination, status) {
        Ok(remaining) => (Event::Ended(termination.job), remaining),
        // Leadership is lost, so the new leader writes the job's result.
        Err(StoreError::Deposed) => return,
        Err(StoreError::Refused(error)) => {
            (Event::ResultWriteFailed(Box::new(termination), error.to_string()), None)
        }
    };
    context.notify_dispatcher(event);
    if let Some((remaining, is_retained)) = remaining {
        remaining.clean_up(is_retained);
    }
}

/// Writes a job's result to ZooKeeper. Returns the job's checkpoints and whether they are retained, or `None`
/// if the job is gone or has already ended.
fn write_result(
    context: &LeaderContext,
    termination: &mut Termination,
    status: &SharedStatus,
) -> Result<Option<(RemainingCheckpoints, bool)>, StoreError> {
    let id = termination.job.to_string();
    let documents = match context.store.read(&id) {
        Err(StoreError::Refused(error @ Coordination::NoJob { .. })) => {
            tracing::error!("cannot store the result of job {id}: {error}");
            return Ok(None);
        }
        documents => documents?,
    };

    let owner =
        context.owner(termination.job, documents.spec.as_ref().map_or(0, |spec| spec.value.submitted_ms));
    let mut remaining = RemainingCheckpoints::from_job(&documents, owner)
        .relocated(context)
        .or_claimed_chain(context, termination.settings.as_ref());
    let is_discarded =
        documents.desired.as_ref().is_some_and(|request| desired::discards_checkpoints(&request.value));
    let is_pointer_outdated = remaining.roll_forward();
    let has_final_barrier = termination.state == JobState::Finished;
    remaining.export_for_stop(context, termination);

    let Termination { job, state, error, settings, savepoint } = &*termination;
    let is_export_missing = savepoint.is_some() && *state != JobState::Finished;
    let is_configured =
        settings.as_ref().is_none_or(|settings| retains_checkpoints(settings.retention, *state));
    let mut retained = !is_discarded && (is_configured || is_pointer_outdated || is_export_missing);

    let writer = writers::load(&documents);
    let mut spec = final_spec(documents);
    if remaining.pointer.latest().is_none() {
        start_positions::inherit(&mut spec, &start_positions::of_status(&status.lock()));
    }

    let ended_ms = u64::try_from(now_ms()).unwrap_or(0);
    if !retained && *state != JobState::Finished && remaining.pointer.latest().is_some() {
        let has_grace_period = *state == JobState::Canceled && !is_discarded && !spec.role().is_query();
        let grace_period_ms = if has_grace_period { expiry::grace_period_ms(&spec) } else { 0 };
        remaining.expires_ms = Some(ended_ms.saturating_add(grace_period_ms));
        retained = grace_period_ms > 0;
    }

    let status = status.lock().clone();
    let kind = match state {
        JobState::Finished => Kind::JobFinished,
        JobState::Canceled => Kind::JobCanceled,
        _ => Kind::JobFailed,
    };

    let mut details = settings
        .as_ref()
        .map(|settings| CheckpointSettingsView::from(settings).to_details())
        .unwrap_or_default();
    if *state == JobState::Finished
        && spec.is_user_job()
        && let Some(savepoint) = savepoint.as_deref().and_then(read_stop_savepoint)
    {
        stop_savepoint::store(&mut details, &savepoint);
    }
    match spec.role().is_query() {
        true => details[QUERY_KEY] = true.into(),
        false if is_discarded => {}
        false => retained_spec::store(&mut details, &spec, *state),
    }
    if let Some(writer) = &writer {
        writers::store(&mut details, writer);
    }
    let has_own_checkpoint = remaining.pointer.latest().is_some() && remaining.restored.is_none();
    if *state == JobState::Finished || has_own_checkpoint {
        successors::store_progress(&mut details, &spec);
    }
    if generations(&spec).is_shadow() {
        details[SHADOW_KEY] = true.into();
    }
    if plain::table_of(&spec).is_some() {
        details[plain::PLAIN_MARKER_KEY] = true.into();
    }
    if *state == JobState::Finished
        && let Some(backfill) = generations(&spec).backfill
    {
        let takeover = match remaining.has_generation(&backfill.generation) {
            Some(true) => FinalTakeover::Complete,
            Some(false) if !has_final_barrier => FinalTakeover::Incomplete,
            _ => FinalTakeover::Unknown,
        };
        final_takeover::store(&mut details, &backfill.generation, takeover);
    }
    if let Some(expires_ms) = remaining.expires_ms {
        expiry::store(&mut details, expires_ms);
    }

    let error = error.clone().map(|error| error.map_message(|message| truncate_error(message).to_owned()));
    let reason = error.as_ref().map(ToString::to_string).unwrap_or_default();
    let ended = JournalEntry::new(kind).job(job).subject(&spec.name).reason(&reason);
    let result = JobResult {
        state: *state,
        name: spec.name,
        kind: spec.kind,
        sqlstate: error.as_ref().and_then(|error| error.state).map(|state| state.code().to_owned()),
        error: error.map(|error| error.message),
        submitted_ms: spec.submitted_ms,
        started_ms: status.started_ms,
        ended_ms,
        restarts: status.restarts,
        parallelism: spec.parallelism,
        checkpoint: match retained {
            true => remaining.pointer.clone(),
            false => CheckpointPointer { retained: Vec::new(), ..remaining.pointer.clone() },
        },
        details,
    };

    match context.store.end(&id, &result) {
        Ok(()) => {
            context.record(ended);
            Ok(Some((remaining, retained)))
        }
        Err(StoreError::Refused(error @ (Coordination::NoJob { .. } | Coordination::JobEnded { .. }))) => {
            tracing::error!("cannot store the result of job {id}: {error}");
            Ok(None)
        }
        Err(failure) => Err(failure),
    }
}

/// The savepoint of a stop. There is none if the job's input has ended before the stop's barrier.
fn read_stop_savepoint(path: &Path) -> Option<StopSavepoint> {
    let (_, manifest) = open(path).ok()?;
    Some(StopSavepoint {
        path: path.to_owned(),
        is_drained: manifest.kind == BarrierKind::Stop { drain: true },
    })
}

/// A job's spec, with the parallelism to which the job was rescaled.
fn final_spec(documents: Job) -> JobSpec {
    let mut spec = documents.spec.map(|spec| spec.value).unwrap_or_default();

    // A parallelism that the adaptive scheduler has chosen must not become the job's upper bound.
    if let Some(assignment) = documents.assignment
        && let Ok(Some(details)) = AssignmentDetails::from_assignment(&assignment.value)
        && details.parallelism > 0
        && ScalingSettings::of(&spec.configuration).is_none()
    {
        spec.parallelism = details.parallelism;
    }
    spec
}

/// Checks that a job's last checkpoint, if it has one, can be exported as `savepoint`.
///
/// # Errors
/// If the checkpoint is unreadable, or the directory is not writable.
pub(crate) fn check_export(context: &LeaderContext, job: JobId, savepoint: &Path) -> Result<(), String> {
    export::check_target(savepoint).map_err(|error| error.to_string())?;

    let check = || {
        let documents =
            context.store.read(&job.to_string()).map_err(|_| "the job's documents cannot be read")?;
        let recovered = RecoveredJob::from_documents(documents)?;
        let Some(point) = restore_point(&recovered.documents, now_ms()) else { return Ok(()) };
        let location = JobCheckpointLocation { directory: point.directory, chain_id: point.chain_id };
        let storage = location.storage();
        storage
            .and_then(|storage| storage.check_readable(point.checkpoint))
            .map_err(|error| error.to_string())
    };
    // Retry once, because the job may replace its checkpoint during the check.
    check().or_else(|_| check())
}

/// Truncates an error text to [`MAX_ERROR_BYTES`], at a character boundary.
fn truncate_error(text: &str) -> &str {
    let end = (0..=text.len().min(MAX_ERROR_BYTES)).rev().find(|at| text.is_char_boundary(*at));
    &text[..end.unwrap_or_default()]
}

/// Whether checkpoints are retained after a job ends in `state`, as in Flink.
fn retains_checkpoints(retention: Retention, state: JobState) -> bool {
    match state {
        JobState::Finished => false,
        JobState::Canceled => retention == Retention::RetainOnCancellation,
        _ => retention != Retention::NoExternalizedCheckpoints,
    }
}

/// The checkpoints that an ended job leaves.
struct RemainingCheckpoints {
    pointer: CheckpointPointer,
    /// The checkpoint that the job was started from, if it has completed none.
    restored: Option<CheckpointId>,
    owner: ChainOwner,
    /// Whether the job has no assignment. Such a job may have claimed a chain that none of its documents
    /// names.
    is_unplaced: bool,
    expires_ms: Option<u64>,
}

impl RemainingCheckpoints {
    fn from_job(job: &Job, owner: ChainOwner) -> Self {
        let none = Self {
            pointer: CheckpointPointer::default(),
            restored: None,
            owner,
            is_unplaced: false,
            expires_ms: None,
        };
        // A corrupt pointer may have referenced any checkpoint. Return no chain, so that nothing is
        // deleted.
        if job.problems.contains_key(&JobPart::Checkpoint) {
            return none;
        }
        let mut pointer = job.checkpoint.as_ref().map(|pointer| pointer.value.clone()).unwrap_or_default();
        let assignment =
            job.assignment.as_ref().map(|assignment| AssignmentDetails::from_assignment(&assignment.value));
        let is_unplaced = pointer.chain_id.is_empty() && matches!(assignment, None | Some(Ok(None)));
        if !pointer.retained.is_empty() {
            return Self { pointer, is_unplaced, ..none };
        }

        let Some(Ok(Some(details))) = assignment else {
            return Self { pointer, is_unplaced, ..none };
        };
        pointer.directory = details.directory.display().to_string();
        pointer.chain_id = details.chain_id;
        pointer.retained = details.restored.into_iter().collect();
        Self { pointer, restored: details.restored, ..none }
    }

    /// Updates the checkpoint path, in case the cluster's directory was moved.
    fn relocated(mut self, context: &LeaderContext) -> Self {
        if let Some(latest) = self.pointer.latest() {
            let CheckpointPointer { directory, chain_id, .. } = &self.pointer;
            let stored = JobCheckpointLocation { directory: directory.into(), chain_id: chain_id.clone() };
            let location = checkpoints::current_location(&context.checkpoint_directory, stored, latest);
            self.pointer.directory = location.directory.display().to_string();
        }
        self
    }

    /// Finds the chain of a job that was never placed. It may hold an imported checkpoint.
    fn or_claimed_chain(mut self, context: &LeaderContext, settings: Option<&JobSettings>) -> Self {
        if !self.is_unplaced {
            return self;
        }
        let configured = settings.and_then(|settings| settings.checkpoint_directory.as_ref());
        let directory = configured.unwrap_or(&context.checkpoint_directory);
        let Ok(directory) = streamkeeper_files::path::absolute(directory) else { return self };
        for chain_id in [self.owner.job.clone(), self.owner.alternative_chain_id()] {
            let location = JobCheckpointLocation { directory: directory.clone(), chain_id };
            if ChainOwner::read(&location).is_ok_and(|owner| owner.as_ref() == Some(&self.owner)) {
                self.pointer.directory = directory.display().to_string();
                self.pointer.chain_id = location.chain_id;
            }
        }
        self
    }

    /// Advances the job's checkpoint pointer to the newest checkpoint that has a completion marker. Returns
    /// whether the pointer was outdated.
    fn roll_forward(&mut self) -> bool {
        let CheckpointPointer { directory, chain_id, .. } = &self.pointer;
        let location = JobCheckpointLocation { directory: directory.into(), chain_id: chain_id.clone() };
        if chain_id.is_empty() || !location.may_exist() {
            return false;
        }

        // Ignore storage errors, because unreachable storage must not prevent the end of a job.
        let Ok(storage) = location.storage() else { return false };
        let Ok(listing) = storage.list() else { return false };
        let newer = CompletionMarker::read_if_newer(
            self.pointer.latest(),
            self.owner.submitted_ms,
            &storage,
            &listing,
        );
        let Ok(Some(marker)) = newer else { return false };
        self.pointer.retained = marker.retained;
        self.pointer.kept = marker.kept;
        true
    }

    /// Whether the version that wrote the last checkpoint had this generation. `None` if that cannot be read.
    fn has_generation(&self, generation: &str) -> Option<bool> {
        let CheckpointPointer { directory, chain_id, .. } = &self.pointer;
        let location = JobCheckpointLocation { directory: directory.into(), chain_id: chain_id.clone() };
        let checkpoint = self.pointer.latest()?;
        let manifest = location.storage().ok()?.manifest(checkpoint).ok()?;
        Some(recorded_generations(&manifest).contains(generation))
    }

    /// Exports the last checkpoint for a stop that has fallen back to it. The job has then finished.
    fn export_for_stop(&self, context: &LeaderContext, termination: &mut Termination) {
        let Some(savepoint) = &termination.savepoint else { return };
        if termination.state == JobState::Finished {
            return;
        }
        let job = termination.job;
        let Some(checkpoint) = self.pointer.latest() else {
            return context.notify_dispatcher(Event::Exported(job, Ok(0)));
        };

        let CheckpointPointer { directory, chain_id, .. } = self.pointer.clone();
        let from = CheckpointLocation { directory: directory.into(), chain_id, checkpoint };
        let outcome = match export::export(&from, savepoint, true) {
            Ok(()) => {
                termination.state = JobState::Finished;
                termination.error = None;
                Ok(checkpoint)
            }
            Err(error) => Err(format!(
                "the job was cancelled, but its last checkpoint cannot be exported: {error}; resume it with \
                 `streamkeeper rerun {job}`"
            )),
        };
        context.notify_dispatcher(Event::Exported(job, outcome));
    }

    /// Deletes the checkpoints unless they are retained, and releases the chain if none remain. Files that
    /// cannot be deleted are left to `gc`, which finds their directory in the job's result.
    fn clean_up(self, is_retained: bool) {
        let CheckpointPointer { chain_id, directory, retained, kept } = self.pointer;
        if chain_id.is_empty() {
            return;
        }
        let location = JobCheckpointLocation { directory: directory.into(), chain_id };
        let failed = |error: &dyn std::fmt::Display| {
            let chain_path = location.directory.join(&location.chain_id);
            warn!(
                Growth,
                "cannot clean up the checkpoints of an ended job in {}: {error}",
                chain_path.display()
            );
        };

        let owner = match ChainOwner::read(&location) {
            Ok(Some(other)) if !other.is_submission(&self.owner.job, self.owner.submitted_ms) => {
                return failed(&"they belong to another job with the same id");
            }
            Ok(owner) => owner,
            Err(error) => return failed(&error),
        };
        let latest = retained.iter().copied().max();
        let (to_keep, to_delete): (Vec<CheckpointId>, Vec<CheckpointId>) =
            retained.into_iter().partition(|id| is_retained || kept.contains(id));
        if location.may_exist() {
            let storage = location.storage();
            if let Err(error) = storage.and_then(|storage| storage.complete_archive(latest)) {
                failed(&error);
            }
        }
        // A job that has completed no checkpoint may still have files of a killed process. In the chain of
        // an unplaced job, they may be the checkpoint that it was to start from.
        let is_unused = latest.is_none() && kept.is_empty() && owner.is_some() && !self.is_unplaced;
        if !to_delete.is_empty() || (is_unused && !is_retained) {
            match location.storage() {
                Ok(storage) => storage.delete_after_end(&to_delete, &kept, self.restored.is_none()),
                Err(error) => return failed(&error),
            }
        }

        let released = match owner {
            None => Ok(()),
            Some(_) if to_keep.is_empty() && kept.is_empty() => chain_owner::release(&location),
            Some(owner) if kept.is_empty() => {
                ChainOwner { expires_ms: self.expires_ms, ..owner }.mark_ended(&location)
            }
            Some(owner) => owner.mark_ended(&location),
        };
        released.unwrap_or_else(|error| failed(&error));
        prune_archive(&location.directory, &location.chain_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_retention_after_job_end_matches_flink() {
        use JobState::{Canceled, Failed, Finished};
        let retained =
            |retention| [Finished, Canceled, Failed].map(|state| retains_checkpoints(retention, state));
        assert_eq!(retained(Retention::NoExternalizedCheckpoints), [false, false, false]);
        assert_eq!(retained(Retention::DeleteOnCancellation), [false, false, true]);
        assert_eq!(retained(Retention::RetainOnCancellation), [false, true, true]);
    }
}
