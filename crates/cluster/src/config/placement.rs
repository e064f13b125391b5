//! The configuration keys for zones, draining, load balancing, the blocklist and local recovery.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use streamkeeper_cluster_scheduler::placement::options::PlacementOptions;
use streamkeeper_dataflow::checkpoint::location::without_scheme;
use streamkeeper_dataflow::config::{Kind, Setting, setting};

use super::ClusterConfig;
use crate::taskmanager::HostOptions;

/// The key of a process's zone label.
pub(crate) const ZONE: &str = "streamkeeper.zone";
const ZOOKEEPER_ZONES_KEY: &str = "streamkeeper.zookeeper.zones";
const DRAIN_TIMEOUT_KEY: &str = "taskmanager.drain.timeout";
const LOAD_BALANCING_KEY: &str = "streamkeeper.load-balancing.enabled";
const BALANCE_MODE_KEY: &str = "taskmanager.load-balance.mode";
const MAX_FAILURES_KEY: &str = "streamkeeper.blocklist.max-failures";
const BLOCK_TIMEOUT_KEY: &str = "streamkeeper.blocklist.timeout";
const LOCAL_RECOVERY_KEY: &str = "execution.state-recovery.from-local";
const LOCAL_DIRECTORIES_KEY: &str = "taskmanager.state.local.root-dirs";

/// The settings of placement.
pub const SETTINGS: &[Setting] = &[
    setting(
        DRAIN_TIMEOUT_KEY,
        Kind::Duration,
        "15 s",
        "how long a TaskManager waits after SIGTERM for [its jobs to move](../operations/placement.md#shutdown); 0: it exits at once",
    ),
    setting(
        LOAD_BALANCING_KEY,
        Kind::Boolean,
        "true",
        "whether running jobs move to [even out CPU use](../operations/placement.md#load-balancing)",
    ),
    setting(
        BALANCE_MODE_KEY,
        Kind::OneOf(&["NONE", "MIN_RESOURCES", "SLOTS", "TASKS"]),
        "NONE",
        "`SLOTS` or `TASKS`: spread each job over all TaskManagers [from its start](../operations/placement.md#load-balancing)",
    ),
    setting(
        MAX_FAILURES_KEY,
        Kind::Integer(0, 1_000),
        "3",
        "a job avoids a TaskManager after this many failures on it; 0 disables the [blocklist](../operations/placement.md#blocklist)",
    ),
    setting(BLOCK_TIMEOUT_KEY, Kind::Duration, "10 min", "how long a failure counts, and how long a block lasts"),
    setting(ZONE, Kind::Text, "", "the [zone](../operations/placement.md#zones) of a JobManager or TaskManager"),
    setting(
        ZOOKEEPER_ZONES_KEY,
        Kind::Checked(|text| Ok(parse_zones(text).map(drop)?)),
        "",
        "the zones of the ZooKeeper servers, for `doctor`: `zk1=a,zk2=b,zk3=c`",
    )
    .otherwise("that of a process on the same host"),
    setting(
        LOCAL_RECOVERY_KEY,
        Kind::Boolean,
        "",
        "whether a TaskManager stores a [local copy](../operations/placement.md#local-recovery) of its checkpointed state",
    )
    .or_by(&["state.backend.local-recovery"])
    .otherwise("`true` for checkpoints in an object store"),
    setting(
        LOCAL_DIRECTORIES_KEY,
        Kind::Text,
        "",
        "directory for the local copies; if several are listed, the first is used",
    )
    .otherwise("as for `io.tmp.dirs`"),
];

impl ClusterConfig {
    /// A JobManager's settings for load balancing and the blocklist.
    pub fn placement(&self) -> PlacementOptions {
        let mode = self.text(BALANCE_MODE_KEY).trim().to_ascii_uppercase();
        PlacementOptions {
            balances_load: self.is_true(LOAD_BALANCING_KEY),
            spreads_slots: matches!(mode.as_str(), "SLOTS" | "TASKS"),
            max_failures: usize::try_from(self.0.integer(MAX_FAILURES_KEY)).unwrap_or_default(),
            block_timeout: self.0.duration(BLOCK_TIMEOUT_KEY),
        }
    }

    /// A TaskManager's zone and local recovery. Local copies are in `spill_directory` by default.
    pub fn host_options(&self, spill_directory: &Path) -> HostOptions {
        let value_of = |key| Some(self.text(key).trim()).filter(|value| !value.is_empty());
        let listed = value_of(LOCAL_DIRECTORIES_KEY).and_then(|all| all.split([',', '|']).next());
        let directory =
            listed.map_or(spill_directory.into(), |first| PathBuf::from(without_scheme(first.trim())));
        HostOptions {
            zone: value_of(ZONE).map(str::to_owned),
            local_recovery: value_of(LOCAL_RECOVERY_KEY).map(|_| self.is_true(LOCAL_RECOVERY_KEY)),
            local_state_root: Some(directory),
        }
    }

    /// How long a TaskManager waits after SIGTERM for its jobs to move (`taskmanager.drain.timeout`).
    pub fn drain_timeout(&self) -> Duration {
        self.0.duration(DRAIN_TIMEOUT_KEY)
    }

    /// The configured zones of the ZooKeeper servers, by host. `cluster` is a JobManager's configuration. Its
    /// zones apply if `self` configures none.
    pub fn zookeeper_zones(&self, cluster: Option<&BTreeMap<String, String>>) -> BTreeMap<String, String> {
        let own = Some(self.text(ZOOKEEPER_ZONES_KEY)).filter(|text| !text.is_empty());
        let text = own.or_else(|| cluster?.get(ZOOKEEPER_ZONES_KEY).map(String::as_str));
        // The value was validated when it was set, so parsing cannot fail.
        text.and_then(|text| parse_zones(text).ok()).unwrap_or_default()
    }
}

fn parse_zones(text: &str) -> Result<BTreeMap<String, String>, String> {
    let pairs = text.split(',').filter(|pair| !pair.trim().is_empty()).map(|pair| {
        let pair = pair.split_once('=').map(|(host, zone)| (host.trim().to_owned(), zone.trim().to_owned()));
        pair.filter(|(host, zone)| !host.is_empty() && !zone.is_empty())
    });
    pairs.collect::<Option<_>>().ok_or_else(|| "expected HOST=ZONE pairs, separated by commas".to_owned())
}
