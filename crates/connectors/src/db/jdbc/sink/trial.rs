//! Finds the rows that a table would reject, by writing them to a temporary copy of its definition.
//!
//! The copy has the table's types and the constraints on single rows. It has no keys and no triggers.

use std::ops::ControlFlow;

use arrow::array::RecordBatch;
use streamkeeper_connector_api::bad_rows::encode_rows;
use streamkeeper_connector_api::contents::RejectionVisitor;
use streamkeeper_connector_api::table::{SinkRequest, TableDescriptor};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_formats::codec::Encoder;

use super::super::database::JdbcTable;
use super::super::dialect::{JdbcWriteTarget, Rows, Session};
use super::rejection::is_rejection;

/// The temporary table lasts as long as the trial's own session.
const TRIAL_TABLE: &str = "streamkeeper_trial";

pub(in crate::db::jdbc) struct Trial<'a> {
    database: &'a JdbcTable,
    session: Box<dyn Session>,
    copy: JdbcWriteTarget,
    /// The indices of the columns that the INSERT writes.
    written: Vec<usize>,
    encoder: Box<dyn Encoder>,
}

impl<'a> Trial<'a> {
    pub(in crate::db::jdbc) fn open(
        database: &'a JdbcTable,
        table: &TableDescriptor,
        request: &SinkRequest,
    ) -> OperatorResult<Self> {
        let dialect = &database.dialect;
        let written = Vec::from_iter((0..table.columns.len()).filter(|at| !request.unnamed.contains(at)));
        let fields = Vec::from_iter(written.iter().map(|at| table.columns[*at].clone()));

        let mut session = database
            .connect_to_write()
            .map_err(|failure| database.operation_error("cannot connect", failure))?;
        let key = Vec::from_iter(table.primary_key.iter().map(|at| table.columns[*at].clone()));
        let stored = database.describe_target(&mut *session, &fields, &key)?;
        let target = JdbcWriteTarget {
            name: database.table.clone(),
            columns: fields.iter().map(|field| dialect.quoted(&field.name)).collect(),
            ..JdbcWriteTarget::default()
        };
        for statement in dialect.create_trial_sql(TRIAL_TABLE, &target, &stored) {
            let created = session.execute(&statement);
            created
                .map_err(|failure| database.operation_error("cannot create a temporary table", failure))?;
        }

        let copy = JdbcWriteTarget { name: TRIAL_TABLE.to_owned(), ..target };
        Ok(Self { database, session, copy, written, encoder: dialect.encoder(&stored, &fields) })
    }

    /// Visits the rejected ones of the `rows`, which it finds by bisection.
    pub(in crate::db::jdbc) fn check(
        &mut self,
        rows: &RecordBatch,
        visit: RejectionVisitor<'_>,
    ) -> OperatorResult<ControlFlow<()>> {
        let Some(error) = self.write(rows)? else { return Ok(ControlFlow::Continue(())) };
        let half = rows.num_rows() / 2;
        if half == 0 {
            return Ok(visit(rows, &error));
        }
        if self.check(&rows.slice(0, half), visit)?.is_break() {
            return Ok(ControlFlow::Break(()));
        }
        self.check(&rows.slice(half, rows.num_rows() - half), visit)
    }

    /// Writes rows to the copy. Returns the error if it rejects any of them.
    fn write(&mut self, rows: &RecordBatch) -> OperatorResult<Option<String>> {
        let mut lines = Vec::new();
        match encode_rows(&mut *self.encoder, &rows.project(&self.written)?, &mut lines, &mut Vec::new()) {
            Err(error) if error.is_bad_row() => return Ok(Some(error.to_string())),
            encoded => encoded?,
        }

        let database = self.database;
        let failed = |failure| database.operation_error("cannot write to a temporary table", failure);
        match self.session.write(&self.copy, Rows::Appends { lines: &lines, count: rows.num_rows() }) {
            Ok(()) => Ok(None),
            Err(failure) if is_rejection(&failure) => {
                self.session.roll_back().map_err(failed)?;
                Ok(Some(failure.message.replace(TRIAL_TABLE, &database.table.replace(['"', '`'], ""))))
            }
            Err(failure) => Err(failed(failure)),
        }
    }
}
