//! Truncates a database table, and replaces its rows atomically.
//!
//! New rows are staged in a temporary table, which the server drops if the job dies. A single long
//! transaction is avoided, because it would block a PostgreSQL source on the same server from creating its
//! replication slot.

use std::sync::atomic::{AtomicU64, Ordering};

use streamkeeper_connector_api::contents::{RejectionVisitor, RowFeed, TableContents};
use streamkeeper_connector_api::table::{SinkRequest, TableDescriptor};
use streamkeeper_dataflow::OperatorResult;

use super::database::JdbcTable;
use super::dialect::{Dialect, JdbcWriteTarget, Session};
use super::sink::Trial;
use crate::db::DatabaseError;

/// The SQLSTATEs with which PostgreSQL and MySQL report a missing table.
const MISSING_TABLE_STATES: [&str; 2] = ["42P01", "42S02"];

pub(super) fn is_missing_table(failure: &DatabaseError) -> bool {
    MISSING_TABLE_STATES.iter().any(|state| failure.is(state))
}

/// Numbers the staging tables, because several share a connection.
static STAGING_TABLE_COUNT: AtomicU64 = AtomicU64::new(0);

impl TableContents for JdbcTable {
    fn has_rows(&self) -> OperatorResult<bool> {
        // A replica may lag behind the server that a sink writes to.
        let mut session =
            self.connect_to_write().map_err(|error| self.operation_error("cannot connect", error))?;
        match session.query(&format!("SELECT 1 FROM {} LIMIT 1", self.table)) {
            Ok(rows) => Ok(!rows.is_empty()),
            Err(error) if is_missing_table(&error) => Ok(false),
            Err(error) => Err(self.operation_error("cannot read", error)),
        }
    }

    fn find_rejected_rows(
        &self,
        table: &TableDescriptor,
        insert: &SinkRequest,
        rows: RowFeed<'_>,
        visit: RejectionVisitor<'_>,
    ) -> OperatorResult<()> {
        let mut trial = Trial::open(self, table, insert)?;
        rows(&mut |batch| trial.check(&batch, visit))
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
    let name = format!("streamkeeper_resnapshot_{}", STAGING_TABLE_COUNT.fetch_add(1, Ordering::Relaxed));
    dialect.create_staging_sql(&name, target).iter().try_for_each(|statement| session.execute(statement))?;
    Ok(JdbcWriteTarget { name, has_other_unique_keys: false, ..target.clone() })
}

fn same_key_sql(target: &JdbcWriteTarget, staging: &str) -> String {
    let equality =
        |key| target.key_equality(key, &format!("{}.{key}", target.name), &format!("{staging}.{key}"));
    Vec::from_iter(target.keys.iter().map(equality)).join(" AND ")
}

/// The FROM and WHERE clauses for the rows of `target` that no staged row replaces.
pub(super) fn unstaged_rows_sql(target: &JdbcWriteTarget, staging: &str) -> String {
    if target.keys.is_empty() {
        return target.name.clone();
    }
    format!(
        "{} WHERE NOT EXISTS (SELECT 1 FROM {staging} WHERE {})",
        target.name,
        same_key_sql(target, staging)
    )
}

/// The statements that write the staged rows to `target`. A row whose key is in both tables is updated in place.
/// This preserves its other columns, and the foreign keys that refer to it.
pub(super) fn merge_statements(
    dialect: &dyn Dialect,
    target: &JdbcWriteTarget,
    staging: &str,
) -> Vec<String> {
    let JdbcWriteTarget { name, columns, keys, .. } = target;
    let insert = format!("{} SELECT {} FROM {staging}", target.insert_into(), columns.join(", "));
    if keys.is_empty() {
        return vec![insert];
    }

    let mut statements = Vec::new();
    let same_key = same_key_sql(target, staging);
    let values: Vec<&String> = columns.iter().filter(|column| !keys.contains(column)).collect();
    if !values.is_empty() {
        statements.push(dialect.update_from_sql(name, staging, &values, &same_key));
    }
    statements.push(format!("{insert} WHERE NOT EXISTS (SELECT 1 FROM {name} WHERE {same_key})"));
    statements
}
