//! Decides where the predicates of a join, and those of the filters above it, are evaluated.

use crate::expr::ScalarExpr;
use crate::optimizer::calc::{is_movable, partition_pushable};
use crate::optimizer::{disjunctions, outer_joins};
use crate::plan::Plan;
use crate::plan::features::{Feature, PlanFeatures};
use crate::plan::join::compares_times;
use crate::plan::spec::JoinKind;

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
    /// Moves each predicate as it is written. The left input has `width` columns.
    pub(super) fn new(kind: JoinKind, on: Vec<ScalarExpr>, filter: Vec<ScalarExpr>, width: usize) -> Self {
        let mut predicates = Self { kind, on, pushed: Default::default(), remaining: filter };
        // Filters above an inner join are merged into its condition. A nondeterministic filter is evaluated
        // where it was written.
        if kind == JoinKind::Inner {
            predicates.on.extend(predicates.remaining.extract_if(.., |filter| filter.is_deterministic()));
        }

        for side in 0..2 {
            if drops_unmatched_rows(kind)[side] {
                predicates.on = push(predicates.on, side, width, &mut predicates.pushed);
            }
        }
        match kind {
            JoinKind::Left => {
                predicates.remaining = push(predicates.remaining, 0, width, &mut predicates.pushed)
            }
            JoinKind::Right => {
                predicates.remaining = push(predicates.remaining, 1, width, &mut predicates.pushed)
            }
            _ => {}
        }
        predicates
    }

    /// As [`Self::new`], with the rules that rewrite and derive predicates.
    pub(super) fn with_rules(
        features: PlanFeatures,
        inputs: [&Plan; 2],
        kind: JoinKind,
        mut on: Vec<ScalarExpr>,
        mut filter: Vec<ScalarExpr>,
    ) -> Self {
        let width = inputs[0].schema.len();
        if features.has(Feature::Disjunctions) {
            on = on.into_iter().flat_map(disjunctions::factor).collect();
            filter = filter.into_iter().flat_map(disjunctions::factor).collect();
        }

        let mut predicates = Self::new(kind, on, filter, width);
        if features.has(Feature::OuterJoinSimplification) {
            predicates = predicates.with_simplest_kind(inputs);
            predicates.push_null_checks(inputs);
        }
        if features.has(Feature::Disjunctions) {
            predicates.push_implied(width);
        }
        if features.has(Feature::JoinReordering) && matches!(kind, JoinKind::Semi | JoinKind::Anti) {
            predicates.pushed[0].extend(predicates.remaining.extract_if(.., |filter| is_movable(filter)));
        }
        predicates
    }

    /// Stops padding the rows that the filters above the join would discard.
    fn with_simplest_kind(mut self, inputs: [&Plan; 2]) -> Self {
        let width = inputs[0].schema.len();
        let kind = outer_joins::simplest_kind(self.kind, &self.remaining, width);
        let mut all = self.on.iter().chain(&self.remaining);
        // Another kind lets the predicates of the condition move, and could make this an interval join.
        if kind == self.kind || !self.on.iter().all(is_movable) || all.any(|c| compares_times(c, inputs)) {
            return self;
        }

        let movable = self.remaining.extract_if(.., |filter| is_movable(filter)).collect();
        let mut simplified = Self::new(kind, self.on, movable, width);
        simplified.remaining.extend(self.remaining);
        for (pushed, earlier) in simplified.pushed.iter_mut().zip(self.pushed) {
            pushed.extend(earlier);
        }
        simplified
    }

    /// Tells the outer joins below which of their padded rows the condition discards.
    fn push_null_checks(&mut self, inputs: [&Plan; 2]) {
        let offsets = [0, inputs[0].schema.len()];
        for side in (0..2).filter(|side| drops_unmatched_rows(self.kind)[*side]) {
            self.pushed[side].extend(outer_joins::null_checks(&self.on, inputs[side], offsets[side]));
        }
    }

    /// Pushes what the predicates on both inputs imply for each.
    fn push_implied(&mut self, width: usize) {
        for side in 0..2 {
            let mut sources: Vec<&ScalarExpr> = Vec::new();
            if drops_unmatched_rows(self.kind)[side] {
                sources.extend(&self.on);
            }
            if self.kind == [JoinKind::Left, JoinKind::Right][side] {
                sources.extend(&self.remaining);
            }

            let is_of_side = |column: usize| (column >= width) == (side == 1);
            let implied = sources.iter().filter_map(|source| disjunctions::implied(source, &is_of_side));
            push(implied.collect(), side, width, &mut self.pushed);
        }
    }
}

/// For the left and the right input: whether its rows without a match have no effect on the result.
pub(in crate::optimizer) fn drops_unmatched_rows(kind: JoinKind) -> [bool; 2] {
    match kind {
        JoinKind::Inner | JoinKind::Semi => [true, true],
        JoinKind::Left | JoinKind::Anti => [false, true],
        JoinKind::Right => [true, false],
        JoinKind::Full => [false, false],
    }
}

/// Moves the conditions that read only the input `side` into `pushed`, and returns the others.
fn push(
    conditions: Vec<ScalarExpr>,
    side: usize,
    width: usize,
    pushed: &mut [Vec<ScalarExpr>; 2],
) -> Vec<ScalarExpr> {
    let (of_side, others) = partition_pushable(conditions, |column| (column >= width) == (side == 1));
    if side == 0 {
        pushed[0].extend(of_side);
    } else {
        pushed[1].extend(of_side.iter().map(|condition| condition.remap_columns(&|column| column - width)));
    }
    others
}
