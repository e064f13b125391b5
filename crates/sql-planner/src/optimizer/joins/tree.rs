//! A join order as a binary tree, and its stored text form.

use std::fmt;

/// A set of the relations of a join graph, one bit each.
pub(super) type RelationSet = u64;

/// The maximum number of relations in a join graph. Further joins form graphs of their own.
pub(super) const MAX_RELATIONS: usize = RelationSet::BITS as usize;

/// The positions of the relations in a set, ascending.
pub(super) fn members(set: RelationSet) -> impl Iterator<Item = usize> + Clone {
    (0..MAX_RELATIONS - set.leading_zeros() as usize).filter(move |relation| set >> relation & 1 == 1)
}

pub(super) fn is_subset(set: RelationSet, superset: RelationSet) -> bool {
    set & !superset == 0
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JoinTree {
    Relation(usize),
    Join(Box<JoinTree>, Box<JoinTree>),
}

impl JoinTree {
    pub(super) fn join(left: Self, right: Self) -> Self {
        Self::Join(Box::new(left), Box::new(right))
    }

    pub(super) fn relations(&self) -> RelationSet {
        match self {
            Self::Relation(relation) => 1 << relation,
            Self::Join(left, right) => left.relations() | right.relations(),
        }
    }

    /// The relations on the left and on the right of each join.
    pub fn joins(&self) -> Vec<(RelationSet, RelationSet)> {
        let Self::Join(left, right) = self else { return Vec::new() };
        [left.joins(), right.joins(), vec![(left.relations(), right.relations())]].concat()
    }

    /// Parses the text that [`fmt::Display`] writes.
    pub fn parse(text: &str) -> Option<Self> {
        let mut stack = Vec::new();
        for word in text.split(' ').take(2 * MAX_RELATIONS) {
            if word == "*" {
                let right = stack.pop()?;
                let left = stack.pop()?;
                stack.push(Self::join(left, right));
            } else {
                stack.push(Self::Relation(word.parse().ok().filter(|relation| *relation < MAX_RELATIONS)?));
            }
        }
        let [tree] = <[Self; 1]>::try_from(stack).ok()?;
        Some(tree)
    }
}

/// Postfix notation: `0 2 * 1 *` joins relation 0 with 2, and the result with 1.
impl fmt::Display for JoinTree {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Relation(relation) => write!(f, "{relation}"),
            Self::Join(left, right) => write!(f, "{left} {right} *"),
        }
    }
}
