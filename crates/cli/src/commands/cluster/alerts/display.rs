//! Formats alerts for the terminal: root causes first, each with the alerts that it causes.

use streamkeeper_cluster::rest::bodies::alerts::{
    Acknowledgement, AlertList, FiringAlert, ReceiverStatus, RuleStatus,
};
use streamkeeper_cluster_alerts::rules::Severity;
use streamkeeper_node::timestamp::time;
use streamkeeper_text::one_line;

/// Formats an action's user and comment.
fn format_author(name: &str, comment: &str) -> String {
    let [name, comment] = [name, comment].map(one_line);
    if comment.is_empty() { format!("by {name}") } else { format!("by {name}: {comment}") }
}

fn format_alert(alert: &FiringAlert) -> String {
    let mut lines = format!("{:7}  {}: {}\n", alert.severity.name(), alert.rule, one_line(&alert.text));
    let mut push_line = |label: &str, text: &str| lines.push_str(&format!("         {label:7} {text}\n"));
    push_line("since", &format!("{} (UTC)", time(alert.since_ms)));

    if let Some(consequences) = alert.describe_consequences() {
        push_line("causing", &consequences);
    }
    if let Some(cause) = &alert.follows {
        let resolved_note = if cause.ended_ms.is_none() { "" } else { ", which is resolved" };
        push_line("follows", &format!("from {}{resolved_note}", cause.rule));
    }

    push_line("means", &alert.means);
    push_line("change", &alert.change);
    if let Some(Acknowledgement { by, at_ms, comment }) = &alert.acknowledged {
        push_line("acked", &format!("since {} (UTC), {}", time(*at_ms), format_author(by, comment)));
    }
    if let Some(until) = alert.silent_until_ms {
        push_line("silent", &format!("until {} (UTC)", time(until)));
    }
    lines
}

/// Formats the root-cause alerts. If `show_all` is true, formats every firing alert.
pub(super) fn format_alerts(list: &AlertList, show_all: bool) -> String {
    let shown = if show_all { &list.firing } else { &list.causes };
    let mut lines: String = shown.iter().map(format_alert).collect();
    if lines.is_empty() {
        lines.push_str("No alerts.\n");
    }
    let resolved_cause_count =
        list.firing.iter().filter_map(|alert| alert.follows.as_ref()?.ended_ms).count();
    if resolved_cause_count > 0 && !show_all {
        lines.push_str(&format!(
            "{resolved_cause_count} more were caused by resolved alerts: streamkeeper alerts --all\n"
        ));
    }

    for silence in &list.silences {
        let scope = format!("{} {}", one_line(&silence.rule), one_line(&silence.subject));
        let scope = if scope.trim().is_empty() { "anything" } else { scope.trim() };
        let until = time(silence.until_ms);
        let by = format_author(&silence.by, &silence.comment);
        lines.push_str(&format!("silent   no notifications for {scope} until {until} (UTC), {by}\n"));
    }
    if let Some(problem) = &list.problem {
        lines.push_str(&format!("problem: {problem}\n"));
    }

    lines.push_str(&format!("\n{:18}  {:8}  {}\n", "RULE", "SEVERITY", "FIRES WHEN"));
    for rule @ RuleStatus { name, severity, when, .. } in &list.rules {
        let threshold = rule.threshold.zip(rule.unit.as_ref());
        let threshold =
            threshold.map(|(threshold, unit)| format!(": {threshold} {unit}")).unwrap_or_default();
        let time = match rule.time_ms {
            0 => String::new(),
            ms => format!(", {} {}", rule.time, format_duration(ms)),
        };
        let off = if rule.enabled { "" } else { " (off)" };
        lines.push_str(&format!("{name:18}  {:8}  {when}{threshold}{time}{off}\n", severity.name()));
    }

    lines.push_str(&format!("\n{:18}  {:8}  {}\n", "RECEIVER", "FROM", "TO"));
    lines.push_str(&format!("{:18}  {:8}  the JobManager's log, and streamkeeper events\n", "-", "warning"));
    for ReceiverStatus { name, to, severity, waiting, error, .. } in &list.receivers {
        lines.push_str(&format!("{name:18}  {:8}  {to}\n", severity.unwrap_or(Severity::Warning).name()));
        if let Some(error) = error {
            lines.push_str(&format!("{:18}  {:8}  {waiting} messages are pending: {error}\n", "", ""));
        }
    }
    lines
}

/// Formats a duration with its unit.
fn format_duration(ms: i64) -> String {
    let units = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "min"), (1_000, "s")];
    let unit = units.iter().find(|(unit, _)| ms % unit == 0);
    unit.map_or_else(|| format!("{ms} ms"), |(unit, name)| format!("{} {name}", ms / unit))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::rest_client::Response;

    #[test]
    fn durations_are_formatted_in_their_input_syntax() {
        assert_eq!(
            [0, 1_500, 90_000, 600_000, 86_400_000].map(format_duration),
            ["0 d", "1500 ms", "90 s", "10 min", "1 d"]
        );
    }

    #[test]
    fn root_causes_are_shown_with_consequences_and_acknowledgements() {
        let alert = |rule: &str, follows: Value, brings: Value| {
            json!({ "severity": "error", "rule": rule, "subject": "", "text": "one is gone", "since_ms": 1_000, "means": "m", "change": "c",
                    "follows": follows, "brings": brings, "acknowledged": null, "silent_until_ms": null })
        };
        let mut cause = alert("taskmanager-lost", json!(null), json!({ "slots": 60 }));
        cause["acknowledged"] = json!({ "by": "ann", "at_ms": 2_000, "comment": "on it" });
        let slots =
            alert("slots", json!({ "rule": "taskmanager-lost", "subject": "", "ended_ms": null }), json!({}));
        let list = json!({
            "revision": 0, "causes": [cause], "firing": [cause, slots], "silences": [], "rules": [], "receivers": [],
            "repeat_ms": 0, "settle_ms": 0,
        });
        let Ok(response) = Response::<AlertList>::parse(list) else { panic!("the alerts should parse") };

        let text = format_alerts(&response, false);
        assert!(text.starts_with("error    taskmanager-lost: one is gone\n         since "), "{text}");
        assert!(text.contains("causing 60 x slots\n") && text.contains("by ann: on it\n"), "{text}");
        assert!(
            !text.contains("from taskmanager-lost")
                && format_alerts(&response, true).contains("from taskmanager-lost")
        );
    }
}
