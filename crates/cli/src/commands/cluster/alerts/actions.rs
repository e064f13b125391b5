//! `streamkeeper alerts acknowledge`, `silence` and `resolve`.

use clap::Args;
use streamkeeper_cluster::rest::bodies::alerts::{AlertActionRequest, AlertActionResponse};
use streamkeeper_node::timestamp::time;
use streamkeeper_text::one_line;

use super::super::ClusterTarget;
use super::{ALERTS_PATH, connect};
use crate::Failure;

/// The arguments that select the alerts for an action, with an optional comment.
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
    selection: AlertActionArgs,
}

pub(super) fn acknowledge(args: &AlertActionArgs) -> Result<(), Failure> {
    send_action("acknowledge", args, None, |_| "acknowledged".to_owned())
}

pub(super) fn resolve(args: &AlertActionArgs) -> Result<(), Failure> {
    send_action("resolve", args, None, |_| "ended".to_owned())
}

pub(super) fn silence(args: &SilenceArgs) -> Result<(), Failure> {
    send_action("silence", &args.selection, Some(&args.time), |response| match response.until_ms {
        None => "silence ended".to_owned(),
        Some(until) => format!("silenced until {} (UTC)", time(until)),
    })
}

/// Sends the action, and prints the affected alerts.
fn send_action(
    action: &str,
    args: &AlertActionArgs,
    silence_duration: Option<&str>,
    describe_outcome: fn(&AlertActionResponse) -> String,
) -> Result<(), Failure> {
    let request = AlertActionRequest {
        rule: args.rule.clone().unwrap_or_default(),
        subject: args.subject.clone().unwrap_or_default(),
        time: silence_duration.map(str::to_owned),
        author: std::env::var("USER").ok(),
        comment: args.comment.clone().unwrap_or_default(),
    };
    let response = connect(&args.target)?
        .post_as::<AlertActionResponse>(&format!("{ALERTS_PATH}/{action}"), &request)?;

    let outcome = describe_outcome(&response);
    let alerts = response.alerts.iter();
    let lines: String =
        alerts.map(|alert| format!("{outcome}: {}: {}\n", alert.rule, one_line(&alert.text))).collect();
    let text = if lines.is_empty() { format!("{outcome}; no matching alert is firing\n") } else { lines };
    args.target.report(&response, &text)
}
