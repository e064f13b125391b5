//! `streamkeeper alerts acknowledge`, `silence` and `resolve`.

use clap::Args;
use serde_json::{Value, json};
use streamkeeper_node::timestamp::time;
use streamkeeper_text::one_line;

use super::super::ClusterTarget;
use super::super::jobs::{array, number, text};
use super::{PATH, connect};
use crate::Failure;
use crate::output::print;

/// Which alerts, and why.
#[derive(Args, Debug)]
pub(super) struct AlertActionArgs {
    /// Select only the alerts of this rule [default: all rules].
    rule: Option<String>,
    /// Select only the alerts about this job ID, server or TaskManager. A prefix is enough.
    subject: Option<String>,
    /// A comment to show with the alerts.
    #[arg(long, value_name = "TEXT")]
    comment: Option<String>,
    #[command(flatten)]
    target: ClusterTarget,
}

#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  streamkeeper alerts silence taskmanager-lost --for '2 h' --comment 'new disks'
  streamkeeper alerts silence taskmanager-lost --for '0 s'       # end the silence")]
pub(super) struct SilenceArgs {
    /// The duration, such as `2 h`; `0 s` ends the silence.
    #[arg(long = "for", value_name = "TIME")]
    time: String,
    #[command(flatten)]
    which: AlertActionArgs,
}

pub(super) fn acknowledge(args: &AlertActionArgs) -> Result<(), Failure> {
    act("acknowledge", args, None, |_| "acknowledged".to_owned())
}

pub(super) fn resolve(args: &AlertActionArgs) -> Result<(), Failure> {
    act("resolve", args, None, |_| "ended".to_owned())
}

pub(super) fn silence(args: &SilenceArgs) -> Result<(), Failure> {
    act("silence", &args.which, Some(&args.time), |done| match number(done, "until_ms") {
        0 => "silence ended".to_owned(),
        until => format!("silenced until {} (UTC)", time(until)),
    })
}

/// Sends the action, and prints the affected alerts.
fn act(
    what: &str,
    args: &AlertActionArgs,
    time: Option<&str>,
    done: impl Fn(&Value) -> String,
) -> Result<(), Failure> {
    let mut body = json!({ "author": std::env::var("USER").ok() });
    let given = [("rule", &args.rule), ("subject", &args.subject), ("comment", &args.comment)];
    let given = given.into_iter().filter_map(|(key, value)| Some((key, value.as_deref()?)));
    for (key, value) in given.chain(time.map(|time| ("for", time))) {
        body[key] = value.into();
    }
    let answer = connect(&args.target)?.post(&format!("{PATH}/{what}"), &body)?;
    if args.target.json {
        return print(&format!("{answer}\n"));
    }
    let word = done(&answer);
    let alerts = array(&answer, "alerts");
    let lines: String = alerts
        .map(|alert| format!("{word}: {}: {}\n", text(alert, "rule"), one_line(text(alert, "text"))))
        .collect();
    print(&if lines.is_empty() { format!("{word}; no matching alert is firing\n") } else { lines })
}
