//! Flink's `metrics.reporter.NAME.*` keys, whose names the user chooses. Only the Prometheus reporter exists.

use super::Config;
use super::ports::parse_ports;

const PREFIX: &str = "metrics.reporter.";
const ENABLED_REPORTERS: &str = "metrics.reporters";
const DEFAULT_PORT: &str = "9249";

/// The name of the Prometheus reporter that this entry declares.
fn prometheus_reporter<'a>(key: &'a str, value: &str) -> Option<&'a str> {
    let (name, option) = key.strip_prefix(PREFIX)?.split_once('.')?;
    let class = value.trim().strip_prefix("org.apache.flink.metrics.prometheus.")?;
    let is_declaration = matches!(
        (option, class),
        ("factory.class", "PrometheusReporterFactory") | ("class", "PrometheusReporter")
    );
    is_declaration.then_some(name)
}

/// Whether an entry can be part of a Prometheus reporter's configuration.
pub(super) fn is_supported(key: &str, value: &str) -> bool {
    let option = key.strip_prefix(PREFIX).and_then(|rest| rest.split_once('.'));
    let is_port = option.is_some_and(|(_, option)| option == "port") && parse_ports(value).is_ok();
    is_port || key == ENABLED_REPORTERS || prometheus_reporter(key, value).is_some()
}

impl Config {
    /// The `port` value of each enabled Prometheus reporter.
    pub fn prometheus_ports(&self) -> Vec<&str> {
        let enabled = self.get(ENABLED_REPORTERS);
        let mut names: Vec<&str> =
            self.entries.iter().filter_map(|(key, value)| prometheus_reporter(key, value)).collect();
        names.dedup();
        names.retain(|name| enabled.is_none_or(|list| list.split([',', ' ']).any(|listed| listed == *name)));
        names.iter().map(|name| self.get(&format!("{PREFIX}{name}.port")).unwrap_or(DEFAULT_PORT)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_enabled_prometheus_reporters_have_ports() {
        let mut config = Config::default();
        for (key, value) in [
            (
                "metrics.reporter.a.factory.class",
                "org.apache.flink.metrics.prometheus.PrometheusReporterFactory",
            ),
            ("metrics.reporter.b.class", "org.apache.flink.metrics.prometheus.PrometheusReporter"),
            ("metrics.reporter.b.port", "9250-9260"),
        ] {
            assert_eq!(config.set(key, value), Ok(None));
        }
        let jmx =
            config.set("metrics.reporter.c.factory.class", "org.apache.flink.metrics.jmx.JMXReporterFactory");
        assert!(jmx.unwrap().is_some());
        assert_eq!(config.prometheus_ports(), ["9249", "9250-9260"]);

        config.set(ENABLED_REPORTERS, "b, c").unwrap();
        assert_eq!(config.prometheus_ports(), ["9250-9260"]);
    }
}
