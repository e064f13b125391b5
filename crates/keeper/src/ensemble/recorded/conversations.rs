//! The message exchanges of Apache's `Zab1_0Test`. That test uses zxids with gaps, which no real leader
//! produces; here they have none.

use std::collections::BTreeMap;

use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::storage::snapshot_reader::ReceivedSnapshot as Snapshot;
use streamkeeper_keeper_database::tree::Tree;
use streamkeeper_keeper_database::txn::{LoggedTxn, Txn, TxnHeader};
use streamkeeper_keeper_database::zxid;
use streamkeeper_zk_client::proto::numbers::op;

use super::super::{Effect, Event, ForwardedRequest, Members, Packet, Peer, Role, Settings, Stored, Vote};
use super::{batch, elect};

/// One step of a conversation.
enum Step {
    /// The peer receives this packet from the other server.
    Receives(Packet),
    /// Expects this to be the peer's next packet.
    Sends(Packet),
    /// The peer receives a snapshot as of this zxid.
    Snapshot(i64),
    /// Expects these accepted and current epochs.
    Epochs(i64, i64),
    /// Expects the transactions up to this zxid to be applied.
    Applied(i64),
    /// The peer, as the leader, proposes a transaction with this zxid.
    Proposes(i64),
    /// This many ticks pass, while the other server responds to pings.
    Ticks(i64),
    /// Expects the peer to have closed the link.
    HungUp,
}

use Step::*;

const LINK: u64 = 7;

fn members() -> Members {
    let text = "server.1=a:1:2:participant\nserver.2=b:1:2:participant\nserver.3=c:1:2:participant\nserver.4=d:1:2:observer\nversion=0";
    Members::parse(text).unwrap()
}

fn txns(zxid: i64) -> streamkeeper_keeper_database::txns::Txns {
    batch([(&zxid, &vec![0; 40])].into_iter()).unwrap()
}

fn ack_packet(zxid: i64) -> Packet {
    Packet::Acks { first: zxid, last: zxid }
}

fn new_leader(epoch: i64) -> Packet {
    Packet::NewLeader { epoch, config: members().to_string() }
}

/// Runs a scripted exchange with server 2. The peer with `id` 1 follows or leads server 2; with `id` 4 it
/// observes.
fn run_exchange(name: &str, id: i64, leader: i64, steps: Vec<Step>) {
    let mut peer = Peer::new(id, members(), Settings::default(), Stored::default());
    let mut now_ms = 1000;
    let mut events = Vec::new();
    let mut sent = Vec::new();
    let mut applied = 0;
    let mut hung_up = false;
    let mut role = Role::Looking;
    let mut effects = elect(&mut peer, Vote { leader, zxid: 0, epoch: 0 });
    if leader != id {
        events.push(Event::Dialled(leader, Some(LINK)));
    }

    let mut steps = steps.into_iter();
    loop {
        for effect in effects.drain(..) {
            match effect {
                Effect::Send(LINK, Packet::Ping { zxid, .. }) if leader == id => {
                    events.push(Event::Packet(LINK, Packet::Ping { zxid, touched: Some(vec![]) }));
                }
                Effect::Send(_, packet) => sent.push(packet),
                Effect::Log(txns) => events.push(Event::Logged(txns.last_zxid())),
                Effect::Commit(zxid) => applied = zxid,
                Effect::HangUp(_) => hung_up = true,
                Effect::Role(new_role) => role = new_role,
                _ => {}
            }
        }

        let event = match events.pop() {
            Some(event) => event,
            None => match steps.next() {
                None => break,
                Some(Receives(packet)) => Event::Packet(LINK, packet),
                Some(Sends(packet)) => {
                    assert!(!sent.is_empty(), "{name}: expected {packet:?}, but nothing was sent");
                    assert_eq!(sent.remove(0), packet, "{name}");
                    continue;
                }
                Some(Snapshot(zxid)) => {
                    let mut tree = Tree::new(false);
                    tree.set_last_zxid(zxid);
                    applied = zxid;
                    Event::Snapshot(LINK, Box::new(self::Snapshot { tree, sessions: BTreeMap::new() }))
                }
                Some(Epochs(accepted, current)) => {
                    let epochs = peer.epochs();
                    assert_eq!((epochs.accepted, epochs.current), (accepted, current), "{name}");
                    continue;
                }
                Some(Applied(zxid)) => {
                    assert_eq!(applied, zxid, "{name}");
                    continue;
                }
                Some(Proposes(zxid)) => {
                    assert!(matches!(role, Role::Leading { .. }), "{name}");
                    Event::Proposed(txns(zxid))
                }
                Some(Ticks(0)) => continue,
                Some(Ticks(count)) => {
                    now_ms += Settings::default().tick_ms;
                    steps = vec![Ticks(count - 1)].into_iter().chain(steps).collect::<Vec<_>>().into_iter();
                    Event::Tick
                }
                Some(HungUp) => {
                    assert!(hung_up, "{name}");
                    continue;
                }
            },
        };
        peer.step(event, now_ms, &mut effects);
    }
    assert!(sent.is_empty(), "{name}: unexpected packets {sent:?}");
}

#[test]
fn learner_exchanges_match_apache_tests() {
    let [epoch_start, first, second, third] = [0, 1, 2, 3].map(|counter| zxid::first_of(1) + counter);
    let greeting =
        |id, observer| Sends(Packet::LearnerInfo { id, observer, accepted_epoch: 0, config_version: 0 });
    let discovery = |id, observer| {
        vec![
            Epochs(0, 0),
            greeting(id, observer),
            Receives(Packet::LeaderInfo { epoch: 1 }),
            Sends(Packet::AckEpoch { last_zxid: 0, current_epoch: Some(0) }),
            Epochs(1, 0),
        ]
    };
    let after_discovery =
        |id, observer, steps: Vec<Step>| discovery(id, observer).into_iter().chain(steps).collect();
    run_exchange(
        "testNormalFollowerRun",
        1,
        2,
        after_discovery(
            1,
            false,
            vec![
                Receives(Packet::Snap(first)),
                Snapshot(first),
                Receives(new_leader(1)),
                Sends(ack_packet(epoch_start)),
                Epochs(1, 1),
                Applied(first),
                Receives(Packet::Proposals(txns(second))),
                Applied(first),
                Receives(Packet::Commits { first: second, last: second }),
                Receives(Packet::UpToDate),
                Sends(ack_packet(epoch_start)),
                Sends(ack_packet(second)),
                Applied(second),
            ],
        ),
    );
    run_exchange(
        "testNormalFollowerRunWithDiff",
        1,
        2,
        after_discovery(
            1,
            false,
            vec![
                Receives(Packet::Diff(first)),
                Receives(Packet::Proposals(txns(second))),
                Receives(Packet::Commits { first: second, last: second }),
                Receives(new_leader(1)),
                Receives(Packet::UpToDate),
                Sends(ack_packet(epoch_start)),
                Epochs(1, 1),
                Applied(second),
                Sends(ack_packet(epoch_start)),
            ],
        ),
    );
    run_exchange(
        "testNormalFollowerRun_ProcessCommitInSyncAfterAckNewLeader",
        1,
        2,
        after_discovery(
            1,
            false,
            vec![
                Receives(Packet::Snap(first)),
                Snapshot(first),
                Receives(Packet::Proposals(txns(second))),
                Receives(new_leader(1)),
                Sends(ack_packet(epoch_start)),
                Epochs(1, 1),
                Applied(first),
                Receives(Packet::Commits { first: second, last: second }),
                Receives(Packet::UpToDate),
                Sends(ack_packet(epoch_start)),
                Sends(ack_packet(second)),
                Applied(second),
            ],
        ),
    );
    run_exchange(
        "testNormalObserverRun",
        4,
        2,
        after_discovery(
            4,
            true,
            vec![
                Receives(Packet::Snap(first)),
                Snapshot(first),
                Receives(new_leader(1)),
                Sends(ack_packet(epoch_start)),
                Epochs(1, 1),
                // Leaders before 3.5 send observers PROPOSAL and COMMIT here.
                Receives(Packet::Proposals(txns(second))),
                Receives(Packet::Commits { first: second, last: second }),
                Receives(Packet::Informs(txns(third))),
                Receives(Packet::UpToDate),
                Sends(ack_packet(epoch_start)),
                Applied(third),
            ],
        ),
    );
}

#[test]
fn leader_exchanges_match_apache_tests() {
    let greeting = |accepted_epoch| {
        Receives(Packet::LearnerInfo { id: 2, observer: false, accepted_epoch, config_version: 0 })
    };
    let ack_epoch = |current_epoch| Receives(Packet::AckEpoch { last_zxid: 0, current_epoch });
    let normal_run = |accepted: i64| {
        let epoch = accepted + 1;
        vec![
            Epochs(0, 0),
            greeting(accepted),
            Sends(Packet::LeaderInfo { epoch }),
            Epochs(epoch, 0),
            ack_epoch(Some(0)),
            Sends(Packet::Diff(0)),
            Sends(new_leader(epoch)),
            Epochs(epoch, epoch),
            Receives(ack_packet(zxid::first_of(epoch))),
            Sends(Packet::UpToDate),
        ]
    };

    run_exchange("testNormalRun", 1, 1, normal_run(0));
    run_exchange("testLeaderBehind", 1, 1, normal_run(20));

    let first = zxid::first_of(1) + 1;
    let unacknowledged_proposal = [Proposes(first), Sends(Packet::Proposals(txns(first))), Ticks(12), HungUp];
    run_exchange("testTxnTimeout", 1, 1, normal_run(0).into_iter().chain(unacknowledged_proposal).collect());
    run_exchange(
        "testAbandonBeforeACKEpoch",
        1,
        1,
        vec![greeting(0), Sends(Packet::LeaderInfo { epoch: 1 }), Ticks(12), HungUp, Epochs(1, 0)],
    );

    // Not in Apache's tests: a learner that accepted the epoch from another leader does not count again.
    run_exchange(
        "a promise counts once",
        1,
        1,
        vec![greeting(0), Sends(Packet::LeaderInfo { epoch: 1 }), ack_epoch(None), HungUp, Epochs(1, 0)],
    );

    // The writes before and after a `sync` reach a quorum at the same time.
    let sync =
        ForwardedRequest { session_id: 5, cxid: 1, op: op::SYNC, request: Box::default(), ids: Vec::new() };
    let commit = |zxid| Sends(Packet::Commits { first: zxid, last: zxid });
    let in_order = [
        Proposes(first),
        Sends(Packet::Proposals(txns(first))),
        Receives(Packet::Request(sync)),
        Proposes(first + 1),
        Sends(Packet::Proposals(txns(first + 1))),
        Receives(Packet::Acks { first, last: first + 1 }),
        commit(first),
        Sends(Packet::Sync),
        commit(first + 1),
    ];
    run_exchange("a sync among commits", 1, 1, normal_run(0).into_iter().chain(in_order).collect());

    // The leader steps down instead of truncating a follower with a newer history.
    run_exchange(
        "a follower with a newer history",
        1,
        1,
        vec![
            greeting(0),
            Sends(Packet::LeaderInfo { epoch: 1 }),
            Receives(Packet::AckEpoch { last_zxid: 5, current_epoch: Some(0) }),
            HungUp,
            Epochs(1, 0),
        ],
    );
}

/// A snapshot from a leader that was never established can contain uncommitted transactions.
#[test]
fn learner_requests_a_snapshot_if_its_local_snapshot_cannot_be_truncated() {
    let start = zxid::first_of(1);
    assert_trunc_is_rejected(start + 5, vec![], start + 3);
}

#[test]
fn learner_requests_a_snapshot_if_trunc_would_remove_transactions_of_the_leader() {
    let start = zxid::first_of(1);
    assert_trunc_is_rejected(0, vec![(start + 1, start + 5)], start + 7);
}

/// Sends `TRUNC(1:3)` to a learner whose history ends at 1:5.
fn assert_trunc_is_rejected(since: i64, ranges: Vec<(i64, i64)>, elected_zxid: i64) {
    let [learner_zxid, common_zxid] = [zxid::first_of(1) + 5, zxid::first_of(1) + 3];
    let stored = Stored { epochs: Epochs { accepted: 1, current: 1 }, since, ranges };
    let mut peer = Peer::new(1, members(), Settings::default(), stored);
    elect(&mut peer, Vote { leader: 2, zxid: elected_zxid, epoch: i64::MAX });
    let mut effects = Vec::new();
    let mut step = |event| {
        peer.step(event, 1000, &mut effects);
        std::mem::take(&mut effects)
    };
    let sends_learner_info = |effects: Vec<Effect>, link| matches!(effects[..], [Effect::Send(to, Packet::LearnerInfo { id: 1, .. })] if to == link);
    let ack_epoch_fields = |effects: &[Effect]| match effects.last() {
        Some(Effect::Send(_, Packet::AckEpoch { last_zxid, current_epoch })) => (*last_zxid, *current_epoch),
        other => panic!("{other:?}"),
    };

    assert!(sends_learner_info(step(Event::Dialled(2, Some(1))), 1));
    assert_eq!(
        ack_epoch_fields(&step(Event::Packet(1, Packet::LeaderInfo { epoch: 2 }))),
        (learner_zxid, Some(1))
    );
    let effects = step(Event::Packet(1, Packet::Trunc(common_zxid)));
    assert!(matches!(effects[..], [Effect::HangUp(1), Effect::Dial(2)]), "{effects:?}");

    assert!(sends_learner_info(step(Event::Dialled(2, Some(2))), 2));
    // No leader has this zxid in its log, so it forces a snapshot.
    assert_eq!(
        ack_epoch_fields(&step(Event::Packet(2, Packet::LeaderInfo { epoch: 2 }))),
        (zxid::first_of(3), None)
    );
    step(Event::Packet(2, Packet::Snap(common_zxid)));
    let mut tree = Tree::new(false);
    tree.set_last_zxid(common_zxid);
    let effects = step(Event::Snapshot(2, Box::new(Snapshot { tree, sessions: BTreeMap::new() })));
    assert!(matches!(effects[..], [Effect::Install(_)]), "{effects:?}");
}

#[test]
fn reconfig_needs_a_quorum_of_the_new_members() {
    let settings = Settings { reconfig: true, ..Settings::default() };
    let mut peer = Peer::new(1, members(), settings, Stored::default());
    elect(&mut peer, Vote { leader: 1, zxid: 0, epoch: 0 });
    let epoch_start = zxid::first_of(1);
    let mut proposed = members();
    proposed.remove(2);
    proposed.version = epoch_start + 1;
    let header = TxnHeader { client_id: 1, cxid: 0, zxid: epoch_start + 1, time_ms: 0 };
    let data = Some(proposed.to_string().into_bytes().into());
    let txn = Txn::Reconfig { path: "/zookeeper/config".into(), data, version: -1 };
    let mut bytes = Vec::new();
    LoggedTxn { header, txn, digest: None }.write(&mut bytes);

    let join_events = |link, id| {
        [
            Packet::LearnerInfo { id, observer: false, accepted_epoch: 0, config_version: 0 },
            Packet::AckEpoch { last_zxid: 0, current_epoch: Some(0) },
            ack_packet(epoch_start),
        ]
        .map(|packet| Event::Packet(link, packet))
    };
    let mut commits = |events: Vec<Event>| {
        let mut effects = Vec::new();
        for event in events {
            peer.step(event, 1000, &mut effects);
        }
        effects.iter().any(|effect| matches!(effect, Effect::Commit(zxid) if *zxid == epoch_start + 1))
    };

    commits(join_events(1, 2).into());
    let txns = batch([(&(epoch_start + 1), &bytes)].into_iter()).unwrap();
    // Two of the three old voters have acknowledged, but only one of the two new ones.
    let old_quorum_acks = vec![
        Event::Proposed(txns),
        Event::Logged(epoch_start + 1),
        Event::Packet(1, ack_packet(epoch_start + 1)),
    ];
    assert!(!commits(old_quorum_acks));
    commits(join_events(2, 3).into());
    assert!(commits(vec![Event::Packet(2, ack_packet(epoch_start + 1))]));
}
