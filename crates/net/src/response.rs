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
    /// It has been done.
    Done,
    /// Ask the same again, after as long as the server wants to be left alone.
    Again(Duration),
    /// Whoever asks may not: it takes another login, or a right.
    Refused,
    /// The request is wrong, and will never be taken as it is.
    Wrong,
}

/// What an answer of this status means, by RFC 9110, 15, and RFC 6585, 4.
pub fn meaning(status: StatusCode, headers: &HeaderMap) -> ResponseClass {
    match status.as_u16() {
        200..=299 => ResponseClass::Done,
        401 | 403 | 407 => ResponseClass::Refused,
        // Not implemented, and a version of HTTP that is not spoken.
        501 | 505 => ResponseClass::Wrong,
        // Too slow, too early, too often, and whatever is wrong with the server or the way to it.
        408 | 425 | 429 | 500.. => ResponseClass::Again(pause(headers).unwrap_or_default()),
        _ => ResponseClass::Wrong,
    }
}

/// How long the server wants to be left alone: seconds, or a date.
fn pause(headers: &HeaderMap) -> Option<Duration> {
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
    /// What to do about it.
    pub fn meaning(&self) -> ResponseClass {
        meaning(self.status, &self.headers)
    }

    /// Its text, whatever is in it.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// How a person is told of a refusal: the status, and the beginning of the text, in one line.
    pub fn said(&self) -> String {
        let text = self.text();
        let words = text.trim().chars().map(|c| if c.is_control() { ' ' } else { c });
        let words: String = words.take(MAX_SHOWN_CHARS).collect();
        if words.is_empty() { self.status.to_string() } else { format!("{}: {words}", self.status) }
    }
}

#[deprecated(note = "renamed to `BufferedResponse`")]
#[doc(hidden)]
pub use self::BufferedResponse as Answer;
#[deprecated(note = "renamed to `ResponseClass`")]
#[doc(hidden)]
pub use self::ResponseClass as Meaning;

#[cfg(test)]
mod tests {
    use super::*;

    fn of(status: u16, wait: Option<&str>) -> ResponseClass {
        let headers = wait.map(|wait| (RETRY_AFTER, wait.parse().expect("a header"))).into_iter().collect();
        meaning(StatusCode::from_u16(status).expect("a status"), &headers)
    }

    #[test]
    fn transient_errors_are_distinguished_from_permanent_ones() {
        let now = ResponseClass::Again(Duration::ZERO);
        for (meaning, all) in [
            (ResponseClass::Done, &[200, 201, 204][..]),
            (now, &[408, 425, 429, 500, 502, 503, 504, 507, 529]),
            (ResponseClass::Refused, &[401, 403, 407]),
            (ResponseClass::Wrong, &[301, 307, 400, 404, 405, 409, 410, 413, 422, 501, 505]),
        ] {
            for status in all {
                assert_eq!(of(*status, None), meaning, "{status}");
            }
        }
    }

    #[test]
    fn a_server_says_how_long_it_wants_to_be_left_alone() {
        assert_eq!(of(503, Some("7")), ResponseClass::Again(Duration::from_secs(7)));
        assert_eq!(of(429, Some("soon")), ResponseClass::Again(Duration::ZERO));
        let date = httpdate::fmt_http_date(SystemTime::now() + Duration::from_secs(90));
        let ResponseClass::Again(pause) = of(503, Some(&date)) else { panic!("not again") };
        assert!((80..=90).contains(&pause.as_secs()), "{pause:?}");
        assert_eq!(of(503, Some("Wed, 21 Oct 2015 07:28:00 GMT")), ResponseClass::Again(Duration::ZERO));
    }
}
