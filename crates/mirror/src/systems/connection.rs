//! A connection to PostgreSQL or MySQL, for catalog queries and DDL.

use std::time::Duration;

use streamkeeper_db_client::{DatabaseError, TargetServerType, mysql, postgres};

use crate::definition::{Engine, Options};
use crate::error::{Error, ErrorKind, Result};

pub(crate) enum Connection {
    Postgres(Box<postgres::Connection>),
    MySql(Box<mysql::Connection>),
}

impl From<DatabaseError> for Error {
    fn from(error: DatabaseError) -> Self {
        Self::new(if error.is_transient { ErrorKind::Unavailable } else { ErrorKind::Invalid }, error.message)
    }
}

impl Connection {
    /// Connects with the `username` and `password` among `options`. `timeout` limits each statement.
    pub(crate) fn open(engine: Engine, url: &str, options: &Options, timeout: Duration) -> Result<Self> {
        let invalid = |expected: String| Error::invalid(format!("the address is not {expected}"));
        let user = options.get("username").cloned().unwrap_or_default();
        let password = options.get("password").cloned();
        let opened = match engine {
            Engine::Postgres => {
                let mut address = postgres::Address::of_url(url).map_err(invalid)?;
                address.user = user;
                address.password = password;
                address.answer_timeout.get_or_insert(timeout);
                postgres::Connection::open(&address).map(|connection| Self::Postgres(Box::new(connection)))
            }
            Engine::MySql => {
                let mut address =
                    mysql::Address::of_url(url.trim_start_matches("jdbc:mysql:")).map_err(invalid)?;
                address.user = user;
                address.password = password;
                address.answer_timeout.get_or_insert(timeout);
                mysql::Connection::open(&address, TargetServerType::Any)
                    .map(|connection| Self::MySql(Box::new(connection)))
            }
        };

        let server = url.trim_start_matches("jdbc:").split('?').next().unwrap_or_default();
        opened.map_err(|error| Error::from(error).context(format_args!("cannot connect to {server}")))
    }

    fn try_query(&mut self, statement: &str) -> std::result::Result<Vec<Vec<String>>, DatabaseError> {
        match self {
            Self::Postgres(connection) => {
                let rows = match connection.query(statement) {
                    Err(error) if !error.is_transient => return connection.roll_back().and(Err(error)),
                    rows => rows?,
                };
                Ok(rows
                    .into_iter()
                    .map(|row| row.into_iter().map(Option::unwrap_or_default).collect())
                    .collect())
            }
            Self::MySql(connection) => {
                let text = |value: Option<mysql::Value<'_>>| match value {
                    Some(mysql::Value::Text(text)) => String::from_utf8_lossy(text).into_owned(),
                    Some(mysql::Value::Bits(number)) => number.to_string(),
                    None => String::new(),
                };
                let mut rows = Vec::new();
                connection.run(statement.as_bytes(), &mut |row| {
                    rows.push(row.map(text).collect());
                    true
                })?;
                Ok(rows)
            }
        }
    }

    /// Runs a query with `N` columns. NULL is returned as an empty string.
    pub(super) fn query<const N: usize>(&mut self, query: &str) -> Result<Vec<[String; N]>> {
        let convert =
            |row: Vec<String>| row.try_into().map_err(|_| Error::invalid("the server sent a malformed row"));
        self.try_query(query)?.into_iter().map(convert).collect()
    }

    pub(super) fn execute(&mut self, statement: &str) -> Result<()> {
        Ok(self.try_query(statement).map(drop)?)
    }

    /// Identifies the set of tables that this connection sees, under whichever host name it was opened.
    pub(crate) fn identity(&mut self) -> Result<Vec<String>> {
        let query = match self {
            Self::Postgres(_) => "SELECT extract(epoch FROM pg_postmaster_start_time()), current_database()",
            Self::MySql(_) => "SELECT @@hostname, @@port, @@datadir, @@server_id",
        };
        Ok(self.try_query(query)?.concat())
    }
}

/// A string literal for MySQL that means the same in every `sql_mode`.
pub(super) fn mysql_literal(text: &str) -> String {
    format!("_utf8mb4 X'{}'", hex::encode(text))
}
