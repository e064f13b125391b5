//! Quorum authentication: SASL DIGEST-MD5 or Kerberos between servers at the start of a connection, in the
//! packets of ZooKeeper's `QuorumAuth`.
//!
//! The connecting server authenticates if `quorum.auth.learnerRequireSasl` is set. The accepting server
//! responds, and requires authentication only if `quorum.auth.serverRequireSasl` is set. An ensemble can
//! therefore enable authentication in a rolling restart.

use std::io::{self, Read, Write};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_diagnostics::{Limit, warn};
use streamkeeper_kerberos::sasl::MAX_TOKEN_BYTES;
use streamkeeper_zk_client::jute::Write as _;
use streamkeeper_zk_client::kerberos::Kerberos;
use streamkeeper_zk_client::sasl::{SaslClient, Service};

use super::stream::Stream;
use crate::config::QuorumSasl;
use crate::sasl_exchange::SaslExchange;

/// The magic number of each authentication packet. No other message between servers starts with it.
const MAGIC: i64 = (0xa0db_cafe_cafe_1234_u64 as i64).wrapping_neg();
const IN_PROGRESS: i32 = 0;
const SUCCESS: i32 = 1;
const ERROR: i32 = -1;

/// Authenticates this server to its peer on `host`, if it has credentials.
pub(super) fn authenticate_to_peer(
    stream: &mut Stream,
    host: &str,
    sasl: Option<&QuorumSasl>,
) -> io::Result<()> {
    let Some((user, password)) = sasl.and_then(|sasl| sasl.login.as_ref()) else { return Ok(()) };
    if let Some(kerberos) = Kerberos::resolve(password) {
        return authenticate_with_kerberos(stream, host, &kerberos);
    }

    let mut client = SaslClient::of(Service::QUORUM, user, &password.0);
    send(stream, IN_PROGRESS, b"")?;
    let challenge = match receive(stream)? {
        (IN_PROGRESS, token) => token,
        _ => return Err(rejected_error(user)),
    };
    let response = client.respond(&challenge, &nonce()?).map_err(io::Error::other)?;
    send(stream, IN_PROGRESS, &response)?;
    match receive(stream)? {
        (SUCCESS, token) => client.finish(&token).map_err(io::Error::other),
        _ => Err(rejected_error(user)),
    }
}

fn authenticate_with_kerberos(stream: &mut Stream, host: &str, kerberos: &Kerberos) -> io::Result<()> {
    let (mut client, mut token) = kerberos.start_client(host)?;
    loop {
        send(stream, IN_PROGRESS, &token)?;
        match receive(stream)? {
            (IN_PROGRESS, challenge) => token = client.respond(&challenge)?,
            (SUCCESS, _) if client.is_complete() => return Ok(()),
            _ => {
                return Err(io::Error::other(format!(
                    "the server rejected {}: its JAAS section QuorumServer needs a keytab for \
                     quorum.auth.kerberos.servicePrincipal, and this principal must name a member's host",
                    kerberos.login
                )));
            }
        }
    }
}

fn rejected_error(user: &str) -> io::Error {
    io::Error::other(format!(
        "the server rejected the user `{user}`: its JAAS section QuorumServer needs user_{user} with \
         the password of this server's QuorumLearner"
    ))
}

/// Authenticates the connecting server. A failed or missing login is an error only if it is required.
pub(super) fn authenticate_peer(stream: &mut Stream, sasl: Option<&QuorumSasl>) -> io::Result<()> {
    let Some(sasl) = sasl else { return Ok(()) };
    let mut prefix = Vec::with_capacity(8);
    (&mut *stream).take(8).read_to_end(&mut prefix)?;
    if prefix != MAGIC.to_be_bytes() {
        stream.unread(&prefix);
        return match sasl.required {
            true => Err(io::Error::other(
                "the other server did not authenticate, which quorum.auth.serverRequireSasl=true \
                 requires: set quorum.auth.learnerRequireSasl=true there",
            )),
            false => Ok(()),
        };
    }

    stream.unread(&prefix);
    match run_server_exchange(stream, sasl) {
        Ok(user) => tracing::debug!(user, "another server authenticated"),
        Err(error) => {
            // Ignore a send error, because the authentication error is more informative.
            let _ = send(stream, ERROR, b"");
            if sasl.required {
                return Err(error);
            }
            warn!(
                Limit(Limit::ZooKeeperAccess),
                %error,
                "another server failed to authenticate; accepting it, since authentication is not required"
            );
        }
    }
    Ok(())
}

/// Runs the server side of the SASL exchange, and returns the authenticated user.
fn run_server_exchange(stream: &mut Stream, sasl: &QuorumSasl) -> io::Result<String> {
    let mut server = SaslExchange::default();
    let nonce = nonce()?;
    loop {
        let (_, token) = receive(stream)?;
        let reply = server.step(Service::QUORUM, &token, &sasl.users, || nonce.clone())?;
        let response = reply.token.unwrap_or_default();
        match reply.user {
            Some(user) => return send(stream, SUCCESS, &response).map(|()| user),
            None => send(stream, IN_PROGRESS, &response)?,
        }
    }
}

fn send(stream: &mut Stream, status: i32, token: &[u8]) -> io::Result<()> {
    let mut packet = Vec::with_capacity(16 + token.len());
    packet.long(MAGIC);
    packet.int(status);
    packet.buffer(Some(token));
    stream.write_all(&packet)
}

fn receive(stream: &mut Stream) -> io::Result<(i32, Vec<u8>)> {
    let mut header = [0; 16];
    stream.read_exact(&mut header)?;
    let [a, b, c, d, e, f, g, h, status @ .., i, j, k, l] = header;
    let magic = i64::from_be_bytes([a, b, c, d, e, f, g, h]);
    // An absent token has the length -1.
    let length = usize::try_from(i32::from_be_bytes([i, j, k, l])).unwrap_or(0);
    if magic != MAGIC || length > MAX_TOKEN_BYTES {
        return Err(io::Error::other(
            "the other server does not use SASL: set quorum.auth.enableSasl=true there",
        ));
    }
    let mut token = vec![0; length];
    stream.read_exact(&mut token)?;
    Ok((i32::from_be_bytes(status), token))
}

/// Generates an unpredictable nonce.
fn nonce() -> io::Result<String> {
    let mut bytes = [0; 32];
    SystemRandom::new()
        .fill(&mut bytes)
        .map_err(|_| io::Error::other("the system random number generator failed"))?;
    Ok(STANDARD.encode(bytes))
}
