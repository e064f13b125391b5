//! Passes the repair of a failed takeover on to the job that resumes an ended one, by a rerun or from a savepoint.
//!
//! Invariant: the ended job's record retains its mixed targets until the new job has a record with them.

use std::collections::BTreeSet;

use streamkeeper_cluster_common::error::Result;
use streamkeeper_cluster_common::time::now_ms;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::{Job, JobResult};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_dataflow::config::RECOVERY_PATH;
use streamkeeper_dataflow::snapshot::sink_results::SinkResult;

use super::gate::Gate;
use super::phases::{Outcome, Phase};
use super::record::BackfillRecord;
use crate::jobmanager::documents::desired::last_upgrade;
use crate::jobmanager::handle::JobManagerHandle;

/// For how long after a job's end every check searches for its heir. Later, only the idle checks do.
const EAGER_SEARCH_MS: i64 = 600_000;

impl JobManagerHandle {
    /// Starts the repair of an ended job's mixed targets, if another job has resumed it.
    pub(super) fn pass_on_repair(
        &self,
        record: &BackfillRecord,
        version: i32,
        ended: &JobResult,
    ) -> Result<()> {
        if now_ms().saturating_sub_unsigned(ended.ended_ms) < EAGER_SEARCH_MS {
            self.revisit_intents(IntentKind::Backfill);
        }
        let Some((heir, targets)) = self.find_heir(record, ended)? else { return Ok(()) };

        let reason = format!("job {} has ended before its sinks were repaired", record.job);
        let inherited = BackfillRecord {
            job: heir,
            shadow: JobId::random(),
            successor: JobId::random(),
            phase: Phase::CleaningUp(Outcome::RolledBack(reason)),
            gate: Gate::default(),
            requested_ms: now_ms(),
            repair_attempt: 0,
            is_superseded: false,
            mixed_targets: &targets | &self.mixed_targets(heir)?,
            old_slots: Vec::new(),
            new_slots: Vec::new(),
            merged_slots: Vec::new(),
            ..record.clone()
        };
        self.store_backfill(&inherited, None)?;
        self.store_backfill(
            &BackfillRecord { mixed_targets: BTreeSet::new(), ..record.clone() },
            Some(version),
        )
    }

    /// A later, restored job that can be backfilled now, and the mixed targets that it writes.
    fn find_heir(
        &self,
        record: &BackfillRecord,
        ended: &JobResult,
    ) -> Result<Option<(JobId, BTreeSet<String>)>> {
        let Some(jobs) = self.job_documents()? else { return Ok(None) };
        let is_mixed = |sink: &&SinkResult| {
            record.mixed_targets.contains(&sink.target) && record.addresses.contains(&sink.address)
        };

        for (id, _) in jobs.live().filter(|(_, job)| may_inherit(job, record, ended)) {
            let Ok(id) = id.parse() else { continue };
            let Some(view) = self.job(id)? else { continue };
            let sinks = view.plan.iter().flat_map(|plan| &plan.results);
            let targets = BTreeSet::from_iter(sinks.filter(is_mixed).map(|sink| sink.target.clone()));
            if !targets.is_empty()
                && self.backfills_of(id)?.iter().all(|own| matches!(own.value.phase, Phase::Done(_)))
            {
                return Ok(Some((id, targets)));
            }
        }
        Ok(None)
    }
}

fn may_inherit(job: &Job, record: &BackfillRecord, ended: &JobResult) -> bool {
    let Some(spec) = job.spec.as_ref().map(|spec| &spec.value) else { return false };
    let is_restored = spec.submitted_ms >= ended.ended_ms && spec.configuration.contains_key(RECOVERY_PATH);
    // An upgrade knows the mixed targets, so it has left them only at the user's request.
    let is_upgrade = spec.details.resumes == Some(record.job.to_string());
    let has_checkpoint = job.checkpoint.as_ref().is_some_and(|pointer| pointer.value.latest().is_some());

    is_restored && !is_upgrade && has_checkpoint && last_upgrade(job).is_none_or(|last| last.has_ended())
}
