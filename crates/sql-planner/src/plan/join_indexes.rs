//! Finds the conditions of a join, other than its keys, that an index can apply: inequalities and NOT IN.
//!
//! Invariant: an indexed condition stays part of the join's condition. Its operands must be infallible,
//! because the index evaluates them for every row. Each operand reads the columns of one input, by their
//! positions in that input.

use arrow::datatypes::DataType as ArrowType;
use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::integer_columns::is_integer_like;
use streamkeeper_sql_expr::spec::JoinSide;

use super::join::{JoinStrategy, classify};
use super::join_keys::{computed_keys, side_of};
use super::{Node, Plan, is_same_expr};

/// An expression on the indexed input, with the range bounds that each probe row supplies for it.
#[derive(Debug, Clone)]
pub struct BoundedValue {
    pub value: ScalarExpr,
    pub bounds: Vec<ValueBound>,
    /// Whether the values outside the bounds match instead, as for `<>`.
    pub is_complement: bool,
}

/// One bound of a [`BoundedValue`].
#[derive(Debug, Clone)]
pub struct ValueBound {
    pub limit: ScalarExpr,
    pub is_upper: bool,
    pub is_strict: bool,
}

/// The conditions of a join that its keys do not cover.
pub fn residual_conditions(plan: &Plan) -> Vec<ScalarExpr> {
    let residual = computed_keys(plan).map(|keys| keys.residual);
    residual.or_else(|| Some(classify(plan)?.residual)).unwrap_or_default()
}

/// The values by which a streaming regular join indexes each input. A join whose condition can fail gets no
/// index. A deferred error is cancelled only if the retraction is tested against the same rows as the
/// insertion, and an index would skip rows.
pub fn streaming_ranges(plan: &Plan) -> [Vec<BoundedValue>; 2] {
    let Node::Join { left, .. } = &plan.node else { return Default::default() };
    let residual = residual_conditions(plan);
    let is_regular = classify(plan).is_some_and(|join| join.strategy == JoinStrategy::Regular);
    if !is_regular || residual.iter().any(ScalarExpr::can_fail) {
        return Default::default();
    }
    [JoinSide::Left, JoinSide::Right]
        .map(|side| IndexedInput { left_width: left.schema.len(), side }.bounded_values(&residual))
}

/// A condition `<`, `<=`, `>` or `>=` between numbers or times of the two inputs.
pub(crate) struct Inequality {
    /// The operands of the left and of the right input, over the joined row.
    pub(crate) operands: [ScalarExpr; 2],
    /// The input whose operand must be the smaller one.
    pub(crate) smaller_side: usize,
    pub(crate) is_strict: bool,
}

impl Inequality {
    pub(crate) fn of(condition: &ScalarExpr, left_width: usize) -> Option<Self> {
        let ScalarExpr::Call { function: function @ ("<" | "<=" | ">" | ">="), args, .. } = condition else {
            return None;
        };
        let first_side = side_of(&args[0], left_width)?;
        let second_side = side_of(&args[1], left_width)?;
        if first_side == second_side || !have_comparable_encoding(&args[0], &args[1]) {
            return None;
        }

        Some(Self {
            operands: [args[first_side].clone(), args[second_side].clone()],
            smaller_side: if function.starts_with('<') { first_side } else { second_side },
            is_strict: !function.ends_with('='),
        })
    }
}

/// The input of a join whose rows are indexed. The rows of the other input probe the index.
pub(super) struct IndexedInput {
    pub(super) left_width: usize,
    pub(super) side: JoinSide,
}

/// A comparison of an indexed value with a probe value.
struct Comparison {
    function: &'static str,
    indexed: ScalarExpr,
    probe: ScalarExpr,
    /// Whether the indexed value is the first operand.
    is_indexed_first: bool,
}

impl IndexedInput {
    fn as_comparison(&self, condition: &ScalarExpr) -> Option<Comparison> {
        let ScalarExpr::Call { function, args, .. } = condition else { return None };
        let [first, second] = args.as_slice() else { return None };
        let first_side = side_of(first, self.left_width)?;
        if first_side == side_of(second, self.left_width)? || first.can_fail() || second.can_fail() {
            return None;
        }

        let is_indexed_first = (first_side == 0) == (self.side == JoinSide::Left);
        let (indexed, probe) = if is_indexed_first { (first, second) } else { (second, first) };
        let input_position = |column: usize| column.checked_sub(self.left_width).unwrap_or(column);
        let indexed = indexed.remap_columns(&input_position);
        Some(Comparison { function, indexed, probe: probe.remap_columns(&input_position), is_indexed_first })
    }

    /// The operands of `(a = b) IS NOT FALSE`, if they can be compared as hash keys.
    pub(super) fn not_in_operands(&self, condition: &ScalarExpr) -> Option<[ScalarExpr; 2]> {
        let ScalarExpr::Call { function: "IS NOT FALSE", args, .. } = condition else { return None };
        self.exact_operands("=", args.first()?)
    }

    /// The indexed and the probe operand of a comparison by `operator`, if their equal values are identical.
    pub(super) fn exact_operands(&self, operator: &str, condition: &ScalarExpr) -> Option<[ScalarExpr; 2]> {
        let Comparison { function, indexed, probe, .. } = self.as_comparison(condition)?;
        let data_type = indexed.data_type().to_arrow();
        let is_exact = is_integer_like(&data_type)
            || matches!(data_type, ArrowType::Utf8 | ArrowType::Binary | ArrowType::Decimal128(..));
        (function == operator && is_exact && data_type == probe.data_type().to_arrow())
            .then_some([indexed, probe])
    }

    /// Up to two values to index for range conditions. A value with both a lower and an upper bound comes
    /// first, since only the first value is searched by both bounds.
    pub(super) fn bounded_values(&self, conditions: &[ScalarExpr]) -> Vec<BoundedValue> {
        let mut values: Vec<BoundedValue> = Vec::new();
        for comparison in conditions.iter().filter_map(|condition| self.as_comparison(condition)) {
            let Comparison { function, indexed, probe, is_indexed_first } = comparison;
            if !matches!(function, "<" | "<=" | ">" | ">=") || !have_comparable_encoding(&indexed, &probe) {
                continue;
            }

            let is_upper = function.starts_with('<') == is_indexed_first;
            let bound = ValueBound { limit: probe, is_upper, is_strict: !function.ends_with('=') };
            match values.iter_mut().find(|existing| is_same_expr(&existing.value, &indexed)) {
                Some(existing) => existing.bounds.push(bound),
                None => {
                    values.push(BoundedValue { value: indexed, bounds: vec![bound], is_complement: false })
                }
            }
        }

        values
            .sort_by_key(|value| value.bounds.iter().all(|bound| bound.is_upper == value.bounds[0].is_upper));
        values.truncate(2);
        values
    }
}

/// Whether `a` and `b` are numbers or times whose stored values have the same unit.
fn have_comparable_encoding(a: &ScalarExpr, b: &ScalarExpr) -> bool {
    match (a.data_type().to_arrow(), b.data_type().to_arrow()) {
        (ArrowType::Decimal128(_, a_scale), ArrowType::Decimal128(_, b_scale)) => a_scale == b_scale,
        (a, b) => a == b && (is_integer_like(&a) || a.is_floating()),
    }
}
