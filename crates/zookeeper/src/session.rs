//! The ZooKeeper handle, which runs operations on the I/O thread.
//!
//! The session task holds no handle. When the last handle is dropped, the task closes the session.

use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use streamkeeper_diagnostics::warn;
use streamkeeper_zk_client::client::{Chroot, Servers};
use tokio::sync::{Semaphore, watch};
use tokio::time::timeout;

use crate::connection::{Connector, SessionRequest};
use crate::dispatcher::Dispatcher;
use crate::error::Error;
use crate::metrics::{Counters, Metrics};
use crate::options::{Access, Options};
use crate::runtime::runtime;
use crate::session_task::{SessionDetails, SessionTask};
use crate::stale_server::StaleServer;
use crate::status::{State, Status};

/// Maximum number of operations in flight per handle. Further operations wait.
const MAX_OPERATIONS_IN_FLIGHT: usize = 1024;

/// A handle to one session. Clones share it; when the last is dropped, the session is closed in the
/// background.
#[derive(Clone)]
pub struct ZooKeeper {
    pub(crate) inner: Arc<Inner>,
    pub(crate) access: Access,
}

pub(crate) struct Inner {
    pub(crate) options: Options,
    pub(crate) servers: Servers,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) counters: Arc<Counters>,
    status: watch::Receiver<Status>,
    details: watch::Receiver<SessionDetails>,
    /// Setting or dropping this closes the session.
    closing: watch::Sender<bool>,
    operation_permits: Semaphore,
}

impl ZooKeeper {
    /// Creates a handle that connects in the background. It starts [`State::Suspended`], and retries until it
    /// is dropped.
    pub fn open(options: Options) -> Result<Self, Error> {
        options.validate()?;
        let servers = options.servers()?;
        let dispatcher = Dispatcher::new(Chroot::new(servers.chroot()));
        let closing = watch::Sender::new(false);
        let task = SessionTask::new(&options, &servers, dispatcher.clone(), closing.subscribe());
        let access = options.access;
        let inner = Arc::new(Inner {
            options,
            servers,
            dispatcher,
            counters: Arc::default(),
            status: task.watch_status(),
            details: task.watch_details(),
            closing,
            operation_permits: Semaphore::new(MAX_OPERATIONS_IN_FLIGHT),
        });
        runtime()?.spawn(task.run());
        Ok(Self { inner, access })
    }

    /// Creates a handle, and waits up to the operation timeout for its session.
    pub async fn connect(options: Options) -> Result<Self, Error> {
        let waited = options.operation_timeout;
        let quorum = options.quorum.clone();
        let zookeeper = Self::open(options)?;
        match zookeeper.connected(waited).await {
            Err(Error::Suspended { .. }) => Err(Error::NoServer { quorum, waited }),
            Err(error) => Err(error),
            Ok(()) => Ok(zookeeper),
        }
    }

    /// Waits up to `max_wait` for a connection.
    pub async fn connected(&self, max_wait: Duration) -> Result<(), Error> {
        let inner = self.inner.clone();
        on_runtime("connect", async move { inner.wait_for_connection(max_wait, "connect").await }).await
    }

    /// Returns a handle to the same session that creates znodes with `access`.
    pub fn with_access(&self, access: Access) -> Self {
        Self { inner: self.inner.clone(), access }
    }

    /// The current session status.
    pub fn status(&self) -> Status {
        *self.inner.status.borrow()
    }

    /// The server that rejects the session because it has lost its data, if one was detected.
    pub fn behind(&self) -> Option<StaleServer> {
        self.inner.details.borrow().stale_server.clone()
    }

    /// Subscribes to status changes. Changes in quick succession are coalesced, so a receiver should compare
    /// the generation and connection count as well as the state.
    pub fn watch_status(&self) -> watch::Receiver<Status> {
        let mut status = self.inner.status.clone();
        status.mark_unchanged();
        status
    }

    /// The metrics since the handle was created.
    pub fn metrics(&self) -> Metrics {
        self.inner.counters.snapshot()
    }

    /// The options that the handle was created with.
    pub fn options(&self) -> &Options {
        &self.inner.options
    }

    /// Closes the session, which deletes its ephemeral znodes immediately. Waits up to the operation timeout.
    /// All clones of the handle are unusable afterwards.
    pub async fn close(&self) {
        self.inner.closing.send_replace(true);
        let mut status = self.watch_status();
        let max_wait = self.inner.options.operation_timeout;
        let ended = async move {
            // The channel closes when the session task ends.
            let task_end = async { while status.changed().await.is_ok() {} };
            timeout(max_wait, task_end).await.map_err(|_| Error::Closed)
        };
        if on_runtime("close", ended).await.is_err() {
            warn!(Retry, "timed out closing the session; it will expire");
        }
    }

    /// Simulates a session expiry for tests, and waits until the handle has noticed it.
    pub async fn expire_session(&self) -> Result<(), Error> {
        let inner = self.inner.clone();
        on_runtime("expire", async move {
            let before = *inner.status.borrow();
            let max_wait = inner.options.operation_timeout;
            inner.wait_for_connection(max_wait, "expire").await?;
            let session = inner.details.borrow().session.clone();
            let request = SessionRequest { session: session.as_ref(), last_zxid: 0 };
            let mut connector = Connector::new(&inner.options, &inner.servers);
            let mut status = inner.status.clone();
            let lost = |now: &Status| {
                matches!(now.state, State::Lost | State::Closed) || now.generation != before.generation
            };
            // The handle may resume the session before it is closed. Retry in that case.
            while !lost(&status.borrow()) {
                if let Ok(connection) = connector.connect(request, |_, _| {}).await {
                    let dispatcher = Dispatcher::new(Chroot::default());
                    dispatcher.attach();
                    connection.serve(&dispatcher, std::future::ready(())).await;
                }
                let _ = timeout(Duration::from_millis(500), status.wait_for(lost)).await;
            }
            Ok(())
        })
        .await
    }

    /// Runs one operation: waits for a connection, then for `run`, which gets a copy of `path`.
    pub(crate) async fn perform<T, F, A>(
        &self,
        operation: &'static str,
        path: &str,
        run: F,
    ) -> Result<T, Error>
    where
        T: Send + 'static,
        F: FnOnce(Dispatcher, String) -> A + Send + 'static,
        A: Future<Output = Result<T, Error>> + Send,
    {
        let inner = self.inner.clone();
        let name = format!("{operation} {path}");
        let path = path.to_owned();
        let counters = inner.counters.clone();

        let request = async move {
            let max_wait = inner.options.operation_timeout;
            // The semaphore is never closed.
            let _permit = inner.operation_permits.acquire().await.map_err(|_| Error::Closed)?;
            inner.wait_for_connection(max_wait, &name).await?;
            match timeout(max_wait, run(inner.dispatcher.clone(), path)).await {
                Ok(result) => result,
                Err(_) => {
                    let reason = format!("no response within {} ms", max_wait.as_millis());
                    Err(Error::ConnectionLost { operation: name, reason })
                }
            }
        };

        // Count on the I/O thread, which completes the request even if the caller stops waiting.
        let started_at = Instant::now();
        on_runtime(operation, async move {
            counters.record_request_start();
            let outcome = request.await;
            counters.record_request_end(started_at.elapsed(), &outcome);
            outcome
        })
        .await
    }
}

/// Runs `future` on the I/O thread. It runs to completion even if the caller stops waiting.
async fn on_runtime<T: Send + 'static>(
    operation: &str,
    future: impl Future<Output = Result<T, Error>> + Send + 'static,
) -> Result<T, Error> {
    // Tokio instantiates its whole task machinery for each type of future.
    let future: Pin<Box<dyn Future<Output = Result<T, Error>> + Send>> = Box::pin(future);
    match runtime()?.spawn(future).await {
        Ok(result) => result,
        Err(error) => {
            Err(Error::ConnectionLost { operation: operation.to_owned(), reason: error.to_string() })
        }
    }
}

impl Inner {
    /// Waits up to `max_wait` for a connection.
    async fn wait_for_connection(&self, max_wait: Duration, operation: &str) -> Result<(), Error> {
        let mut status = self.status.clone();
        let settled = status.wait_for(|status| match status.state {
            State::Connected | State::Closed => true,
            State::Lost => !self.options.renew,
            State::Suspended => false,
        });
        let state = match timeout(max_wait, settled).await {
            _ if *self.closing.borrow() => return Err(Error::Closed),
            Ok(status) => status.map_err(|_| Error::Closed)?.state,
            Err(_) => State::Suspended,
        };
        match state {
            State::Connected => Ok(()),
            State::Lost => Err(Error::SessionExpired),
            State::Closed => Err(Error::AuthFailed),
            State::Suspended => Err(self.unconnected_error(operation, max_wait)),
        }
    }

    /// Explains why there is no connection.
    fn unconnected_error(&self, operation: &str, waited: Duration) -> Error {
        let operation = operation.to_owned();
        let quorum = self.options.quorum.clone();
        let details = self.details.borrow();
        if let Some(behind) = details.stale_server.clone() {
            return Error::Behind { operation, behind };
        }
        if !self.options.security.is_none() && !details.failures.is_empty() {
            return Error::Unsecured { operation, quorum, reason: details.describe_failures() };
        }
        Error::Suspended { operation, quorum, waited }
    }
}
