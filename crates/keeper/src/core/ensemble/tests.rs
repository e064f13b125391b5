use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::proto::{CreateRequest, ReplyHeader};

use super::*;

const LEARNER_LINK: LinkId = 3;
/// The link of an observer that replicates from the learner.
const OBSERVER_LINK: LinkId = 4;

/// A leader and a learner, connected without Zab: every proposal is committed.
struct Pair {
    leader: Core,
    learner: Core,
}

impl Pair {
    fn new() -> Pair {
        Pair::with_options(&CoreOptions::default())
    }

    fn with_options(options: &CoreOptions) -> Pair {
        let core = |server_id| {
            let options = CoreOptions { server_id, ..options.clone() };
            Core::new(Tree::new(true), BTreeMap::new(), options, Now::default())
        };
        let mut leader = core(1);
        let mut learner = core(2);
        leader.lead(1);
        learner.follow();
        Pair { leader, learner }
    }

    /// Delivers the learner's packets to the leader, and commits the resulting transactions.
    fn exchange(&mut self) {
        self.deliver();
        self.commit();
    }

    /// Delivers the learner's packets to the leader. Only a `sync` commits.
    fn deliver(&mut self) {
        for packet in self.learner.take_packets() {
            match packet {
                Packet::Request(ForwardedRequest { op: op::SYNC, .. }) => {
                    self.commit();
                    self.learner.synced();
                }
                Packet::Request(request) => self.leader.requested(LEARNER_LINK, &request),
                Packet::Revalidate { session_id, timeout_ms } => {
                    let valid = self.leader.revalidate(LEARNER_LINK, session_id, timeout_ms).unwrap();
                    self.learner.revalidated(session_id, valid);
                }
                packet => panic!("{packet:?}"),
            }
        }
    }

    /// Lets the learner report its active sessions, and then advances both clocks to `now_ms`.
    fn advance_to(&mut self, now_ms: i64) {
        self.leader.touch_all(&self.learner.take_touched());
        for core in [&mut self.leader, &mut self.learner] {
            core.set_now(Now { monotonic_ms: now_ms, wall_ms: 0 });
            core.tick();
        }
        self.commit();
    }

    fn member(&mut self, is_leader: bool) -> &mut Core {
        if is_leader { &mut self.leader } else { &mut self.learner }
    }

    /// Like [`Self::exchange`], with an observer that replicates from the learner.
    fn exchange_with(&mut self, observer: &mut Core) {
        for packet in observer.take_packets() {
            match packet {
                Packet::Request(request) => self.learner.requested(OBSERVER_LINK, &request),
                Packet::Revalidate { session_id, timeout_ms } => {
                    assert_eq!(self.learner.revalidate(OBSERVER_LINK, session_id, timeout_ms), None);
                }
                packet => panic!("{packet:?}"),
            }
        }
        for packet in self.learner.take_packets() {
            match packet {
                Packet::Request(ForwardedRequest { op: op::SYNC, .. }) => {
                    self.commit_with(observer);
                    if let Some(link) = self.learner.synced() {
                        assert_eq!((link, observer.synced()), (OBSERVER_LINK, None));
                    }
                }
                Packet::Request(request) => self.leader.requested(LEARNER_LINK, &request),
                Packet::Revalidate { session_id, timeout_ms } => {
                    let valid = self.leader.revalidate(LEARNER_LINK, session_id, timeout_ms).unwrap();
                    if let Some(link) = self.learner.revalidated(session_id, valid) {
                        assert_eq!((link, observer.revalidated(session_id, valid)), (OBSERVER_LINK, None));
                    }
                }
                packet => panic!("{packet:?}"),
            }
        }
        self.commit_with(observer);
    }

    fn commit_with(&mut self, observer: &mut Core) {
        if let Some(txns) = self.commit() {
            observer.learn(&txns).unwrap();
            observer.committed(txns.last_zxid());
        }
    }

    fn commit(&mut self) -> Option<Txns> {
        let txns = self.leader.take_proposals().and_then(Txns::new)?;
        self.learner.learn(&txns).unwrap();
        self.leader.committed(txns.last_zxid());
        self.learner.committed(txns.last_zxid());
        assert_eq!(self.leader.tree().digest(), self.learner.tree().digest());
        assert_eq!(self.learner.counters().digest_mismatches, 0);
        Some(txns)
    }
}

fn connect(core: &mut Core, session_id: i64, passwd: &[u8]) -> ConnectionId {
    connect_as(core, session_id, passwd, false)
}

fn connect_as(core: &mut Core, session_id: i64, passwd: &[u8], read_only: bool) -> ConnectionId {
    connect_with_timeout(core, session_id, passwd, read_only, 10_000)
}

fn connect_with_timeout(
    core: &mut Core,
    session_id: i64,
    passwd: &[u8],
    read_only: bool,
    timeout_ms: i32,
) -> ConnectionId {
    let id = core.open([127, 0, 0, 1].into(), 1, false, &[]);
    let request = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms,
        session_id,
        passwd,
        read_only: Some(read_only),
    };
    let mut frame = Vec::new();
    request.write(&mut frame);
    core.packet(id, &frame);
    id
}

/// Reads the session id and password from a connect response.
fn session(core: &mut Core, id: ConnectionId) -> (i64, Vec<u8>) {
    let out = std::mem::take(core.output(id).unwrap());
    let mut reader = Reader::new(&out[12..]);
    (reader.long().unwrap(), reader.buffer().unwrap().unwrap().to_vec())
}

fn create(core: &mut Core, id: ConnectionId, xid: i32, path: &str) {
    create_as(core, id, xid, path, 0);
}

fn create_as(core: &mut Core, id: ConnectionId, xid: i32, path: &str, flags: i32) {
    let request = Request::Create(CreateRequest {
        op: op::CREATE,
        path: path.into(),
        data: None,
        acl: OPEN_ACL_UNSAFE.clone(),
        flags,
        ttl_ms: -1,
    });
    send(core, id, xid, &request);
}

fn send(core: &mut Core, id: ConnectionId, xid: i32, request: &Request) {
    let mut frame = Vec::new();
    frame.int(xid);
    frame.int(request.op());
    request.write(&mut frame);
    core.packet(id, &frame);
}

/// Takes the xid and error code of each response.
fn responses(core: &mut Core, id: ConnectionId) -> Vec<(i32, i32)> {
    let out = std::mem::take(core.output(id).unwrap());
    let mut reader = Reader::new(&out);
    let mut responses = Vec::new();
    while let Ok(Some(frame)) = reader.buffer() {
        let ReplyHeader { xid, err, .. } = ReplyHeader::read(&mut Reader::new(frame)).unwrap();
        responses.push((xid, err));
    }
    responses
}

#[test]
fn observer_clients_are_served_through_a_follower() {
    let mut pair = Pair::new();
    let options = CoreOptions { server_id: 3, ..CoreOptions::default() };
    let mut observer = Core::new(Tree::new(true), BTreeMap::new(), options, Now::default());
    observer.follow();
    let client = connect(&mut observer, 0, &[0; 16]);
    let follower_client = connect(&mut pair.learner, 0, &[0; 16]);
    pair.exchange_with(&mut observer);
    let (id, passwd) = session(&mut observer, client);
    assert_eq!((id >> 56, session(&mut pair.learner, follower_client).0 >> 56), (3, 2));

    create(&mut observer, client, 1, "/a");
    send(&mut pair.learner, follower_client, 1, &Request::Sync { path: "/a".into() });
    send(&mut observer, client, 2, &Request::Sync { path: "/a".into() });
    send(&mut pair.learner, follower_client, 2, &Request::Sync { path: "/a".into() });
    pair.exchange_with(&mut observer);
    assert_eq!(responses(&mut observer, client), [(1, 0), (2, 0)]);
    assert_eq!(responses(&mut pair.learner, follower_client), [(1, 0), (2, 0)]);
    // The follower relays the session's activity to the leader.
    assert_eq!(observer.take_touched(), [(id, 10_000)]);
    pair.learner.touch_all(&[(id, 10_000)]);
    assert!(pair.learner.take_touched().contains(&(id, 10_000)));

    // The session moves to the follower, and back to the observer.
    let moved = connect(&mut pair.learner, id, &passwd);
    pair.exchange_with(&mut observer);
    assert_eq!(session(&mut pair.learner, moved).0, id);
    let reconnected = connect(&mut observer, id, &passwd);
    pair.exchange_with(&mut observer);
    assert_eq!(session(&mut observer, reconnected).0, id);
    assert!(pair.learner.connection(moved).is_none_or(|connection| connection.phase == Phase::Closing));
    create(&mut observer, reconnected, 3, "/b");
    pair.exchange_with(&mut observer);
    assert_eq!(responses(&mut observer, reconnected), [(3, 0)]);
}

#[test]
fn learner_responds_in_order_after_the_leader_commits() {
    let mut pair = Pair::new();
    let client = connect(&mut pair.learner, 0, &[0; 16]);
    assert!(pair.learner.output(client).unwrap().is_empty());
    pair.exchange();
    assert_eq!(session(&mut pair.learner, client).0 >> 56, 2);

    create(&mut pair.learner, client, 1, "/a");
    send(&mut pair.learner, client, 2, &Request::Exists { path: "/a".into(), watch: false });
    send(&mut pair.learner, client, 3, &Request::Sync { path: "/a".into() });
    create(&mut pair.learner, client, 4, "/a");
    create(&mut pair.learner, client, 5, "/no/parent");
    send(&mut pair.learner, client, 6, &Request::Exists { path: "/b".into(), watch: false });
    assert_eq!(responses(&mut pair.learner, client), []);
    pair.exchange();
    let exists = Code::NodeExists as i32;
    let no_node = Code::NoNode as i32;
    assert_eq!(
        responses(&mut pair.learner, client),
        [(1, 0), (2, 0), (3, 0), (4, exists), (5, no_node), (6, no_node)]
    );
}

#[test]
fn learner_counts_digest_mismatches_only_while_serving_clients() {
    let mut pair = Pair::new();
    pair.learner.look();
    let client = connect(&mut pair.leader, 0, &[0; 16]);
    // The learner's tree diverges from the leader's, which is tolerated until the learner serves.
    for (path, mismatches) in [("/lacking", 0), ("/a", 0), ("/b", 1)] {
        create(&mut pair.leader, client, 1, path);
        let txns = pair.leader.take_proposals().and_then(Txns::new).unwrap();
        pair.leader.committed(txns.last_zxid());
        match path {
            "/lacking" => continue,
            "/a" => {}
            _ => pair.learner.follow(),
        }
        pair.learner.learn(&txns).unwrap();
        pair.learner.committed(txns.last_zxid());
        assert_eq!(pair.learner.counters().digest_mismatches, mismatches, "{path}");
    }
}

#[test]
fn reused_xid_does_not_get_the_response_of_an_earlier_connection() {
    // Each bit says whether one of the session's three connections is to the leader.
    for route in 0..8 {
        let [first_on_leader, second_on_leader, third_on_leader] = [1, 2, 4].map(|bit| route & bit != 0);
        let mut pair = Pair::new();
        let first = connect(pair.member(first_on_leader), 0, &[0; 16]);
        pair.exchange();
        let (id, passwd) = session(pair.member(first_on_leader), first);
        create(pair.member(first_on_leader), first, 1, "/first");
        pair.deliver();

        let second = connect(pair.member(second_on_leader), id, &passwd);
        pair.deliver();
        create(pair.member(second_on_leader), second, 1, "/second");
        pair.deliver();

        let third = connect(pair.member(third_on_leader), id, &passwd);
        pair.deliver();
        let member = pair.member(third_on_leader);
        assert_eq!(session(member, third).0, id);
        create(member, third, 1, "/no/parent");
        send(member, third, 2, &Request::CloseSession);
        pair.exchange();

        assert!(["/first", "/second"].iter().all(|path| pair.leader.tree().get(path).is_some()));
        let expected = [(1, Code::NoNode as i32), (2, 0)];
        assert_eq!(responses(pair.member(third_on_leader), third), expected, "route {route}");
    }
}

#[test]
fn moved_session_cannot_write_on_its_old_connection() {
    let mut pair = Pair::new();
    let old = connect(&mut pair.learner, 0, &[0; 16]);
    pair.exchange();
    let (id, passwd) = session(&mut pair.learner, old);

    let new = connect(&mut pair.leader, id, &passwd);
    assert_eq!(session(&mut pair.leader, new).0, id);
    create(&mut pair.learner, old, 1, "/a");
    pair.exchange();
    assert!(pair.leader.tree().get("/a").is_none());
    assert_eq!(pair.learner.connection(old).unwrap().phase, Phase::Closing);

    let reconnected = connect(&mut pair.learner, id, &passwd);
    pair.exchange();
    assert_eq!(session(&mut pair.learner, reconnected).0, id);
    create(&mut pair.learner, reconnected, 2, "/a");
    pair.exchange();
    assert_eq!(responses(&mut pair.learner, reconnected), [(2, 0)]);
    assert_eq!(pair.leader.connection(new).unwrap().phase, Phase::Closing);

    // An unknown session and a wrong password are both rejected.
    for (id, passwd) in [(77, passwd::session_password(77).to_vec()), (id, vec![0; 16])] {
        let client = connect(&mut pair.learner, id, &passwd);
        pair.exchange();
        assert_eq!(session(&mut pair.learner, client).0, 0);
    }
}

#[test]
fn leader_expires_sessions_that_no_learner_reports() {
    let mut pair = Pair::new();
    let clients = [(); 2].map(|()| connect(&mut pair.learner, 0, &[0; 16]));
    pair.exchange();
    for seconds in 1..30 {
        for core in [&mut pair.leader, &mut pair.learner] {
            core.set_now(Now { monotonic_ms: 1000 * seconds, wall_ms: 0 });
            core.tick();
        }
        send(&mut pair.learner, clients[0], -2, &Request::Ping);
        let touched = pair.learner.take_touched();
        assert_eq!(touched.len(), 1);
        pair.leader.touch_all(&touched);
        pair.commit();
    }
    let phases = clients.map(|id| pair.learner.connection(id).unwrap().phase);
    assert_eq!(phases, [Phase::Open, Phase::Closing]);
}

#[test]
fn resumed_session_expires_one_negotiated_timeout_after_its_last_activity() {
    let tick_ms = i64::from(CoreOptions::default().tick_ms);
    for case in 0..32 {
        let [created_on_leader, resumed_on_leader, lengthens, pings, disconnects] =
            [1, 2, 4, 8, 16].map(|bit| case & bit != 0);
        let [first_timeout_ms, timeout_ms] = if lengthens { [10_000, 40_000] } else { [40_000, 10_000] };
        let mut pair = Pair::new();
        let first =
            connect_with_timeout(pair.member(created_on_leader), 0, &[0; 16], false, first_timeout_ms);
        pair.exchange();
        let (id, passwd) = session(pair.member(created_on_leader), first);

        let mut last_activity_ms = 5000;
        pair.advance_to(last_activity_ms);
        let second = connect_with_timeout(pair.member(resumed_on_leader), id, &passwd, false, timeout_ms);
        pair.exchange();
        if pings {
            last_activity_ms += 5000;
            pair.advance_to(last_activity_ms);
            send(pair.member(resumed_on_leader), second, -2, &Request::Ping);
        }
        if disconnects {
            pair.member(resumed_on_leader).close(second);
        }

        let deadline_ms = last_activity_ms + i64::from(timeout_ms);
        pair.advance_to(deadline_ms);
        assert!(pair.leader.global_sessions().contains_key(&id), "case {case} expired early");
        pair.advance_to(deadline_ms + tick_ms);
        assert!(!pair.leader.global_sessions().contains_key(&id), "case {case} expired late");
    }
}

#[test]
fn leaderless_server_applies_logged_transactions_and_rejects_clients() {
    let mut pair = Pair::new();
    let client = connect(&mut pair.leader, 0, &[0; 16]);
    pair.exchange();
    session(&mut pair.leader, client);
    create(&mut pair.leader, client, 1, "/logged");
    let logged = pair.leader.take_proposals().and_then(Txns::new).unwrap();
    create(&mut pair.leader, client, 2, "/lost");

    pair.leader.look();
    pair.leader.committed(logged.last_zxid());
    assert!(pair.leader.tree().get("/logged").is_some());
    assert!(pair.leader.tree().get("/lost").is_none());
    assert_eq!(responses(&mut pair.leader, client), []);
    let client = connect(&mut pair.leader, 0, &[0; 16]);
    assert_eq!(pair.leader.connection(client).unwrap().phase, Phase::Closing);

    // The next epoch starts with no outstanding transactions.
    pair.leader.lead(2);
    assert_eq!((pair.leader.last_proposed_zxid(), pair.leader.outstanding_requests()), (2 << 32, 0));
}

#[test]
fn local_session_must_be_upgraded_to_create_an_ephemeral() {
    for upgrade_sessions in [false, true] {
        let options = CoreOptions { local_sessions: true, upgrade_sessions, ..CoreOptions::default() };
        let mut pair = Pair::with_options(&options);
        let mut global_sessions = Vec::new();
        for on_leader in [true, false] {
            let server = |pair: &mut Pair, act: &mut dyn FnMut(&mut Core)| {
                act(if on_leader { &mut pair.leader } else { &mut pair.learner });
            };
            let mut client = 0;
            let mut id = 0;
            server(&mut pair, &mut |core| {
                client = connect(core, 0, &[0; 16]);
                id = session(core, client).0;
                create(core, client, 1, &format!("/{on_leader}"));
            });
            assert_ne!(id, 0, "a local session is created without the leader");
            pair.exchange();
            assert_eq!(pair.leader.durable_sessions.len(), global_sessions.len());

            server(&mut pair, &mut |core| {
                assert_eq!(responses(core, client), [(1, 0)]);
                create_as(core, client, 2, &format!("/{on_leader}/e"), 1);
            });
            pair.exchange();
            let rejected = Code::EphemeralOnLocalSession as i32;
            server(&mut pair, &mut |core| {
                assert_eq!(responses(core, client), [(2, if upgrade_sessions { 0 } else { rejected })]);
            });
            if upgrade_sessions {
                global_sessions.push(id);
            }
            assert_eq!(pair.learner.durable_sessions.keys().copied().collect::<Vec<_>>(), global_sessions);

            server(&mut pair, &mut |core| send(core, client, 3, &Request::CloseSession));
            pair.exchange();
            global_sessions.clear();
            server(&mut pair, &mut |core| {
                assert_eq!(responses(core, client), [(3, 0)]);
                assert_eq!(core.connection(client).unwrap().phase, Phase::Closing);
                assert!(core.sessions().get(id).is_none());
            });
        }
    }
}

#[test]
fn leaderless_server_serves_read_only_clients() {
    let options = CoreOptions { read_only_mode: true, ..CoreOptions::default() };
    let mut pair = Pair::with_options(&options);
    let writer = connect(&mut pair.learner, 0, &[0; 16]);
    pair.exchange();
    let (global_session_id, passwd) = session(&mut pair.learner, writer);
    create(&mut pair.learner, writer, 1, "/a");
    pair.exchange();

    let core = &mut pair.learner;
    core.look();
    let is_open = |core: &Core, id| core.connection(id).unwrap().phase == Phase::Open;
    let too_early = connect_as(core, 0, &[0; 16], true);
    assert!(!is_open(core, too_early) && !core.serves_readers());
    core.set_now(Now { monotonic_ms: 3000, wall_ms: 0 });
    assert!(core.serves_readers());
    let rejected = [connect(core, 0, &[0; 16]), connect_as(core, global_session_id, &passwd, true)];
    assert!(
        rejected.iter().all(|id| !is_open(core, *id)),
        "read-write clients and global sessions must be rejected"
    );

    let reader = connect_as(core, 0, &[0; 16], true);
    assert_eq!(core.output(reader).unwrap().last(), Some(&1), "the response has the read-only flag");
    let (id, passwd) = session(core, reader);
    send(core, reader, 1, &Request::Exists { path: "/a".into(), watch: false });
    create(core, reader, 2, "/b");
    send(core, reader, 3, &Request::Sync { path: "/a".into() });
    let not_read_only = Code::NotReadOnly as i32;
    assert_eq!(responses(core, reader), [(1, 0), (2, not_read_only), (3, not_read_only)]);

    // A read-only session can reconnect, and expires when idle.
    let reconnected = connect_as(core, id, &passwd, true);
    assert_eq!(session(core, reconnected).0, id);
    assert!(core.next_tick_ms() < 20_000);
    core.set_now(Now { monotonic_ms: 20_000, wall_ms: 0 });
    core.tick();
    assert!(core.sessions().is_empty() && !is_open(core, reconnected));
    core.follow();
    assert!(!core.serves_readers());
}

#[test]
fn leader_rejects_clients_if_configured_not_to_serve_them() {
    let options = CoreOptions { leader_serves: false, ..CoreOptions::default() };
    let mut pair = Pair::with_options(&options);
    let [rejected, served] =
        [connect(&mut pair.leader, 0, &[0; 16]), connect(&mut pair.learner, 0, &[0; 16])];
    assert_eq!(pair.leader.connection(rejected).unwrap().phase, Phase::Closing);
    pair.exchange();
    assert_ne!(session(&mut pair.learner, served).0, 0);
}

#[test]
fn proposals_that_overflow_their_epoch_are_never_applied() {
    let mut core = Pair::new().leader;
    let last_of_epoch = zxid::first_of(2) - 1;
    core.prep.skip_to(last_of_epoch - 1);
    for _ in 0..3 {
        connect(&mut core, 0, &[0; 16]);
    }
    assert_eq!(core.take_proposals().unwrap().ends.len(), 3);

    core.look();
    core.committed(zxid::first_of(2) + 1);
    assert_eq!(core.tree().last_zxid(), last_of_epoch);
    assert_eq!(core.global_sessions().len(), 1);
}
