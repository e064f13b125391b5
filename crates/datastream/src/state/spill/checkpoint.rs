//! Checkpoints and restores the runs of a store.
//!
//! A snapshot lists each state's files under the state's name. Where files are not permitted, it copies their
//! entries into frames. A restore adopts the files, unless the state is small or must be converted; it then reads
//! them as frames.

use std::collections::BTreeMap;
use std::ops::Range;

use streamkeeper_dataflow::OperatorResult;
use streamkeeper_dataflow::api::operator::OperatorContext;
use streamkeeper_dataflow::base::shared_file::Uploader;
use streamkeeper_dataflow::data::codec::Codec;
use streamkeeper_dataflow::snapshot::state::{Frame, RestoredState, SnapshotFn, StateWriter};
use streamkeeper_dataflow::spill::key_group_of;
use streamkeeper_dataflow::spill::runs::{KeyRange, RunReader, RunSnapshot, RunStore};

use super::batch::{for_each_entry, push_varint};
use super::disk::{SpillStore, Spillable, StoreContext, StoredKeys};
use crate::Data;
use crate::state::frames::Frames;
use crate::state::layout::{Layout, StateDecoder};

/// An operator whose files have at most this total size loads them when it opens.
const MAX_EAGER_BYTES: usize = 256 << 10;

/// The bytes that a full snapshot reads at a time.
const COPY_PAGE_BYTES: usize = 1 << 20;

const TIMER_INDEX_FINGERPRINT: &str = "timer index v1";

/// The state names of a store's timer indexes, by time domain.
pub(crate) type TimerIndexNames = [&'static str; 2];

/// Removes the expired parts of an entry. Returns `None` if all of it has expired.
pub(crate) type ExpiryFilter = Box<dyn Fn(&[u8]) -> OperatorResult<Option<Vec<u8>>> + Send>;

/// Writes one state to a checkpoint.
pub(crate) struct CheckpointWriter {
    /// The name under which the state's files are listed.
    pub(crate) name: String,
    pub(crate) layout: Layout,
    /// Builds the frames of a full snapshot.
    pub(crate) frames: Frames,
    /// Omits expired data from a full snapshot, if the state has a TTL.
    pub(crate) expiry_filter: Option<ExpiryFilter>,
}

impl CheckpointWriter {
    /// Creates the writer of a state whose frames are lists of entries.
    pub(crate) fn new(name: &str, layout: Layout) -> Self {
        let frames = Frames::of_entry_lists(name, layout.text());
        Self { name: name.to_owned(), layout, frames, expiry_filter: None }
    }

    fn copy_entries(mut self, reader: &RunReader, writer: &mut StateWriter<'_>) -> OperatorResult<()> {
        let mut range = KeyRange::all();
        while !range.is_empty() {
            reader.scan(&mut range, COPY_PAGE_BYTES, |stored| {
                let key_group = key_group_of(stored.key.position);
                for_each_entry(stored.value, |entry| {
                    match self.expiry_filter.as_ref().map(|filter| filter(entry)).transpose()? {
                        None => self.frames.push(writer, key_group, entry),
                        Some(Some(live_part)) => self.frames.push(writer, key_group, &live_part),
                        Some(None) => Ok(()),
                    }
                })
            })?;
        }
        self.frames.finish(writer)
    }
}

/// The runs of a state at a barrier, for either form of snapshot.
struct CapturedRuns {
    snapshot: RunSnapshot,
    reader: RunReader,
}

impl CapturedRuns {
    fn of(runs: &mut RunStore) -> Self {
        Self { snapshot: runs.snapshot(), reader: runs.reader() }
    }

    /// Lists the files if the writer takes them. Otherwise returns a reader that no longer depends on a checkpoint.
    fn list(
        self,
        writer: &mut StateWriter<'_>,
        name: &str,
        fingerprint: &str,
    ) -> OperatorResult<Option<RunReader>> {
        if !writer.takes_files() {
            self.reader.download()?;
            return Ok(Some(self.reader));
        }
        self.snapshot.files()?.into_iter().for_each(|file| writer.file(name, fingerprint, file));
        Ok(None)
    }
}

impl SpillStore {
    /// Writes the changed keys, and captures the runs. `states` is indexed by state number.
    pub(crate) fn snapshot(
        &mut self,
        resident: &mut dyn Spillable,
        states: Vec<CheckpointWriter>,
        timer_indexes: Option<TimerIndexNames>,
    ) -> SnapshotFn {
        // A value that cannot be serialized fails only a checkpoint that needs it.
        let written = self.write_all(resident);
        let state_runs: Vec<_> = self.states.iter_mut().map(CapturedRuns::of).collect();
        let index_runs = self.timers.each_mut().map(|index| CapturedRuns::of(&mut index.runs));

        Box::new(move |writer| {
            if !writer.takes_keyed() {
                return Ok(());
            }
            written?;
            states.iter().try_for_each(|state| state.layout.write_types(writer))?;
            for (state, runs) in states.into_iter().zip(state_runs) {
                if let Some(reader) = runs.list(writer, &state.name, state.layout.text())? {
                    state.copy_entries(&reader, writer)?;
                }
            }
            // A full snapshot needs no timer index, because its restore writes all timers again.
            for (name, runs) in timer_indexes.into_iter().flatten().zip(index_runs) {
                runs.list(writer, name, TIMER_INDEX_FINGERPRINT)?;
            }
            Ok(())
        })
    }
}

/// The keyed state that a subtask restores.
pub(crate) struct KeyedRestore {
    pub(crate) restored: RestoredState,
    /// The key groups that a reassigned subtask retains. `restored` has only other ones.
    kept: Range<u16>,
    context: StoreContext,
    is_large: bool,
}

impl KeyedRestore {
    pub(crate) fn new(context: &OperatorContext) -> Self {
        Self {
            restored: context.restored.clone(),
            kept: context.kept.clone(),
            is_large: context.restored.file_bytes() > MAX_EAGER_BYTES.min(context.memory.limit() / 8) as u64,
            context: StoreContext { uploader: Uploader::default(), ..StoreContext::new(context) },
        }
    }

    /// Whether a state has files, and the operator is too large to load them at once.
    pub(crate) fn is_lazy(&self, name: &str, fingerprint: &str) -> OperatorResult<bool> {
        Ok(self.is_large && !self.restored.files(name, fingerprint)?.is_empty())
    }

    /// Whether the files of a state with entries of type `T` can be adopted. A self-describing type can change
    /// without changing its layout, so its first frame is decoded, which reports most changes at once.
    pub(crate) fn can_adopt<T: Data>(&self, name: &str, decoder: &StateDecoder) -> OperatorResult<bool> {
        if !decoder.is_exact() || !self.is_lazy(name, decoder.stored_layout())? {
            return Ok(false);
        }
        if Codec::of::<T>().is_self_describing()
            && let Some(frame) = self.frames(name, decoder.stored_layout())?.next()
        {
            decoder.read_list::<T>(name, &frame?.1)?;
        }
        Ok(true)
    }

    /// Adopts the files of a state as the state number `state` of `store`, without reading them.
    pub(crate) fn adopt(
        &self,
        store: &mut SpillStore,
        resident: &mut dyn Spillable,
        state: usize,
        name: &str,
        fingerprint: &str,
    ) -> OperatorResult<()> {
        store.adopt_files(resident, state, self.restored.files(name, fingerprint)?, &self.kept)
    }

    /// Adopts the indexes of the timers that `store` has adopted.
    pub(crate) fn adopt_timer_indexes(
        &self,
        store: &mut SpillStore,
        names: TimerIndexNames,
    ) -> OperatorResult<()> {
        for (index, name) in store.timers.iter_mut().zip(names) {
            index.adopt(self.restored.files(name, TIMER_INDEX_FINGERPRINT)?)?;
        }
        Ok(())
    }

    /// The frames of a state whose frames are lists of entries, in whichever form it is stored.
    pub(crate) fn frames(
        &self,
        name: &str,
        fingerprint: &str,
    ) -> OperatorResult<impl Iterator<Item = OperatorResult<Frame>> + use<'_>> {
        Ok(self.restored.keyed(name, fingerprint)?.chain(self.file_frames(name, fingerprint)?))
    }

    /// The entries in the files of a state, as lists.
    pub(crate) fn file_frames(
        &self,
        name: &str,
        fingerprint: &str,
    ) -> OperatorResult<impl Iterator<Item = OperatorResult<Frame>> + use<>> {
        let mut runs = self.context.new_runs();
        runs.restore(self.restored.files(name, fingerprint)?)?;
        let mut scan = StoredKeys::new(&self.context, std::slice::from_ref(&runs), KeyRange::all());

        let pages = std::iter::from_fn(move || {
            // The store downloads its files for as long as it lives.
            let _downloading = &runs;
            (!scan.is_done()).then(|| next_frames(&mut scan))
        });
        Ok(pages.flat_map(|page| match page {
            Ok(frames) => frames.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        }))
    }
}

/// Reads the next page as one list of entries per key group.
fn next_frames(scan: &mut StoredKeys) -> OperatorResult<Vec<Frame>> {
    let mut lists: BTreeMap<u16, (usize, Vec<u8>)> = BTreeMap::new();
    scan.next_page(|address, entry| {
        let (count, entries) = lists.entry(key_group_of(address)).or_default();
        *count += 1;
        entries.extend_from_slice(entry);
        Ok(())
    })?;

    let mut frames = Vec::new();
    for (key_group, (count, entries)) in lists {
        let mut frame = Vec::new();
        push_varint(&mut frame, count);
        frame.extend(entries);
        frames.push((key_group, frame.into()));
    }
    Ok(frames)
}
