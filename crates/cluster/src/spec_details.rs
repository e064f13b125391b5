//! Reads single settings from a job's spec.

use std::time::Duration;

use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::{Config, RESET_EVENT_TIME, parse_duration};
use streamkeeper_dataflow::snapshot::event_time::EventTimeReset;

/// The value of a duration setting in a spec, or else its default.
pub(crate) fn duration_setting(spec: &JobSpec, key: &str) -> Duration {
    let configured = spec.configuration.get(key).and_then(|value| parse_duration(value).ok());
    configured.unwrap_or_else(|| Config::default().duration(key))
}

/// The reset of event time that a spec requests for the state that it starts from.
pub(crate) fn event_time_reset(spec: &JobSpec) -> Option<EventTimeReset> {
    EventTimeReset::parse(spec.configuration.get(RESET_EVENT_TIME)?, now_ms()).ok()?
}
