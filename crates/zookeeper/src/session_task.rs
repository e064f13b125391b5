//! The task that maintains a session: it connects, serves the connection, and reconnects, until the server
//! reports that the session has expired or the handle is closed.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use streamkeeper_diagnostics::warn;
use streamkeeper_zk_client::client::{Servers, Session, Tls};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tracing::{debug, error, info};

use crate::connection::{Connection, ConnectionError, Connector, SessionRequest};
use crate::dispatcher::Dispatcher;
use crate::error::Error;
use crate::options::Options;
use crate::stale_server::{StaleServer, find_stale_server};
use crate::status::{Event, NextAction, SessionMachine, State, Status};

/// How often servers that refuse sessions are checked for lost data.
const STALE_CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// What the task knows about its session in addition to the [`Status`].
#[derive(Default)]
pub(crate) struct SessionDetails {
    /// The session to resume. A new one is started only after a server has rejected this one.
    pub(crate) session: Option<Session>,
    /// The latest error of each server since the last connection.
    pub(crate) failures: BTreeMap<String, String>,
    /// A server that was found to have lost its data since the last connection.
    pub(crate) stale_server: Option<StaleServer>,
}

impl SessionDetails {
    pub(crate) fn describe_failures(&self) -> String {
        let failures: Vec<_> =
            self.failures.iter().map(|(server, error)| format!("{server}: {error}")).collect();
        failures.join("; ")
    }
}

pub(crate) struct SessionTask {
    quorum: String,
    machine: SessionMachine,
    connector: Connector,
    dispatcher: Dispatcher,
    stale_check: StaleCheck,
    status: watch::Sender<Status>,
    details: watch::Sender<SessionDetails>,
    closing: Closing,
    disconnected_at: Instant,
}

impl SessionTask {
    pub(crate) fn new(
        options: &Options,
        servers: &Servers,
        dispatcher: Dispatcher,
        closing: watch::Receiver<bool>,
    ) -> Self {
        let machine = SessionMachine::new(options.renew, options.max_backoff);
        let details = watch::Sender::new(SessionDetails::default());
        Self {
            quorum: options.quorum.clone(),
            status: watch::Sender::new(machine.status()),
            machine,
            connector: Connector::new(options, servers),
            stale_check: StaleCheck {
                servers: servers.clone(),
                tls: options.security.tls.clone(),
                dispatcher: dispatcher.clone(),
                details: details.clone(),
            },
            dispatcher,
            details,
            closing: Closing(closing),
            disconnected_at: Instant::now(),
        }
    }

    pub(crate) fn watch_status(&self) -> watch::Receiver<Status> {
        self.status.subscribe()
    }

    pub(crate) fn watch_details(&self) -> watch::Receiver<SessionDetails> {
        self.details.subscribe()
    }

    pub(crate) async fn run(mut self) {
        let mut next = NextAction::CreateSession;
        while next != NextAction::End {
            // The check runs concurrently, because a server that is down must not delay the reconnect.
            let stale_check = self.stale_check.clone();
            let connection = tokio::select! {
                connection = self.reconnect(next) => connection,
                never = stale_check.run_periodically() => never,
            };
            let Some(connection) = connection else { break };
            next = self.serve(connection).await;
        }
        self.dispatcher.end(match self.machine.status().state {
            State::Lost => Error::SessionExpired,
            _ if self.closing.is_requested() => Error::Closed,
            _ => Error::AuthFailed,
        });
    }

    /// Advances the state machine and publishes the status.
    fn step(&mut self, event: Event) -> NextAction {
        let next = self.machine.step(event);
        debug!(?event, ?next, status = ?self.machine.status(), "session");
        self.status.send_replace(self.machine.status());
        next
    }

    /// Retries until there is a connection. Returns `None` if the task must end.
    async fn reconnect(&mut self, mut next: NextAction) -> Option<Connection> {
        loop {
            match next {
                NextAction::End => return None,
                NextAction::ResumeSession(backoff) => {
                    // A restarted server waits one session timeout for its clients, so retry several times in it.
                    let backoff = backoff.min(self.connector.session_timeout() / 4);
                    // Add jitter, so that the clients of a failed server do not all reconnect at once.
                    let jittered = backoff.mul_f64(0.5 + fastrand::f64() / 2.0);
                    let _ = timeout(jittered, self.closing.requested()).await;
                }
                NextAction::CreateSession => self.details.send_modify(|details| details.session = None),
                NextAction::Serve => {}
            }
            match self.try_servers().await {
                Ok(connection) => return Some(connection),
                Err(event) => next = self.step(event),
            }
            if self.machine.failures() == 1 && matches!(next, NextAction::ResumeSession(_)) {
                let reason = self.details.borrow().describe_failures();
                warn!(Retry, "no server of {} can be reached; retrying: {reason}", self.quorum);
            }
        }
    }

    /// Tries each server once to resume the session, or to start one.
    async fn try_servers(&mut self) -> Result<Connection, Event> {
        let session = self.details.borrow().session.clone();
        // Servers that were restored from a backup would reject the last zxid indefinitely. It is therefore
        // required only for as long as a healthy ensemble could have retained the session, with a margin.
        let is_long_outage = self.disconnected_at.elapsed() > self.connector.session_timeout() * 7 / 5;
        let requires_last_zxid = session.is_some() && !is_long_outage;
        let last_zxid = if requires_last_zxid { self.dispatcher.last_zxid() } else { 0 };

        // A closed handle gets one more round, so that its ephemeral znodes are deleted promptly.
        let is_last_round = self.closing.is_requested();
        let request = SessionRequest { session: session.as_ref(), last_zxid };
        let record_failure = |server: &str, error| {
            self.details.send_modify(|details| drop(details.failures.insert(server.to_owned(), error)));
        };
        let result = tokio::select! {
            biased;
            () = self.closing.requested(), if session.is_none() => return Err(Event::Closing),
            result = self.connector.connect(request, record_failure) => result,
        };

        match result {
            Ok(connection) => {
                if !requires_last_zxid {
                    self.dispatcher.reset_last_zxid();
                    if let Some(stale_server) = &self.details.borrow().stale_server {
                        error!("connecting although data was lost: {stale_server}");
                    }
                }
                Ok(connection)
            }
            Err(_) if is_last_round => Err(Event::Closing),
            Err(ConnectionError::Expired) if session.is_some() => {
                warn!(Retry, "the session at {} has expired", self.quorum);
                // Check for a server that has lost its data, which also reports the session as expired.
                self.stale_check.run().await;
                Err(Event::Expired)
            }
            Err(ConnectionError::CredentialsRejected(reason)) => Err(self.credentials_rejected(&reason)),
            Err(_) => Err(Event::Unreachable),
        }
    }

    /// Serves requests until the connection is lost or the session is closed.
    async fn serve(&mut self, connection: Connection) -> NextAction {
        let session = connection.negotiated.session.clone();
        let session_id = session.id;
        let server = connection.server.clone();
        info!(session = format_args!("{session_id:#x}"), "connected to {server}");
        self.details.send_replace(SessionDetails { session: Some(session), ..SessionDetails::default() });
        self.dispatcher.attach();
        self.step(Event::Attached(session_id));

        let failure = connection.serve(&self.dispatcher, self.closing.requested()).await;
        self.disconnected_at = Instant::now();
        let next = match &failure {
            None => self.step(Event::Closing),
            Some(ConnectionError::CredentialsRejected(reason)) => {
                self.step(self.credentials_rejected(reason))
            }
            Some(error) => {
                info!("lost the connection to {server}: {error}");
                self.step(Event::Disconnected)
            }
        };
        // The status is published first, so that a caller's retry waits for the next connection.
        self.dispatcher
            .detach(&failure.map_or("the session was closed".to_owned(), |error| error.to_string()));
        next
    }

    fn credentials_rejected(&self, reason: &str) -> Event {
        error!("{} rejected the credentials ({reason}); restart this process with valid ones", self.quorum);
        Event::CredentialsRejected
    }
}

/// Signals that the handle was closed, or that its last clone was dropped.
struct Closing(watch::Receiver<bool>);

impl Closing {
    fn is_requested(&self) -> bool {
        self.0.has_changed().is_err() || *self.0.borrow()
    }

    async fn requested(&mut self) {
        // An error means that the last handle was dropped.
        let _ = self.0.wait_for(|is_closing| *is_closing).await;
    }
}

/// Checks whether the servers have lost their data.
#[derive(Clone)]
struct StaleCheck {
    servers: Servers,
    tls: Option<Tls>,
    dispatcher: Dispatcher,
    details: watch::Sender<SessionDetails>,
}

impl StaleCheck {
    async fn run_periodically(&self) -> ! {
        loop {
            sleep(STALE_CHECK_INTERVAL).await;
            self.run().await;
        }
    }

    /// Publishes the result, and logs an error when a stale server is first detected.
    async fn run(&self) {
        let Self { servers, tls, .. } = self.clone();
        let seen = self.dispatcher.last_zxid();
        let query = tokio::task::spawn_blocking(move || find_stale_server(&servers, seen, tls.as_ref()));
        let Ok(found) = query.await else { return };
        self.details.send_modify(|details| {
            if let (None, Some(stale_server)) = (&details.stale_server, &found) {
                error!("{stale_server}");
            }
            details.stale_server = found;
        });
    }
}
