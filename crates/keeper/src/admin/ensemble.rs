//! The AdminServer commands that report on the ensemble.

use std::sync::atomic::Ordering;

use serde_json::{Map, Value, json};
use streamkeeper_keeper_database::zxid;

use crate::core::Core;
use crate::ensemble::{Address, Member, State};
use crate::four_letter::ServerInfo;
use crate::member_status::{Learner, MemberStatus};

type Fields = Map<String, Value>;

/// This member's status, if it is serving clients.
fn serving_status(core: &Core) -> Option<&MemberStatus> {
    core.standing().filter(|status| status.leader.is_some())
}

fn put(fields: &mut Fields, pairs: impl IntoIterator<Item = (&'static str, Value)>) {
    fields.extend(pairs.into_iter().map(|(key, value)| (key.to_owned(), value)));
}

/// Reports the current leader. Fails if there is none.
pub(super) fn report_leader(core: &Core, fields: &mut Fields) -> Result<(), &'static str> {
    let status = serving_status(core).ok_or("server is not initialized")?;
    let addresses = status.leader.and_then(|id| status.members.get(id)).map(|leader| &leader.addresses);
    let hosts: Vec<&str> = addresses.into_iter().flatten().map(|address| &*address.host).collect();
    put(
        fields,
        [
            ("is_leader", (status.state == State::Leading).into()),
            ("leader_id", status.leader.into()),
            ("leader_ip", hosts.join("|").into()),
        ],
    );
    Ok(())
}

/// A member's client address. This server's own port may be configured outside its `server.N` line.
fn client_address(member: &Member, own_port: Option<i32>) -> String {
    match (&member.client, own_port) {
        ([Some(client), _], _) if client.contains(':') => client.clone(),
        ([Some(port), _], _) => format!("0.0.0.0:{port}"),
        (_, Some(port)) if port > 0 => format!("0.0.0.0:{port}"),
        _ => String::new(),
    }
}

/// Reports the voting members.
pub(super) fn voting_view(core: &Core, info: &ServerInfo, fields: &mut Fields) {
    let view = serving_status(core).into_iter().flat_map(|status| {
        let voters = status.members.iter().filter(|(_, member)| !member.observer);
        voters.map(|(id, member)| {
            let addresses = |port: fn(&Address) -> u16| -> Value {
                member.addresses.iter().map(|address| host_and_port(address, port(address))).collect()
            };
            let own_port = (id == status.id).then_some(info.client_port);
            let view = json!({
                "server_addresses": addresses(|address| address.quorum_port),
                "election_addresses": addresses(|address| address.election_port),
                "client_address": client_address(member, own_port),
                "learner_type": "participant",
            });
            (id.to_string(), view)
        })
    });
    put(fields, [("current_config", Value::Object(view.collect()))]);
}

fn host_and_port(address: &Address, port: u16) -> String {
    match address.host.contains(':') {
        true => format!("[{}]:{port}", address.host),
        false => format!("{}:{port}", address.host),
    }
}

/// A member's quorum or election addresses, in all the forms that ZooKeeper reports.
fn addresses(member: &Member, port: fn(&Address) -> u16) -> Value {
    let endpoints: Vec<String> =
        member.addresses.iter().map(|address| host_and_port(address, port(address))).collect();
    let ports: Vec<u16> = member.addresses.iter().map(port).collect();
    let wildcards: Vec<String> = ports.iter().map(|port| format!("0.0.0.0:{port}")).collect();
    let hosts: Vec<&str> = member.addresses.iter().map(|address| &*address.host).collect();
    let first_address = endpoints.first();
    json!({
        "empty": endpoints.is_empty(),
        "all_addresses": endpoints,
        "wildcard_addresses": wildcards,
        "all_ports": ports,
        "all_host_strings": hosts,
        "reachable_address": first_address,
        "all_reachable_addresses": endpoints,
        "all_reachable_addresses_or_all": endpoints,
        "reachable_or_one": first_address,
        "one": first_address,
    })
}

/// Reports this server's role and Zab state.
pub(super) fn zab_state(core: &Core, info: &ServerInfo, fields: &mut Fields) {
    let own_member = serving_status(core).and_then(|status| Some((status, status.members.get(status.id)?)));
    let Some((status, own_member)) = own_member else {
        return put(fields, [("voting", false.into()), ("zabstate", "".into())]);
    };
    let last_zxid = core.tree().last_zxid();
    put(
        fields,
        [
            ("myid", status.id.into()),
            ("is_leader", (status.state == State::Leading).into()),
            ("quorum_address", addresses(own_member, |address| address.quorum_port)),
            ("election_address", addresses(own_member, |address| address.election_port)),
            ("client_address", client_address(own_member, Some(info.client_port)).into()),
            ("voting", (!own_member.observer).into()),
            ("last_zxid", format!("0x{last_zxid:x}").into()),
            ("zab_epoch", (last_zxid >> 32).into()),
            ("zab_counter", zxid::counter(last_zxid).into()),
            ("zabstate", "broadcast".into()),
        ],
    );
}

/// The observers that are synchronized with this server.
fn synced_observers(core: &Core) -> impl Iterator<Item = &Learner> {
    let learners = core.standing().into_iter().flat_map(|status| &status.learners);
    learners.filter(|learner| learner.observer && learner.synchronized)
}

/// Reports the observers and their connection statistics.
pub(super) fn report_observers(core: &Core, fields: &mut Fields) {
    put(
        fields,
        [
            ("synced_observers", synced_observers(core).count().into()),
            ("observers", synced_observers(core).map(describe_observer).collect()),
        ],
    );
}

/// Returns the connection statistics of one observer.
fn describe_observer(learner: &Learner) -> Value {
    let traffic = &learner.traffic;
    json!({
        "remote_socket_address": traffic.peer.map(|peer| format!("/{peer}")),
        "sid": learner.id,
        "established": traffic.established_ms,
        "queued_packets": traffic.waiting.load(Ordering::Relaxed),
        "queued_packets_size": traffic.waiting_bytes.load(Ordering::Relaxed),
        "packets_received": traffic.received.load(Ordering::Relaxed),
        "packets_sent": traffic.sent.load(Ordering::Relaxed),
        "requests": traffic.requests.load(Ordering::Relaxed),
        "last_zxid": traffic.last_zxid.load(Ordering::Relaxed),
    })
}

/// Resets the observers' connection statistics.
pub(super) fn reset_observers(core: &Core) {
    synced_observers(core).for_each(|learner| learner.traffic.reset());
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::admin::commands::run;
    use crate::four_letter::tests::{lose_leader, member, recorded};

    #[test]
    fn ensemble_commands_match_apaches_responses() {
        let recorded = recorded();
        let info = ServerInfo::default();
        // Strip quotes before comparing, because the recorded responses store ports as strings.
        let text = |value: Value| value.to_string().replace('"', "");
        for role in ["leader", "follower", "observer"] {
            let mut core = member(&recorded, role);
            let mut ask = |command: &str| text(run(&mut core, &info, command, &BTreeMap::new()).into());
            for command in ["leader", "voting_view", "zabstate"] {
                assert_eq!(ask(command), text(recorded[role][format!("http {command}")].clone()), "{role}");
            }
        }
        let mut core = member(&recorded, "leader");
        lose_leader(&mut core);
        for command in ["leader", "voting_view", "zabstate", "stats", "configuration", "dump", "ruok"] {
            let ours = text(run(&mut core, &info, command, &BTreeMap::new()).into());
            assert_eq!(ours, text(recorded["looking"][format!("http {command}")].clone()));
        }
    }
}
