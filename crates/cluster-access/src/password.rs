//! Salted, deliberately slow password hashes, stored as `$NAME$ROUNDS$SALT$SUM`.
//!
//! `scram-sha-256` stores the two keys of RFC 5802, which are not enough to authenticate. `pbkdf2-sha256`
//! (passlib's format) stores the value from which they are derived, so anyone who reads it can pass SCRAM
//! authentication.
//!
//! New passwords are normalized with SASLprep before hashing, as PostgreSQL clients do. Earlier releases
//! hashed the password unchanged, so verification tries both forms.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::sync::LazyLock;

use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use ring::hmac;
use ring::pbkdf2::{self, PBKDF2_HMAC_SHA256};
use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_net::scram::{Mechanism, saslprep, secrets_equal};

const PBKDF2: &str = "pbkdf2-sha256";
const SCRAM: &str = "scram-sha-256";

/// Iteration count for new passwords. PostgreSQL drivers compute these iterations, and some reject higher
/// counts.
const DEFAULT_ROUNDS: NonZeroU32 = NonZeroU32::new(100_000).expect("not zero");

/// Maximum iteration count. With more, a login would take minutes.
const MAX_ROUNDS: u32 = 10_000_000;

/// A salted password hash, in SCRAM or PBKDF2 format.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash {
    is_scram: bool,
    rounds: NonZeroU32,
    salt: Vec<u8>,
    digest: Vec<u8>,
}

impl PasswordHash {
    /// Hashes a new password with a random salt.
    ///
    /// # Errors
    /// When the system has no random bytes.
    pub fn new(password: &str) -> Result<Self, String> {
        let mut salt = vec![0; 16];
        SystemRandom::new()
            .fill(&mut salt)
            .map_err(|_| "the system's random number generator failed".to_owned())?;
        let hash = Self { salt, ..Self::dummy() };
        Ok(Self { digest: hash.derive_scram_keys(&saslprep(password)), ..hash })
    }

    fn derive_scram_keys(&self, password: &str) -> Vec<u8> {
        Mechanism::Sha256.server_keys(&Mechanism::Sha256.salted_password(password, &self.salt, self.rounds))
    }

    /// Whether `password` matches this hash. The check is deliberately slow.
    pub(crate) fn is_of(&self, password: &str) -> bool {
        let prepared = saslprep(password);
        self.matches(&prepared) || prepared != password && self.matches(password)
    }

    fn matches(&self, password: &str) -> bool {
        if self.is_scram {
            return secrets_equal(&self.derive_scram_keys(password), &self.digest);
        }
        pbkdf2::verify(PBKDF2_HMAC_SHA256, self.rounds, &self.salt, password.as_bytes(), &self.digest).is_ok()
    }

    /// The SCRAM-SHA-256 parameters: iteration count, salt, and StoredKey followed by ServerKey.
    pub fn for_scram(&self) -> (u32, Vec<u8>, Vec<u8>) {
        let keys =
            if self.is_scram { self.digest.clone() } else { Mechanism::Sha256.server_keys(&self.digest) };
        (self.rounds.get(), self.salt.clone(), keys)
    }

    /// A dummy hash that matches no password, and takes as long to verify as a new one.
    pub(super) fn dummy() -> Self {
        Self { is_scram: true, rounds: DEFAULT_ROUNDS, salt: vec![0; 16], digest: vec![0; 64] }
    }

    /// A dummy hash with a distinct salt for each name, so that an unknown user appears to exist.
    pub(super) fn dummy_for_name(name: &str) -> Self {
        static KEY: LazyLock<Option<hmac::Key>> =
            LazyLock::new(|| hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new()).ok());
        let salt =
            KEY.as_ref().map_or(vec![0; 16], |key| hmac::sign(key, name.as_bytes()).as_ref()[..16].to_vec());
        Self { salt, ..Self::dummy() }
    }
}

/// Hides the hash from logs, because it allows offline guessing.
impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("…")
    }
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |bytes: &[u8]| STANDARD_NO_PAD.encode(bytes).replace('+', ".");
        let name = if self.is_scram { SCRAM } else { PBKDF2 };
        write!(f, "${name}${}${}${}", self.rounds, text(&self.salt), text(&self.digest))
    }
}

impl FromStr for PasswordHash {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let malformed = || {
            format!(
                "expected a password hash of the form ${SCRAM}$ROUNDS$SALT$SUM; create it with \
             `streamkeeper user add`"
            )
        };
        let parts: Vec<&str> = text.split('$').collect();
        let ["", name @ (SCRAM | PBKDF2), rounds, salt, digest] = parts[..] else { return Err(malformed()) };

        let bytes = |text: &str| STANDARD_NO_PAD.decode(text.replace('.', "+")).map_err(|_| malformed());
        let rounds = rounds.parse::<NonZeroU32>().map_err(|_| malformed())?;
        if rounds.get() > MAX_ROUNDS {
            return Err(format!("the password hash has {rounds} rounds; the maximum is {MAX_ROUNDS}"));
        }

        let hash = Self { is_scram: name == SCRAM, rounds, salt: bytes(salt)?, digest: bytes(digest)? };
        if hash.digest.len() < 16 || hash.is_scram && hash.digest.len() != 64 {
            Err(malformed())
        } else {
            Ok(hash)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Python's `hashlib.pbkdf2_hmac("sha256", b"open sesame", b"salt+salt", 1000)`, in passlib's format.
    const PASSLIB_HASH: &str = "$pbkdf2-sha256$1000$c2FsdCtzYWx0$SoqmdMTLvsmM9wUU9DXdbzV85NZuqE3dykxvpqL6bpQ";

    #[test]
    fn hash_verifies_only_its_own_password() {
        let passlib_hash: PasswordHash = PASSLIB_HASH.parse().expect("the hash should parse");
        assert!(passlib_hash.is_of("open sesame") && !passlib_hash.is_of("open sesam"));
        assert_eq!(
            (passlib_hash.to_string(), format!("{passlib_hash:?}")),
            (PASSLIB_HASH.to_owned(), "…".to_owned())
        );
        let new = PasswordHash::new("x").expect("random bytes");
        assert!(new.is_of("x") && new != PasswordHash::new("x").expect("random bytes"));
        assert!(!new.is_of("y") && !PasswordHash::dummy_for_name("x").is_of("x"));
        assert_eq!(
            passlib_hash.for_scram().2,
            passlib_hash.derive_scram_keys("open sesame"),
            "both forms serve SCRAM"
        );
        assert_eq!(new.to_string().parse(), Ok(new));
    }

    #[test]
    fn new_hashes_use_saslprep_and_earlier_hashes_still_verify() {
        let typed = "cafe\u{301}\u{a0}1";
        let prepared = "caf\u{e9} 1";
        let new = PasswordHash::new(typed).expect("random bytes");
        assert_eq!(new.digest, new.derive_scram_keys(prepared));
        let quick = PasswordHash { rounds: NonZeroU32::MIN, ..new };
        for stored in [typed, prepared] {
            let hash = PasswordHash { digest: quick.derive_scram_keys(stored), ..quick.clone() };
            assert!(hash.is_of(typed) && !hash.is_of("cafe 1"), "{stored}");
        }
    }

    #[test]
    fn malformed_hash_is_rejected() {
        for text in [
            "",
            "secret",
            "$pbkdf2-sha256$0$c2FsdA$c2FsdHNhbHRzYWx0c2FsdHNhbHQ",
            "$pbkdf2-sha256$99999999$c2FsdA$c2FsdHNhbHRzYWx0c2FsdHNhbHQ",
            "$pbkdf2-sha256$1000$c2FsdA$",
            "$pbkdf2-sha256$1000$c2FsdA$!!!!",
            "$6$rounds$salt$sum",
        ] {
            assert!(
                text.parse::<PasswordHash>().is_err_and(|e| text.is_empty() || !e.contains(text)),
                "{text}"
            );
        }
    }
}
