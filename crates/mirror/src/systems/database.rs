//! Creates and alters target tables in PostgreSQL and MySQL.
//!
//! Only key columns are NOT NULL, and no other constraint is copied: the sink writes each table on its own.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;

use streamkeeper_db_client::mysql::REPLICA_SETTINGS;
use streamkeeper_db_client::postgres;
use streamkeeper_sql_parser::parser::quote;

use super::connection::{Connection, mysql_literal};
use super::keys::{mysql_keys, postgres_keys};
use super::mysql_layout::{Layout, ServerLimits};
use super::{TargetSystem, triggers};
use crate::definition::{Engine, Options};
use crate::error::{Error, ErrorKind, Result};
use crate::expansion::alteration::{Alteration, StoredColumn, column_comment};
use crate::expansion::identifier;
use crate::expansion::target::Target;
use crate::schema::{Column, TableId, find_column};

/// ALTER TABLE may rewrite a large table.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// DDL that waits for a lock blocks all later queries on the table, so it gives up and is retried.
const LOCK_TIMEOUT_SECONDS: u32 = 10;

/// Compares keys exactly, so that no two keys of the source become one.
const MYSQL_COLLATION: &str = "SELECT COLLATION_NAME FROM information_schema.COLLATIONS \
    WHERE COLLATION_NAME IN ('utf8mb4_0900_bin', 'utf8mb4_nopad_bin')";

const MYSQL_VARIABLES: &str = "SHOW VARIABLES WHERE Variable_name IN \
    ('version', 'innodb_page_size', 'innodb_strict_mode', 'lower_case_table_names')";
const DEFAULT_PAGE_BYTES: u64 = 16_384;

pub(super) struct Database {
    engine: Engine,
    connection: Connection,
    identity: Vec<String>,
    /// `None` for PostgreSQL.
    mysql: Option<MySqlServer>,
}

struct MySqlServer {
    limits: ServerLimits,
    ignores_name_case: bool,
    /// The targets that were checked, by their names in lower case.
    checked_names: BTreeMap<String, TableId>,
    /// The layout that was last chosen, with its target's name and columns. Each column's type depends on it.
    last_layout: RefCell<Option<(TableId, Vec<Column>, Layout)>>,
}

impl MySqlServer {
    fn query(connection: &mut Connection) -> Result<Self> {
        let rows = connection.query(MYSQL_VARIABLES)?;
        let variable = |wanted: &str| {
            rows.iter().find(|[name, _]| name == wanted).map_or("", |[_, value]| value.as_str())
        };
        let limits = ServerLimits {
            is_mariadb: variable("version").contains("MariaDB"),
            page_bytes: variable("innodb_page_size").parse().unwrap_or(DEFAULT_PAGE_BYTES),
            is_strict: variable("innodb_strict_mode") == "ON",
        };
        Ok(Self {
            limits,
            ignores_name_case: matches!(variable("lower_case_table_names"), "1" | "2"),
            checked_names: BTreeMap::new(),
            last_layout: RefCell::default(),
        })
    }

    fn layout(&self, target: &Target<'_>) -> Layout {
        let mut last = self.last_layout.borrow_mut();
        if let Some((id, columns, layout)) = &*last
            && *id == target.id
            && *columns == target.columns
        {
            return *layout;
        }
        let layout = Layout::choose(target, self.limits);
        *last = Some((target.id.clone(), target.columns.clone(), layout));
        layout
    }

    fn name_collision(&mut self, id: &TableId) -> Option<String> {
        let first = self.checked_names.entry(id.to_string().to_lowercase()).or_insert_with(|| id.clone());
        (self.ignores_name_case && first != id).then(|| {
            format!("the server ignores case, so it is the same table as {first}. Choose another name with a `route`")
        })
    }
}

impl Database {
    pub(super) fn open(engine: Engine, options: &Options) -> Result<Self> {
        let url = options.get("url").map_or("", String::as_str);
        let mut connection = Connection::open(engine, url, options, STATEMENT_TIMEOUT)?;
        let mut mysql = None;
        if engine == Engine::MySql {
            // An ALTER TABLE that copies the rows must accept the values that the sink has written.
            connection
                .execute(&format!("SET lock_wait_timeout = {LOCK_TIMEOUT_SECONDS}, {REPLICA_SETTINGS}"))?;
            mysql = Some(MySqlServer::query(&mut connection)?);
        }
        Ok(Self { engine, identity: connection.identity()?, connection, mysql })
    }

    /// An expression for a target's `regclass` in PostgreSQL.
    fn regclass(&self, target: &Target<'_>) -> String {
        format!("to_regclass({})", postgres::literal(&self.table_name(target)))
    }

    fn missing_postgres_privilege(&mut self, target: &Target<'_>, exists: bool) -> Result<Option<String>> {
        let (query, action) = if exists {
            let table = self.regclass(target);
            let privileges =
                ["INSERT", "UPDATE"].map(|name| format!("has_any_column_privilege({table}, '{name}')"));
            (format!("SELECT {}", privileges.join(" AND ")), "write it. GRANT ALL on it")
        } else {
            let query = format!(
                "SELECT COALESCE((SELECT has_schema_privilege(oid, 'CREATE') FROM pg_namespace WHERE nspname = {}), \
                 has_database_privilege(current_database(), 'CREATE'))",
                postgres::literal(&target.id.schema)
            );
            (query, "create it. GRANT CREATE on its schema, or on the database if there is no such schema")
        };
        let is_denied = self.connection.query(&query)?.iter().any(|[is_granted]| is_granted == "f");
        Ok(is_denied.then(|| format!("the user may not {action}")))
    }

    /// The sink overrides an identity in an INSERT, which suffices for a key. No UPDATE can set one.
    fn identity_problems(&mut self, target: &Target<'_>) -> Result<Vec<String>> {
        let query = format!(
            "SELECT attname FROM pg_attribute WHERE attrelid = {} AND attidentity = 'a' AND NOT attisdropped",
            self.regclass(target)
        );
        let mut problems = Vec::new();
        for [name] in self.connection.query(&query)? {
            if find_column(&target.columns, &name).is_some() && !target.key.contains(&name) {
                problems.push(format!(
                    "its column `{name}` is GENERATED ALWAYS AS IDENTITY, so the mirror cannot update it. Run ALTER \
                     TABLE {} ALTER {} SET GENERATED BY DEFAULT",
                    self.table_name(target),
                    self.quoted(&name)
                ));
            }
        }
        Ok(problems)
    }

    /// The columns of an existing table's key. Without a primary key, a unique index without NULLs serves.
    fn stored_key(&mut self, target: &Target<'_>) -> Result<Vec<String>> {
        let table = self.regclass(target);
        let keys = match self.engine {
            Engine::Postgres => postgres_keys(&mut self.connection, &table)?,
            Engine::MySql => mysql_keys(&mut self.connection, &target.id)?,
        };
        let is_wanted = |key: &&Vec<String>| {
            key.len() == target.key.len() && key.iter().all(|name| target.key.contains(name))
        };
        Ok(keys.iter().find(is_wanted).or(keys.first()).cloned().unwrap_or_default())
    }

    fn quoted(&self, name: &str) -> String {
        if self.engine == Engine::Postgres { postgres::quoted(name) } else { identifier(name) }
    }

    fn table_name(&self, target: &Target<'_>) -> String {
        format!("{}.{}", self.quoted(&target.id.schema), self.quoted(&target.id.name))
    }

    fn key_list(&self, target: &Target<'_>) -> String {
        Vec::from_iter(target.key.iter().map(|name| self.quoted(name))).join(", ")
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

    /// Whether each row of an existing table has a distinct value of the target's key.
    fn rows_fit_key(&mut self, target: &Target<'_>) -> Result<bool> {
        let null_tests = target.key.iter().map(|name| format!("{} IS NULL", self.quoted(name)));
        let query = format!(
            "SELECT 1 FROM {} GROUP BY {} HAVING COUNT(*) > 1 OR {} LIMIT 1",
            self.table_name(target),
            self.key_list(target),
            Vec::from_iter(null_tests).join(" OR ")
        );
        Ok(self.connection.query::<1>(&query)?.is_empty())
    }

    /// Gives a table the target's key. If its rows do not fit that key, they are deleted, and the job's snapshot
    /// restores them. The columns that leave the key become nullable in the same step.
    fn replace_key(&mut self, target: &Target<'_>, old_key: &[String]) -> Result<()> {
        if let Some(server) = &self.mysql
            && let Some(problem) = server.layout(target).problems(target, server.limits).pop()
        {
            return Err(Error::invalid(problem));
        }

        let table = self.table_name(target);
        let add_key = format!("ADD PRIMARY KEY ({})", self.key_list(target));
        let keeps_rows = self.rows_fit_key(target)?;
        let leaves_key =
            |column: &&Column| old_key.contains(&column.name) && !target.key.contains(&column.name);
        let former_key_columns = target.columns.iter().filter(leaves_key);

        if self.engine == Engine::MySql {
            let mut actions = vec!["DROP PRIMARY KEY".to_owned(), add_key];
            actions.extend(
                former_key_columns.map(|column| format!("MODIFY {}", self.declaration(target, column))),
            );
            if !keeps_rows {
                self.connection.execute(&format!("DELETE FROM {table}"))?;
            }
            return self.run_ddl(&format!("ALTER TABLE {table} {}", actions.join(", ")), target, &[]);
        }

        let query = format!(
            "SELECT conname FROM pg_constraint WHERE conrelid = {} AND contype = 'p'",
            self.regclass(target)
        );
        let mut statements = Vec::new();
        for [constraint] in self.connection.query(&query)? {
            statements.push(format!("ALTER TABLE {table} DROP CONSTRAINT {}", self.quoted(&constraint)));
        }
        for column in former_key_columns {
            statements.push(format!("ALTER TABLE {table} ALTER {} DROP NOT NULL", self.quoted(&column.name)));
        }
        if !keeps_rows {
            // Unlike DELETE, this fires no row trigger.
            statements.push(format!("TRUNCATE {table}"));
        }
        statements.push(format!("ALTER TABLE {table} {add_key}"));
        self.run_ddl(&statements.join("; "), target, &[])
    }
}

impl TargetSystem for Database {
    fn is_database(&self, identity: &[String]) -> bool {
        self.identity == identity
    }

    fn describe(&mut self, target: &Target<'_>) -> Result<Option<Vec<StoredColumn>>> {
        let query = match self.engine {
            Engine::Postgres => format!(
                "SELECT attname, col_description(attrelid, attnum) FROM pg_attribute \
                 WHERE attrelid = {} AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
                self.regclass(target)
            ),
            Engine::MySql => format!(
                "SELECT COLUMN_NAME, COLUMN_COMMENT FROM information_schema.COLUMNS \
                 WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {} ORDER BY ORDINAL_POSITION",
                mysql_literal(&target.id.schema),
                mysql_literal(&target.id.name)
            ),
        };
        let rows = self.connection.query(&query)?;
        if rows.is_empty() {
            return Ok(None);
        }

        let key = self.stored_key(target)?;
        let stored =
            |[name, comment]: [String; 2]| StoredColumn { is_key: key.contains(&name), name, comment };
        Ok(Some(rows.into_iter().map(stored).collect()))
    }

    fn has_rows(&mut self, target: &Target<'_>) -> Result<bool> {
        let query = format!("SELECT 1 FROM {} LIMIT 1", self.table_name(target));
        Ok(!self.connection.query::<1>(&query)?.is_empty())
    }

    fn storage_type(&self, target: &Target<'_>, column: &Column) -> String {
        match &self.mysql {
            Some(server) => server.layout(target).storage_type(target, column).declaration,
            None => column.column_type.to_postgres(),
        }
    }

    fn check(&mut self, target: &Target<'_>, exists: bool) -> Result<Vec<String>> {
        let Some(server) = &mut self.mysql else {
            let table = self.regclass(target);
            let mut problems = Vec::from_iter(self.missing_postgres_privilege(target, exists)?);
            if exists {
                problems.extend(triggers::postgres_problems(&mut self.connection, &table)?);
                problems.extend(self.identity_problems(target)?);
            }
            return Ok(problems);
        };

        let mut problems = if exists {
            triggers::mysql_problems(&mut self.connection, &target.id)?
        } else {
            server.layout(target).problems(target, server.limits)
        };
        problems.extend(server.name_collision(&target.id));
        Ok(problems)
    }

    fn create(&mut self, target: &Target<'_>) -> Result<()> {
        self.create_schema(&target.id.schema)?;

        let columns =
            Vec::from_iter(target.columns.iter().map(|column| self.declaration(target, column))).join(", ");
        let key = self.key_list(target);
        let mut statement =
            format!("CREATE TABLE {} ({columns}, PRIMARY KEY ({key}))", self.table_name(target));
        if self.engine == Engine::MySql {
            let [collation] =
                self.connection.query(MYSQL_COLLATION)?.pop().unwrap_or(["utf8mb4_bin".to_owned()]);
            statement.push_str(&format!(" CHARACTER SET utf8mb4 COLLATE {collation}"));
        }
        self.run_ddl(&statement, target, &target.columns)
    }

    fn can_replace_key(&self) -> bool {
        true
    }

    fn alter(&mut self, target: &Target<'_>, alteration: &Alteration) -> Result<()> {
        let mut declared: &[Column] = &[];
        let action = match alteration {
            Alteration::Retype(column) => return self.retype(target, column),
            Alteration::ReplaceKey(old_key) => return self.replace_key(target, old_key),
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
