//! Server-side SQL for clients without a planner, such as the web UI: plans and runs their scripts, and renders
//! jobs as text.
//!
//! Invariant: a script cannot change the process that plans it. Statements that would do so are rejected.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use streamkeeper_cluster::console::{
    self, PlannedScript, RunOptions, ScriptError, ScriptHost, ScriptOptions, Settings, SqlConsole, Step,
};
use streamkeeper_cluster::lineage::Lineage;
use streamkeeper_cluster::shown_script;
use streamkeeper_connectors::registry::{ConnectorDescription, describe};
use streamkeeper_connectors::secrets::is_secret_in;
use streamkeeper_coordination::catalog::Catalog;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::api::results::Results;
use streamkeeper_dataflow::base::error::ConfigError;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::config::DEFAULT_CHECKPOINT_INTERVAL;
use streamkeeper_diagnostics::secret::{HIDDEN, is_secret};
use streamkeeper_diagnostics::sql_options;
use streamkeeper_formats::declared::{Kind, OptionSpec};
use streamkeeper_sql::config::dialect;
use streamkeeper_sql::session::{DialectHint, PlannedJob, Session, StatementResult};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{
    DIALECT_KEY, Dialect, Spanned, Statement, canonical_query, parse_script, parse_script_in, portable_text,
    postgres_source,
};
use streamkeeper_sql_planner::catalog::{
    CatalogObject, DEFAULT_CATALOG, DEFAULT_DATABASE, ExternalChanges, permanent_path,
};

use super::runner::ScriptPlan;
use super::session::{
    ANALYZE_UNSUPPORTED, ClientSession, DIALECT_HINT, forbidden_reason, is_process_wide_key, to_columns,
};
use super::{Doctor, catalog, job_spec, lineage, redaction, server_script};

/// The hint for a client that has sent a dialect, such as the web UI.
const DIALECT_SWITCH_HINT: DialectHint = DialectHint("switch the dialect to PostgreSQL");

/// Plans scripts in this process.
#[derive(Debug)]
pub(super) struct ScriptPlanner {
    /// The configuration of this process.
    config: Config,
    doctor: Doctor,
}

impl SqlConsole for ScriptPlanner {
    fn plan(
        &self,
        script: &str,
        catalog: &Catalog,
        options: ScriptOptions<'_>,
    ) -> Result<PlannedScript, ScriptError> {
        let (config, directory, hint) = self.script_config(options.dialect)?;
        let mut session = Session::new(config);
        session.set_base_directory(directory.clone());
        session.set_external_changes(ExternalChanges::Refused);
        session.plan_provisionally();
        let loaded = catalog::load_from(catalog, &mut session);

        let external_changes =
            if options.executes_ddl { ExternalChanges::Made } else { ExternalChanges::Refused };
        session.set_external_changes(external_changes);
        let mut planned = PlannedScript::default();
        let mut plan = ScriptPlan::default();
        for statement in &parse(script, hint, &session)? {
            let resets = matches!(statement.node, Statement::Reset(_));
            let resets = resets
                .then_some("There is nothing to RESET: each script starts with the cluster's configuration");
            if let Some(message) = resets.or(forbidden_reason(&statement.node)) {
                let place = [statement.line, statement.column, statement.line, statement.column + 1];
                return Err(ScriptError { message: message.into(), place: Some(place) });
            }

            // Retain a SELECT's rows for the client. An INSERT's rows still go to its table.
            session.keep_results(Results::default());
            let source =
                portable_text(&statement.node, script.get(statement.span.clone()).unwrap_or_default());
            let result = plan.add(statement, &source, &mut session);
            let result =
                result.map_err(|error| to_script_error(&hint.explain(error, &session, &source), script))?;
            planned.notes.extend(session.take_warnings());
            planned.notes.extend(session.take_notes());
            match result {
                StatementResult::Job(job) if job.analyzes => {
                    return Err(ANALYZE_UNSUPPORTED.to_owned().into());
                }
                StatementResult::Job(job) => {
                    let statements = plan.take_job_statements();
                    planned.steps.push(self.job_step(*job, statements, session.config(), &directory));
                }
                StatementResult::Table { columns, rows } => planned.steps.push(Step::Table { columns, rows }),
                StatementResult::Text(text) => planned.steps.push(Step::Text { text }),
                StatementResult::Ok(_) => {}
            }
        }

        planned.changes = loaded.changes_in(&session);
        Ok(planned)
    }

    fn run(&self, script: &str, options: &RunOptions, host: &mut dyn ScriptHost) -> Result<(), ScriptError> {
        let (config, directory, hint) = self.script_config(options.dialect.as_deref())?;
        let session = ClientSession::new(config, &Settings::new(), directory)?.for_script();
        server_script::run(script, options, hint, session, host)
    }

    fn redact(&self, script: &str) -> Option<String> {
        redaction::redacted(script)
    }

    fn lineage(&self, catalog: &Catalog, database: &str, name: &str) -> Result<Option<Lineage>, ConfigError> {
        let Some(object) = catalog.get(database, name) else { return Ok(None) };
        let (config, directory) = initial_config_and_directory(&self.config)?;
        let mut session = Session::new(config);
        session.set_base_directory(directory);
        catalog::load_from(catalog, &mut session);

        let path = permanent_path(database, name);
        Ok(Some(lineage::of_object(&session, &path, &object.value.statement)))
    }

    fn connector_of(&self, statement: &str) -> Option<String> {
        lineage::connector_of(statement)
    }

    fn session(&self, settings: &Settings) -> Result<Box<dyn console::Session>, ConfigError> {
        let (config, directory) = initial_config_and_directory(&self.config)?;
        Ok(Box::new(ClientSession::new(config, settings, directory)?))
    }

    fn script_of(&self, spec: &JobSpec, configuration: &BTreeMap<String, String>) -> String {
        let overrides =
            spec.configuration.iter().filter(|(key, value)| configuration.get(*key) != Some(*value));
        // Omit the recovery settings, which applied only to the job's original start.
        let overrides = overrides.filter(|(key, _)| !key.starts_with("execution.state-recovery."));
        let quote = |text: &str| text.replace('\'', "''");
        let mut script = String::new();
        let mut sets_postgres = false;
        for (key, value) in overrides {
            sets_postgres |= key == DIALECT_KEY && Dialect::named(value) == Dialect::Postgres;
            script.push_str(&format!("SET '{}' = '{}';\n", quote(key), quote(value)));
        }

        let mut session = Session::new(streamkeeper_sql::config::new());
        for statement in &spec.statements {
            let mut shown = readable_ddl(&mut session, statement).unwrap_or_else(|| statement.clone());
            if sets_postgres && let Some(insert) = readable_postgres_insert(statement) {
                shown = insert;
            }
            script.push_str(shown.trim_end().trim_end_matches(';'));
            script.push_str(";\n");
        }
        shown_script(&script)
    }

    fn doctor(&self) -> Result<Value, ConfigError> {
        (self.doctor)(self.config.clone())
    }

    fn connectors(&self) -> Value {
        let (connectors, formats) = describe();
        json!({
            "connectors": connectors.iter().map(describe_connector).collect::<Vec<_>>(),
            "formats": formats.iter().map(describe_connector).collect::<Vec<_>>(),
        })
    }
}

/// The initial configuration and working directory of scripts and sessions. Settings that are private to this
/// process are excluded.
pub(super) fn initial_config_and_directory(process: &Config) -> Result<(Config, std::path::PathBuf), String> {
    let directory =
        std::env::current_dir().map_err(|e| format!("cannot determine the current directory: {e}"))?;
    let mut config = streamkeeper_sql::config::new().and_keys(streamkeeper_cluster::config::KEYS);
    for (key, value) in
        process.entries().iter().filter(|(key, _)| !is_process_wide_key(key) && !is_secret(key))
    {
        config.set(key, value)?;
    }
    config.inherit(DEFAULT_CHECKPOINT_INTERVAL, process.get(DEFAULT_CHECKPOINT_INTERVAL).unwrap_or_default());
    Ok((config, directory))
}

impl ScriptPlanner {
    pub(super) fn new(config: Config, doctor: Doctor) -> Self {
        // A script may be redacted before this process has created a session.
        sql_options::redact_in_messages(is_secret_in);
        Self { config, doctor }
    }

    /// The configuration, working directory and dialect hint of a script that starts in `requested_dialect`.
    fn script_config(
        &self,
        requested_dialect: Option<&str>,
    ) -> Result<(Config, std::path::PathBuf, DialectHint), String> {
        let (mut config, directory) = initial_config_and_directory(&self.config)?;
        let Some(name) = requested_dialect else { return Ok((config, directory, DIALECT_HINT)) };
        if Dialect::named(name) != dialect(&config) {
            config.set(DIALECT_KEY, name)?;
        }
        Ok((config, directory, DIALECT_SWITCH_HINT))
    }

    /// Converts a planned job to a script step: a query if the job returns rows, otherwise a job submission.
    fn job_step(
        &self,
        mut job: PlannedJob,
        statements: Vec<String>,
        config: &Config,
        directory: &std::path::Path,
    ) -> Step {
        let Some(rows) = job.query.take() else {
            return Step::Job { spec: job_spec::insert(job, statements, config, directory) };
        };

        let spec = job_spec::query(job, &statements.concat(), config, directory);
        Step::Query { spec, columns: to_columns(&rows.columns), changes: rows.changelog, limit: rows.limit }
    }
}

/// Returns readable DDL for a job's table or view, or `None` if the statement creates neither. The DDL
/// creates a script-local object, because the cluster's object of the same name may have changed.
fn readable_ddl(session: &mut Session, text: &str) -> Option<String> {
    let statement = parse_script(text).ok()?.pop()?.node;
    let name = match &statement {
        Statement::CreateTable(create) => &create.name.0,
        Statement::CreateView(create) => &create.name,
        Statement::Use(_) => {
            session.execute(&statement).ok()?;
            return None;
        }
        _ => return None,
    };

    session.execute(&statement).ok()?;
    let (path, object) = session.catalog().resolve(name).ok()?;
    let is_in_default_database = path.catalog == DEFAULT_CATALOG && path.database == DEFAULT_DATABASE;
    Some(match &*object {
        CatalogObject::Table(table) if is_in_default_database => {
            table.declaration(&path.object).replacen("CREATE TABLE", "CREATE TEMPORARY TABLE", 1)
        }
        object if is_in_default_database => {
            let qualifier = format!("`{DEFAULT_CATALOG}`.`{DEFAULT_DATABASE}`.");
            object.show_create(&path, true).replacen(&qualifier, "", 1)
        }
        object => object.show_create(&path, true),
    })
}

/// An INSERT as it is written in the PostgreSQL dialect. A spec has its query in a string, which is hard to edit.
fn readable_postgres_insert(text: &str) -> Option<String> {
    let statement = parse_script(text).ok()?.pop()?.node;
    let Statement::Insert(insert) = &statement else { return None };
    let query = postgres_source(&insert.source)?;

    let readable = text.replacen(&canonical_query(query), query, 1);
    let reparsed = parse_script_in(&readable, Dialect::Postgres, None).ok()?.pop()?.node;
    (reparsed == statement).then_some(readable)
}

/// Parses a client's script, which must have a statement and no redacted secret.
pub(super) fn parse(
    script: &str,
    hint: DialectHint,
    session: &Session,
) -> Result<Vec<Spanned<Statement>>, ScriptError> {
    if let Some(offset) = redaction::first_redacted_secret(script) {
        let lines_before = || script[..offset].split('\n');
        let line = lines_before().count() as u64;
        let column = lines_before().next_back().unwrap_or_default().chars().count() as u64 + 1;
        return Err(ScriptError {
            message: format!("The script contains a redacted secret. Replace {HIDDEN} with its value."),
            place: Some([line, column, line, column + HIDDEN.len() as u64]),
        });
    }

    let statements = hint
        .parse(script, dialect(session.config()), None)
        .map_err(|error| to_script_error(&error, script))?;
    if statements.is_empty() {
        return Err("the script has no statement: there is nothing to run".to_owned().into());
    }
    Ok(statements)
}

pub(super) fn to_script_error(error: &SqlError, script: &str) -> ScriptError {
    let place = error.location.as_ref().map(|location| {
        let end = location.span.end;
        [location.line, location.column, end.line, end.column]
    });
    ScriptError { message: error.render(script, None), place }
}

fn describe_connector(description: &ConnectorDescription) -> Value {
    let option = |OptionSpec { name, kind, default, help }: &OptionSpec| {
        let values: &[&str] = match kind {
            Kind::OneOf(values) => values,
            Kind::Boolean => &["true", "false"],
            Kind::Text | Kind::Secret | Kind::Ignored | Kind::Needless | Kind::Legacy => &[],
        };
        json!({ "name": name, "default": default, "help": help, "values": values, "is_secret": *kind == Kind::Secret })
    };
    let options = description.options.iter().map(|spec| option(spec)).collect::<Vec<_>>();
    json!({ "name": description.name, "can": description.can, "options": options })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(script: &str) -> Result<PlannedScript, ScriptError> {
        ScriptPlanner::new(streamkeeper_sql::config::new(), |_| Ok(Value::Null)).plan(
            script,
            &Catalog::default(),
            ScriptOptions::default(),
        )
    }

    #[test]
    fn each_statement_is_planned_as_a_step() {
        let script = "CREATE TABLE g (n INT) WITH ('connector' = 'datagen', 'number-of-rows' = '3');
             CREATE TEMPORARY TABLE s (n INT) WITH ('connector' = 'blackhole');
             SHOW TABLES; EXPLAIN SELECT n FROM g; INSERT INTO s SELECT n FROM g; SELECT n, 1.5 AS d FROM g LIMIT 2";
        let planned = plan(script).expect("planning should succeed");
        let [Step::Table { rows, .. }, Step::Text { text }, Step::Job { spec }, query] = &planned.steps[..]
        else {
            panic!("{planned:?}")
        };
        assert_eq!((rows.len(), text.is_empty(), spec.name.is_empty()), (2, false, false));
        let Step::Query { columns, limit, spec, .. } = query else { panic!("{query:?}") };
        assert_eq!((columns[1].name.as_str(), columns[1].data_type.as_str()), ("d", "DECIMAL(2, 1)"));
        assert_eq!((*limit, spec.role().is_query()), (Some(2), true));
        assert_eq!(planned.changes.len(), 1, "only the non-temporary table should change the catalog");
    }

    #[test]
    fn script_generated_from_a_job_can_be_planned_again() {
        let script = "SET 'pipeline.name' = 'n'; SET 'parallelism.default' = '2';
            CREATE TABLE g (n INT, t STRING) WITH ('connector' = 'datagen'); CREATE VIEW v AS SELECT n FROM g;
            CREATE TABLE s (n INT) WITH ('connector' = 'blackhole'); INSERT INTO s SELECT n FROM v";
        let planned = plan(script).expect("planning should succeed");
        let [Step::Job { spec }] = &planned.steps[..] else { panic!("{planned:?}") };

        let cluster = BTreeMap::from([("parallelism.default".to_owned(), "2".to_owned())]);
        let shown = ScriptPlanner::new(streamkeeper_sql::config::new(), |_| Ok(Value::Null))
            .script_of(spec, &cluster);
        assert!(shown.starts_with("SET 'pipeline.name' = 'n';\nCREATE TEMPORARY TABLE `g` (\n"), "{shown}");
        assert!(
            shown.contains("`t` STRING")
                && shown.contains("VIEW `v` (")
                && shown.ends_with("INSERT INTO s SELECT n FROM v;\n"),
            "{shown}"
        );

        let again = plan(&format!("{script};\n{shown}"))
            .expect("script should plan although tables of the same names exist");
        assert_eq!(again.steps.len(), 2);
    }

    #[test]
    fn statement_that_would_overtake_an_earlier_one_is_rejected() {
        let tables = "CREATE TABLE a (n INT); CREATE TABLE g (n INT) WITH ('connector' = 'datagen');
            CREATE TABLE s (n INT) WITH ('connector' = 'blackhole');";
        let write = "CREATE TABLE b AS SELECT * FROM a";
        let job = "INSERT INTO s SELECT n FROM g";
        let cases = [
            (write, "DROP TABLE a", false),
            (write, "DROP TABLE default_database.A", false),
            (write, "ALTER TABLE a RENAME TO c", false),
            (write, "CREATE OR REPLACE TABLE a AS SELECT 1 AS n", false),
            ("SELECT n FROM a", "DROP TABLE a", false),
            (write, "DELETE FROM a", true),
            (write, "TRUNCATE TABLE a", true),
            (job, "DROP TABLE a", true),
            (job, "DROP TABLE g", true),
            (job, "ALTER TABLE g SET ('number-of-rows' = '1')", true),
            ("DROP TABLE a", job, true),
        ];
        for (first, second, is_accepted) in cases {
            match plan(&format!("{tables}\n{first};\n{second}")) {
                Ok(_) => assert!(is_accepted, "{first}; {second}"),
                Err(error) => {
                    let names_the_cause = error.message.contains("before the one on line 3");
                    assert!(!is_accepted && names_the_cause, "{first}; {second}: {error}");
                }
            }
        }
    }

    #[test]
    fn errors_include_their_source_location() {
        let error =
            plan("SHOW TABLES;\nSELECT x FROM nowhere").expect_err("unknown table should be rejected");
        assert_eq!(error.place.map(|[line, column, ..]| (line, column)), Some((2, 15)), "{error}");
        for script in
            ["SET 's3.secret-key' = 'x'", "RESET", "COMPILE PLAN 'f' FOR INSERT INTO a SELECT 1", " -- "]
        {
            assert!(plan(script).is_err(), "{script}");
        }
    }
}
