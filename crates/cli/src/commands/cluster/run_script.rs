//! Runs the script of `streamkeeper run` on a cluster.
//!
//! Consecutive definitions are stored in one transaction, before the next other statement or at the script's
//! end. Materialized tables that change together therefore switch together.

use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::json;
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_node::sql::runner::{JobConstraints, Runner, RunningJob, Target, later_jobs};
use streamkeeper_sql::config::dialect;
use streamkeeper_sql::session::{PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Spanned, Statement};
use streamkeeper_text::one_line;

use super::client::Client;
use super::remote::RemoteCluster;
use super::script_args::ScriptArgs;
use super::submit::{describe_submission, reject_queries, wait_for_job};
use crate::Failure;
use crate::output::print;
use crate::output::results::grid::table;
use crate::output::screen::print_notes;
use crate::script::Script;

/// The options of `run` that concern a script's jobs.
pub(super) struct ScriptOptions {
    pub(super) job_id: Option<String>,
    /// Whether `--from-savepoint` is given.
    pub(super) restores: bool,
    pub(super) detached: bool,
    pub(super) json: bool,
}

impl ScriptOptions {
    /// Fails if an option applies to a single job, and the script has more.
    fn check_job_count(&self, job_count: usize) -> Result<(), Failure> {
        let options = [("--job-id", self.job_id.is_some()), ("--from-savepoint", self.restores)];
        match options.iter().find(|(_, is_given)| *is_given && job_count > 1) {
            None => Ok(()),
            Some((option, _)) => Err(Failure::usage(format!(
                "{option} requires a script with one job; put its INSERTs into one EXECUTE STATEMENT SET"
            ))),
        }
    }
}

/// Runs the script with this text and name, after the initialization script of `args`.
pub(super) fn run_script(
    client: &Client,
    mut session: Session,
    args: &ScriptArgs,
    source: (String, Option<String>),
    options: &ScriptOptions,
) -> Result<(), Failure> {
    let interrupted = streamkeeper_node::interrupt::defer_signal()
        .map_err(|error| Failure::job(format!("cannot install a Ctrl-C handler: {error}")))?;
    let cluster =
        RemoteCluster::with_client(client.clone().with_interrupt_flag(interrupted.clone()), &mut session)?;

    let init = args.init(&session)?;
    let first_dialect = init.as_ref().and_then(Script::last_dialect).unwrap_or(dialect(session.config()));
    let script = Script::parse(source, first_dialect, None)?;
    if script.statements.is_empty() {
        return Err(Failure::usage("the script has no statement: there is nothing to run"));
    }
    reject_queries(&script)?;
    options.check_job_count(session.job_statements(&script.statements).len())?;

    let mut runner = Runner::default();
    let mut target = ClusterScript {
        script: &script,
        session,
        cluster,
        options,
        interrupted: &interrupted,
        job_count: 0,
        previous: StatementKind::Insert,
    };
    let result = init.iter().chain([&script]).try_for_each(|part| {
        target.script = part;
        runner.run(&part.statements, &mut target)
    });
    // The definitions before a failed statement take effect too.
    target.store_changes()?;
    result?;

    // From here on, a signal terminates this process, and leaves the jobs running.
    if interrupted.swap(true, Ordering::Relaxed) || options.detached {
        return Ok(());
    }
    runner.running_jobs().try_for_each(|job| wait_for_job(client, job, options.json))
}

struct ClusterScript<'a> {
    script: &'a Script,
    session: Session,
    cluster: RemoteCluster,
    options: &'a ScriptOptions,
    interrupted: &'a AtomicBool,
    job_count: usize,
    /// The kind of the last statement that has used the catalog.
    previous: StatementKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StatementKind {
    /// Its catalog changes stay unstored while more definitions follow.
    Definition,
    /// An INSERT or a statement set, which does not change the catalog.
    Insert,
    Other,
}

impl ClusterScript<'_> {
    fn store_changes(&self) -> Result<(), Failure> {
        if !self.cluster.store_changes(&self.session)? || self.options.json {
            return Ok(());
        }
        for (database, name) in self.session.table_jobs().keys() {
            print(&format!(
                "The cluster maintains the materialized table {}\n",
                one_line(&format!("{database}.{name}"))
            ))?;
        }
        Ok(())
    }

    /// Stores and loads the catalog as far as `statement` needs it. Returns the statement's kind.
    fn prepare_catalog(&mut self, statement: &Spanned<Statement>) -> Result<StatementKind, Failure> {
        let starts_job = !self.session.job_statements(std::slice::from_ref(statement)).is_empty();
        let is_insert = match statement.node {
            Statement::Set(_) | Statement::Reset(_) => return Ok(StatementKind::Definition),
            Statement::CreateTable(_) => false,
            Statement::BeginStatementSet => true,
            _ => starts_job,
        };
        // An INSERT keeps the script's own definitions, because the cluster returns their secrets encrypted.
        let keeps_catalog = is_insert && self.previous != StatementKind::Other;
        if !keeps_catalog {
            self.cluster.load_catalog(&mut self.session)?;
        }

        let kind = if keeps_catalog {
            StatementKind::Insert
        } else if self.session.only_defines(&statement.node) {
            StatementKind::Definition
        } else {
            StatementKind::Other
        };
        if std::mem::replace(&mut self.previous, kind) == StatementKind::Definition
            && kind != StatementKind::Definition
        {
            self.store_changes()?;
        }
        if kind == StatementKind::Other {
            self.cluster.load_catalog(&mut self.session)?;
        }
        Ok(kind)
    }

    fn submit(&mut self, job: PlannedJob, index: usize, source: &str) -> Result<RunningJob, Failure> {
        let ScriptOptions { job_id, detached, json, .. } = self.options;
        self.job_count += 1;
        self.options.check_job_count(self.job_count).inspect_err(|_| self.cluster.discard_changes())?;

        let constraints = JobConstraints::of(&job, &self.session);
        let name = job.name.clone();
        let (statement, later) = (&self.script.statements[index].node, &self.script.statements[index + 1..]);
        let later = if self.job_count == 1 { later } else { &[] };
        let later_specs = later_jobs(self.session.fork(), later, &|statement| self.script.source(statement));
        let response = self.cluster.submit(
            job,
            (statement, source),
            &self.session,
            job_id.clone(),
            later_specs,
            *json,
        )?;
        print(&if *json { format!("{}\n", json!(response)) } else { describe_submission(&response, &name) })?;
        Ok(RunningJob {
            id: response.jobid,
            constraints: if *detached { constraints.detached() } else { constraints },
        })
    }
}

impl Target for ClusterScript<'_> {
    type Error = Failure;

    fn execute(
        &mut self,
        index: usize,
        statement: &Spanned<Statement>,
    ) -> Result<Option<RunningJob>, Failure> {
        let only_defines = self.prepare_catalog(statement)? == StatementKind::Definition;
        let source = self.script.source(statement);
        let reject = |error, session: &Session| self.script.rejection(error, statement, session);
        let result = self.cluster.execute(&statement.node, &source, &mut self.session, &reject);
        for warning in self.session.take_warnings() {
            relay_warning!("{warning}");
        }
        print_notes(&self.session.take_notes());
        if result.is_err() && !only_defines {
            self.cluster.discard_changes();
        }

        match result? {
            StatementResult::Job(job) if job.write().is_some() => {
                let summary = self.cluster.write(*job, &source, &self.session)?;
                let text = if self.options.json { json!(summary).to_string() } else { summary.message };
                print(&format!("{text}\n"))?;
            }
            StatementResult::Job(job) => return self.submit(*job, index, &source).map(Some),
            StatementResult::Table { columns, rows } => print(&table(&columns, &rows))?,
            StatementResult::Text(text) => print(&format!("{text}\n"))?,
            StatementResult::Ok(_) => {}
        }
        if !only_defines {
            self.store_changes()?;
        }
        Ok(None)
    }

    fn wait(&mut self, job: &str) -> Result<(), Failure> {
        self.cluster.wait(job, self.options.json)
    }

    fn is_cancelled(&self) -> bool {
        self.interrupted.load(Ordering::Relaxed)
    }

    fn to_error(&self, error: SqlError) -> Failure {
        self.script.to_failure(&error)
    }
}
