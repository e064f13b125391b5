//! Renders plans as text, in the format of Flink's EXPLAIN.

mod execution;
mod keys;
mod reuse;

use std::fmt::Write as _;

use streamkeeper_dataflow::graph::{JobGraph, Vertex};

use self::execution::execution_plan;
use self::keys::keys_section;
use self::reuse::Reuse;
use crate::optimizer::OptimizedJob;
use crate::parser::ExplainDetail;
use crate::physical::dag::PhysicalPlan;
use crate::plan::Plan;
use crate::plan::changelog::{self, ChangelogMode};
use crate::plan::describe::{describe, names};
use crate::plan::join_keys::nested_loop_advice;
use crate::plan::sink::SinkPlan;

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
        write_tree(input, input_annotation, &prefix, &format!("{indent}{rest}"), text, reuse);
    }
}

/// Appends a line of `EXPLAIN PLAN_ADVICE` for each nested-loop join.
fn write_advice(plan: &Plan, lines: &mut Vec<String>) {
    for advice in plan.nodes().into_iter().filter_map(nested_loop_advice) {
        lines.push(format!("advice[{}]: [WARNING] {advice}\n", lines.len() + 1));
    }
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
    let mut ast = String::new();
    let mut optimized = String::new();
    let mut advice = Vec::new();
    for (sink, query) in bound.iter().zip(&job.queries) {
        let before = !is_select && sink.table.needs_update_before();
        let changes =
            if shows_changes { PlanAnnotation::Changes { before } } else { PlanAnnotation::Nothing };
        let head = format!("Sink(table=[{}], fields=[{}])\n+- ", sink.table.name(), names(&sink.plan.schema));
        let (prefix, indent) = if is_select { ("", "") } else { (head.as_str(), "   ") };

        for (text, plan, annotation) in
            [(&mut ast, &sink.plan, PlanAnnotation::Nothing), (&mut optimized, query, changes)]
        {
            write_tree(plan, annotation, prefix, indent, text, &mut Reuse::of(plan));
            text.push('\n');
        }
        write_advice(query, &mut advice);
    }

    let (heading_suffix, advice) = if details.contains(&ExplainDetail::PlanAdvice) {
        let lines = if advice.is_empty() { "No available advice...\n".to_owned() } else { advice.concat() };
        (" With Advice", lines + "\n")
    } else {
        ("", String::new())
    };
    let keys = keys_section(&job.sinks);
    let execution = execution_plan(physical, shows_changes);
    format!(
        "== Abstract Syntax Tree ==\n{ast}== Optimized Physical Plan{heading_suffix} ==\n{optimized}{advice}{keys}\
         == Optimized Execution Plan ==\n{execution}"
    )
}
