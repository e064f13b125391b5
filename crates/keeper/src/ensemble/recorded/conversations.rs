//! The message exchanges of Apache's `Zab1_0Test`. That test uses zxids with gaps, which no real leader
//! produces; here they have none.

use std::collections::BTreeMap;

use super::super::{
    Effect, Epochs, Event, ForwardedRequest, Members, Packet, Peer, Role, Settings, Snapshot, Stored, Vote,
    zxid,
};
use super::{batch, elect};
use crate::proto::op;
use crate::tree::Tree;
use crate::txn::{LoggedTxn, Txn, TxnHeader};

/// One step of a conversation.
enum Step {
    /// The other server says this.
    Hears(Packet),
    /// The peer says this next.
    Says(Packet),
    /// A snapshot comes, as of this transaction.
    Snapshot(i64),
    /// Accepted and current epoch are on the disk.
    Epochs(i64, i64),
    /// All up to this transaction is applied.
    Applied(i64),
    /// The leader's client writes.
    Proposes(i64),
    /// So many ticks pass, and the other server answers each ping.
    Ticks(i64),
    /// The peer has hung up.
    HungUp,
}

use Step::*;

const LINK: u64 = 7;

fn members() -> Members {
    let text = "server.1=a:1:2:participant\nserver.2=b:1:2:participant\nserver.3=c:1:2:participant\nserver.4=d:1:2:observer\nversion=0";
    Members::parse(text).unwrap()
}

fn txns(zxid: i64) -> crate::txns::Txns {
    batch([(&zxid, &vec![0; 40])].into_iter()).unwrap()
}

fn acks(zxid: i64) -> Packet {
    Packet::Acks { first: zxid, last: zxid }
}

fn new_leader(epoch: i64) -> Packet {
    Packet::NewLeader { epoch, config: members().to_string() }
}

/// Leads a conversation with a peer: number 1 follows 2, or leads and is followed by 2; number 4 observes 2.
fn converse(name: &str, id: i64, leader: i64, steps: Vec<Step>) {
    let mut peer = Peer::new(id, members(), Settings::default(), Stored::default());
    let mut now_ms = 1000;
    let mut events = Vec::new();
    let (mut said, mut applied, mut hung_up, mut role) = (Vec::new(), 0, false, Role::Looking);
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
                Effect::Send(_, packet) => said.push(packet),
                Effect::Log(txns) => events.push(Event::Logged(txns.last_zxid())),
                Effect::Commit(zxid) => applied = zxid,
                Effect::HangUp(_) => hung_up = true,
                Effect::Role(new) => role = new,
                _ => {}
            }
        }
        let event = match events.pop() {
            Some(event) => event,
            None => match steps.next() {
                None => break,
                Some(Hears(packet)) => Event::Packet(LINK, packet),
                Some(Says(packet)) => {
                    assert!(!said.is_empty(), "{name}: silent instead of {packet:?}");
                    assert_eq!(said.remove(0), packet, "{name}");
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
    assert!(said.is_empty(), "{name}: also says {said:?}");
}

#[test]
fn learners_converse_as_in_apaches_tests() {
    let [begin, first, second, third] = [0, 1, 2, 3].map(|counter| zxid::first_of(1) + counter);
    let greeting =
        |id, observer| Says(Packet::LearnerInfo { id, observer, accepted_epoch: 0, config_version: 0 });
    let discovery = |id, observer| {
        vec![
            Epochs(0, 0),
            greeting(id, observer),
            Hears(Packet::LeaderInfo { epoch: 1 }),
            Says(Packet::AckEpoch { last_zxid: 0, current_epoch: Some(0) }),
            Epochs(1, 0),
        ]
    };
    let with = |id, observer, steps: Vec<Step>| discovery(id, observer).into_iter().chain(steps).collect();
    converse(
        "testNormalFollowerRun",
        1,
        2,
        with(
            1,
            false,
            vec![
                Hears(Packet::Snap(first)),
                Snapshot(first),
                Hears(new_leader(1)),
                Says(acks(begin)),
                Epochs(1, 1),
                Applied(first),
                Hears(Packet::Proposals(txns(second))),
                Applied(first),
                Hears(Packet::Commits { first: second, last: second }),
                Hears(Packet::UpToDate),
                Says(acks(begin)),
                Says(acks(second)),
                Applied(second),
            ],
        ),
    );
    converse(
        "testNormalFollowerRunWithDiff",
        1,
        2,
        with(
            1,
            false,
            vec![
                Hears(Packet::Diff(first)),
                Hears(Packet::Proposals(txns(second))),
                Hears(Packet::Commits { first: second, last: second }),
                Hears(new_leader(1)),
                Hears(Packet::UpToDate),
                Says(acks(begin)),
                Epochs(1, 1),
                Applied(second),
                Says(acks(begin)),
            ],
        ),
    );
    converse(
        "testNormalFollowerRun_ProcessCommitInSyncAfterAckNewLeader",
        1,
        2,
        with(
            1,
            false,
            vec![
                Hears(Packet::Snap(first)),
                Snapshot(first),
                Hears(Packet::Proposals(txns(second))),
                Hears(new_leader(1)),
                Says(acks(begin)),
                Epochs(1, 1),
                Applied(first),
                Hears(Packet::Commits { first: second, last: second }),
                Hears(Packet::UpToDate),
                Says(acks(begin)),
                Says(acks(second)),
                Applied(second),
            ],
        ),
    );
    converse(
        "testNormalObserverRun",
        4,
        2,
        with(
            4,
            true,
            vec![
                Hears(Packet::Snap(first)),
                Snapshot(first),
                Hears(new_leader(1)),
                Says(acks(begin)),
                Epochs(1, 1),
                // As a leader before 3.5 would.
                Hears(Packet::Proposals(txns(second))),
                Hears(Packet::Commits { first: second, last: second }),
                Hears(Packet::Informs(txns(third))),
                Hears(Packet::UpToDate),
                Says(acks(begin)),
                Applied(third),
            ],
        ),
    );
}

#[test]
fn leaders_converse_as_in_apaches_tests() {
    let greeting = |accepted_epoch| {
        Hears(Packet::LearnerInfo { id: 2, observer: false, accepted_epoch, config_version: 0 })
    };
    let promise = |current_epoch| Hears(Packet::AckEpoch { last_zxid: 0, current_epoch });
    let run = |accepted: i64| {
        let epoch = accepted + 1;
        vec![
            Epochs(0, 0),
            greeting(accepted),
            Says(Packet::LeaderInfo { epoch }),
            Epochs(epoch, 0),
            promise(Some(0)),
            Says(Packet::Diff(0)),
            Says(new_leader(epoch)),
            Epochs(epoch, epoch),
            Hears(acks(zxid::first_of(epoch))),
            Says(Packet::UpToDate),
        ]
    };
    converse("testNormalRun", 1, 1, run(0));
    converse("testLeaderBehind", 1, 1, run(20));
    let first = zxid::first_of(1) + 1;
    let silent = [Proposes(first), Says(Packet::Proposals(txns(first))), Ticks(12), HungUp];
    converse("testTxnTimeout", 1, 1, run(0).into_iter().chain(silent).collect());
    converse(
        "testAbandonBeforeACKEpoch",
        1,
        1,
        vec![greeting(0), Says(Packet::LeaderInfo { epoch: 1 }), Ticks(12), HungUp, Epochs(1, 0)],
    );
    // Not in Apache's tests: who has promised the epoch to another cannot do so again.
    converse(
        "a promise counts once",
        1,
        1,
        vec![greeting(0), Says(Packet::LeaderInfo { epoch: 1 }), promise(None), HungUp, Epochs(1, 0)],
    );
    // One write before a `sync` and one behind it, which a quorum has at the same time.
    let sync =
        ForwardedRequest { session_id: 5, cxid: 1, op: op::SYNC, request: Box::default(), ids: Vec::new() };
    let commit = |zxid| Says(Packet::Commits { first: zxid, last: zxid });
    let in_order = [
        Proposes(first),
        Says(Packet::Proposals(txns(first))),
        Hears(Packet::Request(sync)),
        Proposes(first + 1),
        Says(Packet::Proposals(txns(first + 1))),
        Hears(Packet::Acks { first, last: first + 1 }),
        commit(first),
        Says(Packet::Sync),
        commit(first + 1),
    ];
    converse("a sync among commits", 1, 1, run(0).into_iter().chain(in_order).collect());
    // Who has more than its leader is not made to forget it.
    converse(
        "a follower with a newer history",
        1,
        1,
        vec![
            greeting(0),
            Says(Packet::LeaderInfo { epoch: 1 }),
            Hears(Packet::AckEpoch { last_zxid: 5, current_epoch: Some(0) }),
            HungUp,
            Epochs(1, 0),
        ],
    );
}

/// A leader that never came to lead may have given more than was ever committed.
#[test]
fn who_cannot_go_back_behind_its_snapshot_gets_another_one() {
    let [has, common] = [zxid::first_of(1) + 5, zxid::first_of(1) + 3];
    let stored = Stored { epochs: Epochs { accepted: 1, current: 1 }, since: has, ranges: vec![] };
    let mut peer = Peer::new(1, members(), Settings::default(), stored);
    elect(&mut peer, Vote { leader: 2, zxid: i64::MAX, epoch: 1 });
    let mut effects = Vec::new();
    let mut hear = |event| {
        peer.step(event, 1000, &mut effects);
        std::mem::take(&mut effects)
    };
    let greets = |effects: Vec<Effect>, link| matches!(effects[..], [Effect::Send(to, Packet::LearnerInfo { id: 1, .. })] if to == link);
    let promises = |effects: &[Effect]| match effects.last() {
        Some(Effect::Send(_, Packet::AckEpoch { last_zxid, current_epoch })) => (*last_zxid, *current_epoch),
        other => panic!("{other:?}"),
    };
    assert!(greets(hear(Event::Dialled(2, Some(1))), 1));
    assert_eq!(promises(&hear(Event::Packet(1, Packet::LeaderInfo { epoch: 2 }))), (has, Some(1)));
    let effects = hear(Event::Packet(1, Packet::Trunc(common)));
    assert!(matches!(effects[..], [Effect::HangUp(1), Effect::Dial(2)]), "{effects:?}");
    assert!(greets(hear(Event::Dialled(2, Some(2))), 2));
    // No leader can have this in its log: it gives a snapshot.
    assert_eq!(promises(&hear(Event::Packet(2, Packet::LeaderInfo { epoch: 2 }))), (zxid::first_of(3), None));
    hear(Event::Packet(2, Packet::Snap(common)));
    let mut tree = Tree::new(false);
    tree.set_last_zxid(common);
    let effects = hear(Event::Snapshot(2, Box::new(Snapshot { tree, sessions: BTreeMap::new() })));
    assert!(matches!(effects[..], [Effect::Install(_)]), "{effects:?}");
}

#[test]
fn new_members_must_agree_before_they_are_members() {
    let settings = Settings { reconfig: true, ..Settings::default() };
    let mut peer = Peer::new(1, members(), settings, Stored::default());
    elect(&mut peer, Vote { leader: 1, zxid: 0, epoch: 0 });
    let begin = zxid::first_of(1);
    let mut proposed = members();
    proposed.remove(2);
    proposed.version = begin + 1;
    let header = TxnHeader { client_id: 1, cxid: 0, zxid: begin + 1, time_ms: 0 };
    let data = Some(proposed.to_string().into_bytes().into());
    let txn = Txn::Reconfig { path: "/zookeeper/config".into(), data, version: -1 };
    let mut bytes = Vec::new();
    LoggedTxn { header, txn, digest: None }.write(&mut bytes);
    let comes = |link, id| {
        [
            Packet::LearnerInfo { id, observer: false, accepted_epoch: 0, config_version: 0 },
            Packet::AckEpoch { last_zxid: 0, current_epoch: Some(0) },
            acks(begin),
        ]
        .map(|packet| Event::Packet(link, packet))
    };
    let mut commits = |events: Vec<Event>| {
        let mut effects = Vec::new();
        events.into_iter().for_each(|event| peer.step(event, 1000, &mut effects));
        effects.iter().any(|effect| matches!(effect, Effect::Commit(zxid) if *zxid == begin + 1))
    };
    commits(comes(1, 2).into());
    let txns = batch([(&(begin + 1), &bytes)].into_iter()).unwrap();
    // Two of three have it, but only one of the two that are to remain.
    let of_old = vec![Event::Proposed(txns), Event::Logged(begin + 1), Event::Packet(1, acks(begin + 1))];
    assert!(!commits(of_old));
    commits(comes(2, 3).into());
    assert!(commits(vec![Event::Packet(2, acks(begin + 1))]));
}
