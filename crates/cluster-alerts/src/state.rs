//! The alert state that is persisted across leader changes: firing alerts and undelivered messages. Its size
//! is small and bounded.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::rules::{Rule, Severity, rule};
use streamkeeper_cluster_common::journal::cut;

/// Maximum length of an alert's text.
const MAX_TEXT_BYTES: usize = 300;

/// An alert: a rule that fires for one subject.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Alert {
    /// The rule's name.
    pub rule: String,
    /// The affected job id or server; empty for the whole cluster.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// A description of the observed condition.
    pub text: String,
    /// When the condition started, in milliseconds since 1970.
    pub since_ms: i64,
    /// The time of the last notification; 0 if there was none.
    #[serde(default)]
    pub told_ms: i64,
    /// The alert's root cause; `None` if it is a root cause itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub follows: Option<RootCause>,
    /// The highest severity among the dependent alerts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub worst: Option<Severity>,
    /// Whether receivers were notified of the severity in `worst`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_told_worst: bool,
    /// The user who acknowledged the alert.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acknowledged: Option<ActionAuthor>,
}

/// The alert that caused another alert.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RootCause {
    /// The name of the root cause's rule.
    pub rule: String,
    /// The subject of the root cause, such as a job id.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub subject: String,
    /// When the root cause resolved. Its dependent alerts may keep firing after that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended_ms: Option<i64>,
}

/// The user who acted on an alert, with the time and a comment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ActionAuthor {
    /// The user's name.
    pub name: String,
    /// The time of the action, in milliseconds since 1970.
    pub at_ms: i64,
    /// The user's comment.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub comment: String,
}

impl Alert {
    /// The alert's rule; `None` if only a later release defines it.
    pub fn rule(&self) -> Option<&'static Rule> {
        rule(&self.rule)
    }

    /// The rule's remedy, whose commands name this alert's job.
    pub fn remedy(&self) -> Option<String> {
        Some(self.rule()?.change.replace("JOB", &self.subject))
    }

    /// The highest severity of this alert and its dependent alerts.
    pub fn severity(&self) -> Severity {
        let own = self.own_severity();
        self.worst.map_or(own, |worst| worst.max(own))
    }

    /// The severity of this alert alone.
    pub(super) fn own_severity(&self) -> Severity {
        self.rule().map_or(Severity::Warning, |rule| rule.severity)
    }

    /// Returns the alert at the severity of its last notification, so that the same receivers are notified
    /// when it resolves.
    pub(super) fn with_notified_severity(&self) -> Self {
        Self { worst: self.is_told_worst.then_some(Severity::Error).max(self.worst), ..self.clone() }
    }

    /// Whether the alert has this rule and subject.
    pub(super) fn has_key(&self, rule: &str, subject: &str) -> bool {
        self.rule == rule && self.subject == subject
    }
}

/// Selects alerts by rule and subject.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertSelector {
    /// The rule to match; empty matches all rules.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub rule: String,
    /// The subject prefix to match, such as a job id.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub subject: String,
}

impl AlertSelector {
    /// Whether the selector matches an alert.
    pub fn has(&self, alert: &Alert) -> bool {
        (self.rule.is_empty() || self.rule == alert.rule) && alert.subject.starts_with(&self.subject)
    }
}

/// Suppresses notifications for the selected alerts until a given time.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Silence {
    /// Selects the alerts to silence.
    pub chosen: AlertSelector,
    /// When the silence expires, in milliseconds since 1970.
    pub until_ms: i64,
    /// The user who created the silence.
    pub by: ActionAuthor,
}

/// An alert that a user resolved manually while its condition still held.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManualResolution {
    /// The name of the resolved alert's rule.
    pub rule: String,
    /// The subject of the resolved alert, such as a job id.
    pub subject: String,
    /// The time of the resolution, in milliseconds since 1970.
    pub at_ms: i64,
}

/// The stage of an alert's life that a notification reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AlertPhase {
    /// The alert has started firing.
    Firing,
    /// The alert still fires, and its notification is repeated.
    Lasting,
    /// The alert has resolved.
    Resolved,
}

/// A state change of an alert, to be notified.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertChange {
    /// The alert's new phase.
    pub phase: AlertPhase,
    /// The alert that changed.
    pub alert: Alert,
    /// The time of the change, in milliseconds since 1970.
    pub at_ms: i64,
    /// The number of dependent alerts, by rule.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub brings: BTreeMap<String, u32>,
}

/// State changes that are delivered in one notification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlertMessage {
    /// An id that is unique in the cluster. Receivers can use it to detect duplicates after a leader failure.
    pub id: u64,
    /// The state changes that this message reports.
    pub changes: Vec<AlertChange>,
    /// The receivers to which the message has not been delivered yet.
    pub to: BTreeSet<String>,
    /// The number of earlier changes that were dropped because the queue was full.
    #[serde(default)]
    pub left_out: u64,
}

/// The complete persistent alert state.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertState {
    /// The firing alerts.
    pub firing: Vec<Alert>,
    /// State changes that have not been batched into a message yet.
    pub changes: Vec<AlertChange>,
    /// The messages that are not yet delivered to all receivers, in order.
    pub messages: Vec<AlertMessage>,
    /// The id of the latest message.
    pub last_id: u64,
    /// The expected process counts, by rule. A lower count raises an alert.
    pub expected: BTreeMap<String, u64>,
    /// The number of changes dropped since the last message.
    pub left_out: u64,
    /// The active silences.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub silences: Vec<Silence>,
    /// The manually resolved alerts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub mended: Vec<ManualResolution>,
}

/// Normalizes user text for storage: one line of at most [`MAX_TEXT_BYTES`].
pub fn kept(text: &str) -> String {
    cut(text.chars().map(|c| if c.is_control() { ' ' } else { c }).collect(), MAX_TEXT_BYTES)
}
