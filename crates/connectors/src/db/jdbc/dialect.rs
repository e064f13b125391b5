//! The JDBC dialect interface, which abstracts over the differences between databases.

use arrow::array::RecordBatch;
use streamkeeper_formats::codec::Encoder;
use streamkeeper_types::schema::Field;

use super::condition::{Constant, DatabaseColumnType, SqlBounds};
use crate::db::DatabaseError;

/// The SQL dialect of a database, together with the address of one server.
pub(super) trait Dialect: Send + Sync {
    fn connect(&self) -> Result<Box<dyn Session>, DatabaseError>;

    /// To a server that takes rows, if there are several.
    fn connect_to_write(&self) -> Result<Box<dyn Session>, DatabaseError>;

    /// A name, whatever is in it.
    fn quoted(&self, name: &str) -> String;

    /// How a column is selected, so that its text is what the CSV format reads.
    fn selected(&self, column: &Field) -> String;

    /// What leaves out the first rows of a query, and ends it after some more.
    fn behind(&self, rows: u64, limit: Option<u64>) -> String;

    /// The query for the columns of a table: their names, types and collations, one that says nothing here, and `PRI` for those of the primary key.
    fn columns(&self, table: &str) -> String;

    /// Where the values are that are read as this constant. `None`: the database may think otherwise of them than a query does.
    fn range(&self, column: &str, stored: &DatabaseColumnType<'_>, constant: &Constant) -> Option<SqlBounds>;

    /// The statements that create an empty temporary table with the written columns and the key of `target`.
    fn create_staging(&self, staging: &str, target: &JdbcWriteTarget) -> Vec<String>;

    /// The statement that copies `columns` from the rows of `source` to those of `target` that `condition` joins.
    fn update_from(&self, target: &str, source: &str, columns: &[&String], condition: &str) -> String;

    /// Rows as [`Session::write`] takes them, a line each.
    fn encoder(&self, columns: &[Field]) -> Box<dyn Encoder>;
}

/// A database connection. It must be discarded after an error.
pub(super) trait Session: Send {
    /// Gives the rows of a query for these columns, each a line of CSV, as long as they are taken. If one is not, the connection is of no
    /// more use.
    fn select(
        &mut self,
        query: &str,
        columns: &[Field],
        take: &mut dyn FnMut(&[u8]) -> bool,
    ) -> Result<(), DatabaseError>;

    /// What to ask for the rows of a table that have one of these keys: the values of some columns, a row each.
    fn question(
        &mut self,
        table: &str,
        selected: &str,
        keys: (&[Field], &RecordBatch),
    ) -> Result<LookupQuery, DatabaseError>;

    /// Shows the tables from now on as they are at this moment, and gives a name by which other sessions [see](Session::see) the same, as long
    /// as this one is there. `None`: the database has no such thing.
    fn share(&mut self) -> Result<Option<String>, DatabaseError> {
        Ok(None)
    }

    /// Shows the tables from now on as they were when this name was given, and rows that no query orders in the order in which they are stored.
    fn see(&mut self, _shared: Option<&str>) -> Result<(), DatabaseError> {
        Ok(())
    }

    /// Runs a statement that returns no rows.
    fn execute(&mut self, statement: &str) -> Result<(), DatabaseError>;

    /// Writes rows in one transaction.
    fn write(&mut self, table: &JdbcWriteTarget, rows: Rows<'_>) -> Result<(), DatabaseError>;
}

/// A query that looks up the rows of a set of keys.
pub(super) struct LookupQuery {
    pub(super) query: String,
    /// Before what was selected comes which of the keys a row has, from 0. Otherwise those count that are equal to it.
    pub(super) has_places: bool,
    /// For so many keys; the others have to be asked for again.
    pub(super) keys: usize,
}

/// The table that a sink writes to. All names are quoted.
#[derive(Debug, Clone)]
pub(super) struct JdbcWriteTarget {
    pub(super) name: String,
    pub(super) columns: Vec<String>,
    pub(super) keys: Vec<String>,
}

/// Rows to write, encoded by [`Dialect::encoder`].
#[derive(Clone, Copy)]
pub(super) enum Rows<'a> {
    /// So many new rows.
    Added { lines: &'a [u8], count: usize },
    /// What becomes of keys, in the order in which it is to be done: the database may hold keys equal that are not the same here.
    Changed(&'a [Change<'a>]),
}

/// An upsert or deletion of one key.
#[derive(Clone, Copy)]
pub(super) struct Change<'a> {
    pub(super) key: &'a [u8],
    /// The row that it has now; `None`: it is gone.
    pub(super) row: Option<&'a [u8]>,
}
