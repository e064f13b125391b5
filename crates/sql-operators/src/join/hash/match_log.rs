//! The match flags of build rows in incremental checkpoints.
//!
//! The log cannot refer to a build row by position, because a rescale redistributes the rows. Instead, the
//! log holds a copy of each row that matched for the first time, and a restore flags one equal build row
//! for each copy.
//!
//! Invariant: a copy is the row as it was restored or buffered, with its flag still unset.

use std::hash::BuildHasher;
use std::sync::Arc;

use arrow::array::{AsArray, BooleanArray, RecordBatch};
use arrow::row::{RowConverter, SortField};
use foldhash::HashMap;
use foldhash::quality::RandomState;
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::joiner::{JoinInput, new_batch};
use super::table::BuildTable;
use crate::keyed::AppendedRows;

/// The name of the state that holds copies of the matched build rows. A full snapshot has none.
pub(super) const MATCHES_STATE: &str = "hash-join-matches";

/// The input index under which the copies of matched build rows are logged.
pub(super) const MATCHES_INPUT: usize = 2;

/// A 128-bit hash of a stored row. Its seeds are random, so input cannot be crafted to collide.
type RowHash = [u64; 2];

fn sort_fields(build: &JoinInput) -> Vec<SortField> {
    build.stored_schema.fields().iter().map(|field| SortField::new(field.data_type().clone())).collect()
}

/// Logs the build rows that have matched for the first time since the last call.
pub(super) fn log_new_matches(
    build: &JoinInput,
    table: &mut BuildTable,
    appended: &mut AppendedRows,
) -> OperatorResult<()> {
    let rows = table.take_new_matches();
    if !rows.is_empty() && !RowConverter::supports_fields(&sort_fields(build)) {
        appended.force_full_checkpoint();
    }

    for rows in rows.chunks(table.rows_per_batch()) {
        if !appended.is_logging() {
            break;
        }
        appended.push(MATCHES_INPUT, &table.stored_rows(rows)?)?;
    }
    Ok(())
}

/// The restored copies of matched build rows that have not flagged a build row yet.
pub(super) struct RestoredMatches<'a> {
    build: &'a JoinInput,
    seeds: [RandomState; 2],
    counts: HashMap<RowHash, u32>,
    share: MemoryShare,
}

impl<'a> RestoredMatches<'a> {
    /// Creates an empty set, whose hashes are charged to `share`.
    pub(super) fn new(build: &'a JoinInput, share: MemoryShare) -> Self {
        Self { build, seeds: Default::default(), counts: HashMap::default(), share }
    }

    /// Adds logged copies of matched build rows.
    pub(super) fn add(&mut self, rows: &RecordBatch) -> OperatorResult<()> {
        for hash in self.hash_rows(rows)? {
            *self.counts.entry(hash).or_default() += 1;
        }
        // Charge the memory. The result is ignored, because the hashes cannot spill.
        self.share.is_too_large(self.counts.capacity() * size_of::<(RowHash, u32)>());
        self.share.check_growth(0)
    }

    fn hash_rows(&self, rows: &RecordBatch) -> OperatorResult<Vec<RowHash>> {
        let encoded = RowConverter::new(sort_fields(self.build))?.convert_columns(rows.columns())?;
        Ok(encoded.iter().map(|row| self.seeds.each_ref().map(|seed| seed.hash_one(row.data()))).collect())
    }

    /// Sets the match flag of each restored build row that has a logged copy.
    pub(super) fn flag_matched_rows(&mut self, rows: RecordBatch) -> OperatorResult<RecordBatch> {
        if self.counts.is_empty() {
            return Ok(rows);
        }

        let mut columns = rows.columns().to_vec();
        let stored_flags = columns.pop();
        let stored_flags =
            stored_flags.as_ref().and_then(|flags| flags.as_boolean_opt()).ok_or_else(corrupt_state_error)?;
        let mut flags: Vec<bool> = stored_flags.values().iter().collect();
        for (flag, hash) in flags.iter_mut().zip(self.hash_rows(&rows)?) {
            if let Some(count @ 1..) = self.counts.get_mut(&hash) {
                *count -= 1;
                *flag = true;
            }
        }

        columns.push(Arc::new(BooleanArray::from(flags)));
        new_batch(&self.build.stored_schema, columns, rows.num_rows())
    }

    /// Fails unless each logged copy has set the match flag of a build row.
    pub(super) fn finish(self) -> OperatorResult<()> {
        if self.counts.values().any(|count| *count > 0) { Err(corrupt_state_error()) } else { Ok(()) }
    }
}

fn corrupt_state_error() -> OperatorError {
    OperatorError::fatal(format!(
        "cannot restore state `{MATCHES_STATE}`: it is corrupt, a match has no build row; restore another \
         checkpoint"
    ))
}
