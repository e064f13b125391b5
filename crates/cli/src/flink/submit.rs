//! `streamkeeper run --target`: runs a script on a Flink cluster.

use std::collections::BTreeMap;
use std::time::Duration;

use hyper::Method;
use serde_json::json;
use streamkeeper_cluster::rest::bodies::jobs::JobExceptions;
use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_dataflow::config::Config;
use streamkeeper_sql::config::{RUNTIME_MODE, is_batch, time_zone};
use streamkeeper_sql::session::{QueryRows, Session, StatementResult};
use streamkeeper_sql_expr::expr::shown;
use streamkeeper_sql_parser::parser::Statement;

use super::gateway::{Error, TIME_ZONE_KEY};
use super::http::FlinkHttpClient;
use super::response::{ResultPage, innermost_cause};
use super::script::TranslatedStatement;
use super::session::{FlinkSession, Script, execute_locally, install_interrupt_handler};
use crate::Failure;
use crate::output::print;
use crate::output::progress::WaitIndicator;
use crate::output::results::{Format, Results, Settings, grid, terminal};
use crate::rest_client::parse_text;

/// How often an awaited job's state is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A script to submit, and the options for it.
pub(crate) struct Submission<'a> {
    /// The SQL Gateway's URL.
    pub(crate) target: &'a str,
    /// The address of Flink's JobManager, which is queried for a failed job's cause.
    pub(crate) jobmanager: Option<&'a str>,
    /// The script's text and name.
    pub(crate) script: (String, Option<String>),
    pub(crate) config: Config,
    /// The KEY=VALUE pairs from the command line.
    pub(crate) set: &'a [String],
    pub(crate) detached: bool,
    pub(crate) json: bool,
    pub(crate) format: Option<Format>,
}

/// A job that was started on Flink.
struct Job {
    id: String,
    name: String,
}

/// Executes all statements, prints their results, and waits for their jobs.
pub(crate) fn submit(submission: Submission<'_>) -> Result<(), Failure> {
    let script = Script::new(submission.script.clone())?;
    let translated = script.translate(&submission.config)?;
    let properties = script.session_properties(&submission.config, submission.set)?;
    let http = FlinkHttpClient::new(submission.target, &submission.config).map_err(Failure::usage)?;

    let mut config = submission.config.clone();
    for (key, value) in submission.set.iter().filter_map(|pair| pair.split_once('=')) {
        // Ignore local errors, because Flink has more settings. Only the time zone must be valid locally.
        if let Err(reason) = config.set(key.trim(), value.trim())
            && key.trim() == TIME_ZONE_KEY
        {
            return Err(Failure::usage(reason));
        }
    }

    let mut session = script.new_session(config);
    let remote = FlinkSession::open(http, &properties, install_interrupt_handler()?)?;
    remote.adopt_time_zone(&mut session)?;
    let mut jobs = Vec::new();
    for (statement, translated) in script.statements.iter().zip(&translated) {
        let mut run = FlinkRun { submission: &submission, remote: &remote, session: &mut session };
        let started = run.execute_statement(&statement.node, translated);
        jobs.extend(
            started.map_err(|error| FlinkSession::locate_error(&script, statement, translated, error))?,
        );
    }

    if submission.detached {
        return Ok(());
    }
    jobs.iter().try_for_each(|job| wait_for_job(&submission, &remote, &session, job))
}

/// Executes a submission's statements on Flink, and tracks their effects in the local session.
struct FlinkRun<'a> {
    submission: &'a Submission<'a>,
    remote: &'a FlinkSession,
    session: &'a mut Session,
}

impl FlinkRun<'_> {
    /// Executes one statement, and returns the job that it started, if any.
    fn execute_statement(
        &mut self,
        statement: &Statement,
        translated: &TranslatedStatement,
    ) -> Result<Option<Job>, Error> {
        let local_plan = execute_locally(self.session, statement);
        if let Statement::Set(Some((key, value))) = statement
            && key == TIME_ZONE_KEY
        {
            // Set the time zone only locally, because the gateway receives it with each statement.
            self.session.set(key, value).map_err(Failure::usage)?;
            return Ok(None);
        }

        self.remote.run_prerequisites(translated, self.session)?;
        let Some(text) = &translated.text else { return Ok(None) };
        let is_query = match statement {
            Statement::Query(_) => true,
            Statement::Execute(inner) => matches!(**inner, Statement::Query(_)),
            _ => false,
        };
        if is_query {
            let local_plan = match local_plan {
                Some(StatementResult::Job(job)) => job.query,
                _ => None,
            };
            self.remote.run_with_batch_fallback(self.session, |settings| {
                self.run_query(text, local_plan.as_ref(), settings)
            })?;
            return Ok(None);
        }

        let mut job = None;
        let mut pages = Vec::new();
        self.remote.run_with_batch_fallback(self.session, |settings| {
            self.remote.gateway.execute(text, settings)?.for_each_page(|page| {
                job = job.take().or_else(|| page.job.clone());
                pages.push(page);
                Ok(true)
            })
        })?;
        if matches!(statement, Statement::Reset(_)) {
            self.remote.gateway.use_utc_instants()?;
        }

        let Some(id) = job else {
            self.print_result(&pages)?;
            return Ok(None);
        };
        let name = self
            .session
            .config()
            .get("pipeline.name")
            .map_or_else(|| default_job_name(statement), str::to_owned);
        let message = match self.submission.json {
            true => format!("{}\n", json!({ "jobid": id, "name": name })),
            false => format!("Job has been submitted with JobID {id}: {name}\n"),
        };
        print(&message)?;
        Ok(Some(Job { id, name }))
    }

    /// Prints a query's rows as they arrive, or once they are final.
    fn run_query(
        &self,
        text: &str,
        local_plan: Option<&QueryRows>,
        overrides: &BTreeMap<String, String>,
    ) -> Result<(), Error> {
        let config = self.session.config();
        let requested_format = self.submission.format.or(self.submission.json.then_some(Format::Json));
        let settings = terminal::settings(requested_format, config)
            .unwrap_or_else(|| Settings::new(Format::Changelog, None, config));
        let changelog = settings.format == Format::Changelog || self.has_retractions(text, overrides)?;
        let is_batch = is_batch(config) || overrides.contains_key(RUNTIME_MODE);
        let bounded = is_batch || local_plan.is_some_and(|local_plan| local_plan.bounded);
        let limit = local_plan.and_then(|local_plan| local_plan.limit);

        let results = Results::default();
        let mut started = false;
        let operation = self.remote.gateway.execute(text, overrides)?;
        let outcome = operation.for_each_page(|page| {
            if !started {
                started = true;
                let query = QueryRows { columns: page.columns.clone(), changelog, bounded, limit };
                results.begin(&query, &settings, terminal::output()).map_err(Failure::usage)?;
            }
            if page.rows.num_rows() > 0 {
                results.rows(page.rows).map_err(Failure::job)?;
            }
            Ok(!results.needs_no_more_rows())
        });

        if matches!(outcome, Err(Error::Interrupted)) && started {
            results.finish().map_err(Failure::job)?;
            let message = "The query was stopped; it may have had more rows".to_owned();
            return Err(Failure::new(message, 1).into());
        }
        outcome?;
        Ok(results.finish().map_err(Failure::job)?)
    }

    /// Whether Flink's plan for the query produces retractions.
    fn has_retractions(&self, text: &str, overrides: &BTreeMap<String, String>) -> Result<bool, Error> {
        let explain = format!("EXPLAIN CHANGELOG_MODE {text}");
        let mut plan = String::new();
        self.remote.gateway.execute(&explain, overrides)?.for_each_page(|page| {
            plan.push_str(&format_cells(&page, self.session).concat().concat());
            Ok(true)
        })?;
        Ok(is_updating(&plan))
    }

    /// Prints the result of a statement that is not a query.
    fn print_result(&self, pages: &[ResultPage]) -> Result<(), Failure> {
        let Some(first) = pages.first() else { return Ok(()) };
        let names: Vec<String> = first.columns.iter().map(|column| column.name.clone()).collect();
        let rows: Vec<Vec<String>> = pages.iter().flat_map(|page| format_cells(page, self.session)).collect();
        if names != ["result"] {
            return print(&grid::table(&names, &rows));
        }
        let text = rows.concat().join("\n");
        if text == "OK" { Ok(()) } else { print(&format!("{}\n", text.trim_end())) }
    }
}

/// Whether the plan's root operator emits changes other than inserts.
fn is_updating(plan: &str) -> bool {
    let physical = plan.split_once("== Optimized Physical Plan ==\n").map_or("", |(_, rest)| rest);
    let root_operator = physical.lines().next().unwrap_or_default();
    root_operator.rsplit_once("changelogMode=[").is_some_and(|(_, mode)| !mode.starts_with("I]"))
}

/// Formats a page's values as text.
fn format_cells(page: &ResultPage, session: &Session) -> Vec<Vec<String>> {
    let zone = time_zone(session.config());
    let row_cells = |row: usize| {
        let columns = page.columns.iter().zip(page.rows.columns());
        columns.map(move |(column, array)| {
            shown(array, &column.data_type, row, zone).unwrap_or_else(|| "<NULL>".into())
        })
    };
    (0..page.rows.num_rows()).map(|row| row_cells(row).collect()).collect()
}

/// The default name of a statement's job.
fn default_job_name(statement: &Statement) -> String {
    let tables: Vec<String> = match statement {
        Statement::Insert(insert) => vec![insert.table.to_string()],
        Statement::StatementSet(inserts) => inserts.iter().map(|insert| insert.table.to_string()).collect(),
        Statement::CreateTable(create) => vec![create.name.to_string()],
        Statement::Execute(inner) => return default_job_name(inner),
        _ => return "job".into(),
    };
    format!("insert-into_{}", tables.join(","))
}

/// Waits for the end of a job.
fn wait_for_job(
    submission: &Submission<'_>,
    remote: &FlinkSession,
    session: &Session,
    job: &Job,
) -> Result<(), Failure> {
    let indicator = WaitIndicator::start(&format!("{}  RUNNING", job.name), submission.json);
    loop {
        let mut state = None;
        remote.gateway.execute("SHOW JOBS", &remote.settings(session))?.for_each_page(|page| {
            let rows = format_cells(&page, session);
            state = state.take().or_else(|| rows.into_iter().find(|row| row.first() == Some(&job.id)));
            Ok(true)
        })?;
        let state = state.and_then(|row| row.get(2).cloned());
        match state.as_deref() {
            Some("FINISHED") => return Ok(()),
            Some("CANCELED") => return Err(Failure::job(format!("job {} was cancelled", job.id))),
            Some("FAILED") => {
                let cause = failure_cause(submission, remote, &job.id);
                return Err(Failure::job(format!("job {} ({}) failed: {cause}", job.id, job.name)));
            }
            Some(state) => indicator.set_message(format!("{}  {state}", job.name)),
            None => return Err(Failure::job(format!("Flink no longer knows job {}", job.id))),
        }
        if let Err(error) = remote.gateway.sleep(POLL_INTERVAL) {
            crate::output::screen::print_message(&format!("Job {} keeps running", job.id));
            return Err(error.into());
        }
    }
}

/// Fetches a job's failure cause from the JobManager that the user specified, or else from the JobManager on
/// the gateway's host.
fn failure_cause(submission: &Submission<'_>, remote: &FlinkSession, job: &str) -> String {
    let gateway_job_manager = || {
        let host = remote.gateway.host();
        let address = remote.gateway.properties.get("rest.address")?;
        let is_on_gateway_host =
            address == host || ["localhost", "127.0.0.1", "::1"].contains(&address.as_str());
        let port = remote.gateway.properties.get("rest.port").map_or("8081", String::as_str);
        is_on_gateway_host.then(|| format!("{host}:{port}"))
    };
    let fallback_message =
        "its JobManager has the cause; specify it with -m HOST:PORT to see the cause here".to_owned();
    let Some(address) = submission.jobmanager.map(str::to_owned).or_else(gateway_job_manager) else {
        return fallback_message;
    };

    let result = FlinkHttpClient::new(&address, &submission.config)
        .and_then(|http| http.request(Method::GET, &format!("/jobs/{job}/exceptions"), None));
    let exceptions = result.ok().and_then(|(_, text)| parse_text::<JobExceptions>(&text));
    let latest = exceptions.as_ref().and_then(|exceptions| exceptions.exception_history.entries.first());
    latest.map_or(fallback_message, |latest| innermost_cause(&latest.stacktrace).message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retractions_are_detected_from_the_plan() {
        let plan = |mode: &str| {
            format!(
                "== Abstract Syntax Tree ==\nx\n\n== Optimized Physical Plan ==\nCalc(select=[a]{mode})\n+- Values(changelogMode=[I,UA])"
            )
        };
        let detected =
            [", changelogMode=[I]", ", changelogMode=[I,UA]", ""].map(|mode| is_updating(&plan(mode)));
        assert_eq!(detected, [false, true, false]);
    }
}
