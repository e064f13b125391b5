//! Moves a job between checkpoint directories for months, and checks that no restore overlooks a run.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use streamkeeper_test_rounds::{Random, seeds};

use super::record::DAY_MS;
use super::tests::recorder;
use super::{RestorePoint, StaleCause};
use crate::base::time::Timestamp;
use crate::checkpoint::storage::CheckpointStorage;
use crate::data::element::BarrierKind;
use crate::snapshot::manifest::tests::manifest;
use crate::snapshot::manifest::{Manifest, PLAN_KEY};

const DIRECTORIES: usize = 3;
const CHECKPOINT_INTERVAL_MS: i64 = 12 * DAY_MS;
/// Any file that is newer has just been written, and does not have its simulated time yet.
const END_OF_SIMULATION: Duration = Duration::from_secs(10_000 * 86_400);

/// A time for which one master has run. It ends with a checkpoint and a savepoint.
struct Run {
    directory: usize,
    checkpoint: Manifest,
    savepoint: Manifest,
    /// The runs whose writes its state contains, ending with itself.
    ancestors: Vec<usize>,
}

/// How a run starts.
#[derive(Debug, Clone, Copy)]
enum Start {
    Empty,
    Resume { run: usize },
    Savepoint { run: usize, directory: usize },
}

struct World {
    root: tempfile::TempDir,
    now_ms: Timestamp,
    runs: Vec<Run>,
}

impl World {
    fn new() -> Self {
        Self { root: tempfile::tempdir().unwrap(), now_ms: DAY_MS, runs: Vec::new() }
    }

    fn directory(&self, index: usize) -> PathBuf {
        self.root.path().join(index.to_string())
    }

    fn storage(&self, directory: usize, lineage: &str) -> Arc<CheckpointStorage> {
        Arc::new(CheckpointStorage::directory(&self.directory(directory), lineage).unwrap())
    }

    /// Lets time pass, during which other jobs delete the expired files of each directory.
    fn advance(&mut self, duration_ms: i64) {
        date_new_files(self.root.path(), self.now_ms);
        self.now_ms += duration_ms;
        for directory in 0..DIRECTORIES {
            self.storage(directory, "neighbour").delete_expired_histories(self.now_ms).unwrap();
        }
    }

    /// Runs the job for some checkpoint intervals. Returns what its restore has reported.
    fn run(&mut self, start: Start, intervals: usize) -> Option<StaleCause> {
        let new_lineage = format!("run-{}", self.runs.len());
        let (directory, restored, mut ancestors) = match start {
            Start::Empty => (0, None, Vec::new()),
            Start::Resume { run } => {
                let run = &self.runs[run];
                (run.directory, Some(run.checkpoint.clone()), run.ancestors.clone())
            }
            Start::Savepoint { run, directory } => {
                let mut imported = self.runs[run].savepoint.clone();
                RestorePoint::preserve(&mut imported);
                imported.lineage.clone_from(&new_lineage);
                (directory, Some(imported), self.runs[run].ancestors.clone())
            }
        };
        ancestors.push(self.runs.len());

        let lineage = restored.as_ref().map_or(new_lineage, |manifest| manifest.lineage.clone());
        let storage = self.storage(directory, &lineage);
        if let Some(manifest) = &restored {
            storage.write_manifest(manifest).unwrap();
        }
        let mut recorder = recorder(&storage, &lineage);
        let mut cause = None;
        recorder.on_restore(restored.as_ref(), self.now_ms, |sink| cause = Some(sink.cause)).unwrap();

        let mut latest = restored.map(|manifest| manifest.checkpoint);
        let mut barrier = latest.unwrap_or(0);
        let mut take = |kind, timestamp_ms| {
            barrier += 1;
            let mut taken =
                Manifest { lineage: lineage.clone(), checkpoint: barrier, kind, timestamp_ms, ..manifest() };
            taken.names.insert(PLAN_KEY.into(), String::new());
            recorder.on_checkpoint(&mut taken, latest).unwrap();
            if kind == BarrierKind::Checkpoint {
                storage.write_manifest(&taken).unwrap();
                latest = Some(barrier);
            }
            taken
        };
        for _ in 0..intervals {
            self.advance(CHECKPOINT_INTERVAL_MS);
            take(BarrierKind::Checkpoint, self.now_ms);
        }

        self.advance(1000);
        let savepoint = take(BarrierKind::Savepoint, self.now_ms);
        let checkpoint = take(BarrierKind::Checkpoint, self.now_ms);
        self.runs.push(Run { directory, checkpoint, savepoint, ancestors });
        self.advance(1000);
        cause
    }

    /// Only the last run of a lineage can be resumed.
    fn draw_start(&self, random: &mut Random) -> Start {
        let run = random.below(self.runs.len());
        let lineage = &self.runs[run].checkpoint.lineage;
        let is_resumable = self.runs[run + 1..].iter().all(|later| later.checkpoint.lineage != *lineage);
        if is_resumable && random.one_in(2) {
            return Start::Resume { run };
        }
        Start::Savepoint { run, directory: random.below(DIRECTORIES) }
    }

    fn count_start_markers(&self, directory: usize) -> usize {
        self.storage(directory, "neighbour").read_start_markers(|_| true).unwrap().0.len()
    }
}

fn date_new_files(directory: &Path, now_ms: Timestamp) {
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            date_new_files(&path, now_ms);
        } else if path.metadata().unwrap().modified().unwrap() > SystemTime::UNIX_EPOCH + END_OF_SIMULATION {
            let now = SystemTime::UNIX_EPOCH + Duration::from_millis(now_ms.try_into().unwrap());
            File::open(&path).unwrap().set_modified(now).unwrap();
        }
    }
}

#[test]
fn restore_reports_each_later_run_from_another_state() {
    for seed in seeds(6, 300) {
        let mut random = Random::for_stream(seed, 0);
        let mut world = World::new();
        world.run(Start::Empty, 0);

        let mut starts = Vec::new();
        for _ in 0..6 {
            let start = world.draw_start(&mut random);
            let (Start::Resume { run } | Start::Savepoint { run, .. }) = start else { unreachable!() };
            let has_diverged = world.runs[run + 1..].iter().any(|later| !later.ancestors.contains(&run));
            let is_latest = run + 1 == world.runs.len();

            let intervals = random.pick(&[0, 0, 1, 3]);
            starts.push((start, intervals));
            let cause = world.run(start, intervals);
            assert!(cause.is_some() || !has_diverged, "seed {seed}: no report after {starts:?}");
            assert!(cause.is_none() || !is_latest, "seed {seed}: {cause:?} after {starts:?}");
        }
    }
}

#[test]
fn old_fork_in_another_directory_notices_the_restore_of_its_origin() {
    for moves in 1..DIRECTORIES {
        let mut world = World::new();
        world.run(Start::Empty, 0);
        for run in 0..moves {
            assert_eq!(world.run(Start::Savepoint { run, directory: run + 1 }, 3), None);
        }

        let origin = world.run(Start::Savepoint { run: 0, directory: 0 }, 0);
        assert!(origin.is_some_and(StaleCause::has_known_writes), "{origin:?}");
        assert_eq!(world.run(Start::Resume { run: moves }, 0), Some(StaleCause::Diverged));
    }
}

#[test]
fn old_savepoint_reports_a_divergent_run_whose_record_has_expired() {
    for (restored, expected) in [(1, Some(StaleCause::LostHistory)), (3, None)] {
        let mut world = World::new();
        world.run(Start::Empty, 0);
        world.run(Start::Savepoint { run: 0, directory: 0 }, 0);
        world.run(Start::Resume { run: 0 }, 0);
        assert_eq!(world.run(Start::Resume { run: 1 }, 3), Some(StaleCause::Diverged));

        assert_eq!(world.run(Start::Savepoint { run: restored, directory: 0 }, 0), expected);
    }
}

#[test]
fn one_expired_marker_remains_for_each_other_directory() {
    let mut world = World::new();
    world.run(Start::Empty, 0);
    for directory in [0, 1, 1, 2, 0, 2] {
        world.run(Start::Savepoint { run: 0, directory }, 0);
    }
    assert_eq!(world.count_start_markers(0), 6);

    world.advance(32 * DAY_MS);
    assert_eq!(world.count_start_markers(0), 2);
}
