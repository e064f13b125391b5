//! An arena of byte strings, indexed by id. Removal leaves a hole. When holes fill half of the buffer, the
//! strings move to a second one: at once if they are few, and otherwise a few with each change.
//!
//! Invariant: only ids in `unmoved_ids` have a string in the buffer that is not the current one.

use std::ops::Range;

use arrow::array::BinaryArray;
use arrow::buffer::{NullBuffer, OffsetBuffer};
use streamkeeper_dataflow::base::read_ahead::{self, read_ahead};
use streamkeeper_dataflow::base::renumbering::Renumbering;
use streamkeeper_dataflow::spill::memory::vector_bytes;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

use super::interner::KeyStorage;

/// One step of a compaction moves about this many bytes, including the spans.
const COMPACTION_STEP_BYTES: usize = 4 << 20;

/// During a compaction, each added or released string moves this multiple of its size.
const MOVED_BYTES_PER_CHANGED_BYTE: usize = 8;

/// The location of a string.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Span {
    /// Twice the offset, plus the index of the buffer.
    position: usize,
    len: usize,
}

impl Span {
    #[inline]
    fn new(buffer: usize, start: usize, len: usize) -> Self {
        Self { position: 2 * start + buffer, len }
    }

    #[inline]
    fn buffer(self) -> usize {
        self.position % 2
    }

    #[inline]
    fn range(self) -> Range<usize> {
        let start = self.position / 2;
        start..start + self.len
    }

    fn is_followed_by(&self, next: &Self) -> bool {
        self.position + 2 * self.len == next.position
    }
}

/// Byte strings, indexed by id.
#[derive(Debug, Clone, Default)]
pub(super) struct ByteKeys {
    spans: Vec<Span>,
    buffers: [Vec<u8>; 2],
    /// The index of the buffer that receives new strings.
    current: usize,
    live_bytes: usize,
    /// The ids that the compaction in progress has not reached.
    unmoved_ids: Range<usize>,
}

impl KeyStorage for ByteKeys {
    type Key<'a> = &'a [u8];

    #[inline]
    fn get(&self, id: u32) -> &[u8] {
        let span = self.spans[id as usize];
        &self.buffers[span.buffer()][span.range()]
    }

    #[inline]
    fn has_key_at(&self, id: u32, key: &[u8]) -> bool {
        (id as usize) < self.spans.len() && self.get(id) == key
    }

    fn set(&mut self, id: u32, key: &[u8]) {
        let buffer = &mut self.buffers[self.current];
        self.spans.set(id, Span::new(self.current, buffer.len(), key.len()));
        buffer.extend_from_slice(key);
        self.live_bytes += key.len();
        self.keep_pace_with(key.len());
    }

    fn read_ahead(&self, ids: &[u32]) {
        self.spans.read_ahead(ids);
        let start = |id: usize| self.spans[id.min(self.spans.len() - 1)].range().start;
        for buffer in &self.buffers {
            read_ahead(buffer, read_ahead::places(ids).map(start));
        }
    }

    /// The budget's reserve for a copy of the state covers the buffer that a compaction empties.
    fn memory_bytes(&self, live_keys: usize, extra_keys: usize, id_capacity: usize) -> usize {
        let buffer = &self.buffers[self.current];
        let average_length = self.live_bytes / live_keys.max(1);
        vector_bytes(&self.spans, id_capacity)
            + vector_bytes(buffer, buffer.len() + extra_keys * average_length)
    }

    fn renumber(&mut self, ids: &Renumbering) {
        self.move_strings(usize::MAX);
        ids.apply(&mut self.spans);
        self.live_bytes = self.spans.iter().map(|span| span.len).sum();
        if self.hole_bytes() > self.live_bytes {
            self.begin_compaction();
            self.move_strings(usize::MAX);
        }
    }
}

impl ByteKeys {
    /// Whether an id has a string that is not empty.
    pub(super) fn has_nonempty_key(&self, id: u32) -> bool {
        (id as usize) < self.spans.len() && !self.get(id).is_empty()
    }

    /// Builds a binary column from the strings of `ids`.
    pub(super) fn column(&self, ids: &[u32], nulls: Option<NullBuffer>) -> OperatorResult<BinaryArray> {
        let spans: Vec<_> = ids.iter().map(|id| self.spans[*id as usize]).collect();
        let length: usize = spans.iter().map(|span| span.len).sum();
        if i32::try_from(length).is_err() {
            return Err(OperatorError::fatal("the keys of one batch exceed 2 GiB"));
        }

        let mut bytes = Vec::with_capacity(length);
        // Copy keys that are adjacent in a buffer in one piece.
        for run in spans.chunk_by(Span::is_followed_by) {
            let range = run[0].range().start..run[run.len() - 1].range().end;
            bytes.extend_from_slice(&self.buffers[run[0].buffer()][range]);
        }

        let ends = OffsetBuffer::from_lengths(spans.iter().map(|span| span.len));
        Ok(BinaryArray::try_new(ends, bytes.into(), nulls)?)
    }

    /// Frees the bytes of a string, leaving a hole.
    pub(super) fn release(&mut self, id: u32) {
        let Span { len, .. } = std::mem::take(&mut self.spans[id as usize]);
        self.live_bytes -= len;
        self.keep_pace_with(len);
        if !self.is_compacting() && self.hole_bytes() > self.live_bytes.max(1 << 20) {
            self.compact();
        }
    }

    /// Takes a step of a compaction. One begins if holes fill more than a quarter of the buffer.
    pub(super) fn compact(&mut self) {
        if !self.is_compacting() && self.hole_bytes() > self.live_bytes / 3 {
            self.begin_compaction();
        }
        self.move_strings(COMPACTION_STEP_BYTES);
    }

    #[inline]
    pub(super) fn is_compacting(&self) -> bool {
        !self.unmoved_ids.is_empty()
    }

    fn hole_bytes(&self) -> usize {
        debug_assert!(!self.is_compacting());
        self.buffers[self.current].len() - self.live_bytes
    }

    fn begin_compaction(&mut self) {
        self.current ^= 1;
        self.buffers[self.current] = Vec::with_capacity(self.live_bytes);
        self.unmoved_ids = 0..self.spans.len();
    }

    #[inline]
    fn keep_pace_with(&mut self, changed_bytes: usize) {
        if self.is_compacting() {
            self.move_strings(MOVED_BYTES_PER_CHANGED_BYTE * (changed_bytes + size_of::<Span>()));
        }
    }

    /// Moves about `max_bytes` to the current buffer, and frees the other one after its last string.
    fn move_strings(&mut self, max_bytes: usize) {
        let [first, second] = &mut self.buffers;
        let (new, old) = if self.current == 0 { (first, second) } else { (second, first) };
        let mut moved_bytes = 0;
        while moved_bytes < max_bytes
            && let Some(id) = self.unmoved_ids.next()
        {
            let span = &mut self.spans[id];
            moved_bytes += span.len + size_of::<Span>();
            if span.buffer() != self.current {
                let start = new.len();
                new.extend_from_slice(&old[span.range()]);
                *span = Span::new(self.current, start, span.len);
            }
        }

        if self.unmoved_ids.is_empty() {
            *old = Vec::new();
        }
    }
}

#[cfg(test)]
mod tests {
    use streamkeeper_test_rounds::{Xorshift, seeds};

    use super::*;

    #[test]
    fn strings_survive_changes_during_compactions_that_move_a_bounded_part_at_a_time() {
        const ID_COUNT: u32 = 1_000;
        for seed in seeds(1, 50) {
            let mut random = Xorshift(seed + 1);
            let mut keys = ByteKeys::default();
            let mut model = vec![Vec::new(); ID_COUNT as usize];
            (0..ID_COUNT).for_each(|id| keys.set(id, b""));

            let mut changes_during_compactions = 0;
            for step in 0..5_000 {
                let size_before = keys.buffers.each_ref().map(Vec::len);
                let id = random.below(ID_COUNT.into()) as u32;
                model[id as usize] = vec![step as u8; random.below(8) as usize * 4_000];
                keys.release(id);
                keys.set(id, &model[id as usize]);
                let growth = keys.buffers[keys.current].len() - size_before[keys.current];
                assert!(growth < COMPACTION_STEP_BYTES + (1 << 20));
                changes_during_compactions += usize::from(keys.is_compacting());

                let ids = [0, 1, 2].map(|offset| (id + offset) % ID_COUNT);
                let expected = ids.map(|id| model[id as usize].as_slice());
                assert!(keys.column(&ids, None).unwrap().iter().flatten().eq(expected));
            }

            assert!(changes_during_compactions > 50);
            assert!((0..ID_COUNT).all(|id| keys.has_key_at(id, &model[id as usize])));
        }
    }
}
