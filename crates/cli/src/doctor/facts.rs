//! The facts that `doctor` collects before it evaluates them.

use std::collections::BTreeMap;
use std::time::Duration;

use streamkeeper_cluster_common::process_warning::ProcessWarning;
use streamkeeper_connectors::db::postgres::cdc::orphaned_slots::OrphanedSlot;

/// All collected facts.
#[derive(Debug)]
pub(super) struct Facts {
    /// This program's version.
    pub(super) version: String,
    pub(super) servers: Vec<ServerFacts>,
    /// The members in `/zookeeper/config`, without ports. Empty for a standalone server, or if that znode is
    /// unreadable.
    pub(super) ensemble: Vec<EnsembleMember>,
    /// The results of a test session on any server, or the connection error.
    pub(super) session: Option<Result<SessionFacts, String>>,
    pub(super) znodes: ZnodeFacts,
    /// The configured zones of the ZooKeeper servers, by host.
    pub(super) zookeeper_zones: BTreeMap<String, String>,
    pub(super) job_managers: Vec<JobManagerFacts>,
    pub(super) task_managers: Vec<TaskManagerFacts>,
    /// The DDL statements of the tables in the catalog and in jobs.
    pub(super) table_ddl: Vec<String>,
    /// The replication slots in the databases of the tables that `table_ddl` defines.
    pub(super) slots: SlotFacts,
    /// The facts from the leading JobManager, or why they are unavailable.
    pub(super) cluster: Result<ClusterFacts, String>,
}

impl Facts {
    /// Creates empty facts for this program version.
    pub(super) fn new(version: &str) -> Self {
        Self {
            version: version.to_owned(),
            servers: Vec::new(),
            ensemble: Vec::new(),
            session: None,
            znodes: ZnodeFacts::default(),
            zookeeper_zones: BTreeMap::new(),
            job_managers: Vec::new(),
            task_managers: Vec::new(),
            table_ddl: Vec::new(),
            slots: SlotFacts::default(),
            cluster: Err("no JobManager was queried".into()),
        }
    }
}

/// The replication slots of the databases that CDC tables read.
#[derive(Debug, Default)]
pub(super) struct SlotFacts {
    /// The number of databases queried.
    pub(super) databases: usize,
    /// The slots without a consumer.
    pub(super) orphaned: Vec<OrphanedSlot>,
    /// The errors from querying the databases.
    pub(super) problems: Vec<String>,
}

/// A server in an ensemble's configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct EnsembleMember {
    pub(super) id: String,
    pub(super) observer: bool,
}

/// Facts about one ZooKeeper server.
#[derive(Debug, Default)]
pub(super) struct ServerFacts {
    pub(super) address: String,
    /// Why no session could be opened on this server.
    pub(super) connect_error: Option<String>,
    /// The response to each four-letter word, or `None` if it is not whitelisted or got no response.
    pub(super) four_letter_responses: BTreeMap<&'static str, Option<String>>,
    /// `autopurge.purgeInterval` in hours, or `None` if the admin server does not respond.
    pub(super) purge_interval: Option<i64>,
}

/// Facts about a test session: its timeout, latencies and clock offset.
#[derive(Debug, Clone)]
pub(super) struct SessionFacts {
    pub(super) requested_timeout: Duration,
    pub(super) granted_timeout: Duration,
    /// Sorted read latencies in milliseconds.
    pub(super) read_latencies_ms: Vec<f64>,
    pub(super) write_latencies_ms: Result<Vec<f64>, String>,
    /// The server's clock minus the local clock, and the error bound, in milliseconds.
    pub(super) clock_skew_ms: Option<(i64, i64)>,
}

/// Facts about the cluster's znodes.
#[derive(Debug, Default, Clone)]
pub(super) struct ZnodeFacts {
    pub(super) root: String,
    /// Whether the cluster's root znode exists.
    pub(super) root_exists: bool,
    pub(super) count: usize,
    /// Whether the scan stopped at its limit.
    pub(super) is_truncated: bool,
    /// The path and byte size of each large znode.
    pub(super) large_znodes: Vec<(String, i32)>,
    /// The path and child count of each znode with many children.
    pub(super) with_many_children: Vec<(String, usize)>,
    /// The paths of the world-writable znodes.
    pub(super) world_writable: Vec<String>,
    /// The paths of the world-readable znodes that hold secrets.
    pub(super) readable_secrets: Vec<String>,
    /// Znodes that the current credentials cannot read.
    pub(super) unreadable: Vec<String>,
    /// The error that interrupted the scan.
    pub(super) scan_error: Option<String>,
}

/// Facts about a JobManager that takes part in the election.
#[derive(Debug, Default, Clone)]
pub(super) struct JobManagerFacts {
    pub(super) id: String,
    pub(super) rpc_address: String,
    pub(super) rest_address: String,
    pub(super) zone: Option<String>,
    /// The JobManager's version, or why it could not be fetched.
    pub(super) version: Option<Result<String, String>>,
    /// The JobManager's failing ZooKeeper operation and its error, if there is one.
    pub(super) problem: Option<String>,
    /// The warnings that the JobManager publishes.
    pub(super) warnings: Vec<ProcessWarning>,
    /// The JobManager's clock minus the local clock, in milliseconds. The resolution is one second.
    pub(super) clock_skew_ms: Option<i64>,
}

/// Facts about a TaskManager, from its znode.
#[derive(Debug, Default, Clone)]
pub(super) struct TaskManagerFacts {
    pub(super) id: String,
    pub(super) address: String,
    pub(super) zone: Option<String>,
    pub(super) slots: i64,
    pub(super) version: String,
    /// Why the leader rejects the TaskManager's protocol version.
    pub(super) rejection: Option<String>,
    /// The TaskManager's start time by its own clock, minus its registration time by ZooKeeper's clock. A
    /// positive value means that the TaskManager's clock is ahead.
    pub(super) clock_ahead_ms: i64,
    /// The warnings that the TaskManager publishes.
    pub(super) warnings: Vec<ProcessWarning>,
    /// Tasks that were cancelled but have not stopped.
    pub(super) stuck_tasks: Vec<String>,
}

/// Facts that the leader reports.
#[derive(Debug, Default, Clone)]
pub(super) struct ClusterFacts {
    pub(super) address: String,
    pub(super) configuration: BTreeMap<String, String>,
    pub(super) slots: i64,
    pub(super) free_slots: i64,
    pub(super) running_jobs: i64,
    /// The type of the checkpoint directory's file system, if the directory is on this machine.
    pub(super) checkpoint_file_system: Option<String>,
    /// Why an S3 checkpoint directory is unreachable from this machine.
    pub(super) checkpoint_problem: Option<String>,
    /// Root-cause alerts, most severe first, or `None` if the leader does not report them.
    pub(super) alerts: Option<Vec<AlertFacts>>,
    pub(super) tables: Vec<streamkeeper_cluster::TableReport>,
}

/// A firing alert that is a root cause.
#[derive(Debug, Default, Clone)]
pub(super) struct AlertFacts {
    pub(super) rule: String,
    pub(super) is_error: bool,
    pub(super) text: String,
    pub(super) impact: String,
    pub(super) remedy: String,
}

impl ServerFacts {
    /// The response to a four-letter word.
    pub(super) fn four_letter_response(&self, word: &str) -> Option<&str> {
        self.four_letter_responses.get(word)?.as_deref()
    }

    /// Looks up `key` in the response to `mntr` (without the `zk_` prefix), then in the response to `conf`.
    pub(super) fn value(&self, key: &str) -> Option<&str> {
        let from_mntr = || {
            self.four_letter_response("mntr")?
                .lines()
                .find_map(|line| line.strip_prefix("zk_")?.strip_prefix(key)?.strip_prefix('\t'))
        };
        let from_conf = || {
            self.four_letter_response("conf")?
                .lines()
                .find_map(|line| line.strip_prefix(key)?.strip_prefix('='))
        };
        from_mntr().or_else(from_conf).map(str::trim)
    }

    /// A numeric value of `mntr` or `conf`.
    pub(super) fn number(&self, key: &str) -> Option<f64> {
        self.value(key)?.parse().ok()
    }

    /// The server's version, such as `3.9.4`.
    pub(super) fn version(&self) -> Option<&str> {
        let from_srvr = || {
            self.four_letter_response("srvr")?
                .lines()
                .find_map(|line| line.strip_prefix("Zookeeper version: "))
        };
        from_srvr()
            .or_else(|| self.value("version"))
            .map(|text| text.split([',', ' ']).next().unwrap_or(text))
    }

    /// The server's mode: `standalone`, `leader`, `follower` or `observer`.
    pub(super) fn mode(&self) -> Option<&str> {
        let from_srvr =
            || self.four_letter_response("srvr")?.lines().find_map(|line| line.strip_prefix("Mode: "));
        from_srvr().or_else(|| self.value("server_state"))
    }
}

/// The host of `host:port`.
pub(super) fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_parsed_from_available_four_letter_words() {
        let mut server = ServerFacts::default();
        server.four_letter_responses.insert("srvr", None);
        server.four_letter_responses.insert(
            "mntr",
            Some(
                "zk_version\t3.8.0-abc, built on x\nzk_server_state\tleader\nzk_avg_fsynctime\t1.5\n".into(),
            ),
        );
        server.four_letter_responses.insert("conf", Some("clientPort=2181\ntickTime=2000\n".into()));

        assert_eq!((server.version(), server.mode()), (Some("3.8.0-abc"), Some("leader")));
        assert_eq!((server.number("avg_fsynctime"), server.number("tickTime")), (Some(1.5), Some(2000.0)));
        assert_eq!((server.value("tick"), server.number("version")), (None, None));

        server
            .four_letter_responses
            .insert("srvr", Some("Zookeeper version: 3.9.4-x, built\nMode: standalone\n".into()));
        assert_eq!((server.version(), server.mode()), (Some("3.9.4-x"), Some("standalone")));

        assert_eq!((host("a:1"), host("[::1]:2"), host("a")), ("a", "[::1]", "a"));
    }
}
