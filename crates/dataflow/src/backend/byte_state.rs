//! Keyed state of byte strings in a [`RunStore`], for an owner that needs no cache of its own.
//!
//! A checkpoint lists the store's files. One that may not list files has frames of entries instead, each entry
//! a Postcard tuple of its position, suffix and value.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::api::operator::OperatorContext;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::time::Timestamp;
use crate::snapshot::state::{SnapshotFn, StateWriter};
use crate::spill::key_group_of;
use crate::spill::memory::{MemoryShare, StateMemory};
use crate::spill::runs::{Key, KeyRange, RunReader, RunStore, WriteBatch};

const FRAME_BYTES: usize = 1 << 20;

/// An ordered map that spills, charges its memory, and is checkpointed incrementally.
pub struct ByteState {
    name: &'static str,
    fingerprint: String,
    runs: RunStore,
    memory: Arc<StateMemory>,
    /// `None` while the state is empty, because each account reduces the fair share of the others.
    share: Option<MemoryShare>,
}

impl ByteState {
    /// Opens the state `name` with its restored entries.
    ///
    /// # Errors
    /// When the state was written under another fingerprint, or is corrupt.
    pub fn open(context: &OperatorContext, name: &'static str, fingerprint: &str) -> OperatorResult<Self> {
        let mut state = Self {
            name,
            fingerprint: fingerprint.to_owned(),
            runs: RunStore::new(Arc::clone(&context.memory), context.restored.uploader()),
            memory: Arc::clone(&context.memory),
            share: None,
        };

        let files = context.restored.files(name, fingerprint)?;
        if !files.is_empty() {
            state.runs.restore(files)?;
            state.charge_memory()?;
        }
        for frame in context.restored.keyed(name, fingerprint)? {
            state.write(decode_frame(&frame?.1)?, || Ok(()))?;
        }
        Ok(state)
    }

    /// Whether there is nothing to read. Deleted entries may still count.
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// A view of the current entries.
    pub fn reader(&self) -> RunReader {
        self.runs.reader()
    }

    /// Applies a batch, and blocks while the store's background work lags.
    ///
    /// # Errors
    /// When the disk or the memory is exhausted, or `check_interrupt` fails.
    pub fn write(
        &mut self,
        batch: WriteBatch,
        check_interrupt: fn() -> OperatorResult<()>,
    ) -> OperatorResult<()> {
        self.runs.write(batch);
        self.charge_memory()?;
        self.runs.wait_for_room(check_interrupt)
    }

    fn charge_memory(&mut self) -> OperatorResult<()> {
        let share = self.share.get_or_insert_with(|| MemoryShare::new(Arc::clone(&self.memory)));
        self.runs.set_memory_share(share.guaranteed_part());
        if share.is_too_large(self.runs.memory_bytes()) {
            self.runs.flush();
        }
        share.check_growth(0)
    }

    /// Starts sorting and writing the buffered entries in the background.
    pub fn flush(&mut self) {
        self.runs.flush();
    }

    /// Starts merging all entries into one sorted run, as [`RunStore::merge_all`] does.
    ///
    /// # Errors
    /// When the entries cannot be written, or `check_interrupt` fails.
    pub fn merge_all(&mut self, check_interrupt: &dyn Fn() -> OperatorResult<()>) -> OperatorResult<()> {
        self.runs.merge_all(check_interrupt)
    }

    /// Drops all entries.
    pub fn clear(&mut self) {
        self.runs.clear();
        self.share = None;
    }

    /// Captures the entries at a barrier, if there are any.
    pub fn snapshot(&mut self) -> Option<SnapshotFn> {
        if self.is_empty() {
            return None;
        }

        let snapshot = self.runs.snapshot();
        let reader = self.runs.reader();
        let name = self.name;
        let fingerprint = self.fingerprint.clone();
        Some(Box::new(move |writer| {
            if !writer.takes_files() {
                return write_frames(&reader, name, &fingerprint, writer);
            }
            for file in snapshot.files()? {
                writer.file(name, &fingerprint, file);
            }
            Ok(())
        }))
    }
}

fn write_frames(
    reader: &RunReader,
    name: &str,
    fingerprint: &str,
    writer: &mut StateWriter<'_>,
) -> OperatorResult<()> {
    reader.download()?;
    let mut range = KeyRange::all();
    while !range.is_empty() {
        let mut frames: BTreeMap<u16, (usize, Vec<u8>)> = BTreeMap::new();
        reader.scan(&mut range, FRAME_BYTES, |entry| {
            let (count, frame) = frames.entry(key_group_of(entry.key.position)).or_default();
            let fields = (entry.key.position, entry.key.suffix, entry.value);
            postcard::to_extend(&fields, frame).map_err(OperatorError::fatal)?;
            *count += 1;
            Ok(())
        })?;

        for (key_group, (count, frame)) in frames {
            writer.keyed_rows(name, fingerprint, key_group, count, frame);
        }
        writer.complete(name)?;
    }
    Ok(())
}

fn decode_frame(mut frame: &[u8]) -> OperatorResult<WriteBatch> {
    let mut batch = WriteBatch::default();
    while !frame.is_empty() {
        let ((position, suffix, value), rest) = postcard::take_from_bytes::<(u64, &[u8], &[u8])>(frame)
            .map_err(|error| {
                OperatorError::fatal(format!("keyed state in the checkpoint is corrupt: {error}"))
            })?;
        batch.put(Key { position, suffix }, value, Timestamp::MAX);
        frame = rest;
    }
    Ok(batch)
}
