//! Converts raw keys and values to a typed [`Config`].

use std::path::{Path, PathBuf};
use std::time::Duration;

use streamkeeper_diagnostics::OptIn;
use streamkeeper_diagnostics::WarningKind::{Chosen, NoEffect};
use streamkeeper_tls::ClientAuth;
use streamkeeper_zk_client::config::ConfigError;

use super::dynamic::version_of;
use super::ensemble::Ensemble;
use super::ignored_keys::{FIXED_FLAGS, SILENTLY_IGNORED_KEYS, effect_in_apache};
use super::listen::{ListenAddress, Server};
use super::security::JaasConfig;
use super::settings::{Setting, Settings};
use super::*;

/// Builds the configuration from raw settings. `path` is the `zoo.cfg` that they were read from.
pub(super) fn config(mut settings: Settings, path: Option<&Path>) -> Result<(Config, Vec<Warning>)> {
    let s = &mut settings;
    let version = add_dynamic_file(s)?;
    let written = s.redacted_values();
    consume_fixed_flags(s)?;

    let data_dir = s.path("dataDir").ok_or(ConfigError::Missing {
        key: "dataDir",
        need: "set it to the data directory, such as dataDir=/var/lib/zookeeper",
    })?;
    let data_log_dir = s.path("dataLogDir").unwrap_or_else(|| data_dir.clone());
    let my_id = my_id(&data_dir)?;

    let login = JaasConfig::take(s)?;
    // Read the AdminServer's settings before the ensemble's. Both use the `ssl.quorum.*` keys, and reading
    // the ensemble's settings consumes those keys.
    let admin = read_admin(s)?;
    let (servers, ensemble) = read_servers(s, my_id, &data_dir, login.as_ref())?;
    let ensemble = ensemble.map(|mut ensemble| {
        ensemble.members.version = version;
        ensemble.files = path.map(DynamicFiles::for_config_file);
        ensemble
    });

    let mut client = ListenAddress::take(s, "clientPort", "clientPortAddress")?;
    let is_this_server = |server: &&Server| my_id.is_none_or(|id| id == server.id);
    let advertised = servers.iter().find(is_this_server).and_then(|server| server.client.clone());
    if let (Some(client), Some(advertised), true) = (&client, &advertised, ensemble.is_some())
        && client.port != advertised.port
    {
        return Err(ConfigError::Refused(format!(
            "clientPort={} conflicts with {} in this server's `server.` line, which the other \
             servers advertise to clients",
            client.port, advertised.port
        )));
    }
    client = client.or(advertised);
    let secure_client = ListenAddress::take(s, "secureClientPort", "secureClientPortAddress")?;
    if let Some(ensemble) = &ensemble {
        check_port_conflicts(ensemble, [("clientPort", &client), ("secureClientPort", &secure_client)])?;
    }
    if client.is_none() && secure_client.is_none() {
        return Err(ConfigError::Missing {
            key: "clientPort",
            need: "clients need a port to connect to, such as clientPort=2181; use secureClientPort for TLS",
        });
    }

    let (tick, min_session_timeout, max_session_timeout) = read_timeouts(s)?;
    let containers = read_containers(s, my_id)?;

    let port_unification = s.flag("client.portUnification")?;
    let secure = secure_client.is_some() || port_unification;
    let quorum_sasl = ensemble.as_ref().is_some_and(|ensemble| ensemble.sasl.is_some());
    let security = Security::take(s, secure, login.as_ref(), quorum_sasl)?;
    let tls = security::tls(s, "ssl.", "client.certReload")?;
    if secure && tls.key_store.is_none() {
        return Err(ConfigError::Missing {
            key: "ssl.keyStore.location",
            need: "TLS needs the server's key and certificates: a file in PEM format with both",
        });
    }

    let mut config = Config {
        data_dir,
        data_log_dir,
        create_dirs: s.flag("datadir.autocreate")?,
        create_database: s.flag("db.autocreate")?,
        my_id,
        client,
        secure_client,
        listen_backlog: s
            .limit("clientPortListenBacklog")?
            .map(|backlog| backlog.min(u32::MAX.into()) as u32),
        client_tcp_keep_alive: s.flag("clientTcpKeepAlive")?,
        tick,
        min_session_timeout,
        max_session_timeout,
        limits: read_limits(s)?,
        containers,
        storage: read_storage(s)?,
        four_letter_words: four_letter_words(s),
        admin,
        metrics: read_metrics(s)?,
        security,
        tls,
        port_unification,
        audit: s.flag("audit.enable")?,
        reconfig_enabled: s.flag("reconfigEnabled")?,
        enforce_quota: s.flag("enforceQuota")?,
        servers,
        ensemble,
        written,
    };

    if config.reconfig_enabled
        && let Some(ensemble) = &mut config.ensemble
    {
        ensemble.proposed = ensemble.files.as_ref().and_then(DynamicFiles::read_proposed_members);
    }
    if config.admin.as_ref().is_some_and(|admin| admin.https.is_some()) {
        s.take_all("ssl.quorum.");
        s.take(quorum::RELOAD_CERTS_KEY);
    }

    for (key, setting) in s.rest() {
        match effect_in_apache(&key, config.ensemble.is_some()) {
            _ if SILENTLY_IGNORED_KEYS.contains(&key.as_str()) => {}
            Some(effect) => s.warn(NoEffect, &setting, format!("has no effect here: it {effect}")),
            None => s.warn(NoEffect, &setting, "unknown key; it has no effect"),
        }
    }
    Ok((config, std::mem::take(&mut settings.warnings)))
}

/// Adds the entries of the dynamic configuration file, if there is one, and returns its version.
fn add_dynamic_file(s: &mut Settings) -> Result<i64> {
    let Some(setting) = s.take("dynamicConfigFile") else { return Ok(0) };
    let path = PathBuf::from(&setting.value);
    s.add_file(&path, &read_file("the dynamic configuration", &path)?)?;
    s.take("version");
    Ok(version_of(&path))
}

/// Consumes the flags whose value is fixed here, and warns about those that are set otherwise.
fn consume_fixed_flags(s: &mut Settings) -> Result<()> {
    for (key, fixed_value, effect) in FIXED_FLAGS {
        if let Some(setting) = s.take(key)
            && setting.flag()? != *fixed_value
        {
            s.warn(NoEffect, &setting, format!("has no effect here: {effect}"));
        }
    }
    Ok(())
}

/// Reads the `server.N` lines, and the ensemble's settings if they define one.
fn read_servers(
    s: &mut Settings,
    my_id: Option<i64>,
    data_dir: &Path,
    login: Option<&JaasConfig>,
) -> Result<(Vec<Server>, Option<Ensemble>)> {
    let standalone = s.flag("standaloneEnabled")?;
    let mut lines = s.take_all("server.");
    // `server.principal` and `server.realm` are Kerberos keys, not members, so put them back.
    for at in (0..lines.len()).rev() {
        if matches!(&*lines[at].0, "principal" | "realm") {
            let (_, setting) = lines.remove(at);
            s.add(setting);
        }
    }

    if let Some((line, earlier)) = s.repeated.iter().find(|(line, _)| line.key.starts_with("server.")) {
        return Err(ConfigError::Refused(format!(
            "{}: {} is already defined ({earlier}); each server needs a unique id",
            line.origin, line.key
        )));
    }
    let servers: Vec<Server> =
        lines.iter().map(|(id, setting)| Server::parse(id, setting)).collect::<Result<_>>()?;
    if let (Some(server), true) = (servers.first(), servers.iter().all(|server| server.observer)) {
        return Err(ConfigError::Refused(format!(
            "{}: server.{} is an observer, and there is no voting server",
            lines[0].1.origin, server.id
        )));
    }

    if Ensemble::is_defined_by(&servers, standalone) {
        let mut ensemble = Ensemble::take(s, &lines, my_id, data_dir, login)?;
        ensemble.min_voters = if standalone { 2 } else { 1 };
        return Ok((servers, Some(ensemble)));
    }
    if !standalone {
        return Err(ConfigError::Refused(
            "standaloneEnabled=false needs at least one `server.` line".to_owned(),
        ));
    }
    Ok((servers, None))
}

/// Rejects client and observer ports that conflict with each other or with the quorum and election ports.
fn check_port_conflicts<const N: usize>(
    ensemble: &Ensemble,
    clients: [(&str, &Option<ListenAddress>); N],
) -> Result<()> {
    let own_addresses = ensemble.members.get(ensemble.id).into_iter().flat_map(|member| &member.addresses);
    for address in own_addresses {
        let member_ports = [address.quorum_port, address.election_port];
        if let Some(port) = ensemble.observer_port.filter(|port| member_ports.contains(port)) {
            return Err(ConfigError::Refused(format!(
                "observerMasterPort={port}: server.{}={address} already uses this port; observers \
                 need a different one",
                ensemble.id
            )));
        }
        for (key, listen) in &clients {
            let Some(ListenAddress { host, port }) = listen else { continue };
            let is_same_host = host.as_ref().is_none_or(|host| *host == address.host);
            if is_same_host && ensemble.observer_port == Some(*port) {
                return Err(ConfigError::Refused(format!(
                    "{key}={port}: observerMasterPort already uses this port; clients need a \
                     different one"
                )));
            }
            if is_same_host && member_ports.contains(port) {
                return Err(ConfigError::Refused(format!(
                    "{key}={port}: server.{}={address} already uses this port; clients need a \
                     different one",
                    ensemble.id
                )));
            }
        }
    }
    Ok(())
}

fn my_id(data_dir: &Path) -> Result<Option<i64>> {
    let path = data_dir.join("myid");
    if !path.is_file() {
        return Ok(None);
    }
    let bytes = read_file("the server id file", &path)?;
    let text = String::from_utf8_lossy(&bytes);
    let line = text.lines().next().unwrap_or_default().trim();
    match line.parse() {
        Ok(id) if (0..=255).contains(&id) => Ok(Some(id)),
        _ => Err(ConfigError::Refused(format!(
            "{}: `{line}` is not a valid server id: it must be an integer from 0 to 255",
            path.display()
        ))),
    }
}

fn read_timeouts(s: &mut Settings) -> Result<(Duration, Duration, Duration)> {
    let millis = |ms: i64| Duration::from_millis(ms as u64);
    let tick = s.int("tickTime")?;
    let mut timeout = |key: &str, ticks: i64| -> Result<i64> {
        let value = s.int(key)?;
        Ok(if value == -1 { tick * ticks } else { value })
    };
    let min = timeout("minSessionTimeout", 2)?;
    let max = timeout("maxSessionTimeout", 20)?;
    if min > max {
        return Err(ConfigError::Refused(format!(
            "minSessionTimeout ({min} ms) must not be longer than maxSessionTimeout ({max} ms)"
        )));
    }
    Ok((millis(tick), millis(min), millis(max)))
}

fn read_limits(s: &mut Settings) -> Result<Limits> {
    let count = |value: Option<u64>| value.map(|value| u32::try_from(value).unwrap_or(u32::MAX));
    let weighted = s.flag("connection_throttle_weight_enabled")?;
    let global = s.u32("connection_throttle_global_session_weight")?;
    let renewed = s.u32("connection_throttle_renew_session_weight")?;
    let _local = s.u32("connection_throttle_local_session_weight")?;
    let freeze = s.int("connectionFreezeTime")?;

    Ok(Limits {
        max_client_cnxns: count(s.limit("maxClientCnxns")?),
        max_cnxns: count(s.limit("maxCnxns")?),
        max_packet_bytes: s.int("jute.maxbuffer")? as u32,
        global_outstanding: s.int("globalOutstandingLimit")? as u32,
        large_request_max_bytes: s.int("largeRequestMaxBytes")? as u64,
        large_request_threshold: s.limit("largeRequestThreshold")?,
        sessionless_timeout: s.millis("nio.sessionlessCnxnTimeout")?,
        connections: ConnectionThrottle {
            max_tokens: count(s.limit("connectionMaxTokens")?),
            fill_time: s.millis("connectionTokenFillTime")?,
            fill_count: s.u32("connectionTokenFillCount")?,
            freeze_time: u64::try_from(freeze).ok().map(Duration::from_millis),
            drop_increase: s.fraction("connectionDropIncrease")?,
            drop_decrease: s.fraction("connectionDropDecrease")?,
            decrease_ratio: s.fraction("connectionDecreaseRatio")?,
            weights: weighted.then_some((global, renewed)),
        },
        request_throttle: count(s.limit("requestThrottleLimit")?),
    })
}

fn read_containers(s: &mut Settings, my_id: Option<i64>) -> Result<Containers> {
    if let Some(setting) = s.take("emulate353TTLNodes")
        && setting.flag()?
    {
        return Err(setting.wrong("the TTL node format of ZooKeeper 3.5.3 is not supported", "false"));
    }
    let is_explicit = s.has("extendedTypesEnabled");
    let mut extended_types = s.flag("extendedTypesEnabled")?;
    if extended_types && my_id == Some(255) {
        if is_explicit {
            return Err(ConfigError::Refused(
                "extendedTypesEnabled=true does not allow server id 255, because its session ids \
                 would be mistaken for TTLs"
                    .to_owned(),
            ));
        }
        extended_types = false;
    }
    Ok(Containers {
        extended_types,
        check_interval: Duration::from_millis(s.int("znode.container.checkIntervalMs")? as u64),
        max_per_minute: s.int("znode.container.maxPerMinute")? as u32,
        max_never_used: s.limit("znode.container.maxNeverUsedIntervalMs")?.map(Duration::from_millis),
    })
}

fn read_storage(s: &mut Settings) -> Result<Storage> {
    let bytes = |kib: u64| kib.saturating_mul(1024);
    Ok(Storage {
        pre_alloc_bytes: bytes(s.int("preAllocSize")? as u64),
        snap_count: snap_count(s)?,
        snap_size_limit_bytes: s.limit("snapSizeLimitInKb")?.map(bytes),
        txn_log_size_limit_bytes: s.limit("txnLogSizeLimitInKb")?.map(bytes),
        purge_interval: purge_interval(s)?,
        snap_retain_count: snap_retain_count(s)?,
        force_sync: force_sync(s),
        fsync_warning: s.millis("fsync.warningthresholdms")?,
        compression: read_compression(s)?,
        trust_empty: s.flag("snapshot.trust.empty")?,
        digest: s.flag("digest.enabled")?,
        close_session_paths: s.flag("closeSessionTxn.enabled")?,
    })
}

/// Reads `snapCount`, with a minimum of 2 as in Apache.
fn snap_count(s: &mut Settings) -> Result<u32> {
    Ok(s.int("snapCount")?.max(2) as u32)
}

fn snap_retain_count(s: &mut Settings) -> Result<u32> {
    let Some(setting) = s.take("autopurge.snapRetainCount") else { return Ok(3) };
    let copy = setting.clone();
    s.add(setting);
    let count = s.int("autopurge.snapRetainCount")?;
    if count < 3 {
        s.warn(NoEffect, &copy, "at least 3 snapshots are retained");
    }
    Ok(count.max(3) as u32)
}

/// Reads the purge interval, in hours or with a unit: `ms`, `s`, `m`, `h`, `d`.
fn purge_interval(s: &mut Settings) -> Result<Option<Duration>> {
    let Some(setting) = s.take("autopurge.purgeInterval") else { return Ok(Some(Duration::from_secs(3600))) };
    let value = setting.value.as_str();
    let digits = value.trim_end_matches(|char: char| char.is_ascii_alphabetic());
    let unit_ms = match &value[digits.len()..] {
        "ms" => 1,
        "s" => 1000,
        "m" => 60_000,
        "" | "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return Err(setting.wrong("unknown unit", "hours, or a number with ms, s, m, h or d; 0: never")),
    };
    match digits.trim().parse::<i64>() {
        Ok(number) if number <= 0 => Ok(None),
        Ok(number) => Ok(Some(Duration::from_millis((number as u64).saturating_mul(unit_ms)))),
        Err(_) => Err(setting.wrong("not an integer", "hours, or a number with ms, s, m, h or d; 0: never")),
    }
}

/// Reads `forceSync`. Only `no` disables it, as in Apache.
fn force_sync(s: &mut Settings) -> bool {
    let Some(setting) = s.take("forceSync") else { return true };
    match setting.value.as_str() {
        "no" => {
            s.warn(
                Chosen(OptIn::ForceSync),
                &setting,
                "writes are acknowledged before they are synced to disk, and are lost in a power failure",
            );
            false
        }
        "yes" => true,
        _ => {
            s.warn(NoEffect, &setting, "only `no` disables it; writes are still synced to disk");
            true
        }
    }
}

fn read_compression(s: &mut Settings) -> Result<Compression> {
    let Some(setting) = s.take("snapshot.compression.method") else { return Ok(Compression::None) };
    match setting.value.as_str() {
        "" => Ok(Compression::None),
        "gz" => Ok(Compression::Gzip),
        "snappy" => Ok(Compression::Snappy),
        _ => Err(setting.wrong("unknown compression method", "gz, snappy, or nothing")),
    }
}

fn four_letter_words(s: &mut Settings) -> FourLetterWords {
    let owned = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect();
    let Some(setting) = s.take("4lw.commands.whitelist") else {
        return FourLetterWords::These(owned(FourLetterWords::HARMLESS));
    };
    let mut words = BTreeSet::new();
    for word in setting.value.split(',').map(str::trim).filter(|word| !word.is_empty()) {
        if word == "*" {
            return FourLetterWords::All;
        }
        if FourLetterWords::KNOWN.contains(&word) {
            words.insert(word.to_owned());
        } else {
            s.warn(NoEffect, &setting, format!("unknown command `{word}`"));
        }
    }
    FourLetterWords::These(words)
}

fn read_admin(s: &mut Settings) -> Result<Option<Admin>> {
    let is_admin_enabled = s.flag("admin.enableServer")?;
    let admin = Admin {
        listen: ListenAddress {
            host: Some(s.text("admin.serverAddress").unwrap_or_else(|| "127.0.0.1".to_owned())),
            port: s.port("admin.serverPort")?.unwrap_or(8080),
        },
        command_url: s.text("admin.commandURL").unwrap_or_else(|| "/commands".to_owned()),
        snapshot: s.flag("admin.snapshot.enabled")?,
        restore: s.flag("admin.restore.enabled")?,
        rate_limit_interval: s.millis("admin.rateLimiterIntervalInMS")?,
        https: read_https(s, is_admin_enabled)?,
    };
    Ok(is_admin_enabled.then_some(admin))
}

/// Reads the AdminServer's HTTPS settings, or returns `None` for plain HTTP.
fn read_https(s: &mut Settings, is_admin_enabled: bool) -> Result<Option<Https>> {
    let forced = s.flag("admin.forceHttps")?;
    let unified = s.flag("admin.portUnification")?;
    let client_auth_setting = s.take("admin.needClientAuth");
    let client_auth_setting =
        client_auth_setting.map(|setting| Ok((setting.flag()?, setting))).transpose()?;
    let client_auth_setting =
        client_auth_setting.filter(|(flag, _)| *flag && is_admin_enabled).map(|(_, setting)| setting);
    if !is_admin_enabled || !forced && !unified {
        return match client_auth_setting {
            Some(setting) => Err(setting.wrong("it needs admin.forceHttps=true", "false")),
            None => Ok(None),
        };
    }

    let mut quorum_settings = Settings::default();
    s.iter()
        .filter(|setting| setting.key.to_ascii_lowercase().contains("ssl"))
        .for_each(|setting| quorum_settings.add(setting.clone()));
    // Drop this key, which applies only to connections between servers.
    quorum_settings.take("ssl.quorum.clientHostnameVerification");
    let mut tls = security::tls(&mut quorum_settings, "ssl.quorum.", quorum::RELOAD_CERTS_KEY)?;
    if tls.key_store.is_none() {
        return Err(ConfigError::Missing {
            key: "ssl.quorum.keyStore.location",
            need: "HTTPS on the AdminServer requires the server's key and certificates; as in ZooKeeper, \
             it uses those of the quorum",
        });
    }
    tls.client_auth = if client_auth_setting.is_some() { ClientAuth::Need } else { ClientAuth::None };
    Ok(Some(Https { tls, takes_plain: !forced }))
}

fn read_metrics(s: &mut Settings) -> Result<Option<Metrics>> {
    let class = s.take("metricsProvider.className");
    let prometheus = class.as_ref().is_some_and(|class| class.value.ends_with(".PrometheusMetricsProvider"));
    if !prometheus {
        if let Some(class) = class
            && !["", ".DefaultMetricsProvider", ".NullMetricsProvider"]
                .iter()
                .any(|known| class.value == *known || !known.is_empty() && class.value.ends_with(known))
        {
            s.warn(
                NoEffect,
                &class,
                "unknown metrics provider; metrics are available through the four-letter word `mntr` \
                 and the AdminServer",
            );
        }
        return Ok(None);
    }

    let host = Some(s.text("metricsProvider.httpHost").unwrap_or_else(|| "0.0.0.0".to_owned()));
    let http_port = s.port("metricsProvider.httpPort")?;
    let https_port = s.port("metricsProvider.httpsPort")?;

    let mut tls = security::tls(s, "metricsProvider.ssl.", "metricsProvider.ssl.certReload")?;
    let needs_client_auth = s.flag("metricsProvider.ssl.need.client.auth")?;
    let wants_client_auth = s.flag("metricsProvider.ssl.want.client.auth")?;
    tls.client_auth = match (needs_client_auth, wants_client_auth) {
        (true, _) => ClientAuth::Need,
        (false, true) if tls.trust_store.is_some() => ClientAuth::Want,
        _ => ClientAuth::None,
    };
    if https_port.is_some() && tls.key_store.is_none() {
        return Err(ConfigError::Missing {
            key: "metricsProvider.ssl.keyStore.location",
            need: "metricsProvider.httpsPort needs the server's key and certificates",
        });
    }

    let http_port = http_port.or_else(|| https_port.is_none().then_some(7000));
    let listen = |port| ListenAddress { host: host.clone(), port };
    Ok(Some(Metrics { listen: http_port.map(listen), https: https_port.map(|port| (listen(port), tls)) }))
}

/// Returns a configuration file's text with secrets redacted.
pub(crate) fn redact(text: &str) -> String {
    streamkeeper_zk_client::config::properties::without_secrets(text, is_secret)
}

/// Whether a setting's value must be redacted.
fn is_secret(key: &str) -> bool {
    let key = key.to_ascii_lowercase();
    key.ends_with("password") || key.ends_with("superdigest") || key.contains("jaas")
}

impl Settings {
    /// All settings as written, with secrets redacted.
    fn redacted_values(&self) -> BTreeMap<String, String> {
        let redact = |setting: &Setting| match is_secret(&setting.key) {
            true => streamkeeper_zk_client::config::properties::HIDDEN.to_owned(),
            false => setting.value.clone(),
        };
        self.iter().map(|setting| (setting.key.clone(), redact(setting))).collect()
    }
}
