//! Sends one input to a model, and retries until it succeeds or the retries are exhausted.
//!
//! Invariant: each input gets exactly one reply within the timeout, unless the caller has cancelled the
//! request.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::Value;
use streamkeeper_diagnostics::secret_reference;
use streamkeeper_net::backoff::Backoff;
use streamkeeper_net::blocking::{Body, Request, spawn};
use streamkeeper_net::client::{Client, ClientSettings, trusting};
use streamkeeper_net::failure::{FailureKind, ServiceId};
use streamkeeper_net::proxy::Proxy;
use streamkeeper_net::response::{BufferedResponse, ResponseClass};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout_at};

use super::Model;

const MAX_RESPONSE_BYTES: usize = 16 << 20;
const BACKOFF: Backoff = Backoff::from_millis(250, 8_000);
/// Used to estimate token usage if the server does not report it.
const BYTES_PER_TOKEN: usize = 4;

/// The outcome of a model request, and the tokens that it used.
#[derive(Debug)]
pub struct Reply {
    /// The model's results, or the error.
    pub predictions: Result<Vec<Prediction>, Failure>,
    /// The number of tokens used.
    pub tokens: u64,
}

/// One result of a model.
#[derive(Debug)]
pub enum Prediction {
    /// A chat completion.
    Text(String),
    /// An embedding.
    Vector(Vec<f32>),
    /// The result for a NULL input.
    Null,
}

impl Prediction {
    pub(super) fn text(&self) -> Option<&str> {
        if let Self::Text(text) = self { Some(text) } else { None }
    }

    pub(super) fn vector(&self) -> Option<&[f32]> {
        if let Self::Vector(vector) = self { Some(vector) } else { None }
    }
}

/// The error of a failed model request.
#[derive(Debug, Default)]
pub struct Failure {
    /// A human-readable description of the error.
    pub reason: String,
    /// The minimum delay before a retry, or `None` if the failure is permanent.
    pub again: Option<Duration>,
    /// Whether the model has rejected this text, and may accept others.
    pub is_caused_by_text: bool,
    /// The HTTP status, if the server responded.
    pub(super) status: Option<u16>,
    pub(super) headers: BTreeMap<String, Vec<String>>,
}

/// Sends requests to a model. Clones share their connections.
#[derive(Clone)]
pub struct ModelClient {
    model: Arc<Model>,
    client: Arc<Client<Body>>,
    timeout: Duration,
}

/// An in-flight model request. Dropping it cancels the request.
pub struct PendingPrediction(JoinHandle<()>);

impl Drop for PendingPrediction {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl ModelClient {
    /// Creates a client. `timeout` applies to each input, including all its retries.
    pub fn new(model: Arc<Model>, timeout: Duration) -> Self {
        let timeout = timeout.min(Duration::from_secs(86_400));
        let settings =
            ClientSettings { proxy: Proxy::of_environment(), ..ClientSettings::new(timeout, trusting(None)) };
        Self { model, client: Arc::new(Client::new(settings)), timeout }
    }

    /// Starts a request for `text`. `done` is called with the reply on another thread.
    ///
    /// # Errors
    /// When the I/O threads cannot be started.
    pub fn ask(
        &self,
        text: &str,
        done: impl FnOnce(Reply) + Send + 'static,
    ) -> io::Result<PendingPrediction> {
        let client = self.clone();
        let text = text.to_owned();
        spawn(async move { done(client.send_with_retries(&text).await) }).map(PendingPrediction)
    }

    async fn send_with_retries(&self, text: &str) -> Reply {
        let deadline = Instant::now() + self.timeout;
        let mut tokens = 0;
        let mut retries = 0;
        let mut body = self.model.request_body(text);
        loop {
            let reply = timeout_at(deadline, self.send_once(&body)).await.unwrap_or_else(|_| {
                let reason = format!("no response within {} s", self.timeout.as_secs_f32());
                Reply::failed(Failure { reason, again: Some(Duration::ZERO), ..Failure::default() })
            });
            tokens = reply.tokens.saturating_add(tokens);
            let Err(mut failure) = reply.predictions else { return Reply { tokens, ..reply } };
            // The failure may have switched `max_tokens` to `max_completion_tokens`. Resend the changed body
            // once, without counting a retry.
            let rejected = std::mem::replace(&mut body, self.model.request_body(text));
            if rejected != body {
                continue;
            }

            let pause = BACKOFF.delay(retries);
            // Add jitter, so that requests that were rejected together are not retried together.
            let jitter = pause.mul_f64((xxhash_rust::xxh3::xxh3_64(body.as_bytes()) % 100) as f64 / 400.0);
            let time_left = deadline.saturating_duration_since(Instant::now());
            let wait = failure.again.map(|again| again.max(pause - jitter));
            let Some(wait) = wait.filter(|wait| retries < self.model.retries && *wait < time_left) else {
                if retries > 0 {
                    failure.reason += &format!(" (after {} attempts)", u64::from(retries) + 1);
                }
                return Reply { predictions: Err(failure), tokens };
            };
            sleep(wait).await;
            retries += 1;
        }
    }

    async fn send_once(&self, body: &str) -> Reply {
        let failed_reply = |reason, again| Reply::failed(Failure { reason, again, ..Failure::default() });
        let api_key = match secret_reference::resolve(&self.model.api_key) {
            Ok(api_key) => api_key,
            Err(error) => {
                return failed_reply(error.to_string(), self.model.retry_delay(FailureKind::Unknown));
            }
        };
        let request = Request::post(&self.model.endpoint)
            .header("authorization", format!("Bearer {api_key}"))
            .header("content-type", "application/json")
            .body(Body::from(body.to_owned()));
        let response = match request {
            Ok(request) => self.client.ask(request, MAX_RESPONSE_BYTES).await,
            Err(error) => return failed_reply(error.to_string(), None),
        };
        match response {
            Ok(response) => self.model.parse_response(&response, body.len(), &api_key),
            Err(error) => {
                failed_reply(error.to_string(), self.model.retry_delay(FailureKind::of_request(&error)))
            }
        }
    }
}

impl Reply {
    /// The reply for a NULL input, for which no request is sent.
    pub fn null() -> Self {
        Self { predictions: Ok(vec![Prediction::Null]), tokens: 0 }
    }

    /// The reply that drops its row.
    pub fn nothing() -> Self {
        Self { predictions: Ok(Vec::new()), tokens: 0 }
    }

    fn failed(failure: Failure) -> Self {
        Self { predictions: Err(failure), tokens: 0 }
    }
}

/// Whether an unusable response blames the input text. Status 400 alone can also mean a wrong key or setting.
fn rejects_text(response: &BufferedResponse) -> bool {
    let json: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    let error = &json["error"];
    match response.status.as_u16() {
        200 => json["choices"][0].is_object(),
        400 | 422 => {
            matches!(error["param"].as_str(), Some("messages" | "input"))
                || matches!(error["code"].as_str(), Some("context_length_exceeded" | "content_filter"))
        }
        status => status == 413,
    }
}

impl Model {
    fn service(&self) -> ServiceId {
        ServiceId::new((&self.endpoint, &self.api_key))
    }

    /// The minimum delay before a retry, or `None` if the failure is permanent.
    fn retry_delay(&self, kind: FailureKind) -> Option<Duration> {
        self.service().is_transient(kind).then_some(Duration::ZERO)
    }

    /// Interprets the response to a request of `request_bytes` bytes.
    fn parse_response(&self, response: &BufferedResponse, request_bytes: usize, api_key: &str) -> Reply {
        let json: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let failure = |prefix: &str, again| Self::response_failure(api_key, response, prefix, again);
        let retry_delay = match response.meaning() {
            ResponseClass::Done => {
                self.service().record_success();
                let estimate = (request_bytes + response.body.len()).div_ceil(BYTES_PER_TOKEN) as u64;
                let tokens = json["usage"]["total_tokens"].as_u64().unwrap_or(estimate);
                let predictions =
                    self.parse_predictions(&json).ok_or_else(|| failure(missing_result_reason(&json), None));
                return Reply { predictions, tokens };
            }
            // Do not retry on an exhausted quota, although it has the same status as a rate limit.
            ResponseClass::Again(_) if json["error"]["code"] == "insufficient_quota" => None,
            ResponseClass::Again(pause) => Some(pause),
            ResponseClass::Wrong if response.status == 409 => Some(Duration::ZERO),
            // Do not retry if the API itself, not a gateway, rejects the model or the text.
            _ if response.status != 401 && !json["error"].is_null() => None,
            ResponseClass::Wrong | ResponseClass::Refused => {
                self.retry_delay(FailureKind::of_status(response.status))
            }
        };

        if json["error"]["param"] == "max_tokens" && response.text().contains("max_completion_tokens") {
            self.renames_max_tokens.store(true, Ordering::Relaxed);
        }
        Reply::failed(failure("", retry_delay))
    }

    /// Builds the failure for an unusable response. `prefix` is the start of its message.
    fn response_failure(
        api_key: &str,
        response: &BufferedResponse,
        prefix: &str,
        again: Option<Duration>,
    ) -> Failure {
        let mut headers = BTreeMap::<_, Vec<_>>::new();
        for (name, value) in &response.headers {
            headers
                .entry(name.to_string())
                .or_default()
                .push(String::from_utf8_lossy(value.as_bytes()).into_owned());
        }
        // Redact the API key, because some servers quote a rejected key. Skip a short key: it is a
        // placeholder that could match any word.
        let mut redacted = response.clone();
        if api_key.len() >= 8 {
            redacted.body = response.text().replace(api_key, "******").into();
        }
        Failure {
            reason: format!("{prefix}{}", redacted.said()),
            again,
            is_caused_by_text: rejects_text(response),
            status: Some(response.status.as_u16()),
            headers,
        }
    }

    fn parse_predictions(&self, response: &Value) -> Option<Vec<Prediction>> {
        let text = |choice: &Value| completion_text(choice).map(Prediction::Text);
        let vector = |data: &Value| {
            let numbers = data["embedding"].as_array()?.iter().map(|number| Some(number.as_f64()? as f32));
            numbers.collect::<Option<_>>().map(Prediction::Vector)
        };
        let predictions: Option<Vec<_>> = match self.system_prompt {
            Some(_) => response["choices"].as_array()?.iter().map(text).collect(),
            None => response["data"].as_array()?.iter().map(vector).collect(),
        };
        predictions.filter(|predictions| !predictions.is_empty())
    }
}

/// The text of a choice. The choice's content is a string or a list of parts, and only `text` parts are used.
/// Returns `None` if there is no text, or if the text is empty because the model was stopped.
fn completion_text(choice: &Value) -> Option<String> {
    let text = match &choice["message"]["content"] {
        Value::String(text) => text.clone(),
        Value::Array(parts) => {
            let mut texts = parts.iter().filter(|part| part["type"] == "text").peekable();
            texts.peek()?;
            texts.map(|part| part["text"].as_str()).collect::<Option<String>>()?
        }
        _ => return None,
    };
    (!text.is_empty() || stop_reason(choice).is_none()).then_some(text)
}

/// Why the model did not complete a choice, as the start of an error message.
fn stop_reason(choice: &Value) -> Option<&'static str> {
    let has_refused = choice["message"]["refusal"].as_str().is_some_and(|refusal| !refusal.is_empty());
    match choice["finish_reason"].as_str() {
        _ if has_refused => Some("the model refused the input: "),
        Some("content_filter") => Some("a content filter withheld the result: "),
        Some("length") => Some("the model reached the token limit before its result; raise 'max-tokens': "),
        _ => None,
    }
}

fn missing_result_reason(response: &Value) -> &'static str {
    let mut choices = response["choices"].as_array().into_iter().flatten();
    choices.find_map(stop_reason).unwrap_or("the response has no result: ")
}
