//! Waits for the responses of object stores, and converts their errors.

use std::error::Error;
use std::future::Future;
use std::io;
use std::io::ErrorKind;
use std::sync::mpsc;
use std::time::Duration;

use object_store::client::HttpError;
use object_store::{BackoffConfig, RetryConfig};
use streamkeeper_net::blocking::begin;

use crate::error_codes::{Rejection, error_message};

/// The retry policy: an unreachable server is reported within seconds, and a busy one has time to recover.
pub(crate) const RETRY_POLICY: RetryConfig = RetryConfig {
    backoff: BackoffConfig {
        init_backoff: Duration::from_millis(100),
        max_backoff: Duration::from_secs(3),
        base: 3.0,
    },
    max_retries: 5,
    retry_timeout: Duration::from_secs(60),
};

/// Runs a request, and blocks until it completes.
pub(crate) fn wait<T: Send + 'static>(
    request: impl Future<Output = object_store::Result<T>> + Send + 'static,
) -> io::Result<T> {
    await_result(&begin(request)?)
}

/// Waits for the result of a started request.
pub(crate) fn await_result<T>(receiver: &mpsc::Receiver<object_store::Result<T>>) -> io::Result<T> {
    let result =
        receiver.recv().map_err(|_| io::Error::other("the request to the object store was cancelled"))?;
    result.map_err(|error| match io_cause(&error).and_then(Rejection::from_io_error) {
        Some(rejection) => io::Error::new(io_error_kind(&error), rejection.clone()),
        None => io::Error::new(io_error_kind(&error), explain(&error)),
    })
}

/// The outermost I/O error among an error's causes. It is either a classified response or a failure to get
/// credentials.
fn io_cause(error: &object_store::Error) -> Option<&io::Error> {
    std::iter::successors(error.source(), |&cause| cause.source()).find_map(|cause| cause.downcast_ref())
}

/// The I/O error kind by which callers decide whether an error is transient.
fn io_error_kind(error: &object_store::Error) -> ErrorKind {
    if let Some(cause) = io_cause(error) {
        return cause.kind();
    }
    match error {
        object_store::Error::NotFound { .. } => ErrorKind::NotFound,
        object_store::Error::AlreadyExists { .. } | object_store::Error::Precondition { .. } => {
            ErrorKind::AlreadyExists
        }
        _ => ErrorKind::Other,
    }
}

/// A human-readable message with the server's response or the connection failure, without retry details.
pub fn explain(error: &object_store::Error) -> String {
    let mut cause: Option<&(dyn Error + 'static)> = Some(error);
    while let Some(error) = cause {
        if error.is::<HttpError>() {
            return error.source().map_or_else(|| error.to_string(), ToString::to_string);
        }
        if error.is::<io::Error>() {
            return error.to_string();
        }
        cause = error.source();
    }
    let text = error.to_string();
    // Fall back to the HTTP status, because a response to HEAD has no body.
    error_message(&text)
        .or_else(|| Some(format!("the server returned {}", find_http_status(&text)?)))
        .unwrap_or(text)
}

/// The status in the text of an error, such as `403 Forbidden`.
fn find_http_status(text: &str) -> Option<&str> {
    text.split_once("status code: ")?.1.split(':').next()
}
