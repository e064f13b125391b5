//! Configuration of TLS and of REST API authentication.
//!
//! The keys follow Flink: `security.ssl.internal.*` applies between the cluster's processes,
//! `security.ssl.rest.*` to the REST API and its clients, and `security.ssl.*` is the fallback for both.

use std::path::PathBuf;

use streamkeeper_cluster_access::audit::AuditOptions;
use streamkeeper_cluster_access::{AccessSettings, Role, TokenSettings};
use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::config::secret::{Plain, Secret as Reference};
use streamkeeper_dataflow::config::{Config, Kind, Setting, setting};
use streamkeeper_diagnostics::secret_reference::{self, Allowlist, DIRECTORIES_KEY, VARIABLES_KEY};
use streamkeeper_net::certificates::HostCheck;
use streamkeeper_tls::{ClientAuth, Secret, Settings, Store, StoreKind};

use super::ClusterConfig;

const STORE_TYPE: Kind = Kind::OneOf(&["JKS", "PKCS12", "PEM"]);

/// The key that locates a client's credentials: `${env:NAME}` or `${file:PATH}`.
pub const LOGIN: &str = "security.rest.login";

/// The key that locates the secret shared by all hosts of a cluster: `${env:NAME}` or `${file:PATH}`.
pub const HOSTS_SECRET: &str = "security.hosts.secret";

/// The key that lets ports listen beyond loopback without credentials.
pub const TRUSTED_NETWORK: &str = "security.trusted-network";

/// Minimum length of the shared secret. A shorter one could be guessed.
const MIN_SECRET_BYTES: usize = 16;

/// The hosts' shared secret, if one is configured. It is never disclosed: other secrets are derived from it.
///
/// # Errors
/// When it cannot be read, or is too short.
pub fn hosts_secret(config: &Config) -> Result<Option<Plain>> {
    let Some(location) = config.get(HOSTS_SECRET) else { return Ok(None) };
    let fail = |reason: &dyn std::fmt::Display| Error::HostsSecret(reason.to_string());
    let reference = Reference::from_reference(location);
    let reference = reference.ok_or_else(|| fail(&"expected env:NAME or file:PATH"))?;
    let secret = reference.resolve(None).map_err(|error| fail(&error))?;
    let secret = Plain::new(secret.expose().trim());
    match secret.expose().len() < MIN_SECRET_BYTES {
        true => Err(fail(&format!(
            "{location} contains fewer than {MIN_SECRET_BYTES} characters; generate a secret with \
             `openssl rand -hex 32`"
        ))),
        false => Ok(Some(secret)),
    }
}

/// The TLS and authentication settings.
pub const SETTINGS: &[Setting] = &[
    setting("security.ssl.internal.enabled", Kind::Boolean, "false", "TLS between the cluster's processes"),
    setting("security.ssl.internal.cert", Kind::Text, "", "the process's certificate, in PEM"),
    setting("security.ssl.internal.key", Kind::Text, "", "the certificate's private key, in PEM"),
    setting("security.ssl.internal.ca", Kind::Text, "", "trusted CA certificates, in PEM"),
    setting("security.ssl.internal.crl", Kind::Text, "", "certificate revocation lists, in PEM"),
    setting(
        "security.ssl.internal.keystore",
        Kind::Text,
        "",
        "key store with the certificate and key, as in Flink: JKS, PKCS12 or PEM",
    )
    .otherwise("`security.ssl.keystore`"),
    setting("security.ssl.internal.keystore-type", STORE_TYPE, "", "the format of that key store")
        .otherwise("detected from the file"),
    setting("security.ssl.internal.keystore-password", Kind::Text, "", "the password of that key store")
        .otherwise("`security.ssl.keystore-password`"),
    setting("security.ssl.internal.key-password", Kind::Text, "", "the password of the key in it")
        .otherwise("`security.ssl.key-password`"),
    setting(
        "security.ssl.internal.truststore",
        Kind::Text,
        "",
        "trust store with the CA certificates, as in Flink: JKS, PKCS12 or PEM",
    )
    .otherwise("`security.ssl.truststore`"),
    setting("security.ssl.internal.truststore-type", STORE_TYPE, "", "the format of that trust store")
        .otherwise("detected from the file"),
    setting("security.ssl.internal.truststore-password", Kind::Text, "", "the password of that trust store")
        .otherwise("`security.ssl.truststore-password`"),
    setting(
        "security.ssl.internal.cert.fingerprint",
        Kind::Text,
        "",
        "certificate pinning: the SHA-1 fingerprint of the only peer certificate that is accepted",
    ),
    setting("security.ssl.rest.enabled", Kind::Boolean, "false", "TLS for the REST API and its clients"),
    setting(
        "security.ssl.rest.authentication-enabled",
        Kind::Boolean,
        "false",
        "mutual TLS: REST clients must present a certificate",
    ),
    setting("security.ssl.rest.cert", Kind::Text, "", "the process's certificate, in PEM"),
    setting("security.ssl.rest.key", Kind::Text, "", "the certificate's private key, in PEM"),
    setting("security.ssl.rest.ca", Kind::Text, "", "trusted CA certificates, in PEM"),
    setting("security.ssl.rest.crl", Kind::Text, "", "certificate revocation lists, in PEM"),
    setting(
        "security.ssl.rest.keystore",
        Kind::Text,
        "",
        "key store with the certificate and key, as in Flink: JKS, PKCS12 or PEM",
    )
    .otherwise("`security.ssl.keystore`"),
    setting("security.ssl.rest.keystore-type", STORE_TYPE, "", "the format of that key store")
        .otherwise("detected from the file"),
    setting("security.ssl.rest.keystore-password", Kind::Text, "", "the password of that key store")
        .otherwise("`security.ssl.keystore-password`"),
    setting("security.ssl.rest.key-password", Kind::Text, "", "the password of the key in it")
        .otherwise("`security.ssl.key-password`"),
    setting(
        "security.ssl.rest.truststore",
        Kind::Text,
        "",
        "trust store with the CA certificates, as in Flink: JKS, PKCS12 or PEM",
    )
    .otherwise("`security.ssl.truststore`"),
    setting("security.ssl.rest.truststore-type", STORE_TYPE, "", "the format of that trust store")
        .otherwise("detected from the file"),
    setting("security.ssl.rest.truststore-password", Kind::Text, "", "the password of that trust store")
        .otherwise("`security.ssl.truststore-password`"),
    setting(
        "security.ssl.rest.cert.fingerprint",
        Kind::Text,
        "",
        "certificate pinning: the SHA-1 fingerprint of the only peer certificate that is accepted",
    ),
    setting(
        "security.ssl.keystore",
        Kind::Text,
        "",
        "the fallback key store for internal and REST connections",
    ),
    setting("security.ssl.keystore-password", Kind::Text, "", "the password of that key store"),
    setting("security.ssl.key-password", Kind::Text, "", "the password of the key in that key store"),
    setting(
        "security.ssl.truststore",
        Kind::Text,
        "",
        "the fallback trust store for internal and REST connections",
    ),
    setting("security.ssl.truststore-password", Kind::Text, "", "the password of that trust store"),
    setting("security.ssl.protocol", Kind::OneOf(&["TLSv1.2", "TLSv1.3"]), "", "").otherwise("both"),
    setting("security.ssl.algorithms", Kind::Text, "", "cipher suites, by their Java names")
        .otherwise("all secure suites"),
    setting(
        "security.ssl.verify-hostname",
        Kind::Boolean,
        "true",
        "whether a server's certificate must match its host name",
    ),
    setting("security.rest.users", Kind::Text, "", "the users file, which `streamkeeper user` maintains"),
    setting(
        LOGIN,
        Kind::Secret,
        "",
        "for clients: the location of `user:password` or a token, as `${file:PATH}` or `${env:NAME}`",
    ),
    setting(
        "security.rest.oidc.issuer",
        Kind::Text,
        "",
        "the URL of the OIDC issuer whose tokens (JWT) are accepted",
    ),
    setting("security.rest.oidc.audience", Kind::Text, "streamkeeper", "the audience that tokens must name"),
    setting("security.rest.oidc.keys", Kind::Text, "", "a file or URL with the keys that sign tokens (JWKS)")
        .otherwise("the issuer's"),
    setting(
        "security.rest.oidc.ca",
        Kind::Text,
        "",
        "CA certificates that verify the issuer's TLS certificate",
    )
    .otherwise("the system's"),
    setting(
        "security.rest.oidc.role-claim",
        Kind::Text,
        "role",
        "the token claim that holds the user's role",
    ),
    setting(
        "security.rest.oidc.roles",
        Kind::Checked(|roles| Ok(parse_roles(roles).map(drop)?)),
        "",
        "maps claim values to roles, as `NAME=ROLE,NAME=ROLE`",
    )
    .otherwise("the value is the role's name"),
    setting(
        HOSTS_SECRET,
        Kind::Secret,
        "",
        "the location of the [shared secret](../security.md#shared-secret), as `${file:PATH}` or `${env:NAME}`",
    )
    .otherwise("generated by `standalone` if it needs one"),
    setting(
        DIRECTORIES_KEY,
        Kind::Checked(|list| Ok(check_directories(list)?)),
        "",
        "the directories that [secret references](../connectors/connections.md#secret-references) in SQL may read, separated by commas",
    ),
    setting(
        VARIABLES_KEY,
        Kind::Text,
        "",
        "the environment variables that secret references in SQL may read, separated by commas; a trailing `*` matches any suffix",
    ),
    setting(
        TRUSTED_NETWORK,
        Kind::Boolean,
        "false",
        "lets ports listen beyond loopback without credentials, so that anyone on the network can run code",
    ),
    setting(
        "security.rest.audit-log",
        Kind::Text,
        "",
        "path of the audit log; `none` disables it. Files rotate at `env.log.max-file-bytes`; up to \
         100 files of the last 90 days are retained, and `env.log.max` older ones",
    )
    .otherwise("in the log directory"),
];

fn list_items(list: &str) -> impl Iterator<Item = &str> {
    list.split([',', ';']).map(str::trim).filter(|item| !item.is_empty())
}

fn check_directories(list: &str) -> std::result::Result<(), String> {
    match list_items(list).find(|directory| PathBuf::from(directory).is_relative()) {
        Some(directory) => Err(format!("{directory} is not an absolute path")),
        None => Ok(()),
    }
}

/// Limits the secret references in this process's jobs to the configured directories and variables.
pub fn restrict_secret_references(config: &Config) {
    let items = |key| list_items(config.get(key).unwrap_or_default());
    secret_reference::restrict(Allowlist {
        directories: items(DIRECTORIES_KEY).map(PathBuf::from).collect(),
        variables: items(VARIABLES_KEY).map(str::to_owned).collect(),
    });
}

/// Rejects unknown `security.*` keys, because a misspelled one would leave the cluster unprotected.
///
/// # Errors
/// [`Error::UnknownSecurityKey`].
pub fn check_security_keys(config: &Config) -> Result<()> {
    let declared = Config::with_keys(super::KEYS);
    let is_unknown =
        |key: &&String| key.starts_with("security.") && !declared.settings().any(|setting| setting.is(key));
    let Some(key) = config.entries().keys().find(is_unknown) else { return Ok(()) };

    let remedy = match declared.nearest_key(key) {
        // Flink 1 has one key for both kinds of TLS.
        _ if key == "security.ssl.enabled" => {
            "set 'security.ssl.internal.enabled' and 'security.ssl.rest.enabled' instead".to_owned()
        }
        Some(name) => format!("did you mean '{name}'?"),
        None => "remove it; `streamkeeper config keys` lists the supported keys".to_owned(),
    };
    Err(Error::UnknownSecurityKey { key: key.clone(), remedy })
}

/// Whether a key is local to its process, and never sent with a job. Such keys include passwords.
pub fn is_own(key: &str) -> bool {
    // Earlier releases submitted these keys with each job. They must still be sent, so that a resubmitted job
    // equals the stored one.
    const KEYS_SENT_WITH_JOBS: [&str; 4] = [
        "security.ssl.internal.enabled",
        "security.ssl.internal.cert",
        "security.ssl.internal.key",
        "security.ssl.internal.ca",
    ];
    key.starts_with("security.") && !KEYS_SENT_WITH_JOBS.contains(&key)
}

/// The credentials that a REST client sends.
#[derive(Clone, PartialEq, Eq)]
pub struct RestCredentials(String);

impl RestCredentials {
    /// The value of the `Authorization` header, which is a secret.
    pub fn header(&self) -> &str {
        &self.0
    }

    /// Builds Basic credentials from `user:password`, or Bearer credentials from a token, which has no colon.
    fn from_plaintext(text: &str) -> Self {
        use base64::Engine;
        use base64::engine::general_purpose::STANDARD;
        Self(match text.contains(':') {
            true => format!("Basic {}", STANDARD.encode(text)),
            false => format!("Bearer {text}"),
        })
    }
}

impl std::fmt::Debug for RestCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("…")
    }
}

impl ClusterConfig {
    pub(super) fn is_true(&self, key: &str) -> bool {
        self.text(key).eq_ignore_ascii_case("true")
    }

    fn path(&self, key: &str) -> Option<PathBuf> {
        self.0.get(key).map(PathBuf::from)
    }

    /// The TLS settings for connections between processes; `None` unless `security.ssl.internal.enabled` is
    /// set.
    ///
    /// # Errors
    /// When a required key or certificate is not configured.
    pub fn tls(&self) -> Result<Option<Settings>> {
        if !self.is_true("security.ssl.internal.enabled") {
            return Ok(None);
        }
        let mut settings = self.tls_settings("internal");
        let is_pem = self.0.get("security.ssl.internal.cert").is_some();
        let needed = [
            (&settings.key_store, if is_pem { "key" } else { "keystore" }),
            (&settings.trust_store, if is_pem { "ca" } else { "truststore" }),
        ];
        for (store, name) in needed {
            if store.is_none() {
                return Err(missing_key_error("internal", name));
            }
        }

        if is_pem && self.0.get("security.ssl.internal.key").is_none() {
            return Err(missing_key_error("internal", "key"));
        }
        // Relax the host name check, because in Flink all processes share one certificate, whatever their
        // host.
        settings.host = match settings.host {
            HostCheck::Always => HostCheck::UnlessKnown,
            other => other,
        };

        if settings.protocols.is_empty() {
            settings.protocols = vec!["TLSv1.3".to_owned()];
        }
        Ok(Some(settings))
    }

    /// Whether the REST API uses TLS (`security.ssl.rest.enabled`).
    pub fn rest_is_secure(&self) -> bool {
        self.is_true("security.ssl.rest.enabled")
    }

    /// Keys and certificates for a client of the REST API.
    pub fn rest_certificates(&self) -> Settings {
        self.tls_settings("rest")
    }

    /// A JobManager's REST TLS settings, as both client and server, if TLS is enabled.
    ///
    /// # Errors
    /// When there is no private key, or client certificates are required without a trusted CA.
    pub fn rest_server_tls(&self) -> Result<Option<Settings>> {
        if !self.rest_is_secure() {
            return Ok(None);
        }
        let mut settings = self.tls_settings("rest");
        if settings.key_store.is_none() {
            return Err(missing_key_error("rest", "keystore"));
        }
        if self.0.get("security.ssl.rest.cert").is_some() && self.0.get("security.ssl.rest.key").is_none() {
            return Err(missing_key_error("rest", "key"));
        }

        settings.client_auth = match (self.rest_asks_for_certificates(), &settings.trust_store) {
            (true, None) => {
                return Err(Error::MissingKey(
                    "security.ssl.rest.authentication-enabled".into(),
                    "security.ssl.rest.truststore".into(),
                ));
            }
            (true, Some(_)) => ClientAuth::Need,
            // Request a client certificate without requiring one, because users may authenticate with it.
            (false, Some(_)) if self.0.get("security.rest.users").is_some() => ClientAuth::Want,
            (false, _) => ClientAuth::None,
        };
        Ok(Some(settings))
    }

    /// Whether the REST API requires client certificates.
    pub(crate) fn rest_asks_for_certificates(&self) -> bool {
        self.rest_is_secure() && self.is_true("security.ssl.rest.authentication-enabled")
    }

    /// Whether the REST API requires authentication.
    pub fn has_rest_login(&self) -> bool {
        self.has_configured_rest_login() || self.derives_credentials()
    }

    /// Whether users, tokens or client certificates are configured.
    pub(super) fn has_configured_rest_login(&self) -> bool {
        let is_set = |key| self.0.get(key).is_some();
        is_set("security.rest.users")
            || is_set("security.rest.oidc.issuer")
            || self.rest_asks_for_certificates()
    }

    /// The TLS settings for `part`, which is `internal` or `rest`.
    fn tls_settings(&self, part: &str) -> Settings {
        let get = |name: &str| {
            let own = self.0.get(&format!("security.ssl.{part}.{name}"));
            own.or_else(|| self.0.get(&format!("security.ssl.{name}"))).map(str::to_owned)
        };
        let store = |name: &str| {
            let kind = get(&format!("{name}-type")).map(|kind| match kind.to_ascii_uppercase().as_str() {
                "JKS" => StoreKind::Jks,
                "PKCS12" => StoreKind::Pkcs12,
                _ => StoreKind::Pem,
            });
            let password = get(&format!("{name}-password")).map(Secret);
            Some(Store { location: get(name)?.into(), kind, password, ..Store::default() })
        };

        let file = |name: &str| self.path(&format!("security.ssl.{part}.{name}"));
        let pem_key_store =
            file("cert").map(|location| Store { location, key: file("key"), ..Store::default() });
        let ca_store = file("ca").map(|location| Store { location, ..Store::default() });
        let key_store = pem_key_store.or_else(|| store("keystore"));
        let algorithms = self.text("security.ssl.algorithms").split(',').map(str::trim);
        Settings {
            key_store: key_store
                .map(|key_store| Store { key_password: get("key-password").map(Secret), ..key_store }),
            trust_store: ca_store.or_else(|| store("truststore")),
            revoked: file("crl"),
            fingerprint: get("cert.fingerprint"),
            cipher_suites: algorithms.filter(|name| !name.is_empty()).map(str::to_owned).collect(),
            protocols: self.0.get("security.ssl.protocol").map(str::to_owned).into_iter().collect(),
            host: match self.text("security.ssl.verify-hostname").eq_ignore_ascii_case("false") {
                true => HostCheck::Never,
                false => HostCheck::Always,
            },
            ..Settings::default()
        }
    }

    /// The REST API's authentication settings.
    pub fn access(&self) -> AccessSettings {
        let text = |key: &str| self.text(key).to_owned();
        let tokens = self.0.get("security.rest.oidc.issuer").map(|issuer| TokenSettings {
            issuer: issuer.to_owned(),
            audience: text("security.rest.oidc.audience"),
            keys: self.0.get("security.rest.oidc.keys").map(str::to_owned),
            authorities: self.path("security.rest.oidc.ca"),
            claim: text("security.rest.oidc.role-claim"),
            // Values are validated when they are set.
            roles: parse_roles(self.text("security.rest.oidc.roles")).unwrap_or_default(),
        });
        AccessSettings { users: self.path("security.rest.users"), tokens }
    }

    /// The audit log's options. Its path is `security.rest.audit-log`, or else `beside_log`. Returns `None`
    /// if there is no audit log.
    pub fn audit_log(&self, beside_log: Option<PathBuf>) -> Option<AuditOptions> {
        let path = match self.0.get("security.rest.audit-log") {
            Some(none) if none.eq_ignore_ascii_case("none") => return None,
            Some(path) => PathBuf::from(path),
            None => beside_log?,
        };
        let (max_bytes, kept) = self.log_size();
        Some(AuditOptions { path, max_bytes, kept })
    }

    /// The REST client's credentials, if they are configured.
    ///
    /// # Errors
    /// When the credentials cannot be read.
    pub fn login(&self) -> Result<Option<RestCredentials>> {
        let Some(location) = self.0.get(LOGIN) else { return Ok(None) };
        let fail = |reason: String| Error::RestLogin(reason);
        let reference = Reference::from_reference(location);
        let reference = reference.ok_or_else(|| fail("expected env:NAME or file:PATH".into()))?;
        let plain = reference.resolve(None).map_err(|error| fail(error.to_string()))?;
        Self::login_of(plain.expose()).map(Some)
    }

    /// Parses REST credentials: `user:password` or a token.
    ///
    /// # Errors
    /// When the text is neither.
    pub fn login_of(text: &str) -> Result<RestCredentials> {
        let text = text.trim_end_matches(['\r', '\n']);
        if text.is_empty() || text.contains(char::is_control) {
            return Err(Error::RestLogin("expected user:password, or a token, on one line".into()));
        }
        Ok(RestCredentials::from_plaintext(text))
    }
}

fn missing_key_error(part: &str, name: &str) -> Error {
    Error::MissingKey(format!("security.ssl.{part}.enabled"), format!("security.ssl.{part}.{name}"))
}

/// Parses a comma-separated list of `NAME=ROLE`.
fn parse_roles(text: &str) -> std::result::Result<Vec<(String, Role)>, String> {
    let parts = text.split(',').filter(|part| !part.trim().is_empty());
    let role = |part: &str| {
        let (name, role) = part.rsplit_once('=').ok_or("expected a comma-separated list of NAME=ROLE")?;
        Ok((name.trim().to_owned(), role.parse()?))
    };
    parts.map(role).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(pairs: &[(&str, &str)]) -> ClusterConfig {
        let mut config = Config::with_keys(super::super::KEYS);
        for (key, value) in pairs {
            config.set(key, value).unwrap_or_else(|reason| panic!("{reason}"));
        }
        ClusterConfig::new(config)
    }

    #[test]
    fn flinks_key_stores_are_found_with_their_passwords() {
        let flink = config(&[
            ("security.ssl.internal.enabled", "true"),
            ("security.ssl.rest.enabled", "true"),
            ("security.ssl.keystore", "/k.jks"),
            ("security.ssl.keystore-password", "a"),
            ("security.ssl.rest.key-password", "b"),
            ("security.ssl.internal.truststore", "/t.p12"),
            ("security.ssl.internal.truststore-type", "pkcs12"),
        ]);

        let internal = flink.tls().expect("complete").expect("on");
        let [key_store, trust_store] =
            [internal.key_store, internal.trust_store].map(|store| store.expect("named"));
        assert_eq!((key_store.location, key_store.password), ("/k.jks".into(), Some(Secret("a".into()))));
        assert_eq!((trust_store.location, trust_store.kind), ("/t.p12".into(), Some(StoreKind::Pkcs12)));
        assert_eq!(internal.host, HostCheck::UnlessKnown);

        let rest = flink.rest_server_tls().expect("complete").expect("on");
        assert_eq!(rest.key_store.and_then(|key_store| key_store.key_password), Some(Secret("b".into())));
        assert_eq!(rest.client_auth, ClientAuth::None);
    }

    #[test]
    fn missing_setting_is_named_in_the_error() {
        let error_of = |pairs: &[(&str, &str)]| {
            let config = config(pairs);
            let outcome = config.tls().map(drop).and_then(|()| config.rest_server_tls().map(drop));
            outcome.expect_err("refused").to_string()
        };

        let internal = ("security.ssl.internal.enabled", "true");
        let rest = ("security.ssl.rest.enabled", "true");
        assert!(error_of(&[internal]).ends_with("set security.ssl.internal.keystore as well"));
        assert!(
            error_of(&[internal, ("security.ssl.internal.cert", "/c")])
                .ends_with("security.ssl.internal.ca as well")
        );
        assert!(error_of(&[rest]).ends_with("set security.ssl.rest.keystore as well"));
        assert!(
            error_of(&[rest, ("security.ssl.rest.cert", "/c")])
                .ends_with("set security.ssl.rest.key as well")
        );

        let client_auth = ("security.ssl.rest.authentication-enabled", "true");
        assert!(error_of(&[rest, client_auth, ("security.ssl.rest.keystore", "/k")]).contains("truststore"));
    }

    #[test]
    fn unknown_security_key_is_rejected_with_a_remedy() {
        for (key, remedy) in [
            ("security.rest.user", "did you mean 'security.rest.users'?"),
            ("security.ssl.enabled", "'security.ssl.rest.enabled' instead"),
            ("security.module.factory.classes", "remove it"),
        ] {
            let error = check_security_keys(&config(&[(key, "true")]).0).expect_err(key).to_string();
            assert!(error.contains(key) && error.contains(remedy), "{error}");
        }

        let known = config(&[("security.rest.users", "u"), ("security.keytab", "k"), ("other.key", "x")]);
        check_security_keys(&known.0).expect("declared keys and their aliases are accepted");
    }

    #[test]
    fn clients_log_in_by_password_or_token() {
        assert_eq!(ClusterConfig::login_of("a:b\n").expect("a login").header(), "Basic YTpi");
        assert_eq!(ClusterConfig::login_of("x.y.z").expect("a login").header(), "Bearer x.y.z");
        assert!(ClusterConfig::login_of("a:b\nc").is_err_and(|error| !error.to_string().contains("a:b")));
        assert_eq!(
            parse_roles("a=see, b = operate"),
            Ok(vec![("a".into(), Role::See), ("b".into(), Role::Operate)])
        );
        assert!(parse_roles("a").is_err() && parse_roles("a=b").is_err());
    }
}
