//! A script's Flink session, paired with a local session that tracks the script's tables and settings.
//!
//! Invariant: the local session never runs a job or writes output. It only analyzes the script, and defers to
//! Flink where it cannot.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use sqlparser::ast::{Ident, ObjectName};
use streamkeeper_coordination::layout::{DEFAULT_CLUSTER_ID, DEFAULT_ROOT, Layout};
use streamkeeper_dataflow::config::{CLUSTER_ID, Config, ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT};
use streamkeeper_diagnostics::warn;
use streamkeeper_sql::config::RUNTIME_MODE;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_parser::parser::{Name, Spanned, Statement, parse_script, parse_statement, quote};
use streamkeeper_sql_planner::catalog::ExternalChanges;

use super::gateway::{Error, GatewaySession, TIME_ZONE_KEY};
use super::http::FlinkHttpClient;
use super::options::{self, OptionTranslation};
use super::response::RootCause;
use super::script::{TranslatedStatement, translate};
use crate::Failure;
use crate::output::screen::{print_message, print_notes};

/// Prefixes of the keys that configure a cluster's processes rather than its jobs.
const PROCESS_KEY_PREFIXES: [&str; 9] = [
    "blob.",
    "env.",
    "heartbeat.",
    "high-availability",
    "jobmanager.",
    "rest.",
    "security.",
    "taskmanager.",
    "client.",
];

/// Flink's error for an ORDER BY that it supports only in batch mode.
const STREAMING_SORT_ERROR: &str = "Sort on a non-time-attribute field is not supported";

/// Substrings of the errors that Flink reports when a script needs Streamkeeper's Flink library
/// (`java/flink`), and it is not installed.
const MISSING_LIBRARY_ERRORS: [&str; 2] =
    ["any factory for identifier 'zookeeper'", "io.streamkeeper.flink.table.Config"];

/// A parsed script.
pub(super) struct Script {
    pub(super) text: String,
    /// The original text, as the user wrote it.
    original_text: String,
    /// The script's name in error messages.
    pub(super) name: Option<String>,
    pub(super) statements: Vec<Spanned<Statement>>,
    /// The working directory, against which relative paths resolve.
    directory: PathBuf,
}

impl Script {
    pub(super) fn new((text, name): (String, Option<String>)) -> Result<Self, Failure> {
        let statements = parse_script(&text).map_err(|e| Failure::sql(&e, &text, name.as_deref()))?;
        if statements.is_empty() {
            return Err(Failure::usage("the script has no statement: there is nothing to run"));
        }
        let directory = std::env::current_dir()
            .map_err(|e| Failure::job(format!("cannot determine the current directory: {e}")))?;
        Ok(Self { original_text: text.clone(), text, name, statements, directory })
    }

    /// Reparses the script from an edited text that preserves source positions.
    pub(super) fn with_text(&self, text: String) -> Result<Self, Failure> {
        let statements = parse_script(&text).map_err(|error| self.to_failure(&error))?;
        let original_text = self.original_text.clone();
        let name = self.name.clone();
        let directory = self.directory.clone();
        Ok(Self { text, original_text, name, statements, directory })
    }

    /// Formats a line number as a source location.
    pub(super) fn location(&self, line: u64) -> String {
        self.name.as_ref().map_or_else(|| format!("line {line}"), |name| format!("{name}:{line}"))
    }

    pub(super) fn to_failure(&self, error: &SqlError) -> Failure {
        Failure::sql(error, &self.original_text, self.name.as_deref())
    }

    /// Creates a local session that resolves the script's files.
    pub(super) fn new_session(&self, config: Config) -> Session {
        let mut session = Session::new(config);
        session.disable_plain_tables();
        session.set_external_changes(ExternalChanges::Refused);
        session.set_base_directory(self.directory.clone());
        session.plan_provisionally();
        session
    }

    /// Translates all statements for Flink, and reports what is omitted.
    pub(super) fn translate(&self, config: &Config) -> Result<Vec<TranslatedStatement>, Failure> {
        let mut local_session = self.new_session(config.clone());
        let mut declare = |path: &str| file_table_ddl(&mut local_session, path, &self.directory);
        let translate = |statement| translate(&self.text, statement, &self.directory, &mut declare);
        let translated: Result<Vec<_>, _> = self.statements.iter().map(translate).collect();
        let translated = translated.map_err(|error| self.to_failure(&error))?;

        for (statement, translated) in self.statements.iter().zip(&translated) {
            for dropped in &translated.dropped_options {
                let location = self.location(statement.line);
                warn!(NoEffect, "{location}: {dropped} is omitted: Flink does not support it");
            }
        }
        Ok(translated)
    }

    /// Converts the job settings to Flink session properties. `overrides` holds the command line's KEY=VALUE
    /// pairs.
    pub(super) fn session_properties(
        &self,
        config: &Config,
        overrides: &[String],
    ) -> Result<BTreeMap<String, String>, Failure> {
        let mut properties: BTreeMap<String, String> = config
            .entries()
            .iter()
            .filter(|(key, _)| !PROCESS_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix)))
            .map(|(key, value)| (key.clone(), value.clone()))
            .collect();
        for pair in overrides {
            let (key, value) = pair
                .split_once('=')
                .ok_or_else(|| Failure::usage(format!("--set {pair}: expected --set key=value")))?;
            properties.insert(key.trim().into(), value.trim().into());
        }

        // Pass the cluster's ZooKeeper address, but not its credentials, to Streamkeeper's Flink library.
        let value = |key: &str| properties.get(key).map(String::as_str).or(config.get(key));
        if let Some(quorum) = value(ZOOKEEPER_QUORUM).map(str::to_owned) {
            let root = value(ZOOKEEPER_ROOT).unwrap_or(DEFAULT_ROOT);
            let layout = Layout::new(root, value(CLUSTER_ID).unwrap_or(DEFAULT_CLUSTER_ID));
            let cluster_path = layout.map_err(Failure::usage)?.base().to_owned();
            properties.entry(options::LIBRARY_QUORUM.into()).or_insert(quorum);
            properties.entry(options::LIBRARY_CLUSTER_PATH.into()).or_insert(cluster_path);
        }

        // Omit the time zone, because it is sent with each statement.
        properties.remove(TIME_ZONE_KEY);
        let mut translated = BTreeMap::new();
        for (key, value) in properties {
            match options::translate_setting(&key, &value, &self.directory) {
                OptionTranslation::Changed(value) => drop(translated.insert(key, value)),
                OptionTranslation::Dropped => {
                    warn!(NoEffect, "the configuration key '{key}' is omitted: Flink does not support it")
                }
                _ => drop(translated.insert(key, value)),
            }
        }
        Ok(translated)
    }
}

/// Builds Flink's CREATE TABLE statement for the files at `path`.
fn file_table_ddl(local_session: &mut Session, path: &str, directory: &Path) -> Result<String, SqlError> {
    let show_result =
        local_session.execute(&parse_statement(&format!("SHOW CREATE TABLE {}", quote(path)))?.node)?;
    let declaration = match show_result {
        StatementResult::Text(text) => text,
        StatementResult::Table { rows, .. } => rows.into_iter().flatten().collect(),
        _ => String::new(),
    };

    let Statement::CreateTable(mut create) = parse_statement(&declaration)?.node else {
        return Err(SqlError::new(ErrorKind::Validation, format!("'{path}' cannot be declared as a table")));
    };
    create.temporary = true;
    create.if_not_exists = true;
    create.name = Name(ObjectName::from(vec![Ident::with_quote('`', path)]));
    let text = create.to_string();
    let translated = translate(&text, &parse_statement(&text)?, directory, &mut |_| Ok(String::new()))?;
    Ok(translated.text.unwrap_or_default())
}

/// Returns a flag that the first termination signal sets. A second signal ends the process at once.
pub(super) fn install_interrupt_handler() -> Result<Arc<AtomicBool>, Failure> {
    let interrupted = Arc::new(AtomicBool::new(false));
    let handler_flag = interrupted.clone();
    streamkeeper_node::signals::on_end(move || {
        if handler_flag.swap(true, Ordering::Relaxed) {
            std::process::exit(130);
        }
    })
    .map_err(|error| Failure::job(format!("cannot install signal handlers: {error}")))?;
    Ok(interrupted)
}

/// The script's session in Flink.
pub(super) struct FlinkSession {
    pub(super) gateway: GatewaySession,
}

impl FlinkSession {
    pub(super) fn open(
        http: FlinkHttpClient,
        properties: &BTreeMap<String, String>,
        interrupted: Arc<AtomicBool>,
    ) -> Result<Self, Failure> {
        Ok(Self { gateway: GatewaySession::open(http, properties, interrupted)? })
    }

    /// Applies the gateway's time zone to the local session, unless the user has set one.
    pub(super) fn adopt_time_zone(&self, session: &mut Session) -> Result<(), Failure> {
        let gateway_zone = self.gateway.properties.get(TIME_ZONE_KEY).filter(|zone| *zone != "default");
        if let Some(zone) = gateway_zone
            && !session.config().entries().contains_key(TIME_ZONE_KEY)
        {
            session
                .set(TIME_ZONE_KEY, zone)
                .map_err(|error| Failure::job(format!("the SQL Gateway: {error}")))?;
        }
        Ok(())
    }

    /// Runs a statement with its per-statement settings. Retries in batch mode if Flink rejects the
    /// statement's ORDER BY in streaming mode. Flink rejects it before starting a job, so nothing runs twice.
    pub(super) fn run_with_batch_fallback<T>(
        &self,
        session: &Session,
        mut run: impl FnMut(&BTreeMap<String, String>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let mut settings = self.settings(session);
        let result = run(&settings);
        if !matches!(&result, Err(Error::Rejected(cause)) if cause.message.contains(STREAMING_SORT_ERROR)) {
            return result;
        }
        print_message("Flink sorts only in batch mode, so this statement runs in batch mode");
        settings.insert(RUNTIME_MODE.into(), "BATCH".into());
        run(&settings)
    }

    /// The settings that are sent with each statement.
    pub(super) fn settings(&self, session: &Session) -> BTreeMap<String, String> {
        BTreeMap::from([(
            TIME_ZONE_KEY.to_owned(),
            session.config().get(TIME_ZONE_KEY).unwrap_or("UTC").to_owned(),
        )])
    }

    /// Creates a statement's prerequisites, such as tables for files.
    pub(super) fn run_prerequisites(
        &self,
        translated: &TranslatedStatement,
        session: &Session,
    ) -> Result<(), Error> {
        for text in &translated.prerequisites {
            self.gateway.execute(text, &self.settings(session))?.for_each_page(|_| Ok(true))?;
        }
        Ok(())
    }

    /// Converts a statement's error to a failure with its location in the script.
    pub(super) fn locate_error(
        script: &Script,
        statement: &Spanned<Statement>,
        translated: &TranslatedStatement,
        error: Error,
    ) -> Failure {
        let Error::Rejected(cause) = error else { return error.into() };
        let RootCause { message, location } = &cause;
        let mut message = format!("Flink: {message}");
        if MISSING_LIBRARY_ERRORS.iter().any(|error| message.contains(error)) {
            message += "\nCopy streamkeeper-flink.jar into the `lib` directory of Flink and its SQL Gateway.";
        }

        let (line, column) = match *location {
            Some((line, column)) if translated.is_unchanged => {
                let column = if line == 1 { statement.column + column - 1 } else { column };
                (statement.line + line - 1, column)
            }
            _ => (statement.line, statement.column),
        };
        let at = sqlparser::tokenizer::Location::new(line, column);
        let error = SqlError::new(ErrorKind::Validation, message).at(sqlparser::tokenizer::Span::new(at, at));
        Failure::job(error.render(&script.original_text, script.name.as_deref()))
    }
}

/// Executes a statement locally, to track its effect on later statements.
pub(super) fn execute_locally(session: &mut Session, statement: &Statement) -> Option<StatementResult> {
    if matches!(
        statement,
        Statement::CompilePlan { .. } | Statement::ExecutePlan(_) | Statement::CreateFunction(_)
    ) {
        return None;
    }
    let result = session.execute(statement).ok();
    session.take_warnings();
    print_notes(&session.take_notes());
    result
}
