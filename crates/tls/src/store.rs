//! Loads keys and certificates from PEM files, Java key stores and PKCS #12 files.

use std::fmt;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::{PemObject, SectionKind};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use streamkeeper_net::certificates::der::Der;
use streamkeeper_text::to_utf8;

use super::{Error, ec, jks, pbe, pkcs12};

/// A string that is redacted in logs.
#[derive(Clone, PartialEq, Eq, Default)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        f.write_str("…")
    }
}

/// A file of keys or certificates.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Store {
    /// The path of the store's file.
    pub location: PathBuf,
    /// PEM text that replaces the file. `location` then only names the store in errors.
    pub content: Option<Secret>,
    /// A separate PEM file with the private key, if `location` has only the certificates.
    pub key: Option<PathBuf>,
    /// The file's format. `None` detects it from the content.
    pub kind: Option<StoreKind>,
    /// The store's password.
    pub password: Option<Secret>,
    /// A file that contains the password. It overrides `password`.
    pub password_path: Option<PathBuf>,
    /// The password of the keys, if it differs from the store's.
    pub key_password: Option<Secret>,
}

impl Store {
    /// The paths of the store, its key file and its password file.
    pub fn files(&self) -> Vec<PathBuf> {
        [Some(&self.location), self.key.as_ref(), self.password_path.as_ref()]
            .into_iter()
            .flatten()
            .cloned()
            .collect()
    }
}

/// The format of a file of keys or certificates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs)]
pub enum StoreKind {
    Pem,
    Jks,
    Pkcs12,
}

/// A certificate with its key.
#[derive(Debug)]
pub(super) struct KeyPair {
    /// The certificate, followed by its issuers.
    pub(super) chain: Vec<CertificateDer<'static>>,
    /// The certificate's private key.
    pub(super) key: PrivateKeyDer<'static>,
}

/// The keys and certificates in a store.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// Keys in PKCS #8 or their traditional formats, each with its certificates.
    pub(super) keys: Vec<(PrivateKeyDer<'static>, Vec<CertificateDer<'static>>)>,
    /// Certificates without a key.
    pub(super) certificates: Vec<CertificateDer<'static>>,
}

/// Loads a store's first key with its certificate chain. `setting` names the store in errors.
pub(super) fn key_pair(setting: &'static str, store: &Store) -> Result<KeyPair, Error> {
    let invalid = |problem: &str| content_error(setting, store, problem);
    let first = read(setting, store)?.keys.into_iter().next();
    let key_file =
        || Store { location: store.key.as_ref().unwrap_or(&store.location).clone(), ..Store::default() };
    let (key, chain) =
        first.ok_or_else(|| content_error(setting, &key_file(), "it contains no private key"))?;
    match chain.is_empty() {
        true => Err(invalid("it contains no certificate for its private key")),
        false => Ok(KeyPair { key: ec::with_public_key(key, chain.first()), chain }),
    }
}

/// Loads a trust store's certificates. `setting` names the store in errors.
pub(super) fn certificates(
    setting: &'static str,
    store: &Store,
) -> Result<Vec<CertificateDer<'static>>, Error> {
    let contents = read(setting, store)?;
    let mut certificates = contents.certificates;
    // Like Java, also trust the certificates of the store's private key entries.
    certificates.extend(contents.keys.into_iter().flat_map(|(_, chain)| chain));
    match certificates.is_empty() {
        true => Err(content_error(setting, store, "it contains no certificate")),
        false => Ok(certificates),
    }
}

fn content_error(setting: &'static str, store: &Store, problem: &str) -> Error {
    Error::Content { what: setting, path: store.location.clone(), problem: problem.to_owned() }
}

fn read(setting: &'static str, store: &Store) -> Result<Contents, Error> {
    let open = |path: &Path| {
        std::fs::read(path).map_err(|source| Error::Read { what: setting, path: path.to_owned(), source })
    };
    let bytes = match &store.content {
        Some(content) => content.0.clone().into_bytes(),
        None => open(&store.location)?,
    };
    let password = match &store.password_path {
        None => store.password.clone().unwrap_or_default().0,
        Some(path) => {
            let text = streamkeeper_text::decode(&open(path)?).map_err(|source| Error::Read {
                what: setting,
                path: path.clone(),
                source,
            })?;
            text.lines().next().unwrap_or_default().to_owned()
        }
    };
    let key_password = store.key_password.as_ref().map_or(&password, |password| &password.0);
    let contents = match detect_kind(&bytes, store.kind) {
        StoreKind::Pem => {
            let mut text = to_utf8(&bytes);
            if let Some(key) = &store.key {
                text.push(b'\n');
                text.extend_from_slice(&to_utf8(&open(key)?));
            }
            pem(&text, key_password)
        }
        StoreKind::Jks => jks::read(&bytes, &password, key_password),
        StoreKind::Pkcs12 => pkcs12::read(&bytes, &password),
    };
    contents.map_err(|problem| content_error(setting, store, &problem))
}

/// Detects the format from the first bytes, because newer Java versions write PKCS #12 even to `.jks` files.
fn detect_kind(bytes: &[u8], configured: Option<StoreKind>) -> StoreKind {
    match bytes {
        [0xfe, 0xed, 0xfe, 0xed, ..] => StoreKind::Jks,
        [0x30, ..] => StoreKind::Pkcs12,
        _ => configured.unwrap_or(StoreKind::Pem),
    }
}

const LEGACY_ENCRYPTION_HEADER: &[u8] = b"Proc-Type: 4,ENCRYPTED";

pub(super) fn pem(bytes: &[u8], password: &str) -> Result<Contents, String> {
    if bytes.windows(LEGACY_ENCRYPTION_HEADER.len()).any(|window| window == LEGACY_ENCRYPTION_HEADER) {
        return Err("the key is encrypted in OpenSSL's old format; convert it with: \
                    openssl pkcs8 -topk8 -in <old> -out <new>"
            .to_owned());
    }
    let mut keys = Vec::new();
    let mut certificates = Vec::new();
    for section in <(SectionKind, Vec<u8>)>::pem_slice_iter(bytes) {
        let (kind, der) = section.map_err(|error| format!("malformed PEM: {error}"))?;
        match kind {
            SectionKind::Certificate => certificates.push(CertificateDer::from(der)),
            SectionKind::PrivateKey => keys.push(PrivateKeyDer::Pkcs8(der.into())),
            SectionKind::RsaPrivateKey => keys.push(PrivateKeyDer::Pkcs1(der.into())),
            SectionKind::EcPrivateKey => keys.push(PrivateKeyDer::Sec1(der.into())),
            _ => {}
        }
    }
    // Look for an encrypted key separately, because the parser above skips those.
    if keys.is_empty() {
        keys.extend(encrypted_key(bytes, password)?);
    }
    if keys.is_empty() && certificates.is_empty() {
        return Err("it has neither a CERTIFICATE nor a PRIVATE KEY PEM section".to_owned());
    }
    Ok(match keys.into_iter().next() {
        Some(key) => Contents { keys: vec![(key, certificates)], certificates: Vec::new() },
        None => Contents { keys: Vec::new(), certificates },
    })
}

/// Decrypts the key in an `ENCRYPTED PRIVATE KEY` section (PKCS #8), if there is one.
fn encrypted_key(bytes: &[u8], password: &str) -> Result<Option<PrivateKeyDer<'static>>, String> {
    const LABEL: &str = "ENCRYPTED PRIVATE KEY-----";
    let text = String::from_utf8_lossy(bytes);
    if !text.contains(LABEL) {
        return Ok(None);
    }
    let relabeled = text.replace(LABEL, "PRIVATE KEY-----");
    let key = PrivatePkcs8KeyDer::from_pem_slice(relabeled.as_bytes())
        .map_err(|error| format!("malformed PEM: {error}"))?;
    let key = pbe::decrypt_key(Der(key.secret_pkcs8_der()), password)?;
    Ok(Some(PrivateKeyDer::Pkcs8(key.into())))
}
