//! Snapshots and restores operator state.
//!
//! A snapshot is captured cheaply at the barrier, on the task's thread. The [`SnapshotFn`] that the operator
//! returns owns the captured data, and serializes it later on another thread. Keyed state is written by key
//! group, so that it can be redistributed when the parallelism changes. List state is a sequence of items,
//! which are redistributed evenly.

mod files;

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::entry::StateEntry;
pub use super::entry::StateKind;
use super::event_time::{EventTimeReset, resumed_watermark};
use super::undo_log::UndoLogStore;
use crate::base::error::{OperatorError, OperatorResult};
use crate::base::ids::CheckpointId;
use crate::base::shared_file::{ListedFile, Uploader};
use crate::base::time::Timestamp;
use crate::data::batch::Batch;

/// Serializes a captured snapshot. Runs off the task's thread.
pub type SnapshotFn = Box<dyn FnOnce(&mut StateWriter) -> OperatorResult<()> + Send>;

/// A key group and a chunk of its serialized state. Restored frames are shared slices of the buffer that was
/// read.
pub type Frame = (u16, Bytes);

/// Frames that stay in checkpoint storage until they are needed.
#[derive(Clone)]
pub(crate) struct LazyFrames {
    /// The key-group range and size in bytes of each independently readable part.
    pub(crate) parts: Vec<(RangeInclusive<u16>, u64)>,
    pub(crate) read: ReadParts,
    /// Called for each frame that an operator restores.
    pub(crate) on_frame: Option<Arc<dyn Fn() + Send + Sync>>,
}

/// Reads the frames of the parts with the given indexes.
pub(crate) type ReadParts = Arc<dyn Fn(&[usize]) -> OperatorResult<Vec<Frame>> + Send + Sync>;

impl LazyFrames {
    /// The indexes of the parts that contain any of `key_groups`, which must be sorted.
    fn parts_containing(&self, key_groups: &[u16]) -> Vec<usize> {
        let has_any = |part: &RangeInclusive<u16>| {
            let first = key_groups.get(key_groups.partition_point(|group| group < part.start()));
            first.is_some_and(|group| group <= part.end())
        };
        (0..self.parts.len()).filter(|at| has_any(&self.parts[*at].0)).collect()
    }
}

impl std::fmt::Debug for LazyFrames {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Stored").field("parts", &self.parts).finish_non_exhaustive()
    }
}

/// One named state of one subtask, serialized.
#[derive(Debug, Clone)]
pub struct StateSegment {
    /// The operator's uid.
    pub uid: String,
    /// The state's name, unique within the operator.
    pub name: String,
    /// How the state is redistributed on restore.
    pub kind: StateKind,
    /// Describes the state's types (schema, aggregate functions). A restore with another fingerprint is
    /// rejected.
    pub fingerprint: String,
    /// `(key group, bytes)` in the order written; the key group of list items is 0.
    pub frames: Vec<Frame>,
    /// The row count per key group, for inspecting checkpoints. Not set in restored state.
    pub rows: BTreeMap<u16, u64>,
    /// The checkpoint that wrote this segment if it is a [delta](super::legacy), otherwise 0.
    pub layer: CheckpointId,
    /// Further frames of keyed state, which are loaded on demand.
    pub(crate) stored: Option<LazyFrames>,
    /// The shared files of keyed state, in the order listed.
    pub(crate) files: Vec<ListedFile>,
    /// The manifest entry of the segment's one file, if the segment was restored from a shared file.
    pub(crate) file_entry: Option<StateEntry>,
}

/// Wraps a snapshot for the final checkpoint of a bounded job. An in-memory final checkpoint only serves to
/// commit, and is never restored. It therefore omits keyed state, which may not fit in memory.
pub(crate) fn for_final_checkpoint(write: SnapshotFn) -> SnapshotFn {
    Box::new(move |writer| {
        writer.without_keyed = writer.is_in_memory;
        write(writer)
    })
}

/// Receives a state, or some of its key groups, before the whole snapshot is written.
pub(crate) type SegmentConsumer<'a> = &'a mut dyn FnMut(StateSegment) -> OperatorResult<()>;

/// The writer through which a [`SnapshotFn`] stores an operator's state.
#[derive(Default)]
pub struct StateWriter<'a> {
    uid: String,
    segments: Vec<StateSegment>,
    consumer: Option<SegmentConsumer<'a>>,
    /// Whether the checkpoint is stored in memory, and is lost when the process exits.
    is_in_memory: bool,
    without_keyed: bool,
    takes_files: bool,
    declared: Vec<(String, StateKind)>,
}

impl<'a> StateWriter<'a> {
    /// Creates a writer for the operator `uid` that buffers all segments.
    pub fn new(uid: impl Into<String>) -> Self {
        Self { uid: uid.into(), ..Self::default() }
    }

    /// Creates a writer that streams [complete](Self::complete) segments to `take`, and buffers the rest.
    pub(crate) fn streaming(uid: String, take: SegmentConsumer<'a>, is_in_memory: bool) -> Self {
        Self { uid, consumer: Some(take), is_in_memory, ..Self::default() }
    }

    /// Marks the key groups written so far to the keyed state `name` as complete, so that they can be
    /// flushed.
    ///
    /// # Errors
    /// When the key groups cannot be stored.
    pub fn complete(&mut self, name: &str) -> OperatorResult<()> {
        let is_target = |segment: &StateSegment| segment.name == name && segment.kind == StateKind::Keyed;
        match (&mut self.consumer, self.segments.iter().position(is_target)) {
            (Some(consumer), Some(at)) => consumer(self.segments.remove(at)),
            _ => Ok(()),
        }
    }

    /// Declares that the operator writes this list or union state, even if it has no items.
    pub fn declare(&mut self, name: &str, kind: StateKind) {
        self.declared.push((name.to_owned(), kind));
    }

    /// Whether the operator has declared this list or union state, or added an item to it.
    pub fn is_declared(&self, name: &str, kind: StateKind) -> bool {
        self.declared.iter().any(|declared| declared.0 == name && declared.1 == kind)
            || self.segments.iter().any(|segment| segment.name == name && segment.kind == kind)
    }

    /// Whether the snapshot includes keyed state.
    pub fn takes_keyed(&self) -> bool {
        !self.without_keyed
    }

    /// Adds a frame of keyed state with one row, such as a key and its value. A key group can have any number
    /// of frames, which are restored in order.
    pub fn keyed(&mut self, name: &str, fingerprint: &str, key_group: u16, bytes: Vec<u8>) {
        self.keyed_rows(name, fingerprint, key_group, 1, bytes);
    }

    /// Adds a frame of keyed state with `rows` rows. Pass 0 for metadata, such as a watermark.
    pub fn keyed_rows(&mut self, name: &str, fingerprint: &str, key_group: u16, rows: usize, bytes: Vec<u8>) {
        self.add(name, fingerprint, StateKind::Keyed, key_group, rows, bytes);
    }

    /// Adds an item of list state.
    pub fn list(&mut self, name: &str, fingerprint: &str, item: Vec<u8>) {
        self.add(name, fingerprint, StateKind::List, 0, 1, item);
    }

    /// Adds an item of union state. A state that is the same in all subtasks is written by one of them.
    pub fn union(&mut self, name: &str, fingerprint: &str, item: Vec<u8>) {
        self.add(name, fingerprint, StateKind::Union, 0, 1, item);
    }

    fn add(
        &mut self,
        name: &str,
        fingerprint: &str,
        kind: StateKind,
        key_group: u16,
        rows: usize,
        bytes: Vec<u8>,
    ) {
        if self.without_keyed && kind == StateKind::Keyed {
            return;
        }
        let segment = self.segment(name, fingerprint, kind);
        segment.frames.push((key_group, bytes.into()));
        *segment.rows.entry(key_group).or_default() += rows as u64;
    }

    fn segment(&mut self, name: &str, fingerprint: &str, kind: StateKind) -> &mut StateSegment {
        let found = self.segments.iter().position(|s| s.name == name && s.kind == kind);
        let index = found.unwrap_or_else(|| {
            self.segments.push(StateSegment {
                uid: self.uid.clone(),
                name: name.to_owned(),
                kind,
                fingerprint: fingerprint.to_owned(),
                frames: Vec::new(),
                rows: BTreeMap::new(),
                layer: 0,
                stored: None,
                files: Vec::new(),
                file_entry: None,
            });
            self.segments.len() - 1
        });
        &mut self.segments[index]
    }

    #[cfg(test)]
    pub(crate) fn buffered_segments(&self) -> &[StateSegment] {
        &self.segments
    }

    /// Returns the buffered segments.
    pub fn into_segments(self) -> Vec<StateSegment> {
        self.segments
    }
}

/// The restored state of one operator for one subtask: its key groups, and its share of the list states.
#[derive(Debug, Default, Clone)]
pub struct RestoredState {
    states: BTreeMap<(String, StateKind), RestoredShare>,
    /// The [legacy deltas](super::legacy), by the checkpoint that wrote them.
    pub(super) layers: BTreeMap<CheckpointId, RestoredState>,
    /// Whether the task was deployed without a checkpoint.
    pub(crate) is_fresh_start: bool,
    /// Whether the job is unbounded, and takes periodic checkpoints.
    pub(crate) expects_checkpoints: bool,
    pub(crate) latency_budget: std::time::Duration,
    /// Whether the first barrier may wait for a snapshot that replaces the contents of a sink.
    pub(crate) awaits_resnapshot: bool,
    /// The undo logs that follow the restored checkpoint.
    pub(crate) undo_logs: Option<Arc<dyn UndoLogStore>>,
    pub(crate) event_time_reset: Option<EventTimeReset>,
    pub(crate) uploader: Uploader,
    /// Whether the user lets a DataStream operator drop the state, or the fields, that it does not read.
    pub allows_non_restored_state: bool,
}

#[derive(Debug, Default, Clone)]
struct RestoredShare {
    fingerprint: String,
    frames: Vec<Frame>,
    /// Lazily loaded frames, each with the key groups to read from them.
    stored: Vec<(LazyFrames, Vec<u16>)>,
    files: Vec<ListedFile>,
    /// Whether the operator has requested this state. Shared by clones and slices.
    is_claimed: Arc<AtomicBool>,
}

impl RestoredShare {
    fn frames(&self) -> impl Iterator<Item = OperatorResult<Frame>> + use<'_> {
        let stored = self.stored.iter().flat_map(|(stored, owned_groups)| {
            let (frames, error) = match (stored.read)(&stored.parts_containing(owned_groups)) {
                Ok(frames) => (frames, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            let frames = frames.into_iter().filter(|(group, _)| owned_groups.binary_search(group).is_ok());
            frames.inspect(|_| stored.on_frame.iter().for_each(|notify| notify())).map(Ok).chain(error)
        });
        self.frames.iter().cloned().map(Ok).chain(stored)
    }

    /// Adds `stored` if it contains any of `key_groups`, which must be sorted.
    fn add_lazy_frames(&mut self, stored: &LazyFrames, key_groups: Vec<u16>) {
        if !stored.parts_containing(&key_groups).is_empty() {
            self.stored.push((stored.clone(), key_groups));
        }
    }

    /// The part of this share that belongs to `key_groups`.
    fn restricted_to(&self, key_groups: &Range<u16>) -> Self {
        let frames = self.frames.iter().filter(|(group, _)| key_groups.contains(group)).cloned().collect();
        let fingerprint = self.fingerprint.clone();
        let is_claimed = self.is_claimed.clone();
        let files = files::owned_parts(&self.files, |group| key_groups.contains(&group));
        let mut share = Self { fingerprint, frames, stored: Vec::new(), files, is_claimed };
        for (stored, owned_groups) in &self.stored {
            share.add_lazy_frames(
                stored,
                owned_groups.iter().copied().filter(|group| key_groups.contains(group)).collect(),
            );
        }
        share
    }

    /// The owned key-group range and size in bytes of each unit that is read or decoded at once.
    fn pieces(&self) -> impl Iterator<Item = (RangeInclusive<u16>, u64)> + use<'_> {
        let frames = self.frames.iter().map(|(group, bytes)| (*group..=*group, bytes.len() as u64));
        frames.chain(self.stored.iter().flat_map(|(stored, owned_groups)| {
            stored.parts_containing(owned_groups).into_iter().map(|at| {
                let (groups, bytes) = &stored.parts[at];
                (
                    *groups.start().max(&owned_groups[0])
                        ..=*groups.end().min(&owned_groups[owned_groups.len() - 1]),
                    *bytes,
                )
            })
        }))
    }
}

impl RestoredState {
    /// Creates an empty state. `is_fresh_start` is true if the task was deployed without a checkpoint.
    pub(crate) fn empty(is_fresh_start: bool) -> Self {
        Self { is_fresh_start, ..Self::default() }
    }

    /// Selects the share of `subtask` from one operator's `segments`. For keyed state, that is the key groups
    /// for which `is_owned` is true.
    ///
    /// # Errors
    /// When two subtasks wrote a state under different fingerprints.
    pub fn share<'a>(
        segments: impl IntoIterator<Item = &'a StateSegment>,
        subtask: usize,
        parallelism: usize,
        is_owned: impl Fn(u16) -> bool,
    ) -> OperatorResult<Self> {
        let mut restored = Self::default();
        let mut list_item_counts: BTreeMap<&str, usize> = BTreeMap::new();
        for segment in segments {
            let layer = match segment.layer {
                0 => &mut restored,
                checkpoint => restored.layers.entry(checkpoint).or_default(),
            };
            let share = layer.states.entry((segment.name.clone(), segment.kind));
            let share = share.or_insert_with(|| RestoredShare {
                fingerprint: segment.fingerprint.clone(),
                ..RestoredShare::default()
            });
            if share.fingerprint != segment.fingerprint {
                return Err(OperatorError::fatal(format!(
                    "state `{}` of operator {} was written as `{}` and as `{}`",
                    segment.name, segment.uid, share.fingerprint, segment.fingerprint
                )));
            }

            share.files.extend(files::owned_parts(&segment.files, &is_owned));
            if let Some(stored) = &segment.stored {
                let first = stored.parts.iter().map(|(groups, _)| *groups.start()).min().unwrap_or(0);
                let last = stored.parts.iter().map(|(groups, _)| *groups.end()).max().unwrap_or(0);
                share.add_lazy_frames(stored, (first..=last).filter(|group| is_owned(*group)).collect());
            }
            for (key_group, bytes) in &segment.frames {
                let belongs_to_subtask = match segment.kind {
                    StateKind::Keyed => is_owned(*key_group),
                    StateKind::Union => true,
                    StateKind::List => {
                        let next = list_item_counts.entry(&segment.name).or_default();
                        *next += 1;
                        (*next - 1) % parallelism == subtask
                    }
                };
                if belongs_to_subtask {
                    share.frames.push((*key_group, bytes.clone()));
                }
            }
        }
        Ok(restored)
    }

    pub(crate) fn with_event_time_reset(self, event_time_reset: Option<EventTimeReset>) -> Self {
        Self { event_time_reset, ..self }
    }

    /// The watermark at which to resume. It is lower than the stored one if the restore resets event time.
    pub fn resumed_watermark(&self, stored: Timestamp) -> Timestamp {
        resumed_watermark(self.event_time_reset, stored)
    }

    /// The keyed state of the given key groups, including its deltas.
    #[must_use]
    pub fn of(&self, key_groups: &Range<u16>) -> Self {
        let keyed = self.states.iter().filter(|((_, kind), _)| *kind == StateKind::Keyed);
        Self {
            is_fresh_start: self.is_fresh_start,
            expects_checkpoints: self.expects_checkpoints,
            latency_budget: self.latency_budget,
            awaits_resnapshot: self.awaits_resnapshot,
            undo_logs: None,
            uploader: self.uploader.clone(),
            event_time_reset: self.event_time_reset,
            allows_non_restored_state: self.allows_non_restored_state,
            states: keyed.map(|(name, share)| (name.clone(), share.restricted_to(key_groups))).collect(),
            layers: self
                .layers
                .iter()
                .map(|(checkpoint, layer)| (*checkpoint, layer.of(key_groups)))
                .collect(),
        }
    }

    /// The key-group range and size in bytes of each unit in which the keyed state is read.
    pub fn pieces(&self) -> Vec<(RangeInclusive<u16>, u64)> {
        let states = std::iter::once(self).chain(self.legacy_deltas()).flat_map(|layer| &layer.states);
        states
            .filter(|((_, kind), _)| *kind == StateKind::Keyed)
            .flat_map(|(_, share)| share.pieces())
            .collect()
    }

    /// Whether there is no checkpoint, or the checkpoint has no state for this operator.
    pub fn is_empty(&self) -> bool {
        self.states.is_empty() && self.layers.is_empty()
    }

    /// The stored fingerprint of a state, for an operator that accepts several equivalent fingerprints.
    pub fn written_as(&self, name: &str, kind: StateKind) -> Option<&str> {
        self.states.get(&(name.to_owned(), kind)).map(|share| share.fingerprint.as_str())
    }

    /// The name, kind and fingerprint of each non-empty restored state that the operator has not requested.
    pub fn unclaimed(&self) -> Vec<(&str, StateKind, &str)> {
        let unclaimed = self.states.iter().filter(|(_, share)| {
            let is_empty = share.files.is_empty() && share.pieces().next().is_none();
            !is_empty && !share.is_claimed.load(Ordering::Relaxed)
        });
        unclaimed.map(|((name, kind), share)| (name.as_str(), *kind, share.fingerprint.as_str())).collect()
    }

    /// Frames of a keyed state, each with its key group, in the order written per key group. Large state is
    /// read part by part.
    ///
    /// # Errors
    /// When the state was written under another fingerprint. An unreadable frame yields an error during
    /// iteration.
    pub fn keyed(
        &self,
        name: &str,
        fingerprint: &str,
    ) -> OperatorResult<impl Iterator<Item = OperatorResult<Frame>> + use<'_>> {
        Ok(self.get(name, StateKind::Keyed, fingerprint)?.into_iter().flat_map(RestoredShare::frames))
    }

    /// The rows of a keyed state, one batch per frame. Frames are decoded lazily to bound memory use. A
    /// corrupt frame yields an error.
    ///
    /// # Errors
    /// As [`RestoredState::keyed`].
    pub fn rows<'a, B: Batch>(
        &'a self,
        name: &str,
        fingerprint: &str,
    ) -> OperatorResult<impl Iterator<Item = OperatorResult<B>> + use<'a, B>> {
        Ok(self.keyed(name, fingerprint)?.map(|frame| B::decode(&frame?.1)))
    }

    /// This subtask's items of a list state.
    ///
    /// # Errors
    /// When the state was written under another fingerprint.
    pub fn list(&self, name: &str, fingerprint: &str) -> OperatorResult<impl Iterator<Item = &[u8]>> {
        Ok(self.items(name, StateKind::List, fingerprint)?.map(|(_, item)| item.as_ref()))
    }

    /// All items of a union state, of all subtasks.
    ///
    /// # Errors
    /// When the state was written under another fingerprint.
    pub fn union(&self, name: &str, fingerprint: &str) -> OperatorResult<impl Iterator<Item = &[u8]>> {
        Ok(self.items(name, StateKind::Union, fingerprint)?.map(|(_, item)| item.as_ref()))
    }

    fn items(
        &self,
        name: &str,
        kind: StateKind,
        fingerprint: &str,
    ) -> OperatorResult<impl Iterator<Item = &Frame>> {
        Ok(self.get(name, kind, fingerprint)?.into_iter().flat_map(|share| &share.frames))
    }

    fn get(&self, name: &str, kind: StateKind, fingerprint: &str) -> OperatorResult<Option<&RestoredShare>> {
        match self.states.get(&(name.to_owned(), kind)) {
            Some(share) if share.fingerprint != fingerprint => Err(OperatorError::fatal(format!(
                "state `{name}` was written as `{}`, but this job reads `{fingerprint}`; restore with the job \
                 that wrote it, or start without the checkpoint",
                share.fingerprint
            ))),
            share => Ok(share.inspect(|share| share.is_claimed.store(true, Ordering::Relaxed))),
        }
    }
}

/// The items of a list state.
pub(crate) fn items(segments: &[StateSegment], uid: &str, name: &str) -> Vec<Vec<u8>> {
    let matching = segments.iter().filter(|s| s.uid == uid && s.name == name);
    matching.flat_map(|s| s.frames.iter().map(|(_, bytes)| bytes.to_vec())).collect()
}
