//! Initializes a session with named files, and with the statements that earlier commands saved in a session
//! file. This gives a program that runs one command per query a continuous session.

use std::fs::OpenOptions;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use streamkeeper_sql::error::SqlError;
use streamkeeper_sql::parser::{Statement, parse_script};
use streamkeeper_sql::session::{ExternalChanges, Session};
use streamkeeper_text::one_line;

use crate::Failure;

/// Maximum size of a session file.
const MAX_BYTES: u64 = 16 << 20;

/// Reads `NAME=FILE`.
pub(crate) fn table(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, file)) if !name.is_empty() && !file.is_empty() => Ok((name.to_owned(), file.to_owned())),
        _ => Err("expected NAME=FILE".to_owned()),
    }
}

/// Makes a temporary view of each file, by its name.
pub(crate) fn name_tables(tables: &[(String, String)], session: &mut Session) -> Result<(), Failure> {
    for (name, file) in tables {
        let (quoted, path) = (name.replace('`', "``"), file.replace('\'', "''"));
        let text = format!("CREATE TEMPORARY VIEW `{quoted}` AS SELECT * FROM '{path}'");
        let refused = |error: SqlError| Failure::usage(format!("--table {name}: {}", error.message));
        for statement in parse_script(&text).map_err(refused)? {
            session.execute(&statement.node).map_err(refused)?;
        }
        // What was found out about the file is no news to who names it.
        session.take_notes();
    }
    Ok(())
}

/// A file with the statements that recreate a session's state.
pub(crate) struct SessionFile(PathBuf);

impl SessionFile {
    /// Executes the statements that are in the file, if there is one. What one of them needs may be gone by now: then it is told, and left out.
    ///
    /// # Errors
    /// When the file cannot be read, or has other text.
    pub(crate) fn open(path: &Path, session: &mut Session) -> Result<Self, Failure> {
        let text = match streamkeeper_text::read_file(path, MAX_BYTES) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => String::new(),
            read => read.map_err(|e| Failure::usage(format!("cannot read {}: {e}", path.display())))?,
        };
        let name = path.display().to_string();
        let statements = parse_script(&text).map_err(|error| Failure::sql(&error, &text, Some(&name)))?;
        // A table that was dropped once may be there again.
        session.set_external_changes(ExternalChanges::Skipped);
        for statement in statements {
            if let Err(error) = session.execute(&statement.node) {
                let source = one_line(text.get(statement.span).unwrap_or_default()).into_owned();
                let source: String = source.chars().take(60).collect();
                tracing::warn!(
                    "cannot restore a statement of the saved session: {source}: {}",
                    error.message
                );
            }
        }
        session.set_external_changes(ExternalChanges::Made);
        session.take_notes();
        session.take_warnings();
        Ok(Self(path.to_owned()))
    }

    /// Keeps a statement that was executed, for later commands. Nobody else may read it: there may be a password in it.
    pub(crate) fn add(&self, statement: &Statement, source: &str) -> Result<(), Failure> {
        if matches!(statement, Statement::BeginStatementSet) {
            return Ok(());
        }
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(&self.0);
        file.and_then(|mut file| file.write_all(format!("{source};\n").as_bytes()))
            .map_err(|e| Failure::job(format!("cannot write {}: {e}", self.0.display())))
    }
}
