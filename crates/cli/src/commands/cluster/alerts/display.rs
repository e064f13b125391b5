//! Formats alerts for the terminal: root causes first, each with the alerts that it causes.

use serde_json::Value;
use streamkeeper_node::timestamp::time;
use streamkeeper_text::one_line;

use super::super::jobs::{array, number, text};

/// Formats an action's user and comment.
fn person(name: &Value, comment: &Value) -> String {
    let [name, comment] = [name, comment].map(|value| one_line(value.as_str().unwrap_or_default()));
    if comment.is_empty() { format!("by {name}") } else { format!("by {name}: {comment}") }
}

fn alert_as_text(alert: &Value) -> String {
    let [severity, rule, seen] = ["severity", "rule", "text"].map(|key| text(alert, key));
    let mut lines = format!("{severity:7}  {rule}: {}\n", one_line(seen));
    let mut line = |word: &str, text: String| lines.push_str(&format!("         {word:7} {text}\n"));
    line("since", format!("{} (UTC)", time(number(alert, "since_ms"))));
    let consequences: Vec<String> = alert["brings"]
        .as_object()
        .into_iter()
        .flatten()
        .map(|(rule, count)| format!("{count} x {rule}"))
        .collect();
    if !consequences.is_empty() {
        line("causing", consequences.join(", "));
    }
    if let Some(cause) = alert["follows"]["rule"].as_str() {
        let is_over = if alert["follows"]["ended_ms"].is_null() { "" } else { ", which is resolved" };
        line("follows", format!("from {cause}{is_over}"));
    }
    line("means", text(alert, "means").to_owned());
    line("change", text(alert, "change").to_owned());
    let seen_to = &alert["acknowledged"];
    if seen_to.is_object() {
        let at = time(number(seen_to, "at_ms"));
        line("acked", format!("since {at} (UTC), {}", person(&seen_to["by"], &seen_to["comment"])));
    }
    if let Some(until) = alert["silent_until_ms"].as_i64() {
        line("silent", format!("until {} (UTC)", time(until)));
    }
    lines
}

/// Formats the root causes, or with `all` every firing alert.
pub(super) fn as_text(told: &Value, all: bool) -> String {
    // An older leader does not report root causes.
    let which = if all || !told["causes"].is_array() { "firing" } else { "causes" };
    let mut lines: String = array(told, which).map(alert_as_text).collect();
    if lines.is_empty() {
        lines.push_str("No alerts.\n");
    }
    let over = array(told, "firing").filter(|alert| !alert["follows"]["ended_ms"].is_null()).count();
    if over > 0 && !all {
        lines.push_str(&format!("{over} more were caused by resolved alerts: streamkeeper alerts --all\n"));
    }
    for silence in array(told, "silences") {
        let of = [text(silence, "rule"), text(silence, "subject")].map(one_line);
        let of = if of.iter().all(|of| of.is_empty()) {
            "anything".into()
        } else {
            of.join(" ").trim().to_owned()
        };
        let (until, by) = (time(number(silence, "until_ms")), person(&silence["by"], &silence["comment"]));
        lines.push_str(&format!("silent   no notifications for {of} until {until} (UTC), {by}\n"));
    }
    if let Some(problem) = told["problem"].as_str() {
        lines.push_str(&format!("problem: {problem}\n"));
    }
    lines.push_str(&format!("\n{:18}  {:8}  {}\n", "RULE", "SEVERITY", "FIRES WHEN"));
    for rule in array(told, "rules") {
        let threshold =
            rule["threshold"].as_f64().map(|threshold| format!(": {threshold} {}", text(rule, "unit")));
        let time = match number(rule, "time_ms") {
            0 => String::new(),
            ms => format!(", {} {}", text(rule, "time"), span(ms)),
        };
        let off = if rule["enabled"] == false { " (off)" } else { "" };
        let [name, severity, when] = ["name", "severity", "when"].map(|key| text(rule, key));
        lines.push_str(&format!(
            "{name:18}  {severity:8}  {when}{}{time}{off}\n",
            threshold.unwrap_or_default()
        ));
    }
    lines.push_str(&format!("\n{:18}  {:8}  {}\n", "RECEIVER", "FROM", "TO"));
    lines.push_str(&format!("{:18}  {:8}  the JobManager's log, and streamkeeper events\n", "-", "warning"));
    for receiver in array(told, "receivers") {
        let [name, to, severity] = ["name", "to", "severity"].map(|key| text(receiver, key));
        let severity = if severity.is_empty() { "warning" } else { severity };
        lines.push_str(&format!("{name:18}  {severity:8}  {to}\n"));
        if let Some(error) = receiver["error"].as_str() {
            lines.push_str(&format!(
                "{:18}  {:8}  {} messages are pending: {error}\n",
                "",
                "",
                number(receiver, "waiting")
            ));
        }
    }
    lines
}

/// Formats a duration with its unit.
fn span(ms: i64) -> String {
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
            [0, 1_500, 90_000, 600_000, 86_400_000].map(span),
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
        let told = json!({ "causes": [cause], "firing": [cause, slots] });
        let text = as_text(&told, false);
        assert!(text.starts_with("error    taskmanager-lost: one is gone\n         since "), "{text}");
        assert!(text.contains("causing 60 x slots\n") && text.contains("by ann: on it\n"), "{text}");
        assert!(
            !text.contains("from taskmanager-lost") && as_text(&told, true).contains("from taskmanager-lost")
        );
        let of_older = as_text(&json!({ "firing": [slots] }), false);
        assert!(of_older.contains("error    slots: "), "{of_older}");
    }
}
