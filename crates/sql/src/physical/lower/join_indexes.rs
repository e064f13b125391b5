//! Compiles the [range indexes](streamkeeper_sql_planner::plan::join_indexes) of joins.

use std::collections::BTreeSet;
use std::sync::Arc;

use streamkeeper_sql_expr::expr::and_all;
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_operators::join::range::{RangeBound, RangeCondition};
use streamkeeper_sql_operators::join::{ChangeHandling, IndexedRanges, Netting};
use streamkeeper_sql_parser::error::SqlError;
use streamkeeper_sql_planner::plan::features::Feature;
use streamkeeper_sql_planner::plan::hash_join::is_hash_join;
use streamkeeper_sql_planner::plan::join_indexes::{
    BoundedValue, ValueBound, residual_conditions, streaming_ranges,
};
use streamkeeper_sql_planner::plan::join_keys::is_nested_loop;
use streamkeeper_sql_planner::plan::ordinal_index::OrdinalIndex;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::Lowering;

/// The conditions that a join tests on pairs of rows, for its warnings.
pub(super) fn condition_text(plan: &Plan) -> Arc<str> {
    and_all(residual_conditions(plan)).to_string().into()
}

impl Lowering<'_> {
    pub(super) fn ordinal_index(&self, plan: &Plan) -> Option<OrdinalIndex> {
        let features = self.config.features;
        if is_hash_join(plan) || features.has(Feature::JoinRangeIndex) {
            OrdinalIndex::of(plan, features)
        } else {
            None
        }
    }

    /// The attributes of a join in `EXPLAIN` that depend on the plan version.
    pub(super) fn join_attributes(&self, plan: &Plan) -> String {
        let mut text = String::new();
        if is_nested_loop(plan, self.config.features) {
            text.push_str(", equiJoinKeys=[none], algorithm=[NestedLoop]");
        }
        if let Some(index) = self.ordinal_index(plan) {
            text += &format!(", index=[{}]", and_all(index.conditions));
        }
        text
    }

    pub(super) fn range_conditions(&self, ranges: &[BoundedValue]) -> Result<Vec<RangeCondition>, SqlError> {
        let mut conditions = Vec::new();
        for range in ranges {
            let mut bounds = Vec::new();
            for ValueBound { limit, is_upper, is_strict } in &range.bounds {
                bounds.push(RangeBound {
                    limit: self.compile(limit)?,
                    is_upper: *is_upper,
                    is_strict: *is_strict,
                });
            }
            conditions.push(RangeCondition {
                value: self.compile_condition(&range.value)?,
                bounds,
                is_complement: range.is_complement,
            });
        }
        Ok(conditions)
    }

    /// The range index of each input of the streaming regular join `plan`.
    pub(super) fn range_indexes(
        &self,
        plan: &Plan,
        handling: &ChangeHandling,
        read_columns: Option<&BTreeSet<usize>>,
    ) -> Result<[IndexedRanges; 2], SqlError> {
        let mut indexes = <[IndexedRanges; 2]>::default();
        let Node::Join { left, kind, .. } = &plan.node else { return Ok(indexes) };
        if !self.config.features.has(Feature::JoinRangeIndex) {
            return Ok(indexes);
        }

        if let Some(ordinal_index) = self.ordinal_index(plan) {
            for (index, ranges) in indexes.iter_mut().zip(&ordinal_index.ranges) {
                index.ranges = self.range_conditions(ranges)?;
            }
            return Ok(indexes);
        }

        let is_left_only = matches!(kind, JoinKind::Semi | JoinKind::Anti);
        let is_dynamic_filter = (*kind == JoinKind::Inner || is_left_only)
            && handling.netting == Some(Netting::All)
            && residual_conditions(plan).len() == 1;

        for (side, ranges) in streaming_ranges(plan).iter().enumerate() {
            let is_on_side = |column: &usize| (*column < left.schema.len()) == (side == 0);
            let reads_only_this_side = if is_left_only {
                side == 0
            } else {
                read_columns.is_some_and(|columns| columns.iter().all(is_on_side))
            };
            indexes[side] = IndexedRanges {
                ranges: self.range_conditions(ranges)?,
                skips_unchanged_matches: is_dynamic_filter && reads_only_this_side,
            };
        }
        Ok(indexes)
    }
}
