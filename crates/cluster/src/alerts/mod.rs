//! Built-in alerting: notifies receivers of cluster problems, once when an alert fires and once when it
//! resolves.
//!
//! The leading JobManager evaluates the rules twice a second. It persists the firing alerts and undelivered
//! messages in ZooKeeper before it sends anything, so the next leader resumes where it stopped. Alerts about
//! ZooKeeper or leadership cannot be stored there: the JobManager that detects them (the leader or the first
//! standby) keeps them in memory.
//!
//! - `observe`, `tasks`, `checkpoints`, `machines`, `spill`, `servers`, `certificates`: from observations to
//!   alert conditions (no I/O, except to query the servers)
//! - `watch`: the alerting thread; `standby`: detection of a missing leader
//!
//! The rules, their settings, the state machine and the delivery of messages are in [`streamkeeper_cluster_alerts`].

mod certificates;
mod checkpoints;
mod machines;
mod observe;
mod servers;
mod spill;
mod standby;
mod tasks;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::channel;
use std::time::Duration;

use parking_lot::Mutex;
use streamkeeper_cluster_alerts::settings::{Receiver, Settings};
use streamkeeper_cluster_alerts::state::{
    ActionAuthor, Alert, AlertChange, AlertMessage, AlertPhase, AlertSelector, Silence,
};
use streamkeeper_cluster_alerts::{acknowledgement, deliver, message};
use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;

pub use self::acknowledgement::AlertAction;
use self::message::ClusterIdentity;
use crate::jobmanager::JobManagerHandle;
use crate::peer::tls::RestTls;

/// A JobManager's alerting options.
#[derive(Debug, Clone, Default)]
pub struct AlertOptions {
    /// The PEM certificate files whose expiry is monitored.
    pub certificates: Vec<PathBuf>,
    /// The checkpoint directory.
    pub checkpoints: Option<PathBuf>,
    /// The web UI's `host:port`, for links in notifications.
    pub page: String,
    /// The TLS configuration of the REST API and the web UI.
    pub tls: Option<RestTls>,
}

/// How long to wait until an operator's action is persisted.
const ACTION_TIMEOUT: Duration = Duration::from_secs(15);

/// A receiver's backlog and last delivery error.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeliveryStatus {
    /// The number of undelivered messages.
    pub waiting: usize,
    /// Why the last attempt has failed.
    pub error: Option<String>,
}

/// The current alerts, silences, receivers and settings, for display.
#[derive(Debug, Clone, Default)]
pub struct AlertsSnapshot {
    /// The firing alerts: each root cause, followed by its dependent alerts.
    pub firing: Vec<Alert>,
    /// The active silences.
    pub silences: Vec<Silence>,
    /// The delivery status, by receiver name.
    pub receivers: BTreeMap<String, DeliveryStatus>,
    /// The settings in effect.
    pub settings: Arc<Settings>,
    /// The revision of the settings; 0 if none were written.
    pub revision: u64,
    /// Why the stored settings are not in effect.
    pub problem: Option<String>,
}

/// A handle to a JobManager's alerting, which runs as long as the JobManager does. Clones share it.
#[derive(Clone)]
pub struct Alerts {
    sender: ClusterIdentity,
    snapshot: Arc<Mutex<AlertsSnapshot>>,
    events: watch::AlertingSender,
}

impl std::fmt::Debug for Alerts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Alerts").field("sender", &self.sender).finish_non_exhaustive()
    }
}

impl Alerts {
    /// Starts the alerting thread.
    ///
    /// # Errors
    /// When the thread cannot be spawned.
    pub fn start(handle: JobManagerHandle, options: AlertOptions) -> Result<Self> {
        let cluster = handle.cluster().layout().base().to_owned();
        let scheme = if options.tls.is_some() { "https" } else { "http" };
        let sender = ClusterIdentity { cluster, page: format!("{scheme}://{}/", options.page) };
        let (events, inbox) = channel();
        let alerts = Self { sender, snapshot: Arc::default(), events };
        watch::start(handle, options, alerts.clone(), inbox)?;
        Ok(alerts)
    }

    /// Applies an operator's action, waits until it is persisted, and returns the affected alerts.
    ///
    /// # Errors
    /// When the action cannot be applied or persisted.
    pub(crate) fn act(
        &self,
        action: AlertAction,
        selector: AlertSelector,
        author: ActionAuthor,
    ) -> std::result::Result<Vec<Alert>, String> {
        let (reply, outcome) = channel();
        let sent = self.events.send(watch::AlertingEvent::ActionRequested(action, selector, author, reply));
        sent.map_err(|_| "alerting has stopped on this JobManager")?;
        outcome.recv_timeout(ACTION_TIMEOUT).map_err(|_| "timed out waiting for ZooKeeper".to_owned())?
    }

    /// Returns a snapshot of the alerts. Only the leading JobManager's snapshot is complete.
    pub fn shown(&self) -> AlertsSnapshot {
        self.snapshot.lock().clone()
    }

    /// Sends a test message to one receiver or to all, and waits for the results. No alert changes its state.
    pub(crate) fn test(
        &self,
        settings: &Settings,
        receiver: Option<&str>,
    ) -> BTreeMap<String, std::result::Result<(), String>> {
        let chosen =
            settings.receivers.iter().filter(|(name, _)| receiver.is_none_or(|only| only == name.as_str()));
        let now = now_ms();
        let alert = Alert {
            rule: "test".into(),
            subject: String::new(),
            text: "this is a test: nothing is wrong".into(),
            since_ms: now,
            told_ms: now,
            ..Alert::default()
        };

        let change = |phase| AlertChange { phase, alert: alert.clone(), at_ms: now, brings: BTreeMap::new() };
        let message = AlertMessage {
            id: now.unsigned_abs(),
            changes: vec![change(AlertPhase::Firing), change(AlertPhase::Resolved)],
            to: BTreeSet::new(),
            left_out: 0,
        };
        std::thread::scope(|scope| {
            let send = |(name, receiver): (&String, &Receiver)| {
                let unfiltered = Receiver { severity: None, ..receiver.clone() };
                let message = &message;
                (
                    name.clone(),
                    scope.spawn(move || {
                        deliver::deliver(&unfiltered, message, &self.sender, &BTreeSet::new())
                    }),
                )
            };

            let sent: Vec<_> = chosen.map(send).collect();
            let outcome = |sent: std::thread::ScopedJoinHandle<'_, deliver::DeliveryResult>| match sent
                .join()
                .unwrap_or_else(|_| Err("the delivery thread panicked".to_owned().into()))
            {
                Ok(None) => Ok(()),
                Ok(Some(left_out)) => Err(format!("not all recipients got the message: {left_out}")),
                Err(failure) => Err(failure.reason),
            };
            sent.into_iter().map(|(name, sent)| (name, outcome(sent))).collect()
        })
    }
}
