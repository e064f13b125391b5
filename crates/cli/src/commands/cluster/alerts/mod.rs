//! `streamkeeper alerts`: shows and configures a cluster's alerts, rules and receivers.
//!
//! `display` formats alerts for the terminal; `actions` acknowledges, silences and resolves them.

mod actions;
mod display;

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use serde_json::{Map, Value, json};
use streamkeeper_cluster::documents::DocumentUpdate;
use streamkeeper_cluster::rest::bodies::alerts::{
    AlertList, AlertSettingsRequest, ReceiverTest, ReceiverTestRequest, ReceiverTests, SettingsRevision,
};

use self::actions::{AlertActionArgs, SilenceArgs};
use super::client::Client;
use super::{ClusterTarget, configuration};
use crate::Failure;
use crate::rest_client::Response;

/// The REST path of alerts.
const ALERTS_PATH: &str = "/v1/streamkeeper/alerts";

/// The arguments of `streamkeeper alerts`.
#[derive(Args, Debug)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct AlertsArgs {
    #[command(subcommand)]
    command: Option<AlertsCommand>,
    /// Also show alerts that are a consequence of another alert.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    target: ClusterTarget,
}

#[derive(Subcommand, Debug)]
enum AlertsCommand {
    /// List active alerts, rules and receivers.
    List {
        #[command(flatten)]
        target: ClusterTarget,
    },
    /// Change a rule or a receiver, or replace all settings from a file.
    Set(Box<SetArgs>),
    /// Acknowledge alerts, which stops notifications until they are resolved.
    #[command(visible_alias = "ack")]
    Acknowledge(AlertActionArgs),
    /// Silence alerts for a period, such as during maintenance.
    Silence(SilenceArgs),
    /// Resolve alerts whose cause is fixed. An alert fires again if its cause persists.
    Resolve(AlertActionArgs),
    /// Send a test notification and report the result.
    Test {
        /// Send only to this receiver.
        receiver: Option<String>,
        #[command(flatten)]
        target: ClusterTarget,
    },
}

#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  streamkeeper alerts set job-restarts --threshold 5 --for '30 min'
  streamkeeper alerts set no-standby --off
  streamkeeper alerts set chat --webhook-file /etc/streamkeeper/slack-url --shape slack
  streamkeeper alerts set pager --webhook https://events.pagerduty.com/v2/enqueue --shape pagerduty --key-file /etc/streamkeeper/pagerduty --severity error
  streamkeeper alerts set mail --email ops@example.com --server smtp.example.com:587 --from cluster@example.com \\
      --user cluster --password-file /etc/streamkeeper/smtp-password
  streamkeeper alerts set siren --severity error --command /usr/local/bin/siren --loud
  streamkeeper alerts set chat --remove
File paths refer to the hosts of the JobManagers, which read the files.")]
struct SetArgs {
    /// The name of a rule, as listed by `streamkeeper alerts`, or of a receiver.
    #[arg(required_unless_present_any = ["file", "repeat", "settle"])]
    name: Option<String>,
    /// The value at which the rule fires.
    #[arg(long, value_name = "N")]
    threshold: Option<f64>,
    /// How long the rule's condition must hold, or the window in which it counts events, such as `5 min`.
    #[arg(long = "for", value_name = "TIME")]
    time: Option<String>,
    /// Disable the rule.
    #[arg(long)]
    off: bool,
    /// Enable the rule.
    #[arg(long, conflicts_with = "off")]
    on: bool,
    /// Reset the rule to its defaults.
    #[arg(long, conflicts_with_all = ["off", "on", "threshold", "time"])]
    reset: bool,
    /// Send notifications to this webhook URL.
    #[arg(long, value_name = "URL", group = "receiver")]
    webhook: Option<String>,
    /// Read a secret webhook URL from this file.
    #[arg(long, value_name = "FILE", group = "receiver")]
    webhook_file: Option<PathBuf>,
    /// The webhook's payload format.
    #[arg(long, value_enum)]
    shape: Option<WebhookFormatArg>,
    /// Read the PagerDuty routing key, or the token for another webhook, from this file.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// Send notifications to this email address. May be repeated.
    #[arg(long, value_name = "ADDRESS", group = "receiver", requires_all = ["server", "from"])]
    email: Vec<String>,
    /// The SMTP server.
    #[arg(long, value_name = "HOST:PORT")]
    server: Option<String>,
    /// The sender's email address.
    #[arg(long, value_name = "ADDRESS")]
    from: Option<String>,
    /// The encryption of the SMTP connection [default: starttls].
    #[arg(long, value_enum)]
    tls: Option<SmtpTlsArg>,
    /// The user name for SMTP authentication.
    #[arg(long, value_name = "NAME", requires = "password_file")]
    user: Option<String>,
    /// Read the SMTP password from this file.
    #[arg(long, value_name = "FILE", requires = "user")]
    password_file: Option<PathBuf>,
    /// Verify the receiver's server with the CA certificates in this PEM file, instead of the system's.
    #[arg(long, value_name = "FILE")]
    authorities: Option<PathBuf>,
    /// The minimum severity that the receiver is notified of.
    #[arg(long, value_enum)]
    severity: Option<Severity>,
    /// Run this program for each notification. Takes an absolute path; all remaining arguments are passed to
    /// it.
    #[arg(long, value_name = "PROGRAM", num_args = 1.., allow_hyphen_values = true, group = "receiver")]
    command: Vec<String>,
    /// Remove the receiver.
    #[arg(long, conflicts_with = "receiver")]
    remove: bool,
    /// The interval between repeated notifications for an active alert; `0 s` disables them.
    #[arg(long, value_name = "TIME")]
    repeat: Option<String>,
    /// How long a condition must stay clear before its alert is resolved.
    #[arg(long, value_name = "TIME")]
    settle: Option<String>,
    /// Replace all settings with this JSON file, or with standard input for `-`.
    #[arg(short, long, value_name = "FILE", conflicts_with_all = ["name", "repeat", "settle"])]
    file: Option<PathBuf>,
    #[command(flatten)]
    target: ClusterTarget,
}

#[derive(ValueEnum, Debug, Clone, Copy)]
enum WebhookFormatArg {
    Json,
    Slack,
    Teams,
    #[value(name = "pagerduty")]
    PagerDuty,
    Alertmanager,
}

#[derive(ValueEnum, Debug, Clone, Copy)]
enum SmtpTlsArg {
    Starttls,
    Always,
    None,
}

#[derive(ValueEnum, Debug, Clone, Copy)]
enum Severity {
    Warning,
    Error,
}

/// Converts a command-line enum value to its name in the alert settings.
fn value_name(value: Option<impl ValueEnum>) -> Value {
    let value = value.and_then(|value| value.to_possible_value());
    value.map_or(Value::Null, |value| value.get_name().into())
}

/// Lists, configures or tests alerts.
pub(crate) fn alerts(args: &AlertsArgs) -> Result<(), Failure> {
    match &args.command {
        None => list(&args.target, args.all),
        Some(AlertsCommand::List { target }) => list(target, false),
        Some(AlertsCommand::Acknowledge(args)) => actions::acknowledge(args),
        Some(AlertsCommand::Silence(args)) => actions::silence(args),
        Some(AlertsCommand::Resolve(args)) => actions::resolve(args),
        Some(AlertsCommand::Set(args)) => set(args),
        Some(AlertsCommand::Test { receiver, target }) => send_test_notification(receiver.as_deref(), target),
    }
}

fn connect(target: &ClusterTarget) -> Result<Client, Failure> {
    Client::new(target, &configuration(&target.set)?)
}

fn list(target: &ClusterTarget, all: bool) -> Result<(), Failure> {
    let list = connect(target)?.get_as::<AlertList>(ALERTS_PATH)?;
    target.report(&list, &display::format_alerts(&list, all))
}

fn set(args: &SetArgs) -> Result<(), Failure> {
    let client = connect(&args.target)?;
    let author = std::env::var("USER").ok();
    let response = if let Some(path) = &args.file {
        let data = Some(crate::commands::document_file::read_document(path)?);
        client
            .put("/v1/streamkeeper/config/alerts", &DocumentUpdate { data, author, ..Default::default() })?
    } else {
        let AlertList { rules, .. } = client.get_as(ALERTS_PATH)?.body;
        let change = args.settings_patch(rules.iter().any(|rule| Some(&rule.name) == args.name.as_ref()))?;
        client.post(ALERTS_PATH, &AlertSettingsRequest { change, author, ..Default::default() })?
    };
    let response = Response::<SettingsRevision>::parse(response)?;
    args.target.report(&response, &format!("alerts: revision {}\n", response.revision))
}

/// Builds a `$secret` reference to a file, which a JobManager reads on its own host.
fn secret_reference(path: Option<&Path>) -> Result<Value, Failure> {
    let Some(path) = path else { return Ok(Value::Null) };
    let path = std::path::absolute(path).map_err(|e| Failure::usage(format!("{}: {e}", path.display())))?;
    Ok(json!({ "$secret": { "file": path } }))
}

impl SetArgs {
    /// Builds the patch for the alert settings.
    fn settings_patch(&self, is_rule: bool) -> Result<Value, Failure> {
        let mut change = Map::new();
        for (key, value) in [("repeat", &self.repeat), ("settle", &self.settle)] {
            change.extend(value.as_ref().map(|value| (key.to_owned(), value.as_str().into())));
        }

        let Some(name) = &self.name else { return Ok(change.into()) };
        let receiver = self.receiver_patch()?;
        let has_rule_options =
            self.threshold.is_some() || self.time.is_some() || self.off || self.on || self.reset;
        match (is_rule, has_rule_options, receiver.is_some() || self.remove) {
            (true, true, false) => drop(change.insert("rules".into(), json!({ name: self.rule_patch() }))),
            (false, false, true) => drop(change.insert("receivers".into(), json!({ name: receiver }))),
            (true, ..) => {
                return Err(Failure::usage(format!(
                    "{name} is a rule: specify --threshold, --for, --off, --on or --reset"
                )));
            }
            (false, true, _) => {
                return Err(Failure::usage(format!(
                    "unknown rule {name}: `streamkeeper alerts` lists the rules"
                )));
            }
            (false, false, false) => {
                let options = "--webhook, --webhook-file, --email, --command or --remove";
                return Err(Failure::usage(format!(
                    "{name} is not a rule; to configure a receiver, specify {options}"
                )));
            }
        }
        Ok(change.into())
    }

    fn rule_patch(&self) -> Value {
        if self.reset {
            return Value::Null;
        }
        let mut rule = Map::new();
        rule.extend(self.threshold.map(|threshold| ("threshold".to_owned(), threshold.into())));
        rule.extend(self.time.as_ref().map(|time| ("for".to_owned(), time.as_str().into())));
        if self.on || self.off {
            rule.insert("enabled".into(), self.on.into());
        }
        rule.into()
    }

    /// Builds the patch that replaces a receiver, or `None` if no destination option is given. Null fields
    /// clear their previous values.
    fn receiver_patch(&self) -> Result<Option<Value>, Failure> {
        let absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());
        let authorities = json!(self.authorities.as_ref().map(absolute));
        let url = match &self.webhook {
            Some(url) => url.as_str().into(),
            None => secret_reference(self.webhook_file.as_deref())?,
        };
        let webhook = || -> Result<Value, Failure> {
            let key = secret_reference(self.key_file.as_deref())?;
            Ok(json!({ "url": url, "shape": value_name(self.shape), "key": key, "authorities": authorities }))
        };
        let email = || -> Result<Value, Failure> {
            let password = secret_reference(self.password_file.as_deref())?;
            let server = &self.server;
            let from = &self.from;
            let to = &self.email;
            Ok(json!({
                "server": server, "tls": value_name(self.tls), "user": self.user, "password": password, "from": from, "to": to,
                "authorities": authorities,
            }))
        };

        let (webhook, email, command) = match (url.is_null(), self.email.is_empty(), self.command.is_empty())
        {
            (true, true, true) => return Ok(None),
            (false, ..) => (webhook()?, Value::Null, Value::Null),
            (_, false, _) => (Value::Null, email()?, Value::Null),
            _ => (Value::Null, Value::Null, json!(self.command)),
        };
        let severity = value_name(self.severity);
        Ok(Some(json!({ "webhook": webhook, "email": email, "command": command, "severity": severity })))
    }
}

fn send_test_notification(receiver: Option<&str>, target: &ClusterTarget) -> Result<(), Failure> {
    let request = ReceiverTestRequest { receiver: receiver.map(str::to_owned) };
    let response = connect(target)?.post_once(&format!("{ALERTS_PATH}/test"), &request)?;
    let response = Response::<ReceiverTests>::parse(response)?;

    let mut lines = String::new();
    for ReceiverTest { name, error } in &response.receivers {
        let outcome = error.as_ref().map_or_else(|| "delivered".into(), |error| format!("failed: {error}"));
        lines.push_str(&format!("{name}: {outcome}\n"));
    }
    if lines.is_empty() {
        lines.push_str("There are no receivers: `streamkeeper alerts set --help` shows how to add one.\n");
    }
    target.report(&response, &lines)?;

    let total = response.receivers.len();
    match response.receivers.iter().filter(|receiver| receiver.error.is_some()).count() {
        0 => Ok(()),
        failed => Err(Failure::job(format!("{failed} of {total} receivers did not get the test message"))),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct SetCommandLine {
        #[command(flatten)]
        args: SetArgs,
    }

    fn parse_patch(line: &str, is_rule: bool) -> Result<Value, String> {
        let words = std::iter::once("set").chain(line.split(' '));
        let line = SetCommandLine::try_parse_from(words).map_err(|error| error.to_string())?;
        line.args.settings_patch(is_rule).map_err(|failure| failure.message)
    }

    #[test]
    fn command_line_becomes_a_settings_patch() {
        let rule =
            parse_patch("slots --threshold 2 --for 1min --off", true).expect("arguments should be valid");
        assert_eq!(
            rule,
            json!({ "rules": { "slots": { "threshold": 2.0, "for": "1min", "enabled": false } } })
        );
        assert_eq!(parse_patch("slots --reset", true), Ok(json!({ "rules": { "slots": null } })));

        let ops = parse_patch("ops --severity error --command /bin/page --loud now", false)
            .expect("arguments should be valid")["receivers"]["ops"]
            .clone();
        assert_eq!(
            (&ops["command"], &ops["severity"], &ops["webhook"]),
            (&json!(["/bin/page", "--loud", "now"]), &json!("error"), &Value::Null)
        );

        let chat = parse_patch("chat --webhook-file /etc/url --shape pagerduty", false)
            .expect("arguments should be valid")["receivers"]["chat"]
            .clone();
        assert_eq!(chat["webhook"]["url"], json!({ "$secret": { "file": "/etc/url" } }));
        assert_eq!(chat["webhook"]["shape"], "pagerduty");
        assert_eq!(parse_patch("chat --remove", false), Ok(json!({ "receivers": { "chat": null } })));

        assert_eq!(parse_patch("--repeat 1h", false), Ok(json!({ "repeat": "1h" })));
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        for (line, is_rule, reason) in [
            ("slots --webhook http://a", true, "is a rule"),
            ("slots", true, "is a rule"),
            ("slot --off", false, "unknown rule slot"),
            ("ops", false, "--webhook"),
            ("ops --email a@b", false, "--server"),
            ("ops --webhook http://a --email a@b", false, "cannot be used with"),
        ] {
            let error = parse_patch(line, is_rule).expect_err(line);
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
