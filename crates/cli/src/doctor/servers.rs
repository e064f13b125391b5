//! `doctor` checks of individual ZooKeeper servers and of a test session. Performs no I/O.

use std::collections::BTreeSet;
use std::time::Duration;

use streamkeeper_cluster_alerts::rules::{ZOOKEEPER_DISK, ZOOKEEPER_LATENCY};

use super::facts::{Facts, ServerFacts, SessionFacts};
use super::finding::Finding;
use super::zookeeper_facts::median_and_max;
use crate::zookeeper_probe::negotiated;

/// The first ZooKeeper version with persistent watches.
const MIN_VERSION: (u32, u32) = (3, 6);

/// The write latency that indicates a shared or slow disk.
const SLOW_WRITE_MS: f64 = 20.0;

/// The write latency at which sessions start to expire.
const CRITICAL_WRITE_MS: f64 = 1_000.0;

/// An fsync of the transaction log that takes longer than this is reported as slow.
const SLOW_FSYNC_MS: f64 = 20.0;

/// The tolerated clock skew. A larger one makes logs and events misleading.
const MAX_CLOCK_SKEW_MS: i64 = 1_000;

/// The size of `dataLogDir` above which a warning is reported.
const MAX_LOG_DIR_BYTES: f64 = (10u64 << 30) as f64;

pub(super) fn run_checks(facts: &Facts) -> Vec<Finding> {
    let mut findings = check_reachability(facts);
    for server in facts.servers.iter().filter(|server| server.connect_error.is_none()) {
        findings.push(check_version(server));
        findings.extend(check_four_letter_words(server));
        findings.extend(check_fsync(server));
        findings.push(check_autopurge(server));
    }

    let versions: BTreeSet<&str> = facts.servers.iter().filter_map(ServerFacts::version).collect();
    if versions.len() > 1 {
        let observation = format!(
            "the servers have different versions: {}",
            versions.into_iter().collect::<Vec<_>>().join(", ")
        );
        let impact = "mixed versions are meant only for the duration of an upgrade";
        findings.push(Finding::warn(
            "version",
            observation,
            impact,
            "upgrade all servers to the newest of these versions",
        ));
    }

    findings.extend(check_ensemble_size(facts));
    match &facts.session {
        Some(Ok(session)) => findings.extend(check_session(facts, session)),
        Some(Err(reason)) => findings.push(Finding::error(
            "session",
            reason.clone(),
            "the cluster cannot work without a ZooKeeper session",
            "check the servers' logs",
        )),
        None => {}
    }
    findings
}

fn check_reachability(facts: &Facts) -> Vec<Finding> {
    let total = facts.servers.len();
    let unreachable = facts.servers.iter().filter(|s| s.connect_error.is_some()).count();
    let mut findings = Vec::new();
    for server in &facts.servers {
        match &server.connect_error {
            None => {
                let mode = server.mode().unwrap_or("mode not reported");
                findings.push(Finding::ok("reach", format!("{}: {mode}", server.address)));
            }
            Some(reason) => {
                let observation = format!("{}: {reason}", server.address);
                let remedy = "start the server, or remove it from high-availability.zookeeper.quorum";
                findings.push(if unreachable * 2 >= total {
                    Finding::error(
                        "reach",
                        observation,
                        "without a majority of its servers, ZooKeeper accepts no writes",
                        remedy,
                    )
                } else {
                    Finding::warn("reach", observation, "one more failure may cost the quorum", remedy)
                });
            }
        }
    }
    if total == 0 {
        findings.push(Finding::error(
            "reach",
            "no server is configured",
            "there is nothing to check",
            "specify servers with --zookeeper",
        ));
    }
    findings
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.split('.').map(str::parse);
    Some((parts.next()?.ok()?, parts.next()?.ok()?))
}

fn check_version(server: &ServerFacts) -> Finding {
    let Some(version) = server.version() else {
        return Finding::ok(
            "version",
            format!("{}: unknown, because the server does not respond to srvr and mntr", server.address),
        );
    };
    let observation = format!("{}: ZooKeeper {version}", server.address);
    match major_and_minor(version) {
        Some(numbers) if numbers < MIN_VERSION => {
            let impact = "persistent watches (added in 3.6) are replaced by many one-time watches: more requests, \
             and slower notifications";
            Finding::error("version", observation, impact, "upgrade the server to 3.6 or later")
        }
        _ => Finding::ok("version", observation),
    }
}

fn check_four_letter_words(server: &ServerFacts) -> Option<Finding> {
    let unanswered: Vec<&str> = server
        .four_letter_responses
        .iter()
        .filter(|(_, response)| response.is_none())
        .map(|(word, _)| *word)
        .collect();
    if unanswered.is_empty() {
        return None;
    }

    let observation = format!("{}: no response to {}", server.address, unanswered.join(", "));
    let impact = "the mode, latencies and limits that these commands report were not checked";
    Some(Finding::warn(
        "words",
        observation,
        impact,
        "set 4lw.commands.whitelist=srvr,mntr,conf,ruok in zoo.cfg, if the port is not publicly \
         reachable",
    ))
}

fn check_fsync(server: &ServerFacts) -> Option<Finding> {
    let mean = server.number("avg_fsynctime")?;
    let worst = server.number("max_fsynctime").unwrap_or(0.0);
    let observation = format!(
        "{}: an fsync of the transaction log takes {mean:.1} ms on average, {worst:.0} ms at worst",
        server.address
    );
    let impact = ZOOKEEPER_DISK.means;
    let remedy = ZOOKEEPER_DISK.change;
    Some(if mean > SLOW_FSYNC_MS {
        Finding::warn("fsync", observation, impact, remedy)
    } else {
        Finding::ok("fsync", observation)
    })
}

fn check_autopurge(server: &ServerFacts) -> Finding {
    let log_bytes = server.number("dataLogSize").unwrap_or(0.0);
    let remedy = "set autopurge.purgeInterval=1 and autopurge.snapRetainCount=3 in zoo.cfg";
    let impact = "snapshots and logs are never purged; once the disk is full, all writes fail";
    match server.purge_interval {
        Some(0) => Finding::warn(
            "purge",
            format!("{}: autopurge.purgeInterval is 0", server.address),
            impact,
            remedy,
        ),
        Some(1) => Finding::ok("purge", format!("{}: every hour", server.address)),
        Some(hours) => Finding::ok("purge", format!("{}: every {hours} hours", server.address)),
        None if log_bytes > MAX_LOG_DIR_BYTES => Finding::warn(
            "purge",
            format!("{}: {:.1} GiB of logs", server.address, log_bytes / f64::from(1 << 30)),
            impact,
            remedy,
        ),
        None => Finding::ok(
            "purge",
            format!(
                "{}: unknown, because the admin server does not respond; {:.0} MiB of logs",
                server.address,
                log_bytes / f64::from(1 << 20)
            ),
        ),
    }
}

fn check_ensemble_size(facts: &Facts) -> Vec<Finding> {
    let mut findings = Vec::new();
    let configured_voters = facts.ensemble.iter().filter(|member| !member.observer).count();
    let voters = if configured_voters > 0 { configured_voters } else { facts.servers.len() };
    let standalone = facts.servers.iter().any(|server| server.mode() == Some("standalone"));

    if standalone && facts.servers.len() > 1 {
        let observation = format!(
            "{} servers are configured, and at least one runs in standalone mode",
            facts.servers.len()
        );
        let impact = "each has its own data: clients of different servers see different clusters, and two \
         JobManagers can lead";
        findings.push(Finding::error(
            "ensemble",
            observation,
            impact,
            "configure only one server, or make them an ensemble (server.N in zoo.cfg)",
        ));
    } else if standalone || voters == 1 {
        let observation = "1 server".to_owned();
        findings.push(if facts.job_managers.len() > 1 {
            let impact =
                "the JobManagers are redundant, but ZooKeeper is not: while it is down, checkpoints wait";
            Finding::warn("ensemble", observation, impact, "run three servers on three hosts")
        } else {
            Finding::ok("ensemble", observation)
        });
    } else if voters > 1 && voters % 2 == 0 {
        let observation = format!("{voters} voting servers");
        let impact = "the ensemble tolerates no more failures than with one server less, and every write \
             waits for one more server";
        findings.push(Finding::warn(
            "ensemble",
            observation,
            impact,
            format!("run {} servers, or make one an observer", voters + 1),
        ));
    } else if voters > 1 {
        findings.push(Finding::ok("ensemble", format!("{voters} voting servers")));
    }

    if configured_voters > 0 && facts.ensemble.len() > facts.servers.len() {
        let verb = if facts.servers.len() == 1 { "is" } else { "are" };
        let observation = format!(
            "the ensemble has {} servers, but {} {verb} configured",
            facts.ensemble.len(),
            facts.servers.len()
        );
        let impact = "if the configured servers are down, the others are not tried";
        findings.push(Finding::warn(
            "ensemble",
            observation,
            impact,
            "list all of them in high-availability.zookeeper.quorum",
        ));
    }
    findings
}

fn check_session(facts: &Facts, session: &SessionFacts) -> Vec<Finding> {
    let mut findings = vec![check_session_timeout(facts, session)];
    let (read_ms, _) = median_and_max(&session.read_latencies_ms);
    match &session.write_latencies_ms {
        Ok(writes) => {
            let (write_ms, worst_ms) = median_and_max(writes);
            let observation =
                format!("a write takes {write_ms:.1} ms ({worst_ms:.1} ms at worst), a read {read_ms:.1} ms");
            let remedy = ZOOKEEPER_LATENCY.change;
            findings.push(if write_ms > CRITICAL_WRITE_MS {
                Finding::error("latency", observation, "sessions will expire, causing leader changes", remedy)
            } else if write_ms > SLOW_WRITE_MS {
                Finding::warn("latency", observation, ZOOKEEPER_LATENCY.means, remedy)
            } else {
                Finding::ok("latency", observation)
            });
        }
        Err(reason) => {
            let impact = "a JobManager with the same permissions cannot work";
            findings.push(Finding::error(
                "latency",
                format!("cannot write to ZooKeeper: {reason}"),
                impact,
                "check the ACLs and quotas, and the server's free disk space",
            ));
        }
    }

    if let Some((skew, error_bound)) = session.clock_skew_ms {
        let direction = if skew < 0 { "behind" } else { "ahead of" };
        let observation = format!(
            "the server's clock is {} ms {direction} this machine's (± {error_bound} ms)",
            skew.abs()
        );
        findings.push(if skew.abs() - error_bound > MAX_CLOCK_SKEW_MS {
            Finding::warn(
                "clock",
                observation,
                "the timestamps of logs, events and checkpoints are not comparable",
                "synchronize all clocks with NTP",
            )
        } else {
            Finding::ok("clock", observation)
        });
    }
    findings
}

fn check_session_timeout(facts: &Facts, session: &SessionFacts) -> Finding {
    let ms = |duration: Duration| duration.as_millis();
    let requested = ms(session.requested_timeout);
    let granted = ms(session.granted_timeout);
    let tick = facts.servers.iter().find_map(|server| server.number("tickTime"));
    let observation = match tick {
        Some(tick) => format!("{granted} ms granted of {requested} ms requested; tickTime {tick} ms"),
        None => format!("{granted} ms granted of {requested} ms requested"),
    };

    if requested != granted {
        let impact = if granted < requested {
            "sessions expire sooner than configured, so a short outage causes a leader change"
        } else {
            "a partitioned host is detected later than configured"
        };
        let limits = tick.map_or(String::new(), |tick| {
            let tick = Duration::from_secs_f64(tick / 1000.0);
            format!(
                " (by default a server grants 2 to 20 ticks: {} to {} ms)",
                ms(negotiated(Duration::ZERO, tick)),
                ms(negotiated(Duration::MAX, tick))
            )
        });
        let remedy = format!(
            "adjust the servers' minSessionTimeout and maxSessionTimeout{limits}, or \
             high-availability.zookeeper.client.session-timeout"
        );
        return Finding::warn("session", observation, impact, remedy);
    }

    let is_too_short = tick.is_some_and(|tick| granted as f64 <= 2.0 * tick);
    if is_too_short {
        let impact = "with a timeout of two ticks or less, one late ping expires a session";
        return Finding::warn(
            "session",
            observation,
            impact,
            "raise high-availability.zookeeper.client.session-timeout, or lower tickTime",
        );
    }
    Finding::ok("session", observation)
}

#[cfg(test)]
mod tests {
    use super::super::facts::{EnsembleMember, JobManagerFacts};
    use super::super::finding::Severity;
    use super::*;

    fn server(mntr: &str, conf: &str) -> ServerFacts {
        let four_letter_responses =
            [("srvr", None), ("mntr", Some(mntr.to_owned())), ("conf", Some(conf.to_owned()))];
        ServerFacts {
            address: "a:1".into(),
            four_letter_responses: four_letter_responses.into(),
            purge_interval: Some(1),
            ..ServerFacts::default()
        }
    }

    const HEALTHY_MNTR: &str = "zk_version\t3.8.0-x\nzk_server_state\tfollower\nzk_avg_fsynctime\t2.0\n";

    fn facts(servers: Vec<ServerFacts>) -> Facts {
        let session = SessionFacts {
            requested_timeout: Duration::from_secs(10),
            granted_timeout: Duration::from_secs(10),
            read_latencies_ms: vec![1.0],
            write_latencies_ms: Ok(vec![2.0, 3.0]),
            clock_skew_ms: Some((-20, 5)),
        };
        Facts { servers, session: Some(Ok(session)), ..Facts::new("1") }
    }

    fn worst_finding(facts: &Facts, check: &str) -> Option<(Severity, String)> {
        let matching = run_checks(facts).into_iter().filter(|finding| finding.check == check);
        matching.max_by_key(|finding| finding.severity).map(|finding| (finding.severity, finding.observation))
    }

    fn severity(facts: &Facts, check: &str) -> Severity {
        worst_finding(facts, check).unwrap_or_else(|| panic!("no {check}")).0
    }

    #[test]
    fn three_healthy_servers_pass_the_checks() {
        let healthy = facts((0..3).map(|_| server(HEALTHY_MNTR, "tickTime=2000")).collect());
        for check in ["reach", "version", "fsync", "purge", "ensemble", "session", "latency", "clock"] {
            assert_eq!(severity(&healthy, check), Severity::Ok, "{check}");
        }
        assert_eq!(
            severity(&healthy, "words"),
            Severity::Warn,
            "a missing srvr response should be a warning"
        );
    }

    #[test]
    fn even_sized_incomplete_or_disjoint_ensembles_are_reported() {
        let with_servers = |count: usize| facts((0..count).map(|_| server(HEALTHY_MNTR, "")).collect());
        assert_eq!(severity(&with_servers(4), "ensemble"), Severity::Warn);

        let mut incomplete = with_servers(3);
        incomplete.ensemble =
            (1..=5).map(|id| EnsembleMember { id: id.to_string(), observer: id > 3 }).collect();
        assert!(
            worst_finding(&incomplete, "ensemble")
                .is_some_and(|(_, observation)| observation.contains("5 servers, but 3 are configured"))
        );

        let standalone_servers =
            |count| facts((0..count).map(|_| server("zk_server_state\tstandalone\n", "")).collect());
        let mut single_server = standalone_servers(1);
        assert_eq!(
            (severity(&standalone_servers(2), "ensemble"), severity(&single_server, "ensemble")),
            (Severity::Error, Severity::Ok)
        );

        single_server.job_managers = vec![JobManagerFacts::default(), JobManagerFacts::default()];
        assert_eq!(severity(&single_server, "ensemble"), Severity::Warn);
    }

    #[test]
    fn outdated_slow_or_unreachable_servers_are_reported() {
        let mut old = facts(vec![
            server("zk_version\t3.5.9\nzk_avg_fsynctime\t45\n", "tickTime=2000"),
            server(HEALTHY_MNTR, ""),
        ]);
        old.servers[1].purge_interval = Some(0);
        assert_eq!(severity(&old, "version"), Severity::Error);
        assert_eq!((severity(&old, "fsync"), severity(&old, "purge")), (Severity::Warn, Severity::Warn));
        old.servers[1].connect_error = Some("refused".into());
        assert_eq!(severity(&old, "reach"), Severity::Error, "one of two servers is not a quorum");
        let mut three = facts((0..3).map(|_| server(HEALTHY_MNTR, "")).collect());
        three.servers[0].connect_error = Some("refused".into());
        assert_eq!(severity(&three, "reach"), Severity::Warn);
    }

    #[test]
    fn session_timeout_write_latency_and_clock_skew_are_checked() {
        let with_session = |modify: fn(&mut SessionFacts)| {
            let mut facts = facts(vec![server(HEALTHY_MNTR, "tickTime=5000")]);
            if let Some(Ok(session)) = &mut facts.session {
                modify(session);
            }
            facts
        };
        assert_eq!(
            severity(&with_session(|_| ()), "session"),
            Severity::Warn,
            "a session timeout of two ticks should be a warning"
        );
        let shortened_timeout = with_session(|session| session.granted_timeout = Duration::from_secs(4));
        assert!(
            run_checks(&shortened_timeout)
                .iter()
                .any(|f| f.check == "session" && f.remedy.contains("10000 to 100000 ms"))
        );
        assert_eq!(
            severity(&with_session(|session| session.write_latencies_ms = Ok(vec![30.0])), "latency"),
            Severity::Warn
        );
        assert_eq!(
            severity(&with_session(|session| session.write_latencies_ms = Err("NoAuth".into())), "latency"),
            Severity::Error
        );
        assert_eq!(
            severity(&with_session(|session| session.clock_skew_ms = Some((-1_500, 10))), "clock"),
            Severity::Warn
        );
        assert_eq!(
            severity(&with_session(|session| session.clock_skew_ms = Some((-1_500, 600))), "clock"),
            Severity::Ok
        );
    }
}
