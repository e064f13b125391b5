//! Chooses the session time zone.
//!
//! Flink defaults to its JVM's zone. Here the default is UTC, so that results do not depend on the host.

use std::collections::BTreeMap;

use streamkeeper_dataflow::config::Config;
use streamkeeper_diagnostics::{Warning, WarningKind};
use streamkeeper_types::zone::Zone;

/// The key of the session time zone.
pub const TIME_ZONE: &str = "table.local-time-zone";
/// The value of [`TIME_ZONE`] that selects the zone that Flink's JVM would have.
pub(super) const HOST_ZONE: &str = "default";
/// The JVM's system property, which is also a key so that `-Duser.timezone` works as an argument.
pub(super) const JVM_ZONE: &str = "user.timezone";

/// The keys with JVM options, by descending precedence. Flink plans a query in its client.
const JVM_OPTION_KEYS: [&str; 6] = [
    "env.java.opts.client",
    "env.java.opts.all",
    "env.java.opts",
    "env.java.default-opts.all",
    "env.java.opts.jobmanager",
    "env.java.opts.taskmanager",
];

/// The session time zone: `table.local-time-zone`, or else a configured `-Duser.timezone`, or else UTC.
pub fn time_zone(config: &Config) -> Zone {
    let configured_jvm_zone = || jvm_zone(|key| config.get(key));
    match config.get(TIME_ZONE) {
        Some(HOST_ZONE) => configured_jvm_zone().unwrap_or_else(host_zone),
        Some(name) if has_time_zone(config) => name.parse().unwrap_or_default(),
        _ => configured_jvm_zone().unwrap_or_default(),
    }
}

/// Whether [`TIME_ZONE`] is set, or inherited with another value than its default.
pub(crate) fn has_time_zone(config: &Config) -> bool {
    config.entries().contains_key(TIME_ZONE) || config.get(TIME_ZONE) != Some("UTC")
}

/// Replaces `default` by the zone's name in the settings of a job, whose processes may run on other hosts.
pub fn pin_time_zone(settings: &mut BTreeMap<String, String>) {
    if settings.get(TIME_ZONE).is_some_and(|zone| zone == HOST_ZONE) {
        let zone = jvm_zone(|key| settings.get(key).map(String::as_str)).unwrap_or_else(host_zone);
        settings.insert(TIME_ZONE.to_owned(), zone.to_string());
    }
}

/// The zone that these settings would give to Flink's JVM.
pub fn jvm_zone<'a>(setting: impl Fn(&str) -> Option<&'a str>) -> Option<Zone> {
    let in_options = || JVM_OPTION_KEYS.iter().find_map(|key| zone_in_jvm_options(setting(key)?));
    setting(JVM_ZONE).map(Zone::of_any).or_else(in_options)
}

fn zone_in_jvm_options(options: &str) -> Option<Zone> {
    let mut options = super::separated(&options.replace(char::is_whitespace, " "), ' ').into_iter().rev();
    options.find_map(|option| Some(Zone::of_any(option.strip_prefix("-Duser.timezone=")?)))
}

/// The zone that a JVM would take from this process's environment.
fn host_zone() -> Zone {
    let variable = |name: &str| std::env::var(name).ok();
    let in_options =
        ["JVM_ARGS", "JAVA_TOOL_OPTIONS"].iter().find_map(|name| zone_in_jvm_options(&variable(name)?));
    if let Some(zone) = in_options {
        return zone;
    }

    // A container often has its host's file mounted over that of another zone, so verify the name.
    let now = chrono::Local::now();
    let has_current_offset = |zone: &Zone| {
        zone.offset_ms(now.timestamp_millis()) == i64::from(now.offset().local_minus_utc()) * 1000
    };
    let by_name = |path: String| path.rsplit("zoneinfo/").next()?.trim().trim_start_matches(':').parse().ok();
    let link = std::fs::read_link("/etc/localtime").ok().map(|path| path.to_string_lossy().into_owned());
    let system_names = [link, std::fs::read_to_string("/etc/timezone").ok()];

    let named = variable("TZ").and_then(by_name);
    let named =
        named.or_else(|| system_names.into_iter().flatten().filter_map(by_name).find(has_current_offset));
    named.unwrap_or_else(|| Zone::of_any(&now.offset().to_string()))
}

/// The warning for a query that depends on the session time zone `used`, if that is unset and Flink's would
/// differ. The zone of the host has no effect on the result.
pub(crate) fn unset_zone_warning(config: &Config, used: Zone) -> Option<Warning> {
    if has_time_zone(config) {
        return None;
    }

    let flink_zone = jvm_zone(|key| config.get(key)).unwrap_or_else(host_zone);
    (flink_zone != used).then(|| {
        WarningKind::NoEffect.warning(format_args!(
            "the query depends on the session time zone, which is {used}, whereas Flink would use {flink_zone} on \
             this host. Set '{TIME_ZONE}' to '{used}' or '{flink_zone}'"
        ))
    })
}
