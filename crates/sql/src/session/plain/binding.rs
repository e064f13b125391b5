//! Binds the statements that write to a plain table.

use sqlparser::ast::ObjectName;
use streamkeeper_sql_parser::parser::Statement;
use streamkeeper_sql_planner::binder::Binder;
use streamkeeper_sql_planner::binder::write::{BoundWrite, postgres_statement};

use crate::session::Result;

/// Binds a statement if it writes to a plain table.
pub(in crate::session) fn bind_write(
    binder: &mut Binder<'_>,
    statement: &Statement,
) -> Result<Option<BoundWrite>> {
    if let Some(query) = postgres_statement(statement) {
        return binder.postgres_write(query).map(Some);
    }

    // Ignore an invalid name here: the code path for connector tables reports it, with more advice.
    let plain_table = |name: &ObjectName| binder.plain_table(name).ok().flatten();
    let write = match statement {
        Statement::Insert(insert) if insert.hints.is_empty() => {
            plain_table(&insert.table).map(|table| binder.plain_insert(table, insert))
        }
        Statement::Update { table: name, assignments, selection } => {
            let table = binder.plain_table(name)?;
            table.map(|table| binder.plain_change(table, name, Some(assignments), selection.as_ref()))
        }
        Statement::Delete { table: name, selection } => {
            binder.plain_table(name)?.map(|table| binder.plain_change(table, name, None, selection.as_ref()))
        }
        Statement::Truncate(name) => plain_table(name).map(|table| Ok(BoundWrite::truncate(table))),
        _ => None,
    };
    write.transpose()
}
