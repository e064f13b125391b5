//! External catalogs, selected by the `'type'` option of `CREATE CATALOG`.
//!
//! Invariant: an external table is returned as a connector table with all the options needed to access it. So
//! a job is planned without the catalog, and identically in every process, even if the table has changed
//! since.

use std::collections::BTreeMap;

use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use crate::connector::OptionMap;

/// The type of a session's own in-memory catalog.
pub const IN_MEMORY: &str = "generic_in_memory";

/// A table in an external catalog.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ExternalTable {
    /// The columns, each with its comment.
    pub columns: Vec<(Field, Option<String>)>,
    /// The names of the primary key columns.
    pub primary_key: Vec<String>,
    /// The columns in the `PARTITIONED BY` clause.
    pub partition_keys: Vec<String>,
    /// The table's `COMMENT` clause.
    pub comment: Option<String>,
    /// The options in the table's `WITH` clause.
    pub options: OptionMap,
}

/// A DDL operation on a database of an external catalog.
#[derive(Debug, Clone, Copy)]
pub enum Change<'a> {
    CreateDatabase { comment: Option<&'a str>, options: &'a [(String, String)] },
    DropDatabase,
    CreateTable { name: &'a str, table: &'a ExternalTable },
    DropTable { name: &'a str },
    AlterOptions { name: &'a str, set: &'a [(String, String)], reset: &'a [String] },
}

/// A change to the columns of a table in an external catalog.
#[derive(Debug, Clone, Copy)]
pub enum ColumnChange<'a> {
    /// Adds, drops, moves or modifies columns, which are matched by name.
    Redefine {
        /// The table's definition before the statement.
        before: &'a ExternalTable,
        /// The definition after the statement.
        after: &'a ExternalTable,
    },
    /// Renames a column.
    Rename {
        /// The column's current name.
        from: &'a str,
        /// The column's new name.
        to: &'a str,
    },
}

/// The table option in which a catalog lists the columns that were added to the table, oldest first. An
/// INSERT statement that predates these columns omits them.
pub const ADDED_COLUMNS: &str = "added-columns";

/// Returns the column names listed in the [`ADDED_COLUMNS`] option, which separates them with `;`.
pub fn added_columns(options: &OptionMap) -> Vec<&str> {
    options.get(ADDED_COLUMNS).map(|names| names.split(';').collect()).unwrap_or_default()
}

/// The value of an argument of `CALL`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcedureArgument {
    /// A string.
    Text(String),
    /// An integer.
    Integer(i64),
    /// A point in time, in milliseconds since 1970.
    Timestamp(i64),
    /// A map of strings.
    Map(OptionMap),
}

/// The arguments of a call, by parameter name. Omitted and NULL arguments have no entry.
pub type ProcedureArguments = BTreeMap<&'static str, ProcedureArgument>;

/// The row that a procedure returns, as pairs of column name and count.
pub type ProcedureResult = Vec<(&'static str, i64)>;

/// A catalog outside the session. Each call queries the external system, and fails if that is unreachable or
/// rejects the request.
#[allow(clippy::missing_errors_doc, reason = "see above")]
pub trait ExternalCatalog: Send + Sync {
    /// The database that `USE CATALOG` selects.
    fn default_database(&self) -> &str;

    /// Lists the catalog's databases.
    fn databases(&self) -> Result<Vec<String>, ConnectorError>;

    /// Whether the database exists.
    fn has_database(&self, database: &str) -> Result<bool, ConnectorError> {
        Ok(self.databases()?.iter().any(|known| known == database))
    }

    /// Lists the tables of a database. The list is empty if the database does not exist.
    fn tables(&self, database: &str) -> Result<Vec<String>, ConnectorError>;

    /// The current definition of a table, or `None` if it does not exist.
    fn table(&self, database: &str, name: &str) -> Result<Option<ExternalTable>, ConnectorError>;

    /// The names of the procedures in a namespace, each with the names of its parameters.
    fn procedures(&self, _namespace: &str) -> &'static [(&'static str, &'static [&'static str])] {
        &[]
    }

    /// Runs one of the [procedures](Self::procedures). Unqualified table names are in `database`.
    fn call(
        &self,
        procedure: &str,
        _arguments: ProcedureArguments,
        _database: &str,
    ) -> Result<ProcedureResult, ConnectorError> {
        Err(ConnectorError::invalid(format!("procedure `{procedure}` does not exist")))
    }

    /// Applies a DDL operation immediately.
    fn change(&self, database: &str, change: Change<'_>) -> Result<(), ConnectorError>;

    /// Changes the columns of a table.
    fn alter_columns(
        &self,
        database: &str,
        name: &str,
        _change: ColumnChange<'_>,
    ) -> Result<(), ConnectorError> {
        Err(ConnectorError::invalid(format!(
            "this catalog cannot alter the columns of `{database}.{name}`: use the database's own client"
        )))
    }
}

/// Rejects all options except `known` and those common to all catalogs.
pub fn only_options(options: &OptionMap, known: &[&str]) -> Result<(), ConnectorError> {
    let is_known = |name: &str| matches!(name, "type" | "property-version") || known.contains(&name);
    match options.keys().find(|name| !is_known(name)) {
        None => Ok(()),
        Some(name) => Err(ConnectorError::invalid(format!(
            "the option '{name}' is not supported; supported are: {}",
            known.join(", ")
        ))),
    }
}
