//! The security settings of connections between ensemble members: `ssl.quorum.*` and `quorum.auth.*`.

use std::collections::BTreeMap;

use super::security::{self, JaasConfig};
use super::settings::Settings;
use super::{ConfigError, Result, Secret, TlsSettings};

/// The key that enables reloading of changed certificate files.
pub(super) const RELOAD: &str = "sslQuorumReloadCertFiles";

/// TLS between servers.
#[derive(Debug, Clone)]
pub struct QuorumTls {
    /// Keys and certificates (`ssl.quorum.*`).
    pub settings: TlsSettings,
    /// Whether connections to other servers are encrypted (`sslQuorum`).
    pub dials: bool,
    /// Whether connections from other servers need not be (`portUnification`).
    pub port_unification: bool,
    /// Whether the certificate of a server that is connected to must be for its host (`ssl.quorum.hostnameVerification`).
    pub verify_servers: bool,
    /// Whether the certificate of a server that connects must be for its host (`ssl.quorum.clientHostnameVerification`).
    pub verify_clients: bool,
}

/// SASL DIGEST-MD5 between servers.
#[derive(Debug, Clone)]
pub struct QuorumSasl {
    /// Who may connect, with their passwords.
    pub users: BTreeMap<String, Secret>,
    /// Whether who connects must prove who it is (`quorum.auth.serverRequireSasl`).
    pub required: bool,
    /// As whom this server connects to others, if it proves who it is (`quorum.auth.learnerRequireSasl`).
    pub login: Option<(String, Secret)>,
}

impl QuorumTls {
    /// `None`: nothing is encrypted, nor may be.
    pub(super) fn take(s: &mut Settings) -> Result<Option<QuorumTls>> {
        let (dials, port_unification) = (s.flag("sslQuorum")?, s.flag("portUnification")?);
        if !dials && !port_unification {
            // Keys may be there before they are used.
            s.take_all("ssl.quorum.");
            s.take(RELOAD);
            return Ok(None);
        }
        let verify_servers = s.flag("ssl.quorum.hostnameVerification")?;
        let verify_clients = s.flag("ssl.quorum.clientHostnameVerification")? && verify_servers;
        let settings = security::tls(s, "ssl.quorum.", RELOAD)?;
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

const ENABLE: &str = "quorum.auth.enableSasl";
const SERVER: &str = "quorum.auth.serverRequireSasl";
const LEARNER: &str = "quorum.auth.learnerRequireSasl";

impl QuorumSasl {
    /// `None`: it is off.
    pub(super) fn take(s: &mut Settings, login: Option<&JaasConfig>) -> Result<Option<QuorumSasl>> {
        let (enabled, required, proves) = (s.flag(ENABLE)?, s.flag(SERVER)?, s.flag(LEARNER)?);
        let section = |setting: Option<String>, default: &str| setting.unwrap_or_else(|| default.to_owned());
        let server = section(s.text("quorum.auth.server.saslLoginContext"), "QuorumServer");
        let learner = section(s.text("quorum.auth.learner.saslLoginContext"), "QuorumLearner");
        for (on, key, needed, needs) in [
            (required, SERVER, enabled, ENABLE),
            (proves, LEARNER, enabled, ENABLE),
            (required, SERVER, proves, LEARNER),
        ] {
            if on && !needed {
                return Err(ConfigError::Refused(format!("{key}=true needs {needs}=true")));
            }
        }
        if !enabled {
            return Ok(None);
        }
        let login = login.ok_or(ConfigError::Missing {
            key: "java.security.auth.login.config",
            need: "quorum.auth.enableSasl=true needs a JAAS file with the sections QuorumServer and QuorumLearner",
        })?;
        let users = login.digest(&server)?.users();
        if users.is_empty() {
            return Err(login.wrong(&server, "has no user: it needs user_<name>=\"<password>\""));
        }
        let login = match proves {
            false => None,
            true => Some(login.digest(&learner)?.login().ok_or_else(|| {
                login.wrong(&learner, "needs username=\"<name>\" and password=\"<password>\"")
            })?),
        };
        Ok(Some(QuorumSasl { users, required, login }))
    }
}
