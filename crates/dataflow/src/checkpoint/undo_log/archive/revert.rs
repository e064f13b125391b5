//! Decides which sinks a restore can revert, imports their undo logs, and marks the restored state.
//!
//! The latest state of a checkpoint chain continues, as after a crash. An older one needs the chain's
//! complete log since, with the same query. Neither holds once another run has started from the chain,
//! because its writes are in no log that the restore reads.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use streamkeeper_diagnostics::warn;
use streamkeeper_files::disk;

use super::garbage::prune_archive;
use super::record::{ArchiveRecord, StartMark, log_hashes};
use super::restore_point::RestorePoint;
use super::store::{ARCHIVE_DIRECTORY, SEGMENT_DIRECTORY, count_since};
use crate::base::error::Error;
use crate::base::ids::CheckpointId;
use crate::base::time::Timestamp;
use crate::checkpoint::backfill::rewritten_sinks;
use crate::checkpoint::listing::ChainListing;
use crate::checkpoint::location::{RestoreSource, checkpoint_read_error, find};
use crate::checkpoint::savepoint::{START_MARK_FILE, is_checkpoint_directory, write_mark};
use crate::checkpoint::storage::CheckpointStorage;
use crate::checkpoint::undo_log::segment::SegmentName;
use crate::checkpoint::undo_log::{LOG_DIRECTORY, child, group_segments};
use crate::snapshot::generations::Generations;
use crate::snapshot::manifest::Manifest;
use crate::snapshot::plan::PlanInfo;
use crate::snapshot::sink_results::SinkResult;

/// Why a restore cannot revert a sink. It displays as a clause about the sink.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StaleCause {
    /// Another run has started from the restored state, or from another state of its chain.
    AnotherRun,
    /// The job has continued, and the sink has no undo log of all its changes.
    Unlogged,
    /// Another query or a backfill has written the sink, or a version without its log.
    Changed,
    /// The log has been deleted, or has never been retained.
    LostLog,
}

impl fmt::Display for StaleCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::AnotherRun => "another run has since started from the state of that job",
            Self::Unlogged => {
                "the job has run on after that state, and no undo log has all of its later writes"
            }
            Self::Changed => "it has since been backfilled, or written by another version of the query",
            Self::LostLog => "the undo log of its later writes is missing or has expired",
        })
    }
}

/// A keyed sink whose contents are unknown after a restore, although its query is that of the restored state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StaleSink {
    /// The table's name.
    pub name: String,
    /// Why the restore cannot revert the sink.
    pub cause: StaleCause,
}

/// The sinks that a new job with this checkpoint `directory` could not revert to the `manifest` at `path`. Writes
/// nothing.
///
/// # Errors
/// When the storage fails.
pub fn find_stale_sinks(
    plan: &PlanInfo,
    path: &Path,
    manifest: &Manifest,
    directory: Option<&Path>,
) -> Result<Vec<StaleSink>, Error> {
    let sinks = continued_sinks(plan, manifest);
    if sinks.is_empty() {
        return Ok(Vec::new());
    }

    let mut point = RestorePoint::of(manifest);
    let path = match find(path)? {
        RestoreSource::Savepoint(path) => path,
        RestoreSource::Checkpoint(location) => {
            point.directory = Some(location.directory.clone());
            location.path()
        }
    };
    let origin = Origin::read(point, path, directory)?;

    let logs = PlanLogs::of(plan);
    let stale_sink = |sink: &SinkResult| {
        let cause = origin.stale_cause(sink, &logs)?;
        Some(StaleSink { name: sink.name.clone(), cause })
    };
    Ok(sinks.into_iter().filter_map(stale_sink).collect())
}

/// The sinks that another run has written since the `latest` checkpoint of the chain in `storage`.
pub fn find_stale_sinks_on_resume(
    plan: &PlanInfo,
    storage: &CheckpointStorage,
    latest: &Manifest,
) -> Result<Vec<StaleSink>, Error> {
    let mut sinks = continued_sinks(plan, latest);
    if !sinks.is_empty() {
        let path = PathBuf::from(storage.path_of(latest.checkpoint));
        let mark = storage.read_start_mark()?;
        if !is_marked(&path, latest.timestamp_ms, mark.as_ref())? {
            sinks.clear();
        }
    }
    let stale_sink = |sink: &SinkResult| StaleSink { name: sink.name.clone(), cause: StaleCause::AnotherRun };
    Ok(sinks.into_iter().map(stale_sink).collect())
}

/// Whether another run has written the sinks after the state at `path`.
fn is_marked(path: &Path, taken_ms: Timestamp, mark: Option<&StartMark>) -> Result<bool, Error> {
    if mark.is_some_and(|mark| mark.follows(taken_ms)) {
        return Ok(true);
    }
    disk::try_is_file(&path.join(START_MARK_FILE)).map_err(|error| checkpoint_read_error(path, &error))
}

/// The keyed sinks that continue their result in `manifest`.
fn continued_sinks<'a>(plan: &'a PlanInfo, manifest: &Manifest) -> Vec<&'a SinkResult> {
    let rewritten = rewritten_sinks(plan, manifest);
    plan.results.iter().filter(|sink| sink.is_upserted && !rewritten.contains(&sink.name)).collect()
}

/// The undo logs of the restoring job.
struct PlanLogs {
    generations: Generations,
    all: BTreeSet<u64>,
}

impl PlanLogs {
    fn of(plan: &PlanInfo) -> Self {
        let generations = Generations::of(&plan.record);
        let all = plan.results.iter().flat_map(|sink| log_hashes(sink, &generations)).collect();
        Self { generations, all }
    }
}

/// A restored state, and what its chain has done since.
pub(super) struct Origin {
    point: RestorePoint,
    /// The directory of the savepoint or checkpoint.
    path: PathBuf,
    storage: CheckpointStorage,
    record: Option<ArchiveRecord>,
    mark: Option<StartMark>,
    is_marked: bool,
    /// The last completed checkpoint of the chain, or 0.
    latest: CheckpointId,
    /// The time of the chain's newest known state.
    newest_ms: Timestamp,
    /// Whether the chain and its archive have all segments that follow the state.
    has_log: bool,
}

impl Origin {
    /// Reads the origin of the state at `path`. `own_directory` is the checkpoint directory of the restoring job.
    pub(super) fn read(
        point: RestorePoint,
        path: PathBuf,
        own_directory: Option<&Path>,
    ) -> Result<Self, Error> {
        let storage = match locate_archive(&point, &path).or(own_directory) {
            Some(directory) => CheckpointStorage::unchecked(directory, &point.chain_id)?,
            None => CheckpointStorage::in_memory(&point.chain_id)?,
        };
        // List the chain first, because a job that ends completes its record before it deletes the chain.
        let listing = storage.list()?;
        let record = storage.read_record()?;
        let mark = storage.read_start_mark()?;

        let listed = listing.marked.last().copied();
        let listed = listed.or_else(|| storage.latest_published(listing.manifests.last().copied()));
        let ended_at = record.as_ref().and_then(|record| record.ended_at);
        let savepoints = record.iter().flat_map(|record| &record.savepoints);
        let mut origin = Self {
            is_marked: is_marked(&path, point.taken_ms, mark.as_ref())?,
            latest: listed.max(ended_at).unwrap_or(0),
            newest_ms: savepoints.map(|savepoint| savepoint.taken_ms).fold(point.taken_ms, Timestamp::max),
            has_log: false,
            point,
            path,
            storage,
            record,
            mark,
        };
        if let Some(listed) = listed.filter(|listed| *listed > origin.point.checkpoint) {
            origin.verify_record(listed);
        }
        if !origin.is_marked && !origin.is_latest_checkpoint() {
            origin.has_log = origin.check_log(&listing)?;
        }
        Ok(origin)
    }

    fn verify_record(&mut self, latest: CheckpointId) {
        match self.storage.manifest(latest) {
            Ok(manifest) => {
                self.newest_ms = self.newest_ms.max(manifest.timestamp_ms);
                self.record.iter_mut().for_each(|record| record.verify(&manifest));
            }
            // A job that has ended has verified its record, and then deletes its checkpoints.
            Err(_) if self.has_ended() => {}
            // A corrupt checkpoint may be the reason for restoring an older one.
            Err(error) => {
                warn!(Speed, "cannot read what was written after the restored state: {error}");
                self.record = None;
            }
        }
    }

    fn has_ended(&self) -> bool {
        self.record.as_ref().is_some_and(|record| record.ended_at.is_some())
    }

    fn is_checkpoint(&self) -> bool {
        is_checkpoint_directory(&self.path)
    }

    /// Whether the chain would itself resume from the state.
    fn is_latest(&self) -> bool {
        !self.point.is_outlived && self.latest <= self.point.checkpoint
    }

    /// The import of such a state has already copied all of its log.
    fn is_latest_checkpoint(&self) -> bool {
        self.is_checkpoint() && self.is_latest()
    }

    fn check_log(&self, listing: &ChainListing) -> Result<bool, Error> {
        let Some(record) = &self.record else { return Ok(false) };
        let checkpoint = self.point.checkpoint;
        if self.is_checkpoint() {
            // The expiry of a later checkpoint leaves a gap in the ids, and deletes all segments before its end.
            let mut later = BTreeSet::from_iter(listing.manifests.range(checkpoint + 1..).copied());
            later.insert(self.latest);
            return match later.into_iter().zip(checkpoint + 1..).find(|(id, expected)| id != expected) {
                Some((after_gap, _)) => Ok(!self.storage.logged_segments(0..after_gap)?.is_empty()),
                None => Ok(true),
            };
        }

        let Some(savepoint) = record.savepoint(&self.point) else { return Ok(false) };
        if record.ended_at.is_none() {
            return Ok(!listing.files.is_empty());
        }
        Ok(count_since(&self.storage.archived_segments()?, checkpoint) >= savepoint.archived_files)
    }

    fn stale_cause(&self, sink: &SinkResult, logs: &PlanLogs) -> Option<StaleCause> {
        if self.is_latest() && !self.is_marked {
            return None;
        }
        self.map_logs(sink, logs).err()
    }

    /// Maps the logs that revert `sink` to those of the restoring job.
    fn map_logs(&self, sink: &SinkResult, logs: &PlanLogs) -> Result<Vec<(u64, u64)>, StaleCause> {
        if self.is_marked {
            return Err(StaleCause::AnotherRun);
        }
        if !sink.has_complete_undo_log {
            return Err(StaleCause::Unlogged);
        }
        let record = self.record.as_ref().ok_or(StaleCause::LostLog)?;
        let written = record.sinks.get(&sink.target).filter(|written| written.since <= self.point.checkpoint);
        let written = written.ok_or(StaleCause::Changed)?;
        if !self.has_log {
            return Err(StaleCause::LostLog);
        }

        let own = log_hashes(sink, &logs.generations);
        let mut mapped = Vec::new();
        for (log, name) in &written.logs {
            match own.as_slice() {
                _ if own.contains(log) => mapped.push((*log, *log)),
                // Another sink of the job writes the same table.
                _ if logs.all.contains(log) => {}
                [only] if *name == sink.name => mapped.push((*log, *only)),
                _ => return Err(StaleCause::Changed),
            }
        }
        Ok(mapped)
    }

    /// Copies the logs of the sinks that can be reverted to the log in `target`. Idempotent.
    pub(super) fn import_logs(
        &self,
        plan: &PlanInfo,
        manifest: &Manifest,
        target: &CheckpointStorage,
    ) -> Result<(), Error> {
        let plan_logs = PlanLogs::of(plan);
        let sinks = continued_sinks(plan, manifest).into_iter();
        let logs =
            BTreeMap::from_iter(sinks.filter_map(|sink| self.map_logs(sink, &plan_logs).ok()).flatten());
        if logs.is_empty() {
            return Ok(());
        }

        // The barrier from which the segments are read in the chain, instead of in the archive.
        let restored = self.point.checkpoint;
        let boundary = match (self.is_checkpoint(), self.has_ended()) {
            (true, _) => restored,
            (false, true) => CheckpointId::MAX,
            (false, false) => self.latest.max(restored),
        };
        let logged = self.storage.logged_segments(boundary..CheckpointId::MAX)?;
        let mut archived = self.storage.archived_segments()?;
        archived.retain(|segment| (restored..boundary).contains(&segment.name.barrier));

        let mut sequence = 0;
        let archive = self.storage.archive_path(SEGMENT_DIRECTORY);
        for (directory, segments) in [(archive, archived), (self.storage.path(LOG_DIRECTORY), logged)] {
            for group in group_segments(segments) {
                let merged = SegmentName::of_merged(&group);
                let Some(log) = merged.writer.target.and_then(|log| logs.get(&log)) else { continue };
                let writer = merged.writer.identified_by(*log);
                let name = SegmentName { writer, barrier: restored, sequence, ..merged };
                let contents = self.storage.read_segments(&directory, &group)?.concat();
                target.put_log_file(&child(&target.path(LOG_DIRECTORY), name), contents, restored)?;
                sequence += 1;
            }
        }
        Ok(())
    }

    /// Marks that a run starts from the state. The mark beside the state outlasts the checkpoint directory. That in
    /// the archive applies to the chain's other states too, and to a read-only savepoint.
    pub(super) fn mark_started(self) -> Result<(), Error> {
        let beside_state = write_mark(&self.path, START_MARK_FILE)
            .map_err(|error| checkpoint_read_error(&self.path, &error));
        let Some(directory) = self.storage.checkpoint_directory() else { return beside_state };

        // The last savepoint may be that of a stop, which needs no archive to continue.
        let last = self.record.as_ref().and_then(|record| record.savepoints.last());
        if let Some(last) = last.filter(|last| last.checkpoint > self.point.checkpoint)
            && let Err(error) = write_mark(&last.path, START_MARK_FILE)
        {
            tracing::debug!("only the archive marks {}: {error}", last.path.display());
        }

        let is_savepoint = !self.is_checkpoint();
        let mut mark = self.mark.unwrap_or_default();
        mark.after_ms = mark.after_ms.max(self.newest_ms);
        mark.savepoints.extend(is_savepoint.then_some(self.path));
        self.storage.write_start_mark(&mark)?;
        prune_archive(&directory, &self.point.chain_id);
        Ok(())
    }
}

/// The checkpoint directory that wrote the state at `path`, unless that has lost its trace or is inaccessible.
fn locate_archive<'a>(point: &'a RestorePoint, path: &Path) -> Option<&'a Path> {
    let directory = point.directory.as_deref()?;
    let trace = match is_checkpoint_directory(path) {
        true => directory.join(&point.chain_id),
        false => directory.join(ARCHIVE_DIRECTORY).join(&point.chain_id),
    };
    match disk::about(&trace) {
        Ok(_) => Some(directory),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            warn!(Speed, "cannot read the undo log in {}: {error}", directory.display());
            None
        }
    }
}
