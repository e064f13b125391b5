//! `doctor` checks of the cluster's znodes: sizes, child counts and ACLs. Performs no I/O.

use super::facts::{Facts, ZnodeFacts};
use super::finding::Finding;

/// Maximum number of znodes that a finding lists.
const MAX_LISTED: usize = 5;

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let ZnodeFacts { root, there, count, more, large, wide, open, readable_secrets, refused, unread } =
        &facts.znodes;
    let mut findings = Vec::new();
    if !refused.is_empty() {
        let seen = format!("these credentials cannot read {}", list(refused.iter().cloned()));
        let why =
            "JobManagers and TaskManagers with the same credentials cannot work, so no leader is elected";
        let change = "set high-availability.zookeeper.client.digest to the value with which the cluster was \
         created, or run streamkeeper zk setAcl -R";
        findings.push(Finding::error("acl", seen, why, change));
    }
    if !matches!(facts.session, Some(Ok(_))) || (!there && !refused.is_empty()) {
        return findings;
    }
    if !there {
        let why = "no JobManager has connected yet, the cluster uses another path or server, or ZooKeeper has \
         lost its data";
        let change = "set high-availability.zookeeper.path.root and high-availability.cluster-id to the values \
         that the JobManagers use";
        return vec![Finding::warn("znodes", format!("{root} does not exist"), why, change)];
    }
    findings.push(Finding::ok(
        "znodes",
        format!("{count}{} below {root}", if *more { " inspected (there are more)" } else { "" }),
    ));
    if let Some(reason) = unread {
        let why = "not all znodes were inspected";
        findings.push(Finding::warn(
            "znodes",
            reason.clone(),
            why,
            "run the check again when the servers respond",
        ));
    }
    if !large.is_empty() {
        let named = large.iter().map(|(path, bytes)| format!("{path} ({} KiB)", bytes >> 10));
        let why = "documents over 256 KiB are rejected, ZooKeeper's own limit is 1 MiB, and large znodes are \
         slow to read";
        let change = "use shorter scripts, fewer retained checkpoints, or smaller configuration documents";
        findings.push(Finding::warn("size", format!("over 64 KiB: {}", list(named)), why, change));
    }
    if !wide.is_empty() {
        let named = wide.iter().map(|(path, children)| format!("{path} ({children})"));
        let why =
            "the response that lists them approaches jute.maxbuffer, beyond which connections are closed";
        findings.push(Finding::warn(
            "size",
            format!("many children: {}", list(named)),
            why,
            "delete unneeded znodes",
        ));
    }
    if !open.is_empty() {
        let seen = format!("anyone may write to {} of {count}: {}", open.len(), list(open.iter().cloned()));
        let why = "anyone who can reach the port can cancel jobs, change queries and take over leadership";
        let change = "set high-availability.zookeeper.client.acl: creator, with credentials, before the cluster's \
         first start; or use a firewall that lets only the cluster's hosts reach the servers' ports";
        findings.push(Finding::warn("acl", seen, why, change));
    } else {
        findings.push(Finding::ok("acl", "no world-writable znodes"));
    }
    if !readable_secrets.is_empty() {
        let seen = format!("anyone may read {}", list(readable_secrets.iter().cloned()));
        findings.push(Finding::error(
            "acl",
            seen,
            "secrets are exposed",
            "restrict them to the cluster's own credentials with streamkeeper zk setAcl -R",
        ));
    }
    findings
}

fn list(names: impl Iterator<Item = String>) -> String {
    let names: Vec<String> = names.collect();
    let more = names.len().saturating_sub(MAX_LISTED);
    let named = names.iter().take(MAX_LISTED).cloned().collect::<Vec<_>>().join(", ");
    if more > 0 { format!("{named} and {more} more") } else { named }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::facts::SessionFacts;
    use super::super::finding::Severity;
    use super::*;

    fn judged(znodes: ZnodeFacts) -> Vec<(Severity, &'static str, String)> {
        let session = SessionFacts {
            asked: Duration::ZERO,
            granted: Duration::ZERO,
            reads: Vec::new(),
            writes: Ok(Vec::new()),
            clock: None,
        };
        let facts = Facts { znodes, session: Some(Ok(session)), ..Facts::new("1") };
        judge(&facts).into_iter().map(|finding| (finding.severity, finding.check, finding.seen)).collect()
    }

    #[test]
    fn large_or_open_znodes_are_listed_up_to_a_limit() {
        let there = ZnodeFacts { root: "/s".into(), there: true, count: 9, ..ZnodeFacts::default() };
        assert!(judged(there.clone()).iter().all(|(severity, ..)| *severity == Severity::Ok));
        let bad = ZnodeFacts {
            large: vec![("/s/a".into(), 70 << 10)],
            open: (0..9).map(|n| format!("/s/{n}")).collect(),
            readable_secrets: vec!["/s/secrets/x".into()],
            ..there
        };
        let told = judged(bad);
        let of = |check: &str| {
            told.iter()
                .filter(|(_, of, _)| *of == check)
                .map(|(s, _, seen)| (*s, seen.as_str()))
                .collect::<Vec<_>>()
        };
        assert_eq!(of("size"), [(Severity::Warn, "over 64 KiB: /s/a (70 KiB)")]);
        let acl = of("acl");
        assert!(acl[0].1.ends_with("/s/4 and 4 more"), "{acl:?}");
        assert_eq!(acl[1], (Severity::Error, "anyone may read /s/secrets/x"));
        assert_eq!(judged(ZnodeFacts::default())[0].0, Severity::Warn);
        let refused = judged(ZnodeFacts { refused: vec!["/s".into()], ..ZnodeFacts::default() });
        assert_eq!(refused, [(Severity::Error, "acl", "these credentials cannot read /s".into())]);
    }
}
