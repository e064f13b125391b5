//! Replaces the rows of a table with the staged rows of a resnapshot.
//!
//! One transaction does this, unless the table's constraints reject it, or it would cascade to a related
//! table. The rows then become ordinary changes, which can wait for other rows and tables. That is not
//! atomic, but a crash repeats the whole replacement.

use std::sync::Arc;

use arrow::array::{ArrayRef, AsArray, Int8Array, RecordBatch, StringArray, new_null_array};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::super::contents::{merge_statements, unstaged_rows_sql};
use super::super::dialect::{JdbcWriteTarget, Session};
use super::super::key_form::KeyForm;
use super::connection::SinkConnection;
use super::parking::Parking;
use super::rejection::{is_any_true, is_conflict, is_rejection, violates_foreign_key, with_privilege_remedy};
use super::relations::CASCADE;
use super::statements::cascade_condition;
use super::table_writer::TableWriter;
use crate::db::DatabaseError;

/// A temporary table without the target's constraints. It is lost with its connection.
pub(super) struct Staging {
    pub(super) table: JdbcWriteTarget,
    pub(super) connection: SinkConnection,
}

/// The rows that a statement deletes or updates, and the condition that this would cascade.
#[derive(Clone)]
struct Guard {
    rows: String,
    would_cascade: String,
}

/// Runs statements in one transaction, unless they would cascade. Returns whether it has.
fn execute_guarded(
    session: &mut dyn Session,
    statements: &[String],
    guards: &[Guard],
) -> Result<bool, DatabaseError> {
    if guards.is_empty() {
        return session.execute_atomically(statements).map(|()| true);
    }

    session.begin()?;
    for Guard { rows, would_cascade } in guards {
        session
            .select(&format!("SELECT 1 FROM {rows} FOR UPDATE"), &mut |_| true)
            .map_err(with_privilege_remedy)?;
        if is_any_true(session, std::slice::from_ref(would_cascade)).map_err(with_privilege_remedy)? {
            return session.execute("ROLLBACK").map(|()| false);
        }
    }
    statements.iter().try_for_each(|statement| session.execute(statement))?;
    session.execute("COMMIT").map(|()| true)
}

impl TableWriter {
    /// Publishes the staged rows, if there are any. Only the subtask's own thread may call it.
    pub(super) fn publish(&mut self) -> OperatorResult<()> {
        let Some(staging) = self.staging.take() else { return Ok(()) };
        let target = &self.sink.target;
        let unstaged = unstaged_rows_sql(target, &staging.table.name);
        let delete = vec![format!("DELETE FROM {unstaged}")];
        let merge = merge_statements(&*self.sink.database.dialect, target, &staging.table.name);
        let delete_guards = self.delete_guards(&unstaged);
        let merge_guards = self.merge_guards(&staging);
        let guards = [delete_guards.as_slice(), &merge_guards].concat();
        if self.try_execute(&staging, &[delete.as_slice(), &merge].concat(), &guards)? {
            return Ok(());
        }

        // Rows may have swapped unique values.
        let delete_all = [format!("DELETE FROM {}", target.name)];
        if self.can_reinsert_rows()?
            && self.try_execute(&staging, &[delete_all.as_slice(), &merge].concat(), &[])?
        {
            return Ok(());
        }

        if target.keys.is_empty() {
            let deleted = staging.connection.run(|session| execute_guarded(session, &delete, &delete_guards));
            if !deleted.map_err(|failure| self.replacement_error(failure))? {
                return Err(self.replacement_error(DatabaseError::settings(format!(
                    "without a key, all rows are deleted first, which would cascade to other tables. Declare a \
                     PRIMARY KEY, or permit it with '{CASCADE}' = 'ALL'"
                ))));
            }
        } else if !self.try_execute(&staging, &delete, &delete_guards)? {
            self.write_rows_of(&staging, &unstaged, DELETE)?;
            if self.try_execute(&staging, &merge, &merge_guards)? {
                return Ok(());
            }
        }

        self.is_replacing = true;
        self.write_rows_of(&staging, &staging.table.name, INSERT)?;
        self.is_replacing = false;
        Ok(())
    }

    fn delete_guards(&self, rows: &str) -> Vec<Guard> {
        let mut guards = Vec::new();
        for key in self.relations.referrers.iter().filter(|key| key.cascades()) {
            // Any row of a view may have children.
            let would_cascade = match self.checked {
                Some(_) => cascade_condition(key, rows, None),
                None => format!("EXISTS (SELECT 1 FROM {rows})"),
            };
            guards.push(Guard { rows: rows.to_owned(), would_cascade });
        }
        guards
    }

    /// The guards for the rows whose referenced values are not staged under the same key.
    fn merge_guards(&self, staging: &Staging) -> Vec<Guard> {
        let Some(checked) = &self.checked else { return Vec::new() };

        let mut guards = Vec::new();
        for key in &self.relations.update_referrers {
            let mut target = self.sink.target.clone();
            target
                .keys
                .extend(key.parent_columns.iter().filter(|name| checked.is_updated_column(name)).cloned());
            let rows = unstaged_rows_sql(&target, &staging.table.name);

            // Within one table, the merge can itself add the children.
            let would_cascade = if key.child == key.parent {
                format!("EXISTS (SELECT 1 FROM {rows})")
            } else {
                cascade_condition(key, &rows, None)
            };
            guards.push(Guard { rows, would_cascade });
        }
        guards
    }

    fn replacement_error(&self, failure: DatabaseError) -> OperatorError {
        self.sink.database.operation_error("cannot replace the table's rows", failure)
    }

    /// Runs statements in one transaction. Returns false after a rejection that ordinary changes can overcome.
    fn try_execute(
        &self,
        staging: &Staging,
        statements: &[String],
        guards: &[Guard],
    ) -> OperatorResult<bool> {
        let bad_rows = self.screen.bad_rows();
        match staging.connection.run(|session| execute_guarded(session, statements, guards)) {
            Ok(is_executed) => Ok(is_executed),
            Err(failure) if !is_rejection(&failure) => Err(self.replacement_error(failure)),
            Err(failure) if is_conflict(&failure) && !self.sink.keys.is_empty() => Ok(false),
            Err(failure) if violates_foreign_key(&failure) && self.has_related_tables() => Ok(false),
            Err(_) if bad_rows.has_dead_letters() => Ok(false),
            Err(failure) => Err(bad_rows.with_remedy(self.replacement_error(failure).of_bad_row())),
        }
    }

    fn can_reinsert_rows(&self) -> OperatorResult<bool> {
        let Some(sql) = self.row_sql() else { return Ok(false) };
        Ok(self.connection.write(|session| Parking::methods(session, &sql))?.first()
            == Some(&Parking::Delete))
    }

    /// Writes the rows of a FROM clause as inserts or deletes.
    fn write_rows_of(&mut self, staging: &Staging, from: &str, kind: i8) -> OperatorResult<()> {
        let database = &staging.connection.database;
        let columns = if kind == DELETE { self.sink.keys.clone() } else { self.sink.written.clone() };
        let fields = self.sink.fields(&columns);

        staging.connection.read(|session| {
            let mut written = Ok(());
            database.read_all(session, from, &fields, &mut |rows| {
                written = self.write_columns(&rows, &columns, kind);
                written.is_ok()
            })?;
            written
        })
    }

    /// Writes rows that have only the columns at `indices`.
    fn write_columns(&mut self, rows: &RecordBatch, indices: &[usize], kind: i8) -> OperatorResult<()> {
        let row_count = rows.num_rows();
        let nulls =
            self.sink.columns.iter().map(|field| new_null_array(&field.data_type.to_arrow(), row_count));
        let mut columns: Vec<ArrayRef> = nulls.collect();
        for (index, values) in indices.iter().zip(rows.columns()) {
            let column = self.stored.column(&self.sink.columns[*index].name);
            columns[*index] = match (column.map(|column| &column.key_form), values.as_string_opt::<i32>()) {
                // PostgreSQL has padded these keys.
                (Some(KeyForm::Unpadded), Some(keys)) => {
                    Arc::new(StringArray::from_iter(keys.iter().map(|key| Some(key?.trim_end_matches(' ')))))
                }
                _ => Arc::clone(values),
            };
        }
        if self.sink.changelog.is_some() {
            columns.push(Arc::new(Int8Array::from(vec![kind; row_count])));
        }

        let input = RecordBatch::try_from_iter(columns.into_iter().map(|column| ("", column)))?;
        if kind == DELETE {
            self.buffer_changes(&input, |_| true)?;
        } else {
            self.write(&input)?;
        }
        self.flush()?;
        self.report_overflow()
    }
}
