//! A spill run together with a bitmap of the rows that were removed from it.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::RowBytes;
use super::run::Run;
use crate::base::read_ahead::read_ahead;

/// Maximum number of blocks per run in one page of results.
const PAGE_BLOCKS: usize = 64;

/// Rows that were read are passed to the caller once they total this many bytes.
const READ_BUFFER_BYTES: usize = 32 << 10;

/// While a run is in the page cache, only one read in this many checks that it still is. The others use a
/// cheaper system call, which would block on a miss.
const READS_PER_CACHE_CHECK: usize = 8;

#[derive(Debug, Clone)]
pub(super) struct LiveRun {
    pub(super) run: Arc<Run>,
    pub(super) removed_rows: RowBitmap,
    /// The highest [turn](super) in which any of the run's rows was written.
    pub(super) turn: u32,
    /// Whether the last lookup found its blocks in the page cache.
    is_cached: bool,
}

impl LiveRun {
    pub(super) fn new(run: Run, turn: u32) -> Self {
        let removed_rows = RowBitmap::new(run.rows());
        Self { run: Arc::new(run), removed_rows, turn, is_cached: true }
    }

    /// The number of rows that are not removed.
    pub(super) fn live_row_count(&self) -> u64 {
        self.run.rows() - self.removed_rows.count
    }

    /// Removes the rows at these sorted, distinct positions, and passes them to `each`. `buffer` is scratch
    /// space.
    pub(super) fn take(
        &mut self,
        positions: &[u64],
        buffer: &mut Vec<u8>,
        mut each: impl FnMut(u64, &[u8]),
    ) -> io::Result<()> {
        let Self { run, removed_rows, is_cached, .. } = self;
        let candidates = run.candidates(positions);
        let mut blocks = candidates.chunk_by(|a, b| a.1 == b.1).enumerate();
        let check_interval = if *is_cached { READS_PER_CACHE_CHECK } else { 1 };
        *is_cached = true;

        let mut found = CandidateRows::default();
        while let Some((read_count, positions)) = blocks.next() {
            let block_index = positions[0].1;
            if !*is_cached || !read_count.is_multiple_of(check_interval) {
                run.read(block_index..block_index + 1, buffer)?;
            } else if !run.read_cached(block_index, buffer)? {
                // Prefetch the remaining blocks: concurrent reads take little longer than one.
                *is_cached = false;
                blocks.clone().for_each(|(_, positions)| run.prefetch(positions[0].1));
                run.read(block_index..block_index + 1, buffer)?;
            }

            let block = run.parse_block(buffer, block_index, block_index);
            for (position, _) in positions {
                for row in block.rows_at(*position) {
                    found.row_numbers.push((*position, block.preceding_row_count + row as u64));
                    found.rows.push(block.row(row));
                }
            }
            if found.rows.bytes() >= READ_BUFFER_BYTES {
                found.take(removed_rows, &mut each);
            }
        }
        found.take(removed_rows, &mut each);
        Ok(())
    }

    /// Passes the rows at these sorted positions to `each`.
    pub(super) fn get(&self, positions: &[u64], mut each: impl FnMut(u64, &[u8])) -> io::Result<()> {
        let mut buffer = Vec::new();
        for candidates in self.run.candidates(positions).chunk_by(|a, b| a.1 == b.1) {
            let block_index = candidates[0].1;
            self.run.read(block_index..block_index + 1, &mut buffer)?;
            let block = self.run.parse_block(&buffer, block_index, block_index);
            for (position, _) in candidates {
                let rows = block
                    .rows_at(*position)
                    .filter(|row| !self.removed_rows.contains(block.preceding_row_count + *row as u64));
                rows.for_each(|row| each(*position, block.row(row)));
            }
        }
        Ok(())
    }

    /// Removes all rows outside a position range.
    pub(super) fn retain(&mut self, positions: &Range<u64>) -> io::Result<()> {
        let retained_rows = self.row_range_of(positions)?;
        self.removed_rows.fill(0..retained_rows.start);
        self.removed_rows.fill(retained_rows.end..self.run.rows());
        Ok(())
    }

    /// Removes the rows in a position range.
    pub(super) fn remove(&mut self, positions: &Range<u64>) -> io::Result<()> {
        self.removed_rows.fill(self.row_range_of(positions)?);
        Ok(())
    }

    /// The row numbers that a position range covers.
    fn row_range_of(&self, positions: &Range<u64>) -> io::Result<Range<u64>> {
        let mut buffer = Vec::new();
        let mut rows_before = |position| {
            let Some(block) = self.run.find_block(position) else { return Ok(0) };
            self.run.read(block..block + 1, &mut buffer)?;
            let block = self.run.parse_block(&buffer, block, block);
            io::Result::Ok(block.preceding_row_count + block.rows_before(position) as u64)
        };
        Ok(rows_before(positions.start)?..rows_before(positions.end)?)
    }
}

/// Rows that were read from a run. They are checked against the removal bitmap in bulk.
#[derive(Default)]
struct CandidateRows {
    /// Each row's position and its number in the run.
    row_numbers: Vec<(u64, u64)>,
    rows: RowBytes,
}

impl CandidateRows {
    fn take(&mut self, removed_rows: &mut RowBitmap, mut each: impl FnMut(u64, &[u8])) {
        read_ahead(&removed_rows.words, self.row_numbers.iter().map(|(_, number)| (number / 64) as usize));
        for ((position, number), row) in self.row_numbers.drain(..).zip(self.rows.iter()) {
            if removed_rows.set(number) {
                each(position, row);
            }
        }
        self.rows.clear();
    }
}

/// Passes the first page of rows in `positions` to `take`, in order and with their positions, and advances
/// the range past them.
pub(super) fn read_page(
    runs: &[LiveRun],
    positions: &mut Range<u64>,
    take: impl FnOnce(&[(u64, &[u8])]),
) -> io::Result<()> {
    let first_blocks: Vec<usize> =
        runs.iter().map(|live| live.run.find_block(positions.start).unwrap_or(0)).collect();
    let ends = runs
        .iter()
        .zip(&first_blocks)
        .filter_map(|(live, first)| live.run.first_position_of(first + PAGE_BLOCKS));
    let end = ends.fold(positions.end, u64::min);

    let mut read = Vec::with_capacity(runs.len());
    for (live, first) in runs.iter().zip(first_blocks) {
        let Some(last) = live.run.find_block(end - 1).filter(|last| *last >= first) else { continue };
        let mut bytes = Vec::new();
        live.run.read(first..last + 1, &mut bytes)?;
        read.push((live, first..last + 1, bytes));
    }

    let mut rows = Vec::new();
    for (live, blocks, bytes) in &read {
        for block in blocks.clone().map(|block| live.run.parse_block(bytes, blocks.start, block)) {
            let page_rows = block.rows_before(positions.start)..block.rows_before(end);
            let live_rows =
                page_rows.filter(|row| !live.removed_rows.contains(block.preceding_row_count + *row as u64));
            rows.extend(live_rows.map(|row| (block.place(row), block.row(row))));
        }
    }

    sort_by_position(&mut rows);
    take(&rows);
    positions.start = end;
    Ok(())
}

/// A sort within a generic function would be instantiated again for each caller.
fn sort_by_position(rows: &mut [(u64, &[u8])]) {
    rows.sort_by_key(|(position, _)| *position);
}

/// A bit for each row.
#[derive(Debug, Clone)]
pub(super) struct RowBitmap {
    words: Vec<u64>,
    /// The number of set bits.
    count: u64,
}

impl RowBitmap {
    fn new(rows: u64) -> Self {
        Self { words: vec![0; rows.div_ceil(64) as usize], count: 0 }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.words.len() * 8
    }

    #[inline]
    pub(super) fn contains(&self, row: u64) -> bool {
        self.words[(row / 64) as usize] >> (row % 64) & 1 == 1
    }

    /// Sets a row's bit. Returns false if it was already set.
    fn set(&mut self, row: u64) -> bool {
        let is_new = !self.contains(row);
        self.words[(row / 64) as usize] |= 1 << (row % 64);
        self.count += u64::from(is_new);
        is_new
    }

    fn fill(&mut self, rows: Range<u64>) {
        let mut row = rows.start;
        while row < rows.end {
            if row.is_multiple_of(64) && row + 64 <= rows.end {
                let word = &mut self.words[(row / 64) as usize];
                self.count += u64::from(word.count_zeros());
                (*word, row) = (u64::MAX, row + 64);
            } else {
                self.set(row);
                row += 1;
            }
        }
    }
}
