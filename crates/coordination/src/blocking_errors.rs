//! Tracks ZooKeeper errors that block a process until an administrator intervenes: a missing permission,
//! rejected credentials, or a full disk.
//!
//! The operation is still retried. The cause is logged once, and is reported to callers for as long as it
//! lasts. Lost connections are reported by the session instead.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_diagnostics::warn;

use crate::cluster::Cluster;
use crate::error::Error;

/// Delay before a retry after a transient error.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Delay before a retry after an error that requires intervention.
const LONG_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The current error of each operation that is blocked.
#[derive(Debug, Default)]
pub(crate) struct BlockingErrors(Mutex<BTreeMap<&'static str, String>>);

impl BlockingErrors {
    /// Records the error of an operation. Returns whether it differs from the previous one.
    fn record(&self, operation: &'static str, reason: String) -> bool {
        self.0.lock().insert(operation, reason.clone()).is_none_or(|previous| previous != reason)
    }
}

/// Whether to record `error` as blocking. Write conflicts are routine, and the session reports lost
/// connections itself.
fn should_report(error: &Error) -> bool {
    match error {
        Error::ZooKeeper(error) => error.is_refusal(),
        Error::Contended { .. }
        | Error::Unresolved { .. }
        | Error::Changed { .. }
        | Error::Deposed { .. } => false,
        _ => true,
    }
}

impl Cluster {
    /// Records that an operation failed, and returns the delay before its retry. `operation` completes the
    /// message "cannot …".
    pub fn has_failed(&self, operation: &'static str, error: &Error) -> Duration {
        if !should_report(error) {
            tracing::debug!("cannot {operation}: {error}");
            return RETRY_DELAY;
        }

        if self.blocking_errors().record(operation, error.to_string()) {
            let location = format!("{}{}", self.zookeeper().options().quorum, self.layout().base());
            warn!(Retry, "cannot {operation} at {location}: {error}; retrying");
        }

        match error {
            Error::ZooKeeper(error) if error.is_transient() => RETRY_DELAY,
            _ => LONG_RETRY_DELAY,
        }
    }

    /// Clears the recorded error of `operation`.
    pub fn has_succeeded(&self, operation: &'static str) {
        if self.blocking_errors().0.lock().remove(operation).is_some() {
            tracing::info!("recovered: able to {operation} again");
        }
    }

    /// Describes the error that blocks this process in ZooKeeper until an administrator intervenes, if any.
    pub fn trouble(&self) -> Option<String> {
        if let Some(behind) = self.zookeeper().behind() {
            return Some(format!("cannot use ZooKeeper: {behind}"));
        }
        let errors = self.blocking_errors().0.lock();
        errors.iter().next().map(|(operation, reason)| format!("cannot {operation}: {reason}"))
    }

    /// Creates the cluster's znodes if they are missing. Retries until it succeeds.
    pub async fn made(&self) {
        const OPERATION: &str = "create or open the cluster";
        while let Err(error) = self.create_missing_znodes().await {
            tokio::time::sleep(self.has_failed(OPERATION, &error)).await;
        }
        self.has_succeeded(OPERATION);
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_zookeeper::{Error as ZkError, Options, ZooKeeper};

    use super::*;
    use crate::layout::Layout;

    #[test]
    fn blocking_error_is_reported_until_the_operation_succeeds() {
        let zookeeper = ZooKeeper::open(Options::new("127.0.0.1:1")).expect("opens");
        let cluster = Cluster::at(zookeeper, Layout::default());
        let lost = ZkError::ConnectionLost { operation: "get /a".into(), reason: "it is gone".into() };
        let lost = Error::from(ZkError::Multi { index: 0, source: Box::new(lost) });
        assert_eq!((cluster.has_failed("stand", &lost), cluster.trouble()), (RETRY_DELAY, None));

        let denied = Error::from(ZkError::NoAuth { path: "/a".into() });
        assert_eq!(cluster.clone().has_failed("stand", &denied), LONG_RETRY_DELAY);
        let full = ZkError::Unavailable { operation: "set /a".into(), reason: "its disk is full" };
        assert_eq!(cluster.has_failed("write", &full.into()), RETRY_DELAY);
        assert!(cluster.trouble().is_some_and(|message| message.contains("/a: not permitted")));

        cluster.has_succeeded("stand");
        assert!(cluster.trouble().is_some_and(|message| message.contains("its disk is full")));
        cluster.has_succeeded("write");
        assert_eq!(cluster.trouble(), None);
    }
}
