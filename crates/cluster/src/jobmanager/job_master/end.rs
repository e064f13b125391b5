//! The end of a job: its result, and what becomes of its checkpoints.
//!
//! Invariant: checkpoints are deleted only after a result that does not name them is known to be written, and those never from which lost rows
//! can be had again. Savepoints are the user's, and
//! stay; so does one that the job had claimed, unless a checkpoint of its own has replaced it.

use streamkeeper_coordination::Error as Coordination;
use streamkeeper_coordination::jobs::{CheckpointPointer, Job, JobResult, JobState};
use streamkeeper_coordination::layout::JobPart;
use streamkeeper_dataflow::Error as RuntimeError;
use streamkeeper_dataflow::config::Retention;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::job::{JobHandle, JobStatus};

use super::{Context, checkpoints};
use crate::jobmanager::dispatcher::Event;
use crate::jobmanager::documents::{AssignmentDetails, SharedStatus, desired, kept_spec};
use crate::jobmanager::job::backoff::StartError;
use crate::jobmanager::job::phase::Termination;
use crate::jobmanager::leader_store::StoreError;
use crate::jobmanager::view::Checkpointing;
use crate::journal::{Kind, Note};
use crate::lock::lock;
use crate::planner::{CheckpointPlace, QUERY, is_query};
use crate::time::now_ms;

/// A result has no longer text for its error, in bytes.
const MAX_ERROR_BYTES: usize = 32 << 10;

/// How a master has ended; `None`: it was replaced, and its job goes on.
///
/// # Errors
/// When it could not read its latest checkpoint: another master may.
pub(crate) fn outcome(
    master: JobHandle,
    broken: Option<String>,
) -> Result<Option<(JobState, Option<String>)>, StartError> {
    Ok(Some(match (broken, master.wait()) {
        (_, Ok(JobStatus::Suspended)) => return Ok(None),
        (Some(reason), _) => (JobState::Failed, Some(reason)),
        (None, Ok(JobStatus::Finished)) => (JobState::Finished, None),
        (None, Ok(JobStatus::Canceled)) => (JobState::Canceled, None),
        (None, Ok(other)) => (JobState::Failed, Some(format!("its master has left it {other:?}"))),
        (None, Err(error @ RuntimeError::CheckpointRead { .. })) => {
            return Err(StartError::Recoverable(error.to_string()));
        }
        (None, Err(error)) => (JobState::Failed, Some(error.to_string())),
    }))
}

/// Writes a job's result, says so, and then deletes the checkpoints that are not to outlive it.
pub(crate) fn end(context: &Context, termination: Termination, status: &SharedStatus) {
    let (event, superfluous) = match write_result(context, &termination, status) {
        Ok(superfluous) => (Event::Ended(termination.job), superfluous),
        // Whoever leads now ends it.
        Err(StoreError::Deposed) => return,
        Err(StoreError::Refused(error)) => (Event::NotEnded(Box::new(termination), error.to_string()), None),
    };
    context.tell(event);
    if let Some(left) = superfluous {
        left.delete(context);
    }
}

/// Gives the checkpoints that nobody needs any more.
fn write_result(
    context: &Context,
    termination: &Termination,
    status: &SharedStatus,
) -> Result<Option<Left>, StoreError> {
    let Termination { job, state, error, settings } = termination;
    let id = job.to_string();
    let known = match context.store.read(&id) {
        Err(StoreError::Refused(error @ Coordination::NoJob { .. })) => {
            tracing::error!("the result of job {id} is not kept: {error}");
            return Ok(None);
        }
        known => known?,
    };
    let left = Left::of(&known).found(context);
    let is_discarded = known.desired.as_ref().is_some_and(|known| desired::discards(&known.value));
    let retained =
        !is_discarded && settings.as_ref().is_none_or(|settings| retains(settings.retention, *state));
    let spec = known.spec.map(|spec| spec.value).unwrap_or_default();
    let status = lock(status).clone();
    let kind = match state {
        JobState::Finished => Kind::JobFinished,
        JobState::Canceled => Kind::JobCanceled,
        _ => Kind::JobFailed,
    };
    let mut details =
        settings.as_ref().map(|known| Checkpointing::from(known).to_details()).unwrap_or_default();
    match is_query(&spec.details) {
        true => details[QUERY] = true.into(),
        false if is_discarded => {}
        false => kept_spec::keep(&mut details, &spec, *state),
    }
    let error = error.as_deref().map(bounded);
    let ended = Note::new(kind).job(job).subject(&spec.name).reason(error.unwrap_or_default());
    let result = JobResult {
        state: *state,
        name: spec.name,
        kind: spec.kind,
        error: error.map(str::to_owned),
        submitted_ms: spec.submitted_ms,
        started_ms: status.started_ms,
        ended_ms: u64::try_from(now_ms()).unwrap_or(0),
        restarts: status.restarts,
        parallelism: spec.parallelism,
        checkpoint: match retained {
            true => left.pointer.clone(),
            false => CheckpointPointer { retained: Vec::new(), ..left.pointer.clone() },
        },
        details,
    };
    match context.store.end(&id, &result) {
        Ok(()) => {
            context.record(ended);
            Ok((!retained).then_some(left))
        }
        Err(StoreError::Refused(error @ (Coordination::NoJob { .. } | Coordination::JobEnded { .. }))) => {
            tracing::error!("the result of job {id} is not kept: {error}");
            Ok(None)
        }
        Err(failure) => Err(failure),
    }
}

/// The beginning of a long text.
fn bounded(text: &str) -> &str {
    let end = (0..=text.len().min(MAX_ERROR_BYTES)).rev().find(|at| text.is_char_boundary(*at));
    &text[..end.unwrap_or_default()]
}

/// Whether a job that has ended like this leaves its checkpoints behind, as in Flink.
fn retains(retention: Retention, state: JobState) -> bool {
    match state {
        JobState::Finished => false,
        JobState::Canceled => retention == Retention::RetainOnCancellation,
        _ => retention != Retention::NoExternalizedCheckpoints,
    }
}

/// What there is of a job's checkpoints.
struct Left {
    pointer: CheckpointPointer,
    /// The one that it began with, when it has completed none.
    restored: Option<CheckpointId>,
}

impl Left {
    fn of(job: &Job) -> Self {
        // Nobody knows what a damaged pointer named: a result without a lineage leaves all of it alone.
        if job.problems.contains_key(&JobPart::Checkpoint) {
            return Self { pointer: CheckpointPointer::default(), restored: None };
        }
        let mut pointer = job.checkpoint.as_ref().map(|pointer| pointer.value.clone()).unwrap_or_default();
        let assignment = job.assignment.as_ref().map(|assignment| AssignmentDetails::of(&assignment.value));
        let Some(Ok(Some(details))) = assignment.filter(|_| pointer.retained.is_empty()) else {
            return Self { pointer, restored: None };
        };
        pointer.directory = details.directory.display().to_string();
        pointer.lineage = details.lineage;
        pointer.retained = details.restored.into_iter().collect();
        Self { pointer, restored: details.restored }
    }

    /// The documents may be of before the cluster's directory was moved.
    fn found(mut self, context: &Context) -> Self {
        if let Some(latest) = self.pointer.latest() {
            let CheckpointPointer { directory, lineage, .. } = &self.pointer;
            let said = CheckpointPlace { directory: directory.into(), lineage: lineage.clone() };
            let place = checkpoints::current(&*context.services, &context.checkpoint_directory, said, latest);
            self.pointer.directory = place.directory.display().to_string();
        }
        self
    }

    /// What cannot be deleted stays as garbage, which `gc` finds: the result names its directory.
    fn delete(self, context: &Context) {
        let CheckpointPointer { lineage, directory, retained, kept } = self.pointer;
        let superfluous: Vec<CheckpointId> = retained.into_iter().filter(|id| !kept.contains(id)).collect();
        let with_claimed = self.restored.is_none();
        if superfluous.is_empty() {
            return;
        }
        match context.services.storage(&CheckpointPlace { directory: directory.into(), lineage }) {
            Ok(storage) => storage.delete_but_for(&superfluous, kept.into_iter(), with_claimed),
            Err(error) => tracing::warn!("the checkpoints of an ended job are not deleted: {error}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoints_outlive_their_job_as_in_flink() {
        use JobState::{Canceled, Failed, Finished};
        let retained = |retention| [Finished, Canceled, Failed].map(|state| retains(retention, state));
        assert_eq!(retained(Retention::NoExternalizedCheckpoints), [false, false, false]);
        assert_eq!(retained(Retention::DeleteOnCancellation), [false, false, true]);
        assert_eq!(retained(Retention::RetainOnCancellation), [false, true, true]);
    }
}
