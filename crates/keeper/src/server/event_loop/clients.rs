//! Client socket I/O: passes incoming bytes to the core, and writes the core's responses.

use std::io::{ErrorKind, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Instant;

use mio::{Interest, Token};
use streamkeeper_diagnostics::warn;

use super::super::ServerOptions;
use super::super::deadlines::ACCEPT_RETRY_DELAY;
use super::super::framing::MAX_FIRST_PACKET_BYTES;
use super::super::listen::keep_alive;
use super::super::sockets::{Input, Item, Socket, Transport};
use super::super::tls_session::TlsSession;
use super::{EventLoop, FIRST_SOCKET_TOKEN};
use crate::core::{Connection, Core, Phase};
use crate::four_letter::ServerInfo;
use crate::watch::ConnectionId;

/// Maximum number of reads per socket and iteration.
const MAX_READS_PER_ITERATION: usize = 4;
/// An output buffer larger than this is freed after it has been sent.
const MAX_RETAINED_OUTPUT_BYTES: usize = 4096;

impl EventLoop {
    pub(super) fn accept(&mut self, secure: bool) {
        while let Some(listener) = if secure { &self.secure_listener } else { &self.listener } {
            let (stream, peer) = match listener.accept() {
                Ok(accepted) => accepted,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => {
                    // The process is out of file descriptors, or the client has disconnected. Keep serving
                    // the other clients.
                    warn!(Retry, %error, "cannot accept a client");
                    // Schedule a retry, because connections that are already queued raise no new event.
                    self.accept_retry_at = Some(Instant::now() + ACCEPT_RETRY_DELAY);
                    return;
                }
            };
            self.register_client(stream, peer, secure);
        }
    }

    pub(super) fn register_in_process_client(&mut self, stream: UnixStream) {
        // The loop only reads, writes and shuts down a client's socket, which works on any stream socket.
        let stream = mio::net::TcpStream::from_std(OwnedFd::from(stream).into());
        self.register_client(stream, (Ipv4Addr::LOCALHOST, 0).into(), false);
    }

    fn register_client(&mut self, mut stream: mio::net::TcpStream, peer: SocketAddr, secure: bool) {
        let address = peer.ip().to_canonical();
        let connections_from_address = self.connections_per_address.get(&address).copied().unwrap_or(0);
        for (key, limit, connections) in [
            ("maxClientCnxns", self.options.max_connections_per_address, connections_from_address),
            ("maxCnxns", self.options.max_connections, self.connections_per_listener[usize::from(secure)]),
        ] {
            if limit > 0 && connections >= limit {
                warn!(Retry, %address, connections, "rejected a client: too many connections for {key}={limit}");
                return self.replica.core.count_rejected();
            }
        }

        let transport = match &self.options.tls {
            Some(tls) if secure => match TlsSession::new(tls.current()) {
                Ok(session) => Transport::Tls(Box::new(session)),
                Err(error) => return tracing::error!(%error, "cannot start a TLS session with a client"),
            },
            Some(_) if self.options.port_unification => Transport::Undecided(Vec::new()),
            _ => Transport::Plain,
        };
        // Disable Nagle's algorithm, because responses are small and latency-sensitive.
        let _ = stream.set_nodelay(true);
        if self.options.tcp_keep_alive {
            keep_alive(&stream);
        }

        let slot = self.free_slots.pop().unwrap_or(self.sockets.len());
        let interest = Interest::READABLE | Interest::WRITABLE;
        if let Err(error) =
            self.poll.registry().register(&mut stream, Token(FIRST_SOCKET_TOKEN + slot), interest)
        {
            warn!(Retry, %error, "cannot register a client's socket for polling");
            self.free_slots.push(slot);
            return;
        }

        let id = self.replica.core.open(address, peer.port(), secure, &[]);
        if slot == self.sockets.len() {
            self.sockets.push(None);
        }
        self.deadlines.on_opened(id);
        self.sockets[slot] = Some(Socket::new(stream, id, transport, secure));
        self.slots.insert(id, slot);
        *self.connections_per_address.entry(address).or_default() += 1;
        self.connections_per_listener[usize::from(secure)] += 1;
    }

    /// Reads from a socket, and passes the data to the core. A short read means that the socket is drained,
    /// which saves a system call. With `to_end`, reading continues anyway, because the end of the stream may
    /// be next, and no further event would report it.
    pub(super) fn read(&mut self, slot: usize, to_end: bool) {
        for _ in 0..MAX_READS_PER_ITERATION {
            let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut) else { return };
            let id = socket.id;
            if socket.is_lingering {
                return match socket.stream.read(&mut self.buffer) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Ok(1..) => self.schedule_read(slot),
                    Ok(0) | Err(_) => self.remove(slot),
                };
            }

            socket.is_throttled = self.replica.core.throttled(id);
            if socket.is_throttled {
                // Stop reading. `flush` checks the throttle again once output has been sent.
                return;
            }

            let length = match socket.stream.read(&mut self.buffer) {
                Ok(0) => return self.on_end_of_input(slot),
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(_) => return self.on_disconnect(slot),
            };
            match self.process_input(slot, length) {
                Ok(false) => {}
                Ok(true) => return self.on_end_of_input(slot),
                Err(_) => return self.remove(slot),
            }
            if length < self.buffer.len() && !to_end {
                return;
            }
        }
        self.schedule_read(slot);
    }

    /// Schedules a socket to be read in the next iteration.
    fn schedule_read(&mut self, slot: usize) {
        if let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut)
            && !std::mem::replace(&mut socket.is_read_scheduled, true)
        {
            self.pending_reads.push(slot);
        }
    }

    /// Processes the first `length` bytes of the read buffer. Returns whether the client has closed its TLS
    /// session.
    fn process_input(&mut self, slot: usize, length: usize) -> std::io::Result<bool> {
        let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut) else { return Ok(false) };
        let mut bytes = &self.buffer[..length];
        let buffered;
        if let Transport::Undecided(first_bytes) = &mut socket.transport {
            first_bytes.extend_from_slice(bytes);
            let (Some(is_tls), Some(tls)) = (crate::tls::is_tls_client_hello(first_bytes), &self.options.tls)
            else {
                return Ok(false);
            };
            buffered = std::mem::take(first_bytes);
            bytes = &buffered;
            socket.transport = match is_tls {
                true => {
                    Transport::Tls(Box::new(TlsSession::new(tls.current()).map_err(std::io::Error::other)?))
                }
                false => Transport::Plain,
            };
        }
        let Transport::Tls(session) = &mut socket.transport else {
            dispatch_packets(
                &mut socket.input,
                bytes,
                socket.id,
                &mut self.replica.core,
                &self.options,
                &self.info,
            );
            return Ok(false);
        };

        self.plaintext.clear();
        let decrypted = session.decrypt(bytes, &mut self.plaintext);
        if let Some(certificates) = session.take_client_certificates() {
            let identities =
                crate::tls::identities(Some(&certificates), self.options.x509_super_user.as_deref());
            self.replica.core.secured(socket.id, identities);
        }

        // Send the pending handshake messages, or the TLS alert if decryption failed.
        session.flush(&mut socket.stream)?;
        if let Err(error) = decrypted {
            if session.is_handshaking() {
                self.replica.core.counters_mut().figures.failed_handshakes += 1;
            }
            let client = self.replica.core.connection(socket.id).map(Connection::address);
            tracing::info!(client = client.map(tracing::field::display), %error, "TLS with a client failed");
            return Err(error);
        }

        dispatch_packets(
            &mut socket.input,
            &self.plaintext,
            socket.id,
            &mut self.replica.core,
            &self.options,
            &self.info,
        );
        Ok(session.has_ended())
    }

    pub(super) fn flush_all(&mut self) {
        for id in self.replica.core.take_dirty() {
            if let Some(slot) = self.slots.get(&id) {
                self.flush(*slot);
            }
        }
    }

    /// Sends a socket's pending output, and closes the socket if the core has closed the connection.
    pub(super) fn flush(&mut self, slot: usize) {
        let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut) else { return };
        let id = socket.id;
        if socket.is_lingering {
            return;
        }

        let Some((out, sent)) = self.replica.core.outgoing(id) else { return };
        let all_sent = match &mut socket.transport {
            Transport::Tls(session) => session.send(out, sent, &mut socket.stream),
            Transport::Plain | Transport::Undecided(_) => send(out, sent, &mut socket.stream),
        };
        let Ok(all_sent) = all_sent else { return self.remove(slot) };
        if all_sent {
            *sent = 0;
            if out.capacity() > MAX_RETAINED_OUTPUT_BYTES { *out = Vec::new() } else { out.clear() }
        } else if *sent > out.len() / 2 {
            // Compact the output buffer only once half of it is sent, so that a slow reader causes little
            // copying.
            out.drain(..*sent);
            *sent = 0;
        }

        let closing =
            self.replica.core.connection(id).is_some_and(|connection| connection.phase == Phase::Closing);
        match (closing, all_sent) {
            (true, true) => {
                if let Transport::Tls(session) = &mut socket.transport {
                    session.send_close_notify(&mut socket.stream);
                    // Wait for the client's own `close_notify`. If it arrived at a closed socket, the system
                    // would send a reset, and the client could lose unread data.
                    if !socket.is_input_closed && socket.stream.shutdown(Shutdown::Write).is_ok() {
                        socket.is_lingering = true;
                        return self.deadlines.closing(id);
                    }
                }
                self.remove(slot);
            }
            (true, false) => {
                if !std::mem::replace(&mut socket.has_close_deadline, true) {
                    self.deadlines.closing(id);
                }
            }
            (false, _) => {
                self.replica.core.resume(id);
                if socket.is_input_closed && is_idle(&self.replica.core, id) {
                    if let Transport::Tls(session) = &mut socket.transport {
                        session.send_close_notify(&mut socket.stream);
                    }
                    self.on_disconnect(slot);
                } else if socket.is_throttled && !self.replica.core.throttled(id) {
                    self.schedule_read(slot);
                }
            }
        }
    }

    /// Handles the end of a client's input. The client may still be reading, as with `echo ruok | nc`, so its
    /// pending responses are sent first.
    fn on_end_of_input(&mut self, slot: usize) {
        let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut) else { return };
        let id = socket.id;
        socket.is_input_closed = true;
        if is_idle(&self.replica.core, id) {
            self.on_disconnect(slot);
        } else if !std::mem::replace(&mut socket.has_close_deadline, true) {
            self.deadlines.closing(id);
        }
    }

    /// Removes a socket that was closed by the client or by a network error.
    fn on_disconnect(&mut self, slot: usize) {
        self.replica.core.counters_mut().figures.connections_dropped += 1;
        self.remove(slot);
    }

    pub(super) fn remove(&mut self, slot: usize) {
        let Some(mut socket) = self.sockets.get_mut(slot).and_then(Option::take) else { return };
        // Ignore the error: the socket is closed next, which ends its registration in any case.
        let _ = self.poll.registry().deregister(&mut socket.stream);
        if let Some(connection) = self.replica.core.connection(socket.id)
            && let Some(count) = self.connections_per_address.get_mut(&connection.peer)
        {
            *count -= 1;
            if *count == 0 {
                self.connections_per_address.remove(&connection.peer);
            }
        }
        self.connections_per_listener[usize::from(socket.is_on_secure_port)] -= 1;
        self.replica.core.closed(socket.id);
        self.slots.remove(&socket.id);
        self.free_slots.push(slot);
    }
}

/// Whether a client has neither outstanding requests nor unsent output.
fn is_idle(core: &Core, id: ConnectionId) -> bool {
    core.connection(id)
        .is_none_or(|connection| connection.outstanding() == 0 && connection.unsent_bytes() == 0)
}

/// Splits a client's input into packets, and passes them to the core.
fn dispatch_packets(
    input: &mut Input,
    bytes: &[u8],
    id: ConnectionId,
    core: &mut Core,
    options: &ServerOptions,
    info: &ServerInfo,
) {
    if core.connection(id).is_none_or(|connection| connection.phase == Phase::Closing) {
        return;
    }

    let is_command = |word: &[u8; 4]| crate::four_letter::is_command(word);
    input.feed(bytes, options.max_packet_bytes, is_command, |item| match item {
        Item::Packet(packet) => core.packet(id, packet),
        Item::Oversized(header, bytes) => {
            log_oversized_packet(core.connection(id), bytes, options.max_packet_bytes);
            core.oversized_packet(id, header);
        }
        Item::Command(word, rest) => {
            crate::four_letter::answer(core, id, &word, rest, &options.commands, info)
        }
        Item::Garbage => core.close(id),
    });
}

/// Logs the sender of an oversized packet, and the limit that it exceeds.
fn log_oversized_packet(connection: Option<&Connection>, bytes: usize, limit_bytes: usize) {
    match connection {
        Some(connection) if connection.phase == Phase::New => tracing::info!(
            client = %connection.address(),
            bytes,
            limit_bytes = MAX_FIRST_PACKET_BYTES,
            "rejected a client: its first packet is too long for a connect request"
        ),
        Some(connection) => warn!(NoEffect,
            client = %connection.address(),
            session = format_args!("0x{:x}", connection.session_id),
            bytes,
            limit_bytes,
            "rejected a request: it is longer than jute.maxbuffer"
        ),
        None => {}
    }
}

/// Writes `out` from offset `sent` on. Returns whether everything was written.
fn send(out: &[u8], sent: &mut usize, stream: &mut mio::net::TcpStream) -> std::io::Result<bool> {
    while *sent < out.len() {
        match stream.write(&out[*sent..]) {
            Ok(length) => *sent += length,
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(false),
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(true)
}
