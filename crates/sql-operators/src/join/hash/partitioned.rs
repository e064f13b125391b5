//! Joins buffered inputs whose build rows do not fit in memory (a Grace hash join).
//!
//! Both inputs are partitioned by key, recursively, until the build rows of a partition fit. Partitioning cannot
//! divide the rows of one key, or of a join without keys. In those cases, the build rows are loaded a block
//! at a time, and all probe rows are read for each block.
//!
//! Invariant: at most one hash table is in memory.

use arrow::array::RecordBatch;
use arrow::buffer::BooleanBuffer;
use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::interrupt;
use streamkeeper_dataflow::api::operator::Output;
use streamkeeper_dataflow::data::batch::{Batch, Rows};
use streamkeeper_dataflow::spill::memory::MemoryShare;

use super::buffer::RowBuffer;
use super::joiner::{Joiner, SingleRows};
use super::table::BuildTable;
use crate::keys::{hash_columns, key_columns};

const PARTITION_BITS: u32 = 4;
const PARTITIONS: usize = 1 << PARTITION_BITS;

/// Partitions use the low half of a key's hash. The high half selects its subtask.
const MAX_LEVELS: u32 = 32 / PARTITION_BITS;

/// The join of all buffered rows of one subtask.
pub(super) struct PartitionedJoin<'a> {
    joiner: &'a Joiner,
    parent_share: &'a MemoryShare,
    /// The size of the largest table that is built while memory is short.
    block_bytes: usize,
    out: &'a mut dyn Output<RecordBatch>,
}

/// The probe rows of a block-wise join, and which of them have matched so far.
struct BlockProbe<'a> {
    rows: &'a RowBuffer,
    /// The match flags of each batch. Empty before the first block, or if the join does not need them.
    matched: Vec<BooleanBuffer>,
    share: MemoryShare,
}

impl<'a> PartitionedJoin<'a> {
    pub(super) fn new(
        joiner: &'a Joiner,
        parent_share: &'a MemoryShare,
        out: &'a mut dyn Output<RecordBatch>,
    ) -> Self {
        Self { joiner, parent_share, block_bytes: BuildTable::guaranteed_bytes(parent_share), out }
    }

    /// Emits the join of `build` and `probe`, and empties `probe`. Broadcast build rows stay in their buffer.
    pub(super) fn join(&mut self, build: &mut RowBuffer, probe: &mut RowBuffer) -> OperatorResult<()> {
        if self.joiner.build.keys.is_empty() {
            self.join_in_blocks(build, probe)?;
            *probe = RowBuffer::new(self.parent_share);
            return Ok(());
        }
        self.join_in_partitions(build, probe, 0)
    }

    fn join_in_partitions(
        &mut self,
        build: &mut RowBuffer,
        probe: &mut RowBuffer,
        level: u32,
    ) -> OperatorResult<()> {
        let joiner = self.joiner;
        let row_count = build.row_count();
        let mut build_partitions = self.new_partitions();
        let mut add_build_rows =
            |batch| partition_rows(batch, &joiner.build.keys, level, &mut build_partitions);
        if level == 0 && joiner.spec.is_broadcast {
            build.reader()(&mut add_build_rows)?;
        } else {
            build.drain(&mut add_build_rows)?;
        }

        let mut probe_partitions = self.new_partitions();
        probe.drain(&mut |batch| partition_rows(batch, &joiner.probe.keys, level, &mut probe_partitions))?;

        for (mut build, mut probe) in build_partitions.into_iter().zip(probe_partitions) {
            let bytes = BuildTable::estimated_bytes(joiner, build.row_count(), build.data_bytes());
            let is_skewed = build.row_count() > row_count / 4 * 3;
            if bytes <= self.block_bytes || BuildTable::fits_in_memory(joiner, &build, self.parent_share) {
                self.join_block(build.take_batches()?, &mut self.block_probe(&probe), true)?;
            } else if is_skewed || level + 1 == MAX_LEVELS {
                self.join_in_blocks(&build, &probe)?;
            } else {
                self.join_in_partitions(&mut build, &mut probe, level + 1)?;
            }
        }
        Ok(())
    }

    fn new_partitions(&self) -> Vec<RowBuffer> {
        (0..PARTITIONS).map(|_| RowBuffer::new(self.parent_share)).collect()
    }

    fn block_probe<'p>(&self, rows: &'p RowBuffer) -> BlockProbe<'p> {
        BlockProbe { rows, matched: Vec::new(), share: self.parent_share.beside() }
    }

    fn join_in_blocks(&mut self, build: &RowBuffer, probe: &RowBuffer) -> OperatorResult<()> {
        let mut probe = self.block_probe(probe);
        let mut block = Vec::new();
        let mut block_bytes = 0;
        build.reader()(&mut |batch| {
            let bytes = BuildTable::estimated_bytes(self.joiner, batch.num_rows(), batch.num_bytes());
            if block_bytes + bytes > self.block_bytes && !block.is_empty() {
                self.join_block(std::mem::take(&mut block), &mut probe, false)?;
                block_bytes = 0;
            }
            block_bytes += bytes;
            block.push(batch);
            Ok(())
        })?;
        self.join_block(block, &mut probe, true)
    }

    fn join_block(
        &mut self,
        build: Vec<RecordBatch>,
        probe: &mut BlockProbe<'_>,
        is_last: bool,
    ) -> OperatorResult<()> {
        let joiner = self.joiner;
        let mut table = BuildTable::new(joiner, build, self.parent_share.beside())?;
        let retains_matches = !is_last && joiner.probe.single_rows != SingleRows::None;
        if retains_matches {
            // Charge one bit per probe row for the match flags.
            probe.share.is_too_large(probe.rows.row_count() / 8);
        }

        let mut earlier_matches = std::mem::take(&mut probe.matched).into_iter();
        probe.rows.reader()(&mut |batch| {
            let mut matched = match earlier_matches.next() {
                Some(flags) => flags.iter().collect(),
                None => vec![false; batch.num_rows()],
            };
            table.probe(joiner, &batch, &mut matched, is_last, self.out)?;
            if retains_matches {
                probe.matched.push(matched.into());
            }
            Ok(())
        })?;
        table.finish(joiner, self.out)
    }
}

/// Appends each row to the partition of its key.
fn partition_rows(
    batch: RecordBatch,
    keys: &[usize],
    level: u32,
    partitions: &mut [RowBuffer],
) -> OperatorResult<()> {
    interrupt::check()?;
    let mut hashes = Vec::new();
    hash_columns(&key_columns(&batch, keys)?, batch.num_rows(), &mut hashes)?;
    let targets: Vec<u32> =
        hashes.iter().map(|hash| (hash >> (level * PARTITION_BITS)) as u32 % PARTITIONS as u32).collect();

    for (partition, rows) in partitions.iter_mut().zip(batch.partition(&targets, PARTITIONS)) {
        if let Some(rows) = rows {
            partition.push(rows)?;
        }
    }
    Ok(())
}
