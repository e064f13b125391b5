//! `streamkeeper sql`: executes a script's statements in order, and runs each job to completion.

use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::Error;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::job::{JobHandle, JobStatus, VertexProgress};
use streamkeeper_dataflow::monitoring::resource_usage::{Usage, process_start_ms};
use streamkeeper_diagnostics::{Limit, OptIn, relay_warning, warn};
use streamkeeper_node::sql::runner::{Runner, RunningJob, Target};
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Spanned, Statement};

use super::sql_args::{SqlArgs, configuration};
use crate::Failure;
use crate::commands::session_file::SessionFile;
use crate::commands::{explain_analyze, session_file};
use crate::configuration::set;
use crate::local_job::{remove_checkpoints, start_job};
use crate::output::progress::JobTotals;
use crate::output::results::file::OutputFile;
use crate::output::results::{Format, Results, Settings, file as result_file, format_listing, terminal};
use crate::output::screen::{print_message, print_notes};
use crate::output::{print, print_as_arrow, progress};
use crate::pipeline::is_pipeline_file;
use crate::script::{Script, script_session};

/// Runs the command.
pub(crate) fn sql(args: &SqlArgs) -> Result<(), Failure> {
    if args.end_with_stdin {
        streamkeeper_node::interrupt::when_stdin_closes().map_err(Failure::job)?;
    }
    if let Some(path) = args.file.as_deref().filter(|path| is_pipeline_file(path)) {
        return Err(Failure::usage(format!(
            "run a pipeline file with `streamkeeper mirror {}`",
            path.display()
        )));
    }
    let is_interactive = args.file.is_none() && args.execute.is_none() && std::io::stdin().is_terminal();
    if is_interactive || args.jobmanager.is_some() {
        return crate::shell::run(args, is_interactive);
    }

    streamkeeper_node::interrupt::cancel_jobs_on_signal();
    let mut session = script_session(configuration(args)?, args.file.as_deref());
    let open = |path| SessionFile::open(path, &args.table, args.file.as_deref(), &mut session);
    let saved_session = args.session.as_deref().map(open).transpose()?;
    let dialect = streamkeeper_sql::config::dialect(session.config());
    let init = args.init.as_deref().map(|path| Script::init(path, dialect)).transpose()?;
    let script = args.script(init.as_ref().and_then(Script::last_dialect).unwrap_or(dialect))?;
    session_file::register_tables(&args.table, &mut session)?;

    let output = output_file(args, &script.statements)?;
    let mut target = LocalScript {
        args,
        script: &script,
        session,
        saved_session,
        output,
        results: Arc::default(),
        job_count: 0,
    };
    init.iter().chain([&script]).try_for_each(|part| {
        target.script = part;
        Runner::default().run(&part.statements, &mut target)
    })
}

/// A script that runs in this process.
struct LocalScript<'a> {
    args: &'a SqlArgs,
    script: &'a Script,
    session: Session,
    saved_session: Option<SessionFile>,
    output: Option<(PathBuf, Format)>,
    results: Arc<Results>,
    job_count: usize,
}

impl Target for LocalScript<'_> {
    type Error = Failure;

    fn execute(&mut self, _: usize, statement: &Spanned<Statement>) -> Result<Option<RunningJob>, Failure> {
        let Self { args, script, session, saved_session, output, results, job_count } = self;
        match display_settings(args, output.as_ref(), session.config()) {
            None => session.collect_into(None),
            Some(settings) if settings.shows_changelog => session.collect_into(Some(results.clone())),
            Some(_) => session.collect_final_rows_into(results.clone()),
        }

        if let Some(saved_session) = saved_session {
            saved_session.begin(&statement.node, session)?;
        }
        let result = session.execute(&statement.node);
        for warning in session.take_warnings() {
            relay_warning!("{warning}");
        }
        let notes = session.take_notes();
        if !args.quiet {
            print_notes(&notes);
        }
        // Check the result only after printing the notes, which may explain why the statement is rejected.
        let result = result.map_err(|error| script.rejection(error, statement, session))?;
        if let Some(saved_session) = saved_session {
            saved_session.end(&statement.node, &script.source(statement), &result, session)?;
        }

        match result {
            StatementResult::Ok(message) => print_status(args, &message),
            StatementResult::Text(text) if args.format == Some(Format::Arrow) => {
                print_as_arrow(&["result".to_owned()], &[vec![text]])?;
            }
            StatementResult::Table { columns, rows } if args.format == Some(Format::Arrow) => {
                print_as_arrow(&columns, &rows)?;
            }
            StatementResult::Text(text) => print(&format!("{text}\n"))?,
            StatementResult::Table { columns, rows } => {
                print(&format_listing(&columns, &rows, args.format))?;
            }
            StatementResult::Job(job) if job.analyzes => {
                print(&explain_analyze::run_locally(*job, session.config(), args.quiet, &|| false)?)?;
            }
            StatementResult::Job(job) => {
                *job_count += 1;
                if *job_count > 1 && args.from_checkpoint.is_some() {
                    return Err(Failure::usage(
                        "--from-checkpoint requires a script with one job; put its INSERTs into one \
                         EXECUTE STATEMENT SET",
                    ));
                }
                let restore_path = args.from_checkpoint.clone().or(session.config().job().recovery_path);
                run_job(args, *job, session.config(), restore_path, results, output.as_ref())?;
                if let Some(saved_session) = saved_session {
                    saved_session.add_created_table(&statement.node, session)?;
                }
            }
        }
        Ok(None)
    }

    /// A local job has finished when its statement returns.
    fn wait(&mut self, _: &str) -> Result<(), Failure> {
        Ok(())
    }

    fn is_cancelled(&self) -> bool {
        streamkeeper_node::interrupt::is_interrupted()
    }

    fn to_error(&self, error: SqlError) -> Failure {
        self.script.to_failure(&error)
    }
}

/// The result's output file and format.
fn output_file(
    args: &SqlArgs,
    statements: &[Spanned<Statement>],
) -> Result<Option<(PathBuf, Format)>, Failure> {
    let Some(path) = &args.output else { return Ok(None) };
    let queries = statements.iter().filter(|statement| matches!(statement.node, Statement::Query(_))).count();
    if queries != 1 {
        return Err(Failure::usage(format!(
            "--output requires exactly one SELECT, but the script has {queries}: run each one separately"
        )));
    }
    let format = match args.format {
        Some(format) => format,
        None => result_file::format_from_extension(path).map_err(Failure::usage)?.unwrap_or(Format::Table),
    };
    Ok(Some((path.clone(), format)))
}

/// The display settings, or `None` for the print connector's format.
fn display_settings(args: &SqlArgs, output: Option<&(PathBuf, Format)>, config: &Config) -> Option<Settings> {
    match output {
        Some((_, format)) => {
            let escapes_formulas = args.format != Some(Format::Csv);
            Some(Settings { escapes_formulas, ..Settings::new(*format, None, config) })
        }
        None => terminal::settings(args.format, config),
    }
}

fn run_job(
    args: &SqlArgs,
    planned: PlannedJob,
    config: &Config,
    restore_path: Option<PathBuf>,
    results: &Results,
    output: Option<&(PathBuf, Format)>,
) -> Result<(), Failure> {
    let started = Instant::now();
    let query = planned.query.as_ref();
    let is_query = query.is_some();
    let display = query.and_then(|query| Some((query, display_settings(args, output, config)?)));

    if query.is_some_and(|query| query.changelog && query.bounded) && display.is_none() && !args.quiet {
        print_message(
            "The rows are a changelog, such as +I[…]. --format csv, json or table shows the final \
             rows, and --output FILE writes them",
        );
    }

    let mut output_file = None;
    let limit = query.and_then(|query| query.limit);
    let mut config = config.clone();
    if let Some((query, settings)) = &display {
        let out = match output {
            Some((path, _)) => {
                let (created, out) = create_output_file(args, &planned, path, !query.bounded)?;
                output_file = Some(created);
                out
            }
            None => terminal::output(),
        };
        results.begin(query, settings, out).map_err(Failure::usage)?;
        // Disable restarts, because a restart would print duplicate rows.
        set(&mut config, "restart-strategy.type", "none")?;
    }

    let displays_rows = display.is_some();
    if let Some(path) = &restore_path {
        print_status(args, &format!("Resuming from {}", path.display()));
    }
    let (name, job) = start_job(planned, &config, restore_path.as_deref(), args.quiet)?;
    if !args.quiet && !displays_rows {
        progress::print_tasks(&name, &job.vertices());
    }

    let is_limit_reached =
        || limit.is_some_and(|limit| JobTotals::from_vertices(&job.vertices()).rows_out >= limit);
    let has_enough_rows = || (displays_rows && results.needs_no_more_rows()) || is_limit_reached();
    progress::wait_with_progress(&job, args.quiet, has_enough_rows);
    let has_enough_rows = has_enough_rows();

    let elapsed = started.elapsed();
    let usage = Usage::now();
    if !args.quiet && !displays_rows {
        progress::print_summary(&name, &job, elapsed, usage);
    }
    if displays_rows {
        warn_about_dropped_rows(&job);
    }
    if let Some(path) = &args.report {
        append_report(path, &name, &job, elapsed, usage)
            .map_err(|e| Failure::job(format!("cannot write the report {}: {e}", path.display())))?;
    }

    let checkpoints = job.checkpoints().map(Path::to_path_buf);
    let outcome = job.wait();
    let is_complete = match &outcome {
        Ok(JobStatus::Finished) => true,
        Ok(JobStatus::Canceled) => has_enough_rows,
        _ => false,
    };
    // Delete a completed query's checkpoints, because they will never be restored.
    if is_query
        && is_complete
        && let Some(checkpoints) = checkpoints
    {
        remove_checkpoints(&checkpoints);
    }
    match outcome {
        Ok(_) if is_complete => {
            results.finish().map_err(Failure::job)?;
            output_file
                .map_or(Ok(()), OutputFile::commit)
                .map_err(|e| Failure::job(format!("cannot write the result: {e}")))
        }
        Ok(JobStatus::Canceled) => Err(Failure::new(format!("Job {name} was cancelled"), 1)),
        Ok(status) => Err(Failure::job(format!("job {name} ended as {status:?}"))),
        Err(error) => Err(job_failure(&name, &error)),
    }
}

/// Creates the `--output` file, unless that would overwrite an input of this command.
fn create_output_file(
    args: &SqlArgs,
    planned: &PlannedJob,
    path: &Path,
    is_streaming: bool,
) -> Result<(OutputFile, Box<dyn Write + Send>), Failure> {
    let mut inputs = planned.input_paths().iter().chain(&args.file).chain(&args.init);
    if inputs.any(|input| result_file::overwrites_input(path, input)) {
        return Err(Failure::usage(format!(
            "--output would overwrite {}, which this command reads: write to another file, \
             outside the queried directories and patterns",
            path.display()
        )));
    }

    OutputFile::create(path, is_streaming)
        .map_err(|e| Failure::usage(format!("cannot write {}: {e}", path.display())))
}

/// Warns about late and malformed records, which the result alone does not reveal.
fn warn_about_dropped_rows(job: &JobHandle) {
    let mut late = 0;
    let mut malformed = 0;
    for metrics in job.vertices().iter().flat_map(|vertex| &vertex.subtasks) {
        late += metrics.num_late_records_dropped.get();
        malformed += metrics.num_records_in_errors.get();
    }
    if late > 0 {
        warn!(Limit(Limit::LateRows), "{late} late rows were dropped");
    }
    if malformed > 0 {
        warn!(
            Chosen(OptIn::IgnoreParseErrors),
            "{malformed} malformed fields or records were set to NULL or skipped"
        );
    }
}

fn job_failure(name: &str, error: &Error) -> Failure {
    Failure::job(format!("job {name} failed in {error}"))
}

fn append_report(
    path: &std::path::Path,
    name: &str,
    job: &JobHandle,
    elapsed: Duration,
    usage: Usage,
) -> std::io::Result<()> {
    let vertices = job.vertices();
    let totals = JobTotals::from_vertices(&vertices);
    let first_rows =
        vertices.iter().flat_map(|v| &v.subtasks).map(|m| m.first_row_at.get()).filter(|at| *at > 0);
    let first_row = first_rows.min().zip(process_start_ms()).map(|(row, start)| row - start);
    let tasks: Vec<serde_json::Value> = vertices.iter().map(task_report).collect();

    let line = serde_json::json!({
        "job": name,
        "status": format!("{:?}", job.status()),
        "wall_s": elapsed.as_secs_f64(),
        "cpu_s": usage.cpu_s,
        "peak_bytes": usage.peak_bytes,
        "rows_in": totals.rows_in,
        "rows_out": totals.rows_out,
        "first_row_after_start_ms": first_row,
        "checkpoints": job.metrics().number_of_completed_checkpoints.get(),
        "tasks": tasks,
    });
    let mut file = std::fs::File::options().create(true).append(true).open(path)?;
    writeln!(file, "{line}")
}

/// A task's name and the metrics of its subtasks, for `--report`.
fn task_report(vertex: &VertexProgress) -> serde_json::Value {
    let mut subtasks = Vec::new();
    for metrics in &vertex.subtasks {
        let fields = metrics.snapshot().map(|(name, value)| (name.into(), value.into()));
        subtasks.push(serde_json::Value::Object(fields.into_iter().collect()));
    }
    serde_json::json!({ "name": vertex.name, "subtasks": subtasks })
}

fn print_status(args: &SqlArgs, message: &str) {
    if !args.quiet && !message.is_empty() && std::io::stderr().is_terminal() {
        print_message(message);
    }
}
