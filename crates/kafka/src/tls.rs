//! TLS settings for broker connections: the trusted CA certificates and the client certificate, in PEM
//! format.

use std::net::TcpStream;
use std::sync::Arc;

use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use streamkeeper_net::certificates;
use streamkeeper_net::stream::Stream;

use crate::Error;
use crate::settings::{Properties, invalid};

#[derive(Clone, Default)]
pub(crate) struct Tls {
    /// PEM; `None`: the system's.
    trusted: Option<Pem>,
    /// Certificates and the key, as PEM.
    own: Option<(Pem, Pem)>,
}

#[derive(Clone)]
enum Pem {
    File(String),
    Text(String),
}

impl Pem {
    fn read(&self) -> Result<Vec<u8>, Error> {
        match self {
            Self::Text(text) => Ok(text.clone().into_bytes()),
            Self::File(path) => {
                std::fs::read(path).map_err(|e| Error::Settings(format!("cannot read {path}: {e}")))
            }
        }
    }
}

impl Tls {
    pub(crate) fn from_properties(p: &mut Properties<'_>) -> Result<Self, Error> {
        for name in ["ssl.truststore.type", "ssl.keystore.type"] {
            match p.get(name) {
                None => {}
                Some(pem) if pem.eq_ignore_ascii_case("PEM") => {}
                Some(other) => {
                    return Err(invalid(
                        name,
                        other,
                        "PEM (`keytool -exportcert -rfc` and `openssl pkcs12` convert others)",
                    ));
                }
            }
        }
        if let Some(how) =
            p.get("ssl.endpoint.identification.algorithm").filter(|how| !how.eq_ignore_ascii_case("https"))
        {
            return Err(invalid(
                "ssl.endpoint.identification.algorithm",
                how,
                "https: hostname verification cannot be disabled",
            ));
        }
        if p.get("ssl.key.password").is_some() {
            return Err(Error::Settings(
                "Kafka's property 'ssl.key.password' is not supported: use an unencrypted key".into(),
            ));
        }
        let text = |text: &str| Pem::Text(text.to_owned());
        let file = |path: &str| Pem::File(path.to_owned());
        let trusted =
            p.get("ssl.truststore.certificates").map(text).or(p.get("ssl.truststore.location").map(file));
        let chain = p.get("ssl.keystore.certificate.chain").map(text);
        let own = match (chain, p.get("ssl.keystore.key").map(text), p.get("ssl.keystore.location").map(file))
        {
            (Some(chain), Some(key), _) => Some((chain, key)),
            // One file with both.
            (_, _, Some(both)) => Some((both.clone(), both)),
            _ => None,
        };
        Ok(Self { trusted, own })
    }

    /// Trusts the certificates in a file alone.
    pub(crate) fn trusting(file: String) -> Self {
        Self { trusted: Some(Pem::File(file)), own: None }
    }

    pub(crate) fn connect(&self, address: &str, stream: TcpStream) -> Result<Stream, Error> {
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
        Stream::secure(stream, host, Arc::new(self.config()?)).map_err(|e| Error::connection(address, e))
    }

    pub(crate) fn config(&self) -> Result<ClientConfig, Error> {
        let wrong = |what: &str, e: &dyn std::fmt::Display| Error::Settings(format!("{what} for Kafka: {e}"));
        let system = || certificates::of_system().map(|path| Pem::File(path.to_string_lossy().into_owned()));
        let trusted = self.trusted.clone().or_else(system);
        let trusted = trusted
            .ok_or_else(|| wrong("no CA certificates were found", &"set 'ssl.truststore.location'"))?;
        let mut roots = RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(&trusted.read()?) {
            // A system's bundle may have some of a kind that is not known.
            let _ = roots.add(certificate.map_err(|e| wrong("a trusted certificate is malformed", &e))?);
        }
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(|e| wrong("cannot initialize TLS", &e))?
            .with_root_certificates(roots);
        match &self.own {
            None => Ok(config.with_no_client_auth()),
            Some((chain, key)) => {
                let chain = CertificateDer::pem_slice_iter(&chain.read()?).collect::<Result<Vec<_>, _>>();
                let chain = chain.map_err(|e| wrong("the certificate is malformed", &e))?;
                let key = PrivateKeyDer::from_pem_slice(&key.read()?)
                    .map_err(|e| wrong("the key is malformed", &e))?;
                config
                    .with_client_auth_cert(chain, key)
                    .map_err(|e| wrong("the certificate cannot be used", &e))
            }
        }
    }
}
