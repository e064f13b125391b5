//! Alert conditions for ZooKeeper servers: whether the quorum can tolerate another failure, and fsync
//! latency. Only what the servers report through four-letter words is evaluated.

use std::collections::BTreeMap;
use std::time::Duration;

use streamkeeper_zookeeper::{Options, four_letter_word};

use streamkeeper_cluster_alerts::core::AlertCondition;
use streamkeeper_cluster_alerts::rules::{ZOOKEEPER_DISK, ZOOKEEPER_QUORUM};
use streamkeeper_cluster_alerts::settings::Settings;

/// Timeout of a four-letter-word request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of servers that are queried.
const MAX_SERVERS: usize = 16;

/// The status that one ZooKeeper server reported.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ServerSample {
    pub(super) address: String,
    /// Whether the server is serving clients.
    pub(super) is_serving: bool,
    /// The number of log fsyncs since the server started, and their total milliseconds.
    pub(super) fsync_totals: Option<(f64, f64)>,
}

/// Queries all servers that a session may connect to. Blocks.
pub(super) fn sample_servers(options: &Options) -> Vec<ServerSample> {
    options.addresses(MAX_SERVERS).into_iter().map(|address| sample_server(address, options)).collect()
}

fn sample_server(address: String, options: &Options) -> ServerSample {
    let send = |word| four_letter_word(&address, word, REQUEST_TIMEOUT, options.security.tls.as_ref());

    let is_serving = match send("srvr") {
        // A server responds even if the command is disabled. An empty response means that only a proxy was
        // reached.
        Ok(response) => !response.is_empty() && !response.contains("not currently serving"),
        Err(_) => false,
    };

    let metrics = send("mntr").ok();
    let metric = |key: &str| {
        let line = metrics.as_ref()?.lines().find_map(|line| line.strip_prefix(key));
        line?.trim().parse().ok()
    };
    let fsync_totals =
        if is_serving { metric("zk_cnt_fsynctime\t").zip(metric("zk_sum_fsynctime\t")) } else { None };
    ServerSample { address, is_serving, fsync_totals }
}

/// The current and the previous sample of each ZooKeeper server.
#[derive(Debug, Default)]
pub(super) struct EnsembleMonitor {
    current: Vec<ServerSample>,
    previous: Vec<ServerSample>,
    /// The mean fsync time between the last two samples, by address.
    mean_fsync_ms: BTreeMap<String, f64>,
}

impl EnsembleMonitor {
    /// Records new samples.
    pub(super) fn record(&mut self, samples: Vec<ServerSample>) {
        self.previous = std::mem::replace(&mut self.current, samples);
        for server in &self.current {
            let earlier = self.previous.iter().find(|earlier| earlier.address == server.address);
            let (Some((count, sum)), Some((count_before, sum_before))) =
                (server.fsync_totals, earlier.and_then(|earlier| earlier.fsync_totals))
            else {
                self.mean_fsync_ms.remove(&server.address);
                continue;
            };
            // The server may have restarted, which resets its counters.
            let mean =
                if count > count_before { (sum - sum_before).max(0.0) / (count - count_before) } else { 0.0 };
            self.mean_fsync_ms.insert(server.address.clone(), mean);
        }
    }

    pub(super) fn evaluate(&self, settings: &Settings) -> Vec<AlertCondition> {
        let mut conditions = Vec::new();
        // Count a server as down only after two missed responses, because a single one may be transient.
        let is_down = |server: &&ServerSample| {
            let earlier = self.previous.iter().find(|earlier| earlier.address == server.address);
            !server.is_serving && earlier.is_some_and(|earlier| !earlier.is_serving)
        };
        let serving = self.current.len() - self.current.iter().filter(is_down).count();

        // Skip ensembles of fewer than three servers, which can never tolerate a failure.
        if self.current.len() >= 3 && serving <= self.current.len() / 2 + 1 {
            let down: Vec<&str> =
                self.current.iter().filter(is_down).map(|server| &*server.address).collect();
            let text = format!(
                "{serving} of {} ZooKeeper servers are serving; down: {}",
                self.current.len(),
                down.join(", ")
            );
            conditions.push(AlertCondition::of_cluster(&ZOOKEEPER_QUORUM, text));
        }

        let slow =
            self.mean_fsync_ms.iter().filter(|(_, ms)| **ms >= settings.threshold(&ZOOKEEPER_DISK).max(1.0));
        conditions.extend(slow.map(|(address, ms)| {
            let text =
                format!("ZooKeeper server {address}: an fsync of its transaction log takes {ms:.0} ms");
            AlertCondition::new(&ZOOKEEPER_DISK, address, Some(text))
        }));
        conditions
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(address: &str, is_serving: bool, fsync_totals: (f64, f64)) -> ServerSample {
        ServerSample { address: address.into(), is_serving, fsync_totals: is_serving.then_some(fsync_totals) }
    }

    fn matching_rules(servers: &EnsembleMonitor) -> Vec<(&'static str, String)> {
        let conditions = servers.evaluate(&Settings::default());
        conditions.into_iter().map(|condition| (condition.rule.name, condition.subject)).collect()
    }

    #[test]
    fn quorum_at_risk_and_slow_fsync_raise_alerts() {
        let mut servers = EnsembleMonitor::default();
        let three = |gone: bool, sum| {
            vec![
                server("a", true, (10.0, sum)),
                server("b", true, (5.0, 5.0)),
                server("c", !gone, (5.0, 5.0)),
            ]
        };

        servers.record(three(false, 5_000.0));
        assert!(
            matching_rules(&servers).is_empty(),
            "the first sample has no baseline, so it should raise no alert"
        );

        let mut slow = three(true, 5_000.0);
        slow[0].fsync_totals = Some((20.0, 7_000.0));
        servers.record(slow.clone());
        assert_eq!(matching_rules(&servers), [("zookeeper-disk", "a".into())]);

        slow[0].fsync_totals = Some((30.0, 9_000.0));
        servers.record(slow);
        assert_eq!(
            matching_rules(&servers),
            [("zookeeper-quorum", String::new()), ("zookeeper-disk", "a".into())]
        );

        servers.record(vec![server("a", true, (1.0, 1.0))]);
        assert!(matching_rules(&servers).is_empty());
    }
}
