//! The read-only catalog of `'type' = 'jdbc'`: exposes a server's databases, and their tables as `jdbc`
//! connector tables.

use std::sync::Arc;

use streamkeeper_connector_api::catalog::{Change, ExternalCatalog, ExternalTable, only_options};
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_types::ConnectorError;

use super::mysql::quoted as mysql_quoted;
use crate::db::TargetServerType;
use crate::db::definition::{MYSQL_SYSTEM_DATABASES, Rows, Vendor};
use crate::db::mysql::client as mysql;
use crate::db::postgres::client as postgres;
use crate::db::values::INFERRED_TYPES;

/// The `FROM` clause that lists PostgreSQL's views and tables, including partitioned and foreign tables.
const POSTGRES_TABLES: &str = "pg_catalog.pg_class AS t JOIN pg_catalog.pg_namespace AS s ON s.oid = t.relnamespace \
                               AND t.relkind IN ('r', 'p', 'f', 'v', 'm')";

struct JdbcCatalog {
    /// The part of the URL before the database name.
    server: String,
    /// The URL's query string, including the `?`, or empty.
    parameters: String,
    user: String,
    password: Option<String>,
    default_database: String,
}

/// Opens the catalog, and checks that the default database exists.
pub(crate) fn open_catalog(options: &OptionMap) -> Result<Arc<dyn ExternalCatalog>, ConnectorError> {
    only_options(options, &["base-url", "default-database", "username", "password"])?;
    let missing = |name: &str| ConnectorError::invalid(format!("the option '{name}' is missing"));
    let required = |name: &str| options.get(name).ok_or_else(|| missing(name));

    let url = required("base-url")?;
    let (url, parameters) = url.split_at(url.find('?').unwrap_or(url.len()));
    let hosts_start = url.find("//").map_or(url.len(), |at| at + 2);
    let (server, database) =
        url.split_at(url[hosts_start..].find('/').map_or(url.len(), |at| hosts_start + at));
    let url_database = Some(database.trim_matches('/')).filter(|database| !database.is_empty());
    let default_database = options.get("default-database").map(String::as_str).or(url_database);

    let catalog = JdbcCatalog {
        server: server.to_owned(),
        parameters: parameters.to_owned(),
        user: required("username")?.clone(),
        password: options.get("password").cloned(),
        default_database: default_database.ok_or_else(|| missing("default-database"))?.to_owned(),
    };
    catalog.query(&catalog.default_database, "SELECT 1")?;
    Ok(Arc::new(catalog))
}

impl JdbcCatalog {
    fn is_mysql(&self) -> bool {
        Vendor::of_url(&self.server) == Vendor::MySql
    }

    fn url(&self, database: &str) -> Result<String, ConnectorError> {
        if database.contains(['/', '?', '%', '@', '#']) {
            return Err(ConnectorError::invalid(format!(
                "the database name `{database}` cannot be used in a JDBC URL"
            )));
        }
        Ok(format!("{}/{database}{}", self.server, self.parameters))
    }

    fn query(&self, database: &str, query: &str) -> Result<Rows, ConnectorError> {
        let url = self.url(database)?;
        let invalid_url = |expected| ConnectorError::invalid(format!("'base-url' is not {expected}"));
        let rows = match url.strip_prefix("jdbc:mysql:").or_else(|| url.strip_prefix("jdbc:mariadb:")) {
            Some(rest) => {
                let mut address = mysql::Address::of_url(rest).map_err(invalid_url)?;
                address.user.clone_from(&self.user);
                address.password = self.password.clone().or(address.password);
                mysql::Connection::open(&address, TargetServerType::Any)
                    .and_then(|mut connection| connection.query(query))
            }
            None => {
                let mut address = postgres::Address::of_url(&url).map_err(invalid_url)?;
                address.user.clone_from(&self.user);
                address.password = self.password.clone().or(address.password);
                postgres::Connection::open(&address).and_then(|mut connection| connection.query(query))
            }
        };
        let location = format_args!("{}/{database}", self.server).to_string();
        rows.map_err(|failure| ConnectorError::invalid(failure.during(location).to_string()))
    }

    fn query_names(&self, database: &str, query: &str) -> Result<Vec<String>, ConnectorError> {
        Ok(self.query(database, query)?.into_iter().filter_map(|row| row.into_iter().next()?).collect())
    }
}

impl ExternalCatalog for JdbcCatalog {
    fn default_database(&self) -> &str {
        &self.default_database
    }

    fn databases(&self) -> Result<Vec<String>, ConnectorError> {
        if !self.is_mysql() {
            let query = "SELECT datname::text FROM pg_catalog.pg_database WHERE NOT datistemplate";
            return self.query_names(&self.default_database, query);
        }
        let mut names = self.query_names(&self.default_database, "SHOW DATABASES")?;
        names.retain(|name| !MYSQL_SYSTEM_DATABASES.contains(&name.as_str()));
        Ok(names)
    }

    fn tables(&self, database: &str) -> Result<Vec<String>, ConnectorError> {
        if !self.has_database(database)? {
            return Ok(Vec::new());
        }
        if self.is_mysql() {
            return self.query_names(database, "SHOW TABLES");
        }
        let query = format!(
            "SELECT s.nspname || '.' || t.relname FROM {POSTGRES_TABLES} WHERE s.nspname !~ '^pg_' AND s.nspname <> 'information_schema'"
        );
        self.query_names(database, &query)
    }

    fn table(&self, database: &str, name: &str) -> Result<Option<ExternalTable>, ConnectorError> {
        let is_qualified = self.is_mysql() || name.contains('.');
        let name = if is_qualified { name.to_owned() } else { format!("public.{name}") };
        if !self.has_database(database)? || (self.is_mysql() && !self.tables(database)?.contains(&name)) {
            return Ok(None);
        }

        let vendor = Vendor::of_url(&self.server);
        let quoted = match vendor {
            Vendor::MySql => mysql_quoted(&name),
            Vendor::Postgres => Vec::from_iter(name.splitn(2, '.').map(postgres::quoted)).join("."),
        };
        let mut table = vendor.parse_definition(&self.query(database, &vendor.definition_query(&quoted))?);

        let options = [
            ("connector", Some("jdbc".to_owned())),
            ("url", Some(self.url(database)?)),
            ("table-name", Some(name)),
            ("username", Some(self.user.clone())),
            ("password", self.password.clone()),
            (INFERRED_TYPES.name, Some("true".to_owned())),
        ];
        table.options =
            options.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?))).collect();
        Ok(Some(table).filter(|table| !table.columns.is_empty()))
    }

    fn change(&self, _: &str, _: Change<'_>) -> Result<(), ConnectorError> {
        Err(ConnectorError::invalid(
            "a catalog of 'type' = 'jdbc' is read-only: use the database's own client to change it. \
             Declare tables of other connectors as TEMPORARY",
        ))
    }
}
