//! Finds equi-join keys that must be computed, as in `a = b + 1`, `a = LOWER(b)` or `INT = BIGINT`.
//!
//! The logical plan keeps such conditions as they are written, because operator uids are derived from it. The
//! physical planner appends the keys to the join's inputs.
//!
//! Invariant: two rows satisfy the original conditions exactly if their keys are equal and not NULL, and they
//! satisfy the residual conditions.

use streamkeeper_sql_expr::expr::error_values::selects_errors;
use streamkeeper_sql_expr::expr::infallible::unchecked_cast;
use streamkeeper_sql_expr::expr::types::{is_approximate, is_integer};
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, call, cast, literal_int, literal_null, operands};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_types::schema::TypeKind;

use super::features::PlanFeatures;
use super::hash_join::{hash_join_strategy, is_hash_join};
use super::join::{JoinStrategy, classify, equalities, is_assertion};
use super::ordinal_index::OrdinalIndex;
use super::{Node, Plan, is_same_expr};

const NULL_SAFE_EQUALS: &str = "IS NOT DISTINCT FROM";

/// The keys of a join, and the conditions that they do not cover.
#[derive(Debug, Clone)]
pub struct JoinKeys {
    /// The keys of the left and of the right input, each over its own columns.
    pub keys: [Vec<ScalarExpr>; 2],
    /// The remaining conditions, over the left columns followed by the right columns.
    pub residual: Vec<ScalarExpr>,
}

/// The key of each side for one condition.
pub(super) struct KeyPair {
    /// The left key and the right key, both over the joined row.
    pub(super) sides: [ScalarExpr; 2],
    /// Whether equal keys imply the condition, so that it need not be checked again.
    is_exact: bool,
}

/// The keys of a regular, interval, window or lookup join, if any of them is computed.
pub fn computed_keys(plan: &Plan) -> Option<JoinKeys> {
    match &plan.node {
        Node::Join { left, right, .. } => {
            let join = classify(plan)?;
            let left_column_count = left.schema.len();
            let mut computed =
                extract_keys(join.residual, left_column_count, !join.left_keys.is_empty(), Some)?;
            for (side, (input, columns)) in
                [(left, join.left_keys), (right, join.right_keys)].iter().enumerate()
            {
                computed.keys[side].splice(0..0, columns.iter().map(|at| super::column(&input.schema, *at)));
            }
            Some(computed)
        }
        // A lookup can use only plain columns as keys, and a computed key forces the whole table to be
        // cached. So derive keys only if the condition has no column equality.
        Node::LookupJoin { input, condition, .. } => {
            let left_column_count = input.schema.len();
            let (equal, residual) = equalities(condition, left_column_count);
            if equal.is_empty() { lookup_keys(residual, left_column_count) } else { None }
        }
        _ => None,
    }
}

/// The keys of a [`Node::Join`], whether they are computed or not.
pub(crate) fn all_keys(plan: &Plan) -> Option<JoinKeys> {
    let Node::Join { left, right, .. } = &plan.node else { return None };
    if let Some(keys) = computed_keys(plan) {
        return Some(keys);
    }

    let join = classify(plan)?;
    let columns =
        |input: &Plan, keys: &[usize]| keys.iter().map(|at| super::column(&input.schema, *at)).collect();
    let keys = [columns(left, &join.left_keys), columns(right, &join.right_keys)];
    Some(JoinKeys { keys, residual: join.residual })
}

/// Whether a condition is an infallible equality of the two inputs, and therefore a key. It remains in the
/// residual if equal keys do not imply it.
pub(crate) fn is_key(condition: &ScalarExpr, left_column_count: usize) -> bool {
    split_equality(condition).is_some()
        && !can_fail(condition)
        && key_pair(condition, left_column_count).is_some()
}

/// The computed keys of a lookup join. They are columns of the table where possible.
pub fn lookup_keys(conditions: Vec<ScalarExpr>, left_column_count: usize) -> Option<JoinKeys> {
    let by_column = |pair: KeyPair| match move_cast_to_left_key(&pair.sides) {
        Some(sides) => Some(KeyPair { sides, is_exact: false }),
        None => matches!(pair.sides[1], ScalarExpr::Column { .. }).then_some(pair),
    };
    extract_keys(conditions.clone(), left_column_count, false, by_column)
        .or_else(|| extract_keys(conditions, left_column_count, false, Some))
}

/// Moves the cast in `left = CAST(column AS wider integer)` to the left operand. Returns the right column's
/// position and the condition `CAST(left AS column type) = column`. The new condition is weaker, because the
/// cast has an arbitrary result on overflow.
pub(crate) fn narrowed_equality(
    condition: &ScalarExpr,
    left_column_count: usize,
) -> Option<(usize, ScalarExpr)> {
    let ScalarExpr::Call { function: "=", .. } = condition else { return None };
    let sides = move_cast_to_left_key(&key_pair(condition, left_column_count)?.sides)?;
    let column = *sides[1].columns().first()? - left_column_count;
    Some((column, call("=", sides.into()).ok()?))
}

/// Whether a join compares each row with all rows of the other input. False if one input is known to be
/// small, such as VALUES or a global aggregation.
pub fn is_nested_loop(plan: &Plan, features: PlanFeatures) -> bool {
    let Node::Join { left, right, kind, condition, .. } = &plan.node else { return false };
    let Some(join) = classify(plan) else { return false };
    let only_tests_for_rows = condition.is_empty() && matches!(kind, JoinKind::Semi | JoinKind::Anti);
    join.left_keys.is_empty()
        && !matches!(join.strategy, JoinStrategy::Window { .. })
        && !only_tests_for_rows
        && !is_assertion(*kind, condition)
        && !has_few_rows(left)
        && !has_few_rows(right)
        && computed_keys(plan).is_none()
        && hash_join_strategy(plan).is_none_or(|hash| hash.not_in.is_none() && hash.ranges.is_empty())
        && !(is_hash_join(plan) && OrdinalIndex::of(plan, features).is_some())
}

/// The advice to show for a [nested-loop join](is_nested_loop).
pub(crate) fn nested_loop_advice(plan: &Plan, features: PlanFeatures) -> Option<String> {
    let Node::Join { condition, kind, .. } = &plan.node else { return None };
    if !is_nested_loop(plan, features) {
        return None;
    }
    let is_not_in =
        |condition: &ScalarExpr| matches!(condition, ScalarExpr::Call { function: "IS NOT FALSE", .. });
    let remedy = if *kind == JoinKind::Anti && condition.iter().any(is_not_in) {
        "NOT IN has to match NULL with every row: use NOT EXISTS, or declare the columns NOT NULL"
    } else {
        "add an equality between its inputs if they are large"
    };
    let join = match condition.as_slice() {
        [] => "a cross join".to_owned(),
        _ => format!("the join on {}", and_all(condition.clone())),
    };
    let is_parallel = hash_join_strategy(plan).is_some_and(|hash| hash.build.is_broadcast);
    let subtasks = if is_parallel { "" } else { " in one subtask" };
    Some(format!("{join} has no equi-join key, so it runs as a nested loop{subtasks}; {remedy}"))
}

pub(crate) fn has_few_rows(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct HasFewRows(bool);

    match &plan.node {
        Node::Values { .. } | Node::Sort { fetch: Some(_), .. } => true,
        Node::Aggregate { keys, .. } | Node::Rank { partition: keys, .. } if keys.is_empty() => true,
        Node::Aggregate { .. } if matches!(&plan.schema[..], [only] if only.data_type.kind == TypeKind::Boolean) => {
            true
        }
        Node::Calc { filter: Some(filter), .. }
            if operands("AND", filter).into_iter().any(selects_errors) =>
        {
            true
        }
        Node::Calc { .. }
        | Node::Aggregate { .. }
        | Node::Sort { .. }
        | Node::Union { .. }
        | Node::Join { .. } => {
            plan.input_refs().iter().all(|input| input.property(|input| HasFewRows(has_few_rows(input))).0)
        }
        _ => false,
    }
}

/// Extracts the keys that `choose` accepts from `conditions`. Returns `None` if there are none.
///
/// A key is evaluated on every row, but a condition only on pairs that the keys and the preceding conditions
/// accept. An expression that can fail therefore becomes a key only if the join has no other key. Otherwise an
/// [`OrdinalIndex`] applies it.
fn extract_keys(
    mut conditions: Vec<ScalarExpr>,
    left_column_count: usize,
    has_keys: bool,
    choose: impl Fn(KeyPair) -> Option<KeyPair>,
) -> Option<JoinKeys> {
    let candidate = |condition: &ScalarExpr| key_pair(condition, left_column_count).and_then(&choose);
    let infallible = conditions.iter().enumerate().filter(|(_, condition)| !can_fail(condition));
    let mut found: Vec<_> =
        infallible.filter_map(|(at, condition)| Some((at, candidate(condition)?))).collect();
    if found.is_empty() && !has_keys {
        found.extend(first_guarded_key(&conditions, left_column_count, candidate));
    }

    for (at, _) in found.iter().rev().filter(|(_, pair)| pair.is_exact) {
        conditions.remove(*at);
    }

    let split =
        |(_, KeyPair { sides: [left, right], .. })| (left, right.remap_columns(&|at| at - left_column_count));
    let (left, right): (Vec<_>, Vec<_>) = found.into_iter().map(split).unzip();
    (!left.is_empty()).then_some(JoinKeys { keys: [left, right], residual: conditions })
}

/// Whether an operand of a comparison can fail.
fn can_fail(condition: &ScalarExpr) -> bool {
    condition.children().iter().any(ScalarExpr::is_guarded_as_join_key)
}

/// Extracts the first key, provided that each condition before it reads only one input. If the key expression
/// can fail, those conditions guard it. The key is then NULL for the rows that they reject.
fn first_guarded_key(
    conditions: &[ScalarExpr],
    left_column_count: usize,
    candidate: impl Fn(&ScalarExpr) -> Option<KeyPair>,
) -> Option<(usize, KeyPair)> {
    let mut guards = [Vec::new(), Vec::new()];
    for (at, condition) in conditions.iter().enumerate() {
        let Some(mut pair) = candidate(condition) else {
            guards[side_of(condition, left_column_count)?].push(condition.clone());
            continue;
        };
        for (key, guards) in pair.sides.iter_mut().zip(guards) {
            if key.is_guarded_as_join_key() && !guards.is_empty() {
                let null = literal_null(key.data_type().clone().with_nullable(true));
                *key = call("CASE", vec![and_all(guards), key.clone(), null]).ok()?;
            }
        }
        return Some((at, pair));
    }
    None
}

/// The input that a deterministic expression reads, if it reads exactly one.
pub(crate) fn side_of(expr: &ScalarExpr, left_column_count: usize) -> Option<usize> {
    let columns = expr.columns();
    let is_first_right = *columns.first()? >= left_column_count;
    let is_last_right = *columns.last()? >= left_column_count;
    (is_first_right == is_last_right && expr.is_deterministic()).then_some(usize::from(is_first_right))
}

/// The key that every branch of a disjunction implies, as in `(a = b AND x) OR (a = b AND y)` or
/// `a = b OR (a IS NULL AND b IS NULL)`.
fn key_of_disjunction(condition: &ScalarExpr, left_column_count: usize) -> Option<KeyPair> {
    let branches: Vec<_> =
        operands("OR", condition).into_iter().map(|branch| operands("AND", branch)).collect();
    // Take the candidates from the first branch with an equality. A branch of NULL tests has none.
    let candidates =
        branches.iter().find(|branch| branch.iter().any(|part| split_equality(part).is_some()))?;
    candidates.iter().filter(|candidate| !can_fail(candidate)).find_map(|candidate| {
        let (_, a, b) = split_equality(candidate)?;
        let function_in = |branch: &[&ScalarExpr]| {
            let mut equalities = branch.iter().filter_map(|part| split_equality(part));
            let equal = equalities.find(|(_, x, y)| is_same_expr(a, x) && is_same_expr(b, y) || is_same_expr(a, y) && is_same_expr(b, x));
            let is_null = |operand: &ScalarExpr| {
                branch.iter().any(|part| matches!(part, ScalarExpr::Call { function: "IS NULL", args, .. } if is_same_expr(&args[0], operand)))
            };
            equal.map(|(function, ..)| function).or_else(|| (is_null(a) && is_null(b)).then_some(NULL_SAFE_EQUALS))
        };
        let functions = branches.iter().map(|branch| function_in(branch)).collect::<Option<Vec<_>>>()?;
        let function = if functions.contains(&NULL_SAFE_EQUALS) { NULL_SAFE_EQUALS } else { "=" };
        // `=` and IS NOT DISTINCT FROM disagree on which floating-point values are equal.
        if function != "=" && (is_approximate(&a.data_type().kind) || a.data_type().to_arrow().is_nested()) {
            return None;
        }
        let pair = key_pair(&call(function, vec![a.clone(), b.clone()]).ok()?, left_column_count)?;
        Some(KeyPair { is_exact: false, ..pair })
    })
}

/// The function and the operands of `a = b` or `a IS NOT DISTINCT FROM b`.
pub(crate) fn split_equality(condition: &ScalarExpr) -> Option<(&'static str, &ScalarExpr, &ScalarExpr)> {
    let ScalarExpr::Call { function: function @ ("=" | NULL_SAFE_EQUALS), args, .. } = condition else {
        return None;
    };
    let [a, b] = args.as_slice() else { return None };
    Some((function, a, b))
}

pub(super) fn key_pair(condition: &ScalarExpr, left_column_count: usize) -> Option<KeyPair> {
    if matches!(condition, ScalarExpr::Call { function: "OR", .. }) {
        return key_of_disjunction(condition, left_column_count);
    }

    let (function, a, b) = split_equality(condition)?;
    let (left, right) = match (side_of(a, left_column_count)?, side_of(b, left_column_count)?) {
        (0, 1) => (a, b),
        (1, 0) => (b, a),
        _ => return None,
    };

    let data_type = left.data_type();
    let is_float = is_approximate(&data_type.kind);
    let key = |expr: &ScalarExpr| match function {
        // Add zero to turn -0.0 into 0.0. The residual condition rejects NaN.
        "=" if is_float => {
            call("+", vec![expr.clone(), cast(literal_int(0), data_type.clone(), false).ok()?]).ok()
        }
        "=" => Some(expr.clone()),
        // Wrap the value in an array, which is never NULL. NULL elements compare equal in keys.
        _ => call("ARRAY", vec![expr.clone()]).ok(),
    };

    let sides = [key(left)?, key(right)?];
    let is_exact = !is_float && !data_type.to_arrow().is_nested();
    let is_hashable = data_type.kind != TypeKind::Null
        && sides[0].data_type().to_arrow() == sides[1].data_type().to_arrow();
    is_hashable.then_some(KeyPair { sides, is_exact })
}

/// Moves a cast between integer types from the right column to the left key.
fn move_cast_to_left_key([left, right]: &[ScalarExpr; 2]) -> Option<[ScalarExpr; 2]> {
    let ScalarExpr::Cast { input: column, data_type, .. } = right else { return None };
    let bytes = |data_type: &streamkeeper_types::schema::DataType| {
        if is_integer(&data_type.kind) { data_type.to_arrow().primitive_width() } else { None }
    };
    if !matches!(**column, ScalarExpr::Column { .. }) || bytes(column.data_type())? > bytes(data_type)? {
        return None;
    }
    Some([unchecked_cast(cast(left.clone(), column.data_type().clone(), false).ok()?), (**column).clone()])
}
