//! Reports the progress of a backfill that the leader itself has requested.

use streamkeeper_cluster_common::error::Result;
use streamkeeper_dataflow::base::job_id::JobId;

use super::phases::{Outcome, Phase};
use crate::jobmanager::handle::JobManagerHandle;

/// How far a backfill has come.
pub(crate) enum BackfillProgress {
    /// This shadow job reads the input, and the backfill can still be cancelled.
    Filling(JobId),
    Ending,
    /// It has ended, or has never begun. Holds the reason if it has failed.
    Ended(Option<String>),
}

impl JobManagerHandle {
    pub(crate) fn backfill_progress(&self, job: JobId, upgrade: &str) -> Result<BackfillProgress> {
        let mut records = self.backfills_of(job)?.into_iter().map(|stored| stored.value);
        let Some(record) = records.find(|record| record.request.id == upgrade) else {
            return Ok(BackfillProgress::Ended(None));
        };
        Ok(match record.phase {
            Phase::Done(Outcome::Abandoned(reason) | Outcome::RolledBack(reason)) => {
                BackfillProgress::Ended(Some(reason))
            }
            Phase::Done(_) => BackfillProgress::Ended(None),
            phase if phase.can_abandon() => BackfillProgress::Filling(record.shadow),
            _ => BackfillProgress::Ending,
        })
    }
}
