//! Creates and alters target tables in PostgreSQL and MySQL.
//!
//! Only key columns are NOT NULL, and no other constraint is copied: the sink writes each table on its own.

use std::time::Duration;

use streamkeeper_db_client::postgres;
use streamkeeper_sql_parser::parser::quote;

use super::TargetSystem;
use super::connection::{Connection, mysql_literal};
use crate::definition::{Engine, Options};
use crate::error::{Error, ErrorKind, Result};
use crate::expansion::alteration::{Alteration, StoredColumn, column_comment};
use crate::expansion::identifier;
use crate::expansion::target::Target;
use crate::schema::Column;
use crate::types::ColumnType;

/// ALTER TABLE may rewrite a large table.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// DDL that waits for a lock blocks all later queries on the table, so it gives up and is retried.
const LOCK_TIMEOUT_SECONDS: u32 = 10;
/// The characters that InnoDB can index, less some room for numeric columns.
const MYSQL_KEY_CHARS: u32 = 720;

/// Compares keys exactly, so that no two keys of the source become one.
const MYSQL_COLLATION: &str = "SELECT COLLATION_NAME FROM information_schema.COLLATIONS \
    WHERE COLLATION_NAME IN ('utf8mb4_0900_bin', 'utf8mb4_nopad_bin')";

pub(super) struct Database {
    engine: Engine,
    connection: Connection,
    identity: Vec<String>,
}

impl Database {
    pub(super) fn open(engine: Engine, options: &Options) -> Result<Self> {
        let url = options.get("url").map_or("", String::as_str);
        let mut connection = Connection::open(engine, url, options, STATEMENT_TIMEOUT)?;
        if engine == Engine::MySql {
            connection.execute(&format!("SET lock_wait_timeout = {LOCK_TIMEOUT_SECONDS}"))?;
        }
        Ok(Self { engine, identity: connection.identity()?, connection })
    }

    fn quoted(&self, name: &str) -> String {
        if self.engine == Engine::Postgres { postgres::quoted(name) } else { identifier(name) }
    }

    fn table_name(&self, target: &Target<'_>) -> String {
        format!("{}.{}", self.quoted(&target.id.schema), self.quoted(&target.id.name))
    }

    fn comment(&self, target: &Target<'_>, column: &Column) -> String {
        quote(&column_comment(target, &self.storage_type(target, column)))
    }

    fn declaration(&self, target: &Target<'_>, column: &Column) -> String {
        let declaration = format!("{} {}", self.quoted(&column.name), self.storage_type(target, column));
        match self.engine {
            Engine::Postgres => declaration,
            Engine::MySql => format!("{declaration} COMMENT {}", self.comment(target, column)),
        }
    }

    /// Runs DDL that declares `columns`. In PostgreSQL, their comments follow in the same transaction.
    fn run_ddl(&mut self, statement: &str, target: &Target<'_>, columns: &[Column]) -> Result<()> {
        if self.engine == Engine::MySql {
            return self.connection.execute(statement);
        }

        let table = self.table_name(target);
        let mut statements =
            vec![format!("BEGIN; SET LOCAL lock_timeout = '{LOCK_TIMEOUT_SECONDS}s'; {statement}")];
        for column in columns {
            let name = self.quoted(&column.name);
            statements.push(format!("COMMENT ON COLUMN {table}.{name} IS {}", self.comment(target, column)));
        }
        self.connection.execute(&format!("{}; COMMIT", statements.join("; ")))
    }

    fn create_schema(&mut self, schema: &str) -> Result<()> {
        // IF NOT EXISTS alone would need the privilege to create it.
        let query = if self.engine == Engine::Postgres {
            "SELECT nspname FROM pg_namespace"
        } else {
            "SHOW DATABASES"
        };
        if self.connection.query(query)?.iter().any(|[name]| name == schema) {
            return Ok(());
        }
        self.connection.execute(&format!("CREATE SCHEMA IF NOT EXISTS {}", self.quoted(schema)))
    }

    fn retype(&mut self, target: &Target<'_>, column: &Column) -> Result<()> {
        let table = self.table_name(target);
        let name = self.quoted(&column.name);
        let storage_type = self.storage_type(target, column);
        let declaration = self.declaration(target, column);
        let [converting, clearing] = match self.engine {
            Engine::Postgres => [format!("{name}::{storage_type}"), "NULL".to_owned()]
                .map(|value| format!("ALTER COLUMN {name} TYPE {storage_type} USING {value}")),
            Engine::MySql => {
                [format!("MODIFY {declaration}"), format!("DROP COLUMN {name}, ADD COLUMN {declaration}")]
            }
        };

        let columns = std::slice::from_ref(column);
        match self.run_ddl(&format!("ALTER TABLE {table} {converting}"), target, columns) {
            Err(Error { kind: ErrorKind::Invalid, .. }) if !target.key.contains(&column.name) => {
                self.run_ddl(&format!("ALTER TABLE {table} {clearing}"), target, columns)
            }
            converted => converted,
        }
    }
}

impl TargetSystem for Database {
    fn is_database(&self, identity: &[String]) -> bool {
        self.identity == identity
    }

    fn describe(&mut self, target: &Target<'_>) -> Result<Option<Vec<StoredColumn>>> {
        let query = match self.engine {
            Engine::Postgres => format!(
                "SELECT attname, col_description(attrelid, attnum), (SELECT 'PRI' FROM pg_constraint \
                 WHERE conrelid = attrelid AND contype = 'p' AND attnum = ANY (conkey)) FROM pg_attribute \
                 WHERE attrelid = to_regclass({}) AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
                postgres::literal(&self.table_name(target))
            ),
            Engine::MySql => format!(
                "SELECT COLUMN_NAME, COLUMN_COMMENT, COLUMN_KEY FROM information_schema.COLUMNS \
                 WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {} ORDER BY ORDINAL_POSITION",
                mysql_literal(&target.id.schema),
                mysql_literal(&target.id.name)
            ),
        };
        let rows = self.connection.query(&query)?.into_iter();
        let columns = Vec::from_iter(rows.map(|[name, comment, key]| StoredColumn {
            name,
            comment,
            is_key: key == "PRI",
        }));
        Ok((!columns.is_empty()).then_some(columns))
    }

    fn storage_type(&self, target: &Target<'_>, column: &Column) -> String {
        if self.engine == Engine::Postgres {
            return column.column_type.to_postgres();
        }
        if !target.key.contains(&column.name) {
            return column.column_type.to_mysql(None);
        }

        let mut room = MYSQL_KEY_CHARS;
        let mut unbounded_columns = 0;
        for column in target.columns.iter().filter(|column| target.key.contains(&column.name)) {
            match column.column_type {
                ColumnType::Varchar(length) => room = room.saturating_sub(length),
                ColumnType::String | ColumnType::Bytes => unbounded_columns += 1,
                _ => {}
            }
        }
        column.column_type.to_mysql(Some(room / unbounded_columns.max(1)))
    }

    fn create(&mut self, target: &Target<'_>) -> Result<()> {
        self.create_schema(&target.id.schema)?;

        let columns =
            Vec::from_iter(target.columns.iter().map(|column| self.declaration(target, column))).join(", ");
        let key = Vec::from_iter(target.key.iter().map(|name| self.quoted(name))).join(", ");
        let mut statement =
            format!("CREATE TABLE {} ({columns}, PRIMARY KEY ({key}))", self.table_name(target));
        if self.engine == Engine::MySql {
            let [collation] =
                self.connection.query(MYSQL_COLLATION)?.pop().unwrap_or(["utf8mb4_bin".to_owned()]);
            statement.push_str(&format!(" CHARACTER SET utf8mb4 COLLATE {collation}"));
        }
        self.run_ddl(&statement, target, &target.columns)
    }

    fn alter(&mut self, target: &Target<'_>, alteration: &Alteration) -> Result<()> {
        let mut declared: &[Column] = &[];
        let action = match alteration {
            Alteration::Retype(column) => return self.retype(target, column),
            Alteration::Rename { from, to } => {
                format!("RENAME COLUMN {} TO {}", self.quoted(from), self.quoted(to))
            }
            Alteration::Drop(name) => format!("DROP COLUMN {}", self.quoted(name)),
            Alteration::Add(column) => {
                declared = std::slice::from_ref(column);
                let position = match (self.engine, target.column_before(column)) {
                    (Engine::Postgres, _) => String::new(),
                    (Engine::MySql, None) => " FIRST".to_owned(),
                    (Engine::MySql, Some(before)) => format!(" AFTER {}", self.quoted(before)),
                };
                format!("ADD COLUMN {}{position}", self.declaration(target, column))
            }
        };
        self.run_ddl(&format!("ALTER TABLE {} {action}", self.table_name(target)), target, declared)
    }
}
