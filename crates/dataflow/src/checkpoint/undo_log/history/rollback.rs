//! Decides which sinks a restore can revert, and imports their undo logs.
//!
//! A sink ends with its query's result if each key that was written after the restored state is either written again
//! by the replay, or reverted by a log. A log leads back to that state only if it has no gap, and if all later runs
//! have descended from the state, with the same query.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use super::record::{CONFIRMATION_KEY, HistoryRecord, RETENTION_MS, RestorePoint, log_hashes};
use super::stale_sink::{StaleCause, StaleSink};
use super::store::CorruptRecord;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::time::{Clock, SystemClock, Timestamp};
use crate::checkpoint::backfill::rewritten_sinks;
use crate::checkpoint::location::{RestoreSource, find};
use crate::checkpoint::storage::CheckpointStorage;
use crate::checkpoint::undo_log::segment::SegmentName;
use crate::checkpoint::undo_log::{LOG_DIRECTORY, child, group_segments};
use crate::data::element::BarrierKind;
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::{Manifest, StoredPlan};
use crate::snapshot::plan::PlanInfo;
use crate::snapshot::sink_results::SinkResult;

/// The tolerated difference between the clocks of a job master and its storage.
const MAX_CLOCK_SKEW_MS: i64 = 15 * 60_000;

/// The sinks that a new job with this checkpoint `directory` could not revert to the `manifest` at `path`.
///
/// # Errors
/// When the storage fails.
pub fn find_stale_sinks(
    plan: &PlanInfo,
    path: &Path,
    manifest: &Manifest,
    directory: Option<&Path>,
) -> Result<Vec<StaleSink>, Error> {
    let point = RestorePoint::of(manifest);
    let plan_in = |storage| Rollback::plan(&storage, plan, manifest, &point, SystemClock.now_ms());
    let rollback = plan_in(match directory {
        Some(directory) => CheckpointStorage::unchecked(directory, &point.lineage)?,
        None => CheckpointStorage::in_memory(&point.lineage)?,
    })?;
    let RestoreSource::Checkpoint(source) = find(path)? else { return Ok(rollback.stale_sinks) };
    if directory == Some(source.directory.as_path()) {
        return Ok(rollback.stale_sinks);
    }

    // The checkpoint's own directory can show later runs, whose history the new job does not import.
    let mut at_source = plan_in(CheckpointStorage::unchecked(&source.directory, &point.lineage)?)?;
    let is_imported = |run: &LaterRun| {
        rollback.runs.iter().any(|own| own.record.lineage == run.record.lineage && own.has_log)
    };
    if at_source.runs.iter().any(|run| run.has_continued() && run.needs_history(&point) && !is_imported(run))
    {
        for sink in continued_sinks(plan, manifest).into_iter().filter(|sink| sink.replay_can_skip_keys) {
            at_source.add_stale_sink(sink, StaleCause::LostHistory);
        }
    }

    let mut stale = [rollback.stale_sinks, at_source.stale_sinks].concat();
    stale.sort_by(|a, b| a.name.cmp(&b.name).then(b.cause.cmp(&a.cause)));
    stale.dedup_by(|a, b| a.name == b.name);
    Ok(stale)
}

/// How a lineage is related to the restored state.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Relation {
    /// It wrote the state.
    Origin,
    Descendant,
    /// It started later, from another state of the same job.
    Divergent,
}

/// The part of a lineage that ran after the restored state.
struct LaterRun {
    record: HistoryRecord,
    relation: Relation,
    /// The barrier at which the part starts.
    start: CheckpointId,
    /// The last checkpoint, or 0.
    latest: CheckpointId,
    /// Whether the archive and the lineage together have the part's log.
    has_log: bool,
}

impl LaterRun {
    fn read(
        storage: &CheckpointStorage,
        mut record: HistoryRecord,
        relation: Relation,
        start: CheckpointId,
    ) -> Result<Self, Error> {
        let mut latest = record.ended_at.unwrap_or(0);
        let mut has_files;
        if record.ended_at.is_some() {
            has_files = storage.count_archived_files(&record.lineage)? >= record.archived_files;
        } else {
            let storage = storage.of_lineage(&record.lineage)?;
            let listing = storage.list()?;
            has_files = !listing.files.is_empty();
            if let Some(checkpoint) = listing.manifests.last() {
                match storage.manifest(*checkpoint) {
                    Ok(manifest) => record.verify(&manifest),
                    // A corrupt checkpoint may be the reason for restoring an older one.
                    Err(error) => {
                        tracing::warn!("cannot read what was written after the restored state: {error}");
                        has_files = false;
                    }
                }
                latest = *checkpoint;
            }
        }
        Ok(Self { has_log: has_files && record.covers(start), record, relation, start, latest })
    }

    /// Whether the run is known to have gone beyond the restored state.
    fn has_continued(&self) -> bool {
        self.relation != Relation::Origin || self.latest > self.start
    }

    /// Why this run's writes to `sink` cannot be reverted to `point`, if they cannot.
    fn stale_cause(&self, sink: &SinkResult, point: &RestorePoint) -> Option<StaleCause> {
        let is_origin = self.relation == Relation::Origin;
        let has_later_checkpoint = self.latest > self.start;
        // A lineage's last checkpoint brings its own log, and has no later commits.
        if is_origin && !has_later_checkpoint && point.kind != BarrierKind::Savepoint {
            return None;
        }

        let Some(written) = self.record.sinks.get(&sink.target) else {
            let is_unlogged = sink.replay_can_skip_keys && sink.undo_targets.is_empty();
            return (is_origin && has_later_checkpoint && is_unlogged).then_some(StaleCause::Unlogged);
        };
        if written.replaced_after.get(&sink.address) >= Some(&self.start) {
            return Some(StaleCause::Replaced);
        }
        if written.changed_after >= Some(self.start) {
            return Some(StaleCause::Changed);
        }

        // A run from an older state overwrites newer rows, which the replay does not repeat.
        let is_abandoned = is_origin && self.record.abandoned.iter().any(|ids| ids.contains(&self.start));
        if self.relation == Relation::Divergent || (is_abandoned && sink.replay_can_skip_keys) {
            return Some(StaleCause::Diverged);
        }
        if written.is_unlogged && (has_later_checkpoint || self.record.lacks_checkpoints) {
            return Some(StaleCause::Unlogged);
        }

        let needs_log = !written.logs.is_empty() && self.needs_history(point);
        (needs_log && !self.has_log).then_some(StaleCause::IncompleteLog)
    }

    /// The import of a checkpoint copies its lineage's log, but a savepoint has none.
    fn needs_history(&self, point: &RestorePoint) -> bool {
        self.relation != Relation::Origin || point.is_savepoint()
    }
}

/// What a restore reverts.
#[derive(Default)]
pub(super) struct Rollback {
    /// The [family](HistoryRecord::family) of the restored state.
    pub(super) family: String,
    pub(super) stale_sinks: Vec<StaleSink>,
    /// The origin comes first, and each lineage precedes its descendants.
    runs: Vec<LaterRun>,
    /// Maps each log to import to the restored job's log. A changed host or option changes a log's hash.
    logs: BTreeMap<u64, u64>,
}

impl Rollback {
    /// Plans the restore of `manifest`, which is `point` or its import.
    pub(super) fn plan(
        storage: &CheckpointStorage,
        plan: &PlanInfo,
        manifest: &Manifest,
        point: &RestorePoint,
        now_ms: Timestamp,
    ) -> Result<Self, Error> {
        let (records, corrupt) = storage.read_histories()?;
        let runs = read_later_runs(storage, records, point)?;
        let mut gap = find_gap(storage, &runs, manifest, point, now_ms)?;
        if corrupt.iter().any(|record| may_hide_writes(storage, record, plan, point)) {
            gap = Some(StaleCause::LostHistory);
        }

        let generations = Generations::of(&plan.record);
        let current_logs =
            BTreeSet::from_iter(plan.results.iter().flat_map(|sink| log_hashes(sink, &generations)));
        let mut rollback = Self { family: runs[0].record.family.clone(), runs, ..Self::default() };
        for sink in continued_sinks(plan, manifest) {
            let cause = rollback.runs.iter().filter_map(|run| run.stale_cause(sink, point)).max();
            if let Some(cause) = cause {
                rollback.add_stale_sink(sink, cause);
            } else if let Some(gap) = gap.filter(|gap| *gap != StaleCause::UnknownHistory) {
                let cause = if sink.replay_can_skip_keys { gap } else { StaleCause::UnknownHistory };
                rollback.add_stale_sink(sink, cause);
            } else if let Some(logs) = rollback.map_logs(sink, &log_hashes(sink, &generations), &current_logs)
            {
                // Even without the origin's history, the writes of earlier restores can be reverted.
                rollback.logs.extend(logs);
                if let Some(gap) = gap {
                    rollback.add_stale_sink(sink, gap);
                }
            } else {
                rollback.add_stale_sink(sink, StaleCause::IncompleteLog);
            }
        }
        Ok(rollback)
    }

    fn add_stale_sink(&mut self, sink: &SinkResult, cause: StaleCause) {
        self.stale_sinks.push(StaleSink { name: sink.name.clone(), cause, obstacle: sink.obstacle.clone() });
    }

    /// Maps the recorded logs of a sink to its `own`. Returns `None` if one belongs to no INSERT for certain.
    fn map_logs(
        &self,
        sink: &SinkResult,
        own: &[u64],
        current_logs: &BTreeSet<u64>,
    ) -> Option<Vec<(u64, u64)>> {
        let mut mapped = Vec::new();
        let written = self.runs.iter().filter_map(|run| run.record.sinks.get(&sink.target));
        for (log, name) in written.flat_map(|written| &written.logs) {
            match own {
                _ if own.contains(log) => mapped.push((*log, *log)),
                // Another sink of the job writes the same table.
                _ if current_logs.contains(log) => {}
                [only] if *name == sink.name => mapped.push((*log, *only)),
                _ if self.is_plain_resume() => {}
                _ => return None,
            }
        }
        Some(mapped)
    }

    /// Whether the restored state is the job's last checkpoint, which needs no history.
    fn is_plain_resume(&self) -> bool {
        matches!(&self.runs[..], [origin] if origin.latest == origin.start)
    }

    /// Copies the logs into the job's own, oldest first, so that a failure leaves no gap.
    pub(super) fn import_logs(&self, storage: &CheckpointStorage, point: &RestorePoint) -> Result<(), Error> {
        if self.logs.is_empty() {
            return Ok(());
        }

        let restored = point.checkpoint;
        for run in self.runs.iter().filter(|run| run.has_log && run.needs_history(point)) {
            // List the lineage first, because a job that still runs moves its segments to the archive.
            let mut directories = Vec::new();
            if run.record.ended_at.is_none() {
                let lineage = storage.of_lineage(&run.record.lineage)?;
                let segments = lineage.logged_segments(run.latest..CheckpointId::MAX)?;
                directories.push((lineage.path(LOG_DIRECTORY), segments));
            }
            let archive = storage.archive_directory(&run.record.lineage);
            let archived = storage.list_segments(&archive)?;
            directories.insert(0, (archive, archived));

            for (directory, mut segments) in directories {
                segments.retain(|segment| segment.name.barrier >= run.start);
                for group in group_segments(segments) {
                    let writer = group[0].writer;
                    let Some(log) = writer.target.and_then(|target| self.logs.get(&target)) else { continue };
                    let name = SegmentName { writer: writer.in_history(*log), barrier: restored, ..group[0] };
                    let merged = storage.read_segments(&directory, &group)?.concat();
                    storage.put_log_file(&child(&storage.path(LOG_DIRECTORY), name), merged, restored)?;
                }
            }
        }
        Ok(())
    }
}

/// The keyed sinks that continue their result in `manifest`. The others have a warning of their own.
fn continued_sinks<'a>(plan: &'a PlanInfo, manifest: &Manifest) -> Vec<&'a SinkResult> {
    let rewritten = rewritten_sinks(plan, manifest);
    plan.results.iter().filter(|sink| sink.is_upserted && !rewritten.contains(&sink.name)).collect()
}

/// Why the origin's history does not lead back to `point`, if it does not.
fn find_gap(
    storage: &CheckpointStorage,
    runs: &[LaterRun],
    manifest: &Manifest,
    point: &RestorePoint,
    now_ms: Timestamp,
) -> Result<Option<StaleCause>, Error> {
    let origin = &runs[0];
    if !point.is_savepoint() && origin.has_continued() {
        // Releases up to 0.2.0 stored neither the sinks' results nor an undo log.
        if StoredPlan::from_manifest(manifest).is_none_or(|stored| stored.results.is_empty()) {
            return Ok(Some(StaleCause::UnknownHistory));
        }
        if !storage.of_lineage(&point.lineage)?.has_log_after(point.checkpoint)? {
            return Ok(Some(StaleCause::IncompleteLog));
        }
    }

    let has_outlived_savepoint =
        point.kind == BarrierKind::Savepoint || (point.is_savepoint() && origin.has_continued());
    let is_unrecorded = origin.record.updated_ms == 0 && has_outlived_savepoint;
    let has_expired = now_ms - origin.record.updated_ms.max(point.taken_ms) > RETENTION_MS;
    if !is_unrecorded && !has_expired {
        return Ok(None);
    }

    // The savepoints of releases up to 0.2.0 never had a history.
    let had_history = manifest.names.contains_key(CONFIRMATION_KEY);
    // A savepoint that has moved to another checkpoint directory shows no later run.
    let is_origin_known = origin.record.updated_ms > 0 || origin.has_continued();
    let is_lost = (had_history && has_outlived_savepoint && is_origin_known)
        || runs[1..].iter().any(|run| now_ms - run.record.updated_ms > RETENTION_MS);
    Ok(Some(if is_lost { StaleCause::LostHistory } else { StaleCause::UnknownHistory }))
}

/// Whether a corrupt record may be that of a run which wrote the plan's sinks after `point`.
fn may_hide_writes(
    storage: &CheckpointStorage,
    record: &CorruptRecord,
    plan: &PlanInfo,
    point: &RestorePoint,
) -> bool {
    let read_latest = || {
        let storage = storage.of_lineage(&record.lineage).ok()?;
        storage.manifest(*storage.list().ok()?.manifests.last()?).ok()
    };
    if record.lineage == point.lineage {
        return point.is_savepoint()
            && read_latest().is_none_or(|latest| latest.checkpoint != point.checkpoint);
    }
    if record.modified_ms + MAX_CLOCK_SKEW_MS < point.taken_ms {
        return false;
    }

    let Some(stored) = read_latest().and_then(|latest| StoredPlan::from_manifest(&latest)) else {
        return true;
    };
    let is_shared = |written: &SinkResult| plan.results.iter().any(|sink| sink.target == written.target);
    stored.results.is_empty() || stored.results.iter().any(is_shared)
}

/// Reads the runs that may have written after `point`, starting with its origin.
fn read_later_runs(
    storage: &CheckpointStorage,
    mut records: Vec<HistoryRecord>,
    point: &RestorePoint,
) -> Result<Vec<LaterRun>, Error> {
    let origin = match records.iter().position(|record| record.lineage == point.lineage) {
        Some(position) => records.swap_remove(position),
        None => HistoryRecord::new(&point.lineage),
    };
    let family = origin.family.clone();
    let taken_ms = point.taken_ms.max(origin.imported_ms);
    let mut runs = vec![LaterRun::read(storage, origin, Relation::Origin, point.checkpoint)?];

    let start_of = |record: &HistoryRecord| record.parent.as_ref().map_or(0, |parent| parent.checkpoint);
    let mut visited = 0;
    while let Some(lineage) = runs.get(visited).map(|run| run.record.lineage.clone()) {
        let is_child = |record: &mut HistoryRecord| {
            record
                .parent
                .as_ref()
                .is_some_and(|parent| parent.lineage == lineage && parent.checkpoint >= point.checkpoint)
        };
        for record in records.extract_if(.., is_child) {
            let start = start_of(&record);
            runs.push(LaterRun::read(storage, record, Relation::Descendant, start)?);
        }
        visited += 1;
    }

    for record in
        records.into_iter().filter(|record| record.family == family && record.imported_ms > taken_ms)
    {
        let start = start_of(&record);
        runs.push(LaterRun::read(storage, record, Relation::Divergent, start)?);
    }
    Ok(runs)
}
