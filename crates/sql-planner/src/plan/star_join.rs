//! Rewrites a chain of joins that look up one row each, so that it stores its wide rows once.
//!
//! In `orders LEFT JOIN customers … LEFT JOIN products …`, each join stores all orders, with the columns of
//! the joins before it. A *star join* materializes late instead. Each join stores only the key of an order and its
//! *reference*, the columns that the condition reads, and a [`Node::MultiJoin`] assembles the results by key:
//!
//! ```text
//! orders -+--------------------------------------------+
//!         +- (id, customer) -- LEFT JOIN customers ----+- MultiJoin by id
//!         +- (id, product) --- LEFT JOIN products -----+
//! ```
//!
//! A retraction reaches the stored row of one of these narrow joins only if it has the same reference. A
//! source may send only the key of a deleted row, or repeat an insert, so the references of a source are
//! stored by key as well.
//!
//! Broadcasting the dimensions would store less data, but a copy in each subtask, and their size is unknown.
//!
//! Invariant: the fact table has an upsert key, and each dimension has at most one match for a row at any
//! time.

use std::collections::BTreeSet;
use std::time::Duration;

use streamkeeper_sql_expr::expr::{ScalarExpr, call, literal_boolean};
use streamkeeper_sql_expr::spec::JoinKind;

use super::changelog::is_changelog;
use super::dag::Rewrites;
use super::join::{JoinStrategy, classify};
use super::keys::Keys;
use super::retractions::{Multiplicity, RetractionAnalysis, RowIdentity, has_unverified_retractions};
use super::{Column, JoinAlgorithm, Node, Plan, PlanRef, Schema, all_columns, column, join_schema};

/// The plan decision that disables the star join rewrite for a job. The planner records it for a job that
/// starts with a state TTL, because only a chain of joins can join the retraction of an expired row.
pub const CHAINS_DECISION: &str = "chains";

/// Minimum number of joins in a chain that is rewritten. A shorter chain stores little more than the star
/// join would.
const MIN_DIMENSIONS: usize = 4;

/// Rewrites the eligible join chains in a job's plans to star joins. `is_shared` returns whether a node has
/// several consumers.
pub fn rewrite<'p>(
    plans: impl Iterator<Item = &'p mut Plan>,
    is_shared: &dyn Fn(&Plan) -> bool,
    analysis: RetractionAnalysis,
) {
    let rule = |plan: &Plan| as_star_join(plan, is_shared, analysis);
    let mut rewrites = Rewrites::default();
    for plan in plans {
        plan.replace(|plan| rewrite_node(plan, &rule, &mut rewrites));
    }
}

fn rewrite_node(plan: Plan, rule: &dyn Fn(&Plan) -> Option<Plan>, rewrites: &mut Rewrites<PlanRef>) -> Plan {
    let plan = rule(&plan).unwrap_or(plan);
    plan.map_input_refs(&mut |input| {
        rewrites.of(input, |input, rewrites| PlanRef::new(rewrite_node(input, rule, rewrites)))
    })
}

fn as_star_join(
    plan: &Plan,
    is_shared: &dyn Fn(&Plan) -> bool,
    analysis: RetractionAnalysis,
) -> Option<Plan> {
    let (join, filter, projection) = match &plan.node {
        Node::Calc { input, filter, projection } if !is_shared(input) => {
            (&**input, filter.clone(), projection.clone())
        }
        Node::Join { .. } => (plan, None, all_columns(&plan.schema)),
        _ => return None,
    };

    let mut star = Star::ending_in(join, is_shared)?;
    if star.dimensions.len() < MIN_DIMENSIONS {
        return None;
    }
    if has_unverified_retractions(&star.fact) && !analysis.normalizes_sources {
        star.store_references();
    }
    star.build(filter, &projection, plan.schema.clone())
}

/// Where a column of a chain comes from.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Origin {
    Fact(usize),
    Dimension { index: usize, column: usize },
}

/// A chain of joins that forms a star. Each join condition reads only the fact table, which is the first left
/// input, and the join's own right input.
struct Star {
    fact: PlanRef,
    key: Vec<usize>,
    /// The `STATE_TTL` hint of the fact table.
    ttl: Option<Duration>,
    dimensions: Vec<Dimension>,
    /// The origin of each output column.
    columns: Vec<Origin>,
}

struct Dimension {
    /// The left join of the dimension with a projection of the fact table. The projection has only the fact's
    /// key and its foreign key columns, `reference`.
    narrow_join: Plan,
    reference: Vec<usize>,
    /// Whether the original join is an inner join. If so, the last column of `narrow_join` is a marker that
    /// is NULL if there is no match.
    is_inner: bool,
}

impl Star {
    /// Finds the longest star that ends in `plan`. If `plan` is a projection, the star ends in its input.
    fn ending_in(plan: &Plan, is_shared: &dyn Fn(&Plan) -> bool) -> Option<Self> {
        let below = |input: &Plan| if is_shared(input) { None } else { Self::ending_in(input, is_shared) };
        match &plan.node {
            Node::Calc { input, filter: None, projection } if matches!(input.node, Node::Join { .. }) => {
                let mut star = below(input)?;
                let origin = |expr: &ScalarExpr| match expr {
                    ScalarExpr::Column { index, .. } => Some(star.columns[*index]),
                    _ => None,
                };
                star.columns = projection.iter().map(origin).collect::<Option<_>>()?;
                Some(star)
            }
            Node::Join { left, ttl, .. } if is_lookup(plan) => {
                let extended = below(left).and_then(|star| star.with_join(plan));
                extended.or_else(|| Self::of_fact(left, ttl[0])?.with_join(plan))
            }
            _ => None,
        }
    }

    fn of_fact(fact: &PlanRef, ttl: Option<Duration>) -> Option<Self> {
        let key = Vec::from_iter(fact.property(Keys::of).upsert().first()?.iter().copied());
        if key.is_empty() || has_unenforced_key(fact) {
            return None;
        }
        let columns = (0..fact.schema.len()).map(Origin::Fact).collect();
        Some(Self { fact: fact.clone(), key, ttl, dimensions: Vec::new(), columns })
    }

    /// Adds a join whose left input has the columns of this star.
    fn with_join(mut self, join: &Plan) -> Option<Self> {
        let Node::Join { right, kind, condition, ttl, .. } = &join.node else { return None };
        let width = self.columns.len();

        let mut reference = BTreeSet::new();
        for read in condition.iter().flat_map(ScalarExpr::columns).filter(|read| *read < width) {
            let Origin::Fact(column) = self.columns[read] else { return None };
            if self.fact.schema[column].data_type.to_arrow().is_nested() {
                return None;
            }
            if !self.key.contains(&column) {
                reference.insert(column);
            }
        }

        let stored: Vec<usize> = self.key.iter().chain(&reference).copied().collect();
        // A narrow join stores only these columns, so retractions must be exact in them.
        if !(RetractionAnalysis { normalizes_sources: false }).of(&self.fact).is_exact_in(&stored) {
            return None;
        }

        let position = |read: usize| match self.columns.get(read) {
            Some(origin) => stored.iter().take_while(|column| Origin::Fact(**column) != *origin).count(),
            None => read - width + stored.len(),
        };
        let left = plain_columns(&self.fact, &stored);
        let is_inner = *kind == JoinKind::Inner;
        let table = if is_inner { with_marker(right) } else { right.clone() };
        let schema = join_schema(&left.schema, &table.schema, JoinKind::Left);
        let node = Node::Join {
            left: PlanRef::new(left),
            right: table,
            kind: JoinKind::Left,
            condition: condition.iter().map(|conjunct| conjunct.remap_columns(&position)).collect(),
            ttl: [self.ttl, ttl[1]],
            build: None,
            algorithm: JoinAlgorithm::Streaming,
        };
        let narrow_join = Plan { node, schema };
        if !Keys::of(&narrow_join).is_ordered_by(&Vec::from_iter(0..stored.len())) {
            return None;
        }

        let index = self.dimensions.len();
        self.dimensions.push(Dimension { narrow_join, reference: reference.into_iter().collect(), is_inner });
        self.columns.extend((0..right.schema.len()).map(|column| Origin::Dimension { index, column }));
        Some(self)
    }

    /// Inserts a node that stores the fact's foreign key columns, and makes the narrow joins read from it.
    /// Retractions then have exactly the values that were inserted.
    fn store_references(&mut self) {
        let references: BTreeSet<usize> =
            self.dimensions.iter().flat_map(|dimension| &dimension.reference).copied().collect();
        if references.is_empty() {
            return;
        }

        let key_width = self.key.len();
        let stored: Vec<usize> = self.key.iter().chain(&references).copied().collect();
        let input = PlanRef::new(plain_columns(&self.fact, &stored));
        let schema = input.schema.clone();
        let identity = RowIdentity { columns: (0..key_width).collect(), multiplicity: Multiplicity::One };
        let exact = PlanRef::new(Plan { node: Node::ExactRetractions { input, identity }, schema });

        for dimension in &mut self.dimensions {
            let positions =
                dimension.reference.iter().map(|column| key_width + references.range(..*column).count());
            if let Node::Join { left, .. } = &mut dimension.narrow_join.node {
                *left = PlanRef::new(plain_columns(&exact, &Vec::from_iter((0..key_width).chain(positions))));
            }
        }
    }

    /// Builds the star join, followed by a filter and a projection of the chain's columns.
    fn build(self, filter: Option<ScalarExpr>, projection: &[ScalarExpr], schema: Schema) -> Option<Plan> {
        let read = projection.iter().chain(&filter).flat_map(ScalarExpr::columns);
        let needed: BTreeSet<Origin> = read.map(|read| self.columns[read]).collect();

        let mut joined_schema: Schema = self.fact.schema.iter().map(without_attributes).collect();
        // `None` marks a column that the chain does not have.
        let mut origins: Vec<Option<Origin>> = (0..joined_schema.len()).map(Origin::Fact).map(Some).collect();
        let mut inputs = vec![self.fact];
        let mut references = Vec::new();
        let mut match_conditions = Vec::new();
        for (index, dimension) in self.dimensions.into_iter().enumerate() {
            let first_added = self.key.len() + dimension.reference.len();
            let mut added = Vec::new();
            for column in 0..dimension.narrow_join.schema.len() - first_added {
                let origin = Origin::Dimension { index, column };
                if needed.contains(&origin) {
                    added.push(first_added + column);
                    origins.push(Some(origin));
                }
            }

            let matches = select_matches(dimension.narrow_join, first_added, &added, dimension.is_inner)?;
            joined_schema.extend_from_slice(&matches.schema[first_added..]);
            origins.resize(joined_schema.len(), None);
            if dimension.is_inner {
                // Test with IS NOT FALSE, because the match flag is NULL in the retraction of an expired row.
                let has_match = column(&joined_schema, joined_schema.len() - 1);
                match_conditions.push(call("IS NOT FALSE", vec![has_match]).ok()?);
            }
            inputs.push(PlanRef::new(matches));
            references.push(dimension.reference);
        }

        let node = Node::MultiJoin { inputs, key: self.key, references, ttl: self.ttl };
        let input = PlanRef::new(Plan { node, schema: joined_schema }.filter(match_conditions));
        let position =
            |read: usize| origins.iter().take_while(|origin| **origin != Some(self.columns[read])).count();
        let filter = filter.map(|filter| filter.remap_columns(&position));
        let projection = projection.iter().map(|expr| expr.remap_columns(&position)).collect();
        Some(Plan { node: Node::Calc { input, filter, projection }, schema })
    }
}

/// Selects the first `width` columns of a narrow join, and those in `added`. A match flag is appended for an
/// inner join, or if `added` is empty.
fn select_matches(join: Plan, width: usize, added: &[usize], is_inner: bool) -> Option<Plan> {
    let selected = || (0..width).chain(added.iter().copied());
    let mut projection: Vec<ScalarExpr> = selected().map(|index| column(&join.schema, index)).collect();
    let mut schema: Schema = selected().map(|index| without_attributes(&join.schema[index])).collect();

    if is_inner || added.is_empty() {
        let flag = call("IS NOT NULL", vec![column(&join.schema, join.schema.len() - 1)]).ok()?;
        schema.push(Column::new("$matched", flag.data_type().clone().with_nullable(true)));
        projection.push(flag);
    }
    Some(Plan { node: Node::Calc { input: PlanRef::new(join), filter: None, projection }, schema })
}

/// Projects a plan to `columns` without their time attributes, which could change the strategy of a join.
fn plain_columns(input: &PlanRef, columns: &[usize]) -> Plan {
    let projection = columns.iter().map(|index| column(&input.schema, *index)).collect();
    let schema = columns.iter().map(|index| without_attributes(&input.schema[*index])).collect();
    Plan { node: Node::Calc { input: input.clone(), filter: None, projection }, schema }
}

/// Appends a constant TRUE column, which is NULL after a left join without a match.
fn with_marker(input: &PlanRef) -> PlanRef {
    let marker = literal_boolean(true);
    let mut schema = input.schema.clone();
    schema.push(Column::new("$marker", marker.data_type().clone()));
    let mut projection = all_columns(&input.schema);
    projection.push(marker);
    PlanRef::new(Plan { node: Node::Calc { input: input.clone(), filter: None, projection }, schema })
}

fn without_attributes(column: &Column) -> Column {
    Column::new(&column.name, column.data_type.clone())
}

/// Whether a join acts as a dimension lookup. Such a join adds columns to a changelog, and appears to discard
/// few rows.
fn is_lookup(plan: &Plan) -> bool {
    let Node::Join { left, right, kind, condition, algorithm: JoinAlgorithm::Streaming, .. } = &plan.node
    else {
        return false;
    };
    let retains_rows = match kind {
        JoinKind::Left => true,
        JoinKind::Inner => !is_filtered(right),
        _ => false,
    };

    // The condition must not be able to fail: a star join also evaluates it for rows that an earlier inner
    // join discards.
    retains_rows
        && is_changelog(left)
        && condition.iter().all(|conjunct| conjunct.is_deterministic() && !conjunct.can_fail())
        && classify(plan).is_some_and(|join| join.strategy == JoinStrategy::Regular)
        && !has_unenforced_key(right)
}

fn is_filtered(plan: &Plan) -> bool {
    match &plan.node {
        Node::Calc { input, filter, .. } => filter.is_some() || is_filtered(input),
        Node::Join { left, kind, .. } => *kind != JoinKind::Left || is_filtered(left),
        _ => false,
    }
}

/// Whether a plan's keys may be derived from the unenforced primary key of an insert-only table. A join
/// matches all rows that repeat such a key.
fn has_unenforced_key(plan: &Plan) -> bool {
    #[derive(Clone)]
    struct HasUnenforcedKey(bool);

    match &plan.node {
        Node::Scan { table, .. } => !table.is_changelog() && !table.primary_key.is_empty(),
        Node::Aggregate { .. } | Node::Deduplicate { .. } | Node::Rank { rank_end: 1, .. } => false,
        _ => {
            let input_has_unenforced_key =
                |input: &PlanRef| input.property(|input| HasUnenforcedKey(has_unenforced_key(input))).0;
            plan.node.operand_refs().into_iter().any(input_has_unenforced_key)
        }
    }
}
