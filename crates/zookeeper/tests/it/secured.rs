//! Tests against servers that require TLS or SASL authentication.

use std::path::Path;
use std::time::Duration;

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use streamkeeper_keeper::config::Config;
use streamkeeper_keeper::server::Keeper;
use streamkeeper_tls::Secret;
use streamkeeper_zk_client::client::{Login, Security};
use streamkeeper_zk_client::config::ClientSettings;
use streamkeeper_zookeeper::{
    Access, CreateMode, Error, Options, State, WatchEvent, WatchMode, ZooKeeper, block_on, four_letter_word,
};

use super::{is_connected, wait_for};

type CertificateAuthority = CertifiedIssuer<'static, KeyPair>;

/// Creates a CA, and writes its certificate to `<name>.pem`.
fn authority(directory: &Path, name: &str) -> CertificateAuthority {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let cert = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    std::fs::write(directory.join(format!("{name}.pem")), cert.pem()).unwrap();
    cert
}

/// Issues a certificate for `host`, and writes it with its key to `<name>.pem`.
fn certificate(directory: &Path, name: &str, host: &str, authority: &CertificateAuthority) {
    let mut params = CertificateParams::new([host.to_owned()]).unwrap();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    let key = KeyPair::generate().unwrap();
    let cert = params.signed_by(&key, authority).unwrap();
    std::fs::write(directory.join(format!("{name}.pem")), key.serialize_pem() + &cert.pem()).unwrap();
}

/// Starts a keeper from `zoo.cfg` keys, as users do.
fn keeper(directory: &Path, settings: &[(&str, &str)]) -> Keeper {
    let data = directory.join("data").display().to_string();
    let common =
        [("dataDir", data.as_str()), ("admin.enableServer", "false"), ("4lw.commands.whitelist", "*")];
    let address = |port: &&(&str, &str)| match port.0 {
        "clientPort" => Some(("clientPortAddress", "127.0.0.1")),
        "secureClientPort" => Some(("secureClientPortAddress", "127.0.0.1")),
        _ => None,
    };
    let addresses: Vec<_> = settings.iter().filter_map(|pair| address(&pair)).collect();
    let (config, _) = Config::from_pairs(common.iter().chain(settings).chain(&addresses).copied()).unwrap();
    Keeper::from_config(&config, "").unwrap()
}

fn settings(directory: &Path, pairs: &[(&str, &str)]) -> ClientSettings {
    let resolve = |file: &str| match file.ends_with(".pem") {
        true => directory.join(file).display().to_string(),
        false => file.to_owned(),
    };
    let pairs: Vec<_> =
        pairs.iter().map(|(key, value)| (format!("zookeeper.{key}"), resolve(value))).collect();
    ClientSettings::read(pairs.iter().map(|(key, value)| (&**key, &**value)), None, []).unwrap()
}

fn options(quorum: String, security: Security) -> Options {
    Options { security, max_backoff: Duration::from_millis(200), ..Options::new(quorum) }
}

const CLIENT_TLS_SETTINGS: [(&str, &str); 3] = [
    ("client.secure", "true"),
    ("ssl.keyStore.location", "client.pem"),
    ("ssl.trustStore.location", "authority.pem"),
];

#[test]
fn tls_session_has_the_identity_of_its_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let trusted_ca = authority(directory.path(), "authority");
    certificate(directory.path(), "server", "localhost", &trusted_ca);
    certificate(directory.path(), "client", "client", &trusted_ca);

    let port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port().to_string();
    let secure = [
        ("secureClientPort", port.as_str()),
        ("ssl.keyStore.location", &path("server.pem")),
        ("ssl.trustStore.location", &path("authority.pem")),
    ];
    let server = keeper(directory.path(), &secure);

    // The second server is down, so the client has to skip it.
    let quorum = format!("localhost:{port},127.0.0.1:1/app");
    let security = Security::of(&settings(directory.path(), &CLIENT_TLS_SETTINGS)).unwrap();
    let client = block_on(ZooKeeper::connect(options(quorum.clone(), security.clone()))).unwrap();

    block_on(async {
        client.create_all("/").await.unwrap();
        let own = client.with_access(Access::Creator);
        own.create("/own", vec![b'x'; 900_000], CreateMode::Persistent).await.unwrap();
        let acl = client.acl("/own").await.unwrap().0;
        assert_eq!((&*acl[0].id.scheme, &*acl[0].id.id), ("x509", "CN=client"));
        assert_eq!(client.get("/own").await.unwrap().0.len(), 900_000);
        client.create("/here", "", CreateMode::Ephemeral).await.unwrap();
        client.expire_session().await.unwrap();
    });

    let renewed = wait_for(&client, |status| is_connected(status) && status.generation == 2);
    assert_eq!(block_on(client.exists("/here")).unwrap(), None);

    let word = four_letter_word(
        &format!("localhost:{port}"),
        "srvr",
        Duration::from_secs(20),
        security.tls.as_ref(),
    );
    assert!(word.unwrap().contains("Mode: standalone"));

    // The session survives a server restart.
    block_on(client.create("/here", "", CreateMode::Ephemeral)).unwrap();
    let mut watcher = client.watch("/here", WatchMode::Node).unwrap();
    let mut next = || block_on(watcher.next()).unwrap().unwrap();
    assert_eq!(next(), WatchEvent::Watching);

    server.stop().unwrap();
    wait_for(&client, |status| status.state == State::Suspended);

    let server = keeper(directory.path(), &secure);
    let reconnected = wait_for(&client, is_connected);
    assert_eq!(next(), WatchEvent::Watching);
    assert_eq!((reconnected.session_id, reconnected.generation), (renewed.session_id, 2));
    assert!(block_on(client.exists("/here")).unwrap().is_some());

    let observer = block_on(ZooKeeper::connect(options(quorum, security))).unwrap();
    block_on(client.close());
    assert_eq!(block_on(observer.exists("/here")).unwrap(), None);
    server.stop().unwrap();
}

/// Expects the connection to fail, and returns the error message.
fn connect_error(quorum: String, security: Security) -> String {
    let short = Options { operation_timeout: Duration::from_secs(3), ..options(quorum, security) };
    let error = block_on(ZooKeeper::connect(short)).err().unwrap();
    assert!(matches!(error, Error::Unsecured { .. }) && error.is_transient(), "{error}");
    error.to_string()
}

#[test]
fn tls_errors_name_the_setting_to_change() {
    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name).display().to_string();
    let trusted_ca = authority(directory.path(), "authority");
    let untrusted_ca = authority(directory.path(), "other");
    certificate(directory.path(), "server", "localhost", &trusted_ca);
    certificate(directory.path(), "client", "client", &trusted_ca);
    certificate(directory.path(), "stranger", "client", &untrusted_ca);

    let server = keeper(
        directory.path(),
        &[
            ("clientPort", "0"),
            ("secureClientPort", "0"),
            ("ssl.keyStore.location", &path("server.pem")),
            ("ssl.trustStore.location", &path("authority.pem")),
        ],
    );
    let secure = server.secure_client_address().unwrap().port();

    let with = |change: (&str, &str)| {
        let pairs: Vec<_> = CLIENT_TLS_SETTINGS
            .iter()
            .map(|(key, value)| (*key, if *key == change.0 { change.1 } else { value }))
            .collect();
        let pairs = [&pairs[..], &[change]].concat();
        Security::of(&settings(directory.path(), &pairs)).unwrap()
    };

    let localhost = format!("localhost:{secure}");
    for (quorum, change, expected_hint) in [
        (localhost.clone(), ("ssl.trustStore.location", "other.pem"), "zookeeper.ssl.trustStore.location"),
        (localhost.clone(), ("ssl.keyStore.location", "stranger.pem"), "zookeeper.ssl.keyStore.location"),
        (format!("127.0.0.1:{secure}"), ("", ""), "zookeeper.ssl.hostnameVerification=false"),
        (server.client_address().unwrap().to_string(), ("", ""), "zookeeper.client.secure=false"),
    ] {
        let connect_error = connect_error(quorum.clone(), with(change));
        assert!(
            connect_error.contains(expected_hint) && connect_error.contains(&quorum),
            "{change:?}: {connect_error}"
        );
    }

    let any_host = with(("ssl.hostnameVerification", "false"));
    block_on(ZooKeeper::connect(options(format!("127.0.0.1:{secure}"), any_host))).unwrap();
    server.stop().unwrap();
}

#[test]
fn sasl_credentials_authenticate_to_a_server_that_requires_them() {
    let directory = tempfile::tempdir().unwrap();
    let jaas = directory.path().join("jaas.conf");
    let module = "org.apache.zookeeper.server.auth.DigestLoginModule required";
    std::fs::write(&jaas, format!("Server {{ {module} user_ann=\"secret\"; }};")).unwrap();
    let jaas = jaas.display().to_string();
    let wanted = [("sessionRequireClientSASLAuth", "true"), ("java.security.auth.login.config", &jaas)];

    let server = keeper(directory.path(), &[&[("clientPort", "0")], &wanted[..]].concat());
    let quorum = server.client_address().unwrap().to_string();
    let login = |password: &str| {
        let login = Login { user: "ann".into(), password: Secret(password.into()) };
        Security { sasl: Some(login), ..Security::default() }
    };

    // Digest credentials add a second identity.
    let digest = Some(("eve".to_owned(), "x".to_owned()));
    let ann =
        block_on(ZooKeeper::connect(Options { digest, ..options(quorum.clone(), login("secret")) })).unwrap();
    let own = ann.with_access(Access::Creator);
    block_on(own.create("/own", "", CreateMode::Persistent)).unwrap();
    let acl = block_on(ann.acl("/own")).unwrap().0;
    let mut schemes: Vec<_> = acl.iter().map(|acl| &*acl.id.scheme).collect();
    schemes.sort_unstable();
    assert_eq!(schemes, ["digest", "sasl"]);

    let shown = format!("{:?}", ann.options());
    assert!(shown.contains("ann") && !shown.contains("secret"), "{shown}");

    // A new connection authenticates again.
    block_on(ann.expire_session()).unwrap();
    wait_for(&ann, |status| is_connected(status) && status.generation == 2);
    block_on(own.create("/again", "", CreateMode::Persistent)).unwrap();
    assert_eq!(block_on(ann.acl("/again")).unwrap().0, acl);

    for security in [login("wrong"), Security::default()] {
        let refused = block_on(ZooKeeper::connect(options(quorum.clone(), security))).err().unwrap();
        assert_eq!(refused, Error::AuthFailed);
    }
    server.stop().unwrap();
}
