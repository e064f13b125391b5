//! Fetches and renews temporary credentials: from AWS profiles and their commands, from the container
//! credentials endpoint, and for a pod's web identity token.
//!
//! Invariant: each source is used only if its own variables or files are set. Only the addresses in those
//! variables and files are contacted, plus the fixed address for `AWS_CONTAINER_CREDENTIALS_RELATIVE_URI`.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use chrono::{DateTime, TimeDelta, Utc};
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use serde_json::Value;
use streamkeeper_diagnostics::warn;
use streamkeeper_net::blocking::{Body, Request, Uri, spawn};
use streamkeeper_net::client::{Client, ClientSettings, trusting};
use streamkeeper_net::form::encoded;
use streamkeeper_net::response::{BufferedResponse, ResponseClass};
use tokio::sync::Mutex;

use super::credentials_error;
use super::profile::Profile;
use crate::aws::{AwsKeys, AwsRole, CredentialVendor};
use crate::error_codes;

/// The minimum time for which fetched credentials are cached. Credentials without an expiry are cached for
/// exactly this long.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_secs(60);

/// Credentials are renewed this long before they expire.
const REFRESH_MARGIN: TimeDelta = TimeDelta::minutes(5);

/// Timeout of a request to a credentials endpoint.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_RESPONSE_BYTES: usize = 1 << 20;

/// The ECS base URL for `AWS_CONTAINER_CREDENTIALS_RELATIVE_URI`.
pub(super) const ECS_ENDPOINT: &str = "http://169.254.170.2";

/// The ECS and EKS credential addresses. Like loopback addresses, they may be contacted without TLS.
const PLAIN_HTTP_ADDRESSES: [&str; 3] = ["169.254.170.2", "169.254.170.23", "fd00:ec2::23"];

/// Returns the process's own credentials, and may block.
pub(crate) type ProcessCredentials = fn() -> io::Result<AwsKeys>;

/// A source of temporary credentials.
pub(crate) enum Origin {
    /// The AWS profile files.
    Profile(Profile),
    /// A catalog that vends credentials for a table.
    Vendor(Arc<dyn CredentialVendor>),
    /// STS, which issues a role's credentials in exchange for the process's own credentials.
    AssumedRole { endpoint: String, role: AwsRole, process_credentials: ProcessCredentials },
    /// The container credentials endpoint.
    Container {
        /// The endpoint's full URL.
        url: String,
        /// The authorization token, which is read again for each request.
        token: Option<Token>,
    },
    /// STS, which issues credentials for a web identity token, such as the one that EKS mounts into pods.
    WebIdentity {
        /// The STS endpoint.
        endpoint: String,
        /// The token file.
        file: PathBuf,
        /// The ARN of the role to assume.
        role: String,
        /// The role session name, which appears in logs.
        session: String,
    },
}

/// The authorization token for the container credentials endpoint: a file that holds it, or its text.
pub(crate) enum Token {
    File(PathBuf),
    Text(String),
}

/// Credentials and their expiry; `None` if it is unknown.
pub(super) type ExpiringCredential = (AwsCredential, Option<DateTime<Utc>>);

impl Origin {
    /// Reads the container credentials variables. `base` is the base URL for a relative URI.
    pub(super) fn from_container_variables(
        environment: &dyn Fn(&str) -> Option<String>,
        base: &str,
    ) -> io::Result<Option<Self>> {
        let url = match environment("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI") {
            Some(path) => format!("{base}{path}"),
            None => match environment("AWS_CONTAINER_CREDENTIALS_FULL_URI") {
                Some(url) if is_secure_url(&url) => url,
                Some(url) => {
                    return Err(credentials_error(&format!(
                        "AWS_CONTAINER_CREDENTIALS_FULL_URI is {url}: it must begin with https://, \
                         or refer to this machine"
                    )));
                }
                None => return Ok(None),
            },
        };
        let file = environment("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE").map(|path| Token::File(path.into()));
        let token = file.or_else(|| environment("AWS_CONTAINER_AUTHORIZATION_TOKEN").map(Token::Text));
        Ok(Some(Self::Container { url, token }))
    }

    /// Reads a pod's web identity variables.
    pub(super) fn from_web_identity_variables(
        environment: &dyn Fn(&str) -> Option<String>,
        region: &str,
    ) -> Option<Self> {
        let file = environment("AWS_WEB_IDENTITY_TOKEN_FILE")?.into();
        let role = environment("AWS_ROLE_ARN")?;
        let session = environment("AWS_ROLE_SESSION_NAME").unwrap_or_else(|| "streamkeeper".into());
        Some(Self::WebIdentity { endpoint: sts_endpoint(environment, region), file, role, session })
    }

    async fn fetch_credentials(&self, client: &Client<Body>) -> io::Result<ExpiringCredential> {
        let (url, request) = match self {
            Self::Profile(profile) => return profile.load_credentials().await,
            Self::Vendor(vendor) => {
                let vendor = vendor.clone();
                let vended = tokio::task::spawn_blocking(move || vendor.credentials()).await;
                let AwsKeys { key_id, secret_key, token, expires_ms } =
                    vended.map_err(io::Error::other)??;
                let expiry = expires_ms.and_then(DateTime::from_timestamp_millis);
                return Ok((AwsCredential { key_id, secret_key, token }, expiry));
            }
            Self::AssumedRole { endpoint, role, process_credentials } => {
                (endpoint, Ok(super::role::assume_role_request(endpoint, role, *process_credentials).await?))
            }
            Self::Container { url, token } => {
                let token = match token {
                    None => None,
                    Some(Token::Text(text)) => Some(text.clone()),
                    Some(Token::File(path)) => Some(read_token_file(path)?),
                };
                let mut request = Request::get(url);
                if let Some(token) = token {
                    request = request.header("authorization", token.trim());
                }
                (url, request.body(Body::empty()))
            }
            Self::WebIdentity { endpoint, file, role, session } => {
                let token = read_token_file(file)?;
                let [role, session, token] = [role, session, token.trim()].map(encoded);
                let form = format!(
                    "Action=AssumeRoleWithWebIdentity&Version=2011-06-15&RoleArn={role}&RoleSessionName={session}&WebIdentityToken={token}"
                );
                let kind = "application/x-www-form-urlencoded";
                (endpoint, Request::post(endpoint).header("content-type", kind).body(Body::from(form)))
            }
        };

        let failed = |reason: &dyn std::fmt::Display| format!("no credentials from {url}: {reason}");
        let request = request.map_err(|error| credentials_error(&failed(&error)))?;
        let response = client.ask(request, MAX_RESPONSE_BYTES).await;
        let response =
            response.map_err(|error| io::Error::new(error.reason.kind(), failed(&error.reason)))?;
        match response.meaning() {
            ResponseClass::Done => {}
            ResponseClass::Again(_) => return Err(io::Error::other(failed(&error_message(&response)))),
            // Treat throttling as transient, although STS reports it with status 400.
            _ if crate::xml::element_text(&response.text(), "Code")
                .is_some_and(|code| code == "Throttling") =>
            {
                return Err(io::Error::other(failed(&error_message(&response))));
            }
            ResponseClass::Refused | ResponseClass::Wrong => {
                return Err(credentials_error(&failed(&error_message(&response))));
            }
        }

        let found = match self {
            Self::WebIdentity { .. } | Self::AssumedRole { .. } => parse_xml_credentials(&response.text()),
            _ => serde_json::from_slice(&response.body).ok().as_ref().and_then(parse_json_credentials),
        };
        found.ok_or_else(|| io::Error::other(failed(&"the response contains none")))
    }
}

pub(super) fn sts_endpoint(environment: &dyn Fn(&str) -> Option<String>, region: &str) -> String {
    environment("AWS_ENDPOINT_URL_STS").or_else(|| environment("AWS_ENDPOINT_URL")).unwrap_or_else(|| {
        let china = if region.starts_with("cn-") { ".cn" } else { "" };
        format!("https://sts.{region}.amazonaws.com{china}")
    })
}

fn read_token_file(path: &PathBuf) -> io::Result<String> {
    std::fs::read_to_string(path).map_err(|error| {
        // Use a transient error kind, because the token file may be in the middle of a rotation.
        io::Error::other(format!("the token in {} cannot be read: {error}", path.display()))
    })
}

/// The error message in a credentials endpoint's response.
fn error_message(response: &BufferedResponse) -> String {
    error_codes::error_message(&response.text()).unwrap_or_else(|| response.said())
}

/// Whether credentials can be fetched from this URL without exposing them to eavesdroppers.
fn is_secure_url(url: &str) -> bool {
    let Ok(uri) = url.parse::<Uri>() else { return false };
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    let is_local = host == "localhost"
        || PLAIN_HTTP_ADDRESSES.contains(&host)
        || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
    uri.scheme_str() == Some("https") || uri.scheme_str() == Some("http") && is_local
}

/// Parses the JSON credentials of a container endpoint or a `credential_process` command.
pub(super) fn parse_json_credentials(response: &Value) -> Option<ExpiringCredential> {
    let text = |name: &str| response[name].as_str().map(str::to_owned);
    let credential = AwsCredential {
        key_id: text("AccessKeyId")?,
        secret_key: text("SecretAccessKey")?,
        token: text("Token").or_else(|| text("SessionToken")),
    };
    Some((credential, text("Expiration").and_then(|time| time.parse().ok())))
}

fn parse_xml_credentials(response: &str) -> Option<ExpiringCredential> {
    let text = |name: &str| crate::xml::element_text(response, name);
    let credential = AwsCredential {
        key_id: text("AccessKeyId")?,
        secret_key: text("SecretAccessKey")?,
        token: text("SessionToken"),
    };
    Some((credential, text("Expiration").and_then(|time| time.parse().ok())))
}

/// Credentials that are renewed before they expire, and when they are rejected.
pub(crate) struct TemporaryCredentials {
    pub(super) origin: Arc<Origin>,
    client: Arc<Client<Body>>,
    /// The most recently fetched credentials.
    last: parking_lot::Mutex<Option<CachedCredential>>,
    /// Held by the task that renews the credentials.
    renewal_lock: Mutex<()>,
}

/// Omits secrets.
impl std::fmt::Debug for TemporaryCredentials {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let origin = match &*self.origin {
            Origin::Profile(profile) => profile.name.as_str(),
            Origin::AssumedRole { role, .. } => &role.arn,
            Origin::Vendor(_) => "catalog",
            Origin::Container { url, .. } => url,
            Origin::WebIdentity { role, .. } => role,
        };
        f.debug_tuple("Temporary").field(&origin).finish()
    }
}

#[derive(Clone)]
struct CachedCredential {
    credential: Arc<AwsCredential>,
    expires_at: Option<DateTime<Utc>>,
    fetched_at: Instant,
}

impl TemporaryCredentials {
    pub(super) fn new(origin: Origin, ca_bundle: Option<PathBuf>) -> Self {
        let client = Arc::new(Client::new(ClientSettings::new(REQUEST_TIMEOUT, trusting(ca_bundle))));
        Self {
            origin: Arc::new(origin),
            client,
            last: parking_lot::Mutex::default(),
            renewal_lock: Mutex::default(),
        }
    }

    pub(crate) fn vended(vendor: Arc<dyn CredentialVendor>) -> Self {
        Self::new(Origin::Vendor(vendor), None)
    }

    /// Whether the cached credentials have expired, which means that their renewal has failed so far.
    pub(crate) fn have_expired(&self) -> bool {
        let last = self.last.lock();
        last.as_ref().and_then(|last| last.expires_at).is_some_and(|expires_at| expires_at <= Utc::now())
    }

    /// Fetches credentials on the shared runtime for HTTP requests. The caller's runtime may lack an I/O
    /// driver, as the checkpoint runtime does.
    async fn fetch_credentials(&self) -> io::Result<ExpiringCredential> {
        let origin = self.origin.clone();
        let client = self.client.clone();
        spawn(async move { origin.fetch_credentials(&client).await })?.await.map_err(io::Error::other)?
    }

    /// Returns the credentials to sign with. `is_rejected` tests whether a server has rejected given credentials.
    pub(crate) async fn current_credential(
        &self,
        is_rejected: &(dyn Fn(&AwsCredential) -> bool + Sync),
    ) -> io::Result<Arc<AwsCredential>> {
        let last = || self.last.lock().clone();
        let cached_if_fresh = |margin: TimeDelta| {
            let last = last().filter(|last| !is_rejected(&last.credential))?;
            let is_fresh = last.expires_at.is_some_and(|expires_at| expires_at - margin > Utc::now());
            (is_fresh || last.fetched_at.elapsed() < MIN_REFRESH_INTERVAL).then_some(last.credential)
        };

        if let Some(credential) = cached_if_fresh(REFRESH_MARGIN) {
            return Ok(credential);
        }

        let _renewal_guard = match self.renewal_lock.try_lock() {
            Ok(renewal_lock) => renewal_lock,
            // Another task is renewing the credentials. Use the cached ones if they remain valid long enough.
            Err(_) => match cached_if_fresh(TimeDelta::seconds(30)) {
                Some(credential) => return Ok(credential),
                None => self.renewal_lock.lock().await,
            },
        };
        if let Some(credential) = cached_if_fresh(REFRESH_MARGIN) {
            return Ok(credential);
        }

        let next = match (self.fetch_credentials().await, last()) {
            (Ok((credential, expires_at)), _) => {
                CachedCredential { credential: Arc::new(credential), expires_at, fetched_at: Instant::now() }
            }
            // Keep using the cached credentials, because the failure may be transient: a profile file may be
            // mid-write, or the endpoint down.
            (Err(error), Some(last)) => {
                warn!(Retry, "the credentials for S3 cannot be renewed: {error}");
                CachedCredential { fetched_at: Instant::now(), ..last }
            }
            (Err(error), None) => return Err(error),
        };

        let credential = next.credential.clone();
        *self.last.lock() = Some(next);
        Ok(credential)
    }
}

#[async_trait]
impl CredentialProvider for TemporaryCredentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let failed = |error: io::Error| object_store::Error::Generic { store: "S3", source: error.into() };
        self.current_credential(&|_| false).await.map_err(failed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mock::start_server;

    fn fake_environment(set: &[(&str, &str)]) -> impl Fn(&str) -> Option<String> {
        let set: Vec<(String, String)> =
            set.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        move |name| set.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone())
    }

    fn current(credentials: &TemporaryCredentials, is_rejected: bool) -> io::Result<String> {
        // A runtime without an I/O driver.
        let runtime = tokio::runtime::Builder::new_current_thread().build().expect("a runtime");
        runtime
            .block_on(credentials.current_credential(&|_| is_rejected))
            .map(|found| format!("{found:?} {}", found.secret_key))
    }

    #[test]
    fn container_credentials_are_fetched_only_from_the_configured_endpoint() {
        let endpoint_for = |set: &[(&str, &str)]| {
            let found = Origin::from_container_variables(&fake_environment(set), "http://127.0.0.1:1");
            found.map(|found| match found {
                Some(Origin::Container { url, .. }) => url,
                _ => String::new(),
            })
        };
        let full = |url| endpoint_for(&[("AWS_CONTAINER_CREDENTIALS_FULL_URI", url)]);
        assert_eq!(endpoint_for(&[]).expect("unset variables are not an error"), "");
        let relative = ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "/v2/credentials/a?b=c");
        assert_eq!(
            endpoint_for(&[relative]).expect("the variables select an endpoint"),
            "http://127.0.0.1:1/v2/credentials/a?b=c"
        );
        for url in ["https://a/b", "http://localhost:1/b", "http://127.1.2.3/b", "http://[::1]/b"] {
            assert_eq!(full(url).expect("the URL is HTTPS or loopback"), url);
        }
        for url in ["http://a/b", "http://10.0.0.1/b", "ftp://localhost", "localhost"] {
            assert!(full(url).is_err_and(|error| error.to_string().contains("https://")), "{url}");
        }
    }

    #[test]
    fn pod_credentials_are_cached_until_they_expire_or_are_rejected() {
        let home = tempfile::tempdir().expect("a directory");
        let token = home.path().join("token");
        std::fs::write(&token, "first\n").expect("the token is written");

        let response = |secret: &str, expires_at: TimeDelta| {
            let text = serde_json::json!({"AccessKeyId": "a", "SecretAccessKey": secret, "Token": "t",
                "Expiration": (Utc::now() + expires_at).to_rfc3339()});
            move || ("200 OK", text.to_string())
        };
        let hour = TimeDelta::hours(1);
        let (url, server_thread) = start_server(vec![response("one", hour), response("two", hour)]);

        let file = token.to_str().expect("a UTF-8 path");
        let set =
            [("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*url), ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file)];
        let origin = Origin::from_container_variables(&fake_environment(&set), "")
            .expect("valid variables")
            .expect("the variables select an endpoint");
        let credentials = TemporaryCredentials::new(origin, None);

        for _ in 0..3 {
            assert!(current(&credentials, false).expect("credentials").ends_with(" one"));
        }

        std::fs::write(&token, "second").expect("the token is written");
        assert!(current(&credentials, true).expect("credentials").ends_with(" two"));

        let requests = server_thread.join().expect("the server does not panic");
        assert!(requests[0].contains("authorization: first\r\n"), "{}", requests[0]);
        assert!(requests[1].contains("authorization: second\r\n"), "{}", requests[1]);

        // The endpoint is down, so the cached credentials stay in use.
        assert!(current(&credentials, true).expect("credentials").ends_with(" two"));
    }

    #[test]
    fn web_identity_token_is_exchanged_for_credentials() {
        let home = tempfile::tempdir().expect("a directory");
        let token = home.path().join("token");
        std::fs::write(&token, "a.b+c").expect("the token is written");

        let xml = "<R><Credentials><AccessKeyId>k</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
                   <SessionToken>t</SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></R>";
        let denial_xml = "<ErrorResponse><Error><Code>AccessDenied</Code><Message>not you</Message></Error></ErrorResponse>";
        let responses = [("200 OK", xml), ("403 Forbidden", denial_xml)];
        let responses = responses.map(|(status, text)| move || (status, text.to_owned()));
        let (url, server_thread) = start_server(responses.into());

        let file = token.to_str().expect("a UTF-8 path");
        let role = "arn:aws:iam::1:role/r";
        let set =
            [("AWS_WEB_IDENTITY_TOKEN_FILE", file), ("AWS_ROLE_ARN", role), ("AWS_ENDPOINT_URL_STS", &url)];
        let credentials = || {
            TemporaryCredentials::new(
                Origin::from_web_identity_variables(&fake_environment(&set), "eu-west-1")
                    .expect("the variables select an endpoint"),
                None,
            )
        };

        assert!(current(&credentials(), false).expect("credentials").ends_with(" s"));
        let error = current(&credentials(), false).expect_err("STS rejects the token");
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
        assert!(error.to_string().ends_with("not you (AccessDenied)"), "{error}");

        let request = &server_thread.join().expect("the server does not panic")[0];
        assert!(
            request.starts_with("POST / HTTP/1.1") && request.contains("Action=AssumeRoleWithWebIdentity")
        );
        assert!(request.contains("&RoleArn=arn%3Aaws%3Aiam%3A%3A1%3Arole%2Fr&"), "{request}");
        assert!(request.ends_with("&WebIdentityToken=a.b%2Bc"), "{request}");

        let aws_origin = Origin::from_web_identity_variables(&fake_environment(&set[..2]), "eu-west-1");
        assert!(
            matches!(aws_origin, Some(Origin::WebIdentity { endpoint, .. }) if endpoint == "https://sts.eu-west-1.amazonaws.com")
        );
        assert!(Origin::from_web_identity_variables(&fake_environment(&set[..1]), "eu-west-1").is_none());
    }
}
