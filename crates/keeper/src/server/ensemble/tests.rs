//! Tests both ends of the connections between servers, over loopback sockets.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use streamkeeper_tls::{Secret, Settings as TlsSettings, Store};

use super::auth;
use super::stream::Stream;
use crate::config::{QuorumSasl, QuorumTls};
use crate::tls::peers::PeerTls;

const TIMEOUT: Duration = Duration::from_secs(20);

/// One server's settings.
#[derive(Default)]
struct Side {
    tls: Option<PeerTls>,
    sasl: Option<QuorumSasl>,
}

/// Connects two servers, and returns the results of the dialling and the accepting side.
fn connect(from: Side, to: Side) -> (std::io::Result<Stream>, std::io::Result<Stream>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let accepted = thread::spawn(move || {
        let (socket, _) = listener.accept().unwrap();
        let mut stream = Stream::from_accepted(socket, to.tls.as_ref(), TIMEOUT)?;
        auth::authenticate_peer(&mut stream, to.sasl.as_ref()).inspect_err(|_| stream.shut_down())?;
        Ok(stream)
    });
    let dialled = TcpStream::connect(address)
        .and_then(|socket| Stream::from_dialled(socket, "127.0.0.1", from.tls.as_ref(), TIMEOUT))
        .and_then(|mut stream| {
            auth::authenticate_to_peer(&mut stream, "127.0.0.1", from.sasl.as_ref())?;
            // Send some bytes, because the accepting side may block until it receives any.
            stream.write_all(b"first words")?;
            Ok(stream)
        });
    (dialled, accepted.join().unwrap())
}

/// Test certificates. `one` and `two` are trusted, `elsewhere` is trusted but names another host, and
/// `stranger` is not trusted.
struct Certificates(tempfile::TempDir);

impl Certificates {
    fn new() -> Certificates {
        let certificates = Certificates(tempfile::tempdir().unwrap());
        let mut trusted = String::new();
        for (name, host) in [("one", "127.0.0.1"), ("two", "127.0.0.1"), ("elsewhere", "elsewhere.invalid")] {
            let key = rcgen::KeyPair::generate().unwrap();
            let certificate =
                rcgen::CertificateParams::new(vec![host.to_owned()]).unwrap().self_signed(&key).unwrap();
            trusted += &certificate.pem();
            certificates.write(name, &(key.serialize_pem() + &certificate.pem()));
        }
        let key = rcgen::KeyPair::generate().unwrap();
        let stranger = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        certificates.write("stranger", &(key.serialize_pem() + &stranger.self_signed(&key).unwrap().pem()));
        certificates.write("trusted", &trusted);
        certificates
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::write(self.0.path().join(name), text).unwrap();
    }

    fn settings(&self, name: &str, dials: bool, port_unification: bool) -> QuorumTls {
        let store = |name| {
            let location = self.0.path().join(name);
            Some(Store { location, ..Store::default() })
        };
        let settings =
            TlsSettings { key_store: store(name), trust_store: store("trusted"), ..TlsSettings::default() };
        let verify_servers = true;
        let verify_clients = true;
        QuorumTls { settings, dials, port_unification, verify_servers, verify_clients }
    }

    fn side(&self, settings: &QuorumTls) -> Side {
        Side { tls: Some(PeerTls::new(settings, vec!["127.0.0.1".to_owned()]).unwrap()), sasl: None }
    }
}

/// Whether the dialling side's message reaches the accepting side.
fn can_communicate((dialled, accepted): (std::io::Result<Stream>, std::io::Result<Stream>)) -> bool {
    let (Ok(_), Ok(mut accepted)) = (dialled, accepted) else { return false };
    let mut words = [0; 11];
    accepted.read_exact(&mut words).is_ok() && words == *b"first words"
}

#[test]
fn tls_can_be_enabled_in_a_rolling_restart() {
    let certificates = Certificates::new();
    // The rolling upgrade in Apache's guide: no TLS, accept both, also dial with TLS, TLS only.
    let steps = [None, Some((false, true)), Some((true, true)), Some((true, false))];
    let side = |name, step: Option<(bool, bool)>| {
        step.map_or_else(Side::default, |(dials, port_unification)| {
            certificates.side(&certificates.settings(name, dials, port_unification))
        })
    };
    for step in steps.windows(2) {
        for (from, to) in [(step[0], step[1]), (step[1], step[0]), (step[1], step[1])] {
            assert!(can_communicate(connect(side("one", from), side("two", to))), "{from:?} to {to:?}");
        }
    }
    assert!(!can_communicate(connect(Side::default(), side("two", steps[3]))), "TLS is required");
}

#[test]
fn peer_certificate_must_be_trusted_and_match_the_host() {
    let certificates = Certificates::new();
    let side = |name: &str, verify: bool| {
        let mut settings = certificates.settings(name, true, false);
        (settings.verify_servers, settings.verify_clients) = (verify, verify);
        certificates.side(&settings)
    };

    assert!(can_communicate(connect(side("one", true), side("two", true))));
    for (from, to) in [("stranger", "two"), ("one", "stranger")] {
        assert!(!can_communicate(connect(side(from, false), side(to, false))), "{from} to {to}: not trusted");
    }

    let (error, _) = connect(side("one", true), side("elsewhere", true));
    let error = error.unwrap_err().to_string();
    assert!(error.contains("for elsewhere.invalid, not for 127.0.0.1"), "{error}");
    let (_, error) = connect(side("elsewhere", true), side("two", true));
    let error = error.unwrap_err().to_string();
    assert!(error.contains("for elsewhere.invalid, which matches neither 127.0.0.1 nor"), "{error}");

    assert!(can_communicate(connect(side("one", false), side("elsewhere", false))));
    assert!(can_communicate(connect(side("elsewhere", false), side("two", false))));
}

#[test]
fn renewed_certificates_are_read_again() {
    let certificates = Certificates::new();
    let side = certificates.side(&certificates.settings("one", true, false));
    let stranger = std::fs::read_to_string(certificates.0.path().join("stranger")).unwrap();
    certificates.write("one", &stranger);
    let file = std::fs::File::options().append(true).open(certificates.0.path().join("one")).unwrap();
    file.set_modified(std::time::SystemTime::now() + Duration::from_secs(9)).unwrap();
    // Wait for the next check: changed files are detected periodically, not on every connection.
    thread::sleep(Duration::from_millis(150));
    assert!(!can_communicate(connect(side, certificates.side(&certificates.settings("two", true, false)))));
}

#[test]
fn tls_stream_transfers_large_data_in_both_directions_at_once() {
    let certificates = Certificates::new();
    let [one, two] = ["one", "two"].map(|name| certificates.side(&certificates.settings(name, true, false)));
    let (dialled, accepted) = connect(one, two);
    let mut dialled = dialled.unwrap();
    let mut accepted = accepted.unwrap();

    let mut words = [0; 11];
    accepted.read_exact(&mut words).unwrap();
    accepted.unread(&words);
    accepted.read_exact(&mut words).unwrap();
    assert_eq!(words, *b"first words");

    let bytes: Vec<u8> = (0..3_000_000_u32).map(|index| (index / 7) as u8).collect();
    let writers = [(dialled.clone(), 1000), (accepted.clone(), 100_000)].map(|(mut stream, piece)| {
        let bytes = bytes.clone();
        thread::spawn(move || bytes.chunks(piece).try_for_each(|piece| stream.write_all(piece)).unwrap())
    });

    let reader = thread::spawn(move || {
        let mut read = vec![0; 3_000_000];
        accepted.read_exact(&mut read).map(|()| read)
    });
    let mut read = vec![0; bytes.len()];
    dialled.read_exact(&mut read).unwrap();
    assert!(read == bytes && reader.join().unwrap().unwrap() == bytes);
    writers.into_iter().for_each(|end| end.join().unwrap());
}

#[test]
fn connecting_server_authenticates_with_sasl() {
    let sasl = |password: &str, required, authenticates| {
        let users = BTreeMap::from([("zk".to_owned(), Secret("right".to_owned()))]);
        let login = if authenticates { Some(("zk".to_owned(), Secret(password.to_owned()))) } else { None };
        Side { tls: None, sasl: Some(QuorumSasl { users, required, login }) }
    };
    let enforcing = || sasl("right", true, true);
    assert!(can_communicate(connect(enforcing(), enforcing())));
    // The steps of a rolling upgrade: SASL is disabled, accepted, used, and then required.
    assert!(can_communicate(connect(Side::default(), sasl("right", false, false))));
    assert!(can_communicate(connect(sasl("right", false, false), Side::default())));
    assert!(can_communicate(connect(sasl("right", false, true), sasl("right", false, false))));
    assert!(can_communicate(connect(sasl("right", false, false), sasl("right", false, true))));
    assert!(can_communicate(connect(sasl("right", false, true), enforcing())));

    for (from, expected) in [
        (sasl("wrong", true, true), "the SASL user `zk` is unknown, or the password is wrong"),
        (sasl("right", false, false), "did not authenticate"),
        (Side::default(), "did not authenticate"),
    ] {
        let (_, accepted) = connect(from, enforcing());
        let error = accepted.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let (error, _) = connect(sasl("wrong", true, true), enforcing());
    assert!(error.unwrap_err().to_string().contains("rejected the user `zk`"));
}
