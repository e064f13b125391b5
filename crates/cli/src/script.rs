//! Reads and parses SQL scripts.

use std::path::{Path, PathBuf};

use streamkeeper_dataflow::config::Config;
use streamkeeper_sql::session::{DialectHint, Session};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_parser::parser::{
    DIALECT_KEY, Dialect, ParameterValues, Spanned, Statement, portable_text,
};

use crate::Failure;

/// Maximum size of a script.
const MAX_SCRIPT_BYTES: u64 = 4 << 20;

/// How to select the PostgreSQL dialect on the command line, and in a shell that is already open.
pub(crate) const DIALECT_HINT: DialectHint =
    DialectHint("use --dialect postgres, or SET 'table.sql-dialect' = 'postgres'");

/// A script's statements and text, and the name under which errors refer to it.
pub(crate) struct Script {
    pub(crate) text: String,
    pub(crate) name: Option<String>,
    pub(crate) statements: Vec<Spanned<Statement>>,
    /// Whether the statements contain bound parameter values, which the text lacks.
    has_parameters: bool,
}

impl Script {
    pub(crate) fn parse(
        (text, name): (String, Option<String>),
        dialect: Dialect,
        values: Option<&ParameterValues>,
    ) -> Result<Self, Failure> {
        let parsed = DIALECT_HINT.parse(&text, dialect, values);
        let mut script = Self { text, name, statements: Vec::new(), has_parameters: values.is_some() };
        script.statements = parsed.map_err(|error| script.to_failure(&error))?;
        Ok(script)
    }

    /// Returns a statement's SQL text, for saving in a session file or sending to a cluster.
    pub(crate) fn source(&self, statement: &Spanned<Statement>) -> String {
        let written = if self.has_parameters { None } else { self.text.get(statement.span.clone()) };
        written.map_or_else(|| statement.node.to_string(), |written| portable_text(&statement.node, written))
    }

    /// The SQL dialect from the script's last SET of the dialect, if there is one.
    pub(crate) fn last_dialect(&self) -> Option<Dialect> {
        self.statements.iter().rev().find_map(|statement| match &statement.node {
            Statement::Set(Some((key, value))) if key == DIALECT_KEY => Some(Dialect::named(value)),
            _ => None,
        })
    }

    pub(crate) fn to_failure(&self, error: &SqlError) -> Failure {
        Failure::sql(error, &self.text, self.name.as_deref())
    }

    /// The failure for a statement of this script that the session has just rejected.
    pub(crate) fn rejection(
        &self,
        error: SqlError,
        statement: &Spanned<Statement>,
        session: &Session,
    ) -> Failure {
        self.to_failure(&DIALECT_HINT.explain(error, session, &self.source(statement)))
    }

    /// Reads a session initialization script. As in Flink, it must not contain jobs.
    pub(crate) fn init(path: &Path, dialect: Dialect) -> Result<Self, Failure> {
        let script = Self::parse(read_script(Some(path), None)?, dialect, None)?;
        let is_job = |statement: &Statement| match statement {
            Statement::Query(_)
            | Statement::Insert(_)
            | Statement::StatementSet(_)
            | Statement::BeginStatementSet
            | Statement::Execute(_)
            | Statement::ExecutePlan(_) => true,
            Statement::CompilePlan { execute, .. } => *execute,
            Statement::CreateTable(create) => create.as_query.is_some(),
            _ => false,
        };
        match script.statements.iter().find(|statement| is_job(&statement.node)) {
            None => Ok(script),
            Some(Spanned { line, .. }) => Err(Failure::usage(format!(
                "{}:{line}: --init may only define keys, tables, views and functions; move \
                 statements that run a job into the script",
                path.display()
            ))),
        }
    }
}

/// Creates a session for the script in `file`. The session looks for Python modules next to that file.
pub(crate) fn script_session(config: Config, file: Option<&Path>) -> Session {
    let mut session = Session::new(config);
    if let Some(directory) = file.and_then(Path::parent) {
        session.set_script_directory(directory.to_owned());
    }
    session
}

/// Returns the script's text, and its name for error messages.
pub(crate) fn read_script(
    file: Option<&Path>,
    execute: Option<&str>,
) -> Result<(String, Option<String>), Failure> {
    if let Some(text) = execute {
        return Ok((text.to_owned(), None));
    }

    let path = file.map_or_else(|| PathBuf::from("-"), Path::to_path_buf);
    let name = path.display().to_string();
    let read = if name == "-" {
        streamkeeper_text::read(std::io::stdin().lock(), MAX_SCRIPT_BYTES)
    } else {
        streamkeeper_text::read_file(&path, MAX_SCRIPT_BYTES)
    };
    let mut text = read.map_err(|e| Failure::usage(format!("cannot read {name}: {e}")))?;

    // Convert CR-only line endings, or a line comment would extend to the end of the script.
    if !text.contains('\n') {
        text = text.replace('\r', "\n");
    }
    Ok((text, Some(if name == "-" { "<stdin>".into() } else { name })))
}
