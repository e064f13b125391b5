//! Delivers one alert message to one receiver. Calls block, with a timeout.

use std::collections::BTreeSet;
use std::io::{ErrorKind, Write};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use streamkeeper_net::blocking::Method;
use streamkeeper_net::client::trusting;
use streamkeeper_net::delivery::{DeliveryClient, DeliveryFailure, Endpoint, FailureClass, HeaderName};

use super::message::{ClusterIdentity, as_json, summary, webhook_bodies};
use super::settings::{Receiver, Webhook, check_url};
use super::smtp;
use super::state::{AlertChange, AlertMessage};
use streamkeeper_cluster_common::time::now_ms;

/// Timeout of a delivery to a receiver.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a command receiver may run.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);

/// Why a message was not delivered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeliveryError {
    /// A description of the failure.
    pub reason: String,
    /// Whether the receiver rejected the message. A rejected message is retried only a few times.
    pub(super) is_rejected: bool,
    /// The retry delay that the receiver requested.
    pub(super) retry_after: Duration,
    /// The indexes of the requests or recipients for which delivery has succeeded.
    pub(super) delivered_parts: BTreeSet<usize>,
}

/// The result of a delivery. On success, it may describe recipients that will never get the message.
pub type DeliveryResult = Result<Option<String>, DeliveryError>;

impl From<String> for DeliveryError {
    fn from(reason: String) -> Self {
        Self { reason, is_rejected: false, retry_after: Duration::ZERO, delivered_parts: BTreeSet::new() }
    }
}

impl From<DeliveryFailure> for DeliveryError {
    fn from(DeliveryFailure { class, reason }: DeliveryFailure) -> Self {
        match class {
            FailureClass::Transient(retry_after) => Self { retry_after, ..reason.into() },
            FailureClass::Rejected => Self { is_rejected: true, ..reason.into() },
            // An operator can correct the receiver, so the message is retried.
            FailureClass::Misconfigured => reason.into(),
        }
    }
}

/// Delivers the changes that the receiver subscribes to. Skips the requests or recipients in
/// `delivered_parts`, for which an earlier attempt succeeded.
pub fn deliver(
    receiver: &Receiver,
    message: &AlertMessage,
    sender: &ClusterIdentity,
    delivered_parts: &BTreeSet<usize>,
) -> DeliveryResult {
    let wanted = |change: &&AlertChange| receiver.wants(change.alert.severity());
    let changes = message.changes.iter().filter(wanted).cloned().collect();
    let message = AlertMessage { changes, ..message.clone() };
    if let Some(command) = &receiver.command {
        return run_command(command, &message, sender).map(|()| None);
    }

    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let runtime = runtime.map_err(|error| error.to_string())?;
    runtime.block_on(async {
        let sending = async {
            match (&receiver.webhook, &receiver.email) {
                (Some(webhook), _) => {
                    post_webhook(webhook, &message, sender, delivered_parts).await.map(|()| None)
                }
                (_, Some(email)) => smtp::send(email, &message, sender, delivered_parts).await,
                _ => Ok(None),
            }
        };
        let sent = tokio::time::timeout(DELIVERY_TIMEOUT, sending).await;
        sent.unwrap_or_else(|_| Err(format!("no response within {} s", DELIVERY_TIMEOUT.as_secs()).into()))
    })
}

async fn post_webhook(
    webhook: &Webhook,
    message: &AlertMessage,
    sender: &ClusterIdentity,
    delivered_parts: &BTreeSet<usize>,
) -> Result<(), DeliveryError> {
    let url = webhook.url.resolve()?;
    check_url(&url)?;
    let key = webhook.key.as_ref().map(|key| key.resolve()).transpose()?;
    let client = DeliveryClient::new(DELIVERY_TIMEOUT, trusting(webhook.authorities.clone()));

    let mut endpoint = Endpoint::new(Method::POST, &url)?;
    if let Some(key) = key.as_deref()
        && webhook.shape != super::settings::WebhookFormat::PagerDuty
    {
        endpoint =
            endpoint.with_header(HeaderName::from_static("authorization"), &format!("Bearer {key}"))?;
    }

    let bodies = webhook_bodies(webhook.shape, message, sender, key.as_deref(), now_ms());
    for (index, body) in bodies.iter().enumerate().filter(|(index, _)| !delivered_parts.contains(index)) {
        let attempt = client.attempt(&endpoint, body.to_string(), |status| status.is_success()).await;
        attempt
            .map_err(|failure| DeliveryError { delivered_parts: (0..index).collect(), ..failure.into() })?;
    }
    Ok(())
}

/// Runs a receiver's program. The program gets the message as JSON on standard input. Environment variables
/// describe the message's first alert.
fn run_command(
    command: &[String],
    message: &AlertMessage,
    sender: &ClusterIdentity,
) -> Result<(), DeliveryError> {
    let (Some(program), Some(change)) = (command.first(), message.changes.first()) else { return Ok(()) };
    let payload = as_json(message, sender);
    let first_alert = &payload["alerts"][0];
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut child = Command::new(program)
        .args(&command[1..])
        .env("STREAMKEEPER_ALERT_ID", message.id.to_string())
        .env("STREAMKEEPER_ALERT_COUNT", message.changes.len().to_string())
        .env("STREAMKEEPER_ALERT_SUMMARY", summary(message))
        .env("STREAMKEEPER_ALERT_STATUS", text(&first_alert["status"]))
        .env("STREAMKEEPER_ALERT_RULE", &change.alert.rule)
        .env("STREAMKEEPER_ALERT_SEVERITY", change.alert.severity().name())
        .env("STREAMKEEPER_ALERT_SUBJECT", &change.alert.subject)
        .env("STREAMKEEPER_ALERT_TEXT", &change.alert.text)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .map_err(|error| format!("cannot run {program}: {error}"))?;

    let (error_sender, write_errors) = std::sync::mpsc::channel();
    if let Some(mut input) = child.stdin.take() {
        // Write on a separate thread, because a program that does not read its input must not block delivery.
        let payload = payload.to_string() + "\n";
        let writer = std::thread::Builder::new().name("alert-input".into()).spawn(move || {
            if let Err(error) = input.write_all(payload.as_bytes())
                && error.kind() != ErrorKind::BrokenPipe
            {
                // Ignore a send error: the delivery may have timed out.
                let _ = error_sender.send(format!("cannot write to the command's standard input: {error}"));
            }
        });
        writer.map_err(|error| error.to_string())?;
    }

    let started_at = Instant::now();
    loop {
        match child.try_wait() {
            Ok(Some(status)) if status.success() => {
                return write_errors.try_recv().map_or(Ok(()), |reason| Err(reason.into()));
            }
            Ok(Some(status)) => return Err(format!("{program} failed with {status}").into()),
            Ok(None) if started_at.elapsed() < COMMAND_TIMEOUT => {
                std::thread::sleep(Duration::from_millis(20))
            }
            Ok(None) => {
                let _ = child.kill();
                let _ = child.wait();
                return Err(format!(
                    "{program} did not exit within {} s, and was killed",
                    COMMAND_TIMEOUT.as_secs()
                )
                .into());
            }
            Err(error) => return Err(error.to_string().into()),
        }
    }
}
