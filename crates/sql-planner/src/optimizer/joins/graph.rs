//! The join graph: represents a group of joins, and determines the valid join orders of its relations.
//!
//! Inner joins commute, so only their predicates remain. Column equalities form *equivalence classes*: `a.k =
//! b.k` and `b.k = c.k` also connect `a` with `c`. The right input of a left, semi or anti join is a
//! *dependent* relation. It keeps its own condition, and can be joined to any subtree that has the relations
//! which that condition reads:
//!
//! ```text
//! (a JOIN b) SEMI JOIN c ON a.x = c.x   =   (a SEMI JOIN c ON a.x = c.x) JOIN b
//! ```
//!
//! Invariant: expressions number the columns of all relations consecutively, in the written order.

use std::fmt::Write as _;

use streamkeeper_sql_expr::expr::ScalarExpr;
use streamkeeper_sql_expr::spec::JoinKind;

use super::partial_keys::RelationKeys;
use super::tree::{JoinTree, MAX_RELATIONS, RelationSet, is_subset, members};
use crate::optimizer::decisions::shape;
use crate::plan::PlanRef;
use crate::plan::digest::kind_name;

pub(super) struct JoinGraph {
    pub(super) relations: Vec<Relation>,
    /// For each column, the index of the relation that it belongs to.
    pub(super) owners: Vec<usize>,
    pub(super) classes: Vec<EquivalenceClass>,
    /// The predicates of inner joins and filters, except for those in an equivalence class. Predicates that
    /// can fail come last, in the written order.
    pub(super) predicates: Vec<Predicate>,
    pub(super) keys: RelationKeys,
    /// For each written equality of a class, the relations below its join or filter.
    pub(super) equality_scopes: Vec<RelationSet>,
    /// The join order as written in the query.
    pub(super) written: JoinTree,
    /// The columns of the result.
    pub(super) output: Vec<usize>,
}

/// An input of the joins.
pub(super) struct Relation {
    pub(super) plan: PlanRef,
    /// The graph-wide number of the relation's first column.
    pub(super) offset: usize,
    pub(super) dependency: Option<Dependency>,
    /// A hint that makes this relation the build side of its join.
    pub(super) hint: Option<Hint>,
}

#[derive(Clone, Copy)]
pub(super) struct Hint {
    pub(super) is_broadcast: bool,
}

/// A left, semi or anti join's kind, condition and constraint on the join order.
pub(super) struct Dependency {
    pub(super) kind: JoinKind,
    pub(super) condition: Vec<ScalarExpr>,
    /// The relations that must be in the join's left input.
    pub(super) required: RelationSet,
}

/// Columns that are equal, and not NULL, in all rows of the result.
pub(super) struct EquivalenceClass {
    /// The graph-wide column numbers, in ascending order.
    pub(super) columns: Vec<usize>,
    pub(super) relations: RelationSet,
}

pub(super) struct Predicate {
    pub(super) condition: ScalarExpr,
    /// The relations that must be joined before the predicate is evaluated. A predicate that can fail
    /// requires all relations below it in the written plan.
    pub(super) required: RelationSet,
    /// The relations that a fallible predicate reads, if their join can apply a weaker form of it, which accepts
    /// the rows that fail.
    pub(super) weakened_at: Option<RelationSet>,
    /// The relations that each operand reads, if the predicate is an equality that can serve as a join key.
    pub(super) key_operands: Option<[RelationSet; 2]>,
}

/// How the two inputs of a join are connected, from the cheapest way to the most expensive. The values are
/// penalties: each outweighs any number of the preceding ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Connection {
    Key = 0,
    /// The keys include no unique key of either input, although both have one.
    NonUniqueKey = 1,
    /// The keys are only a [part](super::partial_keys) of those by which both inputs are joined elsewhere.
    PartialKey = MAX_RELATIONS as isize,
    Predicate = MAX_RELATIONS.pow(2) as isize,
    CrossProduct = 2 * MAX_RELATIONS.pow(2) as isize,
}

impl JoinGraph {
    pub(super) fn all_relations(&self) -> RelationSet {
        self.written.relations()
    }

    /// The dependency of the set's only relation. `None` unless `set` is a single dependent relation.
    pub(super) fn dependency(&self, set: RelationSet) -> Option<&Dependency> {
        if !set.is_power_of_two() {
            return None;
        }
        self.relations[set.trailing_zeros() as usize].dependency.as_ref()
    }

    /// How two disjoint sets are connected, or `None` if they may not be joined in this order. A dependent
    /// relation counts as [`Connection::Key`], because its condition is the same in every order.
    pub(super) fn connection(&self, left: RelationSet, right: RelationSet) -> Option<Connection> {
        if self.dependency(left).is_some() {
            return None;
        }
        if let Some(dependency) = self.dependency(right) {
            return is_subset(dependency.required, left).then_some(Connection::Key);
        }
        if self.classes_between(left, right).next().is_some() {
            return Some(self.keys.connection(left, right));
        }

        let mut connection = Connection::CrossProduct;
        if self.weakened_between(left, right).next().is_some() {
            connection = Connection::Predicate;
        }
        for predicate in self.predicates_between(left, right) {
            let is_side = |operand| is_subset(operand, left) || is_subset(operand, right);
            if predicate.key_operands.is_some_and(|operands| operands.into_iter().all(is_side)) {
                return Some(self.keys.connection(left, right));
            }
            connection = Connection::Predicate;
        }
        Some(connection)
    }

    fn classes_between(
        &self,
        left: RelationSet,
        right: RelationSet,
    ) -> impl Iterator<Item = &EquivalenceClass> {
        self.classes.iter().filter(move |class| class.relations & left != 0 && class.relations & right != 0)
    }

    /// Whether a join of the written order has a key that only follows from the equalities of later joins.
    pub(super) fn has_implied_keys(&self) -> bool {
        self.written.joins().into_iter().any(|(left, right)| {
            let written_count = self.equality_scopes.iter().filter(|scope| **scope == left | right).count();
            self.classes_between(left, right).count() > written_count
        })
    }

    /// The predicates that can be evaluated once two sets are joined, and no earlier.
    pub(super) fn predicates_between(
        &self,
        left: RelationSet,
        right: RelationSet,
    ) -> impl Iterator<Item = &Predicate> {
        // Predicates on a dependent relation must also see its NULL-padded rows, so they apply at the join.
        let is_right_filtered = self.dependency(right).is_none();
        self.predicates.iter().filter(move |predicate| {
            let is_applied_below = is_subset(predicate.required, left)
                || (is_right_filtered && is_subset(predicate.required, right));
            is_subset(predicate.required, left | right) && !is_applied_below
        })
    }

    /// The predicates whose weaker form can be evaluated once two sets are joined, and no earlier.
    pub(super) fn weakened_between(
        &self,
        left: RelationSet,
        right: RelationSet,
    ) -> impl Iterator<Item = &Predicate> {
        let spans_both = move |read| is_subset(read, left | right) && read & left != 0 && read & right != 0;
        self.predicates.iter().filter(move |predicate| predicate.weakened_at.is_some_and(spans_both))
    }

    /// Whether a column is a time attribute of its relation.
    pub(super) fn is_time(&self, column: usize) -> bool {
        let relation = &self.relations[self.owners[column]];
        relation.plan.schema[column - relation.offset].is_time()
    }

    /// Whether any condition compares time attributes. Another join order could then turn a regular join into
    /// an interval or window join. In the written order, an earlier join has turned these attributes into
    /// plain values.
    pub(super) fn compares_times(&self) -> bool {
        let dependencies = self.relations.iter().filter_map(|relation| relation.dependency.as_ref());
        let predicates = self.predicates.iter().map(|predicate| &predicate.condition);
        let mut conditions = predicates.chain(dependencies.flat_map(|dependency| &dependency.condition));
        conditions.any(|condition| condition.columns().into_iter().filter(|at| self.is_time(*at)).count() > 1)
    }

    /// Whether a tree has each relation exactly once, in a valid join order.
    pub(super) fn is_valid(&self, tree: &JoinTree) -> bool {
        let is_allowed = |(left, right)| left & right == 0 && self.connection(left, right).is_some();
        tree.relations() == self.all_relations() && tree.joins().into_iter().all(is_allowed)
    }

    /// Identifies the graph by its relations and keys. Changing a filter or a projection does not change the
    /// shape.
    pub(super) fn shape(&self) -> String {
        let mut text = String::new();
        for relation in &self.relations {
            let kind = relation.dependency.as_ref().map_or(JoinKind::Inner, |dependency| dependency.kind);
            let _ = writeln!(text, "{} {}", kind_name(kind), shape(&relation.plan));
        }

        let mut keys: Vec<RelationSet> = self.classes.iter().map(|class| class.relations).collect();
        keys.sort_unstable();
        for key in keys {
            let _ = writeln!(text, "{:?}", members(key).collect::<Vec<_>>());
        }
        text
    }
}
