//! Describes how a hash join runs: which input it stores, how the inputs are distributed, and which of its
//! conditions an index can apply. The job graph and EXPLAIN both use this module.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::{JoinKind, JoinSide};

use super::join::classify;
use super::join_indexes::{BoundedValue, IndexedInput, residual_conditions};
use super::join_keys::computed_keys;
use super::{BuildSide, JoinAlgorithm, Node, Plan};

/// The execution strategy of a hash join. Each expression reads the columns of one input.
#[derive(Debug, Clone)]
pub struct HashJoinStrategy {
    pub build: BuildSide,
    pub has_keys: bool,
    /// The build and the probe operand of NOT IN, in a semi or anti join without keys.
    pub not_in: Option<[ScalarExpr; 2]>,
    /// Up to two build-side values with range conditions, whose bounds come from the probe row.
    pub ranges: Vec<BoundedValue>,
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
    let has_keys = !classify(plan)?.left_keys.is_empty() || computed_keys(plan).is_some();
    let residual = residual_conditions(plan);

    // Broadcast a join without keys where possible, because only then can several subtasks share the work.
    let side = build.map_or(JoinSide::Right, |build| build.side);
    let is_broadcast =
        can_broadcast(*kind, side) && (!has_keys || build.is_some_and(|build| build.is_broadcast));

    let input = IndexedInput { left_width: left.schema.len(), side };
    let mut not_in = None;
    if !has_keys && matches!(kind, JoinKind::Semi | JoinKind::Anti) {
        not_in = residual.iter().find_map(|condition| input.not_in_operands(condition));
    }
    let ranges = if not_in.is_some() { Vec::new() } else { input.bounded_values(&residual) };
    Some(HashJoinStrategy { build: BuildSide { side, is_broadcast }, has_keys, not_in, ranges })
}

/// Whether `side` can be broadcast. This requires that the join emits that side's rows only as part of a
/// match. To emit a row on its own, one subtask would have to see all matches of the row.
fn can_broadcast(kind: JoinKind, side: JoinSide) -> bool {
    match kind {
        JoinKind::Inner => true,
        JoinKind::Left | JoinKind::Semi | JoinKind::Anti => side == JoinSide::Right,
        JoinKind::Right => side == JoinSide::Left,
        JoinKind::Full => false,
    }
}
