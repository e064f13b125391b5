//! Classifies S3 error codes as retryable or permanent.
//!
//! It follows the "List of error codes" in Amazon's API reference
//! (docs.aws.amazon.com/AmazonS3/latest/API/ErrorResponses.html) and the retry behavior of its SDKs
//! (docs.aws.amazon.com/sdkref/latest/guide/feature-retry-behavior.html). Only codes whose HTTP status would
//! suggest a client error are listed: 408, 429 and 5xx are always retryable.

use object_store::client::HttpRequest;
use streamkeeper_net::blocking::{Method, StatusCode};
use streamkeeper_net::response::BufferedResponse;

use crate::xml::text;

/// How to recover from an S3 error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RetryAction {
    /// The same request, again.
    Again,
    /// The same, signed now, and with credentials that may have been renewed. It passes even if there are none yet.
    Signature,
    /// Credentials, if there are others by now. Otherwise it is for good.
    Credentials,
}

const RETRY_ACTIONS: [(&str, RetryAction); 11] = [
    // The connection has stalled while the request was sent.
    ("RequestTimeout", RetryAction::Again),
    // Another request changes the same just now.
    ("OperationAborted", RetryAction::Again),
    // Ceph and MinIO, where a quota is used up: somebody makes room, as on a disk.
    ("QuotaExceeded", RetryAction::Again),
    ("XMinioAdminBucketQuotaExceeded", RetryAction::Again),
    ("ExpiredToken", RetryAction::Signature),
    ("TokenRefreshRequired", RetryAction::Signature),
    // More than 15 minutes between the clocks, or on the way.
    ("RequestTimeTooSkewed", RetryAction::Signature),
    // A key or a token that was taken back, since there is a new one.
    ("InvalidAccessKeyId", RetryAction::Credentials),
    ("InvalidToken", RetryAction::Credentials),
    ("SignatureDoesNotMatch", RetryAction::Credentials),
    ("AccessDenied", RetryAction::Credentials),
];

/// Maximum tolerated clock skew.
const MAX_SKEW_S: i64 = 15 * 60;

/// What helps against this answer; `None`: nothing, or it is no refusal. An answer to a HEAD has no text: it gets the one that another request
/// would have had, as far as that can be told.
pub(crate) fn cure(request: &HttpRequest, answer: &mut BufferedResponse) -> Option<RetryAction> {
    if answer.body.is_empty() && request.method() == Method::HEAD {
        let text = match answer.status {
            StatusCode::BAD_REQUEST if request.headers().contains_key("x-amz-security-token") => {
                "<Code>ExpiredToken</Code><Message>The token may have expired</Message>"
            }
            StatusCode::FORBIDDEN if is_skewed(answer) => {
                "<Code>RequestTimeTooSkewed</Code><Message>This machine's clock is wrong</Message>"
            }
            StatusCode::FORBIDDEN => return Some(RetryAction::Credentials),
            _ => return None,
        };
        answer.body = text.into();
    }
    let code = text(&answer.text(), "Code").filter(|_| answer.status.is_client_error())?;
    RETRY_ACTIONS.iter().find(|(known, _)| *known == code).map(|(_, cure)| *cure)
}

fn is_skewed(answer: &BufferedResponse) -> bool {
    let date = answer.headers.get("date").and_then(|date| date.to_str().ok());
    let date = date.and_then(|date| chrono::DateTime::parse_from_rfc2822(date).ok());
    date.is_some_and(|date| (chrono::Utc::now().timestamp() - date.timestamp()).abs() > MAX_SKEW_S)
}

/// What a server says in the answer to a request that it refuses.
pub(crate) fn said(answer: &str) -> Option<String> {
    let code = text(answer, "Code")?;
    Some(text(answer, "Message").map_or_else(|| code.clone(), |message| format!("{message} ({code})")))
}

/// Whether other credentials may help against what a server has [`said`].
pub(crate) fn is_of_credentials(said: &str) -> bool {
    RETRY_ACTIONS
        .iter()
        .any(|(code, cure)| *cure != RetryAction::Again && said.trim_end_matches(')').ends_with(code))
}

#[cfg(test)]
mod tests {
    use object_store::client::HttpRequestBody;

    use super::*;

    fn cured(
        method: Method,
        headers: &[(&'static str, &str)],
        status: u16,
        body: &str,
    ) -> Option<RetryAction> {
        let mut request = HttpRequest::new(HttpRequestBody::empty());
        *request.method_mut() = method;
        request.headers_mut().insert("x-amz-security-token", "t".parse().expect("a header"));
        let header = |(name, value): &(&'static str, &str)| {
            (name.parse().expect("a name"), value.parse().expect("a header"))
        };
        let headers = headers.iter().map(header).collect();
        let status = StatusCode::from_u16(status).expect("a status");
        cure(&request, &mut BufferedResponse { status, headers, body: body.to_owned().into() })
    }

    #[test]
    fn what_passes_is_told_by_its_code_and_without_a_text_by_what_is_there() {
        for (status, code, expected) in [
            (400, "RequestTimeout", Some(RetryAction::Again)),
            (409, "OperationAborted", Some(RetryAction::Again)),
            (403, "QuotaExceeded", Some(RetryAction::Again)),
            (400, "ExpiredToken", Some(RetryAction::Signature)),
            (403, "RequestTimeTooSkewed", Some(RetryAction::Signature)),
            (403, "AccessDenied", Some(RetryAction::Credentials)),
            (400, "EntityTooLarge", None),
            (404, "NoSuchBucket", None),
            // The store repeats it by its status.
            (503, "SlowDown", None),
        ] {
            let body =
                format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>x</Message></Error>");
            assert_eq!(cured(Method::PUT, &[], status, &body), expected, "{code}");
        }
        let now = chrono::Utc::now();
        let date = |time: chrono::DateTime<chrono::Utc>| time.to_rfc2822();
        let head = |status, time| cured(Method::HEAD, &[("date", &date(time))], status, "");
        assert_eq!(head(400, now), Some(RetryAction::Signature));
        assert_eq!(head(403, now), Some(RetryAction::Credentials));
        assert_eq!(head(403, now + chrono::TimeDelta::minutes(16)), Some(RetryAction::Signature));
        assert_eq!(head(404, now), None);
        assert_eq!(cured(Method::GET, &[], 403, ""), None);
    }
}
