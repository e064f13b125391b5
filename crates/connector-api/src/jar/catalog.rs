//! A catalog from a JAR. Unlike the built-in external catalogs, it can store views, computed columns and
//! watermarks.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_types::schema::Field;

use super::new_table::NewTable;

/// The prefix of the table options that carry the options of the table's catalog.
pub const CATALOG_OPTION_PREFIX: &str = "flink-catalog.";
/// The option with a table's database in that catalog, if the table is declared under another name.
pub const CATALOG_DATABASE_OPTION: &str = "flink-catalog-database";
/// The option with a table's name in that catalog, if the table is declared under another name.
pub const CATALOG_TABLE_OPTION: &str = "flink-catalog-table";

/// Whether an object of a catalog is a table or a view.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectKind {
    /// A table, including one of Flink's materialized tables.
    Table,
    /// A view.
    View,
}

/// A table or view, as its catalog describes it.
pub struct StoredObject {
    /// A CREATE TABLE or CREATE VIEW statement, with a placeholder name and without options.
    pub statement: String,
    /// A table's options, including those with the [`CATALOG_OPTION_PREFIX`].
    pub options: Vec<(String, String)>,
    /// The SQL types of a view's columns.
    pub view_types: Vec<String>,
}

/// A DDL operation on a catalog's database, or on an object in it.
#[derive(Clone, Copy)]
pub enum JarChange<'a> {
    CreateDatabase { comment: Option<&'a str>, options: &'a [(String, String)] },
    DropDatabase { cascade: bool },
    CreateTable { name: &'a str, table: &'a NewTable },
    CreateView { name: &'a str, columns: &'a [Field], query: &'a str, comment: Option<&'a str> },
    AlterOptions { name: &'a str, table: &'a NewTable },
    Rename { name: &'a str, to: &'a str },
    Drop { name: &'a str },
}

/// A catalog that runs in a JVM. Each method fails if the catalog rejects the request, or if its JVM exits or
/// times out.
pub trait HostedCatalog: Send + Sync {
    /// The database that `USE CATALOG` selects.
    fn default_database(&self) -> &str;

    /// Lists the databases.
    fn databases(&self) -> OperatorResult<Vec<String>>;

    /// Whether a database exists.
    fn has_database(&self, database: &str) -> OperatorResult<bool>;

    /// Lists the tables of a database. Most catalogs include the views.
    fn tables(&self, database: &str) -> OperatorResult<Vec<String>>;

    /// Lists the views of a database.
    fn views(&self, database: &str) -> OperatorResult<Vec<String>>;

    /// Lists the partitions of a table, each as the values of the partition keys.
    fn partitions(&self, database: &str, name: &str) -> OperatorResult<Vec<Vec<String>>>;

    /// The kind of an object, even if its definition cannot be used. `None` if it does not exist.
    fn kind(&self, database: &str, name: &str) -> OperatorResult<Option<ObjectKind>>;

    /// The current definition of a table or view. `None` if it does not exist.
    fn object(&self, database: &str, name: &str) -> OperatorResult<Option<StoredObject>>;

    /// Applies a DDL operation immediately.
    fn change(&self, database: &str, change: JarChange<'_>) -> OperatorResult<()>;
}
