//! OAuth 2 access tokens for a REST catalog, from the client credentials grant (RFC 6749, 4.4).
//!
//! Invariant: a token is renewed before its `expires_in` lifetime ends.

use std::borrow::Cow;
use std::io::ErrorKind;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;
use streamkeeper_connector_api::connector::OptionMap;
use streamkeeper_dataflow::{OperatorError, OperatorResult};
use streamkeeper_diagnostics::{secret_reference, warn};
use streamkeeper_net::form;

/// A token is renewed after nine tenths of its lifetime, but at most this long before it expires.
const MAX_RENEWAL_MARGIN: Duration = Duration::from_secs(300);

pub(super) struct OAuthSession {
    /// The token endpoint.
    pub(super) url: String,
    /// `CLIENT:SECRET` or `SECRET`, before its secret references are resolved.
    credential: String,
    /// The other fields of a token request, each after a `&`.
    other_fields: String,
    token: Mutex<Option<AccessToken>>,
}

struct AccessToken {
    value: String,
    requested: Instant,
    lifetime: Duration,
}

fn encode_fields(fields: &[(&str, Option<&str>)]) -> String {
    fields.iter().filter_map(|(name, value)| Some(format!("&{name}={}", form::encoded((*value)?)))).collect()
}

/// Replaces the secret references in a credential with their current values.
pub(super) fn current(credential: &str) -> OperatorResult<Cow<'_, str>> {
    secret_reference::resolve(credential).map_err(|error| {
        OperatorError::service(error.to_string(), error.kind() != ErrorKind::PermissionDenied)
    })
}

impl OAuthSession {
    /// Creates the session, or returns `None` if the options have no client credential.
    pub(super) fn from_options(options: &OptionMap, catalog_uri: &str) -> Option<Self> {
        let get = |name: &str| options.get(name).map(String::as_str);
        let credential = get("credential")?.to_owned();
        let other_fields = encode_fields(&[
            ("scope", get("scope").or(Some("catalog")).filter(|scope| !scope.is_empty())),
            ("audience", get("audience")),
            ("resource", get("resource")),
        ]);
        let url =
            get("oauth2-server-uri").map_or_else(|| format!("{catalog_uri}/v1/oauth/tokens"), str::to_owned);
        Some(Self { url, credential, other_fields, token: Mutex::default() })
    }

    /// The body of a token request.
    pub(super) fn form(&self) -> OperatorResult<String> {
        let credential = current(&self.credential)?;
        let (client, secret) = credential.split_once(':').map_or((None, &*credential), |(c, s)| (Some(c), s));
        let login = encode_fields(&[("client_id", client), ("client_secret", Some(secret))]);
        Ok(format!("grant_type=client_credentials{login}{}", self.other_fields))
    }

    /// Returns a valid token other than `rejected`. `request` asks the token endpoint for a new one.
    pub(super) fn token(
        &self,
        rejected: Option<&str>,
        request: impl FnOnce() -> OperatorResult<Value>,
    ) -> OperatorResult<String> {
        let mut cached = self.token.lock();
        let valid = cached.as_ref().filter(|token| {
            Some(token.value.as_str()) != rejected && token.requested.elapsed() < token.lifetime
        });
        if let Some(token) = valid
            && token.requested.elapsed() < token.lifetime - MAX_RENEWAL_MARGIN.min(token.lifetime / 10)
        {
            return Ok(token.value.clone());
        }

        let requested = Instant::now();
        let response = match (request(), valid) {
            (Err(error), Some(token)) => {
                warn!(Retry, "cannot renew the OAuth token, which is still valid: {error}");
                return Ok(token.value.clone());
            }
            (response, _) => response?,
        };
        let value = response["access_token"].as_str().map(str::to_owned).ok_or_else(|| {
            OperatorError::fatal("the OAuth server's response has no access_token; check 'oauth2-server-uri'")
        })?;

        // Also accept a string, because some servers send the number as one.
        let seconds = &response["expires_in"];
        let seconds = seconds.as_u64().or_else(|| seconds.as_str()?.parse().ok());
        let lifetime = seconds.map_or(Duration::MAX, Duration::from_secs);
        *cached = Some(AccessToken { value: value.clone(), requested, lifetime });
        Ok(value)
    }
}
