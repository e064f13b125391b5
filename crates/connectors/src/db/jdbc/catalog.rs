//! The read-only catalog of `'type' = 'jdbc'`: exposes a server's databases, and their tables as `jdbc`
//! connector tables.

use std::sync::Arc;

use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::{DataType, Field, MAX_LENGTH, TypeKind};

use super::mysql::quoted as mysql_quoted;
use crate::api::catalog::{Change, ExternalCatalog, ExternalTable, only_options};
use crate::api::connector::OptionMap;
use crate::db::mysql::client as mysql;
use crate::db::postgres::client as postgres;
use crate::db::values::split_type_parameters;
use crate::db::{DatabaseError, TargetServerType};

type Rows = Vec<Vec<Option<String>>>;

/// MySQL's system databases.
const MYSQL_SYSTEM_DATABASES: [&str; 4] = ["information_schema", "mysql", "performance_schema", "sys"];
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
        self.server.starts_with("jdbc:mysql:") || self.server.starts_with("jdbc:mariadb:")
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
                query_mysql(&address, query)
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

    /// Returns a row per column: name, type, `NO` if NOT NULL, `PRI` if in the primary key, and comment.
    fn query_columns(&self, database: &str, table: &str) -> Result<Rows, ConnectorError> {
        if self.is_mysql() {
            if !self.tables(database)?.iter().any(|known| known == table) {
                return Ok(Vec::new());
            }
            let rows = self.query(database, &format!("SHOW FULL COLUMNS FROM {}", mysql_quoted(table)))?;
            let project = |row: Vec<Option<String>>| [0, 1, 3, 4, 8].map(|at| row.get(at).cloned().flatten());
            return Ok(rows.into_iter().map(|row| project(row).to_vec()).collect());
        }
        let (schema, table) = table.split_once('.').unwrap_or(("public", table));
        let query = format!(
            "SELECT attname::text, CASE y.typtype WHEN 'e' THEN 'text' WHEN 'd' THEN format_type(y.typbasetype, y.typtypmod) \
             ELSE format_type(atttypid, atttypmod) END, CASE WHEN attnotnull THEN 'NO' END, \
             (SELECT 'PRI' FROM pg_catalog.pg_constraint WHERE conrelid = attrelid AND contype = 'p' AND attnum = ANY (conkey)), \
             col_description(attrelid, attnum) FROM {POSTGRES_TABLES} JOIN pg_catalog.pg_attribute ON attrelid = t.oid \
             JOIN pg_catalog.pg_type AS y ON y.oid = atttypid \
             WHERE s.nspname = {} AND t.relname = {} AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
            postgres::literal(schema),
            postgres::literal(table)
        );
        self.query(database, &query)
    }
}

fn query_mysql(address: &mysql::Address, query: &str) -> Result<Rows, DatabaseError> {
    let text = |value: mysql::Value<'_>| match value {
        mysql::Value::Text(text) => String::from_utf8_lossy(text).into_owned(),
        mysql::Value::Bits(number) => number.to_string(),
    };
    let mut rows = Vec::new();
    mysql::Connection::open(address, TargetServerType::Any)?.run(query.as_bytes(), &mut |row| {
        rows.push(row.map(|value| value.map(text)).collect());
        true
    })?;
    Ok(rows)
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
        if !self.has_database(database)? {
            return Ok(None);
        }
        let mut table = ExternalTable::default();
        for row in self.query_columns(database, name)? {
            let text = |at: usize| row.get(at).and_then(Option::as_deref).unwrap_or_default();
            let column = text(0);
            let database_type = text(1);
            let kind = if self.is_mysql() { mysql_type(database_type) } else { postgres_type(database_type) };
            let kind = kind.ok_or_else(|| {
                ConnectorError::invalid(format!(
                    "column `{column}` of `{name}` is of type {database_type}, which is not supported: \
                     declare a TEMPORARY table with 'connector' = 'jdbc', without the column or with \
                     it as STRING"
                ))
            })?;
            let field = Field::new(column, DataType { kind, nullable: text(2) != "NO" });
            table.columns.push((field, Some(text(4).to_owned()).filter(|comment| !comment.is_empty())));
            if text(3) == "PRI" {
                table.primary_key.push(column.to_owned());
            }
        }

        let is_qualified = self.is_mysql() || name.contains('.');
        let options = [
            ("connector", Some("jdbc".to_owned())),
            ("url", Some(self.url(database)?)),
            ("table-name", Some(if is_qualified { name.to_owned() } else { format!("public.{name}") })),
            ("username", Some(self.user.clone())),
            ("password", self.password.clone()),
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

fn decimal_type(precision: u32, scale: u32) -> Option<TypeKind> {
    let precision = u8::try_from(precision).ok()?;
    let scale = u8::try_from(scale).ok()?;
    (precision <= 38 && scale <= precision).then_some(TypeKind::Decimal { precision, scale })
}

fn postgres_type(database_type: &str) -> Option<TypeKind> {
    if let Some(element) = database_type.strip_suffix("[]") {
        return Some(TypeKind::Array(Box::new(postgres_type(element)?.into())));
    }
    let (name, numbers) = split_type_parameters::<u32>(database_type);
    let digits = u8::try_from(numbers.first().copied().unwrap_or(6)).ok();
    Some(match (name.as_str(), numbers.as_slice()) {
        ("boolean", _) => TypeKind::Boolean,
        ("smallint", _) => TypeKind::SmallInt,
        ("integer", _) => TypeKind::Int,
        ("bigint", _) => TypeKind::BigInt,
        ("real", _) => TypeKind::Float,
        ("double precision", _) => TypeKind::Double,
        ("numeric", []) => decimal_type(38, 18)?,
        ("numeric", [precision, scale]) => decimal_type(*precision, *scale)?,
        ("character", [length]) => TypeKind::Char(*length),
        ("character varying", [length]) => TypeKind::Varchar(*length),
        (
            "character varying" | "bpchar" | "text" | "citext" | "name" | "uuid" | "json" | "jsonb" | "xml"
            | "inet",
            _,
        ) => TypeKind::Varchar(MAX_LENGTH),
        ("bytea", _) => TypeKind::Varbinary(MAX_LENGTH),
        ("date", _) => TypeKind::Date,
        ("time without time zone", _) => TypeKind::Time(digits?.min(3)),
        ("timestamp without time zone", _) => TypeKind::Timestamp(digits?),
        ("timestamp with time zone", _) => TypeKind::TimestampLtz(digits?),
        _ => return None,
    })
}

fn mysql_type(database_type: &str) -> Option<TypeKind> {
    let (name, numbers) = split_type_parameters::<u32>(database_type);
    let digits = u8::try_from(numbers.first().copied().unwrap_or(0)).ok();
    let is_unsigned = name.contains("unsigned");
    Some(match (name.split(' ').next()?, numbers.as_slice()) {
        ("tinyint" | "bit", [1]) if !is_unsigned => TypeKind::Boolean,
        ("tinyint", _) if !is_unsigned => TypeKind::TinyInt,
        ("tinyint", _) => TypeKind::SmallInt,
        ("smallint", _) if !is_unsigned => TypeKind::SmallInt,
        ("smallint" | "mediumint" | "year", _) => TypeKind::Int,
        ("int", _) if !is_unsigned => TypeKind::Int,
        ("bigint", _) if is_unsigned => decimal_type(20, 0)?,
        ("int" | "bigint", _) => TypeKind::BigInt,
        ("float", _) => TypeKind::Float,
        ("double", _) => TypeKind::Double,
        ("decimal", [precision, scale]) => decimal_type(*precision, *scale)?,
        ("char", [length @ (1..)]) => TypeKind::Char(*length),
        ("varchar", [length @ (1..)]) => TypeKind::Varchar(*length),
        ("tinytext" | "text" | "mediumtext" | "longtext" | "json" | "enum" | "set" | "uuid", _) => {
            TypeKind::Varchar(MAX_LENGTH)
        }
        ("binary" | "varbinary" | "tinyblob" | "blob" | "mediumblob" | "longblob", _) => {
            TypeKind::Varbinary(MAX_LENGTH)
        }
        ("date", _) => TypeKind::Date,
        ("time", _) => TypeKind::Time(digits?.min(3)),
        ("datetime" | "timestamp", _) => TypeKind::Timestamp(digits?),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_type_maps_to_a_wide_enough_sql_type_or_none() {
        let shown = |kind: Option<TypeKind>| kind.map_or("none".to_owned(), |kind| kind.to_string());
        let postgres_types =
            ["timestamp(3) with time zone", "numeric", "numeric(50,2)", "character varying(5)[]"];
        assert_eq!(
            postgres_types.map(|database_type| shown(postgres_type(database_type))),
            ["TIMESTAMP_LTZ(3)", "DECIMAL(38, 18)", "none", "ARRAY<VARCHAR(5)>"]
        );
        let mysql_types =
            ["tinyint(1)", "int(10) unsigned", "bigint unsigned", "enum('a (b)','c')", "datetime", "point"];
        assert_eq!(
            mysql_types.map(|database_type| shown(mysql_type(database_type))),
            ["BOOLEAN", "BIGINT", "DECIMAL(20, 0)", "STRING", "TIMESTAMP(0)", "none"]
        );
    }
}
