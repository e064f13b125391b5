//! Estimates the rows of any set of relations of a join graph, and the cost of joining two sets.
//!
//! Invariant: the estimated row count of a set does not depend on its join order. The count is a product of
//! factors, which are stored as logarithms to avoid overflow.

use streamkeeper_sql_expr::expr::ScalarExpr;

use super::graph::{Connection, EquivalenceClass, JoinGraph, Predicate};
use super::tree::{RelationSet, is_subset, members};
use crate::optimizer::estimates::{
    ColumnEstimate, Estimator, fan_out, join_selectivity, key_domain, max_combinations,
};
use crate::plan::column;
use crate::plan::features::PlanFeatures;
use crate::plan::join_keys::split_equality;
use crate::plan::legacy::PlanChange;

/// The cost of storing a row of the smaller input, relative to the cost of a lookup.
const BUILD_COST: f64 = 2.0;

/// The cost of comparing a pair of rows in a join without keys.
const PAIR_COST: f64 = 0.2;

/// A measured distinct count replaces the assumed one only if it is this many times lower. Samples are noisy.
const MIN_CORRECTION: f64 = 4.0;

pub(super) struct CostModel {
    /// The estimated row count of each relation on its own.
    relation_rows: Vec<f64>,
    /// The logarithms of row count factors, each with a set of relations. A factor applies to every join that
    /// includes all relations of its set.
    factors: Vec<(RelationSet, f64)>,
    keys: Vec<KeyCounts>,
}

/// The logarithms of the distinct counts of a join key.
struct KeyCounts {
    relations: RelationSet,
    /// The count in all relations that are not in `lower`.
    assumed: f64,
    /// The relations with far fewer values, and their counts, in ascending order.
    lower: Vec<(usize, f64)>,
}

impl KeyCounts {
    fn lower_counts(&self, set: RelationSet) -> impl Iterator<Item = f64> {
        self.lower.iter().filter(move |(relation, _)| set >> relation & 1 == 1).map(|(_, count)| *count)
    }

    /// The row count of a set is divided by the distinct counts of all its relations, except for the lowest.
    fn divisor(&self, set: RelationSet) -> f64 {
        let corrections: f64 = self.lower_counts(set).skip(1).map(|count| count - self.assumed).sum();
        f64::from((self.relations & set).count_ones().saturating_sub(1)) * self.assumed + corrections
    }

    /// The highest count among a nonempty subset of the key's relations.
    fn highest(&self, set: RelationSet) -> f64 {
        self.lower_counts(set).nth(set.count_ones() as usize - 1).unwrap_or(self.assumed)
    }
}

impl CostModel {
    /// Builds the model of a join graph. Returns `None` if a relation has no statistics.
    pub(super) fn new(
        graph: &JoinGraph,
        features: PlanFeatures,
        estimator: &mut Estimator<'_>,
    ) -> Option<Self> {
        let mut model = Self { relation_rows: Vec::new(), factors: Vec::new(), keys: Vec::new() };
        let mut columns = Vec::new();
        for relation in &graph.relations {
            let estimate = estimator.estimate(&relation.plan)?;
            model.relation_rows.push(estimate.rows);
            columns.extend(&estimate.columns);
        }

        for (position, relation) in graph.relations.iter().enumerate() {
            let mut rows = model.relation_rows[position];
            if let Some(dependency) = &relation.dependency {
                rows =
                    fan_out(dependency.kind, rows * join_selectivity(&dependency.condition, &columns, rows));
            }
            model.factors.push((1 << position, clamped_ln(rows)));
        }

        let measures_keys = features.includes(PlanChange::ManyToManyEstimates);
        for predicate in &graph.predicates {
            let relations = predicate.weakened_at.unwrap_or(predicate.required);
            let rows = members(relations).map(|at| model.relation_rows[at]).fold(f64::INFINITY, f64::min);
            let mut share = join_selectivity(std::slice::from_ref(&predicate.condition), &columns, rows);
            if measures_keys && let Some(count) = computed_key_count(graph, predicate, estimator) {
                share = share.max(1.0 / count);
            }
            model.factors.push((relations, clamped_ln(share)));
        }

        for class in &graph.classes {
            let domain = key_domain(class.columns.iter().map(|at| columns[*at]));
            let lower =
                if measures_keys { lower_counts(graph, class, domain, estimator) } else { Vec::new() };
            model.keys.push(KeyCounts { relations: class.relations, assumed: domain.ln(), lower });
        }
        model.add_composite_keys(graph, &columns);
        Some(model)
    }

    /// Corrects the estimate for composite keys: relations that share several equivalence classes have fewer
    /// distinct key values than the product of the classes' distinct counts.
    fn add_composite_keys(&mut self, graph: &JoinGraph, columns: &[ColumnEstimate]) {
        let mut composites: Vec<RelationSet> = Vec::new();
        for (position, first) in graph.classes.iter().enumerate() {
            let shared =
                graph.classes[position + 1..].iter().map(|second| first.relations & second.relations);
            composites.extend(shared.filter(|relations| relations.count_ones() > 1));
        }
        composites.sort_unstable();
        composites.dedup();

        for relations in composites {
            let parts = graph.classes.iter().filter(|class| is_subset(relations, class.relations));
            let key_columns = |relation: usize| {
                let relation_columns = parts
                    .clone()
                    .flat_map(|class| &class.columns)
                    .filter(move |at| graph.owners[**at] == relation);
                relation_columns.map(|at| columns[*at])
            };
            let bounds = members(relations).filter_map(|relation| max_combinations(key_columns(relation)));
            let log_bound = bounds.fold(f64::INFINITY, f64::min).ln();
            let counts =
                self.keys[..graph.classes.len()].iter().filter(|key| is_subset(relations, key.relations));
            let log_product: f64 = counts.map(|key| key.highest(relations)).sum();
            self.keys.push(KeyCounts {
                relations,
                assumed: (log_bound - log_product).min(0.0),
                lower: Vec::new(),
            });
        }
    }

    /// The estimated row count of the join of a set of relations.
    pub(super) fn estimated_rows(&self, set: RelationSet) -> f64 {
        if set.is_power_of_two() {
            return self.relation_rows[set.trailing_zeros() as usize];
        }

        let mut log_rows = 0.0;
        for (required, factor) in &self.factors {
            if is_subset(*required, set) {
                log_rows += factor;
            }
        }
        for key in &self.keys {
            log_rows -= key.divisor(set);
        }
        log_rows.exp().clamp(1.0, f32::MAX.into())
    }
}

/// Measures [`KeyCounts::lower`] for a class whose assumed distinct count is `domain`.
fn lower_counts(
    graph: &JoinGraph,
    class: &EquivalenceClass,
    domain: f64,
    estimator: &mut Estimator<'_>,
) -> Vec<(usize, f64)> {
    let mut counts = Vec::new();
    for columns in class.columns.chunk_by(|a, b| graph.owners[*a] == graph.owners[*b]) {
        let owner = graph.owners[columns[0]];
        let relation = &graph.relations[owner];
        let key = column(&relation.plan.schema, columns[0] - relation.offset);
        if let Some(count) = estimator.distinct_count(&relation.plan, &[key])
            && count * MIN_CORRECTION < domain
        {
            counts.push((owner, count.ln()));
        }
    }
    counts.sort_by(|a, b| a.1.total_cmp(&b.1));
    counts
}

/// The higher distinct count of the operands of an equality, if each of them reads one relation.
fn computed_key_count(
    graph: &JoinGraph,
    predicate: &Predicate,
    estimator: &mut Estimator<'_>,
) -> Option<f64> {
    let (_, first, second) = split_equality(&predicate.condition)?;
    let mut count = |operand: &ScalarExpr| {
        let columns = operand.columns();
        let owner = graph.owners[*columns.first()?];
        if columns.iter().any(|column| graph.owners[*column] != owner) {
            return None;
        }
        let relation = &graph.relations[owner];
        estimator.distinct_count(&relation.plan, &[operand.remap_columns(&|at| at - relation.offset)])
    };
    Some(count(first)?.max(count(second)?))
}

/// The cost of one join, excluding the cost of its inputs. Its output rows are charged to the join that
/// consumes them.
pub(super) fn join_cost(connection: Connection, left_rows: f64, right_rows: f64) -> f64 {
    let pairs = if connection < Connection::Predicate { 0.0 } else { left_rows * right_rows };
    left_rows + right_rows + BUILD_COST * left_rows.min(right_rows) + PAIR_COST * pairs
}

fn clamped_ln(factor: f64) -> f64 {
    factor.max(f64::MIN_POSITIVE).ln()
}
