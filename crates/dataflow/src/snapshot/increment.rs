//! Incremental checkpoints that consist of deltas. Release 0.2.0 wrote them, and custom operators still can. The
//! built-in operators list shared files instead.
//!
//! A subtask's keyed state is written in full once, and then as deltas (layers). Each delta holds the
//! complete state of the keys that changed since the previous one, and tombstones for deleted keys. A restore
//! applies the deltas in order, and a later delta replaces all earlier state of its keys.
//!
//! ```text
//! checkpoint   changes before it   writes                     a restore reads
//! 1            a=1, b=1, c=1       base:  a=1, b=1, c=1       1
//! 2            a=2                 delta: a=2                 1, 2
//! 3 (aborted)  delete b            delta: tombstone b         -
//! 4            c=2                 delta: tombstone b, c=2    1, 2, 4, which yields a=2, c=2
//! ```
//!
//! Invariant: a checkpoint refers only to files of the latest completed one, which are retained until the next
//! one completes. Changes captured for a checkpoint that did not complete are captured again. After a restart,
//! a checkpoint builds on the restored one if that stores this subtask's state separately.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use super::entry::StateEntry;
use super::manifest::Manifest;
use crate::base::ids::CheckpointId;
use crate::base::sync::lock;

/// Maximum number of deltas in a checkpoint. A restore has to read each of them.
const MAX_DELTAS: usize = 64;

/// State smaller than this is always written in full, because an additional delta file would cost as much as
/// rewriting the state.
const MIN_INCREMENTAL_BYTES: u64 = 1 << 20;

/// The name of the state in which a delta lists the deleted keys.
const TOMBSTONES_STATE: &str = "gone-keys";

/// Whether the checkpoint after `manifest` must be a full one, to bound the retained bytes. `stored_bytes` is
/// the size of the files that `manifest` refers to. They hold superseded state too, because all operators of
/// a process share one file.
///
/// The next checkpoint is expected to write as much as this one, and writes at most the live state. So the
/// files stay within twice the live state as a rule, and three times at most. A full checkpoint follows
/// writes or deletions of about half its size, which amortizes its cost.
pub(crate) fn needs_full_checkpoint(manifest: &Manifest, stored_bytes: u64) -> bool {
    // Shared files never need a full checkpoint, because their stores merge them.
    let (files, frames): (Vec<_>, Vec<_>) = manifest.states.iter().partition(|entry| entry.is_file());
    let stored_bytes = stored_bytes.saturating_sub(files.iter().map(|entry| entry.length).sum());

    let own = || frames.iter().filter(|entry| entry.is_written_for(manifest.checkpoint));
    let written: u64 = own().map(|entry| entry.length).sum();
    own().count() < frames.len() && stored_bytes + written > 2 * live_bytes(&frames)
}

/// Estimates the size of a full checkpoint: each operator's base, less the share of its rows that was deleted
/// and not replaced.
fn live_bytes(entries: &[&StateEntry]) -> u64 {
    #[derive(Default)]
    struct Totals {
        base_bytes: u64,
        base_rows: u64,
        delta_rows: u64,
        tombstones: u64,
    }
    let mut operators: BTreeMap<&str, Totals> = BTreeMap::new();
    for entry in entries {
        let totals = operators.entry(&entry.uid).or_default();
        let rows = entry.rows.unwrap_or(0);
        if entry.layer == 0 {
            totals.base_bytes += entry.length;
            totals.base_rows += rows;
        } else if entry.name == TOMBSTONES_STATE {
            totals.tombstones += rows;
        } else {
            totals.delta_rows += rows;
        }
    }

    let live = |totals: &Totals| {
        let deleted = totals.tombstones.saturating_sub(totals.delta_rows).min(totals.base_rows);
        totals.base_bytes - totals.base_bytes / totals.base_rows.max(1) * deleted
    };
    operators.values().map(live).sum()
}

/// The state entries of one checkpoint.
#[derive(Debug, Clone)]
pub struct CheckpointParts {
    /// The checkpoint's id.
    pub checkpoint: CheckpointId,
    /// The locations of the checkpoint's state.
    pub entries: Vec<StateEntry>,
}

/// The state entries that a store has written, by checkpoint.
#[derive(Debug, Clone, Default)]
struct WrittenEntries(Arc<Mutex<BTreeMap<CheckpointId, Vec<StateEntry>>>>);

/// Tracks how the incremental checkpoints of a store build on one another. Changes are stamped with a *turn*:
/// a counter that advances whenever the store starts a snapshot.
#[derive(Debug, Default)]
pub struct IncrementTracker {
    written: WrittenEntries,
    /// The last turn that each started checkpoint includes.
    started: BTreeMap<CheckpointId, u32>,
    turn: u32,
}

/// The range of changes that a checkpoint must contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DeltaScope {
    /// The checkpoint must include the changes after this [turn](IncrementTracker::turn()). `None` requires a
    /// full snapshot.
    pub since: Option<u32>,
    /// Change tracking up to this [turn](IncrementTracker::turn()) can be discarded, because no later
    /// checkpoint needs it.
    pub done: u32,
}

impl IncrementTracker {
    /// The current turn, with which the store stamps its changes. The turn is a counter that advances with
    /// each snapshot.
    pub fn turn(&self) -> u32 {
        self.turn
    }

    /// Starts a snapshot, and advances the [turn](Self::turn()). `builds_on` is the latest completed
    /// checkpoint, or 0 if there is none. A delta always uses that checkpoint as its base.
    pub fn begin(&mut self, checkpoint: CheckpointId, builds_on: CheckpointId) -> DeltaScope {
        let mut written = lock(&self.written.0);
        let base_turn = self.started.get(&builds_on).copied();
        let is_delta = written.get(&builds_on).is_some_and(|entries| is_delta_cheaper(entries));
        // With an unknown base, all changes so far count as done, so no later checkpoint can build on an earlier one.
        let scope = DeltaScope {
            since: if is_delta { base_turn } else { None },
            done: base_turn.unwrap_or(self.turn),
        };

        let oldest = if base_turn.is_some() { builds_on } else { checkpoint };
        self.started.retain(|earlier, _| *earlier >= oldest);
        written.retain(|earlier, _| *earlier >= oldest);
        self.started.insert(checkpoint, self.turn);
        self.turn += 1;
        scope
    }

    /// Registers the restored checkpoint as a base for later deltas.
    pub fn restored(&mut self, from: CheckpointParts) {
        lock(&self.written.0).insert(from.checkpoint, from.entries);
        self.started.insert(from.checkpoint, self.turn);
        self.turn += 1;
    }

    /// Discards the history, so that the next checkpoint is a full one.
    pub fn end(&mut self) {
        *self = Self { turn: self.turn + 1, ..Self::default() };
    }

    /// Returns the history for the [`StateWriter`](crate::snapshot::state::StateWriter) of a started checkpoint. `base`
    /// is the checkpoint that it builds on, and `keys` lists the key columns of each state.
    pub fn history(
        &self,
        checkpoint: CheckpointId,
        base: Option<CheckpointId>,
        keys: Vec<(&'static str, Vec<usize>)>,
    ) -> IncrementHistory {
        let inherited = base.map(|base| lock(&self.written.0).get(&base).cloned().unwrap_or_default());
        IncrementHistory { written: self.written.clone(), checkpoint, inherited, keys }
    }
}

/// Whether a further delta on top of `entries` is cheaper than a full checkpoint.
fn is_delta_cheaper(entries: &[StateEntry]) -> bool {
    let mut layer_bytes: BTreeMap<CheckpointId, u64> = BTreeMap::new();
    for entry in entries {
        *layer_bytes.entry(entry.layer).or_default() += entry.length;
    }
    let full_bytes = layer_bytes.remove(&0).unwrap_or(0);
    layer_bytes.len() < MAX_DELTAS && full_bytes >= MIN_INCREMENTAL_BYTES.max(layer_bytes.values().sum())
}

/// The earlier checkpoints on which a store's incremental checkpoint builds.
#[derive(Debug)]
pub struct IncrementHistory {
    written: WrittenEntries,
    checkpoint: CheckpointId,
    /// The entries of the base. `None` for a full checkpoint.
    inherited: Option<Vec<StateEntry>>,
    keys: Vec<(&'static str, Vec<usize>)>,
}

impl IncrementHistory {
    /// Records the durable entries `own` that this checkpoint wrote. Returns the base's entries, followed by
    /// `own`.
    pub fn complete(&self, mut own: Vec<StateEntry>) -> Vec<StateEntry> {
        for entry in &mut own {
            let keys = self.keys.iter().find(|(name, _)| *name == entry.name);
            entry.keys = keys.map(|(_, keys)| keys.clone()).unwrap_or_default();
            entry.layer = if self.inherited.is_some() { self.checkpoint } else { 0 };
        }

        let mut all = self.inherited.clone().unwrap_or_default();
        all.extend(own);
        lock(&self.written.0).insert(self.checkpoint, all.clone());
        all
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::snapshot::entry::StateKind;

    fn entry(length: u64) -> StateEntry {
        StateEntry {
            uid: "op".into(),
            name: "rows".into(),
            kind: StateKind::Keyed,
            fingerprint: "f".into(),
            key_groups: (0, 127),
            object: "chk-1/state-w".into(),
            offset: 0,
            length,
            crc32: 0,
            rows: None,
            layer: 0,
            keys: Vec::new(),
        }
    }

    /// Takes a checkpoint of `bytes` that builds on `latest`. Returns [`DeltaScope::since`] and the
    /// checkpoint's entry count.
    fn take_checkpoint(
        increments: &mut IncrementTracker,
        checkpoint: CheckpointId,
        latest: CheckpointId,
        bytes: u64,
    ) -> (Option<u32>, usize) {
        let DeltaScope { since, .. } = increments.begin(checkpoint, latest);
        let history = increments.history(checkpoint, since.map(|_| latest), vec![("rows", vec![0])]);
        (since, history.complete(vec![entry(bytes)]).len())
    }

    #[test]
    fn deltas_build_on_the_latest_completed_checkpoint_until_a_full_one_is_cheaper() {
        let mut increments = IncrementTracker::default();
        let half = 2 * MIN_INCREMENTAL_BYTES;
        assert_eq!(take_checkpoint(&mut increments, 1, 0, 2 * half), (None, 1));
        assert_eq!(take_checkpoint(&mut increments, 2, 1, half), (Some(0), 2));
        // Checkpoint 3 does not complete, so checkpoint 4 holds the changes since checkpoint 2.
        assert_eq!(take_checkpoint(&mut increments, 3, 2, half), (Some(1), 3));
        assert_eq!(take_checkpoint(&mut increments, 4, 2, half + 1), (Some(1), 3));
        assert_eq!(take_checkpoint(&mut increments, 5, 4, half), (None, 1), "the deltas exceed the base");
        assert_eq!(take_checkpoint(&mut increments, 6, 5, 1), (Some(4), 2));
        assert_eq!(take_checkpoint(&mut increments, 7, 1, 1), (None, 1), "checkpoint 1 is no longer tracked");
        increments.end();
        assert_eq!(take_checkpoint(&mut increments, 8, 7, 1), (None, 1));
        assert_eq!(take_checkpoint(&mut increments, 9, 8, 1), (None, 1), "small state is written in full");
    }

    #[test]
    fn restored_checkpoint_is_the_base_of_the_next_delta() {
        let mut increments = IncrementTracker::default();
        increments
            .restored(CheckpointParts { checkpoint: 7, entries: vec![entry(2 * MIN_INCREMENTAL_BYTES)] });
        assert_eq!(increments.turn(), 1, "a restore starts a new turn");
        assert_eq!(take_checkpoint(&mut increments, 8, 7, 1), (Some(0), 2));
        assert_eq!(take_checkpoint(&mut increments, 9, 8, 1), (Some(1), 3));
    }

    #[test]
    fn aborted_full_checkpoint_forces_the_next_checkpoint_to_be_full() {
        let mut increments = IncrementTracker::default();
        take_checkpoint(&mut increments, 1, 0, MIN_INCREMENTAL_BYTES);
        assert_eq!(take_checkpoint(&mut increments, 2, 0, MIN_INCREMENTAL_BYTES), (None, 1));
        // Checkpoint 2 was aborted, and a new master does not know that a full checkpoint is due.
        assert_eq!(take_checkpoint(&mut increments, 3, 1, MIN_INCREMENTAL_BYTES), (None, 1));
    }

    /// Runs an operator that writes deltas beside one that is always written in full, in the same files.
    /// Returns the highest ratio of stored to live bytes, and the number of full checkpoints.
    fn simulate(neighbour_rows: u64, updated_rows: u64, deleted_rows: u64) -> (f64, usize) {
        const ROW_BYTES: u64 = 1 << 10;
        let mut manifest = crate::snapshot::manifest::tests::manifest();
        let mut rows = 100_000u64;
        let mut stored = 0;
        let mut is_full = true;
        let mut worst = 0.0f64;
        let mut full_checkpoints = 0;
        for checkpoint in 1..=60 {
            let part = |uid: &str, name: &str, layer, rows: u64, row_bytes: u64| StateEntry {
                uid: uid.into(),
                name: name.into(),
                object: format!("chk-{checkpoint}/state-w"),
                rows: Some(rows),
                layer,
                ..entry(rows * row_bytes)
            };
            rows -= deleted_rows;
            let mut own = vec![part("neighbour", "rows", 0, neighbour_rows, ROW_BYTES)];
            manifest.states.retain(|entry| entry.uid == "op" && !is_full);
            if is_full {
                (stored, full_checkpoints) = (0, full_checkpoints + 1);
                own.push(part("op", "rows", 0, rows, ROW_BYTES));
            } else {
                own.push(part("op", "rows", checkpoint, updated_rows, ROW_BYTES));
                own.push(part("op", TOMBSTONES_STATE, checkpoint, deleted_rows, 8));
            }
            stored += own.iter().map(|entry| entry.length).sum::<u64>();
            manifest.checkpoint = checkpoint;
            manifest.states.extend(own);
            worst = worst.max(stored as f64 / ((rows + neighbour_rows) * ROW_BYTES) as f64);
            is_full = needs_full_checkpoint(&manifest, stored);
        }
        (worst, full_checkpoints)
    }

    #[test]
    fn retained_bytes_stay_within_three_times_the_live_state() {
        for neighbour in [0, 100, 10_000, 100_000, 1_000_000] {
            for (updated, deleted) in
                [(1, 0), (5_000, 0), (45_000, 0), (100_000, 0), (1, 1_600), (100, 1_000)]
            {
                let (ratio, _) = simulate(neighbour, updated, deleted);
                assert!(
                    ratio <= 3.0,
                    "ratio {ratio} with {neighbour} rows in the other operator, {updated} updates, {deleted} deletions"
                );
            }
        }
        assert_eq!(simulate(100, 100, 0).1, 1, "small changes need no full checkpoint");
    }

    #[test]
    fn full_checkpoint_is_taken_after_the_maximum_number_of_deltas() {
        let mut increments = IncrementTracker::default();
        take_checkpoint(&mut increments, 1, 0, MIN_INCREMENTAL_BYTES);
        let full_checkpoints: Vec<u64> =
            (2..200).filter(|id| take_checkpoint(&mut increments, *id, id - 1, 1).0.is_none()).collect();
        // The first full checkpoint follows `MAX_DELTAS` deltas. It is small, so the later ones are full too.
        assert_eq!(full_checkpoints[0], MAX_DELTAS as u64 + 2);
    }
}
