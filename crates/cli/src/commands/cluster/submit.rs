//! Plans a script's jobs, submits them to a cluster, and waits for them.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use streamkeeper_cluster::rest::bodies::job_details::{JobDetails, VertexDetails};
use streamkeeper_cluster::rest::bodies::jobs::{SubmitJobRequest, SubmitResponse};
use streamkeeper_coordination::jobs::{JobSpec, JobState};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_node::sql::job_files::set_script_directory;
use streamkeeper_node::sql::job_spec;
use streamkeeper_node::sql::runner::ScriptPlan;
use streamkeeper_sql::config::dialect;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::parser::{ExplainDetail, Statement};

use super::client::Client;
use super::job_files;
use super::job_output::JobOutputReader;
use super::jobs::{format_notice, last_failure};
use crate::Failure;
use crate::output::numbers::count;
use crate::output::print;
use crate::output::progress::WaitIndicator;
use crate::script::Script;

/// The minimum time before the same restart message is printed again.
const RESTART_NOTICE_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum number of distinct messages that are printed while waiting for a job.
pub(super) const MAX_NOTICES: usize = 100;

/// How often an awaited job's state is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// A job that is ready to be submitted.
pub(super) struct Submission {
    /// The job's spec, including the statements that the job depends on.
    pub(super) spec: JobSpec,
    /// A human-readable note on the default settings that the job's plan implies.
    implied_defaults: Option<String>,
    /// The sink locations that already contain rows. They are relevant only if the job starts without state.
    existing_output: BTreeSet<String>,
}

impl Submission {
    /// Builds the submission for the job planned from these statements.
    pub(super) fn new(job: PlannedJob, statements: Vec<String>, session: &Session, directory: &Path) -> Self {
        let existing_output = job.earlier_output();
        let (_, implied_defaults) = session.config().job_of(&job.graph);
        let mut spec = job_spec::insert(job, statements, session.config(), directory);
        set_script_directory(&mut spec, session.script_directory());
        Self { spec, implied_defaults, existing_output }
    }

    /// Prints the notices about a new job.
    pub(super) fn print_notices(&self, starts_without_state: bool) {
        if starts_without_state {
            self.existing_output.iter().for_each(|line| crate::output::screen::print_message(line));
        }
        if let Some(implied_defaults) = &self.implied_defaults {
            crate::output::screen::print_message(implied_defaults);
        }
    }
}

/// Plans the script without running it, and returns its jobs. Its catalog changes remain in the session.
pub(super) fn plan_submissions(
    text: &str,
    name: Option<&str>,
    session: &mut Session,
) -> Result<Vec<Submission>, Failure> {
    let script = Script::parse((text.to_owned(), name.map(str::to_owned)), dialect(session.config()), None)?;
    if script.statements.is_empty() {
        return Err(Failure::usage("the script has no statement: there is nothing to run"));
    }
    plan_script(&script, session)
}

/// Like [`plan_submissions`], for a script that is already parsed.
pub(super) fn plan_script(script: &Script, session: &mut Session) -> Result<Vec<Submission>, Failure> {
    let directory = std::env::current_dir()
        .map_err(|e| Failure::job(format!("cannot determine the current directory: {e}")))?;
    session.set_base_directory(directory.clone());
    session.plan_provisionally();

    let mut plan = ScriptPlan::default();
    let mut submissions = Vec::new();
    reject_queries(script)?;
    for statement in &script.statements {
        let result = plan.add(statement, &script.source(statement), session);
        let result = result.map_err(|error| script.rejection(error, statement, session))?;
        for warning in session.take_warnings() {
            relay_warning!("{warning}");
        }
        crate::output::screen::print_notes(&session.take_notes());

        match result {
            StatementResult::Job(job) => {
                submissions.push(Submission::new(*job, plan.take_job_statements(), session, &directory));
            }
            StatementResult::Table { columns, rows } => {
                print(&crate::output::results::grid::table(&columns, &rows))?
            }
            StatementResult::Text(text) => print(&format!("{text}\n"))?,
            // Other statements need no submission: each job spec captures the session's tables, views and
            // configuration.
            StatementResult::Ok(_) => {}
        }
    }
    Ok(submissions)
}

/// Rejects a script with a statement whose rows only `streamkeeper sql` can show.
pub(super) fn reject_queries(script: &Script) -> Result<(), Failure> {
    for statement in &script.statements {
        let purpose = match &statement.node {
            Statement::Query(_) => "to see the rows of a SELECT",
            Statement::Explain { details, .. } if details.contains(&ExplainDetail::Analyze) => {
                "for EXPLAIN ANALYZE"
            }
            _ => continue,
        };
        return Err(Failure::usage(format!(
            "`run` only submits INSERTs; {purpose}, use `streamkeeper sql -m HOST:PORT`"
        )));
    }
    Ok(())
}

/// Submits a job, under a new id unless `id` is given.
pub(super) fn submit(client: &Client, id: Option<String>, spec: &JobSpec) -> Result<SubmitResponse, Failure> {
    submit_before(client, id, spec, Vec::new())
}

/// Like [`submit`], but starts no job if one of the `later_specs` of its script would be rejected for its claims.
pub(super) fn submit_before(
    client: &Client,
    id: Option<String>,
    spec: &JobSpec,
    mut later_specs: Vec<JobSpec>,
) -> Result<SubmitResponse, Failure> {
    // A client-generated id makes the submission safe to retry after a failover.
    let id = id.unwrap_or_else(|| JobId::random().to_string());
    let mut spec = spec.clone();
    for spec in [&mut spec].into_iter().chain(&mut later_specs) {
        job_files::upload(client, spec)?;
    }
    let interface = client.interface;
    let request = SubmitJobRequest { id: Some(id), spec, later_specs, interface, ..Default::default() };
    let response: SubmitResponse = client.post_as("/v1/streamkeeper/jobs", &request)?.body;
    super::upgrade::print_warnings(&response.warnings);
    Ok(response)
}

/// The line that reports the response to a submission.
pub(crate) fn describe_submission(response: &SubmitResponse, name: &str) -> String {
    let note = if response.already { " (already running, unchanged)" } else { "" };
    let name = streamkeeper_text::one_line(name);
    format!("Job has been submitted with JobID {}: {name}{note}\n", response.jobid)
}

/// Waits for the end of a job. If the client has an interrupt flag, an interrupt cancels the job.
pub(super) fn wait_for_job(client: &Client, job: &str, quiet: bool) -> Result<(), Failure> {
    let indicator = WaitIndicator::start("Running", quiet);
    let mut output = JobOutputReader::new(job);
    let mut printed_notices = PrintedNotices::default();
    let mut is_cancelling = false;
    loop {
        let details = client.job(job)?;
        if !quiet {
            output.print_new_output(client, &details, &indicator)?;
            printed_notices
                .take_new_messages(&details, Instant::now())
                .iter()
                .for_each(|line| indicator.suspend(|| crate::output::screen::print_message(line)));
        }

        match details.state {
            JobState::Finished => return Ok(()),
            JobState::Canceled => return Err(Failure::job(format!("job {job} was cancelled"))),
            JobState::Failed => {
                return Err(Failure::job(format!("job {job} failed: {}", details.error_text())));
            }
            _ => {}
        }
        if client.is_interrupted() && !std::mem::replace(&mut is_cancelling, true) {
            client.cancel_job(job)?;
        }
        if indicator.is_shown() {
            indicator.set_message(format_progress(&details));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The messages already printed about a running job: why it restarts, what it waits for, and its own
/// warnings.
#[derive(Default)]
pub(super) struct PrintedNotices {
    printed: BTreeSet<String>,
    /// The last failure, and when it was printed.
    last_failure: Option<(String, Instant)>,
}

impl PrintedNotices {
    /// Returns the messages not yet printed. A recurring failure is reported once per
    /// [`RESTART_NOTICE_INTERVAL`].
    pub(super) fn take_new_messages(&mut self, job: &JobDetails, now: Instant) -> Vec<String> {
        let mut messages = Vec::new();
        let message = job.last_failure_text();
        let is_recent = |(printed, at): &(String, Instant)| {
            printed == message && now.duration_since(*at) < RESTART_NOTICE_INTERVAL
        };
        if let Some(failure) = last_failure(job)
            && !self.last_failure.as_ref().is_some_and(is_recent)
        {
            self.last_failure = Some((message.to_owned(), now));
            messages.push(format!("The job is restarting because it {failure}"));
        }

        let problems = job.problems.iter().map(|problem| format!("The job has a problem: {problem}"));
        // A repeated notice changes only its count, so deduplicate by text.
        let notices = job.notices.iter().map(|notice| (notice.text.clone(), format_notice(notice)));
        for (key, line) in problems.map(|problem| (problem.clone(), problem)).chain(notices) {
            if self.printed.len() < MAX_NOTICES && self.printed.insert(key) {
                messages.push(line);
            }
        }
        messages
    }
}

/// Formats a job's progress: state, source rows, sink rows and checkpoints.
fn format_progress(job: &JobDetails) -> String {
    let rows = |has_role: fn(&&VertexDetails) -> bool, metric: &str| {
        count(job.vertices.iter().filter(has_role).map(|vertex| vertex.total(metric).unsigned_abs()).sum())
    };
    let restarts = if job.restarts > 0 { format!("  restarts {}", job.restarts) } else { String::new() };
    format!(
        "{}  {}  in {} rows  out {} rows  checkpoints {}{restarts}",
        job.name,
        job.state,
        rows(|vertex| vertex.is_source, "numRecordsIn"),
        rows(|vertex| vertex.is_sink, "numRecordsOut"),
        count(job.checkpoints.completed),
    )
}

#[cfg(test)]
mod tests {
    use streamkeeper_cluster::rest::bodies::job_details::{JobNotice, LastFailure, SubtaskDetails};
    use streamkeeper_dataflow::base::notice::Kind;

    use super::*;

    #[test]
    fn restart_cause_is_printed_once_while_waiting() {
        let failure = |message: &str| LastFailure {
            at_ms: 60_000,
            message: message.into(),
            task: Some("t[Source]".into()),
            subtask: Some(0),
            attempt: Some(3),
            taskmanager: None,
        };
        let notice = JobNotice {
            kind: Kind::Warning,
            text: "a file has grown".into(),
            times: 1,
            rows: 0,
            first_ms: 1_000,
            last_ms: 1_000,
        };
        let job = JobDetails {
            state: JobState::Restarting,
            next_try_ms: Some(61_000),
            problems: vec!["it waits for slots".into()],
            last_failure: Some(failure("no such topic")),
            notices: vec![notice],
            ..JobDetails::default()
        };
        let mut printed_notices = PrintedNotices::default();
        let now = Instant::now();

        let messages = printed_notices.take_new_messages(&job, now);
        let why = "t[Source] (1), attempt 3: no such topic; next attempt at 1970-01-01 00:01:01";
        assert!(messages.len() == 3 && messages[0].ends_with(why), "{messages:?}");
        assert!(messages[2].starts_with("warning: a file has grown"), "{messages:?}");

        assert_eq!(printed_notices.take_new_messages(&job, now), [""; 0]);
        assert_eq!(printed_notices.take_new_messages(&job, now + RESTART_NOTICE_INTERVAL).len(), 1);

        let other = JobDetails { last_failure: Some(failure("the disk is full")), ..job };
        assert_eq!(printed_notices.take_new_messages(&other, now + RESTART_NOTICE_INTERVAL).len(), 1);
    }

    #[test]
    fn progress_counts_source_and_sink_rows() {
        let subtask = |rows_in, rows_out| SubtaskDetails {
            metrics: [("numRecordsIn".into(), rows_in), ("numRecordsOut".into(), rows_out)].into(),
            ..SubtaskDetails::default()
        };
        let vertex = |is_source: bool, subtasks| VertexDetails {
            is_source,
            is_sink: !is_source,
            subtasks,
            ..VertexDetails::default()
        };
        let mut job = JobDetails {
            name: "hourly".into(),
            state: JobState::Running,
            vertices: vec![
                vertex(true, vec![subtask(1_000, 9), subtask(234, 9)]),
                vertex(false, vec![subtask(18, 7)]),
            ],
            ..JobDetails::default()
        };
        job.checkpoints.completed = 3;
        assert_eq!(format_progress(&job), "hourly  RUNNING  in 1,234 rows  out 7 rows  checkpoints 3");
        job.restarts = 2;
        assert!(format_progress(&job).ends_with("checkpoints 3  restarts 2"));
    }
}
