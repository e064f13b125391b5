//! Runs a JDBC catalog's statements on PostgreSQL, MySQL or MariaDB.
//!
//! A connection lasts for one statement, so a job with a thousand tables does not hold a thousand of them.
//!
//! Invariant: reads also go to a writable server, because a replica could return an outdated pointer.

use std::time::Duration;

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_db_client::{DatabaseError, TargetServerType, mysql, postgres};
use streamkeeper_net::form::encode_component;

/// The `jdbc.*` options that are not passed on as URL parameters.
const OWN_OPTIONS: [&str; 7] =
    ["user", "username", "password", "driver", "schema-version", "strict-mode", "init-catalog-tables"];

/// Without a timeout, a frozen server would block a commit forever.
const DEFAULT_STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) type Row = Vec<Option<String>>;

pub(super) enum Database {
    Postgres(Box<postgres::Address>),
    MySql(Box<mysql::Address>),
}

pub(super) fn is_missing_table(error: &DatabaseError) -> bool {
    error.is("42P01") || error.is("42S02")
}

/// Whether a row or a table already exists.
pub(super) fn is_duplicate(error: &DatabaseError) -> bool {
    ["23505", "42P07", "42710", "23000"].iter().any(|code| error.is(code))
}

/// The option `uri`, with the driver properties among the `jdbc.*` options as further parameters.
fn url_with_properties(options: &OptionMap) -> Option<String> {
    let mut url = options.get("uri")?.clone();
    for (option, value) in options {
        if let Some(name) = option.strip_prefix("jdbc.").filter(|name| !OWN_OPTIONS.contains(name)) {
            url.push(if url.contains('?') { '&' } else { '?' });
            url.push_str(&format!("{name}={}", encode_component(value)));
        }
    }
    Some(url)
}

impl Database {
    pub(super) fn new(options: &OptionMap) -> Result<Self, String> {
        let url = url_with_properties(options).unwrap_or_default();
        let user = options.get("jdbc.user").or(options.get("jdbc.username")).cloned();
        let password = options.get("jdbc.password").cloned();
        let invalid = |expected| format!("the 'uri' of a JDBC catalog must be {expected}");

        if let Some(rest) = url.strip_prefix("jdbc:mysql:").or_else(|| url.strip_prefix("jdbc:mariadb:")) {
            let mut address = mysql::Address::of_url(rest).map_err(invalid)?;
            address.user = user.unwrap_or(address.user);
            address.password = password.or(address.password);
            address.answer_timeout.get_or_insert(DEFAULT_STATEMENT_TIMEOUT);
            address.settings.push("autocommit = 1".to_owned());
            return Ok(Self::MySql(Box::new(address)));
        }

        let mut address = postgres::Address::of_url(&url).map_err(invalid)?;
        address.user = user.unwrap_or(address.user);
        address.password = password.or(address.password);
        address.answer_timeout.get_or_insert(DEFAULT_STATEMENT_TIMEOUT);
        Ok(Self::Postgres(Box::new(address)))
    }

    pub(super) fn literal(&self, text: &str) -> String {
        match self {
            Self::Postgres(_) => postgres::literal(text),
            // Hexadecimal digits do not depend on the server's `sql_mode`.
            Self::MySql(_) => format!("_utf8mb4 x'{}'", hex::encode(text)),
        }
    }

    pub(super) fn query(&self, query: &str) -> Result<Vec<Row>, DatabaseError> {
        match self {
            Self::Postgres(address) => postgres::Connection::open_to_write(address)?.query(query),
            Self::MySql(address) => {
                mysql::Connection::open(address, TargetServerType::PreferPrimary)?.query(query)
            }
        }
    }

    /// Runs and commits a statement, and returns whether it has changed a row.
    pub(super) fn execute(&self, statement: &str) -> Result<bool, DatabaseError> {
        match self {
            Self::Postgres(address) => {
                let mut connection = postgres::Connection::open_to_write(address)?;
                let row_counts = connection.run_all(&[(statement.to_owned(), Vec::new())])?;
                Ok(row_counts.iter().any(|count| *count > 0))
            }
            Self::MySql(address) => {
                let mut connection = mysql::Connection::open(address, TargetServerType::PreferPrimary)?;
                connection.query(statement)?;
                Ok(!connection.query("SELECT 1 FROM DUAL WHERE ROW_COUNT() > 0")?.is_empty())
            }
        }
    }
}
