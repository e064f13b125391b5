//! The configuration of a server's ensemble: its members and their timeouts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use streamkeeper_diagnostics::OptIn;
use streamkeeper_diagnostics::WarningKind::{Chosen, NoEffect};
use streamkeeper_zk_client::config::{ConfigError, Result};

use super::listen::Server;
use super::security::JaasConfig;
use super::settings::{Setting, Settings};
use super::{DynamicFiles, QuorumSasl, QuorumTls};
use crate::ensemble::{Members, ServerId};

/// The ensemble that a server belongs to.
#[derive(Debug, Clone)]
pub struct Ensemble {
    /// This server's id (`myid`).
    pub id: ServerId,
    /// The `server.N`, `group.N` and `weight.N` lines.
    pub members: Members,
    /// The proposed next membership (`zoo.cfg.dynamic.next`).
    pub proposed: Option<Members>,
    /// The files that persist membership changes, or `None` without a `zoo.cfg`.
    pub files: Option<DynamicFiles>,
    /// The minimum number of voters after a reconfiguration.
    pub min_voters: usize,
    /// The ticks allowed for a learner to connect to the leader and synchronize (`initLimit`).
    pub init_limit: u32,
    /// The ticks of silence after which a peer is considered dead (`syncLimit`).
    pub sync_limit: u32,
    /// Whether to listen for other servers on all of the machine's addresses (`quorumListenOnAllIPs`).
    pub listen_on_all: bool,
    /// Whether servers may have several addresses (`multiAddress.enabled`).
    pub multi_address: bool,
    /// How many ticks a learner has to connect to the leader (`connectToLearnerMasterLimit`, or `initLimit`).
    pub connect_limit: u32,
    /// The connect timeout of election connections (`cnxTimeout`).
    pub connect_time: Duration,
    /// The time within which a server must identify itself on an election connection (`quorumCnxnTimeoutMs`).
    pub greeting_time: Duration,
    /// The attempts to bind an election address that is not available yet (`electionPortBindRetry`). 0 is
    /// unlimited.
    pub bind_tries: u32,
    /// Whether connections for elections have TCP keep-alive (`tcpKeepAlive`).
    pub tcp_keep_alive: bool,
    /// Whether new sessions are local to their server (`localSessionsEnabled`).
    pub local_sessions: bool,
    /// Whether a local session becomes global when it creates an ephemeral (`localSessionsUpgradingEnabled`).
    pub upgrade_sessions: bool,
    /// Whether a server without a leader serves read-only clients (`readonlymode.enabled`).
    pub read_only_mode: bool,
    /// Whether a leader serves clients (`leaderServes`).
    pub leader_serves: bool,
    /// The maximum numbers of concurrent snapshot syncs (`maxConcurrentSnapSyncs`) and diff syncs
    /// (`maxConcurrentDiffSyncs`).
    pub max_syncs: [u32; 2],
    /// The port on which every follower accepts observers (`observerMasterPort`). With `None`, observers
    /// connect to the leader.
    pub observer_port: Option<u16>,
    /// Whether an observer persists its data (`syncEnabled`).
    pub observers_store: bool,
    /// The maximum delay before an observer looks for a new leader (`observer.election.DelayMs` plus
    /// `observer.reconnectDelayMs`).
    pub observer_delay: Duration,
    /// The file that decides whether one of two voters may continue alone (`oraclePath`).
    pub oracle: Option<PathBuf>,
    /// The TLS settings between servers, or `None` for plaintext.
    pub tls: Option<QuorumTls>,
    /// The SASL settings between servers, or `None` without authentication.
    pub sasl: Option<QuorumSasl>,
}

/// Returns an error about an invalid line of the configuration.
fn reject<T>(line: &Setting, problem: impl std::fmt::Display) -> Result<T> {
    Err(ConfigError::Refused(format!("{}: {}: {problem}", line.origin, line.key)))
}

impl Ensemble {
    /// Whether the `server.N` lines define an ensemble, rather than a standalone server.
    pub(super) fn is_defined_by(servers: &[Server], standalone_enabled: bool) -> bool {
        servers.len() > 1 || !standalone_enabled && !servers.is_empty()
    }

    /// Consumes and validates the settings of the ensemble that `lines` define.
    pub(super) fn take(
        s: &mut Settings,
        lines: &[(String, Setting)],
        id: Option<ServerId>,
        data_dir: &Path,
        login: Option<&JaasConfig>,
    ) -> Result<Ensemble> {
        let Some((_, first)) = lines.first() else {
            return Err(ConfigError::Refused("an ensemble needs `server.` lines".to_owned()));
        };

        let mut pairs: Vec<(String, String)> =
            lines.iter().map(|(id, line)| (format!("server.{id}"), line.value.clone())).collect();
        for prefix in ["group.", "weight."] {
            pairs.extend(
                s.take_all(prefix).into_iter().map(|(id, line)| (format!("{prefix}{id}"), line.value)),
            );
        }
        let pairs = pairs.iter().map(|(key, value)| (&**key, &**value));
        let members = Members::from_pairs(pairs).map_err(|error| {
            let line = lines.iter().map(|(_, line)| line).find(|line| line.key.ends_with(&error.key));
            ConfigError::Refused(format!("{}: {error}", line.unwrap_or(first).origin))
        })?;

        let multi_address = s.flag("multiAddress.enabled")?;
        let listen_on_all = s.flag("quorumListenOnAllIPs")?;
        let mut seen: Vec<(&str, u16, ServerId)> = Vec::new();
        for (id, member) in members.iter() {
            if member.addresses.len() > 1 && !multi_address {
                return reject(
                    first,
                    format!(
                        "server {id} has several addresses: set multiAddress.enabled=true on all servers"
                    ),
                );
            }
            for address in &member.addresses {
                for port in [address.quorum_port, address.election_port] {
                    if let Some((host, port, other)) =
                        seen.iter().find(|(host, used_port, _)| *host == address.host && *used_port == port)
                    {
                        return reject(
                            first,
                            format!(
                                "servers {other} and {id} both use {host}:{port}; each server needs \
                                 its own ports"
                            ),
                        );
                    }
                    seen.push((&address.host, port, id));
                }
            }
        }

        let voters = members.voters().count();
        if voters == 0 {
            return reject(first, "there is no voting server");
        }

        let sole_member =
            if members.iter().count() == 1 { members.iter().map(|(id, _)| id).next() } else { None };
        let id = id.or(sole_member).ok_or_else(|| {
            let path = data_dir.join("myid");
            ConfigError::Refused(format!(
                "{} is missing; it identifies this server, and must contain the N of its `server.N` line",
                path.display()
            ))
        })?;
        let Some(own_member) = members.get(id) else {
            let ids: Vec<String> = members.iter().map(|(id, _)| id.to_string()).collect();
            return reject(
                first,
                format!(
                    "{} identifies this as server {id}, but the configured servers are {}",
                    data_dir.join("myid").display(),
                    ids.join(", ")
                ),
            );
        };

        if let Some(kind) = s.take("peerType")
            && (kind.value.eq_ignore_ascii_case("observer")) != own_member.observer
        {
            s.warn(NoEffect, &kind, format!("conflicts with server.{id}, which takes precedence"));
        }
        if let Some(algorithm) = s.take("electionAlg").filter(|algorithm| algorithm.value.trim() != "3") {
            return Err(algorithm.wrong("only fast leader election is supported", "3"));
        }

        let oracle = s.take("oraclePath").filter(|path| !path.value.is_empty());
        if let Some(oracle) = &oracle {
            if members.has_groups() {
                return reject(
                    oracle,
                    "an oracle decides between two servers, and cannot be combined with groups",
                );
            }
            if !Path::new(&oracle.value).is_file() {
                s.warn(
                    Chosen(OptIn::Oracle),
                    oracle,
                    "the file does not exist; it must contain `1` before this server can continue alone",
                );
            }
        }

        if voters == 2 && oracle.is_some() {
            // With an oracle, two voters tolerate one failure, so there is no warning.
        } else if voters == 2 {
            s.warn(NoEffect, first, "two voting servers tolerate no failure, just like one; use three");
        } else if voters % 2 == 0 {
            s.warn(
                NoEffect,
                first,
                format!(
                    "{voters} voting servers tolerate no more failures than {}; use an odd number",
                    voters - 1
                ),
            );
        }

        let init_limit = s.u32("initLimit")?;
        let sync_limit = s.u32("syncLimit")?;
        let connect_limit = s.limit("connectToLearnerMasterLimit")?.and_then(|limit| limit.try_into().ok());
        let connect_time = s.int("cnxTimeout")? as u64;
        let greeting_time = s.limit("quorumCnxnTimeoutMs")?.unwrap_or(connect_time);
        let observer_port = s.int("observerMasterPort")?;
        let observers_store = s.flag("syncEnabled")?;
        let observer_delay =
            s.millis("observer.election.DelayMs")? + s.millis("observer.reconnectDelayMs")?;

        Ok(Ensemble {
            id,
            proposed: None,
            files: None,
            min_voters: 2,
            init_limit,
            sync_limit,
            connect_limit: connect_limit.unwrap_or(init_limit),
            connect_time: Duration::from_millis(connect_time),
            greeting_time: Duration::from_millis(greeting_time),
            bind_tries: s.u32("electionPortBindRetry")?,
            tcp_keep_alive: s.flag("tcpKeepAlive")?,
            local_sessions: s.flag("localSessionsEnabled")?,
            upgrade_sessions: s.flag("localSessionsUpgradingEnabled")?,
            read_only_mode: s.flag("readonlymode.enabled")?,
            // As in Apache, the leader serves clients unless the value is exactly `no`.
            leader_serves: s.text("leaderServes").is_none_or(|serves| serves != "no"),
            max_syncs: [s.int("maxConcurrentSnapSyncs")? as u32, s.int("maxConcurrentDiffSyncs")? as u32],
            observer_port: u16::try_from(observer_port).ok().filter(|port| *port > 0),
            observers_store,
            observer_delay,
            oracle: oracle.map(|path| path.value.into()),
            tls: QuorumTls::take(s)?,
            sasl: QuorumSasl::take(s, login, &members)?,
            members,
            listen_on_all,
            multi_address,
        })
    }
}
