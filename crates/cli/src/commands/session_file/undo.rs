//! Makes a DDL statement's changes to the table files atomic with its line in the session file.
//!
//! A table file is never modified in place, so hard links preserve the previous rows without a copy. The statement
//! commits when its line is appended. Until then, [`UndoDirectory::resolve`] restores the previous files.
//!
//! Invariants:
//! - The caller holds the session file's lock exclusively.
//! - The undo directory appears and disappears by a rename, so it is complete whenever it exists.
//! - Each step is synced before the next one relies on it, so a power loss is no worse than a kill.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use streamkeeper_dataflow::base::fault;
use streamkeeper_files::durable::{sync_directory, sync_parent};

/// The file in the undo directory that has the session file's length, a line break, and the text to be appended.
const INTENT_FILE: &str = "intent";

/// The directory with the rows of a session's plain tables.
pub(super) fn tables_directory(session_file: &Path) -> PathBuf {
    session_file.with_extension("tables")
}

/// The table files of a session, as they were before the current DDL statement.
pub(super) struct UndoDirectory {
    session_file: PathBuf,
    tables: PathBuf,
    path: PathBuf,
    /// The directory's name while it is being filled or deleted.
    scratch: PathBuf,
}

fn ignore_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

impl UndoDirectory {
    pub(super) fn of(session_file: &Path) -> Self {
        Self {
            session_file: session_file.to_owned(),
            tables: tables_directory(session_file),
            path: session_file.with_extension("tables-undo"),
            scratch: session_file.with_extension("tables-scratch"),
        }
    }

    /// Whether a statement is running, or was interrupted.
    pub(super) fn exists(&self) -> bool {
        self.path.exists()
    }

    /// Preserves the current table files.
    pub(super) fn create(&self) -> io::Result<()> {
        ignore_missing(fs::remove_dir_all(&self.scratch))?;
        fs::DirBuilder::new().mode(0o700).create(&self.scratch)?;

        for entry in ignore_missing(fs::read_dir(&self.tables))?.into_iter().flatten() {
            let entry = entry?;
            let link = self.scratch.join(entry.file_name());
            // Some file systems have no hard links.
            if fs::hard_link(entry.path(), &link).is_err() {
                fs::copy(entry.path(), &link)?;
                fs::File::open(&link)?.sync_data()?;
            }
            fault::point("session-ddl");
        }

        sync_directory(&self.scratch)?;
        fs::rename(&self.scratch, &self.path)?;
        sync_parent(&self.path)
    }

    /// Whether the statement has deleted a table file.
    pub(super) fn has_deleted_files(&self) -> io::Result<bool> {
        for entry in fs::read_dir(&self.path)? {
            if !self.tables.join(entry?.file_name()).try_exists()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Records the text whose presence after `offset` in the session file commits the statement. The file's length
    /// would not suffice, because Python appends its functions without the lock.
    pub(super) fn record_intent(&self, offset: u64, text: &str) -> io::Result<()> {
        // The statement may have deleted or renamed table files.
        ignore_missing(sync_directory(&self.tables))?;
        fault::point("session-ddl");

        let unfinished = self.path.join(INTENT_FILE).with_extension("new");
        let mut file = fs::File::create(&unfinished)?;
        file.write_all(format!("{offset}\n{text}").as_bytes())?;
        file.sync_data()?;
        fs::rename(&unfinished, self.path.join(INTENT_FILE))?;
        sync_directory(&self.path)?;
        fault::point("session-ddl");
        Ok(())
    }

    fn is_committed(&self) -> io::Result<bool> {
        let Some(intent) = ignore_missing(fs::read_to_string(self.path.join(INTENT_FILE)))? else {
            return Ok(false);
        };
        let corrupt =
            || io::Error::new(io::ErrorKind::InvalidData, format!("its file `{INTENT_FILE}` is corrupt"));
        let (offset, text) = intent.split_once('\n').ok_or_else(corrupt)?;
        let offset: usize = offset.parse().map_err(|_| corrupt())?;

        let saved = fs::read(&self.session_file)?;
        Ok(String::from_utf8_lossy(saved.get(offset..).unwrap_or_default()).contains(text))
    }

    /// Keeps the new table files if the statement has committed, and otherwise restores the previous ones. After a
    /// crash, the next call continues.
    pub(super) fn resolve(&self) -> io::Result<()> {
        if !self.exists() {
            return Ok(());
        }

        fault::point("session-ddl");
        let resolved = if self.is_committed()? { self.discard() } else { self.restore() };
        resolved.map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.path.display())))
    }

    fn discard(&self) -> io::Result<()> {
        fs::rename(&self.path, &self.scratch)?;
        sync_parent(&self.path)?;
        fault::point("session-ddl");
        fs::remove_dir_all(&self.scratch)
    }

    fn restore(&self) -> io::Result<()> {
        let intent = self.path.join(INTENT_FILE);
        ignore_missing(fs::remove_file(intent.with_extension("new")))?;
        ignore_missing(fs::remove_file(intent))?;
        sync_directory(&self.path)?;
        ignore_missing(fs::remove_dir_all(&self.tables))?;
        fault::point("session-ddl");

        if fs::read_dir(&self.path)?.next().is_none() {
            return fs::remove_dir(&self.path);
        }
        fs::rename(&self.path, &self.tables)
    }
}
