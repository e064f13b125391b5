//! Writes rows to PostgreSQL: appends with `COPY`, and keyed changes with one `DELETE` and one `INSERT … ON
//! CONFLICT`. A load of new keys also uses `COPY`, which costs the server much less.
//!
//! Changes are sent as an array of the table's row type. So each value is parsed by its column's type, and
//! among keys with equal values the last wins. This needs no temporary
//! table and no session state, so it works through a pooler such as PgBouncer.

use std::sync::Arc;

use super::copy_text::{describe_row, text, write_element};
use super::dialect::{Change, JdbcWriteTarget, Rows, key_collision};
use super::fence::{Fence, confirm_leases};
use crate::db::DatabaseError;
use crate::db::postgres::client::{Connection, literal, quoted};

/// The SQLSTATEs that an outdated [`Layout`] causes: a row with too few or too many values, an alias for a
/// field of another type, an alias that is also a new column's name, and too many aliases.
const LAYOUT_MISMATCHES: [&str; 4] = ["22P02", "42804", "42702", "42P10"];

/// The SQLSTATEs for NOT NULL and CHECK violations, on a column or a domain.
const CONSTRAINT_VIOLATIONS: [&str; 2] = ["23502", "23514"];

/// The SQLSTATE of an upsert that has two rows with equal keys.
const CARDINALITY_VIOLATION: &str = "21000";

/// A smaller batch gains too little from `COPY` to risk a failure.
const MIN_LOADED_ROWS: usize = 200;

/// The cast of this text fails, and the server quotes it in the error.
const COLLISION_MARKER: &str = "streamkeeper_key_collision ";

/// A table's row type and columns on the server.
#[derive(PartialEq, Eq)]
struct Layout {
    /// The row type, schema-qualified because a bare name such as `date` could mean a built-in type.
    row_type: String,
    /// The quoted column names, in the order of the row type.
    columns: Vec<String>,
}

/// The [fences](super::fence) of a session's next transactions. Their locks travel with a transaction's first request.
#[derive(Default)]
pub(super) struct TransactionFence {
    pub(super) fences: Vec<Arc<Fence>>,
    /// Whether the server grants advisory locks.
    pub(super) has_locks: bool,
}

impl TransactionFence {
    fn lock_script(&self) -> String {
        let fences = self.fences.iter().filter(|_| self.has_locks);
        fences.map(|fence| fence.identity.postgres_lock_sql() + ";").collect()
    }

    /// Runs a script that starts a transaction and writes nothing, and returns its rows.
    pub(super) fn begin(
        &self,
        connection: &mut Connection,
        script: &str,
    ) -> Result<Vec<Vec<Option<String>>>, DatabaseError> {
        let rows = connection.query(&format!("{script};{}", self.lock_script()))?;
        confirm_leases(&self.fences)?;
        Ok(rows)
    }
}

/// Writes rows in one transaction.
pub(super) fn write(
    connection: &mut Connection,
    fence: &TransactionFence,
    table: &JdbcWriteTarget,
    rows: Rows<'_>,
) -> Result<(), DatabaseError> {
    match rows {
        Rows::Appends { lines, count } => copy_rows(connection, fence, table, lines, count),
        Rows::KeyedChanges(changes) => {
            // Query the layout for every write, because the table may have been altered.
            let layout = parse_layout(fence.begin(connection, &format!("BEGIN; {}", layout_query(table)))?);
            let mut statements = change_statements(table, &layout, changes);
            statements.push(("COMMIT".to_owned(), Vec::new()));
            let written = match connection.run_all(&statements) {
                // Retry with one statement per change: a row literal has NULL in omitted columns, which a
                // column's domain type may reject.
                Err(failure) if CONSTRAINT_VIOLATIONS.iter().any(|code| failure.is(code)) => {
                    connection.roll_back()?;
                    fence.begin(connection, "BEGIN")?;
                    connection.query(&(statement_per_change(table, changes) + "COMMIT")).map(drop)
                }
                written => written.map(drop),
            };
            let Err(failure) = written else { return Ok(()) };
            if failure.is_transient {
                return Err(failure);
            }
            connection.roll_back()?;
            if is_collision(&failure)
                || (failure.is(CARDINALITY_VIOLATION) && !table.collated_keys.is_empty())
            {
                return Err(with_key(key_collision(failure), table, changes));
            }
            let may_be_altered = LAYOUT_MISMATCHES.iter().any(|code| failure.is(code));
            if may_be_altered && parse_layout(connection.query(&layout_query(table))?) != layout {
                // A column was added or dropped concurrently, so retry with the new layout.
                return Err(DatabaseError { is_transient: true, ..failure });
            }
            Err(with_offending_row(connection, table, changes, failure))
        }
    }
}

/// Whether the changes could be part of a bulk load.
pub(super) fn is_load(changes: &[Change<'_>]) -> bool {
    changes.len() >= MIN_LOADED_ROWS && changes.iter().all(|change| change.row.is_some())
}

/// Inserts upserted rows with `COPY`, in one transaction. Returns false, and writes none, if a key exists or the
/// server rejects anything else.
pub(super) fn try_load(
    connection: &mut Connection,
    fence: &TransactionFence,
    table: &JdbcWriteTarget,
    changes: &[Change<'_>],
) -> Result<bool, DatabaseError> {
    // Planning the upsert checks its privileges and its unique index, without which `COPY` would repeat keys.
    let name = &table.name;
    let columns = table.columns.join(", ");
    let on_conflict = on_conflict_clause(table);
    let begin = format!("BEGIN; EXPLAIN {} SELECT {columns} FROM {name}{on_conflict}", table.insert_into());

    let mut load = || {
        fence.begin(connection, &begin)?;
        connection.copy_in(&copy_statement(table), changes.iter().filter_map(|change| change.row))?;
        connection.query("COMMIT")
    };
    match load() {
        Ok(_) => Ok(true),
        Err(failure) if failure.is_transient || failure.code.is_none() => Err(failure),
        Err(failure) => {
            tracing::debug!("table {name} needs upserts instead of COPY: {}", failure.message);
            connection.roll_back().map(|()| false)
        }
    }
}

fn is_collision(failure: &DatabaseError) -> bool {
    failure.is("22P02") && failure.message.contains(COLLISION_MARKER)
}

/// Converts the error that [`on_conflict_clause`] provokes to a unique violation.
pub(super) fn recognize_collision(failure: DatabaseError) -> DatabaseError {
    if is_collision(&failure) { key_collision(failure) } else { failure }
}

/// Adds the key to the failure of a single change.
fn with_key(failure: DatabaseError, table: &JdbcWriteTarget, changes: &[Change<'_>]) -> DatabaseError {
    let [change] = changes else { return failure };
    let message = format!("{}; the key is {}", failure.message, describe_row(&table.keys, change.key));
    DatabaseError { message, ..failure }
}

/// Whether the error means that the table rejects `COPY` and needs `INSERT`: the table is a view, or has
/// row-level security for this user.
pub(super) fn is_copy_unsupported(failure: &DatabaseError) -> bool {
    ["42809", "0A000"].iter().any(|code| failure.is(code))
}

/// Appends rows with `INSERT`, for tables that reject `COPY`.
pub(super) fn insert(
    connection: &mut Connection,
    fence: &TransactionFence,
    table: &JdbcWriteTarget,
    lines: &[u8],
) -> Result<(), DatabaseError> {
    write(connection, fence, table, Rows::KeyedChanges(&appends(lines)))
}

pub(super) fn appends(lines: &[u8]) -> Vec<Change<'_>> {
    lines.split_inclusive(|byte| *byte == b'\n').map(|row| Change { key: &[], row: Some(row) }).collect()
}

fn copy_rows(
    connection: &mut Connection,
    fence: &TransactionFence,
    table: &JdbcWriteTarget,
    lines: &[u8],
    count: usize,
) -> Result<(), DatabaseError> {
    connection.start_copy_in(&(fence.lock_script() + &copy_statement(table)))?;
    confirm_leases(&fence.fences)?;
    let accepted = connection.finish_copy_in(std::iter::once(lines)).map_err(|failure| {
        let row = |line: usize| lines.split_inclusive(|byte| *byte == b'\n').nth(line);
        with_copy_context(failure, table, row)
    })?;
    if accepted == count as u64 || has_triggers(connection, table)? {
        return Ok(());
    }
    Err(DatabaseError::settings(format!("the server accepted only {accepted} of {count} rows")))
}

/// Whether the table has triggers, which may redirect or skip rows.
fn has_triggers(connection: &mut Connection, table: &JdbcWriteTarget) -> Result<bool, DatabaseError> {
    let query = format!("SELECT relhastriggers FROM pg_class WHERE oid = {}::regclass", literal(&table.name));
    Ok(connection.query(&query)?.into_iter().flatten().flatten().any(|value| value == "t"))
}

fn copy_statement(JdbcWriteTarget { name, columns, .. }: &JdbcWriteTarget) -> String {
    format!("COPY {name} ({}) FROM STDIN", columns.join(", "))
}

fn layout_query(table: &JdbcWriteTarget) -> String {
    format!(
        "SELECT a.attname, format('%I.%I', n.nspname, c.relname) FROM pg_attribute AS a JOIN pg_class AS c ON c.oid = a.attrelid JOIN pg_namespace \
         AS n ON n.oid = c.relnamespace WHERE c.oid = {}::regclass AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum",
        literal(&table.name)
    )
}

fn parse_layout(rows: Vec<Vec<Option<String>>>) -> Layout {
    let mut layout = Layout { row_type: String::new(), columns: Vec::new() };
    for column in rows {
        let mut column = column.into_iter().flatten();
        layout.columns.extend(column.next().map(|name| quoted(&name)));
        layout.row_type = column.next().unwrap_or_default();
    }
    layout
}

/// Converts the values of a `COPY` line to SQL literals.
pub(super) fn to_sql_literals(line: &[u8]) -> Vec<String> {
    text(line).map(|value| value.map_or_else(|| "NULL".to_owned(), |value| literal(&value))).collect()
}

/// Builds a script with one statement per change.
pub(super) fn statement_per_change(table: &JdbcWriteTarget, changes: &[Change<'_>]) -> String {
    let JdbcWriteTarget { name, keys, .. } = table;
    let insert = table.insert_into();
    let on_conflict = on_conflict_clause(table);
    let statement_for = |change: &Change<'_>| match change.row {
        Some(row) => {
            let values = to_sql_literals(row).join(", ");
            format!("{insert} VALUES ({values}){on_conflict};")
        }
        None => {
            let same = keys
                .iter()
                .zip(to_sql_literals(change.key))
                .map(|(key, value)| table.key_equality(key, key, &value));
            format!("DELETE FROM {name} WHERE {};", same.collect::<Vec<_>>().join(" AND "))
        }
    };
    changes.iter().map(statement_for).collect()
}

/// The `ON CONFLICT` clause of an upsert. Empty for a table without a key.
pub(super) fn on_conflict_clause(table: &JdbcWriteTarget) -> String {
    let JdbcWriteTarget { name, columns, keys, collated_keys, .. } = table;
    if keys.is_empty() {
        return String::new();
    }
    let others = columns.iter().filter(|column| !keys.contains(column));
    let mut updates: Vec<String> = others.map(|column| format!("{column} = EXCLUDED.{column}")).collect();
    for key in collated_keys {
        // Raise an error if the stored key is spelled differently. The cast is not constant, so it runs only then.
        let stored = format!("{name}.{key}");
        let is_same_key = table.key_equality(key, &stored, &format!("EXCLUDED.{key}"));
        let error = format!("CAST('{COLLISION_MARKER}' || CAST({stored} AS text) AS boolean)");
        updates.push(format!("{key} = CASE WHEN {is_same_key} THEN {stored} WHEN {error} THEN {stored} END"));
    }
    let action =
        if updates.is_empty() { "NOTHING".to_owned() } else { format!("UPDATE SET {}", updates.join(", ")) };
    format!(" ON CONFLICT ({}) DO {action}", keys.join(", "))
}

/// The statements that apply `changes`, each with its parameter values.
fn change_statements(
    table: &JdbcWriteTarget,
    layout: &Layout,
    changes: &[Change<'_>],
) -> Vec<(String, Vec<Vec<u8>>)> {
    let value_indices = |names: &[String]| -> Vec<Option<usize>> {
        layout.columns.iter().map(|column| names.iter().position(|name| name == column)).collect()
    };
    let row_indices = value_indices(&table.columns);
    let key_indices = value_indices(&table.keys);

    let mut deleted = vec![b'{'];
    let mut all_changes = vec![b'{'];
    let mut deletion_flags = vec![b'{'];
    let mut has_rows = false;
    for change in changes {
        match change.row {
            Some(row) => write_element(row, &row_indices, &mut all_changes),
            None => {
                let begin = all_changes.len();
                write_element(change.key, &key_indices, &mut all_changes);
                deleted.extend_from_slice(&all_changes[begin..]);
                deleted.push(b',');
            }
        }

        has_rows |= change.row.is_some();
        all_changes.push(b',');
        deletion_flags.extend_from_slice(if change.row.is_some() { b"f," } else { b"t," });
    }

    // Replace the trailing comma with the closing brace.
    for list in [&mut deleted, &mut all_changes, &mut deletion_flags] {
        if list.len() > 1 {
            list.pop();
        }
        list.push(b'}');
    }

    let mut statements = Vec::new();
    if deleted.len() > 2 {
        statements.push((delete_statement(table, layout), vec![deleted]));
    }
    if has_rows {
        statements.push((upsert_statement(table, layout), vec![all_changes, deletion_flags]));
    }
    statements
}

/// The upsert statement. Among equal keys the last change wins. Deletions are applied by an earlier
/// statement.
fn upsert_statement(table: &JdbcWriteTarget, layout: &Layout) -> String {
    let JdbcWriteTarget { columns, keys, has_other_unique_keys, .. } = table;
    // A row may take a unique value that an earlier row has given up.
    let arrival_order = if *has_other_unique_keys { " ORDER BY place" } else { "" };
    let list = |names: &[String]| names.join(", ");
    let written = list(&column_aliases(columns, layout));
    let mut identity = column_aliases(keys, layout);
    identity.extend(column_aliases(&table.collated_keys, layout).iter().map(|alias| table.bytewise(alias)));
    let by = list(&identity);
    let (last, order) = match keys.is_empty() {
        true => (String::new(), "place".to_owned()),
        false => (format!("DISTINCT ON ({by}) "), format!("{by}, place DESC")),
    };
    format!(
        "{} SELECT {written} FROM (SELECT {last}* FROM ROWS FROM (unnest($1::{}[]), unnest($2::bool[])) \
         WITH ORDINALITY AS g ({}, gone, place) ORDER BY {order}) AS last WHERE NOT gone{arrival_order}{}",
        table.insert_into(),
        layout.row_type,
        field_aliases(layout),
        on_conflict_clause(table)
    )
}

fn delete_statement(table: &JdbcWriteTarget, layout: &Layout) -> String {
    let JdbcWriteTarget { name, keys, .. } = table;
    let aliased = keys.iter().zip(column_aliases(keys, layout));
    let same =
        aliased.map(|(key, alias)| table.key_equality(key, &format!("t.{key}"), &format!("g.{alias}")));
    let same = same.collect::<Vec<_>>().join(" AND ");
    format!(
        "DELETE FROM {name} AS t USING unnest($1::{}[]) AS g ({}) WHERE {same}",
        layout.row_type,
        field_aliases(layout)
    )
}

/// Positional aliases for the fields of a row, which avoid collisions with column names.
fn field_aliases(layout: &Layout) -> String {
    (0..layout.columns.len()).map(|at| format!("c{at}")).collect::<Vec<_>>().join(", ")
}

/// The aliases of these columns. A column that the table lacks keeps its name, so that the server reports it.
fn column_aliases(columns: &[String], layout: &Layout) -> Vec<String> {
    let alias = |column: &String| {
        layout
            .columns
            .iter()
            .position(|name| name == column)
            .map_or_else(|| column.clone(), |at| format!("c{at}"))
    };
    columns.iter().map(alias).collect()
}

/// Adds the offending column and row to an error. It replays the rows with `COPY … WHERE FALSE`, which writes
/// nothing but reports the position of an invalid value.
fn with_offending_row(
    connection: &mut Connection,
    table: &JdbcWriteTarget,
    changes: &[Change<'_>],
    failure: DatabaseError,
) -> DatabaseError {
    // Replay only for data exceptions (SQLSTATE class 22). Other errors already include their row, or come
    // from a trigger.
    if !failure.code.as_ref().is_some_and(|code| code.starts_with("22")) {
        let context = failure.context.as_deref().and_then(|context| context.lines().next());
        let context = context.map_or_else(String::new, |context| format!(" ({context})"));
        return DatabaseError { message: failure.message.clone() + &context, ..failure };
    }
    let rows = || changes.iter().filter_map(|change| change.row);
    match connection.copy_in(&(copy_statement(table) + " WHERE FALSE"), rows()) {
        Err(found) if found.code == failure.code => with_copy_context(found, table, |line| rows().nth(line)),
        _ => failure,
    }
}

/// Adds the context of a `COPY` error, such as `COPY people, line 2, column name: "Annabel"`. The line number
/// is replaced by the row's values.
fn with_copy_context<'a>(
    failure: DatabaseError,
    table: &JdbcWriteTarget,
    row: impl Fn(usize) -> Option<&'a [u8]>,
) -> DatabaseError {
    let Some(context) = &failure.context else { return failure };
    let Some((line, rest)) = parse_copy_context(context) else { return failure };
    let Some(row) = line.checked_sub(1).and_then(row) else { return failure };
    let message = format!("{}{rest}, in the row {}", failure.message, describe_row(&table.columns, row));
    DatabaseError { message, ..failure }
}

/// Extracts the line number and the text after it from a `COPY` error context, in any server locale.
fn parse_copy_context(context: &str) -> Option<(usize, &str)> {
    let context = context.lines().next()?;
    // Take the first number after the table name, because the name and the quoted value may contain digits
    // too.
    let (_, after_table) = context.split_once(", ")?;
    let begin = after_table.find(|c: char| c.is_ascii_digit())?;
    let length =
        after_table[begin..].find(|c: char| !c.is_ascii_digit()).unwrap_or(after_table.len() - begin);
    let (number, rest) = after_table[begin..].split_at(length);
    Some((number.parse().ok()?, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn line_number_is_parsed_from_a_copy_error_context() {
        assert_eq!(
            parse_copy_context("COPY t7, line 2, column v: \"a, 9\""),
            Some((2, ", column v: \"a, 9\""))
        );
        assert_eq!(parse_copy_context("COPY t, Zeile 12"), Some((12, "")));
        assert_eq!(parse_copy_context("PL/pgSQL function f() line 3 at RAISE"), None);
    }

    #[test]
    fn delete_and_upsert_statements_are_built_only_for_changes_of_their_kind() {
        let names = |names: &[&str]| names.iter().map(|name| quoted(name)).collect::<Vec<_>>();
        let table = JdbcWriteTarget {
            name: quoted("t"),
            columns: names(&["v", "k"]),
            keys: names(&["k"]),
            ..JdbcWriteTarget::default()
        };
        let layout = Layout { row_type: "public.t".into(), columns: names(&["k", "other", "v"]) };

        let run = |changes: &[Change<'_>]| {
            let text = |value: Vec<u8>| String::from_utf8(value).expect("valid UTF-8");
            let statements = change_statements(&table, &layout, changes);
            statements
                .into_iter()
                .map(|(_, values)| values.into_iter().map(text).collect())
                .collect::<Vec<Vec<_>>>()
        };

        let row = Change { key: b"1\n", row: Some(b"a\t1\n") };
        let deleted = Change { key: b"2\n", row: None };
        let first = "\"(\\\"1\\\",,\\\"a\\\")\"";
        let second = "\"(\\\"2\\\",,)\"";
        assert_eq!(run(&[row]), [[format!("{{{first}}}"), "{f}".to_owned()]]);
        assert_eq!(run(&[deleted]), [[format!("{{{second}}}")]]);
        let both = [vec![format!("{{{second}}}")], vec![format!("{{{first},{second}}}"), "{f,t}".to_owned()]];
        assert_eq!(run(&[row, deleted]), both);

        let added = statement_per_change(&JdbcWriteTarget { keys: Vec::new(), ..table.clone() }, &[row]);
        assert_eq!(added, "INSERT INTO \"t\" (\"v\", \"k\") VALUES ('a', '1');");

        let row = Change { key: b"it's\\n\n", row: Some(b"\\N\tit's\\n\n") };
        let expected = "INSERT INTO \"t\" (\"v\", \"k\") VALUES (NULL, 'it''s\n') ON CONFLICT (\"k\") DO UPDATE SET \"v\" = EXCLUDED.\"v\";\
                    DELETE FROM \"t\" WHERE \"k\" = '2';";
        assert_eq!(statement_per_change(&table, &[row, deleted]), expected);
    }
}
