//! Joins probe rows with build rows that are in memory.
//!
//! The indexes give each probe row a span of candidates. Candidates are paired with their probe rows a batch at a
//! time, and the condition is evaluated once per batch. A semi or anti join skips a row's remaining
//! candidates once the row has matched.
//!
//! Invariant: pairs and unmatched probe rows are emitted in the order of the probe rows.

use std::sync::Arc;

use arrow::array::{Array, ArrayRef, AsArray, BooleanArray, RecordBatch, UInt32Array};
use arrow::buffer::BooleanBuffer;
use arrow::compute::{concat, take_record_batch};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::backend::store::ChunkReader;
use streamkeeper_dataflow::data::batch::{MAX_BATCH_BYTES, Rows};
use streamkeeper_dataflow::spill::memory::MemoryShare;
use streamkeeper_sql_expr::gather::NO_ROW;

use super::buffer::RowBuffer;
use super::joiner::{Joiner, SingleRows, SourceRows, new_batch};
use super::key_index::{KeyIndex, Span};
use super::range_index::{MaxTree, SortedValues};
use crate::join::output::OUTPUT_ROWS;
use crate::join::range::{LOWEST, MAX_SCANNED_ROWS, Ordinal, evaluate};
use crate::keys::key_columns;

/// A table of this size is built even if memory is short.
const MIN_TABLE_BYTES: usize = if cfg!(test) { 8 << 10 } else { 1 << 20 };

/// The size limit of a table, because each of its columns is a single array with 32-bit offsets.
const MAX_TABLE_BYTES: usize = i32::MAX as usize;

/// The estimated memory of the key index per build row.
const KEY_INDEX_BYTES: usize = 32;
/// The estimated memory of the range indexes per build row.
const RANGE_INDEX_BYTES: usize = 80;

/// Pairs of a probe row and a build row.
#[derive(Default)]
struct Pairs {
    probe: Vec<u32>,
    build: Vec<u32>,
}

impl Pairs {
    fn with_capacity(capacity: usize) -> Self {
        Self { probe: Vec::with_capacity(capacity), build: Vec::with_capacity(capacity) }
    }

    fn len(&self) -> usize {
        self.probe.len()
    }

    #[inline]
    fn push(&mut self, probe_row: u32, build_row: u32) {
        self.probe.push(probe_row);
        self.build.push(build_row);
    }

    /// Adds a pair with [`NO_ROW`] for each unmatched probe row in `start..end`, in order.
    fn pad_unmatched(self, start: u32, end: u32, matched: &[bool]) -> Self {
        let mut padded = Self::with_capacity(self.len().max((end - start) as usize));
        let mut pairs = self.probe.into_iter().zip(self.build).peekable();
        for row in start..end {
            if !matched[row as usize] {
                padded.push(row, NO_ROW);
            }
            while let Some((_, build_row)) = pairs.next_if(|(probe_row, _)| *probe_row == row) {
                padded.push(row, build_row);
            }
        }
        pairs.for_each(|(probe_row, build_row)| padded.push(probe_row, build_row));
        padded
    }
}

/// A batch of probe rows, and their remaining candidates.
struct Probe<'a> {
    rows: SourceRows,
    spans: Vec<Span>,
    /// For each probe row, the minimum value that a candidate must have in [`BuildTable::tree`]. Empty if
    /// there is no such bound.
    thresholds: Vec<Ordinal>,
    /// Whether each row has matched. It is maintained only if the join emits probe rows without a partner.
    matched: &'a mut [bool],
}

/// Build rows in memory, with their indexes.
pub(super) struct BuildTable {
    rows: SourceRows,
    index: KeyIndex,
    /// The values of the first range condition, if it is indexed.
    sorted_values: Option<SortedValues>,
    /// An index that skips the positions that fail the second range condition or need no further match.
    tree: Option<MaxTree>,
    /// The position of each build row in the key index, if matched rows are removed from `tree`.
    positions: Vec<u32>,
    /// Whether each row has matched. Empty unless the join emits build rows without a partner.
    matched: Vec<bool>,
    /// The match flags at the last call of [`BuildTable::take_new_matches`].
    reported_matches: BooleanBuffer,
    _share: MemoryShare,
}

impl BuildTable {
    /// The memory that a table of rows with `data_bytes` would need.
    pub(super) fn estimated_bytes(joiner: &Joiner, row_count: usize, data_bytes: usize) -> usize {
        let range_bytes = match joiner.spec.ranges.first() {
            None => 0,
            Some(range) if range.is_complement => size_of::<Ordinal>(),
            Some(_) => RANGE_INDEX_BYTES,
        };
        data_bytes + row_count * (KEY_INDEX_BYTES + range_bytes)
    }

    /// The size up to which `share` may build a table while the memory budget is exhausted.
    pub(super) fn guaranteed_bytes(share: &MemoryShare) -> usize {
        share.guaranteed_part().clamp(MIN_TABLE_BYTES, MAX_TABLE_BYTES / 2)
    }

    /// Whether `share` has the memory to turn `rows` into one table.
    pub(super) fn fits_in_memory(joiner: &Joiner, rows: &RowBuffer, share: &MemoryShare) -> bool {
        let bytes = Self::estimated_bytes(joiner, rows.row_count(), rows.data_bytes());
        let memory = share.memory();
        let has_room = memory.used() + bytes.saturating_sub(rows.resident_bytes()) <= memory.limit();
        bytes <= Self::guaranteed_bytes(share) || (has_room && bytes <= MAX_TABLE_BYTES)
    }

    /// Indexes stored build rows, and charges them to `share`.
    pub(super) fn new(
        joiner: &Joiner,
        batches: Vec<RecordBatch>,
        mut share: MemoryShare,
    ) -> OperatorResult<Self> {
        let row_count = batches.iter().map(RecordBatch::num_rows).sum();
        // Charge the estimated size before allocating.
        share.is_too_large(Self::estimated_bytes(
            joiner,
            row_count,
            batches.iter().map(Rows::num_bytes).sum(),
        ));
        share.check_growth(0)?;

        let spec = &joiner.spec;
        let batch = concatenate(joiner, batches, row_count)?;
        let keys = match &spec.not_in {
            Some(operands) => vec![evaluate(&operands.build, &batch)?],
            None => key_columns(&batch, &joiner.build.keys)?,
        };
        let mut index = KeyIndex::new(&keys, row_count)?;

        let has_long_spans = index.longest_span() > MAX_SCANNED_ROWS;
        let ranges = if has_long_spans { &spec.ranges[..] } else { &[] };
        let sorted_values =
            ranges.first().map(|range| SortedValues::new(range, &batch, &mut index)).transpose()?;
        let second_range_values = ranges.get(1).map(|range| range.oriented_values(&batch)).transpose()?;
        let mut tree = second_range_values.map(|second_range_values| {
            MaxTree::new(index.rows.iter().map(|row| second_range_values[*row as usize]))
        });

        let mut matched = Vec::new();
        if joiner.build.stores_matches {
            matched.extend(batch.column(batch.num_columns() - 1).as_boolean().values());
        }

        let mut positions = Vec::new();
        if joiner.build.stores_matches && !joiner.emits_pairs() && (has_long_spans || spec.not_in.is_some()) {
            tree.get_or_insert_with(|| MaxTree::new(std::iter::repeat_n(0, row_count)));
            positions.resize(row_count, 0);
            (0..).zip(&index.rows).for_each(|(position, row)| positions[*row as usize] = position);
        }

        let range_bytes = sorted_values.as_ref().map_or(0, SortedValues::memory_bytes)
            + tree.as_ref().map_or(0, MaxTree::memory_bytes);
        let flag_bytes = matched.len() + size_of_val(&positions[..]);
        // Replace the estimate with the actual size.
        share.is_too_large(batch.num_bytes() + index.memory_bytes() + range_bytes + flag_bytes);
        Ok(Self {
            rows: SourceRows::new(batch),
            index,
            sorted_values,
            tree,
            positions,
            reported_matches: matched[..].into(),
            matched,
            _share: share,
        })
    }

    pub(super) fn column(&self, column: usize) -> &ArrayRef {
        self.rows.batch.column(column)
    }

    /// A snapshot of the stored rows with their current match flags, which another thread can read.
    pub(super) fn reader(&self, joiner: &Joiner) -> OperatorResult<ChunkReader<RecordBatch>> {
        let row_count = self.rows.batch.num_rows();
        let mut columns = self.rows.batch.columns().to_vec();
        if joiner.build.stores_matches {
            columns.pop();
            columns.push(Arc::new(BooleanArray::new(self.matched[..].into(), None)));
        }

        let batch = new_batch(&joiner.build.stored_schema, columns, row_count)?;
        let step = self.rows_per_batch();
        Ok(Box::new(move |emit| {
            (0..row_count)
                .step_by(step)
                .try_for_each(|start| emit(batch.slice(start, step.min(row_count - start))))
        }))
    }

    /// The size of the stored rows.
    pub(super) fn data_bytes(&self) -> usize {
        self.rows.batch.num_bytes()
    }

    /// The number of average rows that fill a batch.
    pub(super) fn rows_per_batch(&self) -> usize {
        let row_bytes = self.data_bytes() / self.rows.batch.num_rows().max(1) + 1;
        (MAX_BATCH_BYTES / row_bytes).clamp(1, OUTPUT_ROWS)
    }

    /// Returns the rows that have matched for the first time since the last call.
    pub(super) fn take_new_matches(&mut self) -> Vec<u32> {
        let previous = std::mem::replace(&mut self.reported_matches, self.matched[..].into());
        (&self.reported_matches ^ &previous).set_indices().map(|row| row as u32).collect()
    }

    /// Copies rows, with the match flags that they had when the table was built.
    pub(super) fn stored_rows(&self, rows: &[u32]) -> OperatorResult<RecordBatch> {
        Ok(take_record_batch(&self.rows.batch, &UInt32Array::from(rows.to_vec()))?)
    }

    /// Joins probe rows when this table holds all their candidates, so that no other table is probed.
    pub(super) fn probe_once(
        &mut self,
        joiner: &Joiner,
        batch: &RecordBatch,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        self.probe(joiner, batch, &mut vec![false; batch.num_rows()], true, out)
    }

    /// Joins probe rows, and records in `matched` which rows have matched this table or an earlier one. Only
    /// the last table emits probe rows without a partner.
    pub(super) fn probe(
        &mut self,
        joiner: &Joiner,
        batch: &RecordBatch,
        matched: &mut [bool],
        is_last_table: bool,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        interrupt::check()?;

        let spec = &joiner.spec;
        let mut spans = match &spec.not_in {
            Some(operands) => {
                self.index.lookup_null_aware(&[evaluate(&operands.probe, batch)?], batch.num_rows())?
            }
            None => self.index.lookup(&key_columns(batch, &joiner.probe.keys)?, batch.num_rows())?,
        };
        if spans.is_empty() && joiner.probe.single_rows == SingleRows::None {
            return Ok(());
        }

        let mut tree_thresholds = Vec::new();
        if let Some(values) = &self.sorted_values {
            values.narrow_spans(&spec.ranges[0], batch, &mut spans)?;
            if let Some(range) = spec.ranges.get(1) {
                tree_thresholds = range.thresholds(batch)?;
            }
        }

        let mut probe =
            Probe { rows: SourceRows::new(batch.clone()), spans, thresholds: tree_thresholds, matched };
        if joiner.emits_pairs() {
            let pad_unmatched = is_last_table && joiner.probe.single_rows == SingleRows::Unmatched;
            return self.emit_pairs(joiner, &mut probe, pad_unmatched, out);
        }
        if joiner.build.stores_matches {
            return self.mark_build_rows(joiner, &mut probe);
        }

        self.mark_probe_rows(joiner, &mut probe)?;
        if !is_last_table {
            return Ok(());
        }
        joiner.emit(None, Some(probe.rows.select(&joiner.probe.single_rows.select(probe.matched))), out)
    }

    /// Emits the build rows that the join outputs without a partner. Call it after all probe rows.
    pub(super) fn finish(&self, joiner: &Joiner, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        joiner.emit(Some(self.rows.select(&joiner.build.single_rows.select(&self.matched))), None, out)
    }

    /// Takes up to `quota` candidates from each span, starting at `*next_span`, until they fill a batch.
    fn next_candidates(&self, probe: &mut Probe<'_>, next_span: &mut usize, quota: usize) -> Pairs {
        let mut pairs = Pairs::with_capacity(OUTPUT_ROWS.min(probe.spans.len() - *next_span));
        while pairs.len() < OUTPUT_ROWS
            && let Some(span) = probe.spans.get_mut(*next_span)
        {
            let room = OUTPUT_ROWS - pairs.len();
            self.take_candidates(span, &probe.thresholds, quota.min(room), &mut pairs);
            *next_span += usize::from(span.is_empty() || quota <= room);
        }
        pairs
    }

    /// Moves up to `limit` candidates from the front of the nonempty `span` to `pairs`.
    #[inline]
    fn take_candidates(&self, span: &mut Span, thresholds: &[Ordinal], limit: usize, pairs: &mut Pairs) {
        let Some(tree) = &self.tree else {
            let end = (span.end as usize).min(span.start as usize + limit);
            match &self.index.rows[span.start as usize..end] {
                [only] => pairs.push(span.probe_row, *only),
                rows => {
                    pairs.build.extend_from_slice(rows);
                    pairs.probe.resize(pairs.build.len(), span.probe_row);
                }
            }
            span.start = end as u32;
            return;
        };

        let threshold = thresholds.get(span.probe_row as usize).copied().unwrap_or(LOWEST);
        let full_length = pairs.len() + limit;
        while pairs.len() < full_length && !span.is_empty() {
            let Some(position) = tree.find(*span, threshold) else {
                span.start = span.end;
                break;
            };
            pairs.push(span.probe_row, self.index.rows[position as usize]);
            span.start = position + 1;
        }
    }

    /// The candidates that satisfy the join's condition.
    fn matching_pairs(&self, joiner: &Joiner, probe: &Probe<'_>, pairs: Pairs) -> OperatorResult<Pairs> {
        interrupt::check()?;
        if !joiner.has_condition() {
            return Ok(pairs);
        }

        let accepted =
            joiner.accepted_positions(self.rows.select(&pairs.build), probe.rows.select(&pairs.probe))?;
        let select = |rows: &[u32]| accepted.iter().map(|pair| rows[*pair]).collect();
        Ok(Pairs { probe: select(&pairs.probe), build: select(&pairs.build) })
    }

    /// Emits all matching pairs. With `pad_unmatched`, it also emits the unmatched probe rows.
    fn emit_pairs(
        &mut self,
        joiner: &Joiner,
        probe: &mut Probe<'_>,
        pad_unmatched: bool,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let row_count = probe.matched.len() as u32;
        let mut next_span = 0;
        let mut first_unfinished_row = 0;
        while first_unfinished_row < row_count {
            let candidates = self.next_candidates(probe, &mut next_span, usize::MAX);
            let mut pairs = self.matching_pairs(joiner, probe, candidates)?;
            if joiner.build.stores_matches {
                pairs.build.iter().for_each(|row| self.matched[*row as usize] = true);
            }
            if joiner.probe.single_rows != SingleRows::None {
                pairs.probe.iter().for_each(|row| probe.matched[*row as usize] = true);
            }

            // The rows before the next span have no further candidates.
            let finished_end = probe.spans.get(next_span).map_or(row_count, |span| span.probe_row);
            if pad_unmatched {
                pairs = pairs.pad_unmatched(first_unfinished_row, finished_end, probe.matched);
            }
            first_unfinished_row = finished_end;
            joiner.emit(Some(self.rows.select(&pairs.build)), Some(probe.rows.select(&pairs.probe)), out)?;
        }
        Ok(())
    }

    /// Marks the probe rows that have a match. Each round tries twice as many candidates of the remaining rows.
    fn mark_probe_rows(&self, joiner: &Joiner, probe: &mut Probe<'_>) -> OperatorResult<()> {
        if !joiner.has_condition() {
            probe.spans.iter().for_each(|span| probe.matched[span.probe_row as usize] = true);
            return Ok(());
        }

        let mut quota = 1_usize;
        loop {
            probe.spans.retain(|span| !span.is_empty() && !probe.matched[span.probe_row as usize]);
            if probe.spans.is_empty() {
                return Ok(());
            }

            let mut next_span = 0;
            while next_span < probe.spans.len() {
                let candidates = self.next_candidates(probe, &mut next_span, quota);
                for row in self.matching_pairs(joiner, probe, candidates)?.probe {
                    probe.matched[row as usize] = true;
                }
            }
            quota = OUTPUT_ROWS.min(2 * quota);
        }
    }

    /// Marks the build rows that have a match.
    fn mark_build_rows(&mut self, joiner: &Joiner, probe: &mut Probe<'_>) -> OperatorResult<()> {
        let mut next_span = 0;
        while next_span < probe.spans.len() {
            let candidates = self.next_candidates(probe, &mut next_span, usize::MAX);
            for row in self.matching_pairs(joiner, probe, candidates)?.build {
                self.matched[row as usize] = true;
                if let Some(tree) = &mut self.tree {
                    tree.remove(self.positions[row as usize]);
                }
            }
        }
        Ok(())
    }
}

/// Concatenates stored build rows one column at a time, so that only one column exists twice.
fn concatenate(joiner: &Joiner, batches: Vec<RecordBatch>, row_count: usize) -> OperatorResult<RecordBatch> {
    let schema = &joiner.build.stored_schema;
    if batches.is_empty() {
        return Ok(RecordBatch::new_empty(Arc::clone(schema)));
    }

    let mut pieces = vec![Vec::with_capacity(batches.len()); schema.fields().len()];
    for batch in batches {
        pieces.iter_mut().zip(batch.columns()).for_each(|(pieces, column)| pieces.push(Arc::clone(column)));
    }

    let mut columns = Vec::new();
    for pieces in pieces {
        columns.push(concat(&pieces.iter().map(AsRef::as_ref).collect::<Vec<&dyn Array>>())?);
    }
    new_batch(schema, columns, row_count)
}
