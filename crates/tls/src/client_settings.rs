//! TLS settings for clients of databases and search engines: certificate verification and client certificates.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use streamkeeper_net::certificates::{self, HostCheck};
use streamkeeper_net::crypto;

use crate::store::{self, KeyPair};
use crate::{Secret, Store};

/// Whether TLS is required, and how the server's certificate is verified.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum SslMode {
    Disable,
    /// TLS if the server supports it, without verifying its certificate.
    #[default]
    Prefer,
    /// TLS, without verifying the certificate.
    Require,
    /// TLS with a trusted certificate.
    VerifyCa,
    /// TLS with a trusted certificate that matches the server's host name.
    VerifyFull,
}

/// TLS client settings: the mode, the trusted CA certificates, and the client certificate and key.
#[derive(Debug, Clone, Default)]
pub struct TlsClientSettings {
    pub mode: SslMode,
    /// The file of CA certificates, as PEM, DER, JKS or PKCS #12. `None` uses the system's CA bundle.
    pub trusted: Option<PathBuf>,
    /// The password of `trusted`, if that is a key store.
    pub trust_password: Option<Secret>,
    /// The client's certificate and key in one file. It overrides `own`.
    pub key_store: Option<Store>,
    /// The client's certificate and key files, as PEM or DER.
    pub own: Option<(PathBuf, PathBuf)>,
}

impl TlsClientSettings {
    /// Builds the rustls client configuration.
    ///
    /// # Errors
    /// If a certificate or key file is unreadable or invalid.
    pub fn config(&self) -> Result<ClientConfig, String> {
        let provider = Arc::new(crypto::provider());
        let verifier = match self.mode {
            SslMode::Disable | SslMode::Prefer | SslMode::Require => {
                certificates::any_server(provider.clone())
            }
            SslMode::VerifyCa | SslMode::VerifyFull => {
                let host = if self.mode == SslMode::VerifyCa { HostCheck::Never } else { HostCheck::Always };
                let file = self.trusted.clone().or_else(certificates::of_system);
                let mut trust = certificates::Trust { host, ..Arc::new(RootCertStore::empty()).into() };
                for certificate in
                    self.read_ca_certificates(file.ok_or("no system CA certificates were found")?)?
                {
                    // Skip unsupported certificates, which a system bundle may contain.
                    let _ = trust.add(certificate);
                }
                let verifier = certificates::servers(trust, provider.clone());
                verifier.map_err(|e| format!("no usable CA certificate: {e}"))?
            }
        };

        let config = ClientConfig::builder_with_provider(provider.clone())
            .with_safe_default_protocol_versions()
            .map_err(|e| format!("cannot initialize TLS: {e}"))?
            .dangerous()
            .with_custom_certificate_verifier(verifier);

        let (certificate, KeyPair { chain, key }) = match (&self.key_store, &self.own) {
            (Some(file), _) => {
                (&file.location, store::key_pair("the key store", file).map_err(|e| e.to_string())?)
            }
            (None, Some((certificate, key))) => {
                (certificate, KeyPair { chain: read_certificates(certificate)?, key: read_private_key(key)? })
            }
            (None, None) => return Ok(config.with_no_client_auth()),
        };
        let identity = certificates::own(chain, key, &provider);
        let identity = identity
            .map_err(|e| format!("cannot use the client certificate {}: {e}", certificate.display()))?;
        Ok(config.with_client_cert_resolver(identity))
    }

    fn read_ca_certificates(&self, location: PathBuf) -> Result<Vec<CertificateDer<'static>>, String> {
        if !is_key_store(&read(&location)?) {
            return read_certificates(&location);
        }
        let file = Store { location, password: self.trust_password.clone(), ..Store::default() };
        store::certificates("the trust store", &file).map_err(|e| e.to_string())
    }
}

/// Whether a file is JKS or PKCS #12. A PKCS #12 file is a DER sequence, like a certificate, but its first
/// element is an integer.
fn is_key_store(bytes: &[u8]) -> bool {
    match bytes {
        [0xfe, 0xed, 0xfe, 0xed, ..] => true,
        [0x30, length, rest @ ..] => rest.get(usize::from(length.saturating_sub(0x80))) == Some(&0x02),
        _ => false,
    }
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    std::fs::read(path).map_err(|e| format!("cannot read {}: {e}", path.display()))
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let bytes = read(path)?;
    if bytes.starts_with(&[0x30]) {
        return Ok(vec![CertificateDer::from(bytes)]);
    }
    let found = CertificateDer::pem_slice_iter(&bytes).collect::<Result<Vec<_>, _>>();
    match found {
        Ok(found) if !found.is_empty() => Ok(found),
        Ok(_) => Err(format!("{} contains no certificate", path.display())),
        Err(e) => Err(format!("{} is malformed: {e}", path.display())),
    }
}

fn read_private_key(path: &Path) -> Result<PrivateKeyDer<'static>, String> {
    let bytes = read(path)?;
    let key = match bytes.first() {
        Some(0x30) => PrivateKeyDer::try_from(bytes).map_err(ToString::to_string),
        _ => PrivateKeyDer::from_pem_slice(&bytes).map_err(|e| e.to_string()),
    };
    key.map_err(|e| {
        format!("{} contains no unencrypted private key in PEM or PKCS-8 format: {e}", path.display())
    })
}
