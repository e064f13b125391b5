//! A planned statement that writes to a plain table.

use std::sync::Arc;

use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_sql_expr::expr::postgres::shown_in_postgres;
use streamkeeper_types::schema::Field;
use streamkeeper_types::zone::Zone;

use super::change::{Change, WriteOutcome};
use super::input::Rows;
use super::{CreatedTable, TableHost, Transaction, table_name};
use crate::local_tables::TableKey;
use crate::session::StatementResult;

/// A planned statement that writes to a plain table, or a FLUSH.
pub struct PlannedWrite {
    /// `None` for a FLUSH.
    pub(super) change: Option<Arc<Change>>,
    pub(super) rows: Rows,
    creates_table: bool,
}

impl PlannedWrite {
    pub(super) const FLUSH: Self = Self { change: None, rows: Rows::None, creates_table: false };

    pub(super) fn new(change: Arc<Change>, rows: Rows) -> Self {
        Self { change: Some(change), rows, creates_table: false }
    }

    /// The target table, or `None` for a FLUSH.
    pub(super) fn table(&self) -> Option<&TableKey> {
        self.change.as_ref().map(|change| &change.target().key)
    }

    pub(super) fn set_creates_table(&mut self, creates_table: bool) {
        self.creates_table = creates_table;
    }

    /// The table of a `CREATE TABLE … AS`, which must be dropped if the write fails.
    pub fn created_table(&self) -> Option<CreatedTable> {
        if self.creates_table { self.table().cloned().map(CreatedTable) } else { None }
    }

    /// The columns of the statement's `RETURNING` clause, if it has one.
    pub fn result_fields(&self) -> Option<&[Field]> {
        self.change.as_ref()?.returning.as_ref().map(|(fields, _)| &fields[..])
    }

    pub fn is_flush(&self) -> bool {
        self.change.is_none()
    }

    /// Whether the write runs a job.
    pub fn has_query(&self) -> bool {
        matches!(self.rows, Rows::Query(_))
    }

    /// The statement's keyword: `INSERT`, `UPDATE`, `DELETE`, `TRUNCATE` or `FLUSH`.
    pub fn verb(&self) -> &'static str {
        match self.change.as_ref().map(|change| (change.deleted.is_some(), change.inserted.is_some())) {
            Some((false, true)) => "INSERT",
            Some((true, true)) => "UPDATE",
            Some((true, false)) => "DELETE",
            Some((false, false)) => "TRUNCATE",
            None => "FLUSH",
        }
    }

    /// The verb and the table, such as `UPDATE shop.stock`.
    pub fn summary(&self) -> String {
        self.table().map_or(self.verb().to_owned(), |key| format!("{} {}", self.verb(), table_name(key)))
    }

    /// Runs the statement as a transaction of its own, and returns the number of affected rows.
    ///
    /// # Errors
    /// When the statement fails. It has then changed nothing, unless the SQLSTATE is 40003
    /// (`statement_completion_unknown`).
    pub fn run(self, host: &dyn TableHost) -> Result<u64, CodedError> {
        if self.result_fields().is_some() {
            let message = "on a cluster, RETURNING is supported only on the PostgreSQL port";
            return Err(SqlState::FeatureNotSupported.error(message));
        }
        self.run_and_commit(host).map(|outcome| outcome.row_count)
    }

    fn run_and_commit(self, host: &dyn TableHost) -> Result<WriteOutcome, CodedError> {
        let mut transaction = Transaction::default();
        let outcome = transaction.execute(self, host, false)?;
        transaction.commit(host).map(|()| outcome)
    }

    /// Like [`Self::run`], and returns the summary or the rows for the user.
    pub(super) fn run_for_result(
        self,
        host: &dyn TableHost,
        zone: Zone,
    ) -> Result<StatementResult, CodedError> {
        let verb = self.verb();
        let Some(fields) = self.result_fields().map(<[Field]>::to_vec) else {
            return Ok(StatementResult::Ok(write_summary(verb, self.run(host)?)));
        };

        let mut rows = Vec::new();
        for batch in self.run_and_commit(host)?.returned {
            for row in 0..batch.num_rows() {
                let values = batch
                    .columns()
                    .iter()
                    .zip(&fields)
                    .map(|(column, field)| shown_in_postgres(column, &field.data_type, row, zone));
                rows.push(values.map(|value| value.unwrap_or_else(|| "<NULL>".to_owned())).collect());
            }
        }
        Ok(StatementResult::Table { columns: fields.into_iter().map(|field| field.name).collect(), rows })
    }
}

/// The message for a completed write, such as `2 rows updated`.
pub fn write_summary(verb: &str, rows: u64) -> String {
    let participle = match verb {
        "INSERT" => "inserted",
        "UPDATE" => "updated",
        "DELETE" => "deleted",
        _ => return "OK".to_owned(),
    };
    format!("{rows} {} {participle}", if rows == 1 { "row" } else { "rows" })
}
