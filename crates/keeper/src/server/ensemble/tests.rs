//! Tests both ends of the connections between servers, over loopback sockets.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use super::auth;
use super::stream::Stream;
use crate::config::{QuorumSasl, QuorumTls, Secret, Store, TlsSettings};
use crate::tls::peers::PeerTls;

const TIME: Duration = Duration::from_secs(20);

/// One server's settings.
#[derive(Default)]
struct Side {
    tls: Option<PeerTls>,
    sasl: Option<QuorumSasl>,
}

/// What both ends come to: the one that connects, and the one that it connects to.
fn connect(from: Side, to: Side) -> (std::io::Result<Stream>, std::io::Result<Stream>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let accepted = thread::spawn(move || {
        let (socket, _) = listener.accept().unwrap();
        let mut stream = Stream::accepted(socket, to.tls.as_ref(), TIME)?;
        auth::demand(&mut stream, to.sasl.as_ref()).inspect_err(|_| stream.shut_down())?;
        Ok(stream)
    });
    let dialled = TcpStream::connect(address)
        .and_then(|socket| Stream::dialled(socket, "127.0.0.1", from.tls.as_ref(), TIME))
        .and_then(|mut stream| {
            auth::prove(&mut stream, from.sasl.as_ref())?;
            // Whoever is connected to may wait for the first words.
            stream.write_all(b"first words")?;
            Ok(stream)
        });
    (dialled, accepted.join().unwrap())
}

/// Certificates of two servers that trust each other, and of a third one.
struct World(tempfile::TempDir);

impl World {
    fn new() -> World {
        let world = World(tempfile::tempdir().unwrap());
        let mut trusted = String::new();
        for (name, host) in [("one", "127.0.0.1"), ("two", "127.0.0.1"), ("elsewhere", "elsewhere.invalid")] {
            let key = rcgen::KeyPair::generate().unwrap();
            let certificate =
                rcgen::CertificateParams::new(vec![host.to_owned()]).unwrap().self_signed(&key).unwrap();
            trusted += &certificate.pem();
            world.write(name, &(key.serialize_pem() + &certificate.pem()));
        }
        let key = rcgen::KeyPair::generate().unwrap();
        let stranger = rcgen::CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap();
        world.write("stranger", &(key.serialize_pem() + &stranger.self_signed(&key).unwrap().pem()));
        world.write("trusted", &trusted);
        world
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
        let (verify_servers, verify_clients) = (true, true);
        QuorumTls { settings, dials, port_unification, verify_servers, verify_clients }
    }

    fn side(&self, settings: &QuorumTls) -> Side {
        Side { tls: Some(PeerTls::new(settings, vec!["127.0.0.1".to_owned()]).unwrap()), sasl: None }
    }
}

/// Whether what one end says reaches the other one.
fn talks((dialled, accepted): (std::io::Result<Stream>, std::io::Result<Stream>)) -> bool {
    let (Ok(_), Ok(mut accepted)) = (dialled, accepted) else { return false };
    let mut words = [0; 11];
    accepted.read_exact(&mut words).is_ok() && words == *b"first words"
}

#[test]
fn tls_comes_to_an_ensemble_server_by_server() {
    let world = World::new();
    // In Apache's guide: no TLS, both, both and TLS to others, TLS alone.
    let steps = [None, Some((false, true)), Some((true, true)), Some((true, false))];
    let side = |name, step: Option<(bool, bool)>| {
        step.map_or_else(Side::default, |(dials, both)| world.side(&world.settings(name, dials, both)))
    };
    for step in steps.windows(2) {
        for (from, to) in [(step[0], step[1]), (step[1], step[0]), (step[1], step[1])] {
            assert!(talks(connect(side("one", from), side("two", to))), "{from:?} to {to:?}");
        }
    }
    assert!(!talks(connect(Side::default(), side("two", steps[3]))), "encrypted alone");
}

#[test]
fn servers_are_whom_their_certificates_name() {
    let world = World::new();
    let with = |name: &str, verify: bool| {
        let mut settings = world.settings(name, true, false);
        (settings.verify_servers, settings.verify_clients) = (verify, verify);
        world.side(&settings)
    };
    assert!(talks(connect(with("one", true), with("two", true))));
    for (from, to) in [("stranger", "two"), ("one", "stranger")] {
        assert!(!talks(connect(with(from, false), with(to, false))), "{from} to {to}: not trusted");
    }
    let (told, _) = connect(with("one", true), with("elsewhere", true));
    let told = told.unwrap_err().to_string();
    assert!(told.contains("for elsewhere.invalid, not for 127.0.0.1"), "{told}");
    let (_, told) = connect(with("elsewhere", true), with("two", true));
    let told = told.unwrap_err().to_string();
    assert!(told.contains("for elsewhere.invalid, which matches neither 127.0.0.1 nor"), "{told}");
    assert!(talks(connect(with("one", false), with("elsewhere", false))));
    assert!(talks(connect(with("elsewhere", false), with("two", false))));
}

#[test]
fn renewed_certificates_are_read_again() {
    let world = World::new();
    let side = world.side(&world.settings("one", true, false));
    let stranger = std::fs::read_to_string(world.0.path().join("stranger")).unwrap();
    world.write("one", &stranger);
    let file = std::fs::File::options().append(true).open(world.0.path().join("one")).unwrap();
    file.set_modified(std::time::SystemTime::now() + Duration::from_secs(9)).unwrap();
    // Files are not looked at for every connection.
    thread::sleep(Duration::from_millis(150));
    assert!(!talks(connect(side, world.side(&world.settings("two", true, false)))));
}

#[test]
fn much_goes_both_ways_at_once() {
    let world = World::new();
    let [one, two] = ["one", "two"].map(|name| world.side(&world.settings(name, true, false)));
    let (dialled, accepted) = connect(one, two);
    let (mut dialled, mut accepted) = (dialled.unwrap(), accepted.unwrap());
    let mut words = [0; 11];
    accepted.read_exact(&mut words).unwrap();
    accepted.give_back(&words);
    accepted.read_exact(&mut words).unwrap();
    assert_eq!(words, *b"first words");
    let bytes: Vec<u8> = (0..3_000_000_u32).map(|at| (at / 7) as u8).collect();
    let ends = [(dialled.clone(), 1000), (accepted.clone(), 100_000)].map(|(mut stream, piece)| {
        let bytes = bytes.clone();
        thread::spawn(move || bytes.chunks(piece).try_for_each(|piece| stream.write_all(piece)).unwrap())
    });
    let other = thread::spawn(move || {
        let mut read = vec![0; 3_000_000];
        accepted.read_exact(&mut read).map(|()| read)
    });
    let mut read = vec![0; bytes.len()];
    dialled.read_exact(&mut read).unwrap();
    assert!(read == bytes && other.join().unwrap().unwrap() == bytes);
    ends.into_iter().for_each(|end| end.join().unwrap());
}

#[test]
fn who_connects_proves_who_it_is() {
    let sasl = |password: &str, required, proves| {
        let users = BTreeMap::from([("zk".to_owned(), Secret("right".to_owned()))]);
        let login = Some(("zk".to_owned(), Secret(password.to_owned()))).filter(|_| proves);
        Side { tls: None, sasl: Some(QuorumSasl { users, required, login }) }
    };
    let in_force = || sasl("right", true, true);
    assert!(talks(connect(in_force(), in_force())));
    // As it comes to an ensemble: those that do not know it, those that take it, those that do it, those that demand it.
    assert!(talks(connect(Side::default(), sasl("right", false, false))));
    assert!(talks(connect(sasl("right", false, false), Side::default())));
    assert!(talks(connect(sasl("right", false, true), sasl("right", false, false))));
    assert!(talks(connect(sasl("right", false, false), sasl("right", false, true))));
    assert!(talks(connect(sasl("right", false, true), in_force())));

    for (from, wanted) in [
        (sasl("wrong", true, true), "the SASL user `zk` is unknown, or the password is wrong"),
        (sasl("right", false, false), "did not authenticate"),
        (Side::default(), "did not authenticate"),
    ] {
        let (_, accepted) = connect(from, in_force());
        let told = accepted.unwrap_err().to_string();
        assert!(told.contains(wanted), "{told}");
    }
    let (told, _) = connect(sasl("wrong", true, true), in_force());
    assert!(told.unwrap_err().to_string().contains("rejected the user `zk`"));
}
