//! ZooKeeper client settings, under Apache ZooKeeper's names: `zookeeper.client.secure`, `zookeeper.ssl.…`,
//! and the JAAS file with the client's credentials.

use std::path::Path;

use streamkeeper_kerberos::settings::Settings as KerberosSettings;
use streamkeeper_net::certificates::HostCheck;
use streamkeeper_tls::{Secret, Settings as TlsSettings};

use super::security::{JaasConfig, tls};
use super::settings::{Origin, Setting, Settings};
use super::{ConfigError, Result, read_file};
use crate::kerberos::{Kerberos, Role};

/// The default JAAS section for clients.
const DEFAULT_JAAS_SECTION: &str = "Client";

/// A client's TLS settings and SASL credentials.
#[derive(Debug, Clone, Default)]
pub struct ClientSettings {
    /// The TLS settings. They also apply to HTTPS requests to an AdminServer.
    pub tls: TlsSettings,
    /// Whether sessions are encrypted (`zookeeper.client.secure`).
    pub secure: bool,
    /// The user name and password for SASL DIGEST-MD5, or an opaque reference to a Kerberos login.
    pub login: Option<(String, Secret)>,
}

impl ClientSettings {
    /// Reads the settings from `before`, `file` and `after`. Later values override earlier ones. Keys that do
    /// not apply to clients are ignored.
    ///
    /// # Errors
    /// When a value is invalid, or a file cannot be read.
    pub fn read<'a>(
        before: impl IntoIterator<Item = (&'a str, &'a str)>,
        file: Option<&Path>,
        after: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Result<ClientSettings> {
        let mut settings = Settings::default();
        let add = |settings: &mut Settings, (key, value): (&str, &str)| {
            let key = key.to_owned();
            let value = value.trim().to_owned();
            settings.add(Setting { key, value, origin: Origin::Option });
        };

        before.into_iter().for_each(|pair| add(&mut settings, pair));
        if let Some(file) = file {
            settings.add_file(file, &read_file("the client configuration", file)?)?;
        }
        after.into_iter().for_each(|pair| add(&mut settings, pair));
        parse_client_settings(&mut settings)
    }
}

fn parse_client_settings(settings: &mut Settings) -> Result<ClientSettings> {
    if let Some(setting) =
        settings.take("ssl.context.supplier.class").filter(|setting| !setting.value.is_empty())
    {
        return Err(setting.wrong(
            "a Java class, which cannot be loaded here",
            "key stores configured with zookeeper.ssl.keyStore.location",
        ));
    }
    let host = if settings.flag_or("ssl.hostnameVerification", true)? {
        HostCheck::Always
    } else {
        HostCheck::Never
    };
    let protocol = settings.text("ssl.protocol");
    let stores = tls(settings, "ssl.")?;
    let mut tls = TlsSettings { host, fixed: !settings.flag_or("client.certReload", true)?, ..stores };
    if let Some(protocol) = protocol.filter(|name| tls.protocols.is_empty() && name != "TLS") {
        tls.protocols.push(protocol);
    }
    Ok(ClientSettings {
        tls,
        secure: settings.flag_or("client.secure", false)?,
        login: read_credentials(settings)?,
    })
}

/// Reads the credentials from the JAAS file's client section, or else from Flink's Kerberos keys.
fn read_credentials(settings: &mut Settings) -> Result<Option<(String, Secret)>> {
    // Accept the keys of Apache's client, and Flink's equivalents.
    let is_enabled = settings.flag_or("sasl.client", true)? && !settings.flag_or("sasl.disable", false)?;
    let configured_section =
        settings.text("sasl.clientconfig").or_else(|| settings.text("sasl.login-context-name"));
    let jaas = JaasConfig::take(settings)?;
    if !is_enabled {
        return Ok(None);
    }

    let section = configured_section.as_deref().unwrap_or(DEFAULT_JAAS_SECTION);
    let flink_keys = KerberosSettings::new(settings.iter().map(|setting| (&*setting.key, &*setting.value)));
    let from_flink =
        flink_keys.context_login(section).map_err(|error| ConfigError::Refused(error.to_string()))?;
    let is_required = configured_section.is_some() && from_flink.is_none();
    let kerberos = match jaas.filter(|jaas| jaas.has(section) || is_required) {
        None => from_flink,
        Some(jaas) => match jaas.kerberos(section)? {
            Some(login) => Some(login),
            None => {
                let found = jaas.digest(section)?.login();
                return found.map(Some).ok_or_else(|| jaas.wrong(section, "has no username and password"));
            }
        },
    };

    let role = Role::Client { server_principal: server_principal(settings) };
    kerberos.map(|login| Kerberos { login, role }.into_reference()).transpose()
}

/// The servers' Kerberos principal, in which `_HOST` stands for the host name.
fn server_principal(settings: &mut Settings) -> String {
    if let Some(principal) = settings.text("server.principal") {
        return principal;
    }
    let service = settings.text("sasl.client.username").or_else(|| settings.text("sasl.service-name"));
    let realm = settings.text("server.realm").map(|realm| format!("@{realm}")).unwrap_or_default();
    format!("{}/_HOST{realm}", service.as_deref().unwrap_or("zookeeper"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Result<ClientSettings> {
        ClientSettings::read(pairs.iter().copied(), None, [])
    }

    #[test]
    fn apache_client_keys_are_read() {
        let settings = read(&[
            ("zookeeper.client.secure", "TRUE"),
            ("zookeeper.ssl.keyStore.location", "/k.jks"),
            ("zookeeper.ssl.keyStore.password", "pw"),
            ("zookeeper.ssl.trustStore.location", "/t.p12"),
            ("zookeeper.ssl.trustStore.type", "pkcs12"),
            ("zookeeper.ssl.hostnameVerification", "false"),
            ("zookeeper.ssl.protocol", "TLSv1.2"),
            ("parallelism.default", "4"),
        ])
        .unwrap();
        assert!(settings.secure && settings.login.is_none());
        assert_eq!((settings.tls.host, settings.tls.protocols), (HostCheck::Never, vec!["TLSv1.2".into()]));
        assert_eq!(settings.tls.key_store.unwrap().password.unwrap().0, "pw");
        assert!(!read(&[]).unwrap().secure);
        for wrong in [
            ("zookeeper.client.secure", "yes"),
            ("zookeeper.ssl.keyStore.type", "BCFKS"),
            ("zookeeper.ssl.ocsp", "true"),
            ("zookeeper.ssl.context.supplier.class", "a.B"),
        ] {
            let error = read(&[wrong]).unwrap_err().to_string();
            assert!(error.contains(wrong.0) && error.contains("allowed"), "{error}");
        }
    }

    #[test]
    fn flink_keytab_is_used_only_for_a_listed_context() {
        let keytab = [("security.kerberos.login.keytab", "/k"), ("security.kerberos.login.principal", "a@R")];
        let login = |extra: &[(&str, &str)]| read(&[&keytab, extra].concat()).unwrap().login;
        let listed = ("security.kerberos.login.contexts", "Client,KafkaClient");
        assert_eq!(login(&[]), None);
        assert_eq!(login(&[listed, ("zookeeper.sasl.disable", "true")]), None);

        let (user, reference) = login(&[listed, ("zookeeper.sasl.service-name", "zk")]).unwrap();
        let role = Role::Client { server_principal: "zk/_HOST".into() };
        assert_eq!((&*user, &Kerberos::resolve(&reference).unwrap().role), ("a@R", &role));
    }

    #[test]
    fn later_settings_override_earlier_ones() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "zookeeper.client.secure=true\nzookeeper.ssl.protocol=TLSv1.3\n").unwrap();
        let with = |before, after| ClientSettings::read([before], Some(file.path()), [after]).unwrap();
        let settings = with(("zookeeper.client.secure", "false"), ("zookeeper.ssl.protocol", "TLS"));
        assert!(settings.secure && settings.tls.protocols.is_empty());
    }

    #[test]
    fn credentials_are_read_from_the_jaas_file() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let module = "org.apache.zookeeper.server.auth.DigestLoginModule required";
        let login = |text: String, extra: &[(&str, &str)]| {
            std::fs::write(&file, text).unwrap();
            let jaas = ("java.security.auth.login.config", file.path().to_str().unwrap());
            read(&[&[jaas], extra].concat()).map(|settings| settings.login)
        };

        let both = format!(
            "Server {{ {module} user_a=\"x\"; }};\nClient {{ {module} username=\"a\" password=\"x\"; }};"
        );
        assert_eq!(login(both.clone(), &[]).unwrap(), Some(("a".into(), Secret("x".into()))));
        assert_eq!(login(both.clone(), &[("zookeeper.sasl.client", "false")]).unwrap(), None);
        assert_eq!(login(format!("Server {{ {module} user_a=\"x\"; }};"), &[]).unwrap(), None);

        let other = login(both, &[("zookeeper.sasl.clientconfig", "Other")]).unwrap_err().to_string();
        assert!(other.contains("`Other` is missing"), "{other}");
        assert!(login(format!("Client {{ {module} username=\"a\"; }};"), &[]).is_err());
    }
}
