//! Scans one key range of a table, with later changes undone. Rows are read in the order of the key's index,
//! so a restored reader can resume after any row.
//!
//! A changed row is replaced when the scan finds its key. Rows whose key was removed are emitted beforehand.

use std::sync::Arc;

use arrow::array::RecordBatch;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::Settings;
use super::catalog::TableDefinition;
use super::key_order::{keys_in_ranges_query, order_by, range_condition};
use super::pgoutput::Cell;
use super::progress::{Key, KeyRange, Table};
use super::relations::describe_row;
use super::rewind::{OriginalRow, OriginalRows, RemovedRow, RowCounts, RowValues};
use super::setup::first_value;
use crate::db::DatabaseError;
use crate::db::cdc::{ChangeBatchBuilder, Checksum, ChecksumBuilder};
use crate::db::postgres::client::{Connection, literal, quoted};
use crate::db::postgres::values::for_each_copy_value;

/// Maximum number of keys that one query compares with the unread ranges.
const MAX_KEYS_PER_QUERY: usize = 2000;

pub(super) struct RangeScan<'a> {
    pub(super) member: usize,
    pub(super) settings: &'a Settings,
    /// The index among the member's tables.
    pub(super) table_index: usize,
    pub(super) table: Table,
    pub(super) definition: &'a TableDefinition,
    pub(super) range: KeyRange,
    /// The changed rows of all ranges.
    pub(super) originals: Arc<OriginalRows>,
    pub(super) counts: RowCounts,
    /// The removed rows of all ranges, if this is the table's first scan.
    pub(super) removed: Vec<RemovedRow>,
}

/// A batch of a snapshot, and its effect on the table's progress.
pub(super) struct SnapshotRows {
    pub(super) insert_count: usize,
    pub(super) checksum: Checksum,
    pub(super) bad_keys: Vec<u64>,
    pub(super) batch: Option<RecordBatch>,
}

impl SnapshotRows {
    fn take(rows: &mut ChangeBatchBuilder) -> OperatorResult<Self> {
        Ok(Self {
            insert_count: rows.count_of_kind(INSERT),
            checksum: rows.checksum.as_mut().map(std::mem::take).unwrap_or_default().sum,
            bad_keys: rows.take_bad_keys(),
            batch: if rows.len() > 0 { Some(rows.finish()?) } else { None },
        })
    }
}

/// A batch of a scan, and the scan's position after it.
pub(super) struct ScannedRows {
    pub(super) table_index: usize,
    /// The end of the range, which identifies it.
    pub(super) until: Option<Key>,
    /// The last key, or `None` if the range is complete.
    pub(super) last: Option<Key>,
    pub(super) rows: SnapshotRows,
}

/// A column that a scan reads.
struct SelectedColumn<'a> {
    name: &'a str,
    /// The column's index in the projection. Only a key column can have none.
    projected: Option<usize>,
}

impl RangeScan<'_> {
    /// Takes the removed rows that belong to the table's unread ranges. The scans of earlier attempts have
    /// emitted the others.
    pub(super) fn take_removed_rows(&mut self) -> OperatorResult<Vec<SnapshotRows>> {
        let mut removed = std::mem::take(&mut self.removed);
        if let Some(emitted) = &self.table.emitted_removals {
            removed.retain(|row| !emitted.visible.contains(row.transaction));
        }
        if removed.is_empty() {
            return Ok(Vec::new());
        }

        let mut connection = self.settings.open()?;
        let ranges = self.table.unread_ranges();
        let mut rows = self.new_batch();
        let mut batches = Vec::new();
        for chunk in removed.chunks(MAX_KEYS_PER_QUERY) {
            let keys = chunk.iter().map(|row| &row.key);
            let query = keys_in_ranges_query(self.definition, &self.table.key, &ranges, keys);
            let indices = self.settings.query_table(&mut connection, self.definition, &query)?;
            for index in indices.iter().flatten().flatten() {
                let row = index.parse().ok().and_then(|index: usize| chunk.get(index));
                let row = row.ok_or_else(|| self.table_error("the server returned an unknown key"))?;
                self.push_original(&mut rows, &row.original).map_err(|error| self.table_error(error))?;
                if rows.is_full() {
                    batches.push(SnapshotRows::take(&mut rows)?);
                }
            }
        }
        if rows.len() > 0 {
            batches.push(SnapshotRows::take(&mut rows)?);
        }
        Ok(batches)
    }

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
            let counts = std::mem::take(&mut self.counts);
            if !self.copy_rows(connection, counts, &failed, emit)? {
                return Ok(false);
            }
        }
        connection.query("COMMIT").map_err(&failed)?;
        Ok(true)
    }

    /// Returns false if the table was replaced or rewritten after the snapshot, to which it would appear
    /// empty.
    fn lock_table(&self, connection: &mut Connection, begin: &str) -> Result<bool, DatabaseError> {
        let name = literal(&self.definition.qualified_name());
        // `pg_class` is read in the snapshot, but the functions return the current state.
        let rows = connection.query(&format!(
            "{begin}; SELECT FROM {} LIMIT 0; SELECT {name}::regclass::oid WHERE NOT EXISTS (SELECT FROM pg_class \
             WHERE oid = ANY (ARRAY(SELECT relid::oid FROM pg_partition_tree({name})) || {name}::regclass::oid) \
             AND relfilenode <> pg_relation_filenode(oid))",
            self.definition.scan_target()
        ))?;
        Ok(first_value(&rows) == Some(&self.table.oid.to_string()))
    }

    /// The key columns, followed by the other projected columns.
    fn selected_columns(&self) -> Vec<SelectedColumn<'_>> {
        let key = &self.table.key;
        let mut selected =
            Vec::from_iter(key.iter().map(|column| SelectedColumn { name: &column.name, projected: None }));
        for (at, field) in self.settings.spec.projection.columns.iter().enumerate() {
            match key.iter().position(|column| column.name == field.name) {
                Some(position) => selected[position].projected = Some(at),
                None => selected.push(SelectedColumn { name: &field.name, projected: Some(at) }),
            }
        }
        selected
    }

    fn query(&self) -> String {
        let names = Vec::from_iter(self.selected_columns().iter().map(|column| quoted(column.name)));
        let query = format!("SELECT {} FROM {}", names.join(", "), self.definition.scan_target());
        let key = &self.table.key;
        if key.is_empty() {
            return query;
        }
        format!("{query} WHERE {} ORDER BY {}", range_condition(key, &self.range), order_by(key))
    }

    fn new_batch(&self) -> ChangeBatchBuilder {
        let mut rows = ChangeBatchBuilder::new(self.settings.spec.projection.clone());
        rows.checksum = self.table.checksum.map(|_| ChecksumBuilder::default());
        rows
    }

    fn take_batch(&self, rows: &mut ChangeBatchBuilder, last: Option<Key>) -> OperatorResult<ScannedRows> {
        let until = self.range.until.clone();
        Ok(ScannedRows { table_index: self.table_index, until, last, rows: SnapshotRows::take(rows)? })
    }

    fn table_error(&self, error: impl std::fmt::Display) -> OperatorError {
        self.settings.fatal_error(format!("table {}: {error}", self.table))
    }

    /// Emits the rows of the running `COPY`, with the later changes undone.
    fn copy_rows(
        &self,
        connection: &mut Connection,
        mut counts: RowCounts,
        failed: impl Fn(DatabaseError) -> OperatorError,
        emit: impl Fn(ScannedRows) -> bool,
    ) -> OperatorResult<bool> {
        let table = &self.table;
        let selected = self.selected_columns();
        let has_count_undo = !counts.is_empty();
        let mut rows = self.new_batch();
        let mut key = vec![Vec::new(); table.key.len()];
        let mut encoded_key = Vec::new();
        let mut unescaped = Vec::new();
        while let Some(line) = connection.copied().map_err(&failed)? {
            let mut original = None;
            let mut counted_row = RowValues::new();
            let split = for_each_copy_value(&line, &mut unescaped, |at, value| -> OperatorResult<()> {
                if at < key.len() {
                    value.unwrap_or_default().clone_into(&mut key[at]);
                    if at + 1 == key.len() {
                        original = self.find_original(&key, &mut encoded_key);
                        if original.is_none() {
                            push_key(&mut rows, &selected, &key)?;
                        }
                    }
                } else if let Some(column) = selected.get(at).and_then(|column| column.projected) {
                    if has_count_undo {
                        counted_row.push(value.map(Box::from));
                    } else if original.is_none() {
                        rows.push(column, value.map_or(Cell::Null, Cell::Text))?;
                    }
                }
                Ok(())
            });
            split.map_err(|e| self.settings.fatal_error(format!("{}: {e}", describe_row(table, &key))))?;

            if let Some(original) = original {
                self.push_original(&mut rows, original).map_err(|error| self.table_error(error))?;
            } else if !has_count_undo {
                rows.name_bad_row(|| describe_row(table, &key));
                rows.end_row(INSERT, 0, (&table.schema, &table.name));
            } else if let Some(count) = counts.get_mut(&counted_row).filter(|count| **count < 0) {
                // Skip a row that was inserted after the start LSN.
                *count += 1;
            } else {
                self.push_row(&mut rows, &counted_row, INSERT).map_err(|error| self.table_error(error))?;
            }

            if rows.is_full() {
                let last = key.iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect();
                if !emit(self.take_batch(&mut rows, Some(last))?) {
                    return Ok(false);
                }
            }
        }

        for (row, count) in counts {
            for _ in 0..count {
                self.push_row(&mut rows, &row, INSERT).map_err(|error| self.table_error(error))?;
            }
        }
        Ok(emit(self.take_batch(&mut rows, None)?))
    }

    /// What to emit in place of the scanned row with this key, if it has changed.
    fn find_original(&self, key: &[Vec<u8>], encoded_key: &mut Vec<u8>) -> Option<&OriginalRow> {
        if self.originals.is_empty() {
            return None;
        }
        self.table.encode_key_into(key, encoded_key);
        let original = self.originals.get(encoded_key.as_slice());
        original.filter(|original| !matches!(original, OriginalRow::Incomplete(_)))
    }

    fn push_row(&self, rows: &mut ChangeBatchBuilder, row: &RowValues, kind: i8) -> OperatorResult<()> {
        push_values(rows, row)?;
        rows.end_row(kind, 0, (&self.table.schema, &self.table.name));
        Ok(())
    }

    fn push_original(&self, rows: &mut ChangeBatchBuilder, original: &OriginalRow) -> OperatorResult<()> {
        match original {
            OriginalRow::Absent => Ok(()),
            OriginalRow::Row(row) => self.push_row(rows, row, INSERT),
            // Emit placeholders for unknown values. The row has since been deleted, so the stream retracts them.
            OriginalRow::Incomplete(row) => {
                for (at, text) in row.iter().enumerate() {
                    match text {
                        Some(text) => rows.push(at, Cell::Text(text))?,
                        None => rows.push_unknown(at)?,
                    }
                }
                rows.end_row(INSERT, 0, (&self.table.schema, &self.table.name));
                Ok(())
            }
            // A sink may have received the row before a crash, so it must see a delete. Insert the row first,
            // because a delete of an unknown row is ignored.
            OriginalRow::Deleted(row) => {
                self.push_row(rows, row, INSERT)?;
                self.push_row(rows, row, DELETE)
            }
        }
    }
}

fn push_key(
    rows: &mut ChangeBatchBuilder,
    selected: &[SelectedColumn<'_>],
    key: &[Vec<u8>],
) -> OperatorResult<()> {
    for (column, text) in selected.iter().zip(key) {
        if let Some(column) = column.projected {
            rows.push(column, Cell::Text(text))?;
        }
    }
    Ok(())
}

pub(super) fn push_values(rows: &mut ChangeBatchBuilder, row: &RowValues) -> OperatorResult<()> {
    row.iter()
        .enumerate()
        .try_for_each(|(at, text)| rows.push(at, text.as_deref().map_or(Cell::Null, Cell::Text)))
}
