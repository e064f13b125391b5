//! An index for the inequalities of a regular join, as in `ip BETWEEN lo AND hi` or `price > (SELECT AVG …)`.
//!
//! For a key with many rows, the rows form a treap, ordered by one value (`lo`). Each node also stores the
//! maximum of a second value (`hi`) in its subtree, as in an interval tree.
//!
//! In a semi or anti join whose right input is insert-only, a match is never retracted. The left tree then
//! omits matched rows, and a new left row tests only a few candidates if one of those matches. `EXISTS` would
//! otherwise visit all matching pairs.
//!
//! The index is a cache. It only narrows the candidates that the join's condition tests, it is not
//! checkpointed, and it is rebuilt from the stored rows whenever they change other than by an input batch.

use arrow::array::RecordBatch;
use foldhash::HashMap;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::data::key_group::hash_i64;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_sql_expr::expr::subset::batch_of;

use super::keyed_rows::KeyedRows;
use super::output::OUTPUT_ROWS;
use super::range::{LOWEST, MAX_SCANNED_ROWS, Ordinal, RangeCondition, lower_bounds, ordinals};
use super::row_store::NO_ROW;
use super::rules::InputChanges;
use crate::keys::NO_GROUP;

/// How a regular join indexes the rows of one input.
#[derive(Debug, Clone, Default)]
pub struct IndexedRanges {
    /// The range conditions, whose bounds come from the other input's rows. The first two are indexed.
    pub ranges: Vec<RangeCondition>,
    /// Whether an update of the other input may skip the rows that match both its old and its new row. This
    /// requires an inner, semi or anti join with netting. The condition must be a single bound, and the
    /// consumer must ignore the other input's columns.
    pub skips_unchanged_matches: bool,
}

/// The indexed values of a row.
#[derive(Clone, Copy, Default)]
pub(super) struct RangeEntry {
    value: Ordinal,
    /// The second value, [oriented](RangeCondition::oriented_values) so that it has a lower bound.
    second_value: Ordinal,
}

/// The inclusive bounds that a row of the other input sets.
#[derive(Clone, Copy)]
pub(super) struct RangeQuery {
    low: Ordinal,
    high: Ordinal,
    min_second_value: Ordinal,
}

#[derive(Clone, Copy, Default)]
struct Node {
    entry: RangeEntry,
    max_second_value: Ordinal,
    /// The row's arrival sequence number, or 0 if the row is in no tree.
    arrival: u64,
    left: u32,
    right: u32,
}

/// A range index over one join side: a treap for each key with many rows.
#[derive(Default)]
pub(super) struct RangeTrees {
    spec: IndexedRanges,
    /// The root of each indexed key.
    roots: HashMap<u32, u32>,
    /// The node of each indexed row, by slot.
    nodes: Vec<Node>,
    arrival_count: u64,
    /// Whether the rows with a match count above zero are left out.
    omits_matched_rows: bool,
}

impl RangeTrees {
    pub(super) fn new(spec: IndexedRanges, omits_matched_rows: bool) -> Self {
        Self { spec, omits_matched_rows, ..Self::default() }
    }

    /// Drops all trees.
    pub(super) fn clear(&mut self) {
        if !self.nodes.is_empty() || !self.roots.is_empty() {
            *self = Self::new(std::mem::take(&mut self.spec), self.omits_matched_rows);
        }
    }

    /// The approximate memory of the index, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        self.roots.capacity() * size_of::<(u32, u32)>() + vector_bytes(&self.nodes, self.nodes.len())
    }

    /// Indexes the large keys of `side` that occur in the other input's `changes`. Returns a query for each
    /// change, or nothing if no key is indexed.
    pub(super) fn index_and_build_queries(
        &mut self,
        side: &KeyedRows,
        changes: &InputChanges,
    ) -> OperatorResult<Vec<RangeQuery>> {
        if self.spec.ranges.is_empty() {
            return Ok(Vec::new());
        }

        for key in changes.keys.chunk_by(PartialEq::eq).map(|run| run[0]).filter(|key| *key != NO_GROUP) {
            if !self.roots.contains_key(&key) && side.slots_of_key(key).nth(MAX_SCANNED_ROWS).is_some() {
                self.index_key(side, key)?;
            }
        }
        if self.roots.is_empty() { Ok(Vec::new()) } else { self.queries(changes) }
    }

    fn index_key(&mut self, side: &KeyedRows, key: u32) -> OperatorResult<()> {
        let is_read = |column: &usize| {
            self.spec
                .ranges
                .iter()
                .any(|range| range.value.columns().is_none_or(|read_columns| read_columns.contains(column)))
        };
        let read_columns: Vec<usize> = (0..side.columns.len()).filter(is_read).collect();

        self.roots.insert(key, NO_ROW);
        let is_indexed = |slot: &u32| !self.omits_matched_rows || side.associations(*slot) == 0;
        let indexed: Vec<u32> = side.slots_of_key(key).filter(is_indexed).collect();
        for slots in indexed.chunks(OUTPUT_ROWS) {
            let mut columns = vec![None; side.columns.len()];
            for (at, column) in read_columns.iter().zip(side.rows.gather_columns(&read_columns, slots)?) {
                columns[*at] = Some(column);
            }
            for (slot, entry) in slots.iter().zip(self.entries(&batch_of(columns, slots.len())?)?) {
                self.insert(key, *slot, entry);
            }
        }
        Ok(())
    }

    /// Computes the indexed values of `rows`, which belong to the indexed side. The result is empty if no key
    /// is indexed.
    pub(super) fn entries(&self, rows: &RecordBatch) -> OperatorResult<Vec<RangeEntry>> {
        if self.roots.is_empty() {
            return Ok(Vec::new());
        }

        let values = ordinals(&self.spec.ranges[0].value, rows)?;
        let mut entries: Vec<_> =
            values.into_iter().map(|value| RangeEntry { value, second_value: 0 }).collect();
        if let Some(range) = self.spec.ranges.get(1) {
            entries
                .iter_mut()
                .zip(range.oriented_values(rows)?)
                .for_each(|(entry, second_value)| entry.second_value = second_value);
        }
        Ok(entries)
    }

    fn queries(&self, changes: &InputChanges) -> OperatorResult<Vec<RangeQuery>> {
        let rows = &changes.rows;
        let bounds = &self.spec.ranges[0].bounds;
        let mut queries =
            vec![RangeQuery { low: LOWEST, high: Ordinal::MAX, min_second_value: LOWEST }; rows.num_rows()];
        for bound in bounds {
            for (query, limit) in queries.iter_mut().zip(lower_bounds(bound, rows)?) {
                if bound.is_upper {
                    query.high = query.high.min(-limit);
                } else {
                    query.low = query.low.max(limit);
                }
            }
        }
        if let Some(range) = self.spec.ranges.get(1) {
            queries
                .iter_mut()
                .zip(range.thresholds(rows)?)
                .for_each(|(query, limit)| query.min_second_value = limit);
        }

        if self.spec.skips_unchanged_matches {
            let limit = |query: RangeQuery| if bounds[0].is_upper { query.high } else { query.low };
            for row in (0..queries.len()).filter(|row| changes.begins_update(*row)) {
                let old = limit(queries[row]);
                let new = limit(queries[row + 1]);
                queries[row..=row + 1].fill(RangeQuery {
                    low: old.min(new),
                    high: old.max(new),
                    min_second_value: LOWEST,
                });
            }
        }
        Ok(queries)
    }

    /// Appends the slots of up to `limit` rows of `key` that may match, in arrival order. Returns false, and appends
    /// nothing, if the key is not indexed.
    pub(super) fn candidates(
        &self,
        key: u32,
        query: &RangeQuery,
        limit: usize,
        slots: &mut Vec<u32>,
    ) -> bool {
        let Some(root) = self.roots.get(&key) else { return false };
        let start = slots.len();
        let max_len = start.saturating_add(limit);
        if !self.spec.ranges[0].is_complement {
            self.collect_matches(*root, query, max_len, slots);
        } else if query.low <= query.high {
            // The range of NULL is empty, and NULL differs from no value.
            let below = RangeQuery { low: LOWEST, high: query.low - 1, ..*query };
            let above = RangeQuery { low: query.high + 1, high: Ordinal::MAX, ..*query };
            self.collect_matches(*root, &below, max_len, slots);
            self.collect_matches(*root, &above, max_len, slots);
        }
        streamkeeper_sql_expr::work::count(slots.len() - start);
        slots[start..].sort_unstable_by_key(|slot| self.nodes[*slot as usize].arrival);
        true
    }

    fn collect_matches(&self, mut tree: u32, query: &RangeQuery, max_len: usize, slots: &mut Vec<u32>) {
        while let Some(node) =
            self.nodes.get(tree as usize).filter(|node| node.max_second_value >= query.min_second_value)
        {
            if node.entry.value > query.high {
                tree = node.left;
                continue;
            }

            if node.entry.value >= query.low {
                self.collect_matches(node.left, query, max_len, slots);
                if slots.len() >= max_len {
                    return;
                }
                slots.extend((node.entry.second_value >= query.min_second_value).then_some(tree));
            }
            tree = node.right;
        }
    }

    /// Adds the newest row of a key, if the key is indexed.
    pub(super) fn insert(&mut self, key: u32, slot: u32, entry: RangeEntry) {
        let Some(&root) = self.roots.get(&key) else { return };
        self.arrival_count += 1;
        self.nodes.resize(self.nodes.len().max(slot as usize + 1), Node::default());
        self.nodes[slot as usize] = Node {
            entry,
            max_second_value: entry.second_value,
            arrival: self.arrival_count,
            left: NO_ROW,
            right: NO_ROW,
        };

        let root = self.insert_node(root, slot);
        self.roots.insert(key, root);
    }

    /// Removes a row of a key, if the row is indexed.
    pub(super) fn remove(&mut self, key: u32, slot: u32) {
        let Some(&root) = self.roots.get(&key) else { return };
        if self.nodes.get(slot as usize).is_none_or(|node| node.arrival == 0) {
            return;
        }

        let root = self.remove_node(root, slot);
        self.nodes[slot as usize].arrival = 0;
        // If matched rows are omitted, retain the empty tree, so that the key is not indexed again.
        if root == NO_ROW && !self.omits_matched_rows {
            self.roots.remove(&key);
        } else {
            self.roots.insert(key, root);
        }
    }

    fn sort_key(&self, slot: u32) -> (Ordinal, u64) {
        let node = &self.nodes[slot as usize];
        (node.entry.value, node.arrival)
    }

    /// The heap priority of a node, which is higher for a parent than for its children. Random priorities
    /// keep the depth logarithmic.
    fn priority(&self, slot: u32) -> u64 {
        hash_i64(self.nodes[slot as usize].arrival as i64)
    }

    /// Sets the children of a node, and returns the node.
    fn link(&mut self, slot: u32, left: u32, right: u32) -> u32 {
        let children = [left, right].into_iter().filter_map(|child| self.nodes.get(child as usize));
        let max_second_value = children
            .map(|child| child.max_second_value)
            .fold(self.nodes[slot as usize].entry.second_value, Ord::max);
        self.nodes[slot as usize] = Node { max_second_value, left, right, ..self.nodes[slot as usize] };
        slot
    }

    fn insert_node(&mut self, tree: u32, slot: u32) -> u32 {
        if tree == NO_ROW || self.priority(slot) > self.priority(tree) {
            let (left, right) = self.split(tree, slot);
            return self.link(slot, left, right);
        }

        let Node { mut left, mut right, .. } = self.nodes[tree as usize];
        let child = if self.sort_key(slot) < self.sort_key(tree) { &mut left } else { &mut right };
        *child = self.insert_node(*child, slot);
        self.link(tree, left, right)
    }

    fn remove_node(&mut self, tree: u32, slot: u32) -> u32 {
        let Node { mut left, mut right, .. } = self.nodes[tree as usize];
        if tree == slot {
            return self.merge(left, right);
        }

        let child = if self.sort_key(slot) < self.sort_key(tree) { &mut left } else { &mut right };
        *child = self.remove_node(*child, slot);
        self.link(tree, left, right)
    }

    /// Divides a tree into the nodes that sort before `slot`, and those after it.
    fn split(&mut self, tree: u32, slot: u32) -> (u32, u32) {
        let Some(&Node { left, right, .. }) = self.nodes.get(tree as usize) else { return (NO_ROW, NO_ROW) };
        if self.sort_key(tree) < self.sort_key(slot) {
            let (before, after) = self.split(right, slot);
            (self.link(tree, left, before), after)
        } else {
            let (before, after) = self.split(left, slot);
            (before, self.link(tree, after, right))
        }
    }

    /// Joins two trees, of which the first sorts before the second.
    fn merge(&mut self, first: u32, second: u32) -> u32 {
        if first == NO_ROW || second == NO_ROW {
            return first.min(second);
        }

        if self.priority(first) > self.priority(second) {
            let Node { left, right, .. } = self.nodes[first as usize];
            let right = self.merge(right, second);
            self.link(first, left, right)
        } else {
            let Node { left, right, .. } = self.nodes[second as usize];
            let left = self.merge(first, left);
            self.link(second, left, right)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use streamkeeper_sql_expr::expr::{EvalContext, ScalarExpr, and_all, call, compile};
    use streamkeeper_sql_expr::spec::{JoinKind, JoinSpec, RegularJoinSpec};
    use streamkeeper_types::schema::{Field, TypeKind};

    use super::*;
    use crate::harness::{Harness, batch};
    use crate::join::range::RangeBound;
    use crate::join::{ChangeHandling, Netting, RegularJoin};

    /// A left column, an operator and a right column.
    type Comparison = (usize, &'static str, usize);

    /// A key, two values, and an operation code: 0 deletes an earlier row, 1 updates one, and others insert.
    type Change = (u8, [Option<u8>; 2], u8);

    /// A test step: the input index, its changes, and whether a checkpoint is restored afterwards.
    type Step = (usize, Vec<Change>, bool);

    fn fields() -> Vec<Field> {
        ["k", "a", "b"].map(|name| Field::new(name, TypeKind::Int.into())).into()
    }

    fn column(index: usize) -> ScalarExpr {
        ScalarExpr::Column { index, name: String::new(), data_type: TypeKind::Int.into() }
    }

    fn new_join(kind: JoinKind, comparisons: &[Comparison], right_changelog: bool) -> RegularJoin {
        let compare =
            |&(left, operator, right): &Comparison| call(operator, vec![column(left), column(3 + right)]);
        let condition = and_all(comparisons.iter().map(|comparison| compare(comparison).unwrap()).collect());
        let sides = if matches!(kind, JoinKind::Semi | JoinKind::Anti) { 1 } else { 2 };
        let join = JoinSpec {
            kind,
            left: fields(),
            right: fields(),
            left_keys: vec![0],
            right_keys: vec![0],
            condition: Some(compile(&condition, &EvalContext::default()).unwrap()),
            output: vec![fields(); sides].concat(),
        };
        RegularJoin::new(RegularJoinSpec {
            join,
            left_changelog: true,
            right_changelog,
            output_changelog: true,
        })
    }

    fn indexes(comparisons: &[Comparison]) -> [IndexedRanges; 2] {
        let compiled = |index| compile(&column(index), &EvalContext::default()).unwrap();
        [true, false].map(|is_left| {
            let mut ranges = BTreeMap::new();
            for &(left, operator, right) in comparisons {
                let (own, other) = if is_left { (left, right) } else { (right, left) };
                let range = ranges.entry(own).or_insert(RangeCondition {
                    value: compiled(own),
                    bounds: Vec::new(),
                    is_complement: false,
                });
                let is_upper = operator.starts_with('<') == is_left;
                range.bounds.push(RangeBound {
                    limit: compiled(other),
                    is_upper,
                    is_strict: operator.len() == 1,
                });
            }
            IndexedRanges { ranges: ranges.into_values().collect(), skips_unchanged_matches: false }
        })
    }

    fn run_join(steps: &[Step], right_changelog: bool, new_join: impl Fn() -> RegularJoin) -> Vec<String> {
        let mut join = Harness::open(new_join()).unwrap();
        let mut live = [Vec::<String>::new(), Vec::new()];
        let mut output = Vec::new();
        for (input, changes, restores) in steps {
            let live = &mut live[*input];
            let mut lines = Vec::new();
            for (key, values, change) in changes {
                let [a, b] = values.map(|value| value.map_or("null".to_owned(), |value| value.to_string()));
                let row = format!("{key}|{a}|{b}");
                let has_old_row = *change < 2 && !live.is_empty() && (*input == 0 || right_changelog);
                let old = has_old_row.then(|| live.remove(usize::from(values[1].unwrap_or(0)) % live.len()));
                match (old, change) {
                    (Some(old), 0) => lines.push(format!("-D|{old}")),
                    (Some(old), _) => lines.extend([format!("-U|{old}"), format!("+U|{row}")]),
                    (None, _) => lines.push(format!("+I|{row}")),
                }
                live.extend((!has_old_row || *change == 1).then_some(row));
            }

            let has_kinds = *input == 0 || right_changelog;
            let lines: Vec<&str> =
                lines.iter().map(|line| if has_kinds { line } else { &line[3..] }).collect();
            join.push(*input, batch(&fields(), has_kinds, &lines).unwrap()).unwrap();
            output.extend(join.take());
            if *restores {
                join = Harness::restore(new_join(), &join.snapshot().unwrap(), 0, 1).unwrap();
            }
        }
        output
    }

    fn steps() -> impl Strategy<Value = Vec<Step>> {
        let change = (0..2u8, prop::array::uniform2(prop::option::weighted(0.9, 0..20u8)), 0..4u8);
        prop::collection::vec(
            (0..2usize, prop::collection::vec(change, 1..16), prop::bool::weighted(0.1)),
            1..20,
        )
    }

    fn comparison() -> impl Strategy<Value = Comparison> {
        (1..3usize, prop::sample::select(&["<", "<=", ">", ">="][..]), 1..3usize)
    }

    /// The count of each left row in the materialized changelog of an inner join.
    fn left_rows(changelog: Vec<String>) -> BTreeMap<String, i32> {
        let mut counts = BTreeMap::new();
        for change in changelog {
            let row = change[3..].split(", ").take(3).collect::<Vec<_>>().join(", ");
            *counts.entry(row).or_default() += if change.starts_with('+') { 1 } else { -1 };
        }
        counts.retain(|_, count| *count != 0);
        counts
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(streamkeeper_test_rounds::count(64, 2000) as u32))]

        #[test]
        fn index_emits_the_same_changelog_as_a_nested_loop(
            steps in steps(),
            comparisons in prop::collection::vec(comparison(), 1..4),
            kind in prop::sample::select(&[JoinKind::Inner, JoinKind::Full, JoinKind::Semi, JoinKind::Anti][..]),
            right_changelog: bool,
            indexed_count in 1..4usize,
        ) {
            let plain = || new_join(kind, &comparisons, right_changelog);
            let indexed = || plain().with_range_indexes(indexes(&comparisons[..indexed_count.min(comparisons.len())]));
            prop_assert_eq!(run_join(&steps, right_changelog, indexed), run_join(&steps, right_changelog, plain));
        }

        #[test]
        fn skipping_unchanged_matches_preserves_the_materialized_left_rows(steps in steps(), comparison in comparison()) {
            let plain = || new_join(JoinKind::Inner, &[comparison], true);
            let skipping = || {
                let mut indexes = indexes(&[comparison]);
                indexes[0].skips_unchanged_matches = true;
                let handling = ChangeHandling { netting: Some(Netting::All), ..ChangeHandling::default() };
                plain().with_range_indexes(indexes).with_change_handling(handling)
            };
            prop_assert_eq!(left_rows(run_join(&steps, true, skipping)), left_rows(run_join(&steps, true, plain)));
        }
    }
}
