//! Takes a snapshot of PostgreSQL tables, and then streams their changes from the WAL.
//!
//! The captured tables and their definitions are fixed while a stream is open. After DDL, the reader closes
//! the stream, checks the new catalog, and resumes as it does after a restart.

use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::{OperatorResult, notice};

use super::catalog::Catalog;
use super::changes::Changes;
use super::job_slot::slot_name;
use super::membership::PendingTables;
use super::pgoutput::{self, Message, Relation};
use super::progress::{Progress, Table};
use super::stream::{ReplicationEvent, Stream};
use super::visibility::VisibleTransactions;
use super::{PostgresStartupMode, Settings, snapshot};
use crate::db::cdc::CdcProjection;
use crate::db::cdc::{self, ChangeLogReader, DivergenceMode};
use crate::db::postgres::client::Connection;

/// How often to check whether a transaction in the WAL has become visible.
const VISIBILITY_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) type PostgresChangeSender = cdc::ChangeSender<Progress>;

/// Why the reader closed a replication stream.
enum StreamEnd {
    /// The source was closed.
    Closed,
    CatalogChanged,
    /// The next change is the first one of this new table.
    FirstChange(Table),
    /// The stream has reached [`PendingTables::due`].
    PendingTablesDue,
}

impl ChangeLogReader for Settings {
    type Table = Self;
    type TableProgress = Progress;
    type Progress = Progress;

    const NAME: &str = "postgres-cdc";

    fn parse(
        table: &crate::api::table::TableDescriptor,
        request: &crate::api::table::ScanRequest,
        options: &streamkeeper_formats::options::Options<'_>,
    ) -> Result<Self, streamkeeper_types::ConnectorError> {
        super::parse_table(table, request, options)
    }

    fn describe(settings: &Self) -> String {
        format!("postgres-cdc {} ({}.{})", settings.endpoint(), settings.schema, settings.table)
    }

    fn new(mut tables: Vec<Self>) -> Self {
        tables.remove(0)
    }

    fn restore(&self, mut tables: Vec<Progress>) -> OperatorResult<Progress> {
        Ok(tables.remove(0))
    }

    fn table_progress(&self, progress: &Progress, _: usize) -> Progress {
        progress.clone()
    }

    fn projection(table: &Self) -> &CdcProjection {
        &table.spec.projection
    }

    fn describe_position(progress: &Progress) -> String {
        format!("LSN {}", super::pgoutput::format_lsn(progress.within.map_or(progress.next, |(lsn, _)| lsn)))
    }

    fn retries(&self) -> u32 {
        self.retries
    }

    fn is_bounded(&self) -> bool {
        self.start == PostgresStartupMode::Snapshot
    }

    fn has_unread(progress: &Progress, _: usize) -> bool {
        progress.tables.is_empty() || progress.tables.iter().any(|table| !table.is_read)
    }

    fn is_in_transaction(progress: &Progress) -> bool {
        progress.within.is_some()
    }

    fn position(progress: &Progress, _: usize) -> u64 {
        progress.next
    }

    fn oldest_needed_position(progress: &Progress) -> u64 {
        progress.next
    }

    fn retained_checkpoints(&self) -> usize {
        self.retained_checkpoints
    }

    fn run_attempt(&self, emitted: &mut Progress, sender: &PostgresChangeSender) -> OperatorResult<()> {
        let suffix = if emitted.tables.is_empty() { &self.slot_suffix } else { &emitted.slot_suffix };
        let mut settings = Self { slot: slot_name(&self.slot, suffix), ..self.clone() };
        let default = if emitted.is_strict || emitted.tables.is_empty() {
            DivergenceMode::Fail
        } else {
            DivergenceMode::Warn
        };
        settings.spec.divergence = self.divergence.unwrap_or(default);
        settings.read(emitted, sender)
    }
}

impl Settings {
    fn read(&self, emitted: &mut Progress, sender: &PostgresChangeSender) -> OperatorResult<()> {
        let mut connection = self.connect(&sender.signals)?;
        if emitted.tables.is_empty() {
            *emitted = self.initial_progress(&mut connection, sender.is_first_attempt)?;
            if !sender.send(Vec::new(), emitted) {
                return Ok(());
            }
        }
        if self.start == PostgresStartupMode::Snapshot {
            return self.read_tables(&mut connection, emitted, sender).map(drop);
        }

        loop {
            let server = self.identify_server(&mut connection)?;
            self.verify_origin(&server, emitted)?;
            let (catalog, visible) = self.query_catalog(&mut connection, &emitted.tables)?;
            self.check_writes(&mut connection, &server, &catalog)?;
            self.reconcile(&mut connection, emitted, catalog)?;
            self.check_slot(&mut connection, emitted)?;
            self.check_captured_columns(&mut connection, &server, emitted)?;
            let pending = self.pending_tables(&mut connection, &server, emitted, &sender.signals)?;
            if !sender.send(Vec::new(), emitted) || !self.read_tables(&mut connection, emitted, sender)? {
                return Ok(());
            }
            drop(connection);

            match self.stream_changes(emitted, &pending, visible, sender)? {
                StreamEnd::Closed => return Ok(()),
                StreamEnd::CatalogChanged => {}
                StreamEnd::FirstChange(table) => emitted.tables.push(table),
                StreamEnd::PendingTablesDue => self.apply_pending(&pending, emitted)?,
            }
            connection = self.connect(&sender.signals)?;
        }
    }

    /// Streams changes until the stream must be closed, and returns the reason. `visible` is the transaction
    /// snapshot in which the catalog in `emitted` was read.
    fn stream_changes(
        &self,
        emitted: &mut Progress,
        pending: &PendingTables,
        mut visible: VisibleTransactions,
        sender: &PostgresChangeSender,
    ) -> OperatorResult<StreamEnd> {
        let mut stream = Stream::start(self, emitted.next, &sender.signals)?;
        let mut changes = Changes::new(self.spec.clone(), emitted.clone());
        let catalog = Arc::clone(&emitted.catalog);
        let mut sent_at = Instant::now();
        let mut checked_at = Instant::now();

        // The connection that fetches values which the WAL omits.
        let mut fetch_connection = None;
        while !sender.signals.is_closed() {
            let mut end = None;
            let event = if changes.is_committing() { None } else { stream.next()? };
            match event {
                Some(ReplicationEvent::Message(message)) => {
                    let message = pgoutput::decode(&message)
                        .map_err(|reason| self.fatal_error(format!("cannot decode the WAL: {reason}")))?;
                    if let Message::Relation(relation) = &message {
                        end = self.check_relation(relation, &changes, pending, &mut visible, sender)?;
                    }
                    if end.is_none() {
                        changes.process_message(message, &mut |table, key| {
                            self.fetch_row(&mut fetch_connection, table, &catalog, key)
                        })?;
                    }
                }
                Some(ReplicationEvent::Reached(lsn)) => changes.advance_to(lsn),
                None if changes.is_committing() => changes.commit()?,
                None if pending.due.is_some() => stream.send_status(true)?,
                None => fetch_connection = None,
            }
            stream.read_lsn = changes.progress.next;

            if changes.transaction_id().is_none() && changes.progress.within.is_none() {
                if pending.due.is_some_and(|due| changes.progress.next >= due) {
                    end = Some(StreamEnd::PendingTablesDue);
                } else if checked_at.elapsed() > self.catalog_check_interval {
                    match self.has_catalog_changed(emitted, &mut visible) {
                        Ok(true) => end = Some(StreamEnd::CatalogChanged),
                        Ok(false) => {}
                        // No warning is needed, because the replication stream itself detects an unavailable
                        // server.
                        Err(error) if error.is_recoverable() => tracing::debug!("{error}"),
                        Err(error) => notice::warn(format_args!("cannot check for DDL: {error}")),
                    }
                    checked_at = Instant::now();
                }
            }

            // Send at once when a partly emitted transaction ends, because a checkpoint may be waiting for
            // that.
            let is_urgent = end.is_some() || (emitted.within.is_some() && changes.progress.within.is_none());
            if !is_urgent && !changes.rows.is_full() && stream.has_more()? {
                continue;
            }

            let batch = changes.finish()?;
            // Progress without rows is sent at most once per second.
            let is_due = batch.is_some() || is_urgent || sent_at.elapsed() > Duration::from_secs(1);
            if is_due && changes.progress != *emitted {
                if !sender.send_while(
                    Vec::from_iter(batch.map(|rows| (0, rows))),
                    &changes.progress,
                    &mut || {
                        // Close the connection while blocked, so that it cannot delay a server shutdown.
                        fetch_connection = None;
                        stream.keep_alive_while_blocked()
                    },
                )? {
                    break;
                }
                stream.reset_idle_timer();
                emitted.clone_from(&changes.progress);
                sent_at = Instant::now();
            }
            if let Some(end) = end {
                return Ok(end);
            }
        }
        Ok(StreamEnd::Closed)
    }

    /// Handles a Relation message, which the server resends after any DDL. Returns a reason to close the
    /// stream if the catalog has changed, or if a new table must be captured from its next change.
    fn check_relation(
        &self,
        relation: &Relation,
        changes: &Changes,
        pending: &PendingTables,
        visible: &mut VisibleTransactions,
        sender: &PostgresChangeSender,
    ) -> OperatorResult<Option<StreamEnd>> {
        let mut projected = self.spec.projection.columns.iter();
        let may_match = changes.progress.catalog.table(relation.id).is_some()
            || projected.all(|column| relation.columns.iter().any(|(name, _)| *name == column.name));
        if !may_match {
            return Ok(None);
        }
        let Some(transaction) = changes.transaction_id() else { return Ok(None) };

        let mut delay = Duration::ZERO;
        while !visible.contains(transaction) {
            std::thread::sleep(std::mem::replace(&mut delay, VISIBILITY_POLL_INTERVAL));
            if sender.signals.is_closed() {
                return Ok(Some(StreamEnd::Closed));
            }
            if self.has_catalog_changed(&changes.progress, visible)? {
                return Ok(Some(StreamEnd::CatalogChanged));
            }
        }

        if !changes.is_before_first_change(relation.id) {
            return Ok(None);
        }
        let joining = pending.capturable_from_first_change(relation.id);
        Ok(joining.map(|table| StreamEnd::FirstChange(table.to_captured_table(false))))
    }

    /// Whether the current catalog differs from the one in `progress`. Also updates `visible`.
    fn has_catalog_changed(
        &self,
        progress: &Progress,
        visible: &mut VisibleTransactions,
    ) -> OperatorResult<bool> {
        let mut connection =
            Connection::open(&self.address).map_err(self.operation_error("cannot connect"))?;
        let (catalog, now_visible) = self.query_catalog(&mut connection, &progress.tables)?;
        *visible = now_visible;
        Ok(catalog != *progress.catalog)
    }

    /// Fetches the current projected values of a row.
    fn fetch_row(
        &self,
        fetch_connection: &mut Option<Connection>,
        table: &Table,
        catalog: &Catalog,
        key: &[&[u8]],
    ) -> OperatorResult<Option<Vec<Option<String>>>> {
        if table.is_gone {
            return Ok(None);
        }

        let query = snapshot::row_query(table, catalog, &self.spec, key);
        // The cached connection may have been closed while idle, so retry on a new one and report that error.
        if let Some(Ok(rows)) = fetch_connection.as_mut().map(|cached| cached.query(&query)) {
            return Ok(rows.into_iter().next());
        }

        let connection = fetch_connection
            .insert(Connection::open(&self.address).map_err(self.operation_error("cannot connect"))?);
        let rows = connection.query(&query).map_err(self.operation_error("cannot re-read a row"))?;
        Ok(rows.into_iter().next())
    }
}
