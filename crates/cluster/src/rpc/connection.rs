//! An RPC connection after its handshake: a reader thread, a writer thread, and a bounded send queue.
//!
//! Invariant: messages in each direction arrive in order, or [`Event::Closed`] is delivered once, with
//! nothing after it. A peer is disconnected if it sends nothing within the timeout, or does not read what is
//! sent to it.

use std::io::{BufReader, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use streamkeeper_diagnostics::warn;

use super::frame;
use super::stream::Stream;
use super::version::Message;

/// Maximum number of frames in the send queue.
const MAX_QUEUED_FRAMES: usize = 16_384;

/// Maximum number of bytes in the send queue. A message of several frames counts as one frame, so that it can exceed
/// this limit.
const MAX_QUEUED_BYTES: usize = 64 << 20;

/// The heartbeat interval and timeout of an RPC connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Heartbeat {
    /// `heartbeat.interval`.
    pub interval: Duration,
    /// `heartbeat.timeout`.
    pub timeout: Duration,
}

/// The defaults are 1 s and 10 s. Flink's are 10 s and 50 s, but a heartbeat here is only six bytes on an
/// existing connection.
impl Default for Heartbeat {
    fn default() -> Self {
        Self { interval: Duration::from_secs(1), timeout: Duration::from_secs(10) }
    }
}

/// A message from the peer, or the end of the connection.
#[derive(Debug)]
pub(crate) enum Event<T> {
    /// A message, which may be a heartbeat.
    Message(T),
    /// The connection is closed. Recently sent messages may be lost.
    Closed(String),
}

/// The sending end of a connection. Clones share it.
#[derive(Clone)]
pub(crate) struct Connection {
    queue: SyncSender<Vec<u8>>,
    queued_bytes: Arc<AtomicUsize>,
    stream: Arc<Stream>,
}

impl Connection {
    /// Starts the reader and writer of a stream. `heartbeat` is sent while the connection is idle; `on_event`
    /// is called on the reader's thread.
    ///
    /// # Errors
    /// When a thread cannot be spawned, or the stream is already closed.
    pub(crate) fn open<In: DeserializeOwned>(
        stream: Stream,
        timing: Heartbeat,
        heartbeat: &impl Serialize,
        mut on_event: impl FnMut(Event<In>) + Send + 'static,
    ) -> std::io::Result<Self> {
        let heartbeat = frame::encode(heartbeat).map_err(std::io::Error::other)?;
        stream.configure(timing.timeout)?;
        let (queue, frames) = sync_channel(MAX_QUEUED_FRAMES);
        let queued_bytes = Arc::new(AtomicUsize::new(0));
        let writer = Writer { stream: stream.try_clone()?, frames, queued_bytes: queued_bytes.clone() };
        let read_half = stream.try_clone()?;
        std::thread::Builder::new()
            .name("rpc-write".into())
            .spawn(move || writer.run(&heartbeat, timing.interval))?;

        let spawned = std::thread::Builder::new().name("rpc-read".into()).spawn(move || {
            let mut reader = BufReader::new(read_half);
            let mut buffer = Vec::new();
            let error = loop {
                let read = frame::read_payload(&mut reader, &mut buffer, frame::MAX_MESSAGE_BYTES);
                match read.and_then(|()| frame::decode(&buffer)) {
                    Ok(message) => on_event(Event::Message(message)),
                    Err(error) => break error,
                }
            };
            reader.get_ref().shutdown();
            on_event(Event::Closed(describe_read_error(&error, timing.timeout)));
        });

        if let Err(error) = spawned {
            stream.shutdown();
            return Err(error);
        }
        Ok(Self { queue, queued_bytes, stream: Arc::new(stream) })
    }

    /// Sends a message, or closes the connection if the peer is not reading. The reader thread reports the
    /// closure.
    pub(crate) fn send(&self, message: &impl Message) {
        let encoded = frame::encode_up_to(message, frame::MAX_MESSAGE_BYTES).or_else(|reason| {
            warn!(Retry, "cannot send an RPC message: {reason}");
            frame::encode(&message.substitute(&reason).ok_or(reason)?)
        });
        let Ok(frame) = encoded else { return self.close() };

        let bytes = queued_size(&frame);
        let sent = if self.queued_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes > MAX_QUEUED_BYTES {
            Err(format!("{MAX_QUEUED_BYTES} bytes are waiting to be sent"))
        } else {
            self.queue.try_send(frame).map_err(|e| e.to_string())
        };
        if let Err(reason) = sent {
            warn!(Retry, "closing a connection whose peer is not keeping up: {reason}");
            self.close();
        }
    }

    /// Sends a small message that may be dropped. Returns `false` if the connection has ended, or its queue is full.
    pub(crate) fn try_send(&self, message: &impl Message) -> bool {
        let Ok(frame) = frame::encode(message) else { return false };
        self.queued_bytes.fetch_add(queued_size(&frame), Ordering::Relaxed);
        self.queue.try_send(frame).is_ok()
    }

    /// Closes the connection. Queued frames that have not been written are lost.
    pub(crate) fn close(&self) {
        self.stream.shutdown();
    }
}

fn queued_size(frames: &[u8]) -> usize {
    frames.len().min(frame::MAX_FRAME_BYTES)
}

struct Writer {
    stream: Stream,
    frames: Receiver<Vec<u8>>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Writer {
    fn run(mut self, heartbeat: &[u8], interval: Duration) {
        loop {
            let written = match self.frames.recv_timeout(interval) {
                Ok(frame) => self.write(frame),
                Err(RecvTimeoutError::Timeout) => self.stream.write_all(heartbeat),
                // All senders were dropped.
                Err(RecvTimeoutError::Disconnected) => break,
            };
            if written.is_err() {
                break;
            }
        }
        self.stream.shutdown();
    }

    /// Writes a frame together with further queued frames, up to a limit.
    fn write(&mut self, mut frame: Vec<u8>) -> std::io::Result<()> {
        let mut bytes = queued_size(&frame);
        while frame.len() < 64 << 10 {
            let Ok(next) = self.frames.try_recv() else { break };
            bytes += queued_size(&next);
            frame.extend(next);
        }
        let written = self.stream.write_all(&frame);
        self.queued_bytes.fetch_sub(bytes, Ordering::Relaxed);
        written
    }
}

fn describe_read_error(error: &std::io::Error, timeout: Duration) -> String {
    match error.kind() {
        std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut => {
            format!("nothing was received for {} ms", timeout.as_millis())
        }
        std::io::ErrorKind::UnexpectedEof => "the connection was closed".into(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};
    use std::sync::mpsc;

    use super::*;

    impl Message for u64 {}

    impl Message for String {}

    /// A message whose encoding fails, like that of an oversized one.
    #[derive(Serialize)]
    #[serde(untagged)]
    enum Unencodable {
        #[serde(skip)]
        Original,
        Substitute(String),
    }

    impl Message for Unencodable {
        fn substitute(&self, _: &str) -> Option<Self> {
            Some(Self::Substitute("substitute".to_owned()))
        }
    }

    #[test]
    fn oversized_message_is_split_or_substituted_and_the_connection_stays_open() {
        let (a, b) = pair();
        let hour = Duration::from_secs(3600);
        let timing = Heartbeat { interval: hour, timeout: hour };
        let (a, _) = open(a, timing);
        let (events, inbox) = mpsc::channel::<Event<String>>();
        let _b = Connection::open(b.into(), timing, &0u64, move |event| drop(events.send(event)));

        let large = "x".repeat(MAX_QUEUED_BYTES + 1);
        a.send(&Unencodable::Original);
        a.send(&large);
        a.send(&"small".to_owned());
        assert!(matches!(inbox.recv(), Ok(Event::Message(text)) if text == "substitute"));
        assert!(matches!(inbox.recv(), Ok(Event::Message(text)) if text == large));
        assert!(matches!(inbox.recv(), Ok(Event::Message(text)) if text == "small"));
    }

    fn pair() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let client = TcpStream::connect(listener.local_addr().expect("bound")).expect("connects");
        (client, listener.accept().expect("accepts").0)
    }

    fn open(stream: TcpStream, timing: Heartbeat) -> (Connection, mpsc::Receiver<Event<u64>>) {
        let (events, inbox) = mpsc::channel();
        let connection =
            Connection::open(stream.into(), timing, &0u64, move |event| drop(events.send(event)));
        (connection.expect("threads"), inbox)
    }

    #[test]
    fn messages_arrive_in_order_before_the_closed_event() {
        let (a, b) = pair();
        let (a, _) = open(a, Heartbeat::default());
        let (_b, inbox) = open(b, Heartbeat::default());
        (1..=1000u64).for_each(|n| a.send(&n));
        for n in 1..=1000 {
            assert!(matches!(inbox.recv(), Ok(Event::Message(m)) if m == n));
        }
        a.close();
        assert!(matches!(inbox.recv(), Ok(Event::Closed(_))));
        assert!(inbox.recv().is_err(), "nothing after the end");
    }

    #[test]
    fn heartbeats_keep_a_connection_open_and_silence_closes_it() {
        let timing = Heartbeat { interval: Duration::from_millis(20), timeout: Duration::from_millis(200) };
        let (a, b) = pair();
        let _silent = a.try_clone();
        let (_b, inbox) = open(b, timing);
        let closed = inbox.recv().expect("the connection should close");
        assert!(matches!(&closed, Event::Closed(reason) if reason.contains("200 ms")), "{closed:?}");

        let (a, b) = pair();
        let (_a, _) = open(a, timing);
        let (_b, inbox) = open(b, timing);
        for _ in 0..20 {
            assert!(matches!(inbox.recv(), Ok(Event::Message(0))));
        }
    }

    #[test]
    fn peer_that_does_not_read_is_disconnected() {
        let (a, _unread) = pair();
        // With this timeout, only the queue limit can close the connection.
        let hour = Duration::from_secs(3600);
        let (a, inbox) = open(a, Heartbeat { interval: hour, timeout: hour });
        // Use a string: a `Vec` is encoded byte by byte, which takes seconds in a debug build.
        let large = "x".repeat(8 << 20);
        for _ in 0..12 {
            a.send(&large);
        }
        assert!(matches!(inbox.recv(), Ok(Event::Closed(_))));
    }
}
