//! Tests the limits of a history, which take too long to reach in a real job.

use std::sync::Arc;

use super::record::DAY_MS;
use super::{HistoryRecorder, RestorePoint, StaleCause};
use crate::base::ids::CheckpointId;
use crate::base::time::{Clock, SystemClock, Timestamp};
use crate::checkpoint::storage::CheckpointStorage;
use crate::checkpoint::undo_log::{StoredUndoLogs, discard};
use crate::data::element::BarrierKind;
use crate::snapshot::manifest::tests::manifest;
use crate::snapshot::manifest::{Manifest, PLAN_KEY};
use crate::snapshot::plan::PlanInfo;
use crate::snapshot::sink_results::SinkResult;
use crate::snapshot::undo_log::{UndoLog, UndoLogScope, UndoLogStore};

pub(super) fn recorder(storage: &Arc<CheckpointStorage>, lineage: &str) -> HistoryRecorder {
    let sink = SinkResult {
        is_upserted: true,
        replay_can_skip_keys: true,
        undo_targets: vec!["t".into()],
        ..SinkResult::default()
    };
    let plan = PlanInfo { results: vec![sink], ..PlanInfo::default() };
    HistoryRecorder::new(&plan, storage, lineage, true).unwrap()
}

fn open_log(storage: &Arc<CheckpointStorage>, restored: CheckpointId) -> Box<dyn UndoLog> {
    let scope = UndoLogScope { uid: "u".into(), target: "t".into(), key_groups: 0..1, max_parallelism: 1 };
    StoredUndoLogs::new(Arc::clone(storage), Some(restored), None).open(scope).unwrap()
}

/// A job that has one barrier a day, and then logs the barrier's id.
struct Job {
    directory: tempfile::TempDir,
    storage: Arc<CheckpointStorage>,
    recorder: HistoryRecorder,
    log: Box<dyn UndoLog>,
    barrier: u8,
    latest: Option<CheckpointId>,
    now_ms: Timestamp,
}

impl Job {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let storage = Arc::new(CheckpointStorage::directory(directory.path(), "a").unwrap());
        Self {
            recorder: recorder(&storage, "a"),
            log: open_log(&storage, 0),
            directory,
            storage,
            barrier: 0,
            latest: None,
            now_ms: 0,
        }
    }

    fn take(&mut self, kind: BarrierKind) -> Manifest {
        self.barrier += 1;
        self.now_ms += DAY_MS;
        let checkpoint = self.barrier.into();
        let mut taken =
            Manifest { lineage: "a".into(), checkpoint, kind, timestamp_ms: self.now_ms, ..manifest() };
        self.recorder.on_checkpoint(&mut taken, self.latest).unwrap();
        if kind == BarrierKind::Checkpoint {
            self.storage.write_manifest(&taken).unwrap();
            self.latest = Some(checkpoint);
            discard(&self.directory.path().join("a")).unwrap();
        }

        self.log.on_barrier(checkpoint);
        self.log.append(&[self.barrier]).unwrap();
        taken
    }

    /// The records that a new job undoes, oldest first.
    fn restore(&self, mut savepoint: Manifest) -> Result<Vec<u8>, StaleCause> {
        let lineage = format!("from-{}", savepoint.checkpoint);
        let storage = Arc::new(CheckpointStorage::directory(self.directory.path(), &lineage).unwrap());
        savepoint.names.insert(PLAN_KEY.into(), String::new());
        RestorePoint::preserve(&mut savepoint);

        let mut cause = None;
        recorder(&storage, &lineage)
            .on_restore(Some(&savepoint), self.now_ms + 1, |sink| cause = Some(sink.cause))
            .unwrap();
        let mut records = Vec::new();
        let mut visit = |record: &[u8]| {
            records.insert(0, record[0]);
            Ok(())
        };
        open_log(&storage, savepoint.checkpoint).read_backwards(&mut visit).unwrap();
        storage.complete_history(&lineage, None).unwrap();
        cause.map_or(Ok(records), Err)
    }
}

#[test]
fn history_spans_many_days_savepoints_and_masters() {
    let mut job = Job::new();
    let first = job.take(BarrierKind::Savepoint);
    for _ in 0..20 {
        job.take(BarrierKind::Savepoint);
        job.recorder = recorder(&job.storage, "a");
        job.take(BarrierKind::Checkpoint);
    }
    assert_eq!(job.restore(first), Ok((1..=41).collect()));
}

#[test]
fn full_archive_drops_only_the_oldest_savepoint() {
    let mut job = Job::new();
    job.recorder.max_size.files = 2;
    let first = job.take(BarrierKind::Savepoint);
    let second = job.take(BarrierKind::Savepoint);
    job.take(BarrierKind::Checkpoint);
    job.take(BarrierKind::Checkpoint);

    assert_eq!(job.storage.list_segments(&job.storage.archive_directory("a")).unwrap().len(), 2);
    assert_eq!(job.restore(second), Ok(vec![2, 3, 4]));
    assert_eq!(job.restore(first), Err(StaleCause::IncompleteLog));
}

#[test]
fn each_gap_in_a_history_is_reported() {
    let restore_after = |event: fn(&mut Job)| {
        let mut job = Job::new();
        let savepoint = job.take(BarrierKind::Savepoint);
        event(&mut job);
        job.restore(savepoint)
    };
    assert_eq!(restore_after(|_| ()), Ok(vec![1]));

    let expiry = restore_after(|job| job.now_ms += 31 * DAY_MS);
    assert_eq!(expiry, Err(StaleCause::LostHistory));

    let restart = restore_after(|job| job.recorder.on_restore(None, job.now_ms, drop).unwrap());
    assert_eq!(restart, Err(StaleCause::Diverged));

    let deletion = restore_after(|job| std::fs::remove_dir_all(job.directory.path().join("a")).unwrap());
    assert_eq!(deletion, Err(StaleCause::IncompleteLog));

    let unconfirmed_checkpoint = restore_after(|job| {
        job.storage.write_manifest(&Manifest { lineage: "a".into(), checkpoint: 2, ..manifest() }).unwrap();
    });
    assert_eq!(unconfirmed_checkpoint, Err(StaleCause::IncompleteLog));
}

#[test]
fn stop_savepoint_warns_once_the_records_of_later_runs_can_have_expired() {
    let mut job = Job::new();
    let savepoint = job.take(BarrierKind::Stop { drain: false });
    job.now_ms += 31 * DAY_MS;
    assert_eq!(job.restore(savepoint), Err(StaleCause::UnknownHistory));
}

#[test]
fn repeated_restore_without_the_original_directory_only_warns() {
    // Completing a history uses the system clock, by which a record from 1970 has expired.
    let mut job = Job { now_ms: SystemClock.now_ms(), ..Job::new() };
    let mut savepoint = job.take(BarrierKind::Savepoint);
    savepoint.names.insert(PLAN_KEY.into(), String::new());
    RestorePoint::preserve(&mut savepoint);

    let directory = tempfile::tempdir().unwrap();
    let mut causes = Vec::new();
    for lineage in ["b", "c"] {
        let storage = Arc::new(CheckpointStorage::directory(directory.path(), lineage).unwrap());
        recorder(&storage, lineage)
            .on_restore(Some(&savepoint), job.now_ms + 1, |sink| causes.push(sink.cause))
            .unwrap();
        storage.complete_history(lineage, None).unwrap();
    }
    assert_eq!(causes, [StaleCause::UnknownHistory; 2]);
}
