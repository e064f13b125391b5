//! Reads Java key stores (JKS). The format is that of OpenJDK's `sun.security.provider.JavaKeyStore` and
//! `KeyProtector`.

use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use sha1::{Digest, Sha1};
use streamkeeper_net::certificates::der::{Der, dotted, tag};

use super::store::Contents;

const CORRUPT: &str = "the key store is truncated or corrupt";
const WRONG_PASSWORD: &str = "the password is wrong, or the key store is corrupt";
/// The constant that Java mixes into the checksum.
const WHITENER: &[u8] = b"Mighty Aphrodite";
const DIGEST_BYTES: usize = 20;

/// Reads a key store. Its keys may have a different password than the store.
pub(super) fn read(bytes: &[u8], password: &str, key_password: &str) -> Result<Contents, String> {
    let [password, key_password] = [password, key_password]
        .map(|text| text.encode_utf16().flat_map(u16::to_be_bytes).collect::<Vec<u8>>());
    let (body, expected_digest) =
        bytes.len().checked_sub(DIGEST_BYTES).map(|at| bytes.split_at(at)).ok_or(CORRUPT)?;
    // Like Java, skip the integrity check when there is no password.
    if !password.is_empty() {
        let digest = Sha1::new().chain_update(&password).chain_update(WHITENER).chain_update(body).finalize();
        if digest[..] != *expected_digest {
            return Err(WRONG_PASSWORD.to_owned());
        }
    }
    FieldReader(body).read_entries(&key_password).ok_or(CORRUPT)?
}

struct FieldReader<'a>(&'a [u8]);

impl<'a> FieldReader<'a> {
    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(taken)
    }

    fn int(&mut self) -> Option<u32> {
        self.take(4)?.try_into().ok().map(u32::from_be_bytes)
    }

    fn length_prefixed_bytes(&mut self) -> Option<&'a [u8]> {
        let length = self.int()?;
        self.take(length.try_into().ok()?)
    }

    fn text(&mut self) -> Option<&'a [u8]> {
        let length = self.take(2)?.try_into().ok().map(u16::from_be_bytes)?;
        self.take(length.into())
    }

    fn certificate(&mut self, version: u32) -> Option<CertificateDer<'static>> {
        if version == 2 {
            self.text()?;
        }
        Some(CertificateDer::from(self.length_prefixed_bytes()?.to_vec()))
    }

    /// Parses the store's entries. Returns `None` if they are malformed.
    fn read_entries(mut self, key_password: &[u8]) -> Option<Result<Contents, String>> {
        let _magic = self.int()?;
        let version = self.int()?;
        let entry_count = self.int()?;
        let mut contents = Contents::default();
        for _ in 0..entry_count {
            let kind = self.int()?;
            let _alias = self.text()?;
            let _date = self.take(8)?;
            match kind {
                1 => {
                    let key = decrypt_key(self.length_prefixed_bytes()?, key_password);
                    let chain_length = self.int()?;
                    let chain: Option<Vec<_>> =
                        (0..chain_length).map(|_| self.certificate(version)).collect();
                    match key {
                        Ok(key) => contents.keys.push((PrivateKeyDer::Pkcs8(key.into()), chain?)),
                        Err(problem) => return Some(Err(problem)),
                    }
                }
                2 => contents.certificates.push(self.certificate(version)?),
                _ => return None,
            }
        }
        Some(Ok(contents))
    }
}

/// Decrypts a key. The data consists of a salt, the key XORed with a chain of SHA-1 hashes, and a checksum.
fn decrypt_key(protected: &[u8], password: &[u8]) -> Result<Vec<u8>, String> {
    let mut info = Der(protected).sequence().ok_or(CORRUPT)?;
    let algorithm = info.sequence().and_then(|mut algorithm| algorithm.expect(tag::OID)).ok_or(CORRUPT)?;
    if dotted(algorithm.content).as_deref() != Some("1.3.6.1.4.1.42.2.17.1.1") {
        return Err(
            "the key uses a protection algorithm other than that of JKS; convert the store with: keytool \
         -importkeystore -srckeystore <old> -destkeystore <new> -deststoretype PKCS12"
                .to_owned(),
        );
    }

    let data = info.expect(tag::OCTET_STRING).ok_or(CORRUPT)?.content;
    let (salt, rest) = data.split_at_checked(DIGEST_BYTES).ok_or(CORRUPT)?;
    let (encrypted, expected_digest) =
        rest.len().checked_sub(DIGEST_BYTES).map(|at| rest.split_at(at)).ok_or(CORRUPT)?;

    let mut block = salt.to_vec();
    let mut key = Vec::with_capacity(encrypted.len());
    for chunk in encrypted.chunks(DIGEST_BYTES) {
        block = Sha1::new().chain_update(password).chain_update(&block).finalize().to_vec();
        key.extend(chunk.iter().zip(&block).map(|(byte, mask)| byte ^ mask));
    }

    let digest = Sha1::new().chain_update(password).chain_update(&key).finalize();
    match digest[..] == *expected_digest {
        true => Ok(key),
        false => {
            Err("the key's password differs from the store's; make them the same with: keytool -keypasswd"
                .to_owned())
        }
    }
}
