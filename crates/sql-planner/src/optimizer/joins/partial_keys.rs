//! Recognizes the joins that may be many-to-many, because they use a whole key of neither input.
//!
//! If orders are joined with customers and with products on `(tenant, id)`, the two dimensions are connected too,
//! by `tenant` alone. Besides its unique keys, a relation has keys that are presumed from the query: the conditions
//! by which it is joined with any one other relation.

use super::graph::{Connection, JoinGraph};
use super::tree::{RelationSet, is_subset, members};
use crate::plan::join_keys::split_equality;
use crate::plan::keys::Keys;

/// A set of equivalence classes and predicates, one bit each. Further conditions of a graph are ignored.
type ConditionSet = u64;

/// The keys of all relations of a graph. The default knows none, and considers every join safe.
#[derive(Default)]
pub(super) struct RelationKeys {
    /// The relations that each condition connects.
    conditions: Vec<RelationSet>,
    equalities: ConditionSet,
    relations: Vec<KeysOfRelation>,
}

struct KeysOfRelation {
    /// The conditions that read the relation.
    conditions: ConditionSet,
    /// For each column of each unique key, the equalities that read it.
    unique: Vec<Vec<ConditionSet>>,
}

impl RelationKeys {
    pub(super) fn new(graph: &JoinGraph) -> Self {
        let classes = graph.classes.iter().map(|class| (class.columns.clone(), true));
        let predicates = graph.predicates.iter().map(|predicate| &predicate.condition);
        let predicates =
            predicates.map(|condition| (condition.columns(), split_equality(condition).is_some()));

        let mut keys = Self::default();
        let mut readers: Vec<ConditionSet> = vec![0; graph.owners.len()];
        for (bit, (columns, is_equality)) in (0..ConditionSet::BITS).zip(classes.chain(predicates)) {
            keys.conditions.push(columns.iter().fold(0, |set, column| set | 1 << graph.owners[*column]));
            keys.equalities |= ConditionSet::from(is_equality) << bit;
            columns.iter().for_each(|column| readers[*column] |= 1 << bit);
        }

        for relation in &graph.relations {
            let readers = &readers[relation.offset..][..relation.plan.schema.len()];
            let derived = relation.plan.property(Keys::of);
            let unique = derived
                .unique()
                .iter()
                .map(|key| key.iter().map(|at| readers[*at] & keys.equalities).collect());
            let conditions = readers.iter().fold(0, |all, readers| all | readers);
            keys.relations.push(KeysOfRelation { conditions, unique: unique.collect() });
        }
        keys
    }

    /// Classifies a join that has keys. It is as safe as its safer input, and an input is as safe as the least safe
    /// of its equated relations.
    pub(super) fn connection(&self, left: RelationSet, right: RelationSet) -> Connection {
        let mut used: ConditionSet = 0;
        for (bit, relations) in self.conditions.iter().enumerate() {
            used |= ConditionSet::from(relations & left != 0 && relations & right != 0) << bit;
        }
        let equated = members(used & self.equalities).fold(0, |set, bit| set | self.conditions[bit]);

        let of_input =
            |input: RelationSet| members(input & equated).map(|relation| self.coverage(relation, used)).max();
        of_input(left).min(of_input(right)).unwrap_or(Connection::Key)
    }

    /// How completely the conditions `used` cover a key of one relation.
    fn coverage(&self, relation: usize, used: ConditionSet) -> Connection {
        let keys = &self.relations[relation];
        if keys.unique.iter().any(|key| key.iter().all(|readers| readers & used != 0)) {
            return Connection::Key;
        }

        let used = used & keys.conditions;
        let others = self.relations.iter().enumerate().filter(|(other, _)| *other != relation);
        let mut presumed_keys = others.map(|(_, other)| other.conditions & keys.conditions);
        if presumed_keys.any(|key| key != used && is_subset(used, key)) {
            return Connection::PartialKey;
        }
        if keys.unique.is_empty() { Connection::Key } else { Connection::NonUniqueKey }
    }
}
