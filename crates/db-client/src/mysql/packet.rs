//! MySQL's wire protocol: sequence-numbered packets, and the encoding of integers and strings in them.

use std::io::{BufReader, Read, Write};

use streamkeeper_net::stream::Stream;

use super::codes::answer;
use crate::DatabaseError;

/// Maximum payload of a packet. A longer message continues in the next packet.
const MAX_PACKET_BYTES: usize = 0xff_ffff;
/// Maximum size of a message, which holds at most one row.
const MAX_MESSAGE: usize = 256 << 20;
/// Maximum size of a binlog event: the server's limit, and room for headers.
pub const MAX_EVENT_BYTES: usize = (1 << 30) + (1 << 10);
const CHUNK_BYTES: usize = 64 << 10;

/// Sends and receives whole messages over a connection.
pub(super) struct PacketStream {
    stream: BufReader<Stream>,
    /// Of the next packet, whoever sends it.
    number: u8,
    message: Vec<u8>,
}

impl PacketStream {
    pub(super) fn new(stream: Stream) -> Self {
        let stream = BufReader::with_capacity(CHUNK_BYTES, stream);
        Self { stream, number: 0, message: Vec::new() }
    }

    pub(super) fn stream(&self) -> &Stream {
        self.stream.get_ref()
    }

    /// Whether the beginning of another message has come.
    pub(super) fn has_more(&self) -> bool {
        !self.stream.buffer().is_empty()
    }

    /// Puts TLS on top of a connection on which nothing is on its way.
    pub(super) fn over(
        self,
        secured: impl FnOnce(Stream) -> Result<Stream, DatabaseError>,
    ) -> Result<Self, DatabaseError> {
        let stream = BufReader::with_capacity(CHUNK_BYTES, secured(self.stream.into_inner())?);
        Ok(Self { stream, ..self })
    }

    /// The server's next message, unless it is an error.
    pub(super) fn receive(&mut self) -> Result<&[u8], DatabaseError> {
        self.receive_up_to(MAX_MESSAGE)
    }

    /// Like [`PacketStream::receive`], with another size limit.
    pub(super) fn receive_up_to(&mut self, max_bytes: usize) -> Result<&[u8], DatabaseError> {
        self.message.clear();
        self.message.shrink_to(2 * MAX_PACKET_BYTES);
        loop {
            let mut head = [0; 4];
            self.stream.read_exact(&mut head)?;
            let [a, b, c, number] = head;
            if number != self.number {
                return Err(unexpected());
            }
            self.number = number.wrapping_add(1);
            let (begin, length) = (self.message.len(), u32::from_le_bytes([a, b, c, 0]) as usize);
            if begin + length > max_bytes {
                return Err(DatabaseError::settings(format!("a row is larger than {} MiB", max_bytes >> 20)));
            }
            self.message.resize(begin + length, 0);
            self.stream.read_exact(&mut self.message[begin..])?;
            if length < MAX_PACKET_BYTES {
                break;
            }
        }
        match self.message.first() {
            None => Err(unexpected()),
            Some(0xff) => Err(said(&self.message[1..])),
            Some(_) => Ok(&self.message),
        }
    }

    /// Sends what comes next in an exchange.
    pub(super) fn send(&mut self, parts: &[&[u8]]) -> Result<(), DatabaseError> {
        let message = parts.concat();
        let mut out = Vec::with_capacity(message.len() + 4);
        // One that is full has another behind it, if only an empty one.
        for begin in (0..=message.len()).step_by(MAX_PACKET_BYTES) {
            let packet = &message[begin..message.len().min(begin + MAX_PACKET_BYTES)];
            out.extend_from_slice(&(packet.len() as u32).to_le_bytes()[..3]);
            out.push(self.number);
            out.extend_from_slice(packet);
            self.number = self.number.wrapping_add(1);
        }
        let stream = self.stream.get_mut();
        stream.write_all(&out)?;
        Ok(stream.flush()?)
    }

    /// Begins an exchange.
    pub(super) fn command(&mut self, code: u8, text: &[u8]) -> Result<(), DatabaseError> {
        self.number = 0;
        self.send(&[&[code], text])
    }
}

pub(super) fn unexpected() -> DatabaseError {
    DatabaseError::settings("the server's response does not follow MySQL's protocol: check the port")
}

/// What an error says.
fn said(error: &[u8]) -> DatabaseError {
    let mut error = Reader(error);
    let number = error.number(2).unwrap_or_default();
    let state = error.0.strip_prefix(b"#").and_then(|rest| rest.split_at_checked(5));
    let (code, message) = state.map_or((None, error.0), |(code, message)| (Some(code), message));
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    DatabaseError::answered(code.map(text), text(message), answer(number, code))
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

    /// Of so many bytes.
    pub fn number(&mut self, bytes: usize) -> Option<u64> {
        Some(self.take(bytes)?.iter().rev().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// A text with a zero behind it, or all that is left.
    pub(crate) fn until_zero(&mut self) -> &'a [u8] {
        let end = self.0.iter().position(|byte| *byte == 0).unwrap_or(self.0.len());
        let text = &self.0[..end];
        self.0 = self.0.get(end + 1..).unwrap_or_default();
        text
    }

    /// A number that says itself how long it is.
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
    fn long_messages_go_over_several_packets() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound");
        let ends = [MAX_PACKET_BYTES - 1, MAX_PACKET_BYTES, MAX_PACKET_BYTES + 5, 2 * MAX_PACKET_BYTES];
        let sender = std::thread::spawn(move || {
            let mut wire = PacketStream::new(Stream::Plain(TcpStream::connect(address).expect("it listens")));
            for length in ends {
                wire.command(3, &vec![7; length - 1]).expect("sent");
            }
        });
        let mut wire = PacketStream::new(Stream::Plain(listener.accept().expect("a connection").0));
        for length in ends {
            wire.number = 0;
            let message = wire.receive().expect("it is whole");
            assert_eq!((message.len(), message[0], message[length - 1]), (length, 3, 7));
        }
        sender.join().expect("it has ended");
    }

    #[test]
    fn errors_say_whether_they_pass() {
        let failure = said(b"\x10\x04#08004Too many connections");
        assert_eq!((failure.message.as_str(), failure.is_transient), ("Too many connections", true));
        assert!(!said(b"\x15\x04#28000Access denied").is_transient);
        assert_eq!(said(b"\x6a\x04Host '1.2.3.4' is not allowed").code, None);
    }
}
