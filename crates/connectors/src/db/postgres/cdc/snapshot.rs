//! Reads the initial snapshot of the tables as of the start LSN. Rows are read in key order, so a restored
//! reader can resume after any row.

use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::catalog::Catalog;
use super::follow::PostgresChangeSender;
use super::pgoutput::Cell;
use super::progress::{Key, KeyColumn, Order, Progress, Table};
use super::relations::{WalCaptureSpec, describe_row};
use super::rewind::{OriginalRow, Rewind, RowValues, TableUndo};
use super::stream::{ReplicationEvent, Stream};
use super::visibility::VisibleTransactions;
use super::{PostgresStartupMode, Settings};
use crate::db::cdc::{CdcProjection, ChangeBatchBuilder, RESNAPSHOT};
use crate::db::postgres::client::{Connection, literal, quoted};

/// The FROM item of a table. In `snapshot` mode there is no catalog, and inheriting tables are included.
fn scan_target(table: &Table, catalog: &Catalog) -> String {
    match catalog.table(table.oid) {
        Some(definition) => definition.scan_target(),
        None => format!("{}.{}", quoted(&table.schema), quoted(&table.name)),
    }
}

/// The query for the rows after a key. It selects the key columns, followed by the projected columns.
fn snapshot_query(
    table: &Table,
    catalog: &Catalog,
    projection: &CdcProjection,
    after: Option<&Key>,
) -> String {
    let ordered = |column: &KeyColumn| match column.order {
        Order::Number | Order::Bytes => quoted(&column.name),
        Order::Text => format!("{}::text COLLATE \"C\"", quoted(&column.name)),
    };
    let names =
        table.key.iter().map(|key| &key.name).chain(projection.columns.iter().map(|column| &column.name));
    let names: Vec<String> = names.map(|name| quoted(name)).collect();
    let key = table.key.iter().map(ordered).collect::<Vec<_>>().join(", ");
    let mut query = format!("SELECT {} FROM {}", names.join(", "), scan_target(table, catalog));
    if let Some(after) = after {
        let values: Vec<String> = after.iter().map(|value| literal(value)).collect();
        query.push_str(&format!(" WHERE ({key}) > ({})", values.join(", ")));
    }
    if !key.is_empty() {
        query.push_str(&format!(" ORDER BY {key}"));
    }
    query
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

/// Calls `take` with each value of a line of `COPY`'s text format.
fn for_each_copy_value(
    line: &[u8],
    text: &mut Vec<u8>,
    mut take: impl FnMut(usize, Cell<'_>) -> OperatorResult<()>,
) -> OperatorResult<()> {
    let line = line.strip_suffix(b"\n").unwrap_or(line);
    for (at, field) in line.split(|byte| *byte == b'\t').enumerate() {
        if field == b"\\N" {
            take(at, Cell::Null)?;
        } else if !field.contains(&b'\\') {
            take(at, Cell::Text(field))?;
        } else {
            unescape_copy_value(field, text);
            take(at, Cell::Text(text))?;
        }
    }
    Ok(())
}

/// Replaces the contents of `text` with the unescaped form of a `COPY` value.
fn unescape_copy_value(field: &[u8], text: &mut Vec<u8>) {
    text.clear();
    let mut bytes = field.iter().copied();
    while let Some(byte) = bytes.next() {
        text.push(match byte {
            b'\\' => match bytes.next().unwrap_or(b'\\') {
                b'b' => 8,
                b'f' => 12,
                b'n' => b'\n',
                b'r' => b'\r',
                b't' => b'\t',
                b'v' => 11,
                other => other,
            },
            byte => byte,
        });
    }
}

impl Settings {
    /// Reads the remaining tables, and emits their rows as of the start LSN. Returns false if the reader was
    /// closed.
    pub(super) fn read_tables(
        &self,
        connection: &mut Connection,
        emitted: &mut Progress,
        sender: &PostgresChangeSender,
    ) -> OperatorResult<bool> {
        let needs_snapshot = |table: &Table| !table.is_read && !table.is_gone;
        if !emitted.tables.iter().any(needs_snapshot) {
            return Ok(true);
        }
        if let Some(table) = emitted
            .tables
            .iter()
            .find(|table| needs_snapshot(table) && table.last.as_ref().is_some_and(Vec::is_empty))
        {
            return Err(self.fatal_error(format!(
                "table {}.{} has no primary key, so its partial snapshot cannot be resumed. {RESNAPSHOT}",
                table.schema, table.name
            )));
        }

        // Set `row_security = off` if changes follow, because the WAL ignores row-level security. The server
        // then rejects a user who would see only some rows.
        let row_security = if self.start == PostgresStartupMode::Snapshot { "on" } else { "off" };
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL statement_timeout = 0; SET LOCAL row_security = {row_security}; \
             SET LOCAL idle_in_transaction_session_timeout = 0; SELECT txid_current_snapshot()"
        );
        let visible = connection.query(&begin).map_err(self.operation_error("cannot read the tables"))?;
        let visible = visible.first().and_then(|row| VisibleTransactions::parse(row.first()?.as_deref()?));
        let visible =
            visible.ok_or_else(|| self.fatal_error("the server returned no transaction snapshot"))?;

        let Some(undo) = self.rewind(emitted, visible, sender)? else { return Ok(false) };
        for (at, undo) in undo.into_iter().enumerate() {
            if needs_snapshot(&emitted.tables[at])
                && !self.read_table(connection, emitted, at, undo, sender)?
            {
                return Ok(false);
            }
        }

        connection.query("COMMIT").map_err(self.operation_error("cannot read the tables"))?;
        Ok(true)
    }

    /// Computes how each table at the start LSN differs from the snapshot that was just taken. Returns `None`
    /// if the reader was closed.
    fn rewind(
        &self,
        emitted: &Progress,
        visible: VisibleTransactions,
        sender: &PostgresChangeSender,
    ) -> OperatorResult<Option<Vec<TableUndo>>> {
        let mut rewind = Rewind::new(&self.spec, emitted, visible);
        if self.start != PostgresStartupMode::Snapshot {
            let mut marker_connection =
                Connection::open(&self.address).map_err(self.operation_error("cannot connect"))?;
            let end = self.write_marker(&mut marker_connection)?;
            let mut stream = Stream::start(self, emitted.next, &sender.signals)?;
            while rewind.lsn < end {
                if sender.signals.is_closed() {
                    return Ok(None);
                }
                match stream.next()? {
                    Some(ReplicationEvent::Message(message)) => rewind.process_message(&message)?,
                    Some(ReplicationEvent::Reached(lsn)) => rewind.lsn = rewind.lsn.max(lsn),
                    None => stream.send_status(true)?,
                }
            }
        }
        Ok(Some(rewind.finish()))
    }

    /// Emits the rows of the table at index `at`, with `undo` applied. Returns false if the reader was
    /// closed.
    fn read_table(
        &self,
        connection: &mut Connection,
        emitted: &mut Progress,
        at: usize,
        mut undo: TableUndo,
        sender: &PostgresChangeSender,
    ) -> OperatorResult<bool> {
        let table = emitted.tables[at].clone();
        let name = (table.schema.as_str(), table.name.as_str());
        let failed = self.operation_error(&format!("cannot read table {}.{}", name.0, name.1));
        let with_table_context =
            |e: OperatorError| self.fatal_error(format!("table {}.{}: {e}", name.0, name.1));

        let projection = &self.spec.projection;
        let copy = format!(
            "COPY ({}) TO STDOUT",
            snapshot_query(&table, &emitted.catalog, projection, table.last.as_ref())
        );
        connection.copy_out(&copy).map_err(&failed)?;

        let mut rows = ChangeBatchBuilder::new(projection.clone());
        let width = projection.columns.len();
        let key_width = table.key.len();
        let mut key = vec![Vec::new(); key_width];
        let mut unescaped = Vec::new();
        let mut changed = std::mem::take(&mut undo.rows).into_iter().peekable();
        let has_count_undo = !undo.counts.is_empty();
        while let Some(line) = connection.copied().map_err(&failed)? {
            let mut is_emitted = false;
            let mut row = RowValues::new();
            let split = for_each_copy_value(&line, &mut unescaped, |at, cell| {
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
            split.map_err(|e| self.fatal_error(format!("{}: {e}", describe_row(&table, &key))))?;
            rows.name_bad_row(|| describe_row(&table, &key));
            if is_emitted {
                continue;
            }

            match undo.counts.get_mut(&row).filter(|count| **count < 0) {
                // Skip a row that was inserted after the start LSN.
                Some(count) => {
                    *count += 1;
                    continue;
                }
                None if !has_count_undo => rows.end_row(INSERT, 0, name),
                None => push_row(&mut rows, &row, INSERT, name).map_err(with_table_context)?,
            }

            if rows.is_full() {
                let last = key.iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect();
                emitted.tables[at].last = Some(last);
                emitted.tables[at].count_rows(rows.count_of_kind(INSERT) as i64);
                if !sender.send(vec![(0, rows.finish()?)], emitted) {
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

        let table = &mut emitted.tables[at];
        table.is_read = true;
        table.count_rows(rows.count_of_kind(INSERT) as i64);
        if table.row_count == Some(0) {
            Arc::make_mut(&mut table.columns).written.clear();
        }
        let last = (rows.len() > 0).then(|| rows.finish()).transpose()?;
        Ok(sender.send(Vec::from_iter(last.map(|rows| (0, rows))), emitted))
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copy_line_is_split_and_unescaped() {
        let mut found = Vec::new();
        let mut text = Vec::new();
        let line = b"1\t\\N\ta\\tb\\\\\t\n";
        let take = |at, cell: Cell<'_>| {
            found.push((
                at,
                if let Cell::Text(text) = cell {
                    Some(String::from_utf8_lossy(text).into_owned())
                } else {
                    None
                },
            ));
            Ok(())
        };
        for_each_copy_value(line, &mut text, take).expect("a valid COPY line");
        let expected = [(0, Some("1")), (1, None), (2, Some("a\tb\\")), (3, Some(""))];
        assert_eq!(found, expected.map(|(at, text)| (at, text.map(str::to_owned))));
    }
}
