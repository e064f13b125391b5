//! Serves the requests of `verify` to a local mirror.

use std::time::Duration;

use streamkeeper_cluster::{JobManagerHandle, UpgradeState, plan_record};
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::jobs::JobState;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;

use crate::mirror_control::{JobProgress, JobScript, Request, Responder};

/// How long a request waits for its checkpoint. The client may give up sooner.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Serves a request on a thread of its own, because it may wait for the job.
pub(super) fn serve(handle: JobManagerHandle, job: JobId, request: Request, responder: Responder) {
    let respond = move || match request {
        Request::Script => responder.respond(&explain("cannot read the mirror's SQL", script(&handle, job))),
        Request::Progress => {
            responder.respond(&explain("cannot read the mirror's status", progress(&handle, job)))
        }
        Request::Checkpoint => {
            let outcome = handle.take_checkpoint(job, CHECKPOINT_TIMEOUT);
            responder.respond(&explain("the mirror's checkpoint failed", outcome));
        }
        Request::Reread(tables) => {
            let upgrade = handle.reread_pipeline(job, tables).map(|id| id.to_string());
            responder.respond(&explain("the repair failed", upgrade));
        }
        Request::HasUpgraded(id) => {
            responder.respond(&explain("the repair failed", has_upgraded(&handle, job, &id)))
        }
    };
    if let Err(error) = std::thread::Builder::new().name("verify".into()).spawn(respond) {
        warn!(NoEffect, "cannot serve a request of `verify`: {error}");
    }
}

fn explain<T>(context: &str, result: Result<T>) -> std::result::Result<T, String> {
    result.map_err(|error| match error {
        Error::InvalidJob { reason, .. } => format!("{context}: {reason}"),
        other => format!("{context}: {other}"),
    })
}

fn script(handle: &JobManagerHandle, job: JobId) -> Result<JobScript> {
    let spec = handle.opened_spec(job)?;
    Ok(JobScript {
        text: spec.statements.join(";\n"),
        plan_version: Some(plan_record(&spec).version),
        settings: spec.configuration.into_iter().collect(),
        directory: spec.details.directory,
    })
}

fn progress(handle: &JobManagerHandle, job: JobId) -> Result<JobProgress> {
    let Some(report) = handle.pipeline_report(job)? else {
        return Ok(JobProgress {
            obstacle: Some("the job is starting".to_owned()),
            ..JobProgress::default()
        });
    };
    let obstacle = if report.job.state != JobState::Running || report.is_restarting {
        Some("the job is restarting".to_owned())
    } else if report.job.upgrade.as_ref().is_some_and(|last| !last.has_ended()) {
        Some("the job is reading tables again".to_owned())
    } else {
        None
    };
    Ok(JobProgress {
        obstacle,
        attempt: format!("{job} {}", report.job.restarts),
        positions: report.tables.into_iter().map(|status| (status.table, status.position)).collect(),
        problems: report.problems,
    })
}

/// Whether the version of the upgrade `id` has a checkpoint. If DDL has replaced it, its successor counts.
fn has_upgraded(handle: &JobManagerHandle, job: JobId, id: &str) -> Result<bool> {
    let failed = |reason: String| Error::invalid_job(job.to_string(), reason);
    let last = handle.stored_upgrade(job)?.ok_or_else(|| failed("the job has failed".to_owned()))?;
    match last.state {
        UpgradeState::InProgress => Ok(false),
        UpgradeState::Completed if last.id == id => Ok(true),
        UpgradeState::Completed => match progress(handle, job)?.problems {
            problems if problems.is_empty() => Ok(true),
            problems => Err(failed(problems.join("\n"))),
        },
        UpgradeState::Refused | UpgradeState::RolledBack => Err(failed(last.reason.unwrap_or_default())),
    }
}
