//! Mutual TLS between ensemble members. Each server uses the same certificate as a client and as a server.
//!
//! A server's certificate is verified like a client's, and must also match its host. For an outgoing
//! connection, that is the configured host. For an incoming one, it is the source host or the host of any
//! member.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ClientConnection, ServerConfig, ServerConnection};
use streamkeeper_net::certificates::HostCheck;
use streamkeeper_net::certificates::hosts::Hosts;
use streamkeeper_tls::reload::Reloadable;
use streamkeeper_tls::{Error, SettingNames, Settings};

use crate::config::QuorumTls;

/// The names of the TLS settings for connections between servers.
pub(super) const QUORUM_SETTING_NAMES: SettingNames = SettingNames {
    key_store: "ssl.quorum.keyStore.location",
    trust_store: "ssl.quorum.trustStore.location",
    revoked: "ssl.quorum.crl.location",
    protocols: "ssl.quorum.enabledProtocols",
    cipher_suites: "ssl.quorum.ciphersuites",
    client_auth: "ssl.quorum.clientAuth",
    any_host: "ssl.quorum.hostnameVerification=false",
};

/// The client and server TLS configurations.
type TlsConfigPair = (Arc<ClientConfig>, Arc<ServerConfig>);

/// The TLS configuration for connections between ensemble members.
#[derive(Debug)]
pub(crate) struct PeerTls {
    settings: QuorumTls,
    member_hosts: Vec<String>,
    configs: Reloadable<TlsConfigPair>,
}

impl PeerTls {
    /// Loads the keys and certificates. `member_hosts` are the host names of the ensemble's members.
    pub(crate) fn new(settings: &QuorumTls, member_hosts: Vec<String>) -> Result<PeerTls, Error> {
        let files = settings.settings.files();
        let quorum = settings.clone();
        let configs = Reloadable::new("TLS between servers", files, move || load_configs(&quorum))?;
        Ok(PeerTls { settings: settings.clone(), member_hosts, configs })
    }

    /// Whether connections to other servers are encrypted (`sslQuorum`).
    pub(crate) fn dials_with_tls(&self) -> bool {
        self.settings.dials
    }

    /// Whether plaintext connections from other servers are accepted too (`portUnification`).
    pub(crate) fn accepts_plaintext(&self) -> bool {
        self.settings.port_unification
    }

    /// Creates the TLS session for an outgoing connection to another member.
    pub(crate) fn client_session(&self, host: &str) -> Result<ClientConnection, rustls::Error> {
        let name = ServerName::try_from(host.to_owned()).map_err(|_| {
            rustls::Error::General(format!("`{host}` is not a valid host name for a certificate"))
        })?;
        ClientConnection::new(self.configs.current().0, name)
    }

    /// Creates the TLS session for an incoming connection from another member.
    pub(crate) fn server_session(&self) -> Result<ServerConnection, rustls::Error> {
        ServerConnection::new(self.configs.current().1)
    }

    /// Verifies that a connecting server's certificate matches its address or a member's host.
    pub(crate) fn verify_client_host(
        &self,
        certificate: Option<&CertificateDer>,
        from: IpAddr,
    ) -> Result<(), String> {
        if !self.settings.verify_clients {
            return Ok(());
        }
        let Some(certificate) = certificate else { return Ok(()) };

        let hosts = Hosts::of(certificate);
        let from = from.to_canonical();
        match self.member_hosts.iter().any(|member| hosts.include(member)) || hosts.resolve_to(from) {
            true => Ok(()),
            false => Err(format!(
                "its certificate is for {hosts}, which matches neither {from} nor the host of a \
                 member (ssl.quorum.clientHostnameVerification=false disables this check)"
            )),
        }
    }
}

fn load_configs(quorum: &QuorumTls) -> Result<TlsConfigPair, Error> {
    let host = if quorum.verify_servers { quorum.settings.host } else { HostCheck::Never };
    let client =
        streamkeeper_tls::client(QUORUM_SETTING_NAMES, &Settings { host, ..quorum.settings.clone() })?;
    Ok((client, streamkeeper_tls::server(QUORUM_SETTING_NAMES, &quorum.settings)?))
}
