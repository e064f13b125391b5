//! Column pruning (projection pushdown). Each node [declares](crate::plan::columns) the columns that it
//! needs.
//!
//! Invariant: `prune(plan, needed)` returns exactly the columns `needed` of `plan`; `needed` is in ascending
//! order.

use super::{calc_over, merged};
use crate::plan::columns::ColumnUse;
use crate::plan::{Plan, Schema, column};

pub(super) fn prune(mut plan: Plan, needed: &[usize]) -> Plan {
    let schema: Schema = needed.iter().map(|at| plan.schema[*at].clone()).collect();
    let made = plan.make_only(needed);
    let origins = plan.origins();
    let widths: Vec<usize> = plan.node.operands().iter().map(|operand| operand.schema.len()).collect();
    let starts: Vec<usize> = (0..widths.len()).map(|operand| widths[..operand].iter().sum()).collect();

    let passed = made.iter().zip(&origins).filter(|(old, _)| needed.binary_search(old).is_ok());
    let mut read: Vec<usize> = passed.flat_map(|(_, origins)| origins).copied().collect();
    for place in plan.node.reads() {
        match place {
            ColumnUse::Column(operand, column) => read.push(starts[operand] + *column),
            ColumnUse::Expression(expr) => read.extend(expr.columns()),
            ColumnUse::All => read.extend(0..widths.iter().sum()),
        }
    }
    let kept = kept(read, &starts, &widths);
    let before = |old: usize| kept.partition_point(|kept| *kept < old);
    for place in plan.node.reads() {
        match place {
            ColumnUse::Column(operand, column) => {
                *column = before(starts[operand] + *column) - before(starts[operand]);
            }
            ColumnUse::Expression(expr) => *expr = expr.remap_columns(&before),
            ColumnUse::All => {}
        }
    }
    for ((operand, start), width) in plan.node.operands_mut().into_iter().zip(&starts).zip(&widths) {
        let own: Vec<usize> =
            kept[before(*start)..before(start + width)].iter().map(|at| at - start).collect();
        operand.replace(|operand| prune(operand, &own));
    }

    let is_given = |origins: &Vec<usize>| origins.iter().all(|origin| kept.binary_search(origin).is_ok());
    let columns = made.into_iter().zip(std::mem::take(&mut plan.schema)).zip(&origins);
    let given: Vec<usize>;
    (given, plan.schema) = columns.filter(|(_, origins)| is_given(origins)).map(|(column, _)| column).unzip();
    if given == needed {
        return merged(Plan { node: plan.node, schema });
    }
    let projection = needed.iter().map(|old| column(&plan.schema, given.partition_point(|at| at < old)));
    let projection = projection.collect();
    calc_over(plan, None, projection, schema)
}

/// What is `read`, each once, ascending. Batches without columns would lose their rows: one column of each operand stays.
fn kept(mut read: Vec<usize>, starts: &[usize], widths: &[usize]) -> Vec<usize> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relation_keeps_one_column_when_none_is_read() {
        assert_eq!(kept(vec![], &[0], &[3]), [0]);
        assert_eq!(kept(vec![2, 1, 2], &[0], &[3]), [1, 2]);
        assert_eq!(kept(vec![4], &[0, 3, 5, 5], &[3, 2, 0, 2]), [0, 4, 5]);
    }
}
