//! Formats test results as JUnit XML, which CI servers display.

use std::time::Duration;

use crate::output::chart::svg;
use crate::output::screen::visible;

/// How a test has ended.
pub(super) enum Outcome {
    Passed,
    /// Its expectations were rewritten.
    Updated,
    /// An expectation does not hold, or a job has failed.
    Failed(String),
    /// The test, or the part of the project that it needs, is invalid.
    Invalid(String),
}

/// The result of one test.
pub(super) struct TestResult {
    pub(super) file: String,
    pub(super) line: usize,
    pub(super) name: String,
    pub(super) elapsed: Duration,
    pub(super) outcome: Outcome,
}

/// Escapes text, including the characters that XML cannot represent.
fn escape(text: &str) -> String {
    svg::escape(&visible(text)).replace(['\u{fffe}', '\u{ffff}'], "\u{fffd}")
}

/// The attributes that count results.
fn counts(results: &[TestResult]) -> String {
    let failures = results.iter().filter(|result| matches!(result.outcome, Outcome::Failed(_))).count();
    let errors = results.iter().filter(|result| matches!(result.outcome, Outcome::Invalid(_))).count();
    let seconds = results.iter().map(|result| result.elapsed).sum::<Duration>().as_secs_f64();
    format!(r#"tests="{}" failures="{failures}" errors="{errors}" time="{seconds:.3}""#, results.len())
}

/// Formats a report with one suite for each file.
pub(super) fn report(project: &str, results: &[TestResult]) -> String {
    let mut xml = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n".to_owned();
    xml += &format!("<testsuites name=\"{}\" {}>\n", escape(project), counts(results));
    for suite in results.chunk_by(|left, right| left.file == right.file) {
        xml += &format!("  <testsuite name=\"{}\" {}>\n", escape(&suite[0].file), counts(suite));
        xml.extend(suite.iter().map(test_case));
        xml += "  </testsuite>\n";
    }
    xml + "</testsuites>\n"
}

fn test_case(result: &TestResult) -> String {
    let file = escape(&result.file);
    let start = format!(
        r#"    <testcase name="{}" classname="{file}" file="{file}" line="{}" time="{:.3}""#,
        escape(&result.name),
        result.line,
        result.elapsed.as_secs_f64()
    );
    let (element, message) = match &result.outcome {
        Outcome::Passed | Outcome::Updated => return start + "/>\n",
        Outcome::Failed(message) => ("failure", escape(message)),
        Outcome::Invalid(message) => ("error", escape(message)),
    };
    let summary = message.lines().next().unwrap_or_default();
    format!("{start}>\n      <{element} message=\"{summary}\">{message}</{element}>\n    </testcase>\n")
}
