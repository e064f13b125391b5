//! Materialized tables as the command line orders and shows them.

use serde::Deserialize;
use serde_json::{Value, json};
use streamkeeper_cluster::TableStatus;
use streamkeeper_cluster::tables::{Marker, Order, Wish};
use streamkeeper_coordination::catalog::ObjectName;
use streamkeeper_coordination::jobs::{JobKind, JobSpec};
use streamkeeper_dataflow::queryable::TableName;
use streamkeeper_sql::session::{self, TableJob};
use streamkeeper_text::one_line;

use super::planner::DIRECTORY;
use super::submit::job_configuration;
use crate::progress::{count, size};

/// The job of a table, as a statement has it.
pub(super) fn spec((database, name): &ObjectName, job: &TableJob) -> JobSpec {
    let mut spec = JobSpec {
        name: job.name.clone(),
        kind: JobKind::Sql,
        statements: job.statements.clone(),
        configuration: job_configuration(&job.config),
        details: json!({ DIRECTORY: job.directory }),
        ..JobSpec::default()
    };
    spec.configuration.extend(job.settings.clone());
    Marker { table: TableName { database: database.clone(), name: name.clone() }, is_suspended: false }
        .mark(&mut spec);
    spec
}

/// What the cluster is told.
pub(super) fn order(name: &ObjectName, job: &TableJob) -> Order {
    let wish = match job.wish {
        session::Wish::Create => Wish::Create,
        session::Wish::Refresh => Wish::Refresh,
        session::Wish::Suspend => Wish::Suspend,
        session::Wish::Resume => Wish::Resume,
    };
    Order { wish, spec: spec(name, job), settings: job.settings.clone() }
}

/// The tables of an answer of the REST API.
pub(crate) fn of(answer: &Value) -> Vec<TableStatus> {
    Vec::deserialize(&answer["tables"]).unwrap_or_default()
}

/// What `list` says of them, below the jobs.
pub(super) fn listed(tables: &[TableStatus]) -> String {
    let line = |[name, state, rows, size, age, lag]: [&str; 6]| {
        format!("{name:32}  {state:12}  {rows:>13}  {size:>9}  {age:>8}  {lag:>8}\n")
    };
    let mut lines = String::new();
    for table in tables {
        if lines.is_empty() {
            lines = "\n".to_owned() + &line(["MATERIALIZED TABLE", "STATE", "ROWS", "SIZE", "AGE", "LAG"]);
        }
        let seconds = |ms: f64| format!("{:.1} s", ms / 1e3);
        let numbers = [
            table.rows.map(count),
            table.bytes.map(size),
            table.age_ms.map(|ms| seconds(ms as f64)),
            table.lag_ms.map(|ms| seconds(ms as f64)),
        ];
        let [rows, size, age, lag] = numbers.map(|number| number.unwrap_or_else(|| "-".to_owned()));
        lines += &line([&one_line(&table.table.to_string()), &table.state, &rows, &size, &age, &lag]);
        lines.extend(
            table.problem.as_ref().map(|problem| format!("{:32}  problem: {}\n", "", one_line(problem))),
        );
    }
    lines
}
