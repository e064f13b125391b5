//! The alert rules. Each is defined once, as a constant that the evaluator, the CLI, the REST API and
//! `doctor` all read.

use serde::{Deserialize, Serialize};

/// The severity of an alert.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Needs attention, but can wait until the next day.
    Warning,
    /// Needs immediate attention.
    Error,
}

impl Severity {
    /// The severity's name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// The value at which a rule's condition starts to hold.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Threshold {
    /// The default value, which the settings can override.
    pub default: f64,
    /// The unit of the value.
    pub unit: &'static str,
}

/// How long a condition must hold, or the window in which events are counted, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RuleTiming {
    /// The alert fires once the condition has held for this long.
    For(i64),
    /// The condition counts the events within this window.
    Within(i64),
}

impl RuleTiming {
    /// The duration in milliseconds.
    pub fn ms(self) -> i64 {
        match self {
            Self::For(ms) | Self::Within(ms) => ms,
        }
    }
}

/// The definition of an alert rule.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rule {
    /// The rule's name, in kebab case.
    pub name: &'static str,
    /// The severity of the rule's alerts.
    pub severity: Severity,
    /// A description of the condition.
    pub when: &'static str,
    /// The threshold, if the rule has one.
    pub threshold: Option<Threshold>,
    /// The default timing, which the settings can override.
    pub time: RuleTiming,
    /// A description of the impact.
    pub means: &'static str,
    /// The recommended remedy. An alert replaces `JOB` with the id of its job.
    pub change: &'static str,
    /// The rules whose alerts can cause an alert of this rule, most likely first. A cause concerns the same
    /// job or the whole cluster. The relation is acyclic.
    pub follows: &'static [&'static str],
}

const SECOND: i64 = 1_000;
const MINUTE: i64 = 60 * SECOND;
const DAY: i64 = 24 * 60 * MINUTE;

const fn threshold(default: f64, unit: &'static str) -> Option<Threshold> {
    Some(Threshold { default, unit })
}

/// A job has failed.
pub const JOB_FAILED: Rule = Rule {
    name: "job-failed",
    severity: Severity::Error,
    when: "a job has failed permanently, and no job with the same name is running",
    threshold: None,
    time: RuleTiming::Within(DAY),
    means: "the job produces no more output",
    change: "fix the reported error, and resume the job: `streamkeeper rerun JOB`. To change the job as well: \
     `streamkeeper upgrade JOB -f FILE`",
    follows: &["taskmanagers-die", "taskmanager-lost"],
};

/// Materialized tables are stale.
pub const TABLE_STALE: Rule = Rule {
    name: "table-stale",
    severity: Severity::Error,
    when: "a materialized table is stale, because a job has failed or is down, a source is unreachable, or an \
     input was dropped",
    threshold: None,
    time: RuleTiming::For(15 * SECOND),
    means: "the table and its dependents serve old rows",
    change: "fix the reported cause. If the table stays stale, run `ALTER MATERIALIZED TABLE … RESUME`",
    follows: &["taskmanagers-die", "taskmanager-lost", "slots"],
};

/// A job restarts repeatedly.
pub const JOB_RESTARTS: Rule = Rule {
    name: "job-restarts",
    severity: Severity::Error,
    when: "a job has restarted repeatedly",
    threshold: threshold(3.0, "restarts"),
    time: RuleTiming::Within(10 * MINUTE),
    means: "each restart reprocesses the input since the last checkpoint, so the job falls behind",
    change: "check the causes: `streamkeeper events JOB`. To correct the job, such as its password: \
     `streamkeeper upgrade JOB -f FILE`",
    follows: &["taskmanagers-die", "taskmanager-lost", "deadlock", "table-stale"],
};

/// No checkpoint completes.
pub const NO_CHECKPOINT: Rule = Rule {
    name: "no-checkpoint",
    severity: Severity::Error,
    when: "a job has completed no checkpoint for several checkpoint intervals",
    threshold: threshold(5.0, "intervals"),
    time: RuleTiming::For(30 * SECOND),
    means: "nothing is committed, and a restart goes back to the last checkpoint",
    change: "`streamkeeper events JOB` shows why checkpoints fail; back pressure and slow checkpoint storage \
     delay them",
    follows: &[
        "zookeeper-lost",
        "zookeeper-refuses",
        "checkpoint-disk",
        "taskmanagers-die",
        "taskmanager-lost",
        "slots",
        "task-hangs",
        "job-restarts",
        "skew",
        "back-pressure",
        "table-stale",
        "slow-checkpoint",
    ],
};

/// Checkpoints are slow.
pub const SLOW_CHECKPOINT: Rule = Rule {
    name: "slow-checkpoint",
    severity: Severity::Warning,
    when: "a checkpoint takes several times the checkpoint interval",
    threshold: threshold(3.0, "intervals"),
    time: RuleTiming::For(0),
    means: "commits are delayed, and a restart reprocesses more input",
    change: "check which phase the alert names: slow writes point to the checkpoint disk or file server, \
     slow barriers to slow tasks",
    follows: &[
        "checkpoint-disk",
        "taskmanagers-die",
        "taskmanager-lost",
        "slots",
        "task-hangs",
        "job-restarts",
        "skew",
        "back-pressure",
        "table-stale",
    ],
};

/// Files of a job's checkpoints are missing.
pub const CHECKPOINT_FILES_LOST: Rule = Rule {
    name: "checkpoint-files-lost",
    severity: Severity::Error,
    when: "a file that a job's checkpoints refer to was missing or truncated",
    threshold: None,
    time: RuleTiming::Within(60 * MINUTE),
    means: "the job writes a full checkpoint at once; earlier checkpoints may not restore, so a failure before that would have lost its state",
    change: "find what deletes files in the checkpoint directory, such as a cleanup script or an S3 lifecycle rule; the JobManager's log names the file",
    follows: &[],
};

/// A checkpoint directory is not on the disk that holds the checkpoints.
pub const CHECKPOINT_STORAGE_LOST: Rule = Rule {
    name: "checkpoint-storage-lost",
    severity: Severity::Error,
    when: "a checkpoint directory is an empty mount point, is on another disk, or cannot be read",
    threshold: None,
    time: RuleTiming::For(2 * SECOND),
    means: "no checkpoint completes there: sinks commit nothing, plain tables accept no writes, and no job starts",
    change: "mount the disk again. If it is lost, mount a new one on all hosts, and run `streamkeeper accept-storage`",
    follows: &[],
};

/// Event time is not advancing.
pub const EVENT_TIME: Rule = Rule {
    name: "event-time",
    severity: Severity::Warning,
    when: "a job's watermark lag exceeds its lowest lag by the threshold, or an idle partition or file \
     holds back the watermark",
    threshold: threshold(300.0, "seconds"),
    time: RuleTiming::For(10 * SECOND),
    means: "window results are delayed, or never emitted",
    change: "check for an idle source (the alert names a partition without rows; see \
     table.exec.source.idle-timeout); if the job cannot keep up: `streamkeeper rescale JOB -p N`",
    follows: &[
        "clock",
        "taskmanagers-die",
        "taskmanager-lost",
        "slots",
        "task-hangs",
        "job-restarts",
        "skew",
        "back-pressure",
        "table-stale",
    ],
};

/// A task hangs.
pub const TASK_HANGS: Rule = Rule {
    name: "task-hangs",
    severity: Severity::Error,
    when: "a task is stuck in one call, such as a write to a table whose database does not respond",
    threshold: threshold(30.0, "seconds"),
    time: RuleTiming::For(0),
    means: "the job makes no progress, and completes no checkpoint",
    change: "check whether the database, disk or function that the alert names responds",
    follows: &[],
};

/// The tasks of a job were deadlocked.
pub const DEADLOCK: Rule = Rule {
    name: "deadlock",
    severity: Severity::Error,
    when: "tasks of a job all waited for one another for 30 s",
    threshold: None,
    time: RuleTiming::Within(10 * MINUTE),
    means: "their region restarted from the last checkpoint, if the restart strategy allowed it",
    change: "check the network between the TaskManagers of the tasks that the alert names; if it is healthy, report a bug with that wait cycle",
    follows: &[],
};

/// Data skew: one subtask has most of the work.
pub const SKEW: Rule = Rule {
    name: "skew",
    severity: Severity::Warning,
    when: "one subtask is busy with most of the rows, while the others are idle",
    threshold: threshold(80.0, "percent"),
    time: RuleTiming::For(20 * SECOND),
    means: "that subtask limits the job's throughput, and a higher parallelism does not help",
    change: "filter out the hot key if it is a placeholder (an empty string, a default), or aggregate in two \
     phases, by another column first",
    follows: &["task-hangs"],
};

/// A task is backpressured.
pub const BACK_PRESSURE: Rule = Rule {
    name: "back-pressure",
    severity: Severity::Warning,
    when: "a task is back-pressured by downstream tasks, or a source by an operator of its own chain, and \
     the job is not catching up",
    threshold: threshold(50.0, "percent"),
    time: RuleTiming::For(40 * SECOND),
    means: "the job reads more slowly than it could, and its checkpoints take longer",
    change: "use a faster sink or function, or `streamkeeper rescale JOB -p N`; a task that reads a source \
     scales only up to the source's number of splits, such as Kafka partitions",
    follows: &["task-hangs", "skew", "slots"],
};

/// A significant share of a job's rows is dropped as late.
pub const LATE_ROWS: Rule = Rule {
    name: "late-rows",
    severity: Severity::Warning,
    when: "a share of a job's rows was dropped as late",
    threshold: threshold(1.0, "percent"),
    time: RuleTiming::Within(MINUTE),
    means: "these rows are missing from the results",
    change: "increase the delay in the table's WATERMARK, if these rows should be included. If a timestamp in \
     the future has advanced the watermark, set the table's scan.watermark.max-future-drift with \
     `streamkeeper upgrade JOB -f FILE --reset-event-time`",
    follows: &[],
};

/// A significant share of a job's rows cannot be parsed.
pub const MALFORMED_ROWS: Rule = Rule {
    name: "malformed-rows",
    severity: Severity::Warning,
    when: "a share of a job's rows could not be parsed, and was skipped or filled with NULLs",
    threshold: threshold(1.0, "percent"),
    time: RuleTiming::Within(MINUTE),
    means: "these rows, or some of their values, are missing from the results",
    change: "compare what the source sends with the table's columns and format",
    follows: &[],
};

/// A job has written bad rows to its dead-letter table.
pub const DEAD_LETTERS: Rule = Rule {
    name: "dead-letters",
    severity: Severity::Warning,
    when: "a job has written bad rows to its dead-letter table",
    threshold: threshold(1.0, "rows"),
    time: RuleTiming::Within(MINUTE),
    means: "these rows are missing from the results",
    change: "read their errors in the dead-letter table, and correct the rows at their source",
    follows: &[],
};

/// A backfill does not take over.
pub const BACKFILL_WAITS: Rule = Rule {
    name: "backfill-waits",
    severity: Severity::Warning,
    when: "a backfill waits for a confirmation, or for something that may not happen by itself",
    threshold: None,
    time: RuleTiming::For(MINUTE),
    means: "the old version keeps running, while the backfill holds its job, its state and its replication slots",
    change: "read the reasons, and run `streamkeeper upgrade JOB --confirm` or `streamkeeper upgrade JOB --cancel`",
    follows: &[],
};

/// A mirror does not copy all its tables.
pub const MIRROR_PAUSED: Rule = Rule {
    name: "mirror-paused",
    severity: Severity::Error,
    when: "a mirror has paused a table, or cannot follow its source's schema",
    threshold: None,
    time: RuleTiming::For(10 * SECOND),
    means: "that target keeps its old rows, while the others continue",
    change: "`streamkeeper info JOB` shows each cause with its remedy. The mirror then resumes the table by itself",
    follows: &[],
};

/// Rows are lost.
pub const ROWS_LOST: Rule = Rule {
    name: "rows-lost",
    severity: Severity::Error,
    when: "a job has lost rows: a transaction could not be committed, or input was deleted before it was read",
    threshold: None,
    time: RuleTiming::Within(DAY),
    means: "these rows are missing from the results, and a restart alone does not recover them",
    change: "`streamkeeper info JOB` shows the cause, and the checkpoint from which the rows can be \
     recovered, if there is one",
    follows: &[],
};

/// A job runs with a plan that can lose rows.
pub const LOSSY_PLAN: Rule = Rule {
    name: "lossy-plan",
    severity: Severity::Warning,
    when: "a job has a plan that can lose rows of its query",
    threshold: None,
    time: RuleTiming::For(2 * SECOND),
    means: "the sink may lack rows or hold stale ones, and a restore keeps the plan",
    change: "stop the job, empty the sink, and run the job from the beginning of its input; \
     refresh a materialized table",
    follows: &[],
};

/// The cluster has no leader.
pub const NO_LEADER: Rule = Rule {
    name: "no-leader",
    severity: Severity::Error,
    when: "there is no leading JobManager",
    threshold: None,
    time: RuleTiming::For(20 * SECOND),
    means: "without a leader, no job can be started, moved or stopped; without ZooKeeper as well, running \
     tasks continue for streamkeeper.data-plane-grace",
    change: "start a JobManager, or check its log (env.log.dir)",
    follows: &[],
};

/// No standby JobManager is left.
pub const NO_STANDBY: Rule = Rule {
    name: "no-standby",
    severity: Severity::Warning,
    when: "only one of several JobManagers is left",
    threshold: None,
    time: RuleTiming::For(30 * SECOND),
    means: "if the last JobManager dies, tasks keep running, but nothing is committed until it is restarted",
    change: "start a second JobManager, on another host",
    follows: &[],
};

/// A TaskManager is gone.
pub const TASKMANAGER_LOST: Rule = Rule {
    name: "taskmanager-lost",
    severity: Severity::Warning,
    when: "the number of TaskManagers has dropped; after an hour, the lower number becomes the expected one",
    threshold: None,
    time: RuleTiming::For(30 * SECOND),
    means: "its jobs restart elsewhere if there are free slots, and the cluster may not survive another loss",
    change: "restart the TaskManager; streamkeeper events shows why it was lost",
    follows: &["taskmanagers-die"],
};

/// TaskManagers keep dying while they run the same job.
pub const TASKMANAGERS_DIE: Rule = Rule {
    name: "taskmanagers-die",
    severity: Severity::Warning,
    when: "several TaskManagers have died while running the same job",
    threshold: threshold(2.0, "TaskManagers"),
    time: RuleTiming::Within(10 * MINUTE),
    means: "the job may be crashing them, for example by exhausting memory, and all jobs on them restart too",
    change: "cancel the job, or give it dedicated TaskManagers, and check their logs and the system log (out \
     of memory)",
    follows: &["memory"],
};

/// A TaskManager is low on memory.
pub const MEMORY: Rule = Rule {
    name: "memory",
    severity: Severity::Warning,
    when: "a TaskManager's free memory is at or below the threshold, and below 16 GiB",
    threshold: threshold(10.0, "percent"),
    time: RuleTiming::For(10 * SECOND),
    means: "when memory runs out, the operating system kills the process, and all jobs on it restart",
    change: "add TaskManagers or memory, reduce the slots (taskmanager.numberOfTaskSlots), or set a state \
     TTL (table.exec.state.ttl)",
    follows: &["spill-disk"],
};

/// State cannot be spilled to local disk.
pub const SPILL_DISK: Rule = Rule {
    name: "spill-disk",
    severity: Severity::Error,
    when: "a job could not spill state, because the spill directory is full or unusable",
    threshold: None,
    time: RuleTiming::Within(90 * SECOND),
    means: "state grows in memory beyond its budget, and the job fails when memory runs out",
    change: "repair the directory or free space on its disk, and spilling resumes; or set io.tmp.dirs to another directory and restart the TaskManager",
    follows: &[],
};

/// The checkpoint disk is nearly full.
pub const CHECKPOINT_DISK: Rule = Rule {
    name: "checkpoint-disk",
    severity: Severity::Warning,
    when: "the checkpoint disk's usage has reached the threshold, and less than 50 GiB are free",
    threshold: threshold(90.0, "percent"),
    time: RuleTiming::For(10 * SECOND),
    means: "when it is full no checkpoint completes, and nothing is committed",
    change: "delete unneeded checkpoints (streamkeeper gc lists them), or move execution.checkpointing.dir \
     to a larger disk",
    follows: &[],
};

/// Clock skew between hosts.
pub const CLOCK: Rule = Rule {
    name: "clock",
    severity: Severity::Warning,
    when: "a TaskManager's clock differs from the leading JobManager's",
    threshold: threshold(2.0, "seconds"),
    time: RuleTiming::For(10 * SECOND),
    means: "processing time and the timestamps of logs and events differ between hosts, and reported lag is \
     wrong",
    change: "synchronize all clocks with NTP",
    follows: &[],
};

/// The leader rejects a process of an incompatible release.
pub const INCOMPATIBLE_RELEASE: Rule = Rule {
    name: "incompatible-release",
    severity: Severity::Error,
    when: "the leader rejects a process because they have no RPC protocol version in common",
    threshold: None,
    time: RuleTiming::For(2 * SECOND),
    means: "a rejected TaskManager runs no tasks, and a rejected standby detects a dead leader only by its \
     session timeout",
    change: "run the leader's release on that process",
    follows: &[],
};

/// A job is waiting for slots.
pub const SLOTS: Rule = Rule {
    name: "slots",
    severity: Severity::Error,
    when: "a job is waiting for slots",
    threshold: None,
    time: RuleTiming::For(15 * SECOND),
    means: "the job does not run until enough slots are free",
    change: "add a TaskManager, or raise taskmanager.numberOfTaskSlots",
    follows: &["taskmanagers-die", "taskmanager-lost"],
};

/// The leading JobManager has lost its connection to ZooKeeper.
pub const ZOOKEEPER_LOST: Rule = Rule {
    name: "zookeeper-lost",
    severity: Severity::Error,
    when: "the leading JobManager has no connection to ZooKeeper",
    threshold: None,
    time: RuleTiming::For(10 * SECOND),
    means: "jobs keep running, but no checkpoint completes, and no standby can become the leader",
    change: "check that a majority of the ZooKeeper servers is running and reachable: streamkeeper doctor",
    follows: &[],
};

/// ZooKeeper rejects a JobManager's writes.
pub const ZOOKEEPER_REFUSES: Rule = Rule {
    name: "zookeeper-refuses",
    severity: Severity::Error,
    when: "ZooKeeper rejects a JobManager's writes, for lack of space or permission",
    threshold: None,
    time: RuleTiming::For(10 * SECOND),
    means: "until this is fixed, the JobManager cannot lead, or its jobs make no progress",
    change: "check the ZooKeeper servers' ACLs, quota or disk, depending on the reported reason",
    follows: &[],
};

/// ZooKeeper's quorum is at risk.
pub const ZOOKEEPER_QUORUM: Rule = Rule {
    name: "zookeeper-quorum",
    severity: Severity::Error,
    when: "the ZooKeeper ensemble cannot tolerate another server failure",
    threshold: None,
    time: RuleTiming::For(30 * SECOND),
    means: "if one more server fails, ZooKeeper loses its quorum and accepts no writes",
    change: "start the servers that are down; replace a permanently lost one with an empty data directory \
     and its old myid",
    follows: &[],
};

/// ZooKeeper is slow.
pub const ZOOKEEPER_LATENCY: Rule = Rule {
    name: "zookeeper-latency",
    severity: Severity::Warning,
    when: "ZooKeeper's request latency is high",
    threshold: threshold(200.0, "milliseconds"),
    time: RuleTiming::For(MINUTE),
    means: "every checkpoint, job submission and leader change waits for ZooKeeper writes",
    change: "use faster disks for the servers' dataLogDir, or move the servers closer",
    follows: &["zookeeper-disk"],
};

/// ZooKeeper's disk is slow.
pub const ZOOKEEPER_DISK: Rule = Rule {
    name: "zookeeper-disk",
    severity: Severity::Warning,
    when: "a ZooKeeper server is slow to fsync its transaction log",
    threshold: threshold(100.0, "milliseconds"),
    time: RuleTiming::For(MINUTE),
    means: "every write waits for the fsync, and so does every checkpoint",
    change: "put dataLogDir on a dedicated low-latency disk",
    follows: &[],
};

/// A certificate is about to expire.
pub const CERTIFICATE: Rule = Rule {
    name: "certificate",
    severity: Severity::Warning,
    when: "a certificate of the leading JobManager is about to expire",
    threshold: threshold(21.0, "days"),
    time: RuleTiming::For(0),
    means: "once it has expired, the processes reject each other's connections",
    change: "install a new certificate at security.ssl.internal.cert and .ca on all hosts; the processes \
     reload it",
    follows: &[],
};

/// All alert rules.
pub const ALL_RULES: &[Rule] = &[
    JOB_FAILED,
    TABLE_STALE,
    JOB_RESTARTS,
    NO_CHECKPOINT,
    SLOW_CHECKPOINT,
    CHECKPOINT_FILES_LOST,
    CHECKPOINT_STORAGE_LOST,
    EVENT_TIME,
    TASK_HANGS,
    DEADLOCK,
    SKEW,
    BACK_PRESSURE,
    LATE_ROWS,
    MALFORMED_ROWS,
    DEAD_LETTERS,
    BACKFILL_WAITS,
    MIRROR_PAUSED,
    ROWS_LOST,
    LOSSY_PLAN,
    SLOTS,
    TASKMANAGER_LOST,
    TASKMANAGERS_DIE,
    MEMORY,
    SPILL_DISK,
    CHECKPOINT_DISK,
    CLOCK,
    INCOMPATIBLE_RELEASE,
    NO_STANDBY,
    NO_LEADER,
    ZOOKEEPER_LOST,
    ZOOKEEPER_REFUSES,
    ZOOKEEPER_QUORUM,
    ZOOKEEPER_LATENCY,
    ZOOKEEPER_DISK,
    CERTIFICATE,
];

/// Looks up a rule by name.
pub fn rule(name: &str) -> Option<&'static Rule> {
    ALL_RULES.iter().find(|rule| rule.name == name)
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;
    use std::path::Path;

    use expect_test::expect_file;

    use super::*;

    const TABLE_START_MARKER: &str = "<!-- rules -->\n";
    const TABLE_END_MARKER: &str = "<!-- end of rules -->\n";

    fn describe_timing(time: RuleTiming) -> String {
        let (word, ms) = match time {
            RuleTiming::For(ms) => ("for", ms),
            RuleTiming::Within(ms) => ("within", ms),
        };
        match ms {
            0 => String::new(),
            DAY => format!(", {word} a day"),
            _ if ms % MINUTE == 0 => format!(", {word} {} min", ms / MINUTE),
            _ => format!(", {word} {} s", ms / SECOND),
        }
    }

    #[test]
    fn manual_documents_every_rule() {
        let mut table = "| rule | fires when | means, and what to do |\n|---|---|---|\n".to_owned();
        for rule in ALL_RULES {
            let threshold_text =
                rule.threshold.map(|limit| format!(": {} {}", limit.default, limit.unit)).unwrap_or_default();
            let error_label = if rule.severity == Severity::Error { " (error)" } else { "" };
            let when = rule.when;
            let time = describe_timing(rule.time);
            let means = rule.means;
            let change = rule.change;
            let _ = writeln!(
                table,
                "| `{}`{error_label} | {when}{threshold_text}{time} | {means}. To do: {change} |",
                rule.name
            );
        }
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/operations/alerts.md");
        let old = std::fs::read_to_string(&page).expect("a page of the manual");
        let (before, rest) = old.split_once(TABLE_START_MARKER).expect("the rules");
        let (_, after) = rest.split_once(TABLE_END_MARKER).expect("their end");
        expect_file![page]
            .assert_eq(&format!("{before}{TABLE_START_MARKER}{table}{TABLE_END_MARKER}{after}"));
    }

    /// The length of a rule's longest chain of causes.
    fn cause_chain_length(effect: &Rule, max_depth: usize) -> usize {
        assert!(max_depth > 0, "{} follows from itself", effect.name);
        let causes =
            effect.follows.iter().map(|name| rule(name).unwrap_or_else(|| panic!("there is no rule {name}")));
        causes.map(|cause| 1 + cause_chain_length(cause, max_depth - 1)).max().unwrap_or(0)
    }

    #[test]
    fn rule_names_are_unique_and_causes_are_acyclic() {
        assert!(ALL_RULES.iter().all(|entry| rule(entry.name) == Some(entry)));
        assert!(ALL_RULES.iter().any(|entry| cause_chain_length(entry, ALL_RULES.len()) > 1));
    }
}
