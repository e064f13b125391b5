//! Merges several spill runs into one stream, ordered by key group and key hash.

use std::hint::select_unpredictable;
use std::io;
use std::ops::Range;

use super::live_run::LiveRun;
use super::run::Block;

/// Number of blocks that are read at once.
const MERGE_READ_BLOCKS: usize = 32;

/// The merged rows of several runs, excluding those that had been removed when this was created.
pub(super) struct MergedRuns {
    /// Of the runs that have more.
    cursors: Vec<Cursor>,
    /// The place of the row that each is at.
    places: Vec<u64>,
}

/// The read position in one run.
struct Cursor {
    kept: LiveRun,
    /// The blocks that were read, and their bytes.
    read: Range<usize>,
    bytes: Vec<u8>,
    /// Where the block at hand is among these; empty before the first.
    span: Range<usize>,
    next_block: usize,
    row: usize,
}

impl MergedRuns {
    pub(super) fn new(runs: impl IntoIterator<Item = LiveRun>) -> io::Result<Self> {
        let mut merged = Self { cursors: Vec::new(), places: Vec::new() };
        for kept in runs {
            let mut cursor =
                Cursor { kept, read: 0..0, bytes: Vec::new(), span: 0..0, next_block: 0, row: 0 };
            if let Some(place) = cursor.settle()? {
                merged.cursors.push(cursor);
                merged.places.push(place);
            }
        }
        Ok(merged)
    }

    /// Takes the next row, with its place.
    pub(super) fn next<T>(&mut self, take: impl FnOnce(u64, &[u8]) -> T) -> io::Result<Option<T>> {
        let lesser =
            |one: (usize, u64), other: (usize, u64)| select_unpredictable(other.1 < one.1, other, one);
        let Some((at, place)) = self.places.iter().copied().enumerate().reduce(lesser) else {
            return Ok(None);
        };
        let cursor = &mut self.cursors[at];
        let taken = take(place, cursor.block().row(cursor.row));
        cursor.row += 1;
        match cursor.settle()? {
            Some(place) => self.places[at] = place,
            None => {
                self.cursors.remove(at);
                self.places.remove(at);
            }
        }
        Ok(Some(taken))
    }
}

impl Cursor {
    #[inline]
    fn block(&self) -> Block<'_> {
        Block::new(&self.bytes[self.span.clone()])
    }

    /// Goes on to the next row that is still there, if it is not at one. The answer is its place; `None`: there is none.
    #[inline]
    fn settle(&mut self) -> io::Result<Option<u64>> {
        loop {
            if !self.span.is_empty() {
                let block = self.block();
                let is_there = |row: &usize| !self.kept.gone.has(block.before + *row as u64);
                if let Some(row) = (self.row..block.len()).find(is_there) {
                    let place = block.place(row);
                    self.row = row;
                    return Ok(Some(place));
                }
            }
            if !self.enter_next_block()? {
                return Ok(None);
            }
        }
    }

    /// False: there is none.
    fn enter_next_block(&mut self) -> io::Result<bool> {
        let (run, block) = (&self.kept.run, self.next_block);
        if block == run.blocks() {
            return Ok(false);
        }
        if block == self.read.end {
            self.read = block..run.blocks().min(block + MERGE_READ_BLOCKS);
            run.read(self.read.clone(), &mut self.bytes)?;
        }
        (self.span, self.next_block, self.row) = (run.span(self.read.start, block), block + 1, 0);
        Ok(true)
    }
}
