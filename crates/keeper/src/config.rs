//! The server's configuration: `zoo.cfg`, with the keys of the ZooKeeper 3.9 administrator's guide.
//!
//! A key may be written with or without the `zookeeper.` prefix. Unknown keys, and keys that have no effect
//! here, produce a [`Warning`]. An invalid value is a `ConfigError`, with its file and line.
//!
//! Submodules: `declared` (keys with types and defaults), `ignored_keys`,
//! `settings` (raw values by key), `read` and `security` (conversion to typed values), `jaas` (SASL
//! users), `listen` (addresses).

mod declared;
mod dynamic;
mod ensemble;
mod ignored_keys;
mod listen;
mod quorum;
mod read;
mod security;
mod settings;
#[cfg(test)]
mod tests;

pub use declared::{DECLARED, KeyDeclaration};
pub use dynamic::DynamicFiles;
pub use ensemble::Ensemble;
pub use ignored_keys::{FIXED_FLAGS, IGNORED_KEYS};
pub use listen::{ListenAddress, Server};
pub use quorum::{QuorumSasl, QuorumTls};
pub(crate) use read::redact;
pub use security::Security;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamkeeper_keeper_database::storage::Compression;
use streamkeeper_tls::Settings as TlsSettings;
use streamkeeper_zk_client::config::{Origin, Result, Warning, read_file};

use crate::access::Access;
use crate::authentication::{Authentication, SaslSettings};
use crate::core::{self, CoreOptions, PrepOptions};

/// The configuration of a server. Unset keys have ZooKeeper's defaults, unless a field says otherwise.
#[derive(Debug, Clone)]
pub struct Config {
    /// The snapshot directory (`dataDir`).
    pub data_dir: PathBuf,
    /// The transaction log directory (`dataLogDir`, or `dataDir`).
    pub data_log_dir: PathBuf,
    /// Whether missing directories are created (`datadir.autocreate`).
    pub create_dirs: bool,
    /// Whether an empty `dataDir` counts as a new server even without a file `initialize` (`db.autocreate`).
    pub create_database: bool,
    /// This server's id, from the file `myid`.
    pub my_id: Option<i64>,
    /// Where clients connect (`clientPort`, `clientPortAddress`).
    pub client: Option<ListenAddress>,
    /// Where clients connect over TLS (`secureClientPort`, `secureClientPortAddress`).
    pub secure_client: Option<ListenAddress>,
    /// How many connections may wait to be accepted (`clientPortListenBacklog`).
    pub listen_backlog: Option<u32>,
    /// Whether clients' sockets have TCP keep-alive (`clientTcpKeepAlive`).
    pub client_tcp_keep_alive: bool,
    /// The unit of session timeouts (`tickTime`).
    pub tick: Duration,
    /// The minimum session timeout (`minSessionTimeout`), 2 ticks by default.
    pub min_session_timeout: Duration,
    /// The maximum session timeout (`maxSessionTimeout`), 20 ticks by default.
    pub max_session_timeout: Duration,
    /// Resource limits, per client and in total.
    pub limits: Limits,
    /// The expiry settings of containers and TTL nodes.
    pub containers: Containers,
    /// The settings of the transaction log and snapshots.
    pub storage: Storage,
    /// The enabled four-letter words.
    pub four_letter_words: FourLetterWords,
    /// The AdminServer's settings, or `None` if it is disabled.
    pub admin: Option<Admin>,
    /// The Prometheus endpoint's settings, or `None` if it is disabled.
    pub metrics: Option<Metrics>,
    /// The authorization and authentication settings.
    pub security: Security,
    /// Keys and certificates (`ssl.*`).
    pub tls: TlsSettings,
    /// Whether `clientPort` also accepts TLS (`client.portUnification`).
    pub port_unification: bool,
    /// Whether changes are written to the audit log (`audit.enable`).
    pub audit: bool,
    /// Whether `reconfig` is on (`reconfigEnabled`).
    pub reconfig_enabled: bool,
    /// Whether writes that exceed a hard quota are rejected (`enforceQuota`).
    pub enforce_quota: bool,
    /// The `server.N` lines.
    pub servers: Vec<Server>,
    /// The ensemble that the `server.N` lines define, or `None` for a standalone server.
    pub ensemble: Option<Ensemble>,
    /// The raw settings, which the `conf` and `configuration` commands report.
    pub written: BTreeMap<String, String>,
}

/// Resource limits, per client and in total.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The maximum number of connections from one address (`maxClientCnxns`), or `None` for no limit.
    pub max_client_cnxns: Option<u32>,
    /// The maximum number of connections to each port (`maxCnxns`), or `None` for no limit.
    pub max_cnxns: Option<u32>,
    /// The maximum packet size in bytes (`jute.maxbuffer`).
    pub max_packet_bytes: u32,
    /// The maximum outstanding requests per connection (`globalOutstandingLimit`). Apache limits their total.
    pub global_outstanding: u32,
    /// The maximum total size of the large requests in progress (`largeRequestMaxBytes`).
    pub large_request_max_bytes: u64,
    /// The size from which a request counts as large (`largeRequestThreshold`). With `None`, no request does.
    pub large_request_threshold: Option<u64>,
    /// How long a connection may stay without a session (`nio.sessionlessCnxnTimeout`).
    pub sessionless_timeout: Duration,
    /// The throttle for new connections.
    pub connections: ConnectionThrottle,
    /// The maximum number of requests in progress (`requestThrottleLimit`), or `None` for no limit.
    pub request_throttle: Option<u32>,
}

/// The token bucket that throttles new sessions: Apache ZooKeeper's "BLUE" throttle.
#[derive(Debug, Clone)]
pub struct ConnectionThrottle {
    /// The bucket's capacity in tokens (`connectionMaxTokens`). `None` disables the throttle.
    pub max_tokens: Option<u32>,
    /// The refill interval (`connectionTokenFillTime`).
    pub fill_time: Duration,
    /// The number of tokens added per refill interval (`connectionTokenFillCount`).
    pub fill_count: u32,
    /// The interval between adjustments of the drop probability (`connectionFreezeTime`). `None` disables
    /// random drops.
    pub freeze_time: Option<Duration>,
    /// The increase of the drop probability when the bucket is empty (`connectionDropIncrease`).
    pub drop_increase: f64,
    /// The decrease of the drop probability when the bucket recovers (`connectionDropDecrease`).
    pub drop_decrease: f64,
    /// The drop probability decreases when at most this fraction of the tokens is used
    /// (`connectionDecreaseRatio`).
    pub decrease_ratio: f64,
    /// The token costs of a new and a renewed session (`connection_throttle_…_session_weight`).
    pub weights: Option<(u32, u32)>,
}

/// The expiry settings of containers and TTL nodes.
#[derive(Debug, Clone)]
pub struct Containers {
    /// Whether TTL nodes can be created (`extendedTypesEnabled`). Unlike in Apache, this is on by default.
    pub extended_types: bool,
    /// How often containers and TTL nodes are checked for expiry (`znode.container.checkIntervalMs`).
    pub check_interval: Duration,
    /// The maximum number of deletions per minute (`znode.container.maxPerMinute`).
    pub max_per_minute: u32,
    /// How long until a container that never had a child is deleted
    /// (`znode.container.maxNeverUsedIntervalMs`). `None` means never, which is the default of ZooKeeper 3.9.
    pub max_never_used: Option<Duration>,
}

/// The settings of the transaction log and snapshots.
#[derive(Debug, Clone)]
pub struct Storage {
    /// The preallocation step of a log file (`preAllocSize`).
    pub pre_alloc_bytes: u64,
    /// Transactions between snapshots (`snapCount`).
    pub snap_count: u32,
    /// Bytes of transactions between snapshots (`snapSizeLimitInKb`).
    pub snap_size_limit_bytes: Option<u64>,
    /// The maximum size of a log file (`txnLogSizeLimitInKb`).
    pub txn_log_size_limit_bytes: Option<u64>,
    /// How often old files are purged (`autopurge.purgeInterval`), or `None` for never. The default is
    /// hourly, whereas Apache's is never.
    pub purge_interval: Option<Duration>,
    /// The number of snapshots to retain (`autopurge.snapRetainCount`).
    pub snap_retain_count: u32,
    /// Whether a write is synced before it is acknowledged (`forceSync`).
    pub force_sync: bool,
    /// A sync that takes longer than this logs a warning (`fsync.warningthresholdms`).
    pub fsync_warning: Duration,
    /// How snapshots are compressed (`snapshot.compression.method`).
    pub compression: Compression,
    /// Whether a log without a snapshot is trusted (`snapshot.trust.empty`).
    pub trust_empty: bool,
    /// Whether transactions and snapshots carry the tree's digest (`digest.enabled`).
    pub digest: bool,
    /// Whether `closeSession` lists the ephemerals that it deletes (`closeSessionTxn.enabled`).
    pub close_session_paths: bool,
}

/// The enabled four-letter words (`4lw.commands.whitelist`).
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FourLetterWords {
    /// All words are enabled.
    All,
    /// Only these words are enabled.
    These(BTreeSet<String>),
}

impl FourLetterWords {
    /// All four-letter words that Apache ZooKeeper supports.
    pub(crate) const KNOWN: &[&str] = &[
        "conf", "cons", "crst", "dirs", "dump", "envi", "gtmk", "hash", "isro", "mntr", "ruok", "srst",
        "srvr", "stat", "stmk", "wchc", "wchp", "wchs",
    ];
    /// The four-letter words that are enabled by default. They are read-only, and do not list all sessions,
    /// watches or connections in detail. Apache's default is only `srvr`.
    pub(crate) const HARMLESS: &[&str] =
        &["conf", "dirs", "envi", "hash", "isro", "mntr", "ruok", "srvr", "stat", "wchs"];

    /// Whether a word is enabled.
    pub(crate) fn allows(&self, word: &str) -> bool {
        match self {
            FourLetterWords::All => Self::KNOWN.contains(&word),
            FourLetterWords::These(words) => words.contains(word),
        }
    }
}

/// The AdminServer's settings.
#[derive(Debug, Clone)]
pub struct Admin {
    /// The listen address (`admin.serverAddress`, `admin.serverPort`).
    pub listen: ListenAddress,
    /// The path prefix of the commands (`admin.commandURL`).
    pub command_url: String,
    /// Whether the `snapshot` command is enabled (`admin.snapshot.enabled`).
    pub snapshot: bool,
    /// Whether the `restore` command is enabled (`admin.restore.enabled`).
    pub restore: bool,
    /// The rate limit of the `snapshot` and `restore` commands (`admin.rateLimiterIntervalInMS`).
    pub rate_limit_interval: Duration,
    /// The HTTPS settings, from the `ssl.quorum.*` keys, or `None` for plain HTTP.
    pub https: Option<Https>,
}

/// The AdminServer's HTTPS settings.
#[derive(Debug, Clone)]
pub struct Https {
    /// The keys and certificates, and whether clients need a certificate (`admin.needClientAuth`).
    pub tls: TlsSettings,
    /// Whether plain HTTP is answered as well (`admin.portUnification` without `admin.forceHttps`).
    pub takes_plain: bool,
}

/// The Prometheus endpoint (`metricsProvider.*`).
#[derive(Debug, Clone)]
pub struct Metrics {
    /// The HTTP listen address (`metricsProvider.httpHost`, `metricsProvider.httpPort`). The port defaults to
    /// 7000 if there is no HTTPS port.
    pub listen: Option<ListenAddress>,
    /// The HTTPS listen address (`metricsProvider.httpsPort`) and TLS settings (`metricsProvider.ssl.*`).
    pub https: Option<(ListenAddress, TlsSettings)>,
}

impl Config {
    /// Reads a `zoo.cfg`, and the files that it names.
    pub fn from_file(path: &Path) -> Result<(Config, Vec<Warning>)> {
        Config::from_sources(Some(path), std::iter::empty::<(&str, &str)>())
    }

    /// Builds a configuration from keys and values, without a file.
    pub fn from_pairs<K: AsRef<str>, V: AsRef<str>>(
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<(Config, Vec<Warning>)> {
        Config::from_sources(None, pairs)
    }

    /// Reads a `zoo.cfg`. The options in `pairs` override its values.
    pub fn from_sources<K: AsRef<str>, V: AsRef<str>>(
        path: Option<&Path>,
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> Result<(Config, Vec<Warning>)> {
        let mut settings = settings::Settings::default();
        if let Some(path) = path {
            settings.add_file(path, &read_file("the configuration", path)?)?;
        }
        for (key, value) in pairs {
            settings.add(settings::Setting {
                key: key.as_ref().trim().to_owned(),
                value: value.as_ref().trim().to_owned(),
                origin: Origin::Option,
            });
        }
        read::config(settings, path)
    }

    /// The options for the core. The caller must still set `authentication.nonce_seed`.
    pub fn core_options(&self) -> CoreOptions {
        let millis = |time: Duration| i64::try_from(time.as_millis()).unwrap_or(i64::MAX);
        let millis_i32 = |time| i32::try_from(millis(time)).unwrap_or(i32::MAX);
        let bytes = |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX);
        let security = &self.security;
        let limits = &self.limits;
        let throttle = &self.limits.connections;
        let scheme_flags =
            [("digest", security.digest), ("x509", security.x509), ("sasl", security.sasl_acls)];
        let disabled_schemes: Vec<String> =
            scheme_flags.iter().filter(|(_, on)| !on).map(|(scheme, _)| (*scheme).to_owned()).collect();

        CoreOptions {
            // Default to 1, because a standalone Apache server also prefixes its session ids with 1.
            server_id: self.my_id.unwrap_or(1),
            tick_ms: millis_i32(self.tick),
            min_session_timeout_ms: millis_i32(self.min_session_timeout),
            max_session_timeout_ms: millis_i32(self.max_session_timeout),
            container_check_interval_ms: millis(self.containers.check_interval),
            container_max_per_minute: self.containers.max_per_minute as usize,
            container_max_never_used_ms: self.containers.max_never_used.map_or(0, millis),
            max_outstanding: limits.request_throttle.unwrap_or(u32::MAX).min(limits.global_outstanding)
                as usize,
            limits: core::Limits {
                large_request_bytes: bytes(limits.large_request_max_bytes),
                large_request_threshold: limits.large_request_threshold.map(bytes),
                ..core::Limits::default()
            },
            connection_throttle: core::ConnectionThrottle {
                max_tokens: throttle.max_tokens.unwrap_or(0),
                fill_time_ms: millis(throttle.fill_time),
                fill_count: throttle.fill_count,
                freeze_time_ms: throttle.freeze_time.map(millis),
                drop_increase: throttle.drop_increase,
                drop_decrease: throttle.drop_decrease,
                decrease_ratio: throttle.decrease_ratio,
                weights: throttle.weights.unwrap_or((1, 1)),
            },
            local_sessions: self.ensemble.as_ref().is_some_and(|ensemble| ensemble.local_sessions),
            upgrade_sessions: self.ensemble.as_ref().is_some_and(|ensemble| ensemble.upgrade_sessions),
            read_only_mode: self.ensemble.as_ref().is_some_and(|ensemble| ensemble.read_only_mode),
            min_voters: self.ensemble.as_ref().map_or(2, |ensemble| ensemble.min_voters),
            leader_serves: self.ensemble.as_ref().is_none_or(|ensemble| ensemble.leader_serves),
            audit: self.audit,
            prep: PrepOptions {
                enforce_quota: self.enforce_quota,
                reconfig_enabled: self.reconfig_enabled,
                digest: self.storage.digest,
                close_session_paths: self.storage.close_session_paths,
            },
            access: Access {
                skip_acl: security.skip_acl,
                disabled_schemes: disabled_schemes.clone(),
                x509_super_user: security.x509_super_user.clone(),
                any_sasl_user: security.any_sasl_user.clone(),
            },
            authentication: Authentication {
                super_digest: security.super_digest.clone(),
                digest_algorithm: security.digest_algorithm,
                disabled_schemes,
                enforced_schemes: security.enforced_schemes.clone(),
                admitted_digests: security.admitted_digests.clone(),
                ensemble_names: security.ensemble_names.clone(),
                sasl: security.sasl_users.clone().map(|users| SaslSettings {
                    users,
                    super_users: security.sasl_super_users.clone(),
                    allow_failed: security.allow_sasl_failed_clients,
                }),
                ..Authentication::default()
            },
            ..CoreOptions::default()
        }
    }
}
