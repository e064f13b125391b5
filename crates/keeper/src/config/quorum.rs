//! The security settings of connections between ensemble members: `ssl.quorum.*` and `quorum.auth.*`.

use std::collections::BTreeMap;

use streamkeeper_tls::{Secret, Settings as TlsSettings};
use streamkeeper_zk_client::config::{ConfigError, Result, jaas};
use streamkeeper_zk_client::kerberos::{Kerberos, Role};

use super::security::{self, JaasConfig};
use super::settings::Settings;
use crate::ensemble::Members;

/// The key that enables reloading of changed certificate files.
pub(super) const RELOAD_CERTS_KEY: &str = "sslQuorumReloadCertFiles";

/// TLS between servers.
#[derive(Debug, Clone)]
pub struct QuorumTls {
    /// Keys and certificates (`ssl.quorum.*`).
    pub settings: TlsSettings,
    /// Whether connections to other servers are encrypted (`sslQuorum`).
    pub dials: bool,
    /// Whether plaintext connections from other servers are accepted too (`portUnification`).
    pub port_unification: bool,
    /// Whether host names are verified on outgoing connections (`ssl.quorum.hostnameVerification`).
    pub verify_servers: bool,
    /// Whether host names are verified on incoming connections (`ssl.quorum.clientHostnameVerification`).
    pub verify_clients: bool,
}

/// The SASL settings for connections between servers. For Kerberos, a password field holds an opaque
/// reference to the Kerberos settings.
#[derive(Debug, Clone)]
pub struct QuorumSasl {
    /// The users that may connect, with their passwords.
    pub users: BTreeMap<String, Secret>,
    /// Whether connecting servers must authenticate (`quorum.auth.serverRequireSasl`).
    pub required: bool,
    /// This server's credentials, if it authenticates to others (`quorum.auth.learnerRequireSasl`).
    pub login: Option<(String, Secret)>,
}

impl QuorumTls {
    /// Consumes the quorum TLS settings. Returns `None` if TLS is neither used nor accepted.
    pub(super) fn take(s: &mut Settings) -> Result<Option<QuorumTls>> {
        let dials = s.flag("sslQuorum")?;
        let port_unification = s.flag("portUnification")?;
        if !dials && !port_unification {
            // The stores may be configured before TLS is enabled, so consume their keys without a warning.
            s.take_all("ssl.quorum.");
            s.take(RELOAD_CERTS_KEY);
            return Ok(None);
        }
        let verify_servers = s.flag("ssl.quorum.hostnameVerification")?;
        let verify_clients = s.flag("ssl.quorum.clientHostnameVerification")? && verify_servers;
        let settings = security::tls(s, "ssl.quorum.", RELOAD_CERTS_KEY)?;
        for (key, store) in [
            ("ssl.quorum.keyStore.location", &settings.key_store),
            ("ssl.quorum.trustStore.location", &settings.trust_store),
        ] {
            if store.is_none() {
                let need = "sslQuorum=true and portUnification=true require this server's key and certificates, \
                 and a trust store to verify the other servers' certificates";
                return Err(ConfigError::Missing { key, need });
            }
        }
        Ok(Some(QuorumTls { settings, dials, port_unification, verify_servers, verify_clients }))
    }
}

const ENABLE_SASL_KEY: &str = "quorum.auth.enableSasl";
const SERVER_REQUIRE_SASL_KEY: &str = "quorum.auth.serverRequireSasl";
const LEARNER_REQUIRE_SASL_KEY: &str = "quorum.auth.learnerRequireSasl";

impl QuorumSasl {
    /// Consumes the quorum SASL settings. Returns `None` if SASL is disabled.
    pub(super) fn take(
        s: &mut Settings,
        login: Option<&JaasConfig>,
        members: &Members,
    ) -> Result<Option<QuorumSasl>> {
        let enabled = s.flag(ENABLE_SASL_KEY)?;
        let required = s.flag(SERVER_REQUIRE_SASL_KEY)?;
        let authenticates = s.flag(LEARNER_REQUIRE_SASL_KEY)?;
        let section = |setting: Option<String>, default: &str| setting.unwrap_or_else(|| default.to_owned());
        let server = section(s.text("quorum.auth.server.saslLoginContext"), "QuorumServer");
        let learner = section(s.text("quorum.auth.learner.saslLoginContext"), "QuorumLearner");
        let server_principal = section(s.text("quorum.auth.kerberos.servicePrincipal"), "zkquorum/localhost");

        for (on, key, has_prerequisite, prerequisite_key) in [
            (required, SERVER_REQUIRE_SASL_KEY, enabled, ENABLE_SASL_KEY),
            (authenticates, LEARNER_REQUIRE_SASL_KEY, enabled, ENABLE_SASL_KEY),
            (required, SERVER_REQUIRE_SASL_KEY, authenticates, LEARNER_REQUIRE_SASL_KEY),
        ] {
            if on && !has_prerequisite {
                return Err(ConfigError::Refused(format!("{key}=true needs {prerequisite_key}=true")));
            }
        }
        if !enabled {
            return Ok(None);
        }

        let login = login.ok_or(ConfigError::Missing {
            key: "java.security.auth.login.config",
            need: "quorum.auth.enableSasl=true needs a JAAS file with the sections QuorumServer and QuorumLearner",
        })?;
        let addresses = members.iter().flat_map(|(_, member)| &member.addresses);
        let role = Role::QuorumServer { hosts: addresses.map(|address| address.host.clone()).collect() };
        let users = match security::kerberos_service(login, &server, role)? {
            Some(reference) => {
                let modules = login.modules(&server).map_or(&[][..], Vec::as_slice);
                jaas::users(modules).into_iter().chain([reference]).collect()
            }
            None => login.digest(&server)?.users(),
        };
        if users.is_empty() {
            return Err(login.wrong(&server, "has no user: it needs user_<name>=\"<password>\""));
        }

        let login = match authenticates {
            false => None,
            true => Some(learner_login(login, &learner, server_principal)?),
        };
        Ok(Some(QuorumSasl { users, required, login }))
    }
}

/// The credentials with which this server authenticates to others.
fn learner_login(jaas: &JaasConfig, section: &str, server_principal: String) -> Result<(String, Secret)> {
    if let Some(login) = jaas.kerberos(section)? {
        return Kerberos { login, role: Role::Client { server_principal } }.into_reference();
    }
    let login = jaas.digest(section)?.login();
    login.ok_or_else(|| jaas.wrong(section, "needs username=\"<name>\" and password=\"<password>\""))
}
