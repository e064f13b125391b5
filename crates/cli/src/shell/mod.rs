//! The interactive shell of `streamkeeper sql`, which runs statements locally or on a cluster.
//!
//! - `commands`: the shell's own commands. Statement splitting and completion are in `streamkeeper_node::sql`
//! - `terminal`, `history`: line editing and history
//! - `jobs`: local jobs; `query`: live display of results
//!
//! Invariant: a failing statement never ends the shell. It exits only on request, or when the terminal
//! closes.

mod commands;
mod history;
mod jobs;
mod query;
mod terminal;

use std::cell::RefCell;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use streamkeeper_connector_api::collect::RowConsumer;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_node::sql::runner::{JobConstraints, Runner, RunningJob, Target, later_jobs};
use streamkeeper_node::sql::statements::{CompleteStatement, ResultLayout, split};
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Dialect, ShowKind, Spanned, Statement, portable_text};

use self::commands::{COMMANDS, Command, parse_command, parse_command_line};
use self::history::History;
use self::jobs::{Jobs, status_phrase};
use self::terminal::{Interrupt, PromptResult, Terminal};
use crate::Failure;
use crate::commands::cluster::{RemoteCluster, describe_submission, job_ids};
use crate::commands::sql_args::{SqlArgs, configuration};
use crate::commands::{explain_analyze, session_file};
use crate::local_job::start_job;
use crate::output::results::file::format_from_extension;
use crate::output::results::grid::table;
use crate::output::results::{Format, Results, Settings};
use crate::output::screen::{print_message, print_notes};
use crate::output::{print, print_as_arrow, print_verbatim, progress, screen};
use crate::script::{DIALECT_HINT, Script, read_script};

const PROMPT: &str = "SQL> ";
const CONTINUATION_PROMPT: &str = "  -> ";

/// Maximum size of a typed statement. Longer ones belong in a script.
const MAX_INPUT_BYTES: usize = 1 << 20;

/// Maximum nesting depth of SOURCE commands.
const MAX_SOURCE_DEPTH: usize = 16;

/// Whether the shell continues after a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ShellFlow {
    Continue,
    /// Exit the shell.
    Exit,
}

/// The shell, with its session state.
struct Shell {
    session: Rc<RefCell<Session>>,
    /// The cluster that runs the jobs, or `None` if they run in this process.
    cluster: Option<RemoteCluster>,
    jobs: Jobs,
    /// Runs the script, or the input of one prompt.
    runner: Runner,
    /// The checkpoint from which the first job restores.
    restore_path: Option<PathBuf>,
    /// The terminal, or `None` if the shell is not interactive.
    terminal: Option<Terminal>,
    interrupt: Interrupt,
    /// The output format, if the user has chosen one.
    format: Option<Format>,
    /// The file to which results are redirected, if any.
    output: Option<Output>,
    /// The current nesting depth of SOURCE commands.
    source_depth: usize,
    /// Whether the user has been warned that exiting cancels running jobs.
    exit_warning_shown: bool,
}

/// A file to which results are redirected.
struct Output {
    path: PathBuf,
    file: File,
    /// The format that the file's extension implies.
    format: Option<Format>,
    /// Whether a result has been written to the file.
    has_result: bool,
}

/// Consecutive SQL statements of the shell's input.
struct SqlStatements<'a> {
    shell: &'a mut Shell,
    layout: ResultLayout,
    source: &'a dyn Fn(&Spanned<Statement>) -> String,
    reject: &'a dyn Fn(SqlError) -> Failure,
    /// The statements, until the first of their jobs has been submitted. That checks the claims of all of them.
    unchecked: &'a [Spanned<Statement>],
}

impl SqlStatements<'_> {
    fn run(mut self) -> Result<(), Failure> {
        let mut runner = std::mem::take(&mut self.shell.runner);
        runner.run(self.unchecked, &mut self)?;
        self.shell.runner = runner;
        Ok(())
    }
}

impl Target for SqlStatements<'_> {
    type Error = Failure;

    fn execute(
        &mut self,
        index: usize,
        statement: &Spanned<Statement>,
    ) -> Result<Option<RunningJob>, Failure> {
        let (source, later) = (self.source, self.unchecked.get(index + 1..).unwrap_or_default());
        let later_specs = |session: &Session| later_jobs(session.fork(), later, source);
        let job = self.shell.execute_statement(
            &statement.node,
            &source(statement),
            self.layout,
            &later_specs,
            self.reject,
        )?;
        if job.is_some() {
            self.unchecked = &[];
        }
        Ok(job)
    }

    fn wait(&mut self, job: &str) -> Result<(), Failure> {
        self.shell.cluster.as_ref().map_or(Ok(()), |cluster| cluster.wait(job, false))
    }

    fn is_cancelled(&self) -> bool {
        self.shell.interrupt.is_pressed()
    }

    fn to_error(&self, error: SqlError) -> Failure {
        (self.reject)(error)
    }
}

/// Runs statements as they are typed, or those of a script.
pub(crate) fn run(args: &SqlArgs, is_interactive: bool) -> Result<(), Failure> {
    let mut session = crate::script::script_session(configuration(args)?, args.file.as_deref());
    let interrupt = Interrupt::watch().map_err(Failure::job)?;
    session.set_interrupt(interrupt.flag());
    let connect = |address: &String| RemoteCluster::new(address, &mut session, interrupt.flag());
    let cluster = args.jobmanager.as_ref().map(connect).transpose()?;
    session_file::register_tables(&args.table, &mut session)?;
    let session = Rc::new(RefCell::new(session));
    let mut shell = Shell {
        session: session.clone(),
        cluster,
        jobs: Jobs::default(),
        runner: Runner::default(),
        restore_path: args.from_checkpoint.clone(),
        terminal: None,
        interrupt,
        format: args.format,
        output: None,
        source_depth: 0,
        exit_warning_shown: false,
    };

    if let Some(path) = &args.output {
        shell.run_command(Command::Output(Some(path.display().to_string())))?;
    }
    if let Some(path) = &args.init {
        let Script { text, name, .. } = Script::init(path, shell.dialect())?;
        shell.execute(&text, name.as_deref())?;
    }

    if args.parameters.is_some() {
        let script = args.script(shell.dialect())?;
        let source = |statement: &Spanned<Statement>| script.source(statement);
        let reject = |error: SqlError| script.to_failure(&error);
        let statements = SqlStatements {
            shell: &mut shell,
            layout: ResultLayout::Usual,
            source: &source,
            reject: &reject,
            unchecked: &script.statements,
        };
        return statements.run();
    }
    if !is_interactive {
        let (text, name) = read_script(args.file.as_deref(), args.execute.as_deref())?;
        return shell.execute(&text, name.as_deref()).map(drop);
    }

    let history = args.history.clone().or_else(History::default_path);
    let (terminal, history_error) = Terminal::open(session, history).map_err(Failure::job)?;
    shell.terminal = Some(terminal);
    if !args.quiet {
        let version = env!("CARGO_PKG_VERSION");
        let cluster_note =
            args.jobmanager.as_ref().map_or_else(String::new, |address| format!(" on {address}"));
        print_message(&format!(
            "Streamkeeper {version}{cluster_note}. Statements end with ; and TAB completes. HELP; lists commands, QUIT; leaves."
        ));
    }
    history_error.into_iter().for_each(|history_error| print_message(&history_error));
    shell.run_prompt_loop();
    Ok(())
}

impl Shell {
    fn dialect(&self) -> Dialect {
        streamkeeper_sql::config::dialect(self.session.borrow().config())
    }

    /// Reads and executes input until the user exits.
    fn run_prompt_loop(&mut self) {
        let mut input = String::new();
        loop {
            self.jobs.take_new_messages().iter().for_each(|message| print_message(message));
            let prompt = if input.is_empty() { PROMPT } else { CONTINUATION_PROMPT };
            let Some(terminal) = &mut self.terminal else { return };
            let flow = match terminal.read_line(prompt, &input) {
                PromptResult::Interrupted => {
                    input.clear();
                    continue;
                }
                PromptResult::End => self.request_exit(),
                PromptResult::Text(line) => {
                    input.push_str(&line);
                    match self.execute_if_complete(&mut input) {
                        Some(flow) => flow,
                        None => continue,
                    }
                }
            };
            input.clear();
            if flow == ShellFlow::Exit {
                return;
            }
        }
    }

    /// Executes the input if it is complete. Returns `None` if more is needed.
    fn execute_if_complete(&mut self, input: &mut String) -> Option<ShellFlow> {
        if input.len() > MAX_INPUT_BYTES {
            print_message(&format!(
                "error: the input is longer than {} MiB; put it into a file and SOURCE it",
                MAX_INPUT_BYTES >> 20
            ));
            return Some(ShellFlow::Continue);
        }

        let shell_command = parse_command_line(input);
        if shell_command.is_none() && split(input).1.is_some() {
            input.push('\n');
            return None;
        }
        let history_error =
            self.terminal.as_mut().and_then(|terminal| terminal.add_to_history(input.trim_end()));
        history_error.into_iter().for_each(|history_error| print_message(&history_error));

        self.interrupt.clear();
        self.runner = Runner::default();
        let result = match shell_command {
            Some(command) => command.map_err(Failure::usage).and_then(|command| self.run_command(command)),
            None => self.execute(input, None),
        };
        if self.interrupt.is_pressed() {
            screen::clear_line();
        }
        Some(result.unwrap_or_else(|failure| {
            print_message(&failure.message);
            ShellFlow::Continue
        }))
    }

    /// Executes the complete statements in order, until one fails. The last statement of a `file` needs no
    /// `;`.
    fn execute(&mut self, text: &str, file: Option<&str>) -> Result<ShellFlow, Failure> {
        let (mut parts, rest) = split(text);
        if let Some(start) = rest {
            parts.push(CompleteStatement { start, end: text.len(), shape: ResultLayout::Usual });
        }

        // Parse consecutive SQL statements together, so that a syntax error rejects all of them.
        let command_of = |part: &CompleteStatement| parse_command(&text[part.start..part.end]);
        let is_usual_sql =
            |part: &CompleteStatement| part.shape == ResultLayout::Usual && command_of(part).is_none();
        for group in parts.chunk_by(|first, second| is_usual_sql(first) && is_usual_sql(second)) {
            let (Some(first), Some(last)) = (group.first(), group.last()) else { continue };
            let flow = match command_of(first) {
                Some(_) if self.interrupt.is_pressed() => {
                    return Err(Failure::usage("interrupted; the statements that follow were not executed"));
                }
                Some(command) => self.run_command(command.map_err(Failure::usage)?)?,
                None => {
                    // Pad the statements to their original position, so that error locations are correct.
                    let padded = blank_out(&text[..first.start]) + &text[first.start..last.end];
                    let source = |statement: &Spanned<Statement>| {
                        portable_text(&statement.node, padded.get(statement.span.clone()).unwrap_or_default())
                    };
                    let reject = |error: SqlError| Failure::sql(&error, text, file);
                    let statements = DIALECT_HINT.parse(&padded, self.dialect(), None).map_err(reject)?;
                    SqlStatements {
                        shell: self,
                        layout: first.shape,
                        source: &source,
                        reject: &reject,
                        unchecked: &statements,
                    }
                    .run()?;
                    ShellFlow::Continue
                }
            };
            if flow == ShellFlow::Exit {
                return Ok(flow);
            }
        }
        Ok(ShellFlow::Continue)
    }

    /// Executes a shell command.
    fn run_command(&mut self, command: Command) -> Result<ShellFlow, Failure> {
        match command {
            Command::Help => {
                let lines = COMMANDS.iter().map(|(name, description)| format!("  {name:36} {description}\n"));
                self.show(&lines.collect::<String>())?;
            }
            Command::Quit => return Ok(self.request_exit()),
            Command::Clear if self.terminal.is_some() => print_verbatim("\x1b[H\x1b[2J\x1b[3J")?,
            Command::Clear => {}
            Command::Source(file) => {
                if self.source_depth == MAX_SOURCE_DEPTH {
                    return Err(Failure::usage(format!(
                        "SOURCE is nested more than {MAX_SOURCE_DEPTH} files deep"
                    )));
                }
                let (text, name) = read_script(Some(Path::new(&file)), None)?;
                self.source_depth += 1;
                let result = self.execute(&text, name.as_deref());
                self.source_depth -= 1;
                return result;
            }
            Command::Chart => {
                self.format = (self.format != Some(Format::Chart)).then_some(Format::Chart);
            }
            Command::Output(None) => self.output = None,
            Command::Output(Some(path)) => {
                let format = format_from_extension(Path::new(&path)).map_err(Failure::usage)?;
                let file = File::create(&path)
                    .map_err(|error| Failure::usage(format!("cannot write {path}: {error}")))?;
                self.output = Some(Output { path: PathBuf::from(path), file, format, has_result: false });
            }
            Command::Sql(statement) => return self.execute(&statement, None),
        }
        Ok(ShellFlow::Continue)
    }

    /// Decides whether the shell exits. If jobs are running, the first attempt only warns.
    fn request_exit(&mut self) -> ShellFlow {
        let running = self.jobs.running_count();
        if running == 0 || std::mem::replace(&mut self.exit_warning_shown, true) || self.terminal.is_none() {
            return ShellFlow::Exit;
        }
        let jobs =
            if running == 1 { "a job is running".to_owned() } else { format!("{running} jobs are running") };
        print_message(&format!(
            "{jobs} in this shell and would end with it: see SHOW JOBS; or quit again to exit anyway"
        ));
        ShellFlow::Continue
    }

    /// Writes a text result to the output file if its format allows that, or else to standard output.
    fn show(&mut self, text: &str) -> Result<(), Failure> {
        match &mut self.output {
            Some(Output { path, file, format, .. }) if !format.is_some_and(Format::holds_single_result) => {
                file.write_all(text.as_bytes())
                    .map_err(|error| Failure::job(format!("cannot write {}: {error}", path.display())))
            }
            // Text would corrupt the Arrow streams on standard output.
            _ if self.format == Some(Format::Arrow) => {
                print_message(text.trim_end());
                Ok(())
            }
            _ if self.terminal.is_some() => print(text),
            _ => print_verbatim(text),
        }
    }

    /// Executes a statement. Returns the job that it leaves running on the cluster, if any.
    fn execute_statement(
        &mut self,
        statement: &Statement,
        source: &str,
        layout: ResultLayout,
        later_specs: &dyn Fn(&Session) -> Vec<JobSpec>,
        reject: &dyn Fn(SqlError) -> Failure,
    ) -> Result<Option<RunningJob>, Failure> {
        self.exit_warning_shown = false;
        let session = self.session.clone();
        let mut session = session.borrow_mut();

        let results = matches!(statement, Statement::Query(_)).then(Arc::<Results>::default);
        let consumer = results.clone().map(|results| results as Arc<dyn RowConsumer>);
        let wants_changes =
            || Settings::new(self.result_format(layout), None, session.config()).shows_changelog;
        match consumer {
            // Collect only the final rows if the query runs locally. A cluster plans the query itself.
            Some(consumer) if self.cluster.is_none() && !wants_changes() => {
                session.collect_final_rows_into(consumer);
            }
            consumer => session.collect_into(consumer),
        }

        let reject = |error, session: &Session| reject(DIALECT_HINT.explain(error, session, source));
        let result = match statement {
            Statement::Show(show) if show.kind == ShowKind::Jobs => return self.show_jobs().map(|()| None),
            Statement::StopJob { id, savepoint, drain } => {
                return self.stop_job(id, *savepoint || *drain).map(|()| None);
            }
            _ => match &self.cluster {
                Some(cluster) => {
                    // A failed statement leaves its changes unstored.
                    cluster.discard_changes();
                    if !matches!(statement, Statement::Set(_) | Statement::Reset(_)) {
                        cluster.load_catalog(&mut session)?;
                    }
                    cluster.execute(statement, source, &mut session, &reject)
                }
                None => session.execute(statement).map_err(|error| reject(error, &session)),
            },
        };

        for warning in session.take_warnings() {
            relay_warning!("{warning}");
        }
        print_notes(&session.take_notes());
        session.collect_into(None);

        let result = match (result?, &self.cluster) {
            (StatementResult::Job(job), Some(cluster)) if job.write().is_some() => {
                StatementResult::Ok(cluster.write(*job, source, &session)?.message)
            }
            (StatementResult::Job(job), Some(cluster)) if results.is_none() && !job.analyzes => {
                let constraints = JobConstraints::of(&job, &session);
                let name = job.name.clone();
                let response = cluster.submit(
                    *job,
                    (statement, source),
                    &session,
                    None,
                    later_specs(&session),
                    false,
                )?;
                self.show(&describe_submission(&response, &name))?;
                return Ok(Some(RunningJob { id: response.jobid, constraints }));
            }
            (result, Some(cluster)) => cluster.store_changes(&session).map(|_| result)?,
            (result, None) => result,
        };
        let shown = match result {
            StatementResult::Ok(message) => {
                if self.terminal.is_some() {
                    print_message(&message);
                }
                Ok(())
            }
            StatementResult::Text(text) if self.format == Some(Format::Arrow) => {
                print_as_arrow(&["result".to_owned()], &[vec![text]])
            }
            StatementResult::Table { columns, rows } if self.format == Some(Format::Arrow) => {
                print_as_arrow(&columns, &rows)
            }
            StatementResult::Text(text) => self.show(&format!("{text}\n")),
            StatementResult::Table { columns, rows } => self.show(&table(&columns, &rows)),
            StatementResult::Job(job) if job.analyzes => {
                let pressed = self.interrupt.flag();
                let should_stop = || pressed.load(Ordering::Relaxed);
                let text = match &self.cluster {
                    Some(cluster) => cluster.analyze(*job, source, &session, &should_stop)?,
                    None => explain_analyze::run_locally(
                        *job,
                        session.config(),
                        self.terminal.is_none(),
                        &should_stop,
                    )?,
                };
                self.show(&text)
            }
            StatementResult::Job(job) => match results {
                Some(results) => self.query(*job, &session, source, layout, &results),
                None => self.insert(*job, &session),
            },
        };
        shown.map(|()| None)
    }

    /// Runs an INSERT job in this process. Waits for it unless `table.dml-sync` is false.
    fn insert(&mut self, planned: PlannedJob, session: &Session) -> Result<(), Failure> {
        let config = session.config();
        let started_at = SystemTime::now();
        let restore_path = self.restore_path.take().or(config.job().recovery_path);
        let (name, job) = start_job(planned, config, restore_path.as_deref(), false)?;
        if config.get("table.dml-sync") == Some("false") {
            let id = self.jobs.add_running(name.clone(), job);
            return self.show(&format!("Job {name} is running with id {id}\n"));
        }

        progress::wait_with_progress(&job, self.terminal.is_none(), || self.interrupt.is_pressed());
        let rows: u64 = progress::JobTotals::from_vertices(&job.vertices()).rows_out;
        let result = job.wait();
        self.jobs.add_ended(name.clone(), started_at, &result);
        match result {
            Ok(status) => {
                print_message(&format!(
                    "Job {name} {}: {} rows written",
                    status_phrase(status),
                    crate::output::numbers::count(rows)
                ));
                Ok(())
            }
            Err(error) => Err(Failure::job(format!("job {name} failed in {error}"))),
        }
    }

    fn job_rows(&self) -> Result<Vec<[String; 4]>, Failure> {
        self.cluster.as_ref().map_or_else(|| Ok(self.jobs.rows()), RemoteCluster::job_rows)
    }

    fn show_jobs(&mut self) -> Result<(), Failure> {
        let rows: Vec<Vec<String>> = self.job_rows()?.into_iter().map(Vec::from).collect();
        let columns = ["job id", "job name", "status", "start time"].map(str::to_owned);
        if self.format == Some(Format::Arrow) {
            return print_as_arrow(&columns, &rows);
        }
        self.show(&table(&columns, &rows))
    }

    fn stop_job(&mut self, id: &str, with_savepoint: bool) -> Result<(), Failure> {
        if with_savepoint {
            return Err(Failure::usage(
                "STOP JOB cancels a job immediately; to take a savepoint, use `streamkeeper stop`",
            ));
        }

        let jobs = self.job_rows()?.into_iter().map(|[id, name, state, _]| (id, state, name));
        let missing =
            || Failure::usage(format!("no job has the name or id `{id}`; SHOW JOBS; lists the jobs"));
        let id = job_ids::unique_match(id, jobs)?.ok_or_else(missing)?;
        match &self.cluster {
            Some(cluster) => {
                cluster.cancel(&id)?;
                print_message(&format!("Job {id} is being cancelled"));
            }
            None => self.jobs.stop(&id),
        }
        Ok(())
    }
}

/// Replaces every character except newlines with a space.
fn blank_out(text: &str) -> String {
    text.chars().map(|c| if c == '\n' { '\n' } else { ' ' }).collect()
}
