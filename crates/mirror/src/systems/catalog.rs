//! Reads the definitions of the captured tables from the source's catalog.

use std::collections::BTreeMap;
use std::time::Duration;

use streamkeeper_db_client::postgres::literal;

use super::connection::{Connection, mysql_literal};
use super::keys::{POSTGRES_IS_KEY, mysql_keys};
use crate::definition::column_types::override_types;
use crate::definition::{Definition, Engine, SinkKind, Source};
use crate::error::{Error, Result};
use crate::schema::{Column, OriginalType, SourceTable, TableId};
use crate::types::ColumnType;

const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_TABLES: usize = 10_000;

/// Partitions are captured through their root. The key is the index that the WAL has, or else the oldest one,
/// so that a new index does not change it.
const POSTGRES_TABLES: &str = "
    SELECT c.oid, n.nspname, c.relname, c.relkind, c.relpersistence, c.relreplident, key.columns, key.is_logged,
        EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e'),
        has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE'),
        pg_has_role(c.relowner, 'USAGE') OR c.oid IN (SELECT COALESCE(pg_partition_root(t.relid), t.relid)
            FROM pg_publication p, pg_get_publication_tables(p.pubname::text) t WHERE p.pubname = {publication})
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        LEFT JOIN LATERAL (
            SELECT array_to_string((indkey::int2[])[0:indnkeyatts - 1], ' ') AS columns,
                indimmediate AND (indisreplident OR (indisprimary AND c.relreplident = 'd')) AS is_logged
            FROM pg_index WHERE indrelid = c.oid AND {is_key}
            ORDER BY indisreplident AND {reads_log} DESC, indisprimary DESC, indexrelid LIMIT 1) AS key ON true
    WHERE c.relkind IN ('r', 'p') AND NOT c.relispartition AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'";

/// A domain is read as its base type, and any other user-defined type as text.
const POSTGRES_COLUMNS: &str = "
    SELECT a.attrelid, a.attname,
        CASE WHEN b.typnamespace = 'pg_catalog'::regnamespace THEN format_type(b.oid, GREATEST(a.atttypmod, t.typtypmod))
            WHEN b.typcategory = 'A' THEN 'text[]' ELSE 'text' END,
        a.attndims > 1,
        a.attnum,
        a.attnotnull OR a.atthasdef OR a.atthasmissing OR t.typdefault IS NOT NULL,
        a.attgenerated = '' OR (a.attgenerated = 's' AND current_setting('server_version_num')::int >= 180000)
    FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid JOIN pg_type b ON b.oid = COALESCE(NULLIF(t.typbasetype, 0), t.oid)
    WHERE a.attrelid = ANY ('{{tables}}') AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";

const MYSQL_TABLES: &str = "
    SELECT TABLE_SCHEMA, TABLE_NAME, TABLE_TYPE FROM information_schema.TABLES
    WHERE TABLE_SCHEMA = {database} AND TABLE_TYPE IN ('BASE TABLE', 'SYSTEM VERSIONED')";

const MYSQL_COLUMNS: &str = "
    SELECT TABLE_SCHEMA, TABLE_NAME, COLUMN_NAME, COLUMN_TYPE, COLUMN_KEY,
        IS_NULLABLE = 'NO' OR COALESCE(COLUMN_DEFAULT, 'NULL') <> 'NULL' OR EXTRA <> '',
        COLLATION_NAME, CHARACTER_OCTET_LENGTH DIV NULLIF(CHARACTER_MAXIMUM_LENGTH, 0)
    FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = {database} ORDER BY ORDINAL_POSITION";

const MYSQL_SYSTEM_DATABASES: [&str; 4] = ["information_schema", "mysql", "performance_schema", "sys"];

/// A longer declaration would not leave room for many others in the comments of a target's columns.
const MAX_ORIGINAL_TYPE_BYTES: usize = 200;

pub(crate) fn connect(source: &Source) -> Result<Connection> {
    Connection::open(source.engine, &source.jdbc_url(), &source.options, QUERY_TIMEOUT)
}

/// The tables that match the pipeline's patterns, sorted by name.
pub(crate) fn captured_tables(
    connection: &mut Connection,
    definition: &Definition,
) -> Result<Vec<SourceTable>> {
    let tables = match definition.source.engine {
        Engine::Postgres => postgres_tables(connection, definition),
        Engine::MySql => mysql_tables(connection, definition),
    };
    let mut tables = tables.map_err(|error| error.context("cannot list the source's tables"))?;
    if tables.len() > MAX_TABLES {
        return Err(Error::invalid(format!(
            "over {MAX_TABLES} tables match: divide them among several pipelines"
        )));
    }

    // A table that was dropped between two queries has no columns.
    tables.retain(|table| !table.columns.is_empty());
    tables.sort_by(|a, b| a.id.cmp(&b.id));
    for table in &mut tables {
        override_types(&definition.rules.column_types, &definition.source, table);
    }
    Ok(tables)
}

fn postgres_tables(connection: &mut Connection, definition: &Definition) -> Result<Vec<SourceTable>> {
    let publication =
        definition.source.options.get("debezium.publication.name").map_or("dbz_publication", String::as_str);
    let query = POSTGRES_TABLES
        .replace("{is_key}", POSTGRES_IS_KEY)
        .replace("{reads_log}", &(!definition.is_bounded()).to_string())
        .replace("{publication}", &literal(publication));

    let mut tables = BTreeMap::new();
    let mut key_numbers = BTreeMap::new();
    for row in connection.query(&query)? {
        let [
            oid,
            schema,
            name,
            kind,
            persistence,
            identity,
            key,
            logs_key,
            is_in_extension,
            can_read,
            can_publish,
        ] = row;
        let id = TableId { schema, name };
        // A wildcard stands for the user's own tables.
        let is_wanted =
            is_in_extension != "t" || definition.rules.tables.names(definition.source.namespace(), &id);
        if !definition.captures(&id) || !is_wanted {
            continue;
        }

        let obstacle = if can_read != "t" {
            Some("the user may not read it. GRANT SELECT on it")
        } else if definition.is_bounded() {
            None
        } else if persistence != "p" {
            Some("it is unlogged. Run ALTER TABLE … SET LOGGED")
        } else if identity != "f" && key.is_empty() {
            Some(
                "it has no primary key, and no unique index of NOT NULL columns. Add a primary key, or set REPLICA \
                 IDENTITY FULL and choose `primary-keys` in a transform",
            )
        } else if identity != "f" && logs_key != "t" {
            Some(
                "the WAL lacks the keys of its deleted rows. Run ALTER TABLE … REPLICA IDENTITY FULL, or REPLICA \
                 IDENTITY USING INDEX with its unique index, on the table and on any partitions",
            )
        } else if can_publish != "t" {
            Some(
                "the user does not own it. As its owner, add it to the publication (by default, dbz_publication)",
            )
        } else {
            None
        };
        // A new partition does not inherit REPLICA IDENTITY FULL.
        let lacks_old_rows = identity != "f" || kind == "p";
        key_numbers.insert(oid.clone(), key);
        tables.insert(oid, SourceTable { id, lacks_old_rows, obstacle, ..SourceTable::default() });
    }

    let oids = Vec::from_iter(tables.keys().map(String::as_str)).join(",");
    let mut key_columns = BTreeMap::new();
    for row in connection.query(&POSTGRES_COLUMNS.replace("{tables}", &oids))? {
        let [oid, name, declared, is_nested, number, is_prefilled, is_logged] = row;
        let Some(table) = tables.get_mut(&oid) else { continue };
        if let Some(position) = key_numbers[&oid].split(' ').position(|key_number| key_number == number) {
            key_columns.insert((oid, position), name.clone());
        }
        if is_logged != "t" {
            table.unlogged_columns.push(name);
            continue;
        }

        let column_type = match (definition.sink.kind, declared.strip_suffix("[]")) {
            (SinkKind::Database(Engine::Postgres), _) => ColumnType::from_postgres(&declared),
            (SinkKind::Iceberg | SinkKind::Kafka | SinkKind::Paimon, Some(element)) if is_nested != "t" => {
                ColumnType::Array(Box::new(ColumnType::from_postgres(element).portable()))
            }
            _ => ColumnType::from_postgres(&declared).portable(),
        };
        if is_prefilled == "t" {
            table.prefilled_columns.push(name.clone());
        }
        table.columns.push(Column { name, column_type });
    }

    for ((oid, _), name) in key_columns {
        tables.entry(oid).or_default().key.push(name);
    }
    for table in tables.values_mut() {
        table.lacks_old_rows &= !table.key.is_empty();
    }
    Ok(tables.into_values().collect())
}

/// The databases that can have captured tables.
pub(super) fn mysql_databases(connection: &mut Connection, definition: &Definition) -> Result<Vec<String>> {
    let databases = connection.query("SHOW DATABASES")?.into_iter().map(|[database]| database);
    let is_wanted = |database: &String| {
        !MYSQL_SYSTEM_DATABASES.contains(&database.as_str())
            && definition.rules.tables.matches_schema(database)
    };
    Ok(databases.filter(is_wanted).collect())
}

fn mysql_tables(connection: &mut Connection, definition: &Definition) -> Result<Vec<SourceTable>> {
    let mut tables = Vec::new();
    for database in mysql_databases(connection, definition)? {
        tables.extend(mysql_tables_in(connection, definition, &database)?);
    }
    Ok(tables)
}

/// Whether a table is the changelog `_t_ghc` or the unfinished copy `_t_gho` of gh-ost's migration of `t`. The
/// changelog exists for as long as the migration runs.
pub(super) fn is_ghost_table(name: &str, exists: &dyn Fn(&str) -> bool) -> bool {
    let original = ["_gho", "_ghc"].iter().find_map(|suffix| name.strip_prefix('_')?.strip_suffix(suffix));
    original.is_some_and(|original| exists(original) && exists(&format!("_{original}_ghc")))
}

/// The declaration with which a target can repeat a column. A string gets a collation that compares exactly.
fn original_type(declared: &str, collation: &str, char_bytes: &str) -> Option<OriginalType> {
    let name = declared.split(['(', ' ']).next()?;
    if matches!(name, "year" | "float" | "bit" | "timestamp") {
        // MySQL has deprecated the parameters of `year(4)` and `float(5,2)`.
        let with_size = declared.split(' ').next()?;
        let declaration = if matches!(name, "year" | "float") { name } else { with_size }.to_owned();
        return Some(OriginalType { declaration, char_bytes: 1, is_preferred: true });
    }

    let is_string = ["char", "binary", "text", "blob", "enum", "set"].iter().any(|kind| name.ends_with(kind));
    // The catalog shows `?` for some characters of labels, and escapes depend on `sql_mode`.
    if !is_string || declared.len() > MAX_ORIGINAL_TYPE_BYTES || declared.contains(['?', '\\', '/']) {
        return None;
    }

    let declaration = match collation.split('_').next()? {
        "" | "utf8mb4" | "binary" => declared.to_owned(),
        charset if collation.contains("nopad") => format!("{declared} COLLATE {charset}_nopad_bin"),
        charset => format!("{declared} COLLATE {charset}_bin"),
    };
    Some(OriginalType { declaration, char_bytes: char_bytes.parse().unwrap_or(1), is_preferred: false })
}

fn mysql_tables_in(
    connection: &mut Connection,
    definition: &Definition,
    database: &str,
) -> Result<Vec<SourceTable>> {
    let in_database = |query: &str| query.replace("{database}", &mysql_literal(database));
    let listed = connection.query::<3>(&in_database(MYSQL_TABLES))?;
    let exists = |wanted: &str| listed.iter().any(|[_, name, _]| name == wanted);

    let mut tables = BTreeMap::new();
    for [schema, name, kind] in &listed {
        let id = TableId::new(schema, name);
        if schema == database && definition.captures(&id) && !is_ghost_table(name, &exists) {
            let obstacle =
                (kind != "BASE TABLE").then_some("tables WITH SYSTEM VERSIONING are not supported");
            tables.insert(id.clone(), SourceTable { id, obstacle, ..SourceTable::default() });
        }
    }

    for row in connection.query(&in_database(MYSQL_COLUMNS))? {
        let [schema, table, name, declared, key, is_prefilled, collation, char_bytes] = row;
        let Some(table) = tables.get_mut(&TableId { schema, name: table }) else { continue };
        let column_type = if definition.source.reads_tinyint1_as_boolean && declared == "tinyint(1)" {
            ColumnType::Boolean
        } else if definition.sink.kind == SinkKind::Database(Engine::MySql) {
            ColumnType::from_mysql(&declared)
        } else {
            ColumnType::from_mysql(&declared).portable()
        };
        if definition.sink.kind == SinkKind::Database(Engine::MySql)
            && let Some(original) = original_type(&declared, &collation, &char_bytes)
        {
            table.original_types.insert(name.clone(), original);
        }
        if key == "PRI" {
            table.key.push(name.clone());
        }
        if is_prefilled == "1" {
            table.prefilled_columns.push(name.clone());
        }
        table.columns.push(Column { name, column_type });
    }

    // `PRI` also marks most unique indexes that replace a primary key, but no prefix or hash index.
    for table in tables.values_mut().filter(|table| table.key.is_empty()) {
        table.key = mysql_keys(connection, &table.id)?.into_iter().next().unwrap_or_default();
    }
    Ok(tables.into_values().collect())
}
