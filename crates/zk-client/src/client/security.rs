//! Client-side connection security: TLS, and SASL authentication with DIGEST-MD5 or Kerberos.

use std::io::{self, ErrorKind};
use std::net::TcpStream;
use std::sync::Arc;

use ring::rand::{SecureRandom, SystemRandom};
use rustls::pki_types::ServerName;
use rustls::{CertificateError, ClientConfig};
use streamkeeper_kerberos::sasl::Client as GssapiClient;
use streamkeeper_net::stream::Stream;
use streamkeeper_tls::reload::Reloadable;
use streamkeeper_tls::{Secret, SettingNames, Settings as TlsSettings};

use super::{Error, Result};
use crate::config::ClientSettings;
use crate::jute::{Reader, Write};
use crate::kerberos::Kerberos;
use crate::proto::numbers::op;
use crate::proto::{Code, ReplyHeader, Request};
use crate::sasl::SaslClient;

/// The error for a TLS handshake with a plaintext port, which closes the connection or sends an invalid
/// response.
const PLAINTEXT_PORT_ERROR: &str = "this port does not use TLS: connect to the TLS port (secureClientPort), or set \
 zookeeper.client.secure=false";

const KERBEROS_REJECTION: &str = "the server did not accept the Kerberos ticket: its JAAS section Server needs a \
 keytab with the current keys of its principal";

/// The names of a client's TLS settings, which are written with their full prefix.
const CLIENT_SIDE_NAMES: SettingNames = SettingNames {
    key_store: "zookeeper.ssl.keyStore.location",
    trust_store: "zookeeper.ssl.trustStore.location",
    revoked: "zookeeper.ssl.crl.location",
    protocols: "zookeeper.ssl.enabledProtocols",
    cipher_suites: "zookeeper.ssl.ciphersuites",
    client_auth: "",
    any_host: "zookeeper.ssl.hostnameVerification=false",
};

/// The TLS and SASL settings for connections to servers.
#[derive(Debug, Clone, Default)]
pub struct Security {
    /// The TLS configuration, or `None` for plaintext connections.
    pub tls: Option<Tls>,
    /// The SASL credentials, or `None` to skip SASL authentication.
    pub sasl: Option<Login>,
}

impl Security {
    /// Builds the security configuration from client settings.
    ///
    /// # Errors
    /// When TLS is enabled, and a file or a setting is invalid.
    pub fn of(settings: &ClientSettings) -> std::result::Result<Security, streamkeeper_tls::Error> {
        let tls = settings.secure.then(|| Tls::new(&settings.tls)).transpose()?;
        let sasl = settings.login.clone().map(|(user, password)| Login { user, password });
        Ok(Security { tls, sasl })
    }

    /// Whether connections use neither TLS nor SASL.
    pub fn is_none(&self) -> bool {
        self.tls.is_none() && self.sasl.is_none()
    }
}

/// The credentials for SASL DIGEST-MD5, or an opaque reference to a Kerberos login from [`ClientSettings`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    /// The user.
    pub user: String,
    /// The password, which is redacted in logs.
    pub password: Secret,
}

/// The client's TLS configuration for new connections. Its files are reloaded when they change.
#[derive(Debug, Clone)]
pub struct Tls(Arc<Reloadable<Arc<ClientConfig>>>);

impl Tls {
    /// Loads the keys and certificates that `settings` names.
    ///
    /// # Errors
    /// When a file or a setting is invalid.
    pub fn new(settings: &TlsSettings) -> std::result::Result<Tls, streamkeeper_tls::Error> {
        let files = settings.files();
        let settings = settings.clone();
        let read = move || tls_config(&settings);
        Ok(Tls(Arc::new(Reloadable::new("TLS with ZooKeeper", files, read)?)))
    }

    /// The configuration for a new connection.
    pub fn current(&self) -> Arc<ClientConfig> {
        self.0.current()
    }

    /// Performs the TLS handshake with the server at `host:port`. The socket's timeouts apply.
    ///
    /// # Errors
    /// When the handshake fails. The error names the cause and the setting to change.
    pub fn begin(&self, socket: TcpStream, server: &str) -> io::Result<Stream> {
        Stream::secure(socket, host(server), self.current()).map_err(|error| explained(without_tls(error)))
    }
}

/// Builds a rustls client configuration from ZooKeeper's client settings.
pub fn tls_config(settings: &TlsSettings) -> std::result::Result<Arc<ClientConfig>, streamkeeper_tls::Error> {
    streamkeeper_tls::client(CLIENT_SIDE_NAMES, settings)
}

/// The host of `host:port`, without brackets.
fn host(server: &str) -> &str {
    let host = server.rsplit_once(':').map_or(server, |(host, _)| host);
    host.trim_matches(['[', ']'])
}

/// The name that the certificate of the server at `host:port` must have.
///
/// # Errors
/// When the host is neither a valid DNS name nor an IP address.
pub fn server_name(server: &str) -> io::Result<ServerName<'static>> {
    let invalid = |error| io::Error::new(ErrorKind::InvalidInput, format!("{server}: {error}"));
    ServerName::try_from(host(server).to_owned()).map_err(invalid)
}

/// Explains an I/O error during the handshake. A closed connection indicates a plaintext port.
pub fn without_tls(error: io::Error) -> io::Error {
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset => {
            io::Error::new(error.kind(), PLAINTEXT_PORT_ERROR)
        }
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            io::Error::new(ErrorKind::TimedOut, "the TLS handshake timed out")
        }
        _ => error,
    }
}

/// Adds the likely cause and remedy to a TLS error.
pub fn explained(error: io::Error) -> io::Error {
    let text = match error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::InvalidMessage(_)) => PLAINTEXT_PORT_ERROR.to_owned(),
        Some(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)) => {
            "the server's certificate is not signed by a CA in zookeeper.ssl.trustStore.location".to_owned()
        }
        Some(rustls::Error::AlertReceived(alert)) => format!(
            "the server rejected the TLS handshake ({alert:?}); usually it requires a client \
             certificate from a different CA (zookeeper.ssl.keyStore.location)"
        ),
        Some(rustls::Error::General(text)) => text.clone(),
        Some(other) => other.to_string(),
        None => return error,
    };
    io::Error::new(error.kind(), text)
}

/// One SASL authentication exchange, which computes the next request from each response. No other request may
/// be in flight.
pub struct Exchange {
    user: String,
    mechanism: Mechanism,
    responses_received: i32,
}

enum Mechanism {
    DigestMd5(SaslClient),
    Gssapi(GssapiClient),
}

impl Exchange {
    /// Starts an exchange with the server at `host:port`, and returns it with the first frame to send.
    /// Kerberos may block on the KDC.
    ///
    /// # Errors
    /// [`Error::Login`], if there is no Kerberos ticket for the server.
    pub fn begin(login: &Login, server: &str) -> Result<(Self, Vec<u8>)> {
        let Some(kerberos) = Kerberos::resolve(&login.password) else { return Ok(Self::digest_md5(login)) };
        let (client, token) = kerberos
            .start_client(host(server))
            .map_err(|error| Error::Login { user: login.user.clone(), problem: error.to_string() })?;
        Ok((Self::new(login, Mechanism::Gssapi(client)), sasl_frame(1, &token)))
    }

    fn digest_md5(login: &Login) -> (Self, Vec<u8>) {
        let client = SaslClient::new(&login.user, &login.password.0);
        (Self::new(login, Mechanism::DigestMd5(client)), sasl_frame(1, b""))
    }

    fn new(login: &Login, mechanism: Mechanism) -> Self {
        Self { user: login.user.clone(), mechanism, responses_received: 0 }
    }

    /// Handles a response. Returns the next frame to send, or `None` once both sides are authenticated.
    ///
    /// # Errors
    /// [`Error::Login`], if authentication fails.
    pub fn answer(&mut self, answer: &[u8]) -> Result<Option<Vec<u8>>> {
        let mut reader = Reader::new(answer);
        let header = ReplyHeader::read(&mut reader)?;
        let auth_error = |problem: String| Error::Login { user: self.user.clone(), problem };
        if header.err != 0 {
            return Err(auth_error(match Code::from_int(header.err) {
                Some(Code::AuthFailed | Code::SessionClosedRequireSaslAuth) => match self.mechanism {
                    Mechanism::DigestMd5(_) => "the user is unknown, or the password is wrong".to_owned(),
                    Mechanism::Gssapi(_) => KERBEROS_REJECTION.to_owned(),
                },
                _ => format!("error {}", header.err),
            }));
        }

        let token = reader.buffer()?.unwrap_or_default();
        self.responses_received += 1;
        let client = match &mut self.mechanism {
            Mechanism::DigestMd5(client) => client,
            Mechanism::Gssapi(client) if client.is_complete() => return Ok(None),
            Mechanism::Gssapi(_) if token.is_empty() => {
                return Err(auth_error(KERBEROS_REJECTION.to_owned()));
            }
            Mechanism::Gssapi(client) => {
                let response = client.respond(token).map_err(|error| {
                    auth_error(format!("the server's response is not valid for Kerberos: {error}"))
                })?;
                return Ok(Some(sasl_frame(self.responses_received + 1, &response)));
            }
        };
        if token.is_empty() {
            return Err(auth_error("the server has no SASL DIGEST-MD5 users".to_owned()));
        }

        let from_sasl_error = |error: crate::sasl::SaslError| auth_error(error.to_string());
        if self.responses_received > 1 {
            return client.finish(token).map(|()| None).map_err(from_sasl_error);
        }

        let mut random = [0; 16];
        SystemRandom::new()
            .fill(&mut random)
            .map_err(|_| io::Error::other("the system random number generator failed"))?;
        let nonce = hex::encode(random);
        let response = client.respond(token, &nonce).map_err(from_sasl_error)?;
        Ok(Some(sasl_frame(2, &response)))
    }
}

fn sasl_frame(xid: i32, token: &[u8]) -> Vec<u8> {
    let mut frame = Vec::with_capacity(token.len() + 12);
    frame.int(xid);
    frame.int(op::SASL);
    Request::Sasl { token }.write(&mut frame);
    frame
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;
    use std::time::Duration;

    use super::super::Wire;
    use super::*;

    #[test]
    fn tls_handshake_error_distinguishes_a_plaintext_port_from_a_timeout() {
        let tls = Tls::new(&TlsSettings::default()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap().to_string();
        let fail = |timeout| Wire::connect_by(&server, timeout, Some(&tls)).unwrap_err().to_string();
        assert_eq!(fail(Duration::from_millis(50)), "the TLS handshake timed out");
        let closing = std::thread::spawn(move || {
            // Accept twice, because the connection that timed out is still in the accept queue.
            for _ in 0..2 {
                drop(listener.accept().unwrap());
            }
        });
        assert_eq!(fail(Duration::from_secs(60)), PLAINTEXT_PORT_ERROR);
        closing.join().unwrap();
    }

    #[test]
    fn server_name_omits_port_and_brackets() {
        for (server, name) in [("zk1:2182", "zk1"), ("[::1]:2182", "::1"), ("10.0.0.1:1", "10.0.0.1")] {
            assert_eq!(server_name(server).unwrap().to_str(), name);
        }
        assert!(server_name("a b:1").is_err());
    }
}
