//! Column pruning (projection pushdown). Each node [declares](crate::plan::columns) the columns that it
//! needs.
//!
//! Invariant: a pruned plan has exactly the columns that its consumer needs, in their original order.

use std::collections::BTreeSet;

use super::calc::{calc_over, simplify_calc};
use super::sharing::{TopDownRule, Walk};
use crate::plan::columns::ColumnUse;
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::volatile::is_shared_volatile;
use crate::plan::{Plan, Schema, column};

pub(super) struct ColumnPruning {
    pub(super) features: PlanFeatures,
}

impl TopDownRule for ColumnPruning {
    /// The positions of the needed columns, ascending.
    type Demand = Vec<usize>;

    fn unrestricted(plan: &Plan) -> Self::Demand {
        (0..plan.schema.len()).collect()
    }

    fn rewrite(&self, plan: Plan, needed: Self::Demand, walk: &mut Walk<'_, Self>) -> Plan {
        let input = plan.extended_input().filter(|input| needed.iter().all(|at| *at < input.schema.len()));
        let Some(input) = input.filter(|_| self.features.has(Feature::UnusedOperators)) else {
            return prune(plan, &needed, walk);
        };

        // The consumer reads none of the columns that the node appends, so the node is removed.
        let schema = needed.iter().map(|at| plan.schema[*at].clone()).collect();
        let input = walk.adapt(input.clone(), needed);
        let projection = (0..input.schema.len()).map(|at| column(&input.schema, at)).collect();
        calc_over(input, None, projection, schema)
    }

    fn can_share(_plan: &Plan, _needed: &Self::Demand) -> bool {
        true
    }

    fn must_merge(plan: &Plan) -> bool {
        is_shared_volatile(plan)
    }

    fn merge(_plan: &Plan, demands: &[&Self::Demand]) -> Option<Self::Demand> {
        let needed: BTreeSet<usize> = demands.iter().copied().flatten().copied().collect();
        Some(needed.into_iter().collect())
    }

    fn narrow(plan: Plan, applied: &Self::Demand, needed: Self::Demand, schema: Schema) -> Plan {
        let select =
            |positions: &[usize]| -> Schema { positions.iter().map(|at| schema[*at].clone()).collect() };
        let plan = Plan { node: plan.node, schema: select(applied) };
        let projection =
            needed.iter().map(|old| column(&plan.schema, applied.partition_point(|at| at < old)));
        let projection = projection.collect();
        calc_over(plan, None, projection, select(&needed))
    }
}

/// Rewrites `plan` to emit only the `needed` columns, and prunes its operands to the columns that it reads.
fn prune(mut plan: Plan, needed: &[usize], walk: &mut Walk<'_, ColumnPruning>) -> Plan {
    let schema: Schema = needed.iter().map(|at| plan.schema[*at].clone()).collect();
    let serves_all_consumers = ColumnPruning::must_merge(&plan);
    let produced = plan.prune_outputs(needed);
    let origins = plan.origins();
    let widths: Vec<usize> = plan.node.operands().iter().map(|operand| operand.schema.len()).collect();
    let starts =
        Vec::from_iter(widths.iter().scan(0, |end, width| Some(std::mem::replace(end, *end + width))));

    let passed = produced.iter().zip(&origins).filter(|(old, _)| needed.binary_search(old).is_ok());
    let mut read: Vec<usize> = passed.flat_map(|(_, origins)| origins).copied().collect();
    for column_use in plan.node.column_uses() {
        match column_use {
            ColumnUse::Column(operand, column) => read.push(starts[operand] + *column),
            ColumnUse::Expression(expr) => read.extend(expr.columns()),
            ColumnUse::All if serves_all_consumers => {}
            ColumnUse::All => read.extend(0..widths.iter().sum()),
        }
    }

    let retained = retained_columns(read, &starts, &widths);
    let new_position = |old: usize| retained.partition_point(|retained| *retained < old);
    for column_use in plan.node.column_uses() {
        match column_use {
            ColumnUse::Column(operand, column) => {
                *column = new_position(starts[operand] + *column) - new_position(starts[operand]);
            }
            ColumnUse::Expression(expr) => *expr = expr.remap_columns(&new_position),
            ColumnUse::All => {}
        }
    }

    for ((operand, start), width) in plan.node.operands_mut().into_iter().zip(&starts).zip(&widths) {
        let operand_columns: Vec<usize> =
            retained[new_position(*start)..new_position(start + width)].iter().map(|at| at - start).collect();
        operand.replace(|operand| walk.adapt(operand, operand_columns));
    }

    let is_emitted =
        |origins: &Vec<usize>| origins.iter().all(|origin| retained.binary_search(origin).is_ok());
    let columns = produced.into_iter().zip(std::mem::take(&mut plan.schema)).zip(&origins);
    let emitted: Vec<usize>;
    (emitted, plan.schema) =
        columns.filter(|(_, origins)| is_emitted(origins)).map(|(column, _)| column).unzip();
    if emitted == needed {
        return simplify_calc(Plan { node: plan.node, schema });
    }
    let projection = needed.iter().map(|old| column(&plan.schema, emitted.partition_point(|at| at < old)));
    let projection = projection.collect();
    calc_over(plan, None, projection, schema)
}

/// Sorts and deduplicates the columns in `read`. Each operand retains at least one column, because a batch
/// without columns would lose its rows.
pub fn retained_columns(mut read: Vec<usize>, starts: &[usize], widths: &[usize]) -> Vec<usize> {
    read.sort_unstable();
    read.dedup();
    for (start, width) in starts.iter().zip(widths).filter(|(_, width)| **width > 0) {
        let first = read.partition_point(|at| at < start);
        if read.get(first).is_none_or(|at| *at >= start + width) {
            read.insert(first, *start);
        }
    }
    read
}
