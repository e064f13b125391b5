//! The server's I/O layer around the [`Core`](crate::core::Core): sockets, the log thread and the clock.
//!
//! One thread runs the core and all sockets. A second writes and syncs the log, so that many transactions
//! share one sync while the first keeps reading. Each snapshot is written by a third, short-lived thread.

mod any_log;
mod deadlines;
mod durability;
mod ensemble;
mod error;
mod event_loop;
pub mod framing;
mod from_config;
mod handle;
mod listen;
mod replica;
mod sockets;
mod tls_session;

pub use durability::{AnyDisk, StorageOptions};
pub use error::ServerError;
pub(crate) use handle::Command;
pub use handle::CoreHandle;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use crate::admin::{AdminOptions, HttpServer, MetricsOptions, serve_admin, serve_metrics};
use crate::config::FourLetterWords;
use crate::core::{CoreOptions, audit_server};
use crate::four_letter::ServerInfo;
use event_loop::EventLoop;

/// The options of an ensemble member.
#[derive(Debug, Clone)]
pub struct EnsembleOptions {
    network: ensemble::NetworkOptions,
    settings: crate::ensemble::Settings,
    /// The file that decides whether one of two voters may continue alone (`oraclePath`).
    oracle: Option<std::path::PathBuf>,
    /// The plaintext and TLS client addresses from this server's `server.N` line.
    clients: [Option<crate::config::ListenAddress>; 2],
}

/// The addresses and options of a server.
#[derive(Debug, Clone)]
pub struct ServerOptions {
    /// The client addresses. The first that can be bound is used. Port 0 selects a free port.
    pub client_addresses: Vec<SocketAddr>,
    /// The addresses for TLS clients. The first that can be bound is used.
    pub secure_client_addresses: Vec<SocketAddr>,
    /// The accept backlog (`clientPortListenBacklog`), or `None` for the socket library's default.
    pub listen_backlog: Option<u32>,
    /// Whether clients' sockets have TCP keep-alive (`clientTcpKeepAlive`).
    pub tcp_keep_alive: bool,
    /// Keys and certificates; needed for `secure_client_addresses` and `port_unification`.
    pub tls: Option<crate::tls::ServerTls>,
    /// Whether `client_addresses` also accept TLS.
    pub port_unification: bool,
    /// The subject of the client certificate that bypasses all ACLs.
    pub x509_super_user: Option<String>,
    /// The maximum packet size in bytes (`jute.maxbuffer`).
    pub max_packet_bytes: usize,
    /// The maximum number of connections from one address (`maxClientCnxns`), or 0 for no limit.
    pub max_connections_per_address: usize,
    /// The maximum number of connections to each port (`maxCnxns`), or 0 for no limit.
    pub max_connections: usize,
    /// How long a connection may stay without a session (`zookeeper.nio.sessionlessCnxnTimeout`). Zero
    /// disables the timeout.
    pub sessionless_timeout: Duration,
    /// The enabled four-letter commands.
    pub commands: Vec<String>,
    /// The storage options, or `None` for an in-memory server.
    pub storage: Option<StorageOptions>,
    /// The ensemble options, or `None` for a standalone server.
    pub ensemble: Option<EnsembleOptions>,
    /// The AdminServer's options, or `None` if it is disabled.
    pub admin: Option<AdminOptions>,
    /// The Prometheus endpoint's options, or `None` if it is disabled.
    pub metrics: Option<MetricsOptions>,
    /// The HTTPS Prometheus endpoint's options, or `None` if it is disabled.
    pub secure_metrics: Option<MetricsOptions>,
    /// The raw settings, which the `conf` and `configuration` commands report.
    pub settings: BTreeMap<String, String>,
    /// The configuration file's text, for the admin server.
    pub initial_configuration: String,
    /// The settings of the request-processing [`Core`](crate::core::Core).
    pub core: CoreOptions,
}

impl Default for ServerOptions {
    fn default() -> Self {
        ServerOptions {
            client_addresses: vec![SocketAddr::from(([127, 0, 0, 1], 0))],
            secure_client_addresses: Vec::new(),
            listen_backlog: None,
            tcp_keep_alive: false,
            tls: None,
            port_unification: false,
            x509_super_user: None,
            max_packet_bytes: 0xf_ffff,
            max_connections_per_address: 60,
            max_connections: 0,
            sessionless_timeout: Duration::from_secs(10),
            commands: FourLetterWords::HARMLESS.iter().map(|command| (*command).to_owned()).collect(),
            storage: None,
            ensemble: None,
            admin: None,
            metrics: None,
            secure_metrics: None,
            settings: BTreeMap::new(),
            initial_configuration: String::new(),
            core: CoreOptions::default(),
        }
    }
}

/// A running server. Dropping it stops it.
pub struct Keeper {
    core: CoreHandle,
    client_address: Option<SocketAddr>,
    secure_client_address: Option<SocketAddr>,
    admin: Option<HttpServer>,
    metrics: Option<HttpServer>,
    secure_metrics: Option<HttpServer>,
    thread: Option<JoinHandle<Result<(), ServerError>>>,
}

impl Keeper {
    /// Starts a server, and returns once it accepts clients.
    ///
    /// # Errors
    /// An address cannot be bound, the data is corrupt or another server's, or a thread cannot be started.
    pub fn start(options: ServerOptions) -> Result<Keeper, ServerError> {
        let (commands, commands_in) = mpsc::channel();
        let admin = options.admin.clone();
        let metrics = options.metrics.clone();
        let secure_metrics = options.secure_metrics.clone();
        let audit = options.core.audit;
        let event_loop = EventLoop::new(options, commands_in).inspect_err(|_| {
            if audit {
                audit_server("serverStart", "failure");
            }
        })?;

        let core = CoreHandle::new(commands, event_loop.waker());
        let client_address = event_loop.client_address();
        let secure_client_address = event_loop.secure_client_address();
        let info: ServerInfo = event_loop.info().clone();

        // As in Apache, clients are served even if an HTTP server fails to start.
        let log_failure = |result: Result<HttpServer, ServerError>| {
            result.inspect_err(|error| tracing::error!(%error, "an HTTP server failed to start")).ok()
        };
        let admin = admin.and_then(|admin| log_failure(serve_admin(admin, core.clone(), info)));
        let serve = |metrics: Option<MetricsOptions>| log_failure(serve_metrics(&metrics?, core.clone()));
        let metrics = serve(metrics);
        let secure_metrics = serve(secure_metrics);

        let thread = std::thread::Builder::new()
            .name("keeper".into())
            .spawn(move || {
                if audit {
                    audit_server("serverStart", "success");
                }
                let result = event_loop.run();
                if audit {
                    audit_server("serverStop", "invoked");
                }
                result
            })
            .map_err(|source| ServerError::System { doing: "start the server's thread", source })?;

        Ok(Keeper {
            core,
            client_address,
            secure_client_address,
            admin,
            metrics,
            secure_metrics,
            thread: Some(thread),
        })
    }

    /// Where clients connect.
    pub fn client_address(&self) -> Option<SocketAddr> {
        self.client_address
    }

    /// Where clients connect over TLS.
    pub fn secure_client_address(&self) -> Option<SocketAddr> {
        self.secure_client_address
    }

    /// Where the admin server listens.
    pub fn admin_address(&self) -> Option<SocketAddr> {
        self.admin.as_ref().map(HttpServer::address)
    }

    /// The address of the Prometheus endpoint.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics.as_ref().map(HttpServer::address)
    }

    /// The address of the HTTPS Prometheus endpoint.
    pub fn secure_metrics_address(&self) -> Option<SocketAddr> {
        self.secure_metrics.as_ref().map(HttpServer::address)
    }

    /// A handle for querying the request-processing [`Core`](crate::core::Core) from any thread.
    pub fn core(&self) -> &CoreHandle {
        &self.core
    }

    /// Stops the server, and returns once all acknowledged writes are on disk and all sockets are closed.
    ///
    /// # Errors
    /// The error with which the server had already stopped, if any.
    pub fn stop(mut self) -> Result<(), ServerError> {
        self.stop_and_join()
    }

    /// Waits until the server stops by itself.
    ///
    /// # Errors
    /// The error that stopped the server.
    pub fn wait(mut self) -> Result<(), ServerError> {
        self.join()
    }

    fn stop_and_join(&mut self) -> Result<(), ServerError> {
        self.core.stop();
        self.join()
    }

    fn join(&mut self) -> Result<(), ServerError> {
        match self.thread.take().map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(result)) => result,
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        if let Err(error) = self.stop_and_join() {
            tracing::error!(%error, "the server had stopped with an error");
        }
    }
}
