//! `doctor` checks of a ZooKeeper ensemble's quorum, membership and replication lag. Performs no I/O.

use std::collections::BTreeSet;

use streamkeeper_cluster::alerts::rules::ZOOKEEPER_QUORUM;

use super::facts::{Facts, ServerFacts};
use super::finding::{Finding, counted};

/// The tolerated lag, in transactions. This many may be committed while the servers are queried one after
/// another.
const MAX_LAG: i64 = 1_000;

/// The response of a server that has no leader.
const NOT_SERVING: &str = "not currently serving requests";

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let mut findings: Vec<Finding> = facts.servers.iter().filter_map(looks).collect();
    let members: Vec<&ServerFacts> = facts
        .servers
        .iter()
        .filter(|server| server.mode().is_some_and(|mode| mode != "standalone"))
        .collect();
    if members.is_empty() {
        return findings;
    }
    findings.extend(quorum(facts, &members));
    findings.extend(agreement(&members));
    findings.extend(lag(&members));
    findings
}

/// Reports a member that has no leader.
fn looks(server: &ServerFacts) -> Option<Finding> {
    server.word("srvr").filter(|answer| answer.contains(NOT_SERVING))?;
    let seen = format!("{}: running, but looking for a leader and not serving requests", server.address);
    let why = "too few of the other servers are running, or it cannot reach them";
    let change = "start the other servers, and check in this server's log that it reaches their quorum and \
     election ports";
    Some(Finding::warn("quorum", seen, why, change))
}

/// Reports how many more failures the quorum tolerates. Unlisted servers were not queried and may be running.
fn quorum(facts: &Facts, members: &[&ServerFacts]) -> Option<Finding> {
    let voters = facts.ensemble.iter().filter(|member| !member.observer).count();
    if voters < 3 || facts.servers.len() < facts.ensemble.len() {
        return None;
    }
    let serving =
        members.iter().filter(|server| matches!(server.mode(), Some("leader" | "follower"))).count();
    let may_fail = serving.saturating_sub(voters / 2 + 1);
    let verb = if serving == 1 { "is" } else { "are" };
    let seen = format!("{serving} of {voters} voting servers {verb} serving");
    Some(match may_fail {
        0 => Finding::error("quorum", seen, ZOOKEEPER_QUORUM.means, ZOOKEEPER_QUORUM.change),
        more => Finding::ok("quorum", format!("{seen}; {more} may fail")),
    })
}

/// A server's view of the membership: ids and observer flags. Addresses are omitted because their spelling
/// may differ between servers.
fn membership(server: &ServerFacts) -> Option<BTreeSet<(&str, bool)>> {
    let lines = server.word("conf")?.lines().filter_map(|line| line.strip_prefix("server.")?.split_once('='));
    let members: BTreeSet<(&str, bool)> = lines.map(|(id, spec)| (id, spec.contains(":observer"))).collect();
    (!members.is_empty()).then_some(members)
}

/// Checks that the members agree on the membership and the leader.
fn agreement(members: &[&ServerFacts]) -> Option<Finding> {
    let leaders: Vec<&str> = members
        .iter()
        .filter(|server| server.mode() == Some("leader"))
        .map(|server| &*server.address)
        .collect();
    if leaders.len() > 1 {
        let seen = format!("{} are all leaders", leaders.join(" and "));
        let why = "these are separate ensembles: clients of different servers see different clusters";
        return Some(Finding::error(
            "members",
            seen,
            why,
            "use the same server.N lines in the zoo.cfg of all servers",
        ));
    }
    let told = || members.iter().filter_map(|server| Some((*server, membership(server)?)));
    let (first, expected) = told().next()?;
    let other = told().find(|(_, members)| *members != expected);
    Some(match other {
        None => {
            Finding::ok("members", format!("all servers list the same {}", counted(expected.len(), "member")))
        }
        Some((other, members)) => {
            let ids = |members: &BTreeSet<(&str, bool)>| {
                members.iter().map(|(id, _)| *id).collect::<Vec<_>>().join(", ")
            };
            let seen = format!(
                "{} lists the servers {}, and {} lists {}: the members or their voting rights differ",
                first.address,
                ids(&expected),
                other.address,
                ids(&members)
            );
            let why = "they count votes differently, and may elect two leaders";
            Finding::error("members", seen, why, "use the same server.N lines in the zoo.cfg of all servers")
        }
    })
}

fn zxid(server: &ServerFacts) -> Option<i64> {
    let text = server.word("srvr")?.lines().find_map(|line| line.strip_prefix("Zxid: 0x"))?;
    i64::from_str_radix(text.trim(), 16).ok()
}

/// Reports a lagging member. A zxid's upper half is the leader's epoch, and its lower half is a counter.
fn lag(members: &[&ServerFacts]) -> Option<Finding> {
    let of: Vec<(&str, i64)> =
        members.iter().filter_map(|server| Some((&*server.address, zxid(server)?))).collect();
    let newest = of.iter().map(|(_, zxid)| *zxid).max().filter(|_| of.len() > 1)?;
    let behind = |zxid: i64| match zxid >> 32 == newest >> 32 {
        true => newest - zxid,
        false => newest & 0xffff_ffff,
    };
    let (address, most) =
        of.iter().map(|(address, zxid)| (*address, behind(*zxid))).max_by_key(|(_, lag)| *lag)?;
    Some(if most > MAX_LAG {
        let seen = format!("{address} is {most} transactions behind");
        let why = "its clients read stale data, and if another server fails, writes wait for it";
        Finding::warn("lag", seen, why, "check its disk (fsync), network and memory")
    } else {
        Finding::ok("lag", format!("no member is more than {} behind", counted(most, "transaction")))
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
        let words = [("srvr", Some(srvr)), ("conf", Some(CONF.to_owned()))];
        ServerFacts { address: address.into(), words: words.into(), ..ServerFacts::default() }
    }

    fn three() -> Facts {
        let members = [("a:1", "follower"), ("b:1", "leader"), ("c:1", "follower")];
        Facts {
            servers: members.map(|(address, mode)| member(address, mode, 0x2_0000_1000)).into(),
            ensemble: ["1", "2", "3"].map(|id| EnsembleMember { id: id.into(), observer: false }).into(),
            ..Facts::new("1")
        }
    }

    fn found(facts: &Facts) -> Vec<(&'static str, Severity)> {
        judge(facts).into_iter().map(|finding| (finding.check, finding.severity)).collect()
    }

    #[test]
    fn consistent_ensemble_is_healthy_and_standalone_server_is_skipped() {
        assert_eq!(found(&three()), ["quorum", "members", "lag"].map(|check| (check, Severity::Ok)));
        let alone = Facts { servers: vec![member("a:1", "standalone", 1)], ..Facts::new("1") };
        assert!(found(&alone).is_empty());
    }

    #[test]
    fn one_unreachable_member_leaves_no_fault_tolerance() {
        let mut facts = three();
        facts.servers[0].words.insert("srvr", Some(format!("This ZooKeeper instance is {NOT_SERVING}\n")));
        assert_eq!(found(&facts)[..2], [("quorum", Severity::Warn), ("quorum", Severity::Error)]);
        facts.servers[0].words.clear();
        assert_eq!(found(&facts)[0], ("quorum", Severity::Error));
        // An unlisted server is not queried, so it does not count as down.
        facts.servers.remove(0);
        assert_eq!(found(&facts)[0], ("members", Severity::Ok));
    }

    #[test]
    fn disagreeing_members_are_reported() {
        let mut facts = three();
        let other = CONF.replace("server.3=c:1:2:participant\n", "");
        facts.servers[2].words.insert("conf", Some(other));
        assert_eq!(found(&facts)[1], ("members", Severity::Error));
        let mut facts = three();
        facts.servers[0] = member("a:1", "leader", 0x2_0000_1000);
        assert_eq!(found(&facts)[1], ("members", Severity::Error));
    }

    #[test]
    fn lagging_member_is_reported() {
        for (zxid, severity) in
            [(0x2_0000_0ff0, Severity::Ok), (0x2_0000_0001, Severity::Warn), (0x1_0000_2000, Severity::Warn)]
        {
            let mut facts = three();
            facts.servers[2] = member("c:1", "follower", zxid);
            assert_eq!(found(&facts)[2], ("lag", severity), "{zxid:x}");
        }
    }
}
