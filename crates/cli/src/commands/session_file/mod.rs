//! Initializes a session with named files, and with the statements that earlier commands saved in a session
//! file. This gives a program that runs one command per query a continuous session.
//!
//! Several commands may share a session file. Invariants:
//! - While one of them redefines a table, no other reads or writes the stored rows (`lock`).
//! - A statement changes both the session file and the stored rows, or neither, even if it is killed (`undo`).

mod lock;
mod undo;

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::config::Config;
use streamkeeper_diagnostics::{Warning, WarningKind, relay_warning};
use streamkeeper_files::durable::sync_parent;
use streamkeeper_node::sql::scan::pieces;
use streamkeeper_sql::session::{Session, StatementResult};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{
    AlterView, CreateTable, Statement, canonical_query, parse_query, parse_script, postgres_source, quote,
};
use streamkeeper_sql_planner::catalog::{CatalogObject, ExternalChanges};
use streamkeeper_text::one_line;

use self::lock::StatementLock;
use self::undo::UndoDirectory;
use crate::Failure;
use crate::output::messages::is_json;
use crate::output::screen::print_notes;
use crate::script::script_session;

/// Maximum size of a session file.
const MAX_BYTES: u64 = 16 << 20;

/// Parses the `NAME=FILE` value of `--table`.
pub(crate) fn parse_table_argument(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, file)) if !name.is_empty() && !file.is_empty() => Ok((name.to_owned(), file.to_owned())),
        _ => Err("expected NAME=FILE".to_owned()),
    }
}

/// Registers each `--table` file as a temporary view with the given name.
pub(crate) fn register_tables(tables: &[(String, String)], session: &mut Session) -> Result<(), Failure> {
    for (name, file) in tables {
        let text =
            format!("CREATE TEMPORARY VIEW {} AS SELECT * FROM {}", quote_identifier(name), quote(file));
        let usage_error = |error: SqlError| Failure::usage(format!("--table {name}: {}", error.message));
        for statement in parse_script(&text).map_err(usage_error)? {
            session.execute(&statement.node).map_err(usage_error)?;
        }
        // The user named the file explicitly, so omit the notes about it on a terminal. In JSON mode, emit
        // them, because the consumer filters messages itself.
        let notes = session.take_notes();
        if is_json() {
            print_notes(&notes);
        }
    }
    Ok(())
}

fn quote_identifier(name: &str) -> String {
    format!("`{}`", name.replace('`', "``"))
}

/// A file with the statements that recreate a session's state.
pub(crate) struct SessionFile {
    path: PathBuf,
    /// The name and file of each `--table` option. Later commands in the same session do not have these
    /// options.
    tables: Vec<(String, String)>,
    /// The session's settings before the replay.
    initial_config: Config,
    script_file: Option<PathBuf>,
    /// The length of the file, unless another command has appended to it since the replay.
    expected_length: u64,
    /// The length of the file when its tables were last compared with the session's.
    compared_length: u64,
    /// Held from [`Self::begin`] until [`Self::end`].
    lock: Option<StatementLock>,
}

/// Replays a file's statements, if it exists. Returns a warning for each that has failed.
fn replay(path: &Path, session: &mut Session) -> Result<Vec<Warning>, Failure> {
    let text = match streamkeeper_text::read_file(path, MAX_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        read => read.map_err(|e| Failure::usage(format!("cannot read {}: {e}", path.display())))?,
    };
    let name = path.display().to_string();
    let statements = parse_script(&text).map_err(|error| Failure::sql(&error, &text, Some(&name)))?;

    // Do not repeat changes to external systems: a table that was dropped may have been recreated since.
    session.set_external_changes(ExternalChanges::Skipped);
    let mut warnings = Vec::new();
    for statement in statements {
        if let Err(error) = session.execute(&statement.node) {
            let source = one_line(text.get(statement.span).unwrap_or_default()).into_owned();
            let source: String = source.chars().take(60).collect();
            warnings.push(WarningKind::NoEffect.warning(format_args!(
                "cannot restore a statement of the saved session: {source}: {}",
                error.message
            )));
        }
    }
    session.set_external_changes(ExternalChanges::Made);
    Ok(warnings)
}

/// Whether a statement may change both the definition of a table and its stored rows.
fn redefines_tables(statement: &Statement) -> bool {
    match statement {
        Statement::AlterTable { .. } | Statement::Drop(_) | Statement::PostgresDdl(_) => true,
        Statement::CreateTable(create) => create.or_replace || create.as_query.is_some(),
        _ => false,
    }
}

/// The statement that removes the table that `create` may replace.
fn drop_statement(create: &CreateTable, is_temporary: bool) -> String {
    let temporary = if is_temporary { "TEMPORARY " } else { "" };
    format!("DROP {temporary}TABLE IF EXISTS {}", create.name.0)
}

/// The length of a file, or 0 if it is inaccessible, which the replay reports.
fn length(path: &Path) -> u64 {
    path.metadata().map_or(0, |metadata| metadata.len())
}

impl SessionFile {
    /// Replays the file's statements, if it exists. A statement whose dependencies are gone is reported and
    /// skipped.
    ///
    /// # Errors
    /// When the file cannot be read or parsed.
    pub(crate) fn open(
        path: &Path,
        tables: &[(String, String)],
        script_file: Option<&Path>,
        session: &mut Session,
    ) -> Result<Self, Failure> {
        let length = length(path);
        let initial_config = session.config().clone();
        for warning in replay(path, session)? {
            relay_warning!("{warning}");
        }

        // Enable table storage only after the replay, because a replayed DROP must not delete the rows of a
        // later table with the same name.
        session.store_rows_in(undo::tables_directory(path));
        session.take_notes();
        session.take_warnings();
        Ok(Self {
            path: path.to_owned(),
            tables: tables.to_vec(),
            initial_config,
            script_file: script_file.map(Path::to_owned),
            expected_length: length,
            compared_length: length,
            lock: None,
        })
    }

    /// Waits until no other command runs a conflicting statement, and tells the session what they have changed.
    /// If the statement fails, drop this file, which rolls back the stored rows.
    pub(crate) fn begin(&mut self, statement: &Statement, session: &mut Session) -> Result<(), Failure> {
        debug_assert!(self.lock.is_none(), "the previous statement has ended");
        let lock = if redefines_tables(statement) {
            StatementLock::exclusive(&self.path)
        } else {
            StatementLock::shared(&self.path)
        };
        self.lock =
            Some(lock.map_err(|e| Failure::job(format!("cannot lock {}: {e}", self.path.display())))?);
        session.refresh_stored_rows();

        let length = length(&self.path);
        if length != self.expected_length && length != self.compared_length {
            let mut latest = script_session(self.initial_config.clone(), self.script_file.as_deref());
            replay(&self.path, &mut latest)?;
            session.fence_outdated_tables(&latest);
            self.compared_length = length;
        }
        Ok(())
    }

    /// Saves a statement that has succeeded, and releases the lock. A job has already loaded its rows, and may run
    /// forever.
    pub(crate) fn end(
        &mut self,
        statement: &Statement,
        source: &str,
        result: &StatementResult,
        session: &Session,
    ) -> Result<(), Failure> {
        match (result, statement) {
            (StatementResult::Ok(_), _) => self.add(statement, source, session)?,
            // The job's table is saved once it is filled, but the plain table that it replaces is already gone.
            (StatementResult::Job(_), Statement::CreateTable(create)) if self.has_deleted_rows()? => {
                self.append(&drop_statement(create, false))?;
            }
            _ => {}
        }
        self.lock = None;
        Ok(())
    }

    fn undo(&self) -> Option<&UndoDirectory> {
        self.lock.as_ref()?.undo.as_ref()
    }

    fn has_deleted_rows(&self) -> Result<bool, Failure> {
        self.undo().map_or(Ok(false), UndoDirectory::has_deleted_files).map_err(|e| self.write_error(&e))
    }

    /// Saves an executed statement for later commands.
    fn add(&mut self, statement: &Statement, source: &str, session: &Session) -> Result<(), Failure> {
        match statement {
            Statement::CreateTable(create) if create.as_query.is_some() => {
                return self.add_created_table(statement, session);
            }
            Statement::BeginStatementSet
            | Statement::Insert(_)
            | Statement::Update { .. }
            | Statement::Delete { .. }
            | Statement::Truncate(_)
            | Statement::Execute(_)
            | Statement::Flush => return Ok(()),
            _ => {}
        }
        let view = self.view_with_tables(statement, source).map_err(Failure::job)?;
        self.append(view.as_deref().unwrap_or(source))
    }

    /// Saves the table definition of a CREATE TABLE … AS. The query is omitted, because it must not run again
    /// on replay.
    pub(crate) fn add_created_table(
        &mut self,
        statement: &Statement,
        session: &Session,
    ) -> Result<(), Failure> {
        let Statement::CreateTable(create) = statement else { return Ok(()) };
        let name = &create.name.0;
        let catalog = session.catalog();
        let path = session.catalog().path(name).map_err(Failure::job)?;
        // An external catalog stores its tables itself.
        let Some(CatalogObject::Table(table)) = catalog.object(&path) else { return Ok(()) };
        let is_temporary = catalog.is_temporary(&path);
        let definition = table.show_create(&path, is_temporary);

        // Save a DROP first, because with OR REPLACE or IF NOT EXISTS the file may define the table already.
        if create.or_replace || create.if_not_exists {
            return self.append(&format!(
                "{};\n{}",
                drop_statement(create, is_temporary),
                definition.trim_end()
            ));
        }
        self.append(definition.trim_end())
    }

    /// Rewrites a view's definition to declare each `--table` file that it may read as a common table
    /// expression. The view then reads the same files in later commands, even if a later command binds the
    /// names to other files.
    fn view_with_tables(&self, statement: &Statement, source: &str) -> Result<Option<String>, SqlError> {
        let mut statement = statement.clone();
        let query = match &mut statement {
            Statement::CreateView(view) => &mut view.query,
            Statement::AlterView { operation: AlterView::As(query), .. } => query,
            _ => return Ok(None),
        };
        if let Some(text) = postgres_source(query) {
            let lower = text.to_lowercase();
            let tables = self.tables.iter().filter(|(name, _)| lower.contains(&name.to_lowercase()));
            let table = |(name, file): &(String, String)| {
                // Use lower case unless the query quotes the name, because PostgreSQL folds unquoted names.
                let quoted = |name: &str| format!("\"{}\"", name.replace('"', "\"\""));
                let name =
                    if text.contains(&quoted(name)) { quoted(name) } else { quoted(&name.to_lowercase()) };
                format!("{name} AS (SELECT * FROM {})", quote(file))
            };
            let tables: Vec<String> = tables.map(table).collect();
            if tables.is_empty() {
                return Ok(None);
            }
            *query = parse_query(&canonical_query(&format!("WITH {} ({text})", tables.join(", "))))?;
            return Ok(Some(statement.to_string()));
        }

        let is_mentioned = |name: &str| {
            source.contains(&quote_identifier(name)) || pieces(source).any(|token| token.text == name)
        };
        let tables = self.tables.iter().filter(|(name, _)| is_mentioned(name));
        let tables: Vec<String> = tables
            .map(|(name, file)| format!("{} AS (SELECT * FROM {})", quote_identifier(name), quote(file)))
            .collect();
        if tables.is_empty() {
            return Ok(None);
        }

        let mut with = parse_query(&format!("WITH {} SELECT 1", tables.join(", ")))?.with;
        if let (Some(with), Some(existing)) = (&mut with, query.with.take()) {
            with.cte_tables.extend(existing.cte_tables);
        }
        query.with = with;
        Ok(Some(statement.to_string()))
    }

    /// Appends a statement to the session file. The file is readable only by its owner, because a statement
    /// may contain a password.
    fn append(&mut self, source: &str) -> Result<(), Failure> {
        let line = format!("{source};\n");
        self.write(&line).map_err(|e| self.write_error(&e))?;

        self.expected_length += line.len() as u64;
        Ok(())
    }

    fn write(&self, line: &str) -> io::Result<()> {
        let mut file = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.path)?;
        let offset = file.metadata()?.len();
        if let Some(undo) = self.undo() {
            undo.record_intent(offset, line)?;
        }

        // A full disk can leave a partial statement, which would fail every later command.
        let written = file.write_all(line.as_bytes()).and_then(|()| self.sync(&file));
        written.or_else(|error| file.set_len(offset).and(Err(error)))
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        // A device such as /dev/null cannot be synced.
        if !file.metadata()?.is_file() {
            return Ok(());
        }
        file.sync_data()?;
        sync_parent(&self.path)
    }

    fn write_error(&self, error: &io::Error) -> Failure {
        Failure::job(format!("cannot write {}: {error}", self.path.display()))
    }
}
