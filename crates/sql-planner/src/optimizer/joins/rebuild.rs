//! Builds the plan of a join graph in a given order.
//!
//! Invariant: in each subtree, all columns of an equivalence class are equal, so one equality per class joins two
//! subtrees.

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::expr::error_values::true_on_error;
use streamkeeper_sql_expr::spec::{JoinKind, JoinSide};
use streamkeeper_types::schema::{DataType, TypeKind};

use super::graph::{JoinGraph, Predicate};
use super::tree::{JoinTree, RelationSet, is_subset};
use crate::optimizer::calc::{calc_over, with_filter};
use crate::plan::{BuildSide, JoinAlgorithm, Node, Plan, PlanRef, Schema, column, join_schema};

/// Builds the joins in the order of `tree`, and projects the result to `schema`, the columns of the written
/// plan.
pub(super) fn rebuild(graph: &JoinGraph, tree: &JoinTree, schema: Schema) -> Plan {
    let joined = build_subtree(graph, tree);
    let projection =
        graph.output.iter().map(|number| column(&joined.plan.schema, position(&joined.columns, *number)));
    let projection = projection.collect();
    calc_over(joined.plan, None, projection, schema)
}

struct Subtree {
    plan: Plan,
    /// The graph-wide number of each output column.
    columns: Vec<usize>,
}

fn build_subtree(graph: &JoinGraph, tree: &JoinTree) -> Subtree {
    match tree {
        JoinTree::Relation(relation) => filtered_relation(graph, *relation),
        JoinTree::Join(left, right) => join(graph, left, right),
    }
}

fn filtered_relation(graph: &JoinGraph, index: usize) -> Subtree {
    let relation = &graph.relations[index];
    let plan = Plan::clone(&relation.plan);
    let columns: Vec<usize> = (relation.offset..relation.offset + plan.schema.len()).collect();
    if relation.dependency.is_some() {
        return Subtree { plan, columns };
    }

    let mut conditions = Vec::new();
    for class in &graph.classes {
        let class_columns: Vec<usize> =
            class.columns.iter().copied().filter(|at| graph.owners[*at] == index).collect();
        conditions.extend(
            class_columns.windows(2).map(|pair| equality(&plan.schema, &columns, [pair[0], pair[1]])),
        );
    }
    let local_predicates = graph.predicates.iter().filter(|predicate| predicate.required == 1 << index);
    conditions.extend(local_predicates.map(|predicate| renumber_columns(&predicate.condition, &columns)));
    Subtree { plan: with_filter(plan, conditions), columns }
}

fn join(graph: &JoinGraph, left_tree: &JoinTree, right_tree: &JoinTree) -> Subtree {
    let sets = [left_tree.relations(), right_tree.relations()];
    let left = build_subtree(graph, left_tree);
    let right = build_subtree(graph, right_tree);
    let mut columns = [left.columns, right.columns].concat();

    let on_joined_row = |predicate: &Predicate| renumber_columns(&predicate.condition, &columns);
    // Beside a predicate itself, its weaker form only keeps it from becoming a key, which all rows would evaluate.
    let has_keys = key_pairs(graph, sets).next().is_some();
    let is_needed = |predicate: &&Predicate| !has_keys || !is_subset(predicate.required, sets[0] | sets[1]);
    let weakened = graph.weakened_between(sets[0], sets[1]).filter(is_needed);
    let mut predicates = Vec::from_iter(weakened.map(on_joined_row).map(true_on_error));
    predicates.extend(graph.predicates_between(sets[0], sets[1]).map(on_joined_row));

    let dependency = graph.dependency(sets[1]);
    let kind = dependency.map_or(JoinKind::Inner, |dependency| dependency.kind);
    let schema = join_schema(&left.plan.schema, &right.plan.schema, kind);
    let condition = match dependency {
        Some(dependency) => {
            dependency.condition.iter().map(|condition| renumber_columns(condition, &columns)).collect()
        }
        None => {
            let keys = key_pairs(graph, sets).map(|pair| equality(&schema, &columns, pair));
            keys.chain(predicates.drain(..)).collect()
        }
    };

    columns.truncate(schema.len());
    let build =
        hinted_side(graph, right_tree, JoinSide::Right).or(hinted_side(graph, left_tree, JoinSide::Left));
    let left = PlanRef::new(left.plan);
    let right = PlanRef::new(right.plan);
    let node = Node::Join {
        left,
        right,
        kind,
        condition,
        ttl: [None; 2],
        build,
        algorithm: JoinAlgorithm::Streaming,
    };
    Subtree { plan: with_filter(Plan { node, schema }, predicates), columns }
}

/// The join keys: a left and a right column from each equivalence class that spans both sides.
fn key_pairs(graph: &JoinGraph, [left, right]: [RelationSet; 2]) -> impl Iterator<Item = [usize; 2]> {
    graph.classes.iter().filter_map(move |class| {
        let first_in =
            |set: RelationSet| class.columns.iter().copied().find(|at| set >> graph.owners[*at] & 1 == 1);
        Some([first_in(left)?, first_in(right)?])
    })
}

fn hinted_side(graph: &JoinGraph, tree: &JoinTree, side: JoinSide) -> Option<BuildSide> {
    let JoinTree::Relation(relation) = tree else { return None };
    graph.relations[*relation].hint.map(|hint| BuildSide { side, is_broadcast: hint.is_broadcast })
}

fn equality(schema: &Schema, columns: &[usize], pair: [usize; 2]) -> ScalarExpr {
    let args = pair.map(|number| column(schema, position(columns, number)));
    let nullable = args.iter().any(|arg| arg.data_type().nullable);
    ScalarExpr::Call {
        function: "=",
        args: args.into(),
        data_type: DataType::from(TypeKind::Boolean).with_nullable(nullable),
    }
}

fn renumber_columns(condition: &ScalarExpr, columns: &[usize]) -> ScalarExpr {
    condition.remap_columns(&|number| position(columns, number))
}

fn position(columns: &[usize], number: usize) -> usize {
    columns
        .iter()
        .position(|column| *column == number)
        .expect("a predicate is placed above the relations that it reads")
}
