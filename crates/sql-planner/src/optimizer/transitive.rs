//! Optimizer rule that copies a predicate on a join key to the other input of the join.
//!
//! With `a.day = b.day` and `b.day IN (7, 8)`, the scan of `a` also gets `a.day IN (7, 8)`, and can skip
//! partitions. The rule runs after filter pushdown, so it does not matter where the predicate was written.
//!
//! Invariant: a copied predicate is redundant. It removes only rows that have no effect on the result.

use streamkeeper_sql_expr::expr::{ScalarExpr, conjuncts};
use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_types::schema::DataType;

use super::calc::{calc_over, is_movable, node_count, partition_pushable, with_filter};
use super::filters::{admits_filters, common_conditions, push_through, remaining_conditions};
use super::sharing::{TopDownRule, Walk};
use crate::plan::join::{JoinStrategy, classify, drops_unmatched_rows, has_exact_equality};
use crate::plan::{Node, Plan, PlanRef, Schema, column, is_same_expr};

/// The maximum number of predicates that are tracked for a relation.
const MAX_PREDICATES: usize = 32;

/// The maximum number of nodes in a predicate that is copied across a join key.
const MAX_PREDICATE_NODES: usize = 2_000;

pub(super) struct TransitivePredicates;

impl TopDownRule for TransitivePredicates {
    /// Predicates on single columns that all relevant rows satisfy.
    type Demand = Vec<ScalarExpr>;

    fn unrestricted(_plan: &Plan) -> Self::Demand {
        Vec::new()
    }

    fn rewrite(&self, plan: Plan, mut conditions: Self::Demand, walk: &mut Walk<'_, Self>) -> Plan {
        if !conditions.is_empty() {
            conditions = remaining_conditions(conditions, &known_predicates(&plan));
        }

        let is_regular_join = classify(&plan).is_some_and(|join| join.strategy == JoinStrategy::Regular);
        let schema = plan.schema;
        match plan.node {
            Node::Calc { input, filter, projection } => {
                let is_pushable = admits_filters(&projection);
                let is_copy =
                    |column: usize| is_pushable && matches!(projection[column], ScalarExpr::Column { .. });
                let (pushed, remaining) = partition_pushable(conditions, is_copy);
                let below = pushed.iter().map(|condition| condition.inline_columns(&projection));
                let input = walk.adapt(input.into_plan(), below.collect());
                with_filter(calc_over(input, filter, projection, schema), remaining)
            }
            Node::Join { left, right, kind, condition, ttl, build, algorithm } if is_regular_join => {
                let [pushed_left, pushed_right] =
                    input_predicates([&left, &right], kind, &condition, conditions);
                let left = PlanRef::new(walk.adapt(left.into_plan(), pushed_left));
                let right = PlanRef::new(walk.adapt(right.into_plan(), pushed_right));
                Plan { node: Node::Join { left, right, kind, condition, ttl, build, algorithm }, schema }
            }
            node @ (Node::LookupJoin { .. } | Node::Shared { .. }) => with_filter(
                Plan { node, schema }.map_inputs(&mut |input| walk.adapt(input, Vec::new())),
                conditions,
            ),
            node => push_through(Plan { node, schema }, conditions, walk),
        }
    }

    fn can_share(_plan: &Plan, _conditions: &Self::Demand) -> bool {
        true
    }

    fn merge(_plan: &Plan, demands: &[&Self::Demand]) -> Option<Self::Demand> {
        Some(common_conditions(demands))
    }

    fn narrow(plan: Plan, applied: &Self::Demand, conditions: Self::Demand, schema: Schema) -> Plan {
        with_filter(Plan { node: plan.node, schema }, remaining_conditions(conditions, applied))
    }
}

/// The predicates to push into each input of a join. They consist of the `demanded` predicates, and those
/// inferred from the other input.
fn input_predicates(
    inputs: [&PlanRef; 2],
    kind: JoinKind,
    on: &[ScalarExpr],
    mut demanded: Vec<ScalarExpr>,
) -> [Vec<ScalarExpr>; 2] {
    let left_column_count = inputs[0].schema.len();
    // A predicate is not pushed into the NULL-padded side: the matches of a removed row would be emitted with
    // NULLs instead of being dropped.
    demanded.retain(|predicate| !is_padded(kind)[side_of(predicate, left_column_count)]);

    let mut known_true = predicates_of_inputs(inputs);
    known_true.extend(demanded.iter().cloned());
    let copies = copy_across_keys(&known_true, on);
    let is_safe = |copy: &ScalarExpr| drops_unmatched_rows(kind)[side_of(copy, left_column_count)];

    let mut pushed: [Vec<ScalarExpr>; 2] = Default::default();
    for predicate in demanded.into_iter().chain(copies.into_iter().filter(is_safe)) {
        let side = side_of(&predicate, left_column_count);
        add_distinct(&mut pushed[side], predicate.remap_columns(&|column| column - side * left_column_count));
    }
    pushed
}

/// For the left and the right input: whether the join can replace its columns with NULLs.
fn is_padded(kind: JoinKind) -> [bool; 2] {
    [matches!(kind, JoinKind::Right | JoinKind::Full), matches!(kind, JoinKind::Left | JoinKind::Full)]
}

fn side_of(predicate: &ScalarExpr, left_column_count: usize) -> usize {
    usize::from(predicate.columns()[0] >= left_column_count)
}

fn add_distinct(predicates: &mut Vec<ScalarExpr>, predicate: ScalarExpr) {
    if predicates.len() < MAX_PREDICATES
        && !predicates.iter().any(|existing| is_same_expr(existing, &predicate))
    {
        predicates.push(predicate);
    }
}

/// Copies each predicate across the join keys. In each copy, the predicate's column is replaced by a value
/// that `on` equates with that column.
fn copy_across_keys(predicates: &[ScalarExpr], on: &[ScalarExpr]) -> Vec<ScalarExpr> {
    let mut copies = Vec::new();
    for condition in on {
        let ScalarExpr::Call { function: "=", args, .. } = condition else { continue };
        for (key, value) in [(&args[0], &args[1]), (&args[1], &args[0])] {
            let ScalarExpr::Column { index, .. } = key else { continue };
            if value.columns().len() != 1
                || !is_movable(value)
                || !has_exact_equality(key.data_type(), value.data_type())
            {
                continue;
            }
            let on_key = predicates.iter().filter(|predicate| predicate.columns() == [*index]);
            copies.extend(on_key.map(|predicate| substitute_column(predicate, value)));
        }
    }
    copies
}

/// The predicate with `value` in place of its column. The value may be nullable where the column was not.
fn substitute_column(predicate: &ScalarExpr, value: &ScalarExpr) -> ScalarExpr {
    let widened = |data_type: DataType| {
        let nullable = data_type.nullable || value.data_type().nullable;
        data_type.with_nullable(nullable)
    };
    predicate.rewrite(&|expr| match expr {
        ScalarExpr::Column { .. } => value.clone(),
        ScalarExpr::Call { function, args, data_type } => {
            ScalarExpr::Call { function, args, data_type: widened(data_type) }
        }
        ScalarExpr::Cast { input, data_type, try_cast } => {
            ScalarExpr::Cast { input, data_type: widened(data_type), try_cast }
        }
        other => other,
    })
}

/// The known predicates of both inputs of a join, over their concatenated columns.
fn predicates_of_inputs([left, right]: [&PlanRef; 2]) -> Vec<ScalarExpr> {
    let left_column_count = left.schema.len();
    let mut predicates = cached_predicates(left);
    predicates.extend(
        cached_predicates(right)
            .iter()
            .map(|predicate| predicate.remap_columns(&|at| at + left_column_count)),
    );
    predicates
}

fn cached_predicates(plan: &PlanRef) -> Vec<ScalarExpr> {
    #[derive(Clone)]
    struct KnownPredicates(Vec<ScalarExpr>);

    plan.property(|plan| KnownPredicates(known_predicates(plan))).0
}

/// Predicates on single columns that all rows of a plan satisfy.
fn known_predicates(plan: &Plan) -> Vec<ScalarExpr> {
    let inherited = match (&plan.node, plan.input_refs().as_slice()) {
        (Node::Calc { input, filter, .. }, _) => {
            let mut predicates = cached_predicates(input);
            predicates.extend(filter.iter().flat_map(conjuncts).filter(is_worth_copying));
            predicates
        }
        (Node::Join { left, right, kind, condition, .. }, _) => {
            let mut predicates = predicates_of_inputs([left, right]);
            if matches!(kind, JoinKind::Inner | JoinKind::Semi) {
                predicates.extend(copy_across_keys(&predicates, condition));
            }
            predicates.retain(|predicate| !is_padded(*kind)[side_of(predicate, left.schema.len())]);
            predicates
        }
        (_, [input]) => cached_predicates(input),
        _ => Vec::new(),
    };
    if inherited.is_empty() {
        return inherited;
    }

    let origins = plan.origins();
    let mut predicates = Vec::new();
    for predicate in inherited {
        let read = predicate.columns();
        for copy in (0..origins.len()).filter(|at| origins[*at] == read && !plan.schema[*at].proctime) {
            add_distinct(&mut predicates, substitute_column(&predicate, &column(&plan.schema, copy)));
        }
    }
    predicates
}

/// Whether a predicate can usefully be copied across a join key. `IS NOT NULL` cannot: a join on the column
/// discards NULLs anyway.
fn is_worth_copying(predicate: &ScalarExpr) -> bool {
    predicate.columns().len() == 1
        && is_movable(predicate)
        && node_count(predicate) <= MAX_PREDICATE_NODES
        && !matches!(predicate, ScalarExpr::Call { function: "IS NOT NULL", .. })
}
