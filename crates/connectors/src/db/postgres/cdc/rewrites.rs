//! Detects changes to a table that was unlogged between two catalog checks. They leave no trace in the WAL,
//! and only a new file in the catalog, as VACUUM FULL does.
//!
//! The table is inspected when the new file is found. The verdict waits until the stream has caught up with
//! that moment, because the changes until then may explain what was found.
//!
//! SET LOGGED stamps every row with its transaction, so one older row rules it out. Without such a row, the table
//! is compared with the checksum of the emitted rows, or else the doubt is reported.

use streamkeeper_dataflow::OperatorResult;

use super::Settings;
use super::catalog::TableDefinition;
use super::progress::{Recount, Table};
use super::relations::Mode;
use super::setup::first_value;
use super::visibility::{VisibleTransactions, later_transaction};
use crate::db::cdc::{Checksum, ChecksumBuilder};
use crate::db::postgres::client::{Connection, quoted};
use crate::db::postgres::values::for_each_copy_value;

/// How many rows of a rewritten table are inspected to find the cause of the rewrite.
const REWRITE_SAMPLE_ROWS: usize = 100_000;

impl Settings {
    /// Prepares the evidence for the next rewrite. `visible` is the snapshot in which `definition` was read.
    pub(super) fn watch_for_rewrites(
        &self,
        table: &mut Table,
        definition: &TableDefinition,
        visible: &VisibleTransactions,
    ) {
        let can_be_unlogged = !definition.is_listed() && !definition.is_partitioned;
        let horizon =
            table.horizon.map_or(visible.horizon(), |known| later_transaction(known, visible.horizon()));
        table.horizon = can_be_unlogged.then_some(horizon);
        if self.spec.mode != Mode::All || !(can_be_unlogged || table.has_lost_history) {
            table.checksum = None;
        }
    }

    /// Whether the job still reads all columns that the checksum includes, and their values have the same text.
    pub(super) fn keeps_checksum(
        &self,
        table: &Table,
        before: &TableDefinition,
        current: &TableDefinition,
    ) -> bool {
        table.columns.read.iter().flatten().all(|name| {
            let [old_type, new_type] = [before, current].map(|table| Some(table.column(name)?.type_oid));
            old_type == new_type && self.spec.projection.columns.iter().any(|column| column.name == *name)
        })
    }

    /// Stores the evidence on a table with a new file.
    pub(super) fn inspect_rewrite(
        &self,
        connection: &mut Connection,
        table: &mut Table,
        definition: &TableDefinition,
    ) -> OperatorResult<()> {
        table.reloaded_by = self.find_reload(connection, definition)?.or(table.reloaded_by);
        let is_countable = table.is_read && table.row_count.is_some() && self.counts_rows_exactly();
        if let Some(horizon) = table.horizon
            && !self.has_row(connection, definition, &format!("age(xmin) >= age('{horizon}'::xid)"))?
        {
            table.has_lost_history |= !is_countable || self.has_row(connection, definition, "true")?;
        }

        if is_countable {
            let needs_checksum = table.has_lost_history && table.checksum.is_some();
            table.recount = self.recount(connection, definition, needs_checksum)?;
        }
        Ok(())
    }

    /// Counts a table's rows.
    fn recount(
        &self,
        connection: &mut Connection,
        table: &TableDefinition,
        needs_checksum: bool,
    ) -> OperatorResult<Option<Recount>> {
        let target = table.scan_target();
        // A snapshot from before the lock would see an empty table after a concurrent rewrite.
        let begin = if needs_checksum {
            format!("BEGIN ISOLATION LEVEL REPEATABLE READ; LOCK {target} IN ACCESS SHARE MODE")
        } else {
            "BEGIN ISOLATION LEVEL READ COMMITTED".to_owned()
        };
        let query = format!("{begin}; SELECT count(*), txid_current_snapshot() FROM {target}");

        let mut recount = None;
        if let Some([Some(count), Some(visible)]) =
            self.query_table(connection, table, &query)?.first().map(Vec::as_slice)
            && let Some((row_count, visible)) = count.parse().ok().zip(VisibleTransactions::parse(visible))
        {
            let checksum = if needs_checksum { Some(self.read_checksum(connection, table)?) } else { None };
            recount = Some(Recount { row_count, checksum, visible });
        }
        self.query_table(connection, table, "COMMIT")?;
        Ok(recount)
    }

    fn read_checksum(
        &self,
        connection: &mut Connection,
        table: &TableDefinition,
    ) -> OperatorResult<Checksum> {
        let failed = self.operation_error(&format!("cannot read table {table}"));
        let projected = self.spec.projection.columns.iter().map(|column| &column.name);
        let names = Vec::from_iter(projected.filter(|name| table.column(name).is_some()));
        let list = Vec::from_iter(names.iter().map(|name| quoted(name))).join(", ");
        connection
            .copy_out(&format!("COPY (SELECT {list} FROM {}) TO STDOUT", table.scan_target()))
            .map_err(&failed)?;

        let mut checksum = ChecksumBuilder::default();
        let mut unescaped = Vec::new();
        while let Some(line) = connection.copied().map_err(&failed)? {
            for_each_copy_value(&line, &mut unescaped, |column, value| -> OperatorResult<()> {
                if let Some((name, text)) = names.get(column).zip(value) {
                    checksum.add_value(name, text);
                }
                Ok(())
            })?;
            checksum.end_row(false);
        }
        Ok(checksum.sum)
    }

    /// Reports the evidence that the stream has not explained.
    pub(super) fn conclude_rewrite(&self, table: &mut Table) -> OperatorResult<()> {
        let emitted = (table.row_count, table.checksum);
        let mut is_in_doubt = std::mem::take(&mut table.has_lost_history);
        if let Some(recount) = table.recount.take() {
            table.row_count = Some(recount.row_count);
            if table.checksum.is_some() && recount.checksum.is_some() {
                table.checksum = recount.checksum;
                is_in_doubt = false;
            }
        }

        let differs = table.reloaded_by.take().is_some() || (table.row_count, table.checksum) != emitted;
        if differs || (is_in_doubt && self.suspends()) {
            return self.report_divergence(format!(
                "table {table} was rewritten as by SET LOGGED, and the WAL lacks changes to an unlogged table"
            ));
        }
        // A new column or pg_repack looks the same.
        if is_in_doubt {
            return self.report_divergence(format!(
                "table {table} was rewritten, and the job cannot rule out that it was unlogged before (it can for a \
                 table that publication '{}' names)",
                self.publication
            ));
        }
        Ok(())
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
