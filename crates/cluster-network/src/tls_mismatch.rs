//! Diagnoses mismatched TLS settings between two processes, and logs the remedy on both sides.
//!
//! The warnings are deduplicated and rate-limited, because the connecting side retries constantly, and anyone
//! can connect.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::{AlertDescription, CertificateError, Error as TlsError};
use streamkeeper_diagnostics::warn;

/// The same warning is not repeated within this time.
const SUPPRESSION_WINDOW: Duration = Duration::from_secs(600);

/// Maximum number of distinct warnings within [`SUPPRESSION_WINDOW`].
const MAX_WARNINGS: usize = 32;

/// The content type of a TLS handshake record.
const HANDSHAKE_RECORD_TYPE: u8 = 22;

/// The TLS alert (`protocol_version`) that a process without TLS sends to a TLS client. A client without TLS
/// sees it as an invalid response.
pub const PROTOCOL_VERSION_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 70];

/// The side of a connection that uses TLS: this process or its peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsSide {
    /// This process uses TLS, and the peer does not.
    Here,
    /// The peer uses TLS, and this process does not.
    There,
}

/// Detects from a connection's first byte that only one side uses TLS. `has_tls` is this process's setting.
pub fn other_settings(first_byte: u8, has_tls: bool) -> Option<TlsSide> {
    match (first_byte == HANDSHAKE_RECORD_TYPE, has_tls) {
        (false, true) => Some(TlsSide::Here),
        (true, false) => Some(TlsSide::There),
        _ => None,
    }
}

/// The error message for TLS being enabled on only one side.
pub fn explain_side(side: TlsSide) -> &'static str {
    match side {
        TlsSide::Here => {
            "this process uses TLS, but the peer does not: set security.ssl.internal.enabled to the \
             same value on all JobManagers and TaskManagers"
        }
        TlsSide::There => {
            "the peer uses TLS, but this process does not: set security.ssl.internal.enabled to the \
             same value on all JobManagers and TaskManagers"
        }
    }
}

/// Explains an error that mismatched TLS settings have caused. Returns `None` for other errors.
pub fn explain(error: &io::Error) -> Option<String> {
    let error = error.get_ref()?.downcast_ref::<TlsError>()?;
    let text = match error {
        TlsError::AlertReceived(AlertDescription::ProtocolVersion) => {
            "the peer does not use TLS, or uses another TLS version: set \
             security.ssl.internal.enabled and security.ssl.protocol to the same values on all \
             JobManagers and TaskManagers"
                .to_owned()
        }
        TlsError::InvalidCertificate(error) if is_untrusted(error) => {
            "the peer's certificate is signed by an unknown CA: add that CA to this process's \
             security.ssl.internal.ca (or .truststore)"
                .to_owned()
        }
        TlsError::InvalidCertificate(_) | TlsError::NoCertificatesPresented => {
            format!("the peer's certificate is invalid: {error}; check security.ssl.internal.* on both sides")
        }
        TlsError::AlertReceived(alert) => {
            format!(
                "the peer rejected this process's certificate ({alert:?}); see the peer's log. It \
                 may need this process's CA in its security.ssl.internal.ca (or .truststore)"
            )
        }
        _ => return None,
    };
    Some(text)
}

/// Whether the error means that the certificate is untrusted, which includes unknown self-signed ones.
fn is_untrusted(error: &CertificateError) -> bool {
    matches!(error, CertificateError::UnknownIssuer) || format!("{error:?}").contains("CaUsedAsEndEntity")
}

/// The warnings that were logged recently.
static RECENT_WARNINGS: Mutex<VecDeque<(Instant, String)>> = Mutex::new(VecDeque::new());

/// Logs a warning about an incompatible peer, unless it was logged recently.
pub fn warn(peer: impl std::fmt::Display, reason: &str) {
    let text = format!("cannot communicate with {peer}: {reason}");
    if should_log(&mut RECENT_WARNINGS.lock(), &text, Instant::now()) {
        warn!(Retry, "{text}");
    }
}

/// Warns about an incoming connection. The peer's port is omitted, because it changes with each attempt.
pub fn warn_of_peer(address: io::Result<std::net::SocketAddr>, reason: &str) {
    if let Ok(address) = address {
        let ip: IpAddr = address.ip().to_canonical();
        warn(format!("the process connecting from {ip}"), reason);
    }
}

fn should_log(recent: &mut VecDeque<(Instant, String)>, text: &str, now: Instant) -> bool {
    while recent.front().is_some_and(|(at, _)| now.duration_since(*at) >= SUPPRESSION_WINDOW) {
        recent.pop_front();
    }
    let should_log = recent.len() < MAX_WARNINGS && !recent.iter().any(|(_, logged)| logged == text);
    if should_log {
        recent.push_back((now, text.to_owned()));
    }
    should_log
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_mismatch_warning_is_suppressed() {
        let mut recent = VecDeque::new();
        let now = Instant::now();
        assert!(
            should_log(&mut recent, "a", now)
                && !should_log(&mut recent, "a", now)
                && should_log(&mut recent, "b", now)
        );
        assert!(
            (0..1_000).filter(|n| should_log(&mut recent, &n.to_string(), now)).count() == MAX_WARNINGS - 2
        );
        assert!(
            should_log(&mut recent, "a", now + SUPPRESSION_WINDOW),
            "the warning should repeat after the suppression window"
        );
    }

    #[test]
    fn first_byte_reveals_a_tls_mismatch() {
        assert_eq!((other_settings(HANDSHAKE_RECORD_TYPE, true), other_settings(0, false)), (None, None));
        assert_eq!(
            (other_settings(0, true), other_settings(HANDSHAKE_RECORD_TYPE, false)),
            (Some(TlsSide::Here), Some(TlsSide::There))
        );
        let alert = |alert| explain(&io::Error::other(TlsError::AlertReceived(alert)));
        assert!(
            alert(AlertDescription::ProtocolVersion)
                .is_some_and(|explanation| explanation.contains("does not use TLS"))
        );
        assert!(
            alert(AlertDescription::UnknownCA)
                .is_some_and(|explanation| explanation.contains("the peer's log"))
        );
        assert_eq!(
            explain(&io::ErrorKind::UnexpectedEof.into()),
            None,
            "an unexpected EOF is not a TLS mismatch"
        );
    }
}
