//! Calls the active NameNode of a name service, and fails over to the others.
//!
//! Invariant: a call that may have been executed is repeated only if it is idempotent.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use hadoop_native::HadoopError;
use hadoop_native::rpc::{RpcConnection, RpcConnectionSettings};
use hadoop_native::security::{ClientAuth, KerberosCredentials, KerberosServerPrincipal};
use prost::Message;
use prost::bytes::Bytes;
use streamkeeper_net::backoff::Backoff;
use tokio::runtime::Handle;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::config::{Config, Keytab};
use crate::error::{exception_class, to_io, within};

const FAILOVER_BACKOFF: Backoff = Backoff::from_millis(100, 3000);

/// The methods whose repetition would fail after the first call has succeeded.
const AT_MOST_ONCE_METHODS: [&str; 3] = ["create", "rename2", "updatePipeline"];

/// The NameNodes of one file system.
pub(crate) struct NameService {
    /// The name service's id, or the only NameNode's `host:port`.
    pub(crate) authority: String,
    config: Arc<Config>,
    login: Option<Arc<ClientAuth>>,
    namenodes: Vec<NameNode>,
    /// The index of the NameNode to try first.
    active: AtomicUsize,
    /// Whether a connection has ever succeeded. Until then, a failure probably means a wrong address.
    was_reached: AtomicBool,
}

struct NameNode {
    address: String,
    connection: Mutex<Option<Arc<RpcConnection<()>>>>,
}

/// What follows a failed call.
#[derive(PartialEq)]
enum Recovery {
    /// The error is the call's result.
    None,
    /// The NameNode is active, but cannot execute the call yet.
    Retry,
    /// The NameNode has not executed the call, but another one may.
    FailOver,
    /// The connection has failed, and the call may have been executed.
    FailOverIfIdempotent,
}

struct CallError {
    cause: HadoopError,
    recovery: Recovery,
}

impl From<HadoopError> for CallError {
    fn from(cause: HadoopError) -> Self {
        let recovery = match exception_class(&cause) {
            Some("StandbyException" | "ObserverRetryOnActiveException") => Recovery::FailOver,
            Some("RetriableException" | "NotReplicatedYetException") => Recovery::Retry,
            None if matches!(cause, HadoopError::IOError(_)) => Recovery::FailOver,
            _ => Recovery::None,
        };
        Self { cause, recovery }
    }
}

impl NameService {
    pub(crate) fn new(authority: &str, config: Arc<Config>, keytab: Option<Keytab>) -> io::Result<Self> {
        let authority = config.resolve_authority(authority)?;
        let addresses = config.namenode_addresses(&authority)?.into_iter();
        let namenodes = addresses.map(|address| NameNode { address, connection: Mutex::default() }).collect();

        let (principal, path) = keytab.map(|keytab| (keytab.principal, keytab.path)).unzip();
        let login = KerberosCredentials::new(principal, path, None).map_err(to_io)?.map(ClientAuth::new);
        Ok(Self { authority, config, login, namenodes, active: 0.into(), was_reached: false.into() })
    }

    /// Calls a method of `ClientProtocol`. Waits up to the RPC timeout for a NameNode to become active.
    pub(crate) async fn call<R: Message + Default>(
        &self,
        method: &str,
        request: impl Message,
    ) -> io::Result<R> {
        let response = self.call_active(method, &request.encode_length_delimited_to_vec()).await?;
        Ok(R::decode_length_delimited(response)?)
    }

    async fn call_active(&self, method: &str, request: &[u8]) -> io::Result<Bytes> {
        let deadline = Instant::now() + self.config.rpc_timeout;
        let mut backoff = FAILOVER_BACKOFF;
        let mut index = self.active.load(Ordering::Relaxed);
        let mut attempts = 0;
        loop {
            let CallError { cause, recovery } =
                match self.call_one(&self.namenodes[index], method, request).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };
            if matches!(recovery, Recovery::FailOver | Recovery::FailOverIfIdempotent) {
                index = (index + 1) % self.namenodes.len();
                self.active.store(index, Ordering::Relaxed);
            }
            let is_unrepeatable =
                recovery == Recovery::FailOverIfIdempotent && AT_MOST_ONCE_METHODS.contains(&method);
            if recovery == Recovery::None || is_unrepeatable {
                return Err(to_io(cause));
            }

            attempts += 1;
            if attempts == self.namenodes.len() {
                if Instant::now() >= deadline || !self.was_reached.load(Ordering::Relaxed) {
                    return Err(to_io(cause));
                }
                attempts = 0;
                sleep(backoff.next_delay()).await;
            }
        }
    }

    async fn call_one(&self, namenode: &NameNode, method: &str, request: &[u8]) -> Result<Bytes, CallError> {
        // The timeout includes the wait for other callers' connection attempts.
        let connected = within(self.config.rpc_timeout, async { Ok(self.connection(namenode).await) }).await;
        let connection = connected.map_err(HadoopError::IOError)??;
        let error = match connection.call(method, request).await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        if !error.can_retry_after_disconnect(true) {
            return Err(error.into_error().into());
        }

        // If the lock is held, another caller is about to notice the failure, or is already reconnecting.
        if let Ok(mut cached) = namenode.connection.try_lock() {
            cached.take_if(|cached| Arc::ptr_eq(cached, &connection));
        }
        let was_sent = !error.can_retry_after_disconnect(false);
        let recovery = if was_sent { Recovery::FailOverIfIdempotent } else { Recovery::FailOver };
        Err(CallError { cause: error.into_error(), recovery })
    }

    async fn connection(&self, namenode: &NameNode) -> Result<Arc<RpcConnection<()>>, HadoopError> {
        let mut cached = namenode.connection.lock().await;
        if let Some(connection) = cached.as_ref().filter(|connection| connection.is_alive()) {
            return Ok(connection.clone());
        }

        let hadoop = &self.config.hadoop;
        let principals = hadoop.get("dfs.namenode.kerberos.principal.pattern").unwrap_or("*");
        let settings = RpcConnectionSettings {
            protocol: "org.apache.hadoop.hdfs.protocol.ClientProtocol",
            token_kind: "HDFS_DELEGATION_TOKEN",
            token_service: &format!("ha-hdfs:{}", self.authority),
            token_service_aliases: std::slice::from_ref(&namenode.address),
            token: None,
            effective_user: None,
            auth: self.login.clone(),
            server_principal: Some(KerberosServerPrincipal::Pattern(principals.to_owned())),
        };
        let connection =
            RpcConnection::connect(&namenode.address, settings, None, hadoop, &Handle::current()).await?;
        self.was_reached.store(true, Ordering::Relaxed);
        Ok(cached.insert(Arc::new(connection)).clone())
    }
}
