//! The embedded ZooKeeper server (keeper) of one host in a `--hosts` cluster. The servers form an ensemble,
//! which a new host joins automatically.
//!
//! The membership is stored in `zoo.cfg` in the keeper's directory. Initially it is the host list from the
//! command line. When a host joins later, every keeper stores the new membership, which then takes precedence
//! over the command line.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use streamkeeper_coordination::config::secret::Plain;
use streamkeeper_diagnostics::relay_warning;
use streamkeeper_files::private;
use streamkeeper_keeper::authentication::DigestAlgorithm;
use streamkeeper_keeper::config::{Config, Ensemble, QuorumSasl, QuorumTls};
use streamkeeper_keeper::server::Keeper;
use streamkeeper_tls::{Secret, Settings as TlsSettings};
use streamkeeper_zk_client::client::{Client, Error as ClientError, Options};

use crate::hosts::Hosts;
use crate::roles::Error;
use crate::znode_acls::random_secret;

/// Delay between a new host's attempts to join the ensemble.
const JOIN_RETRY_DELAY: Duration = Duration::from_secs(2);

/// This host's keeper. It retries joining the ensemble until it succeeds or is dropped.
pub(crate) struct HostKeeper {
    pub(crate) keeper: Keeper,
    /// Background retry loops hold a weak reference to this token, and exit when the token is dropped.
    pub(crate) liveness_token: Arc<()>,
    /// The keeper's superuser credentials.
    pub(crate) superuser_credentials: String,
}

/// Generates superuser credentials for this process, and the setting that makes its own keeper accept them.
pub(crate) fn generate_superuser() -> Result<(String, (String, String)), Error> {
    let credentials = format!("super:{}", random_secret()?);
    let digest = DigestAlgorithm::Sha1.digest_of(credentials.as_bytes());
    Ok((credentials, ("DigestAuthenticationProvider.superDigest".to_owned(), digest)))
}

/// The credentials with which the hosts' keepers authenticate each other, and their clients.
pub(crate) struct EnsembleCredentials {
    /// The secret that all hosts share.
    pub(crate) secret: Plain,
    /// The TLS settings for internal connections.
    pub(crate) tls: Option<TlsSettings>,
    /// The `user:password` logins of which a client needs one, unless there are none.
    pub(crate) client_logins: Vec<String>,
}

impl EnsembleCredentials {
    /// Makes the ensemble authenticate peers by the secret, over TLS if certificates are configured.
    fn apply_to(self, ensemble: &mut Ensemble) {
        let user = "streamkeeper".to_owned();
        let password = Secret(self.secret.derived("keepers").expose().to_owned());
        let users = [(user.clone(), password.clone())].into();
        ensemble.sasl = Some(QuorumSasl { users, required: true, login: Some((user, password)) });

        // Authenticate connecting peers by the shared secret, not by the host name in their certificate,
        // because the existing members do not know a new host's name.
        let quorum_tls = |settings| QuorumTls {
            settings,
            dials: true,
            port_unification: false,
            verify_servers: true,
            verify_clients: false,
        };
        ensemble.tls = self.tls.map(quorum_tls);
    }
}

/// Starts the keeper of this host, whose data is in `directory`.
pub(crate) fn start(
    directory: &Path,
    settings: Vec<(String, String)>,
    hosts: &Hosts,
    ensemble_credentials: Option<EnsembleCredentials>,
) -> Result<HostKeeper, Error> {
    let (servers, id) = hosts.ensemble();
    write_server_id(directory, id)?;
    let path = directory.join("zoo.cfg");
    write_members(&path, &servers)?;

    // Reconfiguring the ensemble requires superuser credentials.
    let (credentials, digest) = generate_superuser()?;
    let mut pairs = settings;
    pairs.push(digest);
    for (key, value) in [
        ("reconfigEnabled", "true"),
        // Use short timeouts to detect a partitioned host within seconds, because it closes no connections.
        ("tickTime", "1000"),
        ("initLimit", "30"),
        ("syncLimit", "4"),
    ] {
        pairs.push((key.to_owned(), value.to_owned()));
    }

    let (mut config, warnings) =
        Config::from_sources(Some(&path), pairs).map_err(|e| Error::Configuration(e.to_string()))?;
    if let (Some(ensemble_credentials), Some(ensemble)) = (ensemble_credentials, &mut config.ensemble) {
        if !ensemble_credentials.client_logins.is_empty() {
            let logins = ensemble_credentials.client_logins.iter().chain([&credentials]);
            config.security.admitted_digests =
                logins.map(|login| DigestAlgorithm::Sha1.digest_of(login.as_bytes())).collect();
        }
        ensemble_credentials.apply_to(ensemble);
    }
    for warning in &warnings {
        relay_warning!("{warning}");
    }

    let keeper = Keeper::from_config(&config, "").map_err(|error| Error::Failed(error.to_string()))?;
    let liveness_token = Arc::new(());
    if let Some(address) = keeper.client_address() {
        let server_spec = format!("{};0.0.0.0:{}", servers[id - 1].1, address.port());
        let alive = Arc::downgrade(&liveness_token);
        let name = servers[id - 1].0.clone();
        let address = hosts.keeper_address(address.port());
        let credentials = credentials.clone();
        std::thread::Builder::new()
            .name("join".into())
            .spawn(move || join_ensemble(&alive, &address, &credentials, &name, &server_spec))
            .map_err(|error| Error::Failed(format!("cannot start a thread: {error}")))?;
    }
    Ok(HostKeeper { keeper, liveness_token, superuser_credentials: credentials })
}

/// Writes the keeper's server id to `myid`. A directory with a different id belongs to another host list.
fn write_server_id(directory: &Path, id: usize) -> Result<(), Error> {
    let path = directory.join("myid");
    let failed = |error| Error::Failed(format!("{}: {error}", path.display()));
    match std::fs::read_to_string(&path) {
        Ok(text) if text.trim() == id.to_string() => Ok(()),
        Ok(text) => Err(Error::Configuration(format!(
            "--hosts: this host is number {id} in the list, but {} says {}: give all hosts the same \
             list, in the same order as before, with new hosts at the end",
            path.display(),
            text.trim()
        ))),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => private::create_dir_all(directory)
            .and_then(|()| private::write(&path, format!("{id}\n").as_bytes()))
            .map_err(failed),
        Err(error) => Err(failed(error)),
    }
}

/// Writes the ensemble members that the command line lists. If the ensemble has already persisted its
/// membership, that membership is retained.
fn write_members(path: &Path, servers: &[(String, String)]) -> Result<(), Error> {
    const DYNAMIC_CONFIG_PREFIX: &str = "dynamicConfigFile=";
    let text = std::fs::read_to_string(path).unwrap_or_default();
    let text = match text.lines().find_map(|line| line.strip_prefix(DYNAMIC_CONFIG_PREFIX)).map(Path::new) {
        Some(dynamic) if dynamic.exists() => return Ok(()),
        // Update the path, in case the data directory was moved together with the file.
        Some(dynamic) => {
            let moved = path.with_file_name(dynamic.file_name().unwrap_or_default());
            text.replace(&*dynamic.to_string_lossy(), &moved.to_string_lossy())
        }
        None => {
            let lines: Vec<String> = servers.iter().map(|(key, value)| format!("{key}={value}\n")).collect();
            format!("# Written by `streamkeeper standalone --hosts`.\n{}", lines.concat())
        }
    };
    private::write(path, text.as_bytes())
        .map_err(|error| Error::Failed(format!("{}: {error}", path.display())))
}

/// Retries joining the ensemble until this host is a member.
fn join_ensemble(alive: &Weak<()>, keeper: &str, credentials: &str, name: &str, server_spec: &str) {
    while alive.upgrade().is_some() {
        match check_or_request_membership(keeper, credentials, name, server_spec) {
            Ok(true) => return,
            Ok(false) => tracing::info!("{name}={server_spec} has joined the ensemble"),
            // Retry, because there may be no quorum yet, or another reconfiguration may be in progress.
            Err(error) => tracing::debug!(%error, "cannot join the ensemble yet"),
        }
        std::thread::sleep(JOIN_RETRY_DELAY);
    }
}

/// Returns whether this host is an ensemble member, and requests to join if it is not.
fn check_or_request_membership(
    keeper: &str,
    credentials: &str,
    name: &str,
    server_spec: &str,
) -> Result<bool, ClientError> {
    let mut client = Client::connect_with(keeper, Options { keep_alive: false, ..Options::default() })?;
    client.auth("digest", credentials.as_bytes())?;
    let (members, _) = client.get_data("/zookeeper/config", false)?;
    let members = String::from_utf8_lossy(&members.unwrap_or_default()).into_owned();
    let is_member = members.lines().any(|line| line.starts_with(&format!("{name}=")));

    if !is_member {
        client.reconfig(Some(&format!("{name}={server_spec}")), None, None, -1)?;
    }

    client.close()?;
    Ok(is_member)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeper_retains_its_id_and_persisted_membership() {
        let dir = tempfile::tempdir().unwrap();
        write_server_id(dir.path(), 2).unwrap();
        write_server_id(dir.path(), 2).unwrap();
        assert!(
            write_server_id(dir.path(), 3).unwrap_err().to_string().contains("in the same order as before")
        );

        let path = dir.path().join("zoo.cfg");
        write_members(&path, &[("server.1".into(), "a:1:2".into())]).unwrap();
        assert!(std::fs::read_to_string(&path).unwrap().ends_with("\nserver.1=a:1:2\n"));

        std::fs::write(&path, "dynamicConfigFile=/old/zoo.cfg.dynamic.1\n").unwrap();
        let dynamic = dir.path().join("zoo.cfg.dynamic.1");
        std::fs::write(&dynamic, "").unwrap();
        for _ in 0..2 {
            write_members(&path, &[("server.1".into(), "b:1:2".into())]).unwrap();
            let expected = format!("dynamicConfigFile={}\n", dynamic.display());
            assert_eq!(std::fs::read_to_string(&path).unwrap(), expected);
        }

        assert_ne!(random_secret().unwrap(), random_secret().unwrap());
    }
}
