//! Malformed and excessive frames, over real sockets.

use std::io::Write as _;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use streamkeeper_keeper::core::CoreOptions;
use streamkeeper_keeper::server::{Keeper, ServerOptions};
use streamkeeper_zk_client::acl::OPEN_ACL_UNSAFE;
use streamkeeper_zk_client::client::{AddWatchMode, Client, Create, Options, Wire};
use streamkeeper_zk_client::jute::{Reader, Write};
use streamkeeper_zk_client::proto::numbers::op;
use streamkeeper_zk_client::proto::{Code, ConnectRequest, ReplyHeader, SetWatches};

const TIMEOUT: Duration = Duration::from_secs(20);

fn start(options: ServerOptions) -> (Keeper, String) {
    let keeper = Keeper::start(options).unwrap();
    let address = keeper.client_address().unwrap().to_string();
    (keeper, address)
}

fn connect(address: &str) -> Client {
    Client::connect(address, TIMEOUT).unwrap()
}

fn error_code<T: std::fmt::Debug>(result: streamkeeper_zk_client::client::Result<T>) -> Option<Code> {
    result.unwrap_err().code()
}

#[test]
fn oversized_frame_is_rejected_without_closing_the_connection() {
    let (_keeper, address) = start(ServerOptions { max_packet_bytes: 10_000, ..ServerOptions::default() });
    let mut client = connect(&address);
    let too_long = vec![7; 20_000];

    for _ in 0..3 {
        let rejected = client.set_data("/", Some(&too_long), -1);
        assert_eq!(error_code(rejected), Some(Code::BadArguments));
        client.set_data("/", Some(b"x"), -1).unwrap();
    }

    // An oversized frame that arrives in chunks, followed by a normal request.
    let mut bytes = 1_000_000u32.to_be_bytes().to_vec();
    bytes.int(77);
    bytes.int(op::CREATE);
    bytes.resize(1_000_004, 0);
    for piece in bytes.chunks(300_000) {
        client.wire().send_bytes(piece).unwrap();
    }

    let frame = client.wire().read_frame(TIMEOUT).unwrap().unwrap();
    let header = ReplyHeader::read(&mut Reader::new(&frame)).unwrap();
    assert_eq!((header.xid, header.err), (77, Code::BadArguments as i32));
    assert!(client.exists("/", false).unwrap().is_some());
}

#[test]
fn watches_are_restored_by_a_request_above_the_size_limit() {
    let (_keeper, address) = start(ServerOptions { max_packet_bytes: 10_000, ..ServerOptions::default() });
    let mut client = connect(&address);
    let paths = (0..2_000).map(|index| format!("/service-{index}").into()).collect();
    client.set_watches(SetWatches { exist: paths, ..SetWatches::default() }).unwrap();

    connect(&address).create("/service-1999", None, OPEN_ACL_UNSAFE.clone(), Create::Persistent).unwrap();
    assert_eq!(client.notification(TIMEOUT).unwrap().map(|event| event.path), Some("/service-1999".into()));
}

#[test]
fn truncated_request_affects_only_its_own_connection() {
    let (_keeper, address) = start(ServerOptions::default());
    let mut other = connect(&address);

    for op in [op::CREATE, op::SET_DATA, op::GET_DATA, op::MULTI, op::SET_WATCHES2, op::ADD_WATCH] {
        for body in [&b""[..], &[0, 0], &[0xff; 4], &[0x7f, 0xff, 0xff, 0xff, 0], &[0x80, 0, 0, 0]] {
            let mut client = connect(&address);
            let reply = client.request_raw(op, body).unwrap();
            assert_ne!(reply.err, 0, "{op} {body:?}");
            assert!(other.exists("/", false).unwrap().is_some());
        }
    }

    // A truncated header and invalid lengths, also as the first packet, and then an unknown session.
    let malformed: [&[u8]; 4] =
        [&[0, 0, 0, 3, 1, 2, 3], &[0xff; 4], &[0x80, 0, 0, 0], &[0x7f, 0xff, 0xff, 0xff]];
    for bytes in malformed {
        let mut client = connect(&address);
        client.wire().send_bytes(bytes).unwrap();
        assert!(client.wire().is_closed_within(TIMEOUT), "{bytes:?}");
        let mut wire = Wire::connect(&address, TIMEOUT).unwrap();
        wire.send_bytes(bytes).unwrap();
        assert!(wire.is_closed_within(TIMEOUT), "{bytes:?} as the first packet");
    }

    let mut wire = Wire::connect(&address, TIMEOUT).unwrap();
    let passwd = [1; 500];
    let long = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms: -1,
        session_id: -1,
        passwd: &passwd,
        read_only: None,
    };
    let answer = wire.greet(&long, TIMEOUT).unwrap();
    assert_eq!(&answer[4..16], &[0; 12], "no such session");
    assert!(other.exists("/", false).unwrap().is_some());
}

#[test]
fn very_deep_and_long_paths_are_supported() {
    let (_keeper, address) = start(ServerOptions { max_packet_bytes: 2 << 20, ..ServerOptions::default() });
    let mut client = connect(&address);
    let mut watcher = connect(&address);
    watcher.add_watch("/", AddWatchMode::PersistentRecursive).unwrap();

    let deep = "/a".repeat(10_000);
    assert_eq!(
        error_code(client.create(&deep, None, OPEN_ACL_UNSAFE.clone(), Create::Persistent)),
        Some(Code::NoNode)
    );
    assert_eq!(client.exists(&deep, true).unwrap(), None);

    // Create a deep path one level at a time. The cost is quadratic in the depth.
    let depth = if streamkeeper_test_rounds::is_long() { 3000 } else { 1000 };
    let mut sent = 0;
    let mut answered = 0;
    while answered < depth {
        if sent < depth && client.unanswered() < 100 {
            sent += 1;
            let path = &deep[..2 * sent];
            let create = streamkeeper_zk_client::client::create_request(
                path,
                None,
                OPEN_ACL_UNSAFE.clone(),
                Create::Persistent,
                false,
            );
            client.send(&create).unwrap();
            continue;
        }
        assert_eq!(client.receive().unwrap().err, 0);
        answered += 1;
    }

    assert_eq!(client.get_all_children_number("/a").unwrap(), depth as i32 - 1);
    for _ in 0..depth {
        assert!(watcher.notification(TIMEOUT).unwrap().is_some());
    }

    // A name of 1 MiB.
    let long = format!("/{}", "x".repeat(1 << 20));
    client.create(&long, Some(b"y"), OPEN_ACL_UNSAFE.clone(), Create::Persistent).unwrap();
    assert_eq!(client.get_data(&long, true).unwrap().0.as_deref(), Some(&b"y"[..]));
    assert!(client.get_children("/", false).unwrap().contains(&long[1..].to_owned()));
    client.delete(&long, -1).unwrap();
    assert!(client.notification(TIMEOUT).unwrap().is_some());
}

#[test]
fn sessionless_connections_time_out() {
    let sessionless_timeout = Duration::from_secs(2);
    let (keeper, address) = start(ServerOptions { sessionless_timeout, ..ServerOptions::default() });
    let mut client = connect(&address);
    let begin = Instant::now();
    let mut silent = Wire::connect(&address, TIMEOUT).unwrap();
    let mut partial = Wire::connect(&address, TIMEOUT).unwrap();
    partial.send_bytes(&[0, 0, 0, 45, 0, 0]).unwrap();
    assert!(silent.is_closed_within(TIMEOUT) && partial.is_closed_within(TIMEOUT));
    assert!(begin.elapsed() >= sessionless_timeout);
    assert!(client.exists("/", false).unwrap().is_some());
    assert_eq!(keeper.core().ask(|core| core.counters().sessionless_expired), Some(2));
}

#[test]
fn connections_are_limited_per_address_and_in_total() {
    for options in [
        ServerOptions { max_connections_per_address: 3, ..ServerOptions::default() },
        ServerOptions { max_connections: 3, max_connections_per_address: 0, ..ServerOptions::default() },
    ] {
        let (keeper, address) = start(options);
        let clients: Vec<Client> = (0..3).map(|_| connect(&address)).collect();
        let mut fourth = Wire::connect(&address, TIMEOUT).unwrap();
        assert!(fourth.is_closed_within(TIMEOUT));
        assert_eq!(keeper.core().ask(|core| core.counters().connections_rejected), Some(1));
        drop(clients);
        let begin = Instant::now();
        while Client::connect(&address, Duration::from_secs(2)).is_err() {
            assert!(begin.elapsed() < TIMEOUT);
        }
    }
}

#[test]
fn throttled_requests_are_not_lost() {
    let core = CoreOptions { max_outstanding: 2, ..CoreOptions::default() };
    let dir = tempfile::tempdir().unwrap();
    let storage = Some(streamkeeper_keeper::server::StorageOptions::new(dir.path()));
    let (_keeper, address) = start(ServerOptions { core, storage, ..ServerOptions::default() });
    let mut clients: Vec<Client> = (0..4).map(|_| connect(&address)).collect();
    for (number, client) in clients.iter_mut().enumerate() {
        for at in 0..200 {
            let path = format!("/{number}-{at}");
            let create = Create::Persistent;
            let request = streamkeeper_zk_client::client::create_request(
                &path,
                None,
                OPEN_ACL_UNSAFE.clone(),
                create,
                false,
            );
            client.send(&request).unwrap();
        }
    }
    for client in &mut clients {
        for _ in 0..200 {
            assert_eq!(client.receive().unwrap().err, 0);
        }
    }
    assert_eq!(clients[0].get_children("/", false).unwrap().len(), 801);
}

#[test]
fn client_that_never_reads_does_not_exhaust_memory_or_block_other_clients() {
    let (keeper, address) = start(ServerOptions::default());
    let mut other = connect(&address);
    let data = vec![7; 500_000];
    other.create("/a", Some(&data), OPEN_ACL_UNSAFE.clone(), Create::Persistent).unwrap();

    // One client requests 10 GB of responses.
    let options = Options { keep_alive: false, ..Options::default() };
    let mut requester = Client::connect_with(&address, options.clone()).unwrap();
    let mut body = Vec::new();
    body.string("/a");
    body.boolean(false);
    let mut stream = TcpStream::connect(&address).unwrap();
    drop(stream.write(&[]));
    for _ in 0..20_000 {
        requester.send_raw(op::GET_DATA, &body).unwrap();
    }

    // Another client gets notifications with a path of half a megabyte.
    let mut watcher = Client::connect_with(&address, options).unwrap();
    let long = format!("/{}", "x".repeat(500_000));
    other.create(&long, None, OPEN_ACL_UNSAFE.clone(), Create::Persistent).unwrap();
    watcher.add_watch(&long, AddWatchMode::Persistent).unwrap();

    let max_unsent_bytes = |keeper: &Keeper| {
        let max_unsent_bytes = keeper.core().ask(|core| {
            core.connections().map(|(_, connection)| connection.unsent_bytes()).max().unwrap_or_default()
        });
        max_unsent_bytes.unwrap()
    };

    let mut peak_bytes = 0;
    for _ in 0..60 {
        other.set_data(&long, Some(b"x"), -1).unwrap();
        peak_bytes = peak_bytes.max(max_unsent_bytes(&keeper));
    }

    assert!(peak_bytes < 20 << 20, "{peak_bytes} bytes are held for one client");
    assert!(peak_bytes > 8 << 20, "the test did not reach the output limit: {peak_bytes}");
    assert_eq!(keeper.core().ask(|core| core.counters().slow_clients_closed), Some(1));

    // The throttled client gets its responses once it reads.
    for _ in 0..100 {
        assert_eq!(requester.receive().unwrap().err, 0);
    }
}

#[test]
fn throttled_client_causes_no_busy_loop() {
    let (keeper, address) = start(ServerOptions::default());
    let mut other = connect(&address);
    other.create("/a", Some(&[7; 900_000]), OPEN_ACL_UNSAFE.clone(), Create::Persistent).unwrap();

    let options = Options { keep_alive: false, ..Options::default() };
    let mut requester = Client::connect_with(&address, options).unwrap();
    let mut body = Vec::new();
    body.string("/a");
    body.boolean(false);
    for _ in 0..5_000 {
        requester.send_raw(op::GET_DATA, &body).unwrap();
    }

    std::thread::sleep(Duration::from_millis(300));
    let cpu_ticks = || keeper.core().ask(|_| thread_cpu_ticks()).unwrap();
    let before = cpu_ticks();
    std::thread::sleep(Duration::from_secs(1));
    // The CPU time is in hundredths of a second.
    assert!(cpu_ticks() - before < 20, "the server busy-loops");
}

/// This thread's CPU time, in hundredths of a second.
fn thread_cpu_ticks() -> u64 {
    let stat = std::fs::read_to_string("/proc/thread-self/stat").unwrap();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
    fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap()
}
