//! The bodies of `/v1/streamkeeper/alerts`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_cluster_alerts::rules::Severity;

/// The firing alerts, and the settings in effect.
#[derive(Serialize, Deserialize)]
pub struct AlertList {
    pub revision: u64,
    /// Why the stored settings are not in effect.
    pub problem: Option<String>,
    /// The firing alerts that follow from no other alert.
    pub causes: Vec<FiringAlert>,
    pub firing: Vec<FiringAlert>,
    pub silences: Vec<ActiveSilence>,
    pub rules: Vec<RuleStatus>,
    pub receivers: Vec<ReceiverStatus>,
    pub repeat_ms: i64,
    pub settle_ms: i64,
}

#[derive(Serialize, Deserialize)]
pub struct FiringAlert {
    pub rule: String,
    pub severity: Severity,
    pub subject: String,
    pub text: String,
    pub means: String,
    pub change: String,
    /// The number of alerts that this one has caused, by rule.
    pub brings: BTreeMap<String, u32>,
    pub since_ms: i64,
    pub follows: Option<AlertCause>,
    pub acknowledged: Option<Acknowledgement>,
    pub silent_until_ms: Option<i64>,
}

impl FiringAlert {
    /// Counts the alerts that this one has caused, such as `60 x slots`, if there are any.
    pub fn describe_consequences(&self) -> Option<String> {
        self.brings.iter().map(|(rule, count)| format!("{count} x {rule}")).reduce(|a, b| a + ", " + &b)
    }
}

#[derive(Serialize, Deserialize)]
pub struct AlertCause {
    pub rule: String,
    pub subject: String,
    pub ended_ms: Option<i64>,
}

#[derive(Serialize, Deserialize)]
pub struct Acknowledgement {
    pub by: String,
    pub at_ms: i64,
    pub comment: String,
}

#[derive(Serialize, Deserialize)]
pub struct ActiveSilence {
    pub rule: String,
    pub subject: String,
    pub until_ms: i64,
    pub by: String,
    pub comment: String,
}

#[derive(Serialize, Deserialize)]
pub struct RuleStatus {
    pub name: String,
    pub severity: Severity,
    pub when: String,
    pub enabled: bool,
    pub threshold: Option<f64>,
    pub default_threshold: Option<f64>,
    pub unit: Option<String>,
    /// The meaning of `time_ms`: `for` or `within`.
    pub time: String,
    pub time_ms: i64,
    pub default_time_ms: i64,
    pub means: String,
    pub change: String,
    pub firing: usize,
}

#[derive(Serialize, Deserialize)]
pub struct ReceiverStatus {
    pub name: String,
    pub kind: String,
    pub to: String,
    pub severity: Option<Severity>,
    pub waiting: usize,
    pub error: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AlertSettingsRequest {
    /// A JSON merge patch (RFC 7396).
    pub change: Value,
    pub comment: String,
    pub author: Option<String>,
    pub expected_revision: Option<u64>,
    /// Whether the change is rejected if one of its receivers exists, instead of being merged into it.
    pub create_only: bool,
}

#[derive(Serialize, Deserialize)]
pub struct SettingsRevision {
    pub revision: u64,
}

/// A request to acknowledge, silence or resolve alerts.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct AlertActionRequest {
    /// Selects alerts by rule and subject prefix. If both are empty, all alerts are selected.
    pub rule: String,
    pub subject: String,
    /// The duration of a silence; `0 s` ends it.
    #[serde(rename = "for")]
    pub time: Option<String>,
    pub author: Option<String>,
    pub comment: String,
}

#[derive(Serialize, Deserialize)]
pub struct AlertActionResponse {
    pub alerts: Vec<AffectedAlert>,
    /// The end of a new silence.
    pub until_ms: Option<i64>,
}

#[derive(Serialize, Deserialize)]
pub struct AffectedAlert {
    pub rule: String,
    pub subject: String,
    pub text: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ReceiverTestRequest {
    /// `None` tests all receivers.
    pub receiver: Option<String>,
}

#[derive(Serialize, Deserialize)]
pub struct ReceiverTests {
    pub receivers: Vec<ReceiverTest>,
}

#[derive(Serialize, Deserialize)]
pub struct ReceiverTest {
    pub name: String,
    pub error: Option<String>,
}
