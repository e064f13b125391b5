//! Finds the triggers and rules of a target that would change what a mirror writes.
//!
//! The source's triggers have already had their effect on the rows, so none must fire again.

use super::connection::{Connection, mysql_literal};
use crate::error::{ErrorKind, Result};
use crate::schema::TableId;

/// The triggers and rules of a table and its partitions. ENABLE REPLICA asks for a trigger to fire on copies.
const POSTGRES_TRIGGERS: &str = "
    WITH RECURSIVE tables (oid) AS (
        SELECT {table}::oid UNION SELECT inhrelid FROM pg_inherits JOIN tables ON inhparent = tables.oid)
    SELECT tgrelid::regclass::text, quote_ident(tgname), tgenabled::text FROM pg_trigger
    WHERE tgrelid IN (SELECT oid FROM tables) AND NOT tgisinternal AND tgenabled IN ('O', 'A')
    UNION ALL
    SELECT ev_class::regclass::text, quote_ident(rulename), 'rule' FROM pg_rewrite
    WHERE ev_class = {table} AND ev_type <> '1' ORDER BY 1, 2";

/// `table` is an expression of the type `regclass`.
pub(super) fn postgres_problems(connection: &mut Connection, table: &str) -> Result<Vec<String>> {
    let mut problems = Vec::new();
    for [table, name, mode] in connection.query(&POSTGRES_TRIGGERS.replace("{table}", table))? {
        let disable = format!("ALTER TABLE {table} DISABLE TRIGGER {name}");
        problems.push(match mode.as_str() {
            "rule" => format!(
                "its rule {name} would rewrite the mirror's statements. Run DROP RULE {name} ON {table}"
            ),
            "A" => {
                format!("its trigger {name} is enabled ALWAYS, and would fire for copied rows. Run {disable}")
            }
            _ if may_write_as_replica(connection)? => continue,
            _ => format!(
                "its trigger {name} would fire for copied rows, because the user may not write as a replica. Run \
                 ALTER ROLE … SET session_replication_role = replica as a superuser, or {disable}"
            ),
        });
    }
    Ok(problems)
}

fn may_write_as_replica(connection: &mut Connection) -> Result<bool> {
    if connection.query("SHOW session_replication_role")?.iter().any(|[role]| role == "replica") {
        return Ok(true);
    }
    match connection.execute("BEGIN; SET LOCAL session_replication_role = replica; ROLLBACK") {
        Err(error) if error.kind == ErrorKind::Invalid => Ok(false),
        result => result.map(|()| true),
    }
}

pub(super) fn mysql_problems(connection: &mut Connection, table: &TableId) -> Result<Vec<String>> {
    let query = format!(
        "SELECT TRIGGER_NAME FROM information_schema.TRIGGERS WHERE EVENT_OBJECT_SCHEMA = {} AND EVENT_OBJECT_TABLE = {}",
        mysql_literal(&table.schema),
        mysql_literal(&table.name)
    );
    let describe = |[name]: [String; 1]| {
        format!(
            "its trigger {name} would fire for copied rows, and MySQL cannot disable it. Drop it with DROP TRIGGER"
        )
    };
    Ok(connection.query(&query)?.into_iter().map(describe).collect())
}
