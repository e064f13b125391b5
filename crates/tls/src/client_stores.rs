//! A client's trust store and key store, configured by the `ssl.*` properties that Kafka's and the schema
//! registry's Java clients share.
//!
//! Invariant: the files are read when a connection needs them, and again after they have changed.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use rustls::{ClientConfig, RootCertStore};
use streamkeeper_net::certificates::{self, HostCheck, Trust};
use streamkeeper_net::crypto;

use crate::store::{self, KeyPair};
use crate::{Error, Secret, Store, StoreKind};

const TRUST_STORE: &str = "ssl.truststore.location";
const TRUSTED_CERTIFICATES: &str = "ssl.truststore.certificates";
const KEY_STORE: &str = "ssl.keystore.location";
const KEY: &str = "ssl.keystore.key";
const CHAIN: &str = "ssl.keystore.certificate.chain";

#[derive(Clone)]
enum Source {
    File(Store),
    /// PEM text given inline in a property, and the password of its private key.
    Pem(Secret, Secret),
}

/// A configuration, with the modification times of the files that it was built from.
type CachedConfig = (Vec<Option<SystemTime>>, Arc<ClientConfig>);

/// The stores of a TLS client. By default it trusts the system's CAs, and presents no certificate.
#[derive(Clone, Default)]
pub struct ClientStores {
    trust_store: Option<Source>,
    key_store: Option<Source>,
    host_check: HostCheck,
    /// The cached configuration. Deriving a key from a store's password is too slow to repeat for each
    /// connection.
    cached: Arc<Mutex<Option<CachedConfig>>>,
}

impl ClientStores {
    /// Configures the stores from the `ssl.*` properties. `get` looks up a property by name.
    ///
    /// # Errors
    /// When a store type is unknown, or a certificate chain and its key are not set together.
    pub fn from_properties(mut get: impl FnMut(&'static str) -> Option<String>) -> Result<Self, Error> {
        let mut get = |name| get(name).filter(|value| !value.is_empty());
        let key_password = get("ssl.key.password").map(Secret);
        let mut file = |[location, kind, password]: [&'static str; 3], key_password: Option<Secret>| {
            let kind = store_kind(kind, get(kind))?;
            let password = get(password).map(Secret);
            let location = get(location).map(PathBuf::from);
            Ok::<_, Error>(location.map(|location| {
                Source::File(Store { location, kind, password, key_password, ..Store::default() })
            }))
        };
        let trust_file = file([TRUST_STORE, "ssl.truststore.type", "ssl.truststore.password"], None)?;
        let key_file = file([KEY_STORE, "ssl.keystore.type", "ssl.keystore.password"], key_password.clone())?;
        let trusted = get(TRUSTED_CERTIFICATES).map(|text| Source::Pem(Secret(text), Secret::default()));
        let key_store = match (get(CHAIN), get(KEY)) {
            (Some(chain), Some(key)) => {
                Some(Source::Pem(Secret(format!("{chain}\n{key}")), key_password.unwrap_or_default()))
            }
            (Some(_), None) | (None, Some(_)) if key_file.is_none() => {
                return Err(Error::Settings(format!("'{CHAIN}' and '{KEY}' must be set together")));
            }
            _ => key_file,
        };
        Ok(Self { trust_store: trusted.or(trust_file), key_store, ..Self::default() })
    }

    /// Accepts a trusted certificate for any host name.
    #[must_use]
    pub fn without_hostname_verification(self) -> Self {
        Self { host_check: HostCheck::Never, cached: Arc::default(), ..self }
    }

    /// The configuration for a new connection.
    ///
    /// # Errors
    /// When a store cannot be read or decrypted, or lacks a certificate or key.
    pub fn config(&self) -> Result<Arc<ClientConfig>, Error> {
        let modified = |source: &Source| match source {
            Source::File(store) => store.location.metadata().and_then(|file| file.modified()).ok(),
            Source::Pem(..) => None,
        };
        let mtimes: Vec<_> = self.trust_store.iter().chain(&self.key_store).map(modified).collect();
        let mut cached = self.cached.lock();
        if let Some((_, config)) = cached.as_ref().filter(|(cached_times, _)| *cached_times == mtimes) {
            return Ok(Arc::clone(config));
        }
        let config = Arc::new(self.build()?);
        *cached = Some((mtimes, Arc::clone(&config)));
        Ok(config)
    }

    fn build(&self) -> Result<ClientConfig, Error> {
        let provider = Arc::new(crypto::provider());
        let trust = Trust { host: self.host_check, ..self.trust()? };
        let verifier = certificates::servers(trust, provider.clone())
            .map_err(|error| Error::Settings(format!("{TRUST_STORE}: {error}")))?;
        let builder = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|error| Error::Settings(format!("cannot initialize TLS: {error}")))?
            .dangerous()
            .with_custom_certificate_verifier(verifier);
        let KeyPair { chain, key } = match &self.key_store {
            None => return Ok(builder.with_no_client_auth()),
            Some(Source::File(store)) => store::key_pair(KEY_STORE, store)?,
            Some(Source::Pem(text, password)) => {
                let found = parse_inline_pem(KEY, text, password)?.keys.into_iter().next();
                let missing = || Error::Settings(format!("{KEY}: it contains no private key"));
                let (key, chain) = found.ok_or_else(missing)?;
                KeyPair { key: crate::ec::with_public_key(key, chain.first()), chain }
            }
        };
        let identity = certificates::own(chain, key, &provider).map_err(|error| {
            Error::Settings(format!("the client's private key does not match its certificate: {error}"))
        })?;
        Ok(builder.with_client_cert_resolver(identity))
    }

    fn trust(&self) -> Result<Trust, Error> {
        let certificates = match &self.trust_store {
            Some(Source::File(store)) => store::certificates(TRUST_STORE, store)?,
            Some(Source::Pem(text, password)) => {
                parse_inline_pem(TRUSTED_CERTIFICATES, text, password)?.certificates
            }
            None => {
                let system = certificates::trusted(None)
                    .map_err(|error| Error::Settings(format!("{error}; set '{TRUST_STORE}'")))?;
                return Ok(Trust::from(Arc::new(system)));
            }
        };
        let mut trust = Trust::from(Arc::new(RootCertStore::empty()));
        for certificate in certificates {
            // Skip unsupported certificates, which a copy of a system's CA bundle may contain.
            if let Err(error) = trust.add(certificate) {
                tracing::debug!("skipping a certificate of the trust store: {error}");
            }
        }
        Ok(trust)
    }
}

fn parse_inline_pem(property: &str, text: &Secret, password: &Secret) -> Result<store::Contents, Error> {
    store::pem(text.0.as_bytes(), &password.0)
        .map_err(|problem| Error::Settings(format!("{property}: {problem}")))
}

fn store_kind(property: &str, name: Option<String>) -> Result<Option<StoreKind>, Error> {
    let Some(name) = name else { return Ok(None) };
    match name.to_ascii_uppercase().as_str() {
        "JKS" => Ok(Some(StoreKind::Jks)),
        "PKCS12" => Ok(Some(StoreKind::Pkcs12)),
        "PEM" => Ok(Some(StoreKind::Pem)),
        _ => Err(Error::Settings(format!("'{property}' is '{name}'; supported are JKS, PKCS12 and PEM"))),
    }
}
