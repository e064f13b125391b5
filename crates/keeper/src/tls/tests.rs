use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{PrivateKeyDer, ServerName};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection};
use streamkeeper_net::certificates;
use streamkeeper_net::crypto;
use streamkeeper_tls::{ClientAuth, Settings as TlsSettings, Store, java_name, server};

use super::*;

type Issuer = CertifiedIssuer<'static, KeyPair>;

/// A certificate and its key.
struct TestIdentity {
    certificate: CertificateDer<'static>,
    certificate_pem: String,
    key_pem: String,
}

fn params(name: &str, names: &[&str]) -> CertificateParams {
    let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
    let mut params = CertificateParams::new(names).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CountryName, "DE");
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn authority(name: &str) -> Issuer {
    let mut params = params(name, &[]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap()
}

fn issue_identity(name: &str, names: &[&str], issuer: Option<&Issuer>) -> TestIdentity {
    let key = KeyPair::generate().unwrap();
    let params = params(name, names);
    let certificate = match issuer {
        Some(issuer) => params.signed_by(&key, issuer).unwrap(),
        None => params.self_signed(&key).unwrap(),
    };
    TestIdentity {
        certificate: certificate.der().clone(),
        certificate_pem: certificate.pem(),
        key_pem: key.serialize_pem(),
    }
}

struct Fixture {
    dir: tempfile::TempDir,
    authority: Issuer,
    settings: TlsSettings,
}

impl Fixture {
    fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let authority = authority("authority");
        let server = issue_identity("server", &["localhost"], Some(&authority));
        let mut fixture = Fixture { settings: TlsSettings::default(), dir, authority };
        fixture.settings.key_store =
            Some(fixture.write_store("key.pem", (server.key_pem + &server.certificate_pem).as_bytes()));
        fixture.settings.trust_store =
            Some(fixture.write_store("trust.pem", fixture.authority.pem().as_bytes()));
        fixture
    }

    fn write_store(&self, name: &str, bytes: &[u8]) -> Store {
        let location = self.dir.path().join(name);
        std::fs::write(&location, bytes).unwrap();
        Store { location, ..Store::default() }
    }

    /// Performs an in-memory handshake with a client that has this certificate. Returns the server's result.
    fn connect(&self, client: Option<&TestIdentity>) -> Result<ServerConnection, rustls::Error> {
        let mut roots = RootCertStore::empty();
        roots.add(self.authority.der().clone()).unwrap();
        let builder = ClientConfig::builder_with_provider(Arc::new(crypto::provider()))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match client {
            Some(identity) => {
                let key = PrivateKeyDer::from_pem_slice(identity.key_pem.as_bytes()).unwrap();
                builder.with_client_auth_cert(vec![identity.certificate.clone()], key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        self.handshake(config)
    }

    fn handshake(&self, client: ClientConfig) -> Result<ServerConnection, rustls::Error> {
        let name = ServerName::try_from("localhost").unwrap();
        let mut client = ClientConnection::new(Arc::new(client), name).unwrap();
        let mut server =
            ServerConnection::new(server(CLIENT_SETTING_NAMES, &self.settings).unwrap()).unwrap();
        while server.is_handshaking() || client.is_handshaking() {
            let mut bytes = Vec::new();
            client.write_tls(&mut bytes).unwrap();
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                server.read_tls(&mut rest).unwrap();
                server.process_new_packets()?;
            }
            bytes.clear();
            server.write_tls(&mut bytes).unwrap();
            let mut rest = &bytes[..];
            while !rest.is_empty() {
                client.read_tls(&mut rest).unwrap();
                client.process_new_packets()?;
            }
        }
        Ok(server)
    }

    fn config_error(&self) -> String {
        server(CLIENT_SETTING_NAMES, &self.settings).unwrap_err().to_string()
    }
}

#[test]
fn client_certificate_subject_becomes_the_x509_identity() {
    let fixture = Fixture::new();
    let client = issue_identity("client", &[], Some(&fixture.authority));
    let server = fixture.connect(Some(&client)).unwrap();
    let certificates = server.peer_certificates();
    assert_eq!(identities(certificates, None), [Id::new("x509", "CN=client,C=DE")]);
    assert_eq!(identities(certificates, Some("CN=other")), [Id::new("x509", "CN=client,C=DE")]);
    assert_eq!(
        identities(certificates, Some("CN=client,C=DE")),
        [Id::new("super", "CN=client,C=DE"), Id::new("x509", "CN=client,C=DE")]
    );
    assert_eq!(identities(None, None), []);
}

#[test]
fn x509_v1_certificates_are_presented_and_accepted() {
    // `openssl x509 -req` creates version 1 certificates like these.
    let data = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../net/tests/data");
    let read = |name: &str| std::fs::read(data.join(name)).unwrap();

    let mut fixture = Fixture::new();
    fixture.settings.key_store =
        Some(fixture.write_store("v1.pem", &[read("server.key"), read("server.pem")].concat()));
    fixture.settings.trust_store = Some(fixture.write_store("authority.pem", &read("authority.pem")));

    let provider = Arc::new(crypto::provider());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(&read("authority.pem")).unwrap()).unwrap();
    let servers = certificates::servers(Arc::new(roots).into(), provider.clone()).unwrap();
    let chain = vec![CertificateDer::from_pem_slice(&read("client.pem")).unwrap()];
    let key = PrivateKeyDer::from_pem_slice(&read("client.key")).unwrap();
    let own = certificates::own(chain, key, &provider).unwrap();

    for version in [&rustls::version::TLS12, &rustls::version::TLS13] {
        let client = ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(servers.clone())
            .with_client_cert_resolver(own.clone());
        let server = fixture.handshake(client).unwrap();
        let ids = identities(server.peer_certificates(), None);
        assert_eq!(ids, [Id::new("x509", "CN=client,O=Streamkeeper")]);
    }

    // A certificate that is itself in the trust store authenticates its holder, even if it could sign others.
    fixture.settings.trust_store = Some(fixture.write_store("client.pem", &read("client.pem")));
    let client = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(servers)
        .with_client_cert_resolver(own);
    fixture.handshake(client).unwrap();
}

#[test]
fn client_auth_mode_and_trust_store_decide_who_can_connect() {
    let mut fixture = Fixture::new();
    let trusted = issue_identity("known", &[], Some(&fixture.authority));
    let untrusted = issue_identity("alien", &[], Some(&authority("elsewhere")));
    let self_signed = issue_identity("alone", &[], None);

    for (auth, accepts_anonymous, requests_certificate) in
        [(ClientAuth::Need, false, true), (ClientAuth::Want, true, true), (ClientAuth::None, true, false)]
    {
        fixture.settings.client_auth = auth;
        assert_eq!(fixture.connect(None).is_ok(), accepts_anonymous, "{auth:?}");
        let server = fixture.connect(Some(&trusted)).unwrap();
        assert_eq!(server.peer_certificates().is_some(), requests_certificate, "{auth:?}");
        let accepts_untrusted = auth == ClientAuth::None;
        assert_eq!(fixture.connect(Some(&untrusted)).is_ok(), accepts_untrusted, "{auth:?}");
        assert_eq!(fixture.connect(Some(&self_signed)).is_ok(), accepts_untrusted, "{auth:?}");
    }

    // A self-signed certificate is accepted if it is in the trust store.
    fixture.settings.client_auth = ClientAuth::Need;
    fixture.settings.trust_store =
        Some(fixture.write_store("alone.pem", self_signed.certificate_pem.as_bytes()));
    let server = fixture.connect(Some(&self_signed)).unwrap();
    assert_eq!(identities(server.peer_certificates(), None), [Id::new("x509", "CN=alone,C=DE")]);
    assert!(fixture.connect(Some(&trusted)).is_err());

    // A trusted self-signed certificate is also accepted if it is marked as a CA, as by `openssl req -x509`,
    // but not if it has expired.
    for (year, accepted) in [(4000, true), (2001, false)] {
        let mut params = params("alone", &[]);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = rcgen::date_time_ymd(2000, 1, 1);
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        let key = KeyPair::generate().unwrap();
        let certificate = params.self_signed(&key).unwrap();
        let self_signed = TestIdentity {
            certificate: certificate.der().clone(),
            certificate_pem: certificate.pem(),
            key_pem: key.serialize_pem(),
        };
        fixture.settings.trust_store =
            Some(fixture.write_store("authority.pem", self_signed.certificate_pem.as_bytes()));
        assert_eq!(fixture.connect(Some(&self_signed)).is_ok(), accepted, "{year}");
    }
}

#[test]
fn tls_versions_and_cipher_suites_are_selected_by_their_java_names() {
    let mut fixture = Fixture::new();
    fixture.settings.client_auth = ClientAuth::None;

    fixture.settings.protocols = vec!["TLSv1.2".to_owned()];
    fixture.settings.cipher_suites =
        vec!["TLS_RSA_WITH_AES_128_CBC_SHA".to_owned(), "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256".to_owned()];
    let server = fixture.connect(None).unwrap();
    assert_eq!(server.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_2));
    let suite = server.negotiated_cipher_suite().unwrap().suite();
    assert_eq!(java_name(suite), "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256");

    fixture.settings.protocols = vec!["TLSv1.3".to_owned()];
    fixture.settings.cipher_suites = vec!["TLS_AES_256_GCM_SHA384".to_owned()];
    let server = fixture.connect(None).unwrap();
    assert_eq!(server.protocol_version(), Some(rustls::ProtocolVersion::TLSv1_3));

    fixture.settings.protocols = vec!["TLSv1.1".to_owned()];
    assert_eq!(
        fixture.config_error(),
        "ssl.enabledProtocols: `TLSv1.1` is not available; allowed: TLSv1.2, TLSv1.3"
    );

    fixture.settings.cipher_suites = vec!["TLS_RSA_WITH_AES_128_CBC_SHA".to_owned()];
    assert!(
        fixture
            .config_error()
            .starts_with("ssl.ciphersuites lists no supported cipher suite; allowed: TLS_AES_")
    );
}

#[test]
fn invalid_stores_are_rejected_with_an_explanation() {
    let mut fixture = Fixture::new();
    fixture.settings.key_store = Some(fixture.write_store("server.jks", b"\xfe\xed\xfe\xed\0\0\0\x02"));
    assert!(
        fixture.config_error().ends_with("server.jks: the key store is truncated or corrupt"),
        "{}",
        fixture.config_error()
    );

    fixture.settings.key_store = Some(fixture.write_store("key.pem", b"-----BEGIN CERTIFICATE-----\n"));
    assert!(fixture.config_error().contains("malformed PEM"), "{}", fixture.config_error());

    let server = issue_identity("server", &["localhost"], Some(&fixture.authority));
    fixture.settings.key_store = Some(fixture.write_store("key.pem", server.certificate_pem.as_bytes()));
    assert!(fixture.config_error().ends_with("it contains no private key"));

    let encrypted = "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n";
    fixture.settings.key_store =
        Some(fixture.write_store("key.pem", (encrypted.to_owned() + &server.certificate_pem).as_bytes()));
    assert!(
        fixture.config_error().ends_with("an encrypted section is corrupt"),
        "{}",
        fixture.config_error()
    );

    let other = issue_identity("other", &[], None);
    fixture.settings.key_store =
        Some(fixture.write_store("key.pem", (other.key_pem + &server.certificate_pem).as_bytes()));
    assert!(
        fixture.config_error().contains("does not match its first certificate"),
        "{}",
        fixture.config_error()
    );

    fixture.settings.key_store =
        Some(fixture.write_store("key.pem", (server.key_pem + &server.certificate_pem).as_bytes()));
    fixture.settings.trust_store = Some(fixture.write_store("trust.p12", b"\x30\x82"));
    assert!(
        fixture.config_error().ends_with("the file is not PKCS #12, or is corrupt"),
        "{}",
        fixture.config_error()
    );

    fixture.settings.trust_store = None;
    assert!(fixture.config_error().starts_with("ssl.trustStore.location is not set"));
    fixture.settings.key_store = None;
    assert!(fixture.config_error().starts_with("ssl.keyStore.location is not set"));
}

#[test]
fn tls_is_detected_by_the_first_bytes() {
    for (bytes, tls) in [
        (&b""[..], None),
        (b"\x16", None),
        (b"\x16\x03\x01", Some(true)),
        (b"\0", Some(false)),
        (b"\0\0\0\x2d", Some(false)),
        (b"ruok", Some(false)),
        (b"\x16\0", Some(false)),
    ] {
        assert_eq!(is_tls_client_hello(bytes), tls);
    }
}
