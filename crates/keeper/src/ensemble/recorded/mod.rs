//! Compatibility tests that replay traffic recorded from real Apache ZooKeeper ensembles.
//!
//! `tests/data/ensembles` has the traffic between three Apache ZooKeeper 3.9.4 servers (`…_3.8`: 3.8.0). The
//! first lines of each file describe the scenario. Every other line is a packet: its time (ms), sender,
//! receiver, port, connection number, type and bytes.
//!
//! A peer replaces each learner and each leader in turn, with the same data on disk and the same incoming
//! packets. It must send the same packets, byte for byte, except for the differences that the tests list with
//! their reasons.

mod conversations;
mod leader;
mod learner;
mod relay;
mod synchronizations;

use std::collections::BTreeMap;
use std::io::Read;

use streamkeeper_keeper_database::txns::{Proposals, Txns};

use super::{Decoder, Effect, Event, Greeting, Members, Notification, Packet, Peer, ServerId, State, Vote};

const RECORDINGS: [&str; 14] = [
    "busy",
    "busy_3.8",
    "diff",
    "diff_3.8",
    "extended",
    "first_start",
    "leader_killed",
    "observer",
    "reconfig",
    "snap_empty",
    "snap_old",
    "trunc",
    "trunc_late",
    "writes",
];

/// One line of a recording: a packet with its sender, receiver and connection.
#[derive(Debug)]
struct RecordedPacket {
    from: ServerId,
    to: ServerId,
    to_quorum_port: bool,
    connection: u64,
    kind: String,
    bytes: Vec<u8>,
}

/// Reads all packets of a recording, in order.
fn read(name: &str) -> Vec<RecordedPacket> {
    let path = format!("{}/tests/data/ensembles/{name}.txt.gz", env!("CARGO_MANIFEST_DIR"));
    let mut text = String::new();
    flate2::read::GzDecoder::new(std::fs::File::open(path).unwrap()).read_to_string(&mut text).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with('#'));
    lines
        .map(|line| {
            let fields: Vec<&str> = line.split(' ').collect();
            let digits = fields.get(6).copied().unwrap_or_default();
            RecordedPacket {
                from: fields[1].parse().unwrap(),
                to: fields[2].parse().unwrap(),
                to_quorum_port: fields[3] == "quorum",
                connection: fields[4].parse().unwrap(),
                kind: fields[5].to_owned(),
                bytes: hex::decode(digits).unwrap(),
            }
        })
        .collect()
}

/// Decodes a recorded quorum packet. Returns `None` for a snapshot or the end of a connection.
fn packet(line: &RecordedPacket) -> Option<Packet> {
    let mut decoder = Decoder::default();
    decoder.feed(&line.bytes);
    if line.kind == "SNAPSHOT" {
        return None;
    }
    decoder.next_packet().unwrap()
}

fn notification(line: &RecordedPacket) -> Option<Notification> {
    (line.kind == "NOTIFICATION").then(|| Notification::read(line.from, &line.bytes[4..]).unwrap())
}

/// All configurations in a recording, by version.
fn configurations(lines: &[RecordedPacket]) -> BTreeMap<i64, Members> {
    let texts = lines.iter().filter_map(|line| match quorum_packet(line) {
        Some(Packet::NewLeader { config, .. }) => Some(config),
        _ => notification(line).and_then(|message| message.config),
    });
    let members = texts.map(|text| Members::parse(&text).unwrap());
    members.map(|members| (members.version, members)).collect()
}

fn quorum_packet(line: &RecordedPacket) -> Option<Packet> {
    if line.to_quorum_port { packet(line) } else { None }
}

/// Collects the encoded transactions of a recording, by zxid.
fn transactions(lines: &[RecordedPacket]) -> BTreeMap<i64, Vec<u8>> {
    let mut all = BTreeMap::new();
    for line in lines {
        if let Some(Packet::Proposals(txns) | Packet::Informs(txns)) = quorum_packet(line) {
            all.extend(txns.iter().map(|(zxid, txn)| (zxid, txn.to_vec())));
        }
    }
    all
}

fn batch<'a>(txns: impl Iterator<Item = (&'a i64, &'a Vec<u8>)>) -> Option<Txns> {
    let mut batch = Proposals::default();
    txns.for_each(|(zxid, txn)| batch.push(*zxid, txn));
    Txns::new(batch)
}

/// Expands a run into its wire packets, each formatted as type, zxid and hex bytes.
fn wire_packets(packet: &Packet) -> Vec<String> {
    let mut bytes = Vec::new();
    packet.write(&mut bytes);
    let mut packets = Vec::new();
    while !bytes.is_empty() {
        let length = i32::from_be_bytes(bytes[12..16].try_into().unwrap()).max(0) as usize;
        // Only requests carry identities, and they are never part of a run.
        let end = if bytes[..4] == [0, 0, 0, 1] { bytes.len() } else { 20 + length };
        packets.push(describe_wire_packet(&bytes[..end]));
        bytes.drain(..end);
    }
    packets
}

fn describe_wire_packet(bytes: &[u8]) -> String {
    let kind = i32::from_be_bytes(bytes[..4].try_into().unwrap());
    let zxid = i64::from_be_bytes(bytes[4..12].try_into().unwrap());
    let data = hex::encode(&bytes[12..]);
    format!("{kind} {zxid:x} {data}")
}

/// Makes a peer elect a leader, by sending it `vote` from all other voters.
fn elect(peer: &mut Peer, vote: Vote) -> Vec<Effect> {
    let mut effects = Vec::new();
    peer.step(Event::Start, 0, &mut effects);
    let others: Vec<ServerId> = peer.members().voters().filter(|id| *id != peer.id()).collect();
    for from in others {
        let message = Notification { from, state: State::Looking, vote, round: 1, config: None };
        peer.step(Event::Notification(message), 0, &mut effects);
    }
    if peer.state() == State::Looking {
        peer.step(Event::Tick, 1000, &mut effects);
    }
    effects
}

#[test]
fn recorded_packets_round_trip_byte_for_byte() {
    for name in RECORDINGS {
        for line in read(name) {
            let mut reencoded = Vec::new();
            match line.kind.as_str() {
                "CLOSE" => continue,
                "GREETING" => {
                    let (greeting, length) = Greeting::read(&line.bytes).unwrap().unwrap();
                    assert_eq!((greeting.id, length), (line.from, line.bytes.len()));
                    greeting.write(false, &mut reencoded);
                }
                "NOTIFICATION" => notification(&line).unwrap().write(&mut reencoded),
                "SNAPSHOT" => {
                    let snapshot = streamkeeper_keeper_database::storage::snapshot_reader::read_stream(
                        &line.bytes[..],
                        1,
                        false,
                    );
                    assert!(snapshot.unwrap().tree.get("/zookeeper").is_some());
                    continue;
                }
                _ => packet(&line).unwrap().write(&mut reencoded),
            }
            assert_eq!(reencoded, line.bytes, "{name}: {line:?}");
        }
    }
}
