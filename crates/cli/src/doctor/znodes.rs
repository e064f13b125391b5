//! The judgement on the cluster's znodes: pure.

use super::facts::{Facts, ZnodeFacts};
use super::finding::Finding;

/// Of many, so many are named.
const NAMED: usize = 5;

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let ZnodeFacts { root, there, count, more, large, wide, open, readable_secrets, refused, unread } =
        &facts.znodes;
    let mut findings = Vec::new();
    if !refused.is_empty() {
        let seen = format!("this login may not read {}", list(refused.iter().cloned()));
        let why = "JobManagers and TaskManagers with the same login cannot work: nobody leads";
        let change = "high-availability.zookeeper.client.digest, as it was when the cluster was made; or streamkeeper zk setAcl -R";
        findings.push(Finding::error("acl", seen, why, change));
    }
    if !matches!(facts.session, Some(Ok(_))) || (!there && !refused.is_empty()) {
        return findings;
    }
    if !there {
        let why = "no JobManager has been here, the cluster is elsewhere, or ZooKeeper has come back without its data";
        let change = "high-availability.zookeeper.path.root and high-availability.cluster-id, as the JobManagers have them";
        return vec![Finding::warn("znodes", format!("{root} is not there"), why, change)];
    }
    findings.push(Finding::ok(
        "znodes",
        format!("{count}{} below {root}", if *more { " looked at, and more there are," } else { "" }),
    ));
    if let Some(reason) = unread {
        let why = "not everything was looked at";
        findings.push(Finding::warn("znodes", reason.clone(), why, "ask again when the servers answer"));
    }
    if !large.is_empty() {
        let named = large.iter().map(|(path, bytes)| format!("{path} ({} KiB)", bytes >> 10));
        let why = "documents over 256 KiB are refused, and ZooKeeper itself ends at 1 MiB; who reads such a one waits for it";
        let change = "shorter scripts, fewer retained checkpoints, smaller configuration documents";
        findings.push(Finding::warn("size", format!("over 64 KiB: {}", list(named)), why, change));
    }
    if !wide.is_empty() {
        let named = wide.iter().map(|(path, children)| format!("{path} ({children})"));
        let why = "the answer to a list of them nears jute.maxbuffer, and ends connections beyond it";
        findings.push(Finding::warn(
            "size",
            format!("many children: {}", list(named)),
            why,
            "delete what nobody needs",
        ));
    }
    if !open.is_empty() {
        let seen = format!("anyone may write to {} of {count}: {}", open.len(), list(open.iter().cloned()));
        let why = "whoever reaches the port can cancel jobs, change queries and take the leader's place";
        let change = "high-availability.zookeeper.client.acl: creator, with a login, before the cluster's first start; or a firewall that \
                      lets only the cluster's hosts reach the servers' ports";
        findings.push(Finding::warn("acl", seen, why, change));
    } else {
        findings.push(Finding::ok("acl", "nothing that anyone may write to"));
    }
    if !readable_secrets.is_empty() {
        let seen = format!("anyone may read {}", list(readable_secrets.iter().cloned()));
        findings.push(Finding::error(
            "acl",
            seen,
            "secrets are not secret",
            "streamkeeper zk setAcl -R: only the cluster's own login",
        ));
    }
    findings
}

fn list(names: impl Iterator<Item = String>) -> String {
    let names: Vec<String> = names.collect();
    let more = names.len().saturating_sub(NAMED);
    let named = names.iter().take(NAMED).cloned().collect::<Vec<_>>().join(", ");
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
    fn what_is_large_or_open_is_named_and_bounded() {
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
        assert_eq!(refused, [(Severity::Error, "acl", "this login may not read /s".into())]);
    }
}
