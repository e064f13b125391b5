//! Releases the slots that the cluster has named for an `INSERT` job, once that job's last checkpoint is gone.
//!
//! The intent is stored while the job runs, and then records its last checkpoint, because the job's result may be
//! evicted first. A later job that reads the slot takes the intent over.
//!
//! Invariant: a slot stays if the job can resume without that checkpoint, for example from a savepoint. A savepoint
//! belongs to the user, who can move it, so its absence proves nothing.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Instant;

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{EventFilter, Kind};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::Versioned;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{JobResult, JobRole, JobSpec, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::checkpoint::backfill::source_progress;
use streamkeeper_dataflow::checkpoint::location::CheckpointLocation;
use streamkeeper_dataflow::checkpoint::storage::MANIFEST_FILE;
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_dataflow::job::open;
use streamkeeper_files::disk;

use super::RETRY_DELAY;
use super::steps::{ReleaseCondition, SlotRelease};
use crate::jobmanager::documents::{expiry, retained_spec, stop_savepoint};
use crate::jobmanager::handle::JobManagerHandle;
use crate::plan_version::generations;
use crate::planner::{PlanError, ReplicationSlot};

/// The slots of the live `INSERT` jobs. It only avoids planning a job again.
#[derive(Default)]
pub(super) struct InsertJobSlots {
    /// The version of each job's spec, and its slots.
    by_job: BTreeMap<JobId, (i32, Vec<ReplicationSlot>)>,
    pub(super) planning_failed_at: Option<Instant>,
}

impl InsertJobSlots {
    /// Returns whether a job with slots has started, changed or ended.
    pub(super) fn update(&mut self, handle: &JobManagerHandle, jobs: &JobsView) -> bool {
        let specs = jobs.live().filter_map(|(id, job)| Some((id.parse::<JobId>().ok()?, job.spec.as_ref()?)));
        let specs = BTreeMap::from_iter(specs);

        let mut has_changed = false;
        self.by_job.retain(|job, (version, slots)| {
            let is_current = specs.get(job).is_some_and(|spec| spec.version == *version);
            has_changed |= !is_current && !slots.is_empty();
            is_current
        });
        if self.planning_failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY) {
            return has_changed;
        }

        for (job, spec) in specs {
            let Entry::Vacant(entry) = self.by_job.entry(job) else { continue };
            let slots =
                if may_read_slots(&spec.value) { handle.slots_of(&spec.value) } else { Ok(Vec::new()) };
            match slots {
                Ok(slots) => has_changed |= !entry.insert((spec.version, slots)).1.is_empty(),
                // The job reports that itself.
                Err(_) => self.planning_failed_at = Some(Instant::now()),
            }
        }
        has_changed
    }

    /// Makes each job determine the lifetime of its slots, unless an upgrade or a backfill does.
    pub(super) fn store_intents(&self, handle: &JobManagerHandle) -> Result<()> {
        let mut stored = handle.intents::<SlotRelease>(IntentKind::SlotRelease)?;
        for (&job, (_, slots)) in &self.by_job {
            for slot in slots {
                let earlier = stored.iter().find(|(_, earlier)| earlier.value.slot.is_same(slot));
                let (name, version) = match earlier {
                    None if slot.is_derived => (JobId::random().to_string(), None),
                    Some((name, earlier)) if earlier.value.condition.passes_to(job) => {
                        (name.clone(), Some(earlier.version))
                    }
                    _ => continue,
                };

                if let (false, Some(version)) = (slot.is_derived, version) {
                    // The user has adopted the slot by naming it.
                    handle.delete_intent(IntentKind::SlotRelease, &name, version)?;
                } else {
                    let release =
                        SlotRelease { slot: slot.clone(), condition: ReleaseCondition::Running { job } };
                    handle.write_intent(IntentKind::SlotRelease, &name, &release, version)?;
                }
                stored = handle.intents(IntentKind::SlotRelease)?;
            }
        }
        Ok(())
    }
}

/// Whether the job may read a slot that is its own. That of a shadow job belongs to its backfill. The search spares most
/// jobs the planning.
fn may_read_slots(spec: &JobSpec) -> bool {
    matches!(spec.role(), JobRole::Ordinary)
        && !generations(spec).is_shadow()
        && spec.statements.iter().any(|statement| statement.contains("postgres-cdc"))
}

impl JobManagerHandle {
    /// Replaces the intent of a job that has ended by one for its last checkpoint, or deletes it if the slot must stay.
    pub(super) fn record_job_end(
        &self,
        name: &str,
        stored: Versioned<SlotRelease>,
        job: JobId,
        result: Option<&JobResult>,
    ) -> Result<()> {
        let slot = stored.value.slot;
        let condition = match result {
            Some(result) if !self.may_resume_from_savepoint(job, result)? => {
                last_checkpoint_condition(result)
            }
            _ => None,
        };
        let Some(condition) = condition else {
            tracing::info!("job {job} may need the replication slot {slot} to resume, so it stays");
            return self.delete_intent(IntentKind::SlotRelease, name, stored.version);
        };
        self.write_intent(
            IntentKind::SlotRelease,
            name,
            &SlotRelease { slot, condition },
            Some(stored.version),
        )
    }

    /// Whether the slots still have the changes after the job's latest savepoint, or after the state that it restored.
    fn may_resume_from_savepoint(&self, job: JobId, result: &JobResult) -> Result<bool> {
        let (None, Some(spec)) = (stop_savepoint::load(result), retained_spec::load(result)) else {
            return Ok(true);
        };

        let events =
            self.journal().select(&EventFilter { job: Some(job.to_string()), ..EventFilter::default() });
        let savepoint = events.into_iter().rfind(|event| event.kind == Kind::SavepointCompleted);
        let can_resume = match (savepoint, spec.configuration.get(RECOVERY_PATH)) {
            (Some(savepoint), _) => {
                self.can_resume(&spec, Path::new(&savepoint.subject)).map(|can| can != Some(false))
            }
            // The restored state is usually an earlier job's checkpoint, which has expired long ago.
            (None, Some(restored)) => {
                self.can_resume(&spec, Path::new(restored)).map(|can| can == Some(true))
            }
            (None, None) => Ok(false),
        };
        can_resume.map_err(|error| Error::invalid_job(spec.name.clone(), error))
    }

    /// Whether a job's slots have all changes after the state at `path`. `None` if that state is unreadable.
    fn can_resume(&self, spec: &JobSpec, path: &Path) -> std::result::Result<Option<bool>, PlanError> {
        let Ok((storage, manifest)) = open(path) else { return Ok(None) };
        let graph = self.planner.plan(spec)?.graph;
        let Ok(progress) = source_progress(&graph, &storage, manifest.checkpoint) else { return Ok(None) };
        Ok(Some(self.planner.lost_changes(spec, progress)?.is_none()))
    }
}

/// When an ended job's checkpoints are gone. `None` if it never had one, because its rerun then reads the slot's backlog,
/// and if it has pinned checkpoints, which do not expire.
fn last_checkpoint_condition(result: &JobResult) -> Option<ReleaseCondition> {
    let pointer = &result.checkpoint;
    if !pointer.kept.is_empty() {
        return None;
    }

    let expires_ms = expiry::load(result);
    let Some(checkpoint) = pointer.latest() else { return expires_ms.map(|_| ReleaseCondition::Unused) };
    let directory = PathBuf::from(&pointer.directory);
    let location = CheckpointLocation { directory, chain_id: pointer.chain_id.clone(), checkpoint };
    Some(ReleaseCondition::Checkpointed { checkpoint: location.path(), expires_ms })
}

/// Whether the checkpoint at `path` has expired, or is known to be deleted.
pub(super) fn is_gone(path: &Path, expires_ms: Option<u64>) -> bool {
    if expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms().unsigned_abs()) {
        return true;
    }

    // An empty or missing checkpoint directory may be a disk that is not mounted, or that was moved.
    let is_mounted = |directory: &Path| disk::list(directory).is_ok_and(|entries| !entries.is_empty());
    let is_missing = match disk::list(path) {
        Ok(entries) => entries.iter().all(|(name, _)| name != MANIFEST_FILE),
        Err(error) => error.kind() == ErrorKind::NotFound,
    };
    is_missing && path.ancestors().nth(2).is_some_and(is_mounted)
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::jobs::CheckpointPointer;

    use super::*;

    fn result(retained: &[u64], kept: &[u64], expires_ms: Option<u64>) -> JobResult {
        let checkpoint = CheckpointPointer {
            chain_id: "chain".into(),
            directory: "/checkpoints".into(),
            retained: retained.to_vec(),
            kept: kept.to_vec(),
        };
        let mut result = JobResult { checkpoint, ..JobResult::default() };
        if let Some(expires_ms) = expires_ms {
            expiry::store(&mut result.details, expires_ms);
        }
        result
    }

    #[test]
    fn slot_follows_the_last_checkpoint_and_stays_if_there_never_was_one() {
        let checkpoint = PathBuf::from("/checkpoints/chain/chk-7");
        assert_eq!(
            last_checkpoint_condition(&result(&[6, 7], &[], Some(5))),
            Some(ReleaseCondition::Checkpointed { checkpoint, expires_ms: Some(5) })
        );
        assert_eq!(last_checkpoint_condition(&result(&[], &[], Some(5))), Some(ReleaseCondition::Unused));
        assert_eq!(last_checkpoint_condition(&result(&[], &[], None)), None);
        assert_eq!(last_checkpoint_condition(&result(&[7], &[3], Some(5))), None);
    }

    #[test]
    fn checkpoint_on_an_empty_mount_point_is_not_gone() {
        let directory = tempfile::tempdir().unwrap();
        let checkpoint = directory.path().join("chain/chk-7");
        assert!(!is_gone(&checkpoint, None));

        std::fs::create_dir_all(&checkpoint).unwrap();
        std::fs::write(checkpoint.join(MANIFEST_FILE), "").unwrap();
        assert!(!is_gone(&checkpoint, Some(u64::MAX)));
        assert!(is_gone(&checkpoint, Some(1)));

        std::fs::remove_dir_all(&checkpoint).unwrap();
        assert!(is_gone(&checkpoint, None));
    }
}
