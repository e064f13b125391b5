//! A link: a connection to a quorum port, on the learner's or the leader's side.
//!
//! One thread reads packets and passes them to the event loop, and another writes the event loop's output.
//! Snapshots and long log ranges are written, and snapshots are read, without blocking the event loop.

use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use super::EventSender;
use super::stream::Stream;
use crate::core::LinkTraffic;
use crate::ensemble::{Decoder, Event, LinkId, Packet};
use crate::storage::purge::kept_since;
use crate::storage::{DataDirs, Disk, LogRange, StorageError, snapshot};
use crate::tree::FrozenTree;

/// Size of the read buffer.
const READ_BYTES: usize = 64 * 1024;
/// Size of the write buffer.
const WRITE_BYTES: usize = 64 * 1024;
/// A learner with more queued bytes than this is too slow. It is disconnected, and synchronizes when it
/// reconnects.
const MAX_WAITING_BYTES: usize = 256 << 20;

/// An item in a link's send queue.
pub(super) enum Outgoing {
    Packet(Packet),
    /// Transactions from the log, behind the first zxid and up to the second. What comes last is held until they have gone.
    Logged(i64, i64, Arc<()>),
    Snapshot(Box<FrozenTree>, Vec<(i64, i32)>, Arc<()>),
    /// Nothing: it was put into the queue at this time, and tells how long the queue takes.
    Mark(Instant),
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

/// Tells how far back the log goes if it no longer has what was to be sent, whoever removed it. Otherwise the learner would be promised the
/// same ones again.
fn forgotten(error: &io::Error, log: &LogFiles) -> Option<Event> {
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
    /// Starts both threads. The event loop hears `first`, if there is something, before all that comes over the link.
    pub(super) fn start(
        id: LinkId,
        stream: Stream,
        first: Option<Event>,
        events: &EventSender,
        log: Option<LogFiles>,
        extended_types: bool,
    ) -> io::Result<Link> {
        // Whether the other side is alive is for the protocol to say.
        stream.set_patience(None)?;
        let (outgoing, queue) = channel();
        let established = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let traffic = Arc::new(LinkTraffic::new(stream.peer().ok(), established.as_millis() as i64));
        let events_of_writer = events.clone();
        let (mut reading, events, received) = (stream.clone(), events.clone(), traffic.clone());
        super::spawn("keeper-link-in", move || {
            first.into_iter().for_each(|first| events.send(first));
            if let Err(error) = read(id, &mut reading, &events, extended_types, &received) {
                tracing::info!(peer = reading.peer().ok().map(tracing::field::display), %error, "a connection to another server was closed");
            }
            reading.shut_down();
            events.send(Event::Closed(id));
        })?;
        let (writing, sent, events) = (stream.clone(), traffic.clone(), events_of_writer);
        super::spawn("keeper-link-out", move || {
            if let Err(error) = write(&writing, &queue, &sent, log.as_ref()) {
                tracing::info!(peer = writing.peer().ok().map(tracing::field::display), %error, "cannot write to another server");
                if let Some(forgotten) = log.as_ref().and_then(|log| forgotten(&error, log)) {
                    events.send(forgotten);
                }
            }
            // The reader tells of it.
            writing.shut_down();
        })?;
        Ok(Link { outgoing, traffic, stream })
    }

    /// What goes over it. How long its queue takes is measured anew.
    pub(super) fn traffic(&self) -> &Arc<LinkTraffic> {
        let _ = self.outgoing.send(Outgoing::Mark(Instant::now()));
        &self.traffic
    }

    /// Has something written, in order.
    pub(super) fn send(&self, outgoing: Outgoing) {
        let bytes = match &outgoing {
            Outgoing::Packet(packet) => length(packet),
            _ => 0,
        };
        self.traffic.waiting.fetch_add(1, Ordering::Relaxed);
        if self.traffic.waiting_bytes.fetch_add(bytes, Ordering::Relaxed) > MAX_WAITING_BYTES {
            tracing::warn!(
                peer = self.stream.peer().ok().map(tracing::field::display),
                "another server is reading too slowly"
            );
            return self.stream.shut_down();
        }
        // A writer that has ended has closed the connection, of which the event loop hears.
        let _ = self.outgoing.send(outgoing);
    }
}

fn length(packet: &Packet) -> usize {
    match packet {
        Packet::Proposals(txns) | Packet::Committed(txns) | Packet::Informs(txns) => txns.byte_len(),
        _ => 0,
    }
}

/// The newest transaction that a packet is about.
fn newest(packet: &Packet) -> Option<i64> {
    match packet {
        Packet::Proposals(txns) | Packet::Committed(txns) | Packet::Informs(txns) => Some(txns.last_zxid()),
        Packet::Commits { last, .. } => Some(*last),
        Packet::Ping { zxid, .. } => Some(*zxid),
        _ => None,
    }
}

fn read(
    id: LinkId,
    stream: &mut Stream,
    events: &EventSender,
    extended_types: bool,
    traffic: &LinkTraffic,
) -> io::Result<()> {
    let mut decoder = Decoder::default();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        while let Some(packet) = decoder.next_packet().map_err(io::Error::other)? {
            let snapshot_zxid = if let Packet::Snap(zxid) = packet { Some(zxid) } else { None };
            traffic.received.fetch_add(1, Ordering::Relaxed);
            traffic.requests.fetch_add(matches!(packet, Packet::Request(_)).into(), Ordering::Relaxed);
            events.post(Event::Packet(id, packet));
            if let Some(zxid) = snapshot_zxid {
                events.wake();
                let before = io::Cursor::new(decoder.take_rest());
                let mut source = io::BufReader::with_capacity(READ_BYTES, before.chain(&mut *stream));
                let snapshot = snapshot::read_stream(&mut source, zxid, extended_types)?;
                // What follows the snapshot is packets again.
                decoder.feed(source.buffer());
                let (before, _) = source.into_inner().into_inner();
                decoder.feed(&before.get_ref()[before.position() as usize..]);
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

fn write(
    stream: &Stream,
    queue: &Receiver<Outgoing>,
    traffic: &LinkTraffic,
    log: Option<&LogFiles>,
) -> io::Result<()> {
    let mut out = BufWriter::with_capacity(WRITE_BYTES, stream.clone());
    let mut bytes = Vec::new();
    while let Ok(first) = queue.recv() {
        let mut next = Some(first);
        while let Some(outgoing) = next.take() {
            if let Outgoing::Mark(since) = outgoing {
                traffic.waited_ms.store(since.elapsed().as_millis() as u64, Ordering::Relaxed);
                next = queue.try_recv().ok();
                continue;
            }
            traffic.waiting.fetch_sub(1, Ordering::Relaxed);
            traffic.sent.fetch_add(1, Ordering::Relaxed);
            match outgoing {
                Outgoing::Packet(packet) => {
                    traffic.waiting_bytes.fetch_sub(length(&packet), Ordering::Relaxed);
                    if let Some(zxid) = newest(&packet) {
                        traffic.last_zxid.store(zxid, Ordering::Relaxed);
                    }
                    packet.write(&mut bytes);
                    out.write_all(&bytes)?;
                    bytes.clear();
                }
                Outgoing::Logged(after, up_to, _turn) => {
                    let log = log.ok_or_else(|| io::Error::other("there is no log to send from"))?;
                    send_logged(log, after, up_to, &mut out)?;
                }
                Outgoing::Snapshot(frozen, sessions, _turn) => {
                    Packet::Snap(frozen.zxid()).write(&mut bytes);
                    out.write_all(&bytes)?;
                    bytes.clear();
                    snapshot::write_stream(&frozen, &sessions, &mut out)?;
                }
                Outgoing::Mark(_) => {}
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

    use super::*;
    use crate::storage::sim::SimDisk;

    #[test]
    fn a_leader_learns_what_its_log_no_longer_has() {
        let disk = SimDisk::new();
        disk.put(Path::new("/v/snapshot.100000007"), b"");
        let dirs = DataDirs::unlocked(Path::new("/v"), Path::new("/v"));
        let log = LogFiles { disk: Arc::new(disk), dirs: Arc::new(dirs) };
        let error = send_logged(&log, 0x1_0000_0003, 0x1_0000_0009, &mut Vec::new()).unwrap_err();
        assert!(matches!(forgotten(&error, &log), Some(Event::Forgotten(0x1_0000_0007))), "{error}");
        assert!(forgotten(&io::ErrorKind::BrokenPipe.into(), &log).is_none());
    }
}
