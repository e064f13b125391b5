//! Reads the Hadoop properties that the client uses.

use std::collections::HashMap;
use std::io::{self, ErrorKind};
use std::net::ToSocketAddrs;
use std::path::Path;
use std::time::Duration;

use hadoop_native::config::Configuration;
use streamkeeper_diagnostics::warn;

const DEFAULT_PORT: u16 = 8020;
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(60);
const DEFAULT_EXCLUSION_TIME: Duration = Duration::from_secs(600);
const RPC_TIMEOUT_KEY: &str = "ipc.client.rpc-timeout.ms";

/// A Kerberos login from a keytab file.
pub struct Keytab {
    /// The client's principal.
    pub principal: String,
    /// The file's path.
    pub path: String,
}

/// Who may access a new file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileAccess {
    /// All users that the umask allows.
    Umask,
    /// Only the owner, and the group if the umask lets it write.
    Private,
}

/// The settings of a client.
pub struct Config {
    pub(crate) hadoop: Configuration,
    /// The timeout of one NameNode call.
    pub rpc_timeout: Duration,
    /// The timeout of one read or write on a DataNode connection.
    pub(crate) socket_timeout: Duration,
    /// How long a failed DataNode is avoided.
    pub(crate) exclusion_time: Duration,
    /// The replication of new files, unless the NameNode's default applies.
    pub(crate) replication: Option<u32>,
    /// The block size of new files, unless the NameNode's default applies.
    pub(crate) block_size: Option<u64>,
    /// The permission bits that new files lack.
    umask: u32,
}

impl Config {
    /// Reads the site files in `directory`, and applies `overrides`.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn load(directory: Option<&Path>, overrides: HashMap<String, String>) -> io::Result<Self> {
        let stored = read_site_files(directory, overrides)?;
        let mut properties: HashMap<String, String> =
            stored.iter().map(|(key, value)| (key.trim().to_owned(), value.trim().to_owned())).collect();

        let rpc_timeout = duration(&properties, RPC_TIMEOUT_KEY).unwrap_or(DEFAULT_TIMEOUT);
        properties.insert(RPC_TIMEOUT_KEY.to_owned(), rpc_timeout.as_millis().to_string());
        if properties.get("hadoop.security.authentication").is_none_or(|kind| kind == "simple") {
            // Hadoop ignores this property without Kerberos, whereas the RPC library would not connect.
            properties
                .insert("hadoop.rpc.protection".to_owned(), "authentication,integrity,privacy".to_owned());
        }

        let exclusion_time =
            duration(&properties, "dfs.client.write.exclude.nodes.cache.expiry.interval.millis");
        Ok(Self {
            rpc_timeout,
            socket_timeout: duration(&properties, "dfs.client.socket-timeout").unwrap_or(DEFAULT_TIMEOUT),
            exclusion_time: exclusion_time.unwrap_or(DEFAULT_EXCLUSION_TIME),
            replication: positive_number(&properties, "dfs.replication"),
            block_size: positive_number(&properties, "dfs.blocksize"),
            umask: umask(&properties),
            hadoop: read_site_files(directory, properties)?,
        })
    }

    /// The permission bits of a new file.
    pub(crate) fn file_mode(&self, access: FileAccess) -> u32 {
        let is_shared_with_group = self.umask & 0o020 == 0;
        let mode = match access {
            FileAccess::Umask => 0o666,
            FileAccess::Private if is_shared_with_group => 0o660,
            FileAccess::Private => 0o600,
        };
        mode & !self.umask
    }

    /// Whether the cluster requires Kerberos.
    pub fn is_secure(&self) -> bool {
        self.hadoop.security_enabled()
    }

    /// How often an idle pipeline gets a heartbeat. The DataNodes may have the default timeout.
    pub(crate) fn heartbeat_interval(&self) -> Duration {
        self.socket_timeout.min(DEFAULT_TIMEOUT) / 3
    }

    /// Whether pipeline recovery may replace a failed DataNode.
    pub(crate) fn replaces_datanodes(&self) -> bool {
        let policy = self.hadoop.get("dfs.client.block.write.replace-datanode-on-failure.policy");
        self.hadoop.get_boolean("dfs.client.block.write.replace-datanode-on-failure.enable", true)
            && !policy.is_some_and(|policy| policy.eq_ignore_ascii_case("NEVER"))
    }

    /// Applies Hadoop's defaults: `fs.defaultFS` for an empty authority, and the port for a plain host name.
    pub(crate) fn resolve_authority(&self, authority: &str) -> io::Result<String> {
        let default =
            self.hadoop.get("fs.defaultFS").and_then(|url| url.strip_prefix("hdfs://")?.split('/').next());
        let authority = if authority.is_empty() { default.unwrap_or_default() } else { authority };
        if authority.is_empty() {
            let message = "the path names no NameNode: use hdfs://HOST:PORT/path, or set HADOOP_CONF_DIR to a \
                           directory whose core-site.xml has fs.defaultFS";
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }

        let has_port = authority.rsplit_once(':').is_some_and(|(_, port)| !port.ends_with(']'));
        if has_port || self.namenode_ids(authority).is_some() {
            return Ok(authority.to_owned());
        }
        let address = self.hadoop.get(&format!("dfs.namenode.rpc-address.{authority}"));
        Ok(address.map_or_else(|| format!("{authority}:{DEFAULT_PORT}"), str::to_owned))
    }

    fn namenode_ids(&self, name_service: &str) -> Option<&str> {
        self.hadoop.get(&format!("dfs.ha.namenodes.{name_service}"))
    }

    /// The addresses of a resolved authority's NameNodes, in the order in which to try them. There is at
    /// least one.
    pub(crate) fn namenode_addresses(&self, authority: &str) -> io::Result<Vec<String>> {
        let Some(ids) = self.namenode_ids(authority) else { return Ok(vec![authority.to_owned()]) };
        let is_enabled =
            |option| self.hadoop.get_boolean(&format!("dfs.client.failover.{option}.{authority}"), false);
        let address_key = format!("dfs.namenode.rpc-address.{authority}");

        let mut addresses = Vec::new();
        for address in
            ids.split(',').filter_map(|id| self.hadoop.get(&format!("{address_key}.{}", id.trim())))
        {
            if is_enabled("resolve-needed") {
                addresses.extend(address.to_socket_addrs()?.map(|resolved| resolved.to_string()));
            } else {
                addresses.push(address.to_owned());
            }
        }
        if addresses.is_empty() {
            let message =
                format!("the name service has no NameNode address: set {address_key}.ID for each of `{ids}`");
            return Err(io::Error::new(ErrorKind::InvalidInput, message));
        }

        if is_enabled("random.order") {
            let first = crate::random_u64() as usize % addresses.len();
            addresses.rotate_left(first);
        }
        Ok(addresses)
    }
}

fn read_site_files(
    directory: Option<&Path>,
    overrides: HashMap<String, String>,
) -> io::Result<Configuration> {
    let name = directory.map(|directory| directory.display().to_string());
    let unreadable = |cause: &dyn std::fmt::Display| {
        let message =
            format!("cannot read Hadoop's configuration {}: {cause}", name.as_deref().unwrap_or_default());
        io::Error::new(ErrorKind::InvalidInput, message)
    };
    if directory.is_some_and(|directory| !directory.is_dir()) {
        return Err(unreadable(&"there is no such directory"));
    }
    Configuration::new(name.clone(), Some(overrides)).map_err(|error| unreadable(&error))
}

/// A property in milliseconds. Zero, with which Hadoop waits forever, counts as unset.
fn duration(properties: &HashMap<String, String>, key: &str) -> Option<Duration> {
    positive_number::<u32>(properties, key).map(|ms| Duration::from_millis(ms.into()))
}

/// The configured umask, or Hadoop's default. A value that is not octal makes new files private.
fn umask(properties: &HashMap<String, String>) -> u32 {
    const UMASK_KEY: &str = "fs.permissions.umask-mode";
    let Some(text) = properties.get(UMASK_KEY) else { return 0o022 };
    u32::from_str_radix(text, 8).unwrap_or_else(|_| {
        warn!(
            NoEffect,
            "using 077 for the Hadoop property {UMASK_KEY}, because `{text}` is not an octal number"
        );
        0o077
    })
}

/// A numeric property, unless it is unset or zero. An unreadable value only causes a warning, because it may be
/// a `${variable}` that Hadoop itself resolves.
fn positive_number<T: TryFrom<u64>>(properties: &HashMap<String, String>, key: &str) -> Option<T> {
    let text = properties.get(key)?;
    let number = parse_size(text);
    if number == Some(0) {
        return None;
    }

    let converted = number.and_then(|number| T::try_from(number).ok());
    if converted.is_none() {
        warn!(NoEffect, "ignoring the Hadoop property {key}, because `{text}` is not a valid number");
    }
    converted
}

/// Parses a number with an optional binary suffix, such as `128m`.
fn parse_size(text: &str) -> Option<u64> {
    let text = text.to_ascii_lowercase();
    for (suffix, shift) in [('k', 10), ('m', 20), ('g', 30), ('t', 40)] {
        if let Some(digits) = text.strip_suffix(suffix) {
            return digits.parse::<u64>().ok()?.checked_mul(1 << shift);
        }
    }
    text.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(properties: &[(&str, &str)], overrides: &[(&str, &str)]) -> Config {
        let directory = tempfile::tempdir().unwrap();
        let mut xml = String::new();
        for (name, value) in properties {
            xml += &format!("<property><name>{name}</name><value> {value} </value></property>");
        }
        std::fs::write(
            directory.path().join("core-site.xml"),
            format!("<configuration>{xml}</configuration>"),
        )
        .unwrap();
        let overrides = overrides.iter().map(|(key, value)| (key.to_string(), value.to_string()));
        Config::load(Some(directory.path()), overrides.collect()).unwrap()
    }

    #[test]
    fn authority_is_resolved_with_the_configuration_directory() {
        let properties = [
            ("fs.defaultFS", "hdfs://ha/"),
            ("dfs.ha.namenodes.ha", "a, b"),
            ("dfs.namenode.rpc-address.ha.a", "a:1"),
            ("dfs.namenode.rpc-address.ha.b", "b:2"),
            ("dfs.namenode.rpc-address.single", "one:9"),
        ];
        let config = load(&properties, &[]);
        for (authority, resolved) in [
            ("", "ha"),
            ("single", "one:9"),
            ("host", "host:8020"),
            ("host:1", "host:1"),
            ("[::1]", "[::1]:8020"),
        ] {
            assert_eq!(config.resolve_authority(authority).unwrap(), resolved);
        }
        assert_eq!(config.namenode_addresses("ha").unwrap(), ["a:1", "b:2"]);
        assert!(load(&[], &[]).resolve_authority("").unwrap_err().to_string().contains("fs.defaultFS"));

        let missing = Config::load(Some(Path::new("/no/such/directory")), HashMap::new());
        assert_eq!(missing.err().unwrap().kind(), ErrorKind::InvalidInput);
    }

    #[test]
    fn file_modes_follow_the_umask() {
        let modes = |properties: &[(&str, &str)]| {
            [FileAccess::Umask, FileAccess::Private].map(|access| load(properties, &[]).file_mode(access))
        };
        assert_eq!(modes(&[]), [0o644, 0o600]);
        for (umask, expected) in
            [("027", [0o640, 0o600]), ("002", [0o664, 0o660]), ("${mask}", [0o600, 0o600])]
        {
            assert_eq!(modes(&[("fs.permissions.umask-mode", umask)]), expected, "{umask}");
        }
    }

    #[test]
    fn overrides_take_precedence_over_site_files() {
        let properties = [("dfs.replication", "3"), ("dfs.blocksize", "2M"), (RPC_TIMEOUT_KEY, "0")];
        let config = load(&properties, &[("dfs.replication", "2")]);
        assert_eq!(config.replication, Some(2));
        assert_eq!(config.block_size, Some(2 << 20));
        assert_eq!(config.rpc_timeout, DEFAULT_TIMEOUT);
    }
}
