//! Executes a SQL Gateway statement: plans it, updates the catalog, and submits or stops its job.
//!
//! All of this goes through ZooKeeper, so it needs no leader. Only savepoints do.

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use streamkeeper_coordination::catalog::Change;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_files::path::uri;

use super::super::api::{ApiState, RestError, RestRequest};
use super::super::ownership;
use super::leader;
use super::operation::{AwaitedEvent, Operation, cancel};
use super::page::{ColumnKind, ResultTable};
use crate::access::audit::catalog_object;
use crate::console::{Session, Settings, StatementError, StatementOutcome};
use crate::job_id::JobId;
use crate::journal::{self, JournalEntry};

/// How long to wait until a submitted job appears in the job list, and the polling interval.
const VISIBILITY_TIMEOUT_AND_POLL_INTERVAL: (Duration, Duration) =
    (Duration::from_secs(5), Duration::from_millis(2));

pub(super) fn plan(
    api: &ApiState,
    session: &mut dyn Session,
    text: &str,
    settings: &Settings,
) -> Result<(StatementOutcome, Vec<Change>), RestError> {
    let refused = |StatementError { message, place, is_unfinished }| {
        let place =
            place.map(|(line, column)| format!("At line {line}, column {column}: ")).unwrap_or_default();
        // This text makes Flink's SQL client read more lines.
        let more = if is_unfinished { " (Encountered \"<EOF>\")" } else { "" };
        RestError::bad_request(format!("{place}{message}{more}"))
    };
    session.execute(text, settings, &*api.handle.catalog()?).map_err(refused)
}

pub(super) fn carry_out(
    api: &ApiState,
    call: &RestRequest,
    outcome: StatementOutcome,
    changes: Vec<Change>,
) -> Result<Operation, RestError> {
    if !matches!(outcome, StatementOutcome::Job { .. }) {
        change_catalog(api, call, &changes)?;
    }
    Ok(match outcome {
        StatementOutcome::Done => Operation::done(ResultTable::ok()),
        StatementOutcome::Table(names, rows) => Operation::done(ResultTable::new(&names, rows)),
        StatementOutcome::Text(text) => Operation::done(ResultTable::value("result", text)),
        StatementOutcome::Jobs => Operation::done(jobs(api)?),
        StatementOutcome::Query { spec, rows, limit } => {
            Operation::query(submit(api, call, spec)?, rows, limit)
        }
        StatementOutcome::Job { spec, is_awaited } => {
            let job = submit(api, call, spec)?;
            // A rejected job must leave no table behind, and a rejected table no job.
            if let Err(error) = change_catalog(api, call, &changes) {
                cancel(&api.handle, job)?;
                return Err(error);
            }
            await_shown(api, job);
            if is_awaited {
                Operation::awaits(job, AwaitedEvent::Finish)
            } else {
                Operation::done(ResultTable::job(job))
            }
        }
        StatementOutcome::Cancel(job) => {
            let job: JobId = job.parse().map_err(RestError::bad_request)?;
            api.handle.cancel(job)?;
            call.audit(format!("cancel job {job}"));
            note(api, call, "cancel", job);
            Operation::awaits(job, AwaitedEvent::End)
        }
        StatementOutcome::Stop { job, directory, drain } => {
            let job: JobId = job.parse().map_err(RestError::bad_request)?;
            let directory = directory.map_or(Value::Null, |path| uri(&path.to_string_lossy()).into());
            let trigger =
                leader::stop(api, call, job, json!({ "targetDirectory": directory, "drain": drain }))?;
            call.audit(format!("stop job {job}"));
            note(api, call, "stop", job);
            Operation::awaits(job, AwaitedEvent::Savepoint(trigger))
        }
    })
}

fn change_catalog(api: &ApiState, call: &RestRequest, changes: &[Change]) -> Result<(), RestError> {
    if !changes.is_empty() {
        api.handle.change_catalog(changes)?;
        changes.iter().for_each(|change| call.audit(catalog_object(change)));
        note(api, call, "catalog change", "");
    }
    Ok(())
}

/// Records the statement and its client in the journal, like other requests.
fn note(api: &ApiState, call: &RestRequest, what: &str, job: impl std::fmt::Display) {
    let note = JournalEntry::new(journal::Kind::Request).actor(format!("client {}", call.client));
    api.handle.journal().record(note.job(job).subject(what).reason("in a SQL Gateway session"));
}

fn submit(api: &ApiState, call: &RestRequest, spec: JobSpec) -> Result<JobId, RestError> {
    let job = JobId::random();
    let object = format!("submit job {job} ({})", spec.name);
    api.handle.submit(job, ownership::assign(spec, call))?;
    call.audit(object);
    note(api, call, "submit", job);
    Ok(job)
}

/// Waits until the job is listed, because the next statement may be `SHOW JOBS`. The submission stands even
/// on timeout.
fn await_shown(api: &ApiState, job: JobId) {
    let began = Instant::now();
    while api.handle.job(job).is_ok_and(|job| job.is_none_or(|job| job.submitted_ms == 0))
        && began.elapsed() < VISIBILITY_TIMEOUT_AND_POLL_INTERVAL.0
    {
        std::thread::sleep(VISIBILITY_TIMEOUT_AND_POLL_INTERVAL.1);
    }
}

fn jobs(api: &ApiState) -> Result<ResultTable, RestError> {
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
    Ok(ResultTable::of_kinds(&columns, rows.collect()))
}
