//! A MySQL connection: executes statements and reads their result rows.
//!
//! A connection must be discarded after a [`DatabaseError`], because its protocol state is unknown.

use std::io;

use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_net::failure::ServiceId;
use streamkeeper_net::stream::Stream;

use super::packet::{MAX_EVENT_BYTES, PacketStream, Reader, unexpected};
use super::{Address, login};
use crate::{DatabaseError, TargetServerType, hosts, socket};
use streamkeeper_tls::client_settings::SslMode;

/// The client's capability flags: protocol 4.1, authentication plugins, transactions and multi-statements.
const CAPABILITIES: u32 = 1 | 4 | 0x200 | 0x2000 | 0x8000 | 0x1_0000 | 0x8_0000;
/// Status flag: the result of another statement follows.
const MORE_RESULTS: u64 = 8;
const WITH_DATABASE: u32 = 8;
const TLS: u32 = 0x800;
/// `utf8mb4_general_ci`.
const CHARACTERS: u8 = 45;

const QUIT: u8 = 1;
const QUERY: u8 = 3;
const DUMP: u8 = 0x12;
const DUMP_BY_GTIDS: u8 = 0x1e;

/// The type of columns that hold bits.
const BIT: u64 = 16;

/// An authenticated connection to a MySQL or MariaDB server.
pub struct Connection(PacketStream);

/// The server's initial handshake packet.
struct Greeting {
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
        message.until_zero();
        message.take(4)?;
        let mut nonce = message.take(8)?.to_vec();
        message.take(1)?;
        let low = message.number(2)?;
        message.take(3)?;
        let high = message.number(2)?;
        message.take(11)?;
        nonce.extend_from_slice(message.take(12)?);
        message.take(1)?;
        let plugin = String::from_utf8_lossy(message.until_zero()).into_owned();
        Some(Self { capabilities: (high << 16 | low) as u32, nonce, plugin })
    }
}

impl Connection {
    /// To the first of the hosts that answers and has the role.
    pub fn open(address: &Address, role: TargetServerType) -> Result<Self, DatabaseError> {
        let open = |host: &str, port: u16, mode| Self::open_at(host, port, address, mode);
        let credentials = (&address.user, &address.password, &address.database);
        let service =
            ServiceId::new((&address.hosts, credentials, &address.settings, address.trust.mode as u8));
        hosts::open_first(&address.hosts, service, (role, address.trust.mode), open, Self::is_read_only)
    }

    /// Whether it is a replica, or is to become one.
    fn is_read_only(&mut self) -> Result<bool, DatabaseError> {
        let mut is_read_only = false;
        // A number, or since MariaDB 12 a word.
        let query =
            "SELECT CAST(@@global.read_only AS CHAR) NOT IN ('0', 'OFF') OR @@global.innodb_read_only";
        self.run(query.as_bytes(), &mut |mut row| {
            is_read_only = matches!(row.next(), Some(Some(Value::Text(text))) if text != b"0");
            true
        })?;
        Ok(is_read_only)
    }

    /// With a failure comes whether it is one of TLS.
    fn open_at(
        host: &str,
        port: u16,
        address: &Address,
        mode: SslMode,
    ) -> Result<Self, (DatabaseError, bool)> {
        let lost = |e: io::Error| (DatabaseError::lost(&e), false);
        let other = |failure: DatabaseError| (failure, false);
        let socket = socket::connect(host, port, address.connect_timeout).map_err(lost)?;
        let mut wire = PacketStream::new(Stream::Plain(socket));
        let greeting = Greeting::read(wire.receive().map_err(other)?).ok_or_else(|| other(unexpected()))?;
        let database = if address.database.is_empty() { 0 } else { WITH_DATABASE };
        let mut capabilities = CAPABILITIES | database;
        if mode != SslMode::Disable && greeting.capabilities & TLS != 0 {
            capabilities |= TLS;
            wire.send(&[&head(capabilities)]).map_err(other)?;
            let secured = |stream| match stream {
                Stream::Plain(socket) => socket::secured(socket, host, &address.trust),
                Stream::Tls(_) => Ok(stream),
            };
            wire = wire.over(secured).map_err(|failure| (failure, true))?;
        } else if mode > SslMode::Prefer {
            return Err(other(DatabaseError::settings(
                "the server does not support TLS: set sslMode=DISABLED to connect without it",
            )));
        }
        let mut connection = Self(wire);
        connection.log_in(address, capabilities, greeting).map_err(other)?;
        connection.begin(address).map_err(other)?;
        // A statement may take its time.
        let socket = connection.0.stream().socket();
        socket
            .set_read_timeout(address.answer_timeout)
            .and_then(|()| socket.set_write_timeout(None))
            .map_err(lost)?;
        Ok(connection)
    }

    fn log_in(
        &mut self,
        address: &Address,
        capabilities: u32,
        greeting: Greeting,
    ) -> Result<(), DatabaseError> {
        let Greeting { mut nonce, mut plugin, .. } = greeting;
        let password = address.password.as_deref().unwrap_or_default();
        // The server asks again if it wants another plugin for this user.
        let first = login::proof(&plugin, password, &nonce).unwrap_or_default();
        let length = [first.len() as u8];
        let mut parts: Vec<&[u8]> = vec![address.user.as_bytes(), &[0], &length, &first];
        if !address.database.is_empty() {
            parts.extend([address.database.as_bytes(), &[0]]);
        }
        parts.extend([plugin.as_bytes(), &[0]]);
        self.0.send(&[&head(capabilities)[..], &parts.concat()])?;
        loop {
            match self.0.receive()? {
                [0, ..] => return Ok(()),
                // Another plugin.
                [0xfe, rest @ ..] if !rest.is_empty() => {
                    let mut rest = Reader(rest);
                    plugin = String::from_utf8_lossy(rest.until_zero()).into_owned();
                    nonce = rest.0.strip_suffix(&[0]).unwrap_or(rest.0).to_vec();
                    let answer = match login::proof(&plugin, password, &nonce) {
                        Some(proof) => proof,
                        None if plugin == login::CLEAR && self.0.stream().is_secret() => {
                            [password.as_bytes(), &[0]].concat()
                        }
                        None => {
                            let why = if plugin == login::CLEAR { "without TLS" } else { "here" };
                            return Err(DatabaseError::settings(format!(
                                "the server requires the authentication plugin '{plugin}', which is \
                                 not supported {why}"
                            )));
                        }
                    };
                    self.0.send(&[&answer])?;
                }
                // It knows the proof already.
                [1, 3] if plugin == login::CACHED => {}
                // It wants the password itself.
                [1, 4] if plugin == login::CACHED => {
                    self.tell_password(password, &nonce, address.takes_key)?
                }
                _ => return Err(unexpected()),
            }
        }
    }

    fn tell_password(&mut self, password: &str, nonce: &[u8], takes_key: bool) -> Result<(), DatabaseError> {
        if self.0.stream().is_secret() {
            return self.0.send(&[password.as_bytes(), &[0]]);
        }
        if !takes_key {
            return Err(DatabaseError::settings(
                "the server requires the full password, but the connection has no TLS: set \
                 sslMode=REQUIRED, or allowPublicKeyRetrieval=true to encrypt the password with the \
                 server's public key",
            ));
        }
        self.0.send(&[&[2]])?;
        let mut seed = [0; 20];
        SystemRandom::new()
            .fill(&mut seed)
            .map_err(|_| DatabaseError::settings("the system's random number generator failed"))?;
        let key = self.0.receive()?.strip_prefix(&[1]).ok_or_else(unexpected)?;
        let text = login::encrypted(password, nonce, key, seed).ok_or_else(unexpected)?;
        self.0.send(&[&text])
    }

    fn begin(&mut self, address: &Address) -> Result<(), DatabaseError> {
        // A row that does not fit is refused, as by the Java drivers. Whoever reads a table may rest for long, and a writer may have nothing to write.
        let usual = "NAMES utf8mb4, sql_mode = CONCAT(@@sql_mode, ',STRICT_TRANS_TABLES'), net_write_timeout = 2000000, wait_timeout = 2000000";
        let settings = address.settings.iter().fold(usual.to_owned(), |all, one| all + ", " + one);
        self.run(format!("SET {settings}").as_bytes(), &mut |_| true)
    }

    /// Runs statements without rows, separated by `;`, until one fails, and tells of each how many rows the server has counted, if it says so.
    pub fn run_all(
        &mut self,
        statements: &[u8],
        done: &mut dyn FnMut(Option<u64>),
    ) -> Result<(), DatabaseError> {
        self.0.command(QUERY, statements)?;
        loop {
            let mut message = Reader(self.0.receive()?);
            if message.number(1) != Some(0) {
                return Err(unexpected());
            }
            // Rows that have changed, and the last number that was given.
            let status = message.length().and_then(|_| message.length()).and_then(|_| message.number(2));
            let status = status.ok_or_else(unexpected)?;
            message.take(2);
            done(records(message));
            if status & MORE_RESULTS == 0 {
                return Ok(());
            }
        }
    }

    /// Runs a statement, and gives its rows as long as they are taken. If one is not, the connection is of no more use.
    pub fn run(
        &mut self,
        statement: &[u8],
        take: &mut dyn FnMut(Row<'_>) -> bool,
    ) -> Result<(), DatabaseError> {
        self.0.command(QUERY, statement)?;
        let columns = match self.0.receive()? {
            [0, ..] => return Ok(()),
            [0xfb, ..] => {
                return Err(DatabaseError::settings(
                    "the server requested a local file (LOAD DATA LOCAL), which is not supported",
                ));
            }
            message => Reader(message).length().ok_or_else(unexpected)?,
        };
        let mut bits = Vec::new();
        for _ in 0..columns {
            bits.push(kind(self.0.receive()?).ok_or_else(unexpected)? == BIT);
        }
        self.0.receive()?;
        loop {
            let message = self.0.receive()?;
            // An end is short; a row that begins so has a value of 16 MiB.
            if message[0] == 0xfe && message.len() < 9 {
                return Ok(());
            }
            if !take(Row { values: Reader(message), bits: &bits }) {
                return Ok(());
            }
        }
    }
}

/// The log, as a replica gets it. `replica` is an id that no other has: the server ends an earlier connection with the same.
impl Connection {
    /// Asks for all events from a place on. MariaDB begins at `@slave_connect_state` instead, if that is set.
    pub fn ask_for_log(&mut self, replica: u32, file: &str, offset: u32) -> Result<(), DatabaseError> {
        self.0.command(
            DUMP,
            &[&offset.to_le_bytes()[..], &[0; 2], &replica.to_le_bytes(), file.as_bytes()].concat(),
        )
    }

    /// Asks MySQL for all transactions but those of a set.
    pub fn ask_for_log_without(&mut self, replica: u32, gtids: &[u8]) -> Result<(), DatabaseError> {
        let (flags, no_file, length) = (4u16.to_le_bytes(), [0; 4], (gtids.len() as u32).to_le_bytes());
        let request = [&flags[..], &replica.to_le_bytes(), &no_file, &4u64.to_le_bytes(), &length, gtids];
        self.0.command(DUMP_BY_GTIDS, &request.concat())
    }

    /// Waits for the next event.
    pub fn event(&mut self) -> Result<&[u8], DatabaseError> {
        match self.0.receive_up_to(MAX_EVENT_BYTES)? {
            [0, event @ ..] => Ok(event),
            // The server shuts down.
            _ => Err(DatabaseError::lost(&io::ErrorKind::UnexpectedEof.into())),
        }
    }

    /// Whether another event has begun to come.
    pub fn has_more(&self) -> bool {
        self.0.has_more()
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Without a word the server counts it as a failure. It may be gone itself.
        let _ = self.0.command(QUIT, &[]);
    }
}

/// The first number of what is said of an INSERT with several rows: `Records: 3  Duplicates: 1  Warnings: 0`, in the server's language.
fn records(message: Reader<'_>) -> Option<u64> {
    let mut text = message;
    let text = text.text().unwrap_or(message.0);
    let digits =
        text.iter().skip_while(|byte| !byte.is_ascii_digit()).take_while(|byte| byte.is_ascii_digit());
    digits.map(|digit| u64::from(digit - b'0')).reduce(|number, digit| number * 10 + digit)
}

/// How an answer to the greeting begins.
fn head(capabilities: u32) -> [u8; 32] {
    let mut head = [0; 32];
    head[..4].copy_from_slice(&capabilities.to_le_bytes());
    head[4..8].copy_from_slice(&(1u32 << 30).to_le_bytes());
    head[8] = CHARACTERS;
    head
}

/// A column's type.
fn kind(definition: &[u8]) -> Option<u64> {
    let mut definition = Reader(definition);
    // Where it comes from, and its names.
    for _ in 0..6 {
        definition.text()?;
    }
    definition.take(7)?;
    definition.number(1)
}

/// The values of a row.
pub struct Row<'a> {
    values: Reader<'a>,
    bits: &'a [bool],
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
        let (is_bits, rest) = self.bits.split_first()?;
        self.bits = rest;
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
    fn the_number_of_rows_is_read_in_every_language() {
        assert_eq!(records(Reader(b"\x29Records: 12  Duplicates: 1  Warnings: 0...")), Some(12));
        assert_eq!(records(Reader("Datensätze: 7  Duplikate: 0".as_bytes())), Some(7));
        assert_eq!(records(Reader(b"")), None);
    }
}
