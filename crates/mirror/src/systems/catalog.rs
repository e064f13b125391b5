//! Reads the definitions of the captured tables from the source's catalog.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use streamkeeper_db_client::postgres::literal;

use super::connection::{Connection, mysql_literal};
use crate::definition::{Definition, Engine, SinkKind, Source};
use crate::error::{Error, Result};
use crate::schema::{Column, SourceTable, TableId};
use crate::types::ColumnType;

const QUERY_TIMEOUT: Duration = Duration::from_secs(120);
const MAX_TABLES: usize = 10_000;

/// Partitions are captured through their root. The tables of extensions are not the user's.
const POSTGRES_TABLES: &str = "
    SELECT c.oid, n.nspname, c.relname, c.relkind, c.relpersistence, c.relreplident,
        EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate
            AND (indisreplident OR c.relreplident = 'd')),
        has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(n.oid, 'USAGE'),
        pg_has_role(c.relowner, 'USAGE') OR c.oid IN (SELECT COALESCE(pg_partition_root(t.relid), t.relid)
            FROM pg_publication p, pg_get_publication_tables(p.pubname::text) t WHERE p.pubname = {publication})
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
    WHERE c.relkind IN ('r', 'p') AND NOT c.relispartition AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
        AND NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')";

/// A domain is read as its base type, and any other user-defined type as text.
const POSTGRES_COLUMNS: &str = "
    SELECT a.attrelid, a.attname,
        CASE WHEN b.typnamespace = 'pg_catalog'::regnamespace THEN format_type(b.oid, GREATEST(a.atttypmod, t.typtypmod))
            WHEN b.typcategory = 'A' THEN 'text[]' ELSE 'text' END,
        a.attndims > 1,
        (SELECT array_position(conkey, a.attnum) FROM pg_constraint WHERE conrelid = a.attrelid AND contype = 'p'),
        a.attnotnull OR a.atthasdef OR a.atthasmissing OR t.typdefault IS NOT NULL,
        a.attgenerated = '' OR (a.attgenerated = 's' AND current_setting('server_version_num')::int >= 180000)
    FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid JOIN pg_type b ON b.oid = COALESCE(NULLIF(t.typbasetype, 0), t.oid)
    WHERE a.attrelid = ANY ('{{tables}}') AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";

const MYSQL_TABLES: &str = "
    SELECT TABLE_SCHEMA, TABLE_NAME, TABLE_TYPE FROM information_schema.TABLES
    WHERE TABLE_SCHEMA = {database} AND TABLE_TYPE IN ('BASE TABLE', 'SYSTEM VERSIONED')";

const MYSQL_COLUMNS: &str = "
    SELECT TABLE_SCHEMA, TABLE_NAME, COLUMN_NAME, COLUMN_TYPE, COLUMN_KEY,
        IS_NULLABLE = 'NO' OR COALESCE(COLUMN_DEFAULT, 'NULL') <> 'NULL' OR EXTRA <> ''
    FROM information_schema.COLUMNS WHERE TABLE_SCHEMA = {database} ORDER BY ORDINAL_POSITION";

const MYSQL_SYSTEM_DATABASES: [&str; 4] = ["information_schema", "mysql", "performance_schema", "sys"];

/// The suffixes of the temporary tables of gh-ost and pt-online-schema-change, as in `_orders_gho`.
const MIGRATION_SUFFIXES: [&str; 5] = ["_gho", "_ghc", "_del", "_new", "_old"];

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
    Ok(tables)
}

fn postgres_tables(connection: &mut Connection, definition: &Definition) -> Result<Vec<SourceTable>> {
    let publication =
        definition.source.options.get("debezium.publication.name").map_or("dbz_publication", String::as_str);
    let mut tables = BTreeMap::new();
    for row in connection.query(&POSTGRES_TABLES.replace("{publication}", &literal(publication)))? {
        let [oid, schema, name, kind, persistence, identity, logs_key, can_read, can_publish] = row;
        let id = TableId { schema, name };
        if !definition.captures(&id) {
            continue;
        }

        let obstacle = if can_read != "t" {
            Some("the user may not read it. GRANT SELECT on it")
        } else if definition.is_bounded() {
            None
        } else if persistence != "p" {
            Some("it is unlogged. Run ALTER TABLE … SET LOGGED")
        } else if identity != "f" && logs_key != "t" {
            Some("it has no primary key that is its replica identity. Add one, or set REPLICA IDENTITY FULL")
        } else if can_publish != "t" {
            Some(
                "the user does not own it. As its owner, add it to the publication (by default, dbz_publication)",
            )
        } else {
            None
        };
        // A new partition does not inherit REPLICA IDENTITY FULL.
        let lacks_old_rows = identity != "f" || kind == "p";
        tables.insert(oid, SourceTable { id, lacks_old_rows, obstacle, ..SourceTable::default() });
    }

    let oids = Vec::from_iter(tables.keys().map(String::as_str)).join(",");
    let mut key_columns = BTreeSet::new();
    for row in connection.query(&POSTGRES_COLUMNS.replace("{tables}", &oids))? {
        let [oid, name, declared, is_nested, key_position, is_prefilled, is_logged] = row;
        let Some(table) = tables.get_mut(&oid) else { continue };
        if let Ok(position) = key_position.parse::<u16>() {
            key_columns.insert((oid, position, name.clone()));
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

    for (oid, _, name) in key_columns {
        tables.entry(oid).or_default().key.push(name);
    }
    for table in tables.values_mut() {
        table.lacks_old_rows &= !table.key.is_empty();
    }
    Ok(tables.into_values().collect())
}

fn mysql_tables(connection: &mut Connection, definition: &Definition) -> Result<Vec<SourceTable>> {
    let mut tables = Vec::new();
    for [database] in connection.query("SHOW DATABASES")? {
        if !MYSQL_SYSTEM_DATABASES.contains(&database.as_str())
            && definition.rules.tables.matches_schema(&database)
        {
            tables.extend(mysql_tables_in(connection, definition, &database)?);
        }
    }
    Ok(tables)
}

fn mysql_tables_in(
    connection: &mut Connection,
    definition: &Definition,
    database: &str,
) -> Result<Vec<SourceTable>> {
    let in_database = |query: &str| query.replace("{database}", &mysql_literal(database));
    let listed = connection.query::<3>(&in_database(MYSQL_TABLES))?;
    let is_migration_copy = |name: &str| {
        let original =
            MIGRATION_SUFFIXES.iter().find_map(|suffix| name.strip_prefix('_')?.strip_suffix(suffix));
        original.is_some_and(|original| listed.iter().any(|[_, name, _]| name == original))
    };

    let mut tables = BTreeMap::new();
    for [schema, name, kind] in &listed {
        let id = TableId::new(schema, name);
        if schema == database && definition.captures(&id) && !is_migration_copy(name) {
            let obstacle =
                (kind != "BASE TABLE").then_some("tables WITH SYSTEM VERSIONING are not supported");
            tables.insert(id.clone(), SourceTable { id, obstacle, ..SourceTable::default() });
        }
    }

    for [schema, table, name, declared, key, is_prefilled] in connection.query(&in_database(MYSQL_COLUMNS))? {
        let Some(table) = tables.get_mut(&TableId { schema, name: table }) else { continue };
        let column_type = if definition.source.reads_tinyint1_as_boolean && declared == "tinyint(1)" {
            ColumnType::Boolean
        } else if definition.sink.kind == SinkKind::Database(Engine::MySql) {
            ColumnType::from_mysql(&declared)
        } else {
            ColumnType::from_mysql(&declared).portable()
        };
        if key == "PRI" {
            table.key.push(name.clone());
        }
        if is_prefilled == "1" {
            table.prefilled_columns.push(name.clone());
        }
        table.columns.push(Column { name, column_type });
    }
    Ok(tables.into_values().collect())
}
