//! Writes rows to MySQL and MariaDB with multi-row INSERT and DELETE statements, in arrival order.
//!
//! A row may take the unique value of a deleted one. So a deletion is never reordered with the rows before or
//! after it.

use super::copy_text::describe_row;
use super::dialect::{Change, JdbcWriteTarget, Rows, UNIQUE_VIOLATION, key_collision};
use crate::db::DatabaseError;
use crate::db::mysql::client::Connection;

/// Maximum size of one message, not counting its last row. Servers are assumed to have a higher
/// `max_allowed_packet`.
const MAX_MESSAGE_BYTES: usize = 900 << 10;

/// Maximum number of keys in one DELETE. The optimizer scans the table if a condition needs too much memory.
const MAX_DELETED_KEYS: usize = 500;

/// `EXP` overflows for this argument, and the server quotes it in the error.
const COLLISION_MARKER: &str = "710235050";

/// Like [`COLLISION_MARKER`], for keys that are equal only by their collation.
const COLLATION_MARKER: &str = "710235051";

/// The clause that turns an INSERT into an upsert.
pub(super) fn on_duplicate_clause(table: &JdbcWriteTarget) -> String {
    let JdbcWriteTarget { columns, keys, .. } = table;
    let Some(first_key) = keys.first() else { return String::new() };
    let values = columns.iter().filter(|column| !keys.contains(column));
    let mut assignments = Vec::from_iter(values.map(|column| format!("{column} = VALUES({column})")));

    let guard = |marker: &str, conditions: Vec<String>| {
        format!(
            "{first_key} = IF(EXP({marker} * IF({}, 0, 1)) > 0, {first_key}, NULL)",
            conditions.join(" AND ")
        )
    };
    if !table.collated_keys.is_empty() {
        let is_same_key = |key| table.key_equality(key, key, &format!("VALUES({key})"));
        assignments.insert(0, guard(COLLATION_MARKER, table.collated_keys.iter().map(is_same_key).collect()));
    }
    if table.has_other_unique_keys {
        // The server updates the row that collides in any unique key, so raise an error if that is another row.
        let is_same_row = keys.iter().map(|key| format!("{key} = VALUES({key})"));
        assignments.insert(0, guard(COLLISION_MARKER, is_same_row.collect()));
    } else if assignments.is_empty() {
        assignments.push(format!("{first_key} = VALUES({first_key})"));
    }
    format!(" ON DUPLICATE KEY UPDATE {}", assignments.join(", "))
}

/// Converts the error that [`on_duplicate_clause`] provokes to a unique violation.
pub(super) fn recognize_collision(failure: DatabaseError) -> DatabaseError {
    if failure.is("22003") && failure.message.contains(COLLATION_MARKER) {
        return key_collision(failure);
    }
    if !failure.is("22003") || !failure.message.contains(COLLISION_MARKER) {
        return failure;
    }
    let message = "Duplicate entry: another row has a unique value of the new row".to_owned();
    DatabaseError { code: Some(UNIQUE_VIOLATION.to_owned()), message, ..failure }
}

/// Splits an encoded row into the expressions for its values.
pub(super) fn split_tuple(line: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut is_quoted = false;
    let mut depth = 0;
    line[1..line.len() - b")\n".len()].split(move |byte| {
        match byte {
            b'\'' => is_quoted = !is_quoted,
            b'(' if !is_quoted => depth += 1,
            b')' if !is_quoted => depth -= 1,
            _ => {}
        }
        *byte == b',' && !is_quoted && depth == 0
    })
}

fn insert_prefix(table: &JdbcWriteTarget) -> String {
    format!("{} VALUES ", table.insert_into())
}

/// Appends rows in the open transaction.
pub(super) fn append(
    connection: &mut Connection,
    table: &JdbcWriteTarget,
    lines: &[u8],
) -> Result<(), DatabaseError> {
    let insert = insert_prefix(table);
    let mut message = StatementBatch::default();
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        message.send_if_full(connection, table)?;
        message.add((&insert, ""), line);
    }
    message.send(connection, table)
}

/// Writes rows in one transaction.
pub(super) fn write(
    connection: &mut Connection,
    table: &JdbcWriteTarget,
    rows: Rows<'_>,
) -> Result<(), DatabaseError> {
    let insert = insert_prefix(table);
    let update = on_duplicate_clause(table);
    let delete = format!("DELETE FROM {} WHERE ", table.name);

    let mut message = StatementBatch { bytes: b"BEGIN;".to_vec(), statements: vec![Statement::default()] };
    match rows {
        Rows::Appends { lines, .. } => {
            for line in lines.split_inclusive(|byte| *byte == b'\n') {
                message.add((&insert, ""), line);
                message.send_if_full(connection, table)?;
            }
        }
        Rows::KeyedChanges(changes) => {
            for Change { key, row } in changes {
                match row {
                    Some(row) => message.add((&insert, &update), row),
                    None => message.add_delete(&delete, table, key),
                }
                message.send_if_full(connection, table)?;
            }
        }
    }

    message.end_statement();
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
    /// The SQL before and after the rows.
    template: (&'a str, &'a str),
    rows: Vec<&'a [u8]>,
}

impl<'a> StatementBatch<'a> {
    fn add(&mut self, template: (&'a str, &'a str), line: &'a [u8]) {
        self.start_row(template, ",", usize::MAX, line);
        self.bytes.extend_from_slice(line.strip_suffix(b"\n").unwrap_or(line));
    }

    /// Compares each column separately, because MariaDB uses no index for `(a, b) IN ((1, 2))`.
    fn add_delete(&mut self, delete: &'a str, table: &JdbcWriteTarget, key: &'a [u8]) {
        self.start_row((delete, ""), " OR ", MAX_DELETED_KEYS, key);
        for (index, (column, value)) in table.keys.iter().zip(split_tuple(key)).enumerate() {
            let conjunction = if index > 0 { " AND " } else { "" };
            for part in [conjunction.as_bytes(), column.as_bytes(), b"=", value] {
                self.bytes.extend_from_slice(part);
            }
            if table.collated_keys.contains(column) {
                let (prefix, suffix) = table.bytewise_sql;
                for part in [" AND ", prefix, column, suffix, "=", prefix] {
                    self.bytes.extend_from_slice(part.as_bytes());
                }
                self.bytes.extend_from_slice(value);
                self.bytes.extend_from_slice(suffix.as_bytes());
            }
        }
    }

    /// Continues the last statement if it has the same template and room for a row, and otherwise starts one.
    fn start_row(&mut self, template: (&'a str, &'a str), separator: &str, max_rows: usize, line: &'a [u8]) {
        match self.statements.last_mut() {
            Some(last) if last.template == template && (1..max_rows).contains(&last.rows.len()) => {
                self.bytes.extend_from_slice(separator.as_bytes());
                last.rows.push(line);
            }
            _ => {
                self.end_statement();
                self.bytes.extend_from_slice(template.0.as_bytes());
                self.statements.push(Statement { template, rows: vec![line] });
            }
        }
    }

    fn end_statement(&mut self) {
        if let Some(last) = self.statements.last().filter(|last| !last.rows.is_empty()) {
            self.bytes.extend_from_slice(last.template.1.as_bytes());
            self.bytes.push(b';');
        }
    }

    fn send_if_full(
        &mut self,
        connection: &mut Connection,
        table: &JdbcWriteTarget,
    ) -> Result<(), DatabaseError> {
        if self.bytes.len() <= MAX_MESSAGE_BYTES {
            return Ok(());
        }
        self.end_statement();
        self.bytes.pop();
        self.send(connection, table)
    }

    fn send(&mut self, connection: &mut Connection, table: &JdbcWriteTarget) -> Result<(), DatabaseError> {
        let Self { bytes, statements } = std::mem::take(self);
        let mut completed_statements = 0;
        let mut mismatch = None;
        let run = connection.run_all(&bytes, &mut |records| {
            let sent =
                statements.get(completed_statements).map_or(0, |statement| statement.rows.len() as u64);
            completed_statements += 1;
            if let Some(accepted) = records.filter(|accepted| *accepted != sent) {
                mismatch = Some(format!("the server accepted only {accepted} of {sent} rows"));
            }
        });
        match (run, mismatch) {
            (Ok(()), None) => Ok(()),
            (Ok(()), Some(message)) => Err(DatabaseError::settings(message)),
            (Err(failure), _) => Err(with_offending_row(
                recognize_collision(failure),
                table,
                statements.get(completed_statements),
            )),
        }
    }
}

/// Adds the offending row to an error such as `Data too long for column 'name' at row 3`.
fn with_offending_row(
    failure: DatabaseError,
    table: &JdbcWriteTarget,
    statement: Option<&Statement<'_>>,
) -> DatabaseError {
    if failure.is_transient {
        return failure;
    }
    let Some(statement) = statement else { return failure };

    let digits = failure.message.bytes().rev().take_while(u8::is_ascii_digit).count();
    let row_number = failure.message[failure.message.len() - digits..].parse::<usize>().ok();
    let row = match (row_number, statement.rows.as_slice()) {
        (Some(row_number), rows) => row_number.checked_sub(1).and_then(|at| rows.get(at)),
        (None, [row]) => Some(row),
        (None, _) => None,
    };
    let Some(row) = row else { return failure };
    let columns = if statement.template.0.starts_with("INSERT") { &table.columns } else { &table.keys };
    let values = row.strip_prefix(b"(").and_then(|row| row.strip_suffix(b")\n")).unwrap_or(row);
    let message = format!("{}, which is {}", failure.message, describe_row(columns, values));
    DatabaseError { message, ..failure }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delete_compares_each_key_column() {
        let mut message = StatementBatch::default();
        let table = JdbcWriteTarget { keys: vec!["a".into(), "b".into()], ..JdbcWriteTarget::default() };
        for key in ["(1,'a,'')')\n", "(F(1,2),x'00')\n"] {
            message.add_delete("D ", &table, key.as_bytes());
        }
        assert_eq!(String::from_utf8_lossy(&message.bytes), "D a=1 AND b='a,'')' OR a=F(1,2) AND b=x'00'");
    }

    #[test]
    fn statements_keep_the_order_of_changes() {
        let mut message = StatementBatch::default();
        for (template, line) in [
            (("I ", " U"), "(1)\n"),
            (("I ", " U"), "(2)\n"),
            (("D (", ")"), "(1)\n"),
            (("I ", " U"), "(3)\n"),
        ] {
            message.add(template, line.as_bytes());
        }
        message.end_statement();
        assert_eq!(String::from_utf8_lossy(&message.bytes), "I (1),(2) U;D ((1));I (3) U;");
        assert_eq!(
            message.statements.iter().map(|statement| statement.rows.len()).collect::<Vec<_>>(),
            [2, 1, 1]
        );
    }

    #[test]
    fn error_with_a_row_number_quotes_that_row() {
        let table = JdbcWriteTarget {
            name: "`t`".into(),
            columns: vec!["`id`".into(), "`v`".into()],
            keys: vec!["`id`".into()],
            ..JdbcWriteTarget::default()
        };
        let rows = vec![&b"(1,'a')\n"[..], b"(2,'abc')\n"];
        let statement = Statement { template: ("INSERT INTO", ""), rows };
        let failure = with_offending_row(
            DatabaseError::settings("Data too long for column 'v' at row 2"),
            &table,
            Some(&statement),
        );
        assert_eq!(failure.message, "Data too long for column 'v' at row 2, which is (id, v) = (2,'abc')");
        let failure = with_offending_row(
            DatabaseError::settings("Column 'v' cannot be null"),
            &table,
            Some(&statement),
        );
        assert_eq!(failure.message, "Column 'v' cannot be null");
    }
}
