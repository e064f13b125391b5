//! The judgement on the ZooKeeper servers: pure.

use std::collections::BTreeSet;
use std::time::Duration;

use streamkeeper_cluster::alerts::rules::{ZOOKEEPER_DISK, ZOOKEEPER_LATENCY};

use super::facts::{Facts, ServerFacts, SessionFacts};
use super::finding::Finding;
use super::zookeeper_facts::middle_and_worst;
use crate::zookeeper_probe::negotiated;

/// Persistent watches are there since then.
const OLDEST: (u32, u32) = (3, 6);

/// Writes take longer than this on disks that are shared or slow, in milliseconds.
const SLOW_WRITE_MS: f64 = 20.0;

/// Sessions end when writes take this long, in milliseconds.
const LONG_WRITE_MS: f64 = 1_000.0;

/// A sync of the log that takes longer is slow, in milliseconds.
const SLOW_FSYNC_MS: f64 = 20.0;

/// Clocks that differ by more mislead whoever reads logs and events, in milliseconds.
const CLOCK_MS: i64 = 1_000;

/// The most that a server takes in `dataLogDir` before somebody should look, in bytes.
const MUCH_LOG: f64 = (10u64 << 30) as f64;

pub(super) fn judge(facts: &Facts) -> Vec<Finding> {
    let mut findings = reach(facts);
    for server in facts.servers.iter().filter(|server| server.unreachable.is_none()) {
        findings.push(version(server));
        findings.extend(words(server));
        findings.extend(fsync(server));
        findings.push(purge(server));
    }
    let versions: BTreeSet<&str> = facts.servers.iter().filter_map(ServerFacts::version).collect();
    if versions.len() > 1 {
        let seen = format!(
            "the servers have different versions: {}",
            versions.into_iter().collect::<Vec<_>>().join(", ")
        );
        let why = "that is meant for the time of an upgrade only";
        findings.push(Finding::warn("version", seen, why, "bring all servers to the newest of them"));
    }
    findings.extend(ensemble(facts));
    match &facts.session {
        Some(Ok(session)) => findings.extend(self::session(facts, session)),
        Some(Err(reason)) => findings.push(Finding::error(
            "session",
            reason.clone(),
            "without a session there is no cluster",
            "see the servers' logs",
        )),
        None => {}
    }
    findings
}

fn reach(facts: &Facts) -> Vec<Finding> {
    let (all, gone) = (facts.servers.len(), facts.servers.iter().filter(|s| s.unreachable.is_some()).count());
    let mut findings = Vec::new();
    for server in &facts.servers {
        match &server.unreachable {
            None => {
                let mode = server.mode().unwrap_or("it does not say its mode");
                findings.push(Finding::ok("reach", format!("{}: {mode}", server.address)));
            }
            Some(reason) => {
                let seen = format!("{}: {reason}", server.address);
                let change = "start the server, or take it out of high-availability.zookeeper.quorum";
                findings.push(if gone * 2 >= all {
                    Finding::error(
                        "reach",
                        seen,
                        "without a majority of its servers nothing can be written",
                        change,
                    )
                } else {
                    Finding::warn("reach", seen, "one more that fails may be one too many", change)
                });
            }
        }
    }
    if all == 0 {
        findings.push(Finding::error(
            "reach",
            "no server is named",
            "there is nothing to look at",
            "name servers with --zookeeper",
        ));
    }
    findings
}

/// Major and minor number.
fn numbers(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.split('.').map(str::parse);
    Some((parts.next()?.ok()?, parts.next()?.ok()?))
}

fn version(server: &ServerFacts) -> Finding {
    let Some(version) = server.version() else {
        return Finding::ok(
            "version",
            format!("{}: not known, since srvr and mntr are not answered", server.address),
        );
    };
    let seen = format!("{}: ZooKeeper {version}", server.address);
    match numbers(version) {
        Some(numbers) if numbers < OLDEST => {
            let why = "persistent watches, which came with 3.6, are replaced by many one-shot ones: more requests, and slower news";
            Finding::error("version", seen, why, "upgrade the server to 3.6 or later")
        }
        _ => Finding::ok("version", seen),
    }
}

fn words(server: &ServerFacts) -> Option<Finding> {
    let silent: Vec<&str> =
        server.words.iter().filter(|(_, answer)| answer.is_none()).map(|(word, _)| *word).collect();
    (!silent.is_empty()).then(|| {
        let seen = format!("{}: {} not answered", server.address, silent.join(", "));
        let why = "what they would tell (mode, latencies, limits) was not looked at";
        Finding::warn(
            "words",
            seen,
            why,
            "4lw.commands.whitelist=srvr,mntr,conf,ruok in zoo.cfg, if the port is not open to the world",
        )
    })
}

fn fsync(server: &ServerFacts) -> Option<Finding> {
    let (mean, worst) = (server.number("avg_fsynctime")?, server.number("max_fsynctime").unwrap_or(0.0));
    let seen = format!(
        "{}: a sync of the log takes {mean:.1} ms on average, {worst:.0} ms at worst",
        server.address
    );
    let (why, change) = (ZOOKEEPER_DISK.means, ZOOKEEPER_DISK.change);
    Some(if mean > SLOW_FSYNC_MS {
        Finding::warn("fsync", seen, why, change)
    } else {
        Finding::ok("fsync", seen)
    })
}

fn purge(server: &ServerFacts) -> Finding {
    let logs = server.number("dataLogSize").unwrap_or(0.0);
    let change = "autopurge.purgeInterval=1 and autopurge.snapRetainCount=3 in zoo.cfg";
    let why = "snapshots and logs are kept for ever, until the disk is full: then nothing can be written";
    match server.purge_interval {
        Some(0) => {
            Finding::warn("purge", format!("{}: autopurge.purgeInterval is 0", server.address), why, change)
        }
        Some(hours) => Finding::ok("purge", format!("{}: every {hours} hours", server.address)),
        None if logs > MUCH_LOG => Finding::warn(
            "purge",
            format!("{}: {:.1} GiB of logs", server.address, logs / f64::from(1 << 30)),
            why,
            change,
        ),
        None => Finding::ok(
            "purge",
            format!(
                "{}: not known, since the admin server does not answer; {:.0} MiB of logs",
                server.address,
                logs / f64::from(1 << 20)
            ),
        ),
    }
}

fn ensemble(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let known = facts.ensemble.iter().filter(|member| !member.observer).count();
    let voters = if known > 0 { known } else { facts.servers.len() };
    let standalone = facts.servers.iter().any(|server| server.mode() == Some("standalone"));
    if standalone && facts.servers.len() > 1 {
        let seen = format!("{} servers are named, and at least one runs by itself", facts.servers.len());
        let why = "each has data of its own: who connects to another one finds another cluster, and two JobManagers lead";
        findings.push(Finding::error(
            "ensemble",
            seen,
            why,
            "name one server, or make them an ensemble (server.N in zoo.cfg)",
        ));
    } else if standalone || voters == 1 {
        let seen = "1 server".to_owned();
        findings.push(if facts.job_managers.len() > 1 {
            let why = "several JobManagers stand by for each other, and nobody for ZooKeeper: while it is away, checkpoints wait";
            Finding::warn("ensemble", seen, why, "three servers on three hosts")
        } else {
            Finding::ok("ensemble", seen)
        });
    } else if voters > 1 && voters % 2 == 0 {
        let seen = format!("{voters} servers vote");
        let why =
            "it survives no more failures than with one server less, and every write waits for one more";
        findings.push(Finding::warn(
            "ensemble",
            seen,
            why,
            format!("{} servers, or make one an observer", voters + 1),
        ));
    } else if voters > 1 {
        findings.push(Finding::ok("ensemble", format!("{voters} servers vote")));
    }
    if known > 0 && facts.ensemble.len() > facts.servers.len() {
        let seen =
            format!("the ensemble has {} servers, {} are named", facts.ensemble.len(), facts.servers.len());
        let why = "when those that are named are gone, the others are not asked";
        findings.push(Finding::warn(
            "ensemble",
            seen,
            why,
            "name all of them in high-availability.zookeeper.quorum",
        ));
    }
    findings
}

fn session(facts: &Facts, session: &SessionFacts) -> Vec<Finding> {
    let mut findings = vec![timeout(facts, session)];
    let (read, _) = middle_and_worst(&session.reads);
    match &session.writes {
        Ok(writes) => {
            let (write, worst) = middle_and_worst(writes);
            let seen = format!("a write takes {write:.1} ms ({worst:.1} ms at worst), a read {read:.1} ms");
            let change = ZOOKEEPER_LATENCY.change;
            findings.push(if write > LONG_WRITE_MS {
                Finding::error("latency", seen, "sessions will expire, and leaders change", change)
            } else if write > SLOW_WRITE_MS {
                Finding::warn("latency", seen, ZOOKEEPER_LATENCY.means, change)
            } else {
                Finding::ok("latency", seen)
            });
        }
        Err(reason) => {
            let why = "a JobManager with the same rights cannot work";
            findings.push(Finding::error(
                "latency",
                format!("nothing can be written: {reason}"),
                why,
                "see the ACLs and quotas there, and whether the server has room",
            ));
        }
    }
    if let Some((off, within)) = session.clock {
        let way = if off < 0 { "behind" } else { "ahead of" };
        let seen = format!("the server's clock is {} ms {way} this machine's (± {within} ms)", off.abs());
        findings.push(if off.abs() - within > CLOCK_MS {
            Finding::warn(
                "clock",
                seen,
                "times of logs, events and checkpoints cannot be compared",
                "keep all clocks by NTP",
            )
        } else {
            Finding::ok("clock", seen)
        });
    }
    findings
}

fn timeout(facts: &Facts, session: &SessionFacts) -> Finding {
    let ms = |duration: Duration| duration.as_millis();
    let (asked, granted) = (ms(session.asked), ms(session.granted));
    let tick = facts.servers.iter().find_map(|server| server.number("tickTime"));
    let seen = match tick {
        Some(tick) => format!("{granted} ms granted of {asked} ms; tickTime {tick} ms"),
        None => format!("{granted} ms granted of {asked} ms"),
    };
    if asked != granted {
        let why = if granted < asked {
            "sessions end sooner than configured: a short outage then costs a change of leader"
        } else {
            "a host that is cut off is noticed later than configured"
        };
        let limits = tick.map_or(String::new(), |tick| {
            let tick = Duration::from_secs_f64(tick / 1000.0);
            format!(
                " (it grants 2 to 20 ticks unless told otherwise: {} to {} ms)",
                ms(negotiated(Duration::ZERO, tick)),
                ms(negotiated(Duration::MAX, tick))
            )
        });
        let change = format!(
            "minSessionTimeout and maxSessionTimeout of the servers{limits}, or high-availability.zookeeper.client.session-timeout"
        );
        return Finding::warn("session", seen, why, change);
    }
    let short = tick.is_some_and(|tick| granted as f64 <= 2.0 * tick);
    if short {
        let why = "at two ticks or less, one late ping ends a session";
        return Finding::warn(
            "session",
            seen,
            why,
            "a longer high-availability.zookeeper.client.session-timeout, or a shorter tickTime",
        );
    }
    Finding::ok("session", seen)
}

#[cfg(test)]
mod tests {
    use super::super::facts::{JobManagerFacts, Member};
    use super::super::finding::Severity;
    use super::*;

    fn server(mntr: &str, conf: &str) -> ServerFacts {
        let words = [("srvr", None), ("mntr", Some(mntr.to_owned())), ("conf", Some(conf.to_owned()))];
        ServerFacts {
            address: "a:1".into(),
            words: words.into(),
            purge_interval: Some(1),
            ..ServerFacts::default()
        }
    }

    const GOOD: &str = "zk_version\t3.8.0-x\nzk_server_state\tfollower\nzk_avg_fsynctime\t2.0\n";

    fn facts(servers: Vec<ServerFacts>) -> Facts {
        let session = SessionFacts {
            asked: Duration::from_secs(10),
            granted: Duration::from_secs(10),
            reads: vec![1.0],
            writes: Ok(vec![2.0, 3.0]),
            clock: Some((-20, 5)),
        };
        Facts { servers, session: Some(Ok(session)), ..Facts::new("1") }
    }

    fn worst(facts: &Facts, check: &str) -> Option<(Severity, String)> {
        let of = judge(facts).into_iter().filter(|finding| finding.check == check);
        of.max_by_key(|finding| finding.severity).map(|finding| (finding.severity, finding.seen))
    }

    fn severity(facts: &Facts, check: &str) -> Severity {
        worst(facts, check).unwrap_or_else(|| panic!("no {check}")).0
    }

    #[test]
    fn three_good_servers_are_good() {
        let all = facts((0..3).map(|_| server(GOOD, "tickTime=2000")).collect());
        for check in ["reach", "version", "fsync", "purge", "ensemble", "session", "latency", "clock"] {
            assert_eq!(severity(&all, check), Severity::Ok, "{check}");
        }
        assert_eq!(severity(&all, "words"), Severity::Warn, "srvr is not answered");
    }

    #[test]
    fn ensembles_are_odd_whole_and_not_several() {
        let of = |count: usize| facts((0..count).map(|_| server(GOOD, "")).collect());
        assert_eq!(severity(&of(4), "ensemble"), Severity::Warn);
        let mut named = of(3);
        named.ensemble = (1..=5).map(|id| Member { id: id.to_string(), observer: id > 3 }).collect();
        assert!(worst(&named, "ensemble").is_some_and(|(_, seen)| seen.contains("5 servers, 3 are named")));
        let alone = |count| facts((0..count).map(|_| server("zk_server_state\tstandalone\n", "")).collect());
        let mut one = alone(1);
        assert_eq!(
            (severity(&alone(2), "ensemble"), severity(&one, "ensemble")),
            (Severity::Error, Severity::Ok)
        );
        one.job_managers = vec![JobManagerFacts::default(), JobManagerFacts::default()];
        assert_eq!(severity(&one, "ensemble"), Severity::Warn);
    }

    #[test]
    fn what_is_old_slow_or_gone_is_told() {
        let mut old = facts(vec![
            server("zk_version\t3.5.9\nzk_avg_fsynctime\t45\n", "tickTime=2000"),
            server(GOOD, ""),
        ]);
        old.servers[1].purge_interval = Some(0);
        assert_eq!(severity(&old, "version"), Severity::Error);
        assert_eq!((severity(&old, "fsync"), severity(&old, "purge")), (Severity::Warn, Severity::Warn));
        old.servers[1].unreachable = Some("refused".into());
        assert_eq!(severity(&old, "reach"), Severity::Error, "one of two is no majority");
        let mut three = facts((0..3).map(|_| server(GOOD, "")).collect());
        three.servers[0].unreachable = Some("refused".into());
        assert_eq!(severity(&three, "reach"), Severity::Warn);
    }

    #[test]
    fn sessions_writes_and_clocks() {
        let with = |change: fn(&mut SessionFacts)| {
            let mut facts = facts(vec![server(GOOD, "tickTime=5000")]);
            if let Some(Ok(session)) = &mut facts.session {
                change(session);
            }
            facts
        };
        assert_eq!(severity(&with(|_| ()), "session"), Severity::Warn, "two ticks");
        let cut = with(|session| session.granted = Duration::from_secs(4));
        assert!(judge(&cut).iter().any(|f| f.check == "session" && f.change.contains("10000 to 100000 ms")));
        assert_eq!(severity(&with(|session| session.writes = Ok(vec![30.0])), "latency"), Severity::Warn);
        assert_eq!(
            severity(&with(|session| session.writes = Err("NoAuth".into())), "latency"),
            Severity::Error
        );
        assert_eq!(severity(&with(|session| session.clock = Some((-1_500, 10))), "clock"), Severity::Warn);
        assert_eq!(severity(&with(|session| session.clock = Some((-1_500, 600))), "clock"), Severity::Ok);
    }
}
