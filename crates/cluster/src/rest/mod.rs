//! The REST API: Flink's endpoints and JSON, plus extensions under `/v1/streamkeeper`.
//!
//! Only the leader serves requests; other JobManagers forward to it. Handlers are plain functions over a view
//! of the cluster, and run on a few blocking threads, while one thread handles all sockets. Invariant: every
//! response is JSON (except for the web UI and Prometheus), and an error is `{"errors": ["…"]}` with the
//! status code that Flink uses.
//!
//! - `login`: authentication and authorization; `forward`: forwarding to the leader; `origin_check`: cross-origin protection
//! - `api`: requests; `reply`: responses and errors; [`bodies`]: their JSON, shared with clients; `options`: server
//!   settings; `routes`: the route table
//! - `cluster`, `configuration`, `task_managers`, `jobs`, `job_info`, `vertices`, `checkpoints`, `savepoints`,
//!   `rescaling`, `metrics`, `logs`: Flink's endpoints, with `statistics`; `extensions`, `job_details`,
//!   `upgrade`, `documents`, `zookeeper`: extensions, described by `openapi.json`
//! - `alerts`: alerts, rules and receivers; `job_list`: the web UI's job list; `drain`: draining TaskManagers
//! - `results`: query results, restricted by `ownership`; `gateway`: Flink's SQL Gateway, whose sessions are local to each JobManager
//! - `writes`: writes to plain tables; `executions`: runs and tracks them, and scripts
//! - `page`: the web UI; `scripts`: SQL planning for it; `restorable`: available checkpoints and savepoints;
//!   `trend`: metric history for its charts; `lineage`: what reads and writes each table
//! - `throwable`: exceptions in the form that Flink's Java clients read
//! - `events`: the journals of all JobManagers; `requests`: journal events for client requests
//! - `prometheus`, `health`: monitoring endpoints, which each JobManager serves itself

mod alerts;
mod api;
mod backup;
pub mod bodies;
mod checkpoints;
mod cluster;
mod configuration;
mod documents;
mod drain;
mod events;
mod executions;
mod extensions;
mod files;
mod flame_graph;
mod forward;
mod gateway;
mod health;
mod job_details;
mod job_info;
mod job_list;
mod jobs;
mod lineage;
mod login;
mod logs;
mod metrics;
mod options;
mod origin_check;
mod ownership;
mod page;
mod pipelines;
mod project_fence;
mod projects;
mod prometheus;
mod reply;
mod requests;
mod rerun;
mod rescaling;
mod restorable;
mod results;
mod routes;
mod savepoints;
mod script_output;
mod scripts;
mod statistics;
mod task_managers;
mod throwable;
mod trend;
mod upgrade;
mod vertices;
mod writes;
mod zookeeper;

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use streamkeeper_cluster_access::Authenticator;
use streamkeeper_cluster_access::audit::AuditLogWriter;
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::time::ClockReading;
use streamkeeper_dataflow::monitoring::process::ProcessMeter;
use streamkeeper_diagnostics::warn;
use streamkeeper_net::http::{self, Limits};
use tokio::sync::oneshot;

use self::api::{ApiState, MAX_WORKER_THREADS};
pub use self::options::{GatewayLimits, KeeperMetrics, RestOptions};
use crate::jobmanager::JobManagerHandle;
use crate::peer;
use crate::peer::tls::RestTls;
use crate::trends;

/// Maximum number of connections. Beyond it, connections on which the server is waiting for the client are
/// evicted.
const MAX_CONNECTIONS: usize = 256;

/// Timeout for receiving a request body.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// How often idle SQL Gateway sessions are expired.
const SESSION_EXPIRY_INTERVAL: Duration = Duration::from_secs(1);

/// Additional threads for work that must not queue behind requests: health checks, password verification and
/// the audit log.
const MAX_AUXILIARY_THREADS: usize = 4;

/// A bound REST port that is not served yet. A JobManager that starts in the meantime can already publish its
/// address.
#[derive(Debug)]
pub struct RestListener {
    listener: TcpListener,
    address: SocketAddr,
    /// The ports of Prometheus reporters, which serve only the metrics.
    metrics_listeners: Vec<TcpListener>,
}

impl RestListener {
    /// Opens the port: `rest.bind-address` and `rest.bind-port`.
    ///
    /// # Errors
    /// [`Error::Bind`].
    pub fn bind(address: &str) -> Result<Self> {
        let failed = |reason| Error::Bind { key: "rest.bind-port", address: address.to_owned(), reason };
        let listener = TcpListener::bind(address).map_err(failed)?;
        listener.set_nonblocking(true).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        Ok(Self { listener, address, metrics_listeners: Vec::new() })
    }

    /// Binds the first of these addresses whose port is free.
    ///
    /// # Errors
    /// [`Error::Bind`], for the last address tried.
    pub fn bind_first(addresses: &[String]) -> Result<Self> {
        let mut outcome = Err(Error::Rest(ErrorKind::AddrNotAvailable.into()));
        for address in addresses {
            outcome = Self::bind(address);
            match &outcome {
                Err(Error::Bind { reason, .. }) if reason.kind() == ErrorKind::AddrInUse => {}
                _ => break,
            }
        }
        outcome
    }

    /// Also serves the metrics on the first of these addresses whose port is free, with the REST API's TLS and
    /// authentication. As in Flink, a reporter that cannot listen does not stop the process.
    pub fn add_prometheus_reporter(&mut self, addresses: &[String]) {
        match Self::bind_first(addresses) {
            Ok(bound) => {
                tracing::info!("serving Prometheus metrics on {}", bound.address);
                self.metrics_listeners.push(bound.listener);
            }
            Err(Error::Bind { address, reason, .. }) => {
                warn!(
                    NoEffect,
                    "the Prometheus reporter cannot listen on {address}: {reason}; change its `port`"
                );
            }
            Err(error) => warn!(NoEffect, "the Prometheus reporter cannot listen: {error}"),
        }
    }

    /// The bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Starts serving a JobManager's REST API on a background thread.
    ///
    /// # Errors
    /// When a thread cannot be spawned.
    pub fn serve(self, handle: JobManagerHandle, options: RestOptions) -> Result<RestServer> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(MAX_WORKER_THREADS + MAX_AUXILIARY_THREADS)
            .thread_name("rest-work")
            .build()
            .map_err(Error::Rest)?;

        let limits = Limits {
            connections: MAX_CONNECTIONS,
            idleness: Some(options.idleness_timeout),
            body: Some(BODY_TIMEOUT),
            always: &[peer::LIVENESS_PATH, peer::READINESS_PATH],
        };

        let scheme = options.scheme();
        let listener_tls = options.tls.as_ref().map(RestTls::listener_tls);
        let access = options.access.clone();
        let tls = options.tls.clone();
        let api = ApiState::new(handle, options, self.address)?;
        let security = SecurityContext { access, tls, audit: api.audit.clone() };
        let router = routes::router(api.clone());

        let (stop, stopped) = oneshot::channel::<()>();
        let Self { listener, address, metrics_listeners } = self;
        let serve = move || {
            let served: std::io::Result<()> = runtime.block_on(async {
                for listener in metrics_listeners {
                    let listener = tokio::net::TcpListener::from_std(listener)?;
                    let router = prometheus::metrics_only_router(router.clone());
                    tokio::spawn(http::serve(listener, router, limits, listener_tls.clone()));
                }
                let listener = tokio::net::TcpListener::from_std(listener)?;
                tokio::select! {
                    never = http::serve(listener, router, limits, listener_tls) => match never {},
                    () = end_idle_sessions(api.clone()) => Ok(()),
                    () = sample_trends(api) => Ok(()),
                    _ = stopped => Ok(()),
                }
            });
            if let Err(error) = served {
                tracing::error!("the REST server has stopped: {error}");
            }
            // Shut down without waiting for running requests.
            runtime.shutdown_background();
        };

        let thread = std::thread::Builder::new().name("rest".into()).spawn(serve).map_err(Error::Thread)?;
        Ok(RestServer { address, scheme, security, stop: Some(stop), thread: Some(thread) })
    }
}

/// Samples the cluster's metrics periodically while this JobManager leads, until it stops.
async fn sample_trends(api: Arc<ApiState>) {
    // Use a separate meter, because the API reports the CPU load since its previous request.
    let meter = Arc::new(Mutex::new(ProcessMeter::default()));
    let mut ticker = tokio::time::interval(trends::SAMPLE_INTERVAL);
    ticker.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        let api = api.clone();
        let meter = meter.clone();
        let take_sample = move || {
            let view = api.handle.view()?;
            let latencies = api.handle.cluster().zookeeper().metrics().latency_ms;
            let latencies = latencies.map(|[_, p50, _, p99, _]| [p50, p99]);
            let process = meter.lock().read();
            api.trends.record_sample(ClockReading::read(), &view, &process, latencies);
            Ok::<_, Error>(())
        };
        if let Ok(Err(_)) = tokio::task::spawn_blocking(take_sample).await {
            return std::future::pending().await;
        }
    }
}

/// Periodically closes idle SQL Gateway sessions. Never returns.
async fn end_idle_sessions(api: Arc<ApiState>) {
    loop {
        tokio::time::sleep(SESSION_EXPIRY_INTERVAL).await;
        let (api, idle) = (api.clone(), api.sessions.take_idle(Instant::now()));
        let close_sessions =
            move || idle.iter().for_each(|session| gateway::sessions::close_operations(&api.handle, session));
        if tokio::task::spawn_blocking(close_sessions).await.is_err() {
            tracing::error!(
                "cannot close idle sessions; their queries keep running until the client heartbeat times out"
            );
        }
    }
}

/// Authentication, TLS and audit log, shared by all client-facing ports.
#[derive(Debug, Clone)]
pub struct SecurityContext {
    /// The authenticator; `None` if authentication is disabled.
    pub access: Option<Arc<Authenticator>>,
    /// The TLS configuration; `None` if TLS is disabled.
    pub tls: Option<RestTls>,
    /// The audit log; `None` if it is disabled.
    pub audit: Option<Arc<AuditLogWriter>>,
}

/// A running REST server. Dropping it stops it.
#[derive(Debug)]
pub struct RestServer {
    address: SocketAddr,
    scheme: &'static str,
    security: SecurityContext,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl RestServer {
    /// Opens a port and serves a JobManager's REST API there. The JobManager need not be the leader.
    ///
    /// # Errors
    /// As [`RestListener::bind`] and [`RestListener::serve`].
    pub fn start(bind: &str, handle: JobManagerHandle, options: RestOptions) -> Result<Self> {
        RestListener::bind(bind)?.serve(handle, options)
    }

    /// The bound address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The server's authentication, TLS and audit log.
    pub fn security(&self) -> &SecurityContext {
        &self.security
    }

    /// The server's base URL.
    pub fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.address)
    }
}

impl Drop for RestServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("the REST server thread panicked");
        }
    }
}
