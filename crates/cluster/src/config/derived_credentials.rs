//! The credentials that the shared secret provides where none are configured: the REST API's `admin` login, and
//! the certificate for mutual TLS between processes.

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::config::secret::Plain;
use streamkeeper_net::certificates::HostCheck;
use streamkeeper_tls::{Secret, Settings, Store};

use super::ClusterConfig;
use super::security::{HOSTS_SECRET, TRUSTED_NETWORK, hosts_secret};

/// The PKCS #8 encoding of an Ed25519 private key up to its 32 bytes, in hexadecimal (RFC 8410).
const ED25519_KEY_PREFIX: &str = "302e020100300506032b657004220420";

impl ClusterConfig {
    /// Whether ports may listen beyond loopback without credentials.
    pub fn trusts_network(&self) -> bool {
        self.is_true(TRUSTED_NETWORK)
    }

    /// Whether the shared secret protects the ports that have no other credentials.
    pub(super) fn derives_credentials(&self) -> bool {
        self.0.get(HOSTS_SECRET).is_some() && !self.trusts_network()
    }

    /// The `user:password` that the REST API requires if it has no users of its own.
    ///
    /// # Errors
    /// When the shared secret cannot be read.
    pub fn admin_login(&self) -> Result<Option<Plain>> {
        if !self.derives_credentials() || self.has_configured_rest_login() {
            return Ok(None);
        }
        let login =
            |secret: Plain| Plain::new(format!("admin:{}", secret.derived("login for REST").expose()));
        Ok(hosts_secret(&self.0)?.map(login))
    }

    /// The `user:password` that admits tables to the keepers of `standalone --hosts`, but not to the cluster's znodes.
    ///
    /// # Errors
    /// When the shared secret cannot be read.
    pub fn guest_login(&self) -> Result<Option<Plain>> {
        if !self.derives_credentials() {
            return Ok(None);
        }
        let login =
            |secret: Plain| Plain::new(format!("guest:{}", secret.derived("guest of ZooKeeper").expose()));
        Ok(hosts_secret(&self.0)?.map(login))
    }

    /// The TLS settings of RPC and the data exchange: the [configured ones](Self::tls), or else the derived ones.
    ///
    /// # Errors
    /// When the configured settings are incomplete, or the shared secret cannot be read.
    pub fn process_tls(&self) -> Result<Option<Settings>> {
        match self.tls()? {
            None if self.derives_credentials() => {
                hosts_secret(&self.0)?.as_ref().map(derived_tls).transpose()
            }
            configured => Ok(configured),
        }
    }
}

/// Every process derives the same key, and trusts only certificates that this key has signed.
fn derived_tls(secret: &Plain) -> Result<Settings> {
    let fail =
        |error: &dyn std::fmt::Display| Error::HostsSecret(format!("cannot derive a certificate: {error}"));
    let seed = secret.derived("key for TLS between processes");
    let encoded_key = hex::decode(format!("{ED25519_KEY_PREFIX}{}", seed.expose())).map_err(|e| fail(&e))?;
    let key = rcgen::KeyPair::try_from(encoded_key).map_err(|e| fail(&e))?;
    let certificate = rcgen::CertificateParams::new(["streamkeeper".to_owned()])
        .and_then(|parameters| parameters.self_signed(&key))
        .map_err(|e| fail(&e))?;

    let content = Some(Secret(certificate.pem() + &key.serialize_pem()));
    let store = Store { location: HOSTS_SECRET.into(), content, ..Store::default() };
    Ok(Settings {
        key_store: Some(store.clone()),
        trust_store: Some(store),
        protocols: vec!["TLSv1.3".to_owned()],
        host: HostCheck::Never,
        fixed: true,
        ..Settings::default()
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;
    use crate::rpc::stream::RpcTls;

    /// Whether a server with one secret completes the handshake of a client with another.
    fn is_admitted(server_secret: &str, client_secret: &str) -> bool {
        let tls = |secret| RpcTls::new(Some(&derived_tls(&Plain::new(secret)).unwrap())).unwrap();
        let (server, client) = (tls(server_secret), tls(client_secret));
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::scope(|scope| {
            let accepted = scope.spawn(|| server.server(listener.accept().unwrap().0).is_ok());
            let _connection = client.client(TcpStream::connect(address).unwrap(), &address.to_string());
            accepted.join().unwrap()
        })
    }

    #[test]
    fn derived_tls_connects_only_processes_with_the_same_secret() {
        assert!(is_admitted("one secret", "one secret"));
        assert!(!is_admitted("one secret", "another secret"));
    }
}
