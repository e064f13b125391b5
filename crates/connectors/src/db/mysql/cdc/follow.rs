//! Streams the binlog, and emits its rows together with the progress.

use std::sync::Arc;
use std::time::{Duration, Instant};

use arrow::array::RecordBatch;
use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_dataflow::OperatorError;

use super::binlog_position::{Gtids, encode_gtid_set};
use super::cascades::Cascades;
use super::changes::Changes;
use super::emitter::ChangeEmitter;
use super::failure::{ReadFailure, ReadResult, for_each_output};
use super::indirect_writes::Indirections;
use super::lookahead::Lookahead;
use super::prerequisites::{CHECK_INTERVAL, check_server_of};
use super::progress::{BinlogPosition, Progress};
use super::reader_progress::ReaderProgress;
use super::server::{Server, literal};
use super::setup::prepare_outputs;
use super::{MySqlStartupMode, Settings};
use crate::db::cdc::pacing::Pacing;
use crate::db::cdc::{ChangeSender, DivergenceMode, RESNAPSHOT};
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
    pub(super) outputs: &'a [Settings],
    pub(super) server: Server,
    pub(super) changes: Changes,
    /// The binlog connection, or `None` if only the snapshot is read.
    pub(super) stream: Option<Connection>,
    pub(super) emitted: &'a mut ReaderProgress,
    pub(super) sender: &'a ChangeSender<ReaderProgress>,
    /// Whether the cascade graph of some output may lack nodes.
    pub(super) needs_discovery: bool,
    /// Whether a cascade graph has definitions that await their confirmation.
    pub(super) has_new_definitions: bool,
    pub(super) lookahead: Option<Lookahead>,
    /// The catalog against which statement-based writes are checked, until the next DDL.
    pub(super) indirections: Option<Indirections>,
    pacing: Pacing,
    sent_at: Instant,
    /// When the prerequisites were last checked.
    checked_at: Instant,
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

impl<'a> Session<'a> {
    /// Connects, starts the new outputs, and checks that the others can resume.
    pub(super) fn open(
        outputs: &'a [Settings],
        emitted: &'a mut ReaderProgress,
        sender: &'a ChangeSender<ReaderProgress>,
    ) -> ReadResult<Self> {
        let Settings { address, startup_mode, .. } = &outputs[0];
        let has_log = startup_mode.reads_binlog();
        let mut server = Server::open(address)?;

        let mut progress: Vec<Progress> =
            (0..outputs.len()).map(|output| emitted.of_output(output)).collect();
        if sender.has_abandoned_rows
            && *startup_mode == MySqlStartupMode::Initial
            && outputs[0].spec.divergence != DivergenceMode::Suspend
            && !progress.iter().any(Progress::has_started)
        {
            outputs[0].spec.divergence.report(format_args!(
                "the job failed before its first checkpoint, and a new snapshot of {} does not retract the rows \
                 that were deleted meanwhile from a sink without transactions or an undo log",
                outputs[0].names
            ))?;
        }
        prepare_outputs(outputs, &mut progress, &mut server)?;

        let mut emitters = Vec::new();
        for (output, (settings, progress)) in outputs.iter().zip(&progress).enumerate() {
            let zone = settings.zone.or_else(|| progress.zone.parse().ok()).ok_or_else(|| {
                server.fatal_error(format!(
                    "unknown server time zone {}: set 'server-time-zone'",
                    progress.zone
                ))
            })?;
            let mut emitter = ChangeEmitter::new(&settings.spec, zone, progress);
            emitter.is_restored = emitted.outputs[output].progress.has_started();
            if let Some(store) = sender.stores.get(output) {
                let prefers_resyncs = settings.derives_cascades
                    && !server.logs_cascades()
                    && settings.spec.projection.has_kinds
                    && settings.spec.divergence == DivergenceMode::Fail;
                let graph = Arc::clone(&progress.cascades);
                let cascades = emitter.cascades.insert(Cascades::new(graph, store.clone(), prefers_resyncs));
                cascades.resume(&settings.spec, &progress.tables).map_err(ReadFailure::of_output(output))?;
            }

            let has_cascades =
                server.logs_cascades() || (settings.derives_cascades && emitter.cascades.is_some());
            if has_log && !has_cascades && !emitter.is_restored {
                settings.check_no_cascades(&progress.tables, &mut server)?;
            }
            emitters.push(emitter);
        }
        let changes = Changes::new(emitters, &progress, sender.memory.clone())?;
        *emitted = ReaderProgress::new(progress);
        sender.send(Vec::new(), emitted);

        let stream = has_log.then(|| open(address, &changes.log.at)).transpose();
        let stream = stream.map_err(|failure| server.operation_error("cannot read the binlog", failure))?;
        Ok(Self {
            outputs,
            server,
            changes,
            stream,
            emitted,
            sender,
            needs_discovery: true,
            has_new_definitions: false,
            lookahead: None,
            indirections: None,
            pacing: Pacing::new(sender.signals.latency_budget),
            sent_at: Instant::now(),
            checked_at: Instant::now(),
        })
    }

    pub(super) fn run(&mut self) -> ReadResult<()> {
        self.route_ancestors();
        self.run_cascades()?;
        self.discover_cascades()?;
        self.read_tables()?;
        while self.stream.is_some() {
            while self.has_new_definitions {
                self.read_tables()?;
            }
            self.read_event()?;
            let is_idle = self.stream.as_ref().is_some_and(|stream| !stream.has_more());
            if (is_idle && !self.changes.fill.is_empty()) || self.sent_at.elapsed() > EMIT_INTERVAL {
                self.send()?;
            }
            if is_idle && let Some(pause) = self.pacing.pause_before_read() {
                std::thread::sleep(pause);
            }
        }
        Ok(())
    }

    /// Reads the binlog up to its current end, and sends its rows.
    pub(super) fn catch_up(&mut self) -> ReadResult<()> {
        if self.stream.is_some() {
            let end = self.server.binlog_end()?;
            while !self.changes.has_reached(&end) {
                self.read_event()?;
            }
        }
        if self.changes.fill.is_empty() { Ok(()) } else { self.send() }
    }

    fn read_event(&mut self) -> ReadResult<()> {
        let Some(stream) = &mut self.stream else { return Err(reader_closed_error().into()) };
        if self.sender.signals.is_closed() {
            return Err(reader_closed_error().into());
        }

        if !stream.has_more() {
            self.sender.metrics.await_source_confirmation("the server sends no events and no heartbeats");
        }
        match stream.event() {
            Ok(event) => {
                self.sender.metrics.confirm_source();
                self.pacing.count_message(event.len());
                self.changes.log.process_event(event)?;
            }
            Err(mut failure) => {
                let at = &self.changes.log.at;
                let at = at.gtids.as_ref().map_or_else(|| at.offset.to_string(), Gtids::to_string);
                if !failure.is_transient && failure.is("HY000") {
                    failure.message += &format!(
                        ". If that binlog was purged, changes are missing: increase the server's binlog retention \
                         (binlog_expire_logs_seconds). {RESNAPSHOT}"
                    );
                }
                return Err(self
                    .server
                    .operation_error(&format!("cannot read the binlog after {at}"), failure)
                    .into());
            }
        }

        if let Some((xid, commit)) = self.changes.log.unresolved_commit() {
            let events = self.find_prepared(&xid, &commit)?;
            self.changes.log.resolve_commit(events);
        }
        if self.changes.log.has_pending_statements() {
            self.expect_statements();
            // A statement may suspend an output, which must not lose the rows before it.
            if !self.changes.fill.is_empty() {
                self.send()?;
            }
        }

        let transactions_before = self.changes.log.count;
        while self.changes.step(&mut self.server)? {
            self.check_statement()?;
            self.validate_assumed_layouts()?;
            self.run_cascades()?;
            if self.changes.fill.is_full() {
                self.send()?;
            }
        }
        if self.needs_discovery && self.changes.log.count > transactions_before {
            self.discover_cascades()?;
        }

        // Send as soon as a partly emitted transaction ends, because a checkpoint may be waiting for that.
        if self.changes.fill.should_flush(self.sender.flush_rows)
            || (self.emitted.is_in_transaction && self.changes.is_consistent())
        {
            self.send()?;
        }
        Ok(())
    }

    /// Sends the buffered rows with the current progress, blocking while the channel is full.
    pub(super) fn send(&mut self) -> ReadResult<()> {
        self.send_after(Vec::new())
    }

    /// Like [`Self::send`], but `batches` precede the buffered rows.
    pub(super) fn send_after(&mut self, mut batches: Vec<(usize, RecordBatch)>) -> ReadResult<()> {
        batches.extend(self.changes.take_batches(&mut self.server)?);
        self.changes.store_progress(self.emitted);
        if let Some(time) = self.changes.event_time.take() {
            self.sender.set_commit_time(time);
        }
        self.sent_at = Instant::now();
        let is_sent = self.sender.send_with_writes(batches, self.changes.stage_writes(), self.emitted);
        if !is_sent {
            return Err(reader_closed_error().into());
        }

        if self.stream.is_some() && self.checked_at.elapsed() >= CHECK_INTERVAL {
            self.check_prerequisites()?;
        }
        Ok(())
    }

    fn check_prerequisites(&mut self) -> ReadResult<()> {
        self.server.read_variables()?;
        let state = check_server_of(self.outputs, &mut self.server)?;
        self.checked_at = Instant::now();
        for_each_output(0..self.outputs.len(), |output| {
            self.outputs[output].check_state(&self.emitted.outputs[output].progress, &state, &self.server)
        })
    }
}
