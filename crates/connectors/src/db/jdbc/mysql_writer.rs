//! Writes rows to MySQL and MariaDB with multi-row INSERT and DELETE statements, in arrival order.
//!
//! A column's collation may treat keys as equal that differ here. So a deletion is never reordered with the
//! rows before or after it.

use super::copy_text::shown;
use super::dialect::{Change, JdbcWriteTarget, Rows};
use crate::db::DatabaseError;
use crate::db::mysql::client::Connection;

/// Maximum size of one message, not counting its last row. No server is configured with a lower limit.
const MESSAGE_BYTES: usize = 900 << 10;

/// Writes rows in one transaction.
pub(super) fn write(
    connection: &mut Connection,
    table: &JdbcWriteTarget,
    rows: Rows<'_>,
) -> Result<(), DatabaseError> {
    let JdbcWriteTarget { name, columns, keys } = table;
    let insert = format!("INSERT INTO {name} ({}) VALUES ", columns.join(", "));
    // Where there is nothing but the key, it is there already.
    let others: Vec<&String> = columns.iter().filter(|column| !keys.contains(column)).collect();
    let updated = if others.is_empty() { keys.iter().take(1).collect() } else { others };
    let updates: Vec<String> = updated.iter().map(|column| format!("{column} = VALUES({column})")).collect();
    let update = format!(" ON DUPLICATE KEY UPDATE {}", updates.join(", "));
    let delete = format!("DELETE FROM {name} WHERE ({}) IN (", keys.join(", "));
    let mut message = StatementBatch { bytes: b"BEGIN;".to_vec(), statements: vec![Statement::default()] };
    match rows {
        Rows::Added { lines, .. } => {
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                message.add((&insert, ""), line);
                message.send_if_full(connection, table)?;
            }
        }
        Rows::Changed(changes) => {
            for Change { key, row } in changes {
                match row {
                    Some(row) => message.add((&insert, &update), row),
                    None => message.add((&delete, ")"), key),
                }
                message.send_if_full(connection, table)?;
            }
        }
    }
    message.end();
    message.bytes.extend_from_slice(b"COMMIT");
    message.statements.push(Statement::default());
    message.send(connection, table)
}

/// Statements that are sent together. Each ends with `;`, except the one being built.
#[derive(Default)]
struct StatementBatch<'a> {
    bytes: Vec<u8>,
    statements: Vec<Statement<'a>>,
}

#[derive(Default)]
struct Statement<'a> {
    /// What stands before and behind its rows.
    around: (&'a str, &'a str),
    rows: Vec<&'a [u8]>,
}

impl<'a> StatementBatch<'a> {
    /// Adds a row to the last statement, or to a new one if that is another.
    fn add(&mut self, around: (&'a str, &'a str), line: &'a [u8]) {
        if self.statements.last().is_none_or(|last| last.around != around || last.rows.is_empty()) {
            self.end();
            self.bytes.extend_from_slice(around.0.as_bytes());
            self.statements.push(Statement { around, rows: Vec::new() });
        } else {
            self.bytes.push(b',');
        }
        self.bytes.extend_from_slice(line.strip_suffix(b"\n").unwrap_or(line));
        if let Some(last) = self.statements.last_mut() {
            last.rows.push(line);
        }
    }

    fn end(&mut self) {
        if let Some(last) = self.statements.last().filter(|last| !last.rows.is_empty()) {
            self.bytes.extend_from_slice(last.around.1.as_bytes());
            self.bytes.push(b';');
        }
    }

    fn send_if_full(
        &mut self,
        connection: &mut Connection,
        table: &JdbcWriteTarget,
    ) -> Result<(), DatabaseError> {
        if self.bytes.len() <= MESSAGE_BYTES {
            return Ok(());
        }
        self.end();
        self.bytes.pop();
        self.send(connection, table)
    }

    fn send(&mut self, connection: &mut Connection, table: &JdbcWriteTarget) -> Result<(), DatabaseError> {
        let Self { bytes, statements } = std::mem::take(self);
        let (mut done, mut wrong) = (0, None);
        let run = connection.run_all(&bytes, &mut |records| {
            let sent = statements.get(done).map_or(0, |statement| statement.rows.len() as u64);
            done += 1;
            if let Some(taken) = records.filter(|taken| *taken != sent) {
                wrong = Some(format!("the server accepted only {taken} of {sent} rows"));
            }
        });
        match (run, wrong) {
            (Ok(()), None) => Ok(()),
            (Ok(()), Some(message)) => Err(DatabaseError::settings(message)),
            (Err(failure), _) => Err(located(failure, table, statements.get(done))),
        }
    }
}

/// The failure with the row that it is about, if it says `Data too long for column 'name' at row 3`.
fn located(
    failure: DatabaseError,
    table: &JdbcWriteTarget,
    statement: Option<&Statement<'_>>,
) -> DatabaseError {
    let Some(statement) = statement.filter(|_| !failure.is_transient) else { return failure };
    let digits = failure.message.bytes().rev().take_while(u8::is_ascii_digit).count();
    let number = failure.message[failure.message.len() - digits..].parse::<usize>().ok();
    let row = match (number, statement.rows.as_slice()) {
        (Some(number), rows) => number.checked_sub(1).and_then(|at| rows.get(at)),
        (None, [row]) => Some(row),
        (None, _) => None,
    };
    let Some(row) = row else { return failure };
    let columns = if statement.around.0.starts_with("INSERT") { &table.columns } else { &table.keys };
    let values = row.strip_prefix(b"(").and_then(|row| row.strip_suffix(b")\n")).unwrap_or(row);
    let message = format!("{}, which is {}", failure.message, shown(columns, values));
    DatabaseError { message, ..failure }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_keep_the_order_of_changes() {
        let mut message = StatementBatch::default();
        for (around, line) in [
            (("I ", " U"), "(1)\n"),
            (("I ", " U"), "(2)\n"),
            (("D (", ")"), "(1)\n"),
            (("I ", " U"), "(3)\n"),
        ] {
            message.add(around, line.as_bytes());
        }
        message.end();
        assert_eq!(String::from_utf8_lossy(&message.bytes), "I (1),(2) U;D ((1));I (3) U;");
        assert_eq!(
            message.statements.iter().map(|statement| statement.rows.len()).collect::<Vec<_>>(),
            [2, 1, 1]
        );
    }

    #[test]
    fn the_row_of_an_error_is_shown() {
        let table = JdbcWriteTarget {
            name: "`t`".into(),
            columns: vec!["`id`".into(), "`v`".into()],
            keys: vec!["`id`".into()],
        };
        let rows = vec![&b"(1,'a')\n"[..], b"(2,'abc')\n"];
        let statement = Statement { around: ("INSERT INTO", ""), rows };
        let failure = located(
            DatabaseError::settings("Data too long for column 'v' at row 2"),
            &table,
            Some(&statement),
        );
        assert_eq!(failure.message, "Data too long for column 'v' at row 2, which is (id, v) = (2,'abc')");
        let failure = located(DatabaseError::settings("Column 'v' cannot be null"), &table, Some(&statement));
        assert_eq!(failure.message, "Column 'v' cannot be null");
    }
}
