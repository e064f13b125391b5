//! Detects changes to a table that was unlogged between two catalog checks. They leave no trace in the WAL,
//! and only a new file in the catalog, as VACUUM FULL does.
//!
//! The table is inspected when the new file is found. The verdict waits until the stream has caught up with
//! that moment, because the changes until then may explain what was found.

use streamkeeper_dataflow::OperatorResult;

use super::Settings;
use super::catalog::TableDefinition;
use super::progress::{Recount, Table};
use super::relations::Mode;
use super::setup::first_value;
use super::visibility::VisibleTransactions;
use crate::db::postgres::client::Connection;

/// How many rows of a rewritten table are inspected to find the cause of the rewrite.
const REWRITE_SAMPLE_ROWS: usize = 100_000;

impl Settings {
    /// Stores the evidence on a table with a new file.
    pub(super) fn inspect_rewrite(
        &self,
        connection: &mut Connection,
        table: &mut Table,
        definition: &TableDefinition,
    ) -> OperatorResult<()> {
        table.reloaded_by = self.find_reload(connection, definition)?.or(table.reloaded_by);
        if !table.is_read || table.row_count.is_none() || !self.counts_rows_exactly() {
            return Ok(());
        }

        // Under a higher isolation level, the table would appear empty after a concurrent rewrite.
        let query = format!(
            "SET TRANSACTION ISOLATION LEVEL READ COMMITTED; SET LOCAL statement_timeout = 0; \
             SELECT count(*), txid_current_snapshot() FROM {} HAVING NOT row_security_active({}::oid)",
            definition.scan_target(),
            definition.oid
        );
        if let Some([Some(count), Some(visible)]) =
            self.query_table(connection, definition, &query)?.first().map(Vec::as_slice)
        {
            let parsed = count.parse().ok().zip(VisibleTransactions::parse(visible));
            table.recount = parsed.map(|(row_count, visible)| Recount { row_count, visible });
        }
        Ok(())
    }

    /// Reports the evidence that the stream has not explained.
    pub(super) fn conclude_rewrite(&self, table: &mut Table) -> OperatorResult<()> {
        let emitted_count = table.row_count;
        if let Some(recount) = table.recount.take() {
            table.row_count = Some(recount.row_count);
        }
        if table.reloaded_by.take().is_none() && table.row_count == emitted_count {
            return Ok(());
        }
        self.report_divergence(format!(
            "table {table} was rewritten as by SET LOGGED, and the WAL lacks changes to an unlogged table"
        ))
    }

    /// False if the snapshot may omit a deleted row whose delete is emitted, for lack of a NOT NULL value.
    fn counts_rows_exactly(&self) -> bool {
        let mut columns = self.spec.projection.columns.iter();
        self.spec.mode == Mode::All
            || columns.all(|column| column.data_type.nullable || self.spec.key.contains(&column.name))
    }

    /// Finds the transaction that has given a table its new file, if that may have been SET LOGGED.
    ///
    /// Unlike VACUUM FULL and CLUSTER, ALTER TABLE stamps the copied rows with its transaction id, as it does
    /// the catalog rows of the table and its indexes. A column that was added or altered since explains that
    /// too, unless a doubt only suspends the table.
    fn find_reload(
        &self,
        connection: &mut Connection,
        table: &TableDefinition,
    ) -> OperatorResult<Option<u32>> {
        let oid = table.oid;
        let query = format!(
            "SELECT c.xmin FROM pg_class c \
             WHERE c.oid = ANY (ARRAY(SELECT indexrelid FROM pg_index WHERE indrelid = {oid}) || {oid}::oid) \
             AND c.xmin IN (SELECT xmin FROM {} LIMIT {REWRITE_SAMPLE_ROWS}) AND ({} OR NOT EXISTS (SELECT FROM \
             pg_attribute a WHERE a.attrelid = {oid} AND age(a.xmin) BETWEEN 0 AND age(c.xmin))) ORDER BY age(c.xmin)",
            table.scan_target(),
            self.suspends()
        );
        Ok(first_value(&self.query_table(connection, table, &query)?).and_then(|id| id.parse().ok()))
    }
}
