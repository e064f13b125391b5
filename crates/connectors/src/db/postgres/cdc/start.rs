//! Starts the members that have no progress: publishes their tables, and chooses their start positions.
//!
//! Invariant: each change that the stream does not deliver after a member's start position is visible to its
//! snapshot.

use streamkeeper_dataflow::OperatorResult;

use super::PostgresStartupMode;
use super::attempt::{Attempt, AttemptResult};
use super::identity::Server;
use super::pgoutput::Lsn;
use super::progress::Progress;
use super::publication::unpublished_tables;
use super::shared_progress::SharedProgress;
use super::temporary_slot::TemporarySlot;
use crate::db::postgres::client::{Connection, literal};

/// Maximum WAL backlog of an existing slot that is replayed for a new snapshot. A slot with a larger backlog
/// is recreated.
const MAX_BACKLOG_BYTES: Lsn = 256 << 20;

/// The earliest position that the slot can stream.
#[derive(Clone, Copy)]
enum SlotPosition {
    Created(Lsn),
    /// The slot is from an earlier run or attempt, of which no checkpoint was restored.
    Reused(Lsn),
    /// Other members read the slot.
    Running(Lsn),
}

impl Attempt<'_> {
    pub(super) fn start_new_members(
        &self,
        connection: &mut Connection,
        server: &Server,
        emitted: &mut SharedProgress,
    ) -> AttemptResult<()> {
        let new: Vec<usize> =
            self.all_members().filter(|member| !emitted.member(*member).has_started()).collect();
        if new.is_empty() {
            return Ok(());
        }
        let database = self.database();

        let mut members = emitted.resolve_all();
        let catalogs = self.query_catalogs(connection, new.iter().copied(), emitted)?;
        self.for_each_member(new.iter().copied(), |member, settings| {
            let initial = settings.initial_progress(server, &catalogs.by_member[&member])?;
            members[member] = Progress { next: members[member].next, ..initial };
            Ok(())
        })?;

        let is_newly_published = self.publish_members(connection, server, &new)?;
        let published = database.query_published_columns(connection, server)?;
        let catalogs =
            self.query_catalogs(connection, new.iter().copied(), &SharedProgress::new(members.clone()))?;
        self.for_each_member(new.iter().copied(), |member, settings| {
            settings.reconcile(
                connection,
                &mut members[member],
                &catalogs.by_member[&member],
                &catalogs.visible,
            )?;
            settings.check_columns(connection, server, &published, &members[member])
        })?;

        let slot = match emitted.first_started() {
            Some(_) => SlotPosition::Running(emitted.next),
            None => self.prepare_slot(connection, server, is_newly_published)?,
        };
        self.assign_positions(connection, slot, &new, &mut members)?;
        *emitted = SharedProgress::new(members);
        self.send(Vec::new(), emitted)
    }

    /// Sets the start positions of the `new` members. In `latest-offset` mode, their progress has the end of
    /// the WAL at the job's first deployment.
    fn assign_positions(
        &self,
        connection: &mut Connection,
        slot: SlotPosition,
        new: &[usize],
        members: &mut [Progress],
    ) -> AttemptResult<()> {
        use PostgresStartupMode::{Initial, Latest};
        use SlotPosition::{Created, Reused, Running};

        let database = self.database();
        let (Created(earliest) | Reused(earliest) | Running(earliest)) = slot;
        let has_reread = new.iter().any(|member| self.members[*member].is_reread);
        let backlog_end = match (database.start, slot) {
            (Initial, Reused(_)) if !has_reread => database.write_marker(connection)?,
            (Initial, Reused(_) | Running(_)) => {
                let tables = new.iter().flat_map(|member| &members[*member].catalog.tables);
                self.current_start_position(connection, &Vec::from_iter(tables.map(|table| table.oid)))?
            }
            // The split of an earlier release has no position.
            (Latest, Reused(_)) if members[new[0]].next == 0 => database.write_marker(connection)?,
            _ => earliest,
        };

        for &member in new {
            let progress = &mut members[member];
            if database.start == Initial && !self.members[member].is_reread {
                // Replay the backlog, whose deletes may concern rows that a failed attempt has emitted. It
                // lacks the changes from before the table was published, which the snapshot includes.
                progress.next = earliest;
                progress.snapshot_end = backlog_end;
            } else {
                // The backlog may have the very DDL for which a table is read again.
                progress.next = progress.next.max(backlog_end);
            }
        }
        Ok(())
    }

    /// Publishes the members' tables in one transaction. Returns whether the publication was changed.
    fn publish_members(
        &self,
        connection: &mut Connection,
        server: &Server,
        members: &[usize],
    ) -> AttemptResult<bool> {
        let settings = Vec::from_iter(members.iter().map(|member| &self.members[*member]));
        match self.database().publish(connection, server, &settings, unpublished_tables) {
            Err(error) if !error.is_recoverable() && settings.iter().any(|settings| settings.suspends()) => {
                // Find the members that have caused the error.
                self.for_each_member(members.iter().copied(), |_, settings| {
                    settings.publish(connection, server, &[settings], unpublished_tables).map(drop)
                })?;
                Ok(true)
            }
            published => Ok(published?),
        }
    }

    /// A position at the end of the WAL, from which these published tables can be captured.
    fn current_start_position(&self, connection: &mut Connection, tables: &[u32]) -> AttemptResult<Lsn> {
        let database = self.database();
        database.await_writers(connection, tables, &self.sender.signals)?;
        let position = database.write_marker(connection)?;
        // A transaction before that position holds its locks until it is visible.
        database.await_writers(connection, tables, &self.sender.signals)?;
        self.check_open()?;
        Ok(position)
    }

    /// Creates the slot unless it exists.
    fn prepare_slot(
        &self,
        connection: &mut Connection,
        server: &Server,
        is_newly_published: bool,
    ) -> OperatorResult<SlotPosition> {
        let database = self.database();
        if database.is_slot_temporary {
            let (slot, start) = TemporarySlot::create(database, connection)?;
            self.temporary_slot.set(Some(slot));
            return Ok(SlotPosition::Created(start));
        }

        let Some(slot) = database.wait_for_inactive_slot(connection, self.sender.is_first_attempt)? else {
            return database.create_slot(connection, server).map(SlotPosition::Created);
        };
        // The initial snapshot reads the current rows, so it does not need a large backlog.
        let backlog = database.end_of_log(connection)?.saturating_sub(slot.confirmed);
        if database.start == PostgresStartupMode::Initial && backlog > MAX_BACKLOG_BYTES {
            let drop = format!("SELECT pg_drop_replication_slot({})", literal(&database.slot));
            connection.query(&drop).map_err(database.operation_error("cannot recreate the slot"))?;
            return database.create_slot(connection, server).map(SlotPosition::Created);
        }

        if is_newly_published {
            // Wait for the open transactions, because changes made before the table was published are not
            // streamed, even if they commit later.
            let now = database.current_snapshot(connection)?;
            database.wait_for_snapshot(connection, |snapshot| snapshot.is_entirely_after(&now))?;
        }
        Ok(SlotPosition::Reused(slot.confirmed))
    }
}
