//! Finds the tables and the start position of a new output, and verifies that a restored one can resume.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{OptIn, WarningKind};
use streamkeeper_types::zone::Zone;

use super::binlog_position::{Gtid, Gtids, Offset};
use super::failure::{ReadResult, for_each_output};
use super::harmless::stores_own_rows;
use super::labels::check_labels;
use super::options::CASCADES;
use super::prerequisites::{ServerState, check_server_of};
use super::progress::{AssumedLayout, BinlogPosition, Name, Progress, SnapshotProgress, Table, Tables};
use super::projection::TableProjection;
use super::server::{ListedTable, Server, literal};
use super::statements::Catalog;
use super::{MySqlStartupMode, Settings};
use crate::db::cdc::{DIVERGENCE_MODE, DivergenceMode, RESNAPSHOT};

/// Maximum attempts to read all table schemas without a concurrent schema change.
const MAX_SCHEMA_ATTEMPTS: u32 = 100;

/// How many seconds to wait for a promoted replica to catch up with the transactions already read from its
/// primary.
const CATCH_UP_SECONDS: u64 = 5;
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The server's tables and databases, which are listed once for all outputs.
struct Listing {
    tables: Vec<ListedTable>,
    /// The name and default character set of each database.
    databases: Vec<[String; 2]>,
}

impl Listing {
    fn query(server: &mut Server) -> OperatorResult<Self> {
        let databases = "SELECT SCHEMA_NAME, DEFAULT_CHARACTER_SET_NAME FROM information_schema.SCHEMATA";
        Ok(Self {
            tables: server.list_tables()?.into_iter().filter(|table| !table.is_view()).collect(),
            databases: server.query_rows("cannot list databases", databases)?,
        })
    }
}

/// Gives each new output its initial progress, and checks that all can continue on this server.
pub(super) fn prepare_outputs(
    outputs: &[Settings],
    progress: &mut [Progress],
    server: &mut Server,
) -> ReadResult<()> {
    let new: Vec<usize> = (0..outputs.len()).filter(|output| !progress[*output].has_started()).collect();
    let state = check_server_of(outputs, server)?;
    let listing = start_outputs(outputs, &new, progress, &state, server)?;

    if outputs[0].startup_mode.reads_binlog() {
        for group in progress.chunk_by(|one, other| one.at == other.at && one.server == other.server) {
            check_position(&group[0].at, group[0].server != server.identity(), server)?;
            group.iter().try_for_each(|progress| check_interrupted(progress, server))?;
        }
    }
    for_each_output(0..outputs.len(), |output| {
        let progress = &mut progress[output];
        outputs[output].check_state(progress, &state, server)?;
        progress.replica_position = state.replica_position();
        outputs[output].resume(progress, &listing, server)
    })
}

/// Starts each of the outputs `new` at a position at which its schemas are known: they are equal before and
/// after taking that position.
fn start_outputs(
    outputs: &[Settings],
    new: &[usize],
    progress: &mut [Progress],
    state: &ServerState,
    server: &mut Server,
) -> ReadResult<Listing> {
    let has_log = outputs[0].startup_mode.reads_binlog();
    let mut unsettled: BTreeMap<usize, Option<Vec<Table>>> =
        new.iter().map(|output| (*output, None)).collect();
    let mut at = BinlogPosition::default();
    for _ in 0..MAX_SCHEMA_ATTEMPTS {
        let listing = Listing::query(server)?;
        for_each_output(Vec::from_iter(unsettled.keys().copied()), |output| {
            let tables = outputs[output].discover_tables(&listing, server)?;
            let before = unsettled.remove(&output).flatten();
            if has_log && before.as_ref() != Some(&tables) {
                unsettled.insert(output, Some(tables));
                return Ok(());
            }
            outputs[output].start(&mut progress[output], tables, &at, &listing, state, server)
        })?;
        if unsettled.is_empty() {
            return Ok(listing);
        }
        at = end_position(server)?;
    }

    let names: Vec<&str> = unsettled.keys().map(|output| outputs[*output].names.as_str()).collect();
    let message = format!(
        "cannot read consistent schemas of the tables {}: their columns keep changing",
        names.join(", ")
    );
    Err(OperatorError::recoverable(message).into())
}

impl Settings {
    /// Sets the progress of a new output. `tables` are its tables at `at`, the end of the binlog.
    fn start(
        &self,
        progress: &mut Progress,
        mut tables: Vec<Table>,
        at: &BinlogPosition,
        listing: &Listing,
        state: &ServerState,
        server: &mut Server,
    ) -> OperatorResult<()> {
        if tables.is_empty() {
            return Err(server.fatal_error(format!(
                "there is no table {} that user {} may read",
                self.names, self.address.user
            )));
        }

        let earlier_start = match &self.startup_mode {
            MySqlStartupMode::Latest if progress.start_server.is_some() && progress.at != *at => {
                Some(progress.at.clone())
            }
            MySqlStartupMode::Initial | MySqlStartupMode::Snapshot | MySqlStartupMode::Latest => None,
            MySqlStartupMode::At(position) => Some(position.clone()),
            MySqlStartupMode::Earliest(not_before) => {
                let [file] = server.query_row("cannot list the binlog files", "SHOW BINARY LOGS")?;
                Some(BinlogPosition {
                    offset: Offset { file, bytes: 4 },
                    not_before: *not_before,
                    ..BinlogPosition::default()
                })
            }
        };
        for table in &mut tables {
            table.assumed =
                earlier_start.as_ref().map(|_| AssumedLayout { at: at.offset.clone(), is_used: false });
            table.read =
                if matches!(self.startup_mode, MySqlStartupMode::Initial | MySqlStartupMode::Snapshot) {
                    SnapshotProgress::Nothing
                } else {
                    SnapshotProgress::All
                };
        }

        self.inspect_tables(&tables, server)?;
        let mut database_charsets = BTreeMap::new();
        if earlier_start.is_none() {
            let matching =
                listing.databases.iter().filter(|[name, _]| self.spec.pattern.database.is_match(name));
            database_charsets = matching.cloned().map(Into::into).collect();
        }

        let tables = Tables { read: tables, database_charsets, ..Tables::default() };
        if self.zone.is_none() && self.converts_times(&tables) {
            self.require_zone_rules(state, server)?;
        }
        *progress = Progress {
            server: progress.start_server.take().unwrap_or_else(|| server.identity().to_owned()),
            names: self.names.clone(),
            zone: state.zone.zone.to_string(),
            at: earlier_start.unwrap_or_else(|| at.clone()),
            tables: Arc::new(tables),
            ..Progress::default()
        };
        Ok(())
    }

    /// The tables that match the patterns. Rejects one whose row events do not describe its contents.
    fn matching_names(&self, listing: &Listing, server: &Server) -> OperatorResult<Vec<Name>> {
        let mut names = Vec::new();
        for ListedTable { name, kind, engine } in &listing.tables {
            if !self.spec.pattern.matches_table(&name.database, &name.table) {
                continue;
            }
            if kind != "BASE TABLE" {
                return Err(server.fatal_error(format!("{name} is {kind}: only base tables can be captured")));
            }

            // The engine is unknown if the server cannot open the table. Reading it then reports the cause.
            if self.startup_mode.reads_binlog() && !engine.is_empty() && !stores_own_rows(engine) {
                let cause = format!(
                    "table {name} has the engine {engine}, whose contents can differ from its binlog"
                );
                if self.spec.divergence != DivergenceMode::Warn {
                    return Err(server.fatal_error(format!(
                        "{cause}: convert it to InnoDB, or accept that with '{DIVERGENCE_MODE}' = 'warn'"
                    )));
                }
                notice::warn(WarningKind::Chosen(OptIn::DivergenceMode), cause);
            }
            names.push(name.clone());
        }
        Ok(names)
    }

    fn discover_tables(&self, listing: &Listing, server: &mut Server) -> OperatorResult<Vec<Table>> {
        let mut tables = Vec::new();
        for name in self.matching_names(listing, server)? {
            let layout = server.current_layout(&name)?.map(Arc::new);
            tables.extend(layout.map(|layout| Table {
                name,
                layout,
                assumed: None,
                read: SnapshotProgress::Nothing,
            }));
        }
        Ok(tables)
    }

    /// Checks that the tables' columns can be read.
    fn inspect_tables(&self, tables: &[Table], server: &mut Server) -> OperatorResult<()> {
        let columns = &self.spec.projection.columns;
        for table in tables {
            let projection =
                TableProjection::new(table, columns, &self.spec.key, &BTreeSet::new(), Zone::UTC, server)?;
            for (source, column) in projection.source_columns.iter().zip(columns) {
                check_labels(&table.name, &column.name, &source.reader.kind, server)?;
            }
        }
        Ok(())
    }

    /// Updates `progress` to match the server, the patterns and the columns.
    fn resume(&self, progress: &mut Progress, listing: &Listing, server: &mut Server) -> OperatorResult<()> {
        let is_other_server = progress.server != server.identity();
        let tables = &mut Arc::make_mut(&mut progress.tables).read;
        if is_other_server {
            server.identity().clone_into(&mut progress.server);
            refetch_assumed_layouts(tables, &std::mem::take(&mut progress.at.offset), server)?;
        }
        if progress.names != self.names && progress.within > 0 {
            return Err(server.fatal_error(format!(
                "the checkpoint was taken in the middle of a transaction, and can only be restored \
                 with the tables {}: restore another checkpoint",
                progress.names
            )));
        }

        let has_other_patterns = std::mem::replace(&mut progress.names, self.names.clone()) != self.names;
        if has_other_patterns {
            progress.at = progress.at.without_prepared_events();
        }
        tables.retain(|table| self.spec.pattern.matches_table(&table.name.database, &table.name.table));
        if let Some(table) = tables.iter().find(|table| table.read == SnapshotProgress::Some) {
            return Err(server.fatal_error(format!(
                "cannot resume the partial snapshot of table {}, which has no key in whose order it can be read. \
                 {RESNAPSHOT}; a PRIMARY KEY of whole columns avoids this",
                table.name
            )));
        }
        if self.startup_mode.reads_binlog() {
            self.add_new_tables(tables, listing, server)?;
        }
        self.check_added_columns(Arc::make_mut(&mut progress.tables), server)
    }

    /// Adds the matching tables that the job does not know yet. With `initial`, they get a snapshot.
    fn add_new_tables(
        &self,
        tables: &mut Vec<Table>,
        listing: &Listing,
        server: &mut Server,
    ) -> OperatorResult<()> {
        let read = match self.startup_mode {
            MySqlStartupMode::Initial => SnapshotProgress::Nothing,
            _ => SnapshotProgress::All,
        };
        for name in self.matching_names(listing, server)? {
            if tables.iter().all(|table| table.name != name)
                && let Some((layout, at)) = server.layout(&name)?
            {
                let assumed = Some(AssumedLayout { at, is_used: false });
                tables.push(Table { name, layout: Arc::new(layout), assumed, read: read.clone() });
            }
        }
        Ok(())
    }

    /// Rejects the cascading keys of an output that does not derive their changes, unless the user accepts that.
    pub(super) fn check_no_cascades(&self, tables: &Tables, server: &mut Server) -> OperatorResult<()> {
        for Table { name, .. } in &tables.read {
            for key in server.current_definition(name)?.foreign_keys {
                let cause = format!(
                    "cascading deletes and updates by foreign key {} in table {name} are not in the binlog, and are \
                     not captured. A new job with '{CASCADES}' = 'true' derives them",
                    key.name
                );
                let option = match self.spec.divergence {
                    _ if self.ignores_cascades => OptIn::Cascades,
                    DivergenceMode::Warn => OptIn::DivergenceMode,
                    _ => {
                        return Err(server
                            .fatal_error(format!("{cause}; set it to 'false' if the key never cascades")));
                    }
                };
                notice::warn(WarningKind::Chosen(option), cause);
            }
        }
        Ok(())
    }
}

/// Queries the binlog's end position. The GTID set, if any, is read first and takes precedence; the offset
/// may be later.
pub(super) fn end_position(server: &mut Server) -> OperatorResult<BinlogPosition> {
    let what = "cannot query the current binlog position";
    let gtids = if server.is_mariadb() {
        Gtids::parse_mariadb(&server.query_row::<1>(what, "SELECT @@global.gtid_binlog_pos")?[0])
    } else if server.variable("gtid_mode") == "ON" {
        Gtids::parse_mysql(&server.query_row::<1>(what, "SELECT @@global.gtid_executed")?[0])
    } else {
        None
    };
    Ok(BinlogPosition { offset: server.binlog_end()?, gtids, ..BinlogPosition::default() })
}

/// Fetches the assumed layouts again after a failover, because their offsets refer to the previous server's
/// binlog. `read` is the offset reached on that server.
fn refetch_assumed_layouts(tables: &mut [Table], read: &Offset, server: &mut Server) -> OperatorResult<()> {
    for table in tables {
        table.assumed.take_if(|assumed| read.is_at_or_after(&assumed.at));
        let Some(assumed) = &mut table.assumed else { continue };
        match server.layout(&table.name)? {
            Some((layout, at)) => (table.layout, assumed.at) = (Arc::new(layout), at),
            None => assumed.at = server.binlog_end()?,
        }
    }
    Ok(())
}

/// Checks that the server has all partly emitted transactions.
fn check_interrupted(progress: &Progress, server: &mut Server) -> OperatorResult<()> {
    if progress.at.gtids.is_none() {
        return Ok(());
    }

    let others = progress.interrupted.iter().filter_map(|(gtid, _)| gtid.as_ref());
    for gtid in progress.within_gtid.iter().chain(others) {
        let is_mariadb = matches!(gtid, Gtid::MariaDb { .. });
        let mut set = if is_mariadb { Gtids::MariaDb(Vec::new()) } else { Gtids::MySql(Vec::new()) };
        set.add(gtid.clone());
        let started = Instant::now();
        while !has_transaction(gtid, &set, server)? {
            if started.elapsed().as_secs() >= CATCH_UP_SECONDS {
                return Err(server.fatal_error(format!(
                    "the server lacks transaction {set}, of which a part was already read. \
                 {RESNAPSHOT}"
                )));
            }
            std::thread::sleep(CATCH_UP_POLL_INTERVAL);
        }
    }
    Ok(())
}

/// Whether the server has executed `gtid`. `set` must contain only that GTID.
fn has_transaction(gtid: &Gtid, set: &Gtids, server: &mut Server) -> OperatorResult<bool> {
    let what = "cannot check the executed GTID set";
    let Gtid::MariaDb { domain, server: origin, number } = *gtid else {
        let query = format!("SELECT GTID_SUBSET({}, @@global.gtid_executed)", literal(&set.to_string()));
        return Ok(server.query_row(what, &query)? == ["1"]);
    };
    // `gtid_binlog_state` lists the last transaction of each server in each replication domain.
    let [state] = server.query_row(what, "SELECT @@global.gtid_binlog_state")?;
    let Some(Gtids::MariaDb(state)) = Gtids::parse_mariadb(&state) else { return Ok(false) };
    Ok(state.iter().any(|last| (last.0, last.1) == (domain, origin) && last.2 >= number))
}

/// Checks that this server can resume the binlog from `at`.
fn check_position(at: &BinlogPosition, is_other_server: bool, server: &mut Server) -> OperatorResult<()> {
    match &at.gtids {
        None if is_other_server => Err(server.fatal_error(format!(
            "this is not the server whose binlog was read up to {}. Failing over to a replica \
             requires gtid_mode = ON. {RESNAPSHOT}",
            at.offset
        ))),
        Some(gtids @ Gtids::MySql(_)) if !server.is_mariadb() => {
            let query = format!(
                "SELECT WAIT_FOR_EXECUTED_GTID_SET({}, {CATCH_UP_SECONDS})",
                literal(&gtids.to_string())
            );
            match server.query_row("cannot check the executed GTID set", &query)? {
                [timed_out] if timed_out == "0" => Ok(()),
                _ => Err(server.fatal_error(format!(
                    "the server lacks transactions of {gtids} that were already read. \
                 {RESNAPSHOT}"
                ))),
            }
        }
        // No check is needed, because a MariaDB server itself reports missing GTIDs.
        Some(Gtids::MariaDb(_)) if server.is_mariadb() => Ok(()),
        Some(gtids) => Err(server
            .fatal_error(format!("the GTIDs {gtids} are from a different server flavor (MySQL or MariaDB)"))),
        None => Ok(()),
    }
}
