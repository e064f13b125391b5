//! Drives many connections in one non-blocking loop, so that the load generator uses little of the machine
//! that it shares with the server.

use std::io::{self, Read, Write as _};
use std::time::Duration;

use mio::net::TcpStream;
use mio::{Events, Interest, Poll, Token};
use streamkeeper_zk_client::client::Wire;
use streamkeeper_zk_client::jute::Write;
use streamkeeper_zk_client::proto::ConnectRequest;

use super::{Failure, Result};

/// The requested session timeout. It is long enough for a connection that a case leaves idle.
pub(super) const SESSION_TIMEOUT_MS: i32 = 40_000;

/// Frames to send.
#[derive(Debug, Default)]
pub(super) struct Outbox {
    bytes: Vec<u8>,
    sent: usize,
    last_xid: i32,
}

impl Outbox {
    /// Queues a request and returns its xid. `write` appends the body and returns the opcode.
    pub(super) fn request(&mut self, write: impl FnOnce(&mut Vec<u8>) -> i32) -> i32 {
        self.last_xid += 1;
        let start = self.bytes.len();
        self.bytes.int(0);
        self.bytes.int(self.last_xid);
        self.bytes.int(0);
        let op = write(&mut self.bytes);
        self.bytes[start + 8..start + 12].copy_from_slice(&op.to_be_bytes());
        self.end_frame(start);
        self.last_xid
    }

    /// Queues the connect request.
    pub(super) fn queue_connect_request(&mut self) {
        let start = self.bytes.len();
        self.bytes.int(0);
        connect_request().write(&mut self.bytes);
        self.end_frame(start);
    }

    fn end_frame(&mut self, start: usize) {
        let length = streamkeeper_zk_client::jute::length_as_int(self.bytes.len() - start - 4);
        self.bytes[start..start + 4].copy_from_slice(&length.to_be_bytes());
    }

    /// Sends queued bytes until the socket would block.
    pub(super) fn flush(&mut self, mut stream: &TcpStream) -> io::Result<()> {
        while self.sent < self.bytes.len() {
            match stream.write(&self.bytes[self.sent..]) {
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.bytes.clear();
        self.sent = 0;
        Ok(())
    }
}

/// A receive buffer for incomplete frames.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    bytes: Vec<u8>,
    filled: usize,
}

impl Inbox {
    /// Reads the available bytes, and calls `on_frame` for each complete frame. Returns false once the server
    /// has closed the connection.
    pub(super) fn read(
        &mut self,
        mut stream: &TcpStream,
        mut on_frame: impl FnMut(&[u8]),
    ) -> io::Result<bool> {
        loop {
            if self.bytes.len() < self.filled + (16 << 10) {
                self.bytes.resize(self.filled + (64 << 10), 0);
            }
            let free_bytes = self.bytes.len() - self.filled;
            let count = match stream.read(&mut self.bytes[self.filled..]) {
                Ok(0) => return Ok(false),
                Ok(count) => count,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            };
            self.filled += count;

            let mut offset = 0;
            while let Some(length) = self.bytes[offset..self.filled].first_chunk() {
                let length = usize::try_from(i32::from_be_bytes(*length))
                    .map_err(|_| io::Error::new(io::ErrorKind::InvalidData, "negative frame length"))?;
                let Some(frame_bytes) = self.bytes[offset..self.filled].get(4..4 + length) else { break };
                on_frame(frame_bytes);
                offset += 4 + length;
            }
            self.bytes.copy_within(offset..self.filled, 0);
            self.filled -= offset;

            // Stop after a short read, which has drained the socket. Data that arrives later raises another
            // event.
            if count < free_bytes {
                return Ok(true);
            }
        }
    }
}

/// One connection with a session.
#[derive(Debug)]
struct Connection {
    stream: TcpStream,
    inbox: Inbox,
    outbox: Outbox,
}

/// All connections of a case.
pub(super) struct Connections {
    poll: Poll,
    events: Events,
    connections: Vec<Connection>,
}

impl Connections {
    /// Opens `count` sessions.
    pub(super) fn open(server: &str, count: usize) -> Result<Self> {
        let poll = Poll::new()?;
        let mut connections = Vec::with_capacity(count);
        for index in 0..count {
            let mut wire = Wire::connect(server, Duration::from_secs(10))?;
            wire.greet(&connect_request(), Duration::from_secs(10))?;
            let stream = wire.into_stream();
            stream.set_nonblocking(true)?;
            let mut stream = TcpStream::from_std(stream);
            poll.registry().register(&mut stream, Token(index), Interest::READABLE | Interest::WRITABLE)?;
            connections.push(Connection { stream, inbox: Inbox::default(), outbox: Outbox::default() });
        }
        Ok(Connections { poll, events: Events::with_capacity(1024), connections })
    }

    /// The number of connections.
    pub(super) fn len(&self) -> usize {
        self.connections.len()
    }

    /// The request queue of connection `index`.
    pub(super) fn outbox(&mut self, index: usize) -> &mut Outbox {
        &mut self.connections[index].outbox
    }

    /// Sends the queued requests.
    pub(super) fn flush(&mut self) -> Result<()> {
        for connection in &mut self.connections {
            connection.outbox.flush(&connection.stream)?;
        }
        Ok(())
    }

    /// Waits for responses. Calls `on_frame` with each response's connection index, bytes and outbox, and
    /// then flushes that outbox.
    pub(super) fn poll_responses(
        &mut self,
        wait: Duration,
        mut on_frame: impl FnMut(usize, &[u8], &mut Outbox),
    ) -> Result<()> {
        match self.poll.poll(&mut self.events, Some(wait)) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => return Ok(()),
            result => result?,
        }
        for event in &self.events {
            let index = event.token().0;
            let connection = &mut self.connections[index];
            if event.is_readable() {
                let outbox = &mut connection.outbox;
                let open =
                    connection.inbox.read(&connection.stream, |bytes| on_frame(index, bytes, outbox))?;
                if !open {
                    return Err(Failure::Closed);
                }
            }
            connection.outbox.flush(&connection.stream)?;
        }
        Ok(())
    }
}

/// The connect request for a new session.
pub(super) fn connect_request() -> ConnectRequest<'static> {
    ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms: SESSION_TIMEOUT_MS,
        session_id: 0,
        passwd: &[0; 16],
        read_only: Some(false),
    }
}
