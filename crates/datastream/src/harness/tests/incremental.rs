//! Tests that the size of a checkpoint follows the changes, and that a restore shares the checkpoint's files.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::on_disk::{KEYS, NotesHarness, assert_complete, notes_harnesses, with_memory_budget};
use crate::KeyHash;
use crate::harness::{HarnessSnapshot, OperatorHarness};

fn file_sizes(snapshot: &HarnessSnapshot) -> BTreeMap<u64, u64> {
    let files = snapshot.segments.iter().flat_map(|segment| segment.files());
    files.map(|listed| (listed.file.id(), listed.file.size())).collect()
}

fn push_notes(task: &mut NotesHarness, keys: Range<u64>) {
    task.push_all(keys.map(|key| ((key, "x".repeat(200)), 0))).unwrap();
}

#[test]
fn checkpoints_write_only_changed_keys_before_and_after_a_restore() {
    let directory = tempfile::tempdir().unwrap();
    for (name, harness) in notes_harnesses() {
        let template = with_memory_budget(&harness, 64 << 20, directory.path());
        let mut task = template.subtask(0, 1).unwrap();
        push_notes(&mut task, 0..KEYS);
        let mut previous = task.snapshot_with(true).unwrap();
        let state_bytes: u64 = file_sizes(&previous).values().sum();
        assert!(state_bytes > 200 * KEYS, "{name} has {state_bytes} bytes in files");

        let mut out = Vec::new();
        for round in 0..4 {
            push_notes(&mut task, 10 * round..10 * (round + 1));
            out.extend(task.take_records());
            let snapshot = task.snapshot_with(true).unwrap();
            let mut new_files = file_sizes(&snapshot);
            new_files.retain(|id, _| !file_sizes(&previous).contains_key(id));
            assert!(
                new_files.values().sum::<u64>() < state_bytes / 20,
                "{name}, round {round}: {new_files:?}"
            );

            if round == 1 {
                task = template.restore(&snapshot, 0, 1).unwrap();
            }
            previous = snapshot;
        }

        (40..KEYS).step_by(40).for_each(|first| push_notes(&mut task, first..first + 40));
        task.finish().unwrap();
        out.extend(task.take_records());
        assert_complete(name, &out);
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct CollidingKey(u64);

impl KeyHash for CollidingKey {
    fn key_hash(&self) -> u64 {
        (self.0 % 7).key_hash()
    }
}

#[test]
fn keys_with_the_same_hash_keep_their_own_state() {
    let directory = tempfile::tempdir().unwrap();
    let harness = OperatorHarness::new(|rows| {
        rows.key_by(|(key, _): &(u64, u64)| CollidingKey(*key)).reduce(|a, b| (a.0, a.1 + b.1))
    })
    .unwrap();
    for budget in [1, usize::MAX] {
        let template = with_memory_budget(&harness, budget, directory.path());
        let mut task = template.subtask(0, 1).unwrap();
        for step in 0..200 {
            task.push_all([((step % 40, 1), 0)]).unwrap();
            assert_eq!(task.take_records(), [((step % 40, step / 40 + 1), 0)]);
            if step % 9 == 0 {
                let snapshot = task.snapshot_with(step % 4 > 0).unwrap();
                if step % 2 == 0 {
                    task = template.restore(&snapshot, 0, 1).unwrap();
                }
            }
        }
    }
}
