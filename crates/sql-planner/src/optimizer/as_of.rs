//! Optimizer rule for as-of lookups, which need only the nearest matches of an inequality:
//!
//! ```sql
//! orders o, LATERAL (SELECT * FROM rates r WHERE r.currency = o.currency AND r.t <= o.t ORDER BY r.t DESC LIMIT n)
//! ```
//!
//! The join would pair each order with all earlier rates. But a rate is among the first `n` only if the rate that
//! sorts `n` rows before it is too new. The rule computes that rate's time with `LAG`, and adds it to the join as a
//! second bound, so that the range index finds `n` rows. `MAX(r.t)` and `ROW_NUMBER()` over a join are treated alike.
//!
//! Invariant: the rule only removes rows that the Top-N or the aggregation, which stays in place, would ignore.

use streamkeeper_sql_expr::expr::aggregate::AggregateFunction;
use streamkeeper_sql_expr::expr::infallible::{marked, marked_operand};
use streamkeeper_sql_expr::expr::ordinals::{INFINITY, has_distinct_ordinals, ordinal};
use streamkeeper_sql_expr::expr::types::{is_approximate, is_integer};
use streamkeeper_sql_expr::expr::{ScalarExpr, call, literal_int};
use streamkeeper_sql_expr::spec::{AggregateCall, Bound, Frame, JoinKind, SortKey, number_call};
use streamkeeper_types::schema::TypeKind;

use super::calc::{calc_over, is_movable};
use crate::plan::correlated::join;
use crate::plan::join::{has_exact_equality, is_append_join};
use crate::plan::join_indexes::Inequality;
use crate::plan::join_keys::{has_few_rows, side_of, split_equality};
use crate::plan::volatile::contains_volatile;
use crate::plan::{Column, Node, Plan, PlanRef, all_columns, column, is_same_expr};

const NEIGHBOR_COLUMN: &str = "$neighbor";

/// Rewrites a Top-N or an aggregation over a join. `is_worthwhile` receives that join, and the index of the input
/// that is looked up.
pub(super) fn join_nearest_rows(
    plan: &Plan,
    is_worthwhile: impl FnOnce(&Plan, usize) -> bool,
) -> Option<Plan> {
    let selection = Selection::of(plan)?;
    let input = plan.inputs()[0];
    let (join, projection) = match &input.node {
        Node::Calc { input, filter: None, projection } => (&**input, projection.clone()),
        _ => (input, all_columns(&input.schema)),
    };

    let lookup = Lookup::of(join, &projection, &selection)?;
    if contains_volatile(input) || !is_worthwhile(join, lookup.side) {
        return None;
    }
    let input =
        PlanRef::new(calc_over(lookup.bounded_join(&selection)?, None, projection, input.schema.clone()));
    Some(plan.clone().map_input_refs(&mut |_| input.clone()))
}

/// The input rows that a node uses: the first `count` rows of each group.
struct Selection<'p> {
    groups: &'p [usize],
    order: Vec<SortKey>,
    count: i32,
}

impl<'p> Selection<'p> {
    fn of(plan: &'p Plan) -> Option<Self> {
        match &plan.node {
            Node::Rank { partition, order, newest_first: false, rank_end: rank_end @ 1.., .. } => {
                Some(Self { groups: partition, order: order.clone(), count: i32::try_from(*rank_end).ok()? })
            }
            Node::Aggregate { keys, calls, .. } => {
                let [AggregateCall { function, args, filter: None, .. }] = calls.as_slice() else {
                    return None;
                };
                let descending = match function {
                    AggregateFunction::Max => true,
                    AggregateFunction::Min => false,
                    _ => return None,
                };
                Some(Self {
                    groups: keys,
                    order: vec![SortKey { column: args[0], descending, nulls_first: false }],
                    count: 1,
                })
            }
            _ => None,
        }
    }
}

/// A join of whose matches only the nearest are used. All expressions read the joined row.
struct Lookup<'p> {
    join: &'p Plan,
    /// The index of the input that is looked up.
    side: usize,
    /// That input's operands of the equalities.
    keys: Vec<ScalarExpr>,
    sort_values: Vec<ScalarExpr>,
    /// The condition that rejects the rows which sort first, and its position.
    bound: Inequality,
    bound_position: usize,
}

impl<'p> Lookup<'p> {
    fn of(join: &'p Plan, projection: &[ScalarExpr], selection: &Selection<'_>) -> Option<Self> {
        let Node::Join { left, right, kind, condition, .. } = &join.node else { return None };
        let width = left.schema.len();
        let sort_values =
            Vec::from_iter(selection.order.iter().map(|key| marked(projection[key.column].clone())));
        let side = side_of(sort_values.first()?, width)?;
        let is_looked_up = |expr: &ScalarExpr| side_of(expr, width) == Some(side) && is_movable(expr);
        let is_outer = |expr: &ScalarExpr| side_of(expr, width) == Some(1 - side);

        let is_eligible = matches!((kind, side), (JoinKind::Inner, _) | (JoinKind::Left, 1))
            && !is_append_join(join)
            && !has_few_rows(left)
            && !has_few_rows(right)
            && sort_values.iter().all(is_looked_up)
            && selection.groups.iter().all(|group| is_outer(&projection[*group]));
        if !is_eligible {
            return None;
        }

        let sorted = source_value(&sort_values[0], join, side);
        let mut keys = Vec::new();
        let mut bounds = Vec::new();
        for (position, condition) in
            condition.iter().enumerate().filter(|(_, condition)| !is_outer(condition))
        {
            if let Some((_, first, second)) = split_equality(condition) {
                let (key, outer) = if is_outer(first) { (second, first) } else { (first, second) };
                if !is_looked_up(key)
                    || !is_outer(outer)
                    || !has_exact_equality(key.data_type(), outer.data_type())
                {
                    return None;
                }
                keys.push(key.clone());
                continue;
            }

            let inequality = Inequality::of(condition, width)?;
            if !is_same_expr(&source_value(&inequality.operands[side], join, side), &sorted) {
                return None;
            }
            // A bound in the other direction rejects only the rows that sort last, so it changes no rank.
            if (inequality.smaller_side == side) == selection.order[0].descending {
                bounds.push((position, inequality));
            }
        }

        let [(bound_position, mut bound)] = <[_; 1]>::try_from(bounds).ok()?;
        bound.operands = bound.operands.map(marked);
        let is_exact = bound.operands.iter().all(is_movable) && !is_approximate(&sorted.data_type().kind);
        is_exact.then_some(Self { join, side, keys, sort_values, bound, bound_position })
    }

    /// The join with the additional bound, and with its original columns.
    fn bounded_join(&self, selection: &Selection<'_>) -> Option<Plan> {
        let Node::Join { left, right, kind, condition, ttl, .. } = &self.join.node else { return None };
        let mut inputs = [Plan::clone(left), Plan::clone(right)];
        let start = self.side * left.schema.len();
        let end = start + inputs[self.side].schema.len();
        inputs[self.side].replace(|input| self.with_neighbor(input, start, selection));

        let extended = &inputs[self.side].schema;
        let added = start + extended.len() - end;
        let shift = |expr: &ScalarExpr| expr.remap_columns(&|at| if at < end { at } else { at + added });
        let neighbor = column(extended, extended.len() - 1).remap_columns(&|at| start + at);

        // The index uses the first two inequalities.
        let mut conditions = Vec::from_iter(condition.iter().map(shift));
        conditions[..=self.bound_position].rotate_right(1);
        conditions.insert(0, self.violates_bound(neighbor, shift(&self.bound.operands[1 - self.side]))?);

        let [left, right] = inputs;
        let projection = all_columns(&self.join.schema).iter().map(shift).collect();
        Some(calc_over(
            join(left, right, *kind, conditions, *ttl),
            None,
            projection,
            self.join.schema.clone(),
        ))
    }

    /// Appends the bounded value of the row that sorts `count` rows earlier. The input's columns begin at `start`
    /// in the joined row.
    fn with_neighbor(&self, input: Plan, start: usize, selection: &Selection<'_>) -> Plan {
        let arguments = [self.bound.operands[self.side].clone(), literal_int(selection.count)];
        let values = arguments.iter().chain(&self.keys).chain(&self.sort_values);
        let (input, mut args) =
            input.with_columns(&Vec::from_iter(values.map(|value| value.remap_columns(&|at| at - start))));
        let mut partition = args.split_off(arguments.len());
        let sort_columns = partition.split_off(self.keys.len());

        let mut order = Vec::from_iter(
            selection.order.iter().zip(sort_columns).map(|(key, column)| SortKey { column, ..*key }),
        );
        order[0].nulls_first = false;

        let neighbor = Column::new(NEIGHBOR_COLUMN, arguments[0].data_type().clone().with_nullable(true));
        let lag = AggregateCall {
            args,
            arg_types: arguments.iter().map(|argument| argument.data_type().clone()).collect(),
            data_type: neighbor.data_type.clone(),
            name: neighbor.name.clone(),
            ..number_call(AggregateFunction::Lag)
        };
        let mut schema = input.schema.clone();
        schema.push(neighbor);

        // With an unbounded frame, a window in time order neither waits for watermarks nor drops late rows.
        let frame = Frame { rows: true, start: Bound::Unbounded, end: Bound::Unbounded };
        let input = PlanRef::new(input);
        let node = Node::Over {
            input,
            partition,
            order,
            frame,
            frame_scale: 0,
            extended_frame: None,
            calls: vec![lag],
        };
        Plan { node, schema }
    }

    /// An inequality that holds if `neighbor` is NULL, or does not satisfy the bound `limit`.
    fn violates_bound(&self, neighbor: ScalarExpr, limit: ScalarExpr) -> Option<ScalarExpr> {
        let is_strict = !self.bound.is_strict
            && [&neighbor, &limit].iter().all(|value| has_distinct_ordinals(value.data_type()));
        let (operator, if_null) = match (self.bound.smaller_side == self.side, is_strict) {
            (true, true) => (">", INFINITY),
            (true, false) => (">=", INFINITY),
            (false, true) => ("<", -INFINITY),
            (false, false) => ("<=", -INFINITY),
        };
        call(operator, vec![ordinal(&[], neighbor, if_null), ordinal(&[], limit, if_null)]).ok()
    }
}

/// The value that an expression on one input of a join is a copy or a widening cast of. Expressions with the same
/// result sort alike.
fn source_value(expr: &ScalarExpr, join: &Plan, side: usize) -> ScalarExpr {
    let inputs = join.inputs();
    let mut value = expr.remap_columns(&|at| at - side * inputs[0].schema.len());
    if let Node::Calc { projection, .. } = &inputs[side].node {
        value = value.inline_columns(projection);
    }

    let mut source = &value;
    loop {
        source = marked_operand(source).unwrap_or(source);
        match source {
            ScalarExpr::Cast { input, data_type, .. }
                if is_widening(&input.data_type().kind, &data_type.kind) =>
            {
                source = input
            }
            _ => return source.clone(),
        }
    }
}

fn is_widening(from: &TypeKind, to: &TypeKind) -> bool {
    use TypeKind::{BigInt, Date, Timestamp, TimestampLtz};
    match (from, to) {
        (Date, Timestamp(..=6)) => true,
        (Timestamp(from), Timestamp(to @ ..=6)) | (TimestampLtz(from), TimestampLtz(to @ ..=6)) => from <= to,
        _ => is_integer(from) && *to == BigInt,
    }
}
