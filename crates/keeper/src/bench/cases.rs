//! The benchmark cases. Every znode's data has [`DATA_BYTES`] bytes.

use std::time::{Duration, Instant};

use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{Client, Create, Options, create_request};
use streamkeeper_zk_client::jute::Reader;
use streamkeeper_zk_client::proto::numbers::{op, xid};
use streamkeeper_zk_client::proto::{ReplyHeader, Request};

use super::connections::Connections;
use super::drive::{Load, MeasurementTimer, Measurements, drive};
use super::{Failure, Result, connect};

/// The size of each znode's data, in bytes.
pub(super) const DATA_BYTES: usize = 100;
/// Number of znodes that are read and written.
const KEY_COUNT: u64 = 1000;
/// The number of children of the znode that the `Children` case lists.
const CHILD_COUNT: usize = 20;

static DATA: [u8; DATA_BYTES] = [b'x'; DATA_BYTES];

/// A benchmark case.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Case {
    /// Creates persistent znodes.
    Create,
    /// `setData` on one of 1000 znodes.
    Set,
    /// `getData` of one of 1000 znodes.
    Get,
    /// `getChildren2` of a znode with 20 children.
    Children,
    /// A `multi` that creates a znode, sets another and deletes the first.
    Multi,
    /// Creates an ephemeral sequential znode, then deletes it.
    Ephemeral,
    /// One znode is set, which triggers a persistent watch on every connection. An operation is one
    /// notification.
    Watch,
    /// Opens and closes a session.
    Connect,
}

impl Case {
    /// All cases.
    pub const ALL: [Case; 8] = [
        Case::Create,
        Case::Set,
        Case::Get,
        Case::Children,
        Case::Multi,
        Case::Ephemeral,
        Case::Watch,
        Case::Connect,
    ];

    /// The case's name.
    pub fn name(self) -> &'static str {
        match self {
            Case::Create => "create",
            Case::Set => "set",
            Case::Get => "get",
            Case::Children => "children",
            Case::Multi => "multi",
            Case::Ephemeral => "ephemeral",
            Case::Watch => "watch",
            Case::Connect => "connect",
        }
    }

    /// Looks up a case by its name.
    pub fn from_name(name: &str) -> Option<Case> {
        Case::ALL.into_iter().find(|case| case.name() == name)
    }

    /// Whether a connection can have several requests in flight.
    pub(super) fn supports_pipelining(self) -> bool {
        !matches!(self, Case::Watch | Case::Connect)
    }
}

/// Creates the znodes that the cases need.
pub(super) fn prepare(server: &str) -> Result<()> {
    let mut client = Client::connect_with(server, Options { keep_alive: false, ..Options::default() })?;
    for parent in
        ["/bench/keys", "/bench/list", "/bench/multi", "/bench/ephemeral", "/bench/create", "/bench/watch"]
    {
        client.create_all(parent)?;
    }
    let keys = (0..KEY_COUNT).map(key);
    let children = (0..CHILD_COUNT).map(|index| format!("/bench/list/child-{index:010}"));
    for path in keys.chain(children) {
        client.create(&path, Some(&DATA), OPEN_ACL_UNSAFE.clone(), Create::Persistent)?;
    }
    client.close()?;
    Ok(())
}

fn key(index: u64) -> String {
    format!("/bench/keys/key-{index:010}")
}

/// Measures one case. `on_boundary` is called when the measurement begins and when it ends.
pub(super) fn measure(
    case: Case,
    server: &str,
    connections: usize,
    depth: usize,
    seconds: f64,
    on_boundary: &mut dyn FnMut(),
) -> Result<Measurements> {
    match case {
        Case::Connect => return connect::measure(server, connections, seconds, on_boundary),
        Case::Watch => return measure_watches(server, connections, seconds, on_boundary),
        _ => {}
    }

    let mut load = CaseRequests { case, random: 0x9e37_79b9_7f4a_7c15, created_counts: vec![0; connections] };
    if case == Case::Create {
        let mut client = Client::connect_with(server, Options { keep_alive: false, ..Options::default() })?;
        for connection in 0..connections {
            client.create_all(&format!("/bench/create/{connection}"))?;
        }
        client.close()?;
    }

    let measured = {
        let mut connections = Connections::open(server, connections)?;
        drive(&mut connections, depth, seconds, &mut load, on_boundary)?
    };

    if case == Case::Create {
        clean_up(server, &load.created_counts)?;
    }
    Ok(measured)
}

/// Deletes the znodes of the create case, so that a faster server does not end up with a larger tree.
fn clean_up(server: &str, created_counts: &[u64]) -> Result<()> {
    let mut client = Client::connect_with(server, Options { keep_alive: false, ..Options::default() })?;
    let paths = created_counts.iter().enumerate().flat_map(|(connection, count)| {
        (0..*count).map(move |index| format!("/bench/create/{connection}/znode-{index:010}"))
    });
    let paths: Vec<String> = paths.collect();
    for chunk in paths.chunks(500) {
        let delete = |path: &String| Request::Delete { path: path.clone().into(), version: -1 };
        client.send(&Request::Multi(chunk.iter().map(delete).collect()))?;
        if client.unanswered() > 8 {
            client.receive()?.done("")?;
        }
    }
    while client.unanswered() > 0 {
        client.receive()?.done("")?;
    }
    client.close()?;
    Ok(())
}

/// Generates the requests of the closed-loop cases.
struct CaseRequests {
    case: Case,
    random: u64,
    /// Znodes created, per connection.
    created_counts: Vec<u64>,
}

impl CaseRequests {
    fn random_key(&mut self) -> String {
        // Advance the xorshift64 generator.
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        key(self.random % KEY_COUNT)
    }

    fn next_znode_number(&mut self, connection: usize) -> u64 {
        let number = self.created_counts[connection];
        self.created_counts[connection] += 1;
        number
    }
}

impl Load for CaseRequests {
    fn next(&mut self, connection: usize, out: &mut Vec<u8>) -> i32 {
        let acl = || OPEN_ACL_UNSAFE.clone();
        let path;
        let key;
        let request = match self.case {
            Case::Set => Request::SetData { path: self.random_key().into(), data: Some(&DATA), version: -1 },
            Case::Get => Request::GetData { path: self.random_key().into(), watch: false },
            Case::Children => {
                Request::GetChildren { path: "/bench/list".into(), watch: false, with_stat: true }
            }
            Case::Multi => {
                path = format!("/bench/multi/{connection}-{}", self.next_znode_number(connection));
                key = self.random_key();
                Request::Multi(vec![
                    create_request(&path, Some(&DATA), acl(), Create::Persistent, false),
                    Request::SetData { path: key.into(), data: Some(&DATA), version: -1 },
                    Request::Delete { path: path.as_str().into(), version: -1 },
                ])
            }
            Case::Ephemeral => {
                create_request("/bench/ephemeral/n-", Some(&DATA), acl(), Create::EphemeralSequential, false)
            }
            Case::Create | Case::Watch | Case::Connect => {
                path = format!("/bench/create/{connection}/znode-{:010}", self.next_znode_number(connection));
                create_request(&path, Some(&DATA), acl(), Create::Persistent, false)
            }
        };
        request.write(out);
        request.op()
    }

    fn is_multi_step(&self) -> bool {
        self.case == Case::Ephemeral
    }

    fn on_response(&mut self, _connection: usize, body: &[u8], out: &mut Vec<u8>) -> Option<i32> {
        // Delete the path that the create returned. The delete's response has no path, which ends the
        // operation.
        let path = Reader::new(body).string().ok()?;
        let request = Request::Delete { path, version: -1 };
        request.write(out);
        Some(request.op())
    }
}

/// Sets one znode repeatedly, each time as soon as all connections have received the previous notification.
fn measure_watches(
    server: &str,
    count: usize,
    seconds: f64,
    on_boundary: &mut dyn FnMut(),
) -> Result<Measurements> {
    const PATH: &str = "/bench/watch";
    let mut connections = Connections::open(server, count)?;
    let mut writer = Connections::open(server, 1)?;
    for index in 0..count {
        connections.outbox(index).request(|out| {
            Request::AddWatch { path: PATH.into(), mode: 0 }.write(out);
            op::ADD_WATCH
        });
    }
    connections.flush()?;

    let mut error_code = None;
    let mut remaining = count;
    let deadline = Instant::now() + Duration::from_secs(20);
    while remaining > 0 {
        if Instant::now() > deadline {
            return Err(Failure::Silent(remaining));
        }
        connections.poll_responses(Duration::from_millis(20), |_, frame, _| {
            if let Ok(header) = ReplyHeader::read(&mut Reader::new(frame)) {
                remaining -= 1;
                error_code = error_code.or((header.err != 0).then_some(header.err));
            }
        })?;
    }
    if let Some(err) = error_code {
        return Err(Failure::Refused { op: op::ADD_WATCH, err });
    }

    let mut clock = MeasurementTimer::new(seconds, on_boundary);
    while clock.is_running() {
        let started_at = Instant::now();
        writer.outbox(0).request(|out| {
            Request::SetData { path: PATH.into(), data: Some(&DATA), version: -1 }.write(out);
            op::SET_DATA
        });
        writer.flush()?;

        let mut remaining = count;
        while remaining > 0 {
            if started_at.elapsed() > Duration::from_secs(20) {
                return Err(Failure::Silent(remaining));
            }
            connections.poll_responses(Duration::from_millis(20), |_, frame, _| {
                if frame.first_chunk() == Some(&xid::NOTIFICATION.to_be_bytes()) {
                    remaining -= 1;
                    clock.record_operation(started_at, Instant::now());
                }
            })?;
        }

        let mut answered = false;
        while !answered {
            writer.poll_responses(Duration::from_millis(20), |_, _, _| answered = true)?;
            if started_at.elapsed() > Duration::from_secs(20) {
                return Err(Failure::Silent(1));
            }
        }
    }
    Ok(clock.measured)
}

/// Creates `count` znodes, 1000 below each parent.
pub(super) fn create_znodes(server: &str, count: usize) -> Result<Duration> {
    let mut client = Client::connect_with(server, Options { keep_alive: false, ..Options::default() })?;
    client.create_all("/bench/fill")?;
    let start = Instant::now();
    let mut next = 0;
    while next < count || client.unanswered() > 0 {
        if next < count && client.unanswered() < 1000 {
            let parent = next / 1000;
            let child = next % 1000;
            let acl = || OPEN_ACL_UNSAFE.clone();
            if child == 0 {
                let parent = format!("/bench/fill/dir-{parent:06}");
                client.send(&create_request(&parent, None, acl(), Create::Persistent, false))?;
            }
            let path = format!("/bench/fill/dir-{parent:06}/znode-{child:06}");
            client.send(&create_request(&path, Some(&DATA), acl(), Create::Persistent, false))?;
            next += 1;
        } else {
            client.receive()?.done("/bench/fill")?;
        }
    }
    let elapsed = start.elapsed();
    client.close()?;
    Ok(elapsed)
}
