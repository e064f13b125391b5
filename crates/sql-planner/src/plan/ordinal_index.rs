//! Indexes the join conditions that can be neither keys nor [plain ranges](super::join_indexes): comparisons that
//! can fail, NOT IN beside other conditions, and `<>`.
//!
//! A row on which `CAST(s AS INT) = id` fails has no key. It must meet all rows that the other conditions accept,
//! and raise its error only then. So each row gets an interval of [ordinals](streamkeeper_sql_expr::expr::ordinals), and the join's
//! range index finds the pairs whose intervals overlap:
//!
//! | row                               | low end               | high end             |
//! |-----------------------------------|-----------------------|----------------------|
//! | regular                           | (hash, smaller value) | (hash, larger value) |
//! | has failed, or is NULL in NOT IN  | below all others      | above all others     |
//! | has another NULL, or is guarded   | +∞                    | −∞                   |
//!
//! The hash covers the operands of all equalities. The values are those of one inequality in each direction.
//!
//! Invariant: the index finds every pair that the condition accepts, or on which an indexed equality fails. The
//! join still evaluates its whole condition, and its state is the same without the index.

use streamkeeper_sql_expr::expr::error_values::{
    calls_udf, captured_operand, is_error, is_null, or_else, split_checked, unconditional_error,
};
use streamkeeper_sql_expr::expr::infallible::never_fails;
use streamkeeper_sql_expr::expr::ordinals::{
    INFINITY, has_distinct_ordinals, is_hashable, literal_ordinal, ordinal,
};
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, call, literal_int, or_all};
use streamkeeper_sql_expr::spec::{JoinKind, JoinSide};

use super::changelog::is_changelog;
use super::features::{Feature, PlanFeatures};
use super::hash_join::hash_join_strategy;
use super::join::{JoinStrategy, classify};
use super::join_indexes::{BoundedValue, IndexedInput, Inequality, ValueBound, residual_conditions};
use super::join_keys::{is_key, key_pair, side_of, split_equality};
use super::{Node, Plan};

/// The index of one join.
pub struct OrdinalIndex {
    /// The indexed conditions, as the join has them.
    pub conditions: Vec<ScalarExpr>,
    /// The ranges by which the left and the right input are indexed.
    pub ranges: [Vec<BoundedValue>; 2],
    /// Conditions that reject the pairs which the index skips, if the join's condition can fail on such a pair.
    /// A join that continues after an error must test them first: it indexes only large keys, and a retraction
    /// must raise the same errors as its insertion.
    pub prefilter: Vec<ScalarExpr>,
    /// The operands of the equalities in each input, over that input's columns.
    pub(crate) keys: [Vec<ScalarExpr>; 2],
}

impl OrdinalIndex {
    /// The index of a regular join, if it applies more conditions than a plain index would.
    pub fn of(plan: &Plan, features: PlanFeatures) -> Option<Self> {
        let Node::Join { left, right, kind, .. } = &plan.node else { return None };
        if !features.has(Feature::ExpressionKeys) || classify(plan)?.strategy != JoinStrategy::Regular {
            return None;
        }

        let residual = residual_conditions(plan);
        let hash = hash_join_strategy(plan);
        if residual.len() == 1 && hash.as_ref().is_some_and(|hash| hash.not_in.is_some()) {
            return None;
        }

        let mut intervals = Intervals { left_width: left.schema.len(), ..Intervals::default() };
        residual.iter().for_each(|condition| intervals.add(condition));

        if intervals.conditions.is_empty() {
            // Most rows differ from a value, so only a join that stops at the first match gains from the index.
            let stops_early = matches!(kind, JoinKind::Semi | JoinKind::Anti) && !is_changelog(right);
            if !stops_early || intervals.has_other_errors {
                return None;
            }
            return residual.iter().find_map(|condition| Self::of_complement(condition, left.schema.len()));
        }

        let blocking = if hash.is_some() { &intervals.conditions } else { &residual };
        let has_plain_index =
            intervals.operands[0].keys.is_empty() && !blocking.iter().any(ScalarExpr::can_fail);
        if has_plain_index { None } else { intervals.into_index() }
    }

    fn of_complement(condition: &ScalarExpr, left_width: usize) -> Option<Self> {
        let [left, right] =
            IndexedInput { left_width, side: JoinSide::Left }.exact_operands("<>", condition)?;
        let complement = |value: &ScalarExpr, limit: &ScalarExpr| {
            let bounds =
                [false, true].map(|is_upper| ValueBound { limit: limit.clone(), is_upper, is_strict: false });
            vec![BoundedValue { value: value.clone(), bounds: bounds.into(), is_complement: true }]
        };
        Some(Self {
            conditions: vec![condition.clone()],
            ranges: [complement(&left, &right), complement(&right, &left)],
            prefilter: Vec::new(),
            keys: Default::default(),
        })
    }
}

/// A comparison, without the calls around it that handle its errors and its unknown result.
pub(crate) struct BareComparison<'e> {
    pub(crate) comparison: &'e ScalarExpr,
    pub(crate) accepts_null: bool,
    /// An error value that is raised whatever the result is.
    error: Option<&'e ScalarExpr>,
}

impl<'e> BareComparison<'e> {
    pub(crate) fn of(condition: &'e ScalarExpr) -> Self {
        let mut comparison = captured_operand(condition).unwrap_or(condition);
        let mut accepts_null = false;
        if let ScalarExpr::Call { function: function @ ("IS NOT FALSE" | "IS TRUE"), args, .. } = comparison {
            comparison = &args[0];
            accepts_null = *function == "IS NOT FALSE";
        }

        match split_checked(comparison) {
            Some((error, comparison)) => {
                Self { comparison, accepts_null, error: Some(unconditional_error(error)) }
            }
            None => Self { comparison, accepts_null, error: None },
        }
    }
}

/// The expressions of one input that determine its intervals, over the joined row.
#[derive(Default)]
struct Operands {
    keys: Vec<ScalarExpr>,
    /// If one of these conditions is true, the row must meet all rows.
    wildcards: Vec<ScalarExpr>,
    /// If one of these conditions is false, the row meets no row, and its keys are not evaluated.
    guards: Vec<ScalarExpr>,
}

#[derive(Clone, Copy)]
enum End {
    Low,
    High,
}

impl Operands {
    fn interval_end(&self, end: End, value: ScalarExpr) -> Option<ScalarExpr> {
        let (empty, unbounded) = match end {
            End::Low => (INFINITY, -INFINITY - 1),
            End::High => (-INFINITY, INFINITY + 1),
        };

        let mut cases = Vec::new();
        if !self.guards.is_empty() {
            cases.extend([call("NOT", vec![and_all(self.guards.clone())]).ok()?, literal_ordinal(empty)]);
        }
        if !self.wildcards.is_empty() {
            cases.extend([or_all(self.wildcards.clone()), literal_ordinal(unbounded)]);
        }

        let mut result = ordinal(&self.keys, value, empty);
        if !cases.is_empty() {
            cases.push(result);
            result = call("CASE", cases).ok()?;
        }
        Some(or_else(result, literal_ordinal(unbounded)))
    }
}

/// Collects the conditions that intervals can represent.
#[derive(Default)]
struct Intervals {
    left_width: usize,
    conditions: Vec<ScalarExpr>,
    operands: [Operands; 2],
    /// For each input, the first inequality in which its operand is the smaller one.
    inequalities: [Option<Inequality>; 2],
    /// Whether a condition other than the indexed equalities can fail.
    has_other_errors: bool,
}

impl Intervals {
    fn add(&mut self, condition: &ScalarExpr) {
        if is_key(condition, self.left_width) {
            return;
        }
        let bare = BareComparison::of(condition);
        if self.add_equality(&bare).is_some() {
            self.conditions.push(condition.clone());
            return;
        }

        self.has_other_errors |= !never_fails(condition);
        if let Some(side) = side_of(condition, self.left_width) {
            if self.conditions.is_empty() && !calls_udf(condition) {
                self.operands[side].guards.push(condition.clone());
            }
        } else if let Some(inequality) = Inequality::of(bare.comparison, self.left_width)
            && !bare.accepts_null
            && bare.error.is_none()
            && !calls_udf(condition)
            && let slot @ None = &mut self.inequalities[inequality.smaller_side]
        {
            *slot = Some(inequality);
            self.conditions.push(condition.clone());
        }
    }

    fn add_equality(&mut self, bare: &BareComparison<'_>) -> Option<()> {
        split_equality(bare.comparison)?;
        let keys = key_pair(bare.comparison, self.left_width)?.sides;
        // A comparison of nested values can be unknown although neither is NULL.
        let data_type = keys[0].data_type();
        if !is_hashable(data_type) || (bare.accepts_null && data_type.to_arrow().is_nested()) {
            return None;
        }

        if let Some(error) = bare.error {
            self.operands[side_of(error, self.left_width)?].wildcards.push(is_error(error.clone()));
        }
        for (operands, key) in self.operands.iter_mut().zip(keys) {
            if bare.accepts_null {
                operands.wildcards.push(is_null(key.clone()));
            }
            operands.keys.push(key);
        }
        Some(())
    }

    fn into_index(self) -> Option<OrdinalIndex> {
        let on_input =
            |expr: &ScalarExpr| expr.remap_columns(&|at| at.checked_sub(self.left_width).unwrap_or(at));
        let range = |value: &ScalarExpr, limit: &ScalarExpr, is_upper, is_strict| BoundedValue {
            value: on_input(value),
            bounds: vec![ValueBound { limit: on_input(limit), is_upper, is_strict }],
            is_complement: false,
        };

        let mut ranges = [Vec::new(), Vec::new()];
        let mut prefilter = Vec::new();
        for [smaller, larger] in [[0, 1], [1, 0]] {
            let (values, is_strict) = match &self.inequalities[smaller] {
                Some(Inequality { operands, is_strict, .. }) => (
                    operands.clone(),
                    *is_strict && operands.iter().all(|value| has_distinct_ordinals(value.data_type())),
                ),
                None if self.operands[0].keys.is_empty() => continue,
                None => ([literal_int(0), literal_int(0)], false),
            };

            let low = self.operands[smaller].interval_end(End::Low, values[smaller].clone())?;
            let high = self.operands[larger].interval_end(End::High, values[larger].clone())?;
            ranges[smaller].push(range(&low, &high, true, is_strict));
            ranges[larger].push(range(&high, &low, false, is_strict));
            if self.has_other_errors {
                prefilter.push(call(if is_strict { "<" } else { "<=" }, vec![low, high]).ok()?);
            }
        }

        let keys = self.operands.each_ref().map(|operands| operands.keys.iter().map(on_input).collect());
        Some(OrdinalIndex { conditions: self.conditions, ranges, prefilter, keys })
    }
}
