//! The configuration keys of JobManagers and TaskManagers, and typed access to their values. Names and
//! meanings follow Flink where it has the key. TLS and authentication keys are in `security` and
//! `derived_credentials`, and those of placement in `placement`.

mod derived_credentials;
mod placement;
mod security;

use std::path::PathBuf;
use std::time::Duration;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::JournalOptions;
use streamkeeper_cluster_scheduler::scaling::settings::STABILIZATION;
use streamkeeper_coordination::config::secret::Secret;
use streamkeeper_coordination::layout::Layout;
use streamkeeper_dataflow::checkpoint::location::without_scheme;
use streamkeeper_dataflow::config::{
    CLUSTER_ID, Config, Kind, Setting, ZOOKEEPER_ACL, ZOOKEEPER_CONNECTION_TIMEOUT, ZOOKEEPER_DIGEST,
    ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT, ZOOKEEPER_SASL, ZOOKEEPER_SESSION_TIMEOUT, parse_ports, setting,
};
use streamkeeper_tls::Secret as Password;
use streamkeeper_zk_client::client::{Login as ZooKeeperLogin, Security};
use streamkeeper_zk_client::config::ClientSettings;
use streamkeeper_zookeeper::{Access, Options};

pub use self::placement::SETTINGS as PLACEMENT;
pub(crate) use self::placement::ZONE;
pub use self::security::{
    HOSTS_SECRET, LOGIN, RestCredentials, SETTINGS as SECURITY, TRUSTED_NETWORK, check_security_keys,
    hosts_secret, is_own, restrict_secret_references,
};
use crate::rpc::Heartbeat;

const GC_INTERVAL_KEY: &str = "streamkeeper.checkpoint-gc.interval";

const SHUTDOWN_WITH_APPLICATION_KEY: &str = "execution.shutdown-on-application-finish";

/// The key that selects whether the cluster uses a shared ZooKeeper. Unlike in Flink, ZooKeeper is used
/// unless the value is NONE.
pub const HA_TYPE: &str = "high-availability.type";

const PORT: Kind = Kind::Integer(0, 65_535);
const PORTS: Kind = Kind::Checked(|ports| parse_ports(ports).map(drop));

const HA_RPC_PORT_KEY: &str = "high-availability.jobmanager.port";
const DATA_PORT_KEY: &str = "taskmanager.data.port";
const DATA_BIND_PORT_KEY: &str = "taskmanager.data.bind-port";

/// The settings of JobManagers and TaskManagers.
pub const KEYS: &[&[Setting]] = &[PROCESSES, placement::SETTINGS, security::SETTINGS];

/// Whether a configuration key applies to the cluster's processes rather than to jobs.
pub fn is_of_processes(key: &str) -> bool {
    KEYS.iter().copied().flatten().any(|setting| setting.is(key))
}

/// The process settings, excluding the placement and security settings.
pub const PROCESSES: &[Setting] = &[
    setting(
        HA_TYPE,
        Kind::OneOf(&["zookeeper", "none"]),
        "",
        "`none`: `standalone` starts its own keeper, and clients use `rest.address`, whatever the quorum says",
    ).or_by(&["high-availability", "recovery.mode"])
    .otherwise("`zookeeper`"),
    setting(
        "high-availability.storageDir",
        Kind::Directory,
        "",
        "checkpoint directory, if `execution.checkpointing.dir` is not set. `standalone` uses its data directory",
    ).or_by(&["high-availability.zookeeper.storageDir", "recovery.zookeeper.storageDir"]),
    setting("jobmanager.rpc.address", Kind::Text, "localhost", "the host name that other processes use to reach a JobManager"),
    setting("jobmanager.rpc.port", PORT, "6123", "the JobManager's RPC port"),
    setting(HA_RPC_PORT_KEY, PORTS, "", "the JobManager's RPC port, or a range of them; overrides `jobmanager.rpc.port`")
        .or_by(&["recovery.jobmanager.port"]),
    setting("jobmanager.bind-host", Kind::Text, "127.0.0.1", "the address on which a JobManager listens"),
    setting(
        "rest.address",
        Kind::Text,
        "",
        "the address at which clients reach the REST API. If a quorum is set, clients look up the \
         leader in ZooKeeper instead",
    )
    .otherwise("`jobmanager.rpc.address`"),
    setting("rest.port", PORT, "8081", "the port of the REST API").or_by(&["web.port", "jobmanager.web.port"]),
    setting("rest.bind-address", Kind::Text, "127.0.0.1", "the address on which the REST API listens").or_by(&["web.address", "jobmanager.web.address"]),
    setting(
        "rest.bind-port",
        PORTS,
        "",
        "the port on which the REST API listens. With a range such as `8080-8090`, the first free \
         port is used",
    )
    .otherwise("`rest.port`"),
    setting("sql-gateway.session.max-num", Kind::Integer(0, 1_000_000), "1000", "maximum number of [SQL Gateway](gateway.md) sessions per JobManager; 0 allows none"),
    setting("sql-gateway.session.idle-timeout", Kind::Duration, "10 min", "a SQL Gateway session is closed after it has been idle this long; 0: never"),
    setting("sql.postgres.port", PORT, "", "the port on which a JobManager serves the [PostgreSQL protocol](../guides/postgres.md); 0: any free port").otherwise("none"),
    setting("sql.postgres.bind-address", Kind::Text, "", "the address on which the PostgreSQL protocol is served; without authentication it must be a \
     loopback address")
        .otherwise("`rest.bind-address` with authentication, 127.0.0.1 without"),
    setting("sql.postgres.max-connections", Kind::Integer(1, 100_000), "1024", "maximum number of concurrent PostgreSQL connections"),
    setting("sql.postgres.max-queries", Kind::Integer(1, 10_000), "32", "maximum number of concurrent PostgreSQL queries, not counting small reads; further queries wait"),
    setting("taskmanager.host", Kind::Text, "localhost", "the host name that other processes use to reach a TaskManager"),
    setting(DATA_PORT_KEY, PORTS, "0", "the TaskManager's data exchange port, or a range of them; 0: any free port"),
    setting(DATA_BIND_PORT_KEY, PORTS, "", "the same, if `taskmanager.data.port` is 0"),
    setting("taskmanager.bind-host", Kind::Text, "127.0.0.1", "the address on which a TaskManager listens"),
    setting(
        "taskmanager.numberOfTaskSlots",
        Kind::Integer(1, 4_096),
        "",
        "a job needs as many slots as its highest parallelism",
    )
    .otherwise("the number of CPU cores"),
    setting("taskmanager.resource-id", Kind::Text, "", "the prefix of a TaskManager's id").otherwise("`taskmanager`"),
    setting("heartbeat.interval", Kind::Duration, "1 s", "the interval between heartbeats"),
    setting("heartbeat.timeout", Kind::Duration, "10 s", "a process that sends nothing for this long is considered lost"),
    setting(
        STABILIZATION,
        Kind::Duration,
        "60 s",
        "how long the set of TaskManagers must be stable before running jobs move to new ones; also the \
         interval of [load balancing](../operations/placement.md#load-balancing)",
    ),
    setting(
        GC_INTERVAL_KEY,
        Kind::Duration,
        "10 min",
        "how often the leader removes [checkpoints that no job needs](../operations/operations.md#deleting-unneeded-checkpoints); 0: never",
    ),
    setting(
        crate::job_files::MAX_SIZE_KEY,
        Kind::Checked(|text| streamkeeper_dataflow::config::parse_memory_size(text).map(drop)),
        "256m",
        "size limit of the [jars and Python modules that a job carries](../sql/functions.md#on-a-cluster); 0: jobs carry none",
    ),
    setting(
        "streamkeeper.data-plane-grace",
        Kind::Duration,
        "60 s",
        "how long sources keep running without both a leader and ZooKeeper",
    ),
    setting(
        "env.log.dir",
        Kind::Text,
        "",
        "directory for log files and the event journal ([reference.md](reference.md#logs)); `none`: \
         no files",
    )
    .otherwise("`streamkeeper-log`; for `standalone`, `log` in its data directory"),
    setting("env.log.max-file-bytes", Kind::Integer(1_024, 1 << 40), "10485760", "maximum size of a log file"),
    setting("env.log.max", Kind::Integer(0, 1_000), "10", "how many rotated log files are retained"),
    setting("env.log.format", Kind::OneOf(&["text", "json"]), "text", "`json`: one object per line"),
    setting(
        "jobmanager.event-journal.max-bytes",
        Kind::Integer(2_048, 1 << 40),
        "16777216",
        "maximum disk space of the event journal",
    ),
    setting(
        SHUTDOWN_WITH_APPLICATION_KEY,
        Kind::Boolean,
        "true",
        "whether the processes of a [compiled program](../operations/cluster.md#compiled-programs) exit when its \
         job ends",
    ),
];

/// Typed access to the configuration of a cluster's processes.
#[derive(Debug, Clone)]
pub struct ClusterConfig(Config);

impl ClusterConfig {
    /// Wraps a configuration in which [`KEYS`] are registered.
    pub fn new(config: Config) -> Self {
        Self(config)
    }

    fn text(&self, key: &str) -> &str {
        self.0.get(key).unwrap_or_default()
    }

    fn port(&self, key: &str) -> u16 {
        u16::try_from(self.0.integer(key)).unwrap_or_default()
    }

    /// The ports that a key allows, if it is set. Values are validated when they are set.
    fn ports(&self, key: &str) -> Option<Vec<u16>> {
        parse_ports(self.0.get(key)?).ok()
    }

    /// The cluster's znode layout.
    ///
    /// # Errors
    /// When the root or the cluster id is invalid in a znode path.
    pub fn layout(&self) -> Result<Layout> {
        Ok(Layout::new(self.text(ZOOKEEPER_ROOT), self.text(CLUSTER_ID))?)
    }

    /// Whether the processes of a compiled program exit when its job ends.
    pub fn ends_with_application(&self) -> bool {
        self.is_true(SHUTDOWN_WITH_APPLICATION_KEY)
    }

    /// The ZooKeeper connect string; `None` if the cluster uses no shared ZooKeeper.
    pub fn quorum(&self) -> Option<&str> {
        let kind = self.text(HA_TYPE);
        if kind.trim().eq_ignore_ascii_case("none") { None } else { self.0.get(ZOOKEEPER_QUORUM) }
    }

    /// The ZooKeeper client options.
    ///
    /// # Errors
    /// When no server is configured, or the credentials are missing.
    pub fn zookeeper(&self) -> Result<Options> {
        match (self.quorum(), self.0.get(ZOOKEEPER_QUORUM)) {
            (Some(quorum), _) => zookeeper(&self.0, quorum),
            (None, Some(_)) => Err(Error::WithoutZooKeeper),
            (None, None) => Err(Error::NoZooKeeper),
        }
    }

    /// The heartbeat settings: `heartbeat.interval` and `heartbeat.timeout`.
    pub fn heartbeat(&self) -> Heartbeat {
        Heartbeat {
            interval: self.0.duration("heartbeat.interval").max(Duration::from_millis(10)),
            timeout: self.0.duration("heartbeat.timeout").max(Duration::from_millis(100)),
        }
    }

    /// Where the JobManager listens for TaskManagers. The port may be a range.
    pub fn rpc_bind(&self) -> String {
        let ports = self.0.get(HA_RPC_PORT_KEY).unwrap_or_else(|| self.text("jobmanager.rpc.port"));
        format!("{}:{}", self.text("jobmanager.bind-host"), ports.trim())
    }

    /// The host at which a JobManager is reached.
    pub fn rpc_host(&self) -> String {
        self.text("jobmanager.rpc.address").to_owned()
    }

    /// How often the leader removes checkpoints that no job needs; 0: never.
    pub fn gc_interval(&self) -> Duration {
        self.0.duration(GC_INTERVAL_KEY)
    }

    /// How long the set of TaskManagers must be stable before running jobs are spread over new ones.
    pub fn stabilization(&self) -> Duration {
        self.0.duration(STABILIZATION)
    }

    /// The SQL Gateway's maximum number of sessions, and their idle timeout.
    pub fn gateway_limits(&self) -> (usize, Duration) {
        let sessions = usize::try_from(self.0.integer("sql-gateway.session.max-num")).unwrap_or_default();
        (sessions, self.0.duration("sql-gateway.session.idle-timeout"))
    }

    /// The host and port of the PostgreSQL endpoint; `None` if it is disabled.
    pub fn postgres_bind(&self) -> Option<(String, u16)> {
        self.0.get("sql.postgres.port").filter(|port| !port.is_empty())?;
        let default_host = if self.has_rest_login() { self.text("rest.bind-address") } else { "127.0.0.1" };
        let host = self.0.get("sql.postgres.bind-address").filter(|host| !host.is_empty());
        Some((host.unwrap_or(default_host).to_owned(), self.port("sql.postgres.port")))
    }

    /// The PostgreSQL endpoint's maximum numbers of connections and of running queries.
    pub fn postgres_limits(&self) -> (usize, usize) {
        let number = |key| usize::try_from(self.0.integer(key)).unwrap_or_default();
        (number("sql.postgres.max-connections"), number("sql.postgres.max-queries"))
    }

    /// The candidate bind addresses of the REST API. The first one that is free is used.
    pub fn rest_bind(&self) -> Vec<String> {
        self.rest_addresses(&self.ports("rest.bind-port").unwrap_or_else(|| vec![self.port("rest.port")]))
    }

    /// The candidate bind addresses of each Prometheus reporter. The first one that is free is used.
    pub fn prometheus_binds(&self) -> Vec<Vec<String>> {
        let reporters = self.0.prometheus_ports().into_iter().filter_map(|ports| parse_ports(ports).ok());
        reporters.map(|ports| self.rest_addresses(&ports)).collect()
    }

    fn rest_addresses(&self, ports: &[u16]) -> Vec<String> {
        ports.iter().map(|port| format!("{}:{port}", self.text("rest.bind-address"))).collect()
    }

    /// The host at which the REST API is reached.
    pub fn rest_host(&self) -> String {
        self.0.get("rest.address").map_or_else(|| self.rpc_host(), str::to_owned)
    }

    /// The REST address for clients, if one is configured.
    pub fn rest_address(&self) -> Option<String> {
        let host = self.0.get("rest.address");
        let port = self.port("rest.port");
        // Port 0 makes a server choose any free port, so clients cannot use it.
        let is_configured = host.is_some() || self.0.get("rest.port").is_some() && port != 0;
        is_configured.then(|| format!("{}:{port}", host.unwrap_or("localhost")))
    }

    /// The bind host, first port and advertised host of a TaskManager's data exchange.
    pub fn exchange(&self) -> (String, u16, String) {
        let host = |key: &str| self.text(key).to_owned();
        (
            host("taskmanager.bind-host"),
            self.exchange_ports().first().copied().unwrap_or_default(),
            host("taskmanager.host"),
        )
    }

    /// The candidate ports of a TaskManager's data exchange. The first one that is free is used.
    pub fn exchange_ports(&self) -> Vec<u16> {
        let fixed = self.ports(DATA_PORT_KEY).filter(|ports| *ports != [0]);
        fixed.or_else(|| self.ports(DATA_BIND_PORT_KEY)).unwrap_or_else(|| vec![0])
    }

    /// The number of task slots: `taskmanager.numberOfTaskSlots`, or else the number of CPU cores.
    pub fn slots(&self) -> usize {
        match usize::try_from(self.0.integer("taskmanager.numberOfTaskSlots")) {
            Ok(slots) if slots > 0 => slots,
            _ => std::thread::available_parallelism().map_or(1, usize::from),
        }
    }

    /// The prefix of a TaskManager's id (`taskmanager.resource-id`), if it is set.
    pub fn resource_id(&self) -> Option<String> {
        self.0.get("taskmanager.resource-id").map(str::to_owned)
    }

    /// How long sources keep running without both a leader and ZooKeeper (`streamkeeper.data-plane-grace`).
    pub fn data_plane_grace(&self) -> Duration {
        self.0.duration("streamkeeper.data-plane-grace")
    }

    /// `env.log.dir`: the log directory, if it is configured. `Some(None)` disables log files.
    pub fn log_directory(&self) -> Option<Option<PathBuf>> {
        let configured = self.0.get("env.log.dir")?;
        Some((!configured.eq_ignore_ascii_case("none")).then(|| PathBuf::from(configured)))
    }

    /// `env.log.max-file-bytes` and `env.log.max`: the maximum size of a log file, and the number of rotated
    /// files to retain.
    pub fn log_size(&self) -> (u64, usize) {
        let unsigned = |key| self.0.integer(key).unsigned_abs();
        (unsigned("env.log.max-file-bytes"), usize::try_from(unsigned("env.log.max")).unwrap_or(usize::MAX))
    }

    /// `env.log.format`: whether lines of the log are JSON.
    pub fn log_json(&self) -> bool {
        self.text("env.log.format").eq_ignore_ascii_case("json")
    }

    /// The options for a journal at `path`, with one rotated file.
    pub fn journal(&self, path: PathBuf) -> JournalOptions {
        let max_bytes = self.0.integer("jobmanager.event-journal.max-bytes").unsigned_abs() / 2;
        JournalOptions { path, max_bytes, kept: 1 }
    }

    /// The default checkpoint directory for jobs.
    pub fn checkpoint_directory(&self) -> Option<PathBuf> {
        let job_directory = self.0.job().checkpoint_directory;
        job_directory.or_else(|| {
            let storage = self.0.get("high-availability.storageDir")?;
            Some(PathBuf::from(without_scheme(storage.trim())))
        })
    }
}

/// The ZooKeeper client options for `quorum`, with the timeouts and credentials from any process's
/// configuration.
///
/// # Errors
/// When the credentials are missing, or TLS cannot be set up.
pub fn zookeeper(config: &Config, quorum: &str) -> Result<Options> {
    let connection_timeout = config.duration(ZOOKEEPER_CONNECTION_TIMEOUT);
    let mut is_creator =
        config.get(ZOOKEEPER_ACL).is_some_and(|acl| acl.trim().eq_ignore_ascii_case("creator"));
    let mut digest = config
        .get(ZOOKEEPER_DIGEST)
        .map(|location| read_credentials(ZOOKEEPER_DIGEST, location))
        .transpose()?;
    let settings = ClientSettings::read(config.zookeeper_client_entries(), None, [])
        .map_err(|error| Error::ZooKeeperClient(error.to_string()))?;
    let mut security = Security::of(&settings).map_err(|error| Error::ZooKeeperClient(error.to_string()))?;
    security.sasl = sasl(config)?.or(security.sasl);

    let has_certificate = settings.secure && settings.tls.key_store.is_some();
    if digest.is_none()
        && let Some(secret) = hosts_secret(config)?
    {
        digest = Some(("streamkeeper".to_owned(), secret.derived("login for ZooKeeper").expose().to_owned()));
        is_creator |= !config.entries().contains_key(ZOOKEEPER_ACL);
    }
    if is_creator && digest.is_none() && security.sasl.is_none() && !has_certificate {
        let reason = format!(
            "{ZOOKEEPER_ACL} is `creator`, which requires credentials; specify an environment \
             variable or a file that contains user:password, as env:NAME or file:PATH"
        );
        return Err(Error::Login { key: ZOOKEEPER_DIGEST, reason });
    }

    Ok(Options {
        session_timeout: config.duration(ZOOKEEPER_SESSION_TIMEOUT),
        connection_timeout,
        operation_timeout: connection_timeout,
        digest,
        security,
        access: if is_creator { Access::Creator } else { Access::Open },
        ..Options::new(quorum)
    })
}

/// The SASL credentials for ZooKeeper, from their dedicated configuration key.
///
/// # Errors
/// When the credentials cannot be read.
pub fn sasl(config: &Config) -> Result<Option<ZooKeeperLogin>> {
    let login =
        config.get(ZOOKEEPER_SASL).map(|location| read_credentials(ZOOKEEPER_SASL, location)).transpose()?;
    Ok(login.map(|(user, password)| ZooKeeperLogin { user, password: Password(password) }))
}

/// Reads a user and password from the configured secret location.
fn read_credentials(key: &'static str, location: &str) -> Result<(String, String)> {
    let fail = |reason: String| Error::Login { key, reason };
    let secret =
        Secret::from_reference(location).ok_or_else(|| fail("expected env:NAME or file:PATH".into()))?;
    let plain = secret.resolve(None).map_err(|error| fail(error.to_string()))?;
    match plain.expose().split_once(':') {
        Some((user, password)) if !user.is_empty() && !password.is_empty() => {
            Ok((user.into(), password.into()))
        }
        _ => Err(fail(format!("{location} does not contain user:password"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(pairs: &[(&str, &str)]) -> ClusterConfig {
        let mut config = Config::with_keys(KEYS);
        for (key, value) in pairs {
            config.set(key, value).unwrap_or_else(|reason| panic!("{reason}"));
        }
        ClusterConfig::new(config)
    }

    #[test]
    fn rest_bind_port_accepts_several_candidate_ports() {
        let bind = |ports| config(&[("rest.bind-port", ports), ("rest.bind-address", "a")]).rest_bind();
        assert_eq!(bind("8080-8082"), ["a:8080", "a:8081", "a:8082"]);
        assert_eq!(bind(" 1, 5-6"), ["a:1", "a:5", "a:6"]);
        assert_eq!(config(&[("rest.port", "7")]).rest_bind(), ["127.0.0.1:7"]);
        for bad in ["", "x", "9-8", "1-", "70000", "1,,2"] {
            assert!(parse_ports(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn cluster_without_high_availability_has_no_shared_zookeeper() {
        let with = |kind| config(&[("high-availability.type", kind), (ZOOKEEPER_QUORUM, "a:1")]);
        assert_eq!((with("zookeeper").quorum(), with("NONE").quorum()), (Some("a:1"), None));
        assert!(matches!(with("NONE").zookeeper(), Err(Error::WithoutZooKeeper)));
        assert!(matches!(config(&[]).zookeeper(), Err(Error::NoZooKeeper)));
    }

    #[test]
    fn creator_acl_requires_credentials() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, "me:a:b\n").expect("written");
        let location = format!("file:{}", file.path().display());
        let options =
            |pairs: &[(&str, &str)]| config(&[&[(ZOOKEEPER_QUORUM, "a:1")], pairs].concat()).zookeeper();

        let creator = options(&[(ZOOKEEPER_ACL, "Creator"), (ZOOKEEPER_DIGEST, &location)]).expect("valid");
        assert_eq!((creator.access, creator.digest), (Access::Creator, Some(("me".into(), "a:b".into()))));
        assert_eq!(options(&[]).expect("valid").access, Access::Open);

        // Credentials can also be derived from the hosts' shared secret.
        let shared = options(&[(HOSTS_SECRET, &location)]);
        assert!(shared.is_err_and(|error| error.to_string().contains("fewer than 16 characters")));
        std::fs::write(&file, "a secret of all hosts\n").expect("written");
        let shared = options(&[(HOSTS_SECRET, &location)]).expect("valid");
        assert!(
            shared.access == Access::Creator && shared.digest.is_some_and(|(user, _)| user == "streamkeeper")
        );

        std::fs::write(&file, "me:a:b\n").expect("written");
        let error_of = |pairs: &[(&str, &str)]| options(pairs).expect_err("refused").to_string();
        assert!(error_of(&[(ZOOKEEPER_ACL, "creator")]).contains("env:NAME or file:PATH"));
        std::fs::write(&file, "hunter2").expect("written");
        let malformed = error_of(&[(ZOOKEEPER_DIGEST, &location)]);
        assert!(malformed.contains("does not contain user:password") && !malformed.contains("hunter2"));
    }

    #[test]
    fn tls_and_sasl_use_zookeeper_client_settings() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, "me:pw\n").expect("written");
        let location = format!("file:{}", file.path().display());
        let options =
            |pairs: &[(&str, &str)]| config(&[&[(ZOOKEEPER_QUORUM, "a:1")], pairs].concat()).zookeeper();
        let sasl =
            options(&[(ZOOKEEPER_SASL, &location), (ZOOKEEPER_ACL, "creator")]).expect("valid").security;
        assert_eq!(sasl.sasl.map(|login| (login.user, login.password.0)), Some(("me".into(), "pw".into())));
        let secure = ("zookeeper.client.secure", "true");
        assert!(options(&[secure]).expect("valid").security.tls.is_some());
        let missing = options(&[secure, ("zookeeper.ssl.trustStore.location", "/no/such")]);
        let missing = missing.expect_err("refused").to_string();
        assert!(missing.contains("zookeeper.ssl.trustStore.location /no/such"), "{missing}");
    }
}
