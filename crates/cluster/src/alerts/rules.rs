//! What a cluster watches of itself: one value describes each rule, and everybody reads it here: the evaluation, the command line, the REST
//! API, and `doctor` where it finds the same.

use serde::{Deserialize, Serialize};

/// How bad it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Somebody should look at it tomorrow.
    Warning,
    /// Somebody should look at it now.
    Error,
}

impl Severity {
    /// Its name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Warning => "warning",
            Self::Error => "error",
        }
    }
}

/// From which value on a rule's condition holds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Threshold {
    /// Unless the settings say otherwise.
    pub default: f64,
    /// What is counted.
    pub unit: &'static str,
}

/// What time has to do with it, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Time {
    /// It fires when the condition has held for so long.
    For(i64),
    /// The condition is about what has happened within this time.
    Within(i64),
}

impl Time {
    /// The milliseconds.
    pub fn ms(self) -> i64 {
        match self {
            Self::For(ms) | Self::Within(ms) => ms,
        }
    }
}

/// A rule.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Rule {
    /// Its name: words with hyphens between them.
    pub name: &'static str,
    /// How bad it is.
    pub severity: Severity,
    /// When it fires.
    pub when: &'static str,
    /// `None`: there is nothing to count.
    pub threshold: Option<Threshold>,
    /// Unless the settings say otherwise.
    pub time: Time,
    /// What follows from it.
    pub means: &'static str,
    /// What to do.
    pub change: &'static str,
    /// Rules that bring this one about, the likeliest first: those of the same job, and those of the cluster. Nothing follows from itself.
    pub follows: &'static [&'static str],
}

const SECOND: i64 = 1_000;
const MINUTE: i64 = 60 * SECOND;
const DAY: i64 = 24 * 60 * MINUTE;

const fn from(default: f64, unit: &'static str) -> Option<Threshold> {
    Some(Threshold { default, unit })
}

/// A job has failed.
pub const JOB_FAILED: Rule = Rule {
    name: "job-failed",
    severity: Severity::Error,
    when: "a job has failed for good, and none of its name runs",
    threshold: None,
    time: Time::Within(DAY),
    means: "it computes nothing any more; its last checkpoint is kept",
    change: "mend what the error names, and submit it again: streamkeeper run --from-savepoint …/chk-N, as `streamkeeper info JOB` shows them",
    follows: &["taskmanagers-die", "taskmanager-lost"],
};

/// A job restarts again and again.
pub const JOB_RESTARTS: Rule = Rule {
    name: "job-restarts",
    severity: Severity::Error,
    when: "a job was restarted again and again",
    threshold: from(3.0, "restarts"),
    time: Time::Within(10 * MINUTE),
    means: "after each restart it repeats its work since the last checkpoint, and falls behind",
    change: "see the causes: streamkeeper events JOB",
    follows: &["taskmanagers-die", "taskmanager-lost", "deadlock"],
};

/// No checkpoint completes.
pub const NO_CHECKPOINT: Rule = Rule {
    name: "no-checkpoint",
    severity: Severity::Error,
    when: "no checkpoint of a job has completed for so many of its intervals",
    threshold: from(5.0, "intervals"),
    time: Time::For(30 * SECOND),
    means: "nothing is committed, and a restart goes back to the last checkpoint",
    change: "streamkeeper events JOB says why checkpoints fail; back pressure delays them, and so does a slow checkpoint directory",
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
        "slow-checkpoint",
    ],
};

/// Checkpoints are slow.
pub const SLOW_CHECKPOINT: Rule = Rule {
    name: "slow-checkpoint",
    severity: Severity::Warning,
    when: "a checkpoint takes so many times its interval",
    threshold: from(3.0, "intervals"),
    time: Time::For(0),
    means: "what is committed comes late, and a restart repeats more",
    change: "where the alert says that the time goes: writing is the disk or the file server of the checkpoints, barriers wait for slow tasks",
    follows: &[
        "checkpoint-disk",
        "taskmanagers-die",
        "taskmanager-lost",
        "slots",
        "task-hangs",
        "job-restarts",
        "skew",
        "back-pressure",
    ],
};

/// Files of a job's checkpoints are missing.
pub const CHECKPOINT_FILES_LOST: Rule = Rule {
    name: "checkpoint-files-lost",
    severity: Severity::Error,
    when: "a file that a job's checkpoints refer to was missing or truncated",
    threshold: None,
    time: Time::Within(60 * MINUTE),
    means: "the job writes a full checkpoint at once; earlier checkpoints may not restore, so a failure before that would have lost its state",
    change: "find what deletes files in the checkpoint directory, such as a cleanup script or an S3 lifecycle rule; the JobManager's log names the file",
    follows: &[],
};

/// Event time stands still.
pub const EVENT_TIME: Rule = Rule {
    name: "event-time",
    severity: Severity::Warning,
    when: "a job's watermark has fallen behind the clock by so much more than at its best, or a silent partition or file holds back the others",
    threshold: from(300.0, "seconds"),
    time: Time::For(10 * SECOND),
    means: "results of windows come late, or not at all",
    change: "see whether a source has no rows (the alert names a partition that sends none; table.exec.source.idle-timeout), or the job cannot keep up: streamkeeper rescale JOB -p N",
    follows: &[
        "clock",
        "taskmanagers-die",
        "taskmanager-lost",
        "slots",
        "task-hangs",
        "job-restarts",
        "skew",
        "back-pressure",
    ],
};

/// A task hangs.
pub const TASK_HANGS: Rule = Rule {
    name: "task-hangs",
    severity: Severity::Error,
    when: "a task has done the same thing for so long, such as writing to a table whose database does not answer",
    threshold: from(30.0, "seconds"),
    time: Time::For(0),
    means: "its job stands still, and completes no checkpoint",
    change: "see whether what it names answers: the database, the disk, the function",
    follows: &[],
};

/// The tasks of a job were deadlocked.
pub const DEADLOCK: Rule = Rule {
    name: "deadlock",
    severity: Severity::Error,
    when: "tasks of a job all waited for one another for 30 s",
    threshold: None,
    time: Time::Within(10 * MINUTE),
    means: "their region restarted from the last checkpoint, if the restart strategy allowed it",
    change: "check the network between the TaskManagers of the tasks that the alert names; if it is healthy, report a bug with that wait cycle",
    follows: &[],
};

/// A subtask has most of the work.
pub const SKEW: Rule = Rule {
    name: "skew",
    severity: Severity::Warning,
    when: "one subtask is busy for so much of its time with most of the rows, while the others wait",
    threshold: from(80.0, "percent"),
    time: Time::For(20 * SECOND),
    means: "the job is as slow as that subtask, and more subtasks do not help",
    change: "leave the key out if it stands for nothing (an empty text, a default), or compute its rows in two steps, by another column first",
    follows: &["task-hangs"],
};

/// Back pressure.
pub const BACK_PRESSURE: Rule = Rule {
    name: "back-pressure",
    severity: Severity::Warning,
    when: "a task waits for those behind it for so much of its time, or a source for a step of its own task, and the job does not catch up",
    threshold: from(50.0, "percent"),
    time: Time::For(40 * SECOND),
    means: "the job reads more slowly than it could, and its checkpoints take longer",
    change: "make the task faster that it waits for: streamkeeper rescale JOB -p N, or a faster sink or function",
    follows: &["task-hangs", "skew", "slots"],
};

/// Late rows.
pub const LATE_ROWS: Rule = Rule {
    name: "late-rows",
    severity: Severity::Warning,
    when: "so much of a job's rows was dropped as late",
    threshold: from(1.0, "percent"),
    time: Time::Within(MINUTE),
    means: "these rows are missing in the results",
    change: "a longer delay in the table's WATERMARK, if such rows are to count",
    follows: &[],
};

/// Malformed rows.
pub const MALFORMED_ROWS: Rule = Rule {
    name: "malformed-rows",
    severity: Severity::Warning,
    when: "so much of a job's rows was left out, or got NULLs, since it could not be read",
    threshold: from(1.0, "percent"),
    time: Time::Within(MINUTE),
    means: "these rows, or some of their values, are missing in the results",
    change: "compare what the source sends with the table's columns and format",
    follows: &[],
};

/// Rows are lost.
pub const ROWS_LOST: Rule = Rule {
    name: "rows-lost",
    severity: Severity::Error,
    when: "a job has lost rows: a transaction could not be finished, or what it reads was gone before it was read",
    threshold: None,
    time: Time::Within(DAY),
    means: "these rows are missing in the results, and no restart brings them by itself",
    change: "`streamkeeper info JOB` says why, and names the checkpoint from which they can be had again, if there is one",
    follows: &[],
};

/// Nobody leads.
pub const NO_LEADER: Rule = Rule {
    name: "no-leader",
    severity: Severity::Error,
    when: "no JobManager leads",
    threshold: None,
    time: Time::For(20 * SECOND),
    means: "without a JobManager nobody starts, moves or ends jobs; what runs goes on for streamkeeper.data-plane-grace without ZooKeeper",
    change: "start a JobManager, or see its log (env.log.dir)",
    follows: &[],
};

/// The standby is gone.
pub const NO_STANDBY: Rule = Rule {
    name: "no-standby",
    severity: Severity::Warning,
    when: "there were several JobManagers, and one is left",
    threshold: None,
    time: Time::For(30 * SECOND),
    means: "when it dies, tasks run on, but nothing is committed until it is started again",
    change: "start a second JobManager, on another host",
    follows: &[],
};

/// A TaskManager is gone.
pub const TASKMANAGER_LOST: Rule = Rule {
    name: "taskmanager-lost",
    severity: Severity::Warning,
    when: "there are fewer TaskManagers than there were; after an hour the fewer count as all",
    threshold: None,
    time: Time::For(30 * SECOND),
    means: "its jobs go on elsewhere if there are slots, and one more loss may be one too many",
    change: "start it again; streamkeeper events says why it is gone",
    follows: &["taskmanagers-die"],
};

/// TaskManagers die with a job.
pub const TASKMANAGERS_DIE: Rule = Rule {
    name: "taskmanagers-die",
    severity: Severity::Warning,
    when: "TaskManagers have died, each while the same job ran there",
    threshold: from(2.0, "TaskManagers"),
    time: Time::Within(10 * MINUTE),
    means: "the job may take them along, by the memory that it needs say, and all jobs there restart with it",
    change: "cancel the job, or give it TaskManagers of its own, and see their logs and the system's (out of memory)",
    follows: &["memory"],
};

/// Memory is nearly gone.
pub const MEMORY: Rule = Rule {
    name: "memory",
    severity: Severity::Warning,
    when: "so little of its memory is left for a TaskManager, or less, and less than 16 GiB",
    threshold: from(10.0, "percent"),
    time: Time::For(10 * SECOND),
    means: "when it is gone the system ends the process, and all jobs there restart",
    change: "more TaskManagers or memory, fewer slots (taskmanager.numberOfTaskSlots), or a time to live for state (table.exec.state.ttl)",
    follows: &["spill-disk"],
};

/// State cannot be spilled to local disk.
pub const SPILL_DISK: Rule = Rule {
    name: "spill-disk",
    severity: Severity::Error,
    when: "a job could not spill state, because the spill directory is full or unusable",
    threshold: None,
    time: Time::Within(90 * SECOND),
    means: "state grows in memory beyond its budget, and the job fails when memory runs out",
    change: "repair the directory or free space on its disk, and spilling resumes; or set io.tmp.dirs to another directory and restart the TaskManager",
    follows: &[],
};

/// The checkpoints' disk is nearly full.
pub const CHECKPOINT_DISK: Rule = Rule {
    name: "checkpoint-disk",
    severity: Severity::Warning,
    when: "the disk of the checkpoints is so full, and less than 50 GiB are left",
    threshold: from(90.0, "percent"),
    time: Time::For(10 * SECOND),
    means: "when it is full no checkpoint completes, and nothing is committed",
    change: "delete what nobody needs: streamkeeper gc lists it; or a larger disk for execution.checkpointing.dir",
    follows: &[],
};

/// A clock is wrong.
pub const CLOCK: Rule = Rule {
    name: "clock",
    severity: Severity::Warning,
    when: "the clock of a TaskManager differs from the leading JobManager's by so much",
    threshold: from(2.0, "seconds"),
    time: Time::For(10 * SECOND),
    means: "processing time, logs and events differ from host to host, and lag is wrong",
    change: "keep all clocks by NTP",
    follows: &[],
};

/// Slots are missing.
pub const SLOTS: Rule = Rule {
    name: "slots",
    severity: Severity::Error,
    when: "a job waits for slots",
    threshold: None,
    time: Time::For(15 * SECOND),
    means: "it does not run until there are enough",
    change: "another TaskManager, or more taskmanager.numberOfTaskSlots",
    follows: &["taskmanagers-die", "taskmanager-lost"],
};

/// The leader has lost ZooKeeper.
pub const ZOOKEEPER_LOST: Rule = Rule {
    name: "zookeeper-lost",
    severity: Severity::Error,
    when: "the leading JobManager has no connection to ZooKeeper",
    threshold: None,
    time: Time::For(10 * SECOND),
    means: "jobs run on, but no checkpoint completes, and nobody can take over",
    change: "see whether a majority of its servers runs and can be reached: streamkeeper doctor",
    follows: &[],
};

/// ZooKeeper refuses.
pub const ZOOKEEPER_REFUSES: Rule = Rule {
    name: "zookeeper-refuses",
    severity: Severity::Error,
    when: "ZooKeeper refuses what a JobManager has to write: no room, no permission",
    threshold: None,
    time: Time::For(10 * SECOND),
    means: "until somebody mends it, it does not lead, or its jobs do not go on",
    change: "the ACLs, the quota or the disk of the ZooKeeper servers, as the reason says",
    follows: &[],
};

/// ZooKeeper's majority is thin.
pub const ZOOKEEPER_QUORUM: Rule = Rule {
    name: "zookeeper-quorum",
    severity: Severity::Error,
    when: "so many ZooKeeper servers are away that no other may fail",
    threshold: None,
    time: Time::For(30 * SECOND),
    means: "when one more fails, nothing can be written",
    change: "start those that are away; one that is lost for good comes back with an empty directory and its old myid",
    follows: &[],
};

/// ZooKeeper is slow.
pub const ZOOKEEPER_LATENCY: Rule = Rule {
    name: "zookeeper-latency",
    severity: Severity::Warning,
    when: "ZooKeeper takes so long to answer",
    threshold: from(200.0, "milliseconds"),
    time: Time::For(MINUTE),
    means: "each checkpoint, submission and change of leader waits for writes",
    change: "faster disks for the servers' dataLogDir, or servers that are closer",
    follows: &["zookeeper-disk"],
};

/// ZooKeeper's disk is slow.
pub const ZOOKEEPER_DISK: Rule = Rule {
    name: "zookeeper-disk",
    severity: Severity::Warning,
    when: "a sync of a ZooKeeper server's log takes so long",
    threshold: from(100.0, "milliseconds"),
    time: Time::For(MINUTE),
    means: "every write waits for it, and so does every checkpoint",
    change: "put dataLogDir on a disk of its own, with a low latency",
    follows: &[],
};

/// A certificate expires.
pub const CERTIFICATE: Rule = Rule {
    name: "certificate",
    severity: Severity::Warning,
    when: "a certificate of the leading JobManager expires in so many days or less",
    threshold: from(21.0, "days"),
    time: Time::For(0),
    means: "from that day on processes refuse each other's connections",
    change: "a new certificate where security.ssl.internal.cert and .ca say, on all hosts, and a restart of one process after the other",
    follows: &[],
};

/// All alert rules.
#[doc(hidden)]
pub const ALL_RULES: &[Rule] = &[
    JOB_FAILED,
    JOB_RESTARTS,
    NO_CHECKPOINT,
    SLOW_CHECKPOINT,
    CHECKPOINT_FILES_LOST,
    EVENT_TIME,
    TASK_HANGS,
    DEADLOCK,
    SKEW,
    BACK_PRESSURE,
    LATE_ROWS,
    MALFORMED_ROWS,
    ROWS_LOST,
    SLOTS,
    TASKMANAGER_LOST,
    TASKMANAGERS_DIE,
    MEMORY,
    SPILL_DISK,
    CHECKPOINT_DISK,
    CLOCK,
    NO_STANDBY,
    NO_LEADER,
    ZOOKEEPER_LOST,
    ZOOKEEPER_REFUSES,
    ZOOKEEPER_QUORUM,
    ZOOKEEPER_LATENCY,
    ZOOKEEPER_DISK,
    CERTIFICATE,
];

/// The first 25 alert rules. The length is part of the released type, so this list cannot grow.
#[deprecated(note = "use `ALL_RULES`, which also has the newer rules")]
#[doc(hidden)]
pub const RULES: [Rule; 25] = [
    JOB_FAILED,
    JOB_RESTARTS,
    NO_CHECKPOINT,
    SLOW_CHECKPOINT,
    EVENT_TIME,
    TASK_HANGS,
    SKEW,
    BACK_PRESSURE,
    LATE_ROWS,
    MALFORMED_ROWS,
    ROWS_LOST,
    SLOTS,
    TASKMANAGER_LOST,
    TASKMANAGERS_DIE,
    MEMORY,
    CHECKPOINT_DISK,
    CLOCK,
    NO_STANDBY,
    NO_LEADER,
    ZOOKEEPER_LOST,
    ZOOKEEPER_REFUSES,
    ZOOKEEPER_QUORUM,
    ZOOKEEPER_LATENCY,
    ZOOKEEPER_DISK,
    CERTIFICATE,
];

/// The rule of this name.
pub fn rule(name: &str) -> Option<&'static Rule> {
    ALL_RULES.iter().find(|rule| rule.name == name)
}

#[cfg(test)]
mod tests {
    use std::fmt::Write;
    use std::path::Path;

    use expect_test::expect_file;

    use super::*;

    const BEGIN: &str = "<!-- rules -->\n";
    const END: &str = "<!-- end of rules -->\n";

    fn time(time: Time) -> String {
        let (word, ms) = match time {
            Time::For(ms) => ("for", ms),
            Time::Within(ms) => ("within", ms),
        };
        match ms {
            0 => String::new(),
            DAY => format!(", {word} a day"),
            _ if ms % MINUTE == 0 => format!(", {word} {} min", ms / MINUTE),
            _ => format!(", {word} {} s", ms / SECOND),
        }
    }

    #[test]
    fn the_manual_has_all_rules() {
        let mut table = "| rule | fires when | means, and what to do |\n|---|---|---|\n".to_owned();
        for rule in ALL_RULES {
            let count = rule.threshold.map(|of| format!(": {} {}", of.default, of.unit)).unwrap_or_default();
            let is_bad = if rule.severity == Severity::Error { " (error)" } else { "" };
            let (when, time, means, change) = (rule.when, time(rule.time), rule.means, rule.change);
            let _ = writeln!(
                table,
                "| `{}`{is_bad} | {when}{count}{time} | {means}. To do: {change} |",
                rule.name
            );
        }
        let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/alerts.md");
        let old = std::fs::read_to_string(&page).expect("a page of the manual");
        let (before, rest) = old.split_once(BEGIN).expect("the rules");
        let (_, after) = rest.split_once(END).expect("their end");
        expect_file![page].assert_eq(&format!("{before}{BEGIN}{table}{END}{after}"));
    }

    /// How many rules stand one behind the other.
    fn depth(of: &Rule, left: usize) -> usize {
        assert!(left > 0, "{} follows from itself", of.name);
        let before =
            of.follows.iter().map(|name| rule(name).unwrap_or_else(|| panic!("there is no rule {name}")));
        before.map(|before| 1 + depth(before, left - 1)).max().unwrap_or(0)
    }

    #[test]
    fn each_rule_has_a_name_of_its_own_and_follows_from_others() {
        assert!(ALL_RULES.iter().all(|of| rule(of.name) == Some(of)));
        assert!(ALL_RULES.iter().any(|of| depth(of, ALL_RULES.len()) > 1));
    }
}
