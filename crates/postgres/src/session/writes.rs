//! Executes writes to plain tables, and commits them with their transaction.
//!
//! Invariant: writes are never committed partially, and never in violation of the transaction's modes
//! (read-only, isolation level). A write that cannot meet these guarantees is rejected.

use arrow::array::RecordBatch;
use pgwire::messages::PgWireFrontendMessage as Frontend;
use pgwire::messages::copy::CopyInResponse;
use sqlparser::ast::{Ident, ObjectName};
use streamkeeper_diagnostics::CodedError;
use streamkeeper_diagnostics::sql_state::SqlState;
use streamkeeper_pg_catalog::Error;
use streamkeeper_queryable::writes::TableHost;
use streamkeeper_sql::session::{CopyError, PlannedWrite, Transaction as Writes, WriteOutcome};
use streamkeeper_sql_expr::expr::clock;

use super::{Continuation, ExecuteOutcome, Portal, Session, column_types, result_type_changed_error};
use crate::copy::{CopyDecoder, CopyFormat, DecodedBatch, error_at_line};
use crate::engine::Role;
use crate::error::{Result, error, of_coded, of_sql, unsupported};
use crate::rows::{Failure, Rows};
use crate::settings::IMPLICIT_FLUSH;
use crate::template::Template;
use crate::values::type_of;
use crate::wire::{IncomingMessage, MessageStream};

/// Maximum size of a `CopyData` message.
const MAX_COPY_MESSAGE_BYTES: usize = 16 << 20;

fn write_error(cause: impl Into<CodedError>) -> Error {
    of_coded("22000", cause)
}

fn flush_error(cause: CodedError) -> CodedError {
    cause.map_message(|reason| format!("the changes are committed, but {reason}"))
}

pub(super) fn is_on(value: Option<&str>) -> bool {
    value.is_some_and(|value| {
        ["on", "true", "t", "yes", "y", "1"].iter().any(|word| value.eq_ignore_ascii_case(word))
    })
}

impl Session {
    /// Calls `work` with the uncommitted writes, and makes the result visible to the session's later
    /// statements.
    fn with_writes<T>(
        &mut self,
        work: impl FnOnce(&mut Writes, &dyn TableHost) -> Result<T, CodedError>,
    ) -> Result<T, CodedError> {
        let interrupt = &self.client.interrupt;
        let check = || interrupt.check().map_err(|cause| SqlState::QueryCanceled.error(cause.message));
        let result = match self.engine.table_host(&check) {
            Some(host) => self.engine.session().renew_locks().and_then(|()| work(&mut self.writes, &*host)),
            None => Err(SqlState::FeatureNotSupported.error("this server has no tables without a connector")),
        };
        self.engine.session().read_within(&self.writes);
        result
    }

    fn commit_writes(&mut self) -> Result<()> {
        if !self.writes.is_open() {
            return Ok(());
        }
        if let Err(denial) = self.client.interrupt.require_role(Role::Operate) {
            self.discard_writes();
            return Err(denial);
        }

        let flushes = is_on(self.settings.get(IMPLICIT_FLUSH));
        let commit = |writes: &mut Writes, host: &dyn TableHost| {
            writes.commit(host)?;
            let flushed = if flushes { host.flush() } else { Ok(()) };
            flushed.map_err(flush_error)
        };
        self.with_writes(commit).map_err(write_error)
    }

    pub(super) fn discard_writes(&mut self) {
        self.writes = Writes::default();
        self.engine.session().read_within(&self.writes);
    }

    /// Commits the writes and the staged DDL, and returns the notices for the user. After an error, the caller must
    /// roll back.
    pub(super) fn commit(&mut self) -> Result<Vec<String>> {
        if let Some(ddl) = self.engine.staged_ddl() {
            ddl.validate()?;
        }
        // The writes come first, because they may hold the only other copy of a dropped table's rows.
        self.commit_writes()?;

        let Some(ddl) = self.engine.staged_ddl() else { return Ok(Vec::new()) };
        self.generation += 1;
        let interrupt = &self.client.interrupt;
        let notices =
            ddl.commit(&|| interrupt.check().map_err(|cause| SqlState::QueryCanceled.error(cause.message)))?;

        if is_on(self.settings.get(IMPLICIT_FLUSH)) {
            let flushed = self.with_writes(|_, host| host.flush());
            flushed.map_err(|reason| write_error(flush_error(reason)))?;
        }
        Ok(notices)
    }

    pub(super) fn roll_back_ddl(&mut self, savepoint: usize) {
        if let Some(ddl) = self.engine.staged_ddl() {
            ddl.roll_back_to(savepoint);
            self.generation += 1;
        }
    }

    /// Copies the rows of the tables that the last statement has altered or renamed.
    pub(super) fn copy_altered_rows(&mut self) -> Result<()> {
        if !self.engine.session().has_pending_copies() {
            return Ok(());
        }
        let interrupt = &self.client.interrupt;
        let _permit = self.shared.admission.queries.acquire(interrupt)?;
        let check = || interrupt.check().map_err(|cause| SqlState::QueryCanceled.error(cause.message));
        let host = self.engine.table_host(&check).ok_or_else(|| unsupported("ALTER TABLE on this server"))?;
        self.engine.session().copy_altered_rows(&mut self.writes, &*host).map_err(|cause| of_sql(&cause))
    }

    /// Locks the tables that the last statement has dropped in a transaction.
    pub(super) fn lock_dropped_tables(&mut self) -> Result<()> {
        if !self.engine.session().has_pending_locks() {
            return Ok(());
        }
        let interrupt = &self.client.interrupt;
        let check = || interrupt.check().map_err(|cause| SqlState::QueryCanceled.error(cause.message));
        let host = self.engine.table_host(&check).ok_or_else(|| unsupported("DROP TABLE on this server"))?;
        self.engine.session().lock_dropped_tables(&mut self.writes, &*host).map_err(write_error)
    }

    /// Discards the uncommitted writes if their table was dropped, so that they cannot reach its successor.
    pub(super) fn discard_writes_to_dropped_table(&mut self) {
        if !self.engine.session().discard_writes_to_dropped_tables(&mut self.writes) {
            return;
        }
        for (_, savepoint) in &mut self.transaction.savepoints {
            savepoint.write_revision = savepoint.write_revision.filter(|revision| *revision == 0);
        }
    }

    /// Records that a rollback cannot undo the last statement, unless that statement was staged.
    pub(super) fn note_if_irreversible(&mut self) {
        let is_staged = self.engine.staged_ddl().is_some_and(|ddl| ddl.includes_last_statement());
        let has_later_statements = self.transaction.is_block || self.continuation != Continuation::None;
        self.transaction.has_irreversible_changes |= has_later_statements && !is_staged;
    }

    pub(super) fn is_read_only(&self) -> bool {
        let is_default_read_only = || is_on(self.settings.get("default_transaction_read_only"));
        self.transaction.modes.is_read_only.unwrap_or_else(is_default_read_only)
    }

    fn check_isolation_allows_write(&self) -> Result<()> {
        debug_assert!(!self.is_read_only(), "a write is classified as one");
        let default_level =
            self.settings.get("default_transaction_isolation").unwrap_or_default().to_lowercase();
        let needs_snapshot =
            self.transaction.modes.needs_snapshot.unwrap_or(!default_level.starts_with("read"));
        if needs_snapshot && self.transaction.is_block {
            return Err(unsupported("a write in a REPEATABLE READ or SERIALIZABLE transaction block"));
        }
        Ok(())
    }

    /// Runs a write that the engine has planned, and returns its command tag.
    pub(super) fn execute_write(&mut self, write: PlannedWrite) -> Result<String> {
        self.execute_write_with_rows(write).map(|(tag, _)| tag)
    }

    /// Runs a write with a `RETURNING` clause, and stores its rows and its command tag in the portal.
    pub(super) fn start_returning(&mut self, portal: &mut Portal, template: &Template) -> Result<()> {
        let mut notices = Vec::new();
        let mut write = self.bind_cached_write(portal)?;
        if write.is_none() {
            notices = self.run_statement(&template.substitute_parameters(&portal.parameters)?)?.notes;
            write = self.engine.take_write();
        }
        let write = write.ok_or_else(result_type_changed_error)?;

        let fields = write.result_fields().unwrap_or_default().to_vec();
        let types = fields.iter().map(|field| type_of(&field.data_type.kind));
        if !types.eq(column_types(portal.statement.columns.as_deref())) {
            let rejection = result_type_changed_error();
            return self.engine.finish_write(None, Some(&rejection)).and(Err(rejection));
        }

        let (tag, returned) = self.execute_write_with_rows(write)?;
        portal.rows.insert(Rows::from_batches(fields, returned)).notices = notices;
        portal.write_tag = Some(tag);
        Ok(())
    }

    fn execute_write_with_rows(&mut self, write: PlannedWrite) -> Result<(String, Vec<RecordBatch>)> {
        let verb = write.verb();
        let creates_table = write.created_table();
        let rows = self.run_write(write);

        let failure = rows.as_ref().err();
        let outcome = self.engine.finish_write(creates_table.as_ref(), failure).and(rows)?;
        let rows = outcome.row_count;
        let tag = match verb {
            _ if creates_table.is_some() => format!("SELECT {rows}"),
            "INSERT" => format!("INSERT 0 {rows}"),
            "UPDATE" | "DELETE" => format!("{verb} {rows}"),
            "TRUNCATE" => "TRUNCATE TABLE".to_owned(),
            _ => verb.to_owned(),
        };
        Ok((tag, outcome.returned))
    }

    fn run_write(&mut self, write: PlannedWrite) -> Result<WriteOutcome> {
        if !write.is_flush() {
            self.check_isolation_allows_write()?;
        }
        let _permit = if write.has_query() {
            Some(self.shared.admission.queries.acquire(&self.client.interrupt)?)
        } else {
            None
        };

        // The rows of CREATE TABLE … AS belong to the DDL, and are committed or staged with it.
        let result = if write.created_table().is_some() {
            self.note_if_irreversible();
            self.with_writes(|_, host| write.run(host))
                .map(|row_count| WriteOutcome { row_count, returned: Vec::new() })
        } else {
            let checks_keys = self.transaction.is_block || self.continuation == Continuation::Certain;
            // A cached plan reads this thread's clock.
            let _clock = clock::freeze_at(self.transaction_start_ms());
            self.with_writes(|writes, host| writes.execute(write, host, checks_keys))
        };
        result.map_err(write_error)
    }

    /// Executes `COPY … FROM STDIN`.
    pub(super) fn copy_from(
        &mut self,
        table: &ObjectName,
        columns: &[Ident],
        format: &CopyFormat,
        wire: &mut MessageStream,
    ) -> Result<ExecuteOutcome, Failure> {
        let planner_permit = self.shared.admission.planners.acquire(&self.client.interrupt)?;
        let (write, fields) = self.engine.plan_copy(table, columns)?;
        drop(planner_permit);
        if let Err(rejection) = self.check_isolation_allows_write() {
            self.engine.finish_write(None, Some(&rejection))?;
            return Err(rejection.into());
        }

        let is_binary = format.is_binary();
        wire.put(&CopyInResponse::new(
            is_binary.into(),
            fields.len() as i16,
            vec![is_binary.into(); fields.len()],
        ))?;
        wire.send()?;

        let columns = fields.into_iter().map(|field| (field.name, type_of(&field.data_type.kind))).collect();
        let decoder = CopyDecoder::new(format.clone(), columns).with_client_encoding(wire.encoding);
        let copied = self.receive_rows(&write, decoder, wire);
        self.engine.session().read_within(&self.writes);

        let lost = error("08006", "connection to client lost");
        let failure = copied.as_ref().err().map(|failure| match failure {
            Failure::Statement(cause) => cause,
            Failure::Connection(_) => &lost,
        });
        self.engine.finish_write(None, failure)?;
        Ok(ExecuteOutcome::Complete(format!("COPY {}", copied?)))
    }

    fn receive_rows(
        &mut self,
        write: &PlannedWrite,
        mut decoder: CopyDecoder,
        wire: &mut MessageStream,
    ) -> Result<u64, Failure> {
        let mut rows = 0;
        loop {
            let batches = match wire.receive(MAX_COPY_MESSAGE_BYTES)? {
                IncomingMessage::Message(Frontend::CopyData(message)) => decoder.push(&message.data)?,
                IncomingMessage::Message(Frontend::CopyDone(_)) => {
                    rows += self.insert_batches(write, decoder.finish()?)?;
                    self.with_writes(|writes, host| writes.finish_copy(write, host)).map_err(write_error)?;
                    return Ok(rows);
                }
                IncomingMessage::Message(Frontend::CopyFail(failure)) => {
                    return Err(error("57014", format!("COPY from stdin failed: {}", failure.message)).into());
                }
                // Ignore Flush and Sync, which an extended-protocol client sends before it learns that the
                // statement is a COPY.
                IncomingMessage::Message(Frontend::Flush(_) | Frontend::Sync(_)) => continue,
                IncomingMessage::Message(_) => {
                    return Err(error("08P01", "unexpected message during COPY from stdin").into());
                }
                IncomingMessage::Rejected(_, rejection) => return Err(rejection.into()),
            };
            rows += self.insert_batches(write, batches)?;
        }
    }

    fn insert_batches(&mut self, write: &PlannedWrite, batches: Vec<DecodedBatch>) -> Result<u64> {
        let mut rows = 0;
        for DecodedBatch { texts, line_numbers: lines } in batches {
            self.client.interrupt.check()?;
            let copied = self.with_writes(|writes, host| Ok(writes.copy(write, &texts, host)));
            copied.map_err(write_error)?.map_err(|CopyError { row, cause }| {
                match row.and_then(|row| lines.get(row)) {
                    Some(line) => error_at_line(*line, write_error(cause)),
                    None => write_error(cause),
                }
            })?;
            rows += lines.len() as u64;
        }
        Ok(rows)
    }
}
