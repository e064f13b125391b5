//! Simulates the life of shared files under merges, aborts, kills, rescales, late deletions and store faults.
//!
//! After each step, every retained checkpoint has all its files. Each restore equals the model, and in the end no
//! other file remains.

use std::collections::BTreeSet;
use std::ops::Range;

use streamkeeper_files::simulated::SimulatedObjectStore;
use streamkeeper_test_rounds::{Random, seeds};

use super::*;
use crate::base::shared_file::ListedFile;
use crate::checkpoint::cleaner::CheckpointCleaner;
use crate::checkpoint::references::ReferenceCheck;
use crate::checkpoint::{disposal, import};
use crate::data::key_group::range_of;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::manifest::tests::manifest;
use crate::snapshot::state::RestoredState;

const KEY_GROUPS: u16 = 6;
const LARGE: u64 = MIN_LARGE_FILE_BYTES;
const FINGERPRINT: &str = "a fingerprint that is long enough to be stored once";

/// The tags of each key group's files, oldest first.
type Model = BTreeMap<u16, Vec<u64>>;

/// A file that consists of its tag, which is also its attribute.
fn tagged_file(tag: u64, size: u64, key_groups: Range<u16>) -> ListedFile {
    let content = Bytes::from(tag.to_le_bytes().repeat(size as usize / 8));
    ListedFile { file: SharedFile::new(Arc::new(content)), key_groups, rows: 1, attributes: vec![tag] }
}

fn read_model<'a>(files: impl IntoIterator<Item = &'a ListedFile>) -> Model {
    let mut model = Model::new();
    for listed in files {
        let mut tag = [0; 8];
        listed.file.read_at(listed.file.size() - 8, &mut tag).unwrap();
        assert_eq!([u64::from_le_bytes(tag)], listed.attributes[..]);
        listed
            .key_groups
            .clone()
            .for_each(|group| model.entry(group).or_default().push(listed.attributes[0]));
    }
    model
}

/// A process with one store.
struct Worker {
    storage: Arc<CheckpointStorage>,
    shared: Arc<SharedFiles>,
    key_groups: Range<u16>,
    files: Vec<ListedFile>,
    /// The output of a merge that has not replaced its inputs yet.
    merged: Option<ListedFile>,
}

impl Worker {
    fn new(storage: CheckpointStorage, key_groups: Range<u16>) -> Self {
        let storage = Arc::new(storage);
        let shared = SharedFiles::new(&storage, &format!("w{}", key_groups.start));
        Self { storage, shared, key_groups, files: Vec::new(), merged: None }
    }

    fn restore(&mut self, checkpoint: CheckpointId) {
        let restored = self.storage.open_where(checkpoint, |_| true).unwrap();
        self.shared.register_restored(&self.storage, &restored);
        let state =
            RestoredState::share(restored.segments.iter(), 0, 1, |group| self.key_groups.contains(&group));
        self.files = state.unwrap().files("runs", FINGERPRINT).unwrap().to_vec();
        self.merged = None;
    }

    fn download(&self) {
        for ListedFile { file, .. } in self.files.iter().filter(|listed| !listed.file.is_local()) {
            let mut bytes = vec![0; file.size() as usize];
            file.read_at(0, &mut bytes).unwrap();
            file.set_local(Arc::new(Bytes::from(bytes)));
        }
    }

    fn snapshot(&self, checkpoint: CheckpointId, base: Option<CheckpointId>) -> ProcessSnapshot {
        let files = if base.is_some() { self.files.clone() } else { Vec::new() };
        let write: SnapshotFn = Box::new(move |writer| {
            writer.list("offsets", "f", vec![0; 100]);
            files.into_iter().for_each(|file| writer.file("runs", FINGERPRINT, file));
            Ok(())
        });
        ProcessSnapshot { checkpoint, base, operators: vec![("op".into(), write)] }
    }

    fn write(&self, checkpoint: CheckpointId, base: Option<CheckpointId>) -> Result<WrittenState, Error> {
        self.shared.write_checkpoint(&self.storage, self.snapshot(checkpoint, base), &|| ())
    }
}

pub(super) fn manifest_of(checkpoint: CheckpointId, state: WrittenState) -> Manifest {
    let mut manifest = Manifest { checkpoint, states: state.entries, ..manifest() };
    manifest.reserve(state.reserved_objects);
    manifest.v = manifest.min_format_version();
    manifest
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Completed,
    /// Completed with full snapshots, as with incremental checkpoints disabled.
    Full,
    Aborted,
    StoreDown,
    /// The master dies between the manifest and the pointer.
    MasterLost,
}

struct Simulation {
    random: Random,
    store: SimulatedObjectStore,
    master: Arc<CheckpointStorage>,
    workers: Vec<Worker>,
    /// Workers that were declared lost, but still upload.
    zombies: Vec<Worker>,
    retained: Vec<(Manifest, Model)>,
    max_retained: usize,
    /// The expired and the retained checkpoints of deletions that run late, or never.
    late_deletions: Vec<(Vec<CheckpointId>, Vec<CheckpointId>)>,
    last_checkpoint: CheckpointId,
    /// The path at which a checkpoint has first listed each file, by id.
    objects: BTreeMap<u64, String>,
}

impl Simulation {
    fn new(seed: u64) -> Self {
        let store = SimulatedObjectStore::default();
        let mut random = Random::for_stream(seed, 0);
        Self {
            max_retained: random.between(1, 3),
            random,
            master: Arc::new(CheckpointStorage::simulated(&store, "l").unwrap()),
            store,
            workers: Vec::new(),
            zombies: Vec::new(),
            retained: Vec::new(),
            late_deletions: Vec::new(),
            last_checkpoint: 0,
            objects: BTreeMap::new(),
        }
    }

    fn latest(&self) -> CheckpointId {
        self.retained.last().map_or(0, |(manifest, _)| manifest.checkpoint)
    }

    fn model(&self) -> Model {
        read_model(self.workers.iter().flat_map(|worker| &worker.files))
    }

    /// Restores at a random parallelism, in new processes or in surviving ones.
    fn restart(&mut self) {
        self.zombies = std::mem::take(&mut self.workers);
        let parallelism = self.random.between(1, 3);
        for subtask in 0..parallelism {
            let key_groups = range_of(subtask, parallelism, KEY_GROUPS);
            let mut worker = match self.zombies.pop_if(|_| self.random.chance(50)) {
                Some(survivor) => Worker { key_groups, files: Vec::new(), merged: None, ..survivor },
                None => Worker::new(CheckpointStorage::simulated(&self.store, "l").unwrap(), key_groups),
            };
            if self.latest() > 0 {
                worker.restore(self.latest());
            }
            self.objects.extend(worker.files.iter().map(|listed| (listed.file.id(), listed.file.name())));
            self.workers.push(worker);
        }
        assert_eq!(self.model(), self.retained.last().map(|(_, model)| model.clone()).unwrap_or_default());
    }

    fn checkpoint(&mut self, outcome: Outcome) {
        self.last_checkpoint += 1;
        let checkpoint = self.last_checkpoint;
        let mut base = Some(self.latest());
        if outcome == Outcome::Full {
            self.workers.iter().for_each(Worker::download);
            self.objects.clear();
            base = None;
        }

        let mut states = WrittenState::default();
        for worker in &self.workers {
            self.store.set_down(outcome == Outcome::StoreDown && self.random.chance(50));
            let written = worker.write(checkpoint, base);
            self.store.set_down(false);
            assert!(written.is_ok() || outcome == Outcome::StoreDown, "{written:?}");

            let written = written.unwrap_or_default();
            for (listed, entry) in
                worker.files.iter().zip(written.entries.iter().filter(|entry| entry.is_file()))
            {
                let path = self.master.full_path(&entry.object);
                let first_path = self.objects.entry(listed.file.id()).or_insert_with(|| path.clone());
                assert!(entry.length < LARGE || *first_path == path, "{first_path} is uploaded again");
            }
            states.merge(written);
        }

        if matches!(outcome, Outcome::Aborted | Outcome::StoreDown) {
            self.workers
                .iter()
                .for_each(|worker| worker.storage.delete_state(checkpoint, &worker.shared.writer));
            return;
        }
        let manifest = manifest_of(checkpoint, states);
        self.master.write_manifest(&manifest).unwrap();
        if outcome != Outcome::MasterLost {
            self.retained.push((manifest, if base.is_some() { self.model() } else { Model::new() }));
            let ids: Vec<_> = self.retained.iter().map(|(manifest, _)| manifest.checkpoint).collect();
            let (expired, retained) = ids.split_at(ids.len().saturating_sub(self.max_retained));
            self.retained.drain(..expired.len());
            self.late_deletions.push((expired.to_vec(), retained.to_vec()));
        }
    }

    fn delete(&mut self, index: usize) {
        let (expired, retained) = self.late_deletions.remove(index);
        CheckpointCleaner::new(self.master.clone(), false, 0).expire(expired, retained);
    }

    /// Writes a file, whose background upload may fail.
    fn new_file(&mut self, worker: usize) -> ListedFile {
        let size = self.random.pick(&[8, 4_000, LARGE - 8, LARGE, 2 * LARGE]);
        let listed = tagged_file(self.random.bits(), size, self.workers[worker].key_groups.clone());
        self.store.set_down(self.random.one_in(5));
        self.workers[worker].shared.uploader().upload(&listed.file);
        self.store.set_down(false);
        assert!(!listed.file.is_upload_pending());
        listed
    }

    fn step(&mut self) {
        let worker = self.random.below(self.workers.len());
        match self.random.below(25) {
            0..7 => {
                let file = self.new_file(worker);
                self.workers[worker].files.push(file);
            }
            7..10 => self.workers[worker].merged = Some(self.new_file(worker)),
            10..12 => {
                let Worker { files, merged, .. } = &mut self.workers[worker];
                files.splice(..self.random.below(files.len() + 1), merged.take());
            }
            12 => self.workers[worker].download(),
            13 => self.restart(),
            20 => {
                for listed in &self.workers[worker].files {
                    listed.file.release_local();
                }
            }
            14 => {
                let late = tagged_file(0, LARGE, 0..1);
                self.zombies.iter().for_each(|zombie| zombie.shared.uploader().upload(&late.file));
            }
            15..18 => {
                let outcomes = [Outcome::Aborted, Outcome::StoreDown, Outcome::MasterLost, Outcome::Full];
                let outcome = self.random.pick(&outcomes);
                self.checkpoint(outcome);
            }
            18..20 if !self.late_deletions.is_empty() => {
                let index = self.random.below(self.late_deletions.len());
                self.delete(index);
            }
            _ => {
                self.checkpoint(Outcome::Completed);
                if self.random.chance(70) {
                    self.delete(self.late_deletions.len() - 1);
                }
            }
        }

        for (manifest, _) in &self.retained {
            self.master.check_references(&manifest.states).and_then(ReferenceCheck::into_result).unwrap();
        }
    }

    fn assert_nothing_leaks(&mut self) {
        self.workers.iter_mut().for_each(|worker| worker.merged = None);
        self.max_retained = 1;
        self.checkpoint(Outcome::Completed);
        self.checkpoint(Outcome::Completed);
        self.delete(self.late_deletions.len() - 1);

        let manifest = self.master.manifest(self.latest()).unwrap();
        let mut needed: BTreeSet<_> =
            manifest.states.iter().map(|entry| self.master.path(&entry.object)).collect();
        needed.insert(self.master.path(&format!("chk-{}/_metadata", self.latest())));
        assert_eq!(BTreeSet::from_iter(self.master.list().unwrap().files.into_keys()), needed);
        self.restart();

        self.new_file(0);
        self.master.delete_after_end(&[self.latest()], &[], true);
        assert!(self.master.list().unwrap().files.is_empty());
    }
}

#[test]
fn no_retained_checkpoint_lacks_a_file_and_no_file_leaks() {
    for seed in seeds(8, 2_000) {
        println!("seed {seed}");
        let mut simulation = Simulation::new(seed);
        simulation.restart();
        (0..120).for_each(|_| simulation.step());
        simulation.assert_nothing_leaks();
    }
}

fn worker_with_files(storage: CheckpointStorage, sizes: &[u64]) -> Worker {
    let mut worker = Worker::new(storage, 0..KEY_GROUPS);
    worker.files = (1..).zip(sizes).map(|(tag, size)| tagged_file(tag, *size, 0..KEY_GROUPS)).collect();
    worker
}

fn complete(worker: &Worker, checkpoint: CheckpointId, base: CheckpointId) -> Manifest {
    let manifest = manifest_of(checkpoint, worker.write(checkpoint, Some(base)).unwrap());
    worker.storage.write_manifest(&manifest).unwrap();
    manifest
}

#[test]
fn small_state_is_one_object_and_its_fingerprint_is_stored_once() {
    let directory = tempfile::tempdir().unwrap();
    let worker =
        worker_with_files(CheckpointStorage::directory(directory.path(), "l").unwrap(), &[4_000; 20]);
    complete(&worker, 1, 0);
    let manifest = complete(&worker, 2, 1);

    assert_eq!(manifest.protected_objects(), ["chk-2/state-w0"].into());
    assert_eq!(manifest.encode().unwrap().matches(FINGERPRINT).count(), 1);
    assert_eq!(worker.storage.manifest(2).unwrap(), manifest);
}

#[test]
fn only_lost_files_are_uploaded_again() {
    let directory = tempfile::tempdir().unwrap();
    let worker = worker_with_files(CheckpointStorage::directory(directory.path(), "l").unwrap(), &[LARGE; 3]);
    let first = complete(&worker, 1, 0);
    std::fs::remove_file(worker.storage.full_path(&first.states[1].object)).unwrap();
    std::fs::write(worker.storage.full_path(&first.states[2].object), "truncated").unwrap();

    let second = complete(&worker, 2, 0);
    assert_eq!(second.states[3], first.states[3]);
    worker.storage.read(2).unwrap();
}

#[test]
fn savepoint_outlives_its_job_and_the_restored_job_outlives_the_savepoint() {
    for is_durable in [true, false] {
        let directory = tempfile::tempdir().unwrap();
        let storage = |chain_id| match is_durable {
            true => CheckpointStorage::directory(&directory.path().join("checkpoints"), chain_id).unwrap(),
            false => CheckpointStorage::in_memory(chain_id).unwrap(),
        };
        let mut old = worker_with_files(storage("old"), &[LARGE, 8]);
        complete(&old, 1, 0);
        old.files.push(tagged_file(3, LARGE, 0..2));

        let path = directory.path().join("savepoint");
        let target = CheckpointStorage::savepoint(&path).unwrap();
        let states = old.shared.write_savepoint(&old.storage, &target, old.snapshot(2, Some(0))).unwrap();
        target.write_manifest(&manifest_of(2, states.into())).unwrap();
        old.storage.delete_after_end(&[1], &[], true);

        let mut new = Worker::new(storage("new"), 0..KEY_GROUPS);
        new.restore(import::import(&new.storage, "new", &path, false).unwrap());
        assert!(!new.files[0].file.is_local());
        complete(&new, 3, 2);
        disposal::dispose(&path).unwrap();
        assert!(!path.exists());

        assert_eq!(read_model(&new.files), read_model(&old.files));
        new.restore(3);
        assert_eq!(read_model(&new.files), read_model(&old.files));
    }
}

#[test]
fn local_copy_serves_range_reads_unless_it_is_corrupt() {
    let directory = tempfile::tempdir().unwrap();
    let store = SimulatedObjectStore::default();
    let storage = CheckpointStorage::simulated(&store, "l").unwrap();
    let mut worker = worker_with_files(storage.with_local_copies(directory.path().into()), &[LARGE + 8]);
    let model = read_model(&worker.files);
    let manifest = complete(&worker, 1, 0);

    worker.restore(1);
    store.set_down(true);
    assert_eq!(read_model(&worker.files), model);
    store.set_down(false);

    let copy = directory.path().join(manifest.states[1].object.replace('/', "_"));
    let mut bytes = std::fs::read(&copy).unwrap();
    bytes[LARGE as usize] ^= 1;
    std::fs::write(&copy, bytes).unwrap();
    assert_eq!(read_model(&worker.files), model);
    assert!(!copy.exists());
}

#[test]
fn ended_job_deletes_the_uploads_that_no_checkpoint_has_listed() {
    let directory = tempfile::tempdir().unwrap();
    let worker = worker_with_files(CheckpointStorage::directory(directory.path(), "l").unwrap(), &[LARGE]);
    complete(&worker, 1, 0);
    let merged = tagged_file(2, LARGE, 0..1).file;
    worker.shared.uploader().upload(&merged);
    while merged.is_upload_pending() {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(worker.storage.checkpoint_ids().unwrap(), [1, 2].into());

    worker.shared.close(&worker.storage);
    assert_eq!(worker.storage.checkpoint_ids().unwrap(), [1].into());
    worker.storage.read(1).unwrap();
}

#[test]
fn unfinished_upload_survives_a_sweep_only_while_it_is_reserved() {
    let directory = tempfile::tempdir().unwrap();
    let worker = worker_with_files(CheckpointStorage::directory(directory.path(), "l").unwrap(), &[]);
    complete(&worker, 1, 0);
    let staged = directory.path().join("l/chk-1/.state-w0.1.run.2.staged");
    std::fs::write(&staged, "").unwrap();

    let reserving =
        WrittenState { entries: Vec::new(), reserved_objects: ["chk-1/state-w0.1.run".into()].into() };
    for (checkpoint, states) in [(2, reserving), (3, WrittenState::default())] {
        worker.storage.write_manifest(&manifest_of(checkpoint, states)).unwrap();
        worker.storage.sweep(&[checkpoint - 1], &[checkpoint], 0..checkpoint, true);
        assert_eq!(staged.exists(), checkpoint == 2);
    }
}
