//! Job configuration with Flink's keys. Values are validated when they are set, and typed when they are read.
//! This module has the keys common to all jobs; dependent crates add their own ([`Config::with_keys`]).
//!
//! Invariant: every stored value is valid for its key, so reading never fails.

mod declared;
mod duration;
pub mod file;
mod hadoop;
mod memory;
pub mod numbers;
mod ports;
mod reporters;
mod scaling;
mod setting;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use streamkeeper_files::path::is_remote;
use streamkeeper_files::settings;

pub use self::declared::{JOBS, RESTARTS, TASKS, ZOOKEEPER, ZOOKEEPER_CLIENT};
pub use self::duration::parse_duration;
pub use self::hadoop::SETTINGS as HADOOP;
pub use self::memory::{SETTINGS as MEMORY, parse_memory_size, state_memory};
pub use self::ports::parse_ports;
pub use self::scaling::{AUTOSCALER, SCHEDULER};
pub use self::setting::{Kind, Setting, ignored, setting};
use crate::base::error::ConfigError;
use crate::base::refusal::StartOption;
use crate::base::time::{Clock, SystemClock};
use crate::checkpoint::location::without_scheme;
use crate::data::key_group::DEFAULT_MAX_PARALLELISM;
use crate::executor::cancellation::CancellationConfig;
use crate::graph::JobGraph;
use crate::graph::latency::LatencyBudget;
use crate::processing::pacing::PacingSettings;
use crate::restart::RestartStrategy;
use crate::snapshot::event_time::EventTimeReset;

/// The key that lets a job start without state, although an ended job of its name can be resumed.
pub const START_OVER: &str = "execution.state-recovery.start-over";

/// Java's key for the path of a JAAS file. It is used here for ZooKeeper authentication.
const JAAS_FILE: &str = "java.security.auth.login.config";

const INCREMENTAL: &str = "execution.checkpointing.incremental";
const UNALIGNED: &str = "execution.checkpointing.unaligned.enabled";
const ALIGNED_TIMEOUT: &str = "execution.checkpointing.aligned-checkpoint-timeout";
/// Key of Flink's retention policy for the checkpoints of an ended job.
pub const RETENTION: &str = "execution.checkpointing.externalized-checkpoint-retention";
const NO_EXTERNALIZED: &str = "NO_EXTERNALIZED_CHECKPOINTS";
const DELETE_ON_CANCELLATION: &str = "DELETE_ON_CANCELLATION";
const RETAIN_ON_CANCELLATION: &str = "RETAIN_ON_CANCELLATION";

/// Key of the ZooKeeper connect string, `host:port,host:port/chroot`.
pub const ZOOKEEPER_QUORUM: &str = "high-availability.zookeeper.quorum";

/// Key of the root znode of all Streamkeeper clusters.
pub const ZOOKEEPER_ROOT: &str = "high-availability.zookeeper.path.root";

/// Key of one cluster's znode below the root.
pub const CLUSTER_ID: &str = "high-availability.cluster-id";

/// Key of the ZooKeeper session timeout.
pub const ZOOKEEPER_SESSION_TIMEOUT: &str = "high-availability.zookeeper.client.session-timeout";

/// Key of the ZooKeeper connection timeout.
pub const ZOOKEEPER_CONNECTION_TIMEOUT: &str = "high-availability.zookeeper.client.connection-timeout";

/// Key of the ACL on Streamkeeper's znodes: `open` allows all clients, `creator` only those with the writer's
/// credentials.
pub const ZOOKEEPER_ACL: &str = "high-availability.zookeeper.client.acl";

/// Key of the checkpoint or savepoint from which a job starts.
pub const RECOVERY_PATH: &str = "execution.state-recovery.path";

/// Key of the choice to keep the rows of the sinks.
pub const FROM_NOW: &str = StartOption::FromNow.key();

/// Key of the choice to backfill all keyed sinks.
pub const REREAD: &str = StartOption::Reread.key();

/// Key of the checkpoint interval. 0 disables checkpoints.
pub const CHECKPOINT_INTERVAL: &str = "execution.checkpointing.interval";

/// Key of the checkpoint interval of an unbounded cluster job that sets none.
pub const DEFAULT_CHECKPOINT_INTERVAL: &str = "execution.checkpointing.default-interval";

/// Key of the time for which a cancelled job's checkpoints are retained.
pub const RETENTION_AFTER_CANCEL: &str = "execution.checkpointing.retention-after-cancel";

/// Key of the time after which an upgrade or a stop uses the last checkpoint instead of a savepoint.
pub const SAVEPOINT_FALLBACK_TIMEOUT: &str = "execution.checkpointing.savepoint-fallback-timeout";

/// Key that makes a restore lower the stored watermarks.
pub const RESET_EVENT_TIME: &str = "execution.state-recovery.reset-event-time";

/// Minimum interval between warnings about a task that does not stop.
const MIN_CANCELLATION_INTERVAL: Duration = Duration::from_secs(1);

/// The checkpoint interval of a job that needs checkpoints when none is configured.
pub const IMPLIED_INTERVAL: Duration = Duration::from_secs(3);

/// The interval of cheap checkpoints in a job whose consumers wait for them, when none is configured.
const EARLY_INTERVAL: Duration = Duration::from_secs(1);

/// Key of the source of the `user:password` credentials for ZooKeeper's `digest` scheme. It configures a
/// process, not a job.
pub const ZOOKEEPER_DIGEST: &str = "high-availability.zookeeper.client.digest";

/// Key of the source of the SASL DIGEST-MD5 credentials for ZooKeeper.
pub const ZOOKEEPER_SASL: &str = "high-availability.zookeeper.client.sasl";

/// Returns whether a key configures the ZooKeeper client's connection or credentials. Most use ZooKeeper's
/// own names. They belong to a process, never to a job.
pub fn is_of_zookeeper_client(key: &str) -> bool {
    [ZOOKEEPER_DIGEST, ZOOKEEPER_SASL, JAAS_FILE].contains(&key) || key.starts_with("zookeeper.")
}

/// Prefixes of Flink keys that configure the JVM and its environment. Every Flink configuration has some, and
/// they have no effect here.
const JVM_KEY_PREFIXES: &[&str] = &[
    "env.java.",
    "env.hadoop.",
    "env.hbase.",
    "env.yarn.",
    "jobmanager.memory.",
    "taskmanager.memory.",
    "jobmanager.execution.failover-strategy",
    "classloader.",
    "akka.",
    "pekko.",
    "blob.",
];

/// Returns whether a key configures a JVM. Such keys are ignored without a warning.
pub fn is_of_jvm(key: &str) -> bool {
    JVM_KEY_PREFIXES.iter().any(|start| key.starts_with(start))
        && !declared::ALL.iter().copied().flatten().any(|setting| setting.is(key))
}

/// The configuration of a session.
#[derive(Debug, Clone, Default)]
pub struct Config {
    extra_settings: Vec<&'static [&'static [Setting]]>,
    entries: BTreeMap<String, String>,
    /// The values that a cluster will fill in for the keys that `entries` lacks.
    inherited: BTreeMap<String, String>,
}

impl Config {
    /// Creates a configuration with additional setting declarations.
    pub fn with_keys(settings: &'static [&'static [Setting]]) -> Self {
        Self { extra_settings: vec![settings], ..Self::default() }
    }

    /// Adds further setting declarations.
    pub fn and_keys(mut self, settings: &'static [&'static [Setting]]) -> Self {
        self.extra_settings.push(settings);
        self
    }

    /// Iterates over the declared settings. Declarations of dependent crates come first, and take precedence.
    pub fn settings(&self) -> impl Iterator<Item = &'static Setting> {
        self.extra_settings.iter().copied().chain([declared::ALL]).flatten().copied().flatten()
    }

    fn setting(&self, key: &str) -> Option<&'static Setting> {
        self.settings().find(|setting| setting.is(key))
    }

    /// Sets a key. Returns a warning if the key has no effect in Streamkeeper.
    ///
    /// # Errors
    /// When the value is not of the key's type.
    pub fn set(&mut self, key: &str, value: &str) -> Result<Option<String>, ConfigError> {
        let warning = match self.setting(key) {
            Some(Setting { kind: Kind::Ignored, .. }) => {
                Some(format!("Configuration key '{key}' has no effect in Streamkeeper"))
            }
            Some(setting) => {
                setting.check(key, value)?;
                memory::state_backend_note(setting.name, value)
            }
            None if is_of_jvm(key) || reporters::is_supported(key, value) => None,
            None => match settings::check(key, value) {
                Some(checked) => {
                    checked.map_err(|reason| format!("Invalid value for '{key}': {reason}"))?;
                    None
                }
                None => Some(self.unknown_key_warning(key)),
            },
        };
        self.entries.insert(key.to_owned(), value.to_owned());
        Ok(warning)
    }

    /// Inherits a value from the cluster. [`Self::get`] returns it unless the key is set, and [`Self::entries`]
    /// omits it. An invalid value, as from another release, is left for the cluster to interpret.
    pub fn inherit(&mut self, key: &str, value: &str) {
        if self.setting(key).is_some_and(|setting| setting.check(key, value).is_ok()) {
            self.inherited.insert(key.to_owned(), value.to_owned());
        }
    }

    /// The reset of event time that a restore at this moment applies.
    pub fn event_time_reset(&self) -> Option<EventTimeReset> {
        EventTimeReset::parse(self.get(RESET_EVENT_TIME)?, SystemClock.now_ms()).ok()?
    }

    /// The checkpoint interval of an unbounded job, if there is one. That is the configured interval, or else the
    /// default of the cluster that this configuration [inherits](Self::inherit) from.
    pub fn expected_checkpoint_interval(&self) -> Option<Duration> {
        if self.get(CHECKPOINT_INTERVAL).is_some() {
            return Some(self.duration(CHECKPOINT_INTERVAL));
        }
        let default = self.duration(DEFAULT_CHECKPOINT_INTERVAL);
        (self.inherited.contains_key(DEFAULT_CHECKPOINT_INTERVAL) && !default.is_zero()).then_some(default)
    }

    /// The declared key that `key` is most likely a misspelling of.
    pub fn nearest_key(&self, key: &str) -> Option<&'static str> {
        let names = self.settings().map(|setting| setting.name);
        streamkeeper_text::nearest(key, names, (key.len() / 5).clamp(1, 3))
    }

    fn unknown_key_warning(&self, key: &str) -> String {
        let hint = self.nearest_key(key).map_or_else(String::new, |name| format!("; did you mean '{name}'?"));
        format!("Configuration key '{key}' is not known to Streamkeeper and has no effect{hint}")
    }

    /// Removes `key`, or all keys if it is `None`.
    pub fn reset(&mut self, key: Option<&str>) {
        match key {
            Some(key) => drop(self.entries.remove(key)),
            None => self.entries.clear(),
        }
    }

    /// Removes all ZooKeeper client settings except the `digest` credentials. Unlike external servers, a
    /// cluster's embedded keeper has no TLS and no users.
    pub fn reset_zookeeper_client(&mut self) {
        self.entries.retain(|key, _| key == ZOOKEEPER_DIGEST || !is_of_zookeeper_client(key));
        if self.entries.contains_key(streamkeeper_kerberos::settings::CONTEXTS) {
            self.entries.insert("zookeeper.sasl.disable".to_owned(), "true".to_owned());
        }
    }

    /// The entries that a ZooKeeper client reads: the client settings, and the process's Kerberos
    /// credentials.
    pub fn zookeeper_client_entries(&self) -> impl Iterator<Item = (&str, &str)> {
        let entries = self.entries.iter().map(|(key, value)| (key.as_str(), value.as_str()));
        entries.filter(|(key, _)| {
            is_of_zookeeper_client(key) || streamkeeper_kerberos::settings::is_setting(key)
        })
    }

    /// Returns the explicitly set values, by key.
    pub fn entries(&self) -> &BTreeMap<String, String> {
        &self.entries
    }

    /// Returns the value that was set under the key or one of its aliases, or else the default.
    pub fn get(&self, key: &str) -> Option<&str> {
        let setting = self.setting(key);
        let value_of = |name: &str| self.entries.get(name).or_else(|| self.inherited.get(name));
        let by_alias = || setting?.older.iter().find_map(|older| value_of(older));
        let set = value_of(key).or_else(by_alias).map(String::as_str);
        set.or_else(|| Some(setting?.default)).filter(|value| !value.is_empty())
    }

    /// The value of a key whose kind is [`Kind::Duration`]; 0 when there is none.
    pub fn duration(&self, key: &str) -> Duration {
        self.get(key).and_then(|value| parse_duration(value).ok()).unwrap_or_default()
    }

    /// The value of a key whose kind is [`Kind::Integer`]; 0 when there is none.
    pub fn integer(&self, key: &str) -> i64 {
        self.get(key).and_then(|value| value.trim().parse().ok()).unwrap_or_default()
    }

    fn directory(&self, key: &str) -> Option<PathBuf> {
        self.get(key).and_then(|value| parse_directory(value).ok())
    }

    /// The default parallelism (`parallelism.default`).
    pub fn parallelism(&self) -> usize {
        usize::try_from(self.integer("parallelism.default")).unwrap_or(1).max(1)
    }

    /// `pipeline.max-parallelism`: the number of key groups.
    pub fn max_parallelism(&self) -> u16 {
        match u16::try_from(self.integer("pipeline.max-parallelism")) {
            Ok(max) if max > 0 => max,
            _ => DEFAULT_MAX_PARALLELISM,
        }
    }

    /// The settings for unaligned checkpoints, and for feeding slow operators their input in slices.
    pub fn pacing(&self) -> PacingSettings {
        PacingSettings {
            is_unaligned: self.get(UNALIGNED).map(|value| value.trim().eq_ignore_ascii_case("true")),
            aligned_timeout: self.duration(ALIGNED_TIMEOUT),
            has_periodic_checkpoints: !self.duration(CHECKPOINT_INTERVAL).is_zero(),
        }
    }

    /// Returns [`Config::job`], but enables checkpoints if no interval is set and the graph needs them to
    /// commit its output. In that case it also returns a notice for the user.
    pub fn job_of(&self, graph: &JobGraph) -> (JobSettings, Option<String>) {
        let interval = self.entries.get(CHECKPOINT_INTERVAL);
        // A cluster stores its default interval under both keys.
        let is_default = interval.is_none() || interval == self.entries.get(DEFAULT_CHECKPOINT_INTERVAL);
        let early_checkpoint_interval =
            (is_default && graph.needs_early_checkpoints()).then_some(EARLY_INTERVAL);
        let latency_budget = graph.latency_budget();
        if self.get(CHECKPOINT_INTERVAL).is_some() || !graph.needs_checkpoints() {
            return (JobSettings { early_checkpoint_interval, latency_budget, ..self.job() }, None);
        }

        let mut config = self.clone();
        config.entries.insert(CHECKPOINT_INTERVAL.to_owned(), format!("{} s", IMPLIED_INTERVAL.as_secs()));
        let note = format!(
            "This job's output becomes visible at checkpoints. '{CHECKPOINT_INTERVAL}' is not set, \
             so it takes one every {} s",
            early_checkpoint_interval.unwrap_or(IMPLIED_INTERVAL).as_secs()
        );
        (JobSettings { early_checkpoint_interval, latency_budget, ..config.job() }, Some(note))
    }

    /// Gives a finished graph its [latency budgets](crate::graph::latency). `sees_processing_time` tells whether any
    /// operator reads the clock, or runs code with unknown effects.
    pub fn set_latency_budgets(&self, graph: &mut JobGraph, sees_processing_time: bool) {
        let (settings, _) = self.job_of(graph);
        // A buffer timeout of zero asks for the lowest latency.
        if graph.is_unbounded() && !settings.buffer_timeout.is_zero() {
            let interval = settings.early_checkpoint_interval.or(settings.checkpoint_interval);
            graph.derive_latency_budgets(interval, sees_processing_time);
            graph.derive_steps(settings.buffer_timeout);
        }
    }

    /// Returns the job's execution settings.
    pub fn job(&self) -> JobSettings {
        let interval = self.duration(CHECKPOINT_INTERVAL);
        let is = |key: &str, value: &str| self.get(key).is_some_and(|v| v.trim().eq_ignore_ascii_case(value));
        JobSettings {
            name: self.get("pipeline.name").map(str::to_owned),
            checkpoint_interval: Some(interval).filter(|interval| !interval.is_zero()),
            early_checkpoint_interval: None,
            latency_budget: None,
            checkpoint_timeout: self.duration("execution.checkpointing.timeout"),
            min_pause: self.duration("execution.checkpointing.min-pause"),
            tolerable_failures: self.integer("execution.checkpointing.tolerable-failed-checkpoints") as u32,
            num_retained: self.integer("execution.checkpointing.num-retained").max(1) as usize,
            incremental: !is(INCREMENTAL, "false"),
            retention: match () {
                () if is(RETENTION, RETAIN_ON_CANCELLATION) => Retention::RetainOnCancellation,
                () if is(RETENTION, NO_EXTERNALIZED) => Retention::NoExternalizedCheckpoints,
                () => Retention::DeleteOnCancellation,
            },
            checkpoint_directory: self.directory("execution.checkpointing.dir"),
            savepoint_directory: self.directory("execution.checkpointing.savepoint-dir"),
            recovery_path: self.directory(RECOVERY_PATH),
            allow_non_restored_state: is("execution.state-recovery.ignore-unclaimed-state", "true"),
            choice: match (is(FROM_NOW, "true"), is(REREAD, "true")) {
                (true, _) => Choice::FromNow,
                (false, true) => Choice::Reread(Vec::new()),
                (false, false) => Choice::Automatic,
            },
            claim: is("execution.state-recovery.claim-mode", "CLAIM"),
            restart: self.restart_strategy(),
            buffer_timeout: self.duration("execution.buffer-timeout.interval"),
            client_timeout: self.duration("client.heartbeat.timeout"),
            cancellation: CancellationConfig {
                timeout: Some(self.duration("task.cancellation.timeout")).filter(|limit| !limit.is_zero()),
                interval: self.duration("task.cancellation.interval").max(MIN_CANCELLATION_INTERVAL),
            },
        }
    }

    /// The configured restart strategy. As in Flink, the default is exponential delay if checkpoints are
    /// enabled, and no restarts otherwise.
    fn restart_strategy(&self) -> RestartStrategy {
        let ms = |key: &str| i64::try_from(self.duration(key).as_millis()).unwrap_or(i64::MAX);
        let count = |key: &str| u32::try_from(self.integer(key)).unwrap_or(u32::MAX);
        let name = self.get("restart-strategy.type");
        match name.map(|name| name.replace('-', "")).as_deref() {
            None if self.duration(CHECKPOINT_INTERVAL).is_zero() => RestartStrategy::None,
            None => RestartStrategy::default_with_checkpoints(),
            Some("fixeddelay") => RestartStrategy::FixedDelay {
                attempts: count("restart-strategy.fixed-delay.attempts"),
                delay_ms: ms("restart-strategy.fixed-delay.delay"),
            },
            Some("failurerate") => RestartStrategy::FailureRate {
                max_failures: count("restart-strategy.failure-rate.max-failures-per-interval"),
                interval_ms: ms("restart-strategy.failure-rate.failure-rate-interval"),
                delay_ms: ms("restart-strategy.failure-rate.delay"),
            },
            Some("exponentialdelay") => {
                let attempts = "restart-strategy.exponential-delay.attempts-before-reset-backoff";
                let multiplier = self.get("restart-strategy.exponential-delay.backoff-multiplier");
                RestartStrategy::ExponentialDelay {
                    initial_ms: ms("restart-strategy.exponential-delay.initial-backoff"),
                    max_ms: ms("restart-strategy.exponential-delay.max-backoff"),
                    multiplier: multiplier.and_then(|m| m.parse().ok()).unwrap_or(1.5),
                    reset_threshold_ms: ms("restart-strategy.exponential-delay.reset-backoff-threshold"),
                    attempts: self.get(attempts).map(|_| count(attempts)),
                }
            }
            Some(_) => RestartStrategy::None,
        }
    }
}

/// Whether checkpoints are retained after a cluster job ends. The checkpoints of a finished job are never
/// retained.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    /// Checkpoints are never retained.
    NoExternalizedCheckpoints,
    /// Checkpoints are retained if the job fails.
    DeleteOnCancellation,
    /// Checkpoints are retained if the job fails or is cancelled.
    RetainOnCancellation,
}

/// What the user has chosen for the sinks that would not hold their query's result.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Choice {
    /// They are backfilled if that loses no row. Otherwise the start is refused.
    #[default]
    Automatic,
    /// They keep their rows.
    FromNow,
    /// These sinks are backfilled in any case; without a name, all keyed sinks. A name may omit its catalog and
    /// database.
    Reread(Vec<String>),
}

impl Choice {
    /// The choice that these options make.
    pub fn of(options: &[StartOption]) -> Self {
        if options.contains(&StartOption::FromNow) {
            Self::FromNow
        } else if options.contains(&StartOption::Reread) {
            Self::Reread(Vec::new())
        } else {
            Self::Automatic
        }
    }

    /// The option that makes this choice. None restricts a reread to some sinks.
    pub fn option(&self) -> Option<StartOption> {
        match self {
            Self::FromNow => Some(StartOption::FromNow),
            Self::Reread(names) if names.is_empty() => Some(StartOption::Reread),
            Self::Reread(_) | Self::Automatic => None,
        }
    }
}

/// The typed execution settings of a job.
#[derive(Debug, Clone, PartialEq)]
pub struct JobSettings {
    /// `pipeline.name`.
    pub name: Option<String>,
    /// `execution.checkpointing.interval`.
    pub checkpoint_interval: Option<Duration>,
    /// A shorter interval that applies while checkpoints are cheap.
    pub early_checkpoint_interval: Option<Duration>,
    /// How long the job's sources may delay rows.
    pub latency_budget: Option<LatencyBudget>,
    /// `execution.checkpointing.timeout`.
    pub checkpoint_timeout: Duration,
    /// `execution.checkpointing.min-pause`.
    pub min_pause: Duration,
    /// `execution.checkpointing.tolerable-failed-checkpoints`.
    pub tolerable_failures: u32,
    /// `execution.checkpointing.num-retained`.
    pub num_retained: usize,
    /// `execution.checkpointing.incremental`.
    pub incremental: bool,
    /// `execution.checkpointing.externalized-checkpoint-retention`.
    pub retention: Retention,
    /// `execution.checkpointing.dir`.
    pub checkpoint_directory: Option<PathBuf>,
    /// `execution.checkpointing.savepoint-dir`: the default savepoint directory.
    pub savepoint_directory: Option<PathBuf>,
    /// `execution.state-recovery.path`: the checkpoint or savepoint to start from.
    pub recovery_path: Option<PathBuf>,
    /// `execution.state-recovery.ignore-unclaimed-state`: drop the state of operators that the job does not have.
    pub allow_non_restored_state: bool,
    /// `execution.state-recovery.from-now`, which takes precedence, and `execution.state-recovery.reread`.
    pub choice: Choice,
    /// `execution.state-recovery.claim-mode` is `CLAIM`: the job takes ownership of the savepoint.
    pub claim: bool,
    /// `restart-strategy.*`.
    pub restart: RestartStrategy,
    /// `execution.buffer-timeout.interval`.
    pub buffer_timeout: Duration,
    /// `client.heartbeat.timeout`: a query is cancelled after this long without a client heartbeat.
    pub client_timeout: Duration,
    /// `task.cancellation.*`.
    pub cancellation: CancellationConfig,
}

/// The scheme of a URI that names no local file, such as `s3`.
pub fn foreign_scheme(text: &str) -> Option<&str> {
    let (scheme, _) = text.split_once("://")?;
    let is_scheme = scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.".contains(&byte));
    (is_scheme && scheme != "file").then_some(scheme)
}

/// Parses a directory: `file:///path`, `file:/path`, a plain path, or `s3://bucket/path`.
///
/// # Errors
/// Fails if the location is unsupported. The message lists the accepted formats.
pub fn parse_directory(text: &str) -> Result<PathBuf, ConfigError> {
    let path = without_scheme(text.trim());
    if foreign_scheme(text.trim()).is_some() && !is_remote(path) {
        return Err(
            "only local directories (`file:///path` or a plain path) and `s3://`, `gs://`, `abfs://` and \
             `hdfs://` paths are supported"
                .into(),
        );
    }
    if path.is_empty() { Err("it must be a directory path".into()) } else { Ok(PathBuf::from(path)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_checked_when_they_are_set() {
        let mut config = Config::default();
        for (key, value) in [
            ("parallelism.default", "0"),
            ("execution.checkpointing.interval", "soon"),
            ("execution.runtime-mode", "batch"),
            ("execution.checkpointing.dir", "oss://server/x"),
            ("restart-strategy.type", "sometimes"),
        ] {
            let error = config.set(key, value).expect_err(key).to_string();
            assert!(error.contains(key) && error.contains(value), "{error}");
        }

        let error =
            config.set(ZOOKEEPER_DIGEST, "me:hunter2").expect_err("a literal secret is rejected").to_string();
        assert!(error.contains("env:NAME") && !error.contains("hunter2"), "{error}");
        assert!(config.entries().is_empty());

        assert!(config.set("some.key", "x").expect("the setting is valid").is_some());
        assert_eq!(
            config.set("taskmanager.memory.process.size", "1728m"),
            Ok(None),
            "a JVM key causes no warning"
        );

        assert_eq!(config.set("parallelism.default", "4"), Ok(None));
        assert_eq!(config.parallelism(), 4);
    }

    #[test]
    fn the_default_restart_strategy_depends_on_checkpoints() {
        let mut config = Config::default();
        assert_eq!(config.job().restart, RestartStrategy::None);
        config.set("execution.checkpointing.interval", "1s").expect("the setting is valid");
        assert_eq!(config.job().restart, RestartStrategy::default_with_checkpoints());
        config.set("restart-strategy.type", "fixed-delay").expect("the setting is valid");
        config.set("restart-strategy.fixed-delay.attempts", "3").expect("the setting is valid");
        assert_eq!(config.job().restart, RestartStrategy::FixedDelay { attempts: 3, delay_ms: 1000 });
    }
}
