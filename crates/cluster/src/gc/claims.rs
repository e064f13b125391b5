//! Determines from the jobs' ZooKeeper documents which checkpoints and files are still needed.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::jobs::{CheckpointPointer, Job, JobsView};
use streamkeeper_coordination::layout::JobPart;
use streamkeeper_dataflow::checkpoint::location::{RestoreSource, find, without_scheme};
use streamkeeper_dataflow::config::RECOVERY_PATH;

use crate::jobmanager::documents::{AssignmentDetails, expiry};

/// A checkpoint chain, and the directory that contains it. A chain is the sequence of checkpoints that a
/// job and its successors write to `<directory>/<chain>`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ChainLocation {
    pub(super) directory: PathBuf,
    pub(super) chain_id: String,
}

/// The checkpoints and files of a chain that a job still needs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ChainClaim {
    /// A job that uses the chain.
    pub(super) job: String,
    /// Checkpoints that must be kept.
    pub(super) retained_checkpoints: BTreeSet<u64>,
    /// The files that the kept checkpoints reference, relative to the chain.
    pub(super) files: BTreeSet<String>,
    /// Checkpoints with a higher id than this may be in progress. `None` if the job has ended.
    pub(super) in_progress_after: Option<u64>,
    /// Why nothing in the chain may be deleted.
    pub(super) protection_reason: Option<String>,
}

impl ChainClaim {
    /// Retains the `stored` checkpoints that are newer than the latest one that the job has recorded in
    /// ZooKeeper. Does nothing for an ended job that retains no checkpoint.
    pub(super) fn retain_newer_checkpoints(&mut self, stored: impl Iterator<Item = u64>) {
        if let Some(latest) = self.in_progress_after.or(self.retained_checkpoints.last().copied()) {
            self.retained_checkpoints.extend(stored.filter(|checkpoint| *checkpoint > latest));
        }
    }

    /// Collects the files of the retained checkpoints. `referenced_files` returns `None` for a deleted
    /// checkpoint. Returns `false`, and protects the chain, if a needed checkpoint is unreadable.
    pub(super) fn collect_retained_files(
        &mut self,
        referenced_files: impl Fn(u64) -> Result<Option<BTreeSet<String>>, String>,
    ) -> bool {
        let mut all_read = true;
        for checkpoint in self.retained_checkpoints.clone() {
            let reason = match referenced_files(checkpoint) {
                Ok(Some(files)) => {
                    self.files.extend(files);
                    continue;
                }
                // The job has ended, and its checkpoint was deleted by a user, or by another job that claimed
                // it.
                Ok(None) if self.in_progress_after.is_none() => {
                    self.retained_checkpoints.remove(&checkpoint);
                    continue;
                }
                Ok(None) => format!("checkpoint {checkpoint} is missing"),
                Err(reason) => reason,
            };

            // Protect the whole chain, because the unreadable checkpoint may reference files of others.
            all_read = false;
            self.protection_reason = Some(format!("a required checkpoint is corrupt: {reason}"));
        }
        all_read
    }
}

/// The checkpoints of a chain that a job still needs, as a JobManager reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct NeededCheckpoints {
    /// The checkpoint directory. An empty path matches any directory.
    pub(super) directory: PathBuf,
    #[serde(rename = "lineage")]
    chain_id: String,
    job: String,
    kept: BTreeSet<u64>,
    live_from: Option<u64>,
    untouchable: Option<String>,
}

impl From<(ChainLocation, ChainClaim)> for NeededCheckpoints {
    fn from((ChainLocation { directory, chain_id }, claim): (ChainLocation, ChainClaim)) -> Self {
        let ChainClaim {
            job,
            retained_checkpoints: kept,
            in_progress_after: live_from,
            protection_reason: untouchable,
            ..
        } = claim;
        Self { directory, chain_id, job, kept, live_from, untouchable }
    }
}

impl NeededCheckpoints {
    /// Converts this into a claim whose files are not collected yet.
    pub(super) fn into_claim(self) -> (ChainLocation, ChainClaim) {
        let Self { directory, chain_id, job, kept, live_from, untouchable } = self;
        (
            ChainLocation { directory, chain_id },
            ChainClaim {
                job,
                retained_checkpoints: kept,
                files: BTreeSet::new(),
                in_progress_after: live_from,
                protection_reason: untouchable,
            },
        )
    }
}

/// The checkpoints that all jobs need. Jobs share a chain if one resumes where another has ended. An ended
/// job counts only if its chain still `belongs_to` its id and submission time.
pub(super) fn collect_claims(
    jobs: &JobsView,
    mut belongs_to: impl FnMut(&ChainLocation, &str, u64) -> bool,
) -> BTreeMap<ChainLocation, ChainClaim> {
    let mut claims = BTreeMap::new();
    for (id, job) in jobs.jobs() {
        let result = job.result.as_ref().map(|result| &result.value);
        let is_owner = result.is_none_or(|result| {
            chain_location(&result.checkpoint)
                .is_some_and(|location| belongs_to(&location, id, result.submitted_ms))
        });
        if is_owner {
            add_job_claims(id, job, &mut claims);
        }
    }
    claims
}

fn add_job_claims(id: &str, job: &Job, claims: &mut BTreeMap<ChainLocation, ChainClaim>) {
    let pointer = match &job.result {
        Some(result) => Some(expiry::unexpired_checkpoints(&result.value, now_ms())),
        None => job.checkpoint.as_ref().map(|pointer| pointer.value.clone()),
    };
    let pointer = pointer.as_ref();
    let details =
        job.assignment.as_ref().map(|assignment| AssignmentDetails::from_assignment(&assignment.value));
    let is_corrupt = |part| job.problems.contains_key(&part);
    let mut add =
        |location: ChainLocation, retained: &[u64], in_progress_after: Option<u64>, reason: Option<&str>| {
            let claim: &mut ChainClaim = claims.entry(location).or_default();
            claim.job = id.to_owned();
            claim.retained_checkpoints.extend(retained);
            claim.in_progress_after = claim.in_progress_after.into_iter().chain(in_progress_after).min();
            claim.protection_reason = claim.protection_reason.take().or(reason.map(str::to_owned));
        };

    let is_live = job.result.is_none();
    if let Some((pointer, location)) = pointer.zip(pointer.and_then(chain_location)) {
        add(location, &retained_checkpoints(pointer), if is_live { pointer.latest() } else { None }, None);
    }
    if !is_live {
        return;
    }

    // A job without a completed checkpoint, or with an unreadable document, may need any checkpoint.
    let has_checkpoint = pointer.is_some_and(|pointer| pointer.latest().is_some());
    let has_corrupt_documents =
        [JobPart::Spec, JobPart::Assignment, JobPart::Checkpoint].into_iter().any(is_corrupt);
    let protection_reason = match (has_checkpoint, has_corrupt_documents) {
        (_, true) => Some("its job has unreadable documents"),
        (false, false) => Some("its job has not completed a checkpoint yet"),
        (true, false) => None,
    };
    match details {
        Some(Ok(Some(details))) => {
            // Once a job has its own checkpoint, it no longer needs the one that it was restored from.
            let location = ChainLocation { directory: details.directory, chain_id: details.chain_id };
            let restored: Vec<u64> =
                if has_checkpoint { Vec::new() } else { details.restored.into_iter().collect() };
            add(location.clone(), &restored, protection_reason.map(|_| 0), protection_reason);
            // Claim the retained checkpoints in the assigned directory too. After the directory has moved,
            // the checkpoint pointer names the old one until the next checkpoint.
            if let Some(pointer) = pointer.filter(|pointer| pointer.chain_id == location.chain_id) {
                add(location, &retained_checkpoints(pointer), pointer.latest(), None);
            }
            return;
        }
        _ => {
            // An empty path matches any directory.
            let location = ChainLocation { directory: PathBuf::new(), chain_id: id.to_owned() };
            add(location, &[], Some(0), Some("its job has not been scheduled yet"));
        }
    }

    let configuration = job.spec.as_ref().map(|spec| &spec.value.configuration);
    let recovery = configuration.and_then(|configuration| configuration.get(RECOVERY_PATH));
    // Claim the restore source only if it is a checkpoint, because a savepoint belongs to no chain.
    let restore_source = recovery.and_then(|path| find(&directory(path)).ok());
    if let Some(RestoreSource::Checkpoint(source)) = restore_source {
        let location = ChainLocation { directory: source.directory, chain_id: source.chain_id };
        add(location, &[source.checkpoint], None, protection_reason);
    }
}

/// The location of the chain that a job's [`CheckpointPointer`] names, if any.
fn chain_location(pointer: &CheckpointPointer) -> Option<ChainLocation> {
    let location =
        || ChainLocation { directory: directory(&pointer.directory), chain_id: pointer.chain_id.clone() };
    (!pointer.chain_id.is_empty()).then(location)
}

/// The ids of a job's retained checkpoints, including those that are retained because rows were lost.
fn retained_checkpoints(pointer: &CheckpointPointer) -> Vec<u64> {
    pointer.retained.iter().chain(&pointer.kept).copied().collect()
}

fn directory(text: &str) -> PathBuf {
    PathBuf::from(without_scheme(text))
}

#[cfg(test)]
mod tests {
    use streamkeeper_coordination::Versioned;
    use streamkeeper_coordination::jobs::{Assignment, JobResult, RegionAssignment};

    use super::*;

    const JOB: &str = "00112233445566778899aabbccddeeff";

    fn versioned<T>(value: T) -> Option<Versioned<T>> {
        Some(Versioned { value, version: 0 })
    }

    /// The claim of a job that was restored from checkpoint 3, and has completed these checkpoints.
    fn claim_of_job(completed: &[u64], ended: bool) -> ChainClaim {
        let details = AssignmentDetails {
            directory: "/c".into(),
            chain_id: JOB.into(),
            restored: Some(3),
            ..AssignmentDetails::default()
        };
        let assignment = Assignment {
            regions: vec![RegionAssignment::default()],
            details: serde_json::to_value(details).expect("plain data"),
        };

        let retained = completed.to_vec();
        let kept = Vec::new();
        let pointer = CheckpointPointer { chain_id: JOB.into(), directory: "/c".into(), retained, kept };
        let job = match ended {
            true => Job {
                result: versioned(JobResult { checkpoint: pointer, ..JobResult::default() }),
                ..Job::default()
            },
            false => {
                Job { assignment: versioned(assignment), checkpoint: versioned(pointer), ..Job::default() }
            }
        };

        let mut claims = BTreeMap::new();
        add_job_claims(JOB, &job, &mut claims);
        assert_eq!(claims.len(), 1, "{claims:?}");
        claims.into_values().next().unwrap_or_default()
    }

    #[test]
    fn restored_checkpoint_is_needed_until_the_job_completes_its_own() {
        let started = claim_of_job(&[], false);
        assert_eq!(
            (started.retained_checkpoints, started.protection_reason.is_some()),
            (BTreeSet::from([3]), true)
        );
        let running = claim_of_job(&[7, 8], false);
        assert_eq!((running.retained_checkpoints, running.protection_reason), (BTreeSet::from([7, 8]), None));
    }

    #[test]
    fn moved_checkpoints_are_needed_in_their_new_directory() {
        let details = AssignmentDetails {
            directory: "/new".into(),
            chain_id: JOB.into(),
            ..AssignmentDetails::default()
        };
        let assignment = Assignment {
            regions: vec![RegionAssignment::default()],
            details: serde_json::to_value(details).expect("plain data"),
        };

        let retained = vec![6];
        let kept = vec![2];
        let pointer = CheckpointPointer { chain_id: JOB.into(), directory: "/old".into(), retained, kept };
        let job = Job { assignment: versioned(assignment), checkpoint: versioned(pointer), ..Job::default() };

        let mut claims = BTreeMap::new();
        add_job_claims(JOB, &job, &mut claims);

        for directory in ["/new", "/old"] {
            let claim = &claims[&ChainLocation { directory: directory.into(), chain_id: JOB.into() }];
            assert_eq!(
                (&claim.retained_checkpoints, claim.in_progress_after),
                (&BTreeSet::from([2, 6]), Some(6)),
                "{directory}"
            );
        }
    }

    #[test]
    fn ended_job_does_not_retain_the_files_of_a_deleted_checkpoint() {
        let files_without_checkpoint_7 = |checkpoint| {
            Ok((checkpoint != 7).then(|| BTreeSet::from([format!("chk-{checkpoint}/_metadata")])))
        };
        let mut ended = claim_of_job(&[7, 8], true);
        assert!(ended.collect_retained_files(files_without_checkpoint_7));
        assert_eq!((ended.retained_checkpoints, ended.protection_reason), (BTreeSet::from([8]), None));
        let mut running = claim_of_job(&[7, 8], false);
        assert!(
            !running.collect_retained_files(files_without_checkpoint_7)
                && running.protection_reason.is_some()
        );
    }
}
