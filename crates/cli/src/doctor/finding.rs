//! `doctor` findings, and their text and JSON output.

use serde_json::json;

use crate::output::numbers::count_with_noun;

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// The check passed.
    Ok,
    /// A problem that will cause harm eventually.
    Warn,
    /// A problem that causes harm now, or at the next failure.
    Error,
}

impl Severity {
    fn name(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Warn => "warn",
            Self::Error => "error",
        }
    }
}

/// The result of one check: the observation, its impact, and the remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Finding {
    pub(super) severity: Severity,
    /// The one-word name of the check.
    pub(super) check: &'static str,
    pub(super) observation: String,
    /// The problem's consequences. Empty if the check passed.
    pub(super) impact: String,
    pub(super) remedy: String,
}

impl Finding {
    /// Creates a finding for a passed check.
    pub(super) fn ok(check: &'static str, observation: impl Into<String>) -> Self {
        Self {
            severity: Severity::Ok,
            check,
            observation: observation.into(),
            impact: String::new(),
            remedy: String::new(),
        }
    }

    /// Creates a warning.
    pub(super) fn warn(
        check: &'static str,
        observation: impl Into<String>,
        impact: &str,
        remedy: impl Into<String>,
    ) -> Self {
        let observation = observation.into();
        let remedy = remedy.into();
        Self { severity: Severity::Warn, check, observation, impact: impact.to_owned(), remedy }
    }

    /// Creates an error.
    pub(super) fn error(
        check: &'static str,
        observation: impl Into<String>,
        impact: &str,
        remedy: impl Into<String>,
    ) -> Self {
        Self { severity: Severity::Error, ..Self::warn(check, observation, impact, remedy) }
    }
}

/// Formats the findings as text, most severe first.
pub(super) fn as_text(findings: &[Finding]) -> String {
    let mut sorted: Vec<&Finding> = findings.iter().collect();
    sorted.sort_by_key(|finding| std::cmp::Reverse(finding.severity));
    let mut text = String::new();
    for Finding { severity, check, observation, impact, remedy } in sorted {
        text.push_str(&format!("{:5}  {check:12}  {observation}\n", severity.name()));
        if !impact.is_empty() {
            text.push_str(&format!("         why     {impact}\n"));
        }
        if !remedy.is_empty() {
            text.push_str(&format!("         change  {remedy}\n"));
        }
    }

    let count_with = |severity| findings.iter().filter(|finding| finding.severity == severity).count();
    let [errors, warnings, ok] = [Severity::Error, Severity::Warn, Severity::Ok].map(count_with);
    text + &format!(
        "{}, {}, {ok} ok\n",
        count_with_noun(errors, "error"),
        count_with_noun(warnings, "warning")
    )
}

/// Formats the findings as JSON.
pub(super) fn as_json(findings: &[Finding]) -> String {
    let to_json = |finding: &Finding| {
        json!({
            "severity": finding.severity.name(),
            "check": finding.check,
            "seen": finding.observation,
            "why": finding.impact,
            "change": finding.remedy,
        })
    };
    format!("{}\n", json!({ "findings": findings.iter().map(to_json).collect::<Vec<_>>() }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn findings_are_sorted_by_severity_and_counted() {
        let findings = [
            Finding::ok("mode", "a: leader"),
            Finding::warn("acl", "3 znodes", "anyone writes", "set ACLs"),
            Finding::error("reach", "b does not answer", "w", "c"),
        ];
        let text = as_text(&findings);
        let first: Vec<&str> =
            text.lines().filter(|l| !l.starts_with(' ')).filter_map(|l| l.split(' ').next()).collect();
        assert_eq!(first, ["error", "warn", "ok", "1"]);
        assert!(text.ends_with("\n1 error, 1 warning, 1 ok\n"), "{text}");
        assert_eq!(as_text(&[]), "0 errors, 0 warnings, 0 ok\n");
        assert!(text.contains("         change  set ACLs\n"), "{text}");
        let json: serde_json::Value = serde_json::from_str(&as_json(&findings)).expect("JSON");
        assert_eq!(json["findings"][2]["severity"], "error");
    }
}
