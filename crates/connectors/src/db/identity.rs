//! Identifies the tables of PostgreSQL and MySQL. The queries need no privilege.

use std::collections::BTreeMap;

use streamkeeper_dataflow::snapshot::table_identity::TableIdentity;

use super::DatabaseError;
use super::postgres::client::{literal, quoted};

/// Runs a query with a small result.
pub(super) type QueryFn<'a> = &'a mut dyn FnMut(&str) -> Result<Vec<Vec<Option<String>>>, DatabaseError>;

/// Identifies the PostgreSQL table whose name has these dot-separated `parts`.
pub(super) fn postgres_table(query: QueryFn<'_>, parts: &[&str]) -> Result<TableIdentity, DatabaseError> {
    let server = postgres_database(query)?;
    let rows = query(&format!(
        "SELECT c.oid, nspname || '.' || relname FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n \
         ON n.oid = relnamespace WHERE c.oid = pg_catalog.to_regclass({})",
        literal(&Vec::from_iter(parts.iter().map(|part| quoted(part))).join("."))
    ))?;
    if let Some([id, Some(name)]) = rows.first().map(Vec::as_slice) {
        return Ok(TableIdentity { server, name: name.clone(), id: id.clone() });
    }

    // The table does not exist yet. This is the name that `CREATE TABLE` would give it.
    let name = match parts {
        [.., schema, table] => format!("{schema}.{table}"),
        _ => format!("{}.{}", first_value(query, "SELECT current_schema()")?, parts.concat()),
    };
    Ok(TableIdentity { server, name, id: None })
}

/// Identifies the current PostgreSQL database. A physical standby has the identity of its primary.
pub(super) fn postgres_database(query: QueryFn<'_>) -> Result<String, DatabaseError> {
    let database =
        first_value(query, "SELECT oid FROM pg_catalog.pg_database WHERE datname = current_database()")?;

    // Administrators can revoke this function, and some compatible servers lack it.
    let privilege_query = "SELECT has_function_privilege(oid, 'EXECUTE') FROM pg_catalog.pg_proc \
                           WHERE proname = 'pg_control_system'";
    let system = match first_value(query, privilege_query)?.as_str() {
        "t" => first_value(query, "SELECT system_identifier FROM pg_catalog.pg_control_system()")?,
        _ => first_value(query, "SELECT current_database()")?,
    };
    Ok(format!("postgresql:{system}/{database}"))
}

/// Identifies the MySQL or MariaDB table whose name has these dot-separated `parts`. It has no id, because `ALTER
/// TABLE` and `TRUNCATE` can change all that the server stores about it.
pub(super) fn mysql_table(query: QueryFn<'_>, parts: &[&str]) -> Result<TableIdentity, DatabaseError> {
    let mut rows = query(
        "SHOW GLOBAL VARIABLES WHERE Variable_name IN ('group_replication_group_name', 'server_uuid', \
         'hostname', 'port', 'datadir', 'lower_case_table_names')",
    )?;
    rows.extend(query("SHOW GLOBAL STATUS LIKE 'wsrep_cluster_state_uuid'")?);
    let mut variables = BTreeMap::new();
    for row in &rows {
        if let [Some(name), Some(value)] = &row[..] {
            variables.insert(name.as_str(), value.as_str());
        }
    }
    let variable = |name: &str| variables.get(name).copied().unwrap_or_default();

    // The members of a Galera cluster or a replication group have the same tables.
    let uuids = ["wsrep_cluster_state_uuid", "group_replication_group_name", "server_uuid"].map(variable);
    let server = match uuids.into_iter().find(|uuid| !uuid.trim_matches(['0', '-']).is_empty()) {
        Some(uuid) => format!("mysql:{uuid}"),
        // MariaDB stores no id in its data directory.
        None => format!("mysql:{}:{}{}", variable("hostname"), variable("port"), variable("datadir")),
    };

    let mut name = parts.join(".");
    if parts.len() == 1 {
        name = format!("{}.{name}", first_value(query, "SELECT DATABASE()")?);
    }
    if matches!(variable("lower_case_table_names"), "1" | "2") {
        name = name.to_lowercase();
    }
    Ok(TableIdentity { server, name, id: None })
}

/// The first non-NULL value of a query's result, or else an empty string.
fn first_value(query: QueryFn<'_>, statement: &str) -> Result<String, DatabaseError> {
    Ok(query(statement)?.into_iter().flatten().flatten().next().unwrap_or_default())
}
