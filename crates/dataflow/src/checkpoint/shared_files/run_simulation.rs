//! Simulates sorted runs together with checkpoint storage, and compares every read and restore with a model.
//!
//! A seed draws puts, appends, deletes, expiry, single steps of flushes, merges and downloads, checkpoints that
//! are written late or abort, deletions of old checkpoints, kills, rescales and store outages.

use std::collections::BTreeSet;
use std::ops::Range;

use streamkeeper_files::simulated::SimulatedObjectStore;
use streamkeeper_test_rounds::{Random, mix, seeds};

use super::simulation::manifest_of;
use super::*;
use crate::base::time::Timestamp;
use crate::checkpoint::cleaner::CheckpointCleaner;
use crate::checkpoint::references::ReferenceCheck;
use crate::data::key_group::range_of;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::state::RestoredState;
use crate::spill::memory::StateMemory;
use crate::spill::runs::{Activity, Entry, KeyRange, OwnedKey, RunSnapshot, RunStore, WriteBatch};
use crate::spill::{key_group_of, place};

const KEY_GROUPS: u16 = 7;

#[derive(Clone, PartialEq, Eq)]
struct Value {
    bytes: Arc<[u8]>,
    expires_at: Timestamp,
}

impl std::fmt::Debug for Value {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} bytes, CRC {}, until {}",
            self.bytes.len(),
            crc32fast::hash(&self.bytes),
            self.expires_at
        )
    }
}

type Entries = Vec<(OwnedKey, Value)>;

fn push_entry(entry: Entry<'_>, entries: &mut Entries) -> crate::base::error::OperatorResult<()> {
    entries.push((entry.key.into(), Value { bytes: entry.value.into(), expires_at: entry.expires_at }));
    Ok(())
}

/// The live entries. Like event time, `now` returns to its checkpointed value in a restore.
#[derive(Clone, Default)]
struct Model {
    entries: BTreeMap<OwnedKey, Value>,
    now: Timestamp,
}

/// A process with one subtask.
struct Worker {
    storage: Arc<CheckpointStorage>,
    shared: Arc<SharedFiles>,
    key_groups: Range<u16>,
    runs: RunStore,
}

impl Worker {
    /// Retains the key groups that it continues to own, and restores the others.
    fn assign(&mut self, key_groups: Range<u16>, checkpoint: CheckpointId) {
        self.runs.retain(&key_groups).unwrap();
        if checkpoint > 0 {
            let restored = self.storage.open_where(checkpoint, |_| true).unwrap();
            self.shared.register_restored(&self.storage, &restored);
            let is_gained = |group| key_groups.contains(&group) && !self.key_groups.contains(&group);
            let state = RestoredState::share(restored.segments.iter(), 0, 1, is_gained).unwrap();
            self.runs.restore(state.files("runs", "v1").unwrap()).unwrap();
        }
        self.key_groups = key_groups;
    }

    fn expected(&self, model: &Model, is_selected: impl Fn(&OwnedKey) -> bool) -> Entries {
        let KeyRange { start, end } = KeyRange::key_groups(&self.key_groups);
        let selected = model.entries.range(start..end).filter(|(key, _)| is_selected(key));
        selected.map(|(key, value)| (key.clone(), value.clone())).collect()
    }

    fn assert_scan(&self, model: &Model, mut range: KeyRange, page_bytes: usize) {
        let expected = self.expected(model, |key| (&range.start..&range.end).contains(&key));
        let mut found = Entries::new();
        while !range.is_empty() {
            self.runs.scan(&mut range, page_bytes, |entry| push_entry(entry, &mut found)).unwrap();
        }
        assert_eq!(found, expected);
    }

    fn assert_lookups(&self, model: &Model, keys: &[OwnedKey]) {
        let mut found = Entries::new();
        let result = self.runs.get(&Vec::from_iter(keys.iter().map(OwnedKey::as_key)), |index, entry| {
            assert_eq!(entry.key, keys[index].as_key());
            push_entry(entry, &mut found)
        });
        result.unwrap();
        found.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(found, self.expected(model, |key| keys.contains(key)));
    }
}

struct Simulation {
    random: Random,
    store: SimulatedObjectStore,
    master: Arc<CheckpointStorage>,
    workers: Vec<Worker>,
    started_workers: usize,
    key_count: usize,
    model: Model,
    /// The snapshots of a barrier that are not written yet.
    captured: Option<(Vec<RunSnapshot>, Model)>,
    last_checkpoint: CheckpointId,
    retained: Vec<(Manifest, Model)>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let store = SimulatedObjectStore::default();
        let mut random = Random::for_stream(seed, 0);
        Self {
            key_count: random.pick(&[30, 300, 3_000]),
            random,
            master: Arc::new(CheckpointStorage::simulated(&store, "l").unwrap()),
            store,
            workers: Vec::new(),
            started_workers: 0,
            model: Model::default(),
            captured: None,
            last_checkpoint: 0,
            retained: Vec::new(),
        }
    }

    fn latest(&self) -> CheckpointId {
        self.retained.last().map_or(0, |(manifest, _)| manifest.checkpoint)
    }

    fn new_worker(&mut self) -> Worker {
        self.started_workers += 1;
        let storage = Arc::new(CheckpointStorage::simulated(&self.store, "l").unwrap());
        let shared = SharedFiles::new(&storage, &format!("w{}", self.started_workers));
        let directory = if self.random.one_in(6) { "/dev/null/spill".into() } else { std::env::temp_dir() };
        let memory = Arc::new(StateMemory::new(self.random.pick(&[1 << 12, 1 << 18, 1 << 30]), directory));
        let runs = RunStore::stepped(memory, shared.uploader(), self.random.pick(&[500, 5_000, 1 << 20]));
        Worker { storage, shared, key_groups: 0..0, runs }
    }

    /// Deploys the latest checkpoint at a random parallelism, reusing the remaining workers.
    fn deploy(&mut self) {
        let parallelism = self.random.between(1, 3);
        self.workers.truncate(parallelism);
        while self.workers.len() < parallelism {
            let worker = self.new_worker();
            self.workers.push(worker);
        }

        let latest = self.latest();
        for (subtask, worker) in self.workers.iter_mut().enumerate() {
            worker.assign(range_of(subtask, parallelism, KEY_GROUPS), latest);
            worker.runs.expire(self.model.now);
        }
    }

    fn kill(&mut self) {
        self.workers.clear();
        self.captured = None;
        self.model = self.retained.last().map(|(_, model)| model.clone()).unwrap_or_default();
        self.deploy();
    }

    /// Draws a key. Half of them are entries of three wide keys, whose suffixes are prefixes of each other.
    fn key(&mut self) -> OwnedKey {
        if self.random.chance(50) {
            let position = place(mix(self.random.below(self.key_count) as u64), KEY_GROUPS);
            return OwnedKey { position, suffix: vec![1; self.random.pick(&[0, 0, 40])] };
        }
        let position = self.random.pick(&[0, (3 << 48) - 1, 3 << 48]);
        let length = self.random.below(self.key_count.ilog2() as usize);
        OwnedKey { position, suffix: (0..length).map(|_| self.random.pick(&[0, 1, 255])).collect() }
    }

    fn value(&mut self) -> Value {
        let lengths = if self.random.one_in(150) { [40_000, 300_000, 300_000] } else { [0, 20, 400] };
        let length = self.random.pick(&lengths);
        let bytes = (self.random.bits() as u32).to_le_bytes().repeat(length / 4);
        let soon = self.model.now + self.random.within(1..8);
        Value { bytes: bytes.into(), expires_at: self.random.pick(&[soon, Timestamp::MAX]) }
    }

    fn write(&mut self, worker: usize) {
        let append_percent = self.random.pick(&[0, 50, 100]);
        let delete_percent = self.random.pick(&[0, 10, 90]);
        let mut batch = WriteBatch::default();
        for _ in 0..self.random.pick(&[3, 30, 100]) {
            let key = self.key();
            if !self.workers[worker].key_groups.contains(&key_group_of(key.position)) {
                continue;
            }
            if self.random.chance(delete_percent) {
                batch.delete(key.as_key());
                self.model.entries.remove(&key);
                continue;
            }

            let value = self.value();
            if let Some(stored) = self.model.entries.get_mut(&key)
                && stored.expires_at == Timestamp::MAX
                && self.random.chance(append_percent)
            {
                batch.append_with(key.as_key(), |bytes| bytes.extend_from_slice(&value.bytes));
                stored.bytes = [&*stored.bytes, &*value.bytes].concat().into();
            } else {
                batch.put(key.as_key(), &value.bytes, value.expires_at);
                self.model.entries.insert(key, value);
            }
        }

        let runs = &mut self.workers[worker].runs;
        if self.random.one_in(3) {
            runs.write_deferred(batch.bytes(), || Ok(batch));
        } else {
            runs.write(batch);
        }
        if self.random.chance(60) {
            runs.flush();
        }
    }

    fn capture(&mut self) {
        let snapshots = self.workers.iter_mut().map(|worker| worker.runs.snapshot()).collect();
        self.captured = Some((snapshots, self.model.clone()));
    }

    /// Writes the captured snapshots. A checkpoint that does not complete may also meet an outage.
    fn write_checkpoint(&mut self, completes: bool) {
        let Some((snapshots, model)) = self.captured.take() else { return };
        self.last_checkpoint += 1;
        let checkpoint = self.last_checkpoint;
        let mut states = WrittenState::default();
        for (worker, snapshot) in self.workers.iter().zip(snapshots) {
            let write: SnapshotFn = Box::new(|writer| {
                writer.list("offsets", "v1", vec![0; 8]);
                snapshot.files()?.into_iter().for_each(|file| writer.file("runs", "v1", file));
                Ok(())
            });
            let snapshot = ProcessSnapshot {
                checkpoint,
                base: Some(self.latest()),
                operators: vec![("op".into(), write)],
            };
            let is_down = !completes && self.random.chance(50);
            self.store.set_down(is_down);
            match worker.shared.write_checkpoint(&worker.storage, snapshot, &|| ()) {
                Ok(written) => states.merge(written),
                Err(error) => assert!(is_down, "{error}"),
            }
            self.store.set_down(false);
            if !completes {
                worker.storage.delete_state(checkpoint, &worker.shared.writer);
            }
        }

        if completes {
            let manifest = manifest_of(checkpoint, states);
            self.master.write_manifest(&manifest).unwrap();
            self.retained.push((manifest, model));
            self.assert_restores(self.retained.len() - 1);
        }
    }

    fn assert_restores(&mut self, index: usize) {
        let mut worker = self.new_worker();
        let (manifest, model) = &self.retained[index];
        worker.assign(0..KEY_GROUPS, manifest.checkpoint);
        worker.runs.expire(model.now);
        worker.assert_scan(model, KeyRange::all(), 1 << 20);
    }

    fn retain_checkpoints(&mut self, count: usize) {
        let ids: Vec<_> = self.retained.iter().map(|(manifest, _)| manifest.checkpoint).collect();
        let (expired, retained) = ids.split_at(ids.len().saturating_sub(count));
        if !expired.is_empty() {
            self.retained.drain(..expired.len());
            CheckpointCleaner::new(self.master.clone(), false, 0).expire(expired.to_vec(), retained.to_vec());
            self.assert_restores(0);
        }
        for (manifest, _) in &self.retained {
            self.master.check_references(&manifest.states).and_then(ReferenceCheck::into_result).unwrap();
        }
    }

    fn step(&mut self) {
        let worker = self.random.below(self.workers.len());
        match self.random.below(100) {
            0..33 => self.write(worker),
            33..73 => {
                let activity = self.random.pick(&[
                    Activity::Flush,
                    Activity::Merge,
                    Activity::Merge,
                    Activity::Download,
                ]);
                self.store.set_down(self.random.one_in(30));
                for _ in 0..self.random.between(1, 8) {
                    self.workers[worker].runs.step(activity);
                }
                self.store.set_down(false);
            }
            73..77 => {
                let keys: Vec<_> = (0..20).map(|_| self.key()).collect();
                self.workers[worker].assert_lookups(&self.model, &keys);
            }
            77..80 => {
                let range = KeyRange { start: self.key(), end: self.key() };
                self.workers[worker].assert_scan(&self.model, range, self.random.pick(&[0, 10_000]));
            }
            80 => {
                let OwnedKey { position, suffix } = self.key();
                for worker in &mut self.workers {
                    let mut range = KeyRange::prefix(position, &suffix);
                    let mut batch = WriteBatch::default();
                    while !range.is_empty() {
                        let delete = |entry: Entry<'_>| {
                            batch.delete(entry.key);
                            Ok(())
                        };
                        worker.runs.scan(&mut range, 1 << 20, delete).unwrap();
                    }
                    worker.runs.write(batch);
                }
                self.model
                    .entries
                    .retain(|key, _| key.position != position || !key.suffix.starts_with(&suffix));
            }
            81..85 => {
                let Model { entries, now } = &mut self.model;
                *now += 1;
                entries.retain(|_, value| value.expires_at > *now);
                self.workers.iter_mut().for_each(|worker| worker.runs.expire(*now));
            }
            85..90 => self.capture(),
            90..96 => {
                let completes = self.random.chance(70);
                self.write_checkpoint(completes);
            }
            96..98 => {
                let count = self.random.between(1, 2);
                self.retain_checkpoints(count);
            }
            98 => self.kill(),
            _ => {
                self.capture();
                self.write_checkpoint(true);
                self.deploy();
            }
        }
    }

    fn assert_nothing_leaks(&mut self) {
        for worker in &self.workers {
            worker.assert_scan(&self.model, KeyRange::all(), 10_000);
        }
        for _ in 0..3 {
            for Worker { runs, .. } in &self.workers {
                while runs.step(Activity::Download) || runs.step(Activity::Merge) {}
            }
            self.capture();
            self.write_checkpoint(true);
        }
        self.retain_checkpoints(1);

        let states = &self.retained[0].0.states;
        let mut needed: BTreeSet<_> = states.iter().map(|entry| self.master.path(&entry.object)).collect();
        needed.insert(self.master.path(&format!("chk-{}/_metadata", self.latest())));
        assert_eq!(BTreeSet::from_iter(self.master.list().unwrap().files.into_keys()), needed);
    }
}

#[test]
fn reads_and_restores_equal_the_model_and_no_file_is_lost_or_leaked() {
    for seed in seeds(8, 1_000) {
        println!("seed {seed}");
        let mut simulation = Simulation::new(seed);
        simulation.deploy();
        (0..400).for_each(|_| simulation.step());
        simulation.assert_nothing_leaks();
    }
}
