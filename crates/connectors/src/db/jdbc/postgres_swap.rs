//! Writes rows that wait for each other's unique values. PostgreSQL checks a unique index after each row, so
//! their earlier rows must be deleted first.
//!
//! Invariant: a key whose new row is still rejected gets its earlier row back, unless another row has taken its
//! value. All steps are one statement, which the server completes even if the client dies.

use std::time::Duration;

use super::dialect::{Change, JdbcWriteTarget};
use super::postgres_writer::{query_layout, statement_per_change};
use crate::db::DatabaseError;
use crate::db::postgres::client::{Connection, literal};

/// Implements [`Session::swap`](super::dialect::Session::swap).
pub(super) fn swap(
    connection: &mut Connection,
    table: &JdbcWriteTarget,
    changes: &[Change<'_>],
    pause: Duration,
) -> Result<(), DatabaseError> {
    let layout = query_layout(connection, table)?;
    let writes_all_columns = layout.columns.iter().all(|column| table.columns.contains(column));
    if !writes_all_columns || !can_reinsert(connection, table)? {
        return Ok(());
    }

    let block = swap_block(table, &layout.row_type, changes, pause);
    connection.query(&format!("DO {}", literal(&block))).map(drop)
}

/// Whether the table is an ordinary one, and no foreign key, trigger or rule observes deletes.
fn can_reinsert(connection: &mut Connection, table: &JdbcWriteTarget) -> Result<bool, DatabaseError> {
    let query = format!(
        "SELECT 1 FROM pg_class AS c WHERE c.oid = {}::regclass AND relkind = 'r' AND NOT relhasrules \
         AND NOT relhassubclass AND has_table_privilege(c.oid, 'DELETE') \
         AND NOT EXISTS (SELECT 1 FROM pg_constraint WHERE confrelid = c.oid) \
         AND NOT EXISTS (SELECT 1 FROM pg_trigger WHERE tgrelid = c.oid AND NOT tgisinternal)",
        literal(&table.name)
    );
    Ok(!connection.query(&query)?.is_empty())
}

fn swap_block(table: &JdbcWriteTarget, row_type: &str, changes: &[Change<'_>], pause: Duration) -> String {
    let statements = |is_delete: bool| {
        let statement = |change: &Change<'_>| {
            let change = if is_delete { Change { row: None, ..*change } } else { *change };
            literal(statement_per_change(table, &[change]).trim_end_matches(';'))
        };
        Vec::from_iter(changes.iter().map(statement)).join(", ")
    };
    let deletes = statements(true);
    let upserts = statements(false);

    let mut wait = String::new();
    if !pause.is_zero() {
        let seconds = pause.as_secs_f64();
        wait = format!("COMMIT; BEGIN PERFORM pg_sleep({seconds}); EXCEPTION WHEN query_canceled THEN END;");
    }

    // The caller writes the changes again, which reports the errors that are ignored here.
    format!(
        "DECLARE
           deletes text[] := ARRAY[{deletes}]; upserts text[] := ARRAY[{upserts}];
           earlier {row_type}[]; rejected {row_type}[] := '{{}}'; one {row_type};
         BEGIN
           FOR i IN 1..cardinality(deletes) LOOP
             EXECUTE deletes[i] || ' RETURNING *' INTO one;
             earlier[i] := one;
           END LOOP;
           {wait}
           SET CONSTRAINTS ALL IMMEDIATE;
           FOR i IN 1..cardinality(upserts) LOOP
             BEGIN EXECUTE upserts[i];
             EXCEPTION WHEN OTHERS OR query_canceled THEN rejected := array_append(rejected, earlier[i]); END;
           END LOOP;
           FOREACH one IN ARRAY rejected LOOP
             CONTINUE WHEN one IS NULL;
             BEGIN INSERT INTO {row_type} SELECT one.*;
             EXCEPTION WHEN integrity_constraint_violation THEN END;
           END LOOP;
         END"
    )
}
