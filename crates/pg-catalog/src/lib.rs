//! Executes the queries that PostgreSQL clients send to `pg_catalog` and `information_schema`.
//!
//! This is a small interpreter for PostgreSQL's `SELECT` over in-memory rows. [`prepare`] binds a query to a
//! typed tree, which [`PreparedQuery::run`] evaluates row by row. Anything that cannot be computed exactly as
//! in PostgreSQL is rejected. Strings compare as in the `C` collation.
//!
//! Nesting depth is limited, but the deepest allowed query needs a 32 MiB stack in an unoptimized build.

mod activity;
mod bind;
mod catalog;
mod names;
mod parse;
mod plan;
mod referenced_tables;
mod relation;
mod run;
mod store;
mod tables;
pub mod time;
mod types;
mod value;

pub use streamkeeper_sql_parser::parser::column_name;

pub use activity::Activity;
pub use catalog::Catalog;
pub use catalog::QueryInputs;
pub use names::quote as quote_identifier;
pub use parse::parse;
pub use referenced_tables::user_tables;
pub use referenced_tables::{ReferencedTables, reads};
pub use relation::{Column, Relation};
pub use types::Type;
pub use value::{Value, parse_array};

/// An error as PostgreSQL reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Error {
    /// The SQLSTATE.
    pub code: &'static str,
    /// The error message.
    pub message: String,
}

impl std::fmt::Display for Error {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Error {}

type Result<T, E = Error> = std::result::Result<T, E>;

fn error(code: &'static str, message: impl Into<String>) -> Error {
    Error { code, message: message.into() }
}

fn unsupported(what: impl std::fmt::Display) -> Error {
    error("0A000", format!("{what} is not supported in a system catalog query"))
}

/// The session information that a query can access.
pub trait Session {
    /// The authenticated user.
    fn user(&self) -> &str;
    /// The database that the client requested when it connected.
    fn database(&self) -> &str;
    /// The existing schemas that `search_path` lists, in order.
    fn search_path(&self) -> &[String];
    /// When the transaction started.
    fn transaction_start(&self) -> std::time::SystemTime;
    /// The process id that identifies the connection to its client.
    fn process_id(&self) -> i32;
    /// The value of a setting, looked up by its lowercase name.
    fn setting(&self, name: &str) -> Option<String>;
    /// All settings.
    fn settings(&self) -> Vec<(String, String)>;
    /// Changes a setting, for `set_config`. With `is_local`, the change ends with the transaction.
    fn set(&self, name: &str, value: &str, is_local: bool) -> Result<(), Error>;
    /// The row count and byte size of a table. This may be slow, so only `pg_table_size` and related
    /// functions call it.
    fn size(&self, relation: &Relation) -> Option<(u64, u64)>;
    /// Called regularly with the evaluation steps and the bytes of memory that the query has used so far.
    /// Returning an error aborts the query.
    fn check(&self, _steps: usize, _bytes: usize) -> Result<(), Error> {
        Ok(())
    }
    /// The rows of `pg_stat_activity`.
    fn activity(&self) -> Vec<Activity> {
        Vec::new()
    }
    /// Cancels the running statement of a connection, or terminates the connection. Returns whether the
    /// connection exists.
    fn signal(&self, _process_id: i32, _terminates: bool) -> Result<bool, Error> {
        Ok(false)
    }
}

/// A query that is ready to run on any [`Catalog`].
#[derive(Debug, Clone)]
pub struct PreparedQuery {
    /// The names and types of the result's columns.
    pub columns: Vec<(String, Type)>,
    /// The types of `$1`, `$2` and so on.
    pub parameters: Vec<Type>,
    query: std::sync::Arc<plan::Query>,
    id_count: usize,
}

/// Binds a query. `given` holds the parameter types that the client has declared; those that are
/// [`Type::UNKNOWN`] or missing are inferred.
///
/// The error codes `0A000` and `42883` mean that the query may be valid, but this interpreter does not
/// support it.
pub fn prepare(query: &sqlparser::ast::Query, given: &[Type]) -> Result<PreparedQuery, Error> {
    bind::prepare(query, given)
}

impl PreparedQuery {
    /// Runs the query and returns its rows. The parameters are in PostgreSQL's text format. `catalog` is called
    /// only if the query needs it.
    pub fn run<'c>(
        &self,
        catalog: &dyn Fn() -> &'c Catalog,
        session: &dyn Session,
        parameters: &[Option<String>],
    ) -> Result<Vec<Vec<Value>>, Error> {
        run::run(self, catalog, session, parameters)
    }
}
