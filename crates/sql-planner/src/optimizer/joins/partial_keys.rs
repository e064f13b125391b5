//! Recognizes the joins that may be many-to-many, because they use a whole key of neither input.
//!
//! If orders are joined with customers and with products on `(tenant, id)`, the two dimensions are connected too,
//! by `tenant` alone. A relation's keys are its unique keys. If it has none, they are presumed from the query: the
//! equalities by which it is joined with any one other relation.

use super::graph::JoinGraph;
use super::tree::{RelationSet, is_subset, members};
use crate::plan::join_keys::split_equality;
use crate::plan::keys::Keys;

/// A set of equalities, one bit each. Further equalities of a graph are ignored.
type EqualitySet = u64;

/// The keys of all relations of a graph. The default knows none, and considers every join safe.
#[derive(Default)]
pub(super) struct RelationKeys {
    /// The relations that each equivalence class or other equality connects.
    equalities: Vec<RelationSet>,
    relations: Vec<KeysOfRelation>,
}

struct KeysOfRelation {
    /// The equalities that read the relation.
    equalities: EqualitySet,
    /// For each column of each unique key, the equalities that read it.
    unique: Vec<Vec<EqualitySet>>,
}

impl RelationKeys {
    pub(super) fn new(graph: &JoinGraph) -> Self {
        let conditions = graph.predicates.iter().map(|predicate| &predicate.condition);
        let computed = conditions.filter(|condition| split_equality(condition).is_some());
        let mut columns = Vec::from_iter(graph.classes.iter().map(|class| class.columns.clone()));
        columns.extend(computed.map(|condition| condition.columns()));
        columns.truncate(EqualitySet::BITS as usize);

        let mut equalities = vec![0; columns.len()];
        let mut readers: Vec<EqualitySet> = vec![0; graph.owners.len()];
        for (equality, columns) in columns.iter().enumerate() {
            for column in columns {
                equalities[equality] |= 1 << graph.owners[*column];
                readers[*column] |= 1 << equality;
            }
        }

        let relations = graph.relations.iter().map(|relation| {
            let readers = &readers[relation.offset..][..relation.plan.schema.len()];
            let keys = relation.plan.property(Keys::of);
            KeysOfRelation {
                equalities: readers.iter().fold(0, |all, readers| all | readers),
                unique: keys.unique().iter().map(|key| key.iter().map(|at| readers[*at]).collect()).collect(),
            }
        });
        Self { equalities, relations: relations.collect() }
    }

    /// Whether each input has a relation of which the join equates only a part of a key.
    pub(super) fn is_partial(&self, left: RelationSet, right: RelationSet) -> bool {
        let mut used: EqualitySet = 0;
        let mut equated: RelationSet = 0;
        for (equality, relations) in self.equalities.iter().enumerate() {
            if relations & left != 0 && relations & right != 0 {
                used |= 1 << equality;
                equated |= relations;
            }
        }
        [left, right]
            .iter()
            .all(|input| members(input & equated).any(|relation| self.lacks_key(relation, used)))
    }

    fn lacks_key(&self, relation: usize, used: EqualitySet) -> bool {
        let keys = &self.relations[relation];
        if !keys.unique.is_empty() {
            return !keys.unique.iter().any(|key| key.iter().all(|readers| readers & used != 0));
        }

        let used = used & keys.equalities;
        let others = self.relations.iter().enumerate().filter(|(other, _)| *other != relation);
        others
            .map(|(_, other)| other.equalities & keys.equalities)
            .any(|key| key != used && is_subset(used, key))
    }
}
