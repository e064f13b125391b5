//! Lists what a pipeline's patterns match, besides the captured tables. Only a start and a dry run need that.

use std::collections::BTreeMap;

use super::catalog::{is_ghost_table, mysql_databases};
use super::connection::{Connection, mysql_literal};
use crate::definition::{Definition, Engine};
use crate::error::Result;
use crate::schema::{SourceTable, TableId};

/// Each relation with its kind, the schema and name of its partition root, and its estimated rows and bytes.
const POSTGRES_RELATIONS: &str = "
    SELECT n.nspname, c.relname,
        CASE WHEN c.relkind = 'v' THEN 'VIEW' WHEN c.relkind = 'm' THEN 'MATERIALIZED'
            WHEN c.relispartition THEN 'PARTITION' WHEN c.relkind = 'f' THEN 'FOREIGN'
            WHEN EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
            THEN 'EXTENSION' WHEN row_security_active(c.oid) THEN 'ROW SECURITY' END,
        COALESCE(rn.nspname, n.nspname), COALESCE(r.relname, c.relname),
        CASE WHEN c.relkind = 'p' THEN 0 ELSE c.reltuples::bigint END,
        (GREATEST(c.relpages, 0)::bigint + COALESCE(toast.relpages, 0)) * current_setting('block_size')::bigint
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
        LEFT JOIN pg_class r ON c.relispartition AND r.oid = pg_partition_root(c.oid)
        LEFT JOIN pg_namespace rn ON rn.oid = r.relnamespace LEFT JOIN pg_class toast ON toast.oid = c.reltoastrelid
    WHERE c.relkind IN ('r', 'p', 'v', 'm', 'f') AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
    ORDER BY 1, 2";

const MYSQL_RELATIONS: &str = "
    SELECT TABLE_SCHEMA, TABLE_NAME, TABLE_TYPE, TABLE_SCHEMA, TABLE_NAME, TABLE_ROWS, DATA_LENGTH
    FROM information_schema.TABLES WHERE TABLE_SCHEMA = {database} ORDER BY TABLE_NAME";

/// The size of a table according to the source's statistics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SizeEstimate {
    /// The number of rows.
    pub rows: u64,
    /// The bytes that the source stores, without indexes.
    pub bytes: u64,
}

impl SizeEstimate {
    /// The size of both tables, if both are known.
    pub(crate) fn sum(one: Option<Self>, other: Option<Self>) -> Option<Self> {
        one.zip(other)
            .map(|(one, other)| Self { rows: one.rows + other.rows, bytes: one.bytes + other.bytes })
    }
}

#[derive(Default)]
pub(crate) struct Inventory {
    /// The relations that keep a new pipeline from starting, and why.
    obstacles: BTreeMap<TableId, &'static str>,
    /// Human-readable notes on the other relations that are skipped, and on names that match nothing.
    pub(crate) notes: Vec<String>,
    /// The size of each table with its partitions. It is `None` without statistics.
    pub(crate) sizes: BTreeMap<TableId, Option<SizeEstimate>>,
}

impl Inventory {
    /// Marks the captured tables that cannot be read, and adds the other relations that `tables` names.
    pub(crate) fn add_obstacles(&self, tables: &mut Vec<SourceTable>) {
        for (id, obstacle) in &self.obstacles {
            match tables.iter_mut().find(|table| table.id == *id) {
                Some(table) => table.obstacle = table.obstacle.or(Some(obstacle)),
                None => tables.push(SourceTable {
                    id: id.clone(),
                    obstacle: Some(obstacle),
                    ..SourceTable::default()
                }),
            }
        }
    }
}

pub(crate) fn inventory(
    connection: &mut Connection,
    definition: &Definition,
    captured: &[SourceTable],
) -> Result<Inventory> {
    let relations = relations(connection, definition)
        .map_err(|error| error.context("cannot list the source's tables"))?;
    let namespace = definition.source.namespace();
    let pattern = &definition.rules.tables;

    let mut inventory = Inventory::default();
    let mut ids = Vec::new();
    for [schema, name, kind, root_schema, root_name, rows, bytes] in relations {
        let id = TableId { schema, name };
        let root = TableId { schema: root_schema, name: root_name };
        let is_captured = captured.binary_search_by(|table| table.id.cmp(&id)).is_ok();
        let is_skipped =
            !is_captured && definition.captures(&id) && (root == id || !pattern.matches(namespace, &root));

        if is_captured && kind == "ROW SECURITY" && definition.source.takes_snapshot() {
            let obstacle = "row-level security would hide its rows from the user. Run ALTER ROLE … BYPASSRLS";
            inventory.obstacles.insert(id.clone(), obstacle);
        } else if is_skipped && let Some(reason) = skip_reason(&id, &kind) {
            if pattern.names(namespace, &id) {
                inventory.obstacles.insert(id.clone(), reason);
            } else if kind != "VIEW" {
                inventory.notes.push(format!("{id} is skipped: {reason}"));
            }
        }

        let size =
            rows.parse().ok().zip(bytes.parse().ok()).map(|(rows, bytes)| SizeEstimate { rows, bytes });
        let total = inventory.sizes.entry(root).or_insert(Some(SizeEstimate::default()));
        *total = SizeEstimate::sum(*total, size);
        ids.push(id);
    }

    for entry in pattern.entries_without_match(namespace, &ids) {
        inventory.notes.push(format!("`{entry}` in `tables` matches no table that the user can see"));
    }
    Ok(inventory)
}

fn relations(connection: &mut Connection, definition: &Definition) -> Result<Vec<[String; 7]>> {
    if definition.source.engine == Engine::Postgres {
        return connection.query(POSTGRES_RELATIONS);
    }
    let mut relations = Vec::new();
    for database in mysql_databases(connection, definition)? {
        let listed =
            connection.query::<7>(&MYSQL_RELATIONS.replace("{database}", &mysql_literal(&database)))?;
        relations.extend(listed.into_iter().filter(|[schema, ..]| *schema == database));
    }
    Ok(relations)
}

/// Why a relation is not captured. `None` for a table that was created since the tables were listed, or that
/// has no columns and thus no data.
fn skip_reason(id: &TableId, kind: &str) -> Option<&'static str> {
    Some(match kind {
        "VIEW" => "it is a view, whose changes are not logged",
        "MATERIALIZED" => "it is a materialized view, whose changes are not logged",
        "FOREIGN" => "it is a foreign table, whose changes are not logged",
        "SEQUENCE" => "it is a sequence",
        "PARTITION" => "it is a partition. Name its partitioned table in `tables`",
        "EXTENSION" => "it belongs to an extension. To mirror it, name it in `tables` without a wildcard",
        _ if is_ghost_table(&id.name, &|_| true) => "it is a working table of a running gh-ost migration",
        _ => return None,
    })
}
