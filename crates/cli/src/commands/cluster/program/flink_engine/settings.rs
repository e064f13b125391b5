//! Computes the configuration of Flink's JVMs. In order of precedence, it consists of the keys that the
//! supervisor manages, the command line's settings, Flink's own `config.yaml`, and defaults.
//!
//! Invariant: Flink binds to the loopback address, and gets only the ZooKeeper credentials that were
//! generated for this run, because Flink logs its credentials and serves them on its REST port.

use std::collections::BTreeMap;
use std::path::Path;

use serde_json::json;
use streamkeeper_dataflow::config::{CLUSTER_ID, ZOOKEEPER_ACL, ZOOKEEPER_QUORUM, ZOOKEEPER_ROOT};

use super::supervisor::Role;
use crate::flink::{LIBRARY_CLUSTER_PATH, LIBRARY_QUORUM};

pub(super) type Settings = BTreeMap<String, String>;

pub(super) const LOOPBACK: &str = "127.0.0.1";

/// The ZooKeeper root for Flink's high-availability data. Each run has its own znodes below it.
pub(super) const HA_ROOT: &str = "/streamkeeper-flink";

/// Flink's configuration keys for bind addresses and advertised addresses.
const HOST_KEYS: [&str; 6] = [
    "jobmanager.rpc.address",
    "jobmanager.bind-host",
    "rest.address",
    "rest.bind-address",
    "taskmanager.host",
    "taskmanager.bind-host",
];

/// The only high-availability keys that the user may set. The others name another cluster or its credentials.
const HA_TUNING_KEYS: [&str; 5] = [
    "high-availability.zookeeper.client.connection-timeout",
    "high-availability.zookeeper.client.max-retry-attempts",
    "high-availability.zookeeper.client.retry-wait",
    "high-availability.zookeeper.client.session-timeout",
    "high-availability.zookeeper.client.tolerate-suspended-connections",
];

/// The prefixes of the other keys that the supervisor manages. `recovery.` is Flink's old name for
/// `high-availability.`.
const MANAGED_KEY_PREFIXES: [&str; 6] = [
    "high-availability",
    "recovery.",
    "zookeeper.",
    "job-result-store.",
    "rest.bind-port",
    "security.ssl.rest.",
];

const DEFAULTS: [(&str, &str); 8] = [
    ("jobmanager.memory.process.size", "1600m"),
    ("taskmanager.memory.process.size", "1728m"),
    // Detect a killed JVM sooner than Flink's defaults do, since all JVMs are on one host.
    ("heartbeat.interval", "2 s"),
    ("high-availability.zookeeper.client.session-timeout", "15 s"),
    ("high-availability.zookeeper.client.tolerate-suspended-connections", "true"),
    // A program that waits for its job must outlast a JobManager's restart, or an outage of ZooKeeper.
    ("rest.retry.delay", "1 s"),
    ("rest.retry.max-attempts", "3600"),
    ("web.submit.enable", "false"),
];

const SLOTS_KEY: &str = "taskmanager.numberOfTaskSlots";

/// The minimum default number of task slots. It is generous, because a program may set its parallelism in
/// code, and there is only one TaskManager.
const MIN_DEFAULT_SLOTS: u32 = 8;

/// The id, credentials and addresses of one run.
pub(super) struct RunIdentity {
    pub(super) id: String,
    /// `user:password` for the `digest` scheme. It grants access only to the run's znodes.
    pub(super) digest: String,
    pub(super) quorum: String,
    /// The znode of the Streamkeeper cluster whose live configuration the program reads.
    pub(super) cluster_path: String,
    pub(super) rest_port: u16,
}

/// Whether the supervisor sets or omits this key, regardless of the user's value.
pub(super) fn is_managed(key: &str) -> bool {
    let has_managed_prefix = MANAGED_KEY_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
    HOST_KEYS.contains(&key) || (has_managed_prefix && !HA_TUNING_KEYS.contains(&key))
}

/// Parses a `flink-conf.yaml`, which is not YAML: each line is `key: value`, up to a `#`.
pub(super) fn parse_legacy_file(text: &str) -> Vec<(String, String)> {
    let entries = text.lines().filter_map(|line| line.split('#').next()?.trim().split_once(": "));
    entries.map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())).collect()
}

/// Merges Flink's `config.yaml` with the command line's settings and the defaults. `directory` is the run's
/// private directory.
pub(super) fn merge(file: Vec<(String, String)>, overrides: &Settings, directory: &Path) -> Settings {
    let mut settings: Settings = file.into_iter().chain(overrides.clone()).collect();
    settings.retain(|key, _| !is_managed(key));

    for (key, value) in DEFAULTS {
        // Omit the default process size if a component's size is set, because Flink rejects contradictory
        // sizes.
        let has_other_size = key.strip_suffix("process.size").is_some_and(|prefix| {
            ["flink.size", "heap.size", "task.heap.size"]
                .iter()
                .any(|part| settings.contains_key(&format!("{prefix}{part}")))
        });
        if !has_other_size {
            settings.entry(key.to_owned()).or_insert_with(|| value.to_owned());
        }
    }

    if !settings.contains_key("state.checkpoints.dir") {
        let checkpoints = || file_uri(&directory.join("checkpoints"));
        settings.entry("execution.checkpointing.dir".to_owned()).or_insert_with(checkpoints);
    }
    for key in ["io.tmp.dirs", "web.tmpdir"] {
        settings.entry(key.to_owned()).or_insert_with(|| directory.display().to_string());
    }
    if !overrides.contains_key(SLOTS_KEY) {
        let counts = [SLOTS_KEY, "parallelism.default"].map(|key| settings.get(key)?.parse().ok());
        let slots = counts.into_iter().flatten().fold(MIN_DEFAULT_SLOTS, u32::max);
        settings.insert(SLOTS_KEY.to_owned(), slots.to_string());
    }
    settings
}

/// Adds the managed keys to the merged settings. The client uses the fixed REST port instead of ZooKeeper.
pub(super) fn for_role(role: Role, merged: &Settings, run: &RunIdentity, directory: &Path) -> Settings {
    let mut settings = merged.clone();
    let mut set = |key: &str, value: &str| settings.insert(key.to_owned(), value.to_owned());
    for key in HOST_KEYS {
        set(key, LOOPBACK);
    }
    set("rest.port", &run.rest_port.to_string());
    set("execution.target", "remote");
    set(LIBRARY_QUORUM, &run.quorum);
    set(LIBRARY_CLUSTER_PATH, &run.cluster_path);

    if role != Role::Client {
        set("high-availability.type", "zookeeper");
        set("high-availability.storageDir", &file_uri(&directory.join("ha")));
        set(ZOOKEEPER_QUORUM, &run.quorum);
        set(ZOOKEEPER_ROOT, HA_ROOT);
        set(CLUSTER_ID, &run.id);
        set(ZOOKEEPER_ACL, "creator");
        set("high-availability.zookeeper.client.authorization", &json!({ "digest": run.digest }).to_string());
        // Retain job results, so that a client that resubmits after a JobManager crash does not run a
        // finished job again.
        set("job-result-store.delete-on-commit", "false");
    }
    settings
}

/// Formats the settings as a `config.yaml`. Strings are quoted as in JSON, which is valid YAML.
pub(super) fn to_yaml(settings: &Settings) -> String {
    settings.iter().map(|(key, value)| format!("{}: {}\n", json!(key), json!(value))).collect()
}

fn file_uri(path: &Path) -> String {
    format!("file://{}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs<T: FromIterator<(String, String)>>(entries: &[(&str, &str)]) -> T {
        entries.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn credentials_and_addresses_in_flink_config_never_reach_a_jvm() {
        let file = [
            ("high-availability.zookeeper.client.authorization", "digest:'cluster:hunter2'"),
            ("high-availability.zookeeper.client.digest", "file:/hunter2"),
            ("zookeeper.ssl.keyStore.password", "hunter2"),
            ("rest.bind-address", "0.0.0.0"),
            ("taskmanager.bind-host", "0.0.0.0"),
            ("state.backend.type", "rocksdb"),
        ];
        let run = RunIdentity {
            id: "1".into(),
            digest: "run:own".into(),
            quorum: "keeper:2181".into(),
            cluster_path: "/streamkeeper/default".into(),
            rest_port: 1234,
        };
        let merged = merge(pairs(&file), &Settings::new(), Path::new("/run"));
        for role in [Role::JobManager, Role::TaskManager, Role::Client] {
            let yaml = to_yaml(&for_role(role, &merged, &run, Path::new("/run")));
            assert!(!yaml.contains("hunter2") && !yaml.contains("0.0.0.0"), "{yaml}");
            assert!(yaml.contains("rocksdb"), "{yaml}");
            assert_eq!(yaml.contains("run:own"), role != Role::Client, "{yaml}");
        }
    }

    #[test]
    fn user_settings_override_defaults() {
        let file =
            [(SLOTS_KEY, "1"), ("taskmanager.memory.flink.size", "1g"), ("state.checkpoints.dir", "s3://b")];
        let merged = |overrides: &[(&str, &str)]| merge(pairs(&file), &pairs(overrides), Path::new("/run"));
        assert_eq!(merged(&[])[SLOTS_KEY], "8");
        assert_eq!(merged(&[("parallelism.default", "12")])[SLOTS_KEY], "12");
        assert_eq!(merged(&[(SLOTS_KEY, "2")])[SLOTS_KEY], "2");
        assert!(!merged(&[]).contains_key("taskmanager.memory.process.size"));
        assert!(!merged(&[]).contains_key("execution.checkpointing.dir"));
    }
}
