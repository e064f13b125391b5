//! Client socket I/O: passes incoming bytes to the core, and writes the core's responses.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::time::Instant;

use mio::{Interest, Token};

use super::super::ServerOptions;
use super::super::deadlines::ACCEPT_RETRY_DELAY;
use super::super::framing::MAX_FIRST_PACKET_BYTES;
use super::super::listen::keep_alive;
use super::super::sockets::{Input, Item, Socket, Transport};
use super::super::tls_session::TlsSession;
use super::{EventLoop, FIRST_SOCKET};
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
                    // Out of file descriptors, or the client is gone already: the others are served on.
                    tracing::warn!(%error, "cannot accept a client");
                    // Those that wait already cause no event.
                    self.accept_again = Some(Instant::now() + ACCEPT_RETRY_DELAY);
                    return;
                }
            };
            self.add(stream, peer, secure);
        }
    }

    fn add(&mut self, mut stream: mio::net::TcpStream, peer: SocketAddr, secure: bool) {
        let address = peer.ip().to_canonical();
        let from_there = self.per_address.get(&address).copied().unwrap_or(0);
        for (key, limit, connections) in [
            ("maxClientCnxns", self.options.max_connections_per_address, from_there),
            ("maxCnxns", self.options.max_connections, self.per_listener[usize::from(secure)]),
        ] {
            if limit > 0 && connections >= limit {
                tracing::warn!(%address, connections, "rejected a client: too many connections for {key}={limit}");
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
        // Answers are small and waited for.
        let _ = stream.set_nodelay(true);
        if self.options.tcp_keep_alive {
            keep_alive(&stream);
        }
        let slot = self.free.pop().unwrap_or(self.sockets.len());
        let interest = Interest::READABLE | Interest::WRITABLE;
        if let Err(error) = self.poll.registry().register(&mut stream, Token(FIRST_SOCKET + slot), interest) {
            tracing::warn!(%error, "cannot register a client's socket for polling");
            self.free.push(slot);
            return;
        }
        let id = self.replica.core.open(address, peer.port(), secure, &[]);
        if slot == self.sockets.len() {
            self.sockets.push(None);
        }
        self.deadlines.opened(id);
        self.sockets[slot] = Some(Socket::new(stream, id, transport, secure));
        self.slots.insert(id, slot);
        *self.per_address.entry(address).or_default() += 1;
        self.per_listener[usize::from(secure)] += 1;
    }

    /// Reads what a socket has, and lets the core work on it. A read that fills less than the buffer took all there was, and spares the one
    /// that would say so; but where the end of the stream may be next (`to_end`), only that one tells, since no event follows.
    pub(super) fn read(&mut self, slot: usize, to_end: bool) {
        for _ in 0..MAX_READS_PER_ITERATION {
            let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut) else { return };
            let id = socket.id;
            if socket.lingers {
                return match socket.stream.read(&mut self.buffer) {
                    Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                    Ok(1..) => self.read_again(slot),
                    Ok(0) | Err(_) => self.remove(slot),
                };
            }
            socket.waits = self.replica.core.throttled(id);
            if socket.waits {
                // When something has gone out to it, this is looked at again.
                return;
            }
            let length = match socket.stream.read(&mut self.buffer) {
                Ok(0) => return self.ended(slot),
                Ok(length) => length,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(_) => return self.dropped(slot),
            };
            match self.take(slot, length) {
                Ok(false) => {}
                Ok(true) => return self.ended(slot),
                Err(_) => return self.remove(slot),
            }
            if length < self.buffer.len() && !to_end {
                return;
            }
        }
        self.read_again(slot);
    }

    /// Has a socket read in the next turn.
    fn read_again(&mut self, slot: usize) {
        if let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut)
            && !std::mem::replace(&mut socket.read_again, true)
        {
            self.again.push(slot);
        }
    }

    /// Takes `length` bytes that came from a socket into the buffer. Whether the client has said that nothing more follows.
    fn take(&mut self, slot: usize, length: usize) -> std::io::Result<bool> {
        let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut) else { return Ok(false) };
        let mut bytes = &self.buffer[..length];
        let held;
        if let Transport::Undecided(first) = &mut socket.transport {
            first.extend_from_slice(bytes);
            let (Some(is_tls), Some(tls)) = (crate::tls::is_tls_client_hello(first), &self.options.tls)
            else {
                return Ok(false);
            };
            held = std::mem::take(first);
            bytes = &held;
            socket.transport = match is_tls {
                true => {
                    Transport::Tls(Box::new(TlsSession::new(tls.current()).map_err(std::io::Error::other)?))
                }
                false => Transport::Plain,
            };
        }
        let Transport::Tls(session) = &mut socket.transport else {
            feed(&mut socket.input, bytes, socket.id, &mut self.replica.core, &self.options, &self.info);
            return Ok(false);
        };
        self.plain.clear();
        let decrypted = session.decrypt(bytes, &mut self.plain);
        if let Some(certificates) = session.new_certificates() {
            let identities =
                crate::tls::identities(Some(&certificates), self.options.x509_super_user.as_deref());
            self.replica.core.secured(socket.id, identities);
        }
        // The handshake's own answers, or why it failed.
        session.flush(&mut socket.stream)?;
        if let Err(error) = decrypted {
            if session.is_handshaking() {
                self.replica.core.counters_mut().figures.failed_handshakes += 1;
            }
            let client = self.replica.core.connection(socket.id).map(Connection::address);
            tracing::info!(client = client.map(tracing::field::display), %error, "TLS with a client failed");
            return Err(error);
        }
        feed(&mut socket.input, &self.plain, socket.id, &mut self.replica.core, &self.options, &self.info);
        Ok(session.has_ended())
    }

    pub(super) fn flush_all(&mut self) {
        for id in self.replica.core.take_dirty() {
            if let Some(slot) = self.slots.get(&id) {
                self.flush(*slot);
            }
        }
    }

    /// Sends what the core has for a socket, and closes it if the core has done with it.
    pub(super) fn flush(&mut self, slot: usize) {
        let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut) else { return };
        let id = socket.id;
        if socket.lingers {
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
            // Seldom enough that a client that reads little by little costs little.
            out.drain(..*sent);
            *sent = 0;
        }
        let closing =
            self.replica.core.connection(id).is_some_and(|connection| connection.phase == Phase::Closing);
        match (closing, all_sent) {
            (true, true) => {
                if let Transport::Tls(session) = &mut socket.transport {
                    session.say_goodbye(&mut socket.stream);
                    // A client says goodbye as well. If the socket were closed by then, the system would answer that with a reset, and
                    // the client might lose what it has not read yet.
                    if !socket.ended && socket.stream.shutdown(Shutdown::Write).is_ok() {
                        socket.lingers = true;
                        return self.deadlines.closing(id);
                    }
                }
                self.remove(slot);
            }
            (true, false) => {
                if !std::mem::replace(&mut socket.closing, true) {
                    self.deadlines.closing(id);
                }
            }
            (false, _) => {
                self.replica.core.resume(id);
                if socket.ended && is_answered(&self.replica.core, id) {
                    if let Transport::Tls(session) = &mut socket.transport {
                        session.say_goodbye(&mut socket.stream);
                    }
                    self.dropped(slot);
                } else if socket.waits && !self.replica.core.throttled(id) {
                    self.read_again(slot);
                }
            }
        }
    }

    /// The client sends nothing more. It may still listen, as `echo ruok | nc` does: what it has asked for is answered first.
    fn ended(&mut self, slot: usize) {
        let Some(socket) = self.sockets.get_mut(slot).and_then(Option::as_mut) else { return };
        let id = socket.id;
        socket.ended = true;
        if is_answered(&self.replica.core, id) {
            self.dropped(slot);
        } else if !std::mem::replace(&mut socket.closing, true) {
            self.deadlines.closing(id);
        }
    }

    /// Removes a socket that the client has closed, or its network.
    fn dropped(&mut self, slot: usize) {
        self.replica.core.counters_mut().figures.connections_dropped += 1;
        self.remove(slot);
    }

    pub(super) fn remove(&mut self, slot: usize) {
        let Some(mut socket) = self.sockets.get_mut(slot).and_then(Option::take) else { return };
        // The socket is closed next, which ends its registration in any case.
        let _ = self.poll.registry().deregister(&mut socket.stream);
        if let Some(connection) = self.replica.core.connection(socket.id)
            && let Some(count) = self.per_address.get_mut(&connection.peer)
        {
            *count -= 1;
            if *count == 0 {
                self.per_address.remove(&connection.peer);
            }
        }
        self.per_listener[usize::from(socket.of_secure_port)] -= 1;
        self.replica.core.closed(socket.id);
        self.slots.remove(&socket.id);
        self.free.push(slot);
    }
}

/// Whether nothing is on its way to a client, nor will be unless it asks or a watch fires.
fn is_answered(core: &Core, id: ConnectionId) -> bool {
    core.connection(id)
        .is_none_or(|connection| connection.outstanding() == 0 && connection.unsent_bytes() == 0)
}

/// Cuts what came from a client into packets for the core.
fn feed(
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
        Item::Oversized(beginning, bytes) => {
            tell_of_oversized(core.connection(id), bytes, options.max_packet_bytes);
            core.oversized_packet(id, beginning);
        }
        Item::Command(word, rest) => {
            crate::four_letter::answer(core, id, &word, rest, &options.commands, info)
        }
        Item::Garbage => core.close(id),
    });
}

/// Says who sent a packet that is too long, and what would let it through.
fn tell_of_oversized(connection: Option<&Connection>, bytes: usize, limit_bytes: usize) {
    match connection {
        Some(connection) if connection.phase == Phase::New => tracing::info!(
            client = %connection.address(),
            bytes,
            limit_bytes = MAX_FIRST_PACKET_BYTES,
            "rejected a client: its first packet is too long for a connect request"
        ),
        Some(connection) => tracing::warn!(
            client = %connection.address(),
            session = format_args!("0x{:x}", connection.session_id),
            bytes,
            limit_bytes,
            "rejected a request: it is longer than jute.maxbuffer"
        ),
        None => {}
    }
}

/// Sends what comes in `out` behind what was `sent`. Whether that is all.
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
