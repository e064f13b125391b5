//! Decides whether a replication slot may be dropped. Performs no I/O.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use streamkeeper_cluster_common::error::Result;
use streamkeeper_coordination::catalog::CatalogObject;
use streamkeeper_coordination::jobs::{Job, JobSpec, JobsView};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_queryable::TableName;

use crate::jobmanager::documents::desired::last_upgrade;
use crate::jobmanager::tables::supervisor::steps::references;
use crate::planner::ReplicationSlot;
use crate::tables::{generation, job_of};

/// An upgrade that has not been stored this long after its releases never will be.
const REQUEST_TIMEOUT_MS: i64 = 120_000;

/// When a slot may be dropped.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ReleaseCondition {
    /// As soon as no job reads it.
    Unused,
    /// After this upgrade has ended, unless the job still reads it.
    Upgraded { job: JobId, upgrade: String, requested_ms: i64 },
    /// Once the table no longer needs this refresh job.
    Retired { table: TableName, job: JobId, generation: Option<String>, submitted_ms: u64 },
    /// Not while this `INSERT` job runs. Its end determines the next condition.
    Running { job: JobId },
    /// Once the last checkpoint of an ended job has expired, or is deleted.
    Checkpointed { checkpoint: PathBuf, expires_ms: Option<u64> },
}

/// The stored intent to drop a slot.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct SlotRelease {
    pub(crate) slot: ReplicationSlot,
    pub(crate) condition: ReleaseCondition,
}

/// The `old` slots that a version with the `new` slots does not read.
pub(crate) fn replaced_slots(old: Vec<ReplicationSlot>, new: &[ReplicationSlot]) -> Vec<ReplicationSlot> {
    // A slot with an old name at a new address may be the same slot.
    let moved = Vec::from_iter(new.iter().filter(|slot| !old.iter().any(|old| old.is_same(slot))));
    let is_read = |slot: &ReplicationSlot| {
        new.iter().any(|new| new.is_same(slot)) || moved.iter().any(|moved| moved.name == slot.name)
    };
    old.into_iter().filter(|slot| !is_read(slot)).collect()
}

/// What the leader does about a release.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Wait,
    /// Delete the intent, because a job continues to read the slot.
    Dismiss,
    /// Delete the intent, and warn that this ended job may need the slot to resume.
    Retain(JobId),
    /// Drop the slot, and then delete the intent.
    Drop,
}

impl ReleaseCondition {
    /// Whether the condition concerns an earlier job, so that the live job `reader` determines the slot's lifetime.
    pub(super) fn passes_to(&self, reader: JobId) -> bool {
        match self {
            Self::Running { job } => *job != reader,
            Self::Checkpointed { .. } => true,
            Self::Unused | Self::Upgraded { .. } | Self::Retired { .. } => false,
        }
    }

    /// The condition for the slots of a table's refresh job.
    pub(crate) fn retired(table: &TableName, job: JobId, spec: &JobSpec) -> Self {
        let generation = generation::of(spec).map(str::to_owned);
        Self::Retired { table: table.clone(), job, generation, submitted_ms: spec.submitted_ms }
    }
}

/// The step that a release's condition allows. A drop must also pass [`check_readers`].
///
/// `is_obsolete` says whether the job of a [`ReleaseCondition::Retired`] has ended, and its table no longer needs it, or
/// whether the checkpoint of a [`ReleaseCondition::Checkpointed`] is gone.
pub(crate) fn check_condition(
    release: &SlotRelease,
    jobs: &JobsView,
    is_obsolete: bool,
    slots_of: impl FnOnce(&JobSpec) -> Result<Vec<ReplicationSlot>>,
    now_ms: i64,
) -> Result<Step> {
    let (job, upgrade, requested_ms) = match &release.condition {
        ReleaseCondition::Unused => return Ok(Step::Drop),
        ReleaseCondition::Running { .. } => return Ok(Step::Wait),
        ReleaseCondition::Retired { .. } | ReleaseCondition::Checkpointed { .. } => {
            return Ok(if is_obsolete { Step::Drop } else { Step::Wait });
        }
        ReleaseCondition::Upgraded { job, upgrade, requested_ms } => (job, upgrade, requested_ms),
    };

    // An ended job is resumed under the id of its upgrade.
    let successor = jobs.job(upgrade);
    let documents = successor.or(jobs.job(&job.to_string()));
    let last = documents.and_then(|documents| last_upgrade(documents));
    let is_stored = successor.is_some() || last.as_ref().is_some_and(|last| last.id == *upgrade);
    if last.is_some_and(|last| !last.has_ended())
        || (!is_stored && now_ms < requested_ms + REQUEST_TIMEOUT_MS)
    {
        return Ok(Step::Wait);
    }

    let Some(spec) = documents.and_then(|documents| documents.spec.as_ref()) else {
        return Ok(Step::Retain(*job));
    };
    let is_read = slots_of(&spec.value)?.iter().any(|read| read.name == release.slot.name);
    Ok(if is_read { Step::Dismiss } else { Step::Drop })
}

/// The step for a slot whose condition holds, given the slots that the live jobs read.
pub(crate) fn check_readers<'a>(
    slot: &ReplicationSlot,
    mut live_slots: impl Iterator<Item = &'a ReplicationSlot>,
) -> Step {
    if !live_slots.any(|read| read.is_same(slot)) {
        Step::Drop
    } else if slot.is_exclusive {
        Step::Wait
    } else {
        // Another job has adopted a slot that the user has named.
        Step::Dismiss
    }
}

/// What is stored about a table, and about one of its earlier jobs.
pub(crate) struct RetirementFacts {
    pub(crate) table: Option<CatalogObject>,
    /// The spec of the table's current job.
    pub(crate) current_spec: Option<JobSpec>,
    /// The documents of the earlier job.
    pub(crate) documents: Option<Job>,
}

impl RetirementFacts {
    /// Whether the earlier `job` has ended, and its table no longer needs its slots.
    pub(crate) fn is_retired(&self, job: JobId, generation: Option<&str>, submitted_ms: u64) -> bool {
        let has_ended = self.documents.as_ref().is_none_or(|documents| documents.result.is_some());
        let Some(table) = &self.table else { return has_ended };

        // A replacement can end just before it takes over, and is then resumed like any job of the table.
        if references(table, job) {
            return false;
        }
        let is_independent = |current| is_independent(current, generation, submitted_ms);
        has_ended && (job_of(table).is_none() || self.current_spec.as_ref().is_some_and(is_independent))
    }
}

/// Whether a table's `current` job does without the slots of the job with this generation and submission time.
fn is_independent(current: &JobSpec, generation: Option<&str>, submitted_ms: u64) -> bool {
    // A later job that starts from a savepoint reads the slots that the savepoint records.
    let may_resume =
        current.configuration.contains_key(RECOVERY_PATH) && current.submitted_ms >= submitted_ms;
    generation::of(current) != generation && !may_resume
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOB: JobId = JobId([1; 16]);

    fn slot(name: &str, place: &str, is_exclusive: bool) -> ReplicationSlot {
        ReplicationSlot {
            name: name.to_owned(),
            place: place.to_owned(),
            is_exclusive,
            is_derived: false,
            options: std::collections::BTreeMap::new(),
        }
    }

    fn step(condition: ReleaseCondition, is_obsolete: bool, now_ms: i64) -> Step {
        let release = SlotRelease { slot: slot("s", "db", true), condition };
        check_condition(&release, &JobsView::default(), is_obsolete, |_| Ok(Vec::new()), now_ms).unwrap()
    }

    #[test]
    fn slot_stays_while_a_checkpoint_or_a_job_may_need_it() {
        let checkpointed =
            || ReleaseCondition::Checkpointed { checkpoint: "/chk-1".into(), expires_ms: None };
        assert_eq!(step(checkpointed(), false, 0), Step::Wait);
        assert_eq!(step(checkpointed(), true, 0), Step::Drop);
        assert_eq!(step(ReleaseCondition::Running { job: JOB }, true, 0), Step::Wait);
    }

    #[test]
    fn release_waits_for_an_unstored_upgrade_only_until_the_timeout() {
        let upgraded =
            || ReleaseCondition::Upgraded { job: JOB, upgrade: "u".to_owned(), requested_ms: 1000 };
        assert_eq!(step(upgraded(), false, 999 + REQUEST_TIMEOUT_MS), Step::Wait);
        assert_eq!(step(upgraded(), false, 1000 + REQUEST_TIMEOUT_MS), Step::Retain(JOB));
    }

    #[test]
    fn slot_that_a_live_job_reads_is_never_dropped() {
        let live = [slot("s", "db", false)];
        assert_eq!(check_readers(&slot("s", "db", true), live.iter()), Step::Wait);
        assert_eq!(check_readers(&slot("s", "db", false), live.iter()), Step::Dismiss);
        assert_eq!(check_readers(&slot("s", "other", true), live.iter()), Step::Drop);
    }

    #[test]
    fn slot_with_its_old_name_at_a_new_address_is_not_replaced() {
        let old = vec![slot("moved", "db", true), slot("unused", "db", true)];
        assert_eq!(replaced_slots(old, &[slot("moved", "new", true)]), [slot("unused", "db", true)]);
    }

    #[test]
    fn table_needs_the_slots_of_its_generation_and_of_its_savepoint() {
        let mut current = JobSpec { submitted_ms: 20, ..JobSpec::default() };
        current.details.generation = Some("new".to_owned());
        assert!(is_independent(&current, Some("old"), 10));
        assert!(!is_independent(&current, Some("new"), 10));

        current.configuration.insert(RECOVERY_PATH.to_owned(), "/savepoint".to_owned());
        assert!(!is_independent(&current, Some("old"), 10));
    }
}
