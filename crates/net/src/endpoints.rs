//! Records which services each job connects to, and which of them seem unreachable from this host.
//!
//! An *endpoint* is a `HOST:PORT`. All clients connect through `stream` or `client`, so no connector reports anything,
//! and it does not matter whether it retries or fails. An endpoint is *suspect* if a connection attempt has failed
//! or hangs, or if the kernel gets no acknowledgements on an open connection. A suspicion only causes probes.
//!
//! Invariant: nothing is recorded until [`enable`] is called, and a healthy service is never probed.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{TcpStream, ToSocketAddrs};
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::liveness::{Health, WatchedConnection};

/// A connection attempt that takes longer makes its endpoint suspect, and fails a probe. It covers one lost packet.
pub(crate) const SLOW_CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a failed connection attempt keeps an endpoint suspect, and [`abandon`] lasts.
const RETENTION: Duration = Duration::from_secs(30);

static JOB_OF_THREAD: OnceLock<fn() -> Option<String>> = OnceLock::new();
static REGISTRY: Mutex<Registry> =
    Mutex::new(Registry { endpoints: BTreeMap::new(), abandoned_at: BTreeMap::new() });

thread_local! {
    static INHERITED_JOB: RefCell<Option<String>> = const { RefCell::new(None) };
}

tokio::task_local! {
    /// The job on whose behalf a future runs on the background runtime.
    pub(crate) static JOB_OF_TASK: Option<String>;
}

/// The ids of the jobs that use each suspect endpoint.
pub type Suspects = BTreeMap<String, BTreeSet<String>>;

#[derive(Default)]
struct Registry {
    endpoints: BTreeMap<String, Endpoint>,
    /// When the leader began to move each job off this host.
    abandoned_at: BTreeMap<String, Instant>,
}

#[derive(Default)]
struct Endpoint {
    /// When each job last connected, or sent a request.
    used_at: BTreeMap<String, Instant>,
    /// Closed ones are removed at the next search for suspects.
    connections: BTreeSet<WatchedConnection>,
    /// When a connection attempt last failed, unless one has succeeded since.
    failed_at: Option<Instant>,
}

impl Registry {
    fn expire(&mut self, is_hosted: impl Fn(&str) -> bool, now: Instant) {
        let is_recent = |at: Instant| now.saturating_duration_since(at) < RETENTION;
        self.abandoned_at.retain(|_, at| is_recent(*at));
        self.endpoints.retain(|_, endpoint| {
            endpoint.failed_at.take_if(|at| !is_recent(*at));
            endpoint.used_at.retain(|job, at| is_recent(*at) || is_hosted(job));
            !endpoint.used_at.is_empty()
        });
    }

    fn suspects(&mut self, health_of: impl Fn(WatchedConnection) -> Health) -> Suspects {
        let mut suspects = Suspects::new();
        for (name, endpoint) in &mut self.endpoints {
            let mut is_suspect = endpoint.failed_at.is_some();
            endpoint.connections.retain(|connection| {
                let health = health_of(*connection);
                is_suspect |= health == Health::Unresponsive;
                health != Health::Unknown
            });
            if is_suspect {
                suspects.insert(name.clone(), endpoint.used_at.keys().cloned().collect());
            }
        }
        suspects
    }
}

/// Starts recording. `job_of_thread` returns the id of the job that the calling thread works for.
pub fn enable(job_of_thread: fn() -> Option<String>) {
    JOB_OF_THREAD.get_or_init(|| job_of_thread);
}

/// The job that the caller works for, if recording is enabled.
pub(crate) fn current_job() -> Option<String> {
    let job_of_thread = JOB_OF_THREAD.get()?;
    let of_task = JOB_OF_TASK.try_with(Clone::clone).ok().flatten();
    of_task.or_else(|| INHERITED_JOB.with_borrow(Clone::clone)).or_else(job_of_thread)
}

/// Wraps the body of a new thread, so that its connections belong to the caller's job.
pub fn inherit_job<T>(body: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let job = current_job();
    move || {
        INHERITED_JOB.set(job);
        body()
    }
}

pub(crate) fn record_use(endpoint: String, job: String) {
    REGISTRY.lock().endpoints.entry(endpoint).or_default().used_at.insert(job, Instant::now());
}

pub(crate) fn record_connected(endpoint: &str, connection: WatchedConnection) {
    if let Some(endpoint) = REGISTRY.lock().endpoints.get_mut(endpoint) {
        endpoint.connections.insert(connection);
        endpoint.failed_at = None;
    }
}

pub(crate) fn record_failure(endpoint: &str) {
    if let Some(endpoint) = REGISTRY.lock().endpoints.get_mut(endpoint) {
        endpoint.failed_at = Some(Instant::now());
    }
}

/// Makes a job's hanging connection attempts fail early for a while, so that its cancelled tasks exit.
pub fn abandon(job: String) {
    REGISTRY.lock().abandoned_at.insert(job, Instant::now());
}

pub(crate) fn is_abandoned(job: &str) -> bool {
    REGISTRY.lock().abandoned_at.get(job).is_some_and(|at| at.elapsed() < RETENTION)
}

/// Drops old records, except for those of hosted jobs. Returns whether any endpoint is left.
pub fn expire(is_hosted: impl Fn(&str) -> bool) -> bool {
    let mut registry = REGISTRY.lock();
    registry.expire(is_hosted, Instant::now());
    !registry.endpoints.is_empty()
}

/// Finds the suspect endpoints. It makes two system calls for each open connection.
pub fn suspects() -> Suspects {
    REGISTRY.lock().suspects(WatchedConnection::health)
}

/// Whether an endpoint accepts a connection from this host. Blocks.
pub fn is_reachable(endpoint: &str) -> bool {
    let accepts = |address| TcpStream::connect_timeout(&address, SLOW_CONNECT_TIMEOUT).is_ok();
    endpoint.to_socket_addrs().is_ok_and(|mut addresses| addresses.any(accepts))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_is_suspect_after_a_recent_failure_or_while_its_peer_is_silent() {
        let now = Instant::now();
        let connection = WatchedConnection::new(&0, "10.0.0.1:5432".parse().unwrap());
        let used_by = |job: &str| BTreeMap::from([(job.to_owned(), now)]);
        let mut registry = Registry::default();
        let database =
            Endpoint { used_at: used_by("hosted"), connections: [connection].into(), failed_at: None };
        let broker = Endpoint { used_at: used_by("ended"), connections: [].into(), failed_at: Some(now) };
        registry.endpoints = [("db:5432".to_owned(), database), ("kafka:9092".to_owned(), broker)].into();

        assert_eq!(Vec::from_iter(registry.suspects(|_| Health::Responsive).into_keys()), ["kafka:9092"]);
        registry.expire(|job| job == "hosted", now + RETENTION);
        assert!(registry.suspects(|_| Health::Responsive).is_empty());
        let expected = Suspects::from([("db:5432".to_owned(), ["hosted".to_owned()].into())]);
        assert_eq!((registry.suspects(|_| Health::Unresponsive), registry.endpoints.len()), (expected, 1));

        assert!(registry.suspects(|_| Health::Unknown).is_empty());
        assert!(registry.endpoints["db:5432"].connections.is_empty());
    }
}
