//! The configuration of a server's ensemble: its members and their timeouts.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::listen::Server;
use super::security::JaasConfig;
use super::settings::{Setting, Settings};
use super::{ConfigError, DynamicFiles, QuorumSasl, QuorumTls, Result};
use crate::ensemble::{Members, ServerId};

/// The ensemble that a server belongs to.
#[derive(Debug, Clone)]
pub struct Ensemble {
    /// The server's own number (`myid`).
    pub id: ServerId,
    /// The `server.N`, `group.N` and `weight.N` lines.
    pub members: Members,
    /// The members that are proposed in place of these (`zoo.cfg.dynamic.next`).
    pub proposed: Option<Members>,
    /// Where members are stored that change while the ensemble runs; `None`: there is no `zoo.cfg`.
    pub files: Option<DynamicFiles>,
    /// So many voters must be left when they change.
    pub min_voters: usize,
    /// How many ticks a learner has to connect to the leader and to get what it lacks (`initLimit`).
    pub init_limit: u32,
    /// After how many silent ticks the other side is taken for dead (`syncLimit`).
    pub sync_limit: u32,
    /// Whether to listen for other servers on all of the machine's addresses (`quorumListenOnAllIPs`).
    pub listen_on_all: bool,
    /// Whether servers may have several addresses (`multiAddress.enabled`).
    pub multi_address: bool,
    /// How many ticks a learner has to connect to the leader (`connectToLearnerMasterLimit`, or `initLimit`).
    pub connect_limit: u32,
    /// How long a connection for elections may take to come to be (`cnxTimeout`).
    pub connect_time: Duration,
    /// How long a server that has connected for elections has to say who it is (`quorumCnxnTimeoutMs`).
    pub greeting_time: Duration,
    /// How often an election port is tried whose address is not there yet (`electionPortBindRetry`); 0: until it is.
    pub bind_tries: u32,
    /// Whether connections for elections have TCP keep-alive (`tcpKeepAlive`).
    pub tcp_keep_alive: bool,
    /// Whether a new session is known to its server alone (`localSessionsEnabled`).
    pub local_sessions: bool,
    /// Whether such a session becomes one like others when it makes an ephemeral (`localSessionsUpgradingEnabled`).
    pub upgrade_sessions: bool,
    /// Whether a server without a leader serves those who only want to read (`readonlymode.enabled`).
    pub read_only_mode: bool,
    /// Whether a leader serves clients (`leaderServes`).
    pub leader_serves: bool,
    /// How many learners get a snapshot at once (`maxConcurrentSnapSyncs`), and how many transactions from the log
    /// (`maxConcurrentDiffSyncs`).
    pub max_syncs: [u32; 2],
    /// On which port followers take observers (`observerMasterPort`), the same on all servers; `None`: observers learn from the leader.
    pub observer_port: Option<u16>,
    /// Whether an observer stores what it learns (`syncEnabled`).
    pub observers_store: bool,
    /// Within which time an observer looks for another leader (`observer.election.DelayMs` and `observer.reconnectDelayMs`).
    pub observer_delay: Duration,
    /// The file that says whether one of two voters may go on alone (`oraclePath`).
    pub oracle: Option<PathBuf>,
    /// TLS between the servers; `None`: they do not encrypt.
    pub tls: Option<QuorumTls>,
    /// How the servers prove to each other who they are; `None`: they do not.
    pub sasl: Option<QuorumSasl>,
}

/// Refuses what a configuration file cannot mean.
fn refuse<T>(line: &Setting, problem: impl std::fmt::Display) -> Result<T> {
    Err(ConfigError::Refused(format!("{}: {}: {problem}", line.origin, line.key)))
}

impl Ensemble {
    /// Whether the `server.N` lines make an ensemble; otherwise the server stands alone.
    pub(super) fn is_one(servers: &[Server], standalone_enabled: bool) -> bool {
        servers.len() > 1 || !standalone_enabled && !servers.is_empty()
    }

    /// Takes out the settings of the ensemble that the `lines` make.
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
        let (multi_address, listen_on_all) =
            (s.flag("multiAddress.enabled")?, s.flag("quorumListenOnAllIPs")?);
        let mut seen: Vec<(&str, u16, ServerId)> = Vec::new();
        for (id, member) in members.iter() {
            if member.addresses.len() > 1 && !multi_address {
                return refuse(
                    first,
                    format!(
                        "server {id} has several addresses: set multiAddress.enabled=true on all servers"
                    ),
                );
            }
            for address in &member.addresses {
                for port in [address.quorum_port, address.election_port] {
                    if let Some((host, port, other)) =
                        seen.iter().find(|(host, of, _)| *host == address.host && *of == port)
                    {
                        return refuse(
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
            return refuse(first, "there is no voting server");
        }
        let only = members.iter().map(|(id, _)| id).next().filter(|_| members.iter().count() == 1);
        let id = id.or(only).ok_or_else(|| {
            let path = data_dir.join("myid");
            ConfigError::Refused(format!(
                "{} is missing; it identifies this server, and must contain the N of its `server.N` line",
                path.display()
            ))
        })?;
        let Some(own) = members.get(id) else {
            let ids: Vec<String> = members.iter().map(|(id, _)| id.to_string()).collect();
            return refuse(
                first,
                format!(
                    "{} identifies this as server {id}, but the configured servers are {}",
                    data_dir.join("myid").display(),
                    ids.join(", ")
                ),
            );
        };
        if let Some(kind) = s.take("peerType")
            && (kind.value.eq_ignore_ascii_case("observer")) != own.observer
        {
            s.warn(&kind, format!("conflicts with server.{id}, which takes precedence"));
        }
        if let Some(algorithm) = s.take("electionAlg").filter(|algorithm| algorithm.value.trim() != "3") {
            return Err(algorithm.wrong("only fast leader election is supported", "3"));
        }
        let oracle = s.take("oraclePath").filter(|path| !path.value.is_empty());
        if let Some(oracle) = &oracle {
            if members.has_groups() {
                return refuse(
                    oracle,
                    "an oracle decides between two servers, and cannot be combined with groups",
                );
            }
            if !Path::new(&oracle.value).is_file() {
                s.warn(
                    oracle,
                    "the file does not exist; it must contain `1` before this server can continue alone",
                );
            }
        }
        if voters == 2 && oracle.is_some() {
            // One of them is enough if the oracle says so.
        } else if voters == 2 {
            s.warn(first, "two voting servers tolerate no failure, just like one; use three");
        } else if voters % 2 == 0 {
            s.warn(
                first,
                format!(
                    "{voters} voting servers tolerate no more failures than {}; use an odd number",
                    voters - 1
                ),
            );
        }
        let (init_limit, sync_limit) = (s.u32("initLimit")?, s.u32("syncLimit")?);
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
            // Only `no` keeps clients away, as with Apache.
            leader_serves: s.text("leaderServes").is_none_or(|serves| serves != "no"),
            max_syncs: [s.int("maxConcurrentSnapSyncs")? as u32, s.int("maxConcurrentDiffSyncs")? as u32],
            observer_port: u16::try_from(observer_port).ok().filter(|port| *port > 0),
            observers_store,
            observer_delay,
            oracle: oracle.map(|path| path.value.into()),
            tls: QuorumTls::take(s)?,
            sasl: QuorumSasl::take(s, login)?,
            members,
            listen_on_all,
            multi_address,
        })
    }
}
