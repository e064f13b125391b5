//! The AdminServer's HTTP server, with ZooKeeper's routes. It runs on its own thread.
//!
//! It accesses the core only by sending it queries, so a slow or hostile HTTP client does not affect
//! ZooKeeper clients.

use std::collections::BTreeMap;
use std::io::Read;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::extract::{Path, Query, Request, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use futures_util::TryStreamExt;
use parking_lot::Mutex;
use serde_json::{Map, Value, json};
use streamkeeper_keeper_database::storage::{self, Compression, RealDisk};
use streamkeeper_net::cross_origin::OriginPolicy;
use streamkeeper_net::http::{self, ListenerTls};
use tokio::sync::oneshot;
use tokio_util::io::{ReaderStream, StreamReader, SyncIoBridge};

use super::login::{self, AuthFailure, Client};
use super::{commands, json};
use crate::four_letter::ServerInfo;
use crate::metrics::{self, measurements::StorageMetrics};
use crate::server::{CoreHandle, ServerError};

/// The ratio of the minimum interval between restores to the minimum interval between snapshots. ZooKeeper
/// 3.9 derives both rate limits from one setting, but reads it in a different unit for each.
const SNAPSHOT_RATE_FACTOR: u32 = 1000;

/// The error for a restore on an ensemble member. The other members would keep their data, and the replicas
/// would diverge.
const RESTORE_ON_MEMBER_ERROR: &str = "this server is a member of an ensemble, and the other members would keep their data: stop all \
 members, restore the same backup to the data directory of each one (streamkeeper zk restore BACKUP \
 --data-dir DIR), and start them again";

/// Limits HTTP connections, so that file descriptors remain for ZooKeeper clients.
const LIMITS: http::Limits = http::Limits { connections: 100, idleness: None, body: None, always: &[] };

/// The options of the AdminServer.
#[derive(Debug, Clone)]
pub struct AdminOptions {
    /// The listen addresses. The first that can be bound is used.
    pub addresses: Vec<SocketAddr>,
    /// The path prefix of the commands, such as `/commands`.
    pub command_url: String,
    /// Whether the `snapshot` command is enabled.
    pub snapshot: bool,
    /// Whether the `restore` command is enabled.
    pub restore: bool,
    /// The minimum interval between restores. The interval between snapshots is a thousandth of it.
    pub restore_interval: Duration,
    /// The maximum snapshot size for `restore`. The restored tree is held in memory alongside the current
    /// one.
    pub max_restore_bytes: u64,
    /// How snapshots are compressed.
    pub compression: Compression,
    /// The HTTPS settings, or `None` for plain HTTP.
    pub secured: Option<ListenerTls>,
}

impl AdminOptions {
    /// The default of `max_restore_bytes`.
    pub(crate) const MAX_RESTORE_BYTES: u64 = 16 << 30;
}

/// The options of the Prometheus endpoint.
#[derive(Debug, Clone)]
pub struct MetricsOptions {
    /// The listen addresses. The first that can be bound is used.
    pub addresses: Vec<SocketAddr>,
    /// The HTTPS settings, or `None` for plain HTTP.
    pub secured: Option<ListenerTls>,
}

/// A running HTTP server. Dropping it stops it.
#[derive(Debug)]
pub struct HttpServer {
    address: SocketAddr,
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
}

impl HttpServer {
    /// The listen address.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    fn start(
        name: &str,
        key: &'static str,
        addresses: &[SocketAddr],
        secured: Option<ListenerTls>,
        router: Router,
    ) -> Result<HttpServer, ServerError> {
        let listener = std::net::TcpListener::bind(addresses).map_err(|source| {
            let address = addresses.first().copied().unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], 0)));
            ServerError::ListenHttp { key, address, source }
        })?;
        let system_error = |doing| move |source| ServerError::System { doing, source };
        listener.set_nonblocking(true).map_err(system_error("listen for HTTP"))?;
        let address = listener.local_addr().map_err(system_error("listen for HTTP"))?;

        let origin_policy = Arc::new(OriginPolicy::new(None, address.port()));
        let router = router.layer(from_fn_with_state(origin_policy, reject_cross_origin));

        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(system_error("start an HTTP server"))?;
        let (stop, stopped) = oneshot::channel();
        let thread = std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || {
                let served: std::io::Result<()> = runtime.block_on(async {
                    let listener = tokio::net::TcpListener::from_std(listener)?;
                    tokio::select! {
                        never = http::serve(listener, router, LIMITS, secured) => match never {},
                        _ = stopped => Ok(()),
                    }
                });
                if let Err(error) = served {
                    tracing::error!(%error, "the HTTP server has stopped");
                }
                // Do not let running requests delay the server's shutdown.
                runtime.shutdown_background();
            })
            .map_err(system_error("start an HTTP server's thread"))?;
        Ok(HttpServer { address, stop: Some(stop), thread: Some(thread) })
    }
}

impl Drop for HttpServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if self.thread.take().is_some_and(|thread| thread.join().is_err()) {
            tracing::error!("an HTTP server's thread has panicked");
        }
    }
}

/// Rejects cross-origin browser requests, because some commands have side effects.
async fn reject_cross_origin(
    State(origin_policy): State<Arc<OriginPolicy>>,
    request: Request,
    next: Next,
) -> Response {
    match origin_policy.refusal(request.method(), request.headers(), request.extensions()) {
        None => next.run(request).await,
        Some(reason) => (StatusCode::FORBIDDEN, reason).into_response(),
    }
}

/// Starts the endpoint for Prometheus: `/metrics`.
///
/// # Errors
/// The address cannot be listened on.
pub fn serve_metrics(options: &MetricsOptions, core: CoreHandle) -> Result<HttpServer, ServerError> {
    let handler = move || async move {
        match run_blocking(move || core.ask(|core| metrics::of(core))).await {
            Some(samples) => (
                [(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")],
                metrics::prometheus(&samples),
            )
                .into_response(),
            None => StatusCode::SERVICE_UNAVAILABLE.into_response(),
        }
    };
    HttpServer::start(
        "keeper-metrics",
        if options.secured.is_some() { "metricsProvider.httpsPort" } else { "metricsProvider.httpPort" },
        &options.addresses,
        options.secured.clone(),
        Router::new().route("/metrics", get(handler)),
    )
}

/// Starts the admin server.
///
/// # Errors
/// The address cannot be listened on.
pub(crate) fn serve_admin(
    options: AdminOptions,
    core: CoreHandle,
    info: ServerInfo,
) -> Result<HttpServer, ServerError> {
    let addresses = options.addresses.clone();
    let secured = options.secured.clone();

    let root = format!("/{}", options.command_url.trim_matches('/'));
    let command_route = format!("{root}/{{command}}");
    let state = Arc::new(Admin { options, core, info, limits: Mutex::default() });

    let router = Router::new()
        .route(&root, get(list_commands))
        .route(&format!("{root}/"), get(list_commands))
        .route(&command_route, get(run_get).post(run_post))
        .with_state(state);
    HttpServer::start("keeper-admin", "admin.serverPort", &addresses, secured, router)
}

struct Admin {
    options: AdminOptions,
    core: CoreHandle,
    info: ServerInfo,
    limits: Mutex<RateLimits>,
}

/// When each rate-limited command last ran.
#[derive(Default)]
struct RateLimits {
    snapshot: Option<Instant>,
    restore: Option<Instant>,
}

type CommandResponse = (StatusCode, Map<String, Value>);

async fn list_commands(State(admin): State<Arc<Admin>>) -> Response {
    let root = format!("/{}", admin.options.command_url.trim_matches('/'));
    let mut names: Vec<&str> = commands::COMMANDS.iter().map(|names| names[0]).collect();
    names.sort_unstable();
    let links: String =
        names.iter().map(|name| format!("<a href=\"{root}/{name}\">{name}</a>\n<br/>\n")).collect();
    ([(header::CONTENT_TYPE, "text/html;charset=utf-8")], links).into_response()
}

async fn run_get(
    State(admin): State<Arc<Admin>>,
    client: Client,
    Path(name): Path<String>,
    Query(arguments): Query<BTreeMap<String, String>>,
    headers: HeaderMap,
) -> Response {
    let Some(command) = commands::primary_name(&name) else {
        // Apache also responds to an unknown command with status 200.
        return json_response((
            StatusCode::OK,
            commands::failure(&name, &format!("Unknown command: {name}")),
        ));
    };
    match command {
        "snapshot" => match admin.authorize(command, client, &headers).await {
            Ok(()) => admin.snapshot(arguments.get("streaming").is_none_or(|value| value == "true")).await,
            Err(response) => json_response(response),
        },
        "restore" => json_response((
            StatusCode::METHOD_NOT_ALLOWED,
            commands::failure(command, "restore requires a POST request with a snapshot"),
        )),
        command => {
            let core = admin.core.clone();
            let info = admin.info.clone();
            let answered =
                run_blocking(move || core.ask(move |core| commands::run(core, &info, command, &arguments)))
                    .await;
            json_response(match answered {
                Some(fields) => (StatusCode::OK, fields),
                None => (
                    StatusCode::OK,
                    commands::failure(command, "This ZooKeeper instance is not currently serving requests"),
                ),
            })
        }
    }
}

async fn run_post(
    State(admin): State<Arc<Admin>>,
    client: Client,
    Path(name): Path<String>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    match commands::primary_name(&name) {
        Some("restore") => match admin.authorize("restore", client, &headers).await {
            Ok(()) => json_response(admin.restore(body).await),
            Err(response) => json_response(response),
        },
        Some(command) => json_response((
            StatusCode::METHOD_NOT_ALLOWED,
            commands::failure(command, &format!("{command} requires a GET request")),
        )),
        None => {
            json_response((StatusCode::OK, commands::failure(&name, &format!("Unknown command: {name}"))))
        }
    }
}

impl Admin {
    /// Checks that the `Authorization: <scheme> <credentials>` header grants access to all znodes.
    async fn authorize(
        &self,
        command: &'static str,
        client: Client,
        headers: &HeaderMap,
    ) -> Result<(), CommandResponse> {
        let reject = |status, why: &str| Err((status, commands::failure(command, why)));
        let Some(authorization) = headers.get(header::AUTHORIZATION).and_then(|value| value.to_str().ok())
        else {
            return reject(StatusCode::UNAUTHORIZED, "Auth info is missing for the command");
        };

        let core = self.core.clone();
        let authorization = authorization.to_owned();
        match run_blocking(move || core.ask(move |core| login::authorize(core, &client, &authorization)))
            .await
        {
            Some(Ok(())) => Ok(()),
            Some(Err(AuthFailure::Unauthorized(why))) => reject(StatusCode::FORBIDDEN, &why),
            Some(Err(AuthFailure::Unauthenticated)) | None => {
                reject(StatusCode::UNAUTHORIZED, "Not authenticated")
            }
        }
    }

    /// Takes a snapshot. With `streaming`, also sends it as the response body.
    async fn snapshot(&self, streaming: bool) -> Response {
        if !self.options.snapshot {
            return json_response((
                StatusCode::SERVICE_UNAVAILABLE,
                commands::failure("snapshot", "snapshot is disabled"),
            ));
        }
        if !self.try_acquire_rate_limit(
            |limits| &mut limits.snapshot,
            self.options.restore_interval / SNAPSHOT_RATE_FACTOR,
        ) {
            self.update_storage_metrics(|storage_metrics| storage_metrics.snapshots_rate_limited += 1).await;
            return json_response((
                StatusCode::TOO_MANY_REQUESTS,
                commands::failure("snapshot", "rate limited"),
            ));
        }

        let core = self.core.clone();
        let info = self.info.clone();
        let compression = self.options.compression;
        let taken = run_blocking(move || Some(take_snapshot(&core, &info, compression))).await;
        let (zxid, path) = match taken {
            Some(Ok(taken)) => taken,
            Some(Err(error)) => {
                return json_response((
                    StatusCode::INTERNAL_SERVER_ERROR,
                    commands::failure("snapshot", &error),
                ));
            }
            None => return StatusCode::SERVICE_UNAVAILABLE.into_response(),
        };

        let file = match tokio::fs::File::open(&path).await {
            Ok(file) => file,
            Err(error) => {
                let error = format!("cannot read the snapshot {}: {error}", path.display());
                return json_response((
                    StatusCode::INTERNAL_SERVER_ERROR,
                    commands::failure("snapshot", &error),
                ));
            }
        };
        let bytes = file.metadata().await.map_or(0, |metadata| metadata.len());

        let mut response = match streaming {
            true => (
                [(header::CONTENT_TYPE, "application/octet-stream")],
                Body::from_stream(ReaderStream::new(file)),
            )
                .into_response(),
            false => json_response((
                StatusCode::OK,
                Map::from_iter([
                    ("command".to_owned(), "snapshot".into()),
                    ("error".to_owned(), Value::Null),
                ]),
            )),
        };
        for (name, value) in [("last_zxid", format!("0x{zxid:x}")), ("snapshot_size", bytes.to_string())] {
            if let Ok(value) = HeaderValue::from_str(&value) {
                response.headers_mut().insert(HeaderName::from_static(name), value);
            }
        }
        response
    }

    /// Replaces all data with the snapshot in the request body.
    async fn restore(&self, body: Body) -> CommandResponse {
        if !self.options.restore {
            return (StatusCode::SERVICE_UNAVAILABLE, commands::failure("restore", "restore is disabled"));
        }

        let core = self.core.clone();
        if run_blocking(move || core.ask(|core| core.standing().is_some())).await == Some(true) {
            return (StatusCode::CONFLICT, commands::failure("restore", RESTORE_ON_MEMBER_ERROR));
        }
        if !self.try_acquire_rate_limit(|limits| &mut limits.restore, self.options.restore_interval) {
            self.update_storage_metrics(|storage_metrics| storage_metrics.restores_rate_limited += 1).await;
            return (StatusCode::TOO_MANY_REQUESTS, commands::failure("restore", "rate limited"));
        }

        let stream = StreamReader::new(body.into_data_stream().map_err(std::io::Error::other));
        let mut reader = SyncIoBridge::new(stream).take(self.options.max_restore_bytes);
        let core = self.core.clone();
        let restored = run_blocking(move || {
            let name = std::path::Path::new("sent with the request");
            let (extended_types, storage_metrics) =
                core.ask(|core| (core.tree().extended_types(), core.counters().figures.storage.clone()))?;
            let started = Instant::now();
            let restored = match storage::snapshot_reader::read_from(&mut reader, name, 0, extended_types) {
                Ok(snapshot) => {
                    core.restore(snapshot.tree, snapshot.sessions)?.map_err(|error| error.to_string())
                }
                Err(_) if reader.limit() == 0 => Err("the snapshot is too large".to_owned()),
                Err(error) => Err(error.to_string()),
            };
            let mut storage_metrics = storage_metrics.lock();
            match &restored {
                Ok(_) => storage_metrics.restore.add(started.elapsed().as_millis() as u64),
                Err(_) => storage_metrics.restore_errors += 1,
            }
            Some(restored)
        })
        .await;

        match restored {
            Some(Ok(zxid)) => {
                let fields =
                    [("last_zxid", json!(zxid)), ("command", json!("restore")), ("error", Value::Null)];
                (StatusCode::OK, fields.into_iter().map(|(key, value)| (key.to_owned(), value)).collect())
            }
            Some(Err(error)) => (StatusCode::INTERNAL_SERVER_ERROR, commands::failure("restore", &error)),
            None => (StatusCode::SERVICE_UNAVAILABLE, commands::failure("restore", "the server has stopped")),
        }
    }

    async fn update_storage_metrics(&self, update: fn(&mut StorageMetrics)) {
        let core = self.core.clone();
        run_blocking(move || core.ask(move |core| update(&mut core.counters().figures.storage()))).await;
    }

    /// Returns whether a command's rate limit allows a run now, and records the run if so. `select_last_run`
    /// selects the time of the command's last run.
    fn try_acquire_rate_limit(
        &self,
        select_last_run: impl FnOnce(&mut RateLimits) -> &mut Option<Instant>,
        interval: Duration,
    ) -> bool {
        let mut limits = self.limits.lock();
        let last = select_last_run(&mut limits);
        let now = Instant::now();
        let is_allowed = last.is_none_or(|last| now.duration_since(last) >= interval);
        if is_allowed {
            *last = Some(now);
        }
        is_allowed
    }
}

/// Writes a snapshot of the current state to the snapshot directory.
fn take_snapshot(
    core: &CoreHandle,
    info: &ServerInfo,
    compression: Compression,
) -> Result<(i64, PathBuf), String> {
    let directory = info.data_dir.as_deref().ok_or("this server runs in memory and has no data directory")?;
    let ((frozen, sessions), storage_metrics) = core
        .ask(|core| (core.freeze(), core.counters().figures.storage.clone()))
        .ok_or("the server has stopped")?;
    let started = Instant::now();
    let written = storage::snapshot::write(&RealDisk, directory, &frozen, &sessions, compression);
    let mut storage_metrics = storage_metrics.lock();
    storage_metrics.snapshot.add(started.elapsed().as_millis() as u64);
    storage_metrics.snapshot_errors += u64::from(written.is_err());
    Ok((frozen.zxid(), written.map_err(|error| error.to_string())?))
}

/// Runs a blocking call outside the HTTP server's thread.
async fn run_blocking<T: Send + 'static>(call: impl FnOnce() -> Option<T> + Send + 'static) -> Option<T> {
    tokio::task::spawn_blocking(call).await.ok().flatten()
}

fn json_response((status, fields): CommandResponse) -> Response {
    let text = json::to_text(&Value::Object(fields));
    (status, [(header::CONTENT_TYPE, "application/json")], text).into_response()
}
