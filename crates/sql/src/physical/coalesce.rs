//! Finds the aggregations that emit one net change per batch even without `table.exec.mini-batch.enabled`.
//!
//! In `x > (SELECT AVG(x) FROM t)`, each update of the average retracts and re-emits its join with all rows
//! of the other input. In a correlated subquery, the same happens for all rows of the updated key. `INTERSECT
//! ALL` and `EXCEPT ALL` likewise re-emit all copies of a row for each update of its count.
//!
//! Invariant: an aggregation whose changelog has any other kind of consumer still emits every change.

use std::collections::{BTreeMap, BTreeSet};

use super::digest::digest;
use crate::plan::correlated::OUTER_PREFIX;
use crate::plan::dag::Visited;
use crate::plan::join::classify;
use crate::plan::join_keys::computed_keys;
use crate::plan::spec::JoinKind;
use crate::plan::{Node, Plan};

/// The digests of the aggregations whose consumers all turn each update into many changes.
pub(super) fn amplified_aggregations<'a>(plans: impl IntoIterator<Item = &'a Plan>) -> BTreeSet<String> {
    let mut found = BTreeMap::new();
    let mut visited = Visited::default();
    plans.into_iter().for_each(|plan| visit(plan, false, &mut found, &mut visited));
    found.into_iter().filter(|(_, is_amplified)| *is_amplified).map(|(digest, _)| digest).collect()
}

fn is_subquery(plan: &Plan) -> bool {
    plan.schema.iter().any(|column| column.name.starts_with(OUTER_PREFIX))
}

fn visit<'p>(
    plan: &'p Plan,
    is_amplified: bool,
    found: &mut BTreeMap<String, bool>,
    visited: &mut Visited<'p, bool>,
) {
    if !visited.insert(plan, is_amplified) {
        return;
    }

    let amplifies = match &plan.node {
        Node::Aggregate { .. } => {
            *found.entry(digest(plan)).or_insert(true) &= is_amplified;
            false
        }
        Node::Calc { filter: None, .. } => is_amplified,
        Node::Join { left, right, kind: JoinKind::Left | JoinKind::Inner, .. } if is_subquery(right) => {
            visit(left, false, found, visited);
            return visit(right, true, found, visited);
        }
        Node::Join { .. } => {
            classify(plan).is_some_and(|join| join.left_keys.is_empty()) && computed_keys(plan).is_none()
        }
        Node::Unnest { collection, .. } => collection.is_row_repetition(),
        _ => false,
    };
    plan.inputs().into_iter().for_each(|input| visit(input, amplifies, found, visited));
}
