//! REST handlers for alerts: list firing alerts, rules and receivers; change the settings; send test
//! messages; acknowledge, silence and resolve.
//!
//! Invariant: no response contains the parts of a receiver's address that may be secret.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use serde_json::{Value, json};
use streamkeeper_cluster_alerts::rules::{self, ALL_RULES, Rule, RuleTiming};
use streamkeeper_cluster_alerts::settings::{ConfiguredDuration, Receiver, Settings, merge};
use streamkeeper_cluster_alerts::state::{ActionAuthor, Alert, AlertSelector, RootCause, Silence, kept};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::config::Scope;
use streamkeeper_coordination::config::edit::{Edit, SchemaEdit, now};
use streamkeeper_zookeeper::block_on;

use super::api::{ApiState, Reply, RestError, RestRequest};
use super::bodies::alerts::{
    Acknowledgement, ActiveSilence, AffectedAlert, AlertActionRequest, AlertActionResponse, AlertCause,
    AlertList, AlertSettingsRequest, FiringAlert, ReceiverStatus, ReceiverTest, ReceiverTestRequest,
    ReceiverTests, RuleStatus, SettingsRevision,
};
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
    let firing = || snapshot.firing.iter().map(|alert| firing_alert(alert, &snapshot));
    let receivers = snapshot.settings.receivers.iter();
    Ok(Reply::ok(&AlertList {
        revision: snapshot.revision,
        problem: snapshot.problem.clone(),
        causes: firing().filter(|alert| alert.follows.is_none()).collect(),
        firing: firing().collect(),
        silences: snapshot.silences.iter().cloned().map(active_silence).collect(),
        rules: ALL_RULES.iter().map(|rule| rule_status(rule, &snapshot)).collect(),
        receivers: receivers.map(|(name, receiver)| receiver_status(name, receiver, &snapshot)).collect(),
        repeat_ms: snapshot.settings.repeat_ms(),
        settle_ms: snapshot.settings.settle_ms(),
    }))
}

fn firing_alert(alert: &Alert, snapshot: &AlertsSnapshot) -> FiringAlert {
    let is_dependent = |other: &&Alert| {
        other.follows.as_ref().is_some_and(|cause| cause.rule == alert.rule && cause.subject == alert.subject)
    };
    let mut consequences = BTreeMap::new();
    for other in snapshot.firing.iter().filter(is_dependent) {
        *consequences.entry(other.rule.clone()).or_default() += 1;
    }

    let silence = snapshot.silences.iter().filter(|silence| silence.chosen.has(alert));
    let cause = |RootCause { rule, subject, ended_ms }| AlertCause { rule, subject, ended_ms };
    let acknowledgement =
        |ActionAuthor { name, at_ms, comment }| Acknowledgement { by: name, at_ms, comment };
    FiringAlert {
        rule: alert.rule.clone(),
        severity: alert.severity(),
        subject: alert.subject.clone(),
        text: alert.text.clone(),
        means: alert.rule().map_or("", |rule| rule.means).to_owned(),
        change: alert.remedy().unwrap_or_default(),
        brings: consequences,
        since_ms: alert.since_ms,
        follows: alert.follows.clone().map(cause),
        acknowledged: alert.acknowledged.clone().map(acknowledgement),
        silent_until_ms: silence.map(|silence| silence.until_ms).max(),
    }
}

fn active_silence(Silence { chosen, until_ms, by }: Silence) -> ActiveSilence {
    ActiveSilence { rule: chosen.rule, subject: chosen.subject, until_ms, by: by.name, comment: by.comment }
}

fn rule_status(rule: &Rule, snapshot: &AlertsSnapshot) -> RuleStatus {
    let settings = &snapshot.settings;
    RuleStatus {
        name: rule.name.to_owned(),
        severity: rule.severity,
        when: rule.when.to_owned(),
        enabled: settings.is_enabled(rule),
        threshold: rule.threshold.map(|_| settings.threshold(rule)),
        default_threshold: rule.threshold.map(|threshold| threshold.default),
        unit: rule.threshold.map(|threshold| threshold.unit.to_owned()),
        time: if matches!(rule.time, RuleTiming::For(_)) { "for" } else { "within" }.to_owned(),
        time_ms: settings.time_ms(rule),
        default_time_ms: rule.time.ms(),
        means: rule.means.to_owned(),
        change: rule.change.to_owned(),
        firing: snapshot.firing.iter().filter(|alert| alert.rule == rule.name).count(),
    }
}

fn receiver_status(name: &str, receiver: &Receiver, snapshot: &AlertsSnapshot) -> ReceiverStatus {
    let DeliveryStatus { waiting, error } = snapshot.receivers.get(name).cloned().unwrap_or_default();
    let kind = match (&receiver.webhook, &receiver.email) {
        (Some(_), _) => "webhook",
        (_, Some(_)) => "email",
        _ => "command",
    };
    let to = receiver.describe();
    ReceiverStatus { name: name.into(), kind: kind.into(), to, severity: receiver.severity, waiting, error }
}

/// The revision and the content of the settings in ZooKeeper.
fn stored_settings(api: &ApiState) -> Result<(u64, Value), RestError> {
    let found = block_on(store(api).find(&Scope::Alerts))?.followed();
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
        request.parse_body("an alert settings change")?;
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
            Ok(written) => return Ok(Reply::ok(&SettingsRevision { revision: written.document.revision })),
            Err(streamkeeper_coordination::Error::Conflict { .. })
                if expected_revision.is_none() && attempt < MAX_ATTEMPTS => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(RestError::new(StatusCode::CONFLICT, "the alert settings are being modified concurrently; try again"))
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
    let AlertActionRequest { rule: name, subject, time, author, comment } =
        request.parse_body("an alert action")?;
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

    let alerts =
        affected.into_iter().map(|Alert { rule, subject, text, .. }| AffectedAlert { rule, subject, text });
    let until_ms = if let AlertAction::Silence(until @ 1..) = action { Some(until) } else { None };
    Ok(Reply::ok(&AlertActionResponse { alerts: alerts.collect(), until_ms }))
}

/// `POST /v1/streamkeeper/alerts/test`: sends a message to a receiver, or to all.
pub(super) fn test_receivers(api: &ApiState, request: &RestRequest) -> Result<Reply, RestError> {
    let ReceiverTestRequest { receiver } = request.parse_body("a receiver test")?;
    // The alerting thread may not have loaded a receiver that the client has just added.
    let (_, data) = stored_settings(api)?;
    let settings = Settings::read(&data).map_err(RestError::bad_request)?;
    if let Some(name) = receiver.as_ref().filter(|name| !settings.receivers.contains_key(*name)) {
        return Err(RestError::not_found(format!("unknown receiver {name}")));
    }
    let outcomes = alerting(api)?.test(&settings, receiver.as_deref()).into_iter();
    let receivers = outcomes.map(|(name, sent)| ReceiverTest { name, error: sent.err() }).collect();
    Ok(Reply::ok(&ReceiverTests { receivers }))
}
