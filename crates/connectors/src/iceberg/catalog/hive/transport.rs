//! A connection to one metastore server: TCP, optionally TLS, and optionally Thrift's SASL transport.

use std::io::{self, BufReader, ErrorKind, Write};
use std::sync::Arc;
use std::time::Duration;

use streamkeeper_kerberos::sasl::{self, MAX_TOKEN_BYTES, Target};
use streamkeeper_kerberos::settings::Settings;
use streamkeeper_net::stream::{self, Stream};

use super::settings::HiveSettings;
use super::thrift::{self, MAX_MESSAGE_BYTES, Reply, Struct};

/// Limits the connection attempt and each step of the handshake, so that a frozen server is skipped soon.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

const SASL_START: u8 = 1;
const SASL_OK: u8 = 2;
const SASL_COMPLETE: u8 = 5;

pub(super) struct Transport {
    stream: BufReader<Stream>,
    is_framed: bool,
}

impl Transport {
    /// Connects and authenticates. The server has responded when this returns.
    pub(super) fn open(host: &str, port: u16, settings: &HiveSettings) -> io::Result<Self> {
        let timeout = CONNECT_TIMEOUT.min(settings.request_timeout);
        let socket = stream::connect(&format!("{host}:{port}"), timeout)?;
        socket.set_read_timeout(Some(timeout))?;
        socket.set_write_timeout(Some(settings.request_timeout))?;
        let stream = match &settings.tls {
            Some(tls) => Stream::secure(socket, host, Arc::new(tls.config().map_err(invalid_settings)?))?,
            None => Stream::Plain(socket),
        };

        let mut transport = Self { stream: BufReader::new(stream), is_framed: settings.is_framed };
        match &settings.principal {
            Some(principal) => transport.authenticate(&principal.replace("_HOST", &host.to_lowercase()))?,
            None => transport.declare_user(&settings.user)?,
        }
        transport.stream.get_ref().socket().set_read_timeout(Some(settings.request_timeout))?;
        Ok(transport)
    }

    /// Calls a method. The connection must be discarded after an error.
    pub(super) fn call(&mut self, method: &str, arguments: &Struct) -> io::Result<Reply> {
        let message = thrift::encode_call(method, arguments);
        if !self.is_framed {
            self.send(&message)?;
            return thrift::read_reply(&mut self.stream);
        }

        self.send_frame(&[], &message)?;
        thrift::read_reply(&thrift::read_sized(&mut self.stream, MAX_MESSAGE_BYTES)?[..])
    }

    /// Names the user as which the server creates directories. As in Hive's client, the server may decline.
    fn declare_user(&mut self, user: &str) -> io::Result<()> {
        let groups: &[String] = &[];
        match self.call("set_ugi", &Struct::new().with(1, user).with(2, groups)) {
            Ok(_) => Ok(()),
            Err(error) => {
                let remedy = "if the server requires Kerberos or TLS, set 'hive-conf-dir'";
                Err(io::Error::new(error.kind(), format!("{}; {remedy}", describe(&error))))
            }
        }
    }

    fn authenticate(&mut self, principal: &str) -> io::Result<()> {
        let login = Settings::current().login()?.ok_or_else(|| {
            invalid_settings("Kerberos needs security.kerberos.login.keytab and .principal".to_owned())
        })?;
        let (mut client, token) = sasl::Client::start(&login, Target::Principal(principal))?;
        self.send_frame(&[SASL_START], b"GSSAPI")?;
        self.send_frame(&[SASL_OK], &token)?;

        while !client.is_complete() {
            let response = client.respond(&self.read_sasl_token(SASL_OK)?)?;
            let status = if client.is_complete() { SASL_COMPLETE } else { SASL_OK };
            self.send_frame(&[status], &response)?;
        }
        self.read_sasl_token(SASL_COMPLETE).map(drop)
    }

    fn read_sasl_token(&mut self, expected_status: u8) -> io::Result<Vec<u8>> {
        let [status] = thrift::read_array(&mut self.stream)?;
        let token = thrift::read_sized(&mut self.stream, MAX_TOKEN_BYTES as u64)?;
        if status != expected_status {
            let message = format!("Kerberos authentication failed: {}", String::from_utf8_lossy(&token));
            return Err(io::Error::new(ErrorKind::PermissionDenied, message));
        }
        Ok(token)
    }

    fn send_frame(&mut self, header: &[u8], payload: &[u8]) -> io::Result<()> {
        let mut frame = header.to_vec();
        thrift::push_sized(payload, &mut frame);
        self.send(&frame)
    }

    fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.stream.get_mut().write_all(bytes)?;
        self.stream.get_mut().flush()
    }
}

fn invalid_settings(message: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, message)
}

/// Describes an error, in place of the standard library's wording for short reads and timeouts.
pub(super) fn describe(error: &io::Error) -> String {
    if error.get_ref().is_some() {
        return error.to_string();
    }
    match error.kind() {
        ErrorKind::UnexpectedEof => "the server closed the connection".to_owned(),
        ErrorKind::WouldBlock | ErrorKind::TimedOut => "timed out waiting for the server".to_owned(),
        _ => error.to_string(),
    }
}
