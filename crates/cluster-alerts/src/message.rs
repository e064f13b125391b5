//! Renders an alert message in each receiver's format. Performs no I/O.
//!
//! Invariant: job names and errors are always treated as data. They appear as JSON values, escaped where the
//! receiver interprets markup, and never in a header or on a command line.

use std::collections::BTreeMap;

use chrono::{DateTime, SecondsFormat, Utc};
use serde_json::{Value, json};

use super::settings::WebhookFormat;
use super::state::{AlertChange, AlertMessage, AlertPhase};

/// Maximum number of alerts that a human-readable message lists individually.
const MAX_LISTED_ALERTS: usize = 15;

/// Maximum length of PagerDuty's `dedup_key`.
const MAX_DEDUP_KEY_BYTES: usize = 255;

/// Alertmanager considers an alert resolved if it is not refreshed for this long. Alerts are resent every
/// minute.
const ALERTMANAGER_EXPIRY_MS: i64 = 300_000;

/// The cluster's name and web UI address, as included in alert messages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterIdentity {
    /// The cluster's path in ZooKeeper.
    pub cluster: String,
    /// The address of the web UI.
    pub page: String,
}

/// Formats a timestamp for JSON payloads.
fn format_timestamp(ms: i64) -> String {
    let time = DateTime::<Utc>::from_timestamp_millis(ms).unwrap_or_default();
    time.to_rfc3339_opts(SecondsFormat::Millis, true)
}

fn phase_name(phase: AlertPhase) -> &'static str {
    match phase {
        AlertPhase::Firing => "firing",
        AlertPhase::Lasting => "lasting",
        AlertPhase::Resolved => "resolved",
    }
}

/// A clause that lists an alert's dependent alerts; empty if it has none.
fn dependents_clause(dependents: &BTreeMap<String, u32>) -> String {
    let listed: Vec<String> = dependents.iter().map(|(rule, count)| format!("{count} x {rule}")).collect();
    if listed.is_empty() { String::new() } else { format!("; also causing: {}", listed.join(", ")) }
}

/// An alert's deduplication key, which is stable from firing to resolution.
fn dedup_key(sender: &ClusterIdentity, change: &AlertChange) -> String {
    format!("{}:{}:{}:{}", sender.cluster, change.alert.rule, change.alert.subject, change.alert.since_ms)
}

/// Renders a message in Streamkeeper's JSON format, for webhooks and commands.
pub(super) fn as_json(message: &AlertMessage, sender: &ClusterIdentity) -> Value {
    let alerts = message.changes.iter().map(|change| {
        let alert = &change.alert;
        json!({
            "rule": alert.rule,
            "severity": alert.severity().name(),
            "subject": alert.subject,
            "text": alert.text,
            "means": alert.rule().map_or("", |rule| rule.means),
            "change": alert.remedy().unwrap_or_default(),
            "brings": change.brings,
            "status": phase_name(change.phase),
            "since": format_timestamp(alert.since_ms),
            "ended": (change.phase == AlertPhase::Resolved).then(|| format_timestamp(change.at_ms)),
            "key": dedup_key(sender, change),
        })
    });

    json!({
        "id": message.id,
        "cluster": sender.cluster,
        "page": sender.page,
        "summary": summary(message),
        "alerts": alerts.collect::<Vec<_>>(),
        "left_out": message.left_out,
    })
}

/// A one-line summary of a message.
pub(super) fn summary(message: &AlertMessage) -> String {
    let count = |phase| message.changes.iter().filter(|change| change.phase == phase).count();
    match message.changes.as_slice() {
        [change] => {
            format!(
                "[{}] {}{}",
                phase_name(change.phase),
                change.alert.text,
                dependents_clause(&change.brings)
            )
        }
        _ => {
            let counts = [AlertPhase::Firing, AlertPhase::Lasting, AlertPhase::Resolved]
                .map(|phase| (count(phase), phase_name(phase)));
            let counts =
                counts.iter().filter(|(count, _)| *count > 0).map(|(count, word)| format!("{count} {word}"));
            format!("{} alerts: {}", message.changes.len(), counts.collect::<Vec<_>>().join(", "))
        }
    }
}

/// Renders a human-readable message. `escape` escapes text for the receiver's markup.
pub(super) fn as_text(
    message: &AlertMessage,
    sender: &ClusterIdentity,
    escape: impl Fn(&str) -> String,
) -> String {
    let mut text = String::new();
    for AlertChange { phase, alert, at_ms, brings: dependents } in
        message.changes.iter().take(MAX_LISTED_ALERTS)
    {
        let rule = escape(&alert.rule);
        let description = escape(&alert.text);
        text.push_str(&format!(
            "[{}] {rule}: {description}{}\n",
            phase_name(*phase),
            dependents_clause(dependents)
        ));
        if *phase == AlertPhase::Resolved {
            text.push_str(&format!("  lasted {} s\n", (at_ms - alert.since_ms).max(0) / 1_000));
        } else if let Some((rule, remedy)) = alert.rule().zip(alert.remedy()) {
            text.push_str(&format!("  {}\n  To do: {}\n", escape(rule.means), escape(&remedy)));
        }
    }

    let omitted = message.changes.len().saturating_sub(MAX_LISTED_ALERTS) as u64 + message.left_out;
    if omitted > 0 {
        text.push_str(&format!("and {omitted} more\n"));
    }
    text.push_str(&format!("cluster {}, {}\n", escape(&sender.cluster), escape(&sender.page)));
    text
}

/// The request bodies to send to a webhook, in order.
pub(super) fn webhook_bodies(
    format: WebhookFormat,
    message: &AlertMessage,
    sender: &ClusterIdentity,
    key: Option<&str>,
    now: i64,
) -> Vec<Value> {
    match format {
        WebhookFormat::Json => vec![as_json(message, sender)],
        WebhookFormat::Slack => {
            let escape = |text: &str| text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
            vec![json!({ "text": as_text(message, sender, escape) })]
        }
        WebhookFormat::Teams => vec![teams_card(message, sender)],
        WebhookFormat::PagerDuty => {
            let transitions = message.changes.iter().filter(|change| change.phase != AlertPhase::Lasting);
            transitions.map(|change| pager_duty_event(change, sender, key.unwrap_or_default())).collect()
        }
        WebhookFormat::Alertmanager => {
            vec![message.changes.iter().map(|change| alertmanager_alert(change, sender, now)).collect()]
        }
    }
}

fn teams_card(message: &AlertMessage, sender: &ClusterIdentity) -> Value {
    // Escape the characters that Teams interprets as Markdown in a text block.
    let escape = |text: &str| {
        text.chars().fold(String::new(), |mut escaped, c| {
            if matches!(c, '\\' | '*' | '_' | '[' | ']' | '`' | '#') {
                escaped.push('\\');
            }
            escaped.push(c);
            escaped
        })
    };

    let block = |text: String, weight: &str| json!({ "type": "TextBlock", "text": text, "weight": weight, "wrap": true });
    let text = as_text(message, sender, escape).replace('\n', "\n\n");
    let card = json!({
        "type": "AdaptiveCard",
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "version": "1.4",
        "body": [block(escape(&summary(message)), "bolder"), block(text, "default")],
    });
    let attachment = json!({ "contentType": "application/vnd.microsoft.card.adaptive", "content": card });
    json!({ "type": "message", "attachments": [attachment] })
}

fn pager_duty_event(change: &AlertChange, sender: &ClusterIdentity, routing_key: &str) -> Value {
    let alert = &change.alert;
    let mut key = dedup_key(sender, change);
    if key.len() > MAX_DEDUP_KEY_BYTES {
        key = format!("{:x}", xxhash_rust::xxh3::xxh3_128(key.as_bytes()));
    }

    let event = json!({
        "routing_key": routing_key,
        "event_action": if change.phase == AlertPhase::Resolved { "resolve" } else { "trigger" },
        "dedup_key": key,
        "client": "Streamkeeper",
        "client_url": sender.page,
    });

    let rule = alert.rule();
    let payload = json!({
        "summary": format!("{}{}", alert.text, dependents_clause(&change.brings)),
        "source": sender.cluster,
        "severity": alert.severity().name(),
        "timestamp": format_timestamp(alert.since_ms),
        "class": alert.rule,
        "custom_details": { "means": rule.map(|rule| rule.means), "change": alert.remedy() },
    });

    let mut event = event;
    event["payload"] = payload;
    event
}

fn alertmanager_alert(change: &AlertChange, sender: &ClusterIdentity, now: i64) -> Value {
    let alert = &change.alert;
    let rule = alert.rule();
    let end = if change.phase == AlertPhase::Resolved { change.at_ms } else { now + ALERTMANAGER_EXPIRY_MS };
    json!({
        "labels": {
            "alertname": alert.rule,
            "severity": alert.severity().name(),
            "cluster": sender.cluster,
            "subject": alert.subject,
        },
        "annotations": {
            "summary": format!("{}{}", alert.text, dependents_clause(&change.brings)),
            "description": rule.map_or("", |rule| rule.means),
            "action": alert.remedy().unwrap_or_default(),
        },
        "startsAt": format_timestamp(alert.since_ms),
        "endsAt": format_timestamp(end),
        "generatorURL": sender.page,
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::state::Alert;

    fn message(phases: &[AlertPhase]) -> AlertMessage {
        let change = |phase: &AlertPhase| AlertChange {
            phase: *phase,
            alert: Alert {
                rule: "job-failed".into(),
                subject: "ab".into(),
                text: "job <b>\"*x*\" has failed".into(),
                since_ms: 1_000,
                told_ms: 1_000,
                ..Alert::default()
            },
            at_ms: 61_000,
            brings: BTreeMap::new(),
        };
        AlertMessage { id: 7, changes: phases.iter().map(change).collect(), to: BTreeSet::new(), left_out: 0 }
    }

    fn sender() -> ClusterIdentity {
        ClusterIdentity { cluster: "/streamkeeper/default".into(), page: "http://a:8081/".into() }
    }

    #[test]
    fn each_receiver_gets_its_format_with_user_text_escaped() {
        let both = message(&[AlertPhase::Firing, AlertPhase::Resolved]);
        let bodies = |shape| webhook_bodies(shape, &both, &sender(), Some("routing"), 600_000);

        let native = &bodies(WebhookFormat::Json)[0];
        assert_eq!(
            (&native["id"], &native["alerts"][0]["status"], &native["alerts"][1]["ended"]),
            (&7.into(), &"firing".into(), &"1970-01-01T00:01:01.000Z".into())
        );
        assert_eq!(native["alerts"][0]["key"], native["alerts"][1]["key"]);

        let slack = bodies(WebhookFormat::Slack)[0]["text"].as_str().expect("text").to_owned();
        assert!(
            slack.contains("job &lt;b&gt;\"*x*\" has failed") && slack.contains("lasted 60 s"),
            "{slack}"
        );

        let teams = bodies(WebhookFormat::Teams)[0].to_string();
        assert!(teams.contains(r"\\*x\\*"), "{teams}");

        let pager = bodies(WebhookFormat::PagerDuty);
        let actions: Vec<&Value> = pager.iter().map(|event| &event["event_action"]).collect();
        assert_eq!(
            (actions, &pager[0]["dedup_key"]),
            (vec![&json!("trigger"), &json!("resolve")], &pager[1]["dedup_key"])
        );

        let long_named = ClusterIdentity { cluster: "/x".repeat(200), ..sender() };
        let key = |phase| {
            webhook_bodies(WebhookFormat::PagerDuty, &message(&[phase]), &long_named, None, 0)[0]["dedup_key"]
                .clone()
        };
        assert_eq!(key(AlertPhase::Firing), key(AlertPhase::Resolved));
        assert!(key(AlertPhase::Firing).as_str().is_some_and(|key| key.len() <= MAX_DEDUP_KEY_BYTES));

        let alertmanager = &bodies(WebhookFormat::Alertmanager)[0];
        assert_eq!(alertmanager[0]["labels"], alertmanager[1]["labels"]);
        assert_eq!(alertmanager[1]["endsAt"], "1970-01-01T00:01:01.000Z");
        // The expiry is relative to the send time, which may be long after the alert fired.
        assert_eq!(alertmanager[0]["endsAt"], "1970-01-01T00:15:00.000Z");
    }

    #[test]
    fn long_list_of_alerts_is_summarized() {
        let many = message(&[AlertPhase::Firing; 20]);
        assert_eq!(summary(&many), "20 alerts: 20 firing");
        assert!(as_text(&many, &sender(), str::to_owned).contains("and 5 more\n"));
        assert_eq!(summary(&message(&[AlertPhase::Resolved])), "[resolved] job <b>\"*x*\" has failed");
        let mut loss = message(&[AlertPhase::Firing]);
        loss.changes[0].brings = [("slots".to_owned(), 60), ("no-checkpoint".to_owned(), 2)].into();
        assert!(
            summary(&loss).ends_with("; also causing: 2 x no-checkpoint, 60 x slots"),
            "{}",
            summary(&loss)
        );
    }
}
