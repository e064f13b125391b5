//! Scans one key range of a table, with later changes undone. Rows are read in key order, so a restored
//! reader can resume after any row.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::Settings;
use super::catalog::Catalog;
use super::pgoutput::Cell;
use super::progress::{Key, KeyColumn, KeyRange, Order, Table};
use super::relations::{WalCaptureSpec, describe_row};
use super::rewind::{OriginalRow, RowValues, TableUndo};
use super::setup::first_value;
use crate::db::DatabaseError;
use crate::db::cdc::{ChangeBatchBuilder, Checksum, ChecksumBuilder};
use crate::db::postgres::client::{Connection, literal, quoted};
use crate::db::postgres::values::for_each_copy_value;

/// The OIDs of `text` and `varchar`.
const TEXT_TYPE_OIDS: [u32; 2] = [25, 1043];

pub(super) struct RangeScan<'a> {
    pub(super) member: usize,
    pub(super) settings: &'a Settings,
    pub(super) catalog: Arc<Catalog>,
    /// The index among the member's tables.
    pub(super) table_index: usize,
    pub(super) table: Table,
    pub(super) range: KeyRange,
    pub(super) undo: TableUndo,
}

/// A batch of a scan, and the scan's position after it.
pub(super) struct ScannedRows {
    pub(super) table_index: usize,
    /// The end of the range, which identifies it.
    pub(super) until: Option<Key>,
    /// The last key, or `None` if the range is complete.
    pub(super) last: Option<Key>,
    pub(super) insert_count: usize,
    pub(super) checksum: Checksum,
    pub(super) bad_keys: Vec<u64>,
    pub(super) batch: Option<RecordBatch>,
}

/// The FROM item of a table. In `snapshot` mode there is no catalog, and inheriting tables are included.
fn scan_target(table: &Table, catalog: &Catalog) -> String {
    match catalog.table(table.oid) {
        Some(definition) => definition.scan_target(),
        None => format!("{}.{}", quoted(&table.schema), quoted(&table.name)),
    }
}

/// The expressions that sort a table as [`Table::sort_key`] does.
fn key_order(table: &Table, catalog: &Catalog) -> String {
    let expression = |KeyColumn { name, order }: &KeyColumn| {
        let definition = catalog.table(table.oid).and_then(|table| table.column(name));
        match order {
            Order::Number | Order::Bytes => quoted(name),
            Order::Text if definition.is_some_and(|column| TEXT_TYPE_OIDS.contains(&column.type_oid)) => {
                format!("{}::text COLLATE \"C\"", quoted(name))
            }
            // A cast of `boolean`, `char` or `inet` differs from the text in `COPY` and in the WAL.
            Order::Text => format!("concat({}) COLLATE \"C\"", quoted(name)),
        }
    };
    table.key.iter().map(expression).collect::<Vec<_>>().join(", ")
}

/// The query for some sorted keys from this fraction of a table's pages.
pub(super) fn sample_query(table: &Table, catalog: &Catalog, fraction: f64) -> String {
    let order = key_order(table, catalog);
    let percent = 100.0 * fraction.min(1.0);
    let target = scan_target(table, catalog);
    format!(
        "SELECT {order} FROM {target} TABLESAMPLE SYSTEM ({percent}) WHERE random() < 0.1 ORDER BY {order}"
    )
}

/// The query for the projected columns of the row with this key.
pub(super) fn row_query(table: &Table, catalog: &Catalog, spec: &WalCaptureSpec, key: &[&[u8]]) -> String {
    let names: Vec<String> = spec.projection.columns.iter().map(|column| quoted(&column.name)).collect();
    let comparisons = spec.key.iter().zip(key);
    let comparisons = comparisons
        .map(|(name, text)| format!("{} = {}", quoted(name), literal(&String::from_utf8_lossy(text))));
    let condition = comparisons.collect::<Vec<_>>().join(" AND ");
    format!("SELECT {} FROM {} WHERE {condition}", names.join(", "), scan_target(table, catalog))
}

impl RangeScan<'_> {
    /// Scans the range in a transaction that `begin` starts, so that only this table is locked against DDL.
    /// Emits nothing if that transaction's snapshot is outdated. Returns false as soon as `emit` does.
    pub(super) fn run(
        mut self,
        connection: &mut Connection,
        begin: &str,
        emit: impl Fn(ScannedRows) -> bool,
    ) -> OperatorResult<bool> {
        let failed = self.settings.operation_error(&format!("cannot read table {}", self.table));
        if self.lock_table(connection, begin).map_err(&failed)? {
            connection.copy_out(&format!("COPY ({}) TO STDOUT", self.query())).map_err(&failed)?;
            if !self.copy_rows(connection, &failed, emit)? {
                return Ok(false);
            }
        }
        connection.query("COMMIT").map_err(&failed)?;
        Ok(true)
    }

    /// Returns false if the table was replaced or rewritten after the snapshot, to which it would appear
    /// empty.
    fn lock_table(&self, connection: &mut Connection, begin: &str) -> Result<bool, DatabaseError> {
        let table = &self.table;
        let name = literal(&format!("{}.{}", quoted(&table.schema), quoted(&table.name)));
        // `pg_class` is read in the snapshot, but the functions return the current state.
        let rows = connection.query(&format!(
            "{begin}; SELECT FROM {} LIMIT 0; SELECT {name}::regclass::oid WHERE NOT EXISTS (SELECT FROM pg_class \
             WHERE oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_tree({name})) || {name}::regclass::oid) \
             AND relfilenode <> pg_relation_filenode(oid))",
            scan_target(table, &self.catalog)
        ))?;
        let Some(oid) = first_value(&rows) else { return Ok(false) };
        Ok(self.catalog.table(table.oid).is_none() || oid == table.oid.to_string())
    }

    /// The query for the range. It selects the key columns, followed by the projected columns.
    fn query(&self) -> String {
        let projected = self.settings.spec.projection.columns.iter().map(|column| &column.name);
        let names = self.table.key.iter().map(|key| &key.name).chain(projected);
        let names: Vec<String> = names.map(|name| quoted(name)).collect();
        let target = scan_target(&self.table, &self.catalog);
        let mut query = format!("SELECT {} FROM {target} WHERE true", names.join(", "));

        let order = key_order(&self.table, &self.catalog);
        for (comparison, bound) in [(">", &self.range.after), ("<=", &self.range.until)] {
            let Some(bound) = bound else { continue };
            let values: Vec<String> = bound.iter().map(|value| literal(value)).collect();
            query.push_str(&format!(" AND ({order}) {comparison} ({})", values.join(", ")));
        }
        if !order.is_empty() {
            query.push_str(&format!(" ORDER BY {order}"));
        }
        query
    }

    fn take_batch(&self, rows: &mut ChangeBatchBuilder, last: Option<Key>) -> OperatorResult<ScannedRows> {
        Ok(ScannedRows {
            table_index: self.table_index,
            until: self.range.until.clone(),
            last,
            insert_count: rows.count_of_kind(INSERT),
            checksum: rows.checksum.as_mut().map(std::mem::take).unwrap_or_default().sum,
            bad_keys: rows.take_bad_keys(),
            batch: if rows.len() > 0 { Some(rows.finish()?) } else { None },
        })
    }

    /// Emits the rows of the running `COPY`, with the later changes undone.
    fn copy_rows(
        &mut self,
        connection: &mut Connection,
        failed: impl Fn(DatabaseError) -> OperatorError,
        emit: impl Fn(ScannedRows) -> bool,
    ) -> OperatorResult<bool> {
        let mut undo = std::mem::take(&mut self.undo);
        let table = &self.table;
        let name = (table.schema.as_str(), table.name.as_str());
        let with_table_context =
            |error: OperatorError| self.settings.fatal_error(format!("table {table}: {error}"));

        let projection = &self.settings.spec.projection;
        let mut rows = ChangeBatchBuilder::new(projection.clone());
        rows.checksum = table.checksum.map(|_| ChecksumBuilder::default());
        let width = projection.columns.len();
        let key_width = table.key.len();
        let mut key = vec![Vec::new(); key_width];
        let mut unescaped = Vec::new();
        let mut changed = std::mem::take(&mut undo.rows).into_iter().peekable();
        let has_count_undo = !undo.counts.is_empty();
        while let Some(line) = connection.copied().map_err(&failed)? {
            let mut is_emitted = false;
            let mut row = RowValues::new();
            let split = for_each_copy_value(&line, &mut unescaped, |at, value| -> OperatorResult<()> {
                let cell = value.map_or(Cell::Null, Cell::Text);
                if let (Some(key), Cell::Text(text)) = (key.get_mut(at), cell) {
                    text.clone_into(key);
                }
                if at + 1 == key_width && changed.peek().is_some() {
                    let sort_key = table.sort_key(&key);
                    while let Some((_, original)) = changed.next_if(|(key, _)| *key < sort_key) {
                        emit_original(&mut rows, &original, name)?;
                    }
                    if let Some((_, original)) = changed.next_if(|(key, _)| *key == sort_key)
                        && !matches!(original, OriginalRow::Incomplete(_))
                    {
                        emit_original(&mut rows, &original, name)?;
                        is_emitted = true;
                    }
                }
                match at.checked_sub(key_width).filter(|column| *column < width && !is_emitted) {
                    None => {}
                    Some(column) if !has_count_undo => rows.push(column, cell)?,
                    Some(_) => row.push(if let Cell::Text(text) = cell { Some(text.into()) } else { None }),
                }
                Ok(())
            });
            split.map_err(|e| self.settings.fatal_error(format!("{}: {e}", describe_row(table, &key))))?;
            rows.name_bad_row(|| describe_row(table, &key));

            if has_count_undo {
                match undo.counts.get_mut(&row).filter(|count| **count < 0) {
                    // Skip a row that was inserted after the start LSN.
                    Some(count) => *count += 1,
                    None => push_row(&mut rows, &row, INSERT, name).map_err(with_table_context)?,
                }
            } else if !is_emitted {
                rows.end_row(INSERT, 0, name);
            }

            if rows.is_full() {
                let last = key.iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect();
                if !emit(self.take_batch(&mut rows, Some(last))?) {
                    return Ok(false);
                }
            }
        }

        for (_, original) in changed {
            emit_original(&mut rows, &original, name).map_err(with_table_context)?;
        }
        for (row, count) in undo.counts {
            (0..count)
                .try_for_each(|_| push_row(&mut rows, &row, INSERT, name))
                .map_err(with_table_context)?;
        }

        Ok(emit(self.take_batch(&mut rows, None)?))
    }
}

pub(super) fn push_values(rows: &mut ChangeBatchBuilder, row: &RowValues) -> OperatorResult<()> {
    row.iter()
        .enumerate()
        .try_for_each(|(at, text)| rows.push(at, text.as_deref().map_or(Cell::Null, Cell::Text)))
}

fn push_row(
    rows: &mut ChangeBatchBuilder,
    row: &RowValues,
    kind: i8,
    name: (&str, &str),
) -> OperatorResult<()> {
    push_values(rows, row)?;
    rows.end_row(kind, 0, name);
    Ok(())
}

fn emit_original(
    rows: &mut ChangeBatchBuilder,
    original: &OriginalRow,
    name: (&str, &str),
) -> OperatorResult<()> {
    match original {
        OriginalRow::Absent => Ok(()),
        OriginalRow::Row(row) => push_row(rows, row, INSERT, name),
        // Emit placeholders for unknown values. The row has since been deleted, so the stream retracts them.
        OriginalRow::Incomplete(row) => {
            for (at, text) in row.iter().enumerate() {
                match text {
                    Some(text) => rows.push(at, Cell::Text(text))?,
                    None => rows.push_unknown(at)?,
                }
            }
            rows.end_row(INSERT, 0, name);
            Ok(())
        }
        // A sink may have received the row before a crash, so it must see a delete. Insert the row first,
        // because a delete of an unknown row is ignored.
        OriginalRow::Deleted(row) => {
            push_row(rows, row, INSERT, name).and_then(|()| push_row(rows, row, DELETE, name))
        }
    }
}
