//! MySQL's wire protocol: sequence-numbered packets, and the encoding of integers and strings in them.

use std::io::{BufReader, Read, Write};

use streamkeeper_dataflow::api::interrupt::AbortHook;
use streamkeeper_net::stream::Stream;

use super::codes::recovery_for;
use crate::DatabaseError;

/// Maximum payload of a packet. A longer message continues in the next packet.
const MAX_PACKET_BYTES: usize = 0xff_ffff;
/// Maximum size of a message, which holds at most one row.
const MAX_MESSAGE_BYTES: usize = 256 << 20;
/// Maximum size of a binlog event: the server's limit, and room for headers.
pub const MAX_EVENT_BYTES: usize = (1 << 30) + (1 << 10);
const CHUNK_BYTES: usize = 64 << 10;

/// Sends and receives whole messages over a connection.
pub(super) struct PacketStream {
    stream: BufReader<Stream>,
    pub(super) abort_hook: Option<(crate::socket::AbortHandle, AbortHook)>,
    /// The sequence id of the next packet, in either direction.
    sequence_id: u8,
    message: Vec<u8>,
}

impl PacketStream {
    pub(super) fn new(stream: Stream) -> Self {
        let stream = BufReader::with_capacity(CHUNK_BYTES, stream);
        Self { stream, abort_hook: None, sequence_id: 0, message: Vec::new() }
    }

    pub(super) fn stream(&self) -> &Stream {
        self.stream.get_ref()
    }

    /// Whether the start of another message is already buffered.
    pub(super) fn has_more(&self) -> bool {
        !self.stream.buffer().is_empty()
    }

    /// Wraps the stream in TLS. No data may be in flight.
    pub(super) fn wrap_stream(
        self,
        upgrade_to_tls: impl FnOnce(Stream) -> Result<Stream, DatabaseError>,
    ) -> Result<Self, DatabaseError> {
        let stream = BufReader::with_capacity(CHUNK_BYTES, upgrade_to_tls(self.stream.into_inner())?);
        Ok(Self { stream, ..self })
    }

    /// Receives the next message. An error packet is returned as an error.
    pub(super) fn receive(&mut self) -> Result<&[u8], DatabaseError> {
        self.receive_up_to(MAX_MESSAGE_BYTES)
    }

    /// Like [`PacketStream::receive`], with `max_bytes` as the size limit.
    pub(super) fn receive_up_to(&mut self, max_bytes: usize) -> Result<&[u8], DatabaseError> {
        self.message.clear();
        self.message.shrink_to(2 * MAX_PACKET_BYTES);
        loop {
            let mut head = [0; 4];
            self.stream.read_exact(&mut head)?;
            let [a, b, c, sequence_id] = head;
            if sequence_id != self.sequence_id {
                return Err(protocol_error());
            }
            self.sequence_id = sequence_id.wrapping_add(1);
            let start = self.message.len();
            let length = u32::from_le_bytes([a, b, c, 0]) as usize;
            if start + length > max_bytes {
                return Err(DatabaseError::settings(format!("a row is larger than {} MiB", max_bytes >> 20)));
            }
            self.message.resize(start + length, 0);
            self.stream.read_exact(&mut self.message[start..])?;
            if length < MAX_PACKET_BYTES {
                break;
            }
        }
        match self.message.first() {
            None => Err(protocol_error()),
            Some(0xff) => Err(server_error(&self.message[1..])),
            Some(_) => Ok(&self.message),
        }
    }

    /// Sends the next message of the current exchange.
    pub(super) fn send(&mut self, parts: &[&[u8]]) -> Result<(), DatabaseError> {
        let message = parts.concat();
        let mut out = Vec::with_capacity(message.len() + 4);
        // A full packet is always followed by another one, which may be empty.
        for start in (0..=message.len()).step_by(MAX_PACKET_BYTES) {
            let packet = &message[start..message.len().min(start + MAX_PACKET_BYTES)];
            out.extend_from_slice(&(packet.len() as u32).to_le_bytes()[..3]);
            out.push(self.sequence_id);
            out.extend_from_slice(packet);
            self.sequence_id = self.sequence_id.wrapping_add(1);
        }
        let stream = self.stream.get_mut();
        stream.write_all(&out)?;
        Ok(stream.flush()?)
    }

    /// Sends a command, which restarts the sequence ids.
    pub(super) fn send_command(&mut self, code: u8, text: &[u8]) -> Result<(), DatabaseError> {
        self.sequence_id = 0;
        self.send(&[&[code], text])
    }
}

pub(super) fn protocol_error() -> DatabaseError {
    DatabaseError::settings("the server's response does not follow MySQL's protocol: check the port")
}

/// Decodes an error packet.
fn server_error(error: &[u8]) -> DatabaseError {
    let mut error = Reader(error);
    let number = error.number(2).unwrap_or_default();
    let state = error.0.strip_prefix(b"#").and_then(|rest| rest.split_at_checked(5));
    let (code, message) = state.map_or((None, error.0), |(code, message)| (Some(code), message));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    // The server reports these errors of a row without their specific SQLSTATE.
    let state = match number {
        1048 => Some("23502".to_owned()),
        1062 | 1586 => Some("23505".to_owned()),
        1265 | 1366 => Some("22000".to_owned()),
        3819 | 4025 => Some("23514".to_owned()),
        _ => code.map(text),
    };
    DatabaseError::from_server(state, text(message), recovery_for(number, code))
}

/// A cursor that decodes the fields of a message.
#[derive(Clone, Copy)]
pub struct Reader<'a>(pub &'a [u8]);

impl<'a> Reader<'a> {
    /// Reads the next `count` bytes.
    pub fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    /// Reads a little-endian integer of `bytes` bytes.
    pub fn number(&mut self, bytes: usize) -> Option<u64> {
        Some(self.take(bytes)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Reads a null-terminated string, or the rest of the message if it has no terminator.
    pub(crate) fn null_terminated(&mut self) -> &'a [u8] {
        let end = self.0.iter().position(|byte| *byte == 0).unwrap_or(self.0.len());
        let text = &self.0[..end];
        self.0 = self.0.get(end + 1..).unwrap_or_default();
        text
    }

    /// Reads a length-encoded integer.
    pub fn length(&mut self) -> Option<usize> {
        let number = match self.number(1)? {
            small @ 0..=0xfa => small,
            0xfc => self.number(2)?,
            0xfd => self.number(3)?,
            0xfe => self.number(8)?,
            _ => return None,
        };
        usize::try_from(number).ok()
    }

    /// Reads a length-encoded string.
    pub fn text(&mut self) -> Option<&'a [u8]> {
        let length = self.length()?;
        self.take(length)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn long_messages_span_several_packets() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("a local address");
        let lengths = [MAX_PACKET_BYTES - 1, MAX_PACKET_BYTES, MAX_PACKET_BYTES + 5, 2 * MAX_PACKET_BYTES];
        let sender = std::thread::spawn(move || {
            let mut wire =
                PacketStream::new(Stream::Plain(TcpStream::connect(address).expect("the listener accepts")));
            for length in lengths {
                wire.send_command(3, &vec![7; length - 1]).expect("the command is sent");
            }
        });
        let mut wire = PacketStream::new(Stream::Plain(listener.accept().expect("a connection").0));
        for length in lengths {
            wire.sequence_id = 0;
            let message = wire.receive().expect("a complete message");
            assert_eq!((message.len(), message[0], message[length - 1]), (length, 3, 7));
        }
        sender.join().expect("the sender does not panic");
    }

    #[test]
    fn error_packets_are_classified_as_transient_or_permanent() {
        let failure = server_error(b"\x10\x04#08004Too many connections");
        assert_eq!((failure.message.as_str(), failure.is_transient), ("Too many connections", true));
        assert!(!server_error(b"\x15\x04#28000Access denied").is_transient);
        assert_eq!(server_error(b"\x6a\x04Host '1.2.3.4' is not allowed").code, None);
    }
}
