//! Streams the binlog, and emits its rows together with the progress.

use std::time::{Duration, Instant};

use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};

use super::binlog_position::{Gtids, Offset, encode_gtid_set};
use super::changes::Changes;
use super::progress::{BinlogPosition, Progress, SnapshotProgress};
use super::server::{Server, literal};
use super::setup::check_variables;
use super::{MySqlStartupMode, Settings};
use crate::db::cdc::CdcProjection;
use crate::db::cdc::{ChangeLogReader, ChangeSender, RESNAPSHOT};
use crate::db::mysql::client::{Address, Connection};
use crate::db::{DatabaseError, TargetServerType};

/// How often the server sends a heartbeat with the end position of its binlog.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// The connection counts as lost if the server sends nothing for this long.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// Rows and progress are emitted at least this often, however many unrelated events the binlog has.
const EMIT_INTERVAL: Duration = Duration::from_secs(1);

/// The state of one attempt to read the binlog.
pub(super) struct Session<'a> {
    pub(super) settings: &'a Settings,
    pub(super) server: Server,
    pub(super) changes: Changes,
    /// The binlog connection, or `None` if only the snapshot is read.
    pub(super) stream: Option<Connection>,
    pub(super) emitted: &'a mut Progress,
    pub(super) sender: &'a ChangeSender<Progress>,
    sent_at: Instant,
}

impl ChangeLogReader for Settings {
    type Table = Self;
    type TableProgress = Progress;
    type Progress = Progress;

    const NAME: &str = "mysql-cdc";

    fn run_attempt(&self, emitted: &mut Progress, sender: &ChangeSender<Progress>) -> OperatorResult<()> {
        let mut server = Server::open(&self.address)?;
        if !self.is_bounded() {
            check_variables(&server)?;
        }

        let is_restored = !emitted.server.is_empty();
        if !is_restored {
            if !sender.is_first_attempt && self.startup_mode == MySqlStartupMode::Initial {
                notice::warn(format_args!(
                    "the job failed before its first checkpoint, and takes a new snapshot of {}: a \
                     sink that already published rows keeps those that were deleted in the meantime, \
                     unless the job was started with --resnapshot",
                    self.names
                ));
            }
            *emitted = self.initial_progress(&mut server)?;
            sender.send(Vec::new(), emitted);
        }
        self.resume(emitted, &mut server)?;

        let zone = self.zone.or_else(|| emitted.zone.parse().ok());
        let zone = zone.ok_or_else(|| {
            server.fatal_error(format!("unknown server time zone {}: set 'server-time-zone'", emitted.zone))
        })?;
        let mut changes = Changes::new(&self.spec, zone, emitted, sender.memory.clone());
        changes.emitter.is_restored = is_restored;
        if emitted.at.gtids.is_some() {
            // Clear the stored offset: with GTIDs, the server reports the matching offset in its own binlog
            // files.
            changes.log.at.offset = Offset::default();
        }

        let stream = (!self.is_bounded()).then(|| open(&self.address, &emitted.at)).transpose();
        let stream = stream.map_err(|failure| server.operation_error("cannot read the binlog", failure))?;
        let mut session =
            Session { settings: self, server, changes, stream, emitted, sender, sent_at: Instant::now() };
        match session.run() {
            Err(_) if sender.signals.is_closed() => Ok(()),
            done => done,
        }
    }

    fn parse(
        table: &crate::api::table::TableDescriptor,
        request: &crate::api::table::ScanRequest,
        options: &streamkeeper_formats::options::Options<'_>,
    ) -> Result<Self, streamkeeper_types::ConnectorError> {
        super::parse_table(table, request, options)
    }

    fn describe(settings: &Self) -> String {
        format!("mysql-cdc {} ({})", super::server::endpoint(&settings.address), settings.names)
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
        let part = if progress.within > 0 { "the transaction after " } else { "" };
        format!("{part}{}", progress.at.offset)
    }

    fn retries(&self) -> u32 {
        self.retries
    }

    fn is_bounded(&self) -> bool {
        self.startup_mode == MySqlStartupMode::Snapshot
    }

    fn is_in_transaction(progress: &Progress) -> bool {
        progress.within > 0
    }

    fn position(progress: &Progress, _: usize) -> u64 {
        progress.at.offset.bytes
    }

    fn has_unread(progress: &Progress, _: usize) -> bool {
        progress.server.is_empty()
            || progress.tables.read.iter().any(|table| table.read != SnapshotProgress::All)
    }
}

/// Opens a connection that streams the binlog from `from`.
pub(super) fn open(address: &Address, from: &BinlogPosition) -> Result<Connection, DatabaseError> {
    let mut connection = Connection::open(
        &Address { answer_timeout: Some(READ_TIMEOUT), ..address.clone() },
        TargetServerType::Any,
    )?;
    let nanos = HEARTBEAT_INTERVAL.as_nanos();
    let mut settings = format!(
        "SET @master_binlog_checksum = @@global.binlog_checksum, @source_binlog_checksum = @@global.binlog_checksum, \
         @master_heartbeat_period = {nanos}, @source_heartbeat_period = {nanos}, @mariadb_slave_capability = 4"
    );
    if let Some(gtids @ Gtids::MariaDb(_)) = &from.gtids {
        settings +=
            &format!(", @slave_connect_state = {}, @slave_gtid_strict_mode = 1", literal(&gtids.to_string()));
    }
    connection.run(settings.as_bytes(), &mut |_| true)?;

    // Use a random server id from a range that real servers do not use, so readers need not coordinate their
    // ids.
    let mut id = [0; 4];
    SystemRandom::new()
        .fill(&mut id)
        .map_err(|_| DatabaseError::settings("the system's random number generator failed"))?;

    let id = u32::from_le_bytes(id) >> 2 | 1 << 30;
    match &from.gtids {
        Some(Gtids::MySql(servers)) => connection.ask_for_log_without(id, &encode_gtid_set(servers))?,
        Some(Gtids::MariaDb(_)) => connection.ask_for_log(id, "", 4)?,
        None => {
            let offset = u32::try_from(from.offset.bytes);
            let offset =
                offset.map_err(|_| DatabaseError::settings("cannot request a binlog offset beyond 4 GiB"))?;
            connection.ask_for_log(id, &from.offset.file, offset)?;
        }
    }
    Ok(connection)
}

/// The error that ends an attempt after the source reader was closed.
pub(super) fn reader_closed_error() -> OperatorError {
    OperatorError::fatal("the source reader was closed")
}

impl Session<'_> {
    fn run(&mut self) -> OperatorResult<()> {
        self.read_tables()?;
        while self.stream.is_some() {
            self.server.disconnect();
            self.read_event()?;
            let is_idle = self.stream.as_ref().is_some_and(|stream| !stream.has_more());
            if (is_idle && self.changes.emitter.rows.len() > 0) || self.sent_at.elapsed() > EMIT_INTERVAL {
                self.send()?;
            }
        }
        Ok(())
    }

    /// Reads the binlog up to its current end.
    pub(super) fn catch_up(&mut self) -> OperatorResult<()> {
        if self.stream.is_some() {
            let end = self.server.binlog_end()?;
            while !self.changes.has_reached(&end) {
                self.read_event()?;
            }
        }
        self.changes.emitter.resolve_changes(&mut self.server)
    }

    fn read_event(&mut self) -> OperatorResult<()> {
        let Some(stream) = &mut self.stream else { return Err(reader_closed_error()) };
        if self.sender.signals.is_closed() {
            return Err(reader_closed_error());
        }

        match stream.event() {
            Ok(event) => self.changes.log.process_event(event)?,
            Err(mut failure) => {
                let at = &self.emitted.at;
                let at = at.gtids.as_ref().map_or_else(|| at.offset.to_string(), Gtids::to_string);
                if !failure.is_transient && failure.is("HY000") {
                    failure.message += &format!(
                        ". If that binlog was purged, changes are missing: increase the server's binlog retention \
                         (binlog_expire_logs_seconds). {RESNAPSHOT}"
                    );
                }
                return Err(self
                    .server
                    .operation_error(&format!("cannot read the binlog after {at}"), failure));
            }
        }

        if let Some((xid, commit)) = self.changes.log.unresolved_commit() {
            let events = self.find_prepared(&xid, &commit)?;
            self.changes.log.resolve_commit(events);
        }
        while self.changes.step(&mut self.server)? {
            if self.changes.emitter.window.is_full() {
                self.changes.emitter.resolve_changes(&mut self.server)?;
            }
            if self.changes.emitter.rows.is_full() {
                self.send()?;
            }
        }

        // Send as soon as a partly emitted transaction ends, because a checkpoint may be waiting for that.
        if self.emitted.within > 0 && self.changes.emitter.counter.is_at_boundary() {
            self.send()?;
        }
        Ok(())
    }

    /// Sends the buffered rows with the current progress, blocking while the channel is full.
    pub(super) fn send(&mut self) -> OperatorResult<()> {
        self.changes.emitter.resolve_changes(&mut self.server)?;
        let rows = &mut self.changes.emitter.rows;
        let batch = (rows.len() > 0).then(|| rows.finish()).transpose()?;
        self.changes.store_progress(self.emitted);
        self.sent_at = Instant::now();
        if self.sender.send(Vec::from_iter(batch.map(|rows| (0, rows))), self.emitted) {
            Ok(())
        } else {
            Err(reader_closed_error())
        }
    }
}
