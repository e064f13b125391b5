//! Reads the initial snapshot of the tables as of the start LSN. Rows are read in key order, so a restored
//! reader can resume after any row.

use std::sync::Arc;

use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::catalog::Catalog;
use super::follow::PostgresChangeSender;
use super::pgoutput::Cell;
use super::progress::{Key, KeyColumn, Order, Progress, Table};
use super::relations::{WalCaptureSpec, row_text};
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

/// The query for the rows behind a key: the columns of the key, then those that are wanted.
fn query(table: &Table, catalog: &Catalog, wanted: &CdcProjection, behind: Option<&Key>) -> String {
    let ordered = |column: &KeyColumn| match column.order {
        Order::Number | Order::Bytes => quoted(&column.name),
        Order::Text => format!("{}::text COLLATE \"C\"", quoted(&column.name)),
    };
    let names = table.key.iter().map(|key| &key.name).chain(wanted.columns.iter().map(|column| &column.name));
    let names: Vec<String> = names.map(|name| quoted(name)).collect();
    let key = table.key.iter().map(ordered).collect::<Vec<_>>().join(", ");
    let mut query = format!("SELECT {} FROM {}", names.join(", "), scan_target(table, catalog));
    if let Some(behind) = behind {
        let values: Vec<String> = behind.iter().map(|value| literal(value)).collect();
        query.push_str(&format!(" WHERE ({key}) > ({})", values.join(", ")));
    }
    if !key.is_empty() {
        query.push_str(&format!(" ORDER BY {key}"));
    }
    query
}

/// The query for the columns that are wanted of the row with a key.
pub(super) fn row_query(
    table: &Table,
    catalog: &Catalog,
    interest: &WalCaptureSpec,
    key: &[&[u8]],
) -> String {
    let names: Vec<String> = interest.wanted.columns.iter().map(|column| quoted(&column.name)).collect();
    let is_it = interest.key.iter().zip(key);
    let is_it =
        is_it.map(|(name, text)| format!("{} = {}", quoted(name), literal(&String::from_utf8_lossy(text))));
    let condition = is_it.collect::<Vec<_>>().join(" AND ");
    format!("SELECT {} FROM {} WHERE {condition}", names.join(", "), scan_target(table, catalog))
}

/// Calls `take` with each value of a line of `COPY`'s text format.
fn cells(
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
            take(at, Cell::Text(text))?;
        }
    }
    Ok(())
}

impl Settings {
    /// Reads the tables that were not read, and tells their rows as they were where the log begins. False: nobody wants them any more.
    pub(super) fn read_tables(
        &self,
        connection: &mut Connection,
        told: &mut Progress,
        outlet: &PostgresChangeSender,
    ) -> OperatorResult<bool> {
        let is_due = |table: &Table| !table.is_read && !table.is_gone;
        if !told.tables.iter().any(is_due) {
            return Ok(true);
        }
        if let Some(table) =
            told.tables.iter().find(|table| is_due(table) && table.last.as_ref().is_some_and(Vec::is_empty))
        {
            return Err(self.fatal(format!(
                "table {}.{} has no primary key, so its partial snapshot cannot be resumed. {RESNAPSHOT}",
                table.schema, table.name
            )));
        }
        // The log has all rows, whatever policies say of them: a user who sees some only is refused by the server.
        let row_security = if self.start == PostgresStartupMode::Snapshot { "on" } else { "off" };
        let begin = format!(
            "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL statement_timeout = 0; SET LOCAL row_security = {row_security}; \
             SET LOCAL idle_in_transaction_session_timeout = 0; SELECT txid_current_snapshot()"
        );
        let shown = connection.query(&begin).map_err(self.failed("cannot read the tables"))?;
        let shown = shown.first().and_then(|row| VisibleTransactions::parse(row.first()?.as_deref()?));
        let shown = shown.ok_or_else(|| self.fatal("the server returned no transaction snapshot"))?;
        let Some(before) = self.rewind(told, shown, outlet)? else { return Ok(false) };
        for (at, before) in before.into_iter().enumerate() {
            if is_due(&told.tables[at]) && !self.read_table(connection, told, at, before, outlet)? {
                return Ok(false);
            }
        }
        connection.query("COMMIT").map_err(self.failed("cannot read the tables"))?;
        Ok(true)
    }

    /// What was different in each table where the log begins, from how the database shows them since a moment ago. `None`: nobody wants
    /// it any more.
    fn rewind(
        &self,
        told: &Progress,
        shown: VisibleTransactions,
        outlet: &PostgresChangeSender,
    ) -> OperatorResult<Option<Vec<TableUndo>>> {
        let mut rewind = Rewind::new(&self.interest, told, shown);
        if self.start != PostgresStartupMode::Snapshot {
            let mut other = Connection::open(&self.address).map_err(self.failed("cannot connect"))?;
            let end = self.write_marker(&mut other)?;
            let mut stream = Stream::start(self, told.next, &outlet.wishes)?;
            while rewind.place < end {
                if outlet.wishes.are_over() {
                    return Ok(None);
                }
                match stream.next()? {
                    Some(ReplicationEvent::Message(message)) => rewind.take(&message)?,
                    Some(ReplicationEvent::Passed(place)) => rewind.place = rewind.place.max(place),
                    None => stream.tell(true)?,
                }
            }
        }
        Ok(Some(rewind.finish()))
    }

    fn read_table(
        &self,
        connection: &mut Connection,
        told: &mut Progress,
        at: usize,
        mut before: TableUndo,
        outlet: &PostgresChangeSender,
    ) -> OperatorResult<bool> {
        let table = told.tables[at].clone();
        let name = (table.schema.as_str(), table.name.as_str());
        let failed = self.failed(&format!("cannot read table {}.{}", name.0, name.1));
        let wrong = |e: OperatorError| self.fatal(format!("table {}.{}: {e}", name.0, name.1));
        let wanted = &self.interest.wanted;
        let copy = format!("COPY ({}) TO STDOUT", query(&table, &told.catalog, wanted, table.last.as_ref()));
        connection.copy_out(&copy).map_err(&failed)?;
        let mut rows = ChangeBatchBuilder::new(wanted.clone());
        let (width, key_width) = (wanted.columns.len(), table.key.len());
        let (mut key, mut unescaped) = (vec![Vec::new(); key_width], Vec::new());
        let mut changed = std::mem::take(&mut before.rows).into_iter().peekable();
        let is_counted = !before.counts.is_empty();
        while let Some(line) = connection.copied().map_err(&failed)? {
            let (mut is_told, mut row) = (false, RowValues::new());
            let split = cells(&line, &mut unescaped, |at, cell| {
                if let (Some(key), Cell::Text(text)) = (key.get_mut(at), cell) {
                    text.clone_into(key);
                }
                if at + 1 == key_width && changed.peek().is_some() {
                    let sorted = table.sorted(&key);
                    while let Some((_, was)) = changed.next_if(|(key, _)| *key < sorted) {
                        tell(&mut rows, &was, name)?;
                    }
                    if let Some((_, was)) = changed.next_if(|(key, _)| *key == sorted)
                        && !matches!(was, OriginalRow::Partly(_))
                    {
                        tell(&mut rows, &was, name)?;
                        is_told = true;
                    }
                }
                match at.checked_sub(key_width).filter(|column| *column < width && !is_told) {
                    None => {}
                    Some(column) if !is_counted => rows.push(column, cell)?,
                    Some(_) => row.push(if let Cell::Text(text) = cell { Some(text.into()) } else { None }),
                }
                Ok(())
            });
            split.map_err(|e| self.fatal(format!("{}: {e}", row_text(&table, &key))))?;
            if is_told {
                continue;
            }
            match before.counts.get_mut(&row).filter(|count| **count < 0) {
                // It has come since.
                Some(count) => {
                    *count += 1;
                    continue;
                }
                None if !is_counted => rows.end(INSERT, 0, name),
                None => push(&mut rows, &row, INSERT, name).map_err(wrong)?,
            }
            if rows.is_full() {
                let last = key.iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect();
                told.tables[at].last = Some(last);
                told.tables[at].count_rows(rows.count(INSERT) as i64);
                if !outlet.send(Some(rows.finish()?), told) {
                    return Ok(false);
                }
            }
        }
        for (_, was) in changed {
            tell(&mut rows, &was, name).map_err(wrong)?;
        }
        for (row, count) in before.counts {
            (0..count).try_for_each(|_| push(&mut rows, &row, INSERT, name)).map_err(wrong)?;
        }

        let table = &mut told.tables[at];
        table.is_read = true;
        table.count_rows(rows.count(INSERT) as i64);
        if table.row_count == Some(0) {
            Arc::make_mut(&mut table.columns).written.clear();
        }
        let last = (rows.len() > 0).then(|| rows.finish()).transpose()?;
        Ok(outlet.send(last, told))
    }
}

pub(super) fn push_values(rows: &mut ChangeBatchBuilder, row: &RowValues) -> OperatorResult<()> {
    row.iter()
        .enumerate()
        .try_for_each(|(at, text)| rows.push(at, text.as_deref().map_or(Cell::Null, Cell::Text)))
}

fn push(rows: &mut ChangeBatchBuilder, row: &RowValues, kind: i8, name: (&str, &str)) -> OperatorResult<()> {
    push_values(rows, row)?;
    rows.end(kind, 0, name);
    Ok(())
}

fn tell(rows: &mut ChangeBatchBuilder, was: &OriginalRow, name: (&str, &str)) -> OperatorResult<()> {
    match was {
        OriginalRow::Absent => Ok(()),
        OriginalRow::Row(row) => push(rows, row, INSERT, name),
        // It is gone by now: what is not known of it is of interest to nobody for long.
        OriginalRow::Partly(row) => {
            for (at, text) in row.iter().enumerate() {
                match text {
                    Some(text) => rows.push(at, Cell::Text(text))?,
                    None => rows.push_unknown(at)?,
                }
            }
            rows.end(INSERT, 0, name);
            Ok(())
        }
        // Whoever has seen it before a crash is to know that it is gone, and nobody believes that of a row that has not come.
        OriginalRow::Gone(row) => push(rows, row, INSERT, name).and_then(|()| push(rows, row, DELETE, name)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_taken_apart() {
        let (mut found, mut text) = (Vec::new(), Vec::new());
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
        cells(line, &mut text, take).expect("it is fine");
        let expected = [(0, Some("1")), (1, None), (2, Some("a\tb\\")), (3, Some(""))];
        assert_eq!(found, expected.map(|(at, text)| (at, text.map(str::to_owned))));
    }
}
