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
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::OnceLock;

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::error::{Error, Result};

/// Environment variable with the key's 64 hex digits.
pub const KEY_ENV: &str = "STREAMKEEPER_SECRET_KEY";

/// Environment variable with the path of a file that contains the key.
pub const KEY_FILE_ENV: &str = "STREAMKEEPER_SECRET_KEY_FILE";

/// The only key of a JSON object that represents a secret.
const SECRET_MARKER: &str = "$secret";

/// Maximum size of a secret, in bytes.
const MAX_BYTES: u64 = 64 * 1024;

/// Binds ciphertext to its purpose.
const PURPOSE: &[u8] = b"streamkeeper secret v1";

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
    /// Takes a secret from somewhere else.
    pub fn new(text: impl Into<String>) -> Self {
        Self(text.into())
    }

    /// The secret itself: for the call that needs it, not for a log.
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Another secret, of 64 hex digits, for one purpose: who knows it knows neither this one nor those for other purposes.
    pub fn derived(&self, purpose: &str) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, self.0.as_bytes());
        Self(to_hex(hmac::sign(&key, purpose.as_bytes()).as_ref()))
    }
}

impl fmt::Debug for Plain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<secret>")
    }
}

impl Secret {
    /// A reference in a configuration key: `env:NAME` or `file:PATH`; `None`: it is neither.
    pub fn from_reference(text: &str) -> Option<Self> {
        let form = match text.trim().split_once(':')? {
            ("env", name) => SecretSource::Env(name.to_owned()),
            ("file", path) => SecretSource::File(PathBuf::from(path)),
            _ => return None,
        };
        Some(Self { form })
    }

    /// The ciphertext of `plain`.
    ///
    /// # Errors
    /// When it is too long, or the system has no random numbers.
    pub fn seal(plain: &Plain, key: &Key) -> Result<Self> {
        if plain.0.len() as u64 > MAX_BYTES {
            return Err(too_long());
        }
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new()
            .fill(&mut nonce)
            .map_err(|_| Error::Secret("the system random number generator failed".into()))?;
        key.seal(plain, nonce).map(|text| Self { form: SecretSource::Sealed(text) })
    }

    /// Looks the secret up, or opens its ciphertext with `key`.
    ///
    /// # Errors
    /// When the variable, file or key is missing, or does not fit.
    pub fn resolve(&self, key: Option<&Key>) -> Result<Plain> {
        match &self.form {
            SecretSource::Env(name) => std::env::var(name)
                .map(Plain)
                .map_err(|_| Error::Secret(format!("environment variable {name} is not set, or not UTF-8"))),
            SecretSource::File(path) => read_file(path).map(Plain),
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

    /// As it stands in a document.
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
    /// Gives a text its nonce, where the same text is to have the same ciphertext.
    of_nonces: hmac::Key,
    /// Those that were in use before. They only open.
    older: Vec<Key>,
}

/// Whether other processes share a key that this process did not get from its environment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sharing {
    /// Nobody, and nobody else leads the cluster.
    Alone,
    /// All processes of the cluster.
    Shared,
    /// That is not known: it only opens.
    Unknown,
}

struct ProvidedKey {
    digits: String,
    sharing: Sharing,
}

static PROVIDED_KEY: OnceLock<ProvidedKey> = OnceLock::new();

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(…)")
    }
}

impl Key {
    /// A key of 64 hex digits; behind it, with white space between them, may be those that it has taken the place of.
    ///
    /// # Errors
    /// When it is anything else.
    pub fn from_hex_digits(text: &str) -> Result<Self> {
        let fail = || {
            Error::Secret("the key must be 64 hex digits; generate one with `openssl rand -hex 32`".into())
        };
        let one = |digits: &str| {
            let bytes = from_hex(digits).ok_or_else(fail)?;
            let cipher = UnboundKey::new(&AES_256_GCM, &bytes).map(LessSafeKey::new).map_err(|_| fail())?;
            Ok(Self { cipher, of_nonces: hmac::Key::new(hmac::HMAC_SHA256, &bytes), older: Vec::new() })
        };
        let mut keys = text.split_whitespace().map(one);
        let first = keys.next().ok_or_else(fail)??;
        Ok(Self { older: keys.collect::<Result<_>>()?, ..first })
    }

    fn seal(&self, plain: &Plain, nonce: [u8; NONCE_LEN]) -> Result<String> {
        let mut bytes = plain.0.clone().into_bytes();
        self.cipher
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(PURPOSE), &mut bytes)
            .map_err(|_| Error::Secret("encryption failed".into()))?;
        Ok(to_hex(&nonce) + &to_hex(&bytes))
    }

    /// Ciphertext, in hex digits, that is the same whenever the text is: documents that say the same stay the same.
    ///
    /// # Errors
    /// When it is too long.
    pub fn seal_alike(&self, plain: &Plain) -> Result<String> {
        if plain.0.len() as u64 > MAX_BYTES {
            return Err(too_long());
        }
        let mut nonce = [0; NONCE_LEN];
        // Two texts with the same nonce would have the same sum.
        nonce.copy_from_slice(&hmac::sign(&self.of_nonces, plain.0.as_bytes()).as_ref()[..NONCE_LEN]);
        self.seal(plain, nonce)
    }

    /// What ciphertext says.
    ///
    /// # Errors
    /// When another key has sealed it, or it is damaged.
    pub fn open(&self, sealed: &str) -> Result<Plain> {
        let opened = self.open_alone(sealed);
        opened.or_else(|error| self.older.iter().find_map(|key| key.open_alone(sealed).ok()).ok_or(error))
    }

    fn open_alone(&self, sealed: &str) -> Result<Plain> {
        let fail =
            || Error::Secret("decryption failed: it was sealed with another key, or is corrupt".into());
        let mut bytes = from_hex(sealed).ok_or_else(fail)?;
        let (nonce, sealed) = bytes.split_at_mut_checked(NONCE_LEN).ok_or_else(fail)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).map_err(|_| fail())?;
        let plain = self.cipher.open_in_place(nonce, Aad::from(PURPOSE), sealed).map_err(|_| fail())?;
        String::from_utf8(plain.to_vec()).map(Plain).map_err(|_| fail())
    }

    /// The key of this process: [`KEY_ENV`], else the file that [`KEY_FILE_ENV`] names, else what it was [given](Self::give); none if there is
    /// nothing of these. What was given opens in any case.
    ///
    /// # Errors
    /// When there is one that cannot be used.
    pub fn of_process() -> Result<Option<Self>> {
        let given = PROVIDED_KEY.get().map(|given| given.digits.as_str());
        let Some(mut digits) = of_environment()? else { return given.map(Self::from_hex_digits).transpose() };
        digits.push('\n');
        digits.push_str(given.unwrap_or_default());
        Self::from_hex_digits(&digits).map(Some)
    }

    /// Gives this process a key, once.
    ///
    /// # Errors
    /// When it is none.
    pub fn give(digits: String, sharing: Sharing) -> Result<()> {
        Self::from_hex_digits(&digits)?;
        // The first one counts.
        let _ = PROVIDED_KEY.set(ProvidedKey { digits, sharing });
        Ok(())
    }

    /// Whether the key of this process may seal what others will have to open.
    pub fn may_seal() -> bool {
        is_in_environment() || PROVIDED_KEY.get().is_none_or(|given| given.sharing != Sharing::Unknown)
    }

    /// Whether others may be unable to open what this process can.
    pub fn is_for_this_process_alone() -> bool {
        !is_in_environment() && PROVIDED_KEY.get().is_some_and(|given| given.sharing != Sharing::Shared)
    }
}

/// Whether the environment has a key, or says where it is.
pub fn is_in_environment() -> bool {
    [KEY_ENV, KEY_FILE_ENV].iter().any(|name| std::env::var_os(name).is_some())
}

fn of_environment() -> Result<Option<String>> {
    if let Ok(text) = std::env::var(KEY_ENV) {
        return Ok(Some(text));
    }
    std::env::var_os(KEY_FILE_ENV).map(|path| read_file(path.as_ref())).transpose()
}

/// Whether a value of a document stands for a secret.
pub fn is_secret(value: &Value) -> bool {
    value.as_object().is_some_and(|object| object.contains_key(SECRET_MARKER))
}

/// Whether all secrets in `value` are written as they must be.
///
/// # Errors
/// Says which is not; without its text.
pub(crate) fn check(value: &Value) -> std::result::Result<(), String> {
    match value {
        Value::Array(items) => items.iter().try_for_each(check),
        Value::Object(_) if is_secret(value) => match serde_json::from_value::<Secret>(value.clone()) {
            Ok(Secret { form: SecretSource::Sealed(text) })
                if from_hex(&text).is_none_or(|b| b.len() < NONCE_LEN) =>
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

fn read_file(path: &std::path::Path) -> Result<String> {
    let fail = |reason: &dyn fmt::Display| Error::Secret(format!("file {}: {reason}", path.display()));
    let mut text = match streamkeeper_text::read_file(path, MAX_BYTES) {
        Ok(text) => text,
        Err(e) if e.kind() == ErrorKind::FileTooLarge => return Err(too_long()),
        // Nothing of a secret is shown.
        Err(e) if e.kind() == ErrorKind::InvalidData => {
            return Err(fail(&"the text is not UTF-8: save it as UTF-8"));
        }
        Err(e) => return Err(fail(&e)),
    };
    let end = text.strip_suffix('\n').map_or(text.len(), |t| t.strip_suffix('\r').unwrap_or(t).len());
    text.truncate(end);
    Ok(text)
}

fn too_long() -> Error {
    Error::Secret(format!("it is longer than {MAX_BYTES} bytes"))
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn from_hex(text: &str) -> Option<Vec<u8>> {
    if !text.len().is_multiple_of(2) || !text.bytes().all(|b| b.is_ascii_hexdigit()) {
        return None;
    }
    (0..text.len()).step_by(2).map(|i| u8::from_str_radix(text.get(i..i + 2)?, 16).ok()).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn key(digit: &str) -> Key {
        Key::from_hex_digits(&digit.repeat(64)).expect("64 digits")
    }

    #[test]
    fn what_is_sealed_opens_with_its_key_only() {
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
        let damaged: Secret = serde_json::from_value(json!({"$secret": {"sealed": text}})).expect("a secret");
        assert!(damaged.resolve(Some(&key("a"))).is_err());
    }

    #[test]
    fn a_key_that_was_changed_opens_what_it_sealed() {
        let sealed = key("a").seal_alike(&Plain::new("hunter2")).expect("sealed");
        let both =
            Key::from_hex_digits(&format!("{}\n{}\n", "b".repeat(64), "a".repeat(64))).expect("two keys");
        assert_eq!(both.open(&sealed).expect("an old one fits").expose(), "hunter2");
        let anew = both.seal_alike(&Plain::new("hunter2")).expect("sealed");
        assert!(key("a").open(&anew).is_err() && key("b").open(&anew).is_ok(), "the first one seals");
        for bad in ["", "abc", &format!("{} x", "a".repeat(64))] {
            assert!(Key::from_hex_digits(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn secrets_for_several_purposes_do_not_tell_of_each_other() {
        let secret = Plain::new("a secret of all hosts");
        let [one, other] = ["one", "other"].map(|purpose| secret.derived(purpose));
        assert!(one != other && one == secret.derived("one") && one.expose().len() == 64);
        assert!(Key::from_hex_digits(one.expose()).is_ok(), "it can be a key");
    }

    #[test]
    fn a_resolved_secret_does_not_show_itself() {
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
    fn malformed_secrets_are_refused_without_showing_them() {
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
