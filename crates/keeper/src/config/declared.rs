//! Declares the keys of `zoo.cfg`: their allowed values, defaults and descriptions.
//!
//! The parser, `streamkeeper config keys` and the tables in the manual are derived from these declarations.
//! Keys that have no effect are in `ignored_keys`.

/// The declaration of a `zoo.cfg` key.
#[derive(Debug, Clone, Copy)]
pub struct KeyDeclaration {
    /// The key's name. A trailing `N` or `*` is a wildcard.
    pub name: &'static str,
    /// The value's type, range and default.
    pub kind: Kind,
    /// A human-readable description. It may contain inline code and links into the manual.
    pub help: &'static str,
}

/// The type, range and default of a key's value.
#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// A boolean, with its default.
    Flag(bool),
    /// An integer, with its default, minimum and maximum.
    Number(i64, i64, i64),
    /// An integer limit, with its default. 0 or less means unlimited.
    Limit(i64),
    /// A fraction from 0 to 1, with its default.
    Share(f64),
    /// A value with its own parser, and a human-readable description of its default.
    Other(&'static str),
}

use Kind::{Flag, Limit, Number, Other, Share};

const NO_DEFAULT: Kind = Other("none");
const MAX_INT: i64 = i32::MAX as i64;
const MAX_LONG: i64 = i64::MAX;

const fn key(name: &'static str, kind: Kind, help: &'static str) -> KeyDeclaration {
    KeyDeclaration { name, kind, help }
}

/// Declares a port key.
const fn port(name: &'static str, default: &'static str, help: &'static str) -> KeyDeclaration {
    key(name, Other(default), help)
}

impl KeyDeclaration {
    /// Whether `key` matches this declaration.
    pub(super) fn matches(&self, key: &str) -> bool {
        match self.name.strip_suffix(['*', 'N']) {
            Some(prefix) => key.starts_with(prefix),
            None => key == self.name,
        }
    }

    /// The default as human-readable text.
    pub fn default(&self) -> String {
        match self.kind {
            Flag(on) => on.to_string(),
            Number(default, ..) | Limit(default) => default.to_string(),
            Share(default) => default.to_string(),
            Other(default) => default.to_owned(),
        }
    }
}

/// All keys that have an effect, grouped under their headings in the manual.
pub const DECLARED: &[(&str, &[KeyDeclaration])] = &[
    ("a server", SERVER_KEYS),
    ("limits", LIMIT_KEYS),
    ("files", STORAGE_KEYS),
    ("ensembles", ENSEMBLE_KEYS),
    ("security", SECURITY_KEYS),
    ("admin", ADMIN_KEYS),
    ("prometheus", PROMETHEUS_KEYS),
];

/// Directories, ports, and session settings.
const SERVER_KEYS: &[KeyDeclaration] = &[
    key("dataDir", Other("must be set"), "directory for snapshots and the file `myid`"),
    key("dataLogDir", Other("`dataDir`"), "directory for the transaction log"),
    port("clientPort", "none", "port for client connections. This or `secureClientPort` must be set"),
    port("secureClientPort", "none", "port for TLS client connections; no `serverCnxnFactory` is needed"),
    key("clientPortAddress", Other("all addresses"), "the address of `clientPort`"),
    key("secureClientPortAddress", Other("all addresses"), "the address of `secureClientPort`"),
    key(
        "clientPortListenBacklog",
        Limit(-1),
        "how many connections may wait to be accepted; -1: 128 (Apache: 50)",
    ),
    key("clientTcpKeepAlive", Flag(false), "enable TCP keep-alive on client sockets"),
    key(
        "tickTime",
        Number(3000, 1, MAX_INT / 20),
        "ms; the unit of session timeouts, `initLimit` and `syncLimit`",
    ),
    key("minSessionTimeout", Number(-1, -1, MAX_INT), "minimum session timeout in ms; -1: 2 ticks"),
    key("maxSessionTimeout", Number(-1, -1, MAX_INT), "maximum session timeout in ms; -1: 20 ticks"),
    key(
        "4lw.commands.whitelist",
        Other("[these](keeper-monitoring.md#four-letter-words)"),
        "which four-letter words are enabled; Apache: `srvr`",
    ),
    key("extendedTypesEnabled", Flag(true), "nodes may have a TTL; Apache: false"),
    key(
        "emulate353TTLNodes",
        Flag(false),
        "`true` is rejected: the TTL node format of 3.5.3 is not supported",
    ),
    key(
        "znode.container.checkIntervalMs",
        Number(60_000, 1, MAX_INT),
        "how often containers and TTL nodes are checked for expiry",
    ),
    key(
        "znode.container.maxPerMinute",
        Number(10_000, 1, MAX_INT),
        "maximum number of containers and TTL nodes deleted per minute",
    ),
    key(
        "znode.container.maxNeverUsedIntervalMs",
        Limit(0),
        "how long until a container that never had a child is deleted; 0: never",
    ),
    key("enforceQuota", Flag(false), "reject writes that exceed a hard quota"),
    key("audit.enable", Flag(false), "enable the [audit log](keeper-security.md#audit-log)"),
];

/// Resource limits, per client and in total.
const LIMIT_KEYS: &[KeyDeclaration] = &[
    key("maxClientCnxns", Limit(60), "connections from one address; 0: no limit"),
    key("maxCnxns", Limit(0), "connections to each port; 0: no limit"),
    key("jute.maxbuffer", Number(0xf_ffff, 1, MAX_INT), "maximum size of a request in bytes"),
    key(
        "globalOutstandingLimit",
        Number(1000, 1, MAX_INT),
        "maximum outstanding requests **per connection** (Apache counts all connections together); \
         the server stops reading from a client at this limit",
    ),
    key(
        "requestThrottleLimit",
        Limit(0),
        "like `globalOutstandingLimit`, also **per connection**; the smaller one applies; 0: no limit",
    ),
    key(
        "largeRequestMaxBytes",
        Number(100 << 20, 1, MAX_LONG),
        "maximum total bytes of large requests in progress",
    ),
    key(
        "largeRequestThreshold",
        Limit(-1),
        "size in bytes from which a request counts as large; -1: none does",
    ),
    key(
        "nio.sessionlessCnxnTimeout",
        Number(10_000, 0, MAX_LONG),
        "ms that a connection may stay without a session",
    ),
    key(
        "connectionMaxTokens",
        Limit(0),
        "size of the token bucket that throttles new sessions; 0: no throttling",
    ),
    key("connectionTokenFillTime", Number(1, 0, MAX_LONG), "ms between refills of the token bucket"),
    key("connectionTokenFillCount", Number(1, 0, MAX_INT), "number of tokens added per refill"),
    key(
        "connectionFreezeTime",
        Number(-1, -1, MAX_LONG),
        "ms between adjustments of the probability of dropping a new session; -1: no random drops",
    ),
    key("connectionDropIncrease", Share(0.02), "step by which the drop probability increases"),
    key("connectionDropDecrease", Share(0.002), "step by which the drop probability decreases"),
    key(
        "connectionDecreaseRatio",
        Share(0.0),
        "largest fraction of the tokens that may be in use for a decrease",
    ),
    key("connection_throttle_weight_enabled", Flag(false), "sessions cost different numbers of tokens"),
    key("connection_throttle_global_session_weight", Number(3, 0, MAX_INT), "token cost of a new session"),
    key("connection_throttle_renew_session_weight", Number(2, 0, MAX_INT), "token cost of a renewed session"),
    key("connection_throttle_local_session_weight", Number(1, 0, MAX_INT), "token cost of a local session"),
];

/// The keys of the transaction log and snapshots.
const STORAGE_KEYS: &[KeyDeclaration] = &[
    key(
        "snapCount",
        Number(100_000, i32::MIN as i64, MAX_INT),
        "transactions between snapshots; not randomized, and at least 2",
    ),
    key("snapSizeLimitInKb", Limit(4_194_304), "KiB of log between snapshots"),
    key("txnLogSizeLimitInKb", Limit(-1), "maximum size of a log file in KiB; -1: no limit"),
    key("preAllocSize", Number(65_536, 0, MAX_LONG >> 10), "KiB preallocated at a time for a log file"),
    key(
        "autopurge.snapRetainCount",
        Number(3, i32::MIN as i64, MAX_INT),
        "number of snapshots to retain, at least 3",
    ),
    key(
        "autopurge.purgeInterval",
        Other("1"),
        "how often older files are purged: hours, or with a unit (`30m`); `0`: never, which is \
         Apache's default",
    ),
    key("forceSync", Other("yes"), "only `no` lets writes be acknowledged before they are synced to disk"),
    key("fsync.warningthresholdms", Number(1000, 0, MAX_LONG), "a slower sync is logged"),
    key("snapshot.compression.method", Other("none"), "`gz` or `snappy`"),
    key("snapshot.trust.empty", Flag(false), "accept a transaction log without a snapshot"),
    key("digest.enabled", Flag(true), "store the tree's digest in the log and in snapshots"),
    key(
        "closeSessionTxn.enabled",
        Flag(true),
        "a `closeSession` transaction lists the ephemerals that it deletes",
    ),
    key("datadir.autocreate", Flag(true), "create missing directories"),
    key(
        "db.autocreate",
        Flag(true),
        "an empty `dataDir` starts a new database; `false`: only if it contains the file `initialize`",
    ),
];

/// Keys that apply only to members of an ensemble.
pub(super) const ENSEMBLE_KEYS: &[KeyDeclaration] = &[
    key(
        "server.N",
        NO_DEFAULT,
        "a member. A single line is a standalone server, whose client port is used if `clientPort` \
         is not set. An even number of voters causes a warning; duplicate ids or ports, and a list \
         without this server's `myid`, are rejected",
    ),
    key("group.N", NO_DEFAULT, "a group of members in a hierarchical quorum"),
    key("weight.N", Other("1"), "the weight of a member's vote in its group"),
    key("standaloneEnabled", Flag(true), "`false`: a single `server.N` line is an ensemble of one"),
    key(
        "reconfigEnabled",
        Flag(false),
        "members can [change while they run](keeper-ensembles.md#dynamic-reconfiguration)",
    ),
    key(
        "dynamicConfigFile",
        NO_DEFAULT,
        "a file with the `server.N` lines. With `reconfigEnabled=true` they are written to \
         `zoo.cfg.dynamic.<version>`, to which `zoo.cfg` then refers",
    ),
    key(
        "initLimit",
        Number(10, 1, MAX_INT),
        "ticks allowed for a member to synchronize with the leader. Apache requires it to be set",
    ),
    key(
        "syncLimit",
        Number(5, 1, MAX_INT),
        "ticks after which an unresponsive member or leader is dropped. Apache requires it to be set",
    ),
    key(
        "connectToLearnerMasterLimit",
        Limit(0),
        "ticks allowed for a member to connect to the leader; 0: `initLimit`",
    ),
    key(
        "maxConcurrentSnapSyncs",
        Number(10, 1, MAX_INT),
        "maximum number of members that receive a snapshot concurrently",
    ),
    key(
        "maxConcurrentDiffSyncs",
        Number(100, 1, MAX_INT),
        "maximum number of members that receive transactions from the log concurrently",
    ),
    key("electionAlg", Other("3"), "other values are rejected, as in Apache"),
    key("cnxTimeout", Number(5000, 1, MAX_INT), "connect timeout for election connections, in ms"),
    key(
        "quorumCnxnTimeoutMs",
        Limit(-1),
        "ms within which a connecting server must identify itself; -1: `cnxTimeout`",
    ),
    key(
        "electionPortBindRetry",
        Number(3, 0, MAX_INT),
        "attempts to bind an election port whose address is not available yet; 0: unlimited",
    ),
    key("tcpKeepAlive", Flag(false), "enable TCP keep-alive on election connections"),
    key("quorumListenOnAllIPs", Flag(false), "listen for members on all addresses of the machine"),
    key(
        "multiAddress.enabled",
        Flag(false),
        "members may have several addresses, separated by a vertical bar",
    ),
    key("peerType", NO_DEFAULT, "the `server.N` line takes precedence; a different value causes a warning"),
    key("leaderServes", Other("yes"), "only `no` stops the leader from serving clients"),
    key("localSessionsEnabled", Flag(false), "a new session is known only to its server"),
    key(
        "localSessionsUpgradingEnabled",
        Flag(false),
        "a local session is upgraded to a global one when it creates an ephemeral",
    ),
    key(
        "readonlymode.enabled",
        Flag(false),
        "a member without a leader serves read-only clients, even without local sessions",
    ),
    key(
        "observerMasterPort",
        Number(0, i32::MIN as i64, u16::MAX as i64),
        "port on which followers accept [observers](keeper-ensembles.md#observer-masters); 0: disabled",
    ),
    key(
        "syncEnabled",
        Flag(true),
        "`false`: an observer persists nothing, not even the snapshot that a leader sends",
    ),
    key(
        "observer.election.DelayMs",
        Number(200, 0, MAX_LONG),
        "an observer that has lost its leader waits for a staggered delay of up to this plus \
         `observer.reconnectDelayMs` before it looks for another",
    ),
    key("observer.reconnectDelayMs", Number(0, 0, MAX_LONG), "see `observer.election.DelayMs`"),
    key(
        "oraclePath",
        NO_DEFAULT,
        "see [two servers](keeper-ensembles.md#two-servers-and-an-oracle); cannot be combined with `group.N`",
    ),
    key("sslQuorum", Flag(false), "use [TLS](keeper-security.md) for connections to other members"),
    key("portUnification", Flag(false), "accept plaintext connections from other members as well as TLS"),
    key(
        "ssl.quorum.hostnameVerification",
        Flag(true),
        "verify the host names in the certificates of members that this server connects to",
    ),
    key(
        "ssl.quorum.clientHostnameVerification",
        Flag(true),
        "verify the host names in the certificates of members that connect to this server",
    ),
    key("ssl.quorum.*", NO_DEFAULT, "the other keys of `ssl.*`, for the ports between members"),
    key("sslQuorumReloadCertFiles", Flag(true), "reload changed `ssl.quorum.*` files for new connections"),
    key("quorum.auth.enableSasl", Flag(false), "members may authenticate with SASL DIGEST-MD5 or Kerberos"),
    key("quorum.auth.learnerRequireSasl", Flag(false), "this member authenticates to other members"),
    key("quorum.auth.serverRequireSasl", Flag(false), "other members must authenticate"),
    key(
        "quorum.auth.kerberos.servicePrincipal",
        Other("`zkquorum/localhost`"),
        "the Kerberos principal of the other members; `_HOST` stands for the host in their `server.` line",
    ),
    key(
        "quorum.auth.server.saslLoginContext",
        Other("`QuorumServer`"),
        "the JAAS section with the users that may connect",
    ),
    key(
        "quorum.auth.learner.saslLoginContext",
        Other("`QuorumLearner`"),
        "the JAAS section with this member's credentials",
    ),
];

/// Encryption, authentication and authorization.
const SECURITY_KEYS: &[KeyDeclaration] = &[
    key("skipACL", Other("no"), "only `yes` disables ACL checks"),
    key("DigestAuthenticationProvider.enabled", Flag(true), "enable the `digest` scheme in ACLs"),
    key(
        "DigestAuthenticationProvider.superDigest",
        NO_DEFAULT,
        "`super:HASH`: the [super user](keeper-security.md)",
    ),
    key(
        "DigestAuthenticationProvider.digestAlg",
        Other("SHA1"),
        "or SHA-224, SHA-256, SHA-384, SHA-512, SHA-512/224, SHA-512/256, MD5",
    ),
    key("X509AuthenticationProvider.superUser", NO_DEFAULT, "the certificate subject that is a super user"),
    key("superUser", NO_DEFAULT, "a SASL user that is a super user; also as `superUser.N`"),
    key("letAnySaslUserDoX", NO_DEFAULT, "a SASL user name whose permissions are granted to every SASL user"),
    key(
        "authProvider.N",
        NO_DEFAULT,
        "`SASL…`, `X509…`, `Ensemble…`, `Digest…` and `IPAuthenticationProvider` are supported; \
         other classes cause a warning",
    ),
    key(
        "ensembleAuthName",
        NO_DEFAULT,
        "comma-separated ensemble names, one of which a client must send with the `ensemble` scheme",
    ),
    key("sessionRequireClientSASLAuth", Flag(false), "clients must authenticate with SASL"),
    key(
        "allowSaslFailedClients",
        Flag(false),
        "a client whose SASL authentication fails stays connected, unauthenticated",
    ),
    key("enforce.auth.enabled", Flag(false), "clients must authenticate with one of `enforce.auth.schemes`"),
    key("enforce.auth.schemes", NO_DEFAULT, "such as `sasl,digest`. An unavailable scheme is rejected"),
    key(
        "java.security.auth.login.config",
        NO_DEFAULT,
        "a JAAS file with the DIGEST-MD5 users, or a Kerberos keytab",
    ),
    key("java.security.krb5.conf", Other("`KRB5_CONFIG`, else `/etc/krb5.conf`"), "the path of `krb5.conf`"),
    key("kerberos.removeHostFromPrincipal", Flag(false), "the identity of `name/host@REALM` omits the host"),
    key(
        "kerberos.removeRealmFromPrincipal",
        Flag(false),
        "the identity of a principal omits the server's own realm",
    ),
    key("sasl.jaas.config", NO_DEFAULT, "the JAAS configuration, inline"),
    key("sasl.serverconfig", Other("`Server`"), "the section of the JAAS file with the users"),
    key(
        "SASLAuthenticationProvider.superPassword",
        NO_DEFAULT,
        "the password of the user `super`; overrides the JAAS file",
    ),
    key("ssl.keyStore.location", NO_DEFAULT, "the server's key and certificates"),
    key("ssl.keyStore.password", NO_DEFAULT, "the password of the key store"),
    key("ssl.keyStore.passwordPath", NO_DEFAULT, "a file with the password of the key store"),
    key("ssl.keyStore.type", Other("detected from the file"), "PEM, JKS or PKCS12; BCFKS is not supported"),
    key("ssl.trustStore.*", NO_DEFAULT, "like `ssl.keyStore.*`, for the CAs of client certificates"),
    key(
        "ssl.clientAuth",
        Other("`need`"),
        "whether a client certificate is required: `need`, `want`, `none`",
    ),
    key("ssl.enabledProtocols", Other("both"), "TLSv1.2, TLSv1.3. Older versions are rejected"),
    key(
        "ssl.ciphersuites",
        Other("all supported suites"),
        "those of TLS 1.3, and ECDHE with AES-GCM or ChaCha20 for 1.2. Others cause a warning",
    ),
    key("ssl.crl.location", NO_DEFAULT, "an extension: a PEM file with certificate revocation lists"),
    key(
        "ssl.crl",
        Other("true with `ssl.crl.location`"),
        "`true` requires `ssl.crl.location`, since this server does not download CRLs; `false`: \
         ignore that file",
    ),
    key("ssl.ocsp", Flag(false), "`true` is rejected, because this server cannot perform the check"),
    key(
        "ssl.clientHostnameVerification",
        Flag(false),
        "`true` is rejected, because this server cannot perform the check",
    ),
    key("client.certReload", Flag(true), "reload changed `ssl.*` files for new connections"),
    key("client.portUnification", Flag(false), "`clientPort` also accepts TLS"),
];

/// The keys of the AdminServer.
const ADMIN_KEYS: &[KeyDeclaration] = &[
    key("admin.enableServer", Flag(true), "enable the [AdminServer](keeper-monitoring.md#adminserver)"),
    key("admin.serverAddress", Other("127.0.0.1"), "the address of the AdminServer; in Apache, 0.0.0.0"),
    port("admin.serverPort", "8080", "the port of the AdminServer"),
    key("admin.commandURL", Other("`/commands`"), "the path of its commands"),
    key("admin.snapshot.enabled", Flag(true), "enable the `snapshot` command"),
    key("admin.restore.enabled", Flag(true), "enable the `restore` command"),
    key(
        "admin.rateLimiterIntervalInMS",
        Number(300_000, 0, MAX_LONG),
        "minimum interval between `restore` commands; `snapshot` runs at most every 300 ms, which is \
         the effective limit in 3.9",
    ),
    key(
        "admin.forceHttps",
        Flag(false),
        "the AdminServer accepts only [HTTPS](keeper-security.md), with the stores of `ssl.quorum.*`, as in Apache",
    ),
    key("admin.portUnification", Flag(false), "the AdminServer accepts both HTTPS and HTTP"),
    key("admin.needClientAuth", Flag(false), "AdminServer clients must present a certificate"),
];

/// The keys of the Prometheus endpoint.
pub(super) const PROMETHEUS_KEYS: &[KeyDeclaration] = &[
    key(
        "metricsProvider.className",
        NO_DEFAULT,
        "`…PrometheusMetricsProvider` enables the endpoint, and the other keys require it; \
         `Default…` and `Null…` are silently ignored; others cause a warning",
    ),
    key("metricsProvider.httpHost", Other("0.0.0.0"), "the address of the Prometheus endpoint"),
    port("metricsProvider.httpPort", "7000", "its port; none, if only `metricsProvider.httpsPort` is set"),
    port("metricsProvider.httpsPort", "none", "its port with TLS, as in 3.10"),
    key(
        "metricsProvider.ssl.need.client.auth",
        Flag(true),
        "clients of `metricsProvider.httpsPort` must present a certificate; requires a trust store",
    ),
    key("metricsProvider.ssl.want.client.auth", Flag(true), "clients of that port may present a certificate"),
    key(
        "metricsProvider.ssl.certReload",
        Flag(true),
        "reload changed `metricsProvider.ssl.*` files for new connections",
    ),
    key("metricsProvider.ssl.*", NO_DEFAULT, "the other keys of `ssl.*`, for `metricsProvider.httpsPort`"),
];

/// Looks up a key's declaration.
pub(super) fn find_declaration(name: &str) -> Option<&'static KeyDeclaration> {
    DECLARED.iter().flat_map(|(_, list)| *list).find(|declared| declared.name == name)
}
