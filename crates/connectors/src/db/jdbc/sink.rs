//! The JDBC sink.
//!
//! With a primary key, it upserts the last change of each key. Upserts are idempotent, so replay after a
//! crash creates no duplicates. Without a primary key, it appends rows. In a job with checkpoints, they wait
//! in a pending table until their checkpoint is complete.
//!
//! Buffers, subtasks and replays reorder the changes of different keys. A change that a unique or foreign key
//! rejects therefore *waits* until the other rows have changed too.
//!
//! Invariant: while any related table has input, no foreign key's action changes a row of a table that the
//! job writes, unless `sink.related-tables.cascade` permits it.
//!
//! A change that would cascade waits like one that `RESTRICT` rejects, and no checkpoint completes meanwhile.
//! So each key ends with its latest change or the job fails, however the tables lag, replay or are
//! distributed.
//!
//! - `subtask`: when to flush, retry and give up; `boundary`: the same at barriers
//! - `registry`, `group`: the subtasks whose changes can conflict
//! - `table_writer`: buffered changes; `waiting`: waiting changes; `replacement`: resnapshots
//! - `pending_table`, `pending_writer`, `committer`: exactly-once appends
//! - `trial`: finds the rows of a backfill that the table would reject
//! - `rejection`: finds the rejected changes; `cycles`, `parking`: changes that wait for each other
//! - `relations`: the foreign keys between the job's tables; `cascades`: their actions at the end of the input
//! - `replica`: the columns and triggers of a table that is written as a replica
//! - `inspection`: the checks at startup; `statements`: SQL for single rows; `connection`: retries

mod boundary;
mod cascades;
mod committer;
mod connection;
mod cycles;
mod group;
mod inspection;
mod parking;
mod pending_table;
mod pending_writer;
mod registry;
mod rejection;
mod relations;
mod replacement;
mod replica;
mod statements;
mod subtask;
mod table_writer;
mod trial;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_connector_api::bad_rows::RowScreen;
use streamkeeper_connector_api::table::{SinkRequest, TableDescriptor};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::cleanup::Cleanup;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::api::sink::{Committer, Sink, SinkWriter};
use streamkeeper_dataflow::base::fencing::FencingToken;
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use self::committer::JdbcCommitter;
use self::connection::SinkConnection;
use self::inspection::Inspection;
use self::pending_writer::PendingWriter;
use self::registry::Registry;
pub(super) use self::relations::{CASCADE, LAG_TIMEOUT, ON_TIMEOUT, RELATED_TABLES};
use self::relations::{Cascade, TableList};
use self::replacement::Staging;
use self::subtask::SubtaskWriter;
use self::table_writer::{Buffer, TableWriter};
pub(super) use self::trial::Trial;
use super::contents::create_staging;
use super::database::JdbcTable;
use super::dialect::JdbcWriteTarget;
use super::fence::{Fence, SinkIdentity};
use super::pool::{ConnectionPool, Purpose};
use crate::flush_size::{FlushInterval, FlushSize};

pub(super) const DELIVERY_GUARANTEE: &str = "sink.delivery-guarantee";

#[derive(Clone)]
pub(super) struct JdbcSink {
    database: JdbcTable,
    uid: String,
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
    /// The value of `table-name`.
    declared_name: String,
    /// `None` in a job of an older plan version.
    related_tables: Option<TableList>,
    lag_timeout: Duration,
    /// Whether a change that has waited too long for related tables is a bad row. Otherwise it fails the job.
    is_timeout_bad_row: bool,
    cascade: Cascade,
    target: JdbcWriteTarget,
    screen: RowScreen,
    is_resnapshot: bool,
    /// Set if the sink appends exactly once.
    committer: Option<Arc<JdbcCommitter>>,
}

impl JdbcSink {
    pub(super) fn new(
        database: JdbcTable,
        table: &TableDescriptor,
        request: &SinkRequest,
        options: &Options<'_>,
        is_resnapshot: bool,
    ) -> Result<Self, ConnectorError> {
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
            bytewise_sql: database.dialect.target_dialect().bytewise_sql(),
            overrides_identity: database.dialect.overrides_identity(),
            ..JdbcWriteTarget::default()
        };

        let cascade = match options.get(CASCADE).map(str::to_ascii_uppercase).as_deref() {
            None | Some("NONE") => Cascade::None,
            Some("UPDATES") => Cascade::Updates,
            Some("ALL") => Cascade::All,
            Some(other) => return Err(options.invalid(CASCADE, other, "NONE, UPDATES or ALL")),
        };
        let is_timeout_bad_row = match options.get(ON_TIMEOUT).map(str::to_ascii_uppercase).as_deref() {
            None | Some("FAIL") => false,
            Some("BAD-ROW") => true,
            Some(other) => return Err(options.invalid(ON_TIMEOUT, other, "FAIL or BAD-ROW")),
        };

        let guarantee = options.get(DELIVERY_GUARANTEE);
        let is_exactly_once = match guarantee.map(str::to_ascii_lowercase).as_deref() {
            None => request.commit_interval.is_some(),
            Some("exactly-once") => true,
            Some("at-least-once") => false,
            Some(other) => {
                return Err(options.invalid(DELIVERY_GUARANTEE, other, "exactly-once or at-least-once"));
            }
        };
        let declared_name = options.required("table-name")?;
        let retries = options.number("sink.max-retries")?.unwrap_or(3);
        // Upserts are idempotent, so they need no commit.
        let committer = (is_exactly_once && table.primary_key.is_empty())
            .then(|| Arc::new(JdbcCommitter::new(&database, declared_name, &request.uid, retries)));

        let columns = table.columns.clone();
        let keys = table.primary_key.clone();
        Ok(Self {
            database,
            uid: request.uid.clone(),
            columns,
            keys,
            written,
            changelog,
            max_rows: options.number("sink.buffer-flush.max-rows")?.unwrap_or(5000),
            interval: FlushInterval::from_option(options, "sink.buffer-flush.interval")?,
            retries,
            declared_name: declared_name.to_owned(),
            related_tables: options.get(RELATED_TABLES).map(TableList::new),
            lag_timeout: options.duration(LAG_TIMEOUT, Duration::from_secs(60))?,
            is_timeout_bad_row,
            cascade,
            target,
            screen: RowScreen::of_table(table, request),
            is_resnapshot,
            committer,
        })
    }

    fn fields(&self, columns: &[usize]) -> Vec<Field> {
        columns.iter().map(|at| self.columns[*at].clone()).collect()
    }

    fn identity(&self, token: &FencingToken) -> SinkIdentity {
        SinkIdentity::new(token, &self.database.dialect.fenced_name(&self.database.table), &self.uid)
    }

    fn connect(&self, context: &OperatorContext, purpose: Purpose) -> OperatorResult<SinkConnection> {
        let shared = ConnectionPool::new(&self.database, context).connect(purpose);
        Ok(SinkConnection {
            database: self.database.clone(),
            shared: shared.map_err(|failure| self.database.operation_error("cannot connect", failure))?,
            fences: vec![Fence::new(self.identity(&context.token), context.lease.clone())],
            max_retries: if purpose == Purpose::Staging { 0 } else { self.retries },
            is_idempotent: !self.keys.is_empty(),
        })
    }

    fn create_staging(&self, context: &OperatorContext) -> OperatorResult<Staging> {
        let connection = self.connect(context, Purpose::Staging)?;
        let created =
            connection.run(|session| create_staging(&*self.database.dialect, session, &self.target));
        let table = created.map_err(|failure| {
            self.database.operation_error("cannot create a temporary table for the resnapshot", failure)
        })?;
        Ok(Staging { table, connection })
    }

    fn open_writer(
        &self,
        context: &OperatorContext,
        connection: SinkConnection,
    ) -> OperatorResult<SubtaskWriter> {
        if self.keys.is_empty() && self.committer.is_none() {
            crate::at_least_once::warn_after_restart(
                context,
                "set 'sink.delivery-guarantee' = 'exactly-once'",
            );
        }

        let written_fields = self.fields(&self.written);
        let key_fields = self.fields(&self.keys);
        let stored = connection
            .read(|session| self.database.describe_target(session, &written_fields, &key_fields))?;

        let is_staged = self.is_resnapshot && context.is_fresh_start();
        let mut registry = Registry::of_job(&context.lineage, &self.database.connection_settings);
        let inspection = self.inspect(&connection, &stored, &registry, is_staged)?;
        let mut pending = None;
        if let Some(committer) = &self.committer {
            self.check_exactly_once(&inspection)?;
            pending = Some(PendingWriter::open(Arc::clone(committer), &connection, &self.target, context)?);
        }

        let Inspection { name, checked, view, relations, collated_keys, .. } = inspection;
        // Appended rows wait only for related tables.
        if self.keys.is_empty() && relations.neighbors.is_empty() {
            registry = Arc::default();
        }

        let mut sink = self.clone();
        sink.target.collated_keys = collated_keys;
        sink.target.has_other_unique_keys =
            checked.as_ref().is_some_and(|checked| !checked.other_keys.is_empty());
        let staging = if is_staged { Some(sink.create_staging(context)?) } else { None };

        let writer = TableWriter {
            sink,
            name,
            checked: checked.map(Arc::new),
            view,
            connection,
            relations,
            staging,
            pending,
            row_encoder: self.database.dialect.encoder(&stored, &written_fields),
            key_encoder: self.database.dialect.encoder(&stored, &key_fields),
            stored,
            screen: self.screen.reporting_to(context.bad_rows()),
            buffer: Buffer::default(),
            flush_size: FlushSize::new(),
            waiting: BTreeMap::new(),
            next_append_id: 0,
            resolved_at: Instant::now(),
            is_contended: false,
            is_replacing: false,
        };
        Ok(SubtaskWriter::new(writer, registry, context))
    }
}

impl Sink<RecordBatch> for JdbcSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        let connection = self.connect(context, Purpose::Writing)?;
        // Each change of a replaced task was in the undo log while its lease was held. So the log may be read first.
        let identity = self.identity(&context.token);
        SinkConnection { is_idempotent: true, ..connection.clone() }
            .write(|session| identity.end_replaced_sessions(session))?;

        if !self.database.is_replica {
            return Ok(Box::new(self.open_writer(context, connection)?));
        }
        self.reject_triggers(&connection)?;
        Ok(Box::new(self.without_generated_columns(&connection)?.open_writer(context, connection)?))
    }

    fn committer(&self) -> Option<Arc<dyn Committer>> {
        self.committer.clone().map(|committer| committer as _)
    }

    fn session_cleanup(&self) -> Option<Cleanup> {
        let JdbcTable { redacted_url, table, .. } = &self.database;
        let resource = format!("the sessions of {redacted_url}, table {table} ({})", self.uid);
        let sink = self.clone();
        Some(Cleanup::new(resource, move |token| {
            let session = sink.database.connect_to_write();
            let ended =
                session.and_then(|mut session| sink.identity(token).end_replaced_sessions(&mut *session));
            ended.map_err(|failure| sink.database.operation_error("cannot fence a replaced task", failure))
        }))
    }
}
