//! Subscribes a cluster's job to its configuration documents.
//!
//! Invariant: a failed subscription is retried for as long as the job runs. Otherwise a ZooKeeper outage at
//! the job's start would freeze its configuration.

use std::collections::BTreeSet;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use streamkeeper_cluster_common::journal::JobJournal;
use streamkeeper_dataflow::config::Config;
use streamkeeper_dataflow::job::Reconfigurer;
use streamkeeper_diagnostics::warn;

use crate::live_config::{Error, LiveConfig};

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Ends a subscription, or the attempts to make one, when it is dropped.
type Guard = Box<dyn Send + Sync>;

/// Forwards the revisions of `documents` to a job, and records them in its journal. Returns `None` if the job
/// has no documents, or if a failed subscription cannot be retried.
pub(crate) fn subscribe(
    config: &Config,
    job: &str,
    documents: &BTreeSet<String>,
    reconfigurer: Reconfigurer,
    journal: JobJournal,
) -> Option<Guard> {
    if documents.is_empty() {
        return None;
    }

    let config = config.clone();
    let name = job.to_owned();
    let documents = documents.clone();
    let attempt = move || {
        let journal = journal.clone();
        let live = LiveConfig::open(&config, &name, &documents)?;
        live.follow_and_tell(reconfigurer.clone(), move |document, outcome| {
            journal.configuration(document, outcome)
        })
    };
    subscribe_with_retries(job.to_owned(), RETRY_DELAY, attempt)
}

/// Makes the first attempt on this thread, and any retries on a new one.
fn subscribe_with_retries<S: Send + Sync + 'static>(
    job: String,
    delay: Duration,
    mut attempt: impl FnMut() -> Result<S, Error> + Send + 'static,
) -> Option<Guard> {
    match attempt() {
        Ok(subscription) => return Some(Box::new(subscription)),
        Err(error) => {
            warn!(Retry, job, "cannot watch the job's configuration documents; retrying: {error}")
        }
    }

    // Nothing is sent on this channel. It disconnects when the guard is dropped.
    let (guard, guard_dropped) = mpsc::channel::<()>();
    let retry = move || {
        while guard_dropped.recv_timeout(delay) == Err(RecvTimeoutError::Timeout) {
            match attempt() {
                Ok(_subscription) => {
                    tracing::info!(job, "watching the job's configuration documents again");
                    let _ = guard_dropped.recv();
                    return;
                }
                Err(error) => tracing::debug!(job, "cannot watch the job's configuration documents: {error}"),
            }
        }
    };

    if let Err(error) = std::thread::Builder::new().name("live-config-retry".into()).spawn(retry) {
        tracing::error!("{}", Error::Thread(error));
        return None;
    }
    Some(Box::new(guard))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_millis(1);
    const TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn failed_subscription_is_retried_and_held_until_the_guard_is_dropped() {
        for failure_count in 0..4 {
            // The sender stands in for the subscription.
            let (subscription, events) = mpsc::channel();
            let mut subscription = Some(subscription);
            let mut failures = 0..failure_count;
            let guard = subscribe_with_retries("job".into(), DELAY, move || {
                if failures.next().is_some() {
                    return Err(Error::NoZooKeeper);
                }
                let subscription = subscription.take().expect("a successful attempt should be the last");
                subscription.send("subscribed").expect("the test should be waiting");
                Ok(subscription)
            });

            assert_eq!(events.recv_timeout(TIMEOUT), Ok("subscribed"));
            assert_eq!(events.recv_timeout(20 * DELAY), Err(RecvTimeoutError::Timeout));
            drop(guard);
            assert_eq!(events.recv_timeout(TIMEOUT), Err(RecvTimeoutError::Disconnected));
        }
    }

    #[test]
    fn retries_stop_when_the_guard_is_dropped() {
        let (sender, attempts) = mpsc::channel();
        let guard = subscribe_with_retries::<()>("job".into(), DELAY, move || {
            sender.send(()).expect("the test should be waiting");
            Err(Error::NoZooKeeper)
        });
        assert_eq!(attempts.iter().take(3).count(), 3);

        drop(guard);
        let deadline = std::time::Instant::now() + TIMEOUT;
        while attempts.recv_timeout(TIMEOUT) != Err(RecvTimeoutError::Disconnected) {
            assert!(std::time::Instant::now() < deadline, "the retries should stop");
        }
    }
}
