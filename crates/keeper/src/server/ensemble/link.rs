//! A link: a connection to a quorum port, on the learner's or the leader's side.
//!
//! One thread reads packets and passes them to the event loop, and another writes the event loop's output.
//! Snapshots and long log ranges are written, and snapshots are read, without blocking the event loop.

use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use streamkeeper_diagnostics::warn;
use streamkeeper_keeper_database::storage::purge::kept_since;
use streamkeeper_keeper_database::storage::{DataDirs, Disk, LogRange, StorageError, snapshot};
use streamkeeper_keeper_database::tree::FrozenTree;

use super::EventSender;
use super::stream::Stream;
use crate::ensemble::{Decoder, Event, LinkId, Packet};
use crate::member_status::LinkTraffic;

/// Size of the read buffer.
const READ_BUFFER_BYTES: usize = 64 * 1024;
/// Size of the write buffer.
const WRITE_BUFFER_BYTES: usize = 64 * 1024;
/// A learner with more queued bytes than this is too slow. It is disconnected, and synchronizes when it
/// reconnects.
const MAX_QUEUED_BYTES: usize = 256 << 20;

/// An item in a link's send queue.
pub(super) enum Outgoing {
    Packet(Packet),
    /// The logged transactions after the first zxid and up to the second, with a sync permit that is held
    /// until they are sent.
    Logged(i64, i64, Arc<()>),
    /// The tree and the sessions with their timeouts, with a sync permit that is held until they are sent.
    Snapshot(Box<FrozenTree>, Vec<(i64, i32)>, Arc<()>),
    /// A marker with its enqueue time, which measures the queue's latency. Nothing is sent.
    LatencyMarker(Instant),
    HangUp,
}

/// Writes transactions from the log, each with its commit.
fn send_logged(log: &LogFiles, after: i64, up_to: i64, out: &mut impl Write) -> io::Result<()> {
    let mut bytes = Vec::new();
    for txns in LogRange::open(log.disk.clone(), &log.dirs, after, up_to).map_err(io::Error::other)? {
        Packet::Committed(txns.map_err(io::Error::other)?).write(&mut bytes);
        out.write_all(&bytes)?;
        bytes.clear();
    }
    Ok(())
}

/// Returns an event with the log's new start if the transactions to send were purged. Without this event, the
/// leader would try to send the same range to the learner again.
fn purged_log_event(error: &io::Error, log: &LogFiles) -> Option<Event> {
    match error.get_ref()?.downcast_ref() {
        Some(StorageError::MissingTxns { .. }) => {
            kept_since(&*log.disk, &log.dirs).ok().map(Event::Forgotten)
        }
        _ => None,
    }
}

/// The event loop's end of a link.
pub(super) struct Link {
    outgoing: Sender<Outgoing>,
    traffic: Arc<LinkTraffic>,
    stream: Stream,
}

/// The location of the transaction log, for sending ranges of it to learners.
#[derive(Clone)]
pub(in crate::server) struct LogFiles {
    pub(in crate::server) disk: Arc<dyn Disk>,
    pub(in crate::server) dirs: Arc<DataDirs>,
}

impl Link {
    /// Starts the reader and writer threads. The event loop receives `first_event` before any packet.
    pub(super) fn start(
        id: LinkId,
        stream: Stream,
        first_event: Option<Event>,
        events: &EventSender,
        log: Option<LogFiles>,
        extended_types: bool,
    ) -> io::Result<Link> {
        // The protocol detects dead peers, so reads need no timeout.
        stream.set_read_timeout(None)?;
        let (outgoing, queue) = channel();
        let established = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let traffic = Arc::new(LinkTraffic::new(stream.peer_address().ok(), established.as_millis() as i64));

        let writer_events = events.clone();
        let mut reader = stream.clone();
        let events = events.clone();
        let reader_traffic = traffic.clone();
        super::spawn("keeper-link-in", move || {
            first_event.into_iter().for_each(|first_event| events.send(first_event));
            if let Err(error) = read_packets(id, &mut reader, &events, extended_types, &reader_traffic) {
                tracing::info!(peer = reader.peer_address().ok().map(tracing::field::display), %error, "a connection to another server was closed");
            }
            reader.shut_down();
            events.send(Event::Closed(id));
        })?;

        let writer = stream.clone();
        let writer_traffic = traffic.clone();
        let events = writer_events;
        super::spawn("keeper-link-out", move || {
            if let Err(error) = write_queued(&writer, &queue, &writer_traffic, log.as_ref()) {
                tracing::info!(peer = writer.peer_address().ok().map(tracing::field::display), %error, "cannot write to another server");
                if let Some(purged_log_event) = log.as_ref().and_then(|log| purged_log_event(&error, log)) {
                    events.send(purged_log_event);
                }
            }
            // The reader thread reports the closed connection.
            writer.shut_down();
        })?;
        Ok(Link { outgoing, traffic, stream })
    }

    /// Returns the link's traffic counters, and starts a new measurement of the queue latency.
    pub(super) fn traffic(&self) -> &Arc<LinkTraffic> {
        let _ = self.outgoing.send(Outgoing::LatencyMarker(Instant::now()));
        &self.traffic
    }

    /// Queues an item for the writer thread.
    pub(super) fn send(&self, outgoing: Outgoing) {
        let bytes = match &outgoing {
            Outgoing::Packet(packet) => txn_bytes(packet),
            _ => 0,
        };
        self.traffic.waiting.fetch_add(1, Ordering::Relaxed);
        if self.traffic.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) > MAX_QUEUED_BYTES {
            warn!(
                Retry,
                peer = self.stream.peer_address().ok().map(tracing::field::display),
                "another server is reading too slowly"
            );
            return self.stream.shut_down();
        }
        // Ignore a send error: an exited writer has closed the connection, which the reader thread reports.
        let _ = self.outgoing.send(outgoing);
    }
}

fn txn_bytes(packet: &Packet) -> usize {
    match packet {
        Packet::Proposals(txns) | Packet::Committed(txns) | Packet::Informs(txns) => txns.byte_len(),
        _ => 0,
    }
}

/// The newest zxid that a packet refers to.
fn newest_zxid(packet: &Packet) -> Option<i64> {
    match packet {
        Packet::Proposals(txns) | Packet::Committed(txns) | Packet::Informs(txns) => Some(txns.last_zxid()),
        Packet::Commits { last, .. } => Some(*last),
        Packet::Ping { zxid, .. } => Some(*zxid),
        _ => None,
    }
}

fn read_packets(
    id: LinkId,
    stream: &mut Stream,
    events: &EventSender,
    extended_types: bool,
    traffic: &LinkTraffic,
) -> io::Result<()> {
    let mut decoder = Decoder::default();
    let mut buffer = vec![0; READ_BUFFER_BYTES];
    loop {
        while let Some(packet) = decoder.next_packet().map_err(io::Error::other)? {
            let snapshot_zxid = if let Packet::Snap(zxid) = packet { Some(zxid) } else { None };
            traffic.received.fetch_add(1, Ordering::Relaxed);
            traffic.requests.fetch_add(matches!(packet, Packet::Request(_)).into(), Ordering::Relaxed);
            events.post(Event::Packet(id, packet));
            if let Some(zxid) = snapshot_zxid {
                events.wake();
                let buffered = io::Cursor::new(decoder.take_rest());
                let mut source =
                    io::BufReader::with_capacity(READ_BUFFER_BYTES, buffered.chain(&mut *stream));
                let snapshot = snapshot::read_stream(&mut source, zxid, extended_types)?;
                // The bytes after the snapshot are packets again.
                decoder.feed(source.buffer());
                let (buffered, _) = source.into_inner().into_inner();
                decoder.feed(&buffered.get_ref()[buffered.position() as usize..]);
                events.post(Event::Snapshot(id, Box::new(snapshot)));
            }
        }
        events.wake();
        match stream.read(&mut buffer) {
            Ok(0) => return Ok(()),
            Ok(length) => decoder.feed(&buffer[..length]),
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
}

fn write_queued(
    stream: &Stream,
    queue: &Receiver<Outgoing>,
    traffic: &LinkTraffic,
    log: Option<&LogFiles>,
) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, stream.clone());
    let mut bytes = Vec::new();
    while let Ok(first) = queue.recv() {
        let mut next = Some(first);
        while let Some(outgoing) = next.take() {
            if let Outgoing::LatencyMarker(since) = outgoing {
                traffic.waited_ms.store(since.elapsed().as_millis() as u64, Ordering::Relaxed);
                next = queue.try_recv().ok();
                continue;
            }
            traffic.waiting.fetch_sub(1, Ordering::Relaxed);
            traffic.sent.fetch_add(1, Ordering::Relaxed);
            match outgoing {
                Outgoing::Packet(packet) => {
                    traffic.waiting_bytes.fetch_sub(txn_bytes(&packet), Ordering::Relaxed);
                    if let Some(zxid) = newest_zxid(&packet) {
                        traffic.last_zxid.store(zxid, Ordering::Relaxed);
                    }
                    packet.write(&mut bytes);
                    out.write_all(&bytes)?;
                    bytes.clear();
                }
                Outgoing::Logged(after, up_to, _permit) => {
                    let log = log.ok_or_else(|| io::Error::other("there is no log to send from"))?;
                    send_logged(log, after, up_to, &mut out)?;
                }
                Outgoing::Snapshot(frozen, sessions, _permit) => {
                    Packet::Snap(frozen.zxid()).write(&mut bytes);
                    out.write_all(&bytes)?;
                    bytes.clear();
                    snapshot::write_stream(&frozen, &sessions, &mut out)?;
                }
                Outgoing::LatencyMarker(_) => {}
                Outgoing::HangUp => return out.flush(),
            }
            next = queue.try_recv().ok();
        }
        out.flush()?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use streamkeeper_keeper_database::storage::sim::SimDisk;

    use super::*;

    #[test]
    fn attempt_to_send_purged_transactions_reports_the_new_log_start() {
        let disk = SimDisk::new();
        disk.put(Path::new("/v/snapshot.100000007"), b"");
        let dirs = DataDirs::unlocked(Path::new("/v"), Path::new("/v"));
        let log = LogFiles { disk: Arc::new(disk), dirs: Arc::new(dirs) };
        let error = send_logged(&log, 0x1_0000_0003, 0x1_0000_0009, &mut Vec::new()).unwrap_err();
        assert!(matches!(purged_log_event(&error, &log), Some(Event::Forgotten(0x1_0000_0007))), "{error}");
        assert!(purged_log_event(&io::ErrorKind::BrokenPipe.into(), &log).is_none());
    }
}
