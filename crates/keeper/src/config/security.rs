//! Reads the security configuration: authorization, authentication, keys and certificates.

use std::collections::BTreeMap;

use streamkeeper_diagnostics::OptIn;
use streamkeeper_diagnostics::WarningKind::{Chosen, NoEffect};
use streamkeeper_tls::{Secret, Settings as TlsSettings};
pub(super) use streamkeeper_zk_client::config::security::JaasConfig;
use streamkeeper_zk_client::config::{ConfigError, Result, jaas};
use streamkeeper_zk_client::kerberos::{Kerberos, Role};

use super::settings::Settings;
use crate::authentication::DigestAlgorithm;

/// The authorization and authentication settings.
#[derive(Debug, Clone)]
pub struct Security {
    /// Disables all ACL checks (`skipACL`).
    pub skip_acl: bool,
    /// The super user's `super:<hash>` (`DigestAuthenticationProvider.superDigest`).
    pub super_digest: Option<String>,
    /// Whether the `digest` scheme is enabled (`DigestAuthenticationProvider.enabled`).
    pub digest: bool,
    /// How passwords are hashed (`DigestAuthenticationProvider.digestAlg`).
    pub digest_algorithm: DigestAlgorithm,
    /// The certificate subject of the super user (`X509AuthenticationProvider.superUser`).
    pub x509_super_user: Option<String>,
    /// Whether ACLs may use the `x509` scheme. TLS or `authProvider.x509` enables it.
    pub x509: bool,
    /// Whether ACLs may use the `sasl` scheme. SASL users or `authProvider.…=…SASLAuthenticationProvider`
    /// enable it.
    pub sasl_acls: bool,
    /// The SASL users, or `None` if SASL is disabled.
    pub sasl_users: Option<BTreeMap<String, Secret>>,
    /// The SASL users that bypass all ACLs (`superUser`, `superUser.…`).
    pub sasl_super_users: Vec<String>,
    /// A SASL user whose permissions are granted to every SASL user (`letAnySaslUserDoX`).
    pub any_sasl_user: Option<String>,
    /// Whether a client stays connected, unauthenticated, after SASL fails (`allowSaslFailedClients`).
    pub allow_sasl_failed_clients: bool,
    /// A client must authenticate with one of these schemes. The list is empty if authentication is optional.
    /// It comes from `enforce.auth.schemes` if `enforce.auth.enabled` is set, and
    /// `sessionRequireClientSASLAuth` sets it to `sasl`.
    pub enforced_schemes: Vec<String>,
    /// The only `digest` identities that may send requests. No key sets it, and empty admits all clients.
    pub admitted_digests: Vec<String>,
    /// The names that the `ensemble` scheme accepts (`ensembleAuthName`).
    pub ensemble_names: Option<Vec<String>>,
}

impl Security {
    /// Consumes the security settings. `secure` is whether clients can use TLS. With `quorum_sasl`, the JAAS
    /// configuration `login` need not have a section for clients.
    pub(super) fn take(
        s: &mut Settings,
        secure: bool,
        login: Option<&JaasConfig>,
        quorum_sasl: bool,
    ) -> Result<Security> {
        let mut x509 = secure;
        let mut sasl_acls = false;
        let mut has_ensemble_provider = false;
        for (name, setting) in s.take_all("authProvider.") {
            match setting.value.rsplit('.').next().unwrap_or_default() {
                "SASLAuthenticationProvider" => sasl_acls = true,
                "X509AuthenticationProvider" => x509 = true,
                "EnsembleAuthenticationProvider" => has_ensemble_provider = true,
                "DigestAuthenticationProvider" | "IPAuthenticationProvider" => {}
                _ => s.warn(
                    NoEffect,
                    &setting,
                    format!("the provider `{name}` is a Java class, which this server cannot load"),
                ),
            }
        }

        let sasl_users = sasl_users(s, login, quorum_sasl)?;
        sasl_acls |= sasl_users.is_some();
        let ensemble_names = s.list("ensembleAuthName");
        let digest = s.flag("DigestAuthenticationProvider.enabled")?;
        let available = |scheme: &str| match scheme {
            "digest" => digest,
            "x509" => x509,
            "sasl" => sasl_acls,
            "ip" => true,
            _ => false,
        };

        let mut super_users: Vec<String> =
            s.take_all("superUser.").into_iter().map(|(_, user)| user.value).collect();
        super_users.extend(s.text("superUser"));
        super_users.retain(|user| !user.is_empty());

        Ok(Security {
            skip_acl: skip_acl(s),
            super_digest: s.text("DigestAuthenticationProvider.superDigest"),
            digest,
            digest_algorithm: digest_algorithm(s)?,
            x509_super_user: s.text("X509AuthenticationProvider.superUser"),
            x509,
            sasl_acls,
            sasl_users,
            sasl_super_users: super_users,
            any_sasl_user: s.text("letAnySaslUserDoX"),
            allow_sasl_failed_clients: s.flag("allowSaslFailedClients")?,
            enforced_schemes: enforced_schemes(s, available)?,
            admitted_digests: Vec::new(),
            ensemble_names: ensemble_names.or_else(|| has_ensemble_provider.then(Vec::new)),
        })
    }
}

/// Reads `skipACL`. Only `yes` disables the checks, as in Apache.
fn skip_acl(s: &mut Settings) -> bool {
    let Some(setting) = s.take("skipACL") else { return false };
    match setting.value.as_str() {
        "yes" => {
            s.warn(
                Chosen(OptIn::SkipAcl),
                &setting,
                "ACL checks are disabled: every client has all permissions",
            );
            true
        }
        "no" => false,
        _ => {
            s.warn(NoEffect, &setting, "only `yes` disables ACL checks; they remain enabled");
            false
        }
    }
}

fn digest_algorithm(s: &mut Settings) -> Result<DigestAlgorithm> {
    let Some(setting) = s.take("DigestAuthenticationProvider.digestAlg") else {
        return Ok(DigestAlgorithm::default());
    };
    DigestAlgorithm::from_java_name(&setting.value)
        .ok_or_else(|| setting.wrong("unsupported algorithm", DigestAlgorithm::NAMES))
}

fn enforced_schemes(s: &mut Settings, available: impl Fn(&str) -> bool) -> Result<Vec<String>> {
    let requires_sasl = s.flag("sessionRequireClientSASLAuth")?;
    let is_enforced = s.flag("enforce.auth.enabled")?;
    let setting = s.take("enforce.auth.schemes");
    let schemes: Vec<String> = match (requires_sasl, &setting) {
        (true, _) => vec!["sasl".to_owned()],
        (false, _) if !is_enforced => return Ok(Vec::new()),
        (false, None) => {
            return Err(ConfigError::Missing {
                key: "enforce.auth.schemes",
                need: "enforce.auth.enabled=true requires the schemes with which clients must \
                 authenticate, such as sasl,digest",
            });
        }
        (false, Some(setting)) => setting
            .value
            .split(',')
            .map(|scheme| scheme.trim().to_owned())
            .filter(|s| !s.is_empty())
            .collect(),
    };

    let names =
        "whichever of ip, digest, x509 (with TLS) and sasl (with users or authProvider.1) are enabled";
    match schemes.iter().find(|scheme| !available(scheme)) {
        None if !schemes.is_empty() => Ok(schemes),
        missing => Err(match setting {
            Some(setting) if !requires_sasl => setting.wrong("the scheme is not available", names),
            _ => ConfigError::Refused(format!(
                "sessionRequireClientSASLAuth=true, but the scheme {} is not available: define SASL \
                 users in a JAAS file, and set java.security.auth.login.config to its path",
                missing.map_or("sasl", |scheme| scheme)
            )),
        }),
    }
}

fn sasl_users(
    s: &mut Settings,
    login: Option<&JaasConfig>,
    quorum_sasl: bool,
) -> Result<Option<BTreeMap<String, Secret>>> {
    let section = s.take("sasl.serverconfig");
    let name = section.as_ref().map_or("Server", |section| section.value.as_str());
    let super_password = s.text("SASLAuthenticationProvider.superPassword");
    let role = Role::Server {
        removes_host: s.flag("kerberos.removeHostFromPrincipal")?,
        removes_realm: s.flag("kerberos.removeRealmFromPrincipal")?,
    };
    // Consume this key without using it: the CLI applies it through an environment variable.
    s.take("java.security.krb5.conf");

    let Some(login) = login else { return Ok(None) };
    let setting = &login.setting;
    let Some(modules) = login.modules(name) else {
        if let Some(section) = section {
            let problem = format!("there is no such section in {}", login.path.display());
            return Err(section.wrong(&problem, "the name of a section"));
        }
        if !quorum_sasl {
            s.warn(NoEffect, setting, format!("it has no section `{name}`; SASL is disabled"));
        }
        return Ok(None);
    };

    let is_supported = |module: &streamkeeper_kerberos::jaas::Module| {
        module.class.ends_with("DigestLoginModule") || module.is_kerberos()
    };
    if let Some(module) = modules.iter().find(|module| !is_supported(module)) {
        s.warn(
            NoEffect,
            setting,
            format!("{} is not supported; use DigestLoginModule or Krb5LoginModule", module.class),
        );
        if modules.len() == 1 {
            return Ok(None);
        }
    }

    let mut users = jaas::users(modules);
    if let (Some(password), Some(user)) = (super_password, users.get_mut("super")) {
        *user = Secret(password);
    }

    if let Some(reference) = kerberos_service(login, name, role)? {
        if let Some(rules) = s.take("security.auth_to_local").filter(|rules| rules.value != "DEFAULT") {
            let problem = "rules are not supported; shorten principals with kerberos.removeHostFromPrincipal \
                           and kerberos.removeRealmFromPrincipal";
            return Err(rules.wrong(problem, "DEFAULT"));
        }
        users.extend([reference]);
    }
    Ok(Some(users))
}

/// Verifies the keytab of a section's Kerberos module. Returns a user-list entry whose password field is an
/// opaque reference to the Kerberos settings, or `None` if the section has no Kerberos module.
pub(super) fn kerberos_service(
    jaas: &JaasConfig,
    section: &str,
    role: Role,
) -> Result<Option<(String, Secret)>> {
    let Some(login) = jaas.kerberos(section)? else { return Ok(None) };
    login.verify_service().map_err(|error| jaas.wrong(section, &format!("cannot be used: {error}")))?;
    Kerberos { login, role }.into_reference().map(Some)
}

/// Reads the TLS settings whose keys start with `prefix`. `reload_key` names the flag that enables reloading
/// of changed files.
pub(super) fn tls(s: &mut Settings, prefix: &str, reload_key: &str) -> Result<TlsSettings> {
    let tls = streamkeeper_zk_client::config::security::tls(s, prefix)?;
    Ok(TlsSettings { fixed: !s.flag(reload_key)?, ..tls })
}
