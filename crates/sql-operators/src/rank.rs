//! Unbounded Top-N and deduplication: continuously maintains the first rows of each partition.
//!
//! Invariants: the emitted changelog materializes to the rows in the requested rank range. Ties are ordered
//! by arrival, oldest or newest first. For insert-only input, rows beyond a constant last rank are not
//! stored.
//!
//! - [`partitions`]: the algorithm; [`ranked`]: the sorted rows of a partition; [`position`]: sort keys
//! - [`rest`]: the rows beyond the last rank; [`journals`]: the changes to large partitions
//! - [`mini_batch`]: net changes per batch; [`deduplicate`]: a Top-1 as a filter of its input
//! - [`stored`]: the rows and their checkpoint format; [`output`]: the changelog; [`expiry`]: state TTL

use std::sync::Arc;
use std::time::Duration;

use arrow::array::{ArrayRef, AsArray, RecordBatch};
use arrow::datatypes::{Int8Type, SchemaRef};
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::backend::store::{ChunkReader, KeyedShare};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::base::time::{Clock, Timestamp};
use streamkeeper_sql_expr::spec::SortKey;
use streamkeeper_types::row_kind::INSERT;
use streamkeeper_types::schema::Field;

use self::output::{OUTPUT_ROWS, RankOutput};
use self::partitions::{RankInput, Ranking, new_ranking};
use self::stored::StoredRows;
use super::calc::changelog_schema;
use super::change_buffer::is_retraction;
use super::join::{key_types, placeholder_key_table};
use super::keyed::{Journals, KeyedLogic, KeyedOperator, KeyedStateDescriptor, KeyedStorage, LastAccess};
use super::keys::{GroupTable, key_columns};
use super::write_times::WriteTimes;
use crate::row_kinds::missing_row_kind;

mod deduplicate;
mod expiry;
mod journals;
mod mini_batch;
#[cfg(test)]
mod model_tests;
mod output;
mod partitions;
mod position;
mod ranked;
mod rest;
mod stored;
#[cfg(test)]
mod tests;

/// Specification of a [`Rank`] operator.
#[derive(Debug, Clone)]
pub struct RankSpec {
    /// Columns of the input.
    pub input: Vec<Field>,
    /// The `PARTITION BY` columns.
    pub partition: Vec<usize>,
    /// The `ORDER BY` keys. If there are none, rows are ranked by arrival.
    pub order: Vec<SortKey>,
    /// Whether ties are ranked newest first.
    pub newest_first: bool,
    /// The first rank that is emitted, from 1.
    pub rank_start: u64,
    /// The last rank that is emitted, inclusive.
    pub rank_end: u64,
    /// Whether the rank is appended to the input columns.
    pub output_rank: bool,
    /// Whether the input has a row-kind column.
    pub input_changelog: bool,
    /// Whether an update emits the old row (`-U`) before the new one.
    pub emit_update_before: bool,
    /// Columns of the output, without the row kind.
    pub output: Vec<Field>,
    /// Whether the output has a row-kind column.
    pub output_changelog: bool,
}

/// Operator that maintains the top rows of each partition.
pub type Rank = KeyedOperator<RankState>;

/// State and logic of [`Rank`].
pub struct RankState {
    spec: RankSpec,
    /// The column with each row's rank limit; see [`Rank::with_limit_column`].
    limit_column: Option<usize>,
    /// Whether a batch emits only its net changes; see [`Rank::with_mini_batch`].
    is_mini_batch: bool,
    /// Whether only the final rows are emitted; see [`Rank::at_end`].
    emits_only_at_end: bool,
    schema: SchemaRef,
    keys: GroupTable,
    stored: StoredRows,
    partitions: Box<dyn Ranking>,
}

impl Rank {
    /// Creates a Top-N or deduplication operator.
    pub fn new(spec: RankSpec) -> Self {
        Self::from_logic(RankState {
            limit_column: None,
            is_mini_batch: false,
            emits_only_at_end: false,
            schema: changelog_schema(&spec.output, spec.output_changelog),
            keys: placeholder_key_table(),
            stored: StoredRows::new(&spec),
            partitions: new_ranking(&spec, None),
            spec,
        })
    }

    /// Sets the state TTL of rows. Zero disables it. As in Flink, a row that is discarded because it ranks
    /// too low, such as a duplicate, does not renew the TTL.
    #[must_use]
    pub fn with_ttl(self, ttl: Duration) -> Self {
        self.with_state_ttls([ttl])
    }

    /// Declares that the consumer drops each row whose rank exceeds this integer column. Ranks beyond every
    /// limit in their partition are then not emitted. The cost of a change then depends on the limit instead
    /// of the partition's size.
    pub fn with_limit_column(mut self, column: Option<usize>) -> Self {
        self.tiers.state.limit_column = column;
        self
    }

    /// Sets whether a batch of insert-only input emits one net change per rank. This applies if the output depends on
    /// ranks, and to a Top-1 without `-U`.
    #[must_use]
    pub fn with_mini_batch(mut self, is_enabled: bool) -> Self {
        self.tiers.state.is_mini_batch = is_enabled;
        self
    }

    /// Emits each partition once, at the end of the input, which must be insert-only.
    #[must_use]
    pub fn at_end(mut self) -> Self {
        let state = &mut self.tiers.state;
        debug_assert!(!state.spec.input_changelog);
        state.emits_only_at_end = true;
        state.partitions = state.empty_partitions();
        self
    }
}

impl RankState {
    fn empty_partitions(&self) -> Box<dyn Ranking> {
        if self.emits_only_at_end {
            // Without ranks, an insertion does not visit the rows that it shifts.
            return new_ranking(&RankSpec { rank_start: 1, output_rank: false, ..self.spec.clone() }, None);
        }
        new_ranking(&self.spec, self.limit_column)
    }

    fn intern_keys(&mut self, rows: &RecordBatch) -> OperatorResult<Vec<u32>> {
        let mut keys = Vec::new();
        self.keys.intern(&key_columns(rows, &self.spec.partition)?, rows.num_rows(), &mut keys)?;
        self.partitions.reserve_keys(self.keys.capacity());
        Ok(keys)
    }

    /// Removes the keys whose last row a batch has retracted.
    fn remove_empty_partitions(&mut self, keys: &[u32], kinds: &[i8]) {
        let retracted = keys.iter().zip(kinds).filter(|(_, kind)| is_retraction(**kind)).map(|(key, _)| *key);
        let mut emptied: Vec<u32> = retracted.filter(|key| !self.partitions.has_rows(*key)).collect();
        emptied.sort_unstable();
        emptied.dedup();
        self.forget(&emptied);
    }
}

impl KeyedStorage for RankState {
    fn table(&self) -> &GroupTable {
        &self.keys
    }

    fn table_mut(&mut self) -> &mut GroupTable {
        &mut self.keys
    }

    fn states(&self) -> OperatorResult<Vec<KeyedStateDescriptor>> {
        Ok(vec![self.stored.descriptor(&self.spec)])
    }

    fn clear(&mut self) -> OperatorResult<()> {
        self.keys = GroupTable::new(&key_types(&self.spec.input, &self.spec.partition))?;
        self.partitions = self.empty_partitions();
        self.stored.clear(&self.spec);
        Ok(())
    }

    fn key_columns(&self, _input: usize) -> &[usize] {
        &self.spec.partition
    }

    fn rows_kept(&self) -> usize {
        self.stored.packed.len()
    }

    fn bytes(&self, extra_keys: usize) -> usize {
        let extra_rows = self.rows_kept().saturating_sub(self.keys.len());
        let partitions = self.partitions.memory_bytes(self.keys.capacity_with(extra_keys), extra_rows);
        self.keys.bytes(extra_keys) + partitions + self.stored.memory_bytes()
    }

    fn rows(&self, _state: usize, ids: &[u32], owners: &mut Vec<u32>) -> OperatorResult<Vec<ArrayRef>> {
        let listed = self.partitions.list_rows(ids, owners);
        self.stored.export(&listed.slots, listed.sequence_numbers)
    }

    fn add(&mut self, _state: usize, rows: RecordBatch) -> OperatorResult<()> {
        let loaded = self.stored.load(rows, self.spec.input.len())?;
        let keys = self.intern_keys(&loaded.rows)?;
        keys.iter().for_each(|key| self.stored.journals.end(*key));
        self.partitions.restore(&loaded, &keys, &self.stored.contents)
    }

    fn forget(&mut self, ids: &[u32]) {
        ids.iter().for_each(|key| self.stored.journals.end(*key));
        self.stored.packed.remove_all(&self.partitions.clear_keys(ids));
        self.stored.packed.compact_if_sparse();
        self.keys.remove_all(ids);
    }

    fn compact(&mut self) -> OperatorResult<()> {
        self.stored.packed.compact();
        Ok(())
    }

    fn renumber(&mut self, keys: &Renumbering) -> OperatorResult<()> {
        self.partitions.renumber(keys, &mut self.stored);
        Ok(())
    }
}

impl KeyedLogic for RankState {
    fn captured_reader(
        &mut self,
        _state: usize,
        ids: &dyn Fn(&GroupTable) -> Vec<u32>,
        max_parallelism: u16,
    ) -> Option<ChunkReader<RecordBatch>> {
        let listed = self.partitions.list_rows(&ids(&self.keys), &mut Vec::new());
        let extra_columns = self.stored.extra_columns(&listed.slots, listed.sequence_numbers);
        let descriptor = self.stored.descriptor(&self.spec);
        Some(self.stored.packed.snapshot(&listed.slots, extra_columns, &descriptor, max_parallelism))
    }

    fn journals(&mut self, _ids: &[u32]) -> Option<&mut dyn Journals> {
        if self.spec.input_changelog { Some(self) } else { None }
    }

    fn is_compacting(&self) -> bool {
        self.stored.packed.is_compacting()
    }

    fn is_passive(&self) -> bool {
        !self.emits_only_at_end
    }

    fn waits_for_end(&self) -> bool {
        self.emits_only_at_end
    }

    fn give(&mut self, _share: &KeyedShare, out: &mut dyn Output<RecordBatch>) -> OperatorResult<()> {
        let mut output = RankOutput::new(&self.spec, &self.schema, out);
        for keys in self.keys.ids().chunks(OUTPUT_ROWS) {
            let mut owners = Vec::new();
            let listed = self.partitions.list_rows(keys, &mut owners);
            let ranks = owners.chunk_by(PartialEq::eq).flat_map(|partition| 1..=partition.len());
            for (slot, rank) in listed.slots.into_iter().zip(ranks) {
                output.push(INSERT, slot, rank);
                output.flush_if_full(&mut self.stored.packed)?;
            }
        }
        output.flush(&mut self.stored.packed)
    }

    fn track_write_times(&mut self, _state: usize, clock: &Arc<dyn Clock>) -> bool {
        // Skip per-row times for a Top-1, because the only row of a partition expires with its key.
        if self.spec.rank_end == 1 && !self.spec.input_changelog && self.limit_column.is_none() {
            return false;
        }
        self.stored.packed.write_times = Some(WriteTimes::new(clock));
        true
    }

    fn expire_entries(
        &mut self,
        _state: usize,
        ids: &[u32],
        cutoff: Timestamp,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let mut output = RankOutput::new(&self.spec, &self.schema, out);
        for key in ids {
            self.stored.journals.end(*key);
            self.partitions.expire(*key, cutoff, &self.stored, &mut output);
            output.flush_if_full(&mut self.stored.packed)?;
        }
        output.flush(&mut self.stored.packed)
    }

    fn take_unmatched_retractions(&mut self) -> u64 {
        std::mem::take(&mut self.stored.unmatched_retractions)
    }

    fn on_batch(
        &mut self,
        _input: usize,
        batch: RecordBatch,
        access: &mut LastAccess,
        out: &mut dyn Output<RecordBatch>,
    ) -> OperatorResult<()> {
        let width = self.spec.input.len();
        let kinds = if self.spec.input_changelog {
            let kinds = batch.columns().get(width).and_then(|kinds| kinds.as_primitive_opt::<Int8Type>());
            Some(&kinds.ok_or_else(|| missing_row_kind("a Top-N"))?.values()[..])
        } else {
            None
        };
        let rows = batch.project(&(0..width).collect::<Vec<_>>())?;
        let keys = self.intern_keys(&rows)?;
        access.touch_without_renewal(&keys);

        let input = RankInput { rows: &rows, keys: &keys, kinds, is_mini_batch: self.is_mini_batch };
        let mut output = RankOutput::new(&self.spec, &self.schema, out);
        output.is_muted = self.emits_only_at_end;
        let added_rows = self.partitions.apply(&input, &mut self.stored, &mut output)?;

        if let Some(kinds) = kinds {
            access.renew(0, keys.iter().copied());
            self.remove_empty_partitions(&keys, kinds);
        } else {
            access.renew(0, added_rows.iter().map(|row| keys[*row as usize]));
        }
        Ok(())
    }
}
