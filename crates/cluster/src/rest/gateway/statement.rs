//! Executes a SQL Gateway statement: plans it, updates the catalog, and submits or stops its job.
//!
//! All of this goes through ZooKeeper, so it needs no leader. Only savepoints do.

use std::time::Duration;

use streamkeeper_cluster_access::audit::catalog_object;
use streamkeeper_cluster_common::journal::{self, JournalEntry};
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::jobs::{JobSpec, SubmitOutcome};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::poll::poll_until;
use streamkeeper_files::path::uri;

use super::super::api::{ApiState, RestError, RestRequest};
use super::super::bodies::checkpoints::StopRequest;
use super::super::ownership;
use super::leader;
use super::operation::{AwaitedEvent, Operation, cancel};
use super::page::{ColumnKind, ResultTable};
use crate::console::{Session, Settings, StatementError, StatementOutcome};
use crate::jobmanager::Submitted;
use crate::rest::writes;

/// How long to wait until a submitted job appears in the job list.
const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

pub(super) fn plan(
    api: &ApiState,
    session: &mut dyn Session,
    text: &str,
    settings: &Settings,
) -> Result<(StatementOutcome, Vec<Change>), RestError> {
    let to_rest_error = |StatementError { message, place: position, is_unfinished }| {
        let position =
            position.map(|(line, column)| format!("At line {line}, column {column}: ")).unwrap_or_default();
        // Flink's SQL client reads more input lines if the error message contains this text.
        let eof_hint = if is_unfinished { " (Encountered \"<EOF>\")" } else { "" };
        RestError::bad_request(format!("{position}{message}{eof_hint}"))
    };
    session.execute(text, settings, &*api.handle.catalog()?).map_err(to_rest_error)
}

pub(super) fn execute_outcome(
    api: &ApiState,
    request: &RestRequest,
    outcome: StatementOutcome,
    changes: Vec<Change>,
    notify: &mut dyn FnMut(String),
) -> Result<Operation, RestError> {
    let is_job = matches!(&outcome, StatementOutcome::Job { spec, .. } if !spec.role().is_write());
    if !is_job {
        change_catalog(api, request, &changes, notify)?;
    }
    Ok(match outcome {
        StatementOutcome::Done => Operation::done(ResultTable::ok()),
        StatementOutcome::Table(names, rows) => Operation::done(ResultTable::new(&names, rows)),
        StatementOutcome::Text(text) => Operation::done(ResultTable::single_value("result", text)),
        StatementOutcome::Jobs => Operation::done(jobs_table(api)?),
        StatementOutcome::Query { spec, rows, limit, .. } => {
            Operation::query(submit(api, request, spec)?.job, rows, limit)
        }
        StatementOutcome::Job { spec, .. } if !is_job => {
            Operation::writing(writes::register(api, request, spec)?.1)
        }
        StatementOutcome::Job { spec, is_awaited } => {
            let Submitted { job, outcome, .. } = submit(api, request, spec)?;
            // The job and the catalog changes succeed or fail together. Submit the job first, and cancel it
            // if the changes are rejected.
            if let Err(error) = change_catalog(api, request, &changes, notify) {
                if outcome == SubmitOutcome::New {
                    cancel(&api.handle, job)?;
                }
                return Err(error);
            }
            wait_until_listed(api, job);
            if is_awaited {
                Operation::awaiting_job(job, AwaitedEvent::Finish)
            } else {
                Operation::done(ResultTable::job(job))
            }
        }
        StatementOutcome::Cancel(job) => {
            let job = api.handle.resolve_job(&job)?;
            api.handle.cancel(job)?;
            request.audit(format!("cancel job {job}"));
            journal_statement(api, request, "cancel", job);
            Operation::awaiting_job(job, AwaitedEvent::End)
        }
        StatementOutcome::Stop { job, directory, drain } => {
            let job = api.handle.resolve_job(&job)?;
            let target_directory = directory.map(|path| uri(&path.to_string_lossy()));
            let body = StopRequest { target_directory, drain, ..StopRequest::default() };
            let trigger = leader::stop(api, request, job, &body)?;
            request.audit(format!("stop job {job}"));
            journal_statement(api, request, "stop", job);
            Operation::awaiting_job(job, AwaitedEvent::Savepoint(trigger))
        }
    })
}

fn change_catalog(
    api: &ApiState,
    request: &RestRequest,
    changes: &[Change],
    notify: &mut dyn FnMut(String),
) -> Result<(), RestError> {
    if !changes.is_empty() {
        api.handle.change_catalog_with_notices(changes)?.into_iter().for_each(notify);
        changes.iter().for_each(|change| request.audit(catalog_object(change)));
        journal_statement(api, request, "catalog change", "");
    }
    Ok(())
}

/// Records the statement and its client in the journal, like other requests.
fn journal_statement(api: &ApiState, request: &RestRequest, subject: &str, job: impl std::fmt::Display) {
    let entry = JournalEntry::new(journal::Kind::Request).actor(format!("client {}", request.client));
    let reason = if super::serves_path(&request.path) { "in a SQL Gateway session" } else { "in a script" };
    api.handle.journal().record(entry.job(job).subject(subject).reason(reason));
}

pub(super) fn submit(
    api: &ApiState,
    request: &RestRequest,
    mut spec: JobSpec,
) -> Result<Submitted, RestError> {
    let name = spec.name.clone();
    spec.details.fetched_by = spec.role().is_query().then(|| api.handle.id().to_owned());
    let submitted = api.handle.submit_or_find(JobId::random(), ownership::assign(spec, request))?;
    request.audit(format!("submit job {} ({name})", submitted.job));
    journal_statement(api, request, "submit", submitted.job);
    Ok(submitted)
}

/// Waits until the job is listed, because the next statement may be `SHOW JOBS`. A timeout does not undo
/// the submission.
fn wait_until_listed(api: &ApiState, job: JobId) {
    let is_listed = || api.handle.job(job).map(|job| job.is_some_and(|job| job.submitted_ms != 0));
    // The job is submitted, even if this JobManager stops meanwhile.
    let _ = poll_until(POLL_INTERVAL, VISIBILITY_TIMEOUT, is_listed);
}

fn jobs_table(api: &ApiState) -> Result<ResultTable, RestError> {
    let mut jobs = api.handle.view()?.jobs;
    jobs.sort_by_key(|job| job.submitted_ms);
    let rows = jobs.into_iter().map(|job| {
        let start = i64::try_from(job.submitted_ms).ok().and_then(chrono::DateTime::from_timestamp_millis);
        let start = start.map(|start| start.format("%Y-%m-%d %H:%M:%S%.3f").to_string());
        vec![Some(job.id), Some(job.name), Some(job.state.to_string()), start]
    });
    let columns = [
        ("job id", ColumnKind::Text),
        ("job name", ColumnKind::Text),
        ("status", ColumnKind::Text),
        ("start time", ColumnKind::Instant),
    ];
    Ok(ResultTable::with_columns(&columns, rows.collect()))
}
