//! Turns the cluster's own firing alerts (root causes only) into `doctor` findings. Performs no I/O.

use streamkeeper_cluster_alerts::rules::{
    NO_LEADER, NO_STANDBY, Rule, ZOOKEEPER_DISK, ZOOKEEPER_LATENCY, ZOOKEEPER_QUORUM, ZOOKEEPER_REFUSES, rule,
};

use super::facts::{AlertFacts, Facts};
use super::finding::{Finding, Severity};

/// The rules whose conditions `doctor` also checks itself, in more detail.
const RULES_WITH_OWN_CHECK: [Rule; 6] =
    [NO_LEADER, NO_STANDBY, ZOOKEEPER_DISK, ZOOKEEPER_LATENCY, ZOOKEEPER_QUORUM, ZOOKEEPER_REFUSES];

pub(super) fn run_checks(facts: &Facts) -> Vec<Finding> {
    let Some(alerts) = facts.cluster.as_ref().ok().and_then(|cluster| cluster.alerts.as_ref()) else {
        return Vec::new();
    };
    let other_alerts =
        alerts.iter().filter(|alert| !RULES_WITH_OWN_CHECK.iter().any(|checked| checked.name == alert.rule));
    let finding = |alert: &AlertFacts| Finding {
        severity: if alert.is_error { Severity::Error } else { Severity::Warn },
        check: rule(&alert.rule).map_or("alert", |rule| rule.name),
        observation: alert.text.clone(),
        impact: alert.impact.clone(),
        remedy: alert.remedy.clone(),
    };
    let mut findings: Vec<Finding> = other_alerts.map(finding).collect();
    if findings.is_empty() {
        findings.push(Finding::ok("jobs", "no alerts for jobs or TaskManagers"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::super::facts::ClusterFacts;
    use super::*;

    #[test]
    fn alerts_become_findings_unless_another_check_covers_them() {
        let findings_for = |alerts: Option<Vec<AlertFacts>>| {
            let cluster = Ok(ClusterFacts { alerts, ..ClusterFacts::default() });
            run_checks(&Facts { cluster, ..Facts::new("1") })
        };
        let alert = |rule: &str| AlertFacts { rule: rule.into(), is_error: true, ..AlertFacts::default() };
        assert!(findings_for(None).is_empty(), "the alerts could not be fetched");
        assert_eq!(findings_for(Some(vec![alert("no-standby")]))[0].severity, Severity::Ok);
        let findings =
            findings_for(Some(vec![alert("task-hangs"), alert("certificate"), alert("of a later version")]));
        let checks: Vec<_> = findings.iter().map(|finding| (finding.severity, finding.check)).collect();
        assert_eq!(checks, ["task-hangs", "certificate", "alert"].map(|check| (Severity::Error, check)));
    }
}
