//! Completes elliptic-curve private keys from Java key stores, which omit the public key that ring requires.

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use streamkeeper_net::certificates::der::{self, Der, dotted, tag};

const EC_PUBLIC_KEY: &str = "1.2.840.10045.2.1";
/// The tag of the public key in RFC 5915's `ECPrivateKey`.
const PUBLIC_KEY_TAG: u8 = 0xa1;

/// Adds the certificate's public key to an EC private key that lacks it. Returns any other key unchanged.
pub(super) fn with_public_key(
    key: PrivateKeyDer<'static>,
    certificate: Option<&CertificateDer>,
) -> PrivateKeyDer<'static> {
    let completed = match (&key, certificate) {
        (PrivateKeyDer::Pkcs8(key), Some(certificate)) => add_public_key(key.secret_pkcs8_der(), certificate),
        _ => None,
    };
    completed.map_or(key, |completed| PrivateKeyDer::Pkcs8(completed.into()))
}

fn add_public_key(key: &[u8], certificate: &[u8]) -> Option<Vec<u8>> {
    let mut fields = Der(key).sequence()?;
    let version = fields.expect(tag::INTEGER)?;
    let algorithm = fields.expect(tag::SEQUENCE)?;
    if dotted(algorithm.inside().expect(tag::OID)?.content)? != EC_PUBLIC_KEY {
        return None;
    }

    let mut ec_key = fields.expect(tag::OCTET_STRING)?.inside().sequence()?;
    let ec_version = ec_key.expect(tag::INTEGER)?;
    let secret = ec_key.expect(tag::OCTET_STRING)?;
    ec_key.optional(tag::CONTEXT_0);
    if ec_key.optional(PUBLIC_KEY_TAG).is_some() {
        return None;
    }

    let public = encode_der(PUBLIC_KEY_TAG, &[der::names_of(certificate)?.public_key]);
    let ec_key = encode_der(tag::SEQUENCE, &[ec_version.whole, secret.whole, &public]);
    let ec_key = encode_der(tag::OCTET_STRING, &[&ec_key]);
    Some(encode_der(tag::SEQUENCE, &[version.whole, algorithm.whole, &ec_key]))
}

fn encode_der(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    der::write(&mut out, tag, parts);
    out
}
