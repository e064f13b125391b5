//! Secrets in configuration documents, stored as references or ciphertext and never as plaintext.
//!
//! `{"$secret": {"env": "NAME"}}` is the value of an environment variable of the reading process.
//! `{"$secret": {"file": "/path"}}` is the content of a file without its trailing newline. `{"$secret":
//! {"sealed": "…"}}` is ciphertext: the hex digits of a 12-byte nonce and of the AES-256-GCM output (NIST SP
//! 800-38D).
//!
//! Invariant: a resolved secret ([`Plain`]) is never revealed by `Debug`, `Display`, serialization or an
//! error.

use std::fmt;
use std::path::PathBuf;
use std::sync::OnceLock;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_diagnostics::secret_reference::{MAX_SECRET_BYTES, SecretReference};

use crate::error::{Error, Result};

/// Environment variable with the key's 64 hex digits.
pub const KEY_ENV: &str = "STREAMKEEPER_SECRET_KEY";

/// Environment variable with the path of a file that contains the key.
pub const KEY_FILE_ENV: &str = "STREAMKEEPER_SECRET_KEY_FILE";

/// The only key of a JSON object that represents a secret.
const SECRET_MARKER: &str = "$secret";

/// The associated data of the encryption, which binds a ciphertext to this purpose.
const ASSOCIATED_DATA: &[u8] = b"streamkeeper secret v1";

/// A reference to a secret, or its ciphertext. Use it as the type of a secret field in a typed configuration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Secret {
    #[serde(rename = "$secret")]
    form: SecretSource,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum SecretSource {
    Env(String),
    File(PathBuf),
    Sealed(String),
}

/// A resolved secret. Its value is accessible only through [`Plain::expose`].
#[derive(Clone, PartialEq, Eq)]
pub struct Plain(String);

impl Plain {
    /// Wraps a plaintext secret.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// Returns the plaintext. Never log it.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Derives a secret of 64 hex digits for `purpose`. It reveals neither this secret nor those derived for
    /// other purposes.
    pub fn derived(&self, purpose: &str) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.as_bytes());
        Self(hex::encode(hmac::sign(&key, purpose.as_bytes()).as_ref()))
    }
}

impl fmt::Debug for Plain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

impl Secret {
    /// Parses a setting of the form `${env:NAME}` or `${file:PATH}`. Returns `None` for any other text.
    pub fn from_reference(text: &str) -> Option<Self> {
        let form = match SecretReference::from_setting(text)? {
            SecretReference::Env(name) => SecretSource::Env(name.to_owned()),
            SecretReference::File(path) => SecretSource::File(path.to_owned()),
        };
        Some(Self { form })
    }

    /// Encrypts `plain` with a random nonce.
    ///
    /// # Errors
    /// If the secret is too long, or the system's random number generator fails.
    pub fn seal(plain: &Plain, key: &Key) -> Result<Self> {
        if plain.0.len() as u64 > MAX_SECRET_BYTES {
            return Err(too_long_error());
        }

        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new()
            .fill(&mut nonce)
            .map_err(|_| Error::Secret("the system random number generator failed".into()))?;
        key.seal(plain, nonce).map(|text| Self { form: SecretSource::Sealed(text) })
    }

    /// Reads the referenced secret, or decrypts the ciphertext with `key`.
    ///
    /// # Errors
    /// If the variable, file or key is missing or invalid.
    pub fn resolve(&self, key: Option<&Key>) -> Result<Plain> {
        match &self.form {
            SecretSource::Env(name) => read(SecretReference::Env(name)).map(Plain),
            SecretSource::File(path) => read(SecretReference::File(path)).map(Plain),
            SecretSource::Sealed(text) => {
                let key = key.ok_or_else(|| {
                    Error::Secret(format!(
                        "it is sealed, but no key is configured; set {KEY_ENV} or {KEY_FILE_ENV}"
                    ))
                })?;
                key.open(text)
            }
        }
    }

    /// Returns the JSON representation that documents use.
    pub fn to_json(&self) -> Value {
        let (form, text) = match &self.form {
            SecretSource::Env(name) => ("env", name.clone()),
            SecretSource::File(path) => ("file", path.display().to_string()),
            SecretSource::Sealed(text) => ("sealed", text.clone()),
        };
        serde_json::json!({ SECRET_MARKER: { form: text } })
    }
}

/// The key that encrypts (seals) and decrypts secrets.
pub struct Key {
    cipher: LessSafeKey,
    /// Derives the nonce from the plaintext, for deterministic encryption.
    nonce_key: hmac::Key,
    /// Keys that were rotated out. They are used only to decrypt.
    previous_keys: Vec<Key>,
}

/// Whether other processes share the key that was passed to [`Key::give`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// No other process has the key, and no other process leads the cluster.
    Alone,
    /// All processes of the cluster have the key.
    Shared,
    /// Other processes may lack the key, so it is used only to decrypt.
    Unknown,
}

struct ProvidedKey {
    hex_digits: String,
    sharing: Sharing,
}

static PROVIDED_KEY: OnceLock<ProvidedKey> = OnceLock::new();

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(…)")
    }
}

impl Key {
    /// Parses a key of 64 hex digits. Previous keys may follow it, separated by whitespace.
    ///
    /// # Errors
    /// If any key is malformed.
    pub fn from_hex_digits(text: &str) -> Result<Self> {
        let fail = || {
            Error::Secret("the key must be 64 hex digits; generate one with `openssl rand -hex 32`".into())
        };
        let parse_key = |digits: &str| {
            let bytes = hex::decode(digits).map_err(|_| fail())?;
            let cipher = UnboundKey::new(&AES_256_GCM, &bytes).map(LessSafeKey::new).map_err(|_| fail())?;
            Ok(Self {
                cipher,
                nonce_key: hmac::Key::new(hmac::HMAC_SHA256, &bytes),
                previous_keys: Vec::new(),
            })
        };

        let mut keys = text.split_whitespace().map(parse_key);
        let first = keys.next().ok_or_else(fail)??;
        Ok(Self { previous_keys: keys.collect::<Result<_>>()?, ..first })
    }

    fn seal(&self, plain: &Plain, nonce: [u8; NONCE_LEN]) -> Result<String> {
        let mut bytes = plain.0.clone().into_bytes();
        self.cipher
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(ASSOCIATED_DATA),
                &mut bytes,
            )
            .map_err(|_| Error::Secret("encryption failed".into()))?;
        Ok(hex::encode(nonce) + &hex::encode(&bytes))
    }

    /// Encrypts `plain` deterministically, so that equal documents stay equal. Returns hex digits.
    ///
    /// # Errors
    /// If the secret is too long.
    pub fn seal_alike(&self, plain: &Plain) -> Result<String> {
        if plain.0.len() as u64 > MAX_SECRET_BYTES {
            return Err(too_long_error());
        }
        let mut nonce = [0; NONCE_LEN];
        // Two plaintexts share a nonce only if their truncated HMACs collide.
        nonce.copy_from_slice(&hmac::sign(&self.nonce_key, plain.0.as_bytes()).as_ref()[..NONCE_LEN]);
        self.seal(plain, nonce)
    }

    /// Decrypts `sealed` with this key or a previous one.
    ///
    /// # Errors
    /// If the ciphertext is corrupt, or was encrypted with another key.
    pub fn open(&self, sealed: &str) -> Result<Plain> {
        let opened = self.decrypt(sealed);
        opened
            .or_else(|error| self.previous_keys.iter().find_map(|key| key.decrypt(sealed).ok()).ok_or(error))
    }

    fn decrypt(&self, sealed: &str) -> Result<Plain> {
        let fail =
            || Error::Secret("decryption failed: it was sealed with another key, or is corrupt".into());
        let mut bytes = hex::decode(sealed).map_err(|_| fail())?;
        let (nonce, sealed) = bytes.split_at_mut_checked(NONCE_LEN).ok_or_else(fail)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| fail())?;
        let plain =
            self.cipher.open_in_place(nonce, Aad::from(ASSOCIATED_DATA), sealed).map_err(|_| fail())?;
        String::from_utf8(plain.to_vec()).map(Plain).map_err(|_| fail())
    }

    /// Returns the key of this process, if any. In order of precedence, it comes from [`KEY_ENV`], the file
    /// named by [`KEY_FILE_ENV`], or [`Self::give`]. A key from [`Self::give`] still decrypts if the
    /// environment's key takes precedence.
    ///
    /// # Errors
    /// If a configured key is unreadable or malformed.
    pub fn of_process() -> Result<Option<Self>> {
        let provided = PROVIDED_KEY.get().map(|provided| provided.hex_digits.as_str());
        let Some(mut digits) = key_from_environment()? else {
            return provided.map(Self::from_hex_digits).transpose();
        };
        digits.push('\n');
        digits.push_str(provided.unwrap_or_default());
        Self::from_hex_digits(&digits).map(Some)
    }

    /// Provides a key for this process. Only the first successful call has an effect.
    ///
    /// # Errors
    /// If `digits` is not a valid key.
    pub fn give(digits: String, sharing: Sharing) -> Result<()> {
        Self::from_hex_digits(&digits)?;
        let _ = PROVIDED_KEY.set(ProvidedKey { hex_digits: digits, sharing });
        Ok(())
    }

    /// Whether this process's key may encrypt secrets that other processes must decrypt.
    pub fn may_seal() -> bool {
        is_in_environment() || PROVIDED_KEY.get().is_none_or(|provided| provided.sharing != Sharing::Unknown)
    }

    /// Whether other processes may lack this process's key.
    pub fn is_for_this_process_alone() -> bool {
        !is_in_environment() && PROVIDED_KEY.get().is_some_and(|provided| provided.sharing != Sharing::Shared)
    }
}

/// Whether an environment variable provides the key or its file.
pub fn is_in_environment() -> bool {
    [KEY_ENV, KEY_FILE_ENV].iter().any(|name| std::env::var_os(name).is_some())
}

fn key_from_environment() -> Result<Option<String>> {
    if let Ok(text) = std::env::var(KEY_ENV) {
        return Ok(Some(text));
    }
    std::env::var_os(KEY_FILE_ENV).map(|path| read(SecretReference::File(path.as_ref()))).transpose()
}

/// Whether a JSON value represents a secret.
pub(crate) fn is_secret(value: &Value) -> bool {
    value.as_object().is_some_and(|object| object.contains_key(SECRET_MARKER))
}

/// Checks that all secrets in `value` are well-formed.
///
/// # Errors
/// Describes the malformed secret without revealing it.
pub(crate) fn check(value: &Value) -> std::result::Result<(), String> {
    match value {
        Value::Array(items) => items.iter().try_for_each(check),
        Value::Object(_) if is_secret(value) => match serde_json::from_value::<Secret>(value.clone()) {
            Ok(Secret { form: SecretSource::Sealed(text) })
                if hex::decode(&text).ok().is_none_or(|b| b.len() < NONCE_LEN) =>
            {
                Err("a sealed secret is not valid ciphertext; create it with `streamkeeper config seal`"
                    .into())
            }
            Ok(_) => Ok(()),
            Err(_) => Err("a secret must be written as {\"$secret\": {\"env\": \"NAME\"}}, {\"$secret\": \
                 {\"file\": \"/path\"}} or {\"$secret\": {\"sealed\": \"…\"}}, with no other keys"
                .into()),
        },
        Value::Object(object) => object.values().try_for_each(check),
        _ => Ok(()),
    }
}

fn read(reference: SecretReference<'_>) -> Result<String> {
    reference.read().map_err(|error| Error::Secret(error.to_string()))
}

fn too_long_error() -> Error {
    Error::Secret(format!("it is longer than {MAX_SECRET_BYTES} bytes"))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn key(digit: &str) -> Key {
        Key::from_hex_digits(&digit.repeat(64)).expect("64 digits")
    }

    #[test]
    fn sealed_secret_decrypts_only_with_its_key() {
        let plain = Plain::new("hunter2");
        let sealed = Secret::seal(&plain, &key("a")).expect("sealed");
        assert_ne!(sealed, Secret::seal(&plain, &key("a")).expect("sealed"), "another nonce each time");
        assert!(check(&sealed.to_json()).is_ok() && !sealed.to_json().to_string().contains("hunter2"));
        let read: Secret = serde_json::from_value(sealed.to_json()).expect("a secret");
        assert_eq!(read.resolve(Some(&key("a"))).expect("the key fits"), plain);
        assert!(read.resolve(Some(&key("b"))).is_err() && read.resolve(None).is_err());

        let mut text = sealed.to_json()["$secret"]["sealed"].as_str().expect("text").to_owned();
        let last = if text.ends_with('0') { "1" } else { "0" };
        text.replace_range(text.len() - 1.., last);
        let corrupt: Secret = serde_json::from_value(json!({"$secret": {"sealed": text}})).expect("a secret");
        assert!(corrupt.resolve(Some(&key("a"))).is_err());
    }

    #[test]
    fn rotated_key_still_decrypts() {
        let sealed = key("a").seal_alike(&Plain::new("hunter2")).expect("sealed");
        let both =
            Key::from_hex_digits(&format!("{}\n{}\n", "b".repeat(64), "a".repeat(64))).expect("two keys");
        assert_eq!(both.open(&sealed).expect("a previous key should decrypt").expose(), "hunter2");
        let resealed = both.seal_alike(&Plain::new("hunter2")).expect("sealed");
        assert!(
            key("a").open(&resealed).is_err() && key("b").open(&resealed).is_ok(),
            "the first key should encrypt"
        );
        for bad in ["", "abc", &format!("{} x", "a".repeat(64))] {
            assert!(Key::from_hex_digits(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn derived_secrets_differ_by_purpose() {
        let secret = Plain::new("a secret of all hosts");
        let [one, other] = ["one", "other"].map(|purpose| secret.derived(purpose));
        assert!(one != other && one == secret.derived("one") && one.expose().len() == 64);
        assert!(Key::from_hex_digits(one.expose()).is_ok(), "a derived secret should be a valid key");
    }

    #[test]
    fn debug_output_hides_secrets() {
        let file = std::env::temp_dir().join(format!("streamkeeper-secret-{}", std::process::id()));
        std::fs::write(&file, "hunter2\r\n").expect("written");
        let secret: Secret = serde_json::from_value(json!({"$secret": {"file": file}})).expect("a secret");
        let plain = secret.resolve(None).expect("the file is there");
        std::fs::remove_file(&file).expect("removed");
        assert_eq!(plain.expose(), "hunter2");
        assert_eq!(format!("{plain:?} {:?}", key("a")), "<secret> Key(…)");
        assert!(secret.resolve(None).is_err());
    }

    #[test]
    fn malformed_secrets_are_rejected_and_not_revealed() {
        for value in [
            json!({"$secret": "hunter2"}),
            json!({"$secret": {"plain": "hunter2"}}),
            json!({"$secret": {"env": "A", "file": "hunter2"}}),
            json!({"$secret": {"env": "A"}, "hint": "hunter2"}),
            json!({"$secret": {"sealed": "hunter2"}}),
        ] {
            let error = check(&json!({"deep": [value]})).expect_err("malformed");
            assert!(!error.contains("hunter2"), "{error}");
        }
        assert!(check(&json!({"a": {"$secret": {"env": "A"}}, "b": 1})).is_ok());
    }
}
