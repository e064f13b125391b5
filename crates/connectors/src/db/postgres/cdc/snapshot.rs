//! Reads the snapshots of all unread tables, in parallel.
//!
//! All connections share one exported transaction snapshot, and each scans one key range at a time. Only the
//! reader's thread updates the progress, so a checkpoint has each range's position together with its rows.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};

use parking_lot::Mutex;
use streamkeeper_dataflow::base::notice::Notices;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::warn;

use super::PostgresStartupMode;
use super::attempt::{Attempt, AttemptResult, Interruption};
use super::catalog_query::Catalogs;
use super::key_order::sample_query;
use super::orphaned_slots::claim_statement;
use super::pgoutput::Lsn;
use super::progress::{EmittedRemovals, Key, Table};
use super::range_scan::{RangeScan, ScannedRows, SnapshotRows};
use super::rewind::{Rewind, TableUndo, Undos};
use super::setup::first_value;
use super::shared_progress::SharedProgress;
use super::stream::ReplicationEvent;
use super::visibility::VisibleTransactions;
use crate::db::DatabaseError;
use crate::db::cdc::RESNAPSHOT;
use crate::db::postgres::client::{Connection, literal};
use crate::db::references::References;

/// Maximum number of connections that scan tables.
const MAX_SCAN_CONNECTIONS: usize = 8;
/// A table is split only into ranges of at least this size.
const MIN_RANGE_BYTES: u64 = 1 << 20;
/// How much of a table is read to choose its ranges.
const SAMPLE_BYTES: f64 = 2e6;

const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY";
/// Makes each scan follow the key's index. Otherwise the server may read and sort the whole table for each range.
const SCAN_SETTINGS: &str = "SET LOCAL enable_sort = off; SET LOCAL max_parallel_workers_per_gather = 0";

/// A member's index, and the next rows of one of its tables.
type ScanEvent = (usize, OperatorResult<ScannedRows>);

impl Attempt<'_> {
    /// Emits the rows of the unread tables, as of each member's position. Returns false if DDL has
    /// intervened, so that some tables need a new check and a new transaction snapshot.
    pub(super) fn read_snapshots(
        &self,
        mut connection: Connection,
        emitted: &mut SharedProgress,
    ) -> AttemptResult<bool> {
        let mut members = self.unread_members(emitted);
        if members.is_empty() {
            return Ok(true);
        }
        self.for_each_member(members.iter().copied(), |member, settings| {
            let mut tables = emitted.member(member).tables.iter();
            let Some(table) = tables.find(|table| table.is_unresumable()) else { return Ok(()) };
            let cause =
                format!("table {table} has no primary key, so its partial snapshot cannot be resumed");
            if table.has_advanced {
                // Restart from the checkpoint, which usually precedes that snapshot.
                return Err(OperatorError::recoverable(format!("{}: {cause}", settings.endpoint())));
            }
            Err(settings.fatal_error(format!("{cause}. {RESNAPSHOT}")))
        })?;
        if self.scan_parallelism() > 1 {
            self.split_large_tables(&mut connection, &members, emitted)?;
        }

        let database = self.database();
        let failed = database.operation_error("cannot read the tables");
        let exported = connection.query(&format!("{BEGIN}; SELECT pg_export_snapshot()")).map_err(&failed)?;
        let snapshot_id = literal(first_value(&exported).unwrap_or_default());
        let begin = format!("{BEGIN}; SET TRANSACTION SNAPSHOT {snapshot_id}; {SCAN_SETTINGS}");
        let catalogs = self.query_catalogs(&mut connection, members.iter().copied(), emitted)?;
        members.retain(|member| !catalogs.has_changed(*member, emitted));

        let mut undos = Undos::new();
        let mut removals = EmittedRemovals { visible: catalogs.visible.clone(), lsn: 0 };
        if database.start != PostgresStartupMode::Snapshot {
            if !database.is_slot_temporary {
                connection.query(&claim_statement(&database.slot)).map_err(&failed)?;
            }
            removals.lsn = database.write_marker(&mut database.open()?)?;
            undos = self.rewind(&members, catalogs.visible.clone(), removals.lsn, emitted)?;
        }

        // Read referenced tables first, because a sink may have the same foreign keys.
        let references = query_references(&mut connection).map_err(&failed)?;
        let mut scans = self.plan_scans(&members, undos, &catalogs, emitted)?;
        let tables = Vec::from_iter(scans.iter().map(|scan| scan.table.oid));
        let levels = references.levels(&tables);
        // Checkpoints wait for a table without a key, so a concurrent scan could not store its progress.
        let round_of = |scan: &RangeScan<'_>| (levels[&scan.table.oid], scan.table.key.is_empty());
        for round in BTreeSet::from_iter(scans.iter().map(round_of)) {
            let mut of_round = Vec::from_iter(scans.extract_if(.., |scan| round_of(scan) == round));
            for scan in &mut of_round {
                if !self.emit_removed_rows(scan, &removals, emitted)? {
                    return Ok(false);
                }
            }
            self.run_scans(of_round, &begin, emitted)?;
        }
        connection.query("COMMIT").map_err(&failed)?;
        Ok(self.unread_members(emitted).is_empty())
    }

    fn unread_members(&self, progress: &SharedProgress) -> BTreeSet<usize> {
        self.all_members()
            .filter(|member| progress.member(*member).tables.iter().any(Table::needs_snapshot))
            .collect()
    }

    fn scan_parallelism(&self) -> usize {
        self.sender.parallelism.clamp(1, MAX_SCAN_CONNECTIONS)
    }

    /// Divides each large table whose snapshot has not started into key ranges of similar size.
    fn split_large_tables(
        &self,
        connection: &mut Connection,
        members: &BTreeSet<usize>,
        emitted: &mut SharedProgress,
    ) -> OperatorResult<()> {
        let failed = self.database().operation_error("cannot split the tables");
        let tables = members.iter().flat_map(|member| &emitted.member(*member).tables);
        let oids: Vec<String> =
            tables.filter(|table| table.can_split()).map(|table| table.oid.to_string()).collect();
        let query = format!(
            "SELECT t, coalesce((SELECT sum(pg_relation_size(relid)) FROM pg_partition_tree(t)), pg_relation_size(t)) \
             FROM unnest('{{{}}}'::oid[]) AS t",
            oids.join(",")
        );
        let number = |row: &[Option<String>], at: usize| row.get(at)?.as_ref()?.parse::<u64>().ok();
        let rows = connection.query(&query).map_err(&failed)?;
        let sizes: BTreeMap<u64, u64> =
            rows.iter().filter_map(|row| number(row, 0).zip(number(row, 1))).collect();

        for &member in members {
            let mut progress = emitted.resolve(member);
            for table in progress.tables.iter_mut().filter(|table| table.can_split()) {
                let bytes = sizes.get(&u64::from(table.oid)).copied().unwrap_or_default();
                let range_count = self.scan_parallelism().min((bytes / MIN_RANGE_BYTES) as usize);
                let definition = progress.catalog.table(table.oid);
                let Some(definition) = definition.filter(|_| range_count > 1) else { continue };

                match connection.query(&sample_query(definition, &table.key, SAMPLE_BYTES / bytes as f64)) {
                    Ok(rows) => {
                        let keys: Vec<Key> =
                            rows.into_iter().filter_map(|row| row.into_iter().collect()).collect();
                        table.split(&keys, range_count);
                    }
                    Err(error) if error.is_transient => return Err(failed(error)),
                    // The table's scan meets the same DDL or missing privilege, and reports it.
                    Err(_) => connection.roll_back().map_err(&failed)?,
                }
            }
            emitted.store(member, progress);
        }
        Ok(())
    }

    /// Computes how each unread table at its member's position differs from the snapshot that was just taken.
    /// `end` is a WAL position after that snapshot's transactions.
    fn rewind(
        &self,
        members: &BTreeSet<usize>,
        visible: VisibleTransactions,
        end: Lsn,
        emitted: &mut SharedProgress,
    ) -> AttemptResult<Undos> {
        let Some(from) = members.iter().map(|member| emitted.position(*member)).min() else {
            return Ok(Undos::new());
        };

        let mut rewind = Rewind::new(self.specs(), emitted.resolve_all(), members, visible);
        let mut stream = self.open_stream(from)?;
        while rewind.lsn < end {
            self.check_open()?;
            match stream.next()? {
                Some(ReplicationEvent::Message(message)) => rewind.process_message(&message)?,
                Some(ReplicationEvent::Reached(lsn)) => rewind.lsn = rewind.lsn.max(lsn),
                None => stream.send_status(true)?,
            }
        }
        self.close_stream(stream)?;

        for &member in &rewind.approximated_members {
            let mut progress = emitted.resolve(member);
            progress.snapshot_end = end;
            emitted.store(member, progress);
        }
        Ok(rewind.finish())
    }

    fn plan_scans<'a>(
        &'a self,
        members: &BTreeSet<usize>,
        mut undos: Undos,
        catalogs: &'a Catalogs,
        emitted: &SharedProgress,
    ) -> OperatorResult<Vec<RangeScan<'a>>> {
        let mut scans = Vec::new();
        for &member in members {
            let settings = &self.members[member];
            let tables = emitted.member(member).tables.iter().enumerate();
            for (at, table) in tables.filter(|(_, table)| table.needs_snapshot()) {
                let definition = catalogs.by_member[&member].table(table.oid);
                let definition =
                    definition.ok_or_else(|| settings.fatal_error(format!("there is no table {table}")))?;
                let TableUndo { rows, mut removed, mut counts } =
                    undos.remove(&(member, at)).unwrap_or_default();
                let originals = Arc::new(rows);
                for range in table.unread_ranges() {
                    scans.push(RangeScan {
                        member,
                        settings,
                        table_index: at,
                        table: table.clone(),
                        definition,
                        range,
                        originals: Arc::clone(&originals),
                        counts: std::mem::take(&mut counts),
                        removed: std::mem::take(&mut removed),
                    });
                }
            }
        }
        Ok(scans)
    }

    /// Emits a table's removed rows at once, so that a checkpoint has all or none. Returns false if DDL has
    /// intervened.
    fn emit_removed_rows(
        &self,
        scan: &mut RangeScan<'_>,
        removals: &EmittedRemovals,
        emitted: &mut SharedProgress,
    ) -> AttemptResult<bool> {
        let batches = match scan.take_removed_rows() {
            Ok(batches) => batches,
            Err(error) if self.has_new_ddl(scan.member, emitted)? => {
                tracing::debug!("{error}, after DDL");
                return Ok(false);
            }
            Err(error) => return Err(Interruption::MemberFailed(scan.member, error)),
        };
        if !batches.is_empty() {
            self.emit_rows(scan.member, scan.table_index, batches, emitted, |table| {
                table.emitted_removals = Some(removals.clone());
            })?;
        }
        Ok(true)
    }

    fn run_scans(
        &self,
        scans: Vec<RangeScan<'_>>,
        begin: &str,
        emitted: &mut SharedProgress,
    ) -> AttemptResult<()> {
        let mut connections = Vec::new();
        while connections.len() < self.scan_parallelism().min(scans.len()) {
            match self.database().open() {
                Ok(connection) => connections.push(connection),
                Err(error) if connections.is_empty() => return Err(error.into()),
                Err(error) => {
                    warn!(Speed, "{error}; reading the snapshot over {} connections", connections.len());
                    break;
                }
            }
        }

        let queue = &Mutex::new(scans.into_iter());
        let notices = &Notices::current();
        std::thread::scope(|scope| {
            // Returning drops the receiver, which ends each thread at its next batch.
            let (sender, events) = sync_channel(1);
            for connection in connections {
                let sender = sender.clone();
                let scan = move || {
                    notices.enter();
                    scan_ranges(connection, begin, queue, &sender);
                };
                let thread = std::thread::Builder::new().name("postgres-snapshot".into());
                thread
                    .spawn_scoped(scope, scan)
                    .map_err(|error| OperatorError::io("cannot start a thread", &error))?;
            }
            drop(sender);

            for (member, scanned) in events {
                match scanned {
                    Ok(ScannedRows { table_index, until, last, rows }) => {
                        self.emit_rows(member, table_index, vec![rows], emitted, |table| {
                            table.advance_range(until.as_ref(), last);
                        })?;
                    }
                    Err(error) if self.has_new_ddl(member, emitted)? => tracing::debug!("{error}, after DDL"),
                    Err(error) => return Err(Interruption::MemberFailed(member, error)),
                }
            }
            Ok(())
        })
    }

    /// Sends rows of a table together with its progress, which `advance` updates.
    fn emit_rows(
        &self,
        member: usize,
        table_index: usize,
        parts: Vec<SnapshotRows>,
        emitted: &mut SharedProgress,
        advance: impl FnOnce(&mut Table),
    ) -> AttemptResult<()> {
        let mut progress = emitted.resolve(member);
        let table = &mut progress.tables[table_index];
        let mut batches = Vec::new();
        for rows in parts {
            table.count_rows(rows.insert_count as i64, rows.checksum);
            table.withheld_keys.extend(rows.bad_keys);
            batches.extend(rows.batch.map(|batch| (member, batch)));
        }
        advance(table);
        emitted.store(member, progress);
        self.send(batches, emitted)
    }

    fn has_new_ddl(&self, member: usize, progress: &SharedProgress) -> OperatorResult<bool> {
        let catalogs = self.query_catalogs(&mut self.database().open()?, [member], progress)?;
        Ok(catalogs.has_changed(member, progress))
    }
}

/// The foreign keys between all tables, by OID.
fn query_references(connection: &mut Connection) -> Result<References<u32>, DatabaseError> {
    // A partition's keys name only the root of a partitioned table, which thus counts as referring to its partitions.
    let query = "SELECT conrelid, confrelid FROM pg_constraint WHERE contype = 'f' UNION SELECT inhparent, inhrelid FROM pg_inherits";
    let oid = |row: &[Option<String>], at: usize| row.get(at)?.as_ref()?.parse::<u32>().ok();
    Ok(connection.query(query)?.iter().filter_map(|row| oid(row, 0).zip(oid(row, 1))).collect())
}

/// Runs scans from the queue until it is empty, a scan fails, or the receiver is dropped.
fn scan_ranges<'a>(
    mut connection: Connection,
    begin: &str,
    queue: &Mutex<impl Iterator<Item = RangeScan<'a>>>,
    events: &SyncSender<ScanEvent>,
) {
    loop {
        let Some(scan) = queue.lock().next() else { return };
        let member = scan.member;
        match scan.run(&mut connection, begin, |rows| events.send((member, Ok(rows))).is_ok()) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => {
                // The receiver is only dropped if the attempt has already ended.
                let _ = events.send((member, Err(error)));
                return;
            }
        }
    }
}
