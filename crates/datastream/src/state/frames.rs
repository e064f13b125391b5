//! Groups the entries of a keyed state into checkpoint frames.
//!
//! Invariant: a frame belongs to one key group and has a bounded size, and only a few frames are buffered, so
//! large state is never in memory all at once while it is written or read.

use serde::Serialize;
use streamkeeper_dataflow::data::codec::Codec;
use streamkeeper_dataflow::snapshot::state::StateWriter;
use streamkeeper_dataflow::{OperatorError, OperatorResult};

/// The target size of a frame. A frame ends after the entry with which it reaches this size.
const FRAME_BYTES: usize = 256 << 10;

/// Buffered frames are flushed at this total size.
const FLUSH_BYTES: usize = 4 << 20;

/// Builds frames from entries that arrive ordered by key group.
pub(crate) struct Frames {
    name: String,
    fingerprint: String,
    /// Whether a frame is a list of entries rather than a single entry.
    has_list_frames: bool,
    key_group: u16,
    entry_count: usize,
    bytes: Vec<u8>,
    unflushed_bytes: usize,
}

impl Frames {
    /// Creates a builder for the state `name`, whose frames are lists of entries.
    pub(crate) fn of_entry_lists(name: &str, fingerprint: &str) -> Self {
        let name = name.to_owned();
        let fingerprint = fingerprint.to_owned();
        Self {
            name,
            fingerprint,
            has_list_frames: true,
            key_group: 0,
            entry_count: 0,
            bytes: Vec::new(),
            unflushed_bytes: 0,
        }
    }

    /// Creates a builder for the state `name`, whose frames are one entry each.
    pub(crate) fn of_single_entries(name: &str, fingerprint: &str) -> Self {
        Self { has_list_frames: false, ..Self::of_entry_lists(name, fingerprint) }
    }

    /// Adds an encoded entry to a frame of `key_group`.
    pub(crate) fn push(
        &mut self,
        writer: &mut StateWriter<'_>,
        key_group: u16,
        entry: &[u8],
    ) -> OperatorResult<()> {
        self.begin_entry(writer, key_group)?;
        self.bytes.extend_from_slice(entry);
        Ok(())
    }

    /// Writes the last frame.
    pub(crate) fn finish(mut self, writer: &mut StateWriter<'_>) -> OperatorResult<()> {
        self.end_frame(writer)
    }

    fn begin_entry(&mut self, writer: &mut StateWriter<'_>, key_group: u16) -> OperatorResult<()> {
        if !self.has_list_frames || key_group != self.key_group || self.bytes.len() >= FRAME_BYTES {
            self.end_frame(writer)?;
        }
        self.key_group = key_group;
        self.entry_count += 1;
        Ok(())
    }

    fn end_frame(&mut self, writer: &mut StateWriter<'_>) -> OperatorResult<()> {
        let entries = std::mem::take(&mut self.entry_count);
        if entries == 0 {
            return Ok(());
        }

        let mut length = [0; 10];
        let length = postcard::to_slice(&entries, &mut length).map_err(|e| encode_error(&self.name, &e))?;
        let frame = [if self.has_list_frames { &*length } else { &[] }, &self.bytes].concat();
        self.bytes.clear();
        self.unflushed_bytes += frame.len() + size_of::<streamkeeper_dataflow::snapshot::state::Frame>();
        writer.keyed_rows(&self.name, &self.fingerprint, self.key_group, entries, frame);
        if self.unflushed_bytes >= FLUSH_BYTES {
            self.unflushed_bytes = 0;
            writer.complete(&self.name)?;
        }
        Ok(())
    }
}

fn encode_error(state: &str, error: &dyn std::fmt::Display) -> OperatorError {
    OperatorError::fatal(format!("cannot encode state `{state}`: {error}"))
}

/// Encodes one item of a state.
pub(crate) fn encode_item(state: &str, codec: &Codec, item: &impl Serialize) -> OperatorResult<Vec<u8>> {
    let mut bytes = Vec::new();
    codec.encode(item, &mut bytes).map_err(|e| encode_error(state, &e))?;
    Ok(bytes)
}
