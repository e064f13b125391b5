//! Stores the rows of the [plain tables](streamkeeper_sql_planner::catalog::plain) that belong to one session.
//!
//! A session that spans several processes, such as a Python session, also stores each table as an Arrow file.
//! The file is read when the table is first used, and replaced by each write.
//!
//! Invariants:
//! - A write replaces a file only if no other process has replaced it since this process read it.
//! - A process does not touch the file of a table that another process has redefined.
//! - Opening a table never discards its rows.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter};
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use arrow::ipc::reader::StreamReader;
use arrow::ipc::writer::StreamWriter;
use parking_lot::{Mutex, MutexGuard};
use streamkeeper_dataflow::config::{Config, state_memory};
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_files::durable::{sync_directory, sync_parent};
use streamkeeper_sql_expr::shape::Shape;
use streamkeeper_sql_operators::materialized_table::LocalTable;
use streamkeeper_sql_planner::catalog::plain::Storage;
use streamkeeper_sql_planner::plan::digest::fingerprint;

/// The key in a file's schema metadata that holds the positions of the table's sequences, as JSON.
const SEQUENCES_KEY: &str = "sequences";

/// Identifies a plain table by its catalog path and the storage of its rows.
pub(crate) type TableKey = ([String; 3], Storage);

#[derive(Debug)]
struct OpenTable {
    rows: Arc<LocalTable>,
    /// The file that `rows` was read from or last written to. It stays open, so that no later file reuses its
    /// inode.
    file: Option<File>,
}

/// The names in the cluster's catalog that a transaction has created or redefined, but not committed. A plain
/// table with such a name is a new one, and the session holds its rows until the commit.
#[derive(Debug, Clone, Default)]
pub struct StagedNames {
    /// Tables and views, by database and name.
    pub objects: BTreeSet<(String, String)>,
}

impl StagedNames {
    /// Whether an object is staged.
    pub fn contains(&self, database: &str, object: &str) -> bool {
        self.objects.contains(&(database.to_owned(), object.to_owned()))
    }
}

/// The tables that a session had at one time. Their rows are shared, not copied.
pub(crate) type TableSet = BTreeMap<TableKey, Arc<LocalTable>>;

/// The plain tables of a session.
#[derive(Debug, Default)]
pub(crate) struct LocalTables {
    open: Mutex<BTreeMap<TableKey, OpenTable>>,
    directory: OnceLock<PathBuf>,
    staged: Mutex<StagedNames>,
    /// The tables that other processes have created, altered or dropped.
    outdated: Mutex<BTreeSet<TableKey>>,
}

/// Configures the process's state memory from a session's settings, unless a job or table has already done
/// so.
pub(crate) fn configure_memory(config: &Config) {
    if !StateMemory::is_configured() {
        state_memory(config, None).configure();
    }
}

fn open_if_exists(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        opened => opened.map(Some),
    }
}

fn inode(file: Option<&File>) -> io::Result<Option<u64>> {
    file.map(|file| Ok(file.metadata()?.ino())).transpose()
}

fn conflict(([.., name], _): &TableKey) -> OperatorError {
    let message =
        format!("another statement of the session has changed `{name}` meanwhile; run this one again");
    OperatorError::from(SqlState::SerializationFailure.error(message))
}

impl OpenTable {
    /// Whether `path` still is the file of these rows.
    fn is_current(&self, path: &Path) -> io::Result<bool> {
        Ok(inode(self.file.as_ref())? == inode(open_if_exists(path)?.as_ref())?)
    }
}

impl LocalTables {
    /// Stores the tables in this directory from now on.
    pub(crate) fn store_in(&self, directory: PathBuf) {
        self.directory.get_or_init(|| directory);
        self.open.lock().clear();
    }

    pub(crate) fn has_files(&self) -> bool {
        self.directory.get().is_some()
    }

    pub(crate) fn staged(&self) -> MutexGuard<'_, StagedNames> {
        self.staged.lock()
    }

    pub(crate) fn outdated(&self) -> MutexGuard<'_, BTreeSet<TableKey>> {
        self.outdated.lock()
    }

    /// Fails if another process has redefined the table.
    pub(crate) fn check_definition(&self, key: &TableKey) -> OperatorResult<()> {
        if self.outdated().contains(key) { Err(conflict(key)) } else { Ok(()) }
    }

    /// Evicts the tables that other processes have written, so that their next use reads the new files.
    pub(crate) fn evict_changed(&self) {
        // Reloading an unreadable file reports its error.
        self.open
            .lock()
            .retain(|key, table| self.path(key).is_none_or(|path| table.is_current(&path).unwrap_or(false)));
    }

    /// Releases the rows of a table, but keeps its file.
    pub(crate) fn evict(&self, key: &TableKey) {
        self.open.lock().remove(key);
    }

    pub(crate) fn tables(&self) -> TableSet {
        self.open.lock().iter().map(|(key, table)| (key.clone(), table.rows.clone())).collect()
    }

    pub(crate) fn set_tables(&self, tables: TableSet) {
        debug_assert!(!self.has_files(), "a session that stores files has no transactions");
        *self.open.lock() =
            tables.into_iter().map(|(key, rows)| (key, OpenTable { rows, file: None })).collect();
    }

    fn path(&self, key: &TableKey) -> Option<PathBuf> {
        let name = fingerprint(&format!("{:?} {}", key.0, key.1.name()));
        Some(self.directory.get()?.join(format!("{name}.arrows")))
    }

    /// Returns the rows of a table, and loads them from its file on first use. `None` if they are stored in
    /// the cluster.
    pub(crate) fn get(&self, key: &TableKey, shape: &Shape) -> OperatorResult<Option<Arc<LocalTable>>> {
        let ([_, database, name], storage) = key;
        if *storage == Storage::Cluster && !self.staged().contains(database, name) {
            return Ok(None);
        }
        self.check_definition(key)?;

        let mut open = self.open.lock();
        if let Some(table) = open.get(key) {
            if table.rows.shape() == shape {
                return Ok(Some(table.rows.clone()));
            }
            if !table.rows.is_empty() {
                return Err(conflict(key));
            }
        }

        let file = match self.path(key) {
            Some(path) => open_if_exists(&path).map_err(|error| OperatorError::io(path.display(), &error))?,
            None => None,
        };
        let batches =
            file.as_ref().map(|file| StreamReader::try_new(BufReader::new(file), None)).transpose()?;
        let sequences =
            batches.as_ref().and_then(|batches| batches.schema().metadata().get(SEQUENCES_KEY).cloned());
        let rows = Arc::new(LocalTable::new(shape, batches.into_iter().flatten().map(|batch| Ok(batch?)))?);
        if let Some(sequences) = sequences {
            rows.set_sequences(serde_json::from_str(&sequences).map_err(OperatorError::fatal)?)?;
        }
        open.insert(key.clone(), OpenTable { rows: rows.clone(), file });
        Ok(Some(rows))
    }

    pub(crate) fn has_rows(&self, key: &TableKey) -> bool {
        match self.open.lock().get(key) {
            Some(table) => !table.rows.is_empty(),
            None => self.path(key).is_some_and(|path| path.exists()),
        }
    }

    /// Whether any table may have rows.
    pub(crate) fn is_used(&self) -> bool {
        !self.open.lock().is_empty() || self.directory.get().is_some_and(|directory| directory.exists())
    }

    /// Deletes the rows of a table. A job that is reading them sees no further changes.
    pub(crate) fn remove(&self, key: &TableKey) -> OperatorResult<()> {
        self.evict(key);
        let Some(path) = self.path(key).filter(|path| path.exists()) else { return Ok(()) };

        self.check_definition(key)?;
        fs::remove_file(&path).map_err(|error| OperatorError::io(path.display(), &error))
    }

    /// Replaces the rows of a table. No other process may run a statement of the session meanwhile.
    pub(crate) fn replace(&self, key: &TableKey, rows: Arc<LocalTable>) -> OperatorResult<()> {
        let file = self.path(key).map(|path| write_file(&rows, &path)).transpose()?.flatten();
        self.open.lock().insert(key.clone(), OpenTable { rows, file });
        Ok(())
    }

    /// Runs `commit`, which changes a table's rows, and then persists the table.
    pub(crate) fn commit(
        &self,
        key: &TableKey,
        commit: impl FnOnce() -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        let (Some(directory), Some(path)) = (self.directory.get(), self.path(key)) else { return commit() };
        let io_error = |error: io::Error| OperatorError::io(path.display(), &error);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(directory).map_err(io_error)?;
        let directory_lock = File::open(directory).map_err(io_error)?;
        directory_lock.lock().map_err(io_error)?;

        // Evict the cached table, so that it is reloaded from its file if the commit fails.
        let table = self.open.lock().remove(key).ok_or_else(|| conflict(key))?;
        if !table.is_current(&path).map_err(io_error)? {
            return Err(conflict(key));
        }
        commit()?;

        let file = write_file(&table.rows, &path)?;
        sync_directory(directory).and_then(|()| sync_parent(directory)).map_err(io_error)?;
        self.open.lock().insert(key.clone(), OpenTable { rows: table.rows, file });
        Ok(())
    }
}

/// Replaces a table's file. An empty table is stored without a file.
fn write_file(table: &LocalTable, path: &Path) -> OperatorResult<Option<File>> {
    let io_error = |error: io::Error| OperatorError::io(path.display(), &error);
    if table.is_empty() {
        return if path.exists() { fs::remove_file(path).map(|()| None).map_err(io_error) } else { Ok(None) };
    }

    let sequences = serde_json::to_string(&table.sequences()?).map_err(OperatorError::fatal)?;
    let metadata = HashMap::from([(SEQUENCES_KEY.to_owned(), sequences)]);
    let schema = Arc::unwrap_or_clone(table.export_schema()).with_metadata(metadata);

    let unfinished = path.with_extension("new");
    let mut writer =
        StreamWriter::try_new(BufWriter::new(File::create(&unfinished).map_err(io_error)?), &schema)?;
    table.export(&mut |rows| Ok(writer.write(&rows)?))?;

    let file = writer.into_inner()?.into_inner().map_err(|error| io_error(error.into_error()))?;
    file.sync_data().map_err(io_error)?;
    fs::rename(&unfinished, path).map_err(io_error)?;
    Ok(Some(file))
}
