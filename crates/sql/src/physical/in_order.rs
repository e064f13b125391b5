//! Determines which tasks must read their inputs in event-time order: those that merge several tables, and
//! those downstream of parallel subtasks that forward late rows or emit retractions.
//!
//! Invariant: whether a row is late depends only on the preceding rows of its own table, not on how fast
//! other tables are read or how many subtasks the row passes through. An input that is ahead therefore waits
//! for the others, which works only if all tables are bounded.

use std::collections::BTreeSet;

use streamkeeper_dataflow::graph::JobGraph;

/// The uids of the operators that merge tables.
#[derive(Debug, Default)]
pub(super) struct MergingOperators {
    /// UNION ALL.
    pub(super) unions: BTreeSet<String>,
    /// Joins whose answer depends on what is late.
    pub(super) joins: BTreeSet<String>,
    /// Operators that hold watermarks back.
    pub(super) delaying: BTreeSet<String>,
    /// Operators behind an exchange that give late rows for late ones, or older ones.
    pub(super) passing: BTreeSet<String>,
    /// A table may never end.
    pub(super) endless: bool,
    /// A table that falls silent holds nothing back, and may do so again later.
    pub(super) idles: bool,
}

impl MergingOperators {
    pub(super) fn note(&mut self, kind: &str, uid: &str) {
        match kind {
            "Union" => self.unions.insert(uid.to_owned()),
            "TemporalJoin" => self.joins.insert(uid.to_owned()) && self.passing.insert(uid.to_owned()),
            "Rank" | "GroupAggregate" | "OverAggregate" | "ChangelogNormalize" | "ExactRetractions" => {
                self.passing.insert(uid.to_owned())
            }
            // The watermark that they hold back comes when their rows have ended.
            "Sort" => self.delaying.insert(uid.to_owned()),
            "IntervalJoin" => self.joins.insert(uid.to_owned()) && self.delaying.insert(uid.to_owned()),
            _ => false,
        };
    }

    /// Marks the tasks; `late_rows`: it matters somewhere which rows are late.
    pub(super) fn mark(&self, graph: &mut JobGraph, late_rows: bool) {
        if self.endless {
            return;
        }
        let mut readers = vec![0; graph.vertices.len()];
        graph.vertices.iter().flat_map(|v| v.inputs()).for_each(|edge| readers[edge.from] += 1);
        // Whoever waits for a watermark that is held back could keep others from what they need for the next one.
        let is_tree = readers.iter().all(|readers| *readers < 2);
        let (mut merged, mut delayed, mut passed) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
        for (v, vertex) in graph.vertices.iter_mut().enumerate() {
            let comes_from =
                |set: &BTreeSet<usize>| vertex.inputs().iter().any(|edge| set.contains(&edge.from));
            let has = |set: &BTreeSet<String>| vertex.operators.iter().any(|uid| set.contains(uid));
            // The subtasks of a union have rows of different tables.
            let is_merged = late_rows && (has(&self.unions) || comes_from(&merged));
            let is_delayed = comes_from(&delayed);
            let is_passed = late_rows && !self.idles && comes_from(&passed);
            let passes = vertex.parallelism > 1 && has(&self.passing);
            vertex.reads_in_order = (is_merged || is_passed || has(&self.joins)) && (is_tree || !is_delayed);
            merged.extend(is_merged.then_some(v));
            passed.extend((is_passed || passes).then_some(v));
            delayed.extend((is_delayed || has(&self.delaying)).then_some(v));
        }
    }
}
