//! Takes a snapshot of PostgreSQL tables, and then streams their changes from the WAL.
//!
//! The captured tables and their definitions are fixed while a stream is open. After DDL, the reader closes the
//! stream, checks the new catalog, and resumes as it does after a restart.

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
    PendingDue,
}

impl ChangeLogReader for Settings {
    type Progress = Progress;

    const NAME: &str = "postgres-cdc";

    fn retries(&self) -> u32 {
        self.retries
    }

    fn is_bounded(&self) -> bool {
        self.start == PostgresStartupMode::Snapshot
    }

    fn has_unread(progress: &Progress) -> bool {
        progress.tables.is_empty() || progress.tables.iter().any(|table| !table.is_read)
    }

    fn is_in_transaction(progress: &Progress) -> bool {
        progress.within.is_some()
    }

    fn max_checkpoint_delay(&self) -> Duration {
        self.max_checkpoint_delay
    }

    fn needed_from(progress: &Progress) -> u64 {
        progress.next
    }

    fn kept_checkpoints(&self) -> usize {
        self.kept_checkpoints
    }

    fn attempt(&self, told: &mut Progress, outlet: &PostgresChangeSender) -> OperatorResult<()> {
        let suffix = if told.tables.is_empty() { &self.slot_suffix } else { &told.slot_suffix };
        let mut settings = Self { slot: slot_name(&self.slot, suffix), ..self.clone() };
        let default = if told.is_strict || told.tables.is_empty() {
            DivergenceMode::Fail
        } else {
            DivergenceMode::Warn
        };
        settings.interest.divergence = self.divergence.unwrap_or(default);
        settings.read(told, outlet)
    }
}

impl Settings {
    fn read(&self, told: &mut Progress, outlet: &PostgresChangeSender) -> OperatorResult<()> {
        let mut connection = self.connect(&outlet.wishes)?;
        if told.tables.is_empty() {
            *told = self.begin(&mut connection, outlet.is_first)?;
            if !outlet.send(None, told) {
                return Ok(());
            }
        }
        if self.start == PostgresStartupMode::Snapshot {
            return self.read_tables(&mut connection, told, outlet).map(drop);
        }

        loop {
            let server = self.server(&mut connection)?;
            self.recognise(&server, told)?;
            let (catalog, visible) = self.catalog(&mut connection, &told.tables)?;
            self.check_writes(&mut connection, &server, &catalog)?;
            self.reconcile(&mut connection, told, catalog)?;
            self.check_slot(&mut connection, told)?;
            self.check_captured_columns(&mut connection, &server, told)?;
            let pending = self.pending_tables(&mut connection, &server, told, &outlet.wishes)?;
            if !outlet.send(None, told) || !self.read_tables(&mut connection, told, outlet)? {
                return Ok(());
            }
            drop(connection);

            match self.follow(told, &pending, visible, outlet)? {
                StreamEnd::Closed => return Ok(()),
                StreamEnd::CatalogChanged => {}
                StreamEnd::FirstChange(table) => told.tables.push(table),
                StreamEnd::PendingDue => self.apply_pending(&pending, told)?,
            }
            connection = self.connect(&outlet.wishes)?;
        }
    }

    /// Streams changes. `visible` has the transactions whose DDL the catalog of `told` includes.
    fn follow(
        &self,
        told: &mut Progress,
        pending: &PendingTables,
        mut visible: VisibleTransactions,
        outlet: &PostgresChangeSender,
    ) -> OperatorResult<StreamEnd> {
        let mut stream = Stream::start(self, told.next, &outlet.wishes)?;
        let mut changes = Changes::new(self.interest.clone(), told.clone());
        let catalog = Arc::clone(&told.catalog);
        let mut sent_at = Instant::now();
        let mut checked_at = Instant::now();
        // The connection that fetches values which the WAL omits.
        let mut asked = None;
        while !outlet.wishes.are_over() {
            let mut end = None;
            let event = if changes.is_committing() { None } else { stream.next()? };
            match event {
                Some(ReplicationEvent::Message(message)) => {
                    let message = pgoutput::decode(&message)
                        .map_err(|reason| self.fatal(format!("cannot decode the WAL: {reason}")))?;
                    if let Message::Relation(relation) = &message {
                        end = self.check_relation(relation, &changes, pending, &mut visible, outlet)?;
                    }
                    if end.is_none() {
                        changes
                            .take(message, &mut |table, key| self.fetch(&mut asked, table, &catalog, key))?;
                    }
                }
                Some(ReplicationEvent::Passed(place)) => changes.pass(place),
                None if changes.is_committing() => changes.commit()?,
                None if pending.due.is_some() => stream.tell(true)?,
                None => asked = None,
            }
            stream.read = changes.progress.next;

            if changes.transaction_id().is_none() && changes.progress.within.is_none() {
                if pending.due.is_some_and(|due| changes.progress.next >= due) {
                    end = Some(StreamEnd::PendingDue);
                } else if checked_at.elapsed() > self.catalog_check_interval {
                    match self.has_catalog_changed(told, &mut visible) {
                        Ok(true) => end = Some(StreamEnd::CatalogChanged),
                        Ok(false) => {}
                        // The stream itself detects an unavailable server.
                        Err(error) if error.is_recoverable() => tracing::debug!("{error}"),
                        Err(error) => notice::warn(format_args!("cannot check for DDL: {error}")),
                    }
                    checked_at = Instant::now();
                }
            }

            // A checkpoint may be waiting for the end of a partly emitted transaction.
            let is_urgent = end.is_some() || (told.within.is_some() && changes.progress.within.is_none());
            if !is_urgent && !changes.rows.is_full() && stream.has_more()? {
                continue;
            }
            let batch = changes.finish()?;
            // Progress without rows is reported only now and then.
            let is_due = batch.is_some() || is_urgent || sent_at.elapsed() > Duration::from_secs(1);
            if is_due && changes.progress != *told {
                if !outlet.send_while(batch, &changes.progress, &mut || {
                    // No session of ours keeps the server from shutting down meanwhile.
                    asked = None;
                    stream.hold()
                })? {
                    break;
                }
                stream.is_back();
                told.clone_from(&changes.progress);
                sent_at = Instant::now();
            }
            if let Some(end) = end {
                return Ok(end);
            }
        }
        Ok(StreamEnd::Closed)
    }

    /// Checks the catalog before a relation's next change. The server describes a relation again after any DDL.
    fn check_relation(
        &self,
        relation: &Relation,
        changes: &Changes,
        pending: &PendingTables,
        visible: &mut VisibleTransactions,
        outlet: &PostgresChangeSender,
    ) -> OperatorResult<Option<StreamEnd>> {
        let mut wanted = self.interest.wanted.columns.iter();
        let may_match = changes.progress.catalog.table(relation.id).is_some()
            || wanted.all(|column| relation.columns.iter().any(|(name, _)| *name == column.name));
        let Some(transaction) = changes.transaction_id().filter(|_| may_match) else { return Ok(None) };

        let mut delay = Duration::ZERO;
        while !visible.has(transaction) {
            std::thread::sleep(std::mem::replace(&mut delay, VISIBILITY_POLL_INTERVAL));
            if outlet.wishes.are_over() {
                return Ok(Some(StreamEnd::Closed));
            }
            if self.has_catalog_changed(&changes.progress, visible)? {
                return Ok(Some(StreamEnd::CatalogChanged));
            }
        }

        let joining = pending
            .joining_at_first_change(relation.id)
            .filter(|_| changes.is_before_first_change(relation.id));
        Ok(joining.map(|table| StreamEnd::FirstChange(table.capture(false))))
    }

    fn has_catalog_changed(
        &self,
        progress: &Progress,
        visible: &mut VisibleTransactions,
    ) -> OperatorResult<bool> {
        let mut connection = Connection::open(&self.address).map_err(self.failed("cannot connect"))?;
        let (catalog, now_visible) = self.catalog(&mut connection, &progress.tables)?;
        *visible = now_visible;
        Ok(catalog != *progress.catalog)
    }

    /// What is wanted of a row, as it is now.
    fn fetch(
        &self,
        asked: &mut Option<Connection>,
        table: &Table,
        catalog: &Catalog,
        key: &[&[u8]],
    ) -> OperatorResult<Option<Vec<Option<String>>>> {
        if table.is_gone {
            return Ok(None);
        }
        let query = snapshot::row_query(table, catalog, &self.interest, key);
        // It may have been closed while nobody asked: then a new one tells what is wrong.
        if let Some(Ok(rows)) = asked.as_mut().map(|kept| kept.query(&query)) {
            return Ok(rows.into_iter().next());
        }
        let connection =
            asked.insert(Connection::open(&self.address).map_err(self.failed("cannot connect"))?);
        let rows = connection.query(&query).map_err(self.failed("cannot re-read a row"))?;
        Ok(rows.into_iter().next())
    }
}
