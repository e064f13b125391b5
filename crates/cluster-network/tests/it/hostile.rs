//! A peer that violates the protocol loses its own connection, and affects no other.

use std::io::{Read, Write};
use std::net::TcpStream;

use proptest::prelude::*;
use streamkeeper_cluster_network::NetworkEnvironment;
use streamkeeper_dataflow::transport::network::FrameKind::Data;

use crate::support::{Receiver, TIMEOUT, channel, channel_pair, eventually, exchange, receiver};

/// An address that sorts before every loopback address, which makes this peer the connecting side.
const PEER: &str = "0.0.0.0:1";
const CAPACITY: usize = 10_000;

fn hello(from: &str, to: &str) -> Vec<u8> {
    let mut bytes = b"SKEX\x03\x00".to_vec();
    for address in [from, to] {
        bytes.extend((address.len() as u16).to_le_bytes());
        bytes.extend(address.as_bytes());
    }
    let lane = 0;
    bytes.push(lane);
    bytes
}

fn frame(kind: u8, handle: u64, payload: &[u8]) -> Vec<u8> {
    let mut bytes = header(kind, handle, payload.len() as u32);
    bytes.extend(payload);
    bytes
}

fn header(kind: u8, handle: u64, length: u32) -> Vec<u8> {
    let mut bytes = vec![kind, 0, 0, 0];
    bytes.extend(length.to_le_bytes());
    bytes.extend(handle.to_le_bytes());
    bytes
}

fn connect(to: &NetworkEnvironment) -> TcpStream {
    let mut stream = TcpStream::connect(to.address()).expect("connected");
    stream.set_read_timeout(Some(TIMEOUT)).expect("set");
    stream.write_all(&hello(PEER, to.address())).expect("written");
    let mut response = vec![0; hello(to.address(), PEER).len()];
    stream.read_exact(&mut response).expect("answered");
    assert_eq!(response, hello(to.address(), PEER));
    stream
}

/// Opens a receiver whose sender is a raw socket. Returns the receiver, the socket and the channel handle.
fn receiver_with_raw_peer(environment: &NetworkEnvironment, generation: u64) -> (Receiver, TcpStream, u64) {
    let receiver = receiver(environment, PEER, channel(generation, 0), CAPACITY);
    let mut stream = connect(environment);
    let mut open = [0; 60];
    stream.read_exact(&mut open).expect("opened");
    assert_eq!((open[0], &open[52..]), (3, &(CAPACITY as u64).to_le_bytes()[..]));
    (receiver, stream, u64::from_le_bytes(open[8..16].try_into().expect("eight bytes")))
}

#[test]
fn protocol_violation_closes_the_connection_with_a_reason() {
    let a = exchange();
    type Attack = fn(u64) -> Vec<u8>;
    let attacks: [(Attack, &str); 9] = [
        (|handle| frame(1, handle, &[0; CAPACITY / 2]).repeat(3), "without credit"),
        (|handle| header(1, handle, u32::MAX), "invalid length"),
        (|handle| header(2, handle, 9 << 20), "invalid length"),
        (|handle| frame(2, handle, b"").repeat(10_000), "control messages"),
        (|handle| frame(9, handle, b""), "invalid frame header"),
        (|_| frame(3, 1, &[1; 44]).repeat(2), "opened twice"),
        (|_| frame(3, 1, &[1; 43]), "invalid length"),
        (|handle| frame(1, handle, b"x")[..10].to_vec(), "closed"),
        (|handle| header(1, handle, 200 << 20), "closed"),
    ];
    for (n, (attack, reason)) in attacks.into_iter().enumerate() {
        let (mut receiver, mut stream, handle) = receiver_with_raw_peer(&a, n as u64);
        // The peer may close the connection before all bytes are written.
        let _ = stream.write_all(&attack(handle));
        stream.shutdown(std::net::Shutdown::Write).unwrap_or_default();
        eventually("the link is gone", || a.stats().connections == 0);
        let error = loop {
            match receiver.try_receive() {
                Ok(_) => {}
                Err(error) => break error,
            }
        };
        assert!(error.is_recoverable() && error.to_string().contains(reason), "{reason}: {error}");
    }
}

#[test]
fn frame_for_a_closed_receiver_is_dropped_and_counted() {
    let a = exchange();
    let (old, mut stream, handle) = receiver_with_raw_peer(&a, 1);
    drop(old);
    let mut new = receiver(&a, PEER, channel(2, 0), CAPACITY);
    let mut frames = [0; 16 + 60];
    stream.read_exact(&mut frames).expect("closed one, opened the other");
    assert_eq!((frames[0], frames[16]), (5, 3));
    let new_handle = u64::from_le_bytes(frames[24..32].try_into().expect("eight bytes"));
    assert_ne!(new_handle, handle);
    stream.write_all(&frame(1, handle, &[7; 100_000])).expect("written");
    stream.write_all(&frame(1, new_handle, b"of generation 2")).expect("written");
    new.expect(Data, b"of generation 2");
    assert_eq!(a.stats().frames_dropped, 1);
}

#[test]
fn misaddressed_or_malformed_handshake_is_rejected() {
    let a = exchange();
    let other = "9.9.9.9:9";
    let hellos = [
        hello(PEER, "127.0.0.1:1"),
        hello(other, a.address()),
        hello(a.address(), a.address()),
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        b"SKEX\x02\x00".to_vec(),
        b"SKEX\x04\x00".to_vec(),
        b"SKEX\x03\x00\xff\xff".to_vec(),
        [b"SKEX\x03\x00\x02\x00", &b"\xff\xfe\x00\x00"[..]].concat(),
    ];
    for hello in hellos {
        let mut stream = TcpStream::connect(a.address()).expect("connected");
        stream.set_read_timeout(Some(TIMEOUT)).expect("set");
        stream.write_all(&hello).expect("written");
        let mut response = Vec::new();
        // Closing with unread data resets the connection.
        let _ = stream.read_to_end(&mut response);
        assert!(response.is_empty(), "{hello:?}");
    }
    assert_eq!(a.stats().connections, 0);
}

#[test]
fn reconnecting_peer_replaces_its_old_connection() {
    let a = exchange();
    let (mut old, _stream, _) = receiver_with_raw_peer(&a, 1);
    let _new = connect(&a);
    let error = old.try_receive().expect_err("lost").to_string();
    assert!(error.contains("reconnected"), "{error}");
    eventually("only the new connection remains", || a.stats().connections == 1);
}

#[test]
fn peer_that_stops_sending_heartbeats_is_reported_before_its_channels_fail() {
    let a = exchange();
    let (reports, reported) = std::sync::mpsc::channel();
    a.monitor(std::time::Duration::from_secs(1), move |peers| drop(reports.send(peers)));
    // The side with the smaller address connects. `localhost` sorts after `127.0.0.1`, so `a` connects.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let peer = format!("localhost:{}", listener.local_addr().expect("bound").port());
    let mut receiver = receiver(&a, &peer, channel(1, 0), CAPACITY);
    let (mut stream, _) = listener.accept().expect("connected");
    stream.write_all(&[hello(&peer, a.address()), frame(7, 0, b"")].concat()).expect("written");

    let error = receiver.try_receive().expect_err("lost");
    assert!(error.is_recoverable() && error.to_string().contains("heartbeat.timeout"), "{error}");
    assert_eq!(reported.try_recv(), Ok([peer].into()));
}

fn arbitrary_frames() -> impl Strategy<Value = Vec<u8>> {
    let payload = || prop::collection::vec(any::<u8>(), 0..80);
    let any_frame =
        (0u8..10, 0u64..4, payload()).prop_map(|(kind, handle, bytes)| frame(kind, handle, &bytes));
    let open =
        (0u64..4, prop::collection::vec(any::<u8>(), 44..=44)).prop_map(|(h, bytes)| frame(3, h, &bytes));
    let grant = (0u64..4, any::<[u8; 12]>()).prop_map(|(handle, grant)| frame(4, handle, &grant));
    let piece = prop_oneof![any_frame, open, grant, payload()];
    prop::collection::vec(piece, 0..20).prop_map(|pieces| pieces.concat())
}

#[test]
fn garbage_input_does_not_affect_other_connections() {
    let a = exchange();
    let b = exchange();
    let (mut to_b, mut at_b) = channel_pair(&a, &b, channel(1, 0), CAPACITY);
    let (mut to_a, mut at_a) = channel_pair(&b, &a, channel(1, 1), CAPACITY);
    to_b.send_data(b"connected");
    at_b.expect(Data, b"connected");

    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig::with_cases(200));
    let generation = std::cell::Cell::new(10);
    runner
        .run(&arbitrary_frames(), |bytes| {
            generation.set(generation.get() + 1);
            let (_receiver, mut stream, _) = receiver_with_raw_peer(&a, generation.get());
            let _ = stream.write_all(&bytes);
            drop(stream);
            eventually("only the other process is connected", || a.stats().connections == 1);
            Ok(())
        })
        .expect("garbage input should not affect other connections");

    to_b.send_data(b"still here");
    at_b.expect(Data, b"still here");
    to_a.send_data(b"still here");
    at_a.expect(Data, b"still here");
    assert_eq!(b.stats().connections, 1);
}
