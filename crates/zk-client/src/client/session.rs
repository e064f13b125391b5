//! Requests a session, and decodes what the server grants. This module does no I/O.

use std::time::Duration;

use super::{Error, Result};
use crate::jute::Reader;
use crate::proto::{ConnectRequest, ConnectResponse};

/// The id and password with which a session is resumed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session {
    /// The session id.
    pub id: i64,
    /// The session password.
    pub passwd: Vec<u8>,
}

/// Builds the request that resumes `session`, or opens a new one. It does not accept a read-only server.
pub fn connect_request(session: Option<&Session>, timeout: Duration, last_zxid: i64) -> ConnectRequest<'_> {
    ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: last_zxid,
        timeout_ms: i32::try_from(timeout.as_millis()).unwrap_or(i32::MAX),
        session_id: session.map_or(0, |session| session.id),
        passwd: session.map_or(&[0; 16], |session| session.passwd.as_slice()),
        read_only: Some(false),
    }
}

/// The session parameters that the server granted.
#[derive(Debug, Clone)]
pub struct NegotiatedSession {
    /// The session's id and password.
    pub session: Session,
    /// The session timeout.
    pub timeout: Duration,
    /// Whether the server is read-only.
    pub read_only: bool,
}

impl NegotiatedSession {
    /// Decodes the response to a connect request.
    ///
    /// # Errors
    /// [`Error::SessionExpired`] if the server rejects the session.
    pub fn read(frame: &[u8]) -> Result<Self> {
        let response = ConnectResponse::read(&mut Reader::new(frame))?;
        match u64::try_from(response.timeout_ms) {
            Ok(timeout_ms @ 1..) => Ok(NegotiatedSession {
                session: Session { id: response.session_id, passwd: response.passwd.to_vec() },
                timeout: Duration::from_millis(timeout_ms),
                read_only: response.read_only.unwrap_or(false),
            }),
            _ => Err(Error::SessionExpired),
        }
    }
}
