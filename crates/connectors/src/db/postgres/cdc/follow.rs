//! Takes a snapshot of PostgreSQL tables, and then streams their changes from the WAL.
//!
//! The captured tables and their definitions are fixed while a stream is open. After DDL, the reader closes
//! the stream, checks the new catalog, and resumes as it does after a restart.

use std::time::{Duration, Instant};

use super::PostgresStartupMode;
use super::attempt::{Attempt, AttemptResult, Interruption};
use super::catalog_watch::CatalogWatch;
use super::changes::Changes;
use super::identity::Server;
use super::membership::PendingTables;
use super::pgoutput::{self, Message};
use super::progress::Table;
use super::row_fetcher::{RowFetcher, row_query};
use super::shared_progress::SharedProgress;
use super::stream::{ReplicationEvent, Stream};
use super::visibility::VisibleTransactions;
use crate::db::postgres::client::Connection;

/// How long whole transactions are buffered while further ones arrive.
const MAX_BATCH_DELAY: Duration = Duration::from_millis(50);
/// How often progress without rows is sent.
const IDLE_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Why the reader closed a replication stream.
enum StreamEnd {
    CatalogChanged,
    /// The next change is the first one of a new table, which these members capture.
    FirstChange(Vec<(usize, Table)>),
    /// The stream has reached [`PendingTables::due`].
    PendingTablesDue,
}

impl Attempt<'_> {
    /// Reads from `emitted`, and updates it as rows are sent.
    pub(super) fn read(&self, emitted: &mut SharedProgress) -> AttemptResult<()> {
        let database = self.database();
        loop {
            self.await_lease()?;
            let mut connection = database.connect(&self.sender.signals)?;
            self.take_over_slot(&mut connection)?;
            let server = database.check_server(&mut connection)?;
            self.sender.on_connected();
            if database.start == PostgresStartupMode::Snapshot {
                self.prepare_bounded(&mut connection, emitted)?;
                if self.read_snapshots(connection, emitted)? {
                    return Ok(());
                }
                continue;
            }

            for member in self.all_members() {
                if emitted.member(member).has_started() {
                    emitted.try_update(member, |progress| database.verify_origin(&server, progress))?;
                }
            }
            self.start_new_members(&mut connection, &server, emitted)?;
            let visible = self.check_members(&mut connection, &server, emitted)?;
            if !database.is_slot_temporary {
                database.check_slot(&mut connection, &server, emitted.next)?;
            }
            let pending = self.pending_tables(&mut connection, &server, emitted)?;
            self.send(Vec::new(), emitted)?;

            if self.read_snapshots(connection, emitted)? {
                self.follow(emitted, &pending, visible)?;
            }
        }
    }

    /// Checks and stores the members' current catalogs. Returns the transactions whose DDL they include.
    fn check_members(
        &self,
        connection: &mut Connection,
        server: &Server,
        emitted: &mut SharedProgress,
    ) -> AttemptResult<VisibleTransactions> {
        let catalogs = self.query_catalogs(connection, self.all_members(), emitted)?;
        let published = self.database().query_published_columns(connection, server)?;
        self.for_each_member(self.all_members(), |member, settings| {
            let catalog = &catalogs.by_member[&member];
            settings.check_writes(connection, server, catalog)?;
            emitted.try_update(member, |progress| {
                settings.reconcile(connection, progress, catalog, &catalogs.visible)?;
                settings.check_columns(connection, server, &published, progress)
            })
        })?;
        Ok(catalogs.visible)
    }

    /// Streams changes until the captured tables or their definitions change.
    fn follow(
        &self,
        emitted: &mut SharedProgress,
        pending: &PendingTables,
        visible: VisibleTransactions,
    ) -> AttemptResult<()> {
        let mut watch = CatalogWatch::new(self, emitted, visible);
        self.sender.metrics.await_source_confirmation("the reader waits for its replication slot");
        let mut stream = self.open_stream(emitted.next)?;
        let end = self.stream_changes(&mut stream, &mut watch, pending, emitted)?;
        self.close_stream(stream)?;

        match end {
            StreamEnd::CatalogChanged => {}
            StreamEnd::FirstChange(tables) => {
                for (member, table) in tables {
                    let mut progress = emitted.resolve(member);
                    progress.tables.push(table);
                    emitted.store(member, progress);
                }
            }
            StreamEnd::PendingTablesDue => {
                watch.await_tracked()?;
                self.apply_pending(pending, emitted)?;
            }
        }
        Ok(())
    }

    /// Polls the stream. Any message confirms that the source is current, and a quiet server is asked for one.
    #[inline]
    fn next_event(&self, stream: &mut Stream<'_>) -> AttemptResult<Option<ReplicationEvent>> {
        let event = stream.next()?;
        if event.is_some() {
            self.sender.metrics.confirm_source();
        } else {
            self.sender.metrics.await_source_confirmation("the server sends no changes and no keepalives");
            stream.request_keepalive()?;
        }
        Ok(event)
    }

    /// Streams changes until the stream must be closed, and returns the reason.
    fn stream_changes(
        &self,
        stream: &mut Stream<'_>,
        watch: &mut CatalogWatch<'_>,
        pending: &PendingTables,
        emitted: &mut SharedProgress,
    ) -> AttemptResult<StreamEnd> {
        let mut changes = Changes::new(self.specs(), emitted.clone());
        let mut sent_at = Instant::now();
        let mut fetcher = RowFetcher::new(&self.sender.signals);
        loop {
            self.check_open()?;
            let mut end = None;
            let event = if changes.is_committing() { None } else { self.next_event(stream)? };
            match event {
                Some(ReplicationEvent::Message(message)) => {
                    let message = pgoutput::decode(&message).map_err(|reason| {
                        self.database().fatal_error(format!("cannot decode the WAL: {reason}"))
                    })?;
                    end = end_before(&message, &changes, watch, pending, stream)?;
                    if end.is_none() {
                        self.process_message(message, &mut changes, emitted, &mut fetcher, stream)?;
                    }
                }
                Some(ReplicationEvent::Reached(lsn)) => changes.advance_to(lsn),
                None if changes.is_committing() => changes.commit()?,
                None if changes.transaction_id().is_some() => {}
                None if pending.due.is_some() || !changes.progress.is_consistent() => {
                    stream.send_status(true)?
                }
                None => fetcher.disconnect(),
            }

            // A transaction is sent in parts only if it does not fit the buffers.
            let mut is_due = changes.is_full();
            if changes.transaction_id().is_none() && changes.progress.within.is_none() {
                let now = Instant::now();
                stream.read_lsn = changes.progress.next;
                if pending.due.is_some_and(|due| changes.progress.next >= due) {
                    end = Some(StreamEnd::PendingTablesDue);
                } else if watch.poll(now) {
                    end = Some(StreamEnd::CatalogChanged);
                }

                // A checkpoint may be waiting for a consistent state.
                is_due |= changes.progress.is_consistent() && !emitted.is_consistent();
                is_due |= if changes.is_empty() {
                    now - sent_at > IDLE_PROGRESS_INTERVAL && changes.progress.next > emitted.next
                } else {
                    changes.should_flush(self.sender.flush_rows)
                        || now - sent_at > MAX_BATCH_DELAY
                        || !stream.has_more()?
                };
            }
            if !is_due && end.is_none() {
                continue;
            }

            if let Some(time) = changes.commit_time.take() {
                self.sender.set_commit_time(time);
            }
            let batches = changes.finish()?;
            let is_sent = self.sender.send_while(batches, &changes.progress, &mut || {
                // Close the connection while blocked, so that it cannot delay a server shutdown.
                fetcher.disconnect();
                stream.keep_alive_while_blocked()
            })?;
            if !is_sent {
                return Err(Interruption::Stopped);
            }
            stream.reset_idle_timer();
            emitted.clone_from(&changes.progress);
            sent_at = Instant::now();
            if let Some(end) = end {
                return Ok(end);
            }
        }
    }

    /// Passes a message to `changes`, and fetches the rows that it asks for.
    fn process_message(
        &self,
        message: Message<'_>,
        changes: &mut Changes,
        emitted: &SharedProgress,
        fetcher: &mut RowFetcher<'_>,
        stream: &mut Stream<'_>,
    ) -> AttemptResult<()> {
        let transaction = changes.transaction_id();
        changes.process_message(message, &mut |member, table, key| {
            let settings = &self.members[member];
            let Some(transaction) = transaction else {
                return Err(settings.fatal_error("cannot re-read a row outside of a transaction"));
            };
            let definition = emitted.member(member).catalog.table(table.oid);
            let Some(definition) = definition.filter(|_| !table.is_gone) else { return Ok(None) };

            let query = row_query(definition, &settings.spec, key);
            fetcher.fetch(settings, &query, transaction, stream)
        })
    }
}

/// The reason to close the stream before `message`: a changed catalog, or a new table that must be captured
/// from its next change.
fn end_before(
    message: &Message<'_>,
    changes: &Changes,
    watch: &mut CatalogWatch<'_>,
    pending: &PendingTables,
    stream: &mut Stream<'_>,
) -> AttemptResult<Option<StreamEnd>> {
    match (message, changes.transaction_id()) {
        (Message::Commit { .. }, Some(transaction)) if pending.due.is_some() => watch.track(transaction),
        (Message::Relation(relation), Some(transaction)) => {
            if watch.check_relation(relation, transaction, stream)? {
                return Ok(Some(StreamEnd::CatalogChanged));
            }

            let mut joining = pending.capturable_from_first_change(relation.id);
            joining.retain(|(member, _)| changes.is_before_first_change(*member, relation.id));
            if !joining.is_empty() {
                return Ok(Some(StreamEnd::FirstChange(joining)));
            }
        }
        _ => {}
    }
    Ok(None)
}
