//! HTTP responses, and their classification as success, retryable, unauthorized or invalid.

use std::time::{Duration, SystemTime};

use hyper::StatusCode;
use hyper::body::Bytes;
use hyper::header::{HeaderMap, RETRY_AFTER};

/// Maximum number of characters of a response body that are shown.
const MAX_SHOWN_CHARS: usize = 300;

/// How a client should handle a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ResponseClass {
    /// The request has succeeded.
    Done,
    /// Retry the request after this delay, which the server has requested.
    Again(Duration),
    /// The client is not authorized: it needs other credentials or a permission.
    Refused,
    /// The request is invalid, so a retry would fail again.
    Wrong,
}

/// Classifies a response by its status, following RFC 9110 section 15 and RFC 6585 section 4.
pub(crate) fn meaning(status: StatusCode, headers: &HeaderMap) -> ResponseClass {
    match status.as_u16() {
        200..=299 => ResponseClass::Done,
        401 | 403 | 407 => ResponseClass::Refused,
        // Not Implemented and HTTP Version Not Supported.
        501 | 505 => ResponseClass::Wrong,
        // Request Timeout, Too Early, Too Many Requests, and all other server or gateway errors.
        408 | 425 | 429 | 500.. => ResponseClass::Again(retry_after(headers).unwrap_or_default()),
        _ => ResponseClass::Wrong,
    }
}

/// The delay in a `Retry-After` header, which holds seconds or a date.
fn retry_after(headers: &HeaderMap) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    httpdate::parse_http_date(text).ok()?.duration_since(SystemTime::now()).ok()
}

/// An HTTP response with its complete body.
#[derive(Debug, Clone)]
#[allow(missing_docs)]
pub struct BufferedResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl BufferedResponse {
    /// Classifies the response by its status.
    pub fn meaning(&self) -> ResponseClass {
        meaning(self.status, &self.headers)
    }

    /// The body as text, with invalid UTF-8 replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// A one-line summary for error messages: the status and the start of the body.
    pub fn said(&self) -> String {
        let text = self.text();
        let body_start = text.trim().chars().map(|c| if c.is_control() { ' ' } else { c });
        let body_start: String = body_start.take(MAX_SHOWN_CHARS).collect();
        if body_start.is_empty() { self.status.to_string() } else { format!("{}: {body_start}", self.status) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(status: u16, value: Option<&str>) -> ResponseClass {
        let headers =
            value.map(|value| (RETRY_AFTER, value.parse().expect("a header"))).into_iter().collect();
        meaning(StatusCode::from_u16(status).expect("a status"), &headers)
    }

    #[test]
    fn transient_errors_are_distinguished_from_permanent_ones() {
        let retry_at_once = ResponseClass::Again(Duration::ZERO);
        for (meaning, statuses) in [
            (ResponseClass::Done, &[200, 201, 204][..]),
            (retry_at_once, &[408, 425, 429, 500, 502, 503, 504, 507, 529]),
            (ResponseClass::Refused, &[401, 403, 407]),
            (ResponseClass::Wrong, &[301, 307, 400, 404, 405, 409, 410, 413, 422, 501, 505]),
        ] {
            for status in statuses {
                assert_eq!(classify(*status, None), meaning, "{status}");
            }
        }
    }

    #[test]
    fn retry_after_is_parsed_as_seconds_or_a_date() {
        assert_eq!(classify(503, Some("7")), ResponseClass::Again(Duration::from_secs(7)));
        assert_eq!(classify(429, Some("soon")), ResponseClass::Again(Duration::ZERO));
        let date = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(90));
        let ResponseClass::Again(retry_after) = classify(503, Some(&date)) else {
            panic!("expected a retryable response")
        };
        assert!((80..=90).contains(&retry_after.as_secs()), "{retry_after:?}");
        assert_eq!(
            classify(503, Some("Wed, 21 Oct 2015 07:28:00 GMT")),
            ResponseClass::Again(Duration::ZERO)
        );
    }
}
