//! Message framing on a client connection. The `pgwire` crate encodes and decodes the messages.
//!
//! Invariant: a frame that exceeds its size limit is never buffered.

use std::io::{self, BufReader, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use pgwire::messages::response::{ErrorResponse, NoticeResponse};
use pgwire::messages::{DecodeContext, Message, PgWireFrontendMessage, ProtocolVersion};
use rustls::{ServerConnection, StreamOwned};
use streamkeeper_pg_catalog::Error;

use crate::client_encoding::ClientEncoding;

/// The output buffer is flushed when it reaches this size.
const FLUSH_THRESHOLD_BYTES: usize = 32 << 10;

/// An oversized message of up to this many times the size limit is skipped, and the session continues. A
/// larger message is a protocol error.
const MAX_OVERSIZE_FACTOR: usize = 32;

/// A socket with an optional overall deadline, which applies however slowly the client sends.
pub(crate) struct Socket {
    pub(crate) stream: Arc<TcpStream>,
    pub(crate) deadline: Option<Instant>,
}

impl Read for Socket {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        if let Some(deadline) = self.deadline {
            let left = deadline.checked_duration_since(Instant::now()).ok_or(io::ErrorKind::TimedOut)?;
            self.stream.set_read_timeout(Some(left))?;
        }
        (&*self.stream).read(into)
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self.stream).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

pub(crate) enum Stream {
    Plain(Socket),
    Tls(Box<StreamOwned<ServerConnection, Socket>>),
}

impl Read for Stream {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(socket) => socket.read(into),
            Self::Tls(tls) => tls.read(into),
        }
    }
}

impl Stream {
    pub(crate) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Plain(socket) => socket.write_all(bytes),
            Self::Tls(tls) => tls.write_all(bytes).and_then(|()| tls.flush()),
        }
    }
}

pub(crate) fn protocol_error(what: impl ToString) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_string())
}

/// A message from the client, or the error for a rejected one.
pub(crate) enum IncomingMessage {
    Message(PgWireFrontendMessage),
    /// The type byte of a rejected message, and the error.
    Rejected(u8, Error),
}

pub(crate) struct MessageStream {
    stream: BufReader<Stream>,
    context: DecodeContext,
    unsent: Vec<u8>,
    scratch: BytesMut,
    /// The encoding of the strings in messages. The caller converts the values of rows and parameters.
    pub(crate) encoding: ClientEncoding,
}

impl MessageStream {
    /// Wraps a stream whose startup message has been read.
    pub(crate) fn new(stream: Stream) -> Self {
        let mut context = DecodeContext::new(ProtocolVersion::PROTOCOL3_0);
        (context.awaiting_frontend_ssl, context.awaiting_frontend_startup) = (false, false);
        Self {
            stream: BufReader::new(stream),
            context,
            unsent: Vec::new(),
            scratch: BytesMut::new(),
            encoding: ClientEncoding::UTF8,
        }
    }

    /// Whether the next message has already been received, and is a `Sync`.
    pub(crate) fn is_sync_next(&self) -> bool {
        self.stream.buffer().starts_with(b"S")
    }

    /// Removes the authentication deadline: an authenticated client may be idle indefinitely.
    pub(crate) fn clear_deadline(&mut self) -> io::Result<()> {
        let socket = match self.stream.get_mut() {
            Stream::Plain(socket) => socket,
            Stream::Tls(tls) => &mut tls.sock,
        };
        socket.deadline = None;
        socket.stream.set_read_timeout(None)
    }

    pub(crate) fn receive(&mut self, limit: usize) -> io::Result<IncomingMessage> {
        let mut header = [0; 5];
        self.stream.read_exact(&mut header)?;
        let [kind, length @ ..] = header;
        let length = (u32::from_be_bytes(length) as usize)
            .checked_sub(4)
            .filter(|length| *length <= MAX_OVERSIZE_FACTOR * limit)
            .ok_or_else(|| protocol_error("invalid message length"))?;
        if length > limit {
            io::copy(&mut self.stream.by_ref().take(length as u64), &mut io::sink())?;
            let message = format!("message size of {length} bytes exceeds the limit of {limit}");
            return Ok(IncomingMessage::Rejected(kind, Error { code: "54000", message }));
        }

        let mut frame = BytesMut::zeroed(5 + length);
        frame[..5].copy_from_slice(&header);
        self.stream.read_exact(&mut frame[5..])?;
        if !self.encoding.is_utf8() {
            match decode_strings(self.encoding, kind, &frame[5..]) {
                Ok(decoded) => frame = decoded,
                Err(rejection) => return Ok(IncomingMessage::Rejected(kind, rejection)),
            }
        }

        // Validate the statement text here, because the decoder would silently replace invalid UTF-8.
        let text = frame[5..].split(|byte| *byte == 0).nth(usize::from(kind == b'P'));
        if matches!(kind, b'P' | b'Q') && text.is_some_and(|text| std::str::from_utf8(text).is_err()) {
            return Ok(IncomingMessage::Rejected(kind, crate::values::invalid_utf8_error()));
        }

        let message = PgWireFrontendMessage::decode(&mut frame, &self.context).map_err(protocol_error)?;
        message.map(IncomingMessage::Message).ok_or_else(|| protocol_error("invalid message format"))
    }

    pub(crate) fn put(&mut self, message: &impl Message) -> io::Result<()> {
        self.scratch.clear();
        message.encode(&mut self.scratch).map_err(protocol_error)?;
        if self.encoding.is_utf8() {
            self.unsent.extend_from_slice(&self.scratch);
        } else {
            let kind = self.scratch[0];
            self.unsent.push(kind);
            crate::values::write_length_prefixed(&mut self.unsent, 4, |out| {
                encode_strings(self.encoding, kind, &self.scratch[5..], out)
            });
        }
        self.flush_if_full()
    }

    /// Buffers a `DataRow` of `columns` values, which `write` appends. Bypasses `pgwire`, because building a
    /// message object per row would be too slow.
    pub(crate) fn put_row(&mut self, columns: usize, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        self.unsent.push(b'D');
        crate::values::write_length_prefixed(&mut self.unsent, 4, |out| {
            out.extend((columns as u16).to_be_bytes());
            write(out);
        });
        self.flush_if_full()
    }

    /// Buffers a `CopyData` message with the content that `write` appends.
    pub(crate) fn put_copy_data(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> io::Result<()> {
        self.unsent.push(b'd');
        crate::values::write_length_prefixed(&mut self.unsent, 4, write);
        self.flush_if_full()
    }

    /// Buffers an error. `severity` is `ERROR`, or `FATAL` if the connection is about to be closed.
    pub(crate) fn put_error(&mut self, severity: &str, error: &Error) -> io::Result<()> {
        self.put(&ErrorResponse::new(error_fields(severity, error.code, &error.message)))
    }

    pub(crate) fn put_notice(&mut self, message: &str) -> io::Result<()> {
        self.put(&NoticeResponse::new(error_fields("NOTICE", "00000", message)))
    }

    fn flush_if_full(&mut self) -> io::Result<()> {
        if self.unsent.len() >= FLUSH_THRESHOLD_BYTES { self.send() } else { Ok(()) }
    }

    pub(crate) fn send(&mut self) -> io::Result<()> {
        let sent = self.stream.get_mut().send(&self.unsent);
        self.unsent.clear();
        self.unsent.shrink_to(2 * FLUSH_THRESHOLD_BYTES);
        sent
    }
}

/// Builds the frame of a client's message, with the strings at the start of its `body` in UTF-8.
fn decode_strings(encoding: ClientEncoding, kind: u8, body: &[u8]) -> Result<BytesMut, Error> {
    let count = match kind {
        b'P' | b'B' => 2,
        b'Q' | b'D' | b'E' | b'C' | b'f' => 1,
        _ => 0,
    };
    let length = body.split_inclusive(|byte| *byte == 0).take(count).map(<[u8]>::len).sum();
    let (strings, rest) = body.split_at(length);
    let strings = encoding.decode(strings)?;

    let length = (4 + strings.len() + rest.len()) as u32;
    Ok([&[kind][..], &length.to_be_bytes(), &strings, rest].concat().as_slice().into())
}

/// Appends the `body` of a server's message, with its strings in the client's encoding.
fn encode_strings(encoding: ClientEncoding, kind: u8, body: &[u8], out: &mut Vec<u8>) {
    /// The size of a column's description after its name, including the name's terminator.
    const COLUMN_ATTRIBUTE_BYTES: usize = 19;

    // Ignore errors: a message or a name is still useful with `?` for the characters that the encoding lacks.
    match kind {
        b'E' | b'N' | b'S' => _ = encoding.encode(body, out),
        b'T' => {
            let (count, mut columns) = body.split_at(2);
            out.extend_from_slice(count);
            while let Some(end) = columns.iter().position(|byte| *byte == 0) {
                _ = encoding.encode(&columns[..end], out);
                out.extend_from_slice(&columns[end..end + COLUMN_ATTRIBUTE_BYTES]);
                columns = &columns[end + COLUMN_ATTRIBUTE_BYTES..];
            }
        }
        _ => out.extend_from_slice(body),
    }
}

fn error_fields(severity: &str, code: &str, message: &str) -> Vec<(u8, String)> {
    let message = message.chars().filter(|letter| *letter != '\0').take(4_000).collect();
    vec![(b'S', severity.to_owned()), (b'V', severity.to_owned()), (b'C', code.to_owned()), (b'M', message)]
}
