//! The settings of every job, and of what each process needs for jobs. Names are Flink's, and for ZooKeeper's clients theirs.

use super::setting::{Kind, Setting, ignored, setting};
use super::{memory, *};
use crate::key_group::MAX_MAX_PARALLELISM;

/// All of this file.
pub(super) const ALL: &[&[Setting]] = &[JOBS, RESTARTS, ZOOKEEPER, ZOOKEEPER_CLIENT, TASKS, memory::SETTINGS];

const MOST: i64 = MAX_MAX_PARALLELISM as i64;

/// How a job runs, and its checkpoints.
pub const JOBS: &[Setting] = &[
    setting("parallelism.default", Kind::Integer(1, MOST), "1", "subtasks per task; `-p` for short"),
    setting("pipeline.name", Kind::Text, "", "the job's name").otherwise("`insert-into_<tables>`"),
    setting(
        "pipeline.max-parallelism",
        Kind::Integer(1, MOST),
        "",
        "number of key groups; cannot change while the state is kept",
    )
    .otherwise("128"),
    setting("execution.runtime-mode", Kind::OneOf(&["streaming", "automatic"]), "streaming", "SQL has [more](#sql)"),
    setting(
        "execution.buffer-timeout.interval",
        Kind::Duration,
        "100 ms",
        "how long a small batch may wait before it is sent to the next task",
    )
    .or_by(&["execution.buffer-timeout"]),
    setting(
        CHECKPOINT_INTERVAL,
        Kind::Duration,
        "",
        "time between checkpoints; `0`: there are none. Where it is not set, a job that may not end and writes to files or znodes takes one every \
         3 s, since they show nothing otherwise; any other has only the one at its end",
    ),
    setting(
        "execution.checkpointing.dir",
        Kind::Directory,
        "",
        "where checkpoints are kept, to survive a crash. In a cluster: a directory that all processes can reach, or one in [S3](#s3)",
    )
    .or_by(&["state.checkpoints.dir"]),
    setting(
        "execution.checkpointing.timeout",
        Kind::Duration,
        "10 min",
        "a checkpoint that takes longer is abandoned",
    ),
    setting(
        "execution.checkpointing.min-pause",
        Kind::Duration,
        "0 ms",
        "least time between the end of one checkpoint and the start of the next",
    ),
    setting(
        "execution.checkpointing.tolerable-failed-checkpoints",
        Kind::Integer(0, 1_000_000),
        "0",
        "how many may fail in a row before the tasks restart",
    ),
    setting(
        "execution.checkpointing.num-retained",
        Kind::Integer(1, 1000),
        "1",
        "how many complete checkpoints are kept; jobs that write to Kafka exactly once keep 2 at least ([kafka.md](kafka.md#exactly-once))",
    ),
    setting(
        INCREMENTAL,
        Kind::Boolean,
        "true",
        "checkpoints write only [what has changed](operations.md#state-and-memory)",
    )
    .or_by(&["state.backend.incremental"]),
    setting(
        RETENTION,
        Kind::OneOf(&[NO_EXTERNALIZED, DELETE_ON_CANCELLATION, RETAIN_ON_CANCELLATION]),
        // Flink's default keeps nothing of a job that has failed either.
        DELETE_ON_CANCELLATION,
        "whether the checkpoints of a cluster's job outlive it ([operations.md](operations.md#retained-checkpoints))",
    ),
    setting("execution.checkpointing.mode", Kind::OneOf(&["EXACTLY_ONCE"]), "EXACTLY_ONCE", ""),
    setting(
        "execution.checkpointing.savepoint-dir",
        Kind::Directory,
        "",
        "where savepoints go by default",
    )
    .or_by(&["state.savepoints.dir"])
    .otherwise("none; `savepoints` in the data directory of `standalone`"),
    setting("execution.state-recovery.path", Kind::Directory, "", "checkpoint or savepoint to start from")
    .or_by(&["execution.savepoint.path"]),
    setting(
        "execution.state-recovery.claim-mode",
        Kind::OneOf(&["NO_CLAIM", "CLAIM"]),
        "NO_CLAIM",
        "`CLAIM`: the job owns the savepoint or checkpoint, and deletes it when it is no longer needed",
    ),
    setting(
        "execution.state-recovery.ignore-unclaimed-state",
        Kind::Boolean,
        "false",
        "drop state that no operator takes, instead of refusing to start",
    )
    .or_by(&["execution.savepoint.ignore-unclaimed-state"]),
];

/// Whether a job that has failed starts again, and when.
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
        "by how much the delay grows",
    ),
    setting(
        "restart-strategy.exponential-delay.reset-backoff-threshold",
        Kind::Duration,
        "1 h",
        "after this time without a failure the delay starts again",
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
        "with more failures in the interval the job fails",
    ),
    setting(
        "restart-strategy.failure-rate.failure-rate-interval",
        Kind::Duration,
        "1 min",
        "the interval in which failures are counted",
    ),
    setting("restart-strategy.failure-rate.delay", Kind::Duration, "1 s", "the delay before each restart"),
];

/// How patient processes are with tasks and clients.
pub const TASKS: &[Setting] = &[
    setting(
        "task.cancellation.timeout",
        Kind::Duration,
        "3 min",
        "a task that was told to stop and has not by then, since it hangs in a call, is [left behind](operations.md#a-job-that-does-not-end); \
         0: it is waited for",
    ),
    setting(
        "task.cancellation.interval",
        Kind::Duration,
        "30 s",
        "how often the log names a task that does not stop",
    ),
    setting(
        "client.heartbeat.timeout",
        Kind::Duration,
        "3 min",
        "a query of `sql -m` is cancelled when its client has not been heard of for so long",
    ),
];

/// Where ZooKeeper is, and the cluster there.
pub const ZOOKEEPER: &[Setting] = &[
    setting(
        ZOOKEEPER_QUORUM,
        Kind::Text,
        "",
        "the servers, as `host:port,host:port`, or `host:port/chroot`: the chroot is made if it is missing. `standalone` starts a keeper unless \
         this is set",
    ),
    setting(
        ZOOKEEPER_ROOT,
        Kind::Text,
        "/streamkeeper",
        "the clusters' place there; several can share one ZooKeeper",
    ),
    setting(CLUSTER_ID, Kind::Text, "/default", "this cluster's place below the root"),
    setting(
        ZOOKEEPER_SESSION_TIMEOUT,
        Kind::Duration,
        "10 s",
        "how long ZooKeeper keeps a session that is silent",
    ),
    setting(ZOOKEEPER_CONNECTION_TIMEOUT, Kind::Duration, "15 s", "how long to wait for a connection"),
    setting(
        ZOOKEEPER_ACL,
        Kind::OneOf(&["open", "creator"]),
        "open",
        "`creator`: only processes with the same login can read and change what is written ([cluster.md](cluster.md#security)). It is the default \
         where the cluster has [made a login](cluster.md#a-login) or all hosts have a secret",
    ),
    setting(
        ZOOKEEPER_DIGEST,
        Kind::Secret,
        "",
        "where the login by `digest` is: `env:NAME` for an environment variable or `file:PATH` for a file, with `user:password` in it",
    ),
    setting(
        ZOOKEEPER_SASL,
        Kind::Secret,
        "",
        "where the login by SASL DIGEST-MD5 is, as `sessionRequireClientSASLAuth=true` asks for",
    ),
];

/// The formats of ZooKeeper's key stores.
const STORES: Kind = Kind::OneOf(&["JKS", "PKCS12", "PEM"]);
const TOLD: &str = "told from the file";

/// What a JVM with ZooKeeper's client gets by `-D`.
pub const ZOOKEEPER_CLIENT: &[Setting] = &[
    setting(
        "zookeeper.client.secure",
        Kind::Boolean,
        "false",
        "connections have TLS: the quorum names ports that speak it (`secureClientPort`)",
    ),
    setting(
        "zookeeper.ssl.keyStore.location",
        Kind::Text,
        "",
        "this process's key and certificate, for servers that ask for one (`ssl.clientAuth`). Who has it is the ZooKeeper user `x509:SUBJECT`",
    ),
    setting("zookeeper.ssl.keyStore.password", Kind::Text, "", "the password of the key store"),
    setting(
        "zookeeper.ssl.keyStore.passwordPath",
        Kind::Text,
        "",
        "a file with the password of the key store",
    ),
    setting("zookeeper.ssl.keyStore.type", STORES, "", "the format of the key store").otherwise(TOLD),
    setting(
        "zookeeper.ssl.trustStore.location",
        Kind::Text,
        "",
        "whom to trust: the authorities of the servers' certificates",
    )
    .otherwise("those whom the system trusts"),
    setting("zookeeper.ssl.trustStore.password", Kind::Text, "", "the password of the trust store"),
    setting(
        "zookeeper.ssl.trustStore.passwordPath",
        Kind::Text,
        "",
        "a file with the password of the trust store",
    ),
    setting("zookeeper.ssl.trustStore.type", STORES, "", "the format of the trust store").otherwise(TOLD),
    setting(
        "zookeeper.ssl.hostnameVerification",
        Kind::Boolean,
        "true",
        "a server's certificate must be for the host that the quorum names",
    ),
    setting(
        "zookeeper.ssl.protocol",
        Kind::Text,
        "",
        "`TLSv1.2` or `TLSv1.3`, where `zookeeper.ssl.enabledProtocols` is not set",
    ),
    setting("zookeeper.ssl.enabledProtocols", Kind::Text, "", "`TLSv1.2`, `TLSv1.3`, or both with a comma")
        .otherwise("both"),
    setting("zookeeper.ssl.ciphersuites", Kind::Text, "", "suites by Java's names")
        .otherwise("all that are safe"),
    setting("zookeeper.ssl.crl", Kind::Boolean, "", "`false`: `zookeeper.ssl.crl.location` does not count")
        .otherwise("true with `zookeeper.ssl.crl.location`"),
    setting("zookeeper.ssl.crl.location", Kind::Text, "", "a file of revoked certificates, in PEM"),
    setting("zookeeper.client.certReload", Kind::Boolean, "true", "files are read again when they change"),
    ignored("zookeeper.clientCnxnSocket"),
    setting(
        JAAS_FILE,
        Kind::Text,
        "",
        "a JAAS file with the login by SASL, unless `high-availability.zookeeper.client.sasl` names one",
    ),
    setting("zookeeper.sasl.clientconfig", Kind::Text, "", "the section of the JAAS file with the login")
        .or_by(&["zookeeper.sasl.login-context-name"])
        .otherwise("`Client`"),
    setting("zookeeper.sasl.client", Kind::Boolean, "true", "`false` passes over the JAAS file"),
    setting("zookeeper.sasl.disable", Kind::Boolean, "false", "`true` does as well: Flink's name for it"),
    ignored("zookeeper.sasl.service-name"),
];
