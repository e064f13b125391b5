//! Identifies the table to drop if its `CREATE TABLE … AS` fails.

use streamkeeper_queryable::TableName;
use streamkeeper_sql_planner::catalog::plain::Storage;

use super::table_name;
use crate::local_tables::TableKey;

/// A table that `CREATE TABLE … AS` has created but not yet populated.
#[derive(Debug, Clone)]
pub struct CreatedTable(pub(super) TableKey);

impl CreatedTable {
    /// The table's name, if the table is in the cluster's catalog.
    pub fn in_cluster(&self) -> Option<TableName> {
        (self.0.1 == Storage::Cluster).then(|| table_name(&self.0))
    }
}
