//! Finds the joins whose time can grow with the square of their input, and names the condition that causes it.
//!
//! A join with keys is quadratic only if many rows of both inputs share a key. Without statistics that is unknown,
//! so only `EXPLAIN PLAN_ADVICE` mentions the join, and its operator warns if it happens.

use streamkeeper_sql_expr::expr::error_values::split_checked;
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all};
use streamkeeper_sql_expr::spec::JoinKind;

use super::MAX_FEW_ROWS_PER_KEY;
use super::estimates::{Estimator, is_unique};
use crate::plan::changelog::is_changelog;
use crate::plan::exists_extremes::compares_with_extreme;
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::hash_join::hash_join_strategy;
use crate::plan::join::{is_append_join, is_assertion};
use crate::plan::join_indexes::{Inequality, streaming_ranges};
use crate::plan::join_keys::{
    JoinKeys, all_keys, has_few_rows, is_key, nested_loop_advice, side_of, split_equality,
};
use crate::plan::ordinal_index::{BareComparison, OrdinalIndex};
use crate::plan::subquery_summaries::compares_with_summary;
use crate::plan::{Node, Plan};

/// Fewer estimated pairs than this are not worth a warning.
const MIN_PAIRS: f64 = 20_000.0;

/// A note on a join that is or may be quadratic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinAdvice {
    pub text: String,
    /// Whether the plan or the statistics show that the join is quadratic.
    pub is_warning: bool,
}

/// The advice for a node of a final plan. Without an `estimator`, no statistics are read.
pub(super) fn advice(
    plan: &Plan,
    features: PlanFeatures,
    estimator: Option<&mut Estimator<'_>>,
) -> Option<JoinAdvice> {
    let Node::Join { left, right, kind, condition, .. } = &plan.node else { return None };
    if let Some(text) = nested_loop_advice(plan, features) {
        return Some(JoinAdvice { text, is_warning: true });
    }
    if is_assertion(*kind, condition) || compares_with_extreme(plan) || compares_with_summary(plan) {
        return None;
    }

    let JoinKeys { keys, residual } = pairwise_conditions(plan, features)?;
    let inputs: [&Plan; 2] = [left, right];
    if inputs.iter().zip(&keys).any(|(input, keys)| has_few_rows(input) || is_unique(input, keys)) {
        return None;
    }
    let is_warning = match estimator.and_then(|estimator| has_many_pairs(inputs, &keys, estimator)) {
        Some(true) => true,
        None if !residual.is_empty() => keys[0].is_empty() || is_append_join(plan),
        Some(false) | None => return None,
    };

    let names = Vec::from_iter(keys[0].iter().map(ToString::to_string)).join(", ");
    let pairs = if names.is_empty() {
        "pairs of rows".to_owned()
    } else {
        format!("pairs of rows with the same {names}")
    };
    let cause = if residual.is_empty() {
        format!("the join on {} is many-to-many: it emits all {pairs}", and_all(condition.clone()))
    } else {
        format!("a join has to test {} on up to all {pairs}", and_all(residual.clone()))
    };
    let remedy = if is_append_join(plan) {
        "compute the operands in subqueries, so that they become keys"
    } else if residual.iter().any(|condition| BareComparison::of(condition).accepts_null) {
        "if the operands of NOT IN are often NULL, use NOT EXISTS"
    } else {
        "add an equality that fewer rows share, or aggregate an input first"
    };
    Some(JoinAdvice { text: format!("{cause}, which takes quadratic time; {remedy}"), is_warning })
}

/// The keys of a join, including the indexed equalities, and the conditions that it tests on the pairs of a key.
/// Returns `None` if it visits only a few of these pairs.
fn pairwise_conditions(plan: &Plan, features: PlanFeatures) -> Option<JoinKeys> {
    let Node::Join { left, right, kind, .. } = &plan.node else { return None };
    let width = left.schema.len();
    let JoinKeys { mut keys, mut residual } = all_keys(plan)?;
    residual.retain(|condition| !is_key(condition, width) && !only_raises_errors(condition));

    let is_equality = |condition: &ScalarExpr| {
        split_equality(BareComparison::of(condition).comparison).is_some()
            && side_of(condition, width).is_none()
    };
    if is_append_join(plan) {
        residual.retain(is_equality);
        return (!residual.is_empty()).then_some(JoinKeys { keys, residual });
    }

    let stops_early =
        matches!(kind, JoinKind::Semi | JoinKind::Anti) && (residual.is_empty() || !is_changelog(right));
    let index = OrdinalIndex::of(plan, features);
    let indexed = match &index {
        Some(index) => index.conditions.clone(),
        None => plainly_indexed(plan, width, &residual, features),
    };

    // A row with a NULL in NOT IN meets all rows, which is cheap only if the first of them matches.
    let has_wildcards = residual.iter().any(|condition| BareComparison::of(condition).accepts_null);
    if has_wildcards && !(stops_early && residual.len() == 1) {
        return Some(JoinKeys { keys, residual });
    }

    let inequalities = indexed
        .iter()
        .filter_map(|condition| Inequality::of(BareComparison::of(condition).comparison, width));
    let smaller_sides = Vec::from_iter(inequalities.map(|inequality| inequality.smaller_side));
    let is_band = smaller_sides.contains(&0) && smaller_sides.contains(&1);
    if is_band || (stops_early && residual.iter().all(|condition| indexed.contains(condition))) {
        return None;
    }

    if let Some(index) = index {
        keys.iter_mut().zip(index.keys).for_each(|(keys, indexed)| keys.extend(indexed));
        residual.retain(|condition| !(is_equality(condition) && indexed.contains(condition)));
    }
    Some(JoinKeys { keys, residual })
}

fn only_raises_errors(condition: &ScalarExpr) -> bool {
    split_checked(condition).is_some_and(|(_, value)| value.is_constant())
}

/// The conditions that a join without an [`OrdinalIndex`] indexes.
fn plainly_indexed(
    plan: &Plan,
    left_width: usize,
    residual: &[ScalarExpr],
    features: PlanFeatures,
) -> Vec<ScalarExpr> {
    let ranges = match hash_join_strategy(plan) {
        Some(hash) if hash.not_in.is_some() => return residual.to_vec(),
        Some(hash) => hash.ranges,
        None if features.has(Feature::JoinRangeIndex) => {
            let [_, right] = streaming_ranges(plan);
            right
        }
        None => Vec::new(),
    };
    let bound_count = ranges.iter().map(|range| range.bounds.len()).sum();
    let inequalities = residual.iter().filter(|condition| Inequality::of(condition, left_width).is_some());
    inequalities.take(bound_count).cloned().collect()
}

/// Whether many rows of both inputs share their keys. `None` if that is unknown.
fn has_many_pairs(
    inputs: [&Plan; 2],
    keys: &[Vec<ScalarExpr>; 2],
    estimator: &mut Estimator<'_>,
) -> Option<bool> {
    let rows = [estimator.cautious_rows(inputs[0])?, estimator.cautious_rows(inputs[1])?];
    if rows[0] * rows[1] < MIN_PAIRS {
        return Some(false);
    }

    // The smaller input is more likely to be unique, which saves a sample of the other.
    let [smaller, larger] = if rows[0] < rows[1] { [0, 1] } else { [1, 0] };
    let matches = estimator.rows_per_key(inputs[smaller], &keys[smaller])?;
    if matches <= MAX_FEW_ROWS_PER_KEY || matches * rows[larger] < MIN_PAIRS {
        return Some(false);
    }
    Some(estimator.rows_per_key(inputs[larger], &keys[larger])? > MAX_FEW_ROWS_PER_KEY)
}
