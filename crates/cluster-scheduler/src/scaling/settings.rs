//! The typed settings of the adaptive scheduler and the autoscaler, read from a job's configuration.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_dataflow::config::{AUTOSCALER, Config, SCHEDULER};

/// The configuration key for how long the set of TaskManagers must be stable before a running job is rescaled
/// or rebalanced.
pub const STABILIZATION: &str = "jobmanager.adaptive-scheduler.executing.resource-stabilization-timeout";
const SUBMISSION_STABILIZATION_KEY: &str =
    "jobmanager.adaptive-scheduler.submission.resource-stabilization-timeout";
const WAIT_TIMEOUT_KEY: &str = "jobmanager.adaptive-scheduler.submission.resource-wait-timeout";
const COOLDOWN_KEY: &str = "jobmanager.adaptive-scheduler.executing.cooldown-after-rescaling";
const DEFAULT_SUBMISSION_STABILIZATION_MS: u64 = 10_000;

/// Metrics are reported about once per second, so a shorter window would hold no rate.
const MIN_WINDOW_MS: u64 = 2_000;

/// A saturated subtask measures slightly below 1, so a higher maximum utilization would never be exceeded.
const MAX_MEASURABLE_UTILIZATION: f64 = 0.95;

/// The lowest usable target utilization. The required parallelism is divided by it.
const MIN_TARGET_UTILIZATION: f64 = 0.01;

/// The settings of an elastic job.
#[derive(Debug, Clone, PartialEq)]
pub struct ScalingSettings {
    /// The adaptive scheduler's settings.
    pub scheduler: SchedulerSettings,
    /// `None` if the autoscaler is disabled.
    pub autoscaler: Option<AutoscalerSettings>,
}

/// The settings of the adaptive scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SchedulerSettings {
    /// Whether the job runs in reactive mode, and uses all slots that other jobs do not need.
    pub is_reactive: bool,
    pub(crate) submission_stabilization_ms: u64,
    /// How long a job waits for slots before it starts with fewer; `u64::MAX` if there is no limit.
    pub(crate) wait_timeout_ms: u64,
    /// How long the slots must be stable before a running job grows; `None` if the leader's setting applies.
    pub(crate) executing_stabilization_ms: Option<u64>,
    pub(crate) cooldown_ms: u64,
}

/// How the busy times of a vertex's subtasks are combined.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BusyAggregator {
    /// Uses the busy time of the busiest subtask.
    Max,
    /// Uses the mean busy time of all subtasks.
    Avg,
    /// Uses the busy time of the least busy subtask.
    Min,
}

/// The `job.autoscaler.*` settings.
#[derive(Debug, Clone, PartialEq)]
pub struct AutoscalerSettings {
    /// Whether decisions are applied, or only reported.
    pub applies_decisions: bool,
    pub(crate) window_ms: u64,
    /// How long metrics are ignored after a restart.
    pub stabilization_ms: u64,
    pub(crate) min_utilization: f64,
    pub(crate) target_utilization: f64,
    pub(crate) max_utilization: f64,
    /// The lowest parallelism to scale to.
    pub min_parallelism: u32,
    /// The highest parallelism to scale to.
    pub max_parallelism: u32,
    /// The vertices whose load is ignored.
    pub excluded_vertices: BTreeSet<String>,
    pub(crate) scale_down_interval_ms: u64,
    pub(crate) max_scale_down_factor: f64,
    pub(crate) max_scale_up_factor: f64,
    /// The time allowed for catching up on the backlog, in seconds; 0 if the backlog is ignored.
    pub(crate) catch_up_s: f64,
    pub(crate) restart_s: f64,
    pub(crate) lag_threshold_s: f64,
    pub(crate) aggregator: BusyAggregator,
    /// The minimum effectiveness of a scale-up; `None` if ineffective scale-ups are not detected.
    pub(crate) effectiveness_threshold: Option<f64>,
    pub(crate) history_ms: u64,
}

impl ScalingSettings {
    /// The settings of a job with this configuration, or `None` if it uses the default scheduler.
    pub fn of(configuration: &BTreeMap<String, String>) -> Option<Self> {
        let keys = ScalingKeys::from_configuration(configuration);
        let autoscaler = keys.has_value("job.autoscaler.enabled", "true").then(|| keys.autoscaler());
        let is_autoscaled = autoscaler.as_ref().is_some_and(|settings| settings.applies_decisions);
        let is_reactive = keys.has_value("scheduler-mode", "reactive");
        let is_elastic =
            autoscaler.is_some() || is_reactive || keys.has_value("jobmanager.scheduler", "adaptive");
        is_elastic.then(|| Self { scheduler: keys.scheduler(is_reactive && !is_autoscaled), autoscaler })
    }

    /// Checks that the autoscaler's utilization bounds and parallelism bounds are consistent with each other.
    ///
    /// # Errors
    /// Names the keys that contradict each other.
    pub fn check(configuration: &BTreeMap<String, String>) -> Result<(), String> {
        let keys = ScalingKeys::from_configuration(configuration);
        if !keys.has_value("job.autoscaler.enabled", "true") {
            return Ok(());
        }

        let ordered = [
            ("utilization.min", "utilization.target"),
            ("utilization.target", "utilization.max"),
            ("vertex.min-parallelism", "vertex.max-parallelism"),
        ];
        for (low, high) in ordered {
            if let (Some(smaller), Some(larger)) = (keys.autoscaler_number(low), keys.autoscaler_number(high))
                && smaller > larger
            {
                return Err(format!(
                    "'job.autoscaler.{low}' ({smaller}) must not exceed 'job.autoscaler.{high}' ({larger})"
                ));
            }
        }
        Ok(())
    }
}

/// The scaling keys of a job's configuration.
struct ScalingKeys(Config);

impl ScalingKeys {
    fn from_configuration(configuration: &BTreeMap<String, String>) -> Self {
        let mut config = Config::default();
        let is_relevant = |key: &str| {
            key == STABILIZATION || SCHEDULER.iter().chain(AUTOSCALER).any(|option| option.is(key))
        };
        for (key, value) in configuration.iter().filter(|(key, _)| is_relevant(key)) {
            // Ignore an invalid value here, because planning the job reports it.
            let _ = config.set(key, value);
        }
        Self(config)
    }

    fn has_value(&self, key: &str, value: &str) -> bool {
        self.0.get(key).is_some_and(|set| set.trim().eq_ignore_ascii_case(value))
    }

    fn duration_ms(&self, key: &str) -> Option<u64> {
        self.0.get(key).map(|_| u64::try_from(self.0.duration(key).as_millis()).unwrap_or(u64::MAX))
    }

    /// The value of `job.autoscaler.NAME`.
    fn autoscaler_number(&self, name: &str) -> Option<f64> {
        self.0.get(&format!("job.autoscaler.{name}"))?.trim().parse().ok()
    }

    fn scheduler(&self, is_reactive: bool) -> SchedulerSettings {
        let default_stabilization = if is_reactive { 0 } else { DEFAULT_SUBMISSION_STABILIZATION_MS };
        let waits_forever = self.0.get(WAIT_TIMEOUT_KEY).is_some_and(|value| value.trim().starts_with('-'));
        SchedulerSettings {
            is_reactive,
            submission_stabilization_ms: self
                .duration_ms(SUBMISSION_STABILIZATION_KEY)
                .unwrap_or(default_stabilization),
            wait_timeout_ms: if waits_forever {
                u64::MAX
            } else {
                self.duration_ms(WAIT_TIMEOUT_KEY).unwrap_or(u64::MAX)
            },
            executing_stabilization_ms: self.duration_ms(STABILIZATION),
            cooldown_ms: self.duration_ms(COOLDOWN_KEY).unwrap_or(0),
        }
    }

    fn autoscaler(&self) -> AutoscalerSettings {
        let key = |name: &str| format!("job.autoscaler.{name}");
        let ms = |name: &str| self.duration_ms(&key(name)).unwrap_or(0);
        let seconds = |name: &str| ms(name) as f64 / 1000.0;
        let number = |name: &str| self.autoscaler_number(name).unwrap_or(0.0);
        let target = number("utilization.target").clamp(MIN_TARGET_UTILIZATION, MAX_MEASURABLE_UTILIZATION);
        let boundary = number("target.utilization.boundary");
        let min = self.autoscaler_number("utilization.min").unwrap_or(target - boundary);
        let max = self.autoscaler_number("utilization.max").unwrap_or(target + boundary);

        // A list is written with semicolons, or as a YAML sequence.
        let excluded = self.0.get(&key("vertex.exclude.ids")).unwrap_or_default();
        let excluded = excluded.split(|c: char| !c.is_ascii_alphanumeric()).filter(|id| !id.is_empty());
        let aggregator = key("metrics.busy-time.aggregator");
        AutoscalerSettings {
            applies_decisions: self.has_value(&key("scaling.enabled"), "true"),
            window_ms: ms("metrics.window").max(MIN_WINDOW_MS),
            stabilization_ms: ms("stabilization.interval"),
            min_utilization: min.clamp(0.0, target),
            target_utilization: target,
            max_utilization: max.clamp(target, MAX_MEASURABLE_UTILIZATION),
            min_parallelism: number("vertex.min-parallelism") as u32,
            max_parallelism: number("vertex.max-parallelism") as u32,
            excluded_vertices: excluded.map(str::to_ascii_lowercase).collect(),
            scale_down_interval_ms: ms("scale-down.interval"),
            max_scale_down_factor: number("scale-down.max-factor"),
            max_scale_up_factor: number("scale-up.max-factor"),
            catch_up_s: seconds("catch-up.duration"),
            restart_s: seconds("restart.time"),
            lag_threshold_s: seconds("backlog-processing.lag-threshold"),
            aggregator: if self.has_value(&aggregator, "avg") {
                BusyAggregator::Avg
            } else if self.has_value(&aggregator, "min") {
                BusyAggregator::Min
            } else {
                BusyAggregator::Max
            },
            effectiveness_threshold: self
                .has_value(&key("scaling.effectiveness.detection.enabled"), "true")
                .then(|| number("scaling.effectiveness.threshold")),
            history_ms: ms("history.max.age"),
        }
    }
}

#[cfg(test)]
pub(super) fn configuration(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENABLED: (&str, &str) = ("job.autoscaler.enabled", "true");

    fn settings(pairs: &[(&str, &str)]) -> Option<ScalingSettings> {
        ScalingSettings::of(&configuration(pairs))
    }

    #[test]
    fn job_is_elastic_only_if_configured() {
        assert_eq!(settings(&[]), None);
        assert_eq!(settings(&[("jobmanager.scheduler", "Default"), (COOLDOWN_KEY, "1 s")]), None);

        let adaptive = settings(&[("jobmanager.scheduler", "Adaptive"), (WAIT_TIMEOUT_KEY, "-1")]).unwrap();
        let expected = SchedulerSettings {
            is_reactive: false,
            submission_stabilization_ms: 10_000,
            wait_timeout_ms: u64::MAX,
            executing_stabilization_ms: None,
            cooldown_ms: 30_000,
        };
        assert_eq!(adaptive, ScalingSettings { scheduler: expected, autoscaler: None });

        let reactive = settings(&[("scheduler-mode", "REACTIVE"), (STABILIZATION, "2 s")]).unwrap().scheduler;
        assert!(reactive.is_reactive);
        assert_eq!(
            (reactive.submission_stabilization_ms, reactive.executing_stabilization_ms),
            (0, Some(2_000))
        );
        assert!(!settings(&[("scheduler-mode", "reactive"), ENABLED]).unwrap().scheduler.is_reactive);
    }

    #[test]
    fn utilization_bounds_surround_the_target() {
        let older = [ENABLED, ("job.autoscaler.target.utilization", "0.5")];
        let read = settings(&older).unwrap().autoscaler.unwrap();
        assert_eq!((read.min_utilization, read.target_utilization, read.max_utilization), (0.2, 0.5, 0.8));
        let error =
            ScalingSettings::check(&configuration(&[ENABLED, ("job.autoscaler.utilization.max", "0.6")]));
        assert_eq!(
            error.unwrap_err(),
            "'job.autoscaler.utilization.target' (0.7) must not exceed 'job.autoscaler.utilization.max' (0.6)"
        );
    }
}
