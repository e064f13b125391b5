//! Re-encodes an X.509 version 1 certificate as version 3, for parsers that support only version 3.
//!
//! Invariant: the signature is verified over exactly the bytes that were originally signed.

use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, ServerName, SignatureVerificationAlgorithm,
};

use super::der::{self, Der, tag};
use super::hosts::common_name;

/// `[0] { INTEGER 2 }`: version 3.
const VERSION_3: &[u8] = &[0xa0, 3, 2, 1, 2];
const EXTENSIONS: u8 = 0xa3;
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 0x11];
/// Kinds of names in a subject's alternative names.
const DNS_NAME: u8 = 0x82;
const IP_ADDRESS: u8 = 0x87;

/// A version 1 certificate, re-encoded as version 3.
#[derive(Debug)]
pub(crate) struct ReencodedCertificate<'a> {
    /// The whole certificate.
    pub(crate) certificate: CertificateDer<'static>,
    /// The part of it that a signature covers.
    covered: Vec<u8>,
    /// What the issuer has signed in its place.
    signed: &'a [u8],
}

/// What to give to readers of version 3 in place of a certificate.
pub(crate) fn readable<'a>(certificate: &CertificateDer<'a>) -> CertificateDer<'a> {
    restate(certificate, false).map_or_else(|| certificate.clone(), |restated| restated.certificate)
}

/// Puts a certificate as version 3 does; `None` if it is not of version 1. `named`: with its common name as the name of a host, as Java
/// takes it where there is no other.
pub(crate) fn restate(certificate: &[u8], named: bool) -> Option<ReencodedCertificate<'_>> {
    let mut whole = Der(certificate);
    let mut parts = whole.sequence().filter(|_| whole.is_empty())?;
    let signed = parts.expect(tag::SEQUENCE)?;
    let mut fields = signed.inside();
    // Other versions begin with their number.
    fields.expect(tag::INTEGER)?;
    let (_signature, _issuer, _validity) = (fields.sequence()?, fields.sequence()?, fields.sequence()?);
    let subject = fields.sequence()?;
    let _public_key = fields.sequence()?;
    if !fields.is_empty() {
        return None;
    }
    let is_host = |name: &String| ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok();
    let host = if named { common_name(subject).filter(is_host) } else { None };
    let extensions = host.map(|host| alternative_name(&host));
    let mut covered = Vec::new();
    der::write(
        &mut covered,
        tag::SEQUENCE,
        &[VERSION_3, signed.content, extensions.as_deref().unwrap_or_default()],
    );
    let mut whole = Vec::new();
    der::write(&mut whole, tag::SEQUENCE, &[&covered, parts.0]);
    Some(ReencodedCertificate { certificate: whole.into(), covered, signed: signed.whole })
}

/// The extension that names a host.
fn alternative_name(host: &str) -> Vec<u8> {
    let wrap = |tag: u8, parts: &[&[u8]]| {
        let mut out = Vec::new();
        der::write(&mut out, tag, parts);
        out
    };
    let name = match host.parse() {
        Ok(std::net::IpAddr::V4(address)) => wrap(IP_ADDRESS, &[&address.octets()]),
        Ok(std::net::IpAddr::V6(address)) => wrap(IP_ADDRESS, &[&address.octets()]),
        Err(_) => wrap(DNS_NAME, &[host.as_bytes()]),
    };
    let names = wrap(tag::SEQUENCE, &[&name]);
    let extension =
        wrap(tag::SEQUENCE, &[&wrap(tag::OID, &[SUBJECT_ALT_NAME]), &wrap(tag::OCTET_STRING, &[&names])]);
    wrap(EXTENSIONS, &[&wrap(tag::SEQUENCE, &[&extension])])
}

/// A signature algorithm that, given the re-encoded certificate, verifies the signature over the original
/// bytes.
#[derive(Debug)]
pub(crate) struct OriginalBytesVerifier<'a> {
    pub(crate) algorithm: &'static dyn SignatureVerificationAlgorithm,
    pub(crate) restated: &'a ReencodedCertificate<'a>,
}

impl SignatureVerificationAlgorithm for OriginalBytesVerifier<'_> {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let message = if message == self.restated.covered { self.restated.signed } else { message };
        self.algorithm.verify_signature(public_key, message, signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}
