//! Inspects the runs that a checkpoint lists.

use std::collections::BTreeMap;

use streamkeeper_dataflow::base::shared_file::{ListedFile, Uploader};
use streamkeeper_dataflow::snapshot::state::StateSegment;
use streamkeeper_dataflow::spill::memory::StateMemory;
use streamkeeper_dataflow::spill::runs::{KeyRange, RunStore};

pub(crate) fn has_runs(state: &[StateSegment]) -> bool {
    state.iter().any(|segment| !segment.files().is_empty())
}

/// The files of `state` that the `earlier` checkpoint does not list.
pub(crate) fn new_files<'a>(state: &'a [StateSegment], earlier: &[StateSegment]) -> Vec<&'a ListedFile> {
    let is_new = |listed: &&ListedFile| {
        earlier.iter().flat_map(StateSegment::files).all(|old| old.file.id() != listed.file.id())
    };
    state.iter().flat_map(StateSegment::files).filter(is_new).collect()
}

/// The entries that are live at the time `now`, by position and suffix, with their values.
pub(crate) fn live_entries(state: &[StateSegment], now: i64) -> BTreeMap<(u64, Vec<u8>), Vec<Vec<u8>>> {
    let mut entries = BTreeMap::<_, Vec<_>>::new();
    for segment in state {
        let mut runs = RunStore::new(StateMemory::of_process(), Uploader::default());
        runs.restore(segment.files()).unwrap();
        runs.expire(now);

        let mut range = KeyRange::all();
        while !range.is_empty() {
            let scanned = runs.scan(&mut range, 1 << 20, |entry| {
                entries
                    .entry((entry.key.position, entry.key.suffix.to_vec()))
                    .or_default()
                    .push(entry.value.to_vec());
                Ok(())
            });
            scanned.unwrap();
        }
    }
    entries
}

/// The size of each entry that differs from the `earlier` checkpoint. Unlike the sizes of the new files, this
/// does not depend on when background merges end.
pub(crate) fn changed_entry_sizes(state: &[StateSegment], earlier: &[StateSegment]) -> Vec<usize> {
    let earlier = live_entries(earlier, i64::MIN);
    let mut sizes = Vec::new();
    for (key, values) in live_entries(state, i64::MIN) {
        let changed = values.iter().filter(|value| earlier.get(&key).is_none_or(|old| !old.contains(value)));
        sizes.extend(changed.map(|value| size_of::<u64>() + key.1.len() + value.len()));
    }
    sizes
}
