//! Builds TLS configurations from server settings: ZooKeeper's for the keeper, and Flink's for a cluster.
//!
//! Each side of a connection is built from [`Settings`]. The caller supplies the [`SettingNames`] of its
//! configuration keys, so that errors refer to the keys that the user wrote.
//!
//! - `store`: keys and certificates from PEM, Java key stores (`jks`) and PKCS #12 (`pkcs12`), with
//!   password-based encryption (`pbe`); `ec` completes EC keys
//! - `trust`: the trust configuration, against which [`certificates`] verifies peers
//! - [`subject`]: a certificate's subject name
//! - `client_settings`: the TLS modes of database and search engine clients
//! - `client_stores`: the `ssl.*` properties of Kafka and schema registry clients
//! - [`reload`]: reloading files when they change

pub mod client_settings;
pub mod client_stores;
mod ec;
mod jks;
mod pbe;
mod pkcs12;
pub mod reload;
mod store;
#[cfg(test)]
mod store_tests;
pub mod subject;
mod trust;
#[cfg(test)]
mod trust_tests;

use std::path::PathBuf;
use std::sync::Arc;

use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::CertificateRevocationListDer;
use rustls::pki_types::pem::PemObject;
use rustls::sign::SingleCertAndKey;
use rustls::{CipherSuite, ClientConfig, ServerConfig, SupportedCipherSuite, SupportedProtocolVersion};
use streamkeeper_diagnostics::warn;
use streamkeeper_net::certificates::{self, HostCheck, der};

pub use self::store::{Secret, Store, StoreKind};

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read.
    #[error("cannot read {what} {}: {source}", path.display())]
    Read {
        /// The file's role, such as the setting that names it.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// A file is malformed, or lacks a required key or certificate.
    #[error("{what} {}: {problem}", path.display())]
    Content {
        /// The file's role, such as the setting that names it.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// A description of the problem.
        problem: String,
    },
    /// The settings are invalid or inconsistent.
    #[error("{0}")]
    Settings(String),
}

/// Whether clients must present a certificate (mutual TLS).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ClientAuth {
    /// No client certificate is requested.
    None,
    /// A client certificate is optional.
    Want,
    /// A client certificate is required.
    #[default]
    Need,
}

/// The keys, certificates and TLS options for one kind of connection.
#[derive(Debug, Clone, Default)]
pub struct Settings {
    /// The private key and the certificate chain that this process presents.
    pub key_store: Option<Store>,
    /// The certificates against which peers are verified.
    pub trust_store: Option<Store>,
    /// A file with certificate revocation lists: any number in PEM format, or one in DER.
    pub revoked: Option<PathBuf>,
    /// Pins the only accepted peer certificate by its SHA-1 fingerprint, in hexadecimal digits.
    pub fingerprint: Option<String>,
    /// The enabled cipher suites, by their Java and IANA names. An empty list enables all safe suites.
    pub cipher_suites: Vec<String>,
    /// The enabled protocols: `TLSv1.2` or `TLSv1.3`. An empty list enables both.
    pub protocols: Vec<String>,
    /// Whether a server requests or requires client certificates.
    pub client_auth: ClientAuth,
    /// How a client verifies the server's host name.
    pub host: HostCheck,
    /// Whether the files are read only once, instead of being reloaded when they change.
    pub fixed: bool,
}

impl Settings {
    /// Creates settings from PEM files: a certificate chain, its private key, and the CAs that verify peers.
    pub fn of_pem(
        certificates: impl Into<PathBuf>,
        key: impl Into<PathBuf>,
        authorities: impl Into<PathBuf>,
    ) -> Self {
        let identity = Store { location: certificates.into(), key: Some(key.into()), ..Store::default() };
        let trusted = Store { location: authorities.into(), ..Store::default() };
        Self { key_store: Some(identity), trust_store: Some(trusted), ..Self::default() }
    }

    /// The files whose changes trigger a reload.
    pub fn files(&self) -> Vec<PathBuf> {
        if self.fixed {
            return Vec::new();
        }
        let stores = [&self.key_store, &self.trust_store].into_iter().flatten();
        stores.flat_map(Store::files).chain(self.revoked.clone()).collect()
    }
}

/// The configuration key of each TLS setting, for error messages.
#[derive(Debug, Clone, Copy)]
#[allow(missing_docs)]
pub struct SettingNames {
    pub key_store: &'static str,
    pub trust_store: &'static str,
    pub revoked: &'static str,
    pub protocols: &'static str,
    pub cipher_suites: &'static str,
    pub client_auth: &'static str,
    /// The `key=value` setting that disables host name verification.
    pub any_host: &'static str,
}

/// Builds a server's TLS configuration.
///
/// # Errors
/// If a file or a setting is invalid.
pub fn server(names: SettingNames, settings: &Settings) -> Result<Arc<ServerConfig>, Error> {
    let provider = provider(names, settings)?;
    let identity = load_identity(names, settings, &provider)?.ok_or_else(|| {
        Error::Settings(format!(
            "{} is not set: TLS needs the server's key and certificates",
            names.key_store
        ))
    })?;
    let builder = ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&protocols(names, &settings.protocols)?)
        .map_err(|error| settings_error(names, &error))?;
    let builder = match settings.client_auth {
        ClientAuth::None => builder.with_no_client_auth(),
        _ => builder.with_client_cert_verifier(trust::client_verifier(names, settings, provider)?),
    };
    Ok(Arc::new(builder.with_cert_resolver(identity)))
}

/// Builds a client's TLS configuration. Without a trust store, it trusts the system's CAs and its own key
/// store's certificates.
///
/// # Errors
/// As [`server`].
pub fn client(names: SettingNames, settings: &Settings) -> Result<Arc<ClientConfig>, Error> {
    let provider = provider(names, settings)?;
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&protocols(names, &settings.protocols)?)
        .map_err(|error| settings_error(names, &error))?
        .dangerous()
        .with_custom_certificate_verifier(trust::server_verifier(names, settings, provider.clone())?);
    Ok(Arc::new(match load_identity(names, settings, &provider)? {
        Some(identity) => builder.with_client_cert_resolver(identity),
        None => builder.with_no_client_auth(),
    }))
}

fn provider(names: SettingNames, settings: &Settings) -> Result<Arc<CryptoProvider>, Error> {
    let cipher_suites = cipher_suites(names, &settings.cipher_suites)?;
    Ok(Arc::new(CryptoProvider { cipher_suites, ..streamkeeper_net::crypto::provider() }))
}

/// The error for incompatible protocols and cipher suites.
fn settings_error(names: SettingNames, error: &rustls::Error) -> Error {
    Error::Settings(format!("{}, {}: {error}", names.protocols, names.cipher_suites))
}

/// Loads the certificate chain and key that this process presents, if a key store is configured.
fn load_identity(
    names: SettingNames,
    settings: &Settings,
    provider: &CryptoProvider,
) -> Result<Option<Arc<SingleCertAndKey>>, Error> {
    let Some(store) = &settings.key_store else { return Ok(None) };
    let store::KeyPair { chain, key } = store::key_pair(names.key_store, store)?;
    certificates::own(chain, key, provider).map(Some).map_err(|error| Error::Content {
        what: names.key_store,
        path: store.location.clone(),
        problem: format!("its private key does not match its first certificate: {error}"),
    })
}

fn protocols(
    names: SettingNames,
    configured: &[String],
) -> Result<Vec<&'static SupportedProtocolVersion>, Error> {
    if configured.is_empty() {
        return Ok(rustls::ALL_VERSIONS.to_vec());
    }
    let version = |name: &String| match name.as_str() {
        "TLSv1.2" => Ok(&rustls::version::TLS12),
        "TLSv1.3" => Ok(&rustls::version::TLS13),
        _ => Err(Error::Settings(format!(
            "{}: `{name}` is not available; allowed: TLSv1.2, TLSv1.3",
            names.protocols
        ))),
    };
    configured.iter().map(version).collect()
}

/// Looks up cipher suites by their Java and IANA names. Unsafe and unknown suites are skipped.
fn cipher_suites(names: SettingNames, configured: &[String]) -> Result<Vec<SupportedCipherSuite>, Error> {
    let all = ring::DEFAULT_CIPHER_SUITES;
    if configured.is_empty() {
        return Ok(all.to_vec());
    }
    let find_suite = |name: &String| all.iter().find(|suite| java_name(suite.suite()) == *name).copied();
    for name in configured.iter().filter(|name| find_suite(name).is_none()) {
        warn!(NoEffect, suite = name, "{} lists an unsupported cipher suite", names.cipher_suites);
    }
    let suites: Vec<_> = configured.iter().filter_map(find_suite).collect();
    if suites.is_empty() {
        let all: Vec<String> = all.iter().map(|suite| java_name(suite.suite())).collect();
        return Err(Error::Settings(format!(
            "{} lists no supported cipher suite; allowed: {}",
            names.cipher_suites,
            all.join(", ")
        )));
    }
    Ok(suites)
}

/// A cipher suite's name in Java.
pub fn java_name(suite: CipherSuite) -> String {
    suite.as_str().unwrap_or_default().replacen("TLS13_", "TLS_", 1)
}

/// Reads the certificate revocation lists.
fn read_revocation_lists(
    names: SettingNames,
    settings: &Settings,
) -> Result<Vec<CertificateRevocationListDer<'static>>, Error> {
    let Some(path) = &settings.revoked else { return Ok(Vec::new()) };
    let what = names.revoked;
    let bytes = std::fs::read(path).map_err(|source| Error::Read { what, path: path.clone(), source })?;

    // DER starts with a SEQUENCE tag, and PEM does not.
    if bytes.first() == Some(&der::tag::SEQUENCE) {
        return Ok(vec![bytes.into()]);
    }

    let content_error = |problem: String| Error::Content { what, path: path.clone(), problem };
    let lists: Result<Vec<_>, _> = CertificateRevocationListDer::pem_slice_iter(&bytes).collect();
    match lists.map_err(|error| content_error(format!("malformed PEM: {error}")))? {
        lists if lists.is_empty() => Err(content_error("it has no PEM section X509 CRL".into())),
        lists => Ok(lists),
    }
}
