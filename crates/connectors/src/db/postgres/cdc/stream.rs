//! The logical replication stream of a slot, and the status updates sent back to the server.
//!
//! Invariant: no commit waits for the reader. The server chooses its synchronous standbys among the clients that
//! report a flush position, so each confirmation is followed at once by a status without one.
//!
//! A server that is shutting down waits until its replication clients have read the whole WAL, and rejects new
//! connections meanwhile. A job cannot read while its sink is unavailable. So the job disconnects from a server
//! that is shutting down, and resumes from the slot when the server is back.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::{Buf, Bytes};
use streamkeeper_dataflow::base::notice;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::WarningKind;

use super::Settings;
use super::pgoutput::{Lsn, format_lsn};
use super::setup::first_value;
use super::temporary_slot::TemporarySlot;
use crate::db::DatabaseError;
use crate::db::cdc::RESNAPSHOT;
use crate::db::cdc::ReaderSignals;
use crate::db::cdc::pacing::Pacing;
use crate::db::postgres::client::{Connection, literal, quoted};

/// How long to wait for a previous consumer to release the slot.
const SLOT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum interval between status updates. The server disconnects after `wal_sender_timeout`, usually one
/// minute.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// How often a quiet server is asked for a keepalive.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// If the server ignores reply requests for this long, the reader probes it over another connection. The
/// server may just be busy with a large transaction.
const IDLE_PROBE_DELAY: Duration = Duration::from_secs(60);
/// The minimum interval between probes, and the timeout of each.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// The minimum interval between checks of `synchronous_standby_names`.
const STANDBY_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A server that requests this many status updates without sending new WAL is waiting to shut down.
const MAX_IDLE_STATUS_REQUESTS: u32 = 3;
/// How long to wait for a message before doing other work.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// The SQLSTATEs of a server that is shutting down or starting up.
const SHUTDOWN_CODES: [&str; 3] = ["57P01", "57P02", "57P03"];
/// PostgreSQL's epoch (2000-01-01) in Unix seconds.
const POSTGRES_EPOCH_SECONDS: u64 = 946_684_800;

/// An item of the replication stream: a message, or an LSN that has been reached.
pub(super) enum ReplicationEvent {
    /// One of `pgoutput`'s messages.
    Message(Bytes),
    /// The server has sent all relevant changes before this LSN.
    Reached(Lsn),
}

pub(super) struct Stream<'a> {
    settings: &'a Settings,
    signals: &'a ReaderSignals,
    connection: Connection,
    pub(super) slot: String,
    pacing: Pacing,
    /// The LSN up to which the stream was read.
    pub(super) read_lsn: Lsn,
    /// The LSN that was confirmed in the last status update.
    confirmed: Lsn,
    status_sent_at: Instant,
    keepalive_requested_at: Instant,
    received_at: Instant,
    probed_at: Instant,
    standby_checked_at: Instant,
    /// The process id of the server's WAL sender.
    sender_pid: String,
    /// The LSN of the server's last status request, and the number of requests at that LSN.
    status_requests: (Lsn, u32),
}

impl<'a> Stream<'a> {
    pub(super) fn start(
        settings: &'a Settings,
        temporary: Option<TemporarySlot>,
        next: Lsn,
        signals: &'a ReaderSignals,
    ) -> OperatorResult<Self> {
        debug_assert_eq!(temporary.is_some(), settings.is_slot_temporary);
        let slot = temporary.as_ref().map_or(&settings.slot, |slot| &slot.name).clone();
        let mut owner = temporary.map(|slot| slot.connection);
        let command = format!(
            "START_REPLICATION SLOT {} LOGICAL {} (proto_version '1', publication_names '{}')",
            quoted(&slot),
            format_lsn(next),
            quoted(&settings.publication).replace('\'', "''")
        );
        let started = Instant::now();
        let mut has_warned = false;
        loop {
            let mut connection = match owner.take() {
                Some(owner) => owner,
                None => settings.open_replication()?,
            };
            let sender_pid = connection.query("SELECT pg_backend_pid()");
            let sender_pid = sender_pid.map_err(settings.operation_error("cannot stream the WAL"))?;
            match connection.follow(&command, POLL_TIMEOUT) {
                Ok(()) => {
                    let now = Instant::now();
                    return Ok(Self {
                        settings,
                        signals,
                        connection,
                        slot,
                        pacing: Pacing::new(signals.latency_budget),
                        read_lsn: next,
                        confirmed: 0,
                        status_sent_at: now,
                        keepalive_requested_at: now,
                        received_at: now,
                        probed_at: now,
                        standby_checked_at: now,
                        sender_pid: first_value(&sender_pid).unwrap_or_default().to_owned(),
                        status_requests: (0, 0),
                    });
                }
                // The slot is in use. Wait, because its previous consumer may have failed without closing its
                // connection.
                // The consumer may also be this reader's successor, so waiting needs the lease.
                Err(failure)
                    if failure.is("55006") && started.elapsed() < SLOT_TIMEOUT && signals.has_lease() =>
                {
                    if !has_warned && started.elapsed() > Duration::from_secs(2) {
                        has_warned = true;
                        notice::warn(WarningKind::Retry, settings.in_use_message(None));
                    }
                    std::thread::sleep(started.elapsed().min(Duration::from_millis(200)));
                }
                Err(failure) => return Err(settings.stream_error(failure)),
            }
        }
    }

    /// The next event, or `None` if none arrives within the poll timeout.
    #[inline]
    pub(super) fn next(&mut self) -> OperatorResult<Option<ReplicationEvent>> {
        let message = if self.has_more()? { self.receive()? } else { self.await_message()? };
        let Some(mut message) = message else { return Ok(None) };
        self.pacing.count_message(message.len());
        match (message.first(), message.len()) {
            (Some(b'w'), 25..) => {
                message.advance(25);
                Ok(Some(ReplicationEvent::Message(message)))
            }
            (Some(b'k'), 18..) => {
                let lsn = message[1..9].iter().fold(0, |lsn, byte| lsn << 8 | Lsn::from(*byte));
                if message[17] == 1 {
                    self.send_status(false)?;
                    self.status_requests =
                        (lsn, if self.status_requests.0 == lsn { self.status_requests.1 + 1 } else { 1 });
                    if self.status_requests.1 > MAX_IDLE_STATUS_REQUESTS
                        && self.probed_at.elapsed() > PROBE_INTERVAL / 4
                    {
                        self.probe()?;
                    }
                }
                Ok(Some(ReplicationEvent::Reached(lsn)))
            }
            _ => Err(self.settings.fatal_error("the replication stream is malformed")),
        }
    }

    #[inline]
    fn receive(&mut self) -> OperatorResult<Option<Bytes>> {
        self.connection.followed().map_err(|failure| self.settings.stream_error(failure))
    }

    /// Reads from the socket, and does the stream's periodic work.
    fn await_message(&mut self) -> OperatorResult<Option<Bytes>> {
        if let Some(pause) = self.pacing.pause_before_read() {
            std::thread::sleep(pause);
        }
        let message = self.receive()?;
        self.keep_alive()?;

        if message.is_some() {
            self.reset_idle_timer();
        } else if self.received_at.elapsed() > IDLE_PROBE_DELAY {
            self.probe()?;
            self.reset_idle_timer();
        }
        Ok(message)
    }

    /// Keeps the stream alive while the reader is backpressured.
    pub(super) fn keep_alive_while_blocked(&mut self) -> OperatorResult<()> {
        self.keep_alive()?;
        let idle = self.received_at.elapsed().min(self.probed_at.elapsed());
        if idle > PROBE_INTERVAL { self.probe() } else { Ok(()) }
    }

    /// Checks over another connection that the server is up and still serves this stream.
    fn probe(&mut self) -> OperatorResult<()> {
        self.probed_at = Instant::now();
        let settings = self.settings;
        let query =
            format!("SELECT active_pid FROM pg_replication_slots WHERE slot_name = {}", literal(&self.slot));
        let reason = match self.query_aside(&query) {
            Ok(rows) if first_value(&rows) == Some(&self.sender_pid) => return Ok(()),
            Ok(_) => "the server closed the replication stream".to_owned(),
            Err(failure) if SHUTDOWN_CODES.iter().any(|code| failure.is(code)) => {
                "the server is shutting down; the job disconnects from the replication stream until \
                 it is back"
                    .to_owned()
            }
            // The server is up, but rejected the probe, for example at its connection limit.
            Err(failure) if failure.code.is_some() => return Ok(()),
            Err(failure) => failure.message,
        };
        Err(OperatorError::recoverable(format!("{}: {reason}", settings.endpoint())))
    }

    /// Fails if `synchronous_standby_names` has come to match the reader.
    fn check_standby_names(&mut self) -> OperatorResult<()> {
        if self.standby_checked_at.elapsed() < STANDBY_CHECK_INTERVAL {
            return Ok(());
        }
        let rows = self.query_aside("SHOW synchronous_standby_names");
        self.standby_checked_at = Instant::now();
        match rows {
            Ok(rows) => self.settings.check_standby_names(first_value(&rows).unwrap_or_default()),
            // The stream itself detects an unavailable server.
            Err(failure) => {
                tracing::debug!("cannot query synchronous_standby_names: {}", failure.message);
                Ok(())
            }
        }
    }

    /// Runs a query over a short-lived connection, which cannot delay a shutdown.
    fn query_aside(&self, query: &str) -> Result<Vec<Vec<Option<String>>>, DatabaseError> {
        let mut address = self.settings.address.clone();
        address.connect_timeout = address.connect_timeout.min(PROBE_INTERVAL);
        Connection::open(&address)?.query(query)
    }

    /// Whether [`Stream::next`] can return an event without blocking.
    #[inline]
    pub(super) fn has_more(&self) -> OperatorResult<bool> {
        self.connection.has_message().map_err(|failure| self.settings.stream_error(failure))
    }

    /// Sends a status update if one is due, or if there is a new LSN to confirm.
    pub(super) fn keep_alive(&mut self) -> OperatorResult<()> {
        let is_due =
            self.status_sent_at.elapsed() > STATUS_INTERVAL || self.confirmable_position() > self.confirmed;
        if is_due { self.send_status(true) } else { Ok(()) }
    }

    /// A replaced reader confirms nothing new, because its successor may have restored an earlier position.
    fn confirmable_position(&self) -> Lsn {
        let position = self.signals.confirmed_position.load(Ordering::Relaxed);
        if position > self.confirmed && !self.signals.has_lease() { self.confirmed } else { position }
    }

    /// Asks the server for a keepalive, unless it was asked recently. The request confirms no position.
    pub(super) fn request_keepalive(&mut self) -> OperatorResult<()> {
        if self.keepalive_requested_at.elapsed() < KEEPALIVE_INTERVAL {
            return Ok(());
        }
        self.keepalive_requested_at = Instant::now();
        let request = [status_update([self.read_lsn, 0, self.confirmed], true)];
        self.connection.send_stream_messages(&request).map_err(|failure| self.settings.stream_error(failure))
    }

    /// Resets the idle timer after a message, or a period of backpressure.
    pub(super) fn reset_idle_timer(&mut self) {
        self.received_at = Instant::now();
    }

    /// Sends a status update with the read and confirmed LSNs. `requests_reply` asks the server to respond.
    pub(super) fn send_status(&mut self, requests_reply: bool) -> OperatorResult<()> {
        self.confirmed = self.confirmable_position();
        if self.settings.is_slot_temporary {
            // No checkpoint can be restored from this slot.
            self.confirmed = self.confirmed.max(self.read_lsn);
        }

        let mut updates = Vec::new();
        if self.confirmed > 0 {
            self.check_standby_names()?;
            updates.push(status_update([self.confirmed; 3], false));
        }
        updates.push(status_update([self.read_lsn, 0, self.confirmed], requests_reply));
        self.status_sent_at = Instant::now();
        self.connection.send_stream_messages(&updates).map_err(|failure| self.settings.stream_error(failure))
    }
}

/// Encodes a standby status update with the written, flushed and applied positions. 0 stands for no position.
fn status_update(positions: [Lsn; 3], requests_reply: bool) -> Vec<u8> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let now = now.saturating_sub(Duration::from_secs(POSTGRES_EPOCH_SECONDS)).as_micros() as u64;
    let mut status = vec![b'r'];
    for number in positions.into_iter().chain([now]) {
        status.extend(number.to_be_bytes());
    }
    status.push(u8::from(requests_reply));
    status
}

impl Settings {
    /// Converts a stream failure to an error with its cause and remedy.
    fn stream_error(&self, failure: DatabaseError) -> OperatorError {
        if failure.is("42704") {
            return self.fatal_error(format!(
                "cannot stream the WAL: {}. The slot may be older than the publication. {RESNAPSHOT}",
                failure.message
            ));
        }
        match failure.is("55006") {
            true => OperatorError::recoverable(self.in_use_message(None)),
            false => self.operation_error("cannot stream the WAL")(failure),
        }
    }

    /// The error message for a slot that another consumer is using.
    pub(super) fn in_use_message(&self, reader: Option<&str>) -> String {
        let reader = reader.map(str::to_owned).or_else(|| {
            let mut connection = Connection::open(&self.address).ok()?;
            self.query_slot(&mut connection).ok()??.reader
        });
        format!(
            "{}: slot '{}' is in use by {}. Each job needs its own 'slot.name', and so do tables \
             that do not share a reader",
            self.endpoint(),
            self.slot,
            reader.as_deref().unwrap_or("another consumer")
        )
    }
}
