//! Translates UNION ALL, which also implements grouping sets. Each task is a thread per subtask, so the branches that
//! only filter and project one input are fused into one Expand operator.

use std::collections::BTreeMap;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::CalcSpec;
use streamkeeper_sql_operators::calc::Calc;
use streamkeeper_sql_operators::inserts::InsertsToChangelog;
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::changelog::is_changelog;
use streamkeeper_sql_planner::plan::legacy::PlanChange;
use streamkeeper_sql_planner::plan::{Node, Plan, PlanRef, fields};

use super::Lowering;
use super::stream::Stream;
use crate::physical::kind::OperatorKind;
use crate::physical::node::{Distribution, Edge, ExpandSpec, Implementation, NodeId, Pacing, PhysicalNode};

/// A union with more VALUES lists reads them as one. Separate sources keep their state when another list changes.
const MAX_VALUES_SOURCES: usize = 8;

impl Lowering<'_> {
    pub(super) fn union(
        &mut self,
        plan: &Plan,
        inputs: &[PlanRef],
        need_before: bool,
    ) -> Result<Stream, SqlError> {
        let is_fusing = self.config.features.includes(PlanChange::FusedBranches);
        let inputs = if is_fusing { with_merged_values(plan, inputs) } else { inputs.to_vec() };

        let has_changes = is_changelog(plan);
        let mut streams = Vec::new();
        for input in &inputs {
            let stream = self.build(input, need_before)?;
            streams.push(if is_changelog(input) == has_changes {
                stream
            } else {
                let columns = fields(&input.schema);
                let node = self.operator_node(input, OperatorKind::Inserts, move |_| {
                    Box::new(InsertsToChangelog::new(&columns))
                });
                self.chain(stream, node.described(""))
            });
        }
        self.pack_shards(&inputs, &mut streams);

        if is_fusing {
            streams = self.fuse_branches(plan, streams);
            if let [only] = streams.as_slice()
                && self.plan.nodes[only.last].kind == OperatorKind::Expand
                && inputs.len() > 1
            {
                // Downstream uids do not depend on whether the branches are fused.
                return Ok(Stream {
                    uid: self.plan_uid(OperatorKind::Union, plan, &[]),
                    ..streams.remove(0)
                });
            }
        }

        let output = fields(&plan.schema);
        let spec = CalcSpec { live: None, filter: None, projection: None, output, changelog: has_changes };
        let node = self.operator_node(plan, OperatorKind::Union, move |_| Box::new(Calc::new(spec.clone())));
        Ok(self.merge(streams, node, has_changes))
    }

    /// Replaces the branches that have the same input with an Expand, at the position of the first.
    fn fuse_branches(&mut self, union: &Plan, streams: Vec<Stream>) -> Vec<Stream> {
        let mut groups: Vec<Vec<Stream>> = Vec::new();
        let mut group_by_input = BTreeMap::new();
        for stream in streams {
            let group = match self.fusable_input(&stream) {
                Some(input) => *group_by_input.entry(input).or_insert(groups.len()),
                None => groups.len(),
            };
            if group == groups.len() {
                groups.push(Vec::new());
            }
            groups[group].push(stream);
        }

        let fuse = |mut group: Vec<Stream>| {
            if group.len() == 1 { group.remove(0) } else { self.expand(union, group) }
        };
        groups.into_iter().map(fuse).collect()
    }

    /// The node that a branch reads, if an Expand can run the branch.
    fn fusable_input(&self, branch: &Stream) -> Option<NodeId> {
        use OperatorKind as K;

        let nodes = || branch.open_chain.iter().map(|id| &self.plan.nodes[*id]);
        let [Edge { from, distribution: Distribution::Forward, .. }] = nodes().next()?.inputs[..] else {
            return None;
        };
        let is_stateless = nodes()
            .all(|node| matches!(node.kind, K::Calc | K::Inserts | K::Project | K::DropWatermarkColumn));
        // The Expand inherits the input queue of a slow operator, so both must have the same input.
        let can_share_queue = nodes().enumerate().all(|(position, PhysicalNode { pacing, .. })| {
            !pacing.may_be_slow || (position == 0 && !pacing.reads_config)
        });
        (is_stateless && can_share_queue).then_some(from)
    }

    fn expand(&mut self, union: &Plan, streams: Vec<Stream>) -> Stream {
        let parallelism = streams[0].parallelism;
        let uids = Vec::from_iter(streams.iter().map(|stream| stream.uid.as_str()));
        let uid = self.uid(OperatorKind::Expand, "", &uids);
        let edge =
            |stream: &Stream| Edge { from: stream.last, distribution: Distribution::Chained, index: 0 };
        let edges = streams.iter().map(edge).collect();
        let branches = Vec::from_iter(streams.into_iter().map(|stream| stream.open_chain));

        let mut pacing = Pacing { is_order_insensitive: true, ..Pacing::default() };
        for branch in &branches {
            for (position, id) in branch.iter().enumerate() {
                let of_branch = &mut self.plan.nodes[*id].pacing;
                let queue = of_branch.queue.take();
                if position == 0 && !of_branch.reads_config {
                    pacing.queue = pacing.queue.or(queue);
                }
                pacing.may_be_slow |= of_branch.may_be_slow;
                pacing.is_order_insensitive &= of_branch.is_order_insensitive;
            }
        }

        let fused = branches.concat();
        let attributes = format!("branches=[{}]", branches.len());
        let spec = ExpandSpec { branches, output: fields(&union.schema), is_changelog: is_changelog(union) };
        let node = PhysicalNode::new(OperatorKind::Expand, uid, Implementation::Expand(spec));
        let node = PhysicalNode { pacing, ..node.computing(union).described(&attributes) };

        let mut stream = self.start_task(edges, node, parallelism);
        stream.open_chain.splice(0..0, fused);
        stream
    }
}

/// The inputs of a union, with many VALUES lists merged into the first of them.
fn with_merged_values(union: &Plan, inputs: &[PlanRef]) -> Vec<PlanRef> {
    let constants = Vec::from_iter(inputs.iter().map(|input| constant_rows(input)));
    if constants.iter().flatten().count() <= MAX_VALUES_SOURCES {
        return inputs.to_vec();
    }

    let first = constants.iter().take_while(|rows| rows.is_none()).count();
    let others = inputs.iter().zip(&constants).filter(|(_, rows)| rows.is_none());
    let mut merged = Vec::from_iter(others.map(|(input, _)| input.clone()));
    let rows = constants.into_iter().flatten().flatten().collect();
    merged.insert(first, PlanRef::new(Plan { node: Node::Values { rows }, schema: union.schema.clone() }));
    merged
}

/// The rows of a VALUES list or its projection, if evaluating them during planning makes no difference.
fn constant_rows(plan: &Plan) -> Option<Vec<Vec<ScalarExpr>>> {
    match &plan.node {
        Node::Values { rows } if !rows.is_empty() && rows.iter().flatten().all(is_plain_value) => {
            Some(rows.clone())
        }
        Node::Calc { input, filter: None, projection } if projection.iter().all(is_plain_value) => {
            let project =
                |row: &Vec<ScalarExpr>| projection.iter().map(|expr| expr.inline_columns(row)).collect();
            Some(constant_rows(input)?.iter().map(project).collect())
        }
        _ => None,
    }
}

/// Whether an expression is a literal, a column, or a cast of one that cannot fail.
fn is_plain_value(expr: &ScalarExpr) -> bool {
    match expr {
        ScalarExpr::Literal { .. } | ScalarExpr::Column { .. } => true,
        ScalarExpr::Cast { input, .. } => !expr.can_fail_or_overflow() && is_plain_value(input),
        _ => false,
    }
}
