//! Tests the core at the packet level: requests, commits and responses.

use std::sync::Arc;

use parking_lot::Mutex;
use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::ResponseBody;
use streamkeeper_zk_client::proto::CreateRequest;

use super::*;

/// A core with a manual clock. Nothing is durable until [`Harness::commit`].
struct Harness {
    core: Core,
    now: Now,
}

impl Harness {
    fn new() -> Self {
        Harness::with_options(|_| {})
    }

    fn with_options(configure: impl FnOnce(&mut CoreOptions)) -> Self {
        let now = Now { monotonic_ms: 0, wall_ms: 1_000_000 };
        let mut options = CoreOptions {
            tick_ms: 1000,
            min_session_timeout_ms: 1000,
            max_session_timeout_ms: 60_000,
            ..CoreOptions::default()
        };
        configure(&mut options);
        Harness { core: Core::new(Tree::new(true), BTreeMap::new(), options, now), now }
    }

    fn advance_clock(&mut self, ms: i64) {
        self.now.monotonic_ms += ms;
        self.now.wall_ms += ms;
        self.core.set_now(self.now);
        self.core.tick();
    }

    /// Commits all proposals.
    fn commit(&mut self) {
        while let Some(proposals) = self.core.take_proposals() {
            let (zxid, _) = proposals.ends.last().copied().unwrap();
            self.core.committed(zxid);
        }
        // The digests predicted at proposal time must match the applied tree.
        assert_eq!(self.core.counters().digest_mismatches, 0);
    }

    /// Opens a connection and commits its connect request. Returns the session id and password of the
    /// response.
    fn connect(
        &mut self,
        session_id: i64,
        passwd: &[u8],
        last_zxid_seen: i64,
    ) -> (ConnectionId, Option<(i64, Vec<u8>)>) {
        let id = self.core.open(IpAddr::from([127, 0, 0, 1]), 1, false, &[]);

        let request = ConnectRequest {
            protocol_version: 0,
            last_zxid_seen,
            timeout_ms: 4000,
            session_id,
            passwd,
            read_only: Some(false),
        };
        let mut frame = Vec::new();
        request.write(&mut frame);
        self.core.packet(id, &frame);
        self.commit();

        let granted_session = self.frames(id).into_iter().next().map(|frame| {
            let response = ConnectResponse::read(&mut Reader::new(&frame)).unwrap();
            (response.session_id, response.passwd.to_vec())
        });
        (id, granted_session)
    }

    fn connect_client(&mut self) -> ConnectionId {
        let (id, granted_session) = self.connect(0, &[], 0);
        assert_ne!(granted_session.unwrap().0, 0);
        id
    }

    fn send(&mut self, id: ConnectionId, xid: i32, request: &Request) {
        let mut frame = Vec::new();
        frame.int(xid);
        frame.int(request.op());
        request.write(&mut frame);
        self.core.packet(id, &frame);
    }

    /// Takes a connection's output frames.
    fn frames(&mut self, id: ConnectionId) -> Vec<Vec<u8>> {
        let out = self.core.output(id).map(std::mem::take).unwrap_or_default();
        let mut reader = Reader::new(&out);
        let mut frames = Vec::new();
        while !reader.is_empty() {
            frames.push(reader.buffer().unwrap().unwrap().to_vec());
        }
        frames
    }

    /// Takes a connection's output, with responses as `xid:err` and notifications as `event path`.
    fn take_output(&mut self, id: ConnectionId) -> Vec<String> {
        let describe = |frame: Vec<u8>| {
            let mut reader = Reader::new(&frame);
            let header = ReplyHeader::read(&mut reader).unwrap();
            if header.xid != xid::NOTIFICATION {
                return format!("{}:{}", header.xid, header.err);
            }
            let event = reader.int().unwrap();
            let _ = reader.int().unwrap();
            format!("event {event} {}", reader.string().unwrap())
        };
        self.frames(id).into_iter().map(describe).collect()
    }

    fn is_closing(&self, id: ConnectionId) -> bool {
        self.core.connection(id).is_none_or(|connection| connection.phase == Phase::Closing)
    }
}

fn create(path: &'static str, flags: i32) -> Request<'static> {
    let acl = OPEN_ACL_UNSAFE.clone();
    Request::Create(CreateRequest { op: op::CREATE, path: path.into(), data: None, acl, flags, ttl_ms: -1 })
}

fn get(path: &'static str, watch: bool) -> Request<'static> {
    Request::GetData { path: path.into(), watch }
}

fn set(path: &'static str) -> Request<'static> {
    Request::SetData { path: path.into(), data: Some(b"x"), version: -1 }
}

const NO_NODE: i32 = Code::NoNode as i32;

#[test]
fn write_is_not_acknowledged_or_visible_before_it_is_durable() {
    let mut harness = Harness::new();
    let a = harness.connect_client();
    let b = harness.connect_client();
    harness.send(b, 1, &Request::Exists { path: "/a".into(), watch: true });
    assert_eq!(harness.take_output(b), [format!("1:{NO_NODE}")]);

    harness.send(a, 1, &create("/a", 0));
    harness.send(b, 2, &get("/a", false));
    assert_eq!(harness.take_output(a), [""; 0]);
    assert_eq!(harness.take_output(b), [format!("2:{NO_NODE}")], "other sessions' reads are not blocked");

    harness.commit();
    assert_eq!(harness.take_output(a), ["1:0"]);
    assert_eq!(harness.take_output(b), ["event 1 /a"]);
}

#[test]
fn responses_follow_request_order_except_pings() {
    let mut harness = Harness::new();
    let a = harness.connect_client();
    harness.send(a, 1, &create("/a", 0));
    harness.send(a, 2, &get("/a", true));
    harness.send(a, 3, &set("/a"));
    harness.send(a, 4, &Request::Exists { path: "/b".into(), watch: false });
    harness.send(a, -2, &Request::Ping);
    assert_eq!(harness.take_output(a), ["-2:0"], "a ping bypasses the pending requests");

    harness.commit();
    // The read's watch fires before the response to the following write.
    assert_eq!(harness.take_output(a), ["1:0", "2:0", "event 3 /a", "3:0", &format!("4:{NO_NODE}")]);
}

#[test]
fn pipelined_auth_response_follows_connect_response() {
    let mut harness = Harness::new();
    let id = harness.core.open(IpAddr::from([127, 0, 0, 1]), 1, false, &[]);

    let mut frame = Vec::new();
    let timeout_ms = 4000;
    let passwd = &[][..];
    ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms,
        session_id: 0,
        passwd,
        read_only: None,
    }
    .write(&mut frame);

    harness.core.packet(id, &frame);
    harness.send(id, -4, &Request::Auth { scheme: "digest".into(), auth: b"ann:secret" });
    assert_eq!(harness.frames(id).len(), 0, "the session is not committed yet");

    harness.commit();
    let frames = harness.frames(id);
    let response = ConnectResponse::read(&mut Reader::new(&frames[0])).unwrap();
    assert_ne!(response.session_id, 0);
    assert_eq!(ReplyHeader::read(&mut Reader::new(&frames[1])).unwrap().xid, -4);
}

#[test]
fn queued_read_sees_earlier_writes_but_not_later_ones() {
    let mut harness = Harness::new();
    let a = harness.connect_client();
    harness.send(a, 1, &create("/a", 0));
    harness.send(a, 2, &get("/a", false));
    harness.send(a, 3, &Request::Delete { path: "/a".into(), version: -1 });
    harness.send(a, 4, &get("/a", false));
    harness.commit();
    assert_eq!(harness.take_output(a), ["1:0", "2:0", "3:0", &format!("4:{NO_NODE}")]);
}

#[test]
fn requests_are_validated_against_outstanding_changes() {
    let mut harness = Harness::new();
    let a = harness.connect_client();
    harness.send(a, 1, &create("/a", 0));
    harness.send(a, 2, &create("/a/s-", 2));
    harness.send(a, 3, &create("/a/s-", 2));
    harness.send(a, 4, &Request::Delete { path: "/a".into(), version: -1 });
    harness.commit();
    assert_eq!(harness.take_output(a), ["1:0", "2:0", "3:0", &format!("4:{}", Code::NotEmpty as i32)]);
    assert!(harness.core.tree().get("/a/s-0000000001").is_some());
}

#[test]
fn failed_transaction_consumes_a_zxid() {
    let mut harness = Harness::new();
    let a = harness.connect_client();
    let before = harness.core.tree().last_zxid();
    harness.send(a, 1, &Request::Delete { path: "/nope".into(), version: -1 });
    harness.send(a, 2, &Request::Multi(vec![create("/m", 0), set("/nope")]));
    harness.commit();
    assert_eq!(harness.take_output(a), [format!("1:{NO_NODE}"), "2:0".into()]);
    assert_eq!(harness.core.tree().last_zxid(), before + 2);
    assert!(harness.core.tree().get("/m").is_none());
}

#[test]
fn failed_multi_is_rolled_back_before_later_requests() {
    let mut harness = Harness::new();
    let a = harness.connect_client();
    harness.send(a, 1, &create("/kept", 0));
    harness.send(a, 2, &Request::Multi(vec![set("/kept"), create("/m", 0), set("/nope")]));
    harness.send(a, 3, &create("/m/x", 0));
    harness.send(a, 4, &Request::SetData { path: "/kept".into(), data: None, version: 0 });
    harness.commit();
    assert_eq!(harness.take_output(a), ["1:0", "2:0", &format!("3:{NO_NODE}"), "4:0"]);
}

#[test]
fn invalid_or_expired_session_is_rejected_not_replaced() {
    let mut harness = Harness::new();
    let (a, session) = harness.connect(0, &[], 0);
    let (session_id, passwd) = session.unwrap();
    harness.send(a, 1, &create("/e", 1));
    harness.commit();
    harness.core.closed(a);

    // A wrong password or session id is rejected with session id 0.
    assert_eq!(harness.connect(session_id, &[0; 16], 0).1.unwrap().0, 0);
    assert_eq!(harness.connect(session_id + 1, &passwd, 0).1.unwrap().0, 0);
    let (b, granted_session) = harness.connect(session_id, &passwd, 0);
    assert_eq!(granted_session.unwrap(), (session_id, passwd.clone()));

    harness.core.closed(b);
    harness.advance_clock(3999);
    assert!(harness.core.tree().get("/e").is_some());
    harness.advance_clock(1002);
    harness.commit();
    assert!(harness.core.tree().get("/e").is_none(), "expiry deletes the session's ephemeral");
    assert_eq!(harness.connect(session_id, &passwd, 0).1.unwrap().0, 0, "an expired session is rejected");
}

#[test]
fn reads_keep_a_session_alive() {
    let mut harness = Harness::new();
    let a = harness.connect_client();
    for xid in 1..5 {
        harness.advance_clock(3000);
        harness.send(a, xid, &get("/", false));
        harness.commit();
        assert_eq!(harness.take_output(a), [format!("{xid}:0")]);
    }
    harness.advance_clock(6000);
    harness.commit();
    assert!(harness.is_closing(a));
}

#[test]
fn client_with_newer_zxid_is_rejected() {
    let mut harness = Harness::new();
    let ahead = harness.core.tree().last_zxid() + 1;
    let (id, granted_session) = harness.connect(0, &[], ahead);
    assert!(granted_session.is_none() && harness.is_closing(id));
}

#[test]
fn a_session_moves_to_its_newest_connection() {
    let mut harness = Harness::new();
    let (a, session) = harness.connect(0, &[], 0);
    let (session_id, passwd) = session.unwrap();
    harness.send(a, 1, &create("/a", 0));
    let (b, _) = harness.connect(session_id, &passwd, 0);
    assert!(harness.is_closing(a));
    harness.send(a, 2, &create("/late", 0));
    harness.send(b, 1, &get("/a", false));
    harness.commit();
    assert_eq!(harness.take_output(b), ["1:0"], "the write before the move is applied");
    assert!(harness.core.tree().get("/late").is_none(), "the old connection's later write is ignored");
}

#[test]
fn session_close_deletes_outstanding_ephemerals_in_one_transaction() {
    let mut harness = Harness::new();
    let a = harness.connect_client();

    harness.send(a, 1, &create("/e", 1));
    harness.send(a, 2, &create("/f", 1));
    harness.send(a, 3, &Request::Delete { path: "/e".into(), version: -1 });
    harness.send(a, 4, &Request::CloseSession);

    let before = harness.core.last_proposed_zxid();
    harness.commit();
    assert_eq!(harness.take_output(a), ["1:0", "2:0", "3:0", "4:0"]);
    assert_eq!(harness.core.tree().last_zxid(), before);
    assert!(
        harness.core.tree().get("/f").is_none()
            && harness.is_closing(a)
            && harness.core.sessions().is_empty()
    );
}

#[test]
fn log_failure_rejects_and_rolls_back_pending_writes() {
    let mut harness = Harness::new();
    let a = harness.connect_client();
    harness.send(a, 1, &create("/kept", 0));
    harness.commit();

    harness.send(a, 2, &create("/lost", 0));
    harness.send(a, 3, &get("/kept", false));
    let lost = harness.core.take_proposals().unwrap();
    harness.core.log_failed();
    let not_read_only = Code::NotReadOnly as i32;
    assert_eq!(harness.take_output(a), ["1:0".into(), format!("2:{not_read_only}"), "3:0".into()]);

    harness.send(a, 4, &create("/later", 0));
    harness.advance_clock(100_000);
    assert_eq!(harness.take_output(a), [format!("4:{not_read_only}")]);
    assert!(harness.core.take_proposals().is_none(), "no session expires while nothing can be logged");

    harness.core.set_read_only(false);
    harness.send(a, 5, &create("/lost", 0));
    let retried = harness.core.take_proposals().unwrap();
    assert!(retried.ends[0].0 > lost.ends[0].0);
    harness.core.committed(retried.ends[0].0);
    assert_eq!(harness.take_output(a), ["5:0"]);
}

#[test]
fn watcher_without_read_permission_is_not_notified() {
    let mut harness = Harness::new();
    let a = harness.connect_client();
    let b = harness.connect_client();

    harness.send(b, 1, &Request::AddWatch { path: "/".into(), mode: 1 });
    harness.send(a, 1, &Request::Auth { scheme: "digest".into(), auth: b"u:p" });

    let acl = [streamkeeper_zk_client::acl::Acl { perms: 31, id: Id::new("auth", "") }].into();
    let private = Request::Create(CreateRequest {
        op: op::CREATE,
        path: "/p".into(),
        data: None,
        acl,
        flags: 0,
        ttl_ms: -1,
    });

    harness.send(a, 2, &private);
    harness.send(a, 3, &create("/open", 0));
    harness.commit();
    assert_eq!(harness.take_output(b), ["1:0", "event 1 /open"]);
}

#[test]
fn multi_response_has_one_result_per_operation() {
    let mut harness = Harness::new();
    let a = harness.connect_client();

    harness.send(
        a,
        1,
        &Request::Multi(vec![create("/m", 0), set("/m"), Request::Check { path: "/m".into(), version: 1 }]),
    );
    harness.commit();

    let frame = harness.frames(a).remove(0);
    let ResponseBody::Parts(parts) = ResponseBody::read(op::MULTI, &mut Reader::new(&frame[16..])).unwrap()
    else {
        panic!()
    };
    let ops: Vec<i32> = parts.iter().map(|part| part.op).collect();
    assert_eq!(ops, [op::CREATE, op::SET_DATA, op::CHECK]);
    assert_eq!(parts[0].answer, ResponseBody::Path("/m".into()));
}

/// Captures log events as `target: fields`.
#[derive(Clone, Default)]
struct LogCapture(Arc<Mutex<Vec<String>>>);

impl tracing::Subscriber for LogCapture {
    fn enabled(&self, _: &tracing::Metadata) -> bool {
        true
    }
    fn new_span(&self, _: &tracing::span::Attributes) -> tracing::span::Id {
        tracing::span::Id::from_u64(1)
    }
    fn record(&self, _: &tracing::span::Id, _: &tracing::span::Record) {}
    fn record_follows_from(&self, _: &tracing::span::Id, _: &tracing::span::Id) {}
    fn event(&self, event: &tracing::Event) {
        struct Text(String);
        impl tracing::field::Visit for Text {
            fn record_debug(&mut self, field: &tracing::field::Field, value: &dyn std::fmt::Debug) {
                self.0 += &format!(" {}={value:?}", field.name());
            }
        }
        let mut text = Text(format!("{}:", event.metadata().target()));
        event.record(&mut text);
        self.0.lock().push(text.0);
    }
    fn enter(&self, _: &tracing::span::Id) {}
    fn exit(&self, _: &tracing::span::Id) {}
}

/// Returns the lines logged by `run` that contain `pattern`.
fn capture_log_lines(pattern: &str, run: impl FnOnce()) -> Vec<String> {
    let lines = LogCapture::default();
    tracing::subscriber::with_default(lines.clone(), run);
    let lines = lines.0.lock().clone();
    lines.into_iter().filter(|line| line.contains(pattern)).collect()
}

#[test]
fn session_rejection_is_logged_once_each_time_the_disk_fills() {
    let lines = capture_log_lines("new session", || {
        let mut harness = Harness::new();
        for _ in 0..2 {
            harness.core.set_read_only(true);
            (0..3).for_each(|_| drop(harness.connect(0, &[], 0)));
            harness.core.set_read_only(false);
            harness.connect_client();
        }
    });
    assert_eq!(lines.len(), 2, "{lines:?}");
}

#[test]
fn audit_log_records_successful_and_failed_operations() {
    let create = |path: &'static str, flags| {
        Request::Create(CreateRequest {
            op: op::CREATE,
            path: path.into(),
            data: None,
            acl: OPEN_ACL_UNSAFE.clone(),
            flags,
            ttl_ms: -1,
        })
    };
    let delete = |path: &'static str| Request::Delete { path: path.into(), version: -1 };
    let lines = capture_log_lines("audit:", || {
        let mut harness = Harness::with_options(|options| options.audit = true);
        let client = harness.connect_client();
        let acl = OPEN_ACL_UNSAFE.clone();
        for (at, request) in [
            create("/a", 0),
            create("/e", 1),
            create("/a/s", 2),
            create("/a", 0),
            delete("/none"),
            Request::SetAcl { path: "/a".into(), acl, version: -1 },
            Request::Multi(vec![create("/m", 0), delete("/m")]),
            Request::Multi(vec![create("/m", 0), delete("/none")]),
            Request::CloseSession,
        ]
        .iter()
        .enumerate()
        {
            harness.send(client, at as i32, request);
            harness.commit();
        }
    });

    let lines: Vec<&str> = lines.iter().map(|line| &line[line.find("ip=").unwrap()..]).collect();
    let ip = "ip=127.0.0.1 operation=";
    let expected = [
        r#""create" znode="/a" znode_type="persistent" result="success" err=0"#,
        r#""create" znode="/e" znode_type="ephemeral" result="success" err=0"#,
        r#""create" znode="/a/s0000000000" znode_type="persistent_sequential" result="success" err=0"#,
        r#""create" znode="/a" znode_type="persistent" result="failure" err=-110"#,
        r#""delete" znode="/none" result="failure" err=-101"#,
        r#""setAcl" znode="/a" acl="world:anyone:cdrwa" result="success" err=0"#,
        r#""create" znode="/m" znode_type="persistent" result="success" err=0"#,
        r#""delete" znode="/m" result="success" err=0"#,
        r#""multiOperation" result="failure" err=-101"#,
        r#""ephemeralZNodeDeletionOnSessionCloseOrExpire" znode="/e" result="success" err=0"#,
    ];
    assert_eq!(lines, expected.map(|line| format!("{ip}{line}")));
    assert!(
        capture_log_lines("audit:", || {
            Harness::new().connect_client();
        })
        .is_empty()
    );
}
