//! SASL authentication to a broker: PLAIN, SCRAM, GSSAPI, OAUTHBEARER and AWS_MSK_IAM.

use std::borrow::Cow;

use ring::rand::{SecureRandom, SystemRandom};
use streamkeeper_diagnostics::secret_reference;
use streamkeeper_net::scram::{self, Mechanism};

use crate::Error;
use crate::gssapi::{self, Gssapi};
use crate::msk::{self, Iam};
use crate::oauth::Tokens;
use crate::settings::{Properties, invalid_property};

#[derive(Clone, Default)]
pub(crate) struct Sasl {
    pub(crate) mechanism: String,
    user: String,
    password: String,
    /// The token source for OAUTHBEARER.
    tokens: Option<Tokens>,
    /// The encoded SASL extensions that are sent with the token.
    extensions: String,
    pub(crate) iam: Option<Iam>,
    gssapi: Option<Gssapi>,
}

impl Sasl {
    /// Parses the SASL settings. Returns `None` if there is no `sasl.jaas.config`.
    pub(crate) fn from_properties(properties: &mut Properties<'_>) -> Result<Option<Self>, Error> {
        let default = if Gssapi::is_implied(properties) { gssapi::MECHANISM } else { "PLAIN" };
        let mechanism = properties.get("sasl.mechanism").unwrap_or(default).to_owned();
        let supported =
            ["PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", gssapi::MECHANISM, "OAUTHBEARER", msk::MECHANISM];
        if !supported.contains(&mechanism.as_str()) {
            return Err(invalid_property(
                "sasl.mechanism",
                &mechanism,
                &format!("one of {}", supported.join(", ")),
            ));
        }
        if mechanism == gssapi::MECHANISM {
            return Ok(Some(Self {
                mechanism,
                gssapi: Some(Gssapi::from_properties(properties)?),
                ..Self::default()
            }));
        }
        if let iam @ Some(_) = Iam::from_properties(properties, &mechanism)? {
            return Ok(Some(Self { mechanism, iam, ..Self::default() }));
        }

        let jaas = properties.get("sasl.jaas.config");
        let tokens = Tokens::from_properties(properties, jaas.unwrap_or_default())?;
        let Some(jaas) = jaas else { return Ok(None) };
        let user = jaas_option(jaas, "username");
        let password = jaas_option(jaas, "password");
        let is_oauth = mechanism == "OAUTHBEARER";
        let lacks_credentials =
            if is_oauth { tokens.is_none() } else { user.is_none() || password.is_none() };
        if lacks_credentials {
            return Err(Error::Settings(format!(
                "Kafka's property 'sasl.jaas.config' lacks the settings that {mechanism} requires: {}",
                if is_oauth {
                    "clientId=\"…\" and clientSecret=\"…\", together with the property \
                     'sasl.oauthbearer.token.endpoint.url'"
                } else {
                    "username=\"…\" and password=\"…\""
                }
            )));
        }

        let [user, password] = [user, password].map(Option::unwrap_or_default);
        let extensions = extensions(jaas)?;
        Ok(Some(Self {
            mechanism,
            user,
            password,
            tokens: if is_oauth { tokens } else { None },
            extensions,
            ..Self::default()
        }))
    }

    /// Runs the exchange with the broker at `address`: `exchange` sends a message and returns the response.
    pub(crate) fn run(
        &self,
        address: &str,
        mut exchange: impl FnMut(&[u8]) -> Result<Vec<u8>, Error>,
    ) -> Result<(), Error> {
        if let Some(gssapi) = &self.gssapi {
            return gssapi.run(address, exchange);
        }

        let token = match &self.iam {
            Some(iam) if self.mechanism == msk::MECHANISM => {
                return exchange(&iam.auth_message(address)?).map(drop);
            }
            Some(iam) => Some(iam.token(address)?),
            None => self.tokens.as_ref().map(Tokens::token).transpose()?,
        };
        if let Some(token) = token {
            let message = format!("n,,\x01auth=Bearer {token}{}\x01\x01", self.extensions);
            let response = exchange(message.as_bytes())?;
            // A non-empty response means that the token is invalid. Acknowledge that response, so that the
            // broker replies with its error.
            return if response.is_empty() { Ok(()) } else { exchange(b"\x01").map(drop) };
        }
        match self.mechanism.as_str() {
            "PLAIN" => {
                exchange(format!("\0{}\0{}", current(&self.user)?, current(&self.password)?).as_bytes())
                    .map(drop)
            }
            "SCRAM-SHA-512" => self.run_scram(Mechanism::Sha512, exchange),
            _ => self.run_scram(Mechanism::Sha256, exchange),
        }
    }

    /// Authenticates with SCRAM. Kafka derives its keys from the password's UTF-8 bytes, without SASLprep.
    fn run_scram(
        &self,
        mechanism: Mechanism,
        mut exchange: impl FnMut(&[u8]) -> Result<Vec<u8>, Error>,
    ) -> Result<(), Error> {
        let mut nonce = [0u8; 24];
        SystemRandom::new()
            .fill(&mut nonce)
            .map_err(|_| Error::Malformed("the system's random number generator failed".into()))?;
        let nonce = hex::encode(nonce);

        let user = current(&self.user)?;
        let password = current(&self.password)?;
        let client = scram::Client::new(mechanism, &user, nonce);
        let challenge = String::from_utf8(exchange(client.first().as_bytes())?).ok();
        let client_final = challenge
            .and_then(|challenge| client.respond(&challenge, &password))
            .ok_or_else(|| Error::Malformed("the broker's SCRAM response is malformed".into()))?;

        if !client_final.verifies(&exchange(client_final.message.as_bytes())?) {
            return Err(Error::Malformed(
                "SCRAM authentication failed: the broker's signature is invalid; check the broker's \
                 address"
                    .into(),
            ));
        }
        Ok(())
    }
}

/// Replaces the secret references in a credential with their current values.
pub(crate) fn current(credential: &str) -> Result<Cow<'_, str>, Error> {
    secret_reference::resolve(credential).map_err(|error| Error::Settings(error.to_string()))
}

/// Reads the option `name="value"` from a JAAS login module.
pub(crate) fn jaas_option(jaas: &str, name: &str) -> Option<String> {
    let mut rest = jaas;
    while let Some(at) = rest.find(name) {
        let starts_word = rest[..at].chars().next_back().is_none_or(char::is_whitespace);
        rest = &rest[at + name.len()..];
        if !starts_word {
            continue;
        }
        let Some(value) = rest.trim_start().strip_prefix('=').map(str::trim_start) else { continue };
        let Some(quote @ ('"' | '\'')) = value.chars().next() else {
            return Some(value.split([' ', ';']).next().unwrap_or_default().to_owned());
        };
        let mut text = String::new();
        let mut chars = value[1..].chars();
        while let Some(c) = chars.next().filter(|c| *c != quote) {
            text.push(if c == '\\' { chars.next()? } else { c });
        }
        return Some(text);
    }
    None
}

/// Encodes a login module's `extension_NAME="value"` options for OAUTHBEARER. Some services identify the
/// tenant by them.
fn extensions(jaas: &str) -> Result<String, Error> {
    const PREFIX: &str = "extension_";
    let mut encoded = String::new();
    for (at, _) in jaas.match_indices(PREFIX).filter(|(at, _)| jaas[..*at].ends_with(char::is_whitespace)) {
        let name = jaas[at + PREFIX.len()..].split(['=', ' ']).next().unwrap_or_default();
        let value = jaas_option(jaas, &format!("{PREFIX}{name}")).unwrap_or_default();
        let is_name =
            !name.is_empty() && name != "auth" && name.bytes().all(|byte| byte.is_ascii_alphabetic());
        if !is_name || value.contains(|c: char| c.is_control() && !c.is_ascii_whitespace()) {
            return Err(Error::Settings(format!(
                "'{PREFIX}{name}' in Kafka's property 'sasl.jaas.config' is not a valid SASL \
                 extension: the name must consist of letters and not be 'auth', and the value must \
                 not contain control characters"
            )));
        }
        encoded.push_str(&format!("\x01{name}={value}"));
    }
    Ok(encoded)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jaas_options_are_parsed_as_in_java() {
        let jaas = r#"org.apache.kafka.common.security.plain.PlainLoginModule required username="al\"ice" password='a b';"#;
        assert_eq!(jaas_option(jaas, "username").as_deref(), Some("al\"ice"));
        assert_eq!(jaas_option(jaas, "password").as_deref(), Some("a b"));
        assert_eq!(jaas_option(jaas, "name"), None);
    }

    #[test]
    fn sasl_extensions_are_sent_with_the_oauth_token() {
        let jaas = r#"Module required clientId="a" extension_logicalCluster="lkc-1" extension_pool='p 2';"#;
        assert_eq!(extensions(jaas).unwrap(), "\x01logicalCluster=lkc-1\x01pool=p 2");
        assert_eq!(extensions("Module required;").unwrap(), "");
        for wrong in
            ["extension_auth=\"x\"", "extension_a-b=\"x\"", "extension_=\"x\"", "extension_a=\"\u{1}\""]
        {
            assert!(extensions(&format!("Module required {wrong};")).is_err(), "{wrong}");
        }
    }
}
