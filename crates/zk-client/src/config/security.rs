//! Security settings that clients and servers share: the JAAS configuration, key stores and trust stores.

use std::collections::BTreeMap;
use std::path::PathBuf;

use streamkeeper_tls::{ClientAuth, Settings as TlsSettings, Store, StoreKind};

use super::settings::{Setting, Settings};
use super::{ConfigError, Result, Secret, jaas, read_file};

/// A JAAS configuration: the file that `java.security.auth.login.config` names, or the text of `sasl.jaas.config`.
pub struct JaasConfig {
    /// The setting that names or contains the configuration.
    pub setting: Setting,
    /// The file, for messages.
    pub path: PathBuf,
    sections: BTreeMap<String, Vec<jaas::Module>>,
    /// The modules of a text without sections, which stand for any.
    only: Option<Vec<jaas::Module>>,
}

/// The modules of a section that are for DIGEST-MD5.
pub struct DigestModules(Vec<jaas::Module>);

impl DigestModules {
    /// Who may prove to be whom.
    pub fn users(&self) -> BTreeMap<String, Secret> {
        jaas::users(&self.0)
    }

    /// Whom to prove to be.
    pub fn login(&self) -> Option<(String, Secret)> {
        let options = &self.0.first()?.options;
        Some((options.get("username")?.clone(), Secret(options.get("password")?.clone())))
    }
}

impl JaasConfig {
    /// `None`: there is none.
    pub fn take(s: &mut Settings) -> Result<Option<JaasConfig>> {
        let Some(setting) = s.take("java.security.auth.login.config").or_else(|| s.take("sasl.jaas.config"))
        else {
            return Ok(None);
        };
        let inline = setting.value.contains(';');
        let path = PathBuf::from(if inline { "sasl.jaas.config" } else { &setting.value });
        let text = match inline {
            true => setting.value.clone(),
            false => String::from_utf8_lossy(&read_file("the JAAS configuration", &path)?).into_owned(),
        };
        let wrong = |problem: jaas::JaasSyntaxError| ConfigError::Jaas {
            path: path.clone(),
            line: problem.line,
            problem: problem.text,
        };
        let (mut sections, mut only) = (BTreeMap::new(), None);
        match inline && !text.contains('{') {
            true => only = Some(vec![jaas::parse_module(&text).map_err(wrong)?]),
            false => sections = jaas::parse(&text).map_err(wrong)?,
        }
        Ok(Some(JaasConfig { setting, path, sections, only }))
    }

    /// Whether there is such a section.
    pub fn has(&self, section: &str) -> bool {
        self.modules(section).is_some()
    }

    /// The login modules of a section.
    pub fn modules(&self, section: &str) -> Option<&Vec<jaas::Module>> {
        self.only.as_ref().or_else(|| self.sections.get(section))
    }

    /// What is wrong with a section.
    pub fn wrong(&self, section: &str, problem: &str) -> ConfigError {
        ConfigError::Refused(format!("{}: section `{section}` {problem}", self.path.display()))
    }

    /// A section that must be there, and for DIGEST-MD5.
    pub fn digest(&self, section: &str) -> Result<DigestModules> {
        let modules = self.modules(section).ok_or_else(|| self.wrong(section, "is missing"))?;
        let digest: Vec<jaas::Module> =
            modules.iter().filter(|module| module.class.ends_with("DigestLoginModule")).cloned().collect();
        match digest.is_empty() {
            true => Err(self.wrong(
                section,
                "has no org.apache.zookeeper.server.auth.DigestLoginModule: DIGEST-MD5 is the only \
                 supported SASL mechanism",
            )),
            false => Ok(DigestModules(digest)),
        }
    }
}

/// Keys and certificates. `prefix`: how their keys begin.
pub fn tls(s: &mut Settings, prefix: &str) -> Result<TlsSettings> {
    for key in ["ocsp", "clientHostnameVerification"] {
        if let Some(setting) = s.take(&format!("{prefix}{key}"))
            && setting.flag()?
        {
            return Err(setting.wrong("this server cannot perform this check on peer certificates", "false"));
        }
    }
    let lists = s.path(&format!("{prefix}crl.location"));
    let revoked = match s.take(&format!("{prefix}crl")) {
        None => lists,
        Some(setting) => match (setting.flag()?, lists) {
            (false, _) => None,
            (true, None) => {
                let need = format!(
                    "this server does not download certificate revocation lists: set \
                     {prefix}crl.location to a file"
                );
                return Err(setting.wrong(&need, "false"));
            }
            (true, lists) => lists,
        },
    };
    Ok(TlsSettings {
        key_store: store(s, &format!("{prefix}keyStore"))?,
        trust_store: store(s, &format!("{prefix}trustStore"))?,
        revoked,
        cipher_suites: s.list(&format!("{prefix}ciphersuites")).unwrap_or_default(),
        protocols: s.list(&format!("{prefix}enabledProtocols")).unwrap_or_default(),
        client_auth: client_auth(s, prefix)?,
        ..TlsSettings::default()
    })
}

fn client_auth(s: &mut Settings, prefix: &str) -> Result<ClientAuth> {
    let Some(setting) = s.take(&format!("{prefix}clientAuth")) else { return Ok(ClientAuth::Need) };
    match setting.value.to_ascii_lowercase().as_str() {
        "" | "need" => Ok(ClientAuth::Need),
        "want" => Ok(ClientAuth::Want),
        "none" => Ok(ClientAuth::None),
        _ => Err(setting.wrong("invalid value", "need, want, none")),
    }
}

fn store(s: &mut Settings, prefix: &str) -> Result<Option<Store>> {
    let kind = match s.take(&format!("{prefix}.type")) {
        None => None,
        Some(setting) => match setting.value.to_ascii_uppercase().as_str() {
            "" => None,
            "PEM" => Some(StoreKind::Pem),
            "JKS" => Some(StoreKind::Jks),
            "PKCS12" => Some(StoreKind::Pkcs12),
            _ => return Err(setting.wrong("unsupported format", "PEM, JKS, PKCS12")),
        },
    };
    let password = s.text(&format!("{prefix}.password")).map(Secret);
    let password_path = s.path(&format!("{prefix}.passwordPath"));
    let location = s.path(&format!("{prefix}.location"));
    Ok(location.map(|location| Store { location, kind, password, password_path, ..Store::default() }))
}
