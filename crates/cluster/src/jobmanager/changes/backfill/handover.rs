//! Brings a table's shadow job level with the job that it replaces, so that the takeover moves no reader back.
//!
//! Both jobs read the same input, but each shows it as of its own last checkpoint, and their positions cannot be
//! compared. So the old job starts no more checkpoints, and the shadow job then takes two. If its sources had nothing
//! to read between those, the second reflects all the input that the old job shows.
//!
//! Invariant: a hold expires by itself, so a leader that fails here freezes no table.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_coordination::jobs::{Job, JobState};
use streamkeeper_dataflow::base::ids::CheckpointId;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::base::poll::poll_until;
use streamkeeper_queryable::versions::ShardDetails;
use streamkeeper_queryable::{ExpectedSchema, ShardError, ShardQuery};

use crate::jobmanager::handle::JobManagerHandle;
use crate::tables::rebuilds::Group;

/// How long a hold lasts unless it is renewed. It covers the catalog write and the cancellation that follow.
const HOLD_DURATION: Duration = Duration::from_secs(10);

/// The time between the two checkpoints. It exceeds the pause between two fetches of a source that has caught up.
const QUIET_PERIOD: Duration = Duration::from_millis(150);

/// The old job resumes if the shadow job's two checkpoints take this long, plus the time of this many usual ones.
const BASE_TIMEOUT: Duration = Duration::from_secs(5);
const TIMEOUT_CHECKPOINTS: u32 = 4;

/// How long the shards may take to show a completed checkpoint.
const VISIBILITY_TIMEOUT: Duration = Duration::from_millis(500);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The held checkpoints of a group's old jobs. They resume when this is dropped.
pub(super) struct Handover<'a> {
    handle: &'a JobManagerHandle,
    /// The id of each old job's next checkpoint when its hold began, if the job had a master.
    next_checkpoints: BTreeMap<JobId, Option<CheckpointId>>,
}

impl<'a> Handover<'a> {
    /// Holds the old jobs, and lets the shadow jobs overtake them. Returns `None` if a shadow job cannot do so now.
    pub(super) fn prepare(handle: &'a JobManagerHandle, group: &Group<'_>) -> Result<Option<Self>> {
        let mut old_jobs = Vec::new();
        let mut shadows = Vec::new();
        for table in group.tables_in_order() {
            let [job, shadow] = Vec::from_iter(group.details(&table).jobs())[..] else { continue };
            if !handle.is_following(shadow)? || !handle.has_caught_up_at(shadow, 0)? {
                return Ok(None);
            }
            old_jobs.push(job);
            shadows.push(shadow);
        }

        let mut handover = Self { handle, next_checkpoints: BTreeMap::new() };
        for job in old_jobs {
            handover.next_checkpoints.insert(job, handle.hold_checkpoints(job, HOLD_DURATION)?);
        }
        for shadow in shadows {
            match handover.overtake_with(shadow) {
                Ok(true) => {}
                Ok(false) | Err(Error::InvalidJob { .. }) => return Ok(None),
                Err(error) => return Err(error),
            }
        }
        Ok(Some(handover))
    }

    /// Extends the holds, and returns whether no old job has started a checkpoint. A user can still request one.
    pub(super) fn renew(&self) -> Result<bool> {
        for (job, next_checkpoint) in &self.next_checkpoints {
            if self.handle.hold_checkpoints(*job, HOLD_DURATION)? != *next_checkpoint {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Takes the two checkpoints of a shadow job, and returns whether it shows the second without a backlog.
    fn overtake_with(&self, shadow: JobId) -> Result<bool> {
        let view = self.handle.job(shadow)?;
        let usual_ms =
            view.and_then(|view| Some(view.history.latest_completed()?.duration_ms())).unwrap_or(0);
        let deadline = Instant::now()
            + BASE_TIMEOUT
            + Duration::from_millis(usual_ms.unsigned_abs()) * TIMEOUT_CHECKPOINTS;

        let should_wait =
            || Ok(Instant::now() < deadline && self.renew()? && self.handle.is_following(shadow)?);
        self.handle.checkpoint_while(shadow, should_wait)?;
        std::thread::sleep(QUIET_PERIOD);
        let checkpoint = self.handle.checkpoint_while(shadow, should_wait)?;

        poll_until(POLL_INTERVAL, VISIBILITY_TIMEOUT, || self.handle.has_caught_up_at(shadow, checkpoint))
    }
}

impl Drop for Handover<'_> {
    fn drop(&mut self) {
        for job in self.next_checkpoints.keys() {
            // This fails only if the JobManager has stopped, together with its job masters.
            let _ = self.handle.hold_checkpoints(*job, Duration::ZERO);
        }
    }
}

impl JobManagerHandle {
    /// Whether all shards of a job are readable, and show `checkpoint` or a later one without a backlog.
    pub(super) fn is_filled(&self, id: &str, job: &Job, checkpoint: CheckpointId) -> bool {
        let is_current = |details: &ShardDetails| {
            let latest = details.versions.first();
            details.is_caught_up && latest.is_some_and(|latest| latest.version.checkpoint >= checkpoint)
        };
        let query_shards = || -> std::result::Result<bool, ShardError> {
            let location = self.directory().locate_job(id, job)?;
            let mut is_filled = true;
            for (_, response) in location.ask_all(&ExpectedSchema::default(), &ShardQuery::Status)? {
                is_filled &= response.details().is_some_and(is_current);
                response.read(&mut |_| true)?;
            }
            Ok(is_filled)
        };
        // Treat an error as not caught up: a job that is starting or restarting does not respond.
        query_shards().unwrap_or(false)
    }

    fn has_caught_up_at(&self, shadow: JobId, checkpoint: CheckpointId) -> Result<bool> {
        let documents = self.read_job_documents(shadow)?;
        Ok(documents.is_some_and(|job| self.is_filled(&shadow.to_string(), &job, checkpoint)))
    }

    /// Whether a job runs and reaches its sources. A source that is cut off has nothing to read either.
    pub(super) fn is_following(&self, job: JobId) -> Result<bool> {
        let Some(view) = self.job(job)? else { return Ok(false) };
        let mut subtasks = view.vertices.iter().flat_map(|vertex| &vertex.subtasks);
        Ok(view.state == JobState::Running && subtasks.all(|subtask| subtask.source.unconfirmed.is_none()))
    }
}
