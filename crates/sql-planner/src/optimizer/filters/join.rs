//! Decides where the predicates of a join, and those of the filters above it, are evaluated.

use streamkeeper_sql_expr::expr::error_values::{is_error, split_checked};
use streamkeeper_sql_expr::expr::{ScalarExpr, or_all};
use streamkeeper_sql_expr::spec::JoinKind;

use super::equalities::{implied_equalities, mark_operands};
use crate::optimizer::calc::{is_movable, is_placement_sensitive, partition_pushable};
use crate::optimizer::{contains_join, disjunctions, outer_joins};
use crate::plan::Plan;
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::join::{compares_times, drops_unmatched_rows, is_assertion};
use crate::plan::join_keys::split_equality;

/// A join's predicates, partitioned by where they are evaluated.
pub(super) struct JoinPredicates {
    pub(super) kind: JoinKind,
    /// The predicates that remain in the join condition.
    pub(super) on: Vec<ScalarExpr>,
    /// The predicates pushed into the left and the right input, each over that input's columns.
    pub(super) pushed: [Vec<ScalarExpr>; 2],
    /// The predicates that are evaluated on the join's result.
    pub(super) remaining: Vec<ScalarExpr>,
}

impl JoinPredicates {
    /// Pushes the predicates down without rewriting them. The left input has `left_column_count` columns.
    pub(super) fn new(
        kind: JoinKind,
        on: Vec<ScalarExpr>,
        filter: Vec<ScalarExpr>,
        left_column_count: usize,
    ) -> Self {
        let mut predicates = Self { kind, on, pushed: Default::default(), remaining: filter };
        // Merge the deterministic filters above an inner join into its condition. A nondeterministic filter
        // is evaluated where it was written.
        if kind == JoinKind::Inner {
            predicates.on.extend(predicates.remaining.extract_if(.., |filter| filter.is_deterministic()));
        }

        for side in 0..2 {
            if drops_unmatched_rows(kind)[side] {
                predicates.on = push_to_input(predicates.on, side, left_column_count, &mut predicates.pushed);
            }
        }
        match kind {
            JoinKind::Left => {
                predicates.remaining =
                    push_to_input(predicates.remaining, 0, left_column_count, &mut predicates.pushed)
            }
            JoinKind::Right => {
                predicates.remaining =
                    push_to_input(predicates.remaining, 1, left_column_count, &mut predicates.pushed)
            }
            _ => {}
        }
        predicates
    }

    /// Like [`Self::new`], but also applies the rules that rewrite and derive predicates.
    pub(super) fn with_rules(
        features: PlanFeatures,
        inputs: [&Plan; 2],
        kind: JoinKind,
        mut on: Vec<ScalarExpr>,
        mut filter: Vec<ScalarExpr>,
    ) -> Self {
        if features.has(Feature::ExpressionKeys) {
            // A mark would hide the bounds of an interval join.
            let is_time_bound = |condition: &ScalarExpr| {
                compares_times(condition, inputs) && split_equality(condition).is_none()
            };
            on.iter_mut()
                .chain(&mut filter)
                .filter(|condition| !is_time_bound(condition))
                .for_each(mark_operands);
        }

        // An assertion must see only the left rows that the query uses, and must not fail without one.
        if is_assertion(kind, &on) {
            let (pushed, remaining) = filter.into_iter().partition(ScalarExpr::is_deterministic);
            return Self { kind, on, pushed: [pushed, Vec::new()], remaining };
        }

        let left_column_count = inputs[0].schema.len();
        if features.has(Feature::Disjunctions) {
            on = on.into_iter().flat_map(disjunctions::factor_common_conjuncts).collect();
            filter = filter.into_iter().flat_map(disjunctions::factor_common_conjuncts).collect();
        }

        let mut predicates = Self::new(kind, on, filter, left_column_count);
        if features.has(Feature::OuterJoinSimplification) {
            predicates = predicates.with_simplest_kind(features, inputs);
            predicates.push_null_checks(features, inputs);
        }
        if features.has(Feature::Disjunctions) {
            predicates.push_implied(left_column_count);
        }
        if features.has(Feature::ImpliedKeys) {
            predicates.push_implied_equalities(inputs);
        }
        if features.has(Feature::JoinReordering) && matches!(kind, JoinKind::Semi | JoinKind::Anti) {
            predicates.pushed[0].extend(predicates.remaining.extract_if(.., |filter| is_movable(filter)));
        }
        if predicates.kind == JoinKind::Left
            && features.has(Feature::JoinReordering)
            && contains_join(inputs[0])
        {
            let weakened: Vec<_> = predicates.remaining.iter().filter_map(without_checks).collect();
            predicates.remaining.extend(weakened);
        }
        predicates
    }

    /// Simplifies an outer join, for example to an inner join, if the filters above it discard its
    /// NULL-padded rows.
    fn with_simplest_kind(mut self, features: PlanFeatures, inputs: [&Plan; 2]) -> Self {
        let left_column_count = inputs[0].schema.len();
        let kind = outer_joins::simplest_kind(features, self.kind, &self.remaining, left_column_count);
        let mut predicates = self.on.iter().chain(&self.remaining);
        // Keep the join kind unless all ON predicates are movable, because a new kind lets them move. Also
        // keep it if a predicate compares time attributes, because the join could become an interval join.
        if kind == self.kind
            || !self.on.iter().all(is_movable)
            || predicates.any(|c| compares_times(c, inputs))
        {
            return self;
        }

        let movable = self.remaining.extract_if(.., |filter| is_movable(filter)).collect();
        let mut simplified = Self::new(kind, self.on, movable, left_column_count);
        if kind == JoinKind::Inner && features.has(Feature::ExpressionKeys) {
            // As the last conditions of the join, the filters see the same rows, and can be indexed.
            let movable_count =
                self.remaining.iter().take_while(|filter| !is_placement_sensitive(filter)).count();
            simplified.on.extend(self.remaining.drain(..movable_count));
        }
        simplified.remaining.extend(self.remaining);
        for (pushed, earlier) in simplified.pushed.iter_mut().zip(self.pushed) {
            pushed.extend(earlier);
        }
        simplified
    }

    /// Pushes down the `IS NOT NULL` checks that the join condition implies, so that the outer joins below
    /// can be simplified.
    fn push_null_checks(&mut self, features: PlanFeatures, inputs: [&Plan; 2]) {
        let offsets = [0, inputs[0].schema.len()];
        for side in (0..2).filter(|side| drops_unmatched_rows(self.kind)[*side]) {
            self.pushed[side].extend(outer_joins::null_checks(
                features,
                &self.on,
                inputs[side],
                offsets[side],
            ));
        }
    }

    /// Pushes down the equalities that can be keys of the joins in an input.
    fn push_implied_equalities(&mut self, inputs: [&Plan; 2]) {
        let left_column_count = inputs[0].schema.len();
        for side in
            (0..2).filter(|side| drops_unmatched_rows(self.kind)[*side] && contains_join(inputs[*side]))
        {
            let mut implied = implied_equalities(&self.on, side, left_column_count);
            implied.retain(|equality| !compares_times(equality, inputs));
            push_to_input(implied, side, left_column_count, &mut self.pushed);
        }
    }

    /// Derives single-input conditions from the predicates that read both inputs, and pushes them down.
    fn push_implied(&mut self, left_column_count: usize) {
        for side in 0..2 {
            let mut sources: Vec<&ScalarExpr> = Vec::new();
            if drops_unmatched_rows(self.kind)[side] {
                sources.extend(&self.on);
            }
            if self.kind == [JoinKind::Left, JoinKind::Right][side] {
                sources.extend(&self.remaining);
            }

            let is_on_side = |column: usize| (column >= left_column_count) == (side == 1);
            let implied =
                sources.iter().filter_map(|source| disjunctions::implied_condition(source, &is_on_side));
            push_to_input(implied.collect(), side, left_column_count, &mut self.pushed);
        }
    }
}

/// Weakens a condition that checks the value of a subquery to one that passes the failed rows. The check must
/// follow all joins, but the weaker condition can precede them.
fn without_checks(condition: &ScalarExpr) -> Option<ScalarExpr> {
    let mut alternatives = Vec::new();
    let mut pending = vec![condition];
    while let Some(expr) = pending.pop() {
        alternatives.extend(split_checked(expr).map(|(error, _)| is_error(error.clone())));
        pending.extend(expr.children());
    }
    if alternatives.is_empty() {
        return None;
    }

    alternatives.push(condition.rewrite(&|expr| match split_checked(&expr) {
        Some((_, value)) => value.clone(),
        None => expr,
    }));
    Some(or_all(alternatives)).filter(is_movable)
}

/// Moves the conditions that read only the input `side` into `pushed`, and returns the others.
fn push_to_input(
    conditions: Vec<ScalarExpr>,
    side: usize,
    left_column_count: usize,
    pushed: &mut [Vec<ScalarExpr>; 2],
) -> Vec<ScalarExpr> {
    let (pushable, others) =
        partition_pushable(conditions, |column| (column >= left_column_count) == (side == 1));
    if side == 0 {
        pushed[0].extend(pushable);
    } else {
        pushed[1].extend(
            pushable.iter().map(|condition| condition.remap_columns(&|column| column - left_column_count)),
        );
    }
    others
}
