//! Tests the packets that a follower sends to its observers against those of Apache's `ObserverMaster`.

use streamkeeper_keeper_database::storage::epochs::Epochs;
use streamkeeper_keeper_database::zxid;
use streamkeeper_zk_client::proto::numbers::op;

use super::super::{Effect, Event, ForwardedRequest, LinkId, Members, Packet, Peer, Settings, Stored, Vote};
use super::{batch, elect};

/// The follower's link to its leader.
const LEADER_LINK: LinkId = 7;
/// An observer's link to the follower.
const OBSERVER_LINK: LinkId = 8;

struct Follower(Peer);

impl Follower {
    /// Delivers an event, and returns the effects that concern observers.
    fn deliver(&mut self, event: Event) -> Vec<Effect> {
        let mut events = vec![event];
        let mut outputs = Vec::new();
        while let Some(event) = events.pop() {
            let mut effects = Vec::new();
            self.0.step(event, 1000, &mut effects);
            for effect in effects {
                match effect {
                    Effect::Log(txns) => events.push(Event::Logged(txns.last_zxid())),
                    Effect::Send(LEADER_LINK, _) => {}
                    Effect::Send(..) | Effect::SendLogged(..) | Effect::HangUp(_) | Effect::Request(..) => {
                        outputs.push(effect);
                    }
                    _ => {}
                }
            }
        }
        outputs
    }

    /// Connects a learner to the observer port.
    fn connect_learner(&mut self, link: LinkId, observer: bool) -> Vec<Effect> {
        assert!(self.deliver(Event::ForRelay(link)).is_empty());
        let greeting = Packet::LearnerInfo { id: 4, observer, accepted_epoch: 1, config_version: 0 };
        self.deliver(Event::Packet(link, greeting))
    }
}

#[test]
fn observers_replicate_from_a_follower() {
    let zxid_at = |epoch, counter| zxid::first_of(epoch) + counter;
    let members = "server.1=a:1:2\nserver.2=b:1:2\nserver.3=c:1:2\nserver.4=d:1:2:observer";
    let members = Members::parse(members).unwrap();
    let config = members.to_string();
    let stored = Stored {
        epochs: Epochs { accepted: 1, current: 1 },
        since: 0,
        ranges: vec![(zxid_at(1, 1), zxid_at(1, 3))],
    };
    let settings = Settings { relays: true, ..Settings::default() };
    let mut peer = Peer::new(1, members, settings, stored);
    elect(&mut peer, Vote { leader: 2, zxid: zxid_at(1, 3), epoch: 1 });
    let mut follower = Follower(peer);
    let txns = |zxid| batch([(&zxid, &vec![0; 40])].into_iter()).unwrap();

    assert!(
        matches!(follower.connect_learner(9, true)[..], [Effect::HangUp(9)]),
        "the follower has no leader"
    );
    follower.deliver(Event::Dialled(2, Some(LEADER_LINK)));
    for packet in [
        Packet::LeaderInfo { epoch: 2 },
        Packet::Diff(zxid_at(1, 3)),
        Packet::NewLeader { epoch: 2, config: config.clone() },
        Packet::UpToDate,
        Packet::Proposals(txns(zxid_at(2, 1))),
    ] {
        assert!(follower.deliver(Event::Packet(LEADER_LINK, packet)).is_empty());
    }
    assert!(matches!(follower.connect_learner(9, false)[..], [Effect::HangUp(9)]), "a voter is rejected");

    let sent = follower.connect_learner(OBSERVER_LINK, true);
    assert!(matches!(sent[..], [Effect::Send(OBSERVER_LINK, Packet::LeaderInfo { epoch: 2 })]), "{sent:?}");
    let ack_epoch = Packet::AckEpoch { last_zxid: zxid_at(1, 2), current_epoch: Some(1) };
    let sent = follower.deliver(Event::Packet(OBSERVER_LINK, ack_epoch));
    let [Effect::Send(_, Packet::Diff(to)), Effect::SendLogged(_, after, up_to), Effect::Send(_, last)] =
        &sent[..]
    else {
        panic!("{sent:?}")
    };
    assert_eq!(
        (*to, *after, *up_to),
        (zxid_at(1, 3), zxid_at(1, 2), zxid_at(1, 3)),
        "only committed zxids are sent"
    );
    assert_eq!(*last, Packet::NewLeader { epoch: 2, config });
    let ack = || Event::Packet(OBSERVER_LINK, Packet::Acks { first: zxid_at(2, 0), last: zxid_at(2, 0) });
    assert!(matches!(follower.deliver(ack())[..], [Effect::Send(OBSERVER_LINK, Packet::UpToDate)]));
    assert!(follower.deliver(ack()).is_empty());

    let commits = Packet::Commits { first: zxid_at(2, 1), last: zxid_at(2, 1) };
    let sent = follower.deliver(Event::Packet(LEADER_LINK, commits));
    assert!(
        matches!(&sent[..], [Effect::Send(OBSERVER_LINK, Packet::Informs(informs))] if *informs == txns(zxid_at(2, 1)))
    );

    let request =
        ForwardedRequest { session_id: 1, cxid: 1, op: op::SYNC, request: Box::default(), ids: vec![] };
    let sent = follower.deliver(Event::Packet(OBSERVER_LINK, Packet::Request(request)));
    assert!(matches!(sent[..], [Effect::Request(OBSERVER_LINK, _)]));

    let learners: Vec<_> =
        follower.0.learners().map(|(link, info, synced)| (link, info.id, synced)).collect();
    assert_eq!(learners, [(OBSERVER_LINK, 4, true)]);

    assert!(
        follower
            .deliver(Event::Closed(LEADER_LINK))
            .iter()
            .any(|effect| matches!(effect, Effect::HangUp(OBSERVER_LINK)))
    );
}
