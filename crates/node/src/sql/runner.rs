//! Runs the statements of a script, for `streamkeeper sql`, `streamkeeper run` and the web UI.
//!
//! Invariants:
//! - A statement starts only after the earlier ones have taken effect. An error or a cancellation ends the
//!   script, and does not undo the earlier statements.
//! - A bounded job counts as a running statement until it has finished. An unbounded job keeps running, so a
//!   later statement that would drop its tables is rejected.

use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql::session::{PlannedJob, RowEffect, Session, StatementResult, UsedTables, error_at};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{ShowKind, Spanned, Statement};

use super::job_files::set_script_directory;
use super::job_spec;
use super::session::{forbidden_reason, is_process_wide_key};

/// Maximum total size of the statements of [`later_jobs`]. It leaves room below the limit of a request.
const MAX_LATER_JOB_BYTES: usize = 1 << 20;

/// The place where a script's statements take effect: this process, or a cluster.
pub trait Target {
    /// The error that ends a script.
    type Error;

    /// Executes the statement with this index. Returns its job, if that is still running.
    ///
    /// # Errors
    /// When the statement fails or is cancelled.
    fn execute(
        &mut self,
        index: usize,
        statement: &Spanned<Statement>,
    ) -> Result<Option<RunningJob>, Self::Error>;

    /// Waits for a job that [`Target::execute`] has returned, and cancels it if the script is cancelled.
    ///
    /// # Errors
    /// When the job fails or is cancelled.
    fn wait(&mut self, job: &str) -> Result<(), Self::Error>;

    /// Whether the user has cancelled the script.
    fn is_cancelled(&self) -> bool;

    /// Converts the runner's reason for not executing a statement.
    fn to_error(&self, error: SqlError) -> Self::Error;
}

/// When a script waits for a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wait {
    BeforeNextStatement,
    /// Only before a statement that changes the rows of the job's tables.
    BeforeConflict,
    /// The job is unbounded.
    Never,
}

/// How a job constrains the later statements of its script.
#[derive(Debug)]
pub struct JobConstraints {
    wait: Wait,
    tables: UsedTables,
}

impl JobConstraints {
    /// The constraints of the job that `session` has just planned.
    pub fn of(job: &PlannedJob, session: &Session) -> Self {
        let is_async =
            session.config().get("table.dml-sync").is_some_and(|value| value.eq_ignore_ascii_case("false"));
        let wait = if job.graph.is_unbounded() { Wait::Never } else { Wait::BeforeNextStatement };
        let constraints = Self { wait, tables: session.used_tables() };
        if is_async { constraints.detached() } else { constraints }
    }

    /// Lets later statements run beside the job, unless they change the rows of its tables.
    #[must_use]
    pub fn detached(self) -> Self {
        let wait = if self.wait == Wait::Never { Wait::Never } else { Wait::BeforeConflict };
        Self { wait, ..self }
    }
}

/// A job that a statement has submitted to a cluster.
#[derive(Debug)]
pub struct RunningJob {
    /// The job's id.
    pub id: String,
    /// When the script waits for it.
    pub constraints: JobConstraints,
}

/// Runs a script, which may arrive in several parts.
#[derive(Debug, Default)]
pub struct Runner {
    /// The jobs that the script has not waited for, each with the line of its statement.
    jobs: Vec<(u64, RunningJob)>,
}

impl Runner {
    /// Runs statements in order. The job of the last one is left running.
    ///
    /// # Errors
    /// The first error, or the cancellation.
    pub fn run<T: Target>(
        &mut self,
        statements: &[Spanned<Statement>],
        target: &mut T,
    ) -> Result<(), T::Error> {
        for (index, statement) in statements.iter().enumerate() {
            self.wait_for_earlier_jobs(statement, target)?;
            if target.is_cancelled() {
                let message =
                    "the script was cancelled: this statement and the following ones were not executed";
                return Err(target.to_error(error_at(statement, SqlState::QueryCanceled.error(message))));
            }

            if let Some(job) = target.execute(index, statement)? {
                self.jobs.push((statement.line, job));
            }
            // A script that stops jobs decides itself which of them must finish.
            if matches!(statement.node, Statement::StopJob { .. }) {
                self.jobs.clear();
            }
        }
        Ok(())
    }

    /// The ids of the jobs that the script has not waited for.
    pub fn running_jobs(&self) -> impl Iterator<Item = &str> {
        self.jobs.iter().map(|(_, job)| job.id.as_str())
    }

    fn wait_for_earlier_jobs<T: Target>(
        &mut self,
        statement: &Spanned<Statement>,
        target: &mut T,
    ) -> Result<(), T::Error> {
        match &statement.node {
            Statement::Show(show) if show.kind == ShowKind::Jobs => return Ok(()),
            Statement::StopJob { .. } | Statement::Set(_) | Statement::Reset(_) => return Ok(()),
            _ => {}
        }

        for (line, job) in std::mem::take(&mut self.jobs) {
            match (job.constraints.wait, job.constraints.tables.effect_of(&statement.node)) {
                (Wait::BeforeNextStatement, _) | (Wait::BeforeConflict, Some(_)) => target.wait(&job.id)?,
                (Wait::Never, Some(RowEffect::Drops)) => {
                    let message = format!(
                        "this statement would drop a table that the unbounded job of line {line} still uses. To copy \
                         the current rows first, cancel that job, and SET 'execution.runtime-mode' = 'batch'"
                    );
                    return Err(target
                        .to_error(error_at(statement, SqlState::DependentObjectsStillExist.error(message))));
                }
                _ => self.jobs.push((line, job)),
            }
        }
        Ok(())
    }
}

/// Plans the jobs of the `statements` that follow a script's first job, so that the cluster can check their claims
/// before that job starts. `fork` is a [copy](Session::fork) of the script's session. `source` returns a statement's
/// text. Bounded jobs without a name claim nothing, and are left out.
pub fn later_jobs(
    mut fork: Session,
    statements: &[Spanned<Statement>],
    source: &dyn Fn(&Spanned<Statement>) -> String,
) -> Vec<JobSpec> {
    let job_indexes = fork.job_statements(statements);
    let statement_count = job_indexes.last().map_or(0, |last| last + 1);
    let mut plan = ScriptPlan::default();
    let mut specs = Vec::new();
    let mut total_bytes = 0;
    for (index, statement) in statements[..statement_count].iter().enumerate() {
        let is_job = job_indexes.contains(&index);
        let is_needed = match &statement.node {
            // The claims of the jobs that follow depend on its outcome.
            Statement::StopJob { .. } => break,
            // A full RESET would also change the process's settings.
            Statement::Reset(None) => {
                let keys = Vec::from_iter(fork.config().entries().keys().cloned());
                let mut keys = keys.into_iter().filter(|key| !is_process_wide_key(key));
                if keys.any(|key| fork.execute(&Statement::Reset(Some(key))).is_err()) {
                    break;
                }
                false
            }
            Statement::BeginStatementSet
            | Statement::CreateCatalog { .. }
            | Statement::CreateModel(_)
            | Statement::UseCatalog(_) => true,
            other => (is_job || fork.only_defines(other)) && forbidden_reason(other).is_none(),
        };
        if !is_needed {
            continue;
        }

        // The script reports a statement's error and warnings when it executes that statement.
        let result = plan.add(statement, &source(statement), &mut fork);
        fork.take_warnings();
        let job = match result {
            Ok(StatementResult::Job(job)) if job.write().is_none() => job,
            // The job may use a table that a skipped statement creates.
            Err(_) if is_job => {
                plan.take_job_statements();
                continue;
            }
            Err(_) => break,
            Ok(_) => continue,
        };

        let is_unbounded = job.graph.is_unbounded();
        let mut spec =
            job_spec::insert(*job, plan.take_job_statements(), fork.config(), fork.base_directory());
        set_script_directory(&mut spec, fork.script_directory());
        if is_unbounded || spec.given_name().is_some() {
            total_bytes += spec.statements.iter().map(String::len).sum::<usize>();
            if total_bytes > MAX_LATER_JOB_BYTES {
                break;
            }
            specs.push(spec);
        }
    }
    specs
}

/// Plans a script as a whole, for a client that stores its catalog changes before it starts any of its jobs.
#[derive(Debug, Default)]
pub struct ScriptPlan {
    /// The tables of each planned job, write and query, with the line of its statement.
    planned: Vec<(u64, UsedTables)>,
    /// The texts of the statements that make up the next job.
    sources: Vec<String>,
}

impl ScriptPlan {
    /// Plans the next statement, whose text is `source`.
    ///
    /// # Errors
    /// When the statement is invalid, or would alter or drop a table before an earlier statement has used it.
    pub fn add(
        &mut self,
        statement: &Spanned<Statement>,
        source: &str,
        session: &mut Session,
    ) -> Result<StatementResult, SqlError> {
        let is_overtaken = |tables: &UsedTables| tables.effect_of(&statement.node) >= Some(RowEffect::Alters);
        if let Some((line, _)) = self.planned.iter().find(|(_, tables)| is_overtaken(tables)) {
            let message = format!(
                "this statement would take effect before the one on line {line}, which uses the same table: run it \
                 in a separate script afterwards"
            );
            return Err(error_at(statement, SqlState::DependentObjectsStillExist.error(message)));
        }

        let result = session.execute(&statement.node)?;
        let is_job = matches!(result, StatementResult::Job(_));
        if is_job {
            self.planned.push((statement.line, session.used_tables()));
        }
        if is_job || matches!(statement.node, Statement::BeginStatementSet | Statement::Insert(_)) {
            self.sources.push(source.to_owned());
        }
        Ok(result)
    }

    /// The statements of the job that was planned last: one, or those of a statement set.
    pub fn take_job_statements(&mut self) -> Vec<String> {
        std::mem::take(&mut self.sources)
    }
}
