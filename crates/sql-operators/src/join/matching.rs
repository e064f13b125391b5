//! Matches the retractions in an input batch of a regular join to the rows that they retract.
//!
//! The join must retract the results that it has emitted, so it joins the stored row, not the retraction,
//! which may have other metadata, or only a key.
//!
//! Invariant: matching only reads the state. The rewritten batch is then processed like any other.

use arrow::array::RecordBatch;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_sql_expr::spec::{Multiplicity, RowIdentity};
use streamkeeper_types::row_kind::{UPDATE_AFTER, UPDATE_BEFORE};

use super::content::first_equal_content;
use super::keyed_rows::KeyedRows;
use super::netting::Netting;
use super::output::rows_with_null;
use crate::change_buffer::{ChangeBuffer, RowLocation, is_retraction};
use crate::keys::key_columns;

/// How a regular join prepares its input batches. By default, batches are joined unchanged.
#[derive(Debug, Clone, Default)]
pub struct ChangeHandling {
    /// How each input identifies its rows. `None`: by all columns.
    pub identities: [Option<RowIdentity>; 2],
    pub netting: Option<Netting>,
    /// Whether any state of the job has a TTL.
    pub has_ttl: bool,
}

impl ChangeHandling {
    /// How the retractions of an input are matched, or `None` if they can be joined as they are.
    pub(super) fn retraction_matching(&self, input: usize) -> Option<RetractionMatching> {
        let identity = self.identities[input].as_ref();
        // Netting also requires retractions to be matched with stored rows. Otherwise an unmatched retraction
        // would cancel a new row.
        if identity.is_none() && self.netting != Some(Netting::All) {
            return None;
        }
        let is_unique = identity.is_some_and(|identity| identity.multiplicity == Multiplicity::One);
        Some(RetractionMatching { is_unique, forwards_unmatched: self.has_ttl })
    }
}

/// How one input of a join matches its retractions.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetractionMatching {
    /// Whether rows are identified by an upsert key, so that a repeated insert replaces its row.
    pub(super) is_unique: bool,
    /// Whether a retraction without a stored row is joined unchanged. This is set with a TTL, because the
    /// results of an expired row may still exist. Without a TTL, such a retraction is dropped: it is a
    /// duplicate, or its row was never read.
    pub(super) forwards_unmatched: bool,
}

/// A batch in which each matched retraction has been replaced by the row that it retracts.
pub(super) struct MatchedChanges {
    pub(super) changes: ChangeBuffer,
    /// The number of unmatched retractions that were dropped.
    pub(super) dropped_retractions: usize,
}

impl RetractionMatching {
    /// Matches the retractions of a batch. `keys` has the key id of each row, if the key is known.
    /// `identities` has the [content hash](KeyedRows::content_hashes) of each row. Stored rows with these
    /// hashes must be in memory.
    pub(super) fn apply(
        self,
        stored: &KeyedRows,
        rows: &RecordBatch,
        kinds: &[i8],
        keys: &[u32],
        identities: &[u128],
    ) -> OperatorResult<MatchedChanges> {
        let null_keys = rows_with_null(&key_columns(rows, &stored.keys)?, kinds.len());

        // Rows with the same identity form a stack, with the rows of this batch on top of the stored rows.
        // `tops` holds each stack's top at the index of the identity's first row in the batch.
        let first_rows = first_equal_content(identities);
        let mut tops: Vec<Option<RowLocation>> = vec![None; kinds.len()];
        let mut below: Vec<Option<RowLocation>> = vec![None; kinds.len()];
        let mut changes = ChangeBuffer::default();
        let mut dropped = 0;
        let is_exact = stored.has_exact_contents();
        for (row, (&kind, &identity)) in kinds.iter().zip(identities).enumerate() {
            stored.read_ahead_contents(keys, identities, row);
            let input = RowLocation::Input(row);
            // Pass a row with a NULL key through, because such rows are never stored.
            if null_keys.as_ref().is_some_and(|is_null| is_null[row]) {
                changes.push(kind, input);
                continue;
            }

            let top = &mut tops[first_rows[row]];
            if first_rows[row] == row {
                *top = stored.find(keys[row], identity).map(RowLocation::Stored);
            }
            let retracted = if is_retraction(kind) || self.is_unique { *top } else { None };
            match retracted {
                Some(RowLocation::Input(row)) => *top = below[row],
                Some(RowLocation::Stored(slot)) => *top = stored.find_next(slot).map(RowLocation::Stored),
                None => {}
            }

            match (is_retraction(kind), retracted) {
                // The input row equals the stored row, so use it: copying a stored row costs cache misses.
                (true, Some(_)) if is_exact => changes.push(kind, input),
                (true, Some(old)) => changes.push(kind, old),
                (true, None) if !self.forwards_unmatched => dropped += 1,
                (false, Some(old)) => {
                    changes.push(UPDATE_BEFORE, old);
                    changes.push(UPDATE_AFTER, input);
                }
                (_, None) => changes.push(kind, input),
            }
            if !is_retraction(kind) {
                below[row] = top.replace(input);
            }
        }
        Ok(MatchedChanges { changes, dropped_retractions: dropped })
    }
}
