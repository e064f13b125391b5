//! Declares the configuration options of jobs, and of the processes that run them. Keys use Flink's names, or
//! ZooKeeper's for ZooKeeper client options.

use super::setting::{Kind, Setting, ignored, setting};
use super::{hadoop, memory, *};
use crate::data::key_group::MAX_MAX_PARALLELISM;
use crate::spill::limits::{DISK_LIMIT_KEY, MEMORY_LIMIT_KEY};

/// All settings that this module declares.
pub(super) const ALL: &[&[Setting]] = &[
    JOBS,
    RESTARTS,
    ZOOKEEPER,
    ZOOKEEPER_CLIENT,
    TASKS,
    memory::SETTINGS,
    hadoop::SETTINGS,
    SCHEDULER,
    AUTOSCALER,
];

const MAX_PARALLELISM_VALUE: i64 = MAX_MAX_PARALLELISM as i64;

/// Job execution and checkpointing settings.
pub const JOBS: &[Setting] = &[
    setting(
        "parallelism.default",
        Kind::Integer(1, MAX_PARALLELISM_VALUE),
        "1",
        "subtasks per task; `-p` for short",
    ),
    setting("pipeline.name", Kind::Text, "", "the job's name").otherwise("`insert-into_<tables>`"),
    setting(
        MEMORY_LIMIT_KEY,
        Kind::Checked(|text| parse_memory_size(text).map(drop)),
        "0",
        "memory for the job's state in each process, beyond which it spills or \
         [fails alone](../operations/memory.md#limits-per-job); `0`: no limit",
    ),
    setting(
        DISK_LIMIT_KEY,
        Kind::Checked(|text| parse_memory_size(text).map(drop)),
        "0",
        "local disk for the job's state in each process, beyond which it fails alone; `0`: no limit",
    ),
    setting(
        "pipeline.max-parallelism",
        Kind::Integer(1, MAX_PARALLELISM_VALUE),
        "",
        "number of key groups; cannot change while state is retained",
    )
    .otherwise("[derived](../operations/scaling.md#maximum-parallelism); 128 up to parallelism 85"),
    setting(
        "execution.runtime-mode",
        Kind::OneOf(&["streaming", "automatic"]),
        "streaming",
        "SQL supports [more modes](#sql)",
    ),
    setting(
        "execution.buffer-timeout.interval",
        Kind::Duration,
        "100 ms",
        "how long a small batch may wait before it is sent to the next task; it is sent earlier when the input pauses; also limits the [steps](../concepts/latency.md#without-a-budget) of a live source",
    )
    .or_by(&["execution.buffer-timeout"]),
    setting(
        CHECKPOINT_INTERVAL,
        Kind::Duration,
        "",
        "interval between checkpoints; `0` disables them. If unset, a potentially unbounded job that \
         writes to files or znodes takes one every 3 s, because its output is otherwise not visible; \
         other unbounded jobs on a cluster use the default interval, and the rest take only a final checkpoint. \
         Exactly-once appends to Kafka, JDBC or Elasticsearch shorten these intervals to 1 s while checkpoints are cheap",
    ),
    setting(
        super::DEFAULT_CHECKPOINT_INTERVAL,
        Kind::Duration,
        "10 s",
        "the checkpoint interval of an unbounded job on a cluster, if no interval is set; `0`: none",
    ),
    setting(
        super::SAVEPOINT_FALLBACK_TIMEOUT,
        Kind::Duration,
        "10 s",
        "how long `upgrade` and `stop` wait for the barrier of their savepoint, before they \
         [use the last checkpoint](../tasks/repair-a-job.md); `0`: they never use it",
    ),
    setting(
        "execution.checkpointing.dir",
        Kind::Directory,
        "",
        "where checkpoints are stored, to survive a crash. In a cluster: a directory shared by all \
         processes, or one in [S3](#s3) or [HDFS](../operations/hdfs.md)",
    ).or_by(&["state.checkpoints.dir", "state.backend.fs.checkpointdir"]),
    setting(
        "execution.checkpointing.timeout",
        Kind::Duration,
        "10 min",
        "a checkpoint that takes longer is aborted",
    ),
    setting(
        "execution.checkpointing.min-pause",
        Kind::Duration,
        "0 ms",
        "minimum time between the end of one checkpoint and the start of the next",
    ),
    setting(
        "execution.checkpointing.tolerable-failed-checkpoints",
        Kind::Integer(0, 1_000_000),
        "0",
        "number of consecutive checkpoint failures tolerated before the tasks restart",
    ),
    setting(
        "execution.checkpointing.num-retained",
        Kind::Integer(1, 1000),
        "1",
        "number of completed checkpoints to retain; jobs that write to Kafka exactly once retain at \
         least 2 ([kafka.md](../connectors/kafka.md#exactly-once))",
    ).or_by(&["state.checkpoints.num-retained"]),
    setting(
        INCREMENTAL,
        Kind::Boolean,
        "true",
        "checkpoints write only [the state that changed](../operations/operations.md#state-and-memory)",
    )
    .or_by(&["state.backend.incremental"]),
    setting(
        RETENTION,
        Kind::OneOf(&[NO_EXTERNALIZED, DELETE_ON_CANCELLATION, RETAIN_ON_CANCELLATION]),
        // Unlike Flink's default, this retains the checkpoints of a failed job.
        DELETE_ON_CANCELLATION,
        "whether checkpoints are retained after a cluster job ends \
         ([operations.md](../operations/operations.md#retained-checkpoints))",
    ),
    setting(
        super::RETENTION_AFTER_CANCEL,
        Kind::Duration,
        "1 d",
        "how long the checkpoints of a cancelled job are retained, unless \
         `execution.checkpointing.externalized-checkpoint-retention` is set",
    ),
    setting(
        UNALIGNED,
        Kind::Boolean,
        "",
        "whether a late barrier [overtakes the rows](../operations/troubleshooting.md#checkpoints-under-backpressure) \
         that wait for a slow operator",
    )
    .or_by(&["execution.checkpointing.unaligned"])
    .otherwise("`true` for jobs that call user code or a database"),
    setting(
        ALIGNED_TIMEOUT,
        Kind::Duration,
        "500 ms",
        "how long a barrier waits before it overtakes rows; at least 100 ms",
    )
    .or_by(&["execution.checkpointing.alignment-timeout"]),
    setting("execution.checkpointing.unaligned.forced", Kind::Text, "", "no effect"),
    setting(
        "execution.checkpointing.unaligned.interruptible-timers.enabled",
        Kind::Text,
        "",
        "no effect: always enabled",
    ),
    setting(
        "execution.checkpointing.unaligned.max-subtasks-per-channel-state-file",
        Kind::Text,
        "",
        "no effect",
    ),
    setting(
        "taskmanager.network.memory.buffer-debloat.enabled",
        Kind::Text,
        "",
        "no effect: debloating is automatic",
    ),
    setting(
        "taskmanager.network.memory.buffer-debloat.period",
        Kind::Text,
        "",
        "no effect: debloating is automatic",
    ),
    setting(
        "taskmanager.network.memory.buffer-debloat.samples",
        Kind::Text,
        "",
        "no effect: debloating is automatic",
    ),
    setting(
        "taskmanager.network.memory.buffer-debloat.target",
        Kind::Text,
        "",
        "no effect: debloating is automatic",
    ),
    setting(
        "taskmanager.network.memory.buffer-debloat.threshold-percentages",
        Kind::Text,
        "",
        "no effect: debloating is automatic",
    ),
    setting("execution.checkpointing.mode", Kind::OneOf(&["EXACTLY_ONCE", "AT_LEAST_ONCE"]), "EXACTLY_ONCE", "checkpoints are exactly-once in both modes"),
    setting("execution.checkpointing.savepoint-dir", Kind::Directory, "", "default directory for savepoints").or_by(&["state.savepoints.dir", "savepoints.state.backend.fs.dir"])
        .otherwise("none; `savepoints` in the data directory of `standalone`"),
    setting(RECOVERY_PATH, Kind::Directory, "", "checkpoint or savepoint to start from")
        .or_by(&["execution.savepoint.path"]),
    setting(
        "execution.state-recovery.claim-mode",
        Kind::OneOf(&["NO_CLAIM", "CLAIM"]),
        "NO_CLAIM",
        "`CLAIM`: the job owns the savepoint or checkpoint, and deletes it when it is no longer needed",
    ).or_by(&["execution.savepoint-restore-mode"]),
    setting(
        "execution.state-recovery.ignore-unclaimed-state",
        Kind::Boolean,
        "false",
        "skip state that maps to no operator, instead of failing to start",
    )
    .or_by(&["execution.savepoint.ignore-unclaimed-state"]),
    setting(
        super::RESET_EVENT_TIME,
        Kind::Checked(|value| super::EventTimeReset::parse(value, 0).map(drop)),
        "false",
        "`true`: a restore [clears the watermarks](../tasks/repair-a-job.md#resetting-event-time) that are \
         in the future; a timestamp: it lowers later watermarks to that time",
    ),
    setting(
        super::FROM_NOW,
        Kind::Boolean,
        "false",
        "a start [keeps the rows](../operations/job-upgrades.md#when-a-start-is-refused) of a sink that would not \
         equal its query",
    ),
    setting(
        super::REREAD,
        Kind::Boolean,
        "false",
        "a start with state [backfills](../operations/job-upgrades.md#when-a-start-is-refused) all keyed sinks, \
         even if that loses rows",
    ),
    setting(
        super::START_OVER,
        Kind::Boolean,
        "false",
        "a job [starts without state](../operations/operations.md#job-names), although an ended job of its name can \
         be resumed",
    ),
];

/// Restart strategy settings: whether and when a failed job restarts.
pub const RESTARTS: &[Setting] = &[
    setting(
        "restart-strategy.type",
        Kind::OneOf(&[
            "none",
            "off",
            "disable",
            "fixed-delay",
            "fixeddelay",
            "failure-rate",
            "failurerate",
            "exponential-delay",
            "exponentialdelay",
        ]),
        "",
        "",
    )
    .or_by(&["restart-strategy"])
    .otherwise("`exponential-delay` with checkpoints, else `none`"),
    setting(
        "restart-strategy.exponential-delay.initial-backoff",
        Kind::Duration,
        "1 s",
        "the delay before the first restart",
    ),
    setting("restart-strategy.exponential-delay.max-backoff", Kind::Duration, "1 min", "the longest delay"),
    setting(
        "restart-strategy.exponential-delay.backoff-multiplier",
        Kind::Number,
        "1.5",
        "factor by which the delay grows",
    ),
    setting(
        "restart-strategy.exponential-delay.reset-backoff-threshold",
        Kind::Duration,
        "1 h",
        "the delay is reset after this time without a failure",
    ),
    ignored("restart-strategy.exponential-delay.jitter-factor"),
    setting(
        "restart-strategy.exponential-delay.attempts-before-reset-backoff",
        Kind::Integer(0, 1 << 31),
        "",
        "restarts before the job fails",
    )
    .otherwise("no limit"),
    setting(
        "restart-strategy.fixed-delay.attempts",
        Kind::Integer(0, 1 << 31),
        "1",
        "restarts before the job fails",
    ),
    setting("restart-strategy.fixed-delay.delay", Kind::Duration, "1 s", "the delay before each restart"),
    setting(
        "restart-strategy.failure-rate.max-failures-per-interval",
        Kind::Integer(0, 1 << 31),
        "1",
        "maximum number of failures per interval before the job fails",
    ),
    setting(
        "restart-strategy.failure-rate.failure-rate-interval",
        Kind::Duration,
        "1 min",
        "the interval in which failures are counted",
    ),
    setting("restart-strategy.failure-rate.delay", Kind::Duration, "1 s", "the delay before each restart"),
];

/// Timeouts for task cancellation and for clients.
pub const TASKS: &[Setting] = &[
    setting(
        "task.cancellation.timeout",
        Kind::Duration,
        "3 min",
        "a cancelled task that is still stuck in a call after this time is \
         [abandoned](../operations/operations.md#stuck-tasks-and-cancellation); 0: wait indefinitely",
    ),
    setting(
        "task.cancellation.interval",
        Kind::Duration,
        "30 s",
        "how often a cancelled task that has not stopped is logged",
    )
    .or_by(&["task.cancellation-interval"]),
    setting(
        "client.heartbeat.timeout",
        Kind::Duration,
        "3 min",
        "a `sql -m` query is cancelled when its client has been unresponsive for this long",
    ),
];

/// High-availability settings: the ZooKeeper quorum, and the cluster's path in it.
pub const ZOOKEEPER: &[Setting] = &[
    setting(
        ZOOKEEPER_QUORUM,
        Kind::Text,
        "",
        "the servers, as `host:port,host:port` or `host:port/chroot`; a missing chroot is created. \
         `standalone` starts an embedded keeper unless this is set",
    )
    .or_by(&["recovery.zookeeper.quorum"]),
    setting(
        ZOOKEEPER_ROOT,
        Kind::Text,
        "/streamkeeper",
        "root znode of all clusters; several clusters can share one ZooKeeper",
    )
    .or_by(&["recovery.zookeeper.path.root"]),
    setting(CLUSTER_ID, Kind::Text, "/default", "this cluster's znode below the root")
        .or_by(&["high-availability.zookeeper.path.namespace", "recovery.zookeeper.path.namespace"]),
    setting(ZOOKEEPER_SESSION_TIMEOUT, Kind::Duration, "10 s", "ZooKeeper session timeout")
        .or_by(&["recovery.zookeeper.client.session-timeout"]),
    setting(ZOOKEEPER_CONNECTION_TIMEOUT, Kind::Duration, "15 s", "how long to wait for a connection")
        .or_by(&["recovery.zookeeper.client.connection-timeout"]),
    setting(
        ZOOKEEPER_ACL,
        Kind::OneOf(&["open", "creator"]),
        "",
        "`creator`: only processes with the same credentials can read and modify the cluster's \
         znodes ([cluster.md](../operations/cluster.md#security)). It is the default if the cluster has [generated \
         credentials](../operations/cluster.md#enabling-authentication) or all hosts share a secret. Otherwise, a \
         cluster with users must set it",
    ),
    setting(
        ZOOKEEPER_DIGEST,
        Kind::Secret,
        "",
        "source of the `digest` credentials (`user:password`): `${env:NAME}` for an environment \
         variable, or `${file:PATH}` for a file",
    ),
    setting(
        ZOOKEEPER_SASL,
        Kind::Secret,
        "",
        "source of the SASL DIGEST-MD5 credentials, which `sessionRequireClientSASLAuth=true` requires",
    ),
];

/// The formats of ZooKeeper's key stores.
const KEY_STORE_TYPES: Kind = Kind::OneOf(&["JKS", "PKCS12", "PEM"]);
const DETECTED_FROM_FILE: &str = "detected from the file";

/// ZooKeeper client settings, which a Java client takes as `-D` system properties.
pub const ZOOKEEPER_CLIENT: &[Setting] = &[
    setting(
        "zookeeper.client.secure",
        Kind::Boolean,
        "false",
        "connect with TLS; the quorum must list TLS ports (`secureClientPort`)",
    ),
    setting(
        "zookeeper.ssl.keyStore.location",
        Kind::Text,
        "",
        "this process's key and certificate, for servers that require mutual TLS (`ssl.clientAuth`). \
         It authenticates as the ZooKeeper user `x509:SUBJECT`",
    ),
    setting("zookeeper.ssl.keyStore.password", Kind::Text, "", "the password of the key store"),
    setting(
        "zookeeper.ssl.keyStore.passwordPath",
        Kind::Text,
        "",
        "a file with the password of the key store",
    ),
    setting("zookeeper.ssl.keyStore.type", KEY_STORE_TYPES, "", "the format of the key store")
        .otherwise(DETECTED_FROM_FILE),
    setting(
        "zookeeper.ssl.trustStore.location",
        Kind::Text,
        "",
        "the CA certificates with which server certificates are verified",
    )
    .otherwise("the system's trust store"),
    setting("zookeeper.ssl.trustStore.password", Kind::Text, "", "the password of the trust store"),
    setting(
        "zookeeper.ssl.trustStore.passwordPath",
        Kind::Text,
        "",
        "a file with the password of the trust store",
    ),
    setting("zookeeper.ssl.trustStore.type", KEY_STORE_TYPES, "", "the format of the trust store")
        .otherwise(DETECTED_FROM_FILE),
    setting(
        "zookeeper.ssl.hostnameVerification",
        Kind::Boolean,
        "true",
        "a server's certificate must match its host name in the quorum",
    ),
    setting(
        "zookeeper.ssl.protocol",
        Kind::Text,
        "",
        "`TLSv1.2` or `TLSv1.3`, where `zookeeper.ssl.enabledProtocols` is not set",
    ),
    setting("zookeeper.ssl.enabledProtocols", Kind::Text, "", "`TLSv1.2`, `TLSv1.3`, or both with a comma")
        .otherwise("both"),
    setting("zookeeper.ssl.ciphersuites", Kind::Text, "", "cipher suites, by their Java names")
        .otherwise("all secure suites"),
    setting("zookeeper.ssl.crl", Kind::Boolean, "", "`false`: ignore `zookeeper.ssl.crl.location`")
        .otherwise("true with `zookeeper.ssl.crl.location`"),
    setting("zookeeper.ssl.crl.location", Kind::Text, "", "a PEM file with certificate revocation lists"),
    setting("zookeeper.client.certReload", Kind::Boolean, "true", "reload the files when they change"),
    ignored("zookeeper.clientCnxnSocket"),
    setting(
        JAAS_FILE,
        Kind::Text,
        "",
        "a JAAS file with the SASL credentials, unless `high-availability.zookeeper.client.sasl` is set",
    ),
    setting(
        "zookeeper.sasl.clientconfig",
        Kind::Text,
        "",
        "the section of the JAAS file with the credentials",
    )
    .or_by(&["zookeeper.sasl.login-context-name"])
    .otherwise("`Client`"),
    setting("zookeeper.sasl.client", Kind::Boolean, "true", "`false` ignores the JAAS file"),
    setting(
        "zookeeper.sasl.disable",
        Kind::Boolean,
        "false",
        "`true` also ignores the JAAS file; this is Flink's key for it",
    ),
    setting(
        "zookeeper.sasl.service-name",
        Kind::Text,
        "zookeeper",
        "the first component of the servers' Kerberos principals",
    )
    .or_by(&["zookeeper.sasl.client.username"]),
    setting("zookeeper.server.realm", Kind::Text, "", "the realm of the servers' principals")
        .otherwise("from `krb5.conf`"),
    setting("zookeeper.server.principal", Kind::Text, "", "the principal, if all servers share one"),
];
