//! TLS configuration for the REST server and its clients.

use std::sync::Arc;

use rustls::{ClientConfig, ServerConfig};
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_net::http::ListenerTls;
use streamkeeper_tls::reload::Reloadable;
use streamkeeper_tls::{SettingNames, Settings};

/// The REST API's client and server TLS configuration for new connections. Files are reloaded when they
/// change.
#[derive(Debug, Clone)]
pub struct RestTls(Arc<Reloadable<(Arc<ClientConfig>, Arc<ServerConfig>)>>);

impl RestTls {
    /// Reads keys and certificates.
    ///
    /// # Errors
    /// When a file is unreadable or invalid.
    pub fn new(settings: &Settings) -> Result<Self> {
        let files = settings.files();
        let settings = settings.clone();
        let names = names(&settings);
        let read = move || {
            Ok((streamkeeper_tls::client(names, &settings)?, streamkeeper_tls::server(names, &settings)?))
        };
        Reloadable::new("TLS for the REST API", files, read)
            .map(|configs| Self(Arc::new(configs)))
            .map_err(Error::RestTls)
    }

    pub(crate) fn listener_tls(&self) -> ListenerTls {
        let configs = self.0.clone();
        ListenerTls { config: Arc::new(move || configs.current().1), takes_plain: false }
    }

    /// The current server configuration, for another port that shares the REST API's certificates.
    pub fn server(&self) -> Arc<ServerConfig> {
        self.0.current().1
    }

    pub(crate) fn client(&self) -> Arc<ClientConfig> {
        self.0.current().0
    }
}

/// The configuration keys from which these server and client settings come.
pub fn names(settings: &Settings) -> SettingNames {
    let is_pem = settings.key_store.as_ref().is_some_and(|store| store.key.is_some());
    SettingNames {
        key_store: if is_pem { "security.ssl.rest.cert" } else { "security.ssl.rest.keystore" },
        trust_store: "security.ssl.rest.truststore",
        revoked: "security.ssl.rest.crl",
        protocols: "security.ssl.protocol",
        cipher_suites: "security.ssl.algorithms",
        client_auth: "security.ssl.rest.authentication-enabled",
        any_host: "security.ssl.verify-hostname=false",
    }
}
