//! Apache ZooKeeper keys that have no effect here, with a description of what they do in Apache ZooKeeper.

use super::declared::{ENSEMBLE_KEYS, PROMETHEUS_KEYS};

/// Describes what an unconsumed key would do in Apache ZooKeeper, or returns `None` for an unknown key.
/// `is_member` is whether this server belongs to an ensemble.
pub(super) fn effect_in_apache(key: &str, is_member: bool) -> Option<&'static str> {
    let matches = |name: &str| name.strip_suffix('*').map_or(name == key, |prefix| key.starts_with(prefix));

    if PROMETHEUS_KEYS.iter().any(|declared| declared.matches(key)) {
        return Some(PROMETHEUS_DISABLED);
    }
    if let Some((_, effect)) = IGNORED_KEYS.iter().find(|(names, _)| names.iter().any(|name| matches(name))) {
        return Some(effect);
    }
    (!is_member && ENSEMBLE_KEYS.iter().any(|declared| declared.matches(key))).then_some(ENSEMBLE_ONLY)
}

const PROMETHEUS_DISABLED: &str = "configures Prometheus metrics, which are disabled: to enable them, set \
 metricsProvider.className=org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider";
const ENSEMBLE_ONLY: &str = "applies to the servers of an ensemble, and this server is standalone";

/// Keys that are ignored without a warning. Each either enables a behavior that is always on in this server,
/// or is an ensemble setting from `zoo_sample.cfg`.
pub(super) const SILENTLY_IGNORED_KEYS: &[&str] = &["serverCnxnFactory", "initLimit", "syncLimit"];

/// Boolean keys whose value is fixed here: the key, its value, and the warning if it is set otherwise.
pub const FIXED_FLAGS: &[(&str, bool, &str)] = &[
    (
        "serializeLastProcessedZxid.enabled",
        true,
        "snapshots always record their last zxid; versions before 3.9 ignore it",
    ),
    (
        "IPAuthenticationProvider.usexforwardedfor",
        false,
        "client addresses forwarded by a proxy are not trusted: `ip` is the address of the connection",
    ),
];

/// The ignored keys, and what they do in Apache ZooKeeper. A trailing `*` matches any suffix.
pub const IGNORED_KEYS: &[(&[&str], &str)] = &[
    (
        &["requireClientAuthScheme"],
        "does nothing in Apache ZooKeeper either: set enforce.auth.enabled=true and enforce.auth.schemes",
    ),
    (
        &["observerMaster.*"],
        "limits the transactions that a follower caches for its observers; here they get older ones \
         from its log",
    ),
    (
        &["multiAddress.reachabilityCheckEnabled", "multiAddress.reachabilityCheckTimeoutMs"],
        "checks which of a server's addresses are reachable; here each is tried in turn",
    ),
    (
        &["commitLogCount", "snapshotSizeFactor", "forceSnapshotSync"],
        "decides when a learner gets a snapshot; here it gets transactions as long as the log has them",
    ),
    (
        &["maxTimeToWaitForEpoch"],
        "limits how long a leader waits for followers to acknowledge its epoch; see initLimit",
    ),
    (
        &["leader.*", "learner.*", "follower.*"],
        "tunes how Apache's servers write to each other's sockets; here each socket has a writer thread",
    ),
    (
        &["leaderConnectDelayDuringRetryMs"],
        "is the delay before reconnecting to a leader, which is 100 ms here",
    ),
    (
        &["forward_learner_requests_to_commit_processor_disabled"],
        "disables a bug fix in Apache's leader that this server does not need",
    ),
    (&["fastleader.*"], "sets how often a vote is resent; here after 200 ms, with backoff up to a second"),
    (
        &[
            "quorum.cnxn.threads.size",
            "nio.numSelectorThreads",
            "nio.numWorkerThreads",
            "nio.shutdownTimeout",
            "commitProcessor.*",
            "metricsProvider.numWorkerThreads",
            "metricsProvider.workerShutdownTimeoutMs",
            "metricsProvider.maxQueueSize",
        ],
        "sizes a thread pool that this server does not have",
    ),
    (
        &[
            "kerberos.*",
            "kinit",
            "requireKerberosConfig",
            "security.auth_to_local",
            "server.principal",
            "server.realm",
            "java.security.krb5.*",
        ],
        "configures Java's Kerberos client; this server uses the system's library and krb5.conf",
    ),
    (
        &["messageTracker.*"],
        "records the last messages between servers for Apache's log; this server does not",
    ),
    (&["ssl.quorum.protocol"], "names the JVM's TLS context; see ssl.quorum.enabledProtocols"),
    (
        &["ssl.quorum.context.supplier.class", "ssl.context.supplier.class"],
        "names a Java class that creates TLS contexts",
    ),
    (
        &["ssl.quorum.allowReverseDnsLookup"],
        "enables reverse DNS lookups of a server's address; here the names in its certificate are \
         resolved instead",
    ),
    (
        &["ssl.quorum.handshakeDetectionTimeoutMillis"],
        "limits how long port unification waits for a server's first bytes; see cnxTimeout and initLimit",
    ),
    (
        &["enableEagerACLCheck"],
        "checks ACLs before a request is forwarded to the leader; here they are always checked \
         immediately",
    ),
    (
        &["maxResponseCacheSize", "maxGetChildrenResponseCacheSize"],
        "sizes a cache of encoded responses; encoding is cheap enough here without one",
    ),
    (
        &[
            "watchManagerName",
            "watcherCleanThreadsNum",
            "watcherCleanThreshold",
            "watcherCleanIntervalInSeconds",
            "maxInProcessingDeadWatchers",
            "bitHashCacheSize",
        ],
        "tunes how Apache's optimized watch manager cleans up; watches here need no cleaner",
    ),
    (
        &["nio.directBufferBytes"],
        "sizes a thread's buffer; buffers here grow and shrink with their connection",
    ),
    (&["intBufferStartingSizeBytes"], "sizes a buffer of Apache's server"),
    (
        &["advancedFlowControlEnabled"],
        "tunes Netty; here the server stops reading from a client that does not read its responses",
    ),
    (
        &["maxWriteQueuePollTime", "flushDelay", "maxBatchSize"],
        "tunes how transactions are batched for one flush; here a batch is whatever arrived during \
         the previous flush",
    ),
    (
        &["jute.maxbuffer.extrasize"],
        "allows transactions to be larger than requests; there is no separate limit here",
    ),
    (
        &["netty.server.earlyDropSecureConnectionHandshakes"],
        "drops TLS connections until the server is up; here they wait until it is",
    ),
    (
        &["request_throttler.shutdownTimeout"],
        "waits for queued requests at shutdown; this server stops immediately, and clients with \
         pending requests lose their connection",
    ),
    (&["jvm.pause.*"], "watches for pauses of the JVM's garbage collector; there is none here"),
    (&["pathStats.*"], "counts requests by path for the command `top`; this server does not"),
    (
        &["jmx.*", "log.dir", "log.file", "log.threshold", "root.logger", "console.threshold", "auditlog.*"],
        "configures logging of the JVM; the environment variable STREAMKEEPER_LOG sets the level here",
    ),
    (&["audit.impl.class"], "names a Java class that writes the audit log; here it goes to the log"),
    (
        &[
            "requestThrottleStallTime",
            "requestThrottleDropStale",
            "requestStaleLatencyCheck",
            "requestStaleConnectionCheck",
            "throttledOpWaitTime",
        ],
        "applies to the server's request queue; here a client's requests wait in its socket, and \
         none is dropped",
    ),
    (
        &["outstandingHandshake.limit"],
        "limits Netty's concurrent TLS handshakes; here a client without a session is limited in \
         time and memory instead",
    ),
    (
        &["ssl.handshakeDetectionTimeoutMillis"],
        "limits how long port unification waits for a client's first bytes; see nio.sessionlessCnxnTimeout",
    ),
    (&["ssl.protocol"], "names the JVM's TLS context; see ssl.enabledProtocols"),
    (&["ssl.sslProvider"], "chooses among the JVM's TLS implementations"),
    (&["ssl.hostnameVerification"], "verifies server host names, which only clients do"),
    (
        &["ssl.allowReverseDnsLookup"],
        "enables reverse DNS lookups of client addresses, which this server does not do",
    ),
    (&["ssl.authProvider"], "names the scheme of a custom Java provider for certificates"),
    (&["ssl.tcnative.*"], "configures a native TLS library of Netty"),
    (&["fips-mode"], "restricts the JVM's cryptography; DIGEST-MD5 works here either way"),
    (
        &[
            "clientCnxnSocket",
            "client.secure",
            "sasl.client",
            "sasl.client.*",
            "sasl.clientconfig",
            "disableAutoWatchReset",
            "request.timeout",
            "shuffleDnsResponse",
            "hostProvider.*",
        ],
        "configures Apache's client, not a server",
    ),
    (&["admin.httpVersion"], "selects the HTTP version; here client and server negotiate it"),
    (
        &["admin.idleTimeout"],
        "closes idle AdminServer connections; here they stay open until the client closes them",
    ),
    (&["metricsProvider.exportJvmInfo"], "adds JVM metrics; there is no JVM here"),
    (&["metricsProvider.*"], "configures a metrics provider that this server does not have"),
    (&["test.*", "testingonly.*"], "is for Apache's own tests"),
];
