//! Extends the history of a running job, at each deployment and each checkpoint.

use std::sync::Arc;

use super::record::{CONFIRMATION_KEY, DAY_MS, HistoryRecord, RestorePoint, log_hashes};
use super::rollback::Rollback;
use super::stale_sink::StaleSink;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::checkpoint::backfill::rewritten_sinks;
use crate::checkpoint::storage::CheckpointStorage;
use crate::checkpoint::undo_log::{Segment, child};
use crate::data::element::BarrierKind;
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::plan::PlanInfo;

/// The size of an archive.
#[derive(Clone, Copy)]
pub(super) struct ArchiveSize {
    pub(super) bytes: u64,
    pub(super) files: usize,
}

const MAX_ARCHIVE_SIZE: ArchiveSize = ArchiveSize { bytes: 1 << 30, files: 200_000 };

impl ArchiveSize {
    fn of(segments: &[Segment]) -> Self {
        Self { bytes: segments.iter().map(|segment| segment.bytes).sum(), files: segments.len() }
    }

    fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes + other.bytes, files: self.files + other.files }
    }

    fn exceeds(self, limit: Self) -> bool {
        self.bytes > limit.bytes || self.files > limit.files
    }
}

/// Writes the history of one lineage, for one job master.
pub(crate) struct HistoryRecorder {
    storage: Arc<CheckpointStorage>,
    lineage: String,
    plan: PlanInfo,
    has_periodic_checkpoints: bool,
    is_loaded: bool,
    /// Whether this master has accounted for the other runs of the job.
    has_started: bool,
    /// `None` until the lineage needs a history.
    record: Option<HistoryRecord>,
    /// Whether `record` differs from the stored one.
    is_dirty: bool,
    /// The segments from this barrier on have yet to be archived.
    next_barrier: CheckpointId,
    /// An upper bound, or `None` if the archive must be listed.
    size: Option<ArchiveSize>,
    pub(super) max_size: ArchiveSize,
}

impl HistoryRecorder {
    /// Returns `None` if the job has no keyed sink.
    pub(crate) fn new(
        plan: &PlanInfo,
        storage: &Arc<CheckpointStorage>,
        lineage: &str,
        has_periodic_checkpoints: bool,
    ) -> Option<Self> {
        if !plan.results.iter().any(|sink| sink.is_upserted) || Generations::of(&plan.record).is_shadow() {
            return None;
        }
        Some(Self {
            storage: Arc::clone(storage),
            lineage: lineage.to_owned(),
            plan: plan.clone(),
            has_periodic_checkpoints,
            is_loaded: false,
            has_started: false,
            record: None,
            is_dirty: false,
            next_barrier: 0,
            size: None,
            max_size: MAX_ARCHIVE_SIZE,
        })
    }

    /// Whether a checkpoint should follow each savepoint at once, so that no restart abandons the savepoint. A CDC
    /// source retains its log for a number of checkpoints, so that would make the savepoint expire sooner.
    pub(crate) fn wants_checkpoint_after_savepoint(&self) -> bool {
        !self.plan.has_cdc_source && self.plan.results.iter().any(|sink| !sink.undo_targets.is_empty())
    }

    /// Records that tasks are about to restore a checkpoint. The first time, the logs of later runs become
    /// part of the job's undo log, and `on_stale` is called for each sink that this does not revert.
    pub(crate) fn on_restore(
        &mut self,
        restored: Option<&Manifest>,
        now_ms: Timestamp,
        on_stale: impl FnMut(StaleSink),
    ) -> Result<(), Error> {
        let checkpoint = restored.map(|manifest| manifest.checkpoint);
        self.load(checkpoint)?;
        self.next_barrier = checkpoint.unwrap_or(0);

        let mut rollback = Ok(Rollback::default());
        if let Some(manifest) = restored {
            if !self.has_started {
                rollback = self.revert_later_runs(manifest, now_ms, on_stale);
            }
            if self.awaits_import(manifest) {
                return rollback.map(drop);
            }
            self.record_rewrites(manifest);
        } else if self.record.is_none() && self.has_periodic_checkpoints {
            self.edit().created_ms = now_ms;
        }

        // A resumed job runs even if its rollback has failed, so its start must be recorded.
        let is_first_start = !std::mem::replace(&mut self.has_started, true);
        if self.record.is_some() {
            self.edit().add_restart(checkpoint.unwrap_or(0), now_ms);
        }
        self.save(now_ms)?;

        let directories = rollback?.directories;
        if is_first_start && let Some(record) = &self.record {
            // A read-only directory must not hide this run from the other directories.
            let written =
                Vec::from_iter(directories.iter().map(|directory| directory.write_start_marker(record)));
            self.delete_expired_histories(now_ms);
            return written.into_iter().collect();
        }
        Ok(())
    }

    /// Whether the history that follows the imported checkpoint has yet to be taken over.
    pub(crate) fn awaits_import(&self, restored: &Manifest) -> bool {
        self.is_loaded && self.record.is_none() && RestorePoint::imported_as(restored).is_some()
    }

    /// Extends the history up to the barrier of `manifest`, and confirms that in it. `latest` is the last completed
    /// checkpoint.
    pub(crate) fn on_checkpoint(
        &mut self,
        manifest: &mut Manifest,
        latest: Option<CheckpointId>,
    ) -> Result<(), Error> {
        if !self.storage.is_durable() {
            return Ok(());
        }
        self.load(latest)?;

        let now_ms = manifest.timestamp_ms;
        if let Err(error) = self.archive_until(manifest.checkpoint, now_ms) {
            tracing::warn!("cannot retain the undo log that follows the job's savepoints: {error}");
            self.edit().savepoints.clear();
            self.size = None;
        }

        let is_savepoint = RestorePoint::of(manifest).is_savepoint();
        if is_savepoint {
            self.edit().add_savepoint(manifest.checkpoint);
        } else if self.record.is_none() && manifest.kind != BarrierKind::Final {
            self.edit();
        }
        let Some(record) = &mut self.record else { return Ok(()) };
        RestorePoint::set_family(manifest, &record.family);
        record.active_ms = record.active_ms.max(now_ms);
        let ended_at = manifest.kind.ends_job().then_some(manifest.checkpoint);
        let is_aging = now_ms - record.updated_ms > DAY_MS;
        if record.ended_at != ended_at || is_aging {
            self.edit().ended_at = ended_at;
        }
        self.save(now_ms)?;
        manifest.names.insert(CONFIRMATION_KEY.to_owned(), String::new());
        if let Some(directory) = self.storage.checkpoint_directory() {
            RestorePoint::set_directory(manifest, &directory);
        }

        if is_savepoint || is_aging {
            self.delete_expired_histories(now_ms);
        }
        Ok(())
    }

    fn delete_expired_histories(&self, now_ms: Timestamp) {
        if let Err(error) = self.storage.delete_expired_histories(now_ms) {
            tracing::warn!("cannot delete the expired undo logs of savepoints: {error}");
        }
    }

    fn load(&mut self, latest: Option<CheckpointId>) -> Result<(), Error> {
        if !self.is_loaded {
            self.record = self.storage.read_history(&self.lineage, latest)?;
            self.is_dirty = self.record.is_some();
            self.next_barrier = latest.unwrap_or(0);
            self.is_loaded = true;
        }
        Ok(())
    }

    fn edit(&mut self) -> &mut HistoryRecord {
        self.is_dirty = true;
        self.record.get_or_insert_with(|| HistoryRecord::new(&self.lineage))
    }

    /// Stores the record if it has changed, with the sinks of the running version.
    fn save(&mut self, now_ms: Timestamp) -> Result<(), Error> {
        let Some(record) = &mut self.record else { return Ok(()) };
        if !self.is_dirty {
            return Ok(());
        }

        let generations = Generations::of(&self.plan.record);
        record.lacks_checkpoints |= !self.has_periodic_checkpoints;
        for sink in self.plan.results.iter().filter(|sink| sink.is_upserted) {
            let entry = record.sinks.entry(sink.target.clone()).or_default();
            entry.addresses.insert(sink.address.clone());
            if self.has_periodic_checkpoints && !sink.undo_targets.is_empty() {
                entry
                    .logs
                    .extend(log_hashes(sink, &generations).into_iter().map(|log| (log, sink.name.clone())));
            } else {
                entry.is_unlogged |= sink.replay_can_skip_keys;
            }
        }

        self.storage.write_history(record, now_ms)?;
        self.is_dirty = false;
        Ok(())
    }

    fn revert_later_runs(
        &mut self,
        manifest: &Manifest,
        now_ms: Timestamp,
        on_stale: impl FnMut(StaleSink),
    ) -> Result<Rollback, Error> {
        let parent = if self.record.is_none() { RestorePoint::imported_as(manifest) } else { None };
        let point = parent.unwrap_or_else(|| RestorePoint::resumed(manifest));
        let rollback = Rollback::plan(&self.storage, &self.plan, manifest, &point, now_ms)?;
        rollback.import_logs(&self.storage, &point)?;
        rollback.stale_sinks.iter().cloned().for_each(on_stale);

        let record = self.edit();
        record.active_ms = now_ms.max(rollback.last_active_ms() + 1);
        record.family.clone_from(&rollback.origin().family);
        if let Some(updated_ms) = rollback.oldest_unreverted_ms
            && point.is_resumed
        {
            record.add_foreign_writes(point.checkpoint, updated_ms);
        }
        if !point.is_resumed {
            record.add_savepoint(point.checkpoint);
            record.parent = Some(point);
            record.imported_ms = record.active_ms;
        }
        Ok(rollback)
    }

    /// Records the sinks that do not continue the result of the `restored` checkpoint.
    fn record_rewrites(&mut self, restored: &Manifest) {
        let rewritten = rewritten_sinks(&self.plan, restored);
        let replaced = Generations::of(&self.plan.record)
            .backfill
            .map(|backfill| backfill.replaced_sinks)
            .unwrap_or_default();
        for sink in self.plan.results.iter().filter(|sink| sink.is_upserted && rewritten.contains(&sink.name))
        {
            let record = self.record.get_or_insert_with(|| HistoryRecord::new(&self.lineage));
            let entry = record.sinks.entry(sink.target.clone()).or_default();
            entry.logs.clear();
            entry.changed_after = Some(restored.checkpoint);
            if replaced.contains(&sink.name) {
                entry.replaced_after.insert(sink.address.clone(), restored.checkpoint);
            }
            self.is_dirty = true;
        }
    }

    fn first_savepoint(&self) -> Option<CheckpointId> {
        self.record.as_ref()?.savepoints.first().copied()
    }

    fn archive_until(&mut self, barrier: CheckpointId, now_ms: Timestamp) -> Result<(), Error> {
        let start = std::mem::replace(&mut self.next_barrier, barrier);
        let Some(first) = self.first_savepoint() else { return Ok(()) };
        let mut segments = self.storage.logged_segments(start.max(first)..barrier)?;
        if segments.is_empty() {
            return Ok(());
        }

        let size = match self.size {
            Some(size) if !size.plus(ArchiveSize::of(&segments)).exceeds(self.max_size) => size,
            _ => self.make_room(&mut segments, now_ms)?,
        };
        let bytes = ArchiveSize::of(&segments).bytes;
        let files = self.storage.archive(&self.lineage, segments)?;
        self.size = Some(size.plus(ArchiveSize { bytes, files }));
        Ok(())
    }

    /// Drops the log of the oldest savepoints until the rest of the `new` segments fit. Returns the archive's size.
    fn make_room(&mut self, new: &mut Vec<Segment>, now_ms: Timestamp) -> Result<ArchiveSize, Error> {
        let directory = self.storage.archive_directory(&self.lineage);
        let mut retained = self.storage.list_segments(&directory)?;
        let mut dropped = Vec::new();
        loop {
            let first = self.first_savepoint().unwrap_or(CheckpointId::MAX);
            new.retain(|segment| segment.name.barrier >= first);
            dropped.extend(retained.extract_if(.., |segment| segment.name.barrier < first));
            if !ArchiveSize::of(&retained).plus(ArchiveSize::of(new)).exceeds(self.max_size) {
                break;
            }
            self.edit().savepoints.remove(0);
        }

        // The record must never promise a deleted segment.
        self.save(now_ms)?;
        self.storage.delete_all(dropped.iter().map(|segment| child(&directory, segment.name)).collect());
        Ok(ArchiveSize::of(&retained))
    }
}
