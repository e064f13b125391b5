//! User settings for alerting: the `alerts` document of the live configuration. Performs no I/O.
//!
//! Invariant: settings returned by [`Settings::read`] are valid; omitted values default to those in
//! [`rules`](super::rules). Webhook URLs may be secrets, and are shown only in part.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use streamkeeper_coordination::config::secret::{Key, Secret};
use streamkeeper_dataflow::config::parse_duration;
use streamkeeper_diagnostics::secret::{HIDDEN, is_secret};

use super::rules::{ALL_RULES, Rule, Severity, rule};

/// Maximum number of receivers.
const MAX_RECEIVERS: usize = 16;

/// Maximum length of a receiver's name.
const MAX_NAME_BYTES: usize = 64;

/// The longest duration that can be configured.
const MAX_DURATION_MS: i64 = 366 * 24 * 3_600_000;

/// The content of the `alerts` document.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Settings {
    /// Overrides, by rule name.
    pub rules: BTreeMap<String, RuleSettings>,
    /// The receivers, by name. Alerts are also logged.
    pub receivers: BTreeMap<String, Receiver>,
    /// The interval between repeated notifications of a firing alert.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub repeat: Option<ConfiguredDuration>,
    /// How long a condition must be absent before its alert resolves.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settle: Option<ConfiguredDuration>,
}

/// User overrides for one rule.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RuleSettings {
    /// Whether the rule is evaluated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub enabled: Option<bool>,
    /// Overrides the rule's threshold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub threshold: Option<f64>,
    /// Overrides the rule's duration.
    #[serde(rename = "for", skip_serializing_if = "Option::is_none")]
    pub time: Option<ConfiguredDuration>,
}

/// A duration, with the text in which it was configured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct ConfiguredDuration {
    text: String,
    ms: i64,
}

impl ConfiguredDuration {
    /// The duration in milliseconds.
    pub fn ms(&self) -> i64 {
        self.ms
    }
}

impl TryFrom<String> for ConfiguredDuration {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let ms = parse_duration(&text).map_err(|reason| format!("`{text}`: {reason}"))?.as_millis();
        let ms = i64::try_from(ms).ok().filter(|ms| *ms <= MAX_DURATION_MS);
        ms.map(|ms| Self { ms, text: text.clone() }).ok_or_else(|| format!("`{text}` is longer than a year"))
    }
}

impl From<ConfiguredDuration> for String {
    fn from(duration: ConfiguredDuration) -> Self {
        duration.text
    }
}

/// A receiver of alert notifications. Exactly one of webhook, email and command is set.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Receiver {
    /// The minimum severity that the receiver is notified of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub severity: Option<Severity>,
    /// Delivery by HTTP.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub webhook: Option<Webhook>,
    /// Delivery by email.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub email: Option<Email>,
    /// A program to run on the JobManager's host, with its arguments.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
}

impl Receiver {
    /// Whether the receiver expires alerts unless they are resent.
    pub fn forgets(&self) -> bool {
        self.webhook.as_ref().is_some_and(|webhook| webhook.shape == WebhookFormat::Alertmanager)
    }
}

/// An HTTP endpoint that receives messages by POST.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Webhook {
    /// The endpoint's URL.
    pub url: Text,
    /// The payload format.
    #[serde(default)]
    pub shape: WebhookFormat,
    /// PagerDuty's routing key, or a bearer token for the other formats.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<Text>,
    /// A PEM file with the CAs to trust instead of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorities: Option<PathBuf>,
}

/// The payload format of a webhook.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WebhookFormat {
    /// Streamkeeper's JSON format.
    #[default]
    Json,
    /// Slack's incoming webhooks, and compatible services.
    Slack,
    /// Microsoft Teams' workflows.
    Teams,
    /// PagerDuty's events, version 2.
    PagerDuty,
    /// Alertmanager's API, version 2.
    Alertmanager,
}

/// An SMTP server and the recipients of alert emails.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Email {
    /// The SMTP server, as `HOST:PORT`.
    pub server: String,
    /// How the connection is encrypted.
    #[serde(default)]
    pub tls: SmtpTls,
    /// The SMTP user. Without one, authentication is skipped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The SMTP password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub password: Option<Text>,
    /// The sender's address.
    pub from: String,
    /// The recipients' addresses.
    pub to: Vec<String>,
    /// A PEM file with the CAs to trust instead of the system's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorities: Option<PathBuf>,
}

/// How the connection to an SMTP server is encrypted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SmtpTls {
    /// Mandatory STARTTLS.
    #[default]
    Starttls,
    /// Implicit TLS, as on port 465.
    Always,
    /// No encryption.
    None,
}

/// A literal string, or a reference to a secret.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Text {
    /// A reference to a secret.
    Secret(Secret),
    /// A literal string.
    Plain(String),
}

impl Text {
    /// Returns the plaintext, reading the secret if necessary.
    ///
    /// # Errors
    /// When the secret cannot be read. The error never contains the secret.
    pub(super) fn resolve(&self) -> Result<String, String> {
        match self {
            Self::Plain(text) => Ok(text.clone()),
            Self::Secret(secret) => {
                let key = Key::of_process().map_err(|error| error.to_string())?;
                secret
                    .resolve(key.as_ref())
                    .map(|plain| plain.expose().trim().to_owned())
                    .map_err(|e| e.to_string())
            }
        }
    }
}

impl Settings {
    /// Parses and validates the data of the `alerts` document.
    ///
    /// # Errors
    /// When a setting is invalid. The error names it.
    pub fn read(data: &Value) -> Result<Self, String> {
        let settings: Self = serde_json::from_value(data.clone())
            .map_err(|error| format!("invalid alert settings: {error} (see docs/operations/alerts.md)"))?;
        for (name, overrides) in &settings.rules {
            let rule = rule(name)
                .ok_or_else(|| format!("unknown rule `{name}`: `streamkeeper alerts` lists the rules"))?;
            match (overrides.threshold, rule.threshold) {
                (Some(_), None) => return Err(format!("{name} has no threshold to set")),
                (Some(value), _) if !value.is_finite() || value < 0.0 => {
                    return Err(format!("{name}: its threshold must be 0 or more"));
                }
                _ => {}
            }
        }

        if settings.receivers.len() > MAX_RECEIVERS {
            return Err(format!(
                "there are {} receivers; the maximum is {MAX_RECEIVERS}",
                settings.receivers.len()
            ));
        }

        for (name, receiver) in &settings.receivers {
            if name.is_empty() || name.len() > MAX_NAME_BYTES || name.chars().any(char::is_control) {
                return Err(format!("`{}` is not a valid receiver name", name.escape_debug()));
            }
            receiver.validate().map_err(|reason| format!("receiver {name}: {reason}"))?;
        }
        Ok(settings)
    }

    /// Like [`Settings::read`], for settings that are about to be stored. It also rejects a percentage above 100.
    /// Stored settings may have one, and must remain in effect.
    ///
    /// # Errors
    /// When a setting is invalid. The error names it.
    pub fn read_new(data: &Value) -> Result<Self, String> {
        let settings = Self::read(data)?;
        for rule in ALL_RULES {
            let name = rule.name;
            let threshold = settings.threshold(rule);
            if rule.threshold.is_some_and(|limit| limit.unit == "percent") && threshold > 100.0 {
                return Err(format!(
                    "{name}: its threshold of {threshold} percent must be at most 100. To turn the rule off, disable it"
                ));
            }
        }
        Ok(settings)
    }

    /// Whether a rule is enabled.
    pub fn is_enabled(&self, rule: &Rule) -> bool {
        self.rules.get(rule.name).and_then(|overrides| overrides.enabled).unwrap_or(true)
    }

    /// A rule's configured threshold, or else its default. 0 if the rule has no threshold.
    pub fn threshold(&self, rule: &Rule) -> f64 {
        let configured = self.rules.get(rule.name).and_then(|overrides| overrides.threshold);
        configured.or(rule.threshold.map(|threshold| threshold.default)).unwrap_or_default()
    }

    /// How long a rule's condition must hold, or its counting window, in milliseconds.
    pub fn time_ms(&self, rule: &Rule) -> i64 {
        self.rules
            .get(rule.name)
            .and_then(|overrides| overrides.time.as_ref())
            .map_or(rule.time.ms(), ConfiguredDuration::ms)
    }

    /// The interval between repeated notifications of a firing alert, in milliseconds; 0 disables them.
    pub fn repeat_ms(&self) -> i64 {
        self.repeat.as_ref().map_or(24 * 3_600_000, ConfiguredDuration::ms)
    }

    /// How long a condition must be absent before its alert resolves, in milliseconds.
    pub fn settle_ms(&self) -> i64 {
        self.settle.as_ref().map_or(30_000, ConfiguredDuration::ms)
    }
}

fn is_redacted(text: &Text) -> bool {
    matches!(text, Text::Plain(text) if text.contains(HIDDEN))
}

impl Receiver {
    fn validate(&self) -> Result<(), String> {
        match (&self.webhook, &self.email, &self.command) {
            (Some(webhook), None, None) => webhook.validate(),
            (None, Some(email), None) => email.validate(),
            (None, None, Some(command)) => match command.first() {
                Some(program)
                    if program.starts_with('/') && !command.iter().any(|part| part.contains('\0')) =>
                {
                    Ok(())
                }
                _ => Err("`command` must be a list: the program's absolute path, then its arguments".into()),
            },
            _ => Err("a receiver needs exactly one of `webhook`, `email` and `command`".into()),
        }
    }

    /// Whether the receiver is notified of this severity.
    pub fn wants(&self, severity: Severity) -> bool {
        self.severity.is_none_or(|minimum| severity >= minimum)
    }

    /// Describes the receiver, without secrets.
    pub fn describe(&self) -> String {
        match (&self.webhook, &self.email, &self.command) {
            (Some(webhook), ..) => match &webhook.url {
                Text::Plain(url) => redact_url(url),
                Text::Secret(_) => "a webhook with a secret URL".into(),
            },
            (_, Some(email), _) => format!("mail to {}", email.to.join(", ")),
            (.., Some(command)) => redact_arguments(command).join(" "),
            _ => String::new(),
        }
    }
}

impl Webhook {
    fn validate(&self) -> Result<(), String> {
        if is_redacted(&self.url) || self.key.as_ref().is_some_and(is_redacted) {
            return Err(format!("{HIDDEN} is a placeholder for hidden text: enter the full URL"));
        }
        if let Text::Plain(url) = &self.url {
            check_url(url)?;
        }
        if matches!(self.key, Some(Text::Plain(_))) {
            return Err(plaintext_secret_error("key"));
        }
        if self.shape == WebhookFormat::PagerDuty && self.key.is_none() {
            return Err("PagerDuty needs its integration's routing key as `key`".into());
        }
        Ok(())
    }
}

/// Checks that a URL is an HTTP or HTTPS URL.
pub(super) fn check_url(url: &str) -> Result<(), String> {
    let rest = url.strip_prefix("https://").or_else(|| url.strip_prefix("http://"));
    let host = rest.map(|rest| rest.split(['/', '?']).next().unwrap_or_default());
    match host {
        Some(host) if !host.is_empty() && !url.contains(|c: char| c.is_whitespace() || c.is_control()) => {
            Ok(())
        }
        _ => Err("a webhook URL must start with http:// or https:// and a host".into()),
    }
}

fn plaintext_secret_error(field: &str) -> String {
    format!(
        "`{field}` must not be given in plain text: use a secret reference, {{\"$secret\": {{\"file\": \
     \"/path\"}}}}"
    )
}

impl Email {
    fn validate(&self) -> Result<(), String> {
        let is_host_and_port =
            self.server.rsplit_once(':').map(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
        if is_host_and_port != Some(true) {
            return Err(format!("the mail server `{}` is not of the form host:port", self.server));
        }
        if matches!(self.password, Some(Text::Plain(_))) {
            return Err(plaintext_secret_error("password"));
        }
        if self.user.is_some() != self.password.is_some() {
            return Err("`user` and `password` must be set together".into());
        }
        if self.to.is_empty() || self.to.len() > 50 {
            return Err("an email receiver needs 1 to 50 recipients".into());
        }

        let is_address = |address: &&String| {
            let is_forbidden = |c: char| {
                c.is_whitespace() || c.is_control() || matches!(c, '<' | '>' | ',' | ';') || !c.is_ascii()
            };
            address.split_once('@').is_some_and(|(name, host)| !name.is_empty() && !host.is_empty())
                && !address.contains(is_forbidden)
        };

        match std::iter::once(&self.from).chain(&self.to).find(|address| !is_address(address)) {
            None => Ok(()),
            Some(address) => Err(format!("`{}` is not a valid email address", address.escape_debug())),
        }
    }
}

/// Masks the parts of a URL that may be secret: user, path and query.
fn redact_url(url: &str) -> String {
    let Some((scheme, rest)) = url.split_once("://") else { return HIDDEN.into() };
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (host, path) = rest.split_at(end);
    let host = host.rsplit('@').next().unwrap_or_default();
    if path.len() > 1 { format!("{scheme}://{host}/{HIDDEN}") } else { format!("{scheme}://{host}{path}") }
}

/// Redacts the values of arguments whose names suggest a secret.
fn redact_arguments(command: &[String]) -> Vec<String> {
    let redacted = command.iter().enumerate().map(|(index, part)| {
        let previous = index.checked_sub(1).map_or("", |previous_index| command[previous_index].as_str());
        let follows_secret_flag = previous.starts_with('-') && !previous.contains('=') && is_secret(previous);
        match part.split_once('=') {
            Some((name, _)) if index > 0 && is_secret(name) => format!("{name}={HIDDEN}"),
            _ if follows_secret_flag => HIDDEN.into(),
            _ => part.clone(),
        }
    });
    redacted.collect()
}

/// Returns the data of the `alerts` document with secrets redacted, for display.
pub fn shown(mut data: Value) -> Value {
    let receivers = data.get_mut("receivers").and_then(Value::as_object_mut);
    for receiver in receivers.into_iter().flat_map(|receivers| receivers.values_mut()) {
        if let Some(url) = receiver.pointer_mut("/webhook/url")
            && let Some(text) = url.as_str()
        {
            *url = redact_url(text).into();
        }
        let command = receiver
            .get("command")
            .and_then(|command| serde_json::from_value::<Vec<String>>(command.clone()).ok());
        if let Some(command) = command {
            receiver["command"] = redact_arguments(&command).into();
        }
    }
    data
}

/// Applies `change` to `data` as a JSON merge patch (RFC 7396), in which null removes a key.
pub fn merge(data: &mut Value, change: Value) {
    let Value::Object(change) = change else {
        *data = change;
        return;
    };

    if !data.is_object() {
        *data = Value::Object(serde_json::Map::new());
    }
    let Some(fields) = data.as_object_mut() else { return };
    for (name, value) in change {
        if value.is_null() {
            fields.remove(&name);
        } else {
            merge(fields.entry(name).or_insert(Value::Null), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::rules::{JOB_FAILED, JOB_RESTARTS};
    use super::*;

    #[test]
    fn omitted_settings_use_the_rule_defaults() {
        let settings =
            Settings::read(&json!({ "rules": { "job-restarts": { "threshold": 5, "for": "1 min" } } }))
                .unwrap();
        assert_eq!((settings.threshold(&JOB_RESTARTS), settings.time_ms(&JOB_RESTARTS)), (5.0, 60_000));
        assert!(settings.is_enabled(&JOB_FAILED) && settings.settle_ms() == 30_000);
        let defaults = Settings::default();
        assert_eq!((defaults.threshold(&JOB_RESTARTS), defaults.time_ms(&JOB_RESTARTS)), (3.0, 600_000));
    }

    #[test]
    fn invalid_setting_is_rejected_with_its_location() {
        let receiver = |receiver: Value| json!({ "receivers": { "ops": receiver } });
        let mail = |change: Value| {
            let mut mail = json!({ "server": "a:25", "from": "a@b", "to": ["c@d"] });
            merge(&mut mail, change);
            receiver(json!({ "email": mail }))
        };
        assert!(Settings::read(&mail(json!({}))).is_ok());
        for (data, reason) in [
            (json!({ "rule": {} }), "unknown field `rule`"),
            (json!({ "rules": { "x": {} } }), "unknown rule `x`"),
            (json!({ "rules": { "job-failed": { "threshold": 1 } } }), "no threshold"),
            (json!({ "rules": { "job-restarts": { "threshold": -1 } } }), "0 or more"),
            (json!({ "rules": { "job-restarts": { "for": "soon" } } }), "`soon`"),
            (receiver(json!({})), "one of `webhook`"),
            (receiver(json!({ "webhook": { "url": "ftp://x" } })), "http://"),
            (receiver(json!({ "webhook": { "url": "http://a/******" } })), "placeholder"),
            (receiver(json!({ "webhook": { "url": "http://a/", "shape": "pagerduty" } })), "routing key"),
            (receiver(json!({ "webhook": { "url": "http://a/", "key": "hunter2" } })), "in plain text"),
            (receiver(json!({ "command": ["page"] })), "absolute path"),
            (mail(json!({ "server": "a" })), "form host:port"),
            (mail(json!({ "user": "u", "password": "hunter2" })), "in plain text"),
            (mail(json!({ "user": "u" })), "set together"),
            (mail(json!({ "to": ["a@b\r\nBcc: c@d"] })), "not a valid email address"),
        ] {
            let error = Settings::read(&data).expect_err("refused");
            assert!(error.contains(reason) && !error.contains("hunter2"), "{data}: {error}");
        }
    }

    #[test]
    fn possible_secrets_are_redacted() {
        let data = json!({ "receivers": {
            "a": { "webhook": { "url": "https://me:hunter2@hooks.slack.com/services/hunter2?x=hunter2" } },
            "b": { "command": ["/bin/page", "--token", "hunter2", "--secret=hunter2", "loud"] },
        } });
        let shown = shown(data.clone());
        assert!(!shown.to_string().contains("hunter2"), "{shown}");
        assert_eq!(shown["receivers"]["a"]["webhook"]["url"], "https://hooks.slack.com/******");
        assert_eq!(shown["receivers"]["b"]["command"][4], "loud");
        let settings = Settings::read(&data).expect("valid");
        assert!(settings.receivers.values().all(|receiver| !receiver.describe().contains("hunter2")));
    }

    #[test]
    fn settings_changes_apply_as_a_json_merge_patch() {
        let mut data = json!({ "rules": { "a": { "threshold": 1 }, "b": {} } });
        merge(&mut data, json!({ "rules": { "a": { "for": "1 s" }, "b": null }, "repeat": "1 h" }));
        assert_eq!(data, json!({ "rules": { "a": { "threshold": 1, "for": "1 s" } }, "repeat": "1 h" }));
    }
}
