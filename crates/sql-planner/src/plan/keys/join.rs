//! Derives the keys of joins.
//!
//! A result row is identified by a key of each side. Columns of one side that the condition equates with a
//! value of the other side are implied, and are omitted from the key. When a table is joined on its whole
//! key, only the other side's key remains.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::JoinKind;

use super::derive::copied_column;
use super::{Key, Keys};
use crate::plan::join::{classify, equalities};
use crate::plan::join_keys::computed_keys;
use crate::plan::{Node, Plan};

pub(super) fn join_keys(plan: &Plan, left: &Keys, right: &Keys) -> Keys {
    let left_column_count = left.representatives.len();
    match &plan.node {
        Node::Join { left: left_plan, right: right_plan, kind, condition, .. } => {
            let [left_partition, right_partition] = partition_columns(plan);
            let left = left.clone().exchanged(&left_partition);
            if matches!(kind, JoinKind::Semi | JoinKind::Anti) {
                return left;
            }

            let mut keys = combine_sides(&left, &right.clone().exchanged(&right_partition), *kind, condition);
            if *kind == JoinKind::Full {
                // Retain only keys with a NOT NULL column: unmatched rows of the two sides would collide if
                // their keys were all NULL.
                let columns: Vec<_> = left_plan.schema.iter().chain(&right_plan.schema).collect();
                let has_value = |key: &Key| key.iter().any(|column| !columns[*column].data_type.nullable);
                keys.unique.retain(has_value);
                keys.upsert.retain(has_value);
            }
            keys
        }
        Node::TemporalJoin { condition, left_time, .. } => {
            // Add the time column to the upsert keys. Rows wait for the watermark, so a change with an
            // earlier time can overtake them; only changes with equal times stay in order.
            let (equal, _) = equalities(condition, left_column_count);
            let ordered_by: Vec<usize> = equal.iter().map(|(left, _)| *left).chain([*left_time]).collect();
            with_one_match(plan, left.clone().exchanged(&ordered_by))
        }
        Node::LookupJoin { condition, stored_by, .. }
            if has_one_match(right, condition, left_column_count) =>
        {
            with_one_match(plan, left.clone().exchanged(stored_by))
        }
        _ => Keys::none(plan.schema.len()),
    }
}

/// The columns of each input that determine the subtask of a row in a [`Node::Join`].
pub fn partition_columns(plan: &Plan) -> [Vec<usize>; 2] {
    if let Some(computed) = computed_keys(plan) {
        return computed.keys.map(|keys| keys.iter().flat_map(ScalarExpr::columns).collect());
    }
    classify(plan).map(|join| [join.left_keys, join.right_keys]).unwrap_or_default()
}

/// Whether each left row matches at most one row of a table with these keys.
pub fn has_one_match(table: &Keys, condition: &[ScalarExpr], left_column_count: usize) -> bool {
    let implied = implied_columns(condition, left_column_count);
    let table_columns: Vec<usize> =
        implied.iter().filter_map(|column| column.checked_sub(left_column_count)).collect();
    table.is_unique_by(&table_columns)
}

fn with_one_match(plan: &Plan, mut left: Keys) -> Keys {
    left.representatives.extend(left.representatives.len()..plan.schema.len());
    left
}

fn combine_sides(left: &Keys, right: &Keys, kind: JoinKind, condition: &[ScalarExpr]) -> Keys {
    let left_column_count = left.representatives.len();
    let mut keys = left.clone();
    keys.representatives.extend(right.representatives.iter().map(|column| column + left_column_count));
    let implied = keys.canonical_key(implied_columns(condition, left_column_count));

    let combine = |left_keys: &[Key], right_keys: &[Key]| {
        let mut combined = Vec::new();
        for right_key in right_keys {
            let right_key: Key = right_key.iter().map(|column| column + left_column_count).collect();
            for left_key in left_keys {
                combined.push(left_key | &right_key);
                // Omit a side's implied columns only if the other side is never padded with NULLs.
                if matches!(kind, JoinKind::Inner | JoinKind::Left) {
                    combined.push(left_key | &(&right_key - &implied));
                }
                if matches!(kind, JoinKind::Inner | JoinKind::Right) {
                    combined.push(&(left_key - &implied) | &right_key);
                }
            }
        }
        combined
    };

    keys.unique = combine(&left.unique, &right.unique);
    keys.upsert = combine(&left.upsert, &right.upsert);

    if kind == JoinKind::Inner {
        for [a, b] in condition.iter().filter_map(equality_operands) {
            if let (Some(a), Some(b)) = (copied_column(a), copied_column(b)) {
                keys.set_equal(a, b);
            }
        }
    }
    keys
}

/// The columns of either side whose value in a matching pair is determined by the other side's row.
fn implied_columns(condition: &[ScalarExpr], left_column_count: usize) -> Vec<usize> {
    let mut implied = Vec::new();
    for [a, b] in condition.iter().filter_map(equality_operands) {
        for (copy, value) in [(a, b), (b, a)] {
            if let Some(column) = copied_column(copy)
                && value.is_deterministic()
                && value
                    .columns()
                    .iter()
                    .all(|read| (*read < left_column_count) != (column < left_column_count))
            {
                implied.push(column);
            }
        }
    }
    implied
}

/// The operands of an equality, if their types match. With different types, several values of one operand
/// could equal the same value of the other.
fn equality_operands(condition: &ScalarExpr) -> Option<[&ScalarExpr; 2]> {
    let ScalarExpr::Call { function: "=" | "IS NOT DISTINCT FROM", args, .. } = condition else {
        return None;
    };
    let [a, b] = args.as_slice() else { return None };
    (a.data_type().to_arrow() == b.data_type().to_arrow()).then_some([a, b])
}
