//! Clients that send, say that nothing follows, and then listen: `echo ruok | nc`, and most health checks.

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
use streamkeeper_keeper::storage::Compression;
use streamkeeper_keeper::tls;
use streamkeeper_zk_client::proto::{ConnectRequest, op};

/// How often each is tried: without an answer before the end, four of five fail.
const TIMES: usize = 20;
const ANY: [SocketAddr; 1] = [SocketAddr::V4(std::net::SocketAddrV4::new(std::net::Ipv4Addr::LOCALHOST, 0))];

/// All that comes after `request` and the end of sending.
fn ask(address: Option<SocketAddr>, request: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address.unwrap()).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
    stream.write_all(request).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).unwrap();
    answer
}

fn frame(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes(), body].concat()
}

/// A keeper with all its ports, which writes to a disk.
fn keeper(dir: &Path) -> Keeper {
    let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    std::fs::write(dir.join("key.pem"), own.signing_key.serialize_pem() + &own.cert.pem()).unwrap();
    std::fs::write(dir.join("own.pem"), own.cert.pem()).unwrap();
    let (config, _) = Config::from_pairs([
        ("dataDir", dir.display().to_string()),
        ("secureClientPort", "0".to_owned()),
        ("ssl.keyStore.location", dir.join("key.pem").display().to_string()),
        ("ssl.clientAuth", "none".to_owned()),
    ])
    .unwrap();
    Keeper::start(ServerOptions {
        secure_client_addresses: ANY.to_vec(),
        tls: Some(tls::ServerTls::of_clients(&config.tls).unwrap()),
        storage: Some(StorageOptions::new(dir.join("data"))),
        commands: vec!["*".into()],
        admin: Some(AdminOptions {
            addresses: ANY.to_vec(),
            command_url: "/commands".into(),
            snapshot: true,
            restore: false,
            restore_interval: Duration::ZERO,
            max_restore_bytes: 0,
            compression: Compression::default(),
            secured: None,
        }),
        metrics: Some(MetricsOptions { addresses: ANY.to_vec(), secured: None }),
        ..ServerOptions::default()
    })
    .unwrap()
}

#[test]
fn who_sends_nothing_more_is_answered_on_every_port() {
    let dir = tempfile::tempdir().unwrap();
    let keeper = keeper(dir.path());
    for _ in 0..TIMES {
        assert_eq!(ask(keeper.client_address(), b"ruok\n"), b"imok");
        assert!(ask(keeper.client_address(), b"mntr").starts_with(b"zk_version"));
        for (address, path) in
            [(keeper.admin_address(), "/commands/ruok"), (keeper.metrics_address(), "/metrics")]
        {
            for version in ["1.0", "1.1"] {
                let request = format!("GET {path} HTTP/{version}\r\nHost: localhost\r\n\r\n");
                let answer = String::from_utf8(ask(address, request.as_bytes())).unwrap();
                assert!(answer.contains(" 200 OK\r\n"), "{path}: {answer:?}");
            }
        }
    }
    keeper.stop().unwrap();
}

#[test]
fn requests_of_a_client_that_sends_nothing_more_are_answered() {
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
    // `create` with an open ACL, and `exists` behind it.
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
    for n in 0..TIMES {
        let path = format!("/n{n}");
        let all = [frame(&connect), frame(&create(&path)), frame(&exists(&path))].concat();
        let mut answers = &ask(keeper.client_address(), &all)[..];
        let mut heads = Vec::new();
        while let Some((length, rest)) = answers.split_first_chunk::<4>() {
            let (answer, rest) = rest.split_at(u32::from_be_bytes(*length) as usize);
            heads.push((answer[..4].to_vec(), answer[12..16].to_vec()));
            answers = rest;
        }
        assert_eq!(heads.len(), 3, "{n}");
        for (at, xid) in [(1, 1i32), (2, 2)] {
            assert_eq!(heads[at], (xid.to_be_bytes().to_vec(), vec![0; 4]), "{n}");
        }
    }
    keeper.stop().unwrap();
}

#[test]
fn within_tls_the_goodbye_is_an_end_as_well() {
    let dir = tempfile::tempdir().unwrap();
    let keeper = keeper(dir.path());
    let mut roots = RootCertStore::empty();
    roots.add(rustls::pki_types::CertificateDer::from_pem_file(dir.path().join("own.pem")).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let config = Arc::new(config);
    for also_closes in [false, true] {
        for _ in 0..TIMES {
            let client =
                ClientConnection::new(config.clone(), ServerName::try_from("localhost").unwrap()).unwrap();
            let stream = TcpStream::connect(keeper.secure_client_address().unwrap()).unwrap();
            stream.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
            let mut stream = StreamOwned::new(client, stream);
            stream.write_all(b"ruok").unwrap();
            stream.conn.send_close_notify();
            stream.conn.write_tls(&mut stream.sock).unwrap();
            if also_closes {
                stream.sock.shutdown(Shutdown::Write).unwrap();
            }
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer).unwrap();
            assert_eq!(answer, b"imok");
        }
    }
    // What comes behind a goodbye holds up nobody.
    let client = ClientConnection::new(config, ServerName::try_from("localhost").unwrap()).unwrap();
    let stream = TcpStream::connect(keeper.secure_client_address().unwrap()).unwrap();
    let mut stream = StreamOwned::new(client, stream);
    stream.conn.complete_io(&mut stream.sock).unwrap();
    stream.conn.send_close_notify();
    stream.conn.write_tls(&mut stream.sock).unwrap();
    // The server may have closed it by then.
    let _ = stream.sock.write_all(&[0; 100]);
    assert_eq!(ask(keeper.client_address(), b"ruok"), b"imok");
    keeper.stop().unwrap();
}
