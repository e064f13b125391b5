//! PKCS #12 files (RFC 7292), as Java and OpenSSL write them.

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use streamkeeper_net::certificates::der::{Der, dotted, tag};

use super::pbe;
use super::store::Contents;

const CORRUPT: &str = "the file is not PKCS #12, or is corrupt";

/// The `localKeyId` that links a key to its certificate, and the DER bytes of that key or certificate.
type BagEntry = (Option<Vec<u8>>, Vec<u8>);

#[derive(Default)]
struct Bags {
    keys: Vec<BagEntry>,
    certificates: Vec<BagEntry>,
}

/// Reads the keys and certificates of a PKCS #12 file.
pub(super) fn read(bytes: &[u8], password: &str) -> Result<Contents, String> {
    let mut file = Der(bytes).sequence().ok_or(CORRUPT)?;
    file.number().ok_or(CORRUPT)?;
    let content = plain_content(file.sequence().ok_or(CORRUPT)?).ok_or(CORRUPT)?;
    // A file without a MAC has no password.
    if let Some(mac) = file.sequence() {
        pbe::verify_mac(mac, password, content)?;
    }
    let mut bags = Bags::default();
    let mut safes = Der(content).sequence().ok_or(CORRUPT)?;
    while !safes.is_empty() {
        let safe = safes.sequence().ok_or(CORRUPT)?;
        match plain_content(safe) {
            Some(plain) => bags.read(plain, password)?,
            None => bags.read(&decrypt_content(safe, password)?, password)?,
        }
    }
    Ok(bags.contents())
}

/// The content of a `ContentInfo` of type `data`.
fn plain_content(mut info: Der<'_>) -> Option<&[u8]> {
    let kind = dotted(info.expect(tag::OID)?.content)?;
    let content = info.expect(tag::CONTEXT_0)?.inside().expect(tag::OCTET_STRING)?;
    (kind == "1.2.840.113549.1.7.1").then_some(content.content)
}

/// Decrypts the content of a `ContentInfo` of type `encryptedData`.
fn decrypt_content(mut info: Der, password: &str) -> Result<Vec<u8>, String> {
    let kind = info.expect(tag::OID).and_then(|oid| dotted(oid.content)).ok_or(CORRUPT)?;
    if kind != "1.2.840.113549.1.7.6" {
        return Err(format!(
            "the content type {kind} is not supported; rewrite the file with keytool or openssl"
        ));
    }

    let (algorithm, data) = encrypted_parts(info).ok_or(CORRUPT)?;
    pbe::decrypt(algorithm, password, &data)
}

/// Splits the content of an `encryptedData` into the encryption algorithm and the ciphertext.
fn encrypted_parts(mut info: Der<'_>) -> Option<(Der<'_>, Vec<u8>)> {
    let mut content = info.expect(tag::CONTEXT_0)?.inside().sequence()?;
    content.number()?;
    let mut parts = content.sequence()?;
    parts.expect(tag::OID)?;
    let algorithm = parts.sequence()?;
    let data = parts.value()?;

    // The octet string is primitive (0x80) or constructed from pieces (0xa0).
    match data.tag {
        0x80 => Some((algorithm, data.content.to_vec())),
        tag::CONTEXT_0 => {
            let mut pieces = data.inside();
            let mut ciphertext = Vec::new();
            while !pieces.is_empty() {
                ciphertext.extend_from_slice(pieces.expect(tag::OCTET_STRING)?.content);
            }
            Some((algorithm, ciphertext))
        }
        _ => None,
    }
}

impl Bags {
    fn read(&mut self, bytes: &[u8], password: &str) -> Result<(), String> {
        let mut bags = Der(bytes).sequence().ok_or(CORRUPT)?;
        while !bags.is_empty() {
            let mut bag = bags.sequence().ok_or(CORRUPT)?;
            let kind = bag.expect(tag::OID).and_then(|oid| dotted(oid.content)).ok_or(CORRUPT)?;
            let mut value = bag.expect(tag::CONTEXT_0).ok_or(CORRUPT)?.inside();
            let id = bag.expect(tag::SET).and_then(|attributes| key_id(attributes.inside()));
            match &*kind {
                "1.2.840.113549.1.12.10.1.1" => {
                    self.keys.push((id, value.value().ok_or(CORRUPT)?.whole.to_vec()))
                }
                "1.2.840.113549.1.12.10.1.2" => self.keys.push((id, pbe::decrypt_key(value, password)?)),
                "1.2.840.113549.1.12.10.1.3" => {
                    self.certificates.push((id, certificate(value).ok_or(CORRUPT)?))
                }
                // Ignore revocation lists and secret bags.
                _ => {}
            }
        }
        Ok(())
    }

    /// Pairs each key with its certificate chain. The remaining certificates are trusted ones.
    fn contents(self) -> Contents {
        let Bags { keys, mut certificates } = self;
        let mut contents = Contents::default();
        for (id, key) in keys {
            let leaf = certificates.iter().position(|(other, _)| id.is_some() && *other == id);
            let mut next = leaf.or((!certificates.is_empty()).then_some(0));
            let mut chain: Vec<CertificateDer<'static>> = Vec::new();
            while let Some(at) = next {
                let (_, certificate) = certificates.remove(at);
                let issuer = streamkeeper_net::certificates::der::names_of(&certificate)
                    .map(|names| names.issuer.to_vec());
                chain.push(certificate.into());
                next = certificates.iter().position(|(_, other)| {
                    issuer.as_deref().is_some_and(|issuer| {
                        streamkeeper_net::certificates::der::names_of(other)
                            .is_some_and(|names| names.subject == issuer)
                    })
                });
            }
            contents.keys.push((PrivateKeyDer::Pkcs8(key.into()), chain));
        }
        contents.certificates = certificates.into_iter().map(|(_, certificate)| certificate.into()).collect();
        contents
    }
}

/// Returns the value of the `localKeyId` attribute, if present.
fn key_id(mut attributes: Der) -> Option<Vec<u8>> {
    while !attributes.is_empty() {
        let mut attribute = attributes.sequence()?;
        let kind = dotted(attribute.expect(tag::OID)?.content)?;
        if kind == "1.2.840.113549.1.9.21" {
            let value = attribute.expect(tag::SET)?.inside().expect(tag::OCTET_STRING)?;
            return Some(value.content.to_vec());
        }
    }
    None
}

fn certificate(mut value: Der) -> Option<Vec<u8>> {
    let mut bag = value.sequence()?;
    let kind = dotted(bag.expect(tag::OID)?.content)?;
    let certificate = bag.expect(tag::CONTEXT_0)?.inside().expect(tag::OCTET_STRING)?;
    (kind == "1.2.840.113549.1.9.22.1").then(|| certificate.content.to_vec())
}
