//! Formats alerts for the terminal: root causes first, each with the alerts that it causes.

use serde_json::Value;
use streamkeeper_node::timestamp::time;
use streamkeeper_text::one_line;

use super::super::jobs::{array_field, int_field, str_field};

/// Formats an action's user and comment.
fn format_author(name: &Value, comment: &Value) -> String {
    let [name, comment] = [name, comment].map(|value| one_line(value.as_str().unwrap_or_default()));
    if comment.is_empty() { format!("by {name}") } else { format!("by {name}: {comment}") }
}

fn format_alert(alert: &Value) -> String {
    let [severity, rule, message] = ["severity", "rule", "text"].map(|key| str_field(alert, key));
    let mut lines = format!("{severity:7}  {rule}: {}\n", one_line(message));
    let mut push_line = |label: &str, text: String| lines.push_str(&format!("         {label:7} {text}\n"));
    push_line("since", format!("{} (UTC)", time(int_field(alert, "since_ms"))));

    let consequences: Vec<String> = alert["brings"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(rule, count)| format!("{count} x {rule}"))
        .collect();
    if !consequences.is_empty() {
        push_line("causing", consequences.join(", "));
    }
    if let Some(cause) = alert["follows"]["rule"].as_str() {
        let resolved_note = if alert["follows"]["ended_ms"].is_null() { "" } else { ", which is resolved" };
        push_line("follows", format!("from {cause}{resolved_note}"));
    }

    push_line("means", str_field(alert, "means").to_owned());
    push_line("change", str_field(alert, "change").to_owned());
    let acknowledgement = &alert["acknowledged"];
    if acknowledgement.is_object() {
        let at = time(int_field(acknowledgement, "at_ms"));
        push_line(
            "acked",
            format!(
                "since {at} (UTC), {}",
                format_author(&acknowledgement["by"], &acknowledgement["comment"])
            ),
        );
    }
    if let Some(until) = alert["silent_until_ms"].as_i64() {
        push_line("silent", format!("until {} (UTC)", time(until)));
    }
    lines
}

/// Formats the root-cause alerts. If `all` is true, formats every firing alert.
pub(super) fn format_alerts(response: &Value, show_all: bool) -> String {
    let list_key = if show_all { "firing" } else { "causes" };
    let mut lines: String = array_field(response, list_key).map(format_alert).collect();
    if lines.is_empty() {
        lines.push_str("No alerts.\n");
    }
    let resolved_cause_count =
        array_field(response, "firing").filter(|alert| !alert["follows"]["ended_ms"].is_null()).count();
    if resolved_cause_count > 0 && !show_all {
        lines.push_str(&format!(
            "{resolved_cause_count} more were caused by resolved alerts: streamkeeper alerts --all\n"
        ));
    }

    for silence in array_field(response, "silences") {
        let scope = [str_field(silence, "rule"), str_field(silence, "subject")].map(one_line);
        let scope = if scope.iter().all(|scope| scope.is_empty()) {
            "anything".into()
        } else {
            scope.join(" ").trim().to_owned()
        };
        let until = time(int_field(silence, "until_ms"));
        let by = format_author(&silence["by"], &silence["comment"]);
        lines.push_str(&format!("silent   no notifications for {scope} until {until} (UTC), {by}\n"));
    }
    if let Some(problem) = response["problem"].as_str() {
        lines.push_str(&format!("problem: {problem}\n"));
    }

    lines.push_str(&format!("\n{:18}  {:8}  {}\n", "RULE", "SEVERITY", "FIRES WHEN"));
    for rule in array_field(response, "rules") {
        let threshold =
            rule["threshold"].as_f64().map(|threshold| format!(": {threshold} {}", str_field(rule, "unit")));
        let time = match int_field(rule, "time_ms") {
            0 => String::new(),
            ms => format!(", {} {}", str_field(rule, "time"), format_duration(ms)),
        };
        let off = if rule["enabled"] == false { " (off)" } else { "" };
        let [name, severity, when] = ["name", "severity", "when"].map(|key| str_field(rule, key));
        lines.push_str(&format!(
            "{name:18}  {severity:8}  {when}{}{time}{off}\n",
            threshold.unwrap_or_default()
        ));
    }

    lines.push_str(&format!("\n{:18}  {:8}  {}\n", "RECEIVER", "FROM", "TO"));
    lines.push_str(&format!("{:18}  {:8}  the JobManager's log, and streamkeeper events\n", "-", "warning"));
    for receiver in array_field(response, "receivers") {
        let [name, to, severity] = ["name", "to", "severity"].map(|key| str_field(receiver, key));
        let severity = if severity.is_empty() { "warning" } else { severity };
        lines.push_str(&format!("{name:18}  {severity:8}  {to}\n"));
        if let Some(error) = receiver["error"].as_str() {
            lines.push_str(&format!(
                "{:18}  {:8}  {} messages are pending: {error}\n",
                "",
                "",
                int_field(receiver, "waiting")
            ));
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
    use serde_json::json;

    use super::*;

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
            json!({ "severity": "error", "rule": rule, "text": "one is gone", "since_ms": 1_000, "means": "m", "change": "c",
                    "follows": follows, "brings": brings, "acknowledged": null, "silent_until_ms": null })
        };
        let mut cause = alert("taskmanager-lost", json!(null), json!({ "slots": 60 }));
        cause["acknowledged"] = json!({ "by": "ann", "at_ms": 2_000, "comment": "on it" });
        let slots =
            alert("slots", json!({ "rule": "taskmanager-lost", "subject": "", "ended_ms": null }), json!({}));
        let response = json!({ "causes": [cause], "firing": [cause, slots] });

        let text = format_alerts(&response, false);
        assert!(text.starts_with("error    taskmanager-lost: one is gone\n         since "), "{text}");
        assert!(text.contains("causing 60 x slots\n") && text.contains("by ann: on it\n"), "{text}");
        assert!(
            !text.contains("from taskmanager-lost")
                && format_alerts(&response, true).contains("from taskmanager-lost")
        );
    }
}
