//! A MySQL connection: executes statements and reads their result rows.
//!
//! A connection must be discarded after a [`DatabaseError`], because its protocol state is unknown.

use std::io;

use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_net::failure::ServiceId;
use streamkeeper_net::stream::Stream;

use super::packet::{MAX_EVENT_BYTES, PacketStream, Reader, protocol_error};
use super::{Address, login};
use crate::failure::current_password;
use crate::{DatabaseError, TargetServerType, hosts, socket};
use streamkeeper_tls::client_settings::SslMode;

/// The client's capability flags: protocol 4.1, authentication plugins, transactions and multi-statements.
const CAPABILITIES: u32 = 1 | 4 | 0x200 | 0x2000 | 0x8000 | 0x1_0000 | 0x8_0000;
/// Status flag: the result of another statement follows.
const MORE_RESULTS: u64 = 8;
const CLIENT_CONNECT_WITH_DB: u32 = 8;
const CLIENT_SSL: u32 = 0x800;
/// The collation id of `utf8mb4_general_ci`.
const COLLATION_ID: u8 = 45;

const COM_QUIT: u8 = 1;
const COM_QUERY: u8 = 3;
const COM_BINLOG_DUMP: u8 = 0x12;
const COM_BINLOG_DUMP_GTID: u8 = 0x1e;

/// The type code of `BIT` columns.
const TYPE_BIT: u64 = 16;

/// The session variables with which a server stores every row that another server can hold: an `AUTO_INCREMENT`
/// value of 0, a date such as `0000-00-00` or `2024-02-30`, and a child row that arrives before its parent.
pub const REPLICA_SETTINGS: &str = "foreign_key_checks = 0, \
    sql_mode = 'STRICT_ALL_TABLES,NO_AUTO_VALUE_ON_ZERO,ALLOW_INVALID_DATES,NO_ENGINE_SUBSTITUTION'";

/// An authenticated connection to a MySQL or MariaDB server.
pub struct Connection(PacketStream);

/// The server's initial handshake packet.
struct Greeting {
    connection_id: u64,
    capabilities: u32,
    nonce: Vec<u8>,
    plugin: String,
}

impl Greeting {
    fn read(message: &[u8]) -> Option<Self> {
        let mut message = Reader(message);
        if message.number(1)? != 10 {
            return None;
        }

        // Skip the server version, then read the connection id, the nonce's first part and a filler byte.
        message.null_terminated();
        let connection_id = message.number(4)?;
        let mut nonce = message.take(8)?.to_vec();
        message.take(1)?;

        // Skip the character set and the status flags between the two halves of the capabilities.
        let low = message.number(2)?;
        message.take(3)?;
        let high = message.number(2)?;
        message.take(11)?;

        nonce.extend_from_slice(message.take(12)?);
        message.take(1)?;
        let plugin = String::from_utf8_lossy(message.null_terminated()).into_owned();
        Some(Self { connection_id, capabilities: (high << 16 | low) as u32, nonce, plugin })
    }
}

impl Connection {
    /// Connects to the first reachable host that has `role`.
    pub fn open(address: &Address, role: TargetServerType) -> Result<Self, DatabaseError> {
        let open = |host: &str, port: u16, mode| Self::open_host(host, port, address, mode);
        let credentials = (&address.user, &address.password, &address.database);
        let service =
            ServiceId::new((&address.hosts, credentials, &address.settings, address.trust.mode as u8));
        hosts::open_first(&address.hosts, service, (role, address.trust.mode), open, Self::is_read_only)
    }

    /// Whether the server is read-only: a replica, or about to become one.
    fn is_read_only(&mut self) -> Result<bool, DatabaseError> {
        let mut is_read_only = false;
        // Compare `read_only` as text, because it is a number, or a keyword since MariaDB 12.
        let query =
            "SELECT CAST(@@global.read_only AS CHAR) NOT IN ('0', 'OFF') OR @@global.innodb_read_only";
        self.run(query.as_bytes(), &mut |mut row| {
            is_read_only = matches!(row.next(), Some(Some(Value::Text(text))) if text != b"0");
            true
        })?;
        Ok(is_read_only)
    }

    /// Connects to one host. An error carries a flag that is true for a TLS failure.
    fn open_host(
        host: &str,
        port: u16,
        address: &Address,
        mode: SslMode,
    ) -> Result<Self, (DatabaseError, bool)> {
        let lost = |e: io::Error| (DatabaseError::lost(&e), false);
        let non_tls_error = |failure: DatabaseError| (failure, false);
        let socket = socket::connect(host, port, address.connect_timeout).map_err(lost)?;
        let mut wire = PacketStream::new(Stream::Plain(socket));
        let greeting = Greeting::read(wire.receive().map_err(non_tls_error)?)
            .ok_or_else(|| non_tls_error(protocol_error()))?;

        let database = if address.database.is_empty() { 0 } else { CLIENT_CONNECT_WITH_DB };
        let mut capabilities = CAPABILITIES | database;
        if mode != SslMode::Disable && greeting.capabilities & CLIENT_SSL != 0 {
            capabilities |= CLIENT_SSL;
            wire.send(&[&handshake_header(capabilities)]).map_err(non_tls_error)?;
            let upgrade_to_tls = |stream| match stream {
                Stream::Plain(socket) => socket::upgrade_to_tls(socket, host, &address.trust),
                Stream::Tls(_) => Ok(stream),
            };
            wire = wire.wrap_stream(upgrade_to_tls).map_err(|failure| (failure, true))?;
        } else if mode > SslMode::Prefer {
            return Err(non_tls_error(DatabaseError::settings(
                "the server does not support TLS: set sslMode=DISABLED to connect without it",
            )));
        }

        let kill = Self::killer(host, port, address, mode, greeting.connection_id);
        wire.abort_hook = socket::abort_on_cancellation(wire.stream().socket(), kill).map_err(lost)?;

        let mut connection = Self(wire);
        connection.authenticate(address, capabilities, greeting).map_err(non_tls_error)?;
        connection.init_session(address).map_err(non_tls_error)?;
        // Replace the connect timeout, because statements can run for a long time.
        let socket = connection.0.stream().socket();
        socket
            .set_read_timeout(address.answer_timeout)
            .and_then(|()| socket.set_write_timeout(None))
            .map_err(lost)?;
        Ok(connection)
    }

    /// Returns a function that kills the running statement of a connection from a second one.
    fn killer(
        host: &str,
        port: u16,
        address: &Address,
        mode: SslMode,
        connection_id: u64,
    ) -> impl Fn() -> Result<(), DatabaseError> + Send + Sync + use<> {
        let host = host.to_owned();
        let mut address = address.clone();
        address.connect_timeout = socket::CANCEL_TIMEOUT;
        address.answer_timeout = Some(socket::CANCEL_TIMEOUT);
        move || {
            let mut second = Self::open_host(&host, port, &address, mode).map_err(|(error, _)| error)?;
            second.run(format!("KILL QUERY {connection_id}").as_bytes(), &mut |_| true)
        }
    }

    fn authenticate(
        &mut self,
        address: &Address,
        capabilities: u32,
        greeting: Greeting,
    ) -> Result<(), DatabaseError> {
        let Greeting { mut nonce, mut plugin, .. } = greeting;
        let password = current_password(address.password.as_deref())?;
        let password = password.as_deref().unwrap_or_default();

        // Respond with the greeting's plugin. If this user needs another plugin, the server requests a
        // switch.
        let initial_response = login::auth_response(&plugin, password, &nonce).unwrap_or_default();
        let length = [initial_response.len() as u8];
        let mut parts: Vec<&[u8]> = vec![address.user.as_bytes(), &[0], &length, &initial_response];
        if !address.database.is_empty() {
            parts.extend([address.database.as_bytes(), &[0]]);
        }
        parts.extend([plugin.as_bytes(), &[0]]);
        self.0.send(&[&handshake_header(capabilities)[..], &parts.concat()])?;

        loop {
            match self.0.receive()? {
                [0, ..] => return Ok(()),
                // `AuthSwitchRequest`: the server requires another plugin.
                [0xfe, rest @ ..] if !rest.is_empty() => {
                    let mut rest = Reader(rest);
                    plugin = String::from_utf8_lossy(rest.null_terminated()).into_owned();
                    nonce = rest.0.strip_suffix(&[0]).unwrap_or(rest.0).to_vec();
                    let response = match login::auth_response(&plugin, password, &nonce) {
                        Some(proof) => proof,
                        None if plugin == login::CLEAR_PASSWORD && self.0.stream().is_secret() => {
                            [password.as_bytes(), &[0]].concat()
                        }
                        None => {
                            let why = if plugin == login::CLEAR_PASSWORD { "without TLS" } else { "here" };
                            return Err(DatabaseError::settings(format!(
                                "the server requires the authentication plugin '{plugin}', which is \
                                 not supported {why}"
                            )));
                        }
                    };
                    self.0.send(&[&response])?;
                }
                // Fast authentication has succeeded with the server's cached hash.
                [1, 3] if plugin == login::CACHING_SHA2_PASSWORD => {}
                // The server requires full authentication with the password.
                [1, 4] if plugin == login::CACHING_SHA2_PASSWORD => {
                    self.send_full_password(password, &nonce, address.takes_key)?
                }
                _ => return Err(protocol_error()),
            }
        }
    }

    fn send_full_password(
        &mut self,
        password: &str,
        nonce: &[u8],
        allow_public_key_retrieval: bool,
    ) -> Result<(), DatabaseError> {
        if self.0.stream().is_secret() {
            return self.0.send(&[password.as_bytes(), &[0]]);
        }
        if !allow_public_key_retrieval {
            return Err(DatabaseError::settings(
                "the server requires the full password, but the connection has no TLS: set \
                 sslMode=REQUIRED, or allowPublicKeyRetrieval=true to encrypt the password with the \
                 server's public key",
            ));
        }

        // Request the server's public key.
        self.0.send(&[&[2]])?;
        let mut seed = [0; 20];
        SystemRandom::new()
            .fill(&mut seed)
            .map_err(|_| DatabaseError::settings("the system's random number generator failed"))?;
        let key = self.0.receive()?.strip_prefix(&[1]).ok_or_else(protocol_error)?;
        let ciphertext = login::encrypt_password(password, nonce, key, seed).ok_or_else(protocol_error)?;
        self.0.send(&[&ciphertext])
    }

    fn init_session(&mut self, address: &Address) -> Result<(), DatabaseError> {
        // Enable strict mode to reject values that do not fit, as the JDBC drivers do. Set long timeouts,
        // because a reader can pause and a writer can be idle.
        // Disable the server's defaults that would alter values or cut results. One of them makes '' NULL.
        let defaults = "NAMES utf8mb4, sql_mode = CONCAT(REPLACE(REPLACE(@@sql_mode, \
                        'PAD_CHAR_TO_FULL_LENGTH', 'STRICT_TRANS_TABLES'), 'EMPTY_STRING_IS_NULL', 'STRICT_TRANS_TABLES'), \
                        ',STRICT_TRANS_TABLES'), sql_select_limit = 18446744073709551615, autocommit = 1, \
                        net_write_timeout = 2000000, wait_timeout = 2000000";
        let settings =
            address.settings.iter().fold(defaults.to_owned(), |list, setting| list + ", " + setting);
        self.run(format!("SET {settings}").as_bytes(), &mut |_| true)
    }

    /// Runs `;`-separated statements that return no rows, until one fails. Calls `done` for each with the
    /// server's record count, if it reports one.
    pub fn run_all(
        &mut self,
        statements: &[u8],
        done: &mut dyn FnMut(Option<u64>),
    ) -> Result<(), DatabaseError> {
        self.0.send_command(COM_QUERY, statements)?;
        loop {
            let mut message = Reader(self.0.receive()?);
            if message.number(1) != Some(0) {
                return Err(protocol_error());
            }
            // Skip the affected row count and the last insert id.
            let status = message.length().and_then(|_| message.length()).and_then(|_| message.number(2));
            let status = status.ok_or_else(protocol_error)?;
            message.take(2);
            done(record_count(message));
            if status & MORE_RESULTS == 0 {
                return Ok(());
            }
        }
    }

    /// Runs a statement, and returns its rows as text.
    pub fn query(&mut self, statement: &str) -> Result<Vec<Vec<Option<String>>>, DatabaseError> {
        let text = |value: Value<'_>| match value {
            Value::Text(text) => String::from_utf8_lossy(text).into_owned(),
            Value::Bits(number) => number.to_string(),
        };
        let mut rows = Vec::new();
        self.run(statement.as_bytes(), &mut |row| {
            rows.push(row.map(|value| value.map(text)).collect());
            true
        })?;
        Ok(rows)
    }

    /// Runs a statement, and passes each row to `on_row`. If `on_row` returns false, reading stops and the
    /// connection must be discarded.
    pub fn run(
        &mut self,
        statement: &[u8],
        on_row: &mut dyn FnMut(Row<'_>) -> bool,
    ) -> Result<(), DatabaseError> {
        self.0.send_command(COM_QUERY, statement)?;
        let column_count = match self.0.receive()? {
            [0, ..] => return Ok(()),
            [0xfb, ..] => {
                return Err(DatabaseError::settings(
                    "the server requested a local file (LOAD DATA LOCAL), which is not supported",
                ));
            }
            message => Reader(message).length().ok_or_else(protocol_error)?,
        };

        let mut is_bit_column = Vec::new();
        for _ in 0..column_count {
            is_bit_column.push(column_type(self.0.receive()?).ok_or_else(protocol_error)? == TYPE_BIT);
        }
        self.0.receive()?;

        loop {
            let message = self.0.receive()?;
            // Recognize the EOF packet by its short length: a row starts with 0xfe only if its first value
            // has at least 16 MiB.
            if message[0] == 0xfe && message.len() < 9 {
                return Ok(());
            }
            if !on_row(Row { values: Reader(message), is_bit_column: &is_bit_column }) {
                return Ok(());
            }
        }
    }

    /// Lets the connection outlive the cancellation of the task that opened it. Each task that uses the
    /// connection must then register the handle.
    pub fn detach_from_task(&mut self) -> Option<socket::AbortHandle> {
        self.0.abort_hook.take().map(|(handle, _)| handle)
    }
}

/// Binlog streaming. `replica` must be a unique server id, because the server closes an earlier connection
/// with the same id.
impl Connection {
    /// Requests the binlog from a file position. MariaDB starts at `@slave_connect_state` instead, if that is
    /// set.
    pub fn ask_for_log(&mut self, replica: u32, file: &str, offset: u32) -> Result<(), DatabaseError> {
        self.0.send_command(
            COM_BINLOG_DUMP,
            &[&offset.to_le_bytes()[..], &[0; 2], &replica.to_le_bytes(), file.as_bytes()].concat(),
        )
    }

    /// Requests all transactions that are not in this GTID set. MySQL only.
    pub fn ask_for_log_without(&mut self, replica: u32, gtids: &[u8]) -> Result<(), DatabaseError> {
        let flags = 4u16.to_le_bytes();
        let no_file = [0; 4];
        let length = (gtids.len() as u32).to_le_bytes();
        let request = [&flags[..], &replica.to_le_bytes(), &no_file, &4u64.to_le_bytes(), &length, gtids];
        self.0.send_command(COM_BINLOG_DUMP_GTID, &request.concat())
    }

    /// Waits for the next binlog event.
    pub fn event(&mut self) -> Result<&[u8], DatabaseError> {
        match self.0.receive_up_to(MAX_EVENT_BYTES)? {
            [0, event @ ..] => Ok(event),
            // Report the end of the stream as a lost connection: the server ends it when it shuts down.
            _ => Err(DatabaseError::lost(&io::ErrorKind::UnexpectedEof.into())),
        }
    }

    /// Whether the start of another event is already buffered.
    pub fn has_more(&self) -> bool {
        self.0.has_more()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Send `COM_QUIT`, or the server counts an aborted connection. Ignore errors: the server may be gone.
        let _ = self.0.send_command(COM_QUIT, &[]);
    }
}

/// Parses the first number in a multi-row INSERT's localized info message: `Records: 3 Duplicates: 1
/// Warnings: 0`.
fn record_count(message: Reader<'_>) -> Option<u64> {
    let mut text = message;
    let text = text.text().unwrap_or(message.0);
    let digits =
        text.iter().skip_while(|byte| !byte.is_ascii_digit()).take_while(|byte| byte.is_ascii_digit());
    digits.map(|digit| u64::from(digit - b'0')).reduce(|number, digit| number * 10 + digit)
}

/// The fixed-size header of the handshake response.
fn handshake_header(capabilities: u32) -> [u8; 32] {
    let mut head = [0; 32];
    head[..4].copy_from_slice(&capabilities.to_le_bytes());
    head[4..8].copy_from_slice(&(1u32 << 30).to_le_bytes());
    head[8] = COLLATION_ID;
    head
}

/// Reads the type from a column definition.
fn column_type(definition: &[u8]) -> Option<u64> {
    let mut definition = Reader(definition);
    // Skip the catalog, the schema, and the table and column names with their aliases.
    for _ in 0..6 {
        definition.text()?;
    }
    definition.take(7)?;
    definition.number(1)
}

/// The values of a row.
pub struct Row<'a> {
    values: Reader<'a>,
    is_bit_column: &'a [bool],
}

/// A value that is not NULL.
pub enum Value<'a> {
    /// A value in its text form.
    Text(&'a [u8]),
    /// A `BIT` value.
    Bits(u64),
}

impl<'a> Iterator for Row<'a> {
    type Item = Option<Value<'a>>;

    fn next(&mut self) -> Option<Self::Item> {
        let (is_bits, rest) = self.is_bit_column.split_first()?;
        self.is_bit_column = rest;
        if self.values.0.first() == Some(&0xfb) {
            self.values.take(1)?;
            return Some(None);
        }
        let text = self.values.text()?;
        Some(Some(match is_bits {
            true => Value::Bits(text.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))),
            false => Value::Text(text),
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_count_is_parsed_from_localized_messages() {
        assert_eq!(record_count(Reader(b"\x29Records: 12  Duplicates: 1  Warnings: 0...")), Some(12));
        assert_eq!(record_count(Reader("Datensätze: 7  Duplikate: 0".as_bytes())), Some(7));
        assert_eq!(record_count(Reader(b"")), None);
    }
}
