//! Selects the version (current, next or previous) and the parallelism that a job master runs.
//!
//! Invariant: another version is used only if it replaces the version that it was compared with, can be planned,
//! and is compatible with the state of the latest checkpoint. Otherwise the current version continues, and the
//! job's status gives the reason.

use std::path::PathBuf;
use std::sync::Arc;

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::jobs::{JobKind, JobSpec};
use streamkeeper_dataflow::Error as RuntimeError;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::backfill::graft;
use streamkeeper_dataflow::checkpoint::disposal::expire_earlier_upgrades;
use streamkeeper_dataflow::checkpoint::export::{check_target, export};
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;
use streamkeeper_dataflow::checkpoint::plan::recorded;
use streamkeeper_dataflow::config::RESET_EVENT_TIME;
use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_dataflow::job::{
    check_restorable_from, check_state_files, check_switch, loses_in_flight_rows,
};
use streamkeeper_dataflow::snapshot::manifest::Manifest;
use streamkeeper_diagnostics::warn;

use super::LeaderContext;
use super::recover::write_upgrade_status;
use crate::checkpoint_location::JobCheckpointLocation;
use crate::job_files;
use crate::jobmanager::documents::desired::{SpecDigest, UpgradeState, UpgradeStatus, stored_upgrade_status};
use crate::jobmanager::documents::retained_spec::inherit_restore_path;
use crate::jobmanager::documents::shadow_spec::BackfillVersion;
use crate::jobmanager::documents::{PreviousVersion, RecoveredJob, SharedStatus, shadow_checkpoint};
use crate::jobmanager::leader::job::fallback::Obstacle;
use crate::jobmanager::leader::job::known_documents::ActiveSpec;
use crate::jobmanager::leader::job::pipeline_rules::survives_rollback;
use crate::jobmanager::leader::job::upgrade::{NextVersion, SwitchPoint};
use crate::pending_output::{self, FirstCommitter};
use crate::plan_version::{self, plan_record};
use crate::planner::{JobPlan, PlanError};
use crate::spec_details::event_time_reset;

/// The spec and parallelism that a job master runs.
pub(super) struct JobVersion {
    /// The spec that all processes plan.
    pub(super) spec: JobSpec,
    /// Overrides the version's parallelism, unless it is 0.
    pub(super) parallelism: u32,
    /// The spec as it is stored in ZooKeeper, or will be once the job is placed.
    pub(super) active_spec: ActiveSpec,
    /// The version to roll back to.
    pub(super) previous: Option<PreviousVersion>,
    /// After a version change, the spec and upgrade status to write with the first placement.
    pub(super) unwritten_spec: Option<(JobSpec, UpgradeStatus)>,
    /// The plan with which a new version was checked, and its spec.
    checked_plan: Option<(JobSpec, JobPlan)>,
}

/// A switch from the current version to another one.
struct VersionSwitch {
    spec: JobSpec,
    parallelism: u32,
    previous: Option<PreviousVersion>,
    upgrade_status: UpgradeStatus,
    checked_plan: Option<(JobSpec, JobPlan)>,
}

/// Selects the spec to run. `next` requests a version change.
pub(super) fn choose(
    context: &LeaderContext,
    job: JobId,
    recovered: &RecoveredJob,
    status: &SharedStatus,
    next: Option<NextVersion>,
) -> JobVersion {
    let mut version = match next.and_then(|next| prepare_switch(context, job, recovered, status, next)) {
        Some(VersionSwitch { spec, parallelism, previous, upgrade_status: upgraded, checked_plan }) => {
            JobVersion {
                checked_plan,
                spec: spec.clone(),
                parallelism,
                active_spec: ActiveSpec { spec: Arc::new(spec.clone()), is_written: false },
                previous,
                unwritten_spec: Some((spec, upgraded)),
            }
        }
        None => JobVersion {
            spec: recovered.spec.clone(),
            parallelism: recovered.details.as_ref().map_or(0, |details| details.parallelism),
            active_spec: ActiveSpec { spec: Arc::new(recovered.spec.clone()), is_written: true },
            previous: recovered.previous_version().cloned(),
            unwritten_spec: None,
            checked_plan: None,
        },
    };

    if version.parallelism > 0 {
        version.spec.parallelism = version.parallelism;
    }
    version.spec = job_files::with_relocated_store(version.spec, &context.checkpoint_directory);
    adopt_checkpoint_plan(context, recovered, &mut version.spec);
    version
}

/// Plans a version, at the `wanted` parallelism if it supports that. The tasks are paused meanwhile, and
/// planning can start a UDF's process, so a rescale plans only once.
///
/// # Errors
/// If planning fails transiently, or at the version's current parallelism.
pub(super) fn plan(
    context: &LeaderContext,
    job: JobId,
    version: &mut JobVersion,
    wanted: Option<u32>,
) -> Result<JobPlan, PlanError> {
    if let Some(wanted) = wanted {
        match context.planner.take_plan(&JobSpec { parallelism: wanted, ..version.spec.clone() }) {
            Ok(plan) => {
                version.spec.parallelism = wanted;
                version.parallelism = wanted;
                return Ok(plan);
            }
            Err(error) if error.may_pass => return Err(error),
            Err(reason) => {
                let entry = JournalEntry::new(Kind::JobRescaleFailed).job(job).actor("leader");
                context.record(entry.subject(format!("parallelism {wanted}")).reason(reason));
            }
        }
    }
    match version.checked_plan.take() {
        Some((spec, plan)) if spec == version.spec => Ok(plan),
        _ => context.planner.take_plan(&version.spec),
    }
}

/// If a SQL job's spec stores no plan version, infers one from the latest checkpoint and stores it in `spec`.
fn adopt_checkpoint_plan(context: &LeaderContext, recovered: &RecoveredJob, spec: &mut JobSpec) {
    if spec.kind != JobKind::Sql || plan_version::is_versioned(spec) {
        return;
    }
    let Some(manifest) = latest_manifest(recovered) else { return };

    let record = plan_version::infer_unversioned_plan(&context.planner, spec, &manifest);
    if record != plan_record(spec) {
        plan_version::store(spec, &record);
    }
}

/// Checks the graph of a compiled program, which was planned before the program knew the job's checkpoint.
pub(super) fn check_program_plan(recovered: &RecoveredJob, graph: &JobGraph) -> Result<(), String> {
    if recovered.spec.kind == JobKind::Program
        && let Some(info) = graph.plan_info()
        && let Some(manifest) = latest_manifest(recovered)
    {
        return plan_version::check_database_values(info, recorded(&manifest).as_ref());
    }
    Ok(())
}

/// The manifest from which the job resumes. An unreadable one is ignored here, because the restore reports it.
fn latest_manifest(recovered: &RecoveredJob) -> Option<Manifest> {
    let details = recovered.details.as_ref()?;
    let location =
        JobCheckpointLocation { directory: details.directory.clone(), chain_id: details.chain_id.clone() };
    location.storage().ok()?.manifest(recovered.resume_checkpoint()?).ok()
}

/// Prepares the switch to `next`. Returns `None` if the current version continues.
fn prepare_switch(
    context: &LeaderContext,
    job: JobId,
    recovered: &RecoveredJob,
    status: &SharedStatus,
    next: NextVersion,
) -> Option<VersionSwitch> {
    match next {
        NextVersion::Wanted { request: wanted, base, parallelism, point } => {
            let stored_parallelism = recovered.details.as_ref().map_or(0, |details| details.parallelism);
            let parallelism = if parallelism > 0 { parallelism } else { stored_parallelism };
            let mut spec = JobSpec { submitted_ms: recovered.spec.submitted_ms, ..wanted.spec };
            if recovered.details.is_none() {
                inherit_restore_path(&mut spec, &recovered.spec);
            }

            let shadow = shadow_checkpoint::take(&mut spec);
            let scaled_spec = JobSpec { parallelism, ..spec.clone() };
            let prepared = check_base(recovered, base.as_ref(), &spec, status).and_then(|()| {
                let planned = context.planner.take_plan(&scaled_spec);
                let plan = planned.map_err(|error| SwitchError::Rejected(error.to_string()))?;
                Ok((prepare_checkpoint(context, recovered, &spec, &plan, &point, shadow.as_ref())?, plan))
            });
            let (savepoint, plan) = match prepared {
                Ok(prepared) => prepared,
                Err(SwitchError::NeedsBarrier) => {
                    let reason = "the upgrade waits for a savepoint, because the new version cannot restore the \
                         in-flight rows of the last checkpoint";
                    context
                        .record(JournalEntry::new(Kind::JobWaiting).job(job).actor("leader").reason(reason));
                    return None;
                }
                Err(SwitchError::Rejected(reason)) => {
                    tracing::error!("job {job} ({}) was not upgraded: {reason}", spec.name);
                    let entry = JournalEntry::new(Kind::JobUpgradeFailed)
                        .job(job)
                        .actor("leader")
                        .subject(&spec.name);
                    context.record(entry.reason(&reason));
                    let savepoint = point.completed_savepoint();
                    let refused = UpgradeStatus::failed(&wanted.id, UpgradeState::Refused, savepoint, reason);
                    write_upgrade_status(context, job, status, &refused);
                    return None;
                }
            };
            if let Some(Err(error)) = savepoint.as_deref().map(expire_earlier_upgrades) {
                warn!(Growth, "cannot delete the savepoints of earlier upgrades of job {job}: {error}");
            }
            if recovered.details.is_some() {
                // The checkpoint has recorded the reset, which must not be repeated.
                spec.configuration.remove(RESET_EVENT_TIME);
            }

            let restored = recovered.resume_checkpoint();
            // A version that is replaced during its trial has not proved itself, so a rollback skips it.
            let previous = recovered.previous_version().cloned().unwrap_or_else(|| PreviousVersion {
                spec: recovered.spec.clone(),
                parallelism: stored_parallelism,
                checkpoint: restored,
            });
            let state = UpgradeState::InProgress;
            let reason = point.fallback.map(|obstacle| obstacle.to_string());
            let upgraded = UpgradeStatus { id: wanted.id, state, savepoint, restored, reason };
            Some(VersionSwitch {
                spec,
                parallelism,
                previous: Some(previous),
                upgrade_status: upgraded,
                checked_plan: Some((scaled_spec, plan)),
            })
        }
        NextVersion::Previous(reason) => {
            let Some(previous) = recovered.previous_version() else {
                warn!(NoEffect, "job {job} keeps its new version, which has already completed a checkpoint");
                return None;
            };
            let stored = stored_upgrade_status(&status.lock());
            let (id, savepoint) =
                stored.map_or_else(Default::default, |stored| (stored.id, stored.savepoint));
            let upgraded = UpgradeStatus::failed(&id, UpgradeState::RolledBack, savepoint, reason);
            let PreviousVersion { spec, parallelism, .. } = previous.clone();
            Some(VersionSwitch {
                spec,
                parallelism,
                previous: None,
                upgrade_status: upgraded,
                checked_plan: None,
            })
        }
    }
}

/// Why a job does not switch to a new version.
enum SwitchError {
    Rejected(String),
    /// The last checkpoint is unusable, but the job can still take an aligned one.
    NeedsBarrier,
}

impl From<RuntimeError> for SwitchError {
    fn from(error: RuntimeError) -> Self {
        Self::Rejected(error.to_string())
    }
}

/// Checks that the job still runs the version that the new one was compared with. That comparison has decided
/// which sinks need no backfill, so their rows could be wrong after any other version.
fn check_base(
    recovered: &RecoveredJob,
    base: Option<&SpecDigest>,
    next: &JobSpec,
    status: &SharedStatus,
) -> Result<(), SwitchError> {
    let last = stored_upgrade_status(&status.lock());
    if base.is_some_and(|base| *base != SpecDigest::of(&recovered.spec))
        && !survives_rollback(next, &recovered.spec, last.as_ref())
    {
        let reason = "another upgrade or a rollback has since changed the job's version: repeat the command";
        return Err(SwitchError::Rejected(reason.to_owned()));
    }
    Ok(())
}

/// Checks that `spec` can restore the latest checkpoint, and prepares that checkpoint for it. Returns the savepoint
/// of the current version.
fn prepare_checkpoint(
    context: &LeaderContext,
    recovered: &RecoveredJob,
    spec: &JobSpec,
    plan: &JobPlan,
    point: &SwitchPoint,
    shadow: Option<&CheckpointLocation>,
) -> Result<Option<PathBuf>, SwitchError> {
    let JobPlan { graph, settings, .. } = plan;
    let allow = settings.allow_non_restored_state;
    let (Some(details), Some(checkpoint)) = (&recovered.details, recovered.resume_checkpoint()) else {
        if let (None, Some(path)) = (&recovered.details, &settings.recovery_path) {
            check_restorable_from(graph, path, allow)?;
        }
        if let (Some(_), Some(savepoint)) = (&point.fallback, &point.savepoint) {
            // A wrong directory must not make a healthy job start over.
            check_target(savepoint)?;
        }
        return Ok(point.completed_savepoint());
    };

    let location =
        JobCheckpointLocation { directory: details.directory.clone(), chain_id: details.chain_id.clone() };
    let storage = location.storage()?;
    if point.fallback == Some(Obstacle::Backpressure)
        && loses_in_flight_rows(graph, &storage.manifest(checkpoint)?)
    {
        return Err(SwitchError::NeedsBarrier);
    }
    check_switch(graph, &storage, checkpoint, allow)?;
    check_state_files(graph, &storage, checkpoint)?;

    let plan_current = || {
        let mut current = recovered.spec.clone();
        adopt_checkpoint_plan(context, recovered, &mut current);
        Ok(context.planner.take_plan(&current)?.graph)
    };
    if shadow.is_some() {
        let version = BackfillVersion { planner: &context.planner, spec, graph };
        plan_current()
            .and_then(|current| version.check_takeover(&current, &storage, checkpoint))
            .map_err(SwitchError::Rejected)?;
    }

    let first = if point.fallback.is_some() { FirstCommitter::Next } else { FirstCommitter::Current };
    pending_output::commit(&storage, checkpoint, graph, &plan_current, first)
        .map_err(SwitchError::Rejected)?;

    if let (Some(_), Some(savepoint)) = (&point.fallback, &point.savepoint) {
        let JobCheckpointLocation { directory, chain_id } = location;
        export(&CheckpointLocation { directory, chain_id, checkpoint }, savepoint, false)?;
    }
    if let Some(shadow) = shadow {
        graft(graph, &storage, checkpoint, shadow)?;
    }
    if let Some(reset) = event_time_reset(spec) {
        storage.reset_event_time(checkpoint, reset)?;
    }
    Ok(point.savepoint.clone())
}
