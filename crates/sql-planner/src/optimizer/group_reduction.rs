//! Optimizer rule that aggregates only the groups that a join can match, by reusing a join of the query.
//!
//! A correlated subquery becomes an aggregation of a whole table, and each change of any group reaches the
//! join above it. Often the outer query has already joined the same table with a filtered one, by the same
//! key:
//!
//! ```text
//! (sales JOIN cheap_products ON item = product)
//! JOIN (SELECT item, AVG(amount) FROM sales GROUP BY item) USING (item)
//! ```
//!
//! The aggregation then reads the first join in place of `sales`. This is a semi-join reduction that needs no
//! extra state, since [`sharing`](super::sharing) builds that join once.
//!
//! Invariant: the reused join has each row of a group exactly once, or no row of it. In the second case, the
//! other input has no row with the group's key.

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::{ScalarExpr, and_all, conjuncts};
use streamkeeper_sql_expr::spec::{AggregateCall, JoinKind};

use super::calc::calc_over;
use super::decisions::{Decisions, shape};
use crate::plan::changelog::is_changelog;
use crate::plan::digest::digest;
use crate::plan::join::{JoinStrategy, classify, has_exact_equality};
use crate::plan::keys::Keys;
use crate::plan::{Column, Node, Plan, PlanRef, all_columns, is_same_expr};

/// Restricts each eligible aggregation below a join to the groups that the join can match.
pub(super) fn reduce_groups(plan: Plan, decisions: &mut Decisions) -> Plan {
    plan.rewrite_up(&mut |plan| {
        let reduced = [1, 0].into_iter().find_map(|side| with_reduced_input(&plan, side, decisions));
        reduced.unwrap_or(plan)
    })
}

/// Rewrites the join `plan` so that the aggregation in its input `side` computes only the groups that can
/// match. Returns `None` if the rule does not apply.
fn with_reduced_input(plan: &Plan, side: usize, decisions: &mut Decisions) -> Option<Plan> {
    let Node::Join { left, right, kind, .. } = &plan.node else { return None };
    let drops_unmatched_groups = match kind {
        JoinKind::Inner => true,
        JoinKind::Left | JoinKind::Semi | JoinKind::Anti => side == 1,
        JoinKind::Right => side == 0,
        JoinKind::Full => false,
    };
    let inputs = [left, right];
    let aggregation = Selection::of(inputs[side]);
    let Node::Aggregate { input, keys, calls, .. } = &aggregation.source.node else { return None };
    if !drops_unmatched_groups || !is_changelog(input) || !calls.iter().all(is_commutative) {
        return None;
    }

    let grouped = Selection::of(input);
    let join_keys = exact_keys(plan)?;
    let link = |pair: &[usize; 2]| {
        let key = *keys.get(aggregation.source_column(pair[side])?)?;
        Some(KeyLink { column: pair[1 - side], grouped: grouped.source_column(key)? })
    };
    let links = join_keys.iter().filter_map(link).collect();
    let reuse = find_reuse(inputs[1 - side], links, &grouped)?;
    decisions.decide("reduce", &shape(plan), plan, || reuse.is_selective.then(String::new))?;

    let mut reduced = aggregation.source.clone();
    let schema = input.schema.iter().cloned().map(Column::materialized).collect();
    *reduced.node.operand_refs_mut()[0] = PlanRef::new(Plan { node: reuse.rows.node, schema });
    let reduced =
        calc_over(reduced, aggregation.filter(), aggregation.projection, inputs[side].schema.clone());
    let mut rewritten = plan.clone();
    *rewritten.node.operand_refs_mut()[side] = PlanRef::new(reduced);
    Some(rewritten)
}

/// Whether an aggregate's result is independent of the row order. The rule requires this, because a join
/// changes the order.
fn is_commutative(call: &AggregateCall) -> bool {
    use AggregateFunction as F;
    matches!(call.function, F::Count | F::Sum | F::Sum0 | F::Avg | F::Min | F::Max)
        && call.of_user.is_none()
        && call.arg_types.iter().all(|data_type| has_exact_equality(data_type, data_type))
}

/// The pairs of left and right key columns of a regular join. Omits the types whose equal values need not be
/// identical, such as floating-point numbers.
fn exact_keys(plan: &Plan) -> Option<Vec<[usize; 2]>> {
    let Node::Join { left, right, .. } = &plan.node else { return None };
    let join = classify(plan).filter(|join| join.strategy == JoinStrategy::Regular)?;
    let pairs = join.left_keys.into_iter().zip(join.right_keys).map(<[usize; 2]>::from);
    let is_exact =
        |[a, b]: &[usize; 2]| has_exact_equality(&left.schema[*a].data_type, &right.schema[*b].data_type);
    Some(pairs.filter(is_exact).collect())
}

/// A view of a plan as a filter and a projection of its `source`. The filter may be empty, and the projection
/// may be the identity.
struct Selection<'p> {
    source: &'p Plan,
    conditions: Vec<ScalarExpr>,
    projection: Vec<ScalarExpr>,
}

impl<'p> Selection<'p> {
    fn of(plan: &'p Plan) -> Self {
        let Node::Calc { input, filter, projection } = &plan.node else {
            return Self { source: plan, conditions: Vec::new(), projection: all_columns(&plan.schema) };
        };
        let conditions = filter.iter().flat_map(conjuncts).collect();
        Self { source: input, conditions, projection: projection.clone() }
    }

    fn filter(&self) -> Option<ScalarExpr> {
        if self.conditions.is_empty() { None } else { Some(and_all(self.conditions.clone())) }
    }

    /// The column of the source that an output column copies.
    fn source_column(&self, column: usize) -> Option<usize> {
        let ScalarExpr::Column { index, .. } = &self.projection[column] else { return None };
        Some(*index)
    }

    /// Whether this selection contains all rows of `other`.
    fn covers(&self, other: &Self) -> bool {
        let is_implied = |condition: &ScalarExpr| {
            condition.is_deterministic()
                && other.conditions.iter().any(|other_condition| is_same_expr(other_condition, condition))
        };
        self.conditions.iter().all(is_implied) && digest(self.source) == digest(other.source)
    }
}

/// Links a column of a plan to the grouping column that the upper join equates it with.
struct KeyLink {
    column: usize,
    /// The grouping column, in the source of the aggregation's input.
    grouped: usize,
}

/// A replacement for the input of an aggregation.
struct Reuse {
    rows: Plan,
    /// Whether the reused join's other input is filtered. Otherwise the join probably retains all groups, and
    /// reduces nothing.
    is_selective: bool,
}

/// Follows the linked columns down to a join that can replace the `grouped` rows.
fn find_reuse(plan: &Plan, links: Vec<KeyLink>, grouped: &Selection<'_>) -> Option<Reuse> {
    if links.is_empty() || !matches!(plan.node, Node::Calc { .. } | Node::Join { .. }) {
        return None;
    }
    if let Some(reuse) = (0..2).find_map(|side| reuse_join(plan, side, &links, grouped)) {
        return Some(reuse);
    }

    plan.inputs().into_iter().enumerate().find_map(|(position, input)| {
        let follow = |link: &KeyLink| {
            let (operand, column) = plan.origin(link.column)?;
            (operand == position).then_some(KeyLink { column, grouped: link.grouped })
        };
        find_reuse(input, links.iter().filter_map(follow).collect(), grouped)
    })
}

/// Reuses `plan` as the aggregation's input, if it is an eligible inner join. The join's input `side` must
/// have the `grouped` rows. Its other input must have at most one row per group.
fn reuse_join(plan: &Plan, side: usize, links: &[KeyLink], grouped: &Selection<'_>) -> Option<Reuse> {
    let Node::Join { left, right, kind: JoinKind::Inner, condition, .. } = &plan.node else { return None };
    let inputs = [left, right];
    let offsets = [0, left.schema.len()];
    let joined = Selection::of(inputs[side]);
    let keys = exact_keys(plan)?;

    let is_linked = |pair: &[usize; 2]| {
        let columns = [pair[0], offsets[1] + pair[1]];
        let source_column = joined.source_column(pair[side]);
        links.iter().any(|link| columns.contains(&link.column) && source_column == Some(link.grouped))
    };
    if keys.is_empty()
        || keys.len() < condition.len()
        || !keys.iter().all(is_linked)
        || !joined.covers(grouped)
    {
        return None;
    }
    let unique_input = inputs[1 - side];
    let lookup_keys: Vec<usize> = keys.iter().map(|pair| pair[1 - side]).collect();
    if !Keys::of(unique_input).is_unique_by(&lookup_keys) {
        return None;
    }

    let copy_of = |source_column: usize| {
        (0..joined.projection.len()).find(|column| joined.source_column(*column) == Some(source_column))
    };
    let over_join_output = |expr: &ScalarExpr| {
        let is_available = expr.columns().into_iter().all(|column| copy_of(column).is_some());
        if !is_available {
            return None;
        }
        Some(expr.remap_columns(&|column| offsets[side] + copy_of(column).unwrap_or_default()))
    };
    let filter = match grouped.filter() {
        Some(filter) => Some(over_join_output(&filter)?),
        None => None,
    };
    let projection: Vec<ScalarExpr> =
        grouped.projection.iter().map(over_join_output).collect::<Option<_>>()?;
    let names = vec![String::new(); projection.len()];
    Some(Reuse {
        rows: plan.clone().calc(filter, projection, names),
        is_selective: !Selection::of(unique_input).conditions.is_empty(),
    })
}
