//! Mutual TLS on the data exchange: both sides present certificates from the same CA.

use std::path::Path;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use streamkeeper_cluster_network::{NetworkEnvironment, TlsSettings};
use streamkeeper_dataflow::transport::network::FrameKind::Data;

use crate::support::{RUNTIME, TIMEOUT, channel, channel_pair, receiver, settings};

pub(crate) type CertificateAuthority = CertifiedIssuer<'static, KeyPair>;

pub(crate) fn new_ca() -> CertificateAuthority {
    let mut params = CertificateParams::new(Vec::new()).expect("parameters");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("a certificate")
}

pub(crate) fn write_tls_files(
    directory: &Path,
    name: &str,
    issuer: &CertificateAuthority,
    trusted: &CertificateAuthority,
    host: &str,
) -> TlsSettings {
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(vec![host.to_owned()]).expect("parameters");
    let certificate = params.signed_by(&key, issuer).expect("a certificate");

    let file = |kind: &str, text: String| {
        let path = directory.join(format!("{name}.{kind}.pem"));
        std::fs::write(&path, text).expect("written");
        path
    };
    TlsSettings::of_pem(
        file("certificate", certificate.pem()),
        file("key", key.serialize_pem()),
        file("authority", trusted.pem()),
    )
}

/// Starts an exchange that advertises `host`. The smaller address connects, so 127.0.0.1 connects to
/// localhost.
fn start(host: &str, connect_timeout: Duration, tls: Option<TlsSettings>) -> NetworkEnvironment {
    let mut settings = settings(0, tls);
    settings.host = host.to_owned();
    settings.connect_timeout = connect_timeout;
    RUNTIME.block_on(NetworkEnvironment::start(&settings)).expect("started")
}

#[test]
fn frames_are_delivered_over_tls() {
    let directory = tempfile::tempdir().expect("a directory");
    let ca = new_ca();
    let [a, b] = ["127.0.0.1", "localhost"]
        .map(|host| start(host, TIMEOUT, Some(write_tls_files(directory.path(), host, &ca, &ca, host))));
    let (mut to_b, mut at_b) = channel_pair(&a, &b, channel(1, 0), 1 << 16);
    let (mut to_a, mut at_a) = channel_pair(&b, &a, channel(1, 1), 1 << 16);
    let large: Vec<u8> = (0..1_000_000u32).map(|n| (n >> 4) as u8).collect();
    for _ in 0..5 {
        to_b.send_data(&large);
        at_b.expect(Data, &large);
        to_a.send_data(b"small");
        at_a.expect(Data, b"small");
    }
}

#[test]
fn x509_version_1_certificates_are_accepted() {
    // `openssl x509 -req` creates version 1 certificates. The exchange at 127.0.0.1 is the TLS client, so the
    // name in its certificate does not matter.
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("../net/tests/data");
    let [a, b] = [("127.0.0.1", "client"), ("localhost", "server")].map(|(host, name)| {
        let file = |name: String| data.join(name);
        let tls = TlsSettings::of_pem(
            file(format!("{name}.pem")),
            file(format!("{name}.key")),
            file("authority.pem".into()),
        );
        start(host, TIMEOUT, Some(tls))
    });
    let (mut to_b, mut at_b) = channel_pair(&a, &b, channel(1, 0), 1 << 16);
    to_b.send_data(b"small");
    at_b.expect(Data, b"small");
}

#[test]
fn peer_without_a_trusted_certificate_is_rejected_in_both_directions() {
    let directory = tempfile::tempdir().expect("a directory");
    let own_ca = new_ca();
    let other_ca = new_ca();
    for (own, other) in [("127.0.0.1", "localhost"), ("localhost", "127.0.0.1")] {
        let tls = |name, issuer, trusted, host| {
            Some(write_tls_files(directory.path(), name, issuer, trusted, host))
        };
        let mut strangers = vec![
            ("without TLS", None),
            ("of another authority", tls("c", &other_ca, &own_ca, other)),
            ("that trusts another authority", tls("d", &own_ca, &other_ca, other)),
        ];
        if own == "127.0.0.1" {
            strangers.push(("with another name", tls("e", &own_ca, &own_ca, "elsewhere.example")));
        }
        for (who, stranger) in strangers {
            let timeout = Duration::from_millis(500);
            let a = start(own, timeout, tls("a", &own_ca, &own_ca, own));
            let stranger = start(other, timeout, stranger);
            let (_to_a, mut at_a) = channel_pair(&stranger, &a, channel(1, 2), 1 << 16);
            let mut at_stranger = receiver(&stranger, a.address(), channel(1, 3), 1 << 16);
            for end in [&mut at_a, &mut at_stranger] {
                let Err(error) = end.try_receive() else { panic!("a process {who} was let in") };
                assert!(error.is_recoverable(), "{error}");
            }
        }
    }
}

#[test]
fn invalid_tls_files_are_named_in_the_error() {
    let directory = tempfile::tempdir().expect("a directory");
    let ca = new_ca();
    drop(write_tls_files(directory.path(), "a", &ca, &ca, "127.0.0.1"));
    std::fs::write(directory.path().join("empty.pem"), "").expect("written");
    for (certificates, key, authorities, invalid_file) in [
        ("empty", "a.key", "a.authority", "empty.pem"),
        ("a.certificate", "empty", "a.authority", "empty.pem"),
        ("a.certificate", "a.key", "empty", "empty.pem"),
        ("a.certificate", "nowhere", "a.authority", "nowhere.pem"),
    ] {
        let [certificates, key, authorities] =
            [certificates, key, authorities].map(|name| directory.path().join(format!("{name}.pem")));
        let tls = TlsSettings::of_pem(certificates, key, authorities);
        let error =
            RUNTIME.block_on(NetworkEnvironment::start(&settings(0, Some(tls)))).err().expect("refused");
        assert!(error.to_string().contains(invalid_file), "{error}");
    }
}
