//! Finds the unique indexes that can serve as a table's key, at the source and in a target.

use super::connection::{Connection, mysql_literal};
use crate::error::Result;
use crate::schema::TableId;

/// The condition on `pg_index` for a primary key, or a unique index that identifies every row at all times.
pub(super) const POSTGRES_IS_KEY: &str = "
    (indisprimary OR (indisunique AND indimmediate AND indisvalid AND indpred IS NULL AND indexprs IS NULL
        AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = indrelid AND NOT attnotnull
            AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1]))))";

/// The columns of a PostgreSQL table's primary key, or else those of each index that can take its place.
pub(super) fn postgres_keys(connection: &mut Connection, table: &str) -> Result<Vec<Vec<String>>> {
    let query = format!(
        "SELECT CASE WHEN indisprimary THEN 'PRIMARY' ELSE indexrelid::text END, a.attname, ''
         FROM pg_index JOIN pg_attribute a
             ON a.attrelid = indrelid AND a.attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])
         WHERE indrelid = {table} AND {POSTGRES_IS_KEY} ORDER BY indexrelid, a.attnum"
    );
    Ok(keys_of(&connection.query(&query)?))
}

/// The columns of a MySQL table's primary key, or else those of each index that can take its place.
pub(super) fn mysql_keys(connection: &mut Connection, table: &TableId) -> Result<Vec<Vec<String>>> {
    let query = format!(
        "SELECT INDEX_NAME, COLUMN_NAME, NULLABLE FROM information_schema.STATISTICS
         WHERE TABLE_SCHEMA = {} AND TABLE_NAME = {} AND NON_UNIQUE = 0 ORDER BY INDEX_NAME, SEQ_IN_INDEX",
        mysql_literal(&table.schema),
        mysql_literal(&table.name)
    );
    Ok(keys_of(&connection.query(&query)?))
}

/// Groups the parts of unique indexes. Each has its index, its column unless it is an expression, and `YES` if
/// that is nullable.
fn keys_of(parts: &[[String; 3]]) -> Vec<Vec<String>> {
    let has_primary_key = parts.iter().any(|[index, ..]| index == "PRIMARY");
    let is_usable = |[index, column, is_nullable]: &[String; 3]| {
        (index == "PRIMARY") == has_primary_key && !column.is_empty() && is_nullable != "YES"
    };
    let indexes = parts.chunk_by(|[one, ..], [other, ..]| one == other);
    indexes
        .filter(|index| index.iter().all(is_usable))
        .map(|index| index.iter().map(|[_, column, _]| column.clone()).collect())
        .collect()
}
