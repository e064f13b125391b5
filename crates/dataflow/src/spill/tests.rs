use std::collections::BTreeMap;

use super::*;
use crate::data::key_group::hash_i64;

const GROUPS: u16 = 128;

fn position_of(key: i64) -> u64 {
    place(hash_i64(key), GROUPS)
}

/// The spilled rows under test, with a reference model of the expected rows.
struct RowsWithModel {
    spilled: SpilledRows,
    expected: BTreeMap<i64, Vec<u8>>,
    memory: usize,
}

impl RowsWithModel {
    fn new(memory: usize) -> Self {
        Self { spilled: SpilledRows::new(&std::env::temp_dir()), expected: BTreeMap::new(), memory }
    }

    fn add(&mut self, keys: impl IntoIterator<Item = i64>, text: &str) {
        let mut rows: Vec<(u64, i64, Vec<u8>)> = keys
            .into_iter()
            .filter(|key| !self.expected.contains_key(key))
            .map(|key| (position_of(key), key, format!("{key} {text}").into_bytes()))
            .collect();
        rows.sort_unstable();
        rows.dedup();
        self.spilled
            .add(self.memory, rows.len() as u64, 0, |out| {
                rows.iter().try_for_each(|(place, _, row)| out.push(*place, row))
            })
            .expect("the disk has space");
        self.expected.extend(rows.into_iter().map(|(_, key, row)| (key, row)));
    }

    fn take(&mut self, keys: impl IntoIterator<Item = i64>) {
        let keys: Vec<i64> = keys.into_iter().collect();
        let mut places: Vec<u64> = keys.iter().map(|key| position_of(*key)).collect();
        places.sort_unstable();
        places.dedup();
        let mut found = Vec::new();
        self.spilled.take(&places, |row| found.push(row.to_vec())).expect("the spill files are readable");
        let mut expected: Vec<_> = keys.iter().filter_map(|key| self.expected.remove(key)).collect();
        found.sort_unstable();
        expected.sort_unstable();
        assert_eq!(found, expected);
    }

    fn assert_matches_model(&self) {
        let mut found = Vec::new();
        let mut last = 0;
        let each = |place: u64, row: &[u8]| {
            assert!(place >= last, "rows are in position order");
            last = place;
            found.push(row.to_vec());
            Ok(())
        };
        self.spilled.snapshot().read(each).expect("the data is readable");
        found.sort_unstable();
        let mut expected: Vec<_> = self.expected.values().cloned().collect();
        expected.sort_unstable();
        assert!(found == expected, "{} rows instead of {}", found.len(), expected.len());
        assert_eq!(self.spilled.rows(), expected.len() as u64);
    }
}

#[test]
fn rows_are_reloaded_exactly_once_despite_merges() {
    // Run with Bloom filters, and without memory for them.
    for memory in [1 << 30, 0] {
        let mut store = RowsWithModel::new(memory);
        let mut random = 7u64;
        let mut next = |below: i64| {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (random >> 33) as i64 % below
        };
        for round in 0..60 {
            let count = 1 + next(2_000);
            let keys: Vec<i64> = (0..count).map(|_| next(20_000)).collect();
            store.add(keys, &"x".repeat(round % 40));
            let keys: Vec<i64> = (0..next(3_000)).map(|_| next(25_000)).collect();
            store.take(keys);
            if round % 20 == 0 {
                store.assert_matches_model();
            }
        }
        store.assert_matches_model();
        assert!(store.spilled.runs.len() <= MAX_SPILL_RUNS + 1);
        store.take(0..25_000);
        assert!(store.spilled.is_empty());
    }
}

#[test]
fn dropping_key_groups_removes_their_rows() {
    let mut store = RowsWithModel::new(0);
    store.add(0..9_000, "a");
    store.add(9_000..10_000, "b");
    store.spilled.retain(&(10..40)).expect("the spill files are readable");
    store.expected.retain(|key, _| (10..40).contains(&key_group(hash_i64(*key), GROUPS)));
    assert!((1_000..5_000).contains(&store.expected.len()));
    store.assert_matches_model();
    store.spilled.retain(&(0..10)).expect("the spill files are readable");
    assert!(store.spilled.is_empty());
}

#[test]
fn spill_failure_is_reported_with_a_remedy() {
    let mut spilled = SpilledRows::new(Path::new("/nowhere/at/all"));
    let refused = spilled.add(0, 1, 0, |rows| rows.push(1, b"a")).expect_err("there is no such directory");
    assert!(refused.is_recoverable() && refused.to_string().contains("io.tmp.dirs"), "{refused}");
    assert!(refused.is_spill_failure());
}

#[test]
fn runs_that_cannot_be_merged_keep_their_rows() {
    let mut store = RowsWithModel::new(0);
    store.add(0..1_000, "a");
    store.add(1_000..2_000, "b");

    // Simulate a merge that fails because the disk is full.
    let from = store.spilled.runs.iter().map(|live| live.run.clone()).collect();
    let work = spawn(|| Err(io::ErrorKind::StorageFull.into())).expect("a thread");
    store.spilled.merging = Some(PendingMerge {
        input_runs: from,
        bytes: 0,
        reloaded_positions: Vec::new(),
        removed_ranges: Vec::new(),
        is_cancelled: Arc::default(),
        work,
    });
    while store.spilled.merging.as_ref().is_some_and(|merging| !merging.work.is_finished()) {
        std::thread::yield_now();
    }

    store.take(500..1_500);
    (2..12).for_each(|part| store.add(part * 1_000..(part + 1) * 1_000, "c"));
    assert!(store.spilled.merging.is_none() && store.spilled.runs.len() == 12, "a failed merge backs off");
    store.assert_matches_model();

    store.spilled.next_merge_at = None;
    store.add(500..600, "d");
    assert!(store.spilled.merging.is_some());
    store.take(0..12_000);
    assert!(store.spilled.is_empty());
}

#[test]
fn bloom_filters_stay_within_their_shared_budget() {
    let filter_budget = BloomFilter::preferred_bytes(10_000) * 5 / 2;
    let mut store = RowsWithModel::new(filter_budget * FILTER_MEMORY_DIVISOR);
    for run in 0..5 {
        store.add(run * 10_000..(run + 1) * 10_000, "a");
        let filters: Vec<usize> =
            store.spilled.runs.iter().map(|live| live.run.filter().memory_bytes()).collect();
        assert!(
            filters.iter().sum::<usize>() <= filter_budget
                && filters.iter().all(|bytes| *bytes >= filter_budget / 16),
            "{filters:?}"
        );
    }
    store.take((0..50_000).step_by(7));
    store.assert_matches_model();
}

#[test]
fn merge_accounts_its_memory_and_frees_bloom_filters_of_runs_held_by_a_snapshot() {
    let mut store = RowsWithModel::new(1 << 30);
    let add = |store: &mut RowsWithModel, run: usize| {
        store.add((run * 5_000..(run + 1) * 5_000).map(|key| key as i64), "a")
    };
    (1..MERGE_FAN_IN).for_each(|run| add(&mut store, run));
    let before = store.spilled.bytes();
    let snapshot = store.spilled.snapshot();

    add(&mut store, MERGE_FAN_IN);
    let during = store.spilled.bytes();
    assert!(during > 2 * before, "{during} bytes during the merge, {before} before it");

    store.spilled.finish_merge(true).expect("the disk has space");
    assert!(store.spilled.bytes() < during * 2 / 3);
    assert!(snapshot.runs.iter().all(|live| live.run.filter().memory_bytes() == 0));

    let mut rows = 0;
    let count = |_, _: &[u8]| {
        rows += 1;
        Ok(())
    };
    snapshot.read(count).expect("the data is readable");
    assert_eq!(rows, (MERGE_FAN_IN - 1) * 5_000);
}

#[test]
fn many_rows_removed_during_a_merge_do_not_reappear() {
    let mut store = RowsWithModel::new(1 << 30);
    let rows_per_run = MAX_MARKED_ROWS as i64 / 4;
    (0..MERGE_FAN_IN as i64).for_each(|run| store.add(run * rows_per_run..(run + 1) * rows_per_run, "a"));
    store.take(0..5 * rows_per_run);
    store.add(0..rows_per_run, "b");
    store.take(0..rows_per_run / 2);
    store.spilled.finish_merge(true).expect("the disk has space");
    store.assert_matches_model();
}

#[test]
fn blocks_grow_so_that_indexes_stay_within_their_memory_budget() {
    let memory = 512 << 20;
    assert_eq!(block_bytes(memory, 0), *BLOCK_BYTES.start());
    for disk_bytes in [1 << 30, 8 << 30, 32 << 30] {
        assert!(
            disk_bytes / block_bytes(memory, disk_bytes as u64) * INDEX_ENTRY_BYTES
                <= memory / INDEX_MEMORY_DIVISOR
        );
    }
    assert_eq!(block_bytes(1, 1 << 40), *BLOCK_BYTES.end());
}

#[test]
fn runs_of_similar_size_are_selected_for_merging() {
    assert_eq!(select_runs_to_merge(&[]), None);
    assert_eq!(select_runs_to_merge(&[1, 1, 2, 8, 100, 1_000]), None);
    assert_eq!(select_runs_to_merge(&[1, 3, 100, 100, 150, 200, 300, 400, 10_000]), Some(2..8));
    let doubled: Vec<u64> = (0..MAX_SPILL_RUNS as u32).map(|run| 3u64.pow(run)).collect();
    assert_eq!(select_runs_to_merge(&doubled), Some(0..MAX_SPILL_RUNS / 2));
}

#[test]
fn corrupt_block_is_detected_on_read() {
    let mut store = RowsWithModel::new(0);
    store.add(0..5_000, "a");
    let run = &store.spilled.runs[0].run;
    run.file().corrupt(run.file_bytes() / 2);
    let read = store.spilled.snapshot().read(|_, _| Ok(())).expect_err("the data is corrupt");
    assert!(read.to_string().contains("is corrupt"), "{read}");
}

#[cfg(target_os = "linux")]
#[test]
fn hundreds_of_panes_with_their_snapshots_and_merges_hold_few_file_descriptors() {
    let directory = tempfile::tempdir().expect("a directory");
    let pane = |_| RowsWithModel { spilled: SpilledRows::new(directory.path()), ..RowsWithModel::new(0) };
    let mut panes: Vec<RowsWithModel> = (0..300).map(pane).collect();
    let mut snapshots = Vec::new();

    for run in 0..=MERGE_FAN_IN as i64 {
        for (number, pane) in panes.iter_mut().enumerate() {
            pane.add(run * 5..(run + 1) * 5, &number.to_string());
            snapshots.push(pane.spilled.snapshot());
        }
    }

    let descriptors = std::fs::read_dir("/proc/self/fd").expect("the directory is readable");
    let paths = descriptors.filter_map(|entry| std::fs::read_link(entry.ok()?.path()).ok());
    assert_eq!(paths.filter(|path| path.starts_with(directory.path())).count(), directory::MAX_FILES);

    drop(snapshots);
    panes.truncate(150);
    panes.iter().for_each(RowsWithModel::assert_matches_model);
}
