//! Finds the stored rows that match the changes of a batch, through an index where the join has one.

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::base::read_ahead::from_here;

use super::RegularJoinState;
use crate::join::not_in::{NotInIndex, ValueHash, value_hashes};
use crate::join::range_trees::{RangeQuery, RangeTrees};
use crate::join::rules::{InputChanges, JoinMatches};
use crate::keys::NO_GROUP;

/// Number of matching rows that are looked up before they are processed.
const MATCH_CHUNK_ROWS: usize = 1 << 16;

/// Replaces [`MATCH_CHUNK_ROWS`] for the right rows of a range-indexed semi or anti join whose matches are
/// never retracted. It is smaller, because a matched left row leaves the index only after its chunk, so the
/// chunk's other rows can find it again.
const FINAL_MATCH_CHUNK_ROWS: usize = 1 << 10;

/// Number of candidates that are tried first, if any one match is enough.
const SAMPLED_CANDIDATES: usize = 4;

impl RegularJoinState {
    /// Builds the [NOT IN index](crate::join::not_in) if necessary, and returns the value hash of each change. The
    /// result is empty if the index is not used.
    pub(super) fn not_in_values(&mut self, changes: &InputChanges) -> OperatorResult<Vec<ValueHash>> {
        let (Some(columns), Some(key)) = (self.not_in_columns, changes.keys.first()) else {
            return Ok(Vec::new());
        };
        if self.wide.iter().any(|wide| wide.spilled.has(*key)) {
            self.drop_indexes();
            return Ok(Vec::new());
        }
        if self.not_in.is_none() {
            let build = |side: usize| NotInIndex::build(&self.sides[side], *key, columns[side]);
            self.not_in = Some([build(0)?, build(1)?]);
        }
        value_hashes(changes.rows.column(columns[changes.input]))
    }

    /// Prepares the other side's [range index](crate::join::range_trees), and returns the query of each change. The
    /// result is empty if the index is not used.
    pub(super) fn range_queries(&mut self, changes: &InputChanges) -> OperatorResult<Vec<RangeQuery>> {
        if self.wide.iter().any(|wide| !wide.spilled.is_empty()) {
            return Ok(Vec::new());
        }
        let other = 1 - changes.input;
        self.ranges[other].index_and_build_queries(&self.sides[other], changes)
    }

    /// Drops the indexes that are maintained only while input batches are processed.
    pub(super) fn drop_indexes(&mut self) {
        self.not_in = None;
        self.ranges.iter_mut().for_each(RangeTrees::clear);
    }

    /// Whether this is a semi or anti join in which no match is ever retracted. Its match counts then only
    /// indicate whether a row has a match.
    pub(super) fn has_final_matches(&self) -> bool {
        self.rules.is_left_only() && !self.sides[1].changelog
    }

    /// Finds the matches of the changes from row `first_row` on. It stops after about [`MATCH_CHUNK_ROWS`]
    /// matches, or before a row whose matches are spilled.
    pub(super) fn find_matches(
        &self,
        changes: &InputChanges,
        not_in_hashes: &[ValueHash],
        queries: &[RangeQuery],
        first_row: usize,
    ) -> OperatorResult<JoinMatches> {
        let other = &self.sides[1 - changes.input];
        if changes.input == 0 && self.has_final_matches() && !queries.is_empty() {
            let mut sample =
                self.find_candidates(changes, not_in_hashes, queries, first_row, SAMPLED_CANDIDATES);
            let may_have_more: Vec<bool> = sample.counts().map(|count| count == SAMPLED_CANDIDATES).collect();
            self.rules.apply_condition(changes, other, first_row, &mut sample)?;
            if sample.counts().zip(may_have_more).all(|(count, may_have_more)| count > 0 || !may_have_more) {
                return Ok(sample);
            }
        }

        let mut matches = self.find_candidates(changes, not_in_hashes, queries, first_row, usize::MAX);
        self.rules.apply_condition(changes, other, first_row, &mut matches)?;
        Ok(matches)
    }

    /// The rows that the condition must test, with at most `limit` from a range index for each change.
    fn find_candidates(
        &self,
        changes: &InputChanges,
        not_in_hashes: &[ValueHash],
        queries: &[RangeQuery],
        first_row: usize,
        limit: usize,
    ) -> JoinMatches {
        let input = changes.input;
        let is_final = input == 1 && self.has_final_matches() && !queries.is_empty();
        let chunk_rows = if is_final { FINAL_MATCH_CHUNK_ROWS } else { MATCH_CHUNK_ROWS };
        let other = &self.sides[1 - input];
        let wide = &self.wide[1 - input].spilled;
        let has_index = self.not_in.is_some() || !queries.is_empty();
        let mut matches = JoinMatches::default();
        let mut previous_start = 0;
        for (row, key) in
            (first_row..).zip(&changes.keys[first_row..]).take_while(|(_, key)| !wide.has(**key))
        {
            match from_here(&changes.keys, row) {
                Some(keys) if has_index => other.read_ahead(keys),
                Some(keys) => other.read_ahead_lists(keys),
                None => {}
            }

            let start = matches.slots.len();
            if !has_index && row > first_row && changes.keys[row - 1] == *key {
                // Copy the previous row's candidates instead of walking the key's list again. The `-U` and
                // `+U` of an update usually share their key.
                streamkeeper_sql_expr::work::count(start - previous_start);
                matches.slots.extend_from_within(previous_start..);
            } else if let (Some(indexes), Some(Some(value))) = (&self.not_in, not_in_hashes.get(row)) {
                indexes[1 - input].candidates(*value, &mut matches.slots);
            } else if *key != NO_GROUP
                && !queries.get(row).is_some_and(|query| {
                    self.ranges[1 - input].candidates(*key, query, limit, &mut matches.slots)
                })
            {
                matches.slots.extend(other.slots_of_key(*key));
            }
            previous_start = start;

            matches.ends.push(matches.slots.len());
            if matches.slots.len() >= chunk_rows && !changes.begins_update(row) {
                break;
            }
        }
        matches
    }
}
