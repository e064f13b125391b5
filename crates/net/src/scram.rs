//! SCRAM (RFC 5802 and 7677) without channel binding: key derivation, and both sides of the exchange.
//! Performs no I/O.
//!
//! Invariant: keys, proofs and signatures are compared in constant time.

use std::borrow::Cow;
use std::fmt;
use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::{digest, hmac, pbkdf2};
use subtle::ConstantTimeEq;

/// The largest PBKDF2 iteration count that a client accepts from a server.
const MAX_CLIENT_ROUNDS: u32 = 1_000_000;

/// Normalizes a password with SASLprep (RFC 4013). A password with prohibited characters is used unchanged,
/// as in PostgreSQL.
pub fn saslprep(password: &str) -> Cow<'_, str> {
    stringprep::saslprep(password).unwrap_or(Cow::Borrowed(password))
}

/// Whether two secrets are equal. The time taken depends only on their lengths.
pub fn secrets_equal(left: &[u8], right: &[u8]) -> bool {
    left.ct_eq(right).into()
}

/// A SCRAM mechanism.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mechanism {
    /// SCRAM-SHA-256.
    Sha256,
    /// SCRAM-SHA-512.
    Sha512,
}

impl Mechanism {
    /// Derives `SaltedPassword`. The caller applies [`saslprep`] if its protocol does.
    pub fn salted_password(self, password: &str, salt: &[u8], rounds: NonZeroU32) -> Vec<u8> {
        let algorithm = match self {
            Self::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
            Self::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
        };
        let mut salted = vec![0; self.hmac().digest_algorithm().output_len()];
        pbkdf2::derive(algorithm, rounds, salt, password.as_bytes(), &mut salted);
        salted
    }

    /// Derives the keys that a server stores: `StoredKey`, followed by `ServerKey`.
    pub fn server_keys(self, salted_password: &[u8]) -> Vec<u8> {
        let stored_key = self.hash(self.sign(salted_password, "Client Key").as_ref());
        [stored_key.as_ref(), self.sign(salted_password, "Server Key").as_ref()].concat()
    }

    fn hmac(self) -> hmac::Algorithm {
        match self {
            Self::Sha256 => hmac::HMAC_SHA256,
            Self::Sha512 => hmac::HMAC_SHA512,
        }
    }

    fn hash(self, bytes: &[u8]) -> digest::Digest {
        digest::digest(self.hmac().digest_algorithm(), bytes)
    }

    fn sign(self, key: &[u8], message: &str) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(self.hmac(), key), message.as_bytes())
    }

    /// Builds the server's final message, which carries the server signature.
    fn server_final(self, server_key: &[u8], auth_message: &str) -> String {
        format!("v={}", STANDARD.encode(self.sign(server_key, auth_message)))
    }
}

fn xor(left: &[u8], right: &[u8]) -> Vec<u8> {
    left.iter().zip(right).map(|(left, right)| left ^ right).collect()
}

/// The client side of an exchange.
pub struct Client {
    mechanism: Mechanism,
    nonce: String,
    /// The `client-first-message-bare` of RFC 5802.
    first_bare: String,
}

/// The client's final message, and the expected response by which the client authenticates the server.
pub struct ClientFinal {
    /// The message to send.
    pub message: String,
    expected_response: String,
}

impl Client {
    /// Begins an exchange. The nonce must be random and printable, without commas.
    pub fn new(mechanism: Mechanism, user: &str, nonce: String) -> Self {
        let user = user.replace('=', "=3D").replace(',', "=2C");
        Self { mechanism, first_bare: format!("n={user},r={nonce}"), nonce }
    }

    /// The client's first message.
    pub fn first(&self) -> String {
        format!("n,,{}", self.first_bare)
    }

    /// Responds to the server's first message. Returns `None` if that message is malformed.
    pub fn respond(&self, challenge: &str, password: &str) -> Option<ClientFinal> {
        let attribute = |name| challenge.split(',').find_map(|part| part.strip_prefix(name));
        let nonce = attribute("r=").filter(|nonce| nonce.starts_with(&self.nonce))?;
        let salt = STANDARD.decode(attribute("s=")?).ok()?;
        let rounds: NonZeroU32 = attribute("i=")?.parse().ok()?;
        if rounds.get() > MAX_CLIENT_ROUNDS {
            return None;
        }

        let mechanism = self.mechanism;
        let salted = mechanism.salted_password(password, &salt, rounds);
        let keys = mechanism.server_keys(&salted);
        let (stored_key, server_key) = keys.split_at(salted.len());

        let without_proof = format!("c=biws,r={nonce}");
        let auth_message = format!("{},{challenge},{without_proof}", self.first_bare);
        let client_key = mechanism.sign(&salted, "Client Key");
        let proof = xor(client_key.as_ref(), mechanism.sign(stored_key, &auth_message).as_ref());
        Some(ClientFinal {
            message: format!("{without_proof},p={}", STANDARD.encode(proof)),
            expected_response: mechanism.server_final(server_key, &auth_message),
        })
    }
}

impl ClientFinal {
    /// Whether the server's final message proves that the server has the password's keys.
    pub fn verifies(&self, response: &[u8]) -> bool {
        secrets_equal(response, self.expected_response.as_bytes())
    }
}

/// The stored SCRAM-SHA-256 credentials against which a password is verified.
pub struct Verifier {
    /// The PBKDF2 iteration count.
    pub rounds: u32,
    /// The PBKDF2 salt.
    pub salt: Vec<u8>,
    /// `StoredKey`, followed by `ServerKey`.
    pub keys: Vec<u8>,
}

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Verifier")
    }
}

/// The server's state after the client's first message.
pub struct ServerExchange {
    /// The server's first message.
    pub challenge: String,
    /// The part of the client's final message that must precede the proof.
    without_proof: String,
    auth_message: String,
}

impl Verifier {
    /// Responds to the client's first message. Returns `None` if that message is malformed.
    pub fn begin(&self, client_first: &str, nonce: &str) -> Option<ServerExchange> {
        let (header, bare) =
            client_first.split_at_checked(3).filter(|(header, _)| matches!(*header, "n,," | "y,,"))?;
        let nonce = format!("{}{nonce}", bare.strip_prefix("n=")?.split(',').nth(1)?.strip_prefix("r=")?);
        let challenge = format!("r={nonce},s={},i={}", STANDARD.encode(&self.salt), self.rounds);
        let without_proof = format!("c={},r={nonce}", STANDARD.encode(header));
        let auth_message = format!("{bare},{challenge},{without_proof}");
        Some(ServerExchange { challenge, without_proof, auth_message })
    }

    /// Returns the server's final message, or `None` if the client's proof is invalid.
    pub fn finish(&self, exchange: &ServerExchange, client_final: &str) -> Option<String> {
        let mechanism = Mechanism::Sha256;
        let proof = client_final.strip_prefix(&exchange.without_proof)?.strip_prefix(",p=")?;
        let (stored_key, server_key) = self.keys.split_at_checked(digest::SHA256_OUTPUT_LEN)?;
        let proof = STANDARD.decode(proof).ok().filter(|proof| proof.len() == stored_key.len())?;
        let client_key = xor(&proof, mechanism.sign(stored_key, &exchange.auth_message).as_ref());
        if !secrets_equal(mechanism.hash(&client_key).as_ref(), stored_key) {
            return None;
        }
        Some(mechanism.server_final(server_key, &exchange.auth_message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";

    /// Creates the client and the server's verifier for the example in RFC 7677.
    fn client_and_verifier() -> (Client, Verifier) {
        let salt = STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let salted = Mechanism::Sha256.salted_password("pencil", &salt, 4096.try_into().unwrap());
        let verifier = Verifier { rounds: 4096, salt, keys: Mechanism::Sha256.server_keys(&salted) };
        (Client::new(Mechanism::Sha256, "user", "rOprNGfwEbeRWgbNEkqO".to_owned()), verifier)
    }

    #[test]
    fn both_sides_reproduce_the_example_of_rfc_7677() {
        let (client, verifier) = client_and_verifier();
        let exchange = verifier.begin(&client.first(), SERVER_NONCE).unwrap();
        let client_final = client.respond(&exchange.challenge, "pencil").unwrap();
        assert!(client_final.message.ends_with(",p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        let response = verifier.finish(&exchange, &client_final.message).unwrap();
        assert_eq!(response, "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=");
        assert!(
            client_final.verifies(response.as_bytes())
                && !client_final.verifies(b"v=")
                && !client_final.verifies(b"")
        );
    }

    #[test]
    fn the_server_rejects_wrong_replayed_and_malformed_messages() {
        let (client, verifier) = client_and_verifier();
        let exchange = verifier.begin(&client.first(), SERVER_NONCE).unwrap();
        let message = |password| client.respond(&exchange.challenge, password).unwrap().message;
        assert_eq!(verifier.finish(&exchange, &message("pen")), None);
        assert_eq!(verifier.finish(&exchange, &message("pencil").replace("VQ=", "VQA")), None);
        let other_exchange = verifier.begin(&client.first(), "another").unwrap();
        assert_eq!(verifier.finish(&other_exchange, &message("pencil")), None);
        for first in ["", "n,,", "p=tls-server-end-point,,n=,r=x", "n,,r=x"] {
            assert!(verifier.begin(first, "x").is_none(), "{first}");
        }
    }

    #[test]
    fn client_rejects_a_mismatched_nonce_and_an_invalid_iteration_count() {
        let client = Client::new(Mechanism::Sha512, "a=b,c", "n".to_owned());
        assert_eq!(client.first(), "n,,n=a=3Db=2Cc,r=n");
        assert!(client.respond("r=nm,s=AA==,i=1", "").is_some());
        for challenge in ["r=m,s=AA==,i=1", "r=nm,s=AA==,i=0", "r=nm,s=AA==,i=1000001", "r=nm,s=!,i=1", ""] {
            assert!(client.respond(challenge, "").is_none(), "{challenge}");
        }
    }

    #[test]
    fn saslprep_normalizes_unless_a_character_is_prohibited() {
        assert_eq!(["I\u{ad}X", "\u{2168}", "a\u{a0}b"].map(saslprep), ["IX", "IX", "a b"]);
        assert_eq!(saslprep("\u{2168}\u{7}"), "\u{2168}\u{7}");
    }
}
