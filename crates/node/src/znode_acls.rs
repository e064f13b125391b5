//! Protects the cluster's znodes in its embedded ZooKeeper server with ACLs once users are configured, so
//! that ZooKeeper's port cannot be used to bypass REST authentication.
//!
//! The cluster generates its own credentials, stores them in a file in its data directory, and uses them as
//! if they were configured. Znodes that it creates from then on belong to those credentials. At startup, the
//! cluster replaces the ACLs of its existing znodes. It does so with the server's superuser
//! credentials, which only this process knows.
//!
//! Invariants: znodes that do not belong to the cluster are left unchanged, and so are permissions that an
//! administrator has granted to others. If startup is interrupted, the next startup completes the work.

use std::path::Path;
use std::sync::{Arc, Weak};
use std::time::Duration;

use streamkeeper_cluster::config::{ClusterConfig, HOSTS_SECRET};
use streamkeeper_dataflow::config::{Config, ZOOKEEPER_ACL, ZOOKEEPER_DIGEST};
use streamkeeper_diagnostics::warn;
use streamkeeper_files::private;
use streamkeeper_keeper::authentication::DigestAlgorithm;
use streamkeeper_zk_client::acl::{Acl, Acls, Id, OPEN_ACL_UNSAFE, perms};
use streamkeeper_zk_client::client::{Client, Error as ClientError, ResponseBody};
use streamkeeper_zk_client::proto::{Code, Request};
use streamkeeper_zookeeper::Access;

use crate::roles::Error;

/// The default user name with which the cluster authenticates.
const DEFAULT_USER: &str = "streamkeeper";

/// The name of the credentials file in the data directory.
const CREDENTIALS_FILE_NAME: &str = "zookeeper-login";

/// Number of znode requests that are sent before their responses are read.
const PIPELINE_DEPTH: usize = 500;

/// Delay between attempts to replace the znodes' ACLs.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Whether ZooKeeper credentials or ACLs are configured explicitly.
pub(crate) fn is_configured_explicitly(config: &Config) -> bool {
    [ZOOKEEPER_ACL, ZOOKEEPER_DIGEST].iter().any(|key| config.entries().contains_key(*key))
}

/// Sets up keeper credentials if the cluster has or had users, unless they are configured explicitly. Returns
/// whether the ACL must be [applied](ZnodeOwner::apply_acl).
pub(crate) fn configure_credentials(config: &mut Config, directory: &Path) -> Result<bool, Error> {
    let path = directory.join(CREDENTIALS_FILE_NAME);
    let is_explicit = is_configured_explicitly(config);
    if !path.exists() {
        // A shared secret provides the credentials itself.
        let has_secret = config.get(HOSTS_SECRET).is_some();
        if is_explicit || has_secret || !ClusterConfig::new(config.clone()).has_rest_login() {
            return Ok(false);
        }
        let store_error = |error| {
            Error::Failed(format!("cannot store the ZooKeeper credentials in {}: {error}", path.display()))
        };
        let line = format!("{DEFAULT_USER}:{}\n", random_secret()?);
        private::write_new(&path, line.as_bytes()).map_err(store_error)?;
        tracing::info!(
            "the cluster has users, so its znodes are protected: direct access through ZooKeeper's \
             port requires the credentials in {}",
            path.display()
        );
    }

    let set = |config: &mut Config, key, value: &str| {
        config.set(key, value).map(drop).map_err(|error| Error::Configuration(error.into()))
    };
    if !is_explicit {
        set(config, ZOOKEEPER_ACL, "creator")?;
    }
    if !config.entries().contains_key(ZOOKEEPER_DIGEST) {
        set(config, ZOOKEEPER_DIGEST, &format!("file:{}", path.display()))?;
    }
    Ok(true)
}

/// Generates a random secret.
pub(crate) fn random_secret() -> Result<String, Error> {
    let mut bytes = [0; 16];
    let failed = |error| Error::Failed(format!("the system's random number generator failed: {error}"));
    std::fs::File::open("/dev/urandom")
        .and_then(|mut file| std::io::Read::read_exact(&mut file, &mut bytes))
        .map_err(failed)?;
    Ok(hex::encode(bytes))
}

/// The identity and ACL that the cluster's znodes should have.
pub(crate) struct ZnodeOwner {
    /// The keeper's address.
    server: String,
    /// The keeper's superuser credentials.
    superuser_credentials: String,
    /// The root of the cluster's znode subtree.
    base: String,
    /// The identity that must have all permissions on each znode. A znode's ACL is replaced if it grants
    /// less.
    owner: Id,
    acl: Acls,
}

impl ZnodeOwner {
    /// Derives the owner and ACL from the configuration.
    pub(crate) fn new(config: &Config, server: String, superuser_credentials: String) -> Result<Self, Error> {
        let invalid =
            |error: streamkeeper_cluster_common::error::Error| Error::Configuration(error.to_string());
        let cluster = ClusterConfig::new(config.clone());
        let base = cluster.layout().map_err(invalid)?.base().to_owned();
        let options = cluster.zookeeper().map_err(invalid)?;

        let identity = options.digest.map(|(user, password)| {
            Id::new("digest", &DigestAlgorithm::default().digest_of(format!("{user}:{password}").as_bytes()))
        });
        let (owner, acl): (_, Acls) = match identity {
            Some(owner) if options.access == Access::Creator => {
                (owner.clone(), Arc::new([Acl { perms: perms::ALL, id: owner }]))
            }
            identity => (identity.unwrap_or_else(|| Id::new("world", "anyone")), OPEN_ACL_UNSAFE.clone()),
        };
        Ok(Self { server, superuser_credentials, base, owner, acl })
    }

    /// Applies the ACL to the cluster's znodes. On failure, retries for as long as the keeper runs.
    pub(crate) fn apply_acl(self, alive: &Arc<()>) -> Result<(), Error> {
        if self.try_update_acls() {
            return Ok(());
        }
        let alive = Arc::downgrade(alive);
        self.apply_acl_later(alive)
    }

    /// Applies the ACL in the background, because the ensemble may have no quorum yet.
    pub(crate) fn apply_acl_later(self, alive: Weak<()>) -> Result<(), Error> {
        let retry = move || {
            while alive.upgrade().is_some() && !self.try_update_acls() {
                std::thread::sleep(RETRY_DELAY);
            }
        };
        let thread = std::thread::Builder::new().name("znodes".into()).spawn(retry);
        thread.map(drop).map_err(|error| Error::Failed(format!("cannot start a thread: {error}")))
    }

    /// Updates the ACLs once and logs the outcome. Returns whether the update succeeded.
    fn try_update_acls(&self) -> bool {
        match self.update_acls() {
            Ok(0) => true,
            Ok(changed) if *self.acl == **OPEN_ACL_UNSAFE => {
                tracing::info!(
                    "{changed} znodes below {} are open to everyone again, because the cluster no \
                     longer has users or a shared secret",
                    self.base
                );
                true
            }
            Ok(changed) => {
                tracing::info!(
                    "{changed} znodes below {} are now restricted to the cluster's credentials",
                    self.base
                );
                true
            }
            // Log connection errors only at debug level, because the ensemble may have no quorum yet.
            Err(error) if error.code().is_none() => {
                tracing::debug!(%error, "the keeper does not respond yet");
                false
            }
            Err(error) => {
                warn!(Retry, "znodes below {} may still be open to everyone: {error}; retrying", self.base);
                false
            }
        }
    }

    /// Replaces the outdated ACLs, and returns how many were replaced. Parents are updated first, so that
    /// only the cluster can create further children.
    fn update_acls(&self) -> Result<usize, ClientError> {
        let mut client = Client::connect(&self.server, Duration::from_secs(10))?;
        client.auth("digest", self.superuser_credentials.as_bytes())?;

        let mut pending = vec![self.base.clone()];
        let mut changed = 0;
        while !pending.is_empty() {
            let paths = pending.split_off(pending.len().saturating_sub(PIPELINE_DEPTH));
            let current_acls =
                send_pipelined(&mut client, &paths, |path| Request::GetAcl { path: path.into() })?;
            let needs_update = |response: &Option<ResponseBody>| matches!(response, Some(ResponseBody::Acl(acls, _)) if self.needs_change(acls));
            let outdated = paths
                .iter()
                .zip(&current_acls)
                .filter(|(_, response)| needs_update(response))
                .map(|(path, _)| path.clone());
            let outdated: Vec<String> = outdated.collect();
            let set_acl = |path| Request::SetAcl { path, acl: self.acl.clone(), version: -1 };
            changed +=
                send_pipelined(&mut client, &outdated, |path| set_acl(path.into()))?.iter().flatten().count();

            let get_children = |path: &str| Request::GetChildren {
                path: path.to_owned().into(),
                watch: false,
                with_stat: false,
            };
            for (path, response) in paths.iter().zip(send_pipelined(&mut client, &paths, get_children)?) {
                if let Some(ResponseBody::Children(names)) = response {
                    pending.extend(names.iter().map(|name| format!("{path}/{name}")));
                }
            }
        }

        client.close()?;
        Ok(changed)
    }

    /// Whether a znode's ACL must be replaced. This is the case if the cluster lacks full permissions, or if
    /// the znode is open but should be private. A cluster without credentials replaces only an ACL that names
    /// its own former identity. It leaves the ACLs of other clients unchanged.
    fn needs_change(&self, acls: &[Acl]) -> bool {
        if &*self.owner.scheme == "world" {
            let is_own = |id: &Id| &*id.scheme == "digest" && id.id.starts_with(&format!("{DEFAULT_USER}:"));
            return matches!(acls, [only] if is_own(&only.id));
        }
        let is_owned = acls.iter().any(|acl| acl.perms == perms::ALL && acl.id == self.owner);
        let is_open = *acls == **OPEN_ACL_UNSAFE;
        if *self.acl == **OPEN_ACL_UNSAFE { !is_open && !is_owned } else { is_open || !is_owned }
    }
}

/// Pipelines the same request for several znodes. A response is `None` if its znode was deleted.
fn send_pipelined<'a>(
    client: &mut Client,
    paths: &'a [String],
    request: impl Fn(&'a str) -> Request<'a>,
) -> Result<Vec<Option<ResponseBody>>, ClientError> {
    for path in paths {
        client.send(&request(path))?;
    }
    let response = |path: &String| match client.receive()?.done(path) {
        Ok(response) => Ok(Some(response)),
        Err(error) if error.code() == Some(Code::NoNode) => Ok(None),
        Err(error) => Err(error),
    };
    paths.iter().map(response).collect()
}
