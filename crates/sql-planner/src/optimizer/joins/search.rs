//! Searches for the order in which to join the relations of a graph.
//!
//! Invariant: an order with fewer keyless joins always wins, regardless of its estimated cost. Estimates can
//! be far off, and a keyless join is quadratic and runs in one subtask. The same then holds for joins on
//! [partial keys](super::partial_keys).

use streamkeeper_sql_expr::spec::JoinKind;

use super::cost::{CostModel, join_cost};
use super::graph::{Connection, JoinGraph};
use super::tree::{JoinTree, RelationSet, members};

/// The maximum number of relations for which all join orders are compared. That search takes 3^n steps.
const MAX_EXHAUSTIVE_RELATIONS: usize = 10;

/// The written order is replaced only if its cost exceeds this multiple of the best cost, plus
/// [`NEGLIGIBLE_COST`].
const TOLERATED_COST_RATIO: f64 = 1.1;

const NEGLIGIBLE_COST: f64 = 200.0;

/// The cost of a tree, which is compared field by field.
#[derive(Debug, Clone, Copy, Default, PartialEq, PartialOrd)]
struct Cost {
    /// A penalty for joins without a whole key: the sum of the [`Connection`] values of all joins.
    missing_keys: usize,
    work: f64,
}

impl Cost {
    fn plus(self, other: Self) -> Self {
        Self { missing_keys: self.missing_keys + other.missing_keys, work: self.work + other.work }
    }

    fn of_join(connection: Connection, left_rows: f64, right_rows: f64) -> Self {
        Self { missing_keys: connection as usize, work: join_cost(connection, left_rows, right_rows) }
    }

    fn of_tree(tree: &JoinTree, graph: &JoinGraph, model: &CostModel) -> Self {
        let costs = tree.joins().into_iter().map(|(left, right)| {
            let connection = graph.connection(left, right).unwrap_or(Connection::CrossProduct);
            Self::of_join(connection, model.estimated_rows(left), model.estimated_rows(right))
        });
        costs.fold(Self::default(), Self::plus)
    }
}

/// The order with the lowest estimated cost.
pub(super) fn cheapest_order(graph: &JoinGraph, model: &CostModel) -> JoinTree {
    let best = if graph.relations.len() <= MAX_EXHAUSTIVE_RELATIONS {
        exhaustive_search(graph, model)
    } else {
        greedy_search(graph, |left, right| model.estimated_rows(left | right))
    };
    let Some(best) = best else { return graph.written.clone() };

    let mut tolerated = Cost::of_tree(&best, graph, model);
    tolerated.work = tolerated.work * TOLERATED_COST_RATIO + NEGLIGIBLE_COST;
    if Cost::of_tree(&graph.written, graph, model) <= tolerated { graph.written.clone() } else { best }
}

/// The join order to use without statistics. It is the written order, except that semi joins come first and
/// cross products last.
pub(super) fn order_without_statistics(graph: &JoinGraph) -> JoinTree {
    let is_semi_join = |right: RelationSet| {
        graph
            .dependency(right)
            .is_some_and(|dependency| dependency.kind == JoinKind::Semi && dependency.required != 0)
    };
    let penalty = |tree: &JoinTree| {
        let joins = tree.joins().into_iter();
        let missing_keys: usize = joins
            .clone()
            .filter_map(|(left, right)| graph.connection(left, right))
            .map(|connection| connection as usize)
            .sum();
        let unfiltered: u32 =
            joins.filter(|(_, right)| is_semi_join(*right)).map(|(left, _)| left.count_ones()).sum();
        (missing_keys, unfiltered)
    };

    let tree = greedy_search(graph, |left, right| {
        (!is_semi_join(right), right.trailing_zeros(), left.trailing_zeros())
    });
    tree.filter(|tree| penalty(tree) < penalty(&graph.written)).unwrap_or_else(|| graph.written.clone())
}

/// The connection between two sets when `left` is the left input. An inner join is considered in one
/// orientation only, with the earlier relation on the left.
fn oriented_connection(graph: &JoinGraph, left: RelationSet, right: RelationSet) -> Option<Connection> {
    if graph.dependency(right).is_none() && right.trailing_zeros() < left.trailing_zeros() {
        return None;
    }
    graph.connection(left, right)
}

/// Finds the cheapest join tree by dynamic programming over all subsets of the relations.
fn exhaustive_search(graph: &JoinGraph, model: &CostModel) -> Option<JoinTree> {
    let all = graph.all_relations();
    let rows: Vec<f64> = (0..=all).map(|set| model.estimated_rows(set)).collect();
    // For each set of relations: its lowest cost, and the left input that achieves it.
    let mut best: Vec<Option<(Cost, RelationSet)>> = vec![None; rows.len()];

    for set in 1..=all {
        if set.is_power_of_two() {
            best[set as usize] = Some((Cost::default(), 0));
        }
        let subsets =
            std::iter::successors(Some(set), |left| Some((left - 1) & set).filter(|left| *left != 0));
        for left in subsets.skip(1) {
            let right = set ^ left;
            let Some((left_cost, _)) = best[left as usize] else { continue };
            let Some((right_cost, _)) = best[right as usize] else { continue };
            let Some(connection) = oriented_connection(graph, left, right) else { continue };

            let cost = Cost::of_join(connection, rows[left as usize], rows[right as usize])
                .plus(left_cost)
                .plus(right_cost);
            if best[set as usize].is_none_or(|(lowest, _)| cost < lowest) {
                best[set as usize] = Some((cost, left));
            }
        }
    }
    best_tree(all, &best)
}

fn best_tree(set: RelationSet, best: &[Option<(Cost, RelationSet)>]) -> Option<JoinTree> {
    if set.is_power_of_two() {
        return Some(JoinTree::Relation(set.trailing_zeros() as usize));
    }
    let (_, left) = best[set as usize]?;
    Some(JoinTree::join(best_tree(left, best)?, best_tree(set ^ left, best)?))
}

/// Repeatedly joins the two subtrees with the best connection. Ties are broken by the lowest `rank`.
fn greedy_search<K: PartialOrd>(
    graph: &JoinGraph,
    rank: impl Fn(RelationSet, RelationSet) -> K,
) -> Option<JoinTree> {
    let mut trees: Vec<JoinTree> = members(graph.all_relations()).map(JoinTree::Relation).collect();
    while trees.len() > 1 {
        let sets: Vec<RelationSet> = trees.iter().map(JoinTree::relations).collect();
        let mut best = None;
        for (left, right) in (0..sets.len()).flat_map(|left| (0..sets.len()).map(move |right| (left, right)))
        {
            if left == right {
                continue;
            }
            let Some(connection) = oriented_connection(graph, sets[left], sets[right]) else { continue };
            let key = (connection as usize, rank(sets[left], sets[right]));
            if best.as_ref().is_none_or(|(lowest, _, _)| key < *lowest) {
                best = Some((key, left, right));
            }
        }

        let (_, left, right) = best?;
        trees[left] = JoinTree::join(trees[left].clone(), trees[right].clone());
        trees.remove(right);
    }
    trees.pop()
}
