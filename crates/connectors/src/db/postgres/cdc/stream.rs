//! The logical replication stream of a slot, and the status updates sent back to the server.
//!
//! A server that is shutting down waits until its replication clients have confirmed the whole WAL, and
//! rejects new connections meanwhile. A job can confirm only checkpointed positions, and cannot checkpoint
//! while its sink is unavailable. So the job disconnects in that case, and resumes from the slot when the
//! server is back.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::{Buf, Bytes};
use streamkeeper_dataflow::{OperatorError, OperatorResult, notice};

use super::Settings;
use super::pgoutput::{Lsn, shown};
use super::setup::one;
use crate::db::DatabaseError;
use crate::db::cdc::RESNAPSHOT;
use crate::db::cdc::ReaderSignals;
use crate::db::postgres::client::{Connection, literal, quoted};

/// How long a slot may stay in use by a consumer that has just disconnected.
const SLOT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum interval between status updates. The server disconnects after `wal_sender_timeout`, usually one
/// minute.
const STATUS_INTERVAL: Duration = Duration::from_secs(10);
/// If the server ignores reply requests for this long, it is probed over another connection: it may be busy
/// with a large transaction.
const IDLE_PROBE_DELAY: Duration = Duration::from_secs(60);
/// The minimum interval between probes, and the timeout of each.
const PROBE_INTERVAL: Duration = Duration::from_secs(4);
/// A server that requests this many status updates without sending new WAL is waiting to shut down.
const MAX_IDLE_STATUS_REQUESTS: u32 = 3;
/// How long to wait for a message before doing other work.
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// The SQLSTATEs of a server that is shutting down or starting up.
const SHUTDOWN: [&str; 3] = ["57P01", "57P02", "57P03"];
/// PostgreSQL's epoch (2000-01-01) in Unix seconds.
const EPOCH_SECONDS: u64 = 946_684_800;

/// An item of the replication stream: a message, or an LSN that has been reached.
pub(super) enum ReplicationEvent {
    /// One of `pgoutput`'s messages.
    Message(Bytes),
    /// All of interest before this place was sent.
    Passed(Lsn),
}

pub(super) struct Stream<'a> {
    settings: &'a Settings,
    wishes: &'a ReaderSignals,
    connection: Connection,
    /// How far was read.
    pub(super) read: Lsn,
    /// What the server was told last, and when.
    confirmed: Lsn,
    told_at: Instant,
    heard_at: Instant,
    looked_at: Instant,
    /// The server's process that sends the log.
    process: String,
    /// How often it has asked at which place.
    asked: (Lsn, u32),
}

impl<'a> Stream<'a> {
    pub(super) fn start(
        settings: &'a Settings,
        next: Lsn,
        wishes: &'a ReaderSignals,
    ) -> OperatorResult<Self> {
        let command = format!(
            "START_REPLICATION SLOT {} LOGICAL {} (proto_version '1', publication_names '{}')",
            quoted(&settings.slot),
            shown(next),
            quoted(&settings.publication).replace('\'', "''")
        );
        let (begun, mut is_told) = (Instant::now(), false);
        loop {
            let connection = Connection::open_replication(&settings.address);
            let mut connection = connection.map_err(settings.failed("cannot connect"))?;
            let process = connection.query("SELECT pg_backend_pid()");
            let process = process.map_err(settings.failed("cannot stream the WAL"))?;
            match connection.follow(&command, POLL_TIMEOUT) {
                Ok(()) => {
                    let now = Instant::now();
                    return Ok(Self {
                        settings,
                        wishes,
                        connection,
                        read: next,
                        confirmed: 0,
                        told_at: now,
                        heard_at: now,
                        looked_at: now,
                        process: one(&process).unwrap_or_default().to_owned(),
                        asked: (0, 0),
                    });
                }
                // The one before may have gone without a word.
                Err(failure) if failure.is("55006") && begun.elapsed() < SLOT_TIMEOUT => {
                    if !is_told && begun.elapsed() > Duration::from_secs(2) {
                        is_told = true;
                        notice::warn(settings.in_use(None));
                    }
                    std::thread::sleep(begun.elapsed().min(Duration::from_millis(200)));
                }
                Err(failure) => return Err(settings.stopped(failure)),
            }
        }
    }

    /// What comes next; `None`: nothing for now.
    pub(super) fn next(&mut self) -> OperatorResult<Option<ReplicationEvent>> {
        let news = self.connection.followed().map_err(|failure| self.settings.stopped(failure))?;
        self.keep_alive()?;
        let now = Instant::now();
        let Some(mut news) = news else {
            if now - self.heard_at > IDLE_PROBE_DELAY {
                self.look()?;
                self.heard_at = now;
            }
            return Ok(None);
        };
        self.heard_at = now;
        match (news.first(), news.len()) {
            (Some(b'w'), 25..) => {
                news.advance(25);
                Ok(Some(ReplicationEvent::Message(news)))
            }
            (Some(b'k'), 18..) => {
                let place = news[1..9].iter().fold(0, |place, byte| place << 8 | Lsn::from(*byte));
                if news[17] == 1 {
                    self.tell(false)?;
                    self.asked = (place, if self.asked.0 == place { self.asked.1 + 1 } else { 1 });
                    if self.asked.1 > MAX_IDLE_STATUS_REQUESTS
                        && self.looked_at.elapsed() > PROBE_INTERVAL / 4
                    {
                        self.look()?;
                    }
                }
                Ok(Some(ReplicationEvent::Passed(place)))
            }
            _ => Err(self.settings.fatal("the replication stream is malformed")),
        }
    }

    /// Keeps the stream while nobody listens.
    pub(super) fn hold(&mut self) -> OperatorResult<()> {
        self.keep_alive()?;
        let idle = self.heard_at.elapsed().min(self.looked_at.elapsed());
        if idle > PROBE_INTERVAL { self.look() } else { Ok(()) }
    }

    /// Asks by another connection whether the server still wants to be followed.
    fn look(&mut self) -> OperatorResult<()> {
        self.looked_at = Instant::now();
        let (settings, mut address) = (self.settings, self.settings.address.clone());
        address.connect_timeout = address.connect_timeout.min(PROBE_INTERVAL);
        let query = format!(
            "SELECT active_pid FROM pg_replication_slots WHERE slot_name = {}",
            literal(&settings.slot)
        );
        let answer = Connection::open(&address).and_then(|mut connection| connection.query(&query));
        let reason = match answer {
            Ok(rows) if one(&rows) == Some(&self.process) => return Ok(()),
            Ok(_) => "the server closed the replication stream".to_owned(),
            Err(failure) if SHUTDOWN.iter().any(|code| failure.is(code)) => {
                "the server is shutting down; the job disconnects from the replication stream until \
                 it is back"
                    .to_owned()
            }
            // It is there, and has too many connections for another one.
            Err(failure) if failure.code.is_some() => return Ok(()),
            Err(failure) => failure.message,
        };
        Err(OperatorError::recoverable(format!("{}: {reason}", settings.place())))
    }

    /// Whether [`Stream::next`] has something without waiting.
    pub(super) fn has_more(&self) -> OperatorResult<bool> {
        self.connection.has_message().map_err(|failure| self.settings.stopped(failure))
    }

    /// Tells the server what it has to know now, if there is something.
    pub(super) fn keep_alive(&mut self) -> OperatorResult<()> {
        let is_due = self.told_at.elapsed() > STATUS_INTERVAL
            || self.wishes.confirmed.load(Ordering::Relaxed) > self.confirmed;
        if is_due { self.tell(true) } else { Ok(()) }
    }

    /// The same after a time in which nobody listened.
    pub(super) fn is_back(&mut self) {
        self.heard_at = Instant::now();
    }

    /// Tells how far was read, and what is needed no more. `asks`: for an answer.
    pub(super) fn tell(&mut self, asks: bool) -> OperatorResult<()> {
        self.confirmed = self.wishes.confirmed.load(Ordering::Relaxed);
        self.told_at = Instant::now();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let now = now.saturating_sub(Duration::from_secs(EPOCH_SECONDS)).as_micros() as u64;
        let mut status = vec![b'r'];
        for number in [self.read, self.confirmed, self.confirmed, now] {
            status.extend(number.to_be_bytes());
        }
        status.push(u8::from(asks));
        self.connection.tell(&status).map_err(|failure| self.settings.stopped(failure))
    }
}

impl Settings {
    /// Why the log does not go on, and what to do.
    fn stopped(&self, failure: DatabaseError) -> OperatorError {
        if failure.is("42704") {
            return self.fatal(format!(
                "cannot stream the WAL: {}. The slot may be older than the publication. {RESNAPSHOT}",
                failure.message
            ));
        }
        match failure.is("55006") {
            true => OperatorError::recoverable(self.in_use(None)),
            false => self.failed("cannot stream the WAL")(failure),
        }
    }

    /// That somebody else has the slot, and what to do.
    pub(super) fn in_use(&self, reader: Option<&str>) -> String {
        let reader = reader.map(str::to_owned).or_else(|| {
            let mut connection = Connection::open(&self.address).ok()?;
            self.slot(&mut connection).ok()??.reader
        });
        format!(
            "{}: slot '{}' is in use by {}. Each table of each job needs its own 'slot.name': choose \
             a different one if that is another job",
            self.place(),
            self.slot,
            reader.as_deref().unwrap_or("another consumer")
        )
    }

    /// A connection. A server that starts, or has not shut down yet, will be there in a moment.
    pub(super) fn connect(&self, wishes: &ReaderSignals) -> OperatorResult<Connection> {
        let begun = Instant::now();
        loop {
            match Connection::open(&self.address) {
                Err(failure)
                    if failure.is("57P03") && begun.elapsed() < SLOT_TIMEOUT && !wishes.are_over() =>
                {
                    std::thread::sleep(Duration::from_millis(200));
                }
                opened => return opened.map_err(self.failed("cannot connect")),
            }
        }
    }
}
