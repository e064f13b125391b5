//! Writes the free-form details of a job spec, and reads single settings from it.

use std::time::Duration;

use serde_json::Value;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::config::{Config, RESET_EVENT_TIME, parse_duration};
use streamkeeper_dataflow::snapshot::event_time::EventTimeReset;

/// Sets a key in the details of a spec, which a client may have sent as any JSON value.
pub(crate) fn set_detail(spec: &mut JobSpec, key: &str, value: Value) {
    if !spec.details.is_object() {
        spec.details = Value::Null;
    }
    spec.details[key] = value;
}

/// The value of a duration setting in a spec, or else its default.
pub(crate) fn duration_setting(spec: &JobSpec, key: &str) -> Duration {
    let configured = spec.configuration.get(key).and_then(|value| parse_duration(value).ok());
    configured.unwrap_or_else(|| Config::default().duration(key))
}

/// The reset of event time that a spec requests for the state that it starts from.
pub(crate) fn event_time_reset(spec: &JobSpec) -> Option<EventTimeReset> {
    EventTimeReset::parse(spec.configuration.get(RESET_EVENT_TIME)?, now_ms()).ok()?
}
