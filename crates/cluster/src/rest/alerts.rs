//! REST handlers for alerts: list firing alerts, rules and receivers; change the settings; send test
//! messages; acknowledge, silence and resolve.
//!
//! Invariant: no response contains the parts of a receiver's address that may be secret.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};
use streamkeeper_cluster_alerts::message::alert_json;
use streamkeeper_cluster_alerts::rules::{self, ALL_RULES, Rule, RuleTiming};
use streamkeeper_cluster_alerts::settings::{ConfiguredDuration, Receiver, Settings, merge};
use streamkeeper_cluster_alerts::state::{ActionAuthor, Alert, AlertSelector, Silence, kept};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::config::edit::{Edit, SchemaEdit, now};
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::documents::store;
use crate::alerts::{AlertAction, Alerts, AlertsSnapshot, DeliveryStatus};

/// How many times an update is attempted when it conflicts with a concurrent one.
const MAX_ATTEMPTS: usize = 5;

fn alerting(api: &ApiState) -> Result<&Alerts, RestError> {
    let not_running =
        || RestError::new(StatusCode::SERVICE_UNAVAILABLE, "Alerting is not running on this JobManager.");
    api.options.alerts.as_ref().ok_or_else(not_running)
}

/// `GET /v1/streamkeeper/alerts`.
pub(super) fn list(api: &ApiState, _: &RestRequest) -> Result<Reply, RestError> {
    let snapshot = alerting(api)?.shown();
    let firing: Vec<Value> =
        snapshot.firing.iter().map(|alert| firing_alert_json(alert, &snapshot)).collect();
    let causes: Vec<&Value> = firing.iter().filter(|alert| alert["follows"].is_null()).collect();
    let receivers = snapshot.settings.receivers.iter();
    Ok(json!({
        "revision": snapshot.revision,
        "problem": snapshot.problem,
        "causes": causes,
        "firing": firing,
        "silences": snapshot.silences.iter().map(silence_json).collect::<Vec<_>>(),
        "rules": ALL_RULES.iter().map(|rule| rule_json(rule, &snapshot)).collect::<Vec<_>>(),
        "receivers": receivers.map(|(name, receiver)| receiver_json(name, receiver, &snapshot)).collect::<Vec<_>>(),
        "repeat_ms": snapshot.settings.repeat_ms(),
        "settle_ms": snapshot.settings.settle_ms(),
    })
    .into())
}

fn firing_alert_json(alert: &Alert, snapshot: &AlertsSnapshot) -> Value {
    let is_dependent = |other: &&Alert| {
        other.follows.as_ref().is_some_and(|cause| cause.rule == alert.rule && cause.subject == alert.subject)
    };
    let mut consequences = BTreeMap::new();
    for other in snapshot.firing.iter().filter(is_dependent) {
        *consequences.entry(other.rule.clone()).or_default() += 1;
    }

    let silence = snapshot.silences.iter().filter(|silence| silence.chosen.has(alert));
    let cause = alert
        .follows
        .as_ref()
        .map(|cause| json!({ "rule": cause.rule, "subject": cause.subject, "ended_ms": cause.ended_ms }));
    let status = [
        ("since_ms", json!(alert.since_ms)),
        ("follows", json!(cause)),
        ("acknowledged", json!(alert.acknowledged.as_ref().map(author_json))),
        ("silent_until_ms", json!(silence.map(|silence| silence.until_ms).max())),
    ];
    alert_json(alert, &consequences, status)
}

fn author_json(author: &ActionAuthor) -> Value {
    json!({ "by": author.name, "at_ms": author.at_ms, "comment": author.comment })
}

fn silence_json(silence: &Silence) -> Value {
    let Silence { chosen: selector, until_ms, by } = silence;
    json!({ "rule": selector.rule, "subject": selector.subject, "until_ms": until_ms, "by": by.name, "comment": by.comment })
}

fn rule_json(rule: &Rule, snapshot: &AlertsSnapshot) -> Value {
    let settings = &snapshot.settings;
    let firing = snapshot.firing.iter().filter(|alert| alert.rule == rule.name).count();
    json!({
        "name": rule.name,
        "severity": rule.severity.name(),
        "when": rule.when,
        "enabled": settings.is_enabled(rule),
        "threshold": rule.threshold.map(|_| settings.threshold(rule)),
        "default_threshold": rule.threshold.map(|threshold| threshold.default),
        "unit": rule.threshold.map(|threshold| threshold.unit),
        "time": if matches!(rule.time, RuleTiming::For(_)) { "for" } else { "within" },
        "time_ms": settings.time_ms(rule),
        "default_time_ms": rule.time.ms(),
        "means": rule.means,
        "change": rule.change,
        "firing": firing,
    })
}

fn receiver_json(name: &str, receiver: &Receiver, snapshot: &AlertsSnapshot) -> Value {
    let DeliveryStatus { waiting, error } = snapshot.receivers.get(name).cloned().unwrap_or_default();
    let kind = match (&receiver.webhook, &receiver.email) {
        (Some(_), _) => "webhook",
        (_, Some(_)) => "email",
        _ => "command",
    };
    json!({
        "name": name,
        "kind": kind,
        "to": receiver.describe(),
        "severity": receiver.severity,
        "waiting": waiting,
        "error": error,
    })
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AlertSettingsRequest {
    /// A JSON merge patch (RFC 7396).
    change: Value,
    #[serde(default)]
    comment: String,
    #[serde(default)]
    author: Option<String>,
    #[serde(default)]
    expected_revision: Option<u64>,
    /// Whether the change is rejected if one of its receivers exists, instead of being merged into it.
    #[serde(default)]
    create_only: bool,
}

/// The revision and the content of the settings in ZooKeeper.
fn stored_settings(api: &ApiState) -> Result<(u64, Value), RestError> {
    let found = block_on(store(api).find(&Scope::Alerts))
        .map_err(streamkeeper_cluster_common::error::Error::from)?
        .followed();
    Ok(match found.in_force() {
        Some(document) => (document.revision, document.data.clone()),
        None => (0, json!({})),
    })
}

fn check_receivers_are_new(stored: &Value, change: &Value) -> Result<(), RestError> {
    let mut names = change["receivers"].as_object().into_iter().flat_map(|receivers| receivers.keys());
    let Some(name) = names.find(|name| stored["receivers"].get(name.as_str()).is_some()) else {
        return Ok(());
    };
    let message = format!("The receiver {name} already exists. Choose another name, or remove it first.");
    Err(RestError::new(StatusCode::CONFLICT, message))
}

/// `POST /v1/streamkeeper/alerts`: changes a part of the settings.
pub(super) fn change(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let AlertSettingsRequest { change, comment, author, expected_revision, create_only } =
        serde_json::from_slice(&request.body).map_err(|e| {
            RestError::bad_request(format!("invalid request body for an alert settings change: {e}"))
        })?;
    if !change.is_object() {
        return Err(RestError::bad_request("`change` must be an object with the settings to change"));
    }

    let store = store(api);
    for attempt in 1.. {
        let (revision, mut data) = stored_settings(api)?;
        if create_only {
            check_receivers_are_new(&data, &change)?;
        }
        merge(&mut data, change.clone());
        Settings::read_new(&data).map_err(RestError::bad_request)?;

        let edit = Edit {
            author: request.author(author.clone()),
            time: now(),
            comment: comment.clone(),
            data,
            schema: SchemaEdit::Keep,
            expected: Some(expected_revision.unwrap_or(revision)),
        };

        match block_on(store.write(&Scope::Alerts, edit, &BTreeSet::new())) {
            Ok(written) => return Ok(json!({ "revision": written.document.revision }).into()),
            Err(streamkeeper_coordination::Error::Conflict { .. })
                if expected_revision.is_none() && attempt < MAX_ATTEMPTS => {}
            Err(error) => return Err(streamkeeper_cluster_common::error::Error::from(error).into()),
        }
    }
    Err(RestError::new(StatusCode::CONFLICT, "the alert settings are being modified concurrently; try again"))
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct AlertActionRequest {
    /// Selects alerts by rule and subject prefix. If both are empty, all alerts are selected.
    rule: String,
    subject: String,
    /// The duration of a silence; `0 s` ends it.
    #[serde(rename = "for")]
    time: Option<String>,
    author: Option<String>,
    comment: String,
}

/// `POST /v1/streamkeeper/alerts/acknowledge`: acknowledges alerts.
pub(super) fn acknowledge(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    apply_action(api, request, |time| {
        time.is_none().then_some(AlertAction::Acknowledge).ok_or("`for` applies only to a silence")
    })
}

/// `POST /v1/streamkeeper/alerts/resolve`: resolves alerts manually.
pub(super) fn resolve(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    apply_action(api, request, |time| {
        time.is_none().then_some(AlertAction::Resolve).ok_or("`for` applies only to a silence")
    })
}

/// `POST /v1/streamkeeper/alerts/silence`: suppresses notifications for a time.
pub(super) fn silence_for(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    apply_action(api, request, |time| {
        let time =
            time.ok_or("a silence needs a duration in `for`, such as \"2 h\"; \"0 s\" ends a silence")?;
        Ok(AlertAction::Silence(if time.ms() == 0 { 0 } else { now_ms().saturating_add(time.ms()) }))
    })
}

fn apply_action(
    api: &ApiState,
    request: &RestRequest,
    to_action: impl FnOnce(Option<ConfiguredDuration>) -> Result<AlertAction, &'static str>,
) -> Result<Reply, RestError> {
    let body: &[u8] = if request.body.is_empty() { b"{}" } else { &request.body };
    let AlertActionRequest { rule: name, subject, time, author, comment } = serde_json::from_slice(body)
        .map_err(|e| RestError::bad_request(format!("invalid request body for an alert action: {e}")))?;
    if !name.is_empty() && rules::rule(&name).is_none() {
        return Err(RestError::not_found(format!(
            "unknown rule {name}: `streamkeeper alerts list` shows the rules"
        )));
    }

    let time = time
        .map(ConfiguredDuration::try_from)
        .transpose()
        .map_err(|reason| RestError::bad_request(format!("invalid silence duration {reason}")))?;
    let action = to_action(time).map_err(|reason| RestError::bad_request(reason.to_owned()))?;
    let by = ActionAuthor { name: kept(&request.author(author)), at_ms: now_ms(), comment: kept(&comment) };
    let selector = AlertSelector { rule: name, subject: kept(&subject) };
    let affected = alerting(api)?.act(action, selector, by);
    let affected = affected.map_err(|reason| RestError::new(StatusCode::SERVICE_UNAVAILABLE, reason))?;
    if affected.is_empty() && !matches!(action, AlertAction::Silence(_)) {
        return Err(RestError::not_found(
            "no such alert is firing: `streamkeeper alerts` shows the firing alerts".to_owned(),
        ));
    }

    let alerts = affected
        .iter()
        .map(|alert| json!({ "rule": alert.rule, "subject": alert.subject, "text": alert.text }));
    let until = if let AlertAction::Silence(until @ 1..) = action { Some(until) } else { None };
    Ok(json!({ "alerts": alerts.collect::<Vec<_>>(), "until_ms": until }).into())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TestReceiverRequest {
    #[serde(default)]
    receiver: Option<String>,
}

/// `POST /v1/streamkeeper/alerts/test`: sends a message to a receiver, or to all.
pub(super) fn test_receivers(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let body: &[u8] = if request.body.is_empty() { b"{}" } else { &request.body };
    let TestReceiverRequest { receiver } = serde_json::from_slice(body)
        .map_err(|e| RestError::bad_request(format!("invalid request body for a receiver test: {e}")))?;
    // The alerting thread may not have loaded a receiver that the client has just added.
    let (_, data) = stored_settings(api)?;
    let settings = Settings::read(&data).map_err(RestError::bad_request)?;
    if let Some(name) = receiver.as_ref().filter(|name| !settings.receivers.contains_key(*name)) {
        return Err(RestError::not_found(format!("unknown receiver {name}")));
    }
    let outcomes = alerting(api)?.test(&settings, receiver.as_deref()).into_iter();
    let outcomes = outcomes.map(|(name, sent)| json!({ "name": name, "error": sent.err() }));
    Ok(json!({ "receivers": outcomes.collect::<Vec<_>>() }).into())
}
