//! Decides which sinks a restore can revert, and imports their undo logs.
//!
//! A sink ends with its query's result if each key that was written after the restored state is either written again
//! by the replay, or reverted by a log. A log leads back to that state only if it has no gap, and if all later runs
//! have descended from the state, with the same query.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use super::later_runs::{LaterRun, read_later_runs};
use super::record::{CONFIRMATION_KEY, HistoryRecord, RETENTION_MS, RestorePoint, log_hashes};
use super::search::Histories;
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
    let mut point = RestorePoint::of(manifest);
    if let RestoreSource::Checkpoint(source) = find(path)? {
        point.directory = Some(source.directory);
    }
    let storage = match directory {
        Some(directory) => CheckpointStorage::unchecked(directory, &point.lineage)?,
        None => CheckpointStorage::in_memory(&point.lineage)?,
    };
    Ok(Rollback::plan(&storage, plan, manifest, &point, SystemClock.now_ms())?.stale_sinks)
}

/// The sinks that the lineage in `storage` could not revert to its latest checkpoint, because of other runs.
pub(crate) fn find_stale_sinks_on_resume(
    plan: &PlanInfo,
    storage: &CheckpointStorage,
    latest: &Manifest,
) -> Result<Vec<StaleSink>, Error> {
    let point = RestorePoint::resumed(latest);
    Ok(Rollback::plan(storage, plan, latest, &point, SystemClock.now_ms())?.stale_sinks)
}

/// What a restore reverts.
#[derive(Default)]
pub(super) struct Rollback {
    pub(super) stale_sinks: Vec<StaleSink>,
    /// The checkpoint directories in which a later restore must find the restoring run.
    pub(super) directories: Vec<Arc<CheckpointStorage>>,
    /// The update time of the oldest record among the runs, other than the origin, whose writes remain in a sink.
    pub(super) oldest_unreverted_ms: Option<Timestamp>,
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
        let generations = Generations::of(&plan.record);
        let current_logs =
            BTreeSet::from_iter(plan.results.iter().flat_map(|sink| log_hashes(sink, &generations)));

        let Histories { records, corrupt, directories } = Histories::search(storage, point)?;
        let runs = read_later_runs(records, point, plan, &current_logs)?;
        let mut gap = find_gap(&runs, manifest, point, now_ms)?;
        if corrupt.iter().any(|(storage, record)| may_hide_writes(storage, record, plan, point)) {
            gap = Some(StaleCause::LostHistory);
        }

        let sinks = continued_sinks(plan, manifest);
        let is_unreverted = |run: &&LaterRun| {
            sinks.iter().filter_map(|sink| run.stale_cause(sink, point)).any(StaleCause::has_known_writes)
        };
        let oldest_unreverted_ms =
            runs[1..].iter().filter(is_unreverted).map(|run| run.record.updated_ms).min();

        let mut rollback = Self { directories, oldest_unreverted_ms, runs, ..Self::default() };
        for sink in sinks {
            let of_runs = rollback.runs.iter().filter_map(|run| run.stale_cause(sink, point)).max();
            let mut cause = of_runs.max(gap.map(|gap| gap.if_keys_can_be_skipped(sink)));

            // Writes that are only suspected do not prevent the revert of the known ones.
            if !of_runs.max(gap).is_some_and(StaleCause::has_known_writes)
                && rollback.runs[0].stale_cause(sink, point).is_none()
            {
                match rollback.map_logs(sink, point, &log_hashes(sink, &generations), &current_logs) {
                    Some(logs) => rollback.logs.extend(logs),
                    None => cause = Some(StaleCause::IncompleteLog),
                }
            }
            if let Some(cause) = cause {
                rollback.add_stale_sink(sink, cause);
            }
        }
        Ok(rollback)
    }

    /// The record of the lineage that wrote the restored state.
    pub(super) fn origin(&self) -> &HistoryRecord {
        &self.runs[0].record
    }

    /// The time of the last known activity of the runs that the restore follows.
    pub(super) fn last_active_ms(&self) -> Timestamp {
        self.runs.iter().map(|run| run.record.active_ms).max().unwrap_or(0)
    }

    fn add_stale_sink(&mut self, sink: &SinkResult, cause: StaleCause) {
        self.stale_sinks.push(StaleSink { name: sink.name.clone(), cause, obstacle: sink.obstacle.clone() });
    }

    /// Maps the recorded logs of a sink to its `own`. Returns `None` if one belongs to no INSERT for certain.
    fn map_logs(
        &self,
        sink: &SinkResult,
        point: &RestorePoint,
        own: &[u64],
        current_logs: &BTreeSet<u64>,
    ) -> Option<Vec<(u64, u64)>> {
        let mut mapped = Vec::new();
        let revertible =
            self.runs.iter().filter(|run| run.follows_state() && run.stale_cause(sink, point).is_none());
        let written = revertible.filter_map(|run| run.record.sinks.get(&sink.target));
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
        self.runs[0].latest == self.runs[0].start && !self.runs[1..].iter().any(LaterRun::follows_state)
    }

    /// Copies the logs into the job's own, oldest first, so that a failure leaves no gap.
    pub(super) fn import_logs(&self, storage: &CheckpointStorage, point: &RestorePoint) -> Result<(), Error> {
        if self.logs.is_empty() {
            return Ok(());
        }

        let restored = point.checkpoint;
        for run in
            self.runs.iter().filter(|run| run.follows_state() && run.has_log && run.needs_history(point))
        {
            let Some(source) = &run.storage else { continue };

            // List the lineage first, because a job that still runs moves its segments to the archive.
            let mut directories = Vec::new();
            if run.record.ended_at.is_none() {
                let lineage = source.of_lineage(&run.record.lineage)?;
                let segments = lineage.logged_segments(run.latest..CheckpointId::MAX)?;
                directories.push((lineage.path(LOG_DIRECTORY), segments));
            }
            let archive = source.archive_directory(&run.record.lineage);
            let archived = source.list_segments(&archive)?;
            directories.insert(0, (archive, archived));

            for (directory, mut segments) in directories {
                segments.retain(|segment| segment.name.barrier >= run.start);
                for group in group_segments(segments) {
                    let writer = group[0].writer;
                    let Some(log) = writer.target.and_then(|target| self.logs.get(&target)) else { continue };
                    let name = SegmentName { writer: writer.in_history(*log), barrier: restored, ..group[0] };
                    let merged = source.read_segments(&directory, &group)?.concat();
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
        if let Some(storage) = &origin.storage
            && !storage.of_lineage(&point.lineage)?.has_log_after(point.checkpoint)?
        {
            return Ok(Some(StaleCause::IncompleteLog));
        }
    }

    if runs.iter().any(|run| run.follows_state() && run.record.has_expired_foreign_writes(run.start, now_ms))
    {
        return Ok(Some(StaleCause::LostHistory));
    }

    // Releases up to 0.2.0 had no history. Their jobs continue without a warning after an upgrade of the binary.
    let had_history = manifest.names.contains_key(CONFIRMATION_KEY);
    let is_unrecorded = origin.record.updated_ms == 0 && (had_history || !point.is_resumed);
    let has_expired = now_ms - origin.record.updated_ms.max(point.taken_ms) > RETENTION_MS;
    if !is_unrecorded && !has_expired {
        return Ok(None);
    }

    let has_outlived_savepoint =
        point.kind == BarrierKind::Savepoint || (point.is_savepoint() && origin.has_continued());
    // A savepoint whose checkpoint directory is gone shows no later run.
    let is_origin_known = origin.record.updated_ms > 0 || origin.has_continued();
    let is_lost = (had_history && has_outlived_savepoint && is_origin_known)
        || runs[1..].iter().any(|run| run.follows_state() && now_ms - run.record.updated_ms > RETENTION_MS);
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
