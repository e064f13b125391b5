//! The four-letter commands, in the output format that ZooKeeper's monitoring tools parse.
//!
//! A command is the first four bytes of a connection. The server responds with text and closes the
//! connection.

use std::collections::{BTreeMap, HashMap};
use std::fmt::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use streamkeeper_zk_client::proto::numbers::op;

use crate::config::FourLetterWords;
use crate::core::{Connection, Core, Traffic};
use crate::ensemble::{Address, State};
use crate::member_status::MemberStatus;
use crate::metrics::{self, measurements::ResponseSizes};
use crate::watch::ConnectionId;

/// The version that clients and tools see: the compatible ZooKeeper release, followed by Streamkeeper's
/// version.
pub(crate) const VERSION: &str = concat!("3.9.4-streamkeeper-", env!("CARGO_PKG_VERSION"));

/// The version in Cargo.toml and its release time, in seconds since 1970. The time is hard-coded, not read
/// from a clock or git, so that builds are reproducible.
const VERSION_AND_RELEASE_TIME: (&str, i64) = ("0.5.0", 1_799_452_800);

/// [`VERSION`] and the build date, in ZooKeeper's format. `SOURCE_DATE_EPOCH`, which packagers set at build
/// time, overrides the release date.
pub(crate) fn full_version() -> &'static str {
    static FULL_VERSION: LazyLock<String> = LazyLock::new(|| {
        let packaged = option_env!("SOURCE_DATE_EPOCH").and_then(|seconds| seconds.parse().ok());
        format!(
            "{VERSION}, built on {}",
            streamkeeper_keeper_database::time::minute(packaged.unwrap_or(VERSION_AND_RELEASE_TIME.1))
        )
    });
    &FULL_VERSION
}

/// The response of an ensemble member that has no leader, and therefore serves no clients.
pub(crate) const NOT_SERVING: &str = "This ZooKeeper instance is not currently serving requests";

/// The server id to report. It is 0 for a standalone server, whose session ids have a different prefix.
pub(crate) fn server_id(core: &Core) -> i64 {
    core.standing().map_or(0, |standing| standing.id)
}

/// The ports, directories and settings that the commands report, and that the [`Core`] does not hold.
#[derive(Debug, Clone, Default)]
pub struct ServerInfo {
    /// Port for clients, or -1.
    pub client_port: i32,
    /// Port for clients over TLS, or -1.
    pub secure_client_port: i32,
    /// The snapshot directory, or `None` for an in-memory server.
    pub data_dir: Option<PathBuf>,
    /// The transaction log directory.
    pub data_log_dir: Option<PathBuf>,
    /// The maximum number of connections from one address.
    pub max_connections_per_address: usize,
    /// The configuration's keys and values, as unparsed text.
    pub settings: BTreeMap<String, String>,
    /// The configuration file's text.
    pub initial_configuration: String,
}

/// Whether the first bytes of a connection are a command.
pub fn is_command(word: &[u8; 4]) -> bool {
    FourLetterWords::KNOWN.iter().any(|command| command.as_bytes() == word)
}

/// Responds to a command, and closes the connection. `rest` holds the bytes after the command.
pub(crate) fn answer(
    core: &mut Core,
    id: ConnectionId,
    word: &[u8; 4],
    rest: &[u8],
    allowed: &[String],
    info: &ServerInfo,
) {
    let word = String::from_utf8_lossy(word);
    core.command_received(id);

    let text = match allowed.iter().any(|allowed| *allowed == word || allowed == "*") {
        true => {
            if word == "stmk"
                && let Some(mask) = rest.first_chunk()
            {
                core.set_trace_mask(i64::from_be_bytes(*mask));
            }
            response_text(core, &word, info, Some(id))
        }
        false => format!("{word} is not executed because it is not in the whitelist.\n"),
    };

    if let Some(out) = core.output(id) {
        out.extend_from_slice(text.as_bytes());
    }
    core.close(id);
}

/// Runs a command, and returns its response.
pub(crate) fn text_of(core: &mut Core, word: &str, info: &ServerInfo) -> String {
    response_text(core, word, info, None)
}

fn response_text(core: &mut Core, word: &str, info: &ServerInfo, requester: Option<ConnectionId>) -> String {
    let mut text = String::new();
    // Writing to a string does not fail.
    let _ = write_response(core, word, info, requester, &mut text);
    text
}

fn write_response(
    core: &mut Core,
    word: &str,
    info: &ServerInfo,
    requester: Option<ConnectionId>,
    out: &mut String,
) -> fmt::Result {
    match word {
        "ruok" | "gtmk" | "stmk" | "envi" => {}
        "isro" if !core.is_serving() => return out.write_str("null"),
        "hash" if !core.is_serving() => return out.write_str(NOT_SERVING),
        _ if !core.is_serving() => return writeln!(out, "{NOT_SERVING}"),
        _ => {}
    }
    match word {
        "ruok" => out.write_str("imok"),
        "isro" => out.write_str(if core.read_only() || core.serves_readers() { "ro" } else { "rw" }),
        // The trace mask is only stored and reported. It does not affect logging.
        "gtmk" | "stmk" => write!(out, "{}", core.trace_mask()),
        "srst" => {
            core.reset_counters();
            out.write_str("Server stats reset.\n")
        }
        "crst" => {
            core.reset_connection_counters();
            out.write_str("Connection stats reset.\n")
        }
        "srvr" => write_server_stats(core, out, None),
        "stat" => write_server_stats(core, out, Some(requester)),
        "cons" => {
            for (id, connection) in sorted_connections(core) {
                write_connection(connection, false, requester == Some(id), out)?;
            }
            out.write_str("\n")
        }
        "conf" => write_configuration(core, info, out),
        "dirs" => {
            writeln!(out, "datadir_size: {}", directory_bytes(info.data_dir.as_deref()))?;
            writeln!(out, "logdir_size: {}", directory_bytes(info.data_log_dir.as_deref()))
        }
        "dump" => write_dump(core, out),
        "envi" => write_environment(out),
        "hash" => core.digests().iter().try_for_each(|(zxid, digest)| writeln!(out, "{zxid:x}: {digest}")),
        "mntr" => {
            writeln!(out, "zk_version\t{}", full_version())?;
            writeln!(out, "zk_server_state\t{}", mode(core))?;
            for (name, value) in member_state_entries(core) {
                writeln!(out, "zk_{name}\t{value}")?;
            }
            metrics::lines(&metrics::of(core))
                .into_iter()
                .try_for_each(|(name, value)| writeln!(out, "zk_{name}\t{value}"))
        }
        "wchs" => {
            let summary = core.watches().summary();
            writeln!(out, "{} connections watching {} paths", summary.connections, summary.paths)?;
            writeln!(out, "Total watches:{}", summary.watches)
        }
        "wchp" => {
            for (path, watchers) in core.watches().data_watchers() {
                writeln!(out, "{path}")?;
                watchers.iter().try_for_each(|id| writeln!(out, "\t0x{:x}", session_of(core, *id)))?;
            }
            out.write_str("\n")
        }
        "wchc" => {
            for (session_id, paths) in watches_by_session(core) {
                writeln!(out, "0x{session_id:x}")?;
                paths.iter().try_for_each(|path| writeln!(out, "\t{path}"))?;
            }
            out.write_str("\n")
        }
        _ => Ok(()),
    }
}

/// Writes the server statistics. If `clients` is `Some`, also lists the connections. The inner value is
/// the connection that sent the command, if any.
fn write_server_stats(core: &Core, out: &mut String, clients: Option<Option<ConnectionId>>) -> fmt::Result {
    writeln!(out, "Zookeeper version: {}", full_version())?;
    if core.read_only() {
        writeln!(
            out,
            "READ-ONLY mode; the disk is full: reads are served, writes are refused until there is room"
        )?;
    }
    if let Some(requester) = clients {
        writeln!(out, "Clients:")?;
        for (id, connection) in sorted_connections(core) {
            write_connection(connection, true, requester == Some(id), out)?;
        }
        writeln!(out)?;
    }

    let Traffic { received, sent, .. } = core.counters().traffic;
    writeln!(out, "Latency min/avg/max: {}", format_latencies(&core.counters().traffic))?;
    writeln!(out, "Received: {received}")?;
    writeln!(out, "Sent: {sent}")?;
    writeln!(out, "Connections: {}", core.connections().count())?;
    writeln!(out, "Outstanding: {}", core.outstanding_requests())?;
    writeln!(out, "Zxid: 0x{:x}", core.tree().last_zxid())?;
    writeln!(out, "Mode: {}", mode(core))?;
    writeln!(out, "Node count: {}", metrics::node_count(core))?;

    match core.standing() {
        Some(standing) if standing.state == State::Leading => {
            let ResponseSizes { last, min, max } = core.counters().figures.ensemble.proposal_sizes;
            writeln!(out, "Proposal sizes last/min/max: {last}/{min}/{max}")
        }
        _ => Ok(()),
    }
}

/// The server's mode, as ZooKeeper names it.
pub(crate) fn mode(core: &Core) -> &'static str {
    match core.standing().map(|standing| standing.state) {
        None => "standalone",
        Some(State::Leading) => "leader",
        Some(State::Following) => "follower",
        Some(State::Observing) => "observer",
        Some(State::Looking) if core.serves_readers() => "read-only",
        Some(State::Looking) => "leaderelection",
    }
}

/// The entries of `mntr` and `monitor` that describe a member's state, as opposed to measurements.
pub(crate) fn member_state_entries(core: &Core) -> Vec<(&'static str, String)> {
    let Some(standing) = core.standing().filter(|standing| standing.leader.is_some()) else {
        return Vec::new();
    };
    let (state, master) = match standing.state {
        State::Leading => ("leading", None),
        State::Following => ("following", None),
        State::Observing => ("observing", standing.source),
        State::Looking => ("looking", None),
    };
    let master = master.map(|id| ("observer_master_id", id.to_string()));
    std::iter::once(("peer_state", format!("{state} - broadcast"))).chain(master).collect()
}

fn format_latencies(traffic: &Traffic) -> String {
    let avg = traffic.latency_rounded_ms();
    format!("{}/{avg:?}/{}", traffic.latency_min_ms.unwrap_or(0), traffic.latency_max_ms)
}

fn sorted_connections(core: &Core) -> Vec<(ConnectionId, &Connection)> {
    let mut connections: Vec<_> = core.connections().collect();
    connections.sort_unstable_by_key(|(id, _)| *id);
    connections
}

fn write_connection(
    connection: &Connection,
    brief: bool,
    is_requester: bool,
    out: &mut String,
) -> fmt::Result {
    let Connection { peer, peer_port, traffic, .. } = connection;

    // Java NIO's interest set: 1 (read) for every connection except the one that sent this command.
    let interest = u8::from(!is_requester);
    write!(out, " /{}[{interest}]", std::net::SocketAddr::new(*peer, *peer_port))?;
    write!(out, "(queued={},recved={},sent={}", connection.outstanding(), traffic.received, traffic.sent)?;

    if !brief && connection.session_id != 0 {
        write!(out, ",sid=0x{:x},lop={}", connection.session_id, opcode_abbreviation(connection.last_op))?;
        write!(out, ",est={},to={}", connection.established_ms, connection.timeout_ms)?;
        if connection.last_cxid >= 0 {
            write!(out, ",lcxid=0x{:x}", connection.last_cxid)?;
        }
        write!(out, ",lzxid=0x{:x},lresp={}", connection.last_zxid, connection.last_response_ms)?;
        write!(out, ",llat={},minlat={}", connection.last_latency_ms, traffic.latency_min_ms.unwrap_or(0))?;
        write!(out, ",avglat={:.0},maxlat={}", traffic.latency_avg_ms(), traffic.latency_max_ms)?;
    }
    writeln!(out, ")")
}

/// The abbreviation of an opcode that `cons` prints.
pub(crate) fn opcode_abbreviation(op: i32) -> &'static str {
    match op {
        op::PING => "PING",
        op::CREATE_SESSION => "SESS",
        op::MULTI => "MULT",
        op::MULTI_READ => "MLTR",
        op::CREATE | op::CREATE2 | op::CREATE_TTL | op::CREATE_CONTAINER => "CREA",
        op::DELETE | op::DELETE_CONTAINER => "DELE",
        op::SET_DATA => "SETD",
        op::RECONFIG => "RECO",
        op::SET_ACL => "SETA",
        op::CLOSE_SESSION => "CLOS",
        op::SYNC => "SYNC",
        op::CHECK => "CHEC",
        op::EXISTS => "EXIS",
        op::GET_DATA => "GETD",
        op::SET_WATCHES => "SETW",
        op::SET_WATCHES2 => "STW2",
        op::ADD_WATCH => "ADDW",
        op::GET_ACL => "GETA",
        op::GET_CHILDREN | op::GET_CHILDREN2 => "GETC",
        op::GET_ALL_CHILDREN_NUMBER => "GETACN",
        op::CHECK_WATCHES => "CHKW",
        op::REMOVE_WATCHES => "REMW",
        op::WHO_AM_I => "HOMI",
        op::GET_EPHEMERALS => "GETE",
        _ => "NA",
    }
}

fn write_configuration(core: &Core, info: &ServerInfo, out: &mut String) -> fmt::Result {
    let options = core.options();
    let path =
        |path: &Option<PathBuf>| path.as_ref().map_or("memory".into(), |path| path.display().to_string());

    writeln!(out, "clientPort={}", info.client_port)?;
    writeln!(out, "secureClientPort={}", info.secure_client_port)?;
    writeln!(out, "dataDir={}", path(&info.data_dir))?;
    writeln!(out, "dataDirSize={}", directory_bytes(info.data_dir.as_deref()))?;
    writeln!(out, "dataLogDir={}", path(&info.data_log_dir))?;
    writeln!(out, "dataLogSize={}", directory_bytes(info.data_log_dir.as_deref()))?;
    writeln!(out, "tickTime={}", options.tick_ms)?;
    writeln!(out, "maxClientCnxns={}", info.max_connections_per_address)?;
    writeln!(out, "minSessionTimeout={}", options.min_session_timeout_ms)?;
    writeln!(out, "maxSessionTimeout={}", options.max_session_timeout_ms)?;
    writeln!(out, "clientPortListenBacklog=-1")?;
    writeln!(out, "serverId={}", server_id(core))?;
    core.standing().map_or(Ok(()), |standing| write_membership(standing, out))
}

fn write_membership(status: &MemberStatus, out: &mut String) -> fmt::Result {
    let own_member = status.members.get(status.id);
    let ports = |port: fn(&Address) -> u16| {
        let addresses = own_member.into_iter().flat_map(|member| &member.addresses);
        addresses.map(|address| port(address).to_string()).collect::<Vec<_>>().join("|")
    };
    writeln!(out, "initLimit={}", status.settings.init_limit)?;
    writeln!(out, "syncLimit={}", status.settings.sync_limit)?;
    // Fast leader election, the only supported algorithm.
    writeln!(out, "electionAlg=3")?;
    writeln!(out, "electionPort={}", ports(|address| address.election_port))?;
    writeln!(out, "quorumPort={}", ports(|address| address.quorum_port))?;
    writeln!(out, "peerType={}", u8::from(own_member.is_some_and(|member| member.observer)))?;
    write!(out, "membership: \n{}", status.members)
}

/// The total size of a directory's files in bytes, or 0 without a directory.
pub(crate) fn directory_bytes(directory: Option<&Path>) -> u64 {
    let entries = directory.and_then(|directory| std::fs::read_dir(directory).ok());
    let metadata = entries.into_iter().flatten().filter_map(|entry| entry.ok()?.metadata().ok());
    metadata.filter(|metadata| metadata.is_file()).map(|metadata| metadata.len()).sum()
}

/// Whether this server is a member other than the leader, and so does not track session expiry.
pub(crate) fn is_learner(core: &Core) -> bool {
    core.standing().is_some_and(|standing| standing.state != State::Leading)
}

fn write_dump(core: &Core, out: &mut String) -> fmt::Result {
    writeln!(out, "SessionTracker dump:")?;
    if is_learner(core) {
        writeln!(out, "Global Sessions({}):", core.global_sessions().len())?;
        for (id, timeout_ms) in core.global_sessions() {
            writeln!(out, "0x{id:x}\t{timeout_ms}ms")?;
        }
    } else {
        let sessions = core.sessions();
        let deadlines: Vec<_> = sessions.deadlines().collect();
        writeln!(out, "Session Sets ({})/({}):", deadlines.len(), sessions.len())?;
        for (deadline_ms, ids) in deadlines {
            writeln!(out, "{} expire at {}:", ids.len(), core.wall_time_of(deadline_ms))?;
            ids.iter().try_for_each(|id| writeln!(out, "\t0x{id:x}"))?;
        }
    }

    writeln!(out, "ephemeral nodes dump:")?;
    let mut owners: Vec<i64> = core.tree().sessions_with_ephemerals().collect();
    owners.sort_unstable();
    writeln!(out, "Sessions with Ephemerals ({}):", owners.len())?;
    for owner in owners {
        writeln!(out, "0x{owner:x}:")?;
        core.tree().ephemerals_of(owner).iter().try_for_each(|path| writeln!(out, "\t{path}"))?;
    }

    writeln!(out, "Connections dump:")?;
    write_connection_deadlines(core, out)
}

/// Lists the connections by expiry time, which is that of their sessions.
fn write_connection_deadlines(core: &Core, out: &mut String) -> fmt::Result {
    let by_session_id: HashMap<i64, &Connection> = core
        .connections()
        .filter(|(_, connection)| connection.session_id != 0)
        .map(|(_, connection)| (connection.session_id, connection))
        .collect();
    let by_deadline: Vec<(i64, Vec<&Connection>)> = core
        .sessions()
        .deadlines()
        .map(|(deadline_ms, ids)| {
            (deadline_ms, ids.iter().filter_map(|id| by_session_id.get(id).copied()).collect())
        })
        .filter(|(_, connections): &(i64, Vec<_>)| !connections.is_empty())
        .collect();

    writeln!(out, "Connections Sets ({})/({}):", by_deadline.len(), core.connections().count())?;
    let write = |connection: &Connection, out: &mut String| {
        let address = std::net::SocketAddr::new(connection.peer, connection.peer_port);
        writeln!(out, "\tip: /{address} sessionId: 0x{:x}", connection.session_id)
    };
    for (deadline_ms, connections) in by_deadline {
        writeln!(out, "{} expire at {}:", connections.len(), core.wall_time_of(deadline_ms))?;
        connections.into_iter().try_for_each(|connection| write(connection, out))?;
    }

    // List connections without a session last, such as the one that sent this command.
    sorted_connections(core)
        .into_iter()
        .filter(|(_, connection)| connection.session_id == 0)
        .try_for_each(|(_, connection)| write(connection, out))
}

fn write_environment(out: &mut String) -> fmt::Result {
    let variable = |name: &str| std::env::var(name).unwrap_or_else(|_| "<NA>".into());
    let read_file =
        |path: &str| std::fs::read_to_string(path).map_or("<NA>".into(), |text| text.trim().to_owned());
    writeln!(out, "Environment:")?;
    writeln!(out, "zookeeper.version={}", full_version())?;
    writeln!(out, "host.name={}", read_file("/proc/sys/kernel/hostname"))?;
    writeln!(out, "os.name={}", std::env::consts::OS)?;
    writeln!(out, "os.arch={}", std::env::consts::ARCH)?;
    writeln!(out, "os.version={}", read_file("/proc/sys/kernel/osrelease"))?;
    writeln!(out, "user.name={}", variable("USER"))?;
    writeln!(out, "user.home={}", variable("HOME"))?;
    let directory =
        std::env::current_dir().map_or("<NA>".into(), |directory| directory.display().to_string());
    writeln!(out, "user.dir={directory}")
}

fn session_of(core: &Core, id: ConnectionId) -> i64 {
    core.connection(id).map_or(0, |connection| connection.session_id)
}

/// The paths with data watches, by session.
pub(crate) fn watches_by_session(core: &Core) -> BTreeMap<i64, Vec<&str>> {
    let mut by_session: BTreeMap<i64, Vec<&str>> = BTreeMap::new();
    for (path, watchers) in core.watches().data_watchers() {
        for id in watchers {
            by_session.entry(session_of(core, id)).or_default().push(path);
        }
    }
    by_session
}

#[cfg(test)]
pub(crate) mod tests {
    use streamkeeper_keeper_database::tree::Tree;

    use super::*;
    use crate::core::{CoreOptions, Now};
    use crate::ensemble::{Members, Settings};

    /// The recorded responses of Apache's members, with numbers substituted for the port placeholders.
    pub(crate) fn recorded() -> serde_json::Value {
        let mut text = include_str!("../tests/foreign/fixtures/ensemble-3.9.json").to_owned();
        for (port, first) in [("client-port-", "1000"), ("quorum-port-", "2000"), ("election-port-", "3000")]
        {
            text = text.replace(port, first);
        }
        serde_json::from_str(&text).unwrap()
    }

    /// A core in the same state as the recorded member with this `role`.
    pub(crate) fn member(recorded: &serde_json::Value, role: &str) -> Core {
        let (id, state) = match role {
            "leader" => (2, State::Leading),
            "follower" => (1, State::Following),
            _ => (4, State::Observing),
        };
        let mut tree = Tree::new(true);
        tree.set_last_zxid(0x1_0000_0009);
        let mut core = Core::new(tree, BTreeMap::new(), CoreOptions::default(), Now::default());
        let conf = recorded[role]["conf"].as_str().unwrap();
        core.set_standing(MemberStatus {
            id,
            state,
            leader: Some(2),
            source: (role != "leader").then_some(2),
            since_ms: 0,
            learners: Vec::new(),
            pending_syncs: 0,
            members: Members::parse(conf.split_once("membership: \n").unwrap().1).unwrap(),
            settings: Settings { init_limit: 20, sync_limit: 10, ..Settings::default() },
            changes: false,
        });
        core
    }

    /// Makes the member lose its leader.
    pub(crate) fn lose_leader(core: &mut Core) {
        let standing = core.standing().unwrap().clone();
        core.set_standing(MemberStatus { leader: None, state: State::Looking, ..standing });
    }

    #[test]
    fn four_letter_responses_of_ensemble_members_match_apache() {
        let recorded = recorded();
        let info = ServerInfo::default();
        let names = |text: &str| -> Vec<String> {
            text.lines().filter_map(|line| Some(line.split_once([':', '='])?.0.to_owned())).collect()
        };
        for role in ["leader", "follower", "observer"] {
            let mut core = member(&recorded, role);
            let apache_response = |word: &str| recorded[role][word].as_str().unwrap();
            for word in ["conf", "srvr"] {
                assert_eq!(
                    names(&text_of(&mut core, word, &info)),
                    names(apache_response(word)),
                    "{role}: {word}"
                );
            }
            let ensemble_part = |conf: &str| conf.split_once("serverId=").unwrap().1.to_owned();
            assert_eq!(
                ensemble_part(&text_of(&mut core, "conf", &info)),
                ensemble_part(apache_response("conf")),
                "{role}"
            );
            assert_eq!(text_of(&mut core, "isro", &info), "rw");
            for (name, value) in member_state_entries(&core) {
                assert_eq!(recorded[role]["mntr"][format!("zk_{name}")], value, "{role}");
            }

            lose_leader(&mut core);
            for word in "srvr stat conf cons dump isro hash wchs dirs srst crst ruok".split(' ') {
                assert_eq!(text_of(&mut core, word, &info), recorded["looking"][word], "{word}");
            }
        }
    }

    #[test]
    fn version_includes_the_release_date() {
        assert_eq!(VERSION_AND_RELEASE_TIME.0, env!("CARGO_PKG_VERSION"), "update VERSION_AND_RELEASE_TIME");
        let (version, built) = full_version().split_once(", built on ").expect("ZooKeeper's version format");
        assert_eq!(version, VERSION);
        // The expected format is `2025-08-19 19:53 UTC`.
        assert!(built.len() == 20 && built.ends_with(" UTC"), "{built}");
    }
}
