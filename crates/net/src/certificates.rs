//! TLS certificate verification and presentation. It follows rustls, but also accepts X.509 version 1, which
//! `openssl x509 -req` generates by default and Java accepts.
//!
//! Invariant: a version 1 certificate is verified by all the rules for a version 3 certificate without
//! extensions. It therefore cannot sign other certificates, unless it is a configured CA.
//!
//! - `verifiers`: certificate verifiers
//! - [`hosts`]: the host names in a certificate
//! - `first_version`: conversion of version 1 certificates to version 3
//! - `x509`: certificate parsing
//! - [`der`]: a lenient DER reader for local key stores

pub mod der;
mod first_version;
pub mod hosts;
#[cfg(test)]
mod tests;
mod verifiers;
pub mod x509;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{Error, InconsistentKeys, RootCertStore};

pub use verifiers::{HostCheck, Trust, any_server, clients, servers};

/// The paths of the system CA bundle on common systems.
const SYSTEM_CA_BUNDLES: [&str; 3] =
    ["/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt", "/etc/ssl/cert.pem"];

/// The path of the system's CA bundle in PEM format: `$SSL_CERT_FILE`, or else a standard location.
pub fn of_system() -> Option<PathBuf> {
    let named = std::env::var_os("SSL_CERT_FILE").filter(|path| !path.is_empty()).map(PathBuf::from);
    named.or_else(|| SYSTEM_CA_BUNDLES.iter().map(PathBuf::from).find(|path| path.exists()))
}

/// Loads the CA certificates of a PEM file, or by default of the system's CA bundle.
///
/// # Errors
/// If the file is missing or malformed.
pub fn trusted(file: Option<&Path>) -> io::Result<RootCertStore> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(trusted_certificates(file)?);
    Ok(roots)
}

/// Like [`trusted`], but returns the certificates themselves.
///
/// # Errors
/// If the file is missing or malformed.
pub fn trusted_certificates(file: Option<&Path>) -> io::Result<Vec<CertificateDer<'static>>> {
    let file = file.map(Path::to_owned).or_else(of_system).ok_or_else(|| {
        io::Error::new(io::ErrorKind::NotFound, "no trusted CA certificates were found on this system")
    })?;
    let invalid = |error: &dyn std::fmt::Display| {
        io::Error::new(io::ErrorKind::InvalidData, format!("certificates in {}: {error}", file.display()))
    };
    let certificates = CertificateDer::pem_file_iter(&file).map_err(|e| invalid(&e))?;
    let mut certificates = certificates.collect::<Result<Vec<_>, _>>().map_err(|e| invalid(&e))?;
    // Skip certificates of unsupported kinds, which a system bundle may contain.
    certificates.retain(|certificate| webpki::anchor_from_trusted_cert(certificate).is_ok());
    Ok(certificates)
}

/// Builds the TLS identity that this process presents, from a certificate chain and a private key.
///
/// # Errors
/// If the key is invalid, or does not match the first certificate.
pub fn own(
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, Error> {
    let key = provider.key_provider.load_private_key(key)?;
    let first = chain.first().ok_or(Error::NoCertificatesPresented)?;
    match CertifiedKey::new(vec![first_version::to_version_3(first)], key.clone()).keys_match() {
        // Accept an unknown result, because not every private key exposes its public key.
        Ok(()) | Err(Error::InconsistentKeys(InconsistentKeys::Unknown)) => {
            Ok(Arc::new(CertifiedKey::new(chain, key).into()))
        }
        Err(error) => Err(error),
    }
}
