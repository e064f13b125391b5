//! Declares the configuration options of the adaptive scheduler and the autoscaler, under Flink's names.
//! They are options of a job, and take effect in a cluster.

use super::parse_duration;
use super::setting::{Kind, Setting, ignored, setting};
use crate::base::error::ConfigError;

/// The adaptive scheduler's settings.
pub const SCHEDULER: &[Setting] = &[
    setting(
        "jobmanager.scheduler",
        Kind::OneOf(&["default", "adaptive", "adaptivebatch", "ng"]),
        "default",
        "`adaptive`: a job that lacks slots [runs on those that exist](../operations/scaling.md#adaptive-scheduler); the \
         other values all mean `default`",
    ),
    setting(
        "scheduler-mode",
        Kind::OneOf(&["reactive"]),
        "",
        "the job [uses all slots](../operations/scaling.md#reactive-mode) that other jobs do not need",
    ),
    setting(
        "jobmanager.adaptive-scheduler.submission.resource-stabilization-timeout",
        Kind::Duration,
        "",
        "how long a job that starts or restarts waits for more slots, once it has enough for its lower bound",
    )
    .or_by(&["jobmanager.adaptive-scheduler.resource-stabilization-timeout"])
    .otherwise("10 s; 0 in reactive mode"),
    setting(
        "jobmanager.adaptive-scheduler.submission.resource-wait-timeout",
        Kind::Checked(check_signed_duration),
        "5 min",
        "a job that has waited this long starts as soon as it has enough slots for its lower bound; -1: no limit",
    )
    .or_by(&["jobmanager.adaptive-scheduler.resource-wait-timeout"]),
    setting(
        "jobmanager.adaptive-scheduler.executing.cooldown-after-rescaling",
        Kind::Duration,
        "30 s",
        "minimum time between a rescale and growing onto new slots",
    )
    .or_by(&["jobmanager.adaptive-scheduler.scaling-interval.min"]),
    ignored("jobmanager.adaptive-scheduler.rescale-trigger.max-checkpoint-failures"),
    ignored("jobmanager.adaptive-scheduler.rescale-trigger.max-delay"),
];

const PARALLELISM: Kind = Kind::Integer(1, i32::MAX as i64);
const FRACTION: Kind = Kind::Checked(check_fraction);

/// The autoscaler's settings.
pub const AUTOSCALER: &[Setting] = &[
    setting(
        "job.autoscaler.enabled",
        Kind::Boolean,
        "false",
        "the [autoscaler](../operations/scaling.md#autoscaler) sets the job's parallelism; implies the adaptive scheduler",
    ),
    setting(
        "job.autoscaler.scaling.enabled",
        Kind::Boolean,
        "true",
        "`false`: the autoscaler only recommends a parallelism",
    ),
    setting(
        "job.autoscaler.metrics.window",
        Kind::Duration,
        "1 min",
        "the period over which load is averaged",
    ),
    setting(
        "job.autoscaler.stabilization.interval",
        Kind::Duration,
        "30 s",
        "how long metrics are ignored after a start, a restart or a scaling decision",
    ),
    setting(
        "job.autoscaler.utilization.target",
        FRACTION,
        "0.7",
        "the share of time that subtasks should be busy after a rescale",
    )
    .or_by(&["job.autoscaler.target.utilization"]),
    setting("job.autoscaler.utilization.max", FRACTION, "", "the job is scaled up above this utilization")
        .otherwise("target + boundary"),
    setting("job.autoscaler.utilization.min", FRACTION, "", "the job is scaled down below this utilization")
        .otherwise("target - boundary"),
    setting(
        "job.autoscaler.target.utilization.boundary",
        FRACTION,
        "0.3",
        "the default distance of the minimum and maximum utilization from the target",
    ),
    setting("job.autoscaler.vertex.min-parallelism", PARALLELISM, "1", "the lowest parallelism to choose"),
    setting(
        "job.autoscaler.vertex.max-parallelism",
        PARALLELISM,
        "200",
        "the highest parallelism to choose; `pipeline.max-parallelism` limits it too",
    ),
    setting(
        "job.autoscaler.vertex.exclude.ids",
        Kind::Text,
        "",
        "ids of vertices whose load is ignored, separated by semicolons",
    ),
    setting(
        "job.autoscaler.scale-down.interval",
        Kind::Duration,
        "10 min",
        "how long a job must be underutilized before it is scaled down",
    )
    .or_by(&["job.autoscaler.scale-up.grace-period"]),
    setting(
        "job.autoscaler.scale-down.max-factor",
        FRACTION,
        "0.6",
        "the largest share of the subtasks that one step removes",
    ),
    setting(
        "job.autoscaler.scale-up.max-factor",
        Kind::Checked(check_non_negative),
        "100000",
        "the most subtasks that one step adds, as a multiple of the current parallelism",
    ),
    setting(
        "job.autoscaler.catch-up.duration",
        Kind::Duration,
        "5 min",
        "the time in which a source's backlog should be processed; 0: ignore the backlog",
    ),
    setting(
        "job.autoscaler.restart.time",
        Kind::Duration,
        "5 s",
        "the expected pause of a rescale, whose input must be caught up too",
    ),
    setting(
        "job.autoscaler.backlog-processing.lag-threshold",
        Kind::Duration,
        "1 min",
        "a job is not scaled down while its backlog takes longer than this to process",
    ),
    setting(
        "job.autoscaler.metrics.busy-time.aggregator",
        Kind::OneOf(&["max", "avg", "min"]),
        "max",
        "how the busy times of a vertex's subtasks are combined",
    ),
    setting(
        "job.autoscaler.scaling.effectiveness.detection.enabled",
        Kind::Boolean,
        "true",
        "stop scaling up if the last step did not raise the throughput",
    ),
    setting(
        "job.autoscaler.scaling.effectiveness.threshold",
        FRACTION,
        "0.1",
        "the share of the expected gain in throughput that a step must achieve",
    ),
    setting(
        "job.autoscaler.history.max.age",
        Kind::Duration,
        "1 h",
        "how long the throughput measured before a scale-up affects later decisions",
    ),
];

fn check_fraction(value: &str) -> Result<(), ConfigError> {
    match value.trim().parse::<f64>() {
        Ok(number) if (0.0..=1.0).contains(&number) => Ok(()),
        _ => Err("it must be a number from 0 to 1".into()),
    }
}

fn check_non_negative(value: &str) -> Result<(), ConfigError> {
    match value.trim().parse::<f64>() {
        Ok(number) if number >= 0.0 => Ok(()),
        _ => Err("it must be a number of at least 0".into()),
    }
}

fn check_signed_duration(value: &str) -> Result<(), ConfigError> {
    let value = value.trim();
    parse_duration(value.strip_prefix('-').unwrap_or(value)).map(drop)
}
