//! Replays the recordings with a peer in the role of each leader.

use std::collections::{BTreeMap, BTreeSet};

use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::zxid;

use super::super::{Effect, Event, LinkId, Packet, Peer, Role, Settings, State, Stored, Vote};
use super::{
    RECORDINGS, RecordedPacket, batch, configurations, describe_wire_packet, elect, notification, packet,
    quorum_packet, read, transactions, wire_packets,
};

/// The known differences between this implementation and a recorded Apache leader. Each entry holds the
/// recording, the connection, the synchronization mode of both leaders, and why the difference is acceptable.
/// Each reason needs a scenario in `tests/keeper/test_interrupted_sync.py`, which runs Apache's learner.
const DIFFERENCES: [(&str, u64, [&str; 2], &str); 9] = [
    ("busy", 11, ["DIFF 100000004", "DIFF 100000004"], PROPOSAL_TIMING_REASON),
    ("busy_3.8", 11, ["DIFF 100000003", "DIFF 100000003"], PROPOSAL_TIMING_REASON),
    ("busy_3.8", 12, ["DIFF 100000019", "DIFF 100000019"], PROPOSAL_TIMING_REASON),
    ("reconfig", 8, ["SNAP 0", "DIFF 0"], EMPTY_TREES_REASON),
    ("reconfig", 12, ["SNAP 0", "DIFF 0"], EMPTY_TREES_REASON),
    ("snap_old", 7, ["SNAP 0", "DIFF 0"], EMPTY_TREES_REASON),
    ("snap_old", 17, ["SNAP 0", "DIFF 300000002"], DIFF_FROM_LOG_REASON),
    ("trunc_late", 7, ["SNAP 0", "DIFF 0"], EMPTY_TREES_REASON),
    ("writes", 6, ["SNAP 0", "DIFF 0"], EMPTY_TREES_REASON),
];
const PROPOSAL_TIMING_REASON: &str =
    "outstanding proposals follow NEWLEADER, as if they had been made a moment later";
const DIFF_FROM_LOG_REASON: &str =
    "the log has the learner's last transaction; Apache's leader also limits the size of a diff";
const EMPTY_TREES_REASON: &str = "the leader has begun its epoch and written nothing: both trees are empty";

/// A leading peer, and the packets that it has sent on each connection.
struct Leader<'a> {
    peer: Peer,
    txns: &'a BTreeMap<i64, Vec<u8>>,
    sent: BTreeMap<LinkId, Vec<String>>,
    is_leading: bool,
    /// The last zxid that was proposed to the peer.
    proposed: i64,
}

impl Leader<'_> {
    fn deliver(&mut self, event: Event) {
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let mut effects = Vec::new();
            self.peer.step(event, 1000, &mut effects);
            for effect in effects {
                match effect {
                    Effect::Send(_, Packet::Ping { .. }) => {}
                    Effect::Send(link, packet) => self.record_sent(link, &packet),
                    Effect::SendLogged(link, after, up_to) => {
                        let txns = batch(self.txns.range(after + 1..=up_to)).unwrap();
                        self.record_sent(link, &Packet::Committed(txns));
                    }
                    Effect::SendSnapshot(link) => self.record_sent(link, &Packet::Snap(0)),
                    Effect::Log(txns) => events.push(Event::Logged(txns.last_zxid())),
                    Effect::Role(role) => self.is_leading = matches!(role, Role::Leading { .. }),
                    _ => {}
                }
            }
        }
    }

    fn record_sent(&mut self, link: LinkId, packet: &Packet) {
        self.sent.entry(link).or_default().extend(wire_packets(packet));
    }
}

/// Replays one epoch with a peer as its leader. Returns the packets that the peer sent on each connection.
fn replay_as(
    leader: i64,
    epoch: i64,
    lines: &[&RecordedPacket],
    earlier_lines: &[RecordedPacket],
    all: &[RecordedPacket],
) -> BTreeMap<LinkId, Vec<String>> {
    // Infer the leader's history from the last vote for it.
    let mut votes =
        earlier_lines.iter().filter_map(notification).filter(|message| message.state == State::Looking);
    let leader_vote = votes.rfind(|message| message.vote.leader == leader);
    let mut leader_vote = leader_vote.map_or(Vote { leader, zxid: 0, epoch: 0 }, |message| message.vote);

    if leader_vote.epoch + 1 < epoch {
        // The leader was designated without an election, so it had the same history as its learners.
        for line in lines {
            if let Some(Packet::AckEpoch { last_zxid, current_epoch: Some(epoch) }) = packet(line) {
                leader_vote = Vote { leader, zxid: last_zxid, epoch };
            }
        }
    }

    let configurations = configurations(all);
    let versions = lines.iter().filter_map(|line| match packet(line) {
        Some(Packet::LearnerInfo { config_version, .. }) => Some(config_version),
        _ => None,
    });
    let members = configurations[&versions.min().unwrap()].clone();

    let txns = transactions(all);
    let mut stored =
        Stored { epochs: Epochs { accepted: epoch - 1, current: leader_vote.epoch }, ..Stored::default() };
    for zxid in txns.keys().filter(|zxid| **zxid <= leader_vote.zxid) {
        match stored.ranges.last_mut() {
            Some((_, last)) if zxid::epoch(*last) == zxid::epoch(*zxid) => *last = *zxid,
            _ => stored.ranges.push((*zxid, *zxid)),
        }
    }
    if stored.ranges.is_empty() {
        stored.since = leader_vote.zxid;
    }

    let settings =
        Settings { reconfig: configurations.keys().any(|version| *version != 0), ..Settings::default() };
    let mut peer = Peer::new(leader, members, settings, stored);
    elect(&mut peer, leader_vote);
    assert_eq!(peer.state(), State::Leading);

    let mut replay = Leader {
        peer,
        txns: &txns,
        sent: BTreeMap::new(),
        is_leading: false,
        proposed: zxid::first_of(epoch),
    };
    for line in lines {
        match (line.from == leader, line.kind.as_str(), packet(line)) {
            (false, "CLOSE", _) => replay.deliver(Event::Closed(line.connection)),
            (false, _, Some(packet)) => replay.deliver(Event::Packet(line.connection, packet)),
            (true, _, Some(Packet::Proposals(new_txns) | Packet::Informs(new_txns))) => {
                let last = new_txns.last_zxid();
                if replay.is_leading && last > replay.proposed {
                    replay.proposed = last;
                    replay.deliver(Event::Proposed(new_txns));
                }
            }
            _ => {}
        }
    }
    replay.sent
}

/// Splits packets into those up to NEWLEADER, later proposals, and the rest. The interleaving of the last two
/// depends on timing.
fn group_packets(sent: &[String]) -> [Vec<&str>; 3] {
    let new_leader = sent.iter().position(|packet| packet.starts_with("10 ")).map_or(sent.len(), |at| at + 1);
    let is_proposal = |packet: &&str| packet.starts_with("2 ") || packet.starts_with("8 ");
    let rest = || sent[new_leader..].iter().map(String::as_str);
    [
        sent[..new_leader].iter().map(String::as_str).collect(),
        rest().filter(is_proposal).collect(),
        rest().filter(|packet| !is_proposal(packet)).collect(),
    ]
}

/// Describes the DIFF, TRUNC or SNAP packet that starts a learner's synchronization.
fn sync_mode(sent: &[String]) -> String {
    let fields: Vec<&str> = sent[1].split(' ').collect();
    let kind = match fields[0] {
        "13" => "DIFF",
        "14" => "TRUNC",
        "15" => "SNAP",
        other => other,
    };
    format!("{kind} {}", fields[1])
}

#[test]
fn leader_sends_the_packets_recorded_from_apache() {
    let mut mismatches = Vec::new();
    let mut compared = 0;
    for name in RECORDINGS {
        let all = read(name);
        let mut epochs = BTreeSet::new();
        for line in &all {
            if let Some(Packet::LeaderInfo { epoch }) = quorum_packet(line) {
                epochs.insert((line.from, epoch));
            }
        }

        for (leader, epoch) in epochs {
            let proposes_epoch = |line: &&RecordedPacket| {
                line.from == leader
                    && matches!(quorum_packet(line), Some(Packet::LeaderInfo { epoch: proposed_epoch }) if proposed_epoch == epoch)
            };
            let links: BTreeSet<u64> =
                all.iter().filter(proposes_epoch).map(|line| line.connection).collect();
            let belongs_to_epoch =
                |line: &&RecordedPacket| line.to_quorum_port && links.contains(&line.connection);
            let first = all.iter().position(|line| belongs_to_epoch(&line)).unwrap();
            let lines: Vec<&RecordedPacket> = all.iter().filter(belongs_to_epoch).collect();
            let sent = replay_as(leader, epoch, &lines, &all[..first], &all);

            for link in links {
                let recorded = lines.iter().filter(|line| {
                    let is_ignored =
                        ["CLOSE", "PING", "SNAPSHOT", "REVALIDATE"].contains(&line.kind.as_str());
                    line.connection == link && line.from == leader && !is_ignored
                });
                let recorded: Vec<String> = recorded
                    .map(|line| match line.kind.as_str() {
                        "SNAP" => wire_packets(&Packet::Snap(0)).remove(0),
                        _ => describe_wire_packet(&line.bytes),
                    })
                    .collect();
                let own = sent.get(&link).cloned().unwrap_or_default();

                compared += 1;
                let is_same = group_packets(&recorded)
                    .iter()
                    .zip(group_packets(&own))
                    .all(|(recorded, own)| own.starts_with(recorded));
                let known_difference = DIFFERENCES.iter().find(|known| (known.0, known.1) == (name, link));
                if let Some((_, _, sync_modes, why)) = known_difference {
                    assert!(!is_same, "{name} {link} does not differ any more: {why}");
                    assert_eq!([sync_mode(&recorded), sync_mode(&own)], *sync_modes, "{name} {link}: {why}");
                } else if !is_same {
                    mismatches
                        .push(format!("{name} {link}: {leader} said\n{recorded:#?}\nand a peer\n{own:#?}"));
                }
            }
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
    assert!(compared >= 40, "{compared}");
}
