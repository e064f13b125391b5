//! Tests of the optimizer's rules: their plans, their results, and the decisions that a restored job replays.

mod generator;
mod group_reduction;
mod random_queries;
mod restore;
mod scale;
mod snapshots;
mod spellings;

use streamkeeper_dataflow::graph::JobGraph;
use streamkeeper_sql::session::{PlannedJob, StatementResult};
use streamkeeper_sql_parser::parser::parse_script;

use crate::script_support::Scripts;

/// A session with a star schema whose tables differ greatly in size. `sales` refers to `customers` and
/// `products`, and `customers` to `regions`.
fn star_schema_session() -> Scripts {
    let mut scripts = Scripts::new("");
    let lines =
        |count: usize, line: fn(usize) -> String| -> String { (0..count).map(|n| line(n) + "\n").collect() };
    let sales = lines(3_000, |n| format!("{n},{},{},{}", n % 300, n % 97, n % 11));
    scripts.table("sales", "sale INT, buyer INT, item INT, amount INT", "csv", &sales);
    scripts.table("customers", "customer INT, home INT", "csv", &lines(300, |n| format!("{n},{}", n % 20)));
    scripts.table("products", "product INT, price INT", "csv", &lines(97, |n| format!("{n},{}", n % 9)));
    scripts.table("regions", "region INT, name STRING", "csv", &lines(20, |n| format!("{n},r{n}")));
    scripts
}

/// Plans the last statement of a script, without running it.
#[track_caller]
pub(crate) fn plan_job(scripts: &mut Scripts, script: &str) -> PlannedJob {
    let mut job = None;
    for statement in parse_script(script).unwrap() {
        let result = scripts.session.execute(&statement.node);
        if let StatementResult::Job(planned) = result.unwrap_or_else(|error| panic!("{}", error.message)) {
            job = Some(*planned);
        }
    }
    job.expect("the script defines a job")
}

fn join_count(graph: &JobGraph) -> usize {
    graph
        .vertices
        .iter()
        .flat_map(|vertex| &vertex.chain)
        .filter(|operator| operator.name.ends_with("Join"))
        .count()
}
