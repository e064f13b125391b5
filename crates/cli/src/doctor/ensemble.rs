//! `doctor` checks of a ZooKeeper ensemble's quorum, membership and replication lag. Performs no I/O.

use std::collections::BTreeSet;

use streamkeeper_cluster_alerts::rules::ZOOKEEPER_QUORUM;

use super::facts::{Facts, ServerFacts};
use super::finding::Finding;
use crate::output::numbers::count_with_noun;

/// The tolerated lag, in transactions. It allows for transactions that commit while `doctor` queries the
/// servers one after another.
const MAX_ZXID_LAG: i64 = 1_000;

/// The response of a server that has no leader.
const NOT_SERVING: &str = "not currently serving requests";

pub(super) fn run_checks(facts: &Facts) -> Vec<Finding> {
    let mut findings: Vec<Finding> = facts.servers.iter().filter_map(check_has_leader).collect();
    let members: Vec<&ServerFacts> = facts
        .servers
        .iter()
        .filter(|server| server.mode().is_some_and(|mode| mode != "standalone"))
        .collect();
    if members.is_empty() {
        return findings;
    }
    findings.extend(check_quorum(facts, &members));
    findings.extend(check_agreement(&members));
    findings.extend(check_lag(&members));
    findings
}

/// Reports a member that has no leader.
fn check_has_leader(server: &ServerFacts) -> Option<Finding> {
    server.four_letter_response("srvr").filter(|response| response.contains(NOT_SERVING))?;
    let observation =
        format!("{}: running, but looking for a leader and not serving requests", server.address);
    let impact = "too few of the other servers are running, or it cannot reach them";
    let remedy = "start the other servers, and check in this server's log that it reaches their quorum and \
     election ports";
    Some(Finding::warn("quorum", observation, impact, remedy))
}

/// Reports how many more failures the quorum tolerates. Unlisted servers were not queried and may be running.
fn check_quorum(facts: &Facts, members: &[&ServerFacts]) -> Option<Finding> {
    let voters = facts.ensemble.iter().filter(|member| !member.observer).count();
    if voters < 3 || facts.servers.len() < facts.ensemble.len() {
        return None;
    }

    let serving =
        members.iter().filter(|server| matches!(server.mode(), Some("leader" | "follower"))).count();
    let tolerated_failures = serving.saturating_sub(voters / 2 + 1);
    let verb = if serving == 1 { "is" } else { "are" };
    let observation = format!("{serving} of {voters} voting servers {verb} serving");
    Some(match tolerated_failures {
        0 => Finding::error("quorum", observation, ZOOKEEPER_QUORUM.means, ZOOKEEPER_QUORUM.change),
        count => Finding::ok("quorum", format!("{observation}; {count} may fail")),
    })
}

/// A server's view of the membership: ids and observer flags. Addresses are omitted because their spelling
/// may differ between servers.
fn membership(server: &ServerFacts) -> Option<BTreeSet<(&str, bool)>> {
    let lines = server
        .four_letter_response("conf")?
        .lines()
        .filter_map(|line| line.strip_prefix("server.")?.split_once('='));
    let members: BTreeSet<(&str, bool)> = lines.map(|(id, spec)| (id, spec.contains(":observer"))).collect();
    (!members.is_empty()).then_some(members)
}

/// Checks that the members agree on the membership and the leader.
fn check_agreement(members: &[&ServerFacts]) -> Option<Finding> {
    let leaders: Vec<&str> = members
        .iter()
        .filter(|server| server.mode() == Some("leader"))
        .map(|server| &*server.address)
        .collect();
    if leaders.len() > 1 {
        let observation = format!("{} are all leaders", leaders.join(" and "));
        let impact = "these are separate ensembles: clients of different servers see different clusters";
        return Some(Finding::error(
            "members",
            observation,
            impact,
            "use the same server.N lines in the zoo.cfg of all servers",
        ));
    }

    let memberships = || members.iter().filter_map(|server| Some((*server, membership(server)?)));
    let (first, expected) = memberships().next()?;
    let other = memberships().find(|(_, members)| *members != expected);
    Some(match other {
        None => Finding::ok(
            "members",
            format!("all servers list the same {}", count_with_noun(expected.len(), "member")),
        ),
        Some((other, members)) => {
            let ids = |members: &BTreeSet<(&str, bool)>| {
                members.iter().map(|(id, _)| *id).collect::<Vec<_>>().join(", ")
            };
            let observation = format!(
                "{} lists the servers {}, and {} lists {}: the members or their voting rights differ",
                first.address,
                ids(&expected),
                other.address,
                ids(&members)
            );
            let impact = "they count votes differently, and may elect two leaders";
            Finding::error(
                "members",
                observation,
                impact,
                "use the same server.N lines in the zoo.cfg of all servers",
            )
        }
    })
}

fn zxid(server: &ServerFacts) -> Option<i64> {
    let text = server.four_letter_response("srvr")?.lines().find_map(|line| line.strip_prefix("Zxid: 0x"))?;
    i64::from_str_radix(text.trim(), 16).ok()
}

/// Reports a lagging member. A zxid's upper half is the leader's epoch, and its lower half is a counter.
fn check_lag(members: &[&ServerFacts]) -> Option<Finding> {
    let zxids: Vec<(&str, i64)> =
        members.iter().filter_map(|server| Some((&*server.address, zxid(server)?))).collect();
    if zxids.len() < 2 {
        return None;
    }

    let newest = zxids.iter().map(|(_, zxid)| *zxid).max()?;
    let lag_of = |zxid: i64| match zxid >> 32 == newest >> 32 {
        true => newest - zxid,
        false => newest & 0xffff_ffff,
    };

    let (address, max_lag) =
        zxids.iter().map(|(address, zxid)| (*address, lag_of(*zxid))).max_by_key(|(_, lag)| *lag)?;
    Some(if max_lag > MAX_ZXID_LAG {
        let observation = format!("{address} is {max_lag} transactions behind");
        let impact = "its clients read stale data, and if another server fails, writes wait for it";
        Finding::warn("lag", observation, impact, "check its disk (fsync), network and memory")
    } else {
        Finding::ok(
            "lag",
            format!("no member is more than {} behind", count_with_noun(max_lag, "transaction")),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::super::facts::EnsembleMember;
    use super::super::finding::Severity;
    use super::*;

    const CONF: &str = "serverId=1\nmembership: \nserver.1=a:1:2:participant\nserver.2=b:1:2:participant\nserver.3=c:1:2:participant\nversion=0";

    fn member(address: &str, mode: &str, zxid: i64) -> ServerFacts {
        let srvr = format!("Zookeeper version: 3.9.4-x, built\nZxid: 0x{zxid:x}\nMode: {mode}\n");
        let four_letter_responses = [("srvr", Some(srvr)), ("conf", Some(CONF.to_owned()))];
        ServerFacts {
            address: address.into(),
            four_letter_responses: four_letter_responses.into(),
            ..ServerFacts::default()
        }
    }

    fn three_member_ensemble() -> Facts {
        let members = [("a:1", "follower"), ("b:1", "leader"), ("c:1", "follower")];
        Facts {
            servers: members.map(|(address, mode)| member(address, mode, 0x2_0000_1000)).into(),
            ensemble: ["1", "2", "3"].map(|id| EnsembleMember { id: id.into(), observer: false }).into(),
            ..Facts::new("1")
        }
    }

    fn severities(facts: &Facts) -> Vec<(&'static str, Severity)> {
        run_checks(facts).into_iter().map(|finding| (finding.check, finding.severity)).collect()
    }

    #[test]
    fn consistent_ensemble_is_healthy_and_standalone_server_is_skipped() {
        assert_eq!(
            severities(&three_member_ensemble()),
            ["quorum", "members", "lag"].map(|check| (check, Severity::Ok))
        );
        let alone = Facts { servers: vec![member("a:1", "standalone", 1)], ..Facts::new("1") };
        assert!(severities(&alone).is_empty());
    }

    #[test]
    fn one_unreachable_member_leaves_no_fault_tolerance() {
        let mut facts = three_member_ensemble();
        facts.servers[0]
            .four_letter_responses
            .insert("srvr", Some(format!("This ZooKeeper instance is {NOT_SERVING}\n")));
        assert_eq!(severities(&facts)[..2], [("quorum", Severity::Warn), ("quorum", Severity::Error)]);
        facts.servers[0].four_letter_responses.clear();
        assert_eq!(severities(&facts)[0], ("quorum", Severity::Error));
        // An unlisted server is not queried, so it does not count as down.
        facts.servers.remove(0);
        assert_eq!(severities(&facts)[0], ("members", Severity::Ok));
    }

    #[test]
    fn disagreeing_members_are_reported() {
        let mut facts = three_member_ensemble();
        let other = CONF.replace("server.3=c:1:2:participant\n", "");
        facts.servers[2].four_letter_responses.insert("conf", Some(other));
        assert_eq!(severities(&facts)[1], ("members", Severity::Error));
        let mut facts = three_member_ensemble();
        facts.servers[0] = member("a:1", "leader", 0x2_0000_1000);
        assert_eq!(severities(&facts)[1], ("members", Severity::Error));
    }

    #[test]
    fn lagging_member_is_reported() {
        for (zxid, severity) in
            [(0x2_0000_0ff0, Severity::Ok), (0x2_0000_0001, Severity::Warn), (0x1_0000_2000, Severity::Warn)]
        {
            let mut facts = three_member_ensemble();
            facts.servers[2] = member("c:1", "follower", zxid);
            assert_eq!(severities(&facts)[2], ("lag", severity), "{zxid:x}");
        }
    }
}
