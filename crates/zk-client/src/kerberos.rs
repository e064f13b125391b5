//! ZooKeeper's Kerberos settings, for clients, servers and ensemble members.
//!
//! The public settings types hold SASL credentials as a user and a password. Kerberos settings are passed in
//! those fields by *reference*: the settings are registered in this process under a random token, and the
//! password field holds that token.
//!
//! Invariant: a token cannot be guessed and never leaves the process, so a password that a user supplies never
//! selects a keytab.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_kerberos::sasl::{Client, Target};
use streamkeeper_kerberos::{Login, Principal};
use streamkeeper_tls::Secret;

use crate::config::{ConfigError, Result};
use crate::sasl::equal;

/// In a configured principal, this stands for the server's host name.
const HOST_PLACEHOLDER: &str = "_HOST";

/// The Kerberos settings of one side of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Kerberos {
    /// This side's credentials.
    pub login: Login,
    /// How this side identifies its peers.
    pub role: Role,
}

/// The side of a connection, with its rules for the peer's principal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Role {
    /// A client, or a learner (a follower or observer) that connects to a quorum peer.
    Client {
        /// The server's principal, which may contain `_HOST`.
        server_principal: String,
    },
    /// A server, on its client ports.
    Server {
        /// Whether a client's identity omits its host (`kerberos.removeHostFromPrincipal`).
        removes_host: bool,
        /// Whether a client's identity omits its realm (`kerberos.removeRealmFromPrincipal`).
        removes_realm: bool,
    },
    /// A server, on its quorum and election ports.
    QuorumServer {
        /// The host names of the ensemble's members.
        hosts: Vec<String>,
    },
}

/// The registered settings with their tokens. Equal settings share one entry.
fn registry() -> MutexGuard<'static, Vec<(Secret, Arc<Kerberos>)>> {
    static REGISTRY: Mutex<Vec<(Secret, Arc<Kerberos>)>> = Mutex::new(Vec::new());
    REGISTRY.lock()
}

impl Kerberos {
    /// Registers the settings, and returns the user and password that refer to them.
    ///
    /// # Errors
    /// When the system's random number generator fails.
    pub fn into_reference(self) -> Result<(String, Secret)> {
        let user = self.login.principal.clone().unwrap_or_else(|| "the default principal".to_owned());
        let mut registry = registry();
        if let Some((token, _)) = registry.iter().find(|(_, registered)| **registered == self) {
            return Ok((user, token.clone()));
        }

        let mut bytes = [0; 32];
        SystemRandom::new()
            .fill(&mut bytes)
            .map_err(|_| ConfigError::Refused("the system random number generator failed".to_owned()))?;
        let token = Secret(hex::encode(bytes));
        registry.push((token.clone(), Arc::new(self)));
        Ok((user, token))
    }

    /// The settings that a password refers to; `None` for an ordinary password.
    pub fn resolve(password: &Secret) -> Option<Arc<Self>> {
        let registry = registry();
        let found = registry.iter().find(|(token, _)| equal(token.0.as_bytes(), password.0.as_bytes()));
        found.map(|(_, kerberos)| kerberos.clone())
    }

    /// Returns the first Kerberos settings that a password in `users` refers to.
    pub fn find(users: &BTreeMap<String, Secret>) -> Option<Arc<Self>> {
        users.values().find_map(Self::resolve)
    }

    /// Starts an exchange with the server on `host`, and returns it with the first token. This may block on the
    /// KDC.
    ///
    /// # Errors
    /// When the login fails, or the KDC issues no ticket for the server.
    pub fn start_client(&self, host: &str) -> streamkeeper_kerberos::Result<(Client, Vec<u8>)> {
        let pattern = match &self.role {
            Role::Client { server_principal } => server_principal,
            Role::Server { .. } | Role::QuorumServer { .. } => "zookeeper/_HOST",
        };
        if let Some((service, HOST_PLACEHOLDER)) = pattern.split_once('/') {
            return Client::start(&self.login, Target::HostBased { service, host });
        }
        let principal = pattern.replace(HOST_PLACEHOLDER, &host.to_ascii_lowercase());
        Client::start(&self.login, Target::Principal(&principal))
    }

    /// The `sasl` identity of a client that has authenticated to `service`, or `None` if it may not connect.
    ///
    /// As in Apache ZooKeeper, only principals of the server's own realm are shortened, and a quorum peer's
    /// principal must name a member's host. A peer may also have the server's own principal.
    pub fn identity(&self, client: &str, service: &str) -> Option<String> {
        let realm = Principal::parse(service).map(|service| service.realm);
        let local = Principal::parse(client).filter(|client| Some(client.realm) == realm);
        match (&self.role, local) {
            (Role::Server { removes_host, removes_realm }, Some(principal)) => {
                let mut identity = principal.name.to_owned();
                if let Some(host) = principal.instance
                    && !removes_host
                {
                    identity = format!("{identity}/{host}");
                }
                if !removes_realm {
                    identity = format!("{identity}@{}", principal.realm);
                }
                Some(identity)
            }
            (Role::Server { .. }, None) => Some(client.to_owned()),
            (Role::QuorumServer { hosts }, Some(Principal { instance, .. })) => {
                let is_member = instance
                    .is_some_and(|peer_host| hosts.iter().any(|host| host.eq_ignore_ascii_case(peer_host)));
                (is_member || client == service).then(|| client.to_owned())
            }
            (Role::QuorumServer { .. }, None) | (Role::Client { .. }, _) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_role(role: Role) -> Kerberos {
        Kerberos { login: Login::default(), role }
    }

    #[test]
    fn only_principals_in_the_server_realm_are_shortened() {
        for (removes_host, removes_realm, expected) in
            [(false, false, "a/h@R"), (true, false, "a@R"), (false, true, "a/h"), (true, true, "a")]
        {
            let server = with_role(Role::Server { removes_host, removes_realm });
            assert_eq!(server.identity("a/h@R", "zookeeper/z@R").unwrap(), expected);
            assert_eq!(server.identity("a/h@OTHER", "zookeeper/z@R").unwrap(), "a/h@OTHER");
        }
    }

    #[test]
    fn quorum_peer_principal_must_name_a_member_host() {
        let server = with_role(Role::QuorumServer { hosts: vec!["Zk1".into()] });
        for (client, is_accepted) in [
            ("learner/zk1@R", true),
            ("q/shared@R", true),
            ("q/other@R", false),
            ("ann@R", false),
            ("q/zk1@S", false),
        ] {
            assert_eq!(server.identity(client, "q/shared@R").is_some(), is_accepted, "{client}");
        }
    }

    #[test]
    fn registered_settings_are_found_by_token_but_not_by_user_name() {
        let kerberos = with_role(Role::Client { server_principal: "zookeeper/_HOST".into() });
        let (user, token) = kerberos.clone().into_reference().unwrap();
        assert_eq!(kerberos.clone().into_reference().unwrap().1, token);
        assert_eq!(Kerberos::resolve(&token).as_deref(), Some(&kerberos));
        assert_eq!(Kerberos::resolve(&Secret(user)), None);
    }
}
