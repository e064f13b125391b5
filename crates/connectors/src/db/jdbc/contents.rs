//! Truncates a database table, and replaces its rows atomically.
//!
//! New rows are staged in a temporary table, which the server drops if the job dies. A single long
//! transaction is avoided, because it would block a PostgreSQL source on the same server from creating its
//! replication slot.

use streamkeeper_dataflow::OperatorResult;

use super::database::JdbcTable;
use super::dialect::{Dialect, JdbcWriteTarget, Session};
use crate::api::contents::TableContents;
use crate::db::DatabaseError;

pub(super) const STAGING_TABLE: &str = "streamkeeper_resnapshot";

impl TableContents for JdbcTable {
    fn has_rows(&self) -> OperatorResult<bool> {
        let mut has_rows = false;
        let selected =
            self.connect()?.select(&format!("SELECT 1 FROM {} LIMIT 1", self.table), &[], &mut |_| {
                has_rows = true;
                true
            });
        selected.map_err(|error| self.operation_error("cannot read", error))?;
        Ok(has_rows)
    }

    fn truncate(&self) -> OperatorResult<()> {
        let mut session =
            self.connect_to_write().map_err(|error| self.operation_error("cannot connect", error))?;
        session
            .execute(&format!("TRUNCATE TABLE {}", self.table))
            .map_err(|error| self.operation_error("cannot truncate", error))
    }
}

/// Creates the staging table for `target`, which lasts as long as the session.
pub(super) fn create_staging(
    dialect: &dyn Dialect,
    session: &mut dyn Session,
    target: &JdbcWriteTarget,
) -> Result<JdbcWriteTarget, DatabaseError> {
    dialect
        .create_staging_sql(STAGING_TABLE, target)
        .iter()
        .try_for_each(|statement| session.execute(statement))?;
    Ok(JdbcWriteTarget { name: STAGING_TABLE.to_owned(), ..target.clone() })
}

fn same_key_sql(JdbcWriteTarget { name, keys, .. }: &JdbcWriteTarget) -> String {
    Vec::from_iter(keys.iter().map(|key| format!("{name}.{key} = {STAGING_TABLE}.{key}"))).join(" AND ")
}

/// The statement that deletes the rows of `target` that no staged row replaces.
pub(super) fn delete_unstaged_sql(target: &JdbcWriteTarget) -> String {
    let delete = format!("DELETE FROM {}", target.name);
    if target.keys.is_empty() {
        return delete;
    }
    format!("{delete} WHERE NOT EXISTS (SELECT 1 FROM {STAGING_TABLE} WHERE {})", same_key_sql(target))
}

/// Makes `target` equal to the staging table in one transaction. A row whose key is in both tables is updated
/// in place. This preserves its other columns, and the foreign keys that refer to it.
pub(super) fn publish_staging(
    dialect: &dyn Dialect,
    session: &mut dyn Session,
    target: &JdbcWriteTarget,
) -> Result<(), DatabaseError> {
    let JdbcWriteTarget { name, columns, keys } = target;
    let column_list = columns.join(", ");
    let insert = format!("INSERT INTO {name} ({column_list}) SELECT {column_list} FROM {STAGING_TABLE}");

    session.execute("BEGIN")?;
    session.execute(&delete_unstaged_sql(target))?;
    if keys.is_empty() {
        session.execute(&insert)?;
    } else {
        let same_key = same_key_sql(target);
        let values: Vec<&String> = columns.iter().filter(|column| !keys.contains(column)).collect();
        if !values.is_empty() {
            session.execute(&dialect.update_from_sql(name, STAGING_TABLE, &values, &same_key))?;
        }
        session.execute(&format!("{insert} WHERE NOT EXISTS (SELECT 1 FROM {name} WHERE {same_key})"))?;
    }
    session.execute("COMMIT")
}
