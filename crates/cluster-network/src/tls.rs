//! Mutual TLS between the processes of a cluster.

use std::io;
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ServerConfig};
use streamkeeper_tls::reload::Reloadable;
use streamkeeper_tls::{SettingNames, Settings as TlsSettings};

use super::handshake::invalid_data;
use streamkeeper_cluster_common::Error;

/// The configuration keys that apply when key stores are used.
const KEY_STORE_KEYS: SettingNames = SettingNames {
    key_store: "security.ssl.internal.keystore",
    trust_store: "security.ssl.internal.truststore",
    revoked: "security.ssl.internal.crl",
    protocols: "security.ssl.protocol",
    cipher_suites: "security.ssl.algorithms",
    client_auth: "security.ssl.internal.enabled",
    any_host: "security.ssl.verify-hostname=false",
};

/// The configuration keys that apply when PEM files are used.
const PEM_KEYS: SettingNames = SettingNames {
    key_store: "security.ssl.internal.cert",
    trust_store: "security.ssl.internal.ca",
    ..KEY_STORE_KEYS
};

/// The client and server TLS configuration for new connections. Files are reloaded when they change.
#[derive(Clone)]
pub struct InternalTls(Arc<Reloadable<(Arc<ClientConfig>, Arc<ServerConfig>)>>);

impl InternalTls {
    /// Reads keys and certificates.
    ///
    /// # Errors
    /// When a file is unreadable or invalid.
    pub fn new(settings: &TlsSettings) -> Result<Self, Error> {
        let files = settings.files();
        let settings = settings.clone();
        let is_pem = settings.key_store.as_ref().is_some_and(|store| store.key.is_some());
        let names = if is_pem { PEM_KEYS } else { KEY_STORE_KEYS };
        let read = move || {
            Ok((streamkeeper_tls::client(names, &settings)?, streamkeeper_tls::server(names, &settings)?))
        };
        let sides = Reloadable::new("TLS between the cluster's processes", files, read);
        Ok(Self(Arc::new(sides.map_err(|error: streamkeeper_tls::Error| Error::Tls(error))?)))
    }

    /// The configuration for outgoing connections.
    pub fn client(&self) -> Arc<ClientConfig> {
        self.0.current().0
    }

    /// The configuration for incoming connections.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.0.current().1
    }
}

/// The server name that the certificate of the process at `address` must match.
pub fn server_name(address: &str) -> io::Result<ServerName<'static>> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned())
        .map_err(|_| invalid_data(format!("`{host}` is not a valid TLS server name")))
}
