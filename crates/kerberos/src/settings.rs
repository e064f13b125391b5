//! Flink's Kerberos configuration keys, and the logins that they define for this process.
//!
//! As in Flink, HDFS always uses the configured keytab or the ticket cache. ZooKeeper and Kafka use their
//! section of the JAAS file. Without one, they use the keytab or ticket cache if
//! `security.kerberos.login.contexts` lists the section's name.
//!
//! Invariant: the settings are local to the process, and are never part of a job.

use std::collections::BTreeMap;

use parking_lot::RwLock;

use crate::jaas::{self, Module};
use crate::{Error, ErrorKind, Login, Result};

/// The key of the keytab's path, and its deprecated alias.
pub const KEYTAB: [&str; 2] = ["security.kerberos.login.keytab", "security.keytab"];
/// The key of the keytab's principal, and its deprecated alias.
pub const PRINCIPAL: [&str; 2] = ["security.kerberos.login.principal", "security.principal"];
/// The key that allows the user's ticket cache in place of a keytab.
pub const USE_TICKET_CACHE: &str = "security.kerberos.login.use-ticket-cache";
/// The key that lists the JAAS sections that use the process's keytab or ticket cache.
pub const CONTEXTS: &str = "security.kerberos.login.contexts";
/// Flink's and Java's key of the path of `krb5.conf`.
pub const KRB5_CONF: [&str; 2] = ["security.kerberos.krb5-conf.path", "java.security.krb5.conf"];
/// Java's key of the path of the JAAS file.
pub(crate) const JAAS_FILE: &str = "java.security.auth.login.config";

/// Whether a key configures the Kerberos credentials of a process.
pub fn is_setting(key: &str) -> bool {
    [KEYTAB, PRINCIPAL, KRB5_CONF, [USE_TICKET_CACHE, CONTEXTS]].as_flattened().contains(&key)
}

/// The Kerberos entries of a configuration.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Settings(BTreeMap<String, String>);

static CURRENT: RwLock<Settings> = RwLock::new(Settings(BTreeMap::new()));

impl Settings {
    /// Selects the Kerberos keys from a configuration.
    pub fn new<'a>(entries: impl IntoIterator<Item = (&'a str, &'a str)>) -> Self {
        let selected = entries.into_iter().filter(|(key, _)| is_setting(key) || *key == JAAS_FILE);
        Self(selected.map(|(key, value)| (key.to_owned(), value.trim().to_owned())).collect())
    }

    /// The settings of this process.
    pub fn current() -> Self {
        CURRENT.read().clone()
    }

    /// Makes these the settings of this process.
    pub fn install(self) {
        *CURRENT.write() = self;
    }

    fn get(&self, keys: &[&str]) -> Option<&str> {
        keys.iter().filter_map(|key| self.0.get(*key)).map(String::as_str).find(|value| !value.is_empty())
    }

    /// The configured path of `krb5.conf`.
    pub fn krb5_conf(&self) -> Option<&str> {
        self.get(&KRB5_CONF)
    }

    /// The configured keytab, or else the ticket cache unless that is disabled.
    ///
    /// # Errors
    /// When a keytab is configured without its principal.
    pub fn login(&self) -> Result<Option<Login>> {
        match (self.get(&KEYTAB), self.get(&PRINCIPAL)) {
            (Some(keytab), Some(principal)) => Ok(Some(Login {
                principal: Some(principal.to_owned()),
                keytab: Some(keytab.to_owned()),
                ticket_cache: None,
            })),
            (Some(_), None) => Err(configuration_error(format!(
                "Kerberos login configuration is invalid: {} requires {}",
                KEYTAB[0], PRINCIPAL[0]
            ))),
            (None, _) => {
                let is_disabled =
                    self.get(&[USE_TICKET_CACHE]).is_some_and(|v| v.eq_ignore_ascii_case("false"));
                Ok((!is_disabled).then(Login::default))
            }
        }
    }

    /// Returns [`Self::login`] if `security.kerberos.login.contexts` lists this JAAS section.
    ///
    /// # Errors
    /// As [`Self::login`].
    pub fn context_login(&self, section: &str) -> Result<Option<Login>> {
        let contexts = self.get(&[CONTEXTS]).unwrap_or_default();
        let mut names = contexts.split([',', ';', '[', ']', ' ', '"', '\'']);
        if names.any(|name| name == section) { self.login() } else { Ok(None) }
    }

    /// Reads the login modules of a JAAS file section. Returns none if the file or section is not configured.
    ///
    /// # Errors
    /// When the file is unreadable or invalid.
    pub fn jaas_section(&self, section: &str) -> Result<Vec<Module>> {
        let Some(path) = self.get(&[JAAS_FILE]) else { return Ok(Vec::new()) };
        let text = std::fs::read_to_string(path).map_err(|error| {
            configuration_error(format!("cannot read the JAAS configuration {path}: {error}"))
        })?;
        let mut sections = jaas::parse(&text)
            .map_err(|error| configuration_error(format!("{path}:{}: {}", error.line, error.text)))?;
        Ok(sections.remove(section).unwrap_or_default())
    }
}

fn configuration_error(message: String) -> Error {
    Error::new(ErrorKind::Configuration, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_contexts_get_the_credentials() {
        let keytab = [("security.keytab", "/k"), (PRINCIPAL[0], "a@R")];
        for contexts in ["Client,KafkaClient", "KafkaClient, Other", "[Client, KafkaClient]"] {
            let settings = Settings::new(keytab.into_iter().chain([(CONTEXTS, contexts)]));
            assert_eq!(settings.context_login("KafkaClient").unwrap().unwrap().keytab.unwrap(), "/k");
            assert_eq!(settings.context_login("Kafka"), Ok(None));
        }
        assert_eq!(Settings::new(keytab).context_login("Client"), Ok(None));
    }

    #[test]
    fn ticket_cache_is_used_without_a_keytab() {
        assert_eq!(Settings::default().login(), Ok(Some(Login::default())));
        assert_eq!(Settings::new([(USE_TICKET_CACHE, "false")]).login(), Ok(None));
        assert!(Settings::new([(KEYTAB[0], "/k")]).login().unwrap_err().to_string().contains(PRINCIPAL[0]));
    }
}
