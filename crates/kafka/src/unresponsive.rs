//! The brokers that have recently timed out. A request that any broker can serve tries them last.
//!
//! All clients of the process share the list. Otherwise a frozen bootstrap server would cost each new client a
//! whole request timeout.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

const RETENTION: Duration = Duration::from_secs(600);

/// The time of each address's last timeout.
fn timeouts() -> MutexGuard<'static, BTreeMap<String, Instant>> {
    static TIMEOUTS: Mutex<BTreeMap<String, Instant>> = Mutex::new(BTreeMap::new());
    TIMEOUTS.lock()
}

/// Adds a broker to the list if its connection has failed with a timeout.
pub(crate) fn record_failure(address: &str, error: &io::Error) {
    if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock) {
        let mut timeouts = timeouts();
        timeouts.retain(|_, at| at.elapsed() < RETENTION);
        timeouts.insert(address.to_owned(), Instant::now());
    }
}

pub(crate) fn record_success(address: &str) {
    timeouts().remove(address);
}

/// When a broker last timed out, unless a connection to it has succeeded since.
pub(crate) fn last_timeout(address: &str) -> Option<Instant> {
    timeouts().get(address).copied()
}
