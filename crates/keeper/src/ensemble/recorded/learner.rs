//! Replays the recordings with a peer in the role of each learner.

use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::storage::snapshot_reader::read_stream;
use streamkeeper_keeper_database::zxid;

use super::super::{Effect, Event, Packet, Peer, Settings, Stored, Vote};
use super::{
    RECORDINGS, RecordedPacket, configurations, describe_wire_packet, elect, packet, read, wire_packets,
};

/// The packet types that a learner sends on its own initiative, and not on behalf of its clients.
const PROTOCOL_PACKET_TYPES: [&str; 4] = ["FOLLOWERINFO", "OBSERVERINFO", "ACKEPOCH", "ACK"];

/// The known differences between a peer and a recorded learner, by recording and connection, and why they are
/// acceptable.
const DIFFERENCES: [(&str, u64, &str); 2] =
    [("busy_3.8", 13, EXTRA_ACKS_REASON), ("diff_3.8", 13, EXTRA_ACKS_REASON)];
const EXTRA_ACKS_REASON: &str = "3.8.0 also acknowledges transactions that came with their commits. The leader does not wait for that; 3.9.5 does not.";

/// Replays one connection with a peer as its learner. Returns the packets that the peer sent.
fn replay_as(learner: i64, conversation: &[&RecordedPacket], all: &[RecordedPacket]) -> Option<Vec<String>> {
    let first_packet_of_kind =
        |kind: &str| conversation.iter().find(|line| line.kind == kind).and_then(|line| packet(line));
    let Some(Packet::LearnerInfo { accepted_epoch, config_version, .. }) = packet(conversation[0]) else {
        panic!("{:?}", conversation[0]);
    };
    let Some(Packet::AckEpoch { last_zxid, current_epoch }) = first_packet_of_kind("ACKEPOCH") else {
        return None;
    };

    let leader = conversation[0].to;
    let configurations = configurations(all);
    let reconfig = configurations.keys().any(|version| *version != 0);

    let stored = match zxid::counter(last_zxid) {
        0 => Stored { since: last_zxid, ..Stored::default() },
        _ => Stored {
            ranges: vec![(zxid::first_of(zxid::epoch(last_zxid)) + 1, last_zxid)],
            ..Stored::default()
        },
    };

    let epochs = Epochs { accepted: accepted_epoch, current: current_epoch.unwrap_or(accepted_epoch) };
    let settings = Settings { reconfig, ..Settings::default() };
    let members = configurations[&config_version].clone();
    let mut peer = Peer::new(learner, members, settings, Stored { epochs, ..stored });

    let effects = elect(&mut peer, Vote { leader, zxid: 0, epoch: i64::MAX });
    assert!(effects.iter().any(|effect| matches!(effect, Effect::Dial(to) if *to == leader)));

    let mut sent = Vec::new();
    let mut deliver = |event: Event| {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let mut effects = Vec::new();
            peer.step(event, 1000, &mut effects);
            for effect in effects {
                match effect {
                    Effect::Send(_, packet) => sent.extend(wire_packets(&packet)),
                    Effect::Log(txns) => events.push(Event::Logged(txns.last_zxid())),
                    _ => {}
                }
            }
        }
    };

    deliver(Event::Dialled(leader, Some(1)));
    let mut snapshot_zxid = 0;
    for line in conversation.iter().filter(|line| line.from == leader) {
        match (line.kind.as_str(), packet(line)) {
            ("CLOSE", _) => {}
            ("SNAPSHOT", _) => {
                deliver(Event::Snapshot(
                    1,
                    Box::new(read_stream(&line.bytes[..], snapshot_zxid, false).unwrap()),
                ));
            }
            (_, Some(packet)) => {
                if let Packet::Snap(zxid) = packet {
                    snapshot_zxid = zxid;
                }
                deliver(Event::Packet(1, packet));
            }
            (_, None) => panic!("{line:?}"),
        }
    }
    Some(sent)
}

#[test]
fn learner_sends_the_packets_recorded_from_apache() {
    let mut mismatches = Vec::new();
    let mut compared = 0;
    for name in RECORDINGS {
        let all = read(name);
        let mut connections: Vec<u64> =
            all.iter().filter(|line| line.to_quorum_port).map(|line| line.connection).collect();
        connections.sort_unstable();
        connections.dedup();
        for connection in connections {
            let conversation: Vec<&RecordedPacket> =
                all.iter().filter(|line| line.to_quorum_port && line.connection == connection).collect();
            let learner = conversation[0].from;
            let Some(own) = replay_as(learner, &conversation, &all) else { continue };
            let recorded = conversation
                .iter()
                .filter(|line| line.from == learner && PROTOCOL_PACKET_TYPES.contains(&line.kind.as_str()));
            let recorded: Vec<String> = recorded.map(|line| describe_wire_packet(&line.bytes)).collect();
            compared += 1;
            // Allow extra packets at the end: the recorded learner may have been killed before it responded.
            if own.starts_with(&recorded) {
                continue;
            }
            let Some((.., why)) = DIFFERENCES.iter().find(|known| (known.0, known.1) == (name, connection))
            else {
                mismatches.push(format!(
                    "{name} {connection}: {learner} said\n{recorded:#?}\nand a peer\n{own:#?}"
                ));
                continue;
            };
            // The peer's packets must be a subset of the recorded ones.
            assert!(own.iter().all(|packet| recorded.contains(packet)), "{name} {connection}: {why}");
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    assert!(compared >= 40, "{compared}");
}
