//! The JDBC dialect interface, which abstracts over the differences between databases.

use std::sync::Arc;
use std::time::Duration;

use arrow::array::RecordBatch;
use streamkeeper_db_client::AbortHandle;
use streamkeeper_formats::codec::Encoder;
use streamkeeper_types::schema::Field;

use super::condition::{Constant, SqlBounds};
use super::decoder::SelectedColumn;
use super::fence::{Fence, SinkIdentity};
use super::stored::{StoredColumn, StoredTable};
use super::target::TargetDialect;
use crate::db::DatabaseError;
use crate::db::values::Row;

/// The delay before the first retry. It grows linearly, so that the default number of retries takes as long
/// as in Flink.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The SQLSTATE of a unique violation.
pub(super) const UNIQUE_VIOLATION: &str = "23505";

/// The SQL dialect of a database, together with the address of one server.
pub(super) trait Dialect: Send + Sync {
    fn connect(&self) -> Result<Box<dyn Session>, DatabaseError>;

    /// Connects for writing. If the address lists several servers, picks a writable one.
    fn connect_to_write(&self) -> Result<Box<dyn Session>, DatabaseError>;

    /// The session variables, which may depend on the table as well as on the URL.
    fn session_variables(&self) -> &[String] {
        &[]
    }

    /// Whether an INSERT must ask to override the values of identity columns.
    fn overrides_identity(&self) -> bool {
        false
    }

    /// The name with which sessions log in.
    fn user(&self) -> &str;

    /// The qualified name under which the quoted `table` is [fenced](super::fence).
    fn fenced_name(&self, table: &str) -> String;

    /// Quotes and escapes an identifier.
    fn quoted(&self, name: &str) -> String;

    /// How a query reads a column of this table.
    fn select(&self, table: &StoredTable, field: &Field) -> SelectedColumn;

    /// Queries the real columns of the quoted `table`.
    fn describe(&self, session: &mut dyn Session, table: &str) -> Result<StoredTable, DatabaseError>;

    /// The bounds of the stored values that are read as `constant`. `None` if the database might compare them
    /// differently than the query does.
    fn bounds_for(
        &self,
        table: &StoredTable,
        column: &StoredColumn,
        constant: &Constant,
    ) -> Option<SqlBounds>;

    /// The SQL for a LIKE condition. It must match at least the strings that match `pattern` bytewise.
    fn like_sql(&self, string: &str, pattern: &str) -> String {
        format!("{string} LIKE {pattern}")
    }

    /// Whether dates with a zero month or day are read as NULL.
    fn reads_zero_dates_as_null(&self) -> bool {
        false
    }

    /// The statements that create an empty temporary table with the written columns and the key of `target`.
    fn create_staging_sql(&self, staging: &str, target: &JdbcWriteTarget) -> Vec<String>;

    /// Like [`Self::create_staging_sql`], but the table also has the constraints on single rows, as far as the
    /// database can copy them.
    fn create_trial_sql(&self, trial: &str, target: &JdbcWriteTarget, _stored: &StoredTable) -> Vec<String> {
        self.create_staging_sql(trial, target)
    }

    /// An UPDATE statement that joins `source` and `target` on `condition`, and copies `columns` from
    /// `source` to `target`.
    fn update_from_sql(&self, target: &str, source: &str, columns: &[&String], condition: &str) -> String;

    /// How a sink finds and handles the constraints of its table.
    fn target_dialect(&self) -> &'static dyn TargetDialect;

    /// An encoder that produces one line per row for [`Session::write`].
    fn encoder(&self, table: &StoredTable, columns: &[Field]) -> Box<dyn Encoder>;
}

/// A database connection. It must be discarded after an error, unless it is [rolled back](Session::roll_back).
pub(super) trait Session: Send {
    /// Runs a query and passes each row to `on_row`. If `on_row` returns false, reading stops
    /// and the connection becomes unusable.
    fn select(&mut self, query: &str, on_row: &mut dyn FnMut(Row<'_>) -> bool) -> Result<(), DatabaseError>;

    /// Runs a query with a small result.
    fn query(&mut self, query: &str) -> Result<Vec<Vec<Option<String>>>, DatabaseError> {
        let to_string = |text: &[u8]| String::from_utf8_lossy(text).into_owned();
        let mut rows = Vec::new();
        self.select(query, &mut |row| {
            rows.push(row.values(0).map(|value| value.map(to_string)).collect());
            true
        })?;
        Ok(rows)
    }

    /// Like [`Session::query`], but values have the session's own notation, and its settings stay unchanged.
    fn fetch(&mut self, query: &str) -> Result<Vec<Vec<Option<String>>>, DatabaseError> {
        self.query(query)
    }

    /// Builds the query that looks up a batch of keys. `keys` has the key columns, and one row per key.
    fn lookup_query(
        &mut self,
        table: &StoredTable,
        selected: &str,
        keys: (&[Field], &RecordBatch),
    ) -> Result<LookupQuery, DatabaseError>;

    /// Starts a snapshot transaction, and returns the snapshot's name. Other sessions can
    /// [import](Session::import_snapshot) the snapshot while this session is open. Returns `None` if the
    /// database cannot export snapshots.
    fn export_snapshot(&mut self) -> Result<Option<String>, DatabaseError> {
        Ok(None)
    }

    /// Makes later queries read the named snapshot. Queries without ORDER BY then return rows in storage
    /// order.
    fn import_snapshot(&mut self, _shared: Option<&str>) -> Result<(), DatabaseError> {
        Ok(())
    }

    /// Runs a statement that returns no rows.
    fn execute(&mut self, statement: &str) -> Result<(), DatabaseError>;

    /// Prepares the session for the writes of a sink. Afterwards, the sink's successors can find those writes.
    fn register(&mut self, sink: &SinkIdentity) -> Result<(), DatabaseError>;

    /// Selects the [registered](Session::register) sinks for which the next transactions write.
    fn write_for(&mut self, _fences: &[Arc<Fence>]) {}

    /// The ids of the sessions in which the attempts that `sink` has replaced may still write.
    fn replaced_sessions(&mut self, sink: &SinkIdentity) -> Result<Vec<u64>, DatabaseError>;

    /// Asks the server to end the [replaced sessions](Session::replaced_sessions) with these ids.
    fn terminate(&mut self, sink: &SinkIdentity, ids: &[u64]) -> Result<(), DatabaseError>;

    /// Starts a [fenced](super::fence) transaction. Each write to a sink's table must be in one.
    fn begin(&mut self) -> Result<(), DatabaseError> {
        self.begin_with("BEGIN")
    }

    /// Like [`Session::begin`], with the script that starts the transaction.
    fn begin_with(&mut self, script: &str) -> Result<(), DatabaseError> {
        self.execute_script(script)
    }

    /// Runs statements in one transaction.
    fn execute_atomically(&mut self, statements: &[String]) -> Result<(), DatabaseError> {
        self.begin()?;
        statements.iter().try_for_each(|statement| self.execute(statement))?;
        self.execute("COMMIT")
    }

    /// Lets the connection outlive the task that opened it, and returns the handle that aborts it.
    fn detach_from_task(&mut self) -> Option<AbortHandle> {
        None
    }

    /// Makes the session usable after the server has rejected a statement.
    fn roll_back(&mut self) -> Result<(), DatabaseError> {
        self.execute("ROLLBACK")
    }

    /// Like [`Session::roll_back`], but continues the transaction from a savepoint.
    fn roll_back_to(&mut self, savepoint: &str) -> Result<(), DatabaseError> {
        self.execute(&format!("ROLLBACK TO SAVEPOINT {savepoint}"))
    }

    /// Sets the session variables that encoded values refer to. It must precede each use of such values.
    fn prepare_for_values(&mut self) -> Result<(), DatabaseError> {
        Ok(())
    }

    /// Runs `;`-separated writes, until one fails.
    fn execute_script(&mut self, script: &str) -> Result<(), DatabaseError> {
        self.execute(script)
    }

    /// Writes rows in one transaction.
    fn write(&mut self, table: &JdbcWriteTarget, rows: Rows<'_>) -> Result<(), DatabaseError>;

    /// Appends `count` encoded rows in the open transaction.
    fn append(&mut self, table: &JdbcWriteTarget, lines: &[u8], count: usize) -> Result<(), DatabaseError>;
}

/// Runs a query for the ids of sessions.
pub(super) fn fetch_ids(session: &mut dyn Session, query: &str) -> Result<Vec<u64>, DatabaseError> {
    Ok(session.fetch(query)?.into_iter().flatten().flatten().filter_map(|id| id.parse().ok()).collect())
}

/// A query that looks up the rows of a set of keys.
pub(super) struct LookupQuery {
    pub(super) query: String,
    /// Whether the first column is the zero-based index of the matched key. Otherwise rows match by equality.
    pub(super) has_key_indices: bool,
    /// The number of keys that the query covers. The remaining keys need another query.
    pub(super) keys: usize,
}

/// The table that a sink writes to. All names are quoted.
#[derive(Debug, Clone, Default)]
pub(super) struct JdbcWriteTarget {
    pub(super) name: String,
    pub(super) columns: Vec<String>,
    pub(super) keys: Vec<String>,
    /// Whether rows with different keys can collide in a unique index.
    pub(super) has_other_unique_keys: bool,
    /// The key columns in which different strings can be equal, such as `Ann` and `ann`.
    pub(super) collated_keys: Vec<String>,
    /// The SQL before and after a string that makes it compare bytewise.
    pub(super) bytewise_sql: (&'static str, &'static str),
    /// Whether the rows' values replace those that PostgreSQL's `GENERATED ALWAYS AS IDENTITY` would generate.
    pub(super) overrides_identity: bool,
}

impl JdbcWriteTarget {
    /// The start of an INSERT, up to its VALUES or SELECT.
    pub(super) fn insert_into(&self) -> String {
        let overriding = if self.overrides_identity { " OVERRIDING SYSTEM VALUE" } else { "" };
        format!("INSERT INTO {} ({}){overriding}", self.name, self.columns.join(", "))
    }

    pub(super) fn bytewise(&self, string: &str) -> String {
        let (prefix, suffix) = self.bytewise_sql;
        format!("{prefix}{string}{suffix}")
    }

    /// The condition that two values of the column `key` are the same key of the job.
    pub(super) fn key_equality(&self, key: &String, left: &str, right: &str) -> String {
        if !self.collated_keys.contains(key) {
            return format!("{left} = {right}");
        }
        // Only the first comparison can use the index.
        format!("{left} = {right} AND {} = {}", self.bytewise(left), self.bytewise(right))
    }
}

/// Converts the failure of an upsert whose key equals another key only by its collation to a conflict. The upsert
/// then waits, because the other key's delete may follow.
pub(super) fn key_collision(failure: DatabaseError) -> DatabaseError {
    let message = "the key differs from that of another row only in case, accents, trailing zeros or trailing spaces, \
                   which its column ignores. Give a string column a binary collation without padding, or normalize \
                   the key in the query, for example with LOWER";
    DatabaseError {
        code: Some(UNIQUE_VIOLATION.to_owned()),
        message: message.to_owned(),
        context: None,
        ..failure
    }
}

/// Rows to write, encoded by [`Dialect::encoder`].
#[derive(Clone, Copy)]
pub(super) enum Rows<'a> {
    /// `count` rows to append.
    Appends { lines: &'a [u8], count: usize },
    /// Keyed changes. They must be applied in order, because a row may take the unique value of an earlier one.
    KeyedChanges(&'a [Change<'a>]),
}

/// An upsert or deletion of one key.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) key: &'a [u8],
    /// The key's new row, or `None` for a deletion.
    pub(super) row: Option<&'a [u8]>,
}
