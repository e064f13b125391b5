//! The leader's ZooKeeper reads and writes for a job that do not go through its job master.

use streamkeeper_cluster_common::journal::{JournalEntry, Kind};
use streamkeeper_coordination::Error as Coordination;
use streamkeeper_coordination::jobs::{JobSpec, JobUpdate};
use streamkeeper_dataflow::base::job_id::JobId;
use streamkeeper_diagnostics::warn;

use super::LeaderContext;
use crate::jobmanager::documents::desired::{UpgradeStatus, with_upgrade_status};
use crate::jobmanager::documents::{RecoveredJob, SharedStatus};
use crate::jobmanager::leader::dispatcher::Event;
use crate::jobmanager::leader::job::backoff::StartError;
use crate::jobmanager::leader::job::messages::MasterId;
use crate::jobmanager::leader::store::StoreError;

/// Reads a job's documents for the given master generation, and sends them to the dispatcher.
pub(crate) fn recover(context: &LeaderContext, job: JobId, master: MasterId) {
    let recovered = match context.store.read(&job.to_string()) {
        // Leadership is lost, so the new leader recovers the job.
        Err(StoreError::Deposed) => return,
        Err(StoreError::Refused(error @ Coordination::NoJob { .. })) => {
            Err(StartError::Fatal(error.to_string()))
        }
        Err(StoreError::Refused(error)) => Err(StartError::Recoverable(error.to_string())),
        Ok(found) if found.result.is_some() => Err(StartError::Gone),
        Ok(found) => RecoveredJob::from_documents(found).map(Box::new).map_err(StartError::Recoverable),
    };
    context.notify_dispatcher(Event::Recovered(job, master, recovered));
}

/// Restores a job's spec after an external modification.
pub(crate) fn restore_spec(context: &LeaderContext, job: JobId, spec: &JobSpec) {
    match context.store.restore_modified_spec(&job.to_string(), spec) {
        Ok(true) => {
            let entry = JournalEntry::new(Kind::JobDocumentRefused).job(job).actor("leader").subject("spec");
            let why = "it was modified directly in ZooKeeper, and has been restored: use `streamkeeper \
             upgrade` to change a job";
            context.record(entry.reason(why));
        }
        Ok(false) | Err(StoreError::Deposed) => {}
        Err(StoreError::Refused(error)) => warn!(Retry, "cannot restore the spec of job {job}: {error}"),
    }
}

/// Stores the outcome of an upgrade in the job's status.
pub(crate) fn write_upgrade_status(
    context: &LeaderContext,
    job: JobId,
    status: &SharedStatus,
    upgraded: &UpgradeStatus,
) {
    let new = {
        let mut status = status.lock();
        *status = with_upgrade_status(status.clone(), upgraded);
        status.clone()
    };
    match context.store.update(JobUpdate::new(job.to_string()).status(new)) {
        Ok(()) | Err(StoreError::Deposed) => {}
        Err(StoreError::Refused(error)) => {
            tracing::error!("cannot store the outcome of the upgrade of job {job}: {error}");
        }
    }
}
