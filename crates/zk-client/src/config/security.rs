//! Security settings that clients and servers share: the JAAS configuration, key stores and trust stores.

use std::collections::BTreeMap;
use std::path::PathBuf;

use streamkeeper_kerberos::Login as KerberosLogin;
use streamkeeper_tls::{ClientAuth, Secret, Settings as TlsSettings, Store, StoreKind};

use super::settings::{Setting, Settings};
use super::{ConfigError, Result, jaas};

/// A JAAS configuration: the file that `java.security.auth.login.config` names, or the text of
/// `sasl.jaas.config`.
pub struct JaasConfig {
    /// The setting that names or contains the configuration.
    pub setting: Setting,
    /// The file, for messages.
    pub path: PathBuf,
    sections: BTreeMap<String, Vec<streamkeeper_kerberos::jaas::Module>>,
    /// The modules of a configuration without sections. They apply to every section name.
    sectionless_modules: Option<Vec<streamkeeper_kerberos::jaas::Module>>,
}

/// The DIGEST-MD5 login modules of a JAAS section.
pub struct DigestModules(Vec<streamkeeper_kerberos::jaas::Module>);

impl DigestModules {
    /// The users that may authenticate, with their passwords.
    pub fn users(&self) -> BTreeMap<String, Secret> {
        jaas::users(&self.0)
    }

    /// The user name and password to authenticate with.
    pub fn login(&self) -> Option<(String, Secret)> {
        let options = &self.0.first()?.options;
        Some((options.get("username")?.clone(), Secret(options.get("password")?.clone())))
    }
}

impl JaasConfig {
    /// Consumes the JAAS setting and parses the configuration. Returns `None` if it is not set.
    pub fn take(settings: &mut Settings) -> Result<Option<JaasConfig>> {
        let Some(setting) =
            settings.take("java.security.auth.login.config").or_else(|| settings.take("sasl.jaas.config"))
        else {
            return Ok(None);
        };
        let inline = setting.value.contains(';');
        let path = PathBuf::from(if inline { "sasl.jaas.config" } else { &setting.value });
        let text =
            match inline {
                true => setting.value.clone(),
                false => streamkeeper_text::read_file(&path, u64::MAX).map_err(|source| {
                    ConfigError::Read { what: "the JAAS configuration", path: path.clone(), source }
                })?,
            };

        let syntax_error = |problem: streamkeeper_kerberos::jaas::JaasSyntaxError| ConfigError::Jaas {
            path: path.clone(),
            line: problem.line,
            problem: problem.text,
        };
        let mut sections = BTreeMap::new();
        let mut sectionless_modules = None;
        match inline && !text.contains('{') {
            true => {
                sectionless_modules =
                    Some(vec![streamkeeper_kerberos::jaas::parse_module(&text).map_err(syntax_error)?])
            }
            false => sections = streamkeeper_kerberos::jaas::parse(&text).map_err(syntax_error)?,
        }
        Ok(Some(JaasConfig { setting, path, sections, sectionless_modules }))
    }

    /// Whether the configuration has login modules for `section`.
    pub fn has(&self, section: &str) -> bool {
        self.modules(section).is_some()
    }

    /// The login modules of a section.
    pub fn modules(&self, section: &str) -> Option<&Vec<streamkeeper_kerberos::jaas::Module>> {
        self.sectionless_modules.as_ref().or_else(|| self.sections.get(section))
    }

    /// Builds an error about a section.
    pub fn wrong(&self, section: &str, problem: &str) -> ConfigError {
        ConfigError::Refused(format!("{}: section `{section}` {problem}", self.path.display()))
    }

    /// The login of a section's Kerberos module, if it has one.
    pub fn kerberos(&self, section: &str) -> Result<Option<KerberosLogin>> {
        let modules = self.modules(section).map_or(&[][..], Vec::as_slice);
        KerberosLogin::from_modules(modules)
            .map_err(|error| self.wrong(section, &format!("is invalid: {error}")))
    }

    /// The DIGEST-MD5 modules of a section. Fails if the section is missing or has none.
    pub fn digest(&self, section: &str) -> Result<DigestModules> {
        let modules = self.modules(section).ok_or_else(|| self.wrong(section, "is missing"))?;
        let digest: Vec<streamkeeper_kerberos::jaas::Module> =
            modules.iter().filter(|module| module.class.ends_with("DigestLoginModule")).cloned().collect();
        match digest.is_empty() {
            true => Err(self.wrong(
                section,
                "has neither org.apache.zookeeper.server.auth.DigestLoginModule nor \
                 com.sun.security.auth.module.Krb5LoginModule",
            )),
            false => Ok(DigestModules(digest)),
        }
    }
}

/// Reads the TLS settings whose keys start with `prefix`.
pub fn tls(settings: &mut Settings, prefix: &str) -> Result<TlsSettings> {
    for key in ["ocsp", "clientHostnameVerification"] {
        if let Some(setting) = settings.take(&format!("{prefix}{key}"))
            && setting.flag()?
        {
            return Err(setting.wrong("this server cannot perform this check on peer certificates", "false"));
        }
    }
    let crl_path = settings.path(&format!("{prefix}crl.location"));
    let revoked = match settings.take(&format!("{prefix}crl")) {
        None => crl_path,
        Some(setting) => match (setting.flag()?, crl_path) {
            (false, _) => None,
            (true, None) => {
                let problem = format!(
                    "this server does not download certificate revocation lists: set \
                     {prefix}crl.location to a file"
                );
                return Err(setting.wrong(&problem, "false"));
            }
            (true, crl_path) => crl_path,
        },
    };
    Ok(TlsSettings {
        key_store: read_store(settings, &format!("{prefix}keyStore"))?,
        trust_store: read_store(settings, &format!("{prefix}trustStore"))?,
        revoked,
        cipher_suites: settings.list(&format!("{prefix}ciphersuites")).unwrap_or_default(),
        protocols: settings.list(&format!("{prefix}enabledProtocols")).unwrap_or_default(),
        client_auth: client_auth(settings, prefix)?,
        ..TlsSettings::default()
    })
}

fn client_auth(settings: &mut Settings, prefix: &str) -> Result<ClientAuth> {
    let Some(setting) = settings.take(&format!("{prefix}clientAuth")) else { return Ok(ClientAuth::Need) };
    match setting.value.to_ascii_lowercase().as_str() {
        "" | "need" => Ok(ClientAuth::Need),
        "want" => Ok(ClientAuth::Want),
        "none" => Ok(ClientAuth::None),
        _ => Err(setting.wrong("invalid value", "need, want, none")),
    }
}

fn read_store(settings: &mut Settings, prefix: &str) -> Result<Option<Store>> {
    let kind = match settings.take(&format!("{prefix}.type")) {
        None => None,
        Some(setting) => match setting.value.to_ascii_uppercase().as_str() {
            "" => None,
            "PEM" => Some(StoreKind::Pem),
            "JKS" => Some(StoreKind::Jks),
            "PKCS12" => Some(StoreKind::Pkcs12),
            _ => return Err(setting.wrong("unsupported format", "PEM, JKS, PKCS12")),
        },
    };
    let password = settings.text(&format!("{prefix}.password")).map(Secret);
    let password_path = settings.path(&format!("{prefix}.passwordPath"));
    let location = settings.path(&format!("{prefix}.location"));
    Ok(location.map(|location| Store { location, kind, password, password_path, ..Store::default() }))
}
