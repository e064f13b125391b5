//! Translates a [hash join](streamkeeper_sql_planner::plan::hash_join) to its operator and exchanges.
//!
//! Invariant: the layout of the join's state depends on the plan alone, so it can be restored at any parallelism.

use std::collections::BTreeSet;

use streamkeeper_sql_expr::spec::JoinSide;
use streamkeeper_sql_operators::join::hash::{HashJoin, HashJoinSpec, NotInOperands};
use streamkeeper_sql_parser::error::{ErrorKind, SqlError};
use streamkeeper_sql_planner::plan::hash_join::hash_join_strategy;
use streamkeeper_sql_planner::plan::join::classify;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::Lowering;
use super::join_indexes::condition_text;
use super::join_keys::KeyedJoin;
use super::stream::{HashPartitioning, Stream};
use crate::physical::kind::OperatorKind;
use crate::physical::node::JoinLayout;

impl Lowering<'_> {
    pub(super) fn hash_join(
        &mut self,
        plan: &Plan,
        read_columns: Option<&BTreeSet<usize>>,
    ) -> Result<Stream, SqlError> {
        let (Node::Join { left, right, kind, .. }, Some(join), Some(mut strategy)) =
            (&plan.node, classify(plan), hash_join_strategy(plan))
        else {
            return Err(SqlError::new(ErrorKind::Validation, "this node is not a hash join"));
        };
        if let Some(index) = self.ordinal_index(plan) {
            let [left, right] = index.ranges;
            strategy.ranges = if strategy.build.side == JoinSide::Left { left } else { right };
            strategy.not_in = None;
        }

        let keyed = match self.computed_keys(plan) {
            Some(keys) => self.keyed_join(plan, [left, right], *kind, keys)?,
            None => {
                let keys = (join.left_keys, join.right_keys);
                KeyedJoin::by_columns(self.join_spec(plan, (left, right), *kind, keys, join.residual)?)
            }
        };

        let is_read = |position: usize| read_columns.is_none_or(|read| read.contains(&position));
        let output_columns = keyed.visible_columns.iter().enumerate();
        let mut spec = HashJoinSpec {
            join: keyed.spec.clone(),
            build: strategy.build.side,
            is_broadcast: strategy.build.is_broadcast,
            output_columns: output_columns
                .map(|(position, column)| is_read(position).then_some(*column))
                .collect(),
            not_in: None,
            filtered_keys: Vec::new(),
            ranges: self.range_conditions(&strategy.ranges)?,
        };
        spec.filtered_keys = self.plan_runtime_filters(&spec, [left, right]);
        self.serve_key_requests(plan, left, &mut spec);
        spec.join.output = streamkeeper_sql_planner::plan::fields(&plan.schema);
        if let Some([build, probe]) = &strategy.not_in {
            spec.not_in = Some(NotInOperands { build: self.compile(build)?, probe: self.compile(probe)? });
        }

        let streams = [self.join_input(&keyed, 0, left, false)?, self.join_input(&keyed, 1, right, false)?];
        let text = condition_text(plan);
        let mut node = self.operator_node(plan, OperatorKind::HashJoin, move |_| {
            Box::new(HashJoin::new(spec.clone()).with_condition_text(text.clone()))
        });
        node.join = Some(JoinLayout::Hash(strategy.build));
        if strategy.build.is_broadcast {
            return Ok(self.broadcast(streams, strategy.build.side, node));
        }

        self.trace_pairs(&node.uid, plan, &keyed.spec);
        let partitioning = [keyed.spec.left_keys, keyed.spec.right_keys].map(HashPartitioning);
        Ok(self.connect(streams.into_iter().zip(partitioning).collect(), node))
    }
}
