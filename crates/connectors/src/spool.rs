//! Buffers the events of one transaction: in memory, and beyond a limit in a temporary file.
//!
//! Invariant: the content is the first `spilled_bytes` bytes of the file, followed by `tail`. Each event is
//! preceded by its length, as in the prepared XA transactions of a checkpoint.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

const DEFAULT_MEMORY_BYTES: usize = if cfg!(test) { 256 } else { 16 << 20 };

pub(crate) struct Spool {
    memory: Arc<StateMemory>,
    max_memory_bytes: usize,
    file: Option<File>,
    spilled_bytes: u64,
    tail: Vec<u8>,
    /// The offset of the next event to read.
    cursor: u64,
    /// The event that was last read from the file.
    event: Vec<u8>,
}

impl Spool {
    pub(crate) fn new(memory: Arc<StateMemory>) -> Self {
        Self::with_memory_limit(memory, DEFAULT_MEMORY_BYTES)
    }

    pub(crate) fn with_memory_limit(memory: Arc<StateMemory>, max_memory_bytes: usize) -> Self {
        Self {
            memory,
            max_memory_bytes,
            file: None,
            spilled_bytes: 0,
            tail: Vec::new(),
            cursor: 0,
            event: Vec::new(),
        }
    }

    pub(crate) fn len(&self) -> u64 {
        self.spilled_bytes + self.tail.len() as u64
    }

    /// Appends an event. If spilling fails, the event is still buffered in memory.
    pub(crate) fn push(&mut self, event: &[u8]) -> OperatorResult<()> {
        self.tail.extend((event.len() as u32).to_le_bytes());
        self.tail.extend_from_slice(event);
        if self.tail.len() > self.max_memory_bytes {
            self.spill().map_err(|error| self.spill_error(&error))?;
        }
        Ok(())
    }

    fn spill(&mut self) -> io::Result<()> {
        let file = match &mut self.file {
            Some(file) => file,
            none => none.insert(self.memory.temporary_file()?),
        };
        file.write_all_at(&self.tail, self.spilled_bytes)?;
        self.spilled_bytes += self.tail.len() as u64;
        self.tail.clear();
        Ok(())
    }

    fn spill_error(&self, error: &io::Error) -> OperatorError {
        let directory = self.memory.directory().display();
        OperatorError::io(
            format_args!("cannot spill a large transaction to {directory} (io.tmp.dirs)"),
            error,
        )
    }

    /// Discards everything after the first `length` bytes, an earlier value of [`Spool::len`].
    pub(crate) fn truncate(&mut self, length: u64) {
        self.spilled_bytes = self.spilled_bytes.min(length);
        self.tail.truncate((length - self.spilled_bytes) as usize);
    }

    /// Discards all events, and frees the disk space.
    pub(crate) fn clear(&mut self) {
        (self.file, self.spilled_bytes, self.cursor, self.event) = (None, 0, 0, Vec::new());
        self.tail.clear();
        self.tail.shrink_to(self.max_memory_bytes);
    }

    /// The content, unless a part of it was spilled.
    pub(crate) fn in_memory_bytes(&self) -> Option<&[u8]> {
        (self.spilled_bytes == 0).then_some(&self.tail)
    }

    /// Replaces the content with the result of [`Spool::in_memory_bytes`].
    pub(crate) fn restore(&mut self, bytes: Vec<u8>) {
        self.clear();
        self.tail = bytes;
    }

    pub(crate) fn has_next(&self) -> bool {
        self.cursor < self.len()
    }

    pub(crate) fn next(&mut self) -> OperatorResult<&[u8]> {
        let spill_file = if self.cursor < self.spilled_bytes { self.file.as_ref() } else { None };
        let Some(file) = spill_file else {
            let rest = self.tail.get((self.cursor - self.spilled_bytes) as usize..).unwrap_or_default();
            let event = rest
                .split_first_chunk()
                .and_then(|(length, rest)| rest.get(..u32::from_le_bytes(*length) as usize))
                .ok_or_else(|| OperatorError::fatal("a buffered event is truncated"))?;
            self.cursor += 4 + event.len() as u64;
            return Ok(event);
        };
        let mut length = [0; 4];
        file.read_exact_at(&mut length, self.cursor).map_err(|error| self.spill_error(&error))?;
        self.event.resize(u32::from_le_bytes(length) as usize, 0);
        file.read_exact_at(&mut self.event, self.cursor + 4).map_err(|error| self.spill_error(&error))?;
        self.cursor += 4 + self.event.len() as u64;
        Ok(&self.event)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spool_behaves_like_an_in_memory_vector_of_events() {
        let mut spool = Spool::new(StateMemory::of_process());
        for seed in 1..200u64 {
            let mut state = seed;
            let mut expected = Vec::<(u64, Vec<u8>)>::new();
            for _ in 0..40 {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                let number = (state >> 33) as usize;
                if number.is_multiple_of(7) && !expected.is_empty() {
                    let retained_count = number / 7 % expected.len();
                    spool.truncate(expected[retained_count].0);
                    expected.truncate(retained_count);
                } else {
                    let event = vec![number as u8; number / 7 % 150];
                    expected.push((spool.len(), event.clone()));
                    spool.push(&event).expect("the directory is writable");
                }
                assert!(spool.tail.len() <= DEFAULT_MEMORY_BYTES);
            }
            for (_, event) in &expected {
                assert_eq!(spool.next().expect("an event"), event, "seed {seed}");
            }
            assert!(!spool.has_next());
            spool.clear();
        }
    }
}
