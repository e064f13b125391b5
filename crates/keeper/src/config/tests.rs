use streamkeeper_tls::ClientAuth;

use super::*;
use crate::authentication::DigestAlgorithm;

const MINIMAL_SETTINGS: [(&str, &str); 2] = [("dataDir", "/nowhere/zk"), ("clientPort", "2181")];

fn parse_with(pairs: &[(&str, &str)]) -> Result<(Config, Vec<Warning>)> {
    Config::from_pairs(MINIMAL_SETTINGS.iter().chain(pairs).copied())
}

fn valid_config(pairs: &[(&str, &str)]) -> Config {
    parse_with(pairs).unwrap().0
}

fn error_message(pairs: &[(&str, &str)]) -> String {
    parse_with(pairs).unwrap_err().to_string()
}

fn warnings(pairs: &[(&str, &str)]) -> Vec<String> {
    parse_with(pairs).unwrap().1.iter().map(ToString::to_string).collect()
}

#[test]
fn defaults_match_zookeeper() {
    let (config, warnings) = parse_with(&[]).unwrap();
    assert_eq!(warnings, []);

    let ms = Duration::from_millis;
    assert_eq!(config.data_log_dir, Path::new("/nowhere/zk"));
    assert_eq!(config.client, Some(ListenAddress { host: None, port: 2181 }));
    assert_eq!(config.secure_client, None);
    let times = (config.tick, config.min_session_timeout, config.max_session_timeout);
    assert_eq!(times, (ms(3000), ms(6000), ms(60_000)));

    assert_eq!(config.limits.max_client_cnxns, Some(60));
    assert_eq!(config.limits.max_cnxns, None);
    assert_eq!(config.limits.max_packet_bytes, 1_048_575);
    assert_eq!(config.limits.global_outstanding, 1000);
    assert_eq!(config.limits.large_request_max_bytes, 100 * 1024 * 1024);
    assert_eq!(config.limits.large_request_threshold, None);

    assert_eq!(config.storage.pre_alloc_bytes, 64 << 20);
    assert_eq!(config.storage.snap_count, 100_000);
    assert_eq!(config.storage.snap_size_limit_bytes, Some(4 << 30));
    assert_eq!(config.storage.txn_log_size_limit_bytes, None);
    assert!(config.storage.force_sync && config.storage.digest && !config.storage.trust_empty);

    assert_eq!(config.tls.client_auth, ClientAuth::Need);
    let admin = config.admin.clone().unwrap();
    assert_eq!(admin.listen, ListenAddress { host: Some("127.0.0.1".to_owned()), port: 8080 });
    assert_eq!((&*admin.command_url, admin.rate_limit_interval), ("/commands", ms(300_000)));
    assert!(config.metrics.is_none());

    // These defaults differ from Apache's.
    assert_eq!(config.storage.purge_interval, Some(Duration::from_secs(3600)));
    assert_eq!(config.storage.snap_retain_count, 3);
    assert!(config.containers.extended_types);
    let allowed: Vec<_> =
        FourLetterWords::KNOWN.iter().filter(|word| config.four_letter_words.allows(word)).collect();
    assert_eq!(allowed, FourLetterWords::HARMLESS.iter().collect::<Vec<_>>());

    let core = config.core_options();
    assert_eq!((core.server_id, core.tick_ms), (1, 3000));
    assert_eq!((core.min_session_timeout_ms, core.max_session_timeout_ms), (6000, 60_000));
    assert_eq!(core.access.disabled_schemes, ["x509", "sasl"]);
    assert!(core.prep.digest && core.prep.close_session_paths && !core.prep.enforce_quota);
}

#[test]
fn default_core_options_match_a_minimal_configuration() {
    let defaults = CoreOptions::default();
    let mut configured = valid_config(&[]).core_options();
    // Exclude the disabled schemes from the comparison. A configuration disables those that have no provider,
    // while the defaults leave that to the embedding program.
    configured.access.disabled_schemes.clone_from(&defaults.access.disabled_schemes);
    configured.authentication.disabled_schemes.clone_from(&defaults.authentication.disabled_schemes);
    assert_eq!(format!("{configured:#?}"), format!("{defaults:#?}"));
}

#[test]
fn values_are_read_with_their_units() {
    let config = valid_config(&[
        ("tickTime", "2000"),
        ("minSessionTimeout", "4000"),
        ("zookeeper.preAllocSize", "100"),
        ("jute.maxbuffer", "0x1fffff"),
        ("maxClientCnxns", "0"),
        ("maxCnxns", "7"),
        ("autopurge.purgeInterval", "24"),
        ("zookeeper.request_throttle_max_requests", "12"),
        ("connectionMaxTokens", "3"),
        ("clientPortAddress", "localhost"),
        ("snapshot.compression.method", "gz"),
        ("forceSync", "no"),
        ("4lw.commands.whitelist", "stat, ruok,wchc"),
        ("metricsProvider.className", "org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider"),
        ("zookeeper.superUser", "kate"),
        ("superUser.1", "joe"),
        ("znode.container.maxNeverUsedIntervalMs", "5000"),
        ("zookeeper.enforceQuota", "TRUE"),
        ("zookeeper.DigestAuthenticationProvider.digestAlg", "SHA-256"),
    ]);

    assert_eq!(config.max_session_timeout, Duration::from_secs(40));
    assert_eq!(config.storage.pre_alloc_bytes, 102_400);
    assert_eq!(config.limits.max_packet_bytes, 0x1f_ffff);
    assert_eq!((config.limits.max_client_cnxns, config.limits.max_cnxns), (None, Some(7)));
    assert_eq!(config.storage.purge_interval, Some(Duration::from_secs(24 * 3600)));
    assert_eq!(config.limits.request_throttle, Some(12));
    assert_eq!(config.limits.connections.max_tokens, Some(3));
    assert_eq!(config.client.as_ref().unwrap().host.as_deref(), Some("localhost"));
    assert_eq!(config.storage.compression, Compression::Gzip);
    assert!(!config.storage.force_sync && config.enforce_quota);
    assert!(config.four_letter_words.allows("wchc") && !config.four_letter_words.allows("srvr"));
    assert_eq!(config.metrics.as_ref().unwrap().listen.as_ref().unwrap().port, 7000);
    assert_eq!(config.security.sasl_super_users, ["joe", "kate"]);
    assert_eq!(config.core_options().container_max_never_used_ms, 5000);
    assert_eq!(config.security.digest_algorithm, DigestAlgorithm::Sha256);

    for (text, interval) in
        [("10m", Some(600)), ("5h", Some(18_000)), ("1d", Some(86_400)), ("0", None), ("-1", None)]
    {
        let config = valid_config(&[("autopurge.purgeInterval", text)]);
        assert_eq!(config.storage.purge_interval, interval.map(Duration::from_secs), "{text}");
    }

    assert_eq!(valid_config(&[("4lw.commands.whitelist", "*")]).four_letter_words, FourLetterWords::All);
    assert!(valid_config(&[("admin.enableServer", "false")]).admin.is_none());
}

#[test]
fn invalid_values_are_rejected_with_an_explanation() {
    let option = "given as an option: ";
    for (pairs, expected) in [
        (&[("clientPort", "x")][..], "clientPort=x: not an integer; allowed: an integer from 0 to 65535"),
        (&[("clientPort", "70000")], "clientPort=70000: out of range; allowed: an integer from 0 to 65535"),
        (
            &[("zookeeper.digest.enabled", "on")],
            "zookeeper.digest.enabled=on: neither true nor false; allowed: true, false",
        ),
        (
            &[("snapshot.compression.method", "zstd")],
            "snapshot.compression.method=zstd: unknown compression method; allowed: gz, snappy, or nothing",
        ),
        (
            &[("maxClientCnxns", "many")],
            "maxClientCnxns=many: not an integer; allowed: an integer; 0 or less: no limit",
        ),
        (
            &[("snapCount", "3000000000")],
            "snapCount=3000000000: out of range; allowed: an integer of at most 2147483647",
        ),
        (
            &[("fsync.warningthresholdms", "99999999999999999999")],
            "fsync.warningthresholdms=99999999999999999999: out of range; allowed: an integer of at least 0",
        ),
        (&[("ssl.clientAuth", "maybe")], "ssl.clientAuth=maybe: invalid value; allowed: need, want, none"),
        (
            &[("secureClientPortAddress", "::1")],
            "secureClientPortAddress=::1: set, but secureClientPort is not; allowed: set secureClientPort as well",
        ),
        (
            &[("server.1", "a")],
            "server.1=a: no port; allowed: server.N=host:port:port[:participant|observer][;[host:]port]",
        ),
    ] {
        assert_eq!(error_message(pairs), format!("{option}{expected}"));
    }

    for (pairs, expected) in [
        (&[("tickTime", "0")][..], "out of range"),
        (&[("minSessionTimeout", "7000"), ("maxSessionTimeout", "6000")], "must not be longer"),
        (&[("server.1", "a:1:2"), ("server.2", "b:1:2")], "myid is missing; it identifies this server"),
        (&[("server.1", "a:1:2"), ("server.2", "a:3:2")], "servers 1 and 2 both use a:2"),
        (&[("server.1", "a:1:2"), ("server.2", "b:1:2"), ("group.1", "1")], "this server is in no group"),
        (&[("server.1", "a:1:2|b:1:2"), ("server.2", "c:1:2")], "set multiAddress.enabled=true"),
        (&[("server.1", "a:1:2:observer")], "no voting server"),
        (&[("standaloneEnabled", "false")], "at least one `server.` line"),
        (&[("enforce.auth.enabled", "true")], "enforce.auth.schemes is not set"),
        (&[("enforce.auth.enabled", "true"), ("enforce.auth.schemes", "sasl")], "not available"),
        (&[("sessionRequireClientSASLAuth", "true")], "sasl is not available"),
        (&[("secureClientPort", "2281")], "ssl.keyStore.location is not set"),
        (&[("emulate353TTLNodes", "true")], "not supported"),
        (&[("DigestAuthenticationProvider.digestAlg", "RipeMD160")], "SHA-512"),
        (
            &[("java.security.auth.login.config", "/nowhere/jaas")],
            "cannot read the JAAS configuration /nowhere/jaas",
        ),
        (&[("dynamicConfigFile", "/nowhere/dynamic")], "cannot read the dynamic configuration"),
    ] {
        let reported = error_message(pairs);
        assert!(reported.contains(expected), "{pairs:?}: {reported}");
    }

    // A server must not start without the encryption or certificates that were requested.
    let prometheus = ("metricsProvider.className", "x.PrometheusMetricsProvider");
    for (pairs, expected) in [
        (&[("admin.forceHttps", "true")][..], "ssl.quorum.keyStore.location is not set"),
        (&[("admin.portUnification", "true")], "ssl.quorum.keyStore.location is not set"),
        (
            &[("admin.forceHttps", "true"), ("ssl.quorum.clientHostnameVerification", "true")],
            "ssl.quorum.keyStore.location is not set",
        ),
        (&[("admin.needClientAuth", "true")], "needs admin.forceHttps=true"),
        (
            &[prometheus, ("metricsProvider.httpsPort", "7443")],
            "metricsProvider.ssl.keyStore.location is not set",
        ),
    ] {
        let reported = error_message(pairs);
        assert!(reported.contains(expected), "{pairs:?}: {reported}");
    }

    // These settings need no certificates, because nothing is served over HTTPS.
    valid_config(&[("admin.enableServer", "false"), ("admin.forceHttps", "true")]);
    valid_config(&[("admin.forceHttps", "false"), ("admin.needClientAuth", "false")]);

    let none: [(&str, &str); 0] = [];
    assert!(Config::from_pairs(none).unwrap_err().to_string().starts_with("dataDir is not set"));
    assert!(
        Config::from_pairs([("dataDir", "/x")]).unwrap_err().to_string().starts_with("clientPort is not set")
    );
}

#[test]
fn warning_for_an_ignored_key_describes_its_effect_in_apache() {
    let option = "given as an option: ";
    for (key, value, expected) in [
        (
            "nio.numSelectorThreads",
            "2",
            "has no effect here: it sizes a thread pool that this server does not have",
        ),
        (
            "zookeeper.kinit",
            "x",
            "has no effect here: it configures Java's Kerberos client; this server uses the system's library and krb5.conf",
        ),
        (
            "ssl.quorum.keyStore.location",
            "x",
            "has no effect here: it applies to the servers of an ensemble, and this server is standalone",
        ),
        ("snapcount", "1", "unknown key; it has no effect"),
        (
            "zookeeper.flushDelay",
            "5",
            "has no effect here: it tunes how transactions are batched for one flush; here a batch is whatever arrived during \
             the previous flush",
        ),
        (
            "serializeLastProcessedZxid.enabled",
            "false",
            "has no effect here: snapshots always record their last zxid; versions before 3.9 ignore it",
        ),
        (
            "metricsProvider.httpPort",
            "7000",
            "has no effect here: it configures Prometheus metrics, which are disabled: to enable them, set metricsProvider.className=\
             org.apache.zookeeper.metrics.prometheus.PrometheusMetricsProvider",
        ),
        ("forceSync", "false", "only `no` disables it; writes are still synced to disk"),
        ("skipACL", "true", "only `yes` disables ACL checks; they remain enabled"),
        ("autopurge.snapRetainCount", "1", "at least 3 snapshots are retained"),
        ("4lw.commands.whitelist", "rouk", "unknown command `rouk`"),
        (
            "authProvider.2",
            "com.example.Provider",
            "the provider `2` is a Java class, which this server cannot load",
        ),
        (
            "metricsProvider.className",
            "com.example.Metrics",
            "unknown metrics provider; metrics are available through the four-letter word `mntr` and the AdminServer",
        ),
    ] {
        assert_eq!(warnings(&[(key, value)]), [format!("{option}{key}: {expected}")]);
    }
    let sample = [("initLimit", "10"), ("syncLimit", "5"), ("serverCnxnFactory", "x.NettyServerCnxnFactory")];
    assert_eq!(warnings(&sample), Vec::<String>::new());
    // These values match the server's behaviour, so there is no warning.
    let usual = [
        ("serializeLastProcessedZxid.enabled", "true"),
        ("client.certReload", "false"),
        ("IPAuthenticationProvider.usexforwardedfor", "false"),
        ("clientTcpKeepAlive", "true"),
        ("clientPortListenBacklog", "100"),
    ];
    assert_eq!(warnings(&usual), Vec::<String>::new());
    for key in [
        "maxBatchSize",
        "outstandingHandshake.limit",
        "throttledOpWaitTime",
        "ssl.handshakeDetectionTimeoutMillis",
        "admin.idleTimeout",
        "metricsProvider.exportJvmInfo",
        "requestThrottleStallTime",
    ] {
        let reported = warnings(&[(key, "1")]);
        assert!(reported.len() == 1 && reported[0].contains("has no effect here"), "{key}: {reported:?}");
    }
    assert_eq!(warnings(&[("IPAuthenticationProvider.usexforwardedfor", "true")]).len(), 1);
}

#[test]
fn declared_keys_are_not_reported_as_unknown() {
    for declared in DECLARED.iter().flat_map(|(_, list)| *list) {
        if !matches!(declared.kind, declared::Kind::Other(_) | declared::Kind::Limit(_)) {
            let reported = warnings(&[(declared.name, &*declared.default())]);
            assert!(!reported.iter().any(|line| line.contains("unknown key")), "{reported:?}");
        }
    }
}

#[test]
fn config_file_is_read_with_the_files_it_refers_to() {
    let dir = tempfile::tempdir().unwrap();
    let file = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    };

    file("myid", "3\n");
    let jaas = file("jaas.conf", "Server { x.DigestLoginModule required user_super=\"a\" user_bob=\"b\"; };");
    let dynamic =
        file("zoo.cfg.dynamic", "server.3=localhost:2888:3888:participant;127.0.0.1:2183\nversion=1\n");
    let text = format!(
        "# sample\ndataDir={}\ntickTime=2000\ntickTime=1000\ndynamicConfigFile={}\nbogus=1\n\
         java.security.auth.login.config={}\nSASLAuthenticationProvider.superPassword=c\n",
        dir.path().display(),
        dynamic.display(),
        jaas.display()
    );
    let path = file("zoo.cfg", &text);

    let (config, warnings) = Config::from_file(&path).unwrap();
    assert_eq!(config.my_id, Some(3));
    assert_eq!(config.tick, Duration::from_secs(1));
    assert_eq!(config.client, Some(ListenAddress { host: Some("127.0.0.1".to_owned()), port: 2183 }));
    assert_eq!(config.servers[0].id, 3);
    let users = config.security.sasl_users.clone().unwrap();
    assert_eq!((&*users["super"].0, &*users["bob"].0), ("c", "b"));
    assert_eq!(config.core_options().access.disabled_schemes, ["x509"]);
    assert!(!format!("{config:?}").contains("\"b\""));
    assert_eq!(config.written["SASLAuthenticationProvider.superPassword"], "***");

    let reported: Vec<String> = warnings.iter().map(ToString::to_string).collect();
    let at = path.display();
    assert_eq!(
        reported,
        [
            format!("{at}:4: tickTime: duplicate key (previous value: {at}:3); the last value is used"),
            format!("{at}:6: bogus: unknown key; it has no effect"),
        ]
    );

    // UTF-16 with a byte order mark, as Notepad and PowerShell save it.
    let utf16: Vec<u8> = format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    std::fs::write(&path, utf16).unwrap();
    let (config, warnings) = Config::from_file(&path).unwrap();
    assert_eq!((config.tick, warnings.len()), (Duration::from_secs(1), 2));

    let (config, _) = Config::from_sources(Some(&path), [("clientPort", "0"), ("tickTime", "500")]).unwrap();
    assert_eq!((config.client.unwrap().port, config.tick), (0, Duration::from_millis(500)));

    let path = file("bad.cfg", "dataDir=/x\n\nclientPort=many\n");
    let reported = Config::from_file(&path).unwrap_err().to_string();
    assert_eq!(
        reported,
        format!("{}:3: clientPort=many: not an integer; allowed: an integer from 0 to 65535", path.display())
    );
    file("myid", "three");
    let reported = Config::from_pairs([("dataDir", dir.path().to_str().unwrap()), ("clientPort", "0")]);
    assert!(reported.unwrap_err().to_string().contains("`three` is not a valid server id"));
}

#[test]
fn server_lines_define_a_validated_ensemble() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("myid"), "2\n").unwrap();

    let read = |extra_lines: &str| {
        let path = dir.path().join("zoo.cfg");
        let text = format!("dataDir={}\nclientPort=2181\n{extra_lines}", dir.path().display());
        std::fs::write(&path, text).unwrap();
        Config::from_file(&path).map(|(config, warnings)| {
            (config.ensemble, warnings.iter().map(ToString::to_string).collect::<Vec<_>>())
        })
    };

    let three = "server.1=a:2888:3888\nserver.2=b:2888:3888\nserver.3=c:2888:3888\n";
    let (ensemble, warnings) = read(three).unwrap();
    let ensemble = ensemble.unwrap();
    assert_eq!((ensemble.id, ensemble.init_limit, ensemble.sync_limit), (2, 10, 5));
    assert_eq!(ensemble.members.voters().count(), 3);
    assert_eq!(warnings, Vec::<String>::new());

    let (_, warnings) = read("server.1=a:2888:3888\nserver.2=b:2888:3888\n").unwrap();
    assert!(warnings.len() == 1 && warnings[0].contains("tolerate no failure"), "{warnings:?}");
    // A single server is standalone, unless it is configured as an ensemble that others can join.
    let one = "server.2=b:2888:3888\n";
    assert!(read(one).unwrap().0.is_none());
    assert!(read(&format!("{one}standaloneEnabled=false\n")).unwrap().0.is_some());

    for (extra_lines, expected) in [
        (
            "server.1=a:1:2\nserver.3=c:1:2\n",
            "identifies this as server 2, but the configured servers are 1, 3",
        ),
        ("server.1=a:1:2\nserver.1=b:1:2\nserver.2=c:1:2\n", "server.1 is already defined"),
        ("server.1=a:1:2\nserver.2=b:1:2\nelectionAlg=0\n", "only fast leader election is supported"),
        ("server.1=a:1:2\nserver.2=b:2181:2\n", "clientPort=2181: server.2=b:2181:2 already uses this port"),
        ("server.1=a:1:2\nserver.2=b:1:2;2182\n", "conflicts with 2182 in this server's `server.` line"),
    ] {
        let reported = read(extra_lines).unwrap_err().to_string();
        assert!(reported.contains(expected), "{reported}");
    }
}

#[test]
fn quorum_tls_and_sasl_settings_are_read_and_validated() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("myid"), "1\n").unwrap();
    let jaas = dir.path().join("jaas.conf");
    let sections = "QuorumServer { x.DigestLoginModule required user_zk=\"a\"; };\n\
                    QuorumLearner { x.DigestLoginModule required username=\"zk\" password=\"a\"; };\n\
                    Kerberos { com.sun.security.auth.module.Krb5LoginModule required; };";
    std::fs::write(&jaas, sections).unwrap();

    let read = |extra_lines: &str| {
        let path = dir.path().join("zoo.cfg");
        let servers = "server.1=a:2888:3888\nserver.2=b:2888:3888\nserver.3=c:2888:3888";
        let text = format!("dataDir={}\nclientPort=2181\n{servers}\n{extra_lines}", dir.path().display());
        std::fs::write(&path, text).unwrap();
        let reported = |warnings: Vec<Warning>| warnings.iter().map(ToString::to_string).collect::<Vec<_>>();
        Config::from_file(&path).map(|(config, warnings)| (config.ensemble.unwrap(), reported(warnings)))
    };

    // The key store settings from Apache's administrator's guide.
    let stores = "ssl.quorum.keyStore.location=/k.jks\nssl.quorum.keyStore.password=p\n\
                  ssl.quorum.trustStore.location=/t.jks\nssl.quorum.trustStore.password=p\n";
    let (ensemble, warnings) = read(&format!("sslQuorum=true\n{stores}")).unwrap();
    let tls = ensemble.tls.unwrap();
    assert_eq!(
        (tls.dials, tls.port_unification, tls.verify_servers, tls.verify_clients),
        (true, false, true, true)
    );
    assert_eq!(tls.settings.client_auth, ClientAuth::Need);
    assert_eq!(tls.settings.key_store.unwrap().location, Path::new("/k.jks"));
    assert_eq!(warnings, Vec::<String>::new());

    let extra_lines = "ssl.quorum.hostnameVerification=false\nssl.quorum.clientAuth=none\nssl.quorum.enabledProtocols=TLSv1.3\n";
    let tls = read(&format!("portUnification=true\n{stores}{extra_lines}")).unwrap().0.tls.unwrap();
    assert_eq!(
        (tls.dials, tls.port_unification, tls.verify_servers, tls.verify_clients),
        (false, true, false, false)
    );
    assert_eq!((tls.settings.client_auth, &*tls.settings.protocols[0]), (ClientAuth::None, "TLSv1.3"));

    let (ensemble, warnings) = read(stores).unwrap();
    assert!(ensemble.tls.is_none() && warnings.is_empty(), "{warnings:?}");

    let login = format!("java.security.auth.login.config={}\nquorum.auth.enableSasl=true\n", jaas.display());
    let both = "quorum.auth.learnerRequireSasl=true\nquorum.auth.serverRequireSasl=true\n";
    let (ensemble, warnings) = read(&format!("{login}{both}")).unwrap();
    let sasl = ensemble.sasl.unwrap();
    assert_eq!((&*sasl.users["zk"].0, sasl.required, sasl.login.unwrap().0), ("a", true, "zk".to_owned()));
    assert_eq!(warnings, Vec::<String>::new());
    let sasl = read(&login).unwrap().0.sasl.unwrap();
    assert!(!sasl.required && sasl.login.is_none());

    for (extra_lines, expected) in [
        ("sslQuorum=true\n", "ssl.quorum.keyStore.location is not set"),
        ("sslQuorum=true\nssl.quorum.keyStore.location=/k\n", "ssl.quorum.trustStore.location is not set"),
        (&format!("sslQuorum=true\n{stores}ssl.quorum.crl=true\n"), "set ssl.quorum.crl.location to a file"),
        (both, "quorum.auth.serverRequireSasl=true needs quorum.auth.enableSasl=true"),
        (
            &format!("{login}quorum.auth.serverRequireSasl=true\n"),
            "needs quorum.auth.learnerRequireSasl=true",
        ),
        ("quorum.auth.enableSasl=true\n", "java.security.auth.login.config is not set"),
        (&format!("{login}quorum.auth.server.saslLoginContext=X\n"), "section `X` is missing"),
        (
            &format!("{login}quorum.auth.server.saslLoginContext=Kerberos\n"),
            "Krb5LoginModule needs useKeyTab=true",
        ),
        (&format!("{login}quorum.auth.server.saslLoginContext=QuorumLearner\n"), "has no user"),
    ] {
        let reported = read(extra_lines).unwrap_err().to_string();
        assert!(reported.contains(expected), "{extra_lines}: {reported}");
    }

    let extra_lines = "observerMasterPort=9\nsyncEnabled=false\nobserver.reconnectDelayMs=300\n";
    let (ensemble, warnings) = read(extra_lines).unwrap();
    assert_eq!((ensemble.observer_port, ensemble.observers_store), (Some(9), false));
    assert_eq!((ensemble.observer_delay.as_millis(), warnings), (500, vec![]));
    assert!(read("syncEnabled=false\nzookeeper.observer.syncEnabled=true\n").unwrap().0.observers_store);
    assert!(
        read("observerMasterPort=2888\n").unwrap_err().to_string().contains("observers need a different one")
    );

    assert_eq!(read("oraclePath=/x").unwrap().0.oracle.unwrap().to_str(), Some("/x"));
    for key in
        ["observerMaster.sizeLimit=1", "leader.nodelay=true", "forceSnapshotSync=true", "oraclePath=/x"]
    {
        let warnings = read(key).unwrap().1;
        assert!(warnings.len() == 1 && !warnings[0].contains("is standalone"), "{warnings:?}");
    }
}
