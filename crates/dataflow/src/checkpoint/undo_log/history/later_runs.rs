//! Finds the runs that may have written a job's sinks after a restored state, and classifies their writes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::record::{HistoryRecord, RestorePoint, SinkRecord};
use super::search::FoundRecord;
use super::stale_sink::StaleCause;
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::checkpoint::storage::CheckpointStorage;
use crate::data::element::BarrierKind;
use crate::snapshot::plan::PlanInfo;
use crate::snapshot::sink_results::SinkResult;

/// How a lineage is related to the restored state.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Relation {
    /// It wrote the state.
    Origin,
    Descendant,
    /// It ran later, from another state of the same job.
    Divergent,
    /// It shares no state with the job, but started later or has the same query. It may be a rerun of the job,
    /// or an intended second writer.
    Unrelated,
}

/// The part of a lineage that ran after the restored state.
pub(super) struct LaterRun {
    pub(super) record: HistoryRecord,
    /// `None` if only the run's start marker was found.
    pub(super) storage: Option<Arc<CheckpointStorage>>,
    pub(super) relation: Relation,
    /// The barrier at which the part starts.
    pub(super) start: CheckpointId,
    /// The last checkpoint, or 0.
    pub(super) latest: CheckpointId,
    /// Whether the archive and the lineage together have the part's log.
    pub(super) has_log: bool,
}

impl LaterRun {
    fn read(found: FoundRecord, relation: Relation, point: &RestorePoint) -> Result<Self, Error> {
        let FoundRecord { record, storage } = found;
        let start = match relation {
            Relation::Origin => point.checkpoint,
            _ => record.parent.as_ref().map_or(0, |parent| parent.checkpoint),
        };
        let latest = record.ended_at.unwrap_or(0);
        let mut run = Self { record, storage, relation, start, latest, has_log: false };

        if relation == Relation::Origin && point.is_resumed {
            // The lineage's own log reverts its writes.
            run.latest = start;
            run.record.sinks.clear();
        } else {
            run.has_log = run.read_files()? && run.record.covers(start);
        }
        Ok(run)
    }

    /// Reads how far the run has come. Returns whether its files are intact.
    fn read_files(&mut self) -> Result<bool, Error> {
        let Some(storage) = &self.storage else { return Ok(false) };
        if self.record.ended_at.is_some() {
            return Ok(self.follows_state()
                && storage.count_archived_files(&self.record.lineage)? >= self.record.archived_files);
        }

        let storage = storage.of_lineage(&self.record.lineage)?;
        let listing = storage.list()?;
        if let Some(checkpoint) = listing.manifests.last() {
            self.latest = *checkpoint;
            match storage.manifest(*checkpoint) {
                Ok(manifest) => self.record.verify(&manifest),
                // A corrupt checkpoint may be the reason for restoring an older one.
                Err(error) => {
                    tracing::warn!("cannot read what was written after the restored state: {error}");
                    return Ok(false);
                }
            }
        }
        Ok(!listing.files.is_empty())
    }

    /// Whether the run's log can lead back to the restored state.
    pub(super) fn follows_state(&self) -> bool {
        matches!(self.relation, Relation::Origin | Relation::Descendant)
    }

    /// Whether the run is known to have gone beyond the restored state.
    pub(super) fn has_continued(&self) -> bool {
        self.relation != Relation::Origin || self.latest > self.start
    }

    /// The import of a checkpoint copies its lineage's log, but a savepoint has none.
    pub(super) fn needs_history(&self, point: &RestorePoint) -> bool {
        self.relation != Relation::Origin || point.is_savepoint()
    }

    /// Why this run's writes to `sink` cannot be reverted to `point`, if they cannot.
    pub(super) fn stale_cause(&self, sink: &SinkResult, point: &RestorePoint) -> Option<StaleCause> {
        // A lineage's last checkpoint brings its own log, and has no later commits.
        if !self.has_continued() && point.kind != BarrierKind::Savepoint {
            return None;
        }

        let Some(written) = self.record.sinks.get(&sink.target) else {
            let is_unlogged = sink.replay_can_skip_keys && sink.undo_targets.is_empty();
            return (self.relation == Relation::Origin && self.has_continued() && is_unlogged)
                .then_some(StaleCause::Unlogged);
        };
        let has_same_address = written.addresses.contains(&sink.address);
        if self.relation == Relation::Unrelated {
            return has_same_address.then_some(StaleCause::OtherWriter);
        }

        // Another address may be an alias of the server, or a staging copy of the table.
        let cause = self.cause_in_same_table(written, sink, point)?;
        Some(if has_same_address { cause } else { StaleCause::OtherWriter })
    }

    fn cause_in_same_table(
        &self,
        written: &SinkRecord,
        sink: &SinkResult,
        point: &RestorePoint,
    ) -> Option<StaleCause> {
        if written.replaced_after.get(&sink.address) >= Some(&self.start) {
            return Some(StaleCause::Replaced);
        }
        if written.changed_after >= Some(self.start) {
            return Some(StaleCause::Changed);
        }

        // A run from an older state overwrites newer rows, which the replay does not repeat.
        let is_abandoned = self.relation == Relation::Origin
            && self.record.abandoned.iter().any(|ids| ids.contains(&self.start));
        if self.relation == Relation::Divergent || (is_abandoned && sink.replay_can_skip_keys) {
            return Some(StaleCause::Diverged);
        }
        if self.storage.is_none() {
            return Some(StaleCause::LostHistory.if_keys_can_be_skipped(sink));
        }
        if written.is_unlogged && (self.latest > self.start || self.record.lacks_checkpoints) {
            return Some(StaleCause::Unlogged);
        }

        let needs_log = !written.logs.is_empty() && self.needs_history(point);
        (needs_log && !self.has_log).then_some(StaleCause::IncompleteLog)
    }
}

/// Reads the runs that may have written after `point`. Its origin comes first, and each lineage precedes its
/// descendants. `current_logs` are the undo logs of `plan`.
pub(super) fn read_later_runs(
    mut records: BTreeMap<String, FoundRecord>,
    point: &RestorePoint,
    plan: &PlanInfo,
    current_logs: &BTreeSet<u64>,
) -> Result<Vec<LaterRun>, Error> {
    let origin = records.remove(&point.lineage).expect("a search always has the origin");
    let family = origin.record.family.clone();
    let taken_ms = point.taken_ms.max(origin.record.imported_ms);
    let mut records = Vec::from_iter(records.into_values());
    let mut runs = vec![LaterRun::read(origin, Relation::Origin, point)?];

    let mut visited = 0;
    while let Some(lineage) = runs.get(visited).map(|run| run.record.lineage.clone()) {
        let is_child = |found: &mut FoundRecord| {
            let parent = found.record.parent.as_ref();
            parent.is_some_and(|parent| parent.lineage == lineage && parent.checkpoint >= point.checkpoint)
        };
        for found in records.extract_if(.., is_child) {
            runs.push(LaterRun::read(found, Relation::Descendant, point)?);
        }
        visited += 1;
    }

    for found in records {
        let relation = if found.record.family == family { Relation::Divergent } else { Relation::Unrelated };
        if relation == Relation::Divergent || may_be_rerun(&found.record, plan, current_logs, taken_ms) {
            let run = LaterRun::read(found, relation, point)?;
            if run.record.active_ms > taken_ms {
                runs.push(run);
            }
        }
    }
    Ok(runs)
}

/// Whether an unrelated lineage writes a table of the plan, and is new since `taken_ms` or has the same query.
fn may_be_rerun(
    record: &HistoryRecord,
    plan: &PlanInfo,
    current_logs: &BTreeSet<u64>,
    taken_ms: Timestamp,
) -> bool {
    let mut shared = plan.results.iter().filter_map(|sink| record.sinks.get(&sink.target));
    shared.any(|written| {
        record.created_ms > taken_ms || written.logs.keys().any(|log| current_logs.contains(log))
    })
}
