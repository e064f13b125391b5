//! The JDBC sink.
//!
//! With a primary key, it upserts the last change of each key. Upserts are idempotent, so replay after a
//! crash creates no duplicates. Without a primary key, it appends rows.

mod rejection;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::{AsArray, Int8Array, RecordBatch};
use arrow::datatypes::Int8Type;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::element::CheckpointId;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::sink::{Committable, Sink, SinkWriter};
use streamkeeper_dataflow::time::{Clock, Timestamp};
use streamkeeper_formats::codec::Encoder;
use streamkeeper_types::row_kind::UPDATE_BEFORE;
use streamkeeper_types::schema::Field;

use self::rejection::{Conflict, Rejection, delete_keys, is_rejection, isolate, write_changes};
use super::contents::create_staging;
use super::database::JdbcTable;
use super::dialect::{Change, JdbcWriteTarget, Rows, Session};
use super::pool::{ConnectionPool, Purpose};
use crate::api::bad_rows::{RowScreen, encode_rows};
use crate::api::table::{SinkRequest, TableDescriptor};
use crate::buffered_rows::BufferedRows;
use crate::db::DatabaseError;
use crate::flush_size::{FlushInterval, FlushSize};

/// The delay before the first retry. It grows linearly, so that the default number of retries takes as long
/// as in Flink.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Maximum number of bytes per flush.
const MAX_FLUSH_BYTES: usize = 16 << 20;

#[derive(Clone)]
pub(super) struct JdbcSink {
    database: JdbcTable,
    columns: Vec<Field>,
    keys: Vec<usize>,
    /// The indices of the columns to write. The other columns keep their current values, or get their
    /// defaults in new rows.
    written: Vec<usize>,
    /// The index of the row-kind column, if there is one.
    changelog: Option<usize>,
    max_rows: usize,
    interval: FlushInterval,
    retries: u32,
    target: JdbcWriteTarget,
    screen: RowScreen,
    is_resnapshot: bool,
}

impl JdbcSink {
    pub(super) fn new(
        database: JdbcTable,
        table: &TableDescriptor,
        request: &SinkRequest,
        (max_rows, interval, retries): (usize, FlushInterval, u32),
        is_resnapshot: bool,
    ) -> Self {
        let changelog = request.changelog.then_some(table.columns.len());
        let written: Vec<usize> =
            (0..table.columns.len()).filter(|at| !request.unnamed.contains(at)).collect();

        let names = |columns: &[usize]| {
            columns.iter().map(|at| database.dialect.quoted(&table.columns[*at].name)).collect()
        };
        let target = JdbcWriteTarget {
            name: database.table.clone(),
            columns: names(&written),
            keys: names(&table.primary_key),
        };

        let columns = table.columns.clone();
        let keys = table.primary_key.clone();
        Self {
            database,
            columns,
            keys,
            written,
            changelog,
            max_rows,
            interval,
            retries,
            target,
            screen: RowScreen::of_table(table, request),
            is_resnapshot,
        }
    }

    fn fields(&self, columns: &[usize]) -> Vec<Field> {
        columns.iter().map(|at| self.columns[*at].clone()).collect()
    }
}

impl Sink<RecordBatch> for JdbcSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        if self.keys.is_empty() {
            crate::at_least_once::warn_after_restart(context, "declare a PRIMARY KEY");
        }

        let is_staged = self.is_resnapshot && context.is_fresh_start();
        let pool = ConnectionPool::new(&self.database, context);
        let mut session = pool
            .session(if is_staged { Purpose::Staging } else { Purpose::Writing })
            .map_err(|e| self.database.operation_error("cannot connect", e))?;
        let stored = self.database.describe_target(&mut *session, &self.fields(&self.written))?;
        let mut staging = None;
        if is_staged {
            let created = create_staging(&*self.database.dialect, &mut *session, &self.target);
            staging = Some(created.map_err(|e| {
                self.database.operation_error("cannot create a temporary table for the resnapshot", e)
            })?);
        }

        Ok(Box::new(Writer {
            pool,
            session: Some(session),
            staging,
            row_encoder: self.database.dialect.encoder(&stored, &self.fields(&self.written)),
            key_encoder: self.database.dialect.encoder(&stored, &self.fields(&self.keys)),
            sink: self.clone(),
            appended_rows: Vec::new(),
            appended_row_count: 0,
            latest_changes: BTreeMap::new(),
            input: BufferedRows::default(),
            screen: self.screen.reporting_to(context.bad_rows()),
            conflicts: BTreeMap::new(),
            retry_conflicts_at: None,
            release_values_at: (context.parallelism > 1).then_some(Timestamp::MIN),
            deletes_rejected_keys: false,
            buffered_bytes: 0,
            clock: Arc::clone(&context.clock),
            flush_deadline: None,
            flush_size: FlushSize::new(),
        }))
    }
}

struct Writer {
    sink: JdbcSink,
    pool: ConnectionPool,
    /// The connection, or `None` if the next flush must reconnect.
    session: Option<Box<dyn Session>>,
    /// The staging table, which receives the rows of a resnapshot until the first barrier. It is temporary,
    /// so it is lost with the session.
    staging: Option<JdbcWriteTarget>,
    row_encoder: Box<dyn Encoder>,
    key_encoder: Box<dyn Encoder>,
    /// The buffered rows of a table without a key, encoded.
    appended_rows: Vec<u8>,
    appended_row_count: usize,
    /// The latest buffered change of each key: its number in `input`, and the new row or `None` for a deletion.
    latest_changes: BTreeMap<Vec<u8>, (u64, Option<Vec<u8>>)>,
    input: BufferedRows,
    screen: RowScreen,
    /// The latest change of each key that a unique or foreign key has rejected.
    conflicts: BTreeMap<Vec<u8>, Conflict>,
    retry_conflicts_at: Option<Timestamp>,
    /// When the unique values of conflicts may next be released to other subtasks. `None` if there are none.
    release_values_at: Option<Timestamp>,
    /// Whether the table's rows are being replaced, so that a rejected key must not retain its earlier row.
    deletes_rejected_keys: bool,
    buffered_bytes: usize,
    clock: Arc<dyn Clock>,
    /// When the buffered rows must be flushed.
    flush_deadline: Option<Timestamp>,
    flush_size: FlushSize,
}

impl Writer {
    /// Writes the buffered rows in one transaction. Transient failures are retried, unless that could
    /// duplicate rows without a key.
    fn flush(&mut self) -> OperatorResult<()> {
        self.flush_deadline = None;
        if self.appended_row_count == 0 && self.latest_changes.is_empty() {
            return Ok(());
        }

        let started = Instant::now();
        let mut attempt = 0;
        let rejections = loop {
            let failure = match self.write_all() {
                Ok(rejections) => break rejections,
                Err(failure) => failure,
            };
            if is_rejection(&failure) {
                let error = self.sink.database.operation_error("cannot write", failure);
                return Err(self.screen.bad_rows().with_remedy(error.of_bad_row()));
            }

            self.session = None;
            let may_retry = self.staging.is_none() && (failure.is_certain || !self.sink.keys.is_empty());
            let error = self.sink.database.operation_error("cannot write", failure);
            if !error.is_recoverable() || !may_retry || attempt >= self.sink.retries {
                return Err(error);
            }
            attempt += 1;
            tracing::warn!("{error}; retrying");
            streamkeeper_dataflow::interrupt::sleep(RETRY_DELAY * attempt)?;
        };
        self.report(rejections)?;

        self.flush_size.record(self.appended_row_count.max(self.latest_changes.len()), started.elapsed());
        self.input.clear();
        // Free the buffer, because a job may have many sinks that are mostly idle.
        self.appended_rows = Vec::new();
        self.latest_changes.clear();
        (self.appended_row_count, self.buffered_bytes) = (0, 0);
        Ok(())
    }

    fn write_all(&mut self) -> Result<Vec<Rejection>, DatabaseError> {
        let session = match &mut self.session {
            Some(session) => session,
            none => none.insert(self.pool.session(Purpose::Writing)?),
        };
        let target = self.staging.as_ref().unwrap_or(&self.sink.target);
        let mut changes: Vec<(u64, Change<'_>)> = self
            .latest_changes
            .iter()
            .map(|(key, (sequence, row))| (*sequence, Change { key, row: row.as_deref() }))
            .collect();
        changes.sort_unstable_by_key(|(sequence, _)| *sequence);

        let written = if self.sink.keys.is_empty() {
            session
                .write(target, Rows::Appends { lines: &self.appended_rows, count: self.appended_row_count })
        } else {
            write_changes(&mut **session, target, &changes)
        };
        let Err(failure) = written else { return Ok(Vec::new()) };
        if !is_rejection(&failure) || !self.screen.bad_rows().is_tolerant() {
            return Err(failure);
        }

        let lines = self.appended_rows.split_inclusive(|byte| *byte == b'\n');
        changes.extend((0..).zip(lines.map(|line| Change { key: &[], row: Some(line) })));
        // Some rows may be written before another failure.
        isolate(&mut **session, target, &changes, failure)
            .and_then(|rejections| {
                if self.deletes_rejected_keys {
                    delete_keys(&mut **session, target, &rejections)?;
                }
                Ok(rejections)
            })
            .map_err(|failure| DatabaseError { is_certain: false, ..failure })
    }

    fn row_kinds(&self, batch: &RecordBatch) -> Option<Int8Array> {
        self.sink.changelog.map(|at| batch.column(at).as_primitive::<Int8Type>().clone())
    }

    /// Buffers all rows, or none if any cannot be encoded.
    fn buffer(&mut self, batch: &RecordBatch) -> OperatorResult<()> {
        let written = batch.project(&self.sink.written)?;
        let mut ends = Vec::with_capacity(batch.num_rows());
        if self.sink.keys.is_empty() {
            encode_rows(&mut *self.row_encoder, &written, &mut self.appended_rows, &mut ends)?;
            self.input.push(batch);
            self.appended_row_count += batch.num_rows();
            self.buffered_bytes = self.appended_rows.len();
            return Ok(());
        }

        let line = |bytes: &[u8], ends: &[usize], row: usize| {
            let start = row.checked_sub(1).map_or(0, |before| ends[before] + 1);
            bytes[start..=ends[row]].to_vec()
        };
        let mut keys = Vec::new();
        let mut key_ends = Vec::new();
        encode_rows(&mut *self.key_encoder, &batch.project(&self.sink.keys)?, &mut keys, &mut key_ends)?;
        if !self.conflicts.is_empty() {
            for row in 0..batch.num_rows() {
                self.conflicts.remove(&line(&keys, &key_ends, row));
            }
        }

        let mut rows = Vec::new();
        encode_rows(&mut *self.row_encoder, &written, &mut rows, &mut ends)?;
        self.buffered_bytes += rows.len();

        let kinds = self.row_kinds(batch);
        for (row, number) in (0..batch.num_rows()).zip(self.input.push(batch)..) {
            let is_upsert = kinds.as_ref().is_none_or(|kinds| matches!(kinds.value(row), 0 | 2));
            let value = is_upsert.then(|| line(&rows, &ends, row));
            self.latest_changes.insert(line(&keys, &key_ends, row), (number, value));
        }
        Ok(())
    }
}

impl SinkWriter<RecordBatch> for Writer {
    fn write(&mut self, batch: RecordBatch) -> OperatorResult<()> {
        self.screen.clone().write(&batch, &mut |rows| self.buffer(rows))?;

        let kinds = self.row_kinds(&batch);
        let buffered = self.appended_row_count.max(self.latest_changes.len());
        // Delay the flush after an `UPDATE_BEFORE`: its `UPDATE_AFTER` may be in the next batch, and readers
        // should not see the row disappear in between.
        let is_within_update = kinds.is_some_and(|kinds| kinds.values().last() == Some(&UPDATE_BEFORE));
        let flush_size_factor = if is_within_update { 2 } else { 1 };
        let is_due = !self.sink.interval.is_zero() && buffered >= flush_size_factor * self.flush_size.rows();
        if is_due || buffered >= self.sink.max_rows.max(1) || self.buffered_bytes >= MAX_FLUSH_BYTES {
            return self.flush();
        }
        if !self.sink.interval.is_zero() {
            self.flush_deadline
                .get_or_insert(self.clock.now_ms() + self.flush_size.delay_ms(self.sink.interval));
        }
        Ok(())
    }

    fn prepare_commit(&mut self, _checkpoint: CheckpointId) -> OperatorResult<Vec<Committable>> {
        self.flush_with_conflicts()?;
        let bad_rows = self.screen.bad_rows();
        let is_declined = bad_rows.has_pending() && !bad_rows.has_dead_letters();
        // Publish the staged rows, then close the session, which drops the staging table.
        if !is_declined
            && let Some(staging) = self.staging.take()
            && let Some(mut session) = self.session.take()
        {
            self.publish(&mut *session, &staging.name)?;
        }
        Ok(Vec::new())
    }

    fn before_finish(&mut self) -> OperatorResult<()> {
        self.flush_with_conflicts()?;
        // Publishing can reject rows too.
        if self.screen.bad_rows().has_dead_letters()
            && let Some(staging) = self.staging.take()
            && let Some(mut session) = self.session.take()
        {
            self.publish(&mut *session, &staging.name)?;
        }
        Ok(())
    }

    fn next_processing_time(&self) -> Option<Timestamp> {
        self.flush_deadline.into_iter().chain(self.retry_conflicts_at).min()
    }

    fn on_processing_time(&mut self, now_ms: Timestamp) -> OperatorResult<()> {
        if self.retry_conflicts_at.is_some_and(|retry_at| retry_at <= now_ms) {
            self.flush_with_conflicts()
        } else if self.flush_deadline.is_some_and(|flush_deadline| flush_deadline <= now_ms) {
            self.flush()
        } else {
            Ok(())
        }
    }
}
