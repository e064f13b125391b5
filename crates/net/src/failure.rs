//! Decides whether a failure of an external service is transient, for all connectors and stores.
//!
//! Each service's client maps its documented error codes to a [`FailureKind`]. The remaining errors are
//! ambiguous. On first contact they indicate wrong settings, which should fail the job at once. After the
//! same settings have worked, they indicate a change in the service, so the job restarts.

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hash, RandomState};
use std::io::ErrorKind;
use std::sync::LazyLock;

use hyper::{HeaderMap, StatusCode};
use parking_lot::{Mutex, MutexGuard};

use crate::client::RequestError;
use crate::response::{ResponseClass, meaning};

/// Maximum number of services whose earlier success is cached.
const MAX_WORKING_SERVICES: usize = 4_096;

/// Whether a failure is transient or permanent, according to its error code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FailureKind {
    /// The service is unavailable or overloaded.
    Transient,
    /// The request or its data is invalid, and would be rejected again.
    Permanent,
    /// An undocumented error, rejected credentials or a failed TLS handshake.
    Unknown,
}

impl FailureKind {
    /// The kind of an unusable HTTP response, for errors that the service's own codes do not cover.
    pub fn of_status(status: StatusCode) -> Self {
        if matches!(meaning(status, &HeaderMap::new()), ResponseClass::Again(_)) {
            return Self::Transient;
        }
        match status.as_u16() {
            400 | 409 | 411 | 413 | 414 | 415 | 422 | 431 | 501 | 505 => Self::Permanent,
            // Other statuses may be transient: gateways respond with redirects, 404 or a maintenance page
            // while a service is replaced.
            _ => Self::Unknown,
        }
    }

    /// The kind of an HTTP request that got no response.
    pub fn of_request(error: &RequestError) -> Self {
        if error.is_transient() {
            Self::Transient
        } else if error.reason.kind() == ErrorKind::InvalidData && !error.is_sent {
            Self::Unknown
        } else {
            Self::Permanent
        }
    }
}

/// Identifies a service together with its credentials. Whether the service has ever worked is recorded per
/// process, so the record outlives connections and job restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ServiceId(u64);

/// The services that have worked, most recent first.
fn working_services() -> MutexGuard<'static, VecDeque<ServiceId>> {
    static WORKING: Mutex<VecDeque<ServiceId>> = Mutex::new(VecDeque::new());
    WORKING.lock()
}

impl ServiceId {
    /// The id for these settings, which must cover the address and the credentials.
    pub fn new(settings: impl Hash) -> Self {
        static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
        Self(HASHER.hash_one(settings))
    }

    /// Records that the service has accepted a connection or a request.
    pub fn record_success(self) {
        let mut working = working_services();
        if let Some(index) = working.iter().position(|id| *id == self) {
            working.remove(index);
        }
        working.push_front(self);
        working.truncate(MAX_WORKING_SERVICES);
    }

    /// Whether the restart strategy applies to a failure of this service.
    pub fn is_transient(self, kind: FailureKind) -> bool {
        match kind {
            FailureKind::Transient => true,
            FailureKind::Permanent => false,
            FailureKind::Unknown => working_services().contains(&self),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_failure_is_transient_after_a_success_with_the_same_settings() {
        let transient_statuses = |password: &str| {
            let service = ServiceId::new(("host", password));
            let mut statuses = vec![302, 400, 401, 404, 429, 499, 501, 503];
            statuses.retain(|status| {
                service.is_transient(FailureKind::of_status(StatusCode::from_u16(*status).unwrap()))
            });
            statuses
        };
        assert_eq!(transient_statuses("right"), [429, 503]);

        ServiceId::new(("host", "right")).record_success();
        assert_eq!(transient_statuses("right"), [302, 401, 404, 429, 499, 503]);
        assert_eq!(transient_statuses("wrong"), [429, 503]);
    }
}
