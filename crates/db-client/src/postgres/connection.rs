//! A PostgreSQL connection: statements, `COPY` in both directions, and streaming from a replication slot.
//!
//! A connection must be discarded after a [`DatabaseError`], because its protocol state is unknown.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use fallible_iterator::FallibleIterator;
use postgres_protocol::IsNull;
use postgres_protocol::authentication::{md5_hash, sasl};
use postgres_protocol::message::backend::{COPY_DATA_TAG, ErrorFields, Header, Message};
use postgres_protocol::message::frontend;
use streamkeeper_dataflow::api::interrupt::AbortHook;
use streamkeeper_net::failure::ServiceId;
use streamkeeper_net::stream::Stream;

use super::Address;
use super::codes::recovery_for;
use crate::failure::current_password;
use crate::{DatabaseError, ErrorRecovery, TargetServerType, hosts, socket};
use streamkeeper_tls::client_settings::SslMode;

const CHUNK_BYTES: usize = 64 << 10;
/// Maximum size of a message, which holds one row, or the old and new row of an update.
const MAX_MESSAGE_BYTES: usize = 256 << 20;
/// The tag of the `CopyBothResponse` message, which starts a bidirectional stream.
const COPY_BOTH: u8 = b'W';
/// The length of a message's tag and length.
const HEADER_BYTES: usize = 5;
const SYNTAX_ERROR: &str = "42601";
const DATA_EXCEPTION: &str = "22000";

fn protocol_error(what: &str) -> DatabaseError {
    DatabaseError::settings(format!("protocol violation: the server {what}; is it a PostgreSQL server?"))
}

/// Converts an `ErrorResponse`, including its detail and hint. The context is stored separately, because it
/// can contain a whole row.
fn server_error(fields: ErrorFields<'_>) -> DatabaseError {
    let mut code = None;
    let mut message = String::new();
    let mut details = String::new();
    let mut context = None;
    let mut column = None;
    let mut fields = fields;

    while let Ok(Some(field)) = fields.next() {
        let text = String::from_utf8_lossy(field.value_bytes());
        match field.type_() {
            b'C' => code = Some(text.into_owned()),
            b'M' => message = text.into_owned(),
            b'D' | b'H' => details.push_str(&format!(" ({text})")),
            // The position in a `COPY` names the row and the column. That within a JSON value precedes it.
            b'W' => context = Some(text[text.find("\nCOPY ").map_or(0, |at| at + 1)..].to_owned()),
            b'c' => column = Some(text.into_owned()),
            _ => {}
        }
    }

    if let Some(column) = column.filter(|column| !message.contains(column.as_str())) {
        message.push_str(&format!(", column {column}"));
    }

    // Types such as `jsonpath` and `tsquery` report an invalid value as a syntax error.
    let is_in_value = |context: &str| context.starts_with("COPY ") || context.contains("portal parameter $");
    if code.as_deref() == Some(SYNTAX_ERROR) && context.as_deref().is_some_and(is_in_value) {
        code = Some(DATA_EXCEPTION.to_owned());
    }

    let recovery = code.as_deref().map_or(ErrorRecovery::Wrong, recovery_for);
    DatabaseError { context, ..DatabaseError::from_server(code, message + &details, recovery) }
}

/// An authenticated connection to a PostgreSQL server.
pub struct Connection {
    stream: Stream,
    /// Bytes that were received but not yet parsed.
    receive_buffer: BytesMut,
    /// The scratch buffer for one socket read.
    chunk: Box<[u8]>,
    request_size: socket::RequestSize,
    abort_hook: Option<(socket::AbortHandle, AbortHook)>,
    /// Whether the rest of a failed statement's response is unread.
    is_unsettled: bool,
    /// Whether the latest settled statement has failed within an explicit transaction.
    has_failed_transaction: bool,
}

/// Makes the server print instants in UTC.
const UTC: (&str, &str) = ("TimeZone", "UTC");

impl Connection {
    /// Connects to the first reachable host that has the address's role.
    pub fn open(address: &Address) -> Result<Self, DatabaseError> {
        Self::open_with(address, address.role, &[UTC])
    }

    /// Connects to a server that accepts writes, if there is one. The session has the server's time zone, on which
    /// column defaults and triggers depend.
    pub fn open_to_write(address: &Address) -> Result<Self, DatabaseError> {
        Self::open_with(address, address.role.for_writing(), &[])
    }

    /// Opens a logical replication connection, which also accepts SQL statements.
    pub fn open_replication(address: &Address) -> Result<Self, DatabaseError> {
        Self::open_with(address, address.role, &[UTC, ("replication", "database")])
    }

    fn open_with(
        address: &Address,
        role: TargetServerType,
        extra_parameters: &[(&str, &str)],
    ) -> Result<Self, DatabaseError> {
        let open = |host: &str, port: u16, mode| Self::open_host(host, port, address, mode, extra_parameters);
        // Check `transaction_read_only`, which is on for a standby as well as for a read-only primary.
        let is_read_only = |connection: &mut Self| {
            let rows = connection.query("SHOW transaction_read_only")?;
            Ok(rows.into_iter().flatten().flatten().any(|value| value == "on"))
        };
        let credentials = (&address.user, &address.password, &address.database);
        let service = ServiceId::new((
            &address.hosts,
            credentials,
            &address.settings,
            address.tls.mode as u8,
            extra_parameters,
        ));
        hosts::open_first(&address.hosts, service, (role, address.tls.mode), open, is_read_only)
    }

    /// Connects to one host. An error carries a flag that is true for a TLS failure.
    fn open_host(
        host: &str,
        port: u16,
        address: &Address,
        mode: SslMode,
        extra_parameters: &[(&str, &str)],
    ) -> Result<Self, (DatabaseError, bool)> {
        let io_error = |e: io::Error| (DatabaseError::lost(&e), false);
        let socket = socket::connect(host, port, address.connect_timeout).map_err(io_error)?;
        let stream = if mode == SslMode::Disable {
            Stream::Plain(socket)
        } else {
            upgrade_to_tls(socket, host, address, mode).map_err(|failure| (failure, true))?
        };

        let mut connection = Self {
            stream,
            receive_buffer: BytesMut::new(),
            chunk: vec![0; CHUNK_BYTES].into_boxed_slice(),
            request_size: socket::RequestSize::default(),
            abort_hook: None,
            is_unsettled: false,
            has_failed_transaction: false,
        };
        connection.start_session(address, extra_parameters).map_err(|failure| (failure, false))?;
        // Replace the connect timeout, because statements can run for a long time.
        let socket = connection.stream.socket();
        socket
            .set_read_timeout(address.answer_timeout)
            .and_then(|()| socket.set_write_timeout(None))
            .map_err(io_error)?;
        Ok(connection)
    }

    fn start_session(
        &mut self,
        address: &Address,
        extra_parameters: &[(&str, &str)],
    ) -> Result<(), DatabaseError> {
        let application_name = address.application_name();
        let fixed_parameters = [
            ("application_name", application_name.as_str()),
            ("user", address.user.as_str()),
            ("database", address.database.as_str()),
            ("client_encoding", "UTF8"),
            ("DateStyle", "ISO"),
        ];
        let settings = address.settings.iter().map(|(name, value)| (*name, value.as_str()));
        let parameters = fixed_parameters.into_iter().chain(settings).chain(extra_parameters.iter().copied());
        self.send(|out| frontend::startup_message(parameters, out))?;

        let password = current_password(address.password.as_deref())?;
        let password = || {
            let password = password.as_deref();
            password.ok_or_else(|| DatabaseError::settings("the server asks for a password: set 'password'"))
        };
        let mut scram = None;
        loop {
            match self.receive()? {
                Message::AuthenticationOk => {}
                Message::AuthenticationCleartextPassword => {
                    let password = password()?;
                    self.send(|out| frontend::password_message(password.as_bytes(), out))?;
                }
                Message::AuthenticationMd5Password(body) => {
                    let hash = md5_hash(address.user.as_bytes(), password()?.as_bytes(), body.salt());
                    self.send(|out| frontend::password_message(hash.as_bytes(), out))?;
                }
                Message::AuthenticationSasl(body) => {
                    let supports_scram =
                        body.mechanisms().any(|mechanism| Ok(mechanism == sasl::SCRAM_SHA_256))?;
                    if !supports_scram {
                        return Err(DatabaseError::settings(
                            "the server requires a SASL mechanism other than SCRAM-SHA-256",
                        ));
                    }
                    let unbound = sasl::ChannelBinding::unsupported();
                    let exchange = scram.insert(sasl::ScramSha256::new(password()?.as_bytes(), unbound));
                    let first = exchange.message().to_vec();
                    self.send(|out| frontend::sasl_initial_response(sasl::SCRAM_SHA_256, &first, out))?;
                }
                Message::AuthenticationSaslContinue(body) => {
                    let scram = scram
                        .as_mut()
                        .ok_or_else(|| protocol_error("continued a SASL exchange that was not started"))?;
                    scram.update(body.data())?;
                    let next = scram.message().to_vec();
                    self.send(|out| frontend::sasl_response(&next, out))?;
                }
                Message::AuthenticationSaslFinal(body) => {
                    let scram = scram
                        .as_mut()
                        .ok_or_else(|| protocol_error("finished a SASL exchange that was not started"))?;
                    scram.finish(body.data())?;
                }
                Message::BackendKeyData(key) => {
                    let server = self.stream.socket().peer_addr()?;
                    let cancel = move || cancel_statement(server, key.process_id(), key.secret_key());
                    self.abort_hook = socket::abort_on_cancellation(self.stream.socket(), cancel)?;
                }
                Message::ReadyForQuery(_) => return Ok(()),
                Message::AuthenticationGss
                | Message::AuthenticationSspi
                | Message::AuthenticationKerberosV5
                | Message::AuthenticationScmCredential => {
                    return Err(DatabaseError::settings(
                        "the server requires an authentication method other than a password, which is \
                     not supported",
                    ));
                }
                _ => return Err(protocol_error("sent an unexpected message during authentication")),
            }
        }
    }

    fn send(&mut self, write: impl FnOnce(&mut BytesMut) -> io::Result<()>) -> Result<(), DatabaseError> {
        let mut out = BytesMut::new();
        write(&mut out).map_err(|e| DatabaseError::settings(e.to_string()))?;
        self.request_size.add(out.len(), self.stream.socket());
        self.stream.write_all(&out)?;
        Ok(self.stream.flush()?)
    }

    /// Receives the next message, skipping asynchronous ones such as notices.
    fn receive(&mut self) -> Result<Message, DatabaseError> {
        loop {
            while !self.has_message()? {
                self.fill_buffer()?;
            }
            let parsed = self.parse_buffered();
            self.is_unsettled = parsed.is_err();
            if let Some(message) = parsed? {
                return Ok(message);
            }
        }
    }

    /// Takes the data of the buffered message, if it is a complete `CopyData`. There is one for each row, and
    /// [`Message::parse`] would take a sixth of a scan's time.
    #[inline]
    fn take_copy_data(&mut self) -> Option<Bytes> {
        let [COPY_DATA_TAG, length @ ..] = *self.receive_buffer.first_chunk::<HEADER_BYTES>()? else {
            return None;
        };
        let data_bytes = (u32::from_be_bytes(length) as usize).checked_sub(length.len())?;
        if self.receive_buffer.len() - HEADER_BYTES < data_bytes {
            return None;
        }
        self.request_size.reset(self.stream.socket());
        self.receive_buffer.advance(HEADER_BYTES);
        Some(self.receive_buffer.split_to(data_bytes).freeze())
    }

    /// Whether a complete message is buffered.
    #[inline]
    pub fn has_message(&self) -> Result<bool, DatabaseError> {
        let Some(header) = Header::parse(&self.receive_buffer)? else { return Ok(false) };
        let length = header.len() as usize + 1;
        if length > MAX_MESSAGE_BYTES {
            let max_mib = MAX_MESSAGE_BYTES >> 20;
            return Err(DatabaseError::settings(format!("a row is larger than {max_mib} MiB")));
        }
        Ok(self.receive_buffer.len() >= length)
    }

    fn fill_buffer(&mut self) -> Result<(), DatabaseError> {
        match self.stream.read(&mut self.chunk) {
            Ok(0) => Err(DatabaseError::lost(&ErrorKind::UnexpectedEof.into())),
            Ok(read) => {
                self.receive_buffer.extend_from_slice(&self.chunk[..read]);
                Ok(())
            }
            Err(e) if e.kind() == ErrorKind::Interrupted => Ok(()),
            Err(e) => Err(e.into()),
        }
    }

    /// Parses the buffered message. Returns `None` for an asynchronous one, such as a notice.
    fn parse_buffered(&mut self) -> Result<Option<Message>, DatabaseError> {
        let message = Message::parse(&mut self.receive_buffer)?;
        if matches!(message, Some(Message::ReadyForQuery(_) | Message::CopyData(_))) {
            self.request_size.reset(self.stream.socket());
        }
        match message {
            Some(Message::ErrorResponse(body)) => Err(server_error(body.fields())),
            Some(
                Message::NoticeResponse(_) | Message::ParameterStatus(_) | Message::NotificationResponse(_),
            ) => Ok(None),
            message => Ok(message),
        }
    }

    /// Runs statements, and returns the rows of all of them.
    pub fn query(&mut self, statements: &str) -> Result<Vec<Vec<Option<String>>>, DatabaseError> {
        self.send(|out| frontend::query(statements, out))?;
        let mut rows = Vec::new();
        loop {
            match self.receive()? {
                Message::DataRow(row) => {
                    let text = |range: std::ops::Range<usize>| {
                        String::from_utf8_lossy(&row.buffer()[range]).into_owned()
                    };
                    rows.push(row.ranges().map(|range| Ok(range.map(text))).collect()?);
                }
                Message::ReadyForQuery(_) => return Ok(rows),
                Message::CopyInResponse(_) | Message::CopyOutResponse(_) => {
                    return Err(protocol_error("started an unexpected COPY"));
                }
                _ => {}
            }
        }
    }

    /// Starts a `COPY … TO STDOUT`, which statements without rows may precede.
    /// [`Connection::copied`] returns its rows.
    pub fn copy_out(&mut self, statement: &str) -> Result<(), DatabaseError> {
        self.send(|out| frontend::query(statement, out))?;
        loop {
            match self.receive()? {
                Message::CopyOutResponse(_) => return Ok(()),
                Message::CommandComplete(_) => {}
                _ => return Err(protocol_error("did not start the COPY")),
            }
        }
    }

    /// Returns the next `COPY` row including its line terminator, or `None` at the end.
    #[inline]
    pub fn copied(&mut self) -> Result<Option<Bytes>, DatabaseError> {
        match self.take_copy_data() {
            Some(row) => Ok(Some(row)),
            None => self.receive_copied(),
        }
    }

    fn receive_copied(&mut self) -> Result<Option<Bytes>, DatabaseError> {
        loop {
            match self.receive()? {
                Message::CopyData(data) => return Ok(Some(data.into_bytes())),
                Message::ReadyForQuery(_) => return Ok(None),
                _ => {}
            }
        }
    }

    /// Runs statements in one transaction, with a value for each `$1`, `$2`, …, and returns their affected
    /// row counts. It leaves no session state, so it works through a connection pooler.
    pub fn run_all(&mut self, statements: &[(String, Vec<Vec<u8>>)]) -> Result<Vec<u64>, DatabaseError> {
        self.send(|out| {
            for (statement, values) in statements {
                frontend::parse("", statement, [], out)?;
                let write = |value: &Vec<u8>, out: &mut BytesMut| {
                    out.extend_from_slice(value);
                    Ok(IsNull::No)
                };
                frontend::bind("", "", [], values.iter(), write, [], out).map_err(|_| {
                    io::Error::new(ErrorKind::InvalidInput, "the rows exceed the maximum message size")
                })?;
                frontend::execute("", 0, out)?;
            }
            frontend::sync(out);
            Ok(())
        })?;

        let mut row_counts = Vec::new();
        loop {
            match self.receive()? {
                Message::CommandComplete(body) => row_counts.push(affected_rows(body.tag()?)),
                Message::ReadyForQuery(_) => return Ok(row_counts),
                _ => {}
            }
        }
    }

    /// Discards messages up to the end of a failed statement, so that the connection can be reused.
    pub fn settle(&mut self) -> Result<(), DatabaseError> {
        loop {
            while !self.has_message()? {
                self.fill_buffer()?;
            }
            if let Some(Message::ReadyForQuery(ready)) = Message::parse(&mut self.receive_buffer)? {
                self.is_unsettled = false;
                self.has_failed_transaction = ready.status() == b'E';
                return Ok(());
            }
        }
    }

    /// Ends a statement that the server has rejected, and its transaction.
    pub fn roll_back(&mut self) -> Result<(), DatabaseError> {
        if self.is_unsettled {
            self.settle()?;
        }
        if std::mem::take(&mut self.has_failed_transaction) {
            self.query("ROLLBACK")?;
        }
        Ok(())
    }

    /// Runs a `COPY … FROM STDIN` with `pieces` as its input, and returns the number of rows copied.
    pub fn copy_in<'a>(
        &mut self,
        statement: &str,
        pieces: impl Iterator<Item = &'a [u8]>,
    ) -> Result<u64, DatabaseError> {
        self.start_copy_in(statement)?;
        self.finish_copy_in(pieces)
    }

    /// Starts a `COPY … FROM STDIN`, which statements without rows may precede in its transaction.
    pub fn start_copy_in(&mut self, statement: &str) -> Result<(), DatabaseError> {
        self.send(|out| frontend::query(statement, out))?;
        loop {
            match self.receive()? {
                Message::CopyInResponse(_) => return Ok(()),
                Message::RowDescription(_) | Message::CommandComplete(_) => {}
                _ => return Err(protocol_error("did not start the COPY")),
            }
        }
    }

    /// Sends the input of the started `COPY`, and returns the number of rows copied.
    pub fn finish_copy_in<'a>(
        &mut self,
        pieces: impl Iterator<Item = &'a [u8]>,
    ) -> Result<u64, DatabaseError> {
        let mut buffer = BytesMut::with_capacity(2 * CHUNK_BYTES);
        let write = |buffer: &mut BytesMut, stream: &mut Stream| -> Result<(), DatabaseError> {
            for piece in buffer.chunks(MAX_MESSAGE_BYTES / 2) {
                let mut out = BytesMut::with_capacity(piece.len() + 5);
                frontend::CopyData::new(piece)?.write(&mut out);
                stream.write_all(&out)?;
            }
            buffer.clear();
            Ok(())
        };
        for piece in pieces {
            self.request_size.add(piece.len(), self.stream.socket());
            buffer.extend_from_slice(piece);
            if buffer.len() >= CHUNK_BYTES {
                write(&mut buffer, &mut self.stream)?;
            }
        }
        write(&mut buffer, &mut self.stream)?;
        self.send(|out| {
            frontend::copy_done(out);
            Ok(())
        })?;

        let mut row_count = 0;
        loop {
            match self.receive()? {
                Message::CommandComplete(body) => row_count = affected_rows(body.tag()?),
                Message::ReadyForQuery(_) => return Ok(row_count),
                _ => {}
            }
        }
    }

    /// Starts streaming from a replication slot. `timeout` limits each call of [`Connection::followed`].
    pub fn follow(&mut self, command: &str, timeout: Duration) -> Result<(), DatabaseError> {
        self.send(|out| frontend::query(command, out))?;
        loop {
            while !self.has_message()? {
                self.fill_buffer()?;
            }
            if self.receive_buffer.first() == Some(&COPY_BOTH) {
                let length =
                    Header::parse(&self.receive_buffer)?.map_or(0, |header| header.len() as usize + 1);
                self.receive_buffer.advance(length);
                self.stream.socket().set_read_timeout(Some(timeout))?;
                return Ok(());
            }
            if self.parse_buffered()?.is_some() {
                return Err(protocol_error("did not start streaming from the replication slot"));
            }
        }
    }

    /// Returns the next replication message, or `None` if none has arrived yet.
    #[inline]
    pub fn followed(&mut self) -> Result<Option<Bytes>, DatabaseError> {
        match self.take_copy_data() {
            Some(message) => Ok(Some(message)),
            None => self.receive_followed(),
        }
    }

    fn receive_followed(&mut self) -> Result<Option<Bytes>, DatabaseError> {
        if !self.has_message()? {
            match self.stream.read(&mut self.chunk) {
                Ok(0) => return Err(DatabaseError::lost(&ErrorKind::UnexpectedEof.into())),
                Ok(read) => self.receive_buffer.extend_from_slice(&self.chunk[..read]),
                Err(e)
                    if matches!(
                        e.kind(),
                        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
                    ) => {}
                Err(e) => return Err(e.into()),
            }
            if !self.has_message()? {
                return Ok(None);
            }
        }
        match self.parse_buffered()? {
            None => Ok(None),
            Some(Message::CopyData(data)) => Ok(Some(data.into_bytes())),
            Some(_) => {
                Err(DatabaseError::lost(&io::Error::other("the server closed the replication stream")))
            }
        }
    }

    /// Sends messages on the replication stream, such as status updates, in one write.
    pub fn send_stream_messages(&mut self, messages: &[Vec<u8>]) -> Result<(), DatabaseError> {
        self.send(|out| {
            for message in messages {
                frontend::CopyData::new(message.as_slice())?.write(out);
            }
            Ok(())
        })
    }

    /// Lets the connection outlive the cancellation of the task that opened it. Each task that uses the
    /// connection must then register the handle.
    pub fn detach_from_task(&mut self) -> Option<socket::AbortHandle> {
        self.abort_hook.take().map(|(handle, _)| handle)
    }
}

/// Sends a `CancelRequest` for the running statement of a session.
fn cancel_statement(server: SocketAddr, process_id: i32, secret_key: i32) -> Result<(), DatabaseError> {
    let mut socket = socket::connect(&server.ip().to_string(), server.port(), socket::CANCEL_TIMEOUT)?;
    let mut request = BytesMut::new();
    frontend::cancel_request(process_id, secret_key, &mut request);
    socket.write_all(&request)?;

    // The server closes the connection once it has signalled the session.
    match socket.read(&mut [0])? {
        0 => Ok(()),
        _ => Err(protocol_error("responded to a cancel request")),
    }
}

/// Parses the row count at the end of a command tag, such as `INSERT 0 5`, `DELETE 5` and `COPY 5`.
fn affected_rows(tag: &str) -> u64 {
    tag.rsplit(' ').next().and_then(|number| number.parse().ok()).unwrap_or_default()
}

fn upgrade_to_tls(
    mut socket: TcpStream,
    host: &str,
    address: &Address,
    mode: SslMode,
) -> Result<Stream, DatabaseError> {
    let mut request = BytesMut::new();
    frontend::ssl_request(&mut request);
    socket.write_all(&request)?;

    let mut response = [0];
    socket.read_exact(&mut response)?;
    if response != *b"S" {
        return match mode {
            SslMode::Prefer => Ok(Stream::Plain(socket)),
            _ => Err(DatabaseError::settings(
                "the server does not support TLS: set 'ssl = on' on the server, or connect with \
                 sslmode=disable",
            )),
        };
    }

    socket::upgrade_to_tls(socket, host, &address.tls.client_settings().map_err(DatabaseError::settings)?)
}
