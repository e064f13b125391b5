//! Creates the client for one HDFS cluster, and runs its requests.
//!
//! The client fails over between NameNodes and recovers from failed DataNodes by itself. A request that still
//! fails, for example because the response to a rename was lost, is repeated here as a whole.
//!
//! Invariant: requests run on a dedicated runtime, so callers can use any runtime.

use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use streamkeeper_hdfs::{Client, Config, Keytab, random_u64};
use streamkeeper_kerberos::Login;
use tokio::runtime::Runtime;
use tokio::time::{Instant, sleep};

use crate::settings::{HADOOP_CONF_DIR, HADOOP_PREFIX, Settings};

const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(3);
const MAX_RETRIES: u32 = 8;

fn runtime() -> io::Result<&'static Runtime> {
    static RUNTIME: OnceLock<io::Result<Runtime>> = OnceLock::new();
    let built = RUNTIME.get_or_init(|| {
        tokio::runtime::Builder::new_multi_thread().worker_threads(2).thread_name("hdfs").enable_all().build()
    });
    built
        .as_ref()
        .map_err(|error| io::Error::other(format!("cannot start the HDFS client's threads: {error}")))
}

/// Runs a future on the runtime of the HDFS clients.
pub(super) async fn spawn<T: Send + 'static>(
    future: impl Future<Output = io::Result<T>> + Send + 'static,
) -> io::Result<T> {
    runtime()?.spawn(future).await.map_err(io::Error::other)?
}

/// Reads Hadoop's site files, with the overrides from Flink's configuration.
fn load_config(settings: &Settings) -> io::Result<Config> {
    let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let directory = variable("HADOOP_CONF_DIR")
        .or_else(|| HADOOP_CONF_DIR.iter().find_map(|key| settings.get("", key)).map(PathBuf::from))
        .or_else(|| Some(variable("HADOOP_HOME")?.join("etc/hadoop")));
    Config::load(directory.as_deref(), FromIterator::from_iter(settings.with_prefix(HADOOP_PREFIX)))
}

/// Returns the process's Kerberos login after verifying it, because the HDFS client's own errors would not
/// name the login.
fn verified_login() -> io::Result<Login> {
    let login = streamkeeper_kerberos::settings::Settings::current().login()?.ok_or_else(|| {
        let message =
            "Hadoop's configuration requires Kerberos: set security.kerberos.login.keytab and .principal";
        io::Error::new(ErrorKind::InvalidInput, message)
    })?;
    match login.verify_client() {
        Err(error) if !error.is_transient() => Err(error.into()),
        _ => Ok(login),
    }
}

/// The connection to one HDFS cluster.
pub(super) struct Connection {
    client: Arc<Client>,
    /// No retry of a request starts after this time.
    retry_timeout: Duration,
}

impl Connection {
    pub(super) fn new(authority: &str, settings: &Settings) -> io::Result<Self> {
        let config = load_config(settings)?;
        let login = if config.is_secure() { Some(verified_login()?) } else { None };
        let keytab =
            login.and_then(|login| Some(Keytab { principal: login.principal?, path: login.keytab? }));
        let retry_timeout = config.rpc_timeout * 2;
        Ok(Self { client: Arc::new(Client::new(authority, config, keytab)?), retry_timeout })
    }

    pub(super) fn authority(&self) -> &str {
        self.client.authority()
    }

    /// Runs a request, and repeats it after transient errors. An earlier attempt may have taken effect.
    pub(super) async fn retry<T, F>(
        self: &Arc<Self>,
        request: impl Fn(Arc<Client>) -> F + Send + 'static,
    ) -> io::Result<T>
    where
        T: Send + 'static,
        F: Future<Output = io::Result<T>> + Send,
    {
        let connection = self.clone();
        spawn(async move {
            let deadline = Instant::now() + connection.retry_timeout;
            let mut retries = 0;
            loop {
                let pending = request(connection.client.clone());
                let error = match Box::pin(pending).await {
                    Err(error) if matches!(error.kind(), ErrorKind::Other | ErrorKind::TimedOut) => error,
                    result => return result,
                };
                if retries == MAX_RETRIES || Instant::now() >= deadline {
                    return Err(io::Error::new(
                        error.kind(),
                        format!("hdfs://{}: {error}", connection.authority()),
                    ));
                }

                tracing::debug!("retrying a request to hdfs://{}: {error}", connection.authority());
                // Add jitter, so that concurrent writers stop deleting each other's staged files.
                let backoff = (INITIAL_BACKOFF * (1 << retries)).min(MAX_BACKOFF);
                sleep(backoff / 2 + backoff * u32::from(random_u64() as u8) / 256).await;
                retries += 1;
            }
        })
        .await
    }
}
