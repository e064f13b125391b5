//! Decides a backfill's next step, and its record after that step. Performs no I/O.
//!
//! Invariant: a target leaves `mixed_targets` only with a completed takeover, and joins it whenever a takeover may
//! have written to it without completing.

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::jobs::{Job, JobResult, JobSpec, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;

use super::observation::Observation;
use super::phases::{Outcome, Phase, Step, next_step};
use super::record::BackfillRecord;
use crate::jobmanager::documents::desired::last_upgrade;
use crate::plan_version::generations;
use crate::planner::ReplicationSlot;

/// How often the old version is backfilled after a rollback. Each attempt reads the whole input.
const MAX_REPAIR_ATTEMPTS: u32 = 3;

/// For how long clients can read the outcome of a table's backfill. The table itself keeps reporting a failure.
const TABLE_OUTCOME_RETENTION_MS: i64 = 60_000;

pub(crate) fn choose_step(record: &BackfillRecord, observed: &Observation) -> Step {
    let step = next_step(&record.phase, record.takeover(), observed.shadow.clone(), observed.target.clone());
    // The outage that has caused a rollback would fail its repair too, so wait for the job to recover.
    if record.repair_attempt > 0 && step == Step::Enter(Phase::CaughtUp) && !observed.has_recovered {
        return Step::Wait;
    }
    step
}

/// The record to store after a step, if it changes. `executed` is the step's error, or the phase that it enters.
///
/// # Errors
/// The step's error, if the step has to be retried.
pub(crate) fn next_record(
    record: &BackfillRecord,
    observed: &Observation,
    executed: Result<Option<Phase>>,
    now_ms: i64,
) -> Result<Option<BackfillRecord>> {
    let phase = match executed {
        Ok(None) => return Ok(None),
        Ok(Some(phase)) => phase,
        Err(error @ Error::InvalidJob { .. }) if record.phase == Phase::Finishing => {
            let job = observed.job;
            warn!(Speed, "job {job} keeps the sink writers of its backfill until its next upgrade: {error}");
            Phase::CleaningUp(Outcome::Completed)
        }
        Err(Error::InvalidJob { reason, .. }) if !matches!(record.phase, Phase::CleaningUp(_)) => {
            Phase::CleaningUp(Outcome::Abandoned(reason.to_string()))
        }
        // The next check observes that the job has ended.
        Err(Error::Coordination(streamkeeper_coordination::Error::JobEnded { .. })) => return Ok(None),
        Err(error) => return Err(error),
    };

    let mut next = BackfillRecord { phase, phase_since_ms: now_ms, ..record.clone() };
    let documents = observed.documents.as_ref();
    if let Some(takeover) = documents.and_then(last_upgrade).filter(|last| last.id == record.request.id) {
        next.savepoint = takeover.savepoint;
    }

    let is_end_of_takeover =
        record.phase == Phase::TakingOver && documents.is_some_and(|job| job.result.is_some());
    match &next.phase {
        Phase::Finishing | Phase::CleaningUp(Outcome::Completed) => {
            next.mixed_targets = &record.mixed_targets - &record.targets
        }
        Phase::CleaningUp(Outcome::RolledBack(_)) => next.mixed_targets.extend(record.targets.clone()),
        // The job may have rolled back just before it ended.
        Phase::CleaningUp(Outcome::Abandoned(_)) if is_end_of_takeover => {
            next.mixed_targets.extend(record.targets.clone())
        }
        _ => {}
    }
    Ok(Some(next))
}

/// The replication slots that no version needs after this outcome.
pub(crate) fn unused_slots(record: &BackfillRecord, outcome: &Outcome) -> Vec<ReplicationSlot> {
    match outcome {
        Outcome::Completed => [&record.old_slots[..], &record.merged_slots[..]].concat(),
        // The job drops the merged slots itself, once it no longer needs them.
        Outcome::Interrupted(_) => record.old_slots.clone(),
        Outcome::Abandoned(_) | Outcome::RolledBack(_) => record.new_slots.clone(),
        Outcome::Unknown => Vec::new(),
    }
}

/// Whether the cleanup backfills the old version, because the new one may have written to its sinks.
pub(crate) fn starts_repair(record: &BackfillRecord, outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::RolledBack(_)) && record.repair_attempt < MAX_REPAIR_ATTEMPTS
}

/// What happens to the record of a backfill that is done.
#[derive(Debug)]
pub(crate) enum Retention<'a> {
    Retain,
    Delete,
    /// The job has ended with this result, and a job that resumes it inherits the repair of its sinks.
    PassOnRepair(&'a JobResult),
}

/// `records` are those of all backfills, and `documents` those of the job, or of its successor.
pub(crate) fn retention<'a, 'b>(
    record: &BackfillRecord,
    mut records: impl Iterator<Item = &'b BackfillRecord>,
    documents: Option<&'a Job>,
    now_ms: i64,
) -> Retention<'a> {
    if record.table.is_some() {
        let is_expired = now_ms > record.phase_since_ms + TABLE_OUTCOME_RETENTION_MS;
        return if is_expired { Retention::Delete } else { Retention::Retain };
    }

    let is_latest =
        !records.any(|other| record.concerns(other.job) && other.requested_ms > record.requested_ms);
    let needs_repair = is_latest && !record.mixed_targets.is_empty();
    let Some(documents) = documents else { return Retention::Delete };
    match &documents.result {
        _ if record.is_superseded && !needs_repair => Retention::Delete,
        Some(ended) if needs_repair => Retention::PassOnRepair(&ended.value),
        _ => Retention::Retain,
    }
}

/// The live shadow jobs without a backfill. A deposed leader can submit one after the next leader's cleanup.
///
/// `jobs` must have been read before `records`, because a record precedes its shadow job.
pub(crate) fn orphaned_shadows<'a, 'b>(
    jobs: &'a JobsView,
    records: impl Iterator<Item = &'b BackfillRecord>,
) -> Vec<(JobId, &'a JobSpec)> {
    let active = records.filter(|record| !matches!(record.phase, Phase::Done(_)));
    let active_shadows = Vec::from_iter(active.map(|record| record.shadow));
    let specs = jobs.live().filter_map(|(id, job)| Some((id.parse().ok()?, &job.spec.as_ref()?.value)));
    specs.filter(|(id, spec)| generations(spec).is_shadow() && !active_shadows.contains(id)).collect()
}
