//! Client authentication: the available schemes, and whether authentication is required.

use std::collections::BTreeMap;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use sha1::{Digest, Sha1};
use sha2::{Sha224, Sha256, Sha384, Sha512, Sha512_224, Sha512_256};
use streamkeeper_tls::Secret;
use streamkeeper_zk_client::acl::Id;
use streamkeeper_zk_client::proto::Code;

/// The server's client authentication settings.
#[derive(Debug, Clone, Default)]
pub struct Authentication {
    /// The super user's `super:<hash>`. That user bypasses all ACLs
    /// (`DigestAuthenticationProvider.superDigest`).
    pub super_digest: Option<String>,
    /// How passwords are hashed (`DigestAuthenticationProvider.digestAlg`).
    pub digest_algorithm: DigestAlgorithm,
    /// The schemes that are switched off, such as `digest`.
    pub disabled_schemes: Vec<String>,
    /// A client must authenticate with one of these schemes before any other request
    /// (`enforce.auth.schemes`).
    pub enforced_schemes: Vec<String>,
    /// Unless this is empty, a client must prove one of these `user:<hash>` identities before any other request.
    /// Enforcing the scheme `digest` would not do, because that scheme accepts every password.
    pub admitted_digests: Vec<String>,
    /// The names that the `ensemble` scheme accepts (`ensembleAuthName`). An empty list accepts any name, and
    /// `None` disables the scheme.
    pub ensemble_names: Option<Vec<String>>,
    /// The SASL DIGEST-MD5 settings, or `None` if SASL is disabled.
    pub sasl: Option<SaslSettings>,
    /// The secret seed of SASL nonces. The server fills it with random bytes at each start.
    pub nonce_seed: [u8; 32],
}

/// Settings of SASL DIGEST-MD5.
#[derive(Debug, Clone, Default)]
pub struct SaslSettings {
    /// Users and their passwords.
    pub users: BTreeMap<String, Secret>,
    /// The users that bypass all ACLs (`superUser`).
    pub super_users: Vec<String>,
    /// Whether a client stays connected, unauthenticated, after SASL fails (`allowSaslFailedClients`).
    pub allow_failed: bool,
}

impl Authentication {
    /// Returns the identities that `auth` proves under `scheme`, like Apache's authentication providers.
    pub(crate) fn authenticate(&self, scheme: &str, auth: &[u8], ids: &[Id]) -> Result<Vec<Id>, Code> {
        if self.disabled_schemes.iter().any(|disabled| disabled == scheme) {
            return Err(Code::AuthFailed);
        }
        match scheme {
            "digest" => {
                let digest = self.digest_algorithm.digest_of(auth);
                let mut proved = Vec::new();
                if self.super_digest.as_deref() == Some(&digest) {
                    proved.push(Id::new("super", ""));
                }
                proved.push(Id::new("digest", &digest));
                Ok(proved)
            }
            // The `ip` identity comes from the connection's address, and needs no credentials.
            "ip" => Ok(ids.iter().filter(|id| &*id.scheme == "ip").cloned().collect()),
            // The certificate was verified in the TLS handshake.
            "x509" => {
                let proved: Vec<Id> = ids.iter().filter(|id| &*id.scheme == "x509").cloned().collect();
                if proved.is_empty() { Err(Code::AuthFailed) } else { Ok(proved) }
            }
            // This scheme adds no identity. The client only checks that it has reached the right ensemble.
            "ensemble" => match &self.ensemble_names {
                Some(names) if auth.is_empty() || names.is_empty() => Ok(Vec::new()),
                Some(names) if names.iter().any(|name| name.as_bytes() == auth) => Ok(Vec::new()),
                _ => Err(Code::AuthFailed),
            },
            _ => Err(Code::AuthFailed),
        }
    }

    /// Checks that the client has authenticated with an enforced scheme and an admitted digest, if there are any.
    pub(crate) fn enforce(&self, ids: &[Id]) -> Result<(), Code> {
        let proved = |scheme: &String| ids.iter().any(|id| *id.scheme == **scheme);
        let has_scheme = self.enforced_schemes.is_empty() || self.enforced_schemes.iter().any(proved);
        let is_admitted = |id: &Id| {
            &*id.scheme == "digest" && self.admitted_digests.iter().any(|digest| **digest == *id.id)
        };
        match has_scheme && (self.admitted_digests.is_empty() || ids.iter().any(is_admitted)) {
            true => Ok(()),
            false => Err(Code::SessionClosedRequireSaslAuth),
        }
    }

    /// Whether clients must authenticate with SASL. If so, a failure always closes the connection.
    pub(crate) fn requires_sasl(&self) -> bool {
        self.enforced_schemes.iter().any(|scheme| scheme == "sasl")
    }

    /// An unpredictable SASL nonce for a connection: a hash of the seed and the connection id.
    pub(crate) fn nonce(&self, connection: u64) -> String {
        let hash =
            Sha256::new().chain_update(self.nonce_seed).chain_update(connection.to_be_bytes()).finalize();
        STANDARD.encode(hash)
    }
}

/// How the scheme `digest` hashes passwords.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[allow(missing_docs)]
pub enum DigestAlgorithm {
    Md5,
    #[default]
    Sha1,
    Sha224,
    Sha256,
    Sha384,
    Sha512,
    Sha512_224,
    Sha512_256,
}

impl DigestAlgorithm {
    /// The names of the supported algorithms.
    pub(crate) const NAMES: &str = "SHA1, SHA-224, SHA-256, SHA-384, SHA-512, SHA-512/224, SHA-512/256, MD5";

    /// The algorithm that Java's `MessageDigest` knows by this name.
    pub(crate) fn from_java_name(name: &str) -> Option<DigestAlgorithm> {
        Some(match name.to_ascii_uppercase().as_str() {
            "MD5" => DigestAlgorithm::Md5,
            "SHA" | "SHA1" | "SHA-1" => DigestAlgorithm::Sha1,
            "SHA224" | "SHA-224" => DigestAlgorithm::Sha224,
            "SHA256" | "SHA-256" => DigestAlgorithm::Sha256,
            "SHA384" | "SHA-384" => DigestAlgorithm::Sha384,
            "SHA512" | "SHA-512" => DigestAlgorithm::Sha512,
            "SHA512/224" | "SHA-512/224" => DigestAlgorithm::Sha512_224,
            "SHA512/256" | "SHA-512/256" => DigestAlgorithm::Sha512_256,
            _ => return None,
        })
    }

    /// Hashes `user:password` into `user:base64(hash(user:password))`, like ZooKeeper's
    /// `DigestAuthenticationProvider`.
    pub fn digest_of(self, user_and_password: &[u8]) -> String {
        let text = String::from_utf8_lossy(user_and_password);
        let bytes = text.as_bytes();
        let hash = match self {
            DigestAlgorithm::Md5 => STANDARD.encode(md5::Md5::digest(bytes)),
            DigestAlgorithm::Sha1 => STANDARD.encode(Sha1::digest(bytes)),
            DigestAlgorithm::Sha224 => STANDARD.encode(Sha224::digest(bytes)),
            DigestAlgorithm::Sha256 => STANDARD.encode(Sha256::digest(bytes)),
            DigestAlgorithm::Sha384 => STANDARD.encode(Sha384::digest(bytes)),
            DigestAlgorithm::Sha512 => STANDARD.encode(Sha512::digest(bytes)),
            DigestAlgorithm::Sha512_224 => STANDARD.encode(Sha512_224::digest(bytes)),
            DigestAlgorithm::Sha512_256 => STANDARD.encode(Sha512_256::digest(bytes)),
        };
        format!("{}:{hash}", text.split(':').next().unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_digests_match_zookeeper() {
        // The first case is from ZooKeeper's documentation. The others are the output of its
        // `DigestAuthenticationProvider`.
        for (name, text, digest) in [
            ("SHA1", &b"super:superpw"[..], "super:g9oN2HttPfn8MMWJZ2r45Np/LIA="),
            ("SHA1", b"a:b:c", "a:cLzgnoJ6mP5qz3w+mwvPE2vDgu0="),
            ("SHA1", b"noColon", "noColon:1iARQVlpyO0wQkDZk1DZb1pOiC8="),
            ("SHA-256", b"super:superpw", "super:NhrDsglBUaCwNy464nxjg/Ig/dwhOCotNQxX54rqg50="),
            (
                "SHA-512",
                b"super:superpw",
                "super:qT5NrG28chvcJYXI29lh1kO1uJ+x80PJNDkNatWXAlOd05fYNovtcDcx38J39plrBq+SphmV85uUmCQJ5mD44A==",
            ),
            ("MD5", b"super:superpw", "super:Rl9hUgQoaOqJhhKxoihhhQ=="),
            ("SHA-512/256", b"super:superpw", "super:KS7ODoASf5glW5W0FRTgrh8LBUPEkyKYOFFB7OtI8w0="),
        ] {
            assert_eq!(DigestAlgorithm::from_java_name(name).unwrap().digest_of(text), digest);
        }
        assert_eq!(DigestAlgorithm::from_java_name("RipeMD160"), None);
    }

    #[test]
    fn each_scheme_yields_its_identities_or_fails() {
        let digest = "super:g9oN2HttPfn8MMWJZ2r45Np/LIA=";
        let mut authentication = Authentication {
            super_digest: Some(digest.to_owned()),
            ensemble_names: Some(vec!["here".to_owned()]),
            ..Authentication::default()
        };

        let ip = Id::new("ip", "1.2.3.4");
        let cert = Id::new("x509", "CN=a");
        let ids = [ip.clone(), cert.clone()];
        for (scheme, auth, proved) in [
            ("digest", &b"super:superpw"[..], Ok(vec![Id::new("super", ""), Id::new("digest", digest)])),
            ("ip", b"", Ok(vec![ip])),
            ("x509", b"", Ok(vec![cert])),
            ("ensemble", b"here", Ok(vec![])),
            ("ensemble", b"", Ok(vec![])),
            ("ensemble", b"there", Err(Code::AuthFailed)),
            ("sasl", b"x", Err(Code::AuthFailed)),
            ("world", b"anyone", Err(Code::AuthFailed)),
            ("super", b"", Err(Code::AuthFailed)),
        ] {
            assert_eq!(authentication.authenticate(scheme, auth, &ids), proved, "{scheme}");
        }
        assert_eq!(authentication.authenticate("x509", b"", &ids[..1]), Err(Code::AuthFailed));

        authentication.disabled_schemes = vec!["digest".to_owned()];
        assert_eq!(authentication.authenticate("digest", b"a:b", &ids), Err(Code::AuthFailed));

        authentication.enforced_schemes = vec!["sasl".to_owned(), "x509".to_owned()];
        assert_eq!(authentication.enforce(&ids), Ok(()));
        assert_eq!(authentication.enforce(&ids[..1]), Err(Code::SessionClosedRequireSaslAuth));
        assert!(authentication.requires_sasl());

        assert_ne!(authentication.nonce(1), authentication.nonce(2));
    }
}
