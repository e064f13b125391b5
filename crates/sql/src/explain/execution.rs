//! Renders the physical plan: one line for each operator of the job, and one for each exchange between tasks.

use std::collections::HashMap;

use streamkeeper_sql_operators::write_ahead::UndoScope;

use crate::physical::dag::PhysicalPlan;
use crate::physical::kind::OperatorKind;
use crate::physical::node::{Distribution, Edge, IndexUse, NodeId, PhysicalNode};

/// Renders the pipeline of each sink. `shows_changes` adds the changelog mode of each operator.
pub(super) fn execution_plan(plan: &PhysicalPlan, shows_changes: bool) -> String {
    let mut writer = PlanWriter {
        plan,
        shows_changes,
        consumer_counts: plan.consumer_counts(),
        parallelisms: plan.tasks.iter().map(|task| (task.nodes[0], task.parallelism)).collect(),
        reuse_ids: HashMap::new(),
        text: String::new(),
    };
    for sink in plan.outputs.iter().map(|output| output.node).chain(plan.dead_letter_sink) {
        writer.write_tree(sink, "");
        writer.text.push('\n');
    }
    writer.text.trim_end().to_owned()
}

struct PlanWriter<'a> {
    plan: &'a PhysicalPlan,
    shows_changes: bool,
    consumer_counts: Vec<usize>,
    /// The parallelism of each task, by its first node.
    parallelisms: HashMap<NodeId, usize>,
    /// The nodes with several consumers that have been written.
    reuse_ids: HashMap<NodeId, usize>,
    text: String,
}

impl PlanWriter<'_> {
    /// Writes a node and its inputs. The caller has written the start of the first line.
    fn write_tree(&mut self, id: NodeId, indent: &str) {
        if let Some(reuse_id) = self.reuse_ids.get(&id) {
            self.text += &format!("Reused(reference_id=[{reuse_id}])\n");
            return;
        }

        let node = &self.plan.nodes[id];
        self.text += &operator_text(self.plan, node, self.shows_changes);
        if let Some(reader) =
            self.plan.readers.iter().position(|reader| reader.scans.binary_search(&id).is_ok())
        {
            self.text += &format!("(reader_id=[{}])", reader + 1);
        }
        if self.consumer_counts[id] > 1 {
            let reuse_id = self.reuse_ids.len() + 1;
            self.reuse_ids.insert(id, reuse_id);
            self.text += &format!("(reuse_id=[{reuse_id}])");
        }
        self.text.push('\n');

        // An Expand lists the operators of each branch on one line, and then their common input.
        for branch in node.branches() {
            let text = |id: &NodeId| operator_text(self.plan, &self.plan.nodes[*id], self.shows_changes);
            self.text += &format!("{indent}:  {}\n", Vec::from_iter(branch.iter().map(text)).join(" -> "));
        }
        let inputs = &node.branches().first().map_or(node, |branch| &self.plan.nodes[branch[0]]).inputs;

        for (position, edge) in inputs.iter().enumerate() {
            let is_last = position + 1 == inputs.len();
            let (branch, continuation) = if is_last { ("+- ", "   ") } else { (":- ", ":  ") };
            self.text += &format!("{indent}{branch}");

            let mut indent = format!("{indent}{continuation}");
            if let Some(distribution) = self.distribution_text(edge, id) {
                self.text += &format!("Exchange(distribution=[{distribution}])\n{indent}+- ");
                indent.push_str("   ");
            }
            self.write_tree(edge.from, &indent);
        }
    }

    /// Returns `None` for an edge within a task.
    fn distribution_text(&self, edge: &Edge, consumer: NodeId) -> Option<String> {
        Some(match &edge.distribution {
            Distribution::Chained => return None,
            Distribution::Forward => "forward".to_owned(),
            Distribution::Rebalance if self.parallelisms[&consumer] == 1 => "single".to_owned(),
            Distribution::Rebalance => "rebalance".to_owned(),
            Distribution::Broadcast => "broadcast".to_owned(),
            Distribution::Hash(keys) => format!("hash[{}]", column_names(&self.plan.nodes[edge.from], keys)),
        })
    }
}

fn operator_text(plan: &PhysicalPlan, node: &PhysicalNode, shows_changes: bool) -> String {
    let described = node.description.as_ref().and_then(|text| text.split_once('(')?.1.strip_suffix(')'));
    let mut attributes = Vec::from_iter(described.filter(|text| !text.is_empty()).map(str::to_owned));

    if let Some(source) = node.source() {
        let filtered =
            source.pushdown.as_ref().map(|pushdown| pushdown.predicate.columns()).unwrap_or_default();
        if !filtered.is_empty() {
            attributes.push(format!("filterColumns=[{}]", column_names(node, &Vec::from_iter(filtered))));
        }
        attributes.extend(source.index.as_ref().map(index_attributes));
        attributes.extend(source.limit.map(|limit| format!("limit=[{limit}]")));
    }
    if node.ttls.iter().any(|ttl| !ttl.is_zero()) {
        let mut ttls = node.ttls.map(|ttl| format!("{} s", ttl.as_secs_f64())).to_vec();
        ttls.dedup();
        attributes.push(format!("stateTtl=[{}]", ttls.join(", ")));
    }
    if node.kind == OperatorKind::WriteAhead && plan.has_periodic_checkpoints {
        match node.undo_scope {
            Some(UndoScope::Inserts) => attributes.push("undoLog=[inserts]".to_owned()),
            Some(UndoScope::AllChanges) => attributes.push("undoLog=[all]".to_owned()),
            None => {}
        }
    }
    if shows_changes {
        attributes.push(format!("changelogMode=[{}]", node.changelog_mode));
    }

    let name = if node.kind == OperatorKind::Source { "TableSourceScan" } else { node.kind.name() };
    format!("{name}({})", attributes.join(", "))
}

pub(super) fn index_attributes(index: &IndexUse) -> String {
    let limit = index.limit.map(|limit| format!(", indexLimit=[{limit}]"));
    format!("index=[{}]{}", index.name, limit.unwrap_or_default())
}

/// Names output columns of a node. A hidden column is shown by its position.
fn column_names(node: &PhysicalNode, columns: &[usize]) -> String {
    let name = |column: &usize| node.columns.get(*column).cloned().unwrap_or_else(|| format!("${column}"));
    columns.iter().map(name).collect::<Vec<_>>().join(", ")
}
