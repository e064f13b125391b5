//! Makes sure that a cluster port beyond loopback has credentials.
//!
//! The shared secret protects every port that has no other credentials. A `standalone` with its own keeper generates
//! that secret if it needs one. Other processes cannot agree on a secret by themselves, so they refuse to start.

use std::io;
use std::path::{Path, PathBuf};

use streamkeeper_cluster::config::{ClusterConfig, HOSTS_SECRET, TRUSTED_NETWORK, zookeeper};
use streamkeeper_dataflow::config::{Config, ZOOKEEPER_ACL, ZOOKEEPER_DIGEST};
use streamkeeper_files::path::is_remote;
use streamkeeper_files::private;

use crate::exposure_warnings::is_loopback_host;
use crate::roles::Error;
use crate::znode_acls::random_secret;

/// The name of the generated secret in a data directory.
const SECRET_FILE_NAME: &str = "hosts-secret";

/// The name of the generated secret in the checkpoint directory, through which the hosts of `--hosts` share it.
const SHARED_FILE_NAME: &str = ".hosts-secret";

/// A port of a cluster process.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Port {
    Rest,
    Rpc,
    Exchange,
}

impl Port {
    pub(crate) const ALL: [Self; 3] = [Self::Rest, Self::Rpc, Self::Exchange];

    fn bind_key(self) -> &'static str {
        match self {
            Self::Rest => "rest.bind-address",
            Self::Rpc => "jobmanager.bind-host",
            Self::Exchange => "taskmanager.bind-host",
        }
    }

    /// Whether the port would admit any client of a network that is not trusted.
    fn is_open(self, config: &Config) -> Result<bool, Error> {
        let cluster = ClusterConfig::new(config.clone());
        if cluster.trusts_network() || is_loopback_host(config.get(self.bind_key()).unwrap_or_default()) {
            return Ok(false);
        }
        Ok(match self {
            Self::Rest => !cluster.has_rest_login(),
            Self::Rpc | Self::Exchange => cluster.process_tls().map_err(Error::configuration)?.is_none(),
        })
    }
}

fn first_open(config: &Config, ports: &[Port]) -> Result<Option<Port>, Error> {
    for port in ports {
        if port.is_open(config)? {
            return Ok(Some(*port));
        }
    }
    Ok(None)
}

/// Fails if one of these ports would listen beyond loopback without credentials.
pub(crate) fn require(config: &Config, ports: &[Port]) -> Result<(), Error> {
    let Some(port) = first_open(config, ports)? else { return Ok(()) };
    let key = port.bind_key();
    let host = config.get(key).unwrap_or_default();
    Err(missing_secret_error(&format!("cannot listen on {host} ({key}) without credentials")))
}

/// Fails unless the user has chosen that the znodes of a cluster with users are open. A client of ZooKeeper could
/// otherwise submit jobs without a login.
pub(crate) fn require_choice_of_open_znodes(config: &Config, quorum: &str) -> Result<(), Error> {
    if config.entries().contains_key(ZOOKEEPER_ACL) {
        return Ok(());
    }
    Err(Error::Configuration(format!(
        "cannot start with users, because anyone who can reach ZooKeeper at {quorum} could submit jobs without a \
         login: set {ZOOKEEPER_ACL} to creator, and {ZOOKEEPER_DIGEST} to file:FILE with any user:password. If only \
         trusted clients can reach ZooKeeper, set {ZOOKEEPER_ACL} to open instead"
    )))
}

fn missing_secret_error(problem: &str) -> Error {
    Error::Configuration(format!(
        "{problem}: run `streamkeeper user generate-secret FILE`, copy the file to all hosts, and set \
         {HOSTS_SECRET} to file:FILE. If everyone on the network may run code as this user, set {TRUSTED_NETWORK} \
         to true instead"
    ))
}

/// Configures a generated secret for a `standalone` with its own keeper, if it needs one. A cluster of several hosts
/// always does, for its ensemble.
pub(crate) fn generate_if_needed(
    config: &mut Config,
    directory: &Path,
    has_hosts: bool,
) -> Result<(), Error> {
    let cluster = ClusterConfig::new(config.clone());
    let is_settled = config.get(HOSTS_SECRET).is_some() || cluster.trusts_network();
    if is_settled || !has_hosts && first_open(config, &Port::ALL)?.is_none() {
        return Ok(());
    }

    let path = directory.join(SECRET_FILE_NAME);
    generate_secret(&path)?;
    if has_hosts {
        let shared_path = shared_secret_path(&cluster)?;
        agree_on_secret(&path, &shared_path).map_err(|error| {
            Error::Failed(format!("cannot share the cluster's secret in {}: {error}", shared_path.display()))
        })?;
    }

    config
        .set(HOSTS_SECRET, &format!("file:{}", path.display()))
        .map_err(|error| Error::Configuration(error.into()))?;
    tracing::info!(
        "the cluster is protected by the generated secret in {}. Without users, log in as `streamkeeper user admin` says",
        path.display()
    );
    Ok(())
}

/// The `user:password` logins of which a client of a `--hosts` keeper needs one. Empty in a trusted network.
pub(crate) fn keeper_logins(config: &Config) -> Result<Vec<String>, Error> {
    let cluster = ClusterConfig::new(config.clone());
    let Some(guest) = cluster.guest_login().map_err(Error::configuration)? else { return Ok(Vec::new()) };
    let admin = cluster.admin_login().map_err(Error::configuration)?;

    let mut config = config.clone();
    config.reset_zookeeper_client();
    let own = zookeeper(&config, "").map_err(Error::configuration)?.digest;

    let derived = admin.into_iter().chain([guest]).map(|login| login.expose().to_owned());
    Ok(derived.chain(own.map(|(user, password)| format!("{user}:{password}"))).collect())
}

/// Admits the `zookeeper` tables that this process plans or runs to the cluster's keepers.
pub(crate) fn admit_tables(config: &Config) -> Result<(), Error> {
    let cluster = ClusterConfig::new(config.clone());
    if let Some((quorum, login)) = cluster.quorum().zip(cluster.guest_login().map_err(Error::configuration)?)
    {
        streamkeeper_zookeeper::set_guest_login(quorum, login.expose().to_owned());
    }
    Ok(())
}

fn shared_secret_path(cluster: &ClusterConfig) -> Result<PathBuf, Error> {
    match cluster.checkpoint_directory() {
        Some(directory) if is_remote(&directory) => Err(missing_secret_error(
            "--hosts needs a shared secret, and does not generate one in a remote checkpoint directory",
        )),
        Some(directory) => Ok(directory.join(SHARED_FILE_NAME)),
        None => Err(Error::configuration(
            "--hosts: set execution.checkpointing.dir to a directory that all hosts can access",
        )),
    }
}

/// Publishes this host's secret unless another host was first, and adopts the published one. Each host retains a
/// copy, so that the secret outlives the checkpoint directory.
fn agree_on_secret(own_path: &Path, shared_path: &Path) -> io::Result<()> {
    private::create_dir_all(private::directory(shared_path))?;
    private::write_new(shared_path, &std::fs::read(own_path)?)?;
    private::write(own_path, &std::fs::read(shared_path)?)
}

/// Writes a random secret to a private file, unless the file exists. Returns whether it did.
///
/// # Errors
/// When the file cannot be written.
pub fn generate_secret(path: &Path) -> Result<bool, Error> {
    let secret = format!("{}{}\n", random_secret()?, random_secret()?);
    private::write_new(path, secret.as_bytes())
        .map_err(|error| Error::Failed(format!("cannot write the secret to {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(pairs: &[(&str, &str)]) -> Config {
        let mut config = Config::with_keys(streamkeeper_cluster::config::KEYS);
        for (key, value) in pairs {
            config.set(key, value).unwrap();
        }
        config
    }

    #[test]
    fn port_beyond_loopback_needs_credentials_or_a_trusted_network() {
        require(&config(&[("rest.bind-address", "[::1]")]), &Port::ALL).unwrap();
        for port in Port::ALL {
            let exposed = (port.bind_key(), "0.0.0.0");
            let error = require(&config(&[exposed]), &Port::ALL).unwrap_err().to_string();
            assert!(error.contains(port.bind_key()) && error.contains(TRUSTED_NETWORK), "{error}");
            require(&config(&[exposed, (TRUSTED_NETWORK, "true")]), &Port::ALL).unwrap();

            let with_users = require(&config(&[exposed, ("security.rest.users", "users")]), &Port::ALL);
            assert_eq!(with_users.is_ok(), matches!(port, Port::Rest));

            let directory = tempfile::tempdir().unwrap();
            let mut generated = config(&[exposed]);
            generate_if_needed(&mut generated, directory.path(), false).unwrap();
            require(&generated, &Port::ALL).unwrap();
        }
    }

    #[test]
    fn hosts_agree_on_a_secret_that_outlives_the_checkpoint_directory() {
        let [first, second, shared] = [(); 3].map(|()| tempfile::tempdir().unwrap());
        let login_of = |directory: &Path| {
            let mut config = config(&[("execution.checkpointing.dir", shared.path().to_str().unwrap())]);
            generate_if_needed(&mut config, directory, true).unwrap();
            ClusterConfig::new(config).admin_login().unwrap().unwrap()
        };
        let login = login_of(first.path());
        assert_eq!(login_of(second.path()), login);

        std::fs::remove_dir_all(shared.path()).unwrap();
        assert_eq!(login_of(second.path()), login);
    }
}
