//! The settings of a metastore client, from `hive-site.xml` and the catalog's options.

use std::path::{Path, PathBuf};
use std::time::Duration;

use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_tls::Secret;
use streamkeeper_tls::client_settings::{SslMode, TlsClientSettings};

const DEFAULT_PORT: u16 = 9083;
const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_LOCK_EXPIRY: Duration = Duration::from_secs(300);

#[derive(Debug)]
pub(super) struct HiveSettings {
    /// The hosts and ports of the metastore's servers. There is at least one.
    pub(super) servers: Vec<(String, u16)>,
    pub(super) warehouse: Option<String>,
    /// The user that owns new tables and locks.
    pub(super) user: String,
    /// The servers' principal, if they require Kerberos. `_HOST` stands for a server's host name.
    pub(super) principal: Option<String>,
    pub(super) tls: Option<TlsClientSettings>,
    pub(super) is_framed: bool,
    pub(super) request_timeout: Duration,
    /// The time without a heartbeat after which a lock may be removed.
    pub(super) lock_expiry: Duration,
    /// The default of the table property `engine.hive.lock-enabled`.
    pub(super) uses_locks: bool,
    /// The default of the table property `engine.hive.enabled`.
    pub(super) enables_hive_engine: bool,
}

impl HiveSettings {
    pub(super) fn new(options: &OptionMap, base_dir: &Path) -> Result<Self, String> {
        let mut properties = read_site_file(options, base_dir)?;
        properties.extend(options.clone());
        let properties = Properties(properties);

        let uris = properties.get("uri").or(properties.get("hive.metastore.uris"));
        let uris = uris.or(properties.get("metastore.thrift.uris")).ok_or(
            "a Hive catalog, which is the default 'catalog-type', needs 'uri' = 'thrift://HOST:9083', or a \
             'hive-conf-dir' whose hive-site.xml has hive.metastore.uris",
        )?;
        if properties.get("metastore.catalog.default").is_some_and(|name| name != "hive") {
            return Err("metastore.catalog.default is not supported, except for the value `hive`".to_owned());
        }

        let request_timeout = properties.duration("hive.metastore.client.socket.timeout")?;
        let lock_expiry =
            properties.duration("hive.txn.timeout")?.or(properties.duration("metastore.txn.timeout")?);
        let principal = properties.principal()?;
        Ok(Self {
            servers: uris.split(',').map(parse_server).collect::<Result<_, _>>()?,
            warehouse: properties.get("hive.metastore.warehouse.dir").map(str::to_owned),
            user: variable("HADOOP_USER_NAME").or(variable("USER")).unwrap_or("streamkeeper".to_owned()),
            is_framed: principal.is_some()
                || properties.is("hive.metastore.thrift.framed.transport.enabled", "true"),
            principal,
            tls: properties.tls(),
            request_timeout: request_timeout.unwrap_or(DEFAULT_REQUEST_TIMEOUT),
            lock_expiry: lock_expiry.unwrap_or(DEFAULT_LOCK_EXPIRY),
            uses_locks: !properties.is("iceberg.engine.hive.lock-enabled", "false"),
            enables_hive_engine: properties.is("iceberg.engine.hive.enabled", "true"),
        })
    }
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Reads `hive-site.xml` from `hive-conf-dir`, or else from where Flink's class path would have it.
fn read_site_file(options: &OptionMap, base_dir: &Path) -> Result<OptionMap, String> {
    let site_file = |directory: &str| base_dir.join(directory).join("hive-site.xml");
    let path = match options.get("hive-conf-dir") {
        Some(directory) => Some(site_file(directory)),
        None => {
            let directories = ["HIVE_CONF_DIR", "HADOOP_CONF_DIR"].into_iter().filter_map(variable);
            directories.map(|directory| site_file(&directory)).find(|path| path.exists())
        }
    };
    let Some(path) = path else { return Ok(OptionMap::new()) };

    let bytes = std::fs::read(&path).map_err(|error| {
        format!("cannot read {}: {error}. Every process of the job needs this file", path.display())
    })?;
    // Descriptions and comments may be in any charset.
    Ok(streamkeeper_files::hadoop_properties(&String::from_utf8_lossy(&bytes)).collect())
}

fn parse_server(uri: &str) -> Result<(String, u16), String> {
    let invalid = || {
        "the 'uri' of a Hive catalog must be thrift://HOST:PORT, with commas between several servers. For \
         another kind of catalog, set 'catalog-type'"
            .to_owned()
    };
    let authority = uri.trim().strip_prefix("thrift://").ok_or_else(invalid)?.trim_end_matches('/');
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, port.parse().map_err(|_| invalid())?),
        _ => (authority, DEFAULT_PORT),
    };
    if host.is_empty() || host.contains(['/', '@']) {
        return Err(invalid());
    }
    Ok((host.trim_matches(['[', ']']).to_owned(), port))
}

struct Properties(OptionMap);

impl Properties {
    /// A standalone metastore has the same properties without the prefix `hive.`.
    fn get(&self, name: &str) -> Option<&str> {
        let value = self.0.get(name).or_else(|| self.0.get(name.strip_prefix("hive.")?));
        value.map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    fn is(&self, name: &str, expected: &str) -> bool {
        self.get(name).is_some_and(|value| value.eq_ignore_ascii_case(expected))
    }

    /// Hive's default unit is the second. Zero counts as unset.
    fn duration(&self, name: &str) -> Result<Option<Duration>, String> {
        let Some(text) = self.get(name) else { return Ok(None) };
        let duration = match text.parse() {
            Ok(seconds) => Duration::from_secs(seconds),
            Err(_) => parse_duration(text).map_err(|reason| format!("{name}: {reason}"))?,
        };
        Ok(Some(duration).filter(|duration| !duration.is_zero()))
    }

    fn principal(&self) -> Result<Option<String>, String> {
        if !self.is("hive.metastore.sasl.enabled", "true") {
            return Ok(None);
        }
        let principal = self.get("hive.metastore.client.kerberos.principal");
        let principal = principal
            .or(self.get("hive.metastore.kerberos.principal"))
            .ok_or("hive.metastore.sasl.enabled requires hive.metastore.kerberos.principal")?;
        Ok(Some(principal.to_owned()))
    }

    fn tls(&self) -> Option<TlsClientSettings> {
        if !self.is("hive.metastore.use.SSL", "true") {
            return None;
        }
        Some(TlsClientSettings {
            mode: SslMode::VerifyFull,
            trusted: self.get("hive.metastore.truststore.path").map(PathBuf::from),
            trust_password: self
                .get("hive.metastore.truststore.password")
                .map(|password| Secret(password.to_owned())),
            ..TlsClientSettings::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_override_the_site_file() {
        let directory = tempfile::tempdir().unwrap();
        let xml = "\u{feff}<configuration>
            <property><name>hive.metastore.uris</name><value>thrift://a:1, thrift://[::1]/</value></property>
            <property><name>metastore.client.socket.timeout</name><value>7</value></property>
            <property><name>hive.txn.timeout</name><value>300s</value></property></configuration>";
        std::fs::write(directory.path().join("hive-site.xml"), xml).unwrap();
        let options = [("hive-conf-dir".into(), ".".into()), ("hive.txn.timeout".into(), "2min".into())];

        let settings = HiveSettings::new(&options.into(), directory.path()).unwrap();
        assert_eq!(settings.servers, [("a".to_owned(), 1), ("::1".to_owned(), DEFAULT_PORT)]);
        assert_eq!((settings.request_timeout.as_secs(), settings.lock_expiry.as_secs()), (7, 120));
    }

    #[test]
    fn malformed_uris_are_rejected() {
        for uri in ["", "a:1", "http://a:1", "thrift://", "thrift://a:x", "thrift://user:secret@a:1"] {
            assert!(parse_server(uri).is_err(), "{uri}");
        }
    }
}
