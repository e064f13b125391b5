//! Describes how a hash join runs: which input it stores, how the inputs are distributed, and which of its
//! conditions an index can apply. The job graph and EXPLAIN both use this module.
//!
//! Invariant: an indexed condition stays part of the join's condition, and its operands cannot fail, because the
//! index evaluates them for every row.

use arrow::datatypes::DataType as ArrowType;

use super::join::classify;
use super::join_keys::{computed_keys, side_of};
use super::spec::{JoinKind, JoinSide};
use super::{BuildSide, JoinAlgorithm, Node, Plan, same};
use crate::expr::ScalarExpr;
use crate::integer_columns::is_integer_like;

/// The execution strategy of a hash join. Each expression reads the columns of one input.
#[derive(Debug, Clone)]
pub struct HashJoinStrategy {
    pub build: BuildSide,
    pub has_keys: bool,
    /// The build and the probe operand of NOT IN, in a semi or anti join without keys.
    pub not_in: Option<[ScalarExpr; 2]>,
    /// Up to two values of the build rows that the probe rows bound.
    pub ranges: Vec<BoundedValue>,
}

/// A value of the build rows, and the bounds that a probe row sets for it.
#[derive(Debug, Clone)]
pub struct BoundedValue {
    pub value: ScalarExpr,
    pub bounds: Vec<ValueBound>,
}

/// One bound of a [`BoundedValue`].
#[derive(Debug, Clone)]
pub struct ValueBound {
    pub limit: ScalarExpr,
    pub is_upper: bool,
    pub is_strict: bool,
}

/// Whether `plan` is a hash join.
pub fn is_hash_join(plan: &Plan) -> bool {
    matches!(plan.node, Node::Join { algorithm: JoinAlgorithm::Hash, .. })
}

/// The strategy of a hash join. Returns `None` for other nodes.
pub fn hash_join_strategy(plan: &Plan) -> Option<HashJoinStrategy> {
    let Node::Join { left, kind, build, algorithm: JoinAlgorithm::Hash, .. } = &plan.node else {
        return None;
    };
    let join = classify(plan)?;
    let computed = computed_keys(plan);
    let has_keys = !join.left_keys.is_empty() || computed.is_some();
    let residual = computed.map_or(join.residual, |keys| keys.residual);

    // Without keys, only a broadcast lets several subtasks share the work.
    let side = build.map_or(JoinSide::Right, |build| build.side);
    let is_broadcast =
        can_broadcast(*kind, side) && (!has_keys || build.is_some_and(|build| build.is_broadcast));

    let inputs = Inputs { left_width: left.schema.len(), build: side };
    let mut not_in = None;
    if !has_keys && matches!(kind, JoinKind::Semi | JoinKind::Anti) {
        not_in = residual.iter().find_map(|condition| inputs.not_in_operands(condition));
    }
    let ranges = if not_in.is_some() { Vec::new() } else { inputs.bounded_values(&residual) };
    Some(HashJoinStrategy { build: BuildSide { side, is_broadcast }, has_keys, not_in, ranges })
}

/// Whether the rows of `side` are emitted only in pairs. Otherwise one subtask must see all their matches.
fn can_broadcast(kind: JoinKind, side: JoinSide) -> bool {
    match kind {
        JoinKind::Inner => true,
        JoinKind::Left | JoinKind::Semi | JoinKind::Anti => side == JoinSide::Right,
        JoinKind::Right => side == JoinSide::Left,
        JoinKind::Full => false,
    }
}

/// Tells the columns of the build input from those of the probe input.
struct Inputs {
    left_width: usize,
    build: JoinSide,
}

/// A comparison of a build value with a probe value.
struct Comparison {
    function: &'static str,
    build: ScalarExpr,
    probe: ScalarExpr,
    /// The build value is the first operand.
    is_build_first: bool,
}

impl Inputs {
    fn comparison(&self, condition: &ScalarExpr) -> Option<Comparison> {
        let ScalarExpr::Call { function, args, .. } = condition else { return None };
        let [first, second] = args.as_slice() else { return None };
        let first_side = side_of(first, self.left_width)?;
        if first_side == side_of(second, self.left_width)? || first.can_fail() || second.can_fail() {
            return None;
        }

        let is_build_first = (first_side == 0) == (self.build == JoinSide::Left);
        let (build, probe) = if is_build_first { (first, second) } else { (second, first) };
        let own_column = |column: usize| column.checked_sub(self.left_width).unwrap_or(column);
        let build = build.remap_columns(&own_column);
        Some(Comparison { function, build, probe: probe.remap_columns(&own_column), is_build_first })
    }

    /// The operands of `(a = b) IS NOT FALSE`, if equal values are equal keys.
    fn not_in_operands(&self, condition: &ScalarExpr) -> Option<[ScalarExpr; 2]> {
        let ScalarExpr::Call { function: "IS NOT FALSE", args, .. } = condition else { return None };
        let Comparison { function: "=", build, probe, .. } = self.comparison(args.first()?)? else {
            return None;
        };
        let data_type = build.data_type().to_arrow();
        let is_exact = is_integer_like(&data_type)
            || matches!(data_type, ArrowType::Utf8 | ArrowType::Binary | ArrowType::Decimal128(..));
        (is_exact && data_type == probe.data_type().to_arrow()).then_some([build, probe])
    }

    /// The two most promising values: one with both bounds comes first, since only the first is searched by both.
    fn bounded_values(&self, conditions: &[ScalarExpr]) -> Vec<BoundedValue> {
        let mut values: Vec<BoundedValue> = Vec::new();
        for comparison in conditions.iter().filter_map(|condition| self.comparison(condition)) {
            let Comparison { function, build, probe, is_build_first } = comparison;
            if !matches!(function, "<" | "<=" | ">" | ">=") || !are_ordered_alike(&build, &probe) {
                continue;
            }

            let is_upper = function.starts_with('<') == is_build_first;
            let bound = ValueBound { limit: probe, is_upper, is_strict: !function.ends_with('=') };
            match values.iter_mut().find(|known| same(&known.value, &build)) {
                Some(known) => known.bounds.push(bound),
                None => values.push(BoundedValue { value: build, bounds: vec![bound] }),
            }
        }

        values
            .sort_by_key(|value| value.bounds.iter().all(|bound| bound.is_upper == value.bounds[0].is_upper));
        values.truncate(2);
        values
    }
}

/// Whether both are numbers or times whose stored values have the same unit.
fn are_ordered_alike(a: &ScalarExpr, b: &ScalarExpr) -> bool {
    match (a.data_type().to_arrow(), b.data_type().to_arrow()) {
        (ArrowType::Decimal128(_, a_scale), ArrowType::Decimal128(_, b_scale)) => a_scale == b_scale,
        (a, b) => a == b && (is_integer_like(&a) || a.is_floating()),
    }
}
