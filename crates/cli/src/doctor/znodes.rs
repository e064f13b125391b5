//! `doctor` checks of the cluster's znodes: sizes, child counts and ACLs. Performs no I/O.

use super::facts::{Facts, ZnodeFacts};
use super::finding::Finding;

/// Maximum number of znodes that a finding lists.
const MAX_LISTED: usize = 5;

pub(super) fn run_checks(facts: &Facts) -> Vec<Finding> {
    let ZnodeFacts {
        root,
        root_exists: exists,
        count,
        is_truncated,
        large_znodes: large,
        with_many_children,
        world_writable,
        readable_secrets,
        unreadable,
        scan_error,
    } = &facts.znodes;
    let mut findings = Vec::new();
    if !unreadable.is_empty() {
        let observation =
            format!("these credentials cannot read {}", abbreviated_list(unreadable.iter().cloned()));
        let impact =
            "JobManagers and TaskManagers with the same credentials cannot work, so no leader is elected";
        let remedy = "set high-availability.zookeeper.client.digest to the value with which the cluster was \
         created, or run streamkeeper zk setAcl -R";
        findings.push(Finding::error("acl", observation, impact, remedy));
    }

    if !matches!(facts.session, Some(Ok(_))) || (!exists && !unreadable.is_empty()) {
        return findings;
    }
    if !exists {
        let impact = "no JobManager has connected yet, the cluster uses another path or server, or ZooKeeper has \
         lost its data";
        let remedy = "set high-availability.zookeeper.path.root and high-availability.cluster-id to the values \
         that the JobManagers use";
        return vec![Finding::warn("znodes", format!("{root} does not exist"), impact, remedy)];
    }

    findings.push(Finding::ok(
        "znodes",
        format!("{count}{} below {root}", if *is_truncated { " inspected (there are more)" } else { "" }),
    ));
    if let Some(reason) = scan_error {
        let impact = "not all znodes were inspected";
        findings.push(Finding::warn(
            "znodes",
            reason.clone(),
            impact,
            "run the check again when the servers respond",
        ));
    }

    if !large.is_empty() {
        let entries = large.iter().map(|(path, bytes)| format!("{path} ({} KiB)", bytes >> 10));
        let impact = "documents over 256 KiB are rejected, ZooKeeper's own limit is 1 MiB, and large znodes are \
         slow to read";
        let remedy = "use shorter scripts, fewer retained checkpoints, or smaller configuration documents";
        findings.push(Finding::warn(
            "size",
            format!("over 64 KiB: {}", abbreviated_list(entries)),
            impact,
            remedy,
        ));
    }
    if !with_many_children.is_empty() {
        let entries = with_many_children.iter().map(|(path, children)| format!("{path} ({children})"));
        let impact =
            "the response that lists them approaches jute.maxbuffer, beyond which connections are closed";
        findings.push(Finding::warn(
            "size",
            format!("many children: {}", abbreviated_list(entries)),
            impact,
            "delete unneeded znodes",
        ));
    }

    if !world_writable.is_empty() {
        let observation = format!(
            "anyone may write to {} of {count}: {}",
            world_writable.len(),
            abbreviated_list(world_writable.iter().cloned())
        );
        let impact = "anyone who can reach the port can cancel jobs, change queries and seize the leadership";
        let remedy = "set high-availability.zookeeper.client.acl: creator, with credentials, before the cluster's \
         first start; or use a firewall that lets only the cluster's hosts reach the servers' ports";
        findings.push(Finding::warn("acl", observation, impact, remedy));
    } else {
        findings.push(Finding::ok("acl", "no world-writable znodes"));
    }
    if !readable_secrets.is_empty() {
        let observation = format!("anyone may read {}", abbreviated_list(readable_secrets.iter().cloned()));
        findings.push(Finding::error(
            "acl",
            observation,
            "secrets are exposed",
            "restrict them to the cluster's own credentials with streamkeeper zk setAcl -R",
        ));
    }
    findings
}

fn abbreviated_list(names: impl Iterator<Item = String>) -> String {
    let names: Vec<String> = names.collect();
    let omitted = names.len().saturating_sub(MAX_LISTED);
    let entries = names.iter().take(MAX_LISTED).cloned().collect::<Vec<_>>().join(", ");
    if omitted > 0 { format!("{entries} and {omitted} more") } else { entries }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::facts::SessionFacts;
    use super::super::finding::Severity;
    use super::*;

    fn findings_for(znodes: ZnodeFacts) -> Vec<(Severity, &'static str, String)> {
        let session = SessionFacts {
            requested_timeout: Duration::ZERO,
            granted_timeout: Duration::ZERO,
            read_latencies_ms: Vec::new(),
            write_latencies_ms: Ok(Vec::new()),
            clock_skew_ms: None,
        };
        let facts = Facts { znodes, session: Some(Ok(session)), ..Facts::new("1") };
        run_checks(&facts)
            .into_iter()
            .map(|finding| (finding.severity, finding.check, finding.observation))
            .collect()
    }

    #[test]
    fn large_or_world_accessible_znodes_are_listed_up_to_a_limit() {
        let exists = ZnodeFacts { root: "/s".into(), root_exists: true, count: 9, ..ZnodeFacts::default() };
        assert!(findings_for(exists.clone()).iter().all(|(severity, ..)| *severity == Severity::Ok));

        let bad = ZnodeFacts {
            large_znodes: vec![("/s/a".into(), 70 << 10)],
            world_writable: (0..9).map(|n| format!("/s/{n}")).collect(),
            readable_secrets: vec!["/s/secrets/x".into()],
            ..exists
        };
        let findings = findings_for(bad);
        let for_check = |check: &str| {
            findings
                .iter()
                .filter(|(_, name, _)| *name == check)
                .map(|(s, _, observation)| (*s, observation.as_str()))
                .collect::<Vec<_>>()
        };

        assert_eq!(for_check("size"), [(Severity::Warn, "over 64 KiB: /s/a (70 KiB)")]);
        let acl = for_check("acl");
        assert!(acl[0].1.ends_with("/s/4 and 4 more"), "{acl:?}");
        assert_eq!(acl[1], (Severity::Error, "anyone may read /s/secrets/x"));

        assert_eq!(findings_for(ZnodeFacts::default())[0].0, Severity::Warn);
        let unreadable = findings_for(ZnodeFacts { unreadable: vec!["/s".into()], ..ZnodeFacts::default() });
        assert_eq!(unreadable, [(Severity::Error, "acl", "these credentials cannot read /s".into())]);
    }
}
