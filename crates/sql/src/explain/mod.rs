//! Renders plans as text, in the format of Flink's EXPLAIN.

mod execution;
mod keys;
mod reuse;

use std::fmt::Write as _;

use streamkeeper_dataflow::graph::{JobGraph, Vertex};
use streamkeeper_sql_parser::parser::ExplainDetail;
use streamkeeper_sql_planner::plan::changelog::{self, ChangelogMode};
use streamkeeper_sql_planner::plan::describe::{describe, names};
use streamkeeper_sql_planner::plan::digest::table_text;
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan};

use self::execution::{execution_plan, index_attributes};
use self::keys::keys_section;
use self::reuse::Reuse;
use crate::optimizer::OptimizedJob;
use crate::physical::dag::PhysicalPlan;
use crate::physical::node::IndexUse;

/// The extra information that is printed with each operator.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PlanAnnotation {
    Nothing,
    /// The operator's changelog mode. `before` is set if its consumer needs the old rows of updates.
    Changes {
        before: bool,
    },
}

/// Writes `plan` and its inputs.
fn write_tree(
    plan: &Plan,
    annotation: PlanAnnotation,
    indexes: &[&IndexUse],
    prefix: &str,
    indent: &str,
    text: &mut String,
    reuse: &mut Reuse,
) {
    if let Some(reference) = reuse.reused_line(plan) {
        let _ = writeln!(text, "{prefix}{reference}");
        return;
    }

    let mut description = describe(plan);
    if let Node::Scan { table, .. } = &plan.node
        && let Some(index) = indexes.iter().find(|index| index.table == table_text(table))
    {
        let _ = description.pop();
        let _ = write!(description, ", {})", index_attributes(index));
    }
    let mut input_annotation = annotation;
    if let PlanAnnotation::Changes { before } = annotation {
        let _ = description.pop();
        let _ = write!(description, ", changelogMode=[{}])", ChangelogMode::of(plan, before));
        input_annotation = PlanAnnotation::Changes { before: changelog::needs_before(plan, before) };
    }
    let _ = writeln!(text, "{prefix}{description}{}", reuse.label(plan));

    let inputs = plan.inputs();
    let last = inputs.len().saturating_sub(1);
    for (i, input) in inputs.into_iter().enumerate() {
        let (branch, rest) = if i == last { ("+- ", "   ") } else { (":- ", ":  ") };
        let prefix = format!("{indent}{branch}");
        write_tree(input, input_annotation, indexes, &prefix, &format!("{indent}{rest}"), text, reuse);
    }
}

/// The lines on joins that are quadratic. `EXPLAIN PLAN_ADVICE` also lists those that may be.
fn advice_section(job: &OptimizedJob, is_requested: bool) -> String {
    let mut text = String::new();
    for (number, advice) in (1..).zip(job.advice.iter().filter(|advice| advice.is_warning || is_requested)) {
        let level = if advice.is_warning { "WARNING" } else { "ADVICE" };
        let _ = writeln!(text, "advice[{number}]: [{level}] {}", advice.text);
    }

    if text.is_empty() && is_requested {
        text.push_str("No available advice...\n");
    }
    if text.is_empty() { text } else { text + "\n" }
}

/// One task in the JSON execution plan. `id` is the zero-based index of the vertex.
fn task_node(id: usize, vertex: &Vertex) -> serde_json::Value {
    let is_source = vertex.inputs().is_empty();
    let inputs = vertex.inputs().iter();
    let inputs = inputs.map(|edge| {
        serde_json::json!({"id": edge.from + 1, "ship_strategy": edge.exchange.to_uppercase(), "side": "second"})
    });

    let mut node = serde_json::json!({
        "id": id + 1,
        "type": if is_source { format!("Source: {}", vertex.name) } else { vertex.name.clone() },
        "pact": if is_source { "Data Source" } else { "Operator" },
        "contents": vertex.name,
        "parallelism": vertex.parallelism,
    });
    if !is_source {
        node["predecessors"] = inputs.collect();
    }
    node
}

/// The tasks of a job, as EXPLAIN JSON_EXECUTION_PLAN shows them.
pub(crate) fn json_execution_plan(graph: &JobGraph) -> String {
    let nodes: Vec<_> = graph.vertices.iter().enumerate().map(|(id, vertex)| task_node(id, vertex)).collect();
    format!("{:#}", serde_json::json!({ "nodes": nodes }))
}

/// Renders EXPLAIN for one job, with the requested `details`. The logical plans of a SELECT are shown without a
/// sink.
pub(crate) fn explain(
    bound: &[SinkPlan],
    job: &OptimizedJob,
    physical: &PhysicalPlan,
    is_select: bool,
    details: &[ExplainDetail],
) -> String {
    let shows_changes = details.contains(&ExplainDetail::ChangelogMode);
    let indexes = Vec::from_iter(physical.nodes.iter().filter_map(|node| node.source()?.index.as_ref()));
    let mut ast = String::new();
    let mut optimized = String::new();
    for (sink, query) in bound.iter().zip(&job.queries) {
        let before = !is_select && sink.table.needs_update_before();
        let changes =
            if shows_changes { PlanAnnotation::Changes { before } } else { PlanAnnotation::Nothing };
        let head = format!("Sink(table=[{}], fields=[{}])\n+- ", sink.table.name(), names(&sink.plan.schema));
        let (prefix, indent) = if is_select { ("", "") } else { (head.as_str(), "   ") };

        for (text, plan, annotation, indexes) in [
            (&mut ast, &sink.plan, PlanAnnotation::Nothing, &[][..]),
            (&mut optimized, query, changes, &indexes[..]),
        ] {
            write_tree(plan, annotation, indexes, prefix, indent, text, &mut Reuse::of(plan));
            text.push('\n');
        }
    }

    let shows_advice = details.contains(&ExplainDetail::PlanAdvice);
    let heading_suffix = if shows_advice { " With Advice" } else { "" };
    let advice = advice_section(job, shows_advice);
    let keys = keys_section(&job.sinks);
    let execution = execution_plan(physical, shows_changes);
    format!(
        "== Abstract Syntax Tree ==\n{ast}== Optimized Physical Plan{heading_suffix} ==\n{optimized}{advice}{keys}\
         == Optimized Execution Plan ==\n{execution}"
    )
}
