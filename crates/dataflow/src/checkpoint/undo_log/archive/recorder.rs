//! Extends the archive of a running job, at each deployment and each checkpoint.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use streamkeeper_diagnostics::warn;

use super::record::{ArchiveRecord, SavepointRecord, log_hashes};
use super::restore_point::RestorePoint;
use super::revert::Origin;
use super::store::SEGMENT_DIRECTORY;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::checkpoint::backfill::rewritten_sinks;
use crate::checkpoint::savepoint;
use crate::checkpoint::storage::CheckpointStorage;
use crate::checkpoint::undo_log::{Segment, child};
use crate::data::element::BarrierKind;
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::{Manifest, StoredPlan};
use crate::snapshot::plan::PlanInfo;

/// The number of barriers for which the log of an upgrade's savepoint is retained.
pub(super) const MAX_UPGRADE_SAVEPOINT_AGE: CheckpointId = 100;

const MAX_ARCHIVE_SIZE: ArchiveSize = ArchiveSize { bytes: 1 << 30, files: 200_000 };

#[derive(Clone, Copy)]
pub(super) struct ArchiveSize {
    pub(super) bytes: u64,
    pub(super) files: usize,
}

impl ArchiveSize {
    const EMPTY: Self = Self { bytes: 0, files: 0 };

    fn plus(self, segments: &[Segment]) -> Self {
        let bytes: u64 = segments.iter().map(|segment| segment.bytes).sum();
        Self { bytes: self.bytes + bytes, files: self.files + segments.len() }
    }

    fn exceeds(self, limit: Self) -> bool {
        self.bytes > limit.bytes || self.files > limit.files
    }
}

/// Writes the archive of one checkpoint chain, for one job master.
pub(crate) struct ArchiveRecorder {
    storage: Arc<CheckpointStorage>,
    plan: PlanInfo,
    /// The logs of the tables whose sinks all have a complete log, by target.
    logs: BTreeMap<String, BTreeMap<u64, String>>,
    /// Whether this master has inherited the log of the state that the job has imported, and has marked it.
    has_started: bool,
    is_loaded: bool,
    record: ArchiveRecord,
    stored_record: ArchiveRecord,
    /// The segments from this barrier on have yet to be archived.
    next_barrier: CheckpointId,
    /// An upper bound, or `None` if the archive has yet to be listed.
    size: Option<ArchiveSize>,
    /// The first barrier that the archive had to retain when it was last trimmed.
    trimmed_to: Option<CheckpointId>,
    pub(super) max_size: ArchiveSize,
}

impl ArchiveRecorder {
    /// Returns `None` if the job writes no keyed sink.
    pub(crate) fn new(
        plan: &PlanInfo,
        storage: &Arc<CheckpointStorage>,
        has_periodic_checkpoints: bool,
    ) -> Option<Self> {
        let generations = Generations::of(&plan.record);
        if !plan.results.iter().any(|sink| sink.is_upserted) || generations.is_shadow() {
            return None;
        }

        let keyed_sinks = plan.results.iter().filter(|sink| sink.is_upserted);
        let (logged, unlogged): (Vec<_>, Vec<_>) =
            keyed_sinks.partition(|sink| has_periodic_checkpoints && sink.has_complete_undo_log);
        let mut logs: BTreeMap<String, BTreeMap<u64, String>> = BTreeMap::new();
        for sink in logged {
            let named = log_hashes(sink, &generations).into_iter().map(|log| (log, sink.name.clone()));
            logs.entry(sink.target.clone()).or_default().extend(named);
        }
        for sink in unlogged {
            logs.remove(&sink.target);
        }

        Some(Self {
            storage: Arc::clone(storage),
            plan: plan.clone(),
            logs,
            has_started: false,
            is_loaded: false,
            record: ArchiveRecord::default(),
            stored_record: ArchiveRecord::default(),
            next_barrier: 0,
            size: None,
            trimmed_to: None,
            max_size: MAX_ARCHIVE_SIZE,
        })
    }

    /// Whether a checkpoint should follow each savepoint at once, so that no restart abandons the savepoint. A CDC
    /// source retains its log for a number of checkpoints, so that would make the savepoint expire sooner.
    pub(crate) fn wants_checkpoint_after_savepoint(&self) -> bool {
        !self.plan.has_cdc_source && !self.logs.is_empty()
    }

    /// Records that tasks are about to restore a checkpoint. If that was imported, the log that follows it becomes
    /// part of the job's own.
    ///
    /// # Errors
    /// When that log cannot be imported.
    pub(crate) fn on_restore(&mut self, restored: Option<&Manifest>) -> Result<(), Error> {
        if let Some(manifest) = restored.filter(|_| !self.has_started) {
            self.inherit_origin_log(manifest)?;
        }
        self.has_started = true;

        if self.storage.is_durable()
            && let Err(error) = self.record_restart(restored)
        {
            warn!(Speed, "cannot retain the undo log that follows the job's savepoints: {error}");
        }
        Ok(())
    }

    /// The mark comes last, so a later master that finds it has nothing left to import.
    fn inherit_origin_log(&self, manifest: &Manifest) -> Result<(), Error> {
        let (Some(source), Some(point)) = (&manifest.origin, RestorePoint::imported_as(manifest)) else {
            return Ok(());
        };
        let origin =
            Origin::read(point, source.path.clone(), self.storage.checkpoint_directory().as_deref())?;
        origin.import_logs(&self.plan, manifest, &self.storage)?;

        match origin.mark_started() {
            Err(error) if self.shares_keyed_sink_with(manifest) => Err(Error::CheckpointRead {
                location: source.path.display().to_string(),
                reason: format!(
                    "cannot record that this run starts from it, so a later restore would overlook what the run \
                     writes to its keyed sinks: {error}. Make that location writable"
                ),
            }),
            Err(error) => {
                tracing::debug!(
                    "cannot mark {}, whose keyed sinks are not written: {error}",
                    source.path.display()
                );
                Ok(())
            }
            Ok(()) => Ok(()),
        }
    }

    /// Whether the job writes a keyed sink of the job that wrote `manifest`.
    fn shares_keyed_sink_with(&self, manifest: &Manifest) -> bool {
        let stored = StoredPlan::from_manifest(manifest).map(|stored| stored.results).unwrap_or_default();
        let mut keyed = stored.iter().filter(|old| old.is_upserted);
        keyed.any(|old| self.plan.results.iter().any(|sink| sink.target == old.target))
    }

    fn record_restart(&mut self, restored: Option<&Manifest>) -> Result<(), Error> {
        let checkpoint = restored.map(|manifest| manifest.checkpoint);
        self.load(checkpoint)?;
        self.next_barrier = checkpoint.unwrap_or(0);
        let Some(manifest) = restored else {
            self.record = ArchiveRecord::default();
            return self.save();
        };

        // The log of this attempt leads back to no later savepoint.
        self.record.savepoints.retain(|savepoint| savepoint.checkpoint <= manifest.checkpoint);
        let rewritten = rewritten_sinks(&self.plan, manifest);
        for sink in self.plan.results.iter().filter(|sink| rewritten.contains(&sink.name)) {
            self.record.sinks.remove(&sink.target);
        }
        self.record.set_sinks(&self.logs, manifest.checkpoint + 1);
        self.record.drop_useless_savepoints();
        self.save()
    }

    /// Extends the archive up to the barrier of `manifest`, and confirms that in it. `latest` is the last completed
    /// checkpoint, and `savepoint` the directory to which the manifest is written, if it is one.
    pub(crate) fn on_checkpoint(
        &mut self,
        manifest: &mut Manifest,
        latest: Option<CheckpointId>,
        savepoint: Option<&Path>,
    ) -> Result<(), Error> {
        if !self.storage.is_durable() {
            return Ok(());
        }
        self.load(latest)?;

        let barrier = manifest.checkpoint;
        if manifest.kind != BarrierKind::Final {
            self.record.set_sinks(&self.logs, barrier);
        }
        self.expire_savepoints(barrier, savepoint.is_some());
        if let Err(error) = self.extend(barrier) {
            warn!(Speed, "cannot retain the undo log that follows the job's savepoints: {error}");
            self.record.savepoints.clear();
            self.size = None;
        }
        self.next_barrier = barrier;

        // The savepoint of a stop is listed even without a log, so that a run from an older state can mark it.
        if let Some(path) = savepoint.filter(|_| !self.logs.is_empty() || manifest.kind.ends_job()) {
            self.record.add_savepoint(manifest, path);
        }
        self.save()?;
        RestorePoint::confirm(manifest);
        if let Some(directory) = self.storage.checkpoint_directory() {
            RestorePoint::set_directory(manifest, &directory);
        }
        Ok(())
    }

    fn load(&mut self, latest: Option<CheckpointId>) -> Result<(), Error> {
        if self.is_loaded {
            return Ok(());
        }

        self.stored_record = self.storage.read_record()?.unwrap_or_default();
        self.record = self.stored_record.clone();
        if self.record != ArchiveRecord::default() {
            let latest = latest.map(|checkpoint| self.storage.manifest(checkpoint)).transpose()?;
            // Such a record is that of an earlier job with the same id.
            if self.record.ended_at.is_some() || latest.as_ref().is_some_and(|latest| latest.origin.is_some())
            {
                self.record = ArchiveRecord::default();
            }
            latest.iter().for_each(|latest| self.record.verify(latest));
        }
        self.next_barrier = latest.unwrap_or(0);
        self.is_loaded = true;
        Ok(())
    }

    fn save(&mut self) -> Result<(), Error> {
        if self.record != self.stored_record {
            self.storage.write_record(&self.record)?;
            self.stored_record = self.record.clone();
        }
        Ok(())
    }

    /// Drops the savepoints that need no log any more. Only the oldest one retains segments, so the existence of
    /// the others is checked only on request.
    fn expire_savepoints(&mut self, barrier: CheckpointId, checks_all: bool) {
        if self.record.savepoints.is_empty() {
            return;
        }
        // An inaccessible savepoint or mark is checked again at the next barrier.
        let mark = self.storage.read_start_mark().unwrap_or_default();
        let is_expired = |savepoint: &SavepointRecord| {
            let is_old = barrier > savepoint.checkpoint + MAX_UPGRADE_SAVEPOINT_AGE;
            (is_old && savepoint::is_taken_by_upgrade(&savepoint.path))
                || mark.as_ref().is_some_and(|mark| mark.follows(savepoint.taken_ms))
        };

        let mut has_found_one = false;
        self.record.savepoints.retain(|entry| {
            let needs_check = checks_all || !has_found_one;
            let is_retained = !is_expired(entry)
                && (!needs_check || savepoint::try_is_savepoint(&entry.path).unwrap_or(true));
            has_found_one |= is_retained;
            is_retained
        });
        self.record.drop_useless_savepoints();
    }

    /// Archives the segments before `barrier`, and deletes those that no savepoint needs.
    fn extend(&mut self, barrier: CheckpointId) -> Result<(), Error> {
        let first = self.record.first_barrier();
        if let Some(first) = first {
            let segments = self.storage.logged_segments(self.next_barrier.max(first)..barrier)?;
            let files = self.storage.archive(segments)?;
            self.size = self.size.map(|size| size.plus(&files));
        }
        if first != self.trimmed_to || self.size.is_none_or(|size| size.exceeds(self.max_size)) {
            self.trim()?;
        }
        Ok(())
    }

    /// Deletes the segments before the oldest savepoint, and drops savepoints until the rest fits.
    fn trim(&mut self) -> Result<(), Error> {
        let mut retained = self.storage.archived_segments()?;
        let mut dropped = Vec::new();
        loop {
            let first = self.record.first_barrier().unwrap_or(CheckpointId::MAX);
            dropped.extend(retained.extract_if(.., |segment| segment.name.barrier < first));
            if !ArchiveSize::EMPTY.plus(&retained).exceeds(self.max_size) {
                break;
            }
            self.record.savepoints.remove(0);
        }

        // The record must never promise a deleted segment.
        self.save()?;
        let directory = self.storage.archive_path(SEGMENT_DIRECTORY);
        self.storage.delete_all(dropped.iter().map(|segment| child(&directory, segment.name)).collect());
        self.size = Some(ArchiveSize::EMPTY.plus(&retained));
        self.trimmed_to = self.record.first_barrier();
        Ok(())
    }
}
