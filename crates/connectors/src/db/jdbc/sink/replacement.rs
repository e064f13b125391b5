//! Replaces the rows of a table with the staged rows of a resnapshot.
//!
//! One transaction does this, unless the table's constraints reject it, or it could cascade to a related table.
//! The rows then become ordinary changes, which can wait for other rows and tables. That is not atomic, but a
//! crash repeats the whole replacement.

use std::sync::Arc;

use arrow::array::{ArrayRef, Int8Array, RecordBatch, new_null_array};
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_types::row_kind::{DELETE, INSERT};

use super::super::contents::{merge_statements, unstaged_rows_sql};
use super::super::dialect::JdbcWriteTarget;
use super::super::target::ForeignKey;
use super::connection::SinkConnection;
use super::parking::Parking;
use super::rejection::{is_conflict, is_rejection};
use super::table_writer::TableWriter;
use crate::db::DatabaseError;

/// A temporary table without the target's constraints. It is lost with its connection.
pub(super) struct Staging {
    pub(super) table: JdbcWriteTarget,
    pub(super) connection: SinkConnection,
}

impl TableWriter {
    /// Publishes the staged rows, if there are any. Only the subtask's own thread may call it.
    pub(super) fn publish(&mut self) -> OperatorResult<()> {
        let Some(staging) = self.staging.take() else { return Ok(()) };
        let target = &self.sink.target;
        let unstaged = unstaged_rows_sql(target, &staging.table.name);
        let delete = vec![format!("DELETE FROM {unstaged}")];
        let merge = merge_statements(&*self.sink.database.dialect, target, &staging.table.name);
        // Only ordinary deletes wait for the rows to which they would cascade.
        let can_cascade = self.relations.referrers.iter().any(ForeignKey::cascades);
        if !can_cascade && self.try_execute(&staging, &[delete.as_slice(), &merge].concat())? {
            return Ok(());
        }

        // Rows may have swapped unique values.
        let delete_all = [format!("DELETE FROM {}", target.name)];
        if self.can_reinsert_rows()?
            && self.try_execute(&staging, &[delete_all.as_slice(), &merge].concat())?
        {
            return Ok(());
        }

        if target.keys.is_empty() {
            let deleted = staging.connection.shared.run(|session| session.execute_atomically(&delete));
            deleted.map_err(|failure| self.replacement_error(failure))?;
        } else if can_cascade || !self.try_execute(&staging, &delete)? {
            self.write_rows_of(&staging, &unstaged, DELETE)?;
            if self.try_execute(&staging, &merge)? {
                return Ok(());
            }
        }

        self.is_replacing = true;
        self.write_rows_of(&staging, &staging.table.name, INSERT)?;
        self.is_replacing = false;
        Ok(())
    }

    fn replacement_error(&self, failure: DatabaseError) -> OperatorError {
        self.sink.database.operation_error("cannot replace the table's rows", failure)
    }

    /// Runs statements in one transaction. Returns false after a rejection that ordinary changes can overcome.
    fn try_execute(&self, staging: &Staging, statements: &[String]) -> OperatorResult<bool> {
        let bad_rows = self.screen.bad_rows();
        match staging.connection.shared.run(|session| session.execute_atomically(statements)) {
            Ok(()) => Ok(true),
            Err(failure) if !is_rejection(&failure) => Err(self.replacement_error(failure)),
            Err(failure) if is_conflict(&failure) && !self.sink.keys.is_empty() => Ok(false),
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
            columns[*index] = Arc::clone(values);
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
