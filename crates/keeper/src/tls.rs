//! TLS for client connections, with authentication by certificate, and TLS between ensemble members
//! (`peers`).

pub(crate) mod peers;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use streamkeeper_net::http::ListenerTls;
use streamkeeper_tls::reload::Reloadable;
use streamkeeper_tls::subject::subject_name;
use streamkeeper_tls::{Error, SettingNames, Settings};
use streamkeeper_zk_client::acl::Id;

/// The names of the server's TLS settings for client connections.
const CLIENT_SETTING_NAMES: SettingNames = SettingNames {
    key_store: "ssl.keyStore.location",
    trust_store: "ssl.trustStore.location",
    revoked: "ssl.crl.location",
    protocols: "ssl.enabledProtocols",
    cipher_suites: "ssl.ciphersuites",
    client_auth: "ssl.clientAuth",
    any_host: "ssl.hostnameVerification=false",
};

/// The names of the AdminServer's TLS settings.
const ADMIN_SETTING_NAMES: SettingNames =
    SettingNames { client_auth: "admin.needClientAuth", ..peers::QUORUM_SETTING_NAMES };

/// The names of the Prometheus endpoint's TLS settings.
const METRICS_SETTING_NAMES: SettingNames = SettingNames {
    key_store: "metricsProvider.ssl.keyStore.location",
    trust_store: "metricsProvider.ssl.trustStore.location",
    revoked: "metricsProvider.ssl.crl.location",
    protocols: "metricsProvider.ssl.enabledProtocols",
    cipher_suites: "metricsProvider.ssl.ciphersuites",
    client_auth: "metricsProvider.ssl.need.client.auth",
    any_host: "",
};

/// The server's TLS configuration for new connections. Its files are reloaded when they change.
#[derive(Debug, Clone)]
pub struct ServerTls(Arc<Reloadable<Arc<ServerConfig>>>);

impl ServerTls {
    /// Builds the configuration for client connections.
    ///
    /// # Errors
    /// When a file or a setting is invalid.
    pub fn of_clients(settings: &Settings) -> Result<ServerTls, Error> {
        Self::new("TLS with clients", CLIENT_SETTING_NAMES, settings)
    }

    /// Builds the configuration for the AdminServer.
    ///
    /// # Errors
    /// As [`Self::of_clients`].
    pub(crate) fn of_admin(settings: &Settings) -> Result<ServerTls, Error> {
        Self::new("TLS of the AdminServer", ADMIN_SETTING_NAMES, settings)
    }

    /// Builds the configuration for the Prometheus endpoint.
    ///
    /// # Errors
    /// As [`Self::of_clients`].
    pub(crate) fn of_metrics(settings: &Settings) -> Result<ServerTls, Error> {
        Self::new("TLS of the Prometheus endpoint", METRICS_SETTING_NAMES, settings)
    }

    fn new(what: &str, names: SettingNames, settings: &Settings) -> Result<ServerTls, Error> {
        let files = settings.files();
        let settings = settings.clone();
        let read = move || streamkeeper_tls::server(names, &settings);
        Reloadable::new(what, files, read).map(|reloadable| ServerTls(Arc::new(reloadable)))
    }

    /// The configuration for a new connection.
    pub fn current(&self) -> Arc<ServerConfig> {
        self.0.current()
    }

    /// Adapts the configuration for an HTTP listener. With `takes_plain`, it also accepts plain HTTP.
    pub(crate) fn secured(&self, takes_plain: bool) -> ListenerTls {
        let reloadable = self.0.clone();
        ListenerTls { config: Arc::new(move || reloadable.current()), takes_plain }
    }
}

/// The identities of a client whose certificates the handshake has verified.
pub fn identities(certificates: Option<&[CertificateDer]>, super_user: Option<&str>) -> Vec<Id> {
    let leaf = certificates.and_then(|certificates| certificates.first());
    let Some(subject) = leaf.and_then(|leaf| subject_name(leaf)) else { return Vec::new() };
    let is_super = super_user == Some(&subject);
    let super_user = is_super.then(|| Id::new("super", &subject));
    super_user.into_iter().chain([Id::new("x509", &subject)]).collect()
}

/// Whether a connection that starts with these bytes uses TLS, or `None` if more bytes are needed.
///
/// The test is unambiguous, because a plaintext ZooKeeper packet with the same first bytes would be 350 MiB
/// long.
pub fn is_tls_client_hello(first_bytes: &[u8]) -> Option<bool> {
    const HANDSHAKE_RECORD_TYPE: u8 = 22;
    const MAJOR_VERSION: u8 = 3;
    match first_bytes {
        [] | [HANDSHAKE_RECORD_TYPE] => None,
        [HANDSHAKE_RECORD_TYPE, MAJOR_VERSION, ..] => Some(true),
        _ => Some(false),
    }
}
