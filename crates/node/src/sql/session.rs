//! A server-side SQL session for one client. Its statements are planned one at a time, like those of a
//! script.
//!
//! Invariants: a session cannot change the process that hosts it. Between statements it holds none of the
//! cluster's tables, and at most [`MAX_SESSION_BYTES`] of its own state.

use std::collections::BTreeMap;
use std::path::PathBuf;

use streamkeeper_cluster::config::is_of_processes;
use streamkeeper_cluster::console::{self, Column, OrderKey, Settings, StatementError, StatementOutcome};
use streamkeeper_coordination::catalog::{Catalog, Change};
use streamkeeper_dataflow::api::results::Results;
use streamkeeper_dataflow::config::Config;
use streamkeeper_diagnostics::secret::shown;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql::config::{dialect, time_zone};
use streamkeeper_sql::session::{
    DialectHint, PlannedWrite, ResultSortKey, Session, SessionObjects, StatementResult,
};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{DIALECT_KEY, Dialect, DropKind, ShowKind, Statement, portable_text};
use streamkeeper_types::schema::Field;
use streamkeeper_types::zone::Zone;

use super::completion::{CompletionCandidates, complete};
use super::gateway_rows::GatewayRows;
use super::runner::JobConstraints;
use super::{catalog, job_spec};

/// Maximum total size of the statements whose effect a session retains: settings, temporary tables,
/// functions, and an open statement set.
const MAX_SESSION_BYTES: usize = 1 << 20;

pub(super) const DIALECT_HINT: DialectHint = DialectHint("first run SET 'table.sql-dialect' = 'postgres'");

/// The error for EXPLAIN ANALYZE, which a JobManager does not plan.
pub(super) const ANALYZE_UNSUPPORTED: &str = "EXPLAIN ANALYZE is supported only in `streamkeeper sql -m`. Run the query instead: its job's page \
 shows the rows, time and state of each operator";

/// Whether a key is process-wide, so that setting it would affect more than one session.
pub(super) fn is_process_wide_key(key: &str) -> bool {
    streamkeeper_files::settings::is_setting(key)
        || streamkeeper_dataflow::config::is_of_zookeeper_client(key)
}

/// Returns the reason if a statement is not allowed in a shared server process.
pub(super) fn forbidden_reason(statement: &Statement) -> Option<&'static str> {
    match statement {
        Statement::Set(Some((key, _))) | Statement::Reset(Some(key)) if is_process_wide_key(key) => Some(
            "This key cannot be set in a script: the cluster's processes take their credentials from \
             their own configuration",
        ),
        Statement::CompilePlan { .. } => {
            Some("COMPILE PLAN writes a file: use `streamkeeper sql`, where you can read it")
        }
        Statement::Execute(inner) => forbidden_reason(inner),
        _ => None,
    }
}

/// The objects that a [`ClientSession`] had between two statements.
pub(super) struct SavedObjects {
    pub(super) objects: SessionObjects,
    sizes: BTreeMap<String, usize>,
}

/// A client's settings and temporary objects.
pub(super) struct ClientSession {
    session: Session,
    directory: PathBuf,
    /// The INSERTs of an open statement set.
    inserts: Vec<String>,
    /// The size in bytes of the statement that created each session object, by object name.
    object_sizes: BTreeMap<String, usize>,
    /// The last statement's notices for the user.
    notes: Vec<String>,
    /// Whether the caller executes writes to plain tables itself. If so, no job spec is built for a write.
    caller_executes_writes: bool,
    planned_write: Option<PlannedWrite>,
    /// Whether the statements are those of a script, whose runner decides when to wait for a job.
    is_script: bool,
    job_constraints: Option<JobConstraints>,
}

impl ClientSession {
    /// Creates a session from `config` and `settings`. Relative paths resolve against `directory`.
    pub(super) fn new(mut config: Config, settings: &Settings, directory: PathBuf) -> Result<Self, String> {
        let is_cluster_key = |key: &str| {
            is_process_wide_key(key) || is_of_processes(key) || key.starts_with("high-availability")
        };
        if settings.iter().map(|(key, value)| key.len() + value.len()).sum::<usize>() > MAX_SESSION_BYTES {
            return Err(size_limit_message());
        }
        for (key, value) in settings.iter().filter(|(key, _)| !is_cluster_key(key)) {
            config.set(key, value)?;
        }

        let mut session = Session::new(config);
        session.set_base_directory(directory.clone());
        Ok(Self {
            session,
            directory,
            inserts: Vec::new(),
            object_sizes: BTreeMap::new(),
            notes: Vec::new(),
            caller_executes_writes: false,
            planned_write: None,
            is_script: false,
            job_constraints: None,
        })
    }

    pub(super) fn session(&mut self) -> &mut Session {
        &mut self.session
    }

    /// Makes the caller responsible for executing writes to plain tables. Such a statement then returns
    /// [`StatementOutcome::Done`], and the caller gets the planned write from [`Self::take_write`].
    pub(super) fn with_caller_executed_writes(self) -> Self {
        Self { caller_executes_writes: true, ..self }
    }

    /// Prepares the session for a script. The runner gets each job's constraints from
    /// [`Self::take_job_constraints`].
    pub(super) fn for_script(self) -> Self {
        Self { is_script: true, ..self }
    }

    pub(super) fn take_job_constraints(&mut self) -> Option<JobConstraints> {
        self.job_constraints.take()
    }

    pub(super) fn save_objects(&self) -> SavedObjects {
        SavedObjects { objects: self.session.save_objects(), sizes: self.object_sizes.clone() }
    }

    pub(super) fn restore_objects(&mut self, saved: SavedObjects) {
        self.session.restore_objects(saved.objects);
        // Later entries stay, because settings and functions are not restored.
        self.object_sizes.extend(saved.sizes);
    }

    pub(super) fn has_write(&self) -> bool {
        self.planned_write.is_some()
    }

    pub(super) fn take_write(&mut self) -> Option<PlannedWrite> {
        self.planned_write.take()
    }

    pub(super) fn take_notes(&mut self) -> Vec<String> {
        std::mem::take(&mut self.notes)
    }

    /// The name of the session object that a statement creates or drops.
    fn session_object_name(&self, statement: &Statement) -> Option<String> {
        let catalog = self.session.catalog();
        // With other catalogs, count non-temporary objects too: the cluster does not store objects that are
        // in, or depend on, other catalogs.
        let has_other_catalogs = catalog.catalogs().len() > 1;
        let name = match statement {
            Statement::CreateCatalog { name, .. } => return Some(format!("catalog {}", name.value)),
            Statement::Drop(drop) if drop.kind == DropKind::Catalog => {
                return Some(format!("catalog {}", drop.name.to_string().replace('`', "")));
            }
            // Key each `ALTER CATALOG` by its text, because they accumulate.
            Statement::AlterCatalog { .. } => return Some(statement.to_string()),
            Statement::CreateDatabase { name, .. } if has_other_catalogs => name,
            Statement::Set(Some((key, _))) | Statement::Reset(Some(key)) => return Some(format!("'{key}")),
            Statement::AddJar(jar) | Statement::RemoveJar(jar) => return Some(format!("jar {jar}")),
            Statement::CreateTable(create) if create.temporary || has_other_catalogs => &create.name.0,
            Statement::CreateView(create) if create.temporary || has_other_catalogs => &create.name,
            Statement::CreateFunction(create) => &create.name,
            Statement::CreateModel(create) => &create.name,
            Statement::CreateConnection(create) if create.temporary => &create.name,
            Statement::Drop(drop) => &drop.name,
            _ => return None,
        };
        Some(catalog.path(name).map_or_else(|_| name.to_string(), |path| path.to_string()))
    }

    /// Restores the initial values of `keys`, one RESET at a time. A full RESET would also change the
    /// process's S3 settings.
    fn reset(&mut self, keys: Vec<String>) -> Result<(), SqlError> {
        keys.into_iter().try_for_each(|key| self.session.execute(&Statement::Reset(Some(key))).map(drop))
    }

    /// Plans a statement with the text `source` against the cluster's catalog. Also returns its catalog
    /// changes.
    pub(super) fn run(
        &mut self,
        statement: &Statement,
        source: &str,
        settings: &Settings,
        catalog: &Catalog,
    ) -> Result<(StatementOutcome, Vec<Change>), SqlError> {
        let settings_error =
            settings.keys().find_map(|key| forbidden_reason(&Statement::Reset(Some(key.clone()))));
        if let Some(message) = forbidden_reason(statement).or(settings_error) {
            return Err(SqlError::new(ErrorKind::Unsupported, message));
        }

        let name = self.session_object_name(statement);
        let removes = matches!(statement, Statement::Drop(_) | Statement::Reset(_) | Statement::RemoveJar(_));
        let adds_object = name.is_some() && !removes
            || !self.inserts.is_empty() && matches!(statement, Statement::Insert(_));
        let retained_bytes =
            self.object_sizes.values().copied().chain(self.inserts.iter().map(String::len)).sum::<usize>();
        if adds_object && retained_bytes + source.len() > MAX_SESSION_BYTES {
            return Err(SqlError::new(ErrorKind::Configuration, size_limit_message()));
        }

        // Skip the per-statement settings for SET and RESET, because restoring them would undo the statement.
        let settings = if matches!(statement, Statement::Set(Some(_)) | Statement::Reset(_)) {
            &Settings::new()
        } else {
            settings
        };
        let is_postgres_ddl = matches!(statement, Statement::PostgresDdl(_));
        let temporary_before = if is_postgres_ddl { self.temporary_names() } else { Vec::new() };
        let loaded = catalog::load_from(catalog, &mut self.session);
        let planned = self
            .plan_with_settings(statement, source, settings)
            .map(|outcome| (outcome, loaded.changes_in(&self.session)));
        self.session.forget_definitions();

        if is_postgres_ddl {
            self.update_temporary_sizes(&temporary_before);
        }
        if planned.is_ok()
            && let Some(name) = name
        {
            if removes {
                self.object_sizes.remove(&name);
            } else {
                self.object_sizes.insert(name, source.len());
            }
        }
        planned
    }

    /// Like [`Self::run`], with `hint` in the error of a statement that has PostgreSQL's syntax.
    pub(super) fn run_with_hint(
        &mut self,
        statement: &Statement,
        source: &str,
        settings: &Settings,
        catalog: &Catalog,
        hint: DialectHint,
    ) -> Result<(StatementOutcome, Vec<Change>), SqlError> {
        self.run(statement, source, settings, catalog).map_err(|error| {
            catalog::load_from(catalog, &mut self.session);
            let error = hint.explain(error, &self.session, source);
            self.session.forget_definitions();
            error
        })
    }

    fn temporary_names(&self) -> Vec<String> {
        self.session.catalog().temporary_objects().map(|(path, _)| path.to_string()).collect()
    }

    /// Accounts for a statement that may have dropped or renamed any of the temporary objects `before`.
    fn update_temporary_sizes(&mut self, before: &[String]) {
        let after = self.temporary_names();
        let removed = before.iter().filter(|name| !after.contains(name));
        let freed_bytes = removed.filter_map(|name| self.object_sizes.remove(name)).sum();
        if let Some(renamed) = after.into_iter().find(|name| !before.contains(name)) {
            self.object_sizes.insert(renamed, freed_bytes);
        }
    }

    /// Plans a statement with per-statement settings, which do not affect later statements.
    fn plan_with_settings(
        &mut self,
        statement: &Statement,
        source: &str,
        settings: &Settings,
    ) -> Result<StatementOutcome, SqlError> {
        let previous = self.session.config().entries().clone();
        let zone = time_zone(self.session.config());

        let applied = settings.iter().try_for_each(|(key, value)| self.session.set(key, value).map(drop));
        let outcome = applied.and_then(|()| self.plan(statement, source, zone));

        for key in settings.keys() {
            match previous.get(key) {
                Some(value) => drop(self.session.set(key, value)?),
                None => self.reset(vec![key.clone()])?,
            }
        }
        outcome
    }

    /// Plans one statement. `zone` is the session's time zone.
    fn plan(
        &mut self,
        statement: &Statement,
        source: &str,
        zone: Zone,
    ) -> Result<StatementOutcome, SqlError> {
        match statement {
            Statement::Show(show) if show.kind == ShowKind::Jobs => return Ok(StatementOutcome::Jobs),
            Statement::StopJob { id, savepoint: false, .. } => {
                return Ok(StatementOutcome::Cancel(id.clone()));
            }
            Statement::StopJob { id, drain, .. } => {
                let directory = self.session.config().job().savepoint_directory;
                return Ok(StatementOutcome::Stop { job: id.clone(), directory, drain: *drain });
            }
            Statement::Reset(None) => {
                self.reset(self.session.config().entries().keys().cloned().collect())?;
                self.object_sizes.retain(|name, _| !name.starts_with('\''));
                return Ok(StatementOutcome::Done);
            }
            _ => {}
        }

        // Close the statement set even if its job is rejected.
        let mut statements = match statement {
            Statement::EndStatementSet => std::mem::take(&mut self.inserts),
            _ => Vec::new(),
        };
        self.session.keep_results(Results::default());
        let result = self.session.execute(statement);
        self.notes = [self.session.take_warnings(), self.session.take_notes()].concat();

        let config = self.session.config();
        Ok(match result? {
            StatementResult::Job(job) if job.analyzes => {
                return Err(SqlError::new(ErrorKind::Unsupported, ANALYZE_UNSUPPORTED));
            }
            StatementResult::Job(mut job) if self.caller_executes_writes && job.write().is_some() => {
                self.planned_write = job.take_write();
                StatementOutcome::Done
            }
            StatementResult::Job(mut job) => match job.query.take() {
                Some(rows) => StatementOutcome::Query {
                    order: job.order.iter().map(to_order_key).collect(),
                    spec: job_spec::query(*job, source, config, &self.directory),
                    columns: to_columns(&rows.columns),
                    is_changelog: rows.changelog,
                    rows: Box::new(GatewayRows::new(rows.columns, time_zone(config), zone)),
                    limit: rows.limit,
                },
                None => {
                    statements.push(source.to_owned());
                    if self.is_script {
                        self.job_constraints = Some(JobConstraints::of(&job, &self.session));
                        // A restored job has written those rows itself.
                        if config.job().recovery_path.is_none() {
                            self.notes.extend(job.earlier_output());
                        }
                    }
                    let is_awaited = !self.is_script
                        && config
                            .get("table.dml-sync")
                            .is_some_and(|value| value.eq_ignore_ascii_case("true"));
                    StatementOutcome::Job {
                        spec: job_spec::insert(*job, statements, config, &self.directory),
                        is_awaited,
                    }
                }
            },
            StatementResult::Table { columns, rows } => {
                let cells = |row: Vec<String>| {
                    row.into_iter().map(|text| Some(text).filter(|text| text != "<NULL>")).collect()
                };
                StatementOutcome::Table(columns, rows.into_iter().map(cells).collect())
            }
            StatementResult::Text(text) => StatementOutcome::Text(text),
            StatementResult::Ok(_) => {
                if matches!(statement, Statement::BeginStatementSet | Statement::Insert(_)) {
                    self.inserts.push(source.to_owned());
                }
                StatementOutcome::Done
            }
        })
    }
}

/// The names and types of a query's columns, for a client.
pub(super) fn to_columns(fields: &[Field]) -> Vec<Column> {
    let column = |field: &Field| Column { name: field.name.clone(), data_type: field.data_type.to_string() };
    fields.iter().map(column).collect()
}

fn to_order_key(key: &ResultSortKey) -> OrderKey {
    OrderKey { column: key.column, descending: key.descending, nulls_first: key.nulls_first }
}

fn size_limit_message() -> String {
    format!(
        "A session can hold at most {MAX_SESSION_BYTES} bytes of settings, temporary tables and \
         statement set entries: drop some, or create non-temporary tables"
    )
}

impl console::Session for ClientSession {
    fn execute(
        &mut self,
        text: &str,
        settings: &Settings,
        catalog: &Catalog,
    ) -> Result<(StatementOutcome, Vec<Change>), StatementError> {
        let to_statement_error = |error: SqlError| StatementError {
            message: error.told(text).to_string(),
            place: error.location.as_ref().map(|location| (location.line, location.column)),
            // Only a statement set can continue past a `;`.
            is_unfinished: error.state == Some(SqlState::UnfinishedStatement),
        };

        let dialect = settings
            .get(DIALECT_KEY)
            .map_or_else(|| dialect(self.session.config()), |name| Dialect::named(name));
        let statements = DIALECT_HINT.parse(text, dialect, None).map_err(to_statement_error)?;
        let [statement] = &statements[..] else {
            return Err(format!(
                "A request must contain one statement, but this one has {}",
                statements.len()
            )
            .into());
        };
        let source = text.get(statement.span.clone()).unwrap_or_default();
        let statement = &statement.node;
        let source = portable_text(statement, source);
        self.run_with_hint(statement, &source, settings, catalog, DIALECT_HINT).map_err(to_statement_error)
    }

    fn settings(&self) -> Settings {
        self.session.config().entries().iter().map(|(key, value)| (key.clone(), shown(key, value))).collect()
    }

    fn complete(&mut self, text: &str, position: usize, catalog: &Catalog) -> Vec<String> {
        let cursor = text.char_indices().nth(position).map_or(text.len(), |(offset, _)| offset);
        catalog::load_from(catalog, &mut self.session);
        let candidates = complete(&self.session, text, cursor);
        self.session.forget_definitions();
        match candidates {
            CompletionCandidates::Words(_, words) => words,
            CompletionCandidates::File(_) => Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use console::Session as _;

    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    fn session(pairs: &[(&str, &str)]) -> ClientSession {
        let config = streamkeeper_sql::config::new().and_keys(streamkeeper_cluster::config::KEYS);
        ClientSession::new(config, &settings(pairs), PathBuf::from("/")).expect("session should open")
    }

    fn run(
        session: &mut ClientSession,
        text: &str,
        overrides: &[(&str, &str)],
    ) -> Result<StatementOutcome, StatementError> {
        session.execute(text, &settings(overrides), &Catalog::default()).map(|(outcome, _)| outcome)
    }

    #[test]
    fn settings_apply_to_session_or_statement_but_never_to_the_process() {
        let mut session = session(&[("pipeline.name", "first"), ("rest.port", "x"), ("s3.endpoint", "x")]);
        assert_eq!(session.settings(), settings(&[("pipeline.name", "first")]));

        let name = |session: &mut ClientSession, overrides: &[(&str, &str)]| match run(
            session,
            "SELECT 1;",
            overrides,
        ) {
            Ok(StatementOutcome::Query { spec, .. }) => spec.name,
            _ => "refused".into(),
        };

        assert_eq!(name(&mut session, &[("pipeline.name", "once"), ("parallelism.default", "2")]), "once");
        assert_eq!(name(&mut session, &[("a", "b"), ("parallelism.default", "x")]), "refused");
        assert_eq!(name(&mut session, &[("s3.endpoint", "x")]), "refused");
        assert_eq!(session.settings(), settings(&[("pipeline.name", "first")]));

        for statement in ["SET 'pipeline.name' = 'second'", "SET 'my.password' = 'hunter2'"] {
            assert!(run(&mut session, statement, &[("pipeline.name", "once")]).is_ok());
        }
        assert_eq!(session.settings(), settings(&[("pipeline.name", "second"), ("my.password", "******")]));

        assert!(
            run(&mut session, "SET 's3.endpoint' = 'x'", &[]).is_err()
                && run(&mut session, "RESET", &[]).is_ok()
        );
        assert_eq!(session.settings(), settings(&[("pipeline.name", "first")]));
    }

    #[test]
    fn statement_set_is_one_job_and_unfinished_set_is_reported() {
        let mut session = session(&[]);
        let table = "CREATE TEMPORARY TABLE s (n INT) WITH ('connector' = 'blackhole')";
        for statement in [
            table,
            "BEGIN STATEMENT SET",
            "INSERT INTO s VALUES (1)",
            "SHOW TABLES",
            "INSERT INTO s VALUES (2)",
        ] {
            assert!(run(&mut session, statement, &[]).is_ok(), "{statement}");
        }
        let Ok(StatementOutcome::Job { spec, is_awaited: false }) = run(&mut session, "END", &[]) else {
            panic!("no job")
        };
        assert_eq!(spec.statements.len(), 5, "{:?}", spec.statements);
        let mut is_unfinished = |text| run(&mut session, text, &[]).err().map(|error| error.is_unfinished);
        assert_eq!(is_unfinished("EXECUTE STATEMENT SET BEGIN INSERT INTO s VALUES (1);"), Some(true));
        for invalid in ["SELECT x", "SELECT 1; SELECT 2", "", "SELECT 1 +;"] {
            assert_eq!(is_unfinished(invalid), Some(false), "{invalid}");
        }
    }

    #[test]
    fn create_table_as_job_can_be_planned_in_another_process() {
        for create in ["CREATE TABLE t", "CREATE TABLE IF NOT EXISTS t", "CREATE OR REPLACE TABLE t"] {
            let text = format!("{create} WITH ('connector' = 'blackhole') AS SELECT 1 AS n");
            let Ok(StatementOutcome::Job { spec, .. }) = run(&mut session(&[]), &text, &[]) else {
                panic!("{create}: no job")
            };
            let planned =
                super::super::planner::SqlPlanner::plan_in_new_session(&spec).map(|(_, job)| job.sinks.len());
            assert_eq!(planned, Ok(1), "{create}");
        }
    }

    #[test]
    fn session_state_size_is_bounded() {
        let mut session = session(&[]);
        let view =
            |name: &str| format!("CREATE TEMPORARY VIEW {name} AS SELECT '{}' AS t", "x".repeat(600_000));
        assert!(run(&mut session, &view("a"), &[]).is_ok());
        assert!(run(&mut session, &view("b"), &[]).is_err_and(|error| error.message.contains("at most")));
        assert!(
            run(&mut session, "DROP TEMPORARY VIEW `a`", &[]).is_ok()
                && run(&mut session, &view("b"), &[]).is_ok()
        );
    }
}
