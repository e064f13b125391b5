//! Runs a client's script in a JobManager. Each statement is planned like one of a SQL Gateway session.

use streamkeeper_cluster::console::{
    RunOptions, ScriptError, ScriptEvent, ScriptHost, Settings, StatementOutcome,
};
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_sql::session::DialectHint;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{Spanned, Statement, parse_statement, portable_text};
use streamkeeper_sql_planner::catalog::DEFAULT_CATALOG;

use super::catalog;
use super::runner::{Runner, RunningJob, Target, later_jobs};
use super::scripts::{parse, to_script_error};
use super::session::ClientSession;

struct ServerScript<'a> {
    text: &'a str,
    statements: &'a [Spanned<Statement>],
    /// The indexes of the statements that start a job.
    job_statements: Vec<usize>,
    options: &'a RunOptions,
    hint: DialectHint,
    session: ClientSession,
    host: &'a mut dyn ScriptHost,
}

/// Runs the script `text` in `session`, to its end or its first error.
pub(super) fn run(
    text: &str,
    options: &RunOptions,
    hint: DialectHint,
    mut session: ClientSession,
    host: &mut dyn ScriptHost,
) -> Result<(), ScriptError> {
    let statements = parse(text, hint, session.session())?;

    catalog::load_from(&*host.catalog()?, session.session());
    if let Some(database) = &options.database {
        let statement = parse_statement(&format!("USE `{}`", database.replace('`', "``")));
        if let Err(error) = statement.and_then(|statement| session.session().execute(&statement.node)) {
            host.report(ScriptEvent::Database { name: None });
            return Err(format!("{}. The next script starts in the default database.", error.message).into());
        }
    }
    let job_statements = session.session().job_statements(&statements);
    if options.restore_from.is_some() && job_statements.len() > 1 {
        let message = "Only a script with one job can restore from a savepoint: put its INSERTs into one EXECUTE STATEMENT SET.";
        return Err(message.to_owned().into());
    }
    if options.restore_from.is_some() && job_statements.is_empty() {
        return Err("The script has no job that could restore from the savepoint: clear that option."
            .to_owned()
            .into());
    }

    let statements = &statements[..];
    let mut script = ServerScript { text, statements, job_statements, options, hint, session, host };
    Runner::default().run(statements, &mut script)
}

impl ServerScript<'_> {
    /// The settings that the job options add to a statement.
    fn settings(&self, index: usize, statement: &Statement) -> Settings {
        let mut settings = Settings::new();
        let is_job = self.job_statements.contains(&index);
        if let Some(parallelism) = self.options.parallelism
            && (is_job || matches!(statement, Statement::CreateMaterializedTable(_)))
        {
            settings.insert("parallelism.default".into(), parallelism.to_string());
        }
        if is_job && let Some(path) = &self.options.restore_from {
            settings.insert(RECOVERY_PATH.into(), path.clone());
        }
        if is_job && self.options.allow_non_restored_state {
            settings.insert("execution.state-recovery.ignore-unclaimed-state".into(), "true".into());
        }
        settings
    }
}

impl Target for ServerScript<'_> {
    type Error = ScriptError;

    fn execute(
        &mut self,
        index: usize,
        statement: &Spanned<Statement>,
    ) -> Result<Option<RunningJob>, ScriptError> {
        self.host.report(ScriptEvent::Statement {
            number: index + 1,
            count: self.statements.len(),
            line: statement.line,
        });
        let text = self.text;
        let source_of = |statement: &Spanned<Statement>| {
            portable_text(&statement.node, text.get(statement.span.clone()).unwrap_or_default())
        };
        let source = source_of(statement);
        let settings = self.settings(index, &statement.node);
        let catalog = self.host.catalog()?;

        let planned = self.session.run_with_hint(&statement.node, &source, &settings, &catalog, self.hint);
        let mut notes = self.session.take_notes();
        if let Statement::CreateCatalog { name, .. } = &statement.node {
            notes.push(format!("Repeat CREATE CATALOG in each script that uses `{}`.", name.value));
        }
        notes.into_iter().for_each(|text| self.host.report(ScriptEvent::Note { text }));

        let (outcome, changes) = planned.map_err(|error| self.to_error(error))?;
        if let (StatementOutcome::Job { spec, .. }, [first, _, ..]) = (&outcome, &self.job_statements[..])
            && *first == index
        {
            let mut fork = self.session.session().fork();
            catalog::load_from(&catalog, &mut fork);
            for (key, value) in &settings {
                fork.set(key, value).map_err(|error| self.to_error(error))?;
            }
            let later_specs = later_jobs(fork, &self.statements[index + 1..], &source_of);
            if !later_specs.is_empty() {
                self.host.check_claims([vec![spec.clone()], later_specs].concat())?;
            }
        }
        let job = self.host.execute(outcome, changes)?;

        let current = self.session.session().catalog().current();
        if matches!(statement.node, Statement::Use(_)) && current.catalog == DEFAULT_CATALOG {
            self.host.report(ScriptEvent::Database { name: Some(current.database.clone()) });
        }
        Ok(job
            .zip(self.session.take_job_constraints())
            .map(|(id, constraints)| RunningJob { id, constraints }))
    }

    fn wait(&mut self, job: &str) -> Result<(), ScriptError> {
        self.host.wait(job)
    }

    fn is_cancelled(&self) -> bool {
        self.host.is_cancelled()
    }

    fn to_error(&self, error: SqlError) -> ScriptError {
        to_script_error(&error, self.text)
    }
}
