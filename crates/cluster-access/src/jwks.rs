//! The public keys that verify an OpenID provider's tokens: a JSON Web Key Set (JWKS, RFC 7517), read from a
//! file or fetched from the provider.
//!
//! Invariant: the keys are fetched again when a token names an unknown key, but at most once per
//! [`MIN_REFRESH_INTERVAL`], whatever tokens arrive. While the provider is unreachable, the cached keys stay
//! valid.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::http::Request;
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, RSA_PKCS1_2048_8192_SHA256, RsaPublicKeyComponents, UnparsedPublicKey,
};
use serde_json::Value;
use streamkeeper_diagnostics::warn;
use streamkeeper_net::client::{Client, ClientSettings, trusting};
use streamkeeper_tls::reload::Reloadable;

/// Minimum time between two requests to the provider.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(30);

/// Cached keys are refreshed after this long, so that a revoked key does not stay valid forever.
const MAX_KEY_AGE: Duration = Duration::from_secs(3600);

/// Timeout of a request to the provider.
const FETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum size of the provider's response.
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// A public key from a JWKS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct VerificationKey {
    id: Option<String>,
    kind: KeyMaterial,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum KeyMaterial {
    Rsa {
        modulus: Vec<u8>,
        exponent: Vec<u8>,
    },
    /// An ECDSA public key: an uncompressed point on the P-256 curve.
    EcPoint(Vec<u8>),
}

impl VerificationKey {
    /// Whether the key matches a token's `kid` and `alg`.
    fn matches_header(&self, id: Option<&str>, algorithm: &str) -> bool {
        let supports_algorithm = matches!(
            (&self.kind, algorithm),
            (KeyMaterial::Rsa { .. }, "RS256") | (KeyMaterial::EcPoint(_), "ES256")
        );
        supports_algorithm && (id.is_none() || self.id.is_none() || self.id.as_deref() == id)
    }

    /// Verifies a signature with this key.
    pub(super) fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        let verified = match &self.kind {
            KeyMaterial::Rsa { modulus, exponent } => RsaPublicKeyComponents { n: modulus, e: exponent }
                .verify(&RSA_PKCS1_2048_8192_SHA256, message, signature),
            KeyMaterial::EcPoint(point) => {
                UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, point).verify(message, signature)
            }
        };
        verified.is_ok()
    }
}

/// Parses a JWKS, and skips unsupported keys.
pub(super) fn parse(text: &[u8]) -> Result<Vec<VerificationKey>, String> {
    let set: Value = serde_json::from_slice(text).map_err(|error| format!("invalid JSON: {error}"))?;
    let keys = set["keys"].as_array().ok_or("not a JWKS: the `keys` array is missing")?;
    let keys: Vec<VerificationKey> = keys.iter().filter_map(parse_key).collect();
    if keys.is_empty() { Err("the JWKS has no key for RS256 or ES256".into()) } else { Ok(keys) }
}

fn parse_key(value: &Value) -> Option<VerificationKey> {
    let bytes = |name: &str| URL_SAFE_NO_PAD.decode(value[name].as_str()?.trim_end_matches('=')).ok();
    if value["use"].as_str().is_some_and(|purpose| purpose != "sig") {
        return None;
    }
    let kind = match value["kty"].as_str()? {
        "RSA" => KeyMaterial::Rsa { modulus: bytes("n")?, exponent: bytes("e")? },
        "EC" if value["crv"] == "P-256" => KeyMaterial::EcPoint([vec![4], bytes("x")?, bytes("y")?].concat()),
        _ => return None,
    };
    Some(VerificationKey { id: value["kid"].as_str().map(str::to_owned), kind })
}

/// The source of the JWKS: a file or the provider.
#[derive(Debug)]
pub(super) enum JwksSource {
    File(Reloadable<Arc<Vec<VerificationKey>>>),
    Provider(Box<OidcProvider>),
}

impl JwksSource {
    pub(super) fn from_file(path: PathBuf) -> Result<Self, String> {
        let read = {
            let path = path.clone();
            move || {
                let describe_error = |problem: &dyn std::fmt::Display| {
                    format!("security.rest.oidc.keys {}: {problem}", path.display())
                };
                let text = std::fs::read(&path).map_err(|error| describe_error(&error))?;
                parse(&text).map(Arc::new).map_err(|error| describe_error(&error))
            }
        };
        let description = format!("token verification keys ({})", path.display());
        Reloadable::new(description, vec![path], read).map(Self::File)
    }

    /// Fetches the JWKS from `url`. Without one, the URL is discovered from the issuer.
    pub(super) fn from_provider(issuer: String, url: Option<String>, ca_file: Option<PathBuf>) -> Self {
        let client = Client::new(ClientSettings::new(FETCH_TIMEOUT, trusting(ca_file)));
        Self::Provider(Box::new(OidcProvider { issuer, url, client, state: tokio::sync::Mutex::default() }))
    }

    /// Returns the keys that match a token's header.
    pub(super) async fn find(
        &self,
        id: Option<&str>,
        algorithm: &str,
    ) -> Result<Vec<VerificationKey>, String> {
        let select_matching = |keys: &[VerificationKey]| {
            keys.iter().filter(|key| key.matches_header(id, algorithm)).cloned().collect()
        };
        match self {
            Self::File(keys) => Ok(select_matching(&keys.current())),
            Self::Provider(provider) => provider.find(&select_matching).await,
        }
    }
}

pub(super) struct OidcProvider {
    issuer: String,
    url: Option<String>,
    client: Client<Body>,
    state: tokio::sync::Mutex<JwksCache>,
}

impl std::fmt::Debug for OidcProvider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Provider").field("issuer", &self.issuer).finish_non_exhaustive()
    }
}

#[derive(Default)]
struct JwksCache {
    keys: Vec<VerificationKey>,
    /// When the keys were last requested from the provider.
    last_request_at: Option<Instant>,
    /// When the keys were last fetched successfully.
    last_response_at: Option<Instant>,
}

impl OidcProvider {
    async fn find(
        &self,
        select_matching: &(dyn Fn(&[VerificationKey]) -> Vec<VerificationKey> + Sync),
    ) -> Result<Vec<VerificationKey>, String> {
        let mut state = self.state.lock().await;
        let cached_matches = select_matching(&state.keys);
        let is_older_than = |since: Option<Instant>, age| since.is_none_or(|since| since.elapsed() > age);
        if (cached_matches.is_empty() || is_older_than(state.last_response_at, MAX_KEY_AGE))
            && is_older_than(state.last_request_at, MIN_REFRESH_INTERVAL)
        {
            state.last_request_at = Some(Instant::now());
            match self.fetch_keys().await {
                Ok(keys) => (state.keys, state.last_response_at) = (keys, Some(Instant::now())),
                Err(reason) => {
                    warn!(Retry, "cannot fetch the JWKS from {}: {reason}", self.issuer);
                    if state.keys.is_empty() {
                        return Err(format!("Cannot fetch the JWKS of {}: {reason}.", self.issuer));
                    }
                }
            }
            return Ok(select_matching(&state.keys));
        }
        Ok(cached_matches)
    }

    async fn fetch_keys(&self) -> Result<Vec<VerificationKey>, String> {
        let url = match &self.url {
            Some(url) => url.clone(),
            None => {
                let discovery =
                    format!("{}/.well-known/openid-configuration", self.issuer.trim_end_matches('/'));
                let discovery: Value = serde_json::from_slice(&self.get(&discovery).await?)
                    .map_err(|error| error.to_string())?;
                let url = discovery["jwks_uri"].as_str();
                url.ok_or("its OpenID configuration has no jwks_uri")?.to_owned()
            }
        };
        parse(&self.get(&url).await?)
    }

    async fn get(&self, url: &str) -> Result<Vec<u8>, String> {
        let fetch = async {
            let request = Request::get(url).body(Body::empty()).map_err(|error| error.to_string())?;
            let response =
                self.client.ask(request, MAX_RESPONSE_BYTES).await.map_err(|error| error.to_string())?;
            match response.status {
                status if status.is_success() => Ok(response.body.to_vec()),
                status => Err(format!("{url} answers {status}")),
            }
        };
        tokio::time::timeout(FETCH_TIMEOUT, fetch)
            .await
            .map_err(|_| format!("the request to {url} timed out"))?
    }
}
