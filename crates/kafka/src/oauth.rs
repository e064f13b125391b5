//! Provides OAUTHBEARER tokens: either a configured token, or tokens from an OAuth endpoint, each reused for
//! most of its lifetime.

use std::borrow::Cow;
use std::fmt::Display;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use parking_lot::Mutex;
use serde_json::Value;
use streamkeeper_diagnostics::{secret_reference, warn};
use streamkeeper_net::blocking::{Client, Method, Server};
use streamkeeper_net::client::ClientSettings;
use streamkeeper_net::form::encoded;
use streamkeeper_net::response::ResponseClass;

use crate::Error;
use crate::sasl::{current, jaas_option};
use crate::settings::{Properties, invalid_property};
use crate::tls::Tls;

/// Timeout of a request to the token endpoint.
const TOKEN_REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_TOKEN_RESPONSE_BYTES: usize = 1 << 20;

/// A token cache, shared by all connections with the same settings.
#[derive(Clone)]
pub(crate) struct Tokens(Arc<Shared>);

struct Shared {
    source: Source,
    cached: Mutex<Option<Token>>,
}

enum Source {
    Static(String),
    /// An unsigned token that is generated for this subject. Only development brokers accept it.
    Unsecured(String),
    /// A token file, which is reread for each authentication.
    File(String),
    /// An OAuth token endpoint, and the form body of the token request.
    Endpoint(Box<Server>, String),
}

struct Token {
    text: String,
    /// When to request a new token, ahead of this one's expiry.
    refresh_at: Instant,
    expires_at: Instant,
}

/// The Java client's properties that select a token provider, with the accepted class names. Packages are
/// omitted, because they vary between versions.
const PROVIDER_CLASSES: [(&str, &[&str]); 2] = [
    (
        "sasl.login.callback.handler.class",
        &["OAuthBearerLoginCallbackHandler", "OAuthBearerUnsecuredLoginCallbackHandler"],
    ),
    (
        "sasl.oauthbearer.jwt.retriever.class",
        &["DefaultJwtRetriever", "ClientCredentialsJwtRetriever", "FileJwtRetriever"],
    ),
];

impl Tokens {
    /// Returns `None` if neither the login module nor the properties configure a token source.
    pub(crate) fn from_properties(
        properties: &mut Properties<'_>,
        jaas: &str,
    ) -> Result<Option<Self>, Error> {
        for (name, built_in_classes) in PROVIDER_CLASSES {
            let is_built_in =
                |class: &&str| built_in_classes.contains(&class.rsplit('.').next().unwrap_or_default());
            if let Some(class) = properties.get(name).filter(|class| !is_built_in(class)) {
                return Err(invalid_property(
                    name,
                    class,
                    &format!("one of Kafka's built-in classes: {}", built_in_classes.join(", ")),
                ));
            }
        }

        let option_or =
            |name: &str, fallback: Option<&str>| jaas_option(jaas, name).or(fallback.map(str::to_owned));
        let id = option_or("clientId", properties.get("sasl.oauthbearer.client.credentials.client.id"));
        let secret =
            option_or("clientSecret", properties.get("sasl.oauthbearer.client.credentials.client.secret"));
        let scope = option_or("scope", properties.get("sasl.oauthbearer.scope"));
        let is_encoded = properties.get("sasl.oauthbearer.header.urlencode") == Some("true");

        let name = "sasl.oauthbearer.token.endpoint.url";
        let source = match properties.get(name) {
            None => match (jaas_option(jaas, "token"), jaas_option(jaas, "unsecuredLoginStringClaim_sub")) {
                (Some(token), _) => Source::Static(token),
                (None, Some(subject)) => Source::Unsecured(subject),
                (None, None) => return Ok(None),
            },
            Some(url) if url.starts_with("file:") => {
                Source::File(url["file:".len()..].trim_start_matches("//").to_owned())
            }
            Some(url) => {
                let (Some(id), Some(secret)) = (id, secret) else {
                    return Err(Error::Settings(format!(
                        "Kafka's property '{name}' needs clientId=\"…\" and clientSecret=\"…\" in 'sasl.jaas.config'"
                    )));
                };
                let login = [if is_encoded { encoded(&id) } else { id }, secret];
                let tls = Tls::from_login_module(jaas)?;
                let tls = Arc::new(move || tls.config().map_err(io::Error::from));
                let client =
                    Client::new(ClientSettings::new(TOKEN_REQUEST_TIMEOUT, tls), MAX_TOKEN_RESPONSE_BYTES);
                let server = Server::new(url, Some(&login.join(":")), client)
                    .ok_or_else(|| invalid_property(name, url, "of the form https://HOST:PORT/PATH"))?
                    .with_login_resolver(if is_encoded {
                        with_encoded_secret
                    } else {
                        secret_reference::resolve
                    });
                let scope = scope.map(|scope| format!("&scope={}", encoded(&scope))).unwrap_or_default();
                Source::Endpoint(Box::new(server), format!("grant_type=client_credentials{scope}"))
            }
        };
        Ok(Some(Self(Arc::new(Shared { source, cached: Mutex::default() }))))
    }

    /// Returns a valid token, and refreshes the cached one when it is due.
    pub(crate) fn token(&self) -> Result<String, Error> {
        let (server, body) = match &self.0.source {
            Source::Static(token) => return Ok(current(token)?.into_owned()),
            Source::Unsecured(subject) => return Ok(unsecured_token(subject)),
            Source::File(path) => {
                let token = std::fs::read_to_string(path);
                let token =
                    token.map_err(|e| Error::Settings(format!("cannot read the token in {path}: {e}")));
                return Ok(token?.trim().to_owned());
            }
            Source::Endpoint(server, body) => (server, body),
        };

        // Hold the lock during the request, so that concurrent callers share its token.
        let mut cached = self.0.cached.lock();
        let now = Instant::now();
        if let Some(token) = cached.as_ref().filter(|token| now < token.refresh_at) {
            return Ok(token.text.clone());
        }
        match (request_token(server, body), &*cached) {
            (Ok((text, lifetime)), _) => {
                let token = Token {
                    text: text.clone(),
                    refresh_at: now + lifetime * 4 / 5,
                    expires_at: now + lifetime,
                };
                *cached = Some(token);
                Ok(text)
            }
            (Err(error), Some(token)) if now < token.expires_at => {
                warn!(Retry, "{error}; using the previous token, which is still valid");
                Ok(token.text.clone())
            }
            (Err(error), _) => Err(error),
        }
    }
}

/// Resolves and URL-encodes the secret of `ID:SECRET`. The id is already encoded, so it has no colon.
fn with_encoded_secret(login: &str) -> io::Result<Cow<'_, str>> {
    let (id, secret) = login.split_once(':').unwrap_or((login, ""));
    Ok(format!("{id}:{}", encoded(&secret_reference::resolve(secret)?)).into())
}

/// Requests a new token, and returns it with its lifetime.
fn request_token(server: &Server, body: &str) -> Result<(String, Duration), Error> {
    let transient = |reason: String| Error::NoToken { server: server.to_string(), reason };
    let permanent = |reason: &dyn Display| {
        Error::Settings(format!("cannot get an OAuth token for Kafka from {server}: {reason}"))
    };

    let result = server.ask(Method::POST, "", "application/x-www-form-urlencoded", body.to_owned());
    let response = result.map_err(|error| match error.is_transient() {
        true => transient(error.reason.to_string()),
        false => permanent(&error.reason),
    })?;
    match response.meaning() {
        ResponseClass::Done => {}
        ResponseClass::Again(_) => return Err(transient(format!("status {}", response.said()))),
        ResponseClass::Refused | ResponseClass::Wrong => {
            return Err(permanent(&format_args!("status {}", response.said())));
        }
    }

    let response: Option<Value> = serde_json::from_slice(&response.body).ok();
    let token = response.as_ref().and_then(|response| response.get("access_token")?.as_str());
    let token = token
        .ok_or_else(|| Error::Malformed(format!("the response of {server} has no access_token for Kafka")))?;
    let expires_in = || response.as_ref()?.get("expires_in")?.as_f64();
    let lifetime = seconds_until_expiry(token).or_else(expires_in).unwrap_or_default();
    Ok((token.to_owned(), Duration::from_secs_f64(lifetime.clamp(0.0, 365.0 * 24.0 * 3600.0))))
}

/// The seconds until a JSON Web Token expires. `None` if the token is not a JWT or has no `exp` claim.
fn seconds_until_expiry(token: &str) -> Option<f64> {
    let claims = URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?.trim_end_matches('=')).ok()?;
    let claims: Value = serde_json::from_slice(&claims).ok()?;
    Some(claims.get("exp")?.as_f64()? - unix_time().as_secs_f64())
}

fn unix_time() -> Duration {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
}

fn unsecured_token(subject: &str) -> String {
    let now = unix_time().as_secs();
    let part = |text: String| URL_SAFE_NO_PAD.encode(text);
    let claims = serde_json::json!({"sub": subject, "iat": now, "exp": now + 3600});
    format!("{}.{}.", part(r#"{"alg":"none"}"#.into()), part(claims.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_lifetime_is_read_from_the_exp_claim() {
        assert!(
            seconds_until_expiry(&unsecured_token("a \"b\""))
                .is_some_and(|left| (3590.0..=3600.0).contains(&left))
        );
        assert_eq!(seconds_until_expiry("opaque"), None);
    }
}
