//! Clients that half-close the connection and then read the response: `echo ruok | nc`, and most health
//! checks.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::ServerName;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use streamkeeper_keeper::admin::{AdminOptions, MetricsOptions};
use streamkeeper_keeper::config::Config;
use streamkeeper_keeper::server::{Keeper, ServerOptions, StorageOptions};
use streamkeeper_keeper::tls;
use streamkeeper_keeper_database::storage::Compression;
use streamkeeper_zk_client::proto::ConnectRequest;
use streamkeeper_zk_client::proto::numbers::op;

/// Repetitions per case. A server that closes the connection before it responds is detected in only about
/// four of five attempts.
const REPETITIONS: usize = 20;
const ANY_LOOPBACK_PORT: [SocketAddr; 1] =
    [SocketAddr::V4(std::net::SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, 0))];

/// Sends `request`, shuts down the sending side, and reads the whole response.
fn send_and_half_close(address: Option<SocketAddr>, request: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address.unwrap()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(request).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut response = Vec::new();
    stream.read_to_end(&mut response).unwrap();
    response
}

fn frame(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes(), body].concat()
}

/// Starts a keeper with all its ports enabled and its data in `dir`.
fn keeper(dir: &Path) -> Keeper {
    let identity = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    std::fs::write(dir.join("key.pem"), identity.signing_key.serialize_pem() + &identity.cert.pem()).unwrap();
    std::fs::write(dir.join("own.pem"), identity.cert.pem()).unwrap();
    let (config, _) = Config::from_pairs([
        ("dataDir", dir.display().to_string()),
        ("secureClientPort", "0".to_owned()),
        ("ssl.keyStore.location", dir.join("key.pem").display().to_string()),
        ("ssl.clientAuth", "none".to_owned()),
    ])
    .unwrap();
    Keeper::start(ServerOptions {
        secure_client_addresses: ANY_LOOPBACK_PORT.to_vec(),
        tls: Some(tls::ServerTls::of_clients(&config.tls).unwrap()),
        storage: Some(StorageOptions::new(dir.join("data"))),
        commands: vec!["*".into()],
        admin: Some(AdminOptions {
            addresses: ANY_LOOPBACK_PORT.to_vec(),
            command_url: "/commands".into(),
            snapshot: true,
            restore: false,
            restore_interval: Duration::ZERO,
            max_restore_bytes: 0,
            compression: Compression::default(),
            secured: None,
        }),
        metrics: Some(MetricsOptions { addresses: ANY_LOOPBACK_PORT.to_vec(), secured: None }),
        ..ServerOptions::default()
    })
    .unwrap()
}

#[test]
fn half_closed_client_gets_a_response_on_every_port() {
    let dir = tempfile::tempdir().unwrap();
    let keeper = keeper(dir.path());
    for _ in 0..REPETITIONS {
        assert_eq!(send_and_half_close(keeper.client_address(), b"ruok\n"), b"imok");
        assert!(send_and_half_close(keeper.client_address(), b"mntr").starts_with(b"zk_version"));
        for (address, path) in
            [(keeper.admin_address(), "/commands/ruok"), (keeper.metrics_address(), "/metrics")]
        {
            for version in ["1.0", "1.1"] {
                let request = format!("GET {path} HTTP/{version}\r\nHost: localhost\r\n\r\n");
                let response = String::from_utf8(send_and_half_close(address, request.as_bytes())).unwrap();
                assert!(response.contains(" 200 OK\r\n"), "{path}: {response:?}");
            }
        }
    }
    keeper.stop().unwrap();
}

#[test]
fn pipelined_requests_are_served_after_a_half_close() {
    let dir = tempfile::tempdir().unwrap();
    let keeper = keeper(dir.path());

    let mut connect = Vec::new();
    let request = ConnectRequest {
        protocol_version: 0,
        last_zxid_seen: 0,
        timeout_ms: 30_000,
        session_id: 0,
        passwd: &[0; 16],
        read_only: Some(false),
    };
    request.write(&mut connect);

    // A `create` with the open ACL, followed by an `exists`.
    let create = |path: &str| {
        let mut body = [1i32.to_be_bytes(), op::CREATE.to_be_bytes()].concat();
        body.extend(frame(path.as_bytes()));
        body.extend((-1i32).to_be_bytes());
        body.extend([1i32.to_be_bytes(), 31i32.to_be_bytes()].concat());
        body.extend([frame(b"world"), frame(b"anyone")].concat());
        body.extend(0i32.to_be_bytes());
        body
    };
    let exists = |path: &str| {
        let head = [2i32.to_be_bytes(), op::EXISTS.to_be_bytes()].concat();
        [head, frame(path.as_bytes()), vec![0]].concat()
    };

    for n in 0..REPETITIONS {
        let path = format!("/n{n}");
        let all = [frame(&connect), frame(&create(&path)), frame(&exists(&path))].concat();

        let mut responses = &send_and_half_close(keeper.client_address(), &all)[..];
        let mut xids_and_errors = Vec::new();
        while let Some((length, rest)) = responses.split_first_chunk::<4>() {
            let (response, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
            xids_and_errors.push((response[..4].to_vec(), response[12..16].to_vec()));
            responses = rest;
        }

        assert_eq!(xids_and_errors.len(), 3, "{n}");
        for (at, xid) in [(1, 1i32), (2, 2)] {
            assert_eq!(xids_and_errors[at], (xid.to_be_bytes().to_vec(), vec![0; 4]), "{n}");
        }
    }
    keeper.stop().unwrap();
}

#[test]
fn tls_close_notify_is_treated_as_a_half_close() {
    let dir = tempfile::tempdir().unwrap();
    let keeper = keeper(dir.path());

    let mut roots = RootCertStore::empty();
    roots.add(rustls::pki_types::CertificateDer::from_pem_file(dir.path().join("own.pem")).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(streamkeeper_net::crypto::provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let config = Arc::new(config);

    for also_shuts_down_tcp in [false, true] {
        for _ in 0..REPETITIONS {
            let client =
                ClientConnection::new(config.clone(), ServerName::try_from("localhost").unwrap()).unwrap();
            let stream = TcpStream::connect(keeper.secure_client_address().unwrap()).unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            let mut stream = StreamOwned::new(client, stream);

            stream.write_all(b"ruok").unwrap();
            stream.conn.send_close_notify();
            stream.conn.write_tls(&mut stream.sock).unwrap();
            if also_shuts_down_tcp {
                stream.sock.shutdown(Shutdown::Write).unwrap();
            }

            let mut response = Vec::new();
            stream.read_to_end(&mut response).unwrap();
            assert_eq!(response, b"imok");
        }
    }

    // Data after `close_notify` does not stall other clients.
    let client = ClientConnection::new(config, ServerName::try_from("localhost").unwrap()).unwrap();
    let stream = TcpStream::connect(keeper.secure_client_address().unwrap()).unwrap();
    let mut stream = StreamOwned::new(client, stream);
    stream.conn.complete_io(&mut stream.sock).unwrap();
    stream.conn.send_close_notify();
    stream.conn.write_tls(&mut stream.sock).unwrap();
    // Ignore the error: the server may have closed the connection already.
    let _ = stream.sock.write_all(&[0; 100]);
    assert_eq!(send_and_half_close(keeper.client_address(), b"ruok"), b"imok");
    keeper.stop().unwrap();
}
