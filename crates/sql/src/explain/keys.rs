//! Renders the EXPLAIN section that shows the keys of an updating query, and whether its sink needs a
//! materializer.

use std::fmt::Write as _;

use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::describe::{at, describe};
use streamkeeper_sql_planner::plan::keys::{Key, Keys, partition_columns};
use streamkeeper_sql_planner::plan::sink::SinkPlan;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::reuse::Reuse;
use crate::analysis::delivery::Delivery;
use crate::physical::distribution::distribution;

/// Renders the EXPLAIN section that shows the keys for one job's sinks. It is empty if no sink receives
/// updates.
pub(super) fn keys_section(sinks: &[(SinkPlan, Delivery)]) -> String {
    if !sinks.iter().any(|(sink, delivery)| is_changelog(&sink.plan) || delivery.materializer.is_some()) {
        return String::new();
    }

    let mut text = "== Optimized Plan Keys ==\n".to_owned();
    for (sink, delivery) in sinks {
        if sink.collect.is_some() {
            write_node(&sink.plan, "", &mut text, &mut Reuse::of(&sink.plan));
        } else {
            let key = at(&sink.plan.schema, &delivery.key);
            let materializes =
                if delivery.materializer.is_some() { ", upsertMaterialize=[true]" } else { "" };
            let _ = write!(text, "Sink(table=[{}], key=[{key}]{materializes})\n+- ", sink.table.name());
            write_node(&sink.plan, "   ", &mut text, &mut Reuse::of(&sink.plan));
        }
        text.push('\n');
    }
    text
}

fn write_node(plan: &Plan, indent: &str, text: &mut String, reuse: &mut Reuse) {
    if let Some(reference) = reuse.reused_line(plan) {
        let _ = writeln!(text, "{reference}");
        return;
    }

    let description = describe(plan);
    let name = description.split('(').next().unwrap_or_default();
    let table = match &plan.node {
        Node::Scan { table, .. } => format!("table=[{}], ", table.path[2]),
        _ => String::new(),
    };
    let keys = Keys::of(plan);
    let unique = format_keys(plan, keys.unique());
    let _ = writeln!(
        text,
        "{name}({table}uniqueKeys=[{unique}], upsertKeys=[{}]){}",
        format_keys(plan, keys.upsert()),
        reuse.label(plan)
    );

    let partitions = match plan.node {
        Node::Join { .. } => partition_columns(plan).into(),
        _ => distribution(plan).unwrap_or_default(),
    };
    let inputs = plan.inputs();
    for (side, input) in inputs.iter().enumerate() {
        let (branch, rest) = if side + 1 == inputs.len() { ("+- ", "   ") } else { (":- ", ":  ") };
        let _ = write!(text, "{indent}{branch}");
        let mut indent = format!("{indent}{rest}");
        if let Some(partition) = partitions.get(side) {
            let _ = write!(text, "{}\n{indent}+- ", describe_exchange(input, partition));
            indent.push_str("   ");
        }
        write_node(input, &indent, text, reuse);
    }
}

fn describe_exchange(input: &Plan, partition: &[usize]) -> String {
    let before = Keys::of(input);
    let after = before.clone().exchanged(partition);
    let order = match before.upsert() {
        [] => String::new(),
        keys => format!(", preservesOrder=[{}]", keys == after.upsert()),
    };
    let by = at(&input.schema, partition);
    format!("Exchange(by=[{by}], upsertKeys=[{}]{order})", format_keys(input, after.upsert()))
}

fn format_keys(plan: &Plan, keys: &[Key]) -> String {
    let names = |key: &Key| format!("[{}]", at(&plan.schema, &Vec::from_iter(key.iter().copied())));
    keys.iter().map(names).collect::<Vec<_>>().join(", ")
}
