//! Runs a job with a model table through crashes, savepoints, changed queries, restores and lost files.
//!
//! A restore either reports the sink, or returns the table to its rows in the restored state. It reports the sink
//! exactly if the model has a reason.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use arrow::array::{AsArray, Int64Array, RecordBatch};
use arrow::datatypes::Int64Type;
use streamkeeper_test_rounds::{Random, seeds};

use super::recorder::MAX_UPGRADE_SAVEPOINT_AGE;
use super::store::ARCHIVE_DIRECTORY;
use super::{ArchiveRecorder, StaleCause, find_garbage, find_stale_sinks, prune_archive};
use crate::base::ids::CheckpointId;
use crate::base::time::{ManualClock, Timestamp};
use crate::checkpoint::import::import;
use crate::checkpoint::savepoint;
use crate::checkpoint::storage::CheckpointStorage;
use crate::checkpoint::undo_log::{StoredUndoLogs, discard};
use crate::data::batch::Batch;
use crate::data::element::BarrierKind;
use crate::snapshot::manifest::tests::manifest;
use crate::snapshot::manifest::{Manifest, PLAN_KEY};
use crate::snapshot::plan::PlanInfo;
use crate::snapshot::sink_results::SinkResult;
use crate::snapshot::undo_log::{UndoLog, UndoLogScope, UndoLogStore};

const KEY_COUNT: usize = 4;
const SUBTASK_COUNT: usize = 2;
const STOP: BarrierKind = BarrierKind::Stop { drain: false };

/// The value of each key.
type Table = [i64; KEY_COUNT];

fn plan(query: usize, is_logged: bool) -> PlanInfo {
    let sink = SinkResult {
        fingerprints: [query.to_string()].into(),
        is_upserted: true,
        has_complete_undo_log: is_logged,
        undo_targets: vec![format!("query {query}")],
        ..SinkResult::default()
    };
    PlanInfo { results: vec![sink], ..PlanInfo::default() }
}

/// A savepoint or checkpoint.
#[derive(Clone)]
struct State {
    path: PathBuf,
    manifest: Manifest,
    query: usize,
    table: Table,
}

/// A cluster's job.
struct Run {
    storage: Arc<CheckpointStorage>,
    recorder: ArchiveRecorder,
    logs: Vec<Box<dyn UndoLog>>,
    query: usize,
    barrier: CheckpointId,
    latest: Option<State>,
}

struct World {
    root: tempfile::TempDir,
    is_logged: bool,
    now_ms: Timestamp,
    table: Table,
    run: Run,
}

impl World {
    fn new(is_logged: bool) -> Self {
        let root = tempfile::tempdir().unwrap();
        let run = Self::new_run(&root.path().join("checkpoints"), "first", 0);
        let mut world = Self { root, is_logged, now_ms: 0, table: Table::default(), run };
        world.deploy();
        world.take(BarrierKind::Checkpoint, "");
        world
    }

    fn new_run(directory: &Path, chain_id: &str, query: usize) -> Run {
        let storage = Arc::new(CheckpointStorage::directory(directory, chain_id).unwrap());
        let recorder = ArchiveRecorder::new(&plan(query, true), &storage, true).unwrap();
        Run { storage, recorder, logs: Vec::new(), query, barrier: 0, latest: None }
    }

    fn directory(&self) -> PathBuf {
        self.root.path().join("checkpoints")
    }

    /// Starts a new master from the latest checkpoint, and applies the undo log to the table.
    fn deploy(&mut self) {
        let run = &mut self.run;
        run.recorder = ArchiveRecorder::new(&plan(run.query, self.is_logged), &run.storage, true).unwrap();
        let restored = run.latest.as_ref().map(|latest| &latest.manifest);
        run.recorder.on_restore(restored).unwrap();

        let logs = StoredUndoLogs::new(Arc::clone(&run.storage), restored.map(|it| it.checkpoint), None);
        let open = |subtask: u16| {
            let scope = UndoLogScope {
                uid: "sink".into(),
                target: format!("query {}", run.query),
                key_groups: subtask..subtask + 1,
                max_parallelism: SUBTASK_COUNT as u16,
                clock: Arc::new(ManualClock::new(0)),
            };
            logs.open(scope).unwrap()
        };
        run.logs = (0..SUBTASK_COUNT as u16).map(open).collect();

        for (subtask, log) in run.logs.iter().enumerate() {
            let mut undo = |record: &[u8]| {
                let batch = RecordBatch::decode(record)?;
                let [keys, values] = [0, 1].map(|at| batch.column(at).as_primitive::<Int64Type>().values());
                for (key, value) in keys.iter().zip(values) {
                    if *key as usize % SUBTASK_COUNT == subtask {
                        self.table[*key as usize] = *value;
                    }
                }
                Ok(())
            };
            log.read_backwards(&mut undo).unwrap();
        }
    }

    /// Changes some keys. The first subtask to sync writes the records of all.
    fn write(&mut self, keys: &[usize]) {
        let mut positions = BTreeMap::new();
        for &key in keys {
            self.now_ms += 1;
            let old = std::mem::replace(&mut self.table[key], self.now_ms);
            let column = |value| Arc::new(Int64Array::from(vec![value])) as _;
            let inverse =
                RecordBatch::try_from_iter([("k", column(key as i64)), ("v", column(old))]).unwrap();
            positions.insert(key % SUBTASK_COUNT, self.run.logs[key % SUBTASK_COUNT].stage(inverse, 1));
        }
        for (subtask, position) in positions {
            self.run.logs[subtask].sync(position).unwrap();
        }
    }

    /// Takes a checkpoint, or a savepoint whose name ends with `suffix`. A key changes while the barrier is between
    /// the subtasks, unless the job stops.
    fn take(&mut self, kind: BarrierKind, suffix: &str) -> State {
        self.run.barrier += 1;
        let checkpoint = self.run.barrier;
        let mut table = self.table;
        self.run.logs[0].on_barrier(checkpoint);
        if kind != STOP {
            self.write(&[0, 1]);
            table[1] = self.table[1];
        }
        self.run.logs[1].on_barrier(checkpoint);

        self.now_ms += 1;
        let run = &mut self.run;
        let chain_id = run.storage.chain_id.clone();
        let timestamp_ms = self.now_ms;
        let mut taken =
            Manifest { chain_id, checkpoint, kind, timestamp_ms, states: Vec::new(), ..manifest() };
        let PlanInfo { record, results, .. } = plan(run.query, self.is_logged);
        taken
            .names
            .insert(PLAN_KEY.into(), serde_json::json!({ "record": record, "results": results }).to_string());

        let is_savepoint = kind != BarrierKind::Checkpoint;
        let path = match is_savepoint {
            true => self.root.path().join(format!("savepoint-{timestamp_ms}{suffix}")),
            false => run.storage.path_of(checkpoint).into(),
        };
        let latest = run.latest.as_ref().map(|latest| latest.manifest.checkpoint);
        run.recorder.on_checkpoint(&mut taken, latest, is_savepoint.then_some(&path)).unwrap();
        if is_savepoint {
            savepoint::write_manifest(path.to_str().unwrap(), &taken).unwrap();
        }

        let state = State { path, manifest: taken, query: run.query, table };
        if kind != BarrierKind::Savepoint {
            run.storage.write_manifest(&state.manifest).unwrap();
            run.storage.delete_but_for(&Vec::from_iter(latest), [checkpoint].into_iter(), false);
            run.logs.iter_mut().for_each(|log| log.on_checkpoint_complete());
            run.latest = Some(state.clone());
        }
        state
    }

    /// Ends the job as a cluster does.
    fn end(&mut self, retains_checkpoint: bool) {
        let storage = &self.run.storage;
        let latest = self.run.latest.as_ref().unwrap().manifest.checkpoint;
        storage.complete_archive(Some(latest)).unwrap();
        if !retains_checkpoint {
            storage.delete_after_end(&[latest], &[], false);
            discard(Path::new(storage.location())).unwrap();
        }
        prune_archive(&self.directory(), &storage.chain_id);
    }

    fn stale_cause(&self, state: &State) -> Option<StaleCause> {
        let plan = plan(state.query, self.is_logged);
        let stale = find_stale_sinks(&plan, &state.path, &state.manifest, Some(&self.directory())).unwrap();
        stale.first().map(|sink| sink.cause)
    }

    /// Starts a new job from `state`.
    fn restore(&mut self, state: &State) {
        self.now_ms += 1;
        self.run = Self::new_run(&self.directory(), &format!("run-{}", self.now_ms), state.query);
        let storage = &self.run.storage;
        let checkpoint = import(storage, &storage.chain_id, &state.path, false).unwrap();
        let manifest = storage.manifest(checkpoint).unwrap();
        self.run.latest = Some(State { path: storage.path_of(checkpoint).into(), manifest, ..state.clone() });
        self.run.barrier = checkpoint;
        self.deploy();
    }

    fn archived_files(&self) -> usize {
        self.run.storage.archived_segments().unwrap().len()
    }

    /// Runs the job for a while. Returns its savepoints, and whether the log leads back to each.
    fn run_randomly(&mut self, random: &mut Random) -> Vec<(State, bool)> {
        let mut savepoints: Vec<(State, bool)> = Vec::new();
        for _ in 0..random.below(12usize) {
            match random.below(12usize) {
                0..=2 => self.write(&[random.below(KEY_COUNT), random.below(KEY_COUNT)]),
                3..=5 => drop(self.take(BarrierKind::Checkpoint, "")),
                6..=8 => savepoints.push((self.take(BarrierKind::Savepoint, ""), self.is_logged)),
                9 => {
                    self.deploy();
                    let latest = self.run.latest.as_ref().unwrap();
                    assert_eq!(self.table, latest.table);
                    for (savepoint, has_log) in &mut savepoints {
                        *has_log &= savepoint.manifest.checkpoint < latest.manifest.checkpoint;
                    }
                }
                10 if !savepoints.is_empty() => {
                    let (deleted, _) = savepoints.remove(random.below(savepoints.len()));
                    crate::checkpoint::disposal::dispose(&deleted.path).unwrap();
                }
                11 if random.one_in(2) => {
                    self.run.query += 1;
                    self.deploy();
                    self.take(BarrierKind::Checkpoint, "");
                    savepoints.iter_mut().for_each(|(_, has_log)| *has_log = false);
                }
                _ => {}
            }
        }
        savepoints
    }
}

#[test]
fn restore_reverts_the_table_or_reports_it_and_leaves_no_log_behind() {
    for seed in seeds(8, 400) {
        let mut random = Random::for_stream(seed, 0);
        let mut world = World::new(seed % 4 > 0);
        let mut earlier_states: Vec<State> = Vec::new();
        for _ in 0..3 {
            let mut states = world.run_randomly(&mut random);
            match random.below(3usize) {
                0 => {
                    states.push((world.take(STOP, ""), true));
                    world.end(false);
                }
                ending => {
                    states.push((world.run.latest.clone().unwrap(), true));
                    // The last ending is a crash of the cluster.
                    if ending == 1 {
                        world.end(true);
                    }
                }
            }
            if random.one_in(6) {
                let archives = world.directory().join(ARCHIVE_DIRECTORY);
                drop(std::fs::remove_dir_all(archives.join(&world.run.storage.chain_id)));
                states.iter_mut().rev().skip(1).for_each(|(_, has_log)| *has_log = false);
            }

            for (state, is_known) in &states {
                let cause = world.stale_cause(state);
                assert_eq!(cause.is_none(), *is_known, "seed {seed}: {} has {cause:?}", state.path.display());
            }
            let (state, is_known) = &states[random.below(states.len())];
            world.restore(state);
            assert!(!is_known || world.table == state.table, "seed {seed}: {}", state.path.display());

            // A backfill corrects the table, and a checkpoint follows it.
            world.table = state.table;
            world.take(BarrierKind::Checkpoint, "");
            earlier_states.extend(states.into_iter().map(|(state, _)| state));
            for state in &earlier_states {
                assert!(world.stale_cause(state).is_some(), "seed {seed}: {}", state.path.display());
            }
        }

        world.end(false);
        for state in earlier_states {
            match savepoint::is_savepoint(&state.path) {
                true => std::fs::remove_dir_all(state.path).unwrap(),
                false => std::fs::remove_dir_all(state.path.parent().unwrap()).unwrap(),
            }
        }
        for file in find_garbage(&world.directory()).unwrap().iter().flat_map(|garbage| &garbage.files) {
            std::fs::remove_file(file).unwrap();
        }
        assert_eq!(files_below(&world.directory()), Vec::<PathBuf>::new(), "seed {seed}");
    }
}

fn files_below(path: &Path) -> Vec<PathBuf> {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flat_map(|entry| files_below(&entry.unwrap().path())).collect(),
        Err(_) => Vec::from_iter(path.exists().then(|| path.to_owned())),
    }
}

#[test]
fn subtasks_share_one_segment_per_barrier() {
    let mut world = World::new(true);
    let count = |world: &World| world.run.storage.logged_segments(0..CheckpointId::MAX).unwrap().len();
    let before = count(&world);
    world.write(&[0, 1, 2, 3]);
    assert_eq!(count(&world), before + 1);
}

#[test]
fn full_archive_drops_only_the_oldest_savepoint() {
    let mut world = World::new(true);
    world.run.recorder.max_size.files = 2;
    let first = world.take(BarrierKind::Savepoint, "");
    let second = world.take(BarrierKind::Savepoint, "");
    world.take(BarrierKind::Checkpoint, "");
    world.take(BarrierKind::Checkpoint, "");

    assert_eq!(world.archived_files(), 2);
    assert_eq!(world.stale_cause(&first), Some(StaleCause::LostLog));
    world.restore(&second);
    assert_eq!(world.table, second.table);
}

#[test]
fn log_is_dropped_once_it_can_revert_nothing() {
    let events: [fn(&mut World, &State); 4] = [
        |_, savepoint| std::fs::remove_dir_all(&savepoint.path).unwrap(),
        |world, _| world.run.barrier += MAX_UPGRADE_SAVEPOINT_AGE,
        |world, _| {
            world.run.query += 1;
            world.deploy();
        },
        |world, savepoint| {
            let other_run = World::new_run(&world.directory(), "other", 0);
            let run = std::mem::replace(&mut world.run, other_run);
            world.restore(savepoint);
            world.run = run;
        },
    ];
    for event in events {
        let mut world = World::new(true);
        let savepoint = world.take(BarrierKind::Savepoint, savepoint::UPGRADE_SUFFIX);
        world.take(BarrierKind::Checkpoint, "");
        assert_eq!(world.archived_files(), 1);

        event(&mut world, &savepoint);
        world.take(BarrierKind::Checkpoint, "");
        assert_eq!(world.archived_files(), 0);
    }
}

#[test]
fn savepoint_is_reported_if_a_part_of_its_log_is_lost() {
    let losses: [fn(&mut World); 3] = [
        |world| std::fs::remove_dir_all(world.run.storage.location()).unwrap(),
        |world| {
            let unconfirmed = Manifest { chain_id: "first".into(), checkpoint: 9, ..manifest() };
            world.run.storage.write_manifest(&unconfirmed).unwrap();
        },
        |world| {
            world.end(false);
            let log = world.directory().join(ARCHIVE_DIRECTORY).join("first/log");
            std::fs::remove_file(&files_below(&log)[0]).unwrap();
        },
    ];
    for lose in losses {
        let mut world = World::new(true);
        let savepoint = world.take(BarrierKind::Savepoint, "");
        world.take(BarrierKind::Checkpoint, "");
        lose(&mut world);
        assert!(world.stale_cause(&savepoint).is_some());
    }
}

#[test]
fn stop_savepoint_is_reported_after_a_run_if_either_mark_remains() {
    let losses: [fn(&World, &State); 2] = [
        |world, _| std::fs::remove_dir_all(world.directory()).unwrap(),
        // A read-only savepoint has no mark either.
        |_, stop| std::fs::remove_file(stop.path.join(savepoint::START_MARK_FILE)).unwrap(),
    ];
    for lose in losses {
        for restores_older in [false, true] {
            let mut world = World::new(true);
            let older = world.take(BarrierKind::Savepoint, "");
            let stop = world.take(STOP, "");
            world.end(false);
            world.restore(if restores_older { &older } else { &stop });

            lose(&world, &stop);
            assert_eq!(world.stale_cause(&stop), Some(StaleCause::AnotherRun));
        }
    }
}
