//! The response and error types of REST handlers.

use std::time::Duration;

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use serde::Serialize;
use serde_json::{Value, json};
use streamkeeper_cluster_common::error::Error;
use streamkeeper_coordination::Error as CoordinationError;
use streamkeeper_dataflow::base::refusal::Refusal;
use streamkeeper_diagnostics::secret::hidden;

use super::bodies::cluster::ErrorResponse;

/// The `Content-Type` of JSON responses, as Flink writes it.
pub(super) const JSON: &str = "application/json; charset=UTF-8";

/// The web UI's Content Security Policy: it loads only its own files, and cannot be framed by another page.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src 'self' data:; \
                                 base-uri 'none'; form-action 'self'; frame-ancestors 'none'";

/// A successful response.
pub(super) enum Reply {
    Json(StatusCode, Value),
    /// A content type and a text body.
    Text(&'static str, Body),
    /// A static file of the web UI, with its content type.
    File(&'static str, &'static str),
    /// A response that is sent after a delay, without blocking a thread.
    Delayed(Duration, Box<Reply>),
}

impl Reply {
    pub(super) fn new(status: StatusCode, body: &impl Serialize) -> Self {
        Self::Json(status, json!(body))
    }

    pub(super) fn ok(body: &impl Serialize) -> Self {
        Self::new(StatusCode::OK, body)
    }
}

impl From<Value> for Reply {
    fn from(value: Value) -> Self {
        Self::Json(StatusCode::OK, value)
    }
}

impl IntoResponse for Reply {
    fn into_response(self) -> Response {
        match self {
            Self::Json(status, value) => {
                (status, [(header::CONTENT_TYPE, JSON)], value.to_string()).into_response()
            }
            Self::Text(kind, body) => ([(header::CONTENT_TYPE, kind)], body).into_response(),
            Self::Delayed(_, reply) => reply.into_response(),
            Self::File(kind, text) => {
                let headers = [
                    (header::CONTENT_TYPE, kind),
                    (header::CONTENT_SECURITY_POLICY, PAGE_POLICY),
                    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
                    // The web UI's files change between builds, so browsers must revalidate them.
                    (header::CACHE_CONTROL, "no-cache"),
                ];
                (headers, text).into_response()
            }
        }
    }
}

/// An error response.
#[derive(Debug)]
pub(super) struct RestError {
    pub(super) status: StatusCode,
    pub(super) message: String,
    /// The message as data, if a start was refused.
    refusal: Option<Box<Refusal>>,
}

impl RestError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: hidden(&message.into()).into_owned(), refusal: None }
    }

    pub(super) fn not_found(message: impl Into<String>) -> Self {
        Self::new(StatusCode::NOT_FOUND, message)
    }

    pub(super) fn bad_request(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, message)
    }
}

impl From<Error> for RestError {
    fn from(error: Error) -> Self {
        let status = match &error {
            Error::InvalidJob { .. }
            | Error::Resumable(_)
            | Error::InvalidObject { .. }
            | Error::Table { .. }
            | Error::Backup { .. }
            | Error::Coordination(CoordinationError::InvalidName { .. })
            | Error::Coordination(CoordinationError::InvalidDocument { .. }) => StatusCode::BAD_REQUEST,
            Error::Coordination(CoordinationError::NoJob { .. } | CoordinationError::NotFound(_)) => {
                StatusCode::NOT_FOUND
            }
            Error::Coordination(
                CoordinationError::JobExists { .. }
                | CoordinationError::JobEnded { .. }
                | CoordinationError::ObjectExists { .. }
                | CoordinationError::TooMany { .. }
                | CoordinationError::Changed { .. }
                | CoordinationError::Conflict { .. }
                | CoordinationError::Contended { .. },
            ) => StatusCode::CONFLICT,
            // Return 500 rather than 503 for a permanent error, so that the client does not retry.
            Error::Coordination(CoordinationError::ZooKeeper(error))
                if error.is_refusal() && !error.is_transient() =>
            {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            Error::Coordination(_) | Error::Stopped(_) | Error::CatalogUnknown => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self { refusal: refusal_body(&error).map(Box::new), ..Self::new(status, error.to_string()) }
    }
}

impl From<CoordinationError> for RestError {
    fn from(error: CoordinationError) -> Self {
        Error::from(error).into()
    }
}

impl IntoResponse for RestError {
    fn into_response(self) -> Response {
        Reply::new(
            self.status,
            &ErrorResponse { errors: vec![self.message], code: None, refusal_details: self.refusal },
        )
        .into_response()
    }
}

/// The refusal in an error, for a client that words its remedies. The reason names the job or the table.
pub(super) fn refusal_body(error: &Error) -> Option<Refusal> {
    let refusal = error.refusal()?.clone();
    let named = match error {
        Error::InvalidJob { job, .. } => Error::invalid_job(job.clone(), refusal.reason),
        Error::Table { table, .. } => {
            Error::Table { table: table.clone(), reason: refusal.reason.into(), refusal: None }
        }
        _ => return None,
    };
    Some(Refusal { reason: hidden(&named.to_string()).into_owned(), ..refusal })
}
