//! Sends S3 requests through the shared HTTP client. The object store retries by HTTP status only, and signs
//! each request once; this layer detects errors that are retryable by their code, or with a new signature.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use http_body_util::{BodyExt, Limited};
use object_store::ClientOptions;
use object_store::aws::{AwsAuthorizer, AwsCredential};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse,
    HttpResponseBody, HttpService,
};
use streamkeeper_net::blocking::{StatusCode, spawn};
use streamkeeper_net::client::{Client, ClientSettings, trusting};
use streamkeeper_net::response::BufferedResponse;

use crate::credentials::TemporaryCredentials;
use crate::error_codes::{RetryAction, cure};

/// Maximum size of an error response.
const MAX_ERROR_BODY_BYTES: usize = 1 << 20;

/// Lets the store use our client, whose connections are on threads of their own.
#[derive(Debug)]
pub(crate) struct Connector {
    authorities: Option<PathBuf>,
    /// Where credentials can be renewed.
    pub(crate) signer: Option<Signer>,
}

impl Connector {
    pub(crate) fn new(environment: &dyn Fn(&str) -> Option<String>) -> Self {
        Self { authorities: environment("AWS_CA_BUNDLE").map(PathBuf::from), signer: None }
    }
}

impl HttpConnector for Connector {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        let settings = ClientSettings::new(Duration::from_secs(10), trusting(self.authorities.clone()));
        let settings = ClientSettings { idleness: Duration::from_secs(60), ..settings };
        let client = Arc::new(Client::new(settings));
        Ok(HttpClient::new(Requests { client, signer: self.signer.clone() }))
    }
}

#[derive(Debug)]
struct Requests {
    client: Arc<Client<HttpRequestBody>>,
    signer: Option<Signer>,
}

#[async_trait]
impl HttpService for Requests {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let signed = self.signer.as_ref().filter(|_| request.headers().contains_key("authorization"));
        let mut again = signed.map(|signer| (signer, request.clone()));
        let (mut answer, cure) = self.send(request).await?;
        match (&mut again, cure) {
            (Some((signer, request)), Some(cure @ (RetryAction::Signature | RetryAction::Credentials))) => {
                if signer.sign_anew(request, cure).await {
                    return Ok(self.send(request.clone()).await?.0);
                }
                // Some stores report expired credentials as unknown. A later renewal cures that.
                if signer.credentials.have_expired() {
                    *answer.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
                }
                Ok(answer)
            }
            _ => Ok(answer),
        }
    }
}

impl Requests {
    /// The answer, and what helps against it. One that passes has a status by which the store asks again.
    async fn send(&self, request: HttpRequest) -> Result<(HttpResponse, Option<RetryAction>), HttpError> {
        let client = self.client.clone();
        let failed = |error: io::Error| HttpError::new(HttpErrorKind::Unknown, error);
        let broken = |error: Box<dyn Error + Send + Sync>| {
            HttpError::new(HttpErrorKind::Interrupted, io::Error::other(error))
        };
        let about = head(&request);
        let answered = spawn(async move { client.send(request).await }).map_err(failed)?;
        let answer = answered.await.map_err(|error| failed(io::Error::other(error)))?;
        let (mut head, body) = answer
            .map_err(|unanswered| {
                let kind = match unanswered.is_transient() {
                    false => HttpErrorKind::Unknown,
                    true if unanswered.is_sent => HttpErrorKind::Interrupted,
                    true => HttpErrorKind::Connect,
                };
                HttpError::new(kind, unanswered)
            })?
            .into_parts();
        if !head.status.is_client_error() {
            let body = body.map_err(|error| HttpError::new(HttpErrorKind::Interrupted, error));
            return Ok((HttpResponse::from_parts(head, HttpResponseBody::new(body)), None));
        }
        let body = Limited::new(body, MAX_ERROR_BODY_BYTES).collect().await.map_err(broken)?.to_bytes();
        let mut answer = BufferedResponse { status: head.status, headers: head.headers.clone(), body };
        let cure = cure(&about, &mut answer);
        if matches!(cure, Some(RetryAction::Again | RetryAction::Signature)) {
            head.status = StatusCode::SERVICE_UNAVAILABLE;
        }
        Ok((HttpResponse::from_parts(head, answer.body.into()), cure))
    }
}

/// A request without its body.
fn head(request: &HttpRequest) -> HttpRequest {
    let mut head = HttpRequest::new(HttpRequestBody::empty());
    *head.method_mut() = request.method().clone();
    *head.headers_mut() = request.headers().clone();
    head
}

/// Signs requests with credentials that may have been renewed.
#[derive(Debug, Clone)]
pub(crate) struct Signer {
    pub(crate) credentials: Arc<TemporaryCredentials>,
    pub(crate) region: String,
}

impl Signer {
    /// Signs a request that was refused. `false`: that would change nothing.
    async fn sign_anew(&self, request: &mut HttpRequest, cure: RetryAction) -> bool {
        let header = |name: &str| request.headers().get(name).and_then(|value| value.to_str().ok());
        let (signature, token) = (header("authorization").unwrap_or_default(), header(TOKEN));
        let is_used = |credential: &AwsCredential| {
            signature.contains(&format!("Credential={}/", credential.key_id))
                && token == credential.token.as_deref()
        };
        let Ok(credential) = self.credentials.current(&is_used).await else { return false };
        if cure == RetryAction::Credentials && is_used(&credential) {
            return false;
        }
        let digest = header("x-amz-content-sha256").and_then(bytes);
        let signer = AwsAuthorizer::new(&credential, "s3", &self.region).with_sign_payload(digest.is_some());
        request.headers_mut().remove(TOKEN);
        signer.try_authorize(request, digest.as_deref()).is_ok()
    }
}

const TOKEN: &str = "x-amz-security-token";

/// The bytes of hexadecimal digits; `None`: it is another text.
fn bytes(digits: &str) -> Option<Vec<u8>> {
    let pairs = (0..digits.len()).step_by(2).map(|at| u8::from_str_radix(digits.get(at..at + 2)?, 16).ok());
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use object_store::ObjectStoreExt;
    use object_store::path::Path as Key;

    use crate::bucket::{build, builder, wait};
    use crate::mock::server;
    use crate::settings::tests::settings;

    fn write(file: &Path, key: &str) {
        let text =
            format!("[default]\naws_access_key_id={key}\naws_secret_access_key=s\naws_session_token=t\n");
        std::fs::write(file, text).expect("written");
    }

    /// What comes of reading an object where the server answers so, and with which keys the requests were signed. Behind the first refusal
    /// there are other credentials in the file.
    fn read(refusals: &[(&'static str, &'static str)]) -> (Result<String, std::io::Error>, Vec<String>) {
        let home = tempfile::tempdir().expect("a directory");
        let file = home.path().join("credentials");
        write(&file, "old");
        let refuse = |(status, code): &(&'static str, &'static str)| {
            let (status, text, file) = (*status, format!("<Error><Code>{code}</Code></Error>"), file.clone());
            Box::new(move || {
                write(&file, "new");
                (status, text)
            }) as Box<dyn FnOnce() -> (&'static str, String) + Send>
        };
        let mut answers: Vec<_> = refusals.iter().map(refuse).collect();
        answers.push(Box::new(|| ("200 OK", "all".to_owned())));
        let (url, answering) = server(answers);
        let variable = file.to_str().expect("text").to_owned();
        let environment = |name: &str| (name == "AWS_SHARED_CREDENTIALS_FILE").then(|| variable.clone());
        let set = settings(&[("s3.endpoint", &url)]);
        let bucket = builder("b", &set, None, &environment).and_then(build).expect("settings");
        let key = Key::from("k");
        let read = wait(async move { bucket.get(&key).await?.bytes().await });
        if read.is_err() {
            // The last answer is left.
            let address = url.trim_start_matches("http://");
            let mut rest = std::net::TcpStream::connect(address).expect("it listens");
            std::io::Write::write_all(&mut rest, b"GET / HTTP/1.1\r\n\r\n").expect("sent");
        }
        let key = |request: &String| {
            let signed = request.split("Credential=").nth(1);
            signed.and_then(|rest| rest.split('/').next()).unwrap_or_default().to_owned()
        };
        let keys = answering.join().expect("it has ended").iter().map(key).collect();
        (read.map(|bytes| String::from_utf8_lossy(&bytes).into_owned()), keys)
    }

    #[test]
    fn what_passes_is_asked_again_and_with_new_credentials_if_these_are_refused() {
        let (found, keys) =
            read(&[("400 Bad Request", "RequestTimeout"), ("400 Bad Request", "RequestTimeout")]);
        assert_eq!((found.expect("it passes").as_str(), keys), ("all", ["old"; 3].map(str::to_owned).into()));
        for (status, code) in [
            ("400 Bad Request", "ExpiredToken"),
            ("403 Forbidden", "RequestTimeTooSkewed"),
            ("403 Forbidden", "InvalidAccessKeyId"),
        ] {
            let (read, keys) = read(&[(status, code)]);
            assert_eq!((read.expect(code).as_str(), keys), ("all", ["old", "new"].map(str::to_owned).into()));
        }
    }

    #[test]
    fn what_stays_wrong_is_told_at_once() {
        let (found, _) = read(&[("403 Forbidden", "AccessDenied"), ("403 Forbidden", "AccessDenied")]);
        let error = found.expect_err("it is refused");
        assert_eq!(
            (error.kind(), error.to_string().as_str()),
            (std::io::ErrorKind::PermissionDenied, "AccessDenied")
        );
        let (found, _) = read(&[("400 Bad Request", "InvalidRequest")]);
        assert_eq!(found.expect_err("it is wrong").kind(), std::io::ErrorKind::InvalidInput);
    }
}
