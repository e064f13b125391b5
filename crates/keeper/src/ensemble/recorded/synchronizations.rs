//! Tests how a leader synchronizes a learner that is missing transactions or has extra ones. The cases are
//! those of Apache's `LearnerHandlerTest`, `DIFFSyncTest`, `DIFFSyncConsistencyTest` and `TruncateTest`, run
//! against a leading peer.
//!
//! Where an original test's log has gaps within an epoch, the log here has none, because no real leader
//! leaves any.

use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::zxid;

use super::super::{Effect, Event, Members, Packet, Peer, Settings, Stored, Vote};
use super::elect;

/// Each case has Apache's test name, the leader's snapshot zxid and log, the learner's last zxid, and what
/// Apache's leader sends. A zxid is `epoch:counter`. The transactions after a `+` are sent with their commits.
const CASES: &[(&str, &str, &str, &str, &str)] = &[
    ("testEmptyCommittedLog", "0:1", "", "0:3", "TRUNC 0:1"),
    ("testEmptyCommittedLog", "0:1", "", "0:1", "DIFF 0:1"),
    ("testEmptyCommittedLog", "0:1", "", "0:0", "SNAP"),
    ("testCommittedLog", "0:1", "0:2-5", "0:6", "TRUNC 0:5"),
    ("testCommittedLog", "0:1", "0:2-5", "0:2", "DIFF 0:5 + 0:3-5"),
    ("testCommittedLog", "0:1", "0:2-5", "0:1", "SNAP"),
    ("testTxnLog", "0:1", "0:2-9", "0:3", "DIFF 0:9 + 0:4-9"),
    ("testTxnLogProposalIteratorClosure", "0:7", "", "0:4", "SNAP"),
    ("testTxnLogOnly", "0:1", "0:2-8", "0:2", "DIFF 0:8 + 0:3-8"),
    ("testTxnLogOnly", "0:1", "0:2-8", "0:1", "SNAP"),
    ("testTxnLogWithNegativeZxid", "15:1", "15:2-9", "15:3", "DIFF 15:9 + 15:4-9"),
    ("testNewEpochZxid", "0:0", "0:1-1 1:1-2", "0:0", "SNAP"),
    ("testNewEpochZxid", "0:0", "0:1-1 1:1-2", "1:0", "DIFF 1:2 + 1:1-2"),
    ("testNewEpochZxid", "0:0", "0:1-1 1:1-2", "2:0", "DIFF 2:0"),
    ("testCrossEpochTrunc", "1:0", "1:1-1 2:1-2 4:1-1", "3:1", "SNAP"),
    ("testTxnLogGap", "0:6", "0:7-8", "0:3", "SNAP"),
    // A learner was disconnected, and lacks a transaction that only the re-elected leader had logged.
    ("testTxnLoss_FailToPersistAndCommitTxns", "0:0", "1:1-3", "1:2", "DIFF 1:3 + 1:3-3"),
    ("testInconsistentDueToUncommittedLog", "0:0", "1:1-3", "1:2", "DIFF 1:3 + 1:3-3"),
    // A learner joins with the log of a standalone server.
    ("testTruncate", "0:0", "1:1-12", "1:52", "TRUNC 1:12"),
    // Not in Apache's tests: a deposed leader returns with an uncommitted transaction.
    ("after a commit in a later epoch", "0:0", "1:1-2 2:1-2", "1:3", "SNAP"),
    ("from an epoch without commits", "0:0", "1:1-2", "2:1", "TRUNC 1:2"),
];

fn parse_zxid(text: &str) -> i64 {
    let (epoch, counter) = text.split_once(':').unwrap();
    zxid::first_of(epoch.parse().unwrap()) + counter.parse::<i64>().unwrap()
}

fn parse_ranges(text: &str) -> Vec<(i64, i64)> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap();
        (parse_zxid(first), parse_zxid(&format!("{}:{last}", first.split_once(':').unwrap().0)))
    };
    text.split_whitespace().map(range).collect()
}

fn format_zxid(zxid: i64) -> String {
    format!("{}:{}", zxid::epoch(zxid), zxid::counter(zxid))
}

/// Describes the packets that a leader with this history sends to this learner before NEWLEADER.
fn describe_sync_packets(since: i64, log: &[(i64, i64)], learner_zxid: i64) -> String {
    let members = Members::parse("server.1=a:1:2\nserver.2=b:1:2\nserver.3=c:1:2").unwrap();
    let last = log.last().map_or(since, |(_, last)| *last);
    let epochs = Epochs { accepted: 20, current: 20 };
    let mut peer = Peer::new(1, members, Settings::default(), Stored { epochs, since, ranges: log.to_vec() });
    elect(&mut peer, Vote { leader: 1, zxid: last, epoch: 20 });

    let info = Packet::LearnerInfo { id: 2, observer: false, accepted_epoch: 20, config_version: 0 };
    let ack_epoch = Packet::AckEpoch { last_zxid: learner_zxid, current_epoch: Some(0) };
    let mut effects = Vec::new();
    for packet in [info, ack_epoch] {
        peer.step(Event::Packet(7, packet), 1000, &mut effects);
    }

    let mut sync_mode = None;
    let mut sent_ranges = Vec::new();
    for effect in effects {
        match effect {
            Effect::Send(7, Packet::Diff(zxid)) => sync_mode = Some(format!("DIFF {}", format_zxid(zxid))),
            Effect::Send(7, Packet::Trunc(zxid)) => sync_mode = Some(format!("TRUNC {}", format_zxid(zxid))),
            Effect::SendSnapshot(7) => sync_mode = Some("SNAP".to_owned()),
            Effect::SendLogged(7, after, up_to) => {
                assert!(sync_mode.is_some());
                let sent = log.iter().map(|(first, last)| ((after + 1).max(*first), up_to.min(*last)));
                let sent = sent.filter(|(first, last)| first <= last);
                sent_ranges.extend(
                    sent.map(|(first, last)| format!("{}-{}", format_zxid(first), zxid::counter(last))),
                );
            }
            Effect::Send(7, Packet::NewLeader { .. }) => {
                let sync_mode = sync_mode.expect("nothing comes before NEWLEADER");
                return if sent_ranges.is_empty() {
                    sync_mode
                } else {
                    format!("{sync_mode} + {}", sent_ranges.join(" "))
                };
            }
            _ => {}
        }
    }
    panic!("no NEWLEADER");
}

#[test]
fn synchronization_matches_apache_leader() {
    for (test, since, log, learner_zxid, apache_sends) in CASES {
        let sent = describe_sync_packets(parse_zxid(since), &parse_ranges(log), parse_zxid(learner_zxid));
        assert_eq!(sent, *apache_sends, "{test}: {learner_zxid}");
    }
}
