//! Server side of SCRAM-SHA-256 (RFC 5802 and 7677), without channel binding. Performs no I/O.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use ring::hmac;

pub(crate) const MECHANISM: &str = "SCRAM-SHA-256";

/// The stored SCRAM credentials against which a password is verified.
pub struct Verifier {
    /// Of PBKDF2.
    pub rounds: u32,
    /// Its salt.
    pub salt: Vec<u8>,
    /// StoredKey, and ServerKey behind it.
    pub keys: Vec<u8>,
}

impl std::fmt::Debug for Verifier {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Verifier")
    }
}

/// The state of a SCRAM exchange after the client's first message.
pub(crate) struct ScramExchange {
    /// What the server answers.
    pub(crate) challenge: String,
    /// What the client's last message has to begin with.
    expected: String,
    /// What is signed.
    said: String,
}

fn sign(key: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
}

impl Verifier {
    /// `None`: the message is malformed.
    pub(crate) fn begin(&self, first: &str, nonce: &str) -> Option<ScramExchange> {
        let (header, bare) =
            first.split_at_checked(3).filter(|(header, _)| matches!(*header, "n,," | "y,,"))?;
        let nonce = format!("{}{nonce}", bare.strip_prefix("n=")?.split(',').nth(1)?.strip_prefix("r=")?);
        let challenge = format!("r={nonce},s={},i={}", STANDARD.encode(&self.salt), self.rounds);
        Some(ScramExchange {
            expected: format!("c={},r={nonce}", STANDARD.encode(header)),
            said: format!("{bare},{challenge}"),
            challenge,
        })
    }

    /// The server's last message; `None`: the client does not have the password.
    pub(crate) fn finish(&self, exchange: &ScramExchange, last: &str) -> Option<String> {
        let (rest, proof) = last.rsplit_once(",p=").filter(|(rest, _)| *rest == exchange.expected)?;
        let (said, (stored, server)) = (format!("{},{rest}", exchange.said), self.keys.split_at_checked(32)?);
        let proof = STANDARD.decode(proof).ok()?;
        let client: Vec<u8> =
            proof.iter().zip(sign(stored, &said).as_ref()).map(|(one, other)| one ^ other).collect();
        (digest(&SHA256, &client).as_ref() == stored)
            .then(|| format!("v={}", STANDARD.encode(sign(server, &said))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_example_of_rfc_7677_passes_and_nothing_beside_it() {
        let (salt, mut salted) = (STANDARD.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap(), [0; 32]);
        ring::pbkdf2::derive(
            ring::pbkdf2::PBKDF2_HMAC_SHA256,
            4096.try_into().unwrap(),
            &salt,
            b"pencil",
            &mut salted,
        );
        let keys = [
            digest(&SHA256, sign(&salted, "Client Key").as_ref()).as_ref(),
            sign(&salted, "Server Key").as_ref(),
        ]
        .concat();
        let (verifier, first) = (Verifier { rounds: 4096, salt, keys }, "n,,n=user,r=rOprNGfwEbeRWgbNEkqO");
        let exchange = verifier.begin(first, "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0").unwrap();
        let last = "c=biws,r=rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0,p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=";
        assert_eq!(
            verifier.finish(&exchange, last).as_deref(),
            Some("v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=")
        );
        assert_eq!(verifier.finish(&exchange, &last.replace("p=d", "p=e")), None);
        assert_eq!(
            verifier.finish(&verifier.begin(first, "another").unwrap(), last),
            None,
            "it cannot be said again"
        );
        assert!(
            ["", "n,,", "p=tls-server-end-point,,n=,r=x", "n,,r=x"]
                .iter()
                .all(|first| verifier.begin(first, "x").is_none())
        );
    }
}
