//! Buffers the output of a file writer in blocks.
//!
//! A row group is large. Its pages are freed while it is copied to blocks, so the allocator can reuse their
//! memory, which one contiguous buffer would prevent.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::Arc;

use parking_lot::Mutex;

const BLOCK_BYTES: usize = 512 << 10;

/// A byte queue that is shared between clones. All blocks but the last are full.
#[derive(Clone, Default)]
pub(in crate::parquet) struct OutputBlocks(Arc<Mutex<VecDeque<Vec<u8>>>>);

impl OutputBlocks {
    /// Moves the first block to the end of `out`. Returns false if the queue is empty.
    pub(in crate::parquet) fn take_block(&self, out: &mut Vec<u8>) -> bool {
        let Some(block) = self.0.lock().pop_front() else { return false };
        if out.is_empty() {
            *out = block;
        } else {
            out.extend_from_slice(&block);
        }
        true
    }

    /// Moves all blocks to the end of `out`.
    pub(in crate::parquet) fn take_all(&self, out: &mut Vec<u8>) {
        let blocks = std::mem::take(&mut *self.0.lock());
        out.reserve(blocks.iter().map(Vec::len).sum());
        blocks.into_iter().for_each(|block| out.extend_from_slice(&block));
    }
}

impl Write for OutputBlocks {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut blocks = self.0.lock();
        if blocks.back().is_none_or(|last| last.len() == BLOCK_BYTES) {
            // The first block grows gradually, because the file may be small.
            let capacity = if blocks.is_empty() { 0 } else { BLOCK_BYTES };
            blocks.push_back(Vec::with_capacity(capacity));
        }

        let last = blocks.len() - 1;
        let count = bytes.len().min(BLOCK_BYTES - blocks[last].len());
        blocks[last].extend_from_slice(&bytes[..count]);
        Ok(count)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
