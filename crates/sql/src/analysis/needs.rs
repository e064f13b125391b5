//! Propagates what consumers need of a changelog, from the sinks down to the sources.
//!
//! Invariant: a node with several consumers meets the needs of all of them.

use std::collections::{BTreeMap, HashMap};

use streamkeeper_sql_expr::spec::JoinKind;
use streamkeeper_sql_planner::plan::correlated::OUTER_PREFIX;
use streamkeeper_sql_planner::plan::dag::Visited;
use streamkeeper_sql_planner::plan::digest::digest;
use streamkeeper_sql_planner::plan::join::classify;
use streamkeeper_sql_planner::plan::join_keys::computed_keys;
use streamkeeper_sql_planner::plan::{Node, Plan};

use super::demand::{Demand, demand_on_inputs};

/// What the consumers of a node need of its changelog.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Needs {
    pub(crate) demand: Demand,
    /// Whether all consumers turn each update into many changes. An aggregation then emits one net change per
    /// batch, even without mini-batch.
    ///
    /// In `x > (SELECT AVG(x) FROM t)`, each update of the average retracts and re-emits its join with all rows
    /// of the other input. A correlated subquery does so for all rows of the updated key, and `INTERSECT ALL`
    /// and `EXCEPT ALL` for all copies of a row.
    pub(crate) amplifies_updates: bool,
    /// Whether intermediate row versions can affect the result. The node then must not withhold a row to defer
    /// its error.
    pub(crate) reads_history: bool,
    /// Whether a reader of the sink sees intermediate changes. A join then does not cancel opposite ones.
    pub(crate) shows_changes: bool,
}

impl Default for Needs {
    fn default() -> Self {
        Self {
            demand: Demand::OrderedChanges,
            amplifies_updates: false,
            reads_history: false,
            shows_changes: true,
        }
    }
}

impl Needs {
    /// The needs of two consumers together.
    fn and(self, other: Self) -> Self {
        Self {
            demand: self.demand.max(other.demand),
            amplifies_updates: self.amplifies_updates && other.amplifies_updates,
            reads_history: self.reads_history || other.reads_history,
            shows_changes: self.shows_changes || other.shows_changes,
        }
    }

    /// What `plan` needs of its input `index`, in order to meet these needs.
    fn of_input(self, plan: &Plan, index: usize) -> Self {
        let mut needs =
            Self { demand: demand_on_inputs(plan, self.demand), amplifies_updates: false, ..self };
        match &plan.node {
            Node::Calc { filter, .. } => needs.amplifies_updates = self.amplifies_updates && filter.is_none(),
            Node::Join { right, kind: JoinKind::Left | JoinKind::Inner, .. } if is_subquery(right) => {
                needs.amplifies_updates = index == 1;
            }
            Node::Join { .. } => {
                let has_no_key_columns = classify(plan).is_some_and(|join| join.left_keys.is_empty());
                needs.amplifies_updates = has_no_key_columns && computed_keys(plan).is_none();
            }
            Node::Unnest { collection, .. } => needs.amplifies_updates = collection.is_row_repetition(),
            // The narrow joins of a star join suppress updates that do not change a row's join columns.
            Node::MultiJoin { .. } => needs.shows_changes &= index == 0,
            Node::Sort { .. } => needs.shows_changes = false,
            Node::ChangeCodes { .. } => {
                needs.reads_history = true;
                needs.shows_changes = true;
            }
            Node::WindowAggregate { .. } => needs.reads_history = true,
            Node::TemporalJoin { .. } => needs.reads_history |= index == 1,
            Node::Scan { .. }
            | Node::Values { .. }
            | Node::WindowTvf { .. }
            | Node::Aggregate { .. }
            | Node::RowNumber { .. }
            | Node::Over { .. }
            | Node::Rank { .. }
            | Node::WindowRank { .. }
            | Node::LookupJoin { .. }
            | Node::Match { .. }
            | Node::Deduplicate { .. }
            | Node::TemporalFilter { .. }
            | Node::Predict { .. }
            | Node::Shared { .. }
            | Node::ExactRetractions { .. }
            | Node::Union { .. } => {}
        }
        needs
    }
}

/// The needs of the consumers of each node, by its digest. `roots` has each sink's query and needs.
pub(crate) fn propagate_needs<'p>(
    roots: impl IntoIterator<Item = (&'p Plan, Needs)>,
) -> HashMap<String, Needs> {
    let mut by_digest = HashMap::new();
    let mut visited = Visited::default();
    let mut pending = Vec::from_iter(roots);
    while let Some((plan, needs)) = pending.pop() {
        if !visited.insert(plan, needs) {
            continue;
        }

        let combined = by_digest.entry(digest(plan)).or_insert(needs);
        *combined = combined.and(needs);
        for (index, input) in plan.inputs().into_iter().enumerate() {
            pending.push((input, needs.of_input(plan, index)));
        }
    }
    by_digest
}

fn is_subquery(plan: &Plan) -> bool {
    plan.schema.iter().any(|column| column.name.starts_with(OUTER_PREFIX))
}

/// Counts the consumers of each subplan, by digest. The inputs of a shared subplan count once.
pub(crate) fn count_uses<'a>(plans: impl IntoIterator<Item = &'a Plan>) -> BTreeMap<String, usize> {
    let mut uses = BTreeMap::new();
    for plan in plans {
        add_use_counts(plan, &mut uses);
    }
    uses
}

fn add_use_counts(plan: &Plan, uses: &mut BTreeMap<String, usize>) {
    let use_count = uses.entry(digest(plan)).or_default();
    *use_count += 1;
    if *use_count == 1 {
        for input in plan.inputs() {
            add_use_counts(input, uses);
        }
    }
}
