//! Writes rows to PostgreSQL: appends with `COPY`, and keyed changes with one `DELETE` and one `INSERT … ON
//! CONFLICT`.
//!
//! Changes are sent as an array of the table's row type. So each value is parsed by its column's type, and
//! keys are compared as the column compares them; among equal keys the last wins. This needs no temporary
//! table and no session state, so it works through a pooler such as PgBouncer.

use super::copy_text::{shown, text, write_element};
use super::dialect::{Change, JdbcWriteTarget, Rows};
use crate::db::DatabaseError;
use crate::db::postgres::client::{Connection, literal, quoted};

/// The SQLSTATE for invalid text representation, such as a row with too few or too many values.
const MALFORMED_ROW: &str = "22P02";

/// The SQLSTATEs for NOT NULL and CHECK violations, on a column or a domain.
const NOT_NULL: [&str; 2] = ["23502", "23514"];

/// A table's row type and columns on the server.
#[derive(PartialEq, Eq)]
struct Layout {
    /// The type of its rows, with its schema: `date` alone is another one.
    row: String,
    /// In quotes, in the order of that type.
    columns: Vec<String>,
}

/// Writes rows in one transaction.
pub(super) fn write(
    connection: &mut Connection,
    table: &JdbcWriteTarget,
    rows: Rows<'_>,
) -> Result<(), DatabaseError> {
    match rows {
        Rows::Added { lines, count } => add(connection, table, lines, count),
        Rows::Changed(changes) => {
            // Somebody may have changed the table since the last rows.
            let layout = layout(connection, table)?;
            let written = match connection.run_all(&statements(table, &layout, changes)) {
                // A column's type may be a domain that takes no NULL. Then there is no row that has only some of the columns.
                Err(failure) if NOT_NULL.iter().any(|code| failure.is(code)) => {
                    connection.settle()?;
                    connection.query(&one_by_one(table, changes)).map(drop)
                }
                written => written.map(drop),
            };
            let Err(failure) = written else { return Ok(()) };
            if failure.is_transient {
                return Err(failure);
            }
            connection.settle()?;
            if failure.is(MALFORMED_ROW) && self::layout(connection, table)? != layout {
                // Somebody has added a column.
                return Err(DatabaseError { is_transient: true, ..failure });
            }
            Err(located(connection, table, changes, failure))
        }
    }
}

/// Whether a table takes rows by `INSERT` only: a view, or one with policies for the user, which say who sees which rows.
pub(super) fn refuses_copy(failure: &DatabaseError) -> bool {
    ["42809", "0A000"].iter().any(|code| failure.is(code))
}

/// Adds rows where `COPY` is refused.
pub(super) fn insert(
    connection: &mut Connection,
    table: &JdbcWriteTarget,
    lines: &[u8],
) -> Result<(), DatabaseError> {
    let rows = lines.split_inclusive(|byte| *byte == b'\n');
    let rows: Vec<Change<'_>> = rows.map(|row| Change { key: &[], row: Some(row) }).collect();
    write(connection, table, Rows::Changed(&rows))
}

fn add(
    connection: &mut Connection,
    table: &JdbcWriteTarget,
    lines: &[u8],
    count: usize,
) -> Result<(), DatabaseError> {
    let taken = connection.copy_in(&copy(table), std::iter::once(lines)).map_err(|failure| {
        let row = |line: usize| lines.split_inclusive(|byte| *byte == b'\n').nth(line);
        with_place(failure, table, row)
    })?;
    if taken == count as u64 || has_triggers(connection, table)? {
        return Ok(());
    }
    Err(DatabaseError::settings(format!("the server accepted only {taken} of {count} rows")))
}

/// A trigger may put a row elsewhere, or leave it out.
fn has_triggers(connection: &mut Connection, table: &JdbcWriteTarget) -> Result<bool, DatabaseError> {
    let query = format!("SELECT relhastriggers FROM pg_class WHERE oid = {}::regclass", literal(&table.name));
    Ok(connection.query(&query)?.into_iter().flatten().flatten().any(|value| value == "t"))
}

fn copy(JdbcWriteTarget { name, columns, .. }: &JdbcWriteTarget) -> String {
    format!("COPY {name} ({}) FROM STDIN", columns.join(", "))
}

fn layout(connection: &mut Connection, table: &JdbcWriteTarget) -> Result<Layout, DatabaseError> {
    let query = format!(
        "SELECT a.attname, format('%I.%I', n.nspname, c.relname) FROM pg_attribute AS a JOIN pg_class AS c ON c.oid = a.attrelid JOIN pg_namespace \
         AS n ON n.oid = c.relnamespace WHERE c.oid = {}::regclass AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum",
        literal(&table.name)
    );
    let mut layout = Layout { row: String::new(), columns: Vec::new() };
    for column in connection.query(&query)? {
        let mut column = column.into_iter().flatten();
        layout.columns.extend(column.next().map(|name| quoted(&name)));
        layout.row = column.next().unwrap_or_default();
    }
    Ok(layout)
}

/// The values of a line as SQL has them.
fn literals(line: &[u8]) -> Vec<String> {
    text(line).map(|value| value.map_or_else(|| "NULL".to_owned(), |value| literal(&value))).collect()
}

/// Statements for one change after the other.
fn one_by_one(JdbcWriteTarget { name, columns, keys }: &JdbcWriteTarget, changes: &[Change<'_>]) -> String {
    let on_conflict = on_conflict(columns, keys);
    let one = |change: &Change<'_>| match change.row {
        Some(row) => {
            let values = literals(row).join(", ");
            format!("INSERT INTO {name} ({}) VALUES ({values}){on_conflict};", columns.join(", "))
        }
        None => {
            let same = keys.iter().zip(literals(change.key)).map(|(key, value)| format!("{key} = {value}"));
            format!("DELETE FROM {name} WHERE {};", same.collect::<Vec<_>>().join(" AND "))
        }
    };
    changes.iter().map(one).collect()
}

/// What becomes of a row whose key is there. Without a key each is a new one.
fn on_conflict(columns: &[String], keys: &[String]) -> String {
    if keys.is_empty() {
        return String::new();
    }
    let others = columns.iter().filter(|column| !keys.contains(column));
    let updates: Vec<String> = others.map(|column| format!("{column} = EXCLUDED.{column}")).collect();
    let does =
        if updates.is_empty() { "NOTHING".to_owned() } else { format!("UPDATE SET {}", updates.join(", ")) };
    format!(" ON CONFLICT ({}) DO {does}", keys.join(", "))
}

/// What is to be run, with its values.
fn statements(
    table: &JdbcWriteTarget,
    layout: &Layout,
    changes: &[Change<'_>],
) -> Vec<(String, Vec<Vec<u8>>)> {
    let places = |of: &[String]| -> Vec<Option<usize>> {
        layout.columns.iter().map(|column| of.iter().position(|name| name == column)).collect()
    };
    let (of_rows, of_keys) = (places(&table.columns), places(&table.keys));
    let mut statements = Vec::new();
    let (mut gone, mut all, mut flags) = (vec![b'{'], vec![b'{'], vec![b'{']);
    let mut has_rows = false;
    for change in changes {
        match change.row {
            Some(row) => write_element(row, &of_rows, &mut all),
            None => {
                let begin = all.len();
                write_element(change.key, &of_keys, &mut all);
                gone.extend_from_slice(&all[begin..]);
                gone.push(b',');
            }
        }
        has_rows |= change.row.is_some();
        all.push(b',');
        flags.extend_from_slice(if change.row.is_some() { b"f," } else { b"t," });
    }
    // The comma behind the last one.
    for list in [&mut gone, &mut all, &mut flags] {
        if list.len() > 1 {
            list.pop();
        }
        list.push(b'}');
    }
    if gone.len() > 2 {
        statements.push((delete(table, layout), vec![gone]));
    }
    if has_rows {
        statements.push((merge(table, layout), vec![all, flags]));
    }
    statements
}

/// Of keys that are equal the last change counts. What is gone was deleted before.
fn merge(JdbcWriteTarget { name, columns, keys }: &JdbcWriteTarget, layout: &Layout) -> String {
    let list = |names: &[String]| names.join(", ");
    let (written, by) = (list(&given(columns, layout)), list(&given(keys, layout)));
    let (last, order) = match keys.is_empty() {
        true => (String::new(), "place".to_owned()),
        false => (format!("DISTINCT ON ({by}) "), format!("{by}, place DESC")),
    };
    format!(
        "INSERT INTO {name} ({}) SELECT {written} FROM (SELECT {last}* FROM ROWS FROM (unnest($1::{}[]), unnest($2::bool[])) \
         WITH ORDINALITY AS g ({}, gone, place) ORDER BY {order}) AS last WHERE NOT gone{}",
        list(columns),
        layout.row,
        aliases(layout),
        on_conflict(columns, keys)
    )
}

fn delete(JdbcWriteTarget { name, keys, .. }: &JdbcWriteTarget, layout: &Layout) -> String {
    let same = keys.iter().zip(given(keys, layout)).map(|(key, given)| format!("t.{key} = g.{given}"));
    let same = same.collect::<Vec<_>>().join(" AND ");
    format!(
        "DELETE FROM {name} AS t USING unnest($1::{}[]) AS g ({}) WHERE {same}",
        layout.row,
        aliases(layout)
    )
}

/// Names for the values of a row that no column has in common with others.
fn aliases(layout: &Layout) -> String {
    (0..layout.columns.len()).map(|at| format!("c{at}")).collect::<Vec<_>>().join(", ")
}

/// Those of these columns. One that the table has not is named as it is, so that the server says so.
fn given(columns: &[String], layout: &Layout) -> Vec<String> {
    let alias = |column: &String| {
        layout
            .columns
            .iter()
            .position(|name| name == column)
            .map_or_else(|| column.clone(), |at| format!("c{at}"))
    };
    columns.iter().map(alias).collect()
}

/// The failure with the column and the row that it is about. `COPY` says where it has found a value that does not fit, also if it is told to write
/// nothing.
fn located(
    connection: &mut Connection,
    table: &JdbcWriteTarget,
    changes: &[Change<'_>],
    failure: DatabaseError,
) -> DatabaseError {
    // Data exceptions; others come with their row, or from a trigger.
    if !failure.code.as_ref().is_some_and(|code| code.starts_with("22")) {
        let context = failure.context.as_deref().and_then(|context| context.lines().next());
        let context = context.map_or_else(String::new, |context| format!(" ({context})"));
        return DatabaseError { message: failure.message.clone() + &context, ..failure };
    }
    let rows = || changes.iter().filter_map(|change| change.row);
    match connection.copy_in(&(copy(table) + " WHERE FALSE"), rows()) {
        Err(found) if found.code == failure.code => with_place(found, table, |line| rows().nth(line)),
        _ => failure,
    }
}

/// Adds what `COPY` says of the place, `COPY people, line 2, column name: "Annabel"`, with the row instead of its number.
fn with_place<'a>(
    failure: DatabaseError,
    table: &JdbcWriteTarget,
    row: impl Fn(usize) -> Option<&'a [u8]>,
) -> DatabaseError {
    let Some(context) = &failure.context else { return failure };
    let Some((line, rest)) = place(context) else { return failure };
    let Some(row) = line.checked_sub(1).and_then(row) else { return failure };
    let message = format!("{}{rest}, in the row {}", failure.message, shown(&table.columns, row));
    DatabaseError { message, ..failure }
}

/// The number of the line and what follows it, in whatever language.
fn place(context: &str) -> Option<(usize, &str)> {
    let context = context.lines().next()?;
    // The table's name may have a number as well, and a value everything.
    let (_, behind) = context.split_once(", ")?;
    let begin = behind.find(|c: char| c.is_ascii_digit())?;
    let length = behind[begin..].find(|c: char| !c.is_ascii_digit()).unwrap_or(behind.len() - begin);
    let (number, rest) = behind[begin..].split_at(length);
    Some((number.parse().ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_place_is_found_in_what_copy_says() {
        assert_eq!(place("COPY t7, line 2, column v: \"a, 9\""), Some((2, ", column v: \"a, 9\"")));
        assert_eq!(place("COPY t, Zeile 12"), Some((12, "")));
        assert_eq!(place("PL/pgSQL function f() line 3 at RAISE"), None);
    }

    #[test]
    fn only_what_is_needed_is_run() {
        let names = |names: &[&str]| names.iter().map(|name| quoted(name)).collect::<Vec<_>>();
        let table = JdbcWriteTarget { name: quoted("t"), columns: names(&["v", "k"]), keys: names(&["k"]) };
        let layout = Layout { row: "public.t".into(), columns: names(&["k", "other", "v"]) };
        let run = |changes: &[Change<'_>]| {
            let text = |value: Vec<u8>| String::from_utf8(value).expect("it is text");
            let statements = statements(&table, &layout, changes);
            statements
                .into_iter()
                .map(|(_, values)| values.into_iter().map(text).collect())
                .collect::<Vec<Vec<_>>>()
        };
        let row = Change { key: b"1\n", row: Some(b"a\t1\n") };
        let gone = Change { key: b"2\n", row: None };
        let (first, second) = ("\"(\\\"1\\\",,\\\"a\\\")\"", "\"(\\\"2\\\",,)\"");
        assert_eq!(run(&[row]), [[format!("{{{first}}}"), "{f}".to_owned()]]);
        assert_eq!(run(&[gone]), [[format!("{{{second}}}")]]);
        let both = [vec![format!("{{{second}}}")], vec![format!("{{{first},{second}}}"), "{f,t}".to_owned()]];
        assert_eq!(run(&[row, gone]), both);
        let added = one_by_one(&JdbcWriteTarget { keys: Vec::new(), ..table.clone() }, &[row]);
        assert_eq!(added, "INSERT INTO \"t\" (\"v\", \"k\") VALUES ('a', '1');");
        let row = Change { key: b"it's\\n\n", row: Some(b"\\N\tit's\\n\n") };
        let told = "INSERT INTO \"t\" (\"v\", \"k\") VALUES (NULL, 'it''s\n') ON CONFLICT (\"k\") DO UPDATE SET \"v\" = EXCLUDED.\"v\";\
                    DELETE FROM \"t\" WHERE \"k\" = '2';";
        assert_eq!(one_by_one(&table, &[row, gone]), told);
    }
}
