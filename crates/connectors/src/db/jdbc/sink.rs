//! The JDBC sink.
//!
//! With a primary key, it upserts the last change of each key. Upserts are idempotent, so replay after a
//! crash creates no duplicates. Without a primary key, it appends rows.
//!
//! Buffers, subtasks and replays reorder the changes of different keys. A change that a unique or foreign key
//! rejects therefore *waits* until the other rows have changed too.
//!
//! Invariant: while any related table has input, only a change of its own key deletes a row of a table with updating
//! input, or clears its reference.
//!
//! A delete that would cascade waits like one that `RESTRICT` rejects, and no checkpoint completes while a change
//! waits. So each key ends with its latest change, however the tables lag, replay or are spread over processes.
//!
//! - `subtask`: when to flush, retry and give up; `boundary`: the same at barriers
//! - `registry`, `group`: the subtasks whose changes can conflict
//! - `table_writer`: buffered changes; `waiting`: waiting changes; `replacement`: resnapshots
//! - `rejection`: finds the rejected changes; `cycles`, `parking`: changes that wait for each other
//! - `relations`: the foreign keys between the job's tables; `cascades`: their actions at the end of the input
//! - `statements`: SQL for single rows; `connection`: retries

mod boundary;
mod cascades;
mod connection;
mod cycles;
mod group;
mod parking;
mod registry;
mod rejection;
mod relations;
mod replacement;
mod statements;
mod subtask;
mod table_writer;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use streamkeeper_dataflow::operator::OperatorContext;
use streamkeeper_dataflow::sink::{Sink, SinkWriter};
use streamkeeper_dataflow::{OperatorResult, notice};
use streamkeeper_formats::options::Options;
use streamkeeper_types::ConnectorError;
use streamkeeper_types::schema::Field;

use self::connection::SinkConnection;
use self::registry::Registry;
pub(super) use self::relations::{LAG_TIMEOUT, RELATED_TABLES};
use self::relations::{Relations, TableGraph, TableList};
use self::replacement::Staging;
use self::subtask::SubtaskWriter;
use self::table_writer::{Buffer, TableWriter};
use super::contents::create_staging;
use super::database::JdbcTable;
use super::dialect::JdbcWriteTarget;
use super::pool::{ConnectionPool, Purpose, SharedConnection};
use super::target::{CheckedTarget, ForeignKey};
use crate::api::bad_rows::RowScreen;
use crate::api::table::{SinkRequest, TableDescriptor};
use crate::db::DatabaseError;
use crate::flush_size::{FlushInterval, FlushSize};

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
    /// The value of `table-name`.
    declared_name: String,
    related_tables: TableList,
    lag_timeout: Duration,
    target: JdbcWriteTarget,
    screen: RowScreen,
    is_resnapshot: bool,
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
            has_other_unique_keys: false,
        };

        let columns = table.columns.clone();
        let keys = table.primary_key.clone();
        Ok(Self {
            database,
            columns,
            keys,
            written,
            changelog,
            max_rows: options.number("sink.buffer-flush.max-rows")?.unwrap_or(5000),
            interval: FlushInterval::from_option(options, "sink.buffer-flush.interval")?,
            retries: options.number("sink.max-retries")?.unwrap_or(3),
            declared_name: options.required("table-name")?.to_owned(),
            related_tables: TableList::new(options.get(RELATED_TABLES).unwrap_or_default()),
            lag_timeout: options.duration(LAG_TIMEOUT, Duration::from_secs(60))?,
            target,
            screen: RowScreen::of_table(table, request),
            is_resnapshot,
        })
    }

    fn fields(&self, columns: &[usize]) -> Vec<Field> {
        columns.iter().map(|at| self.columns[*at].clone()).collect()
    }

    fn connect(&self, context: &OperatorContext, purpose: Purpose) -> OperatorResult<SinkConnection> {
        let shared = ConnectionPool::new(&self.database, context).connect(purpose);
        Ok(SinkConnection {
            database: self.database.clone(),
            shared: shared.map_err(|failure| self.database.operation_error("cannot connect", failure))?,
            max_retries: if purpose == Purpose::Staging { 0 } else { self.retries },
            is_idempotent: !self.keys.is_empty(),
        })
    }

    /// Compares the table on the server with the declared one. Returns `None` if its constraints are unknown.
    fn inspect(&self, connection: &SharedConnection) -> Result<Option<CheckedTarget>, DatabaseError> {
        let dialect = self.database.dialect.target_dialect();
        let name = &self.target.name;
        let table = match connection.run(|session| dialect.inspect(session, name)) {
            // Other databases speak the same protocols, but have other catalogs and error codes.
            Err(failure) if failure.code.is_some() && !(failure.is_transient && failure.is_certain) => {
                notice::warn(format_args!("cannot check the keys of table {name}: {}", failure.message));
                None
            }
            inspected => inspected?,
        };
        let Some(table) = table else { return Ok(None) };

        let checked = CheckedTarget::new(dialect, table, &self.target, self.changelog.is_some());
        checked.map(Some).map_err(DatabaseError::settings)
    }

    fn find_relations(
        &self,
        connection: &SinkConnection,
        registry: &Registry,
        checked: &CheckedTarget,
    ) -> OperatorResult<Relations> {
        let table = &checked.table;
        let list = &self.related_tables;
        let is_unrelated = |name: &str| table.foreign_keys.is_empty() && name == self.declared_name;
        if self.keys.is_empty() || list.names().all(is_unrelated) {
            return Ok(Relations::default());
        }

        let query = || connection.write(|session| TableGraph::query(session, checked.dialect, list));
        let graph = registry.table_graph(list, query)?;
        if self.changelog.is_some() {
            for ForeignKey { parent, child, .. } in graph.permitted_cascades_from(&table.name) {
                notice::warn(format_args!(
                    "table {parent}: deletes cascade at once to table {child}, which can lose newer rows if a deleted \
                     key returns. To make the deletes wait instead, list that table in '{RELATED_TABLES}'"
                ));
            }
        }
        Ok(graph.relations_of(&table.name, &table.foreign_keys))
    }

    fn create_staging(&self, context: &OperatorContext) -> OperatorResult<Staging> {
        let connection = self.connect(context, Purpose::Staging)?;
        let created =
            connection.shared.run(|session| create_staging(&*self.database.dialect, session, &self.target));
        let table = created.map_err(|failure| {
            self.database.operation_error("cannot create a temporary table for the resnapshot", failure)
        })?;
        Ok(Staging { table, connection })
    }
}

impl Sink<RecordBatch> for JdbcSink {
    fn writer(&self, context: &OperatorContext) -> OperatorResult<Box<dyn SinkWriter<RecordBatch>>> {
        if self.keys.is_empty() {
            crate::at_least_once::warn_after_restart(context, "declare a PRIMARY KEY");
        }

        let connection = self.connect(context, Purpose::Writing)?;
        let stored =
            connection.read(|session| self.database.describe_target(session, &self.fields(&self.written)))?;
        let mut checked = self
            .inspect(&connection.shared)
            .map_err(|failure| self.database.operation_error("cannot write", failure))?;

        // Appended rows never wait, and no other thread may repeat their write.
        let registry = if self.keys.is_empty() {
            Arc::default()
        } else {
            Registry::of_job(&context.lineage, &self.database.connection_settings)
        };
        let mut relations = Relations::default();
        if let Some(checked) = &mut checked {
            relations = self.find_relations(&connection, &registry, checked)?;
            checked.check_referrers(&relations.referrers);
            for warning in &checked.warnings {
                notice::warn(format_args!("table {}: {warning}", self.target.name));
            }
        }

        let mut sink = self.clone();
        sink.target.has_other_unique_keys =
            checked.as_ref().is_some_and(|checked| !checked.other_keys.is_empty());

        let is_staged = self.is_resnapshot && context.is_fresh_start();
        let writer = TableWriter {
            sink,
            checked: checked.map(Arc::new),
            connection,
            relations,
            staging: if is_staged { Some(self.create_staging(context)?) } else { None },
            row_encoder: self.database.dialect.encoder(&stored, &self.fields(&self.written)),
            key_encoder: self.database.dialect.encoder(&stored, &self.fields(&self.keys)),
            screen: self.screen.reporting_to(context.bad_rows()),
            buffer: Buffer::default(),
            flush_size: FlushSize::new(),
            waiting: BTreeMap::new(),
            resolved_at: Instant::now(),
            is_contended: false,
            is_replacing: false,
        };
        Ok(Box::new(SubtaskWriter::new(writer, registry, context)))
    }
}
