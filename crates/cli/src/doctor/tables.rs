//! The `doctor` check that materialized tables are readable and fresh. Performs no I/O.

use streamkeeper_cluster::{TableReport, TableStatus};

use super::facts::Facts;
use super::finding::Finding;
use crate::output::numbers::{count, count_with_noun, format_size};

const CHECK_NAME: &str = "tables";

/// Rows older than this are reported as stale. A table's checkpoints are at most ten seconds apart.
const STALE_AFTER_MS: u64 = 60_000;

pub(super) fn run_checks(facts: &Facts) -> Vec<Finding> {
    let tables = facts.cluster.as_ref().map_or(&[][..], |cluster| &cluster.tables);
    let mut findings: Vec<Finding> = tables.iter().filter_map(check_table).collect();
    if findings.is_empty() && !tables.is_empty() {
        let rows = tables.iter().filter_map(|report| report.status.rows).sum();
        let bytes = tables.iter().filter_map(|report| report.status.bytes).sum();
        let observation = format!(
            "materialized tables can be read: {}, with {} in {}",
            tables.len(),
            count_with_noun(count(rows), "row"),
            format_size(bytes)
        );
        findings.push(Finding::ok(CHECK_NAME, observation));
    }
    findings
}

fn check_table(TableReport { status, stale, .. }: &TableReport) -> Option<Finding> {
    let TableStatus { table, jobid, state, age_ms, problem, .. } = status;
    let remedy = format!("`streamkeeper info {jobid}` shows what delays its job");
    let stale_impact = "queries return stale rows";
    Some(match (problem, age_ms) {
        (Some(problem), _) => Finding::error(
            CHECK_NAME,
            format!("{table} cannot be read: {problem}"),
            "queries on it fail, and jobs that follow it wait",
            remedy,
        ),
        _ if stale.is_some() => Finding::warn(
            CHECK_NAME,
            format!("{table} is stale: {}", stale.as_deref().unwrap_or_default()),
            stale_impact,
            format!(
                "fix the cause; then ALTER MATERIALIZED TABLE {table} RESUME or REFRESH, if it stays stale"
            ),
        ),
        _ if state == "SUSPENDED" => Finding::warn(
            CHECK_NAME,
            format!("{table} is suspended"),
            stale_impact,
            format!("ALTER MATERIALIZED TABLE {table} RESUME"),
        ),
        (_, Some(age)) if *age > STALE_AFTER_MS => Finding::warn(
            CHECK_NAME,
            format!("the rows of {table} are {} s old", age / 1000),
            stale_impact,
            remedy,
        ),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::facts::ClusterFacts;
    use super::super::finding::Severity::{Error, Ok as Fine, Warn};
    use super::*;

    #[test]
    fn unreadable_table_is_an_error_and_stale_table_a_warning() {
        let severity_of = |state: &str, age_ms: u64, problem: Option<&str>| {
            let table = json!({ "database": "d", "name": "t", "jobid": "ab", "state": state, "age_ms": age_ms, "problem": problem });
            let cluster = Ok(ClusterFacts {
                tables: vec![serde_json::from_value(table).unwrap()],
                ..ClusterFacts::default()
            });
            run_checks(&Facts { cluster, ..Facts::new("1") })[0].severity
        };
        let severities = [
            severity_of("RUNNING", 900, None),
            severity_of("RUNNING", 61_000, None),
            severity_of("SUSPENDED", 0, None),
            severity_of("FAILED", 0, Some("no")),
        ];
        assert_eq!(severities, [Fine, Warn, Warn, Error]);
    }
}
