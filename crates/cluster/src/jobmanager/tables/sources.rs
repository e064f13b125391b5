//! Releases what a retired refresh job holds in its sources: replication slots, which retain WAL.
//!
//! Invariant: nothing is released while the job runs, or while its table's current job may resume from those
//! slots.

use streamkeeper_cluster_common::error::{Error, Result};
use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::catalog::CatalogStore;
use streamkeeper_coordination::intents::IntentKind;
use streamkeeper_coordination::jobs::JobSpec;
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;
use streamkeeper_queryable::TableName;
use streamkeeper_zookeeper::block_on;

use crate::jobmanager::changes::slot_releases::steps::RetirementFacts;
use crate::jobmanager::documents::retained_spec;
use crate::jobmanager::handle::JobManagerHandle;
use crate::tables::{generation, job_of};

impl JobManagerHandle {
    /// The spec of a job, if it is still stored.
    pub(crate) fn spec_of(&self, job: JobId) -> Result<Option<JobSpec>> {
        let Some(documents) = self.read_job_documents(job)? else { return Ok(None) };
        let retained = || retained_spec::load(&documents.result.as_ref()?.value);
        Ok(documents.spec.as_ref().map(|spec| spec.value.clone()).or_else(retained))
    }

    /// Releases the sources of a job that `table` no longer uses, and logs any problems. `spec` is the
    /// result of [`Self::spec_of`] from before the job was cancelled.
    pub(crate) fn release_sources(&self, table: &TableName, job: JobId, spec: Result<Option<JobSpec>>) {
        let released = spec.and_then(|spec| match spec {
            Some(spec) if self.is_retired(table, job, generation::of(&spec), spec.submitted_ms)? => {
                self.planner.release(&spec).map_err(|error| Error::invalid_job(spec.name.clone(), error))
            }
            _ => Ok(Vec::new()),
        });
        // The stored releases retry whatever remains.
        self.revisit_intents(IntentKind::SlotRelease);
        let problems = released.unwrap_or_else(|error| vec![format!("cannot release its sources: {error}")]);
        for problem in problems {
            warn!(Growth, "job {job} of table {table}: {problem}");
            let entry = JournalEntry::new(Kind::Request).job(job).actor("leader").subject("release");
            self.journal().record(entry.reason(problem));
        }
    }

    pub(crate) fn is_retired(
        &self,
        table: &TableName,
        job: JobId,
        generation: Option<&str>,
        submitted_ms: u64,
    ) -> Result<bool> {
        let object = block_on(CatalogStore::new(self.cluster().clone()).get(&table.database, &table.name))?;
        let table = object.map(|object| object.value);
        let current_spec = match table.as_ref().and_then(job_of) {
            Some(current) => self.spec_of(current)?,
            None => None,
        };
        let facts = RetirementFacts { table, current_spec, documents: self.read_job_documents(job)? };
        Ok(facts.is_retired(job, generation, submitted_ms))
    }
}
